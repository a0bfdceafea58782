//! Cross-namespace backends of routes, which need a ReferenceGrant.

use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::http::{Backend, HttpRoute, Rule};
use isthmus_model::rules::{RouteKind, RouteName};

use super::ReferenceError;
use crate::object::{GrantRecord, ObjectKey};

/// The prefix of the error message for a backend that its namespace does not permit.
pub const WITHOUT_GRANT: &str = "no ReferenceGrant";

/// The ReferenceGrants with their namespaces.
pub(super) type Grants<'a> = Vec<(&'a Label, &'a GrantRecord)>;

/// Whether a route sends requests to another namespace, and so needs a ReferenceGrant.
pub(crate) fn needs_grant(RouteName { kind, name }: &RouteName, route: &HttpRoute) -> bool {
    *kind != RouteKind::Virtual
        && route.rules.iter().flat_map(Rule::backends).any(|backend| is_elsewhere(&name.namespace, route, backend))
}

/// Whether a backend needs a ReferenceGrant: it is in another namespace and is not the service that the client called.
fn is_elsewhere(own: &Label, route: &HttpRoute, backend: &Backend) -> bool {
    backend.service.namespace != *own
        && *backend != Backend::invalid(backend.weight)
        && route.only_parent.as_ref() != Some(&backend.service)
}

/// Returns the route with each backend that is not permitted replaced by an invalid backend.
pub(super) fn permitted(
    name: &RouteName,
    route: &HttpRoute,
    grants: &Grants<'_>,
    errors: &mut Vec<ReferenceError>,
) -> Arc<HttpRoute> {
    let own = &name.name.namespace;
    let is_permitted = |backend: &Backend| {
        let service = &backend.service;
        !is_elsewhere(own, route, backend)
            || grants.iter().any(|(of, grant)| **of == service.namespace && grant.permits(name, &service.name))
    };
    // Istio has no ReferenceGrants.
    if name.kind == RouteKind::Virtual || route.rules.iter().flat_map(Rule::backends).all(is_permitted) {
        return Arc::new(route.clone());
    }
    let mut rules = route.rules.to_vec();
    for backend in rules.iter_mut().flat_map(Rule::backends_mut).filter(|backend| !is_permitted(backend)) {
        let service = &backend.service;
        let reason = format!(
            "{WITHOUT_GRANT} in namespace {} lets {}s of namespace {own} use Service {}, which gets no requests from this route",
            service.namespace,
            name.kind.text(),
            service.name
        );
        errors.push(ReferenceError { key: ObjectKey::of_route(name), reason });
        *backend = Backend::invalid(backend.weight);
    }
    Arc::new(HttpRoute { rules: rules.into(), ..route.clone() })
}
