//! Joins objects into the catalog. Pure.

mod callers;
mod conflicts;
mod delegates;
mod external;
mod grants;
mod istio;
mod joined;
mod policies;
mod route_policies;
mod scope;
mod service;
mod tls;
mod traffic;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use grants::ReferenceGrants;
pub(crate) use grants::needs_grant;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{ByService, HttpRoute, Parent, RoutesTooLarge};
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::service::AppProtocol;
use isthmus_model::service::selection::Labels;
use isthmus_model::value::map::OrdMap;
pub(crate) use joined::JoinedServices;
use policies::ClusterPolicies;
pub(crate) use route_policies::{is_limited, is_processed};
pub(crate) use scope::USE_WAYPOINT;
use scope::Workloads;
use tls::BackendTls;

use crate::object::{IstioSidecar, Object, ObjectKey};
use crate::problem::ProblemCause;

/// An error that only shows when several objects are considered together.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ReferenceError {
    pub(crate) key: ObjectKey,
    pub(crate) reason: String,
    pub(crate) cause: Option<ProblemCause>,
}

impl ReferenceError {
    pub(crate) fn new(key: ObjectKey, reason: String) -> Self {
        Self { key, reason, cause: None }
    }
}

/// The properties of a pod that its endpoints need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PodRecord {
    pub(crate) service_account: Label,
    /// The sidecar's inbound port.
    pub(crate) sidecar_port: Option<u16>,
    /// The pod's labels, which determine its subsets.
    pub(crate) labels: Arc<BTreeMap<String, String>>,
    pub(crate) addresses: Vec<IpAddr>,
    /// The addresses of the pod's node.
    pub(crate) node_addresses: Vec<IpAddr>,
    pub(crate) istio: Option<IstioSidecar>,
}

/// Pods by namespace and name. Manifests have no pods: annotations on their EndpointSlices carry this information.
pub(crate) type PodRecords = BTreeMap<(Label, String), PodRecord>;

/// Builds a catalog from scratch.
#[cfg(test)]
pub(crate) fn build<'a>(
    objects: impl IntoIterator<Item = (&'a ObjectKey, &'a Object)>,
) -> (LocalCatalog, Vec<ReferenceError>) {
    let objects: BTreeMap<&ObjectKey, &Object> = objects.into_iter().collect();
    let mut catalog = LocalCatalog::default();
    let mut services = JoinedServices::default();
    objects.iter().for_each(|(key, object)| services.mark_changed(key, [None, Some(object)]));
    services.rebuild_changed_services(&mut catalog.services, &PodRecords::new(), &TrustedNamespaces::All, |key| {
        objects.get_key_value(key).map(|(key, object)| (*key, *object))
    });
    let mut errors: Vec<_> = services.into_errors().collect();
    add_rules(&mut catalog, objects.clone(), &PodRecords::new(), None, &[], &TrustedNamespaces::All, &mut errors);
    resolve_routes(&mut catalog, objects, &TrustedNamespaces::All, &mut errors);
    (catalog, errors)
}

/// Returns the service that an object belongs to.
pub(crate) fn service_of(key: &ObjectKey, object: &Object) -> Option<ServiceName> {
    let name = match object {
        Object::Service(_) | Object::Endpoints(_) | Object::ServiceExport(_) => key.name.parse().ok(),
        Object::EndpointSlice(slice) => slice.service.clone(),
        _ => None,
    };
    Some(ServiceName { namespace: key.namespace.clone(), name: name? })
}

/// Replaces the routes, external hosts and policies of a catalog whose services are already joined. `namespaces` has
/// the labels of all namespaces, if the source knows them.
pub(crate) fn add_rules<'a>(
    catalog: &mut LocalCatalog,
    objects: impl IntoIterator<Item = (&'a ObjectKey, &'a Object)>,
    pods: &'a PodRecords,
    namespaces: Option<&'a BTreeMap<Label, Labels>>,
    gateways: &'a [&'a NamespacedName],
    trusted: &'a TrustedNamespaces,
    errors: &mut Vec<ReferenceError>,
) {
    let mut workloads = Workloads::new(pods, namespaces);
    workloads.gateways = gateways;
    let mut routes = Vec::new();
    let mut grants = ReferenceGrants { trusted, all: Vec::new() };
    let mut limits = Vec::new();
    let mut processors = Vec::new();
    let mut backend_tls = BackendTls::default();
    let mut outside = Vec::new();
    let mut policies = ClusterPolicies::default();
    let mut destinations = Vec::new();
    for (key, object) in objects {
        match object {
            Object::HttpRoute(route) => {
                let name = key.kind.route().map(|kind| RouteName { kind, name: key.namespaced() });
                routes.extend(name.map(|name| (name, route)));
            }
            Object::ReferenceGrant(grant) => grants.all.push((&key.namespace, grant)),
            Object::ServiceEntry(entry) => outside.push((key, entry)),
            Object::Sidecar(record) => policies.sidecars.push((key, record)),
            Object::AuthorizationPolicy(record) => policies.authorization.push((key, record)),
            Object::PeerAuthentication(record) => policies.peers.push((key, record)),
            Object::RequestAuthentication(record) => policies.tokens.push((key, record)),
            Object::Telemetry(record) => policies.telemetry.push((key, record)),
            Object::WasmPlugin(record) => policies.plugins.push((key, record)),
            Object::Service(record) => workloads.services.extend(service_of(key, object).map(|name| (name, record))),
            Object::Namespace(labels) => drop(workloads.namespaces.insert(&key.namespace, labels)),
            Object::DestinationRule(record) => destinations.push((key, &**record)),
            Object::BackendTrafficPolicy(record) => limits.push((key, record)),
            Object::ExtensionPolicy(record) => processors.push((key, record)),
            Object::EndpointSlice(slice) | Object::WorkloadEntry(slice) => {
                workloads.slices.entry(&key.namespace).or_default().push(slice)
            }
            Object::BackendTlsPolicy(record) => backend_tls.policies.push((key, record)),
            Object::ConfigMap(authorities) => drop(backend_tls.authorities.insert(key.namespaced(), authorities)),
            Object::Secret(secret) => policies.secrets.push((key, secret)),
            Object::Endpoints(subsets) => workloads.slices.entry(&key.namespace).or_default().extend(subsets),
            Object::ServiceExport(_) | Object::IstioGateway(_) => {}
        }
    }
    catalog.routes = resolve_route_references(routes, &grants, &workloads, errors);
    route_policies::attach_policies(&mut catalog.routes, &mut limits, errors);
    route_policies::attach_policies(&mut catalog.routes, &mut processors, errors);
    callers::look_up(&mut catalog.routes, &workloads);
    catalog.outside = external::resolve(&outside, &destinations, &catalog.routes, &workloads, errors);
    traffic::add_traffic_policies(catalog, &destinations, &workloads, errors);
    backend_tls.write_to(catalog, errors);
    traffic::report_unknown_subsets(catalog, errors);
    policies.write_to(catalog, &workloads, trusted, errors);
}

