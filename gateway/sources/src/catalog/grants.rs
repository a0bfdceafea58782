//! Cross-namespace backends of routes, which need a ReferenceGrant.
//!
//! Istio has no ReferenceGrants. A VirtualService needs a grant only at a gateway, which would publish the backend and
//! call it with the identity of the ingress. No grant is needed at sidecars, which call with their own identity, or for
//! trusted namespaces.

use std::sync::Arc;

use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::{ConnectionRule, HttpRoute, RouteBackend, RouteRule};
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::rules::{RouteKind, RouteName};

use super::ReferenceError;
use crate::object::{GrantRecord, ObjectKey};
use crate::problem::ProblemCause;

/// The permissions to use the Services of other namespaces.
pub(super) struct ReferenceGrants<'a> {
    pub(super) trusted: &'a TrustedNamespaces,
    /// The ReferenceGrants with their namespaces.
    pub(super) all: Vec<(&'a Label, &'a GrantRecord)>,
}

/// Whether a route sends requests to another namespace, and so may need a ReferenceGrant.
pub(crate) fn needs_grant(RouteName { kind, name }: &RouteName, route: &HttpRoute) -> bool {
    let mut backends = route.all_rules().flat_map(RouteRule::backends);
    (*kind != RouteKind::Virtual || route.names_gateways)
        && backends.any(|backend| is_cross_namespace(&name.namespace, route.only_parent.as_ref(), backend))
}

/// Whether a backend is a Service outside the namespace `own`, other than the Service that the client `called`.
fn is_cross_namespace(own: &Label, called: Option<&ServiceName>, backend: &RouteBackend) -> bool {
    backend.service.namespace != *own
        && backend.external.is_none()
        && *backend != RouteBackend::invalid(backend.weight)
        && called != Some(&backend.service)
}

impl ReferenceGrants<'_> {
    /// Replaces each backend that the route is not permitted to use with [`RouteBackend::invalid`].
    pub(super) fn enforce(&self, name: &RouteName, route: &mut Arc<HttpRoute>, errors: &mut Vec<ReferenceError>) {
        if !needs_grant(name, route) {
            return;
        }
        let route = Arc::make_mut(route);
        let called = route.only_parent.as_ref();
        if name.kind == RouteKind::Virtual {
            let at_gateway = route.ingress_rules.as_ref().unwrap_or(&route.rules);
            route.ingress_rules =
                Some(self.restrict_backends(name, None, at_gateway, errors)).filter(|own| *own != route.rules);
            let permitted = |one: &ConnectionRule| ConnectionRule {
                rules: self.restrict_backends(name, None, &one.rules, errors),
                ..one.clone()
            };
            let connections: Vec<_> = route.connections.iter().map(permitted).collect();
            route.ingress_connections = Some(connections).filter(|own| *own != route.connections);
        } else {
            route.rules = self.restrict_backends(name, called, &route.rules, errors);
        }
    }

    /// Returns `rules` with [`RouteBackend::invalid`] in place of each backend that the route `name` may not use.
    pub(super) fn restrict_backends(
        &self,
        name: &RouteName,
        called: Option<&ServiceName>,
        rules: &Arc<[RouteRule]>,
        errors: &mut Vec<ReferenceError>,
    ) -> Arc<[RouteRule]> {
        let own = &name.name.namespace;
        let is_permitted = |backend: &RouteBackend| {
            let service = &backend.service;
            !is_cross_namespace(own, called, backend)
                || (name.kind == RouteKind::Virtual && self.trusted.contains(own))
                || self.all.iter().any(|(of, grant)| **of == service.namespace && grant.permits(name, &service.name))
        };
        if rules.iter().flat_map(RouteRule::backends).all(is_permitted) {
            return rules.clone();
        }
        let mut rules = rules.to_vec();
        for backend in rules.iter_mut().flat_map(RouteRule::backends_mut).filter(|backend| !is_permitted(backend)) {
            let ServiceName { namespace, name: service } = &backend.service;
            let place = if name.kind == RouteKind::Virtual { " at a gateway" } else { "" };
            let reason = format!(
                "no ReferenceGrant in namespace {namespace} lets {}s of namespace {own} use Service {service}, which gets no requests from this route{place}",
                name.kind.text(),
            );
            errors.push(ReferenceError {
                key: ObjectKey::of_route(name),
                reason,
                cause: Some(ProblemCause::BackendNotPermitted),
            });
            *backend = RouteBackend::invalid(backend.weight);
        }
        rules.into()
    }
}