/// Returns the routes with port numbers resolved, the rules of delegate routes inlined, and forbidden backends
/// excluded.
fn resolve_route_references(
    routes: Vec<(RouteName, &HttpRoute)>,
    grants: &ReferenceGrants<'_>,
    workloads: &Workloads<'_>,
    errors: &mut Vec<ReferenceError>,
) -> OrdMap<RouteName, Arc<HttpRoute>> {
    let routes = routes.into_iter().map(|(name, route)| {
        let route = with_port_numbers(&name, Arc::new(route.clone()), workloads, errors);
        (name, route)
    });
    let mut routes = routes.collect();
    delegates::resolve(&mut routes, grants, errors);
    let permitted = routes.into_iter().map(|(name, mut route)| {
        grants.enforce(&name, &mut route, errors);
        (name, route)
    });
    permitted.collect()
}

/// Replaces the names of ports among a route's parents with their numbers.
fn with_port_numbers(
    name: &RouteName,
    mut route: Arc<HttpRoute>,
    workloads: &Workloads<'_>,
    errors: &mut Vec<ReferenceError>,
) -> Arc<HttpRoute> {
    Arc::make_mut(&mut route).parents.retain_mut(|parent| {
        let Parent::NamedPort(service, section) = parent else { return true };
        let mut ports = workloads.services.get(service).into_iter().flat_map(|known| &known.ports);
        let Some(known) = ports.find(|port| port.name.as_ref() == Some(section)) else {
            let reason =
                format!("parentRefs.sectionName: this cluster has no Service {service} with a port named {section}");
            errors.push(ReferenceError::new(ObjectKey::of_route(name), reason));
            return false;
        };
        *parent = Parent::Service { service: service.clone(), port: Some(known.port) };
        true
    });
    route
}

/// Resolves conflicts between route kinds, adds the policies of gateways, and reports routes without effect. Routes
/// must already be attached to their gateways.
pub(crate) fn resolve_routes<'a>(
    catalog: &mut LocalCatalog,
    objects: impl IntoIterator<Item = (&'a ObjectKey, &'a Object)>,
    trusted: &TrustedNamespaces,
    errors: &mut Vec<ReferenceError>,
) {
    conflicts::resolve_conflicts(catalog, trusted, errors);
    let mut limits = Vec::new();
    let mut processors = Vec::new();
    for (key, object) in objects {
        match object {
            Object::BackendTrafficPolicy(record) => limits.push((key, record)),
            Object::ExtensionPolicy(record) => processors.push((key, record)),
            _ => {}
        }
    }
    route_policies::add_to_gateways(catalog, limits, errors);
    route_policies::add_to_gateways(catalog, processors, errors);
    errors.extend(ineffective_routes(catalog));
}

/// Returns an error for each route that targets a service but has no effect on it.
fn ineffective_routes(catalog: &LocalCatalog) -> Vec<ReferenceError> {
    let mismatch = |name: &RouteName, reason| ReferenceError::new(ObjectKey::of_route(name), reason);
    let mut mismatches = Vec::new();
    for (name, route) in &catalog.routes {
        for parent in &route.parents {
            let Parent::Service { service, port: Some(port) } = parent else { continue };
            // Nothing is known here about a service that exists only in other clusters.
            let Some(local) = catalog.services.get(service) else { continue };
            let is_for_connections = name.kind.is_for_connections();
            let ports = catalog.ports_of(service, local);
            let reason = match ports.iter().find(|known| known.port == *port).map(|known| known.protocol) {
                Some(AppProtocol::Http | AppProtocol::Http2) if is_for_connections => {
                    "takes requests: use an HTTPRoute"
                }
                Some(AppProtocol::Tcp) if is_for_connections => continue,
                Some(AppProtocol::Tcp) => "takes no requests: its bytes are passed on as they are",
                None => "is not there: check parentRefs.port, which is the Service's and not the application's",
                Some(AppProtocol::Http | AppProtocol::Http2 | AppProtocol::Detect) => continue,
            };
            mismatches.push(mismatch(name, format!("port {port} of {service} {reason}")));
        }
    }
    let routes = ByService::from_catalog(&catalog.routes);
    mismatches.extend(routes.left_out().map(|(service, route)| {
        mismatch(
            route,
            format!(
                "it is not used for {service}, which has too many older routes, or before it by name: {RoutesTooLarge}"
            ),
        )
    }));
    mismatches
}

#[cfg(test)]
mod tests;
