//! Finds routes whose backends do not exist. The catalog source cannot check this, because a backend may be another
//! cluster's export.

use std::collections::BTreeSet;

use isthmus_api::Problem;
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{CALLED_PORT, RouteBackend, RouteRule};
use isthmus_sources::{ObjectKey, PROBLEMS_MAX};

use super::GatewaySnapshot;

/// Returns `Kind namespace/name` of the object from which a route was read.
pub(crate) fn route_object(name: &RouteName) -> String {
    format!("{} {}/{}", name.kind.text(), name.name.namespace, ObjectKey::of_route(name).name)
}

impl GatewaySnapshot {
    /// Returns a problem for each backend that names an unknown service or port.
    pub(super) fn missing_backends(&self) -> impl Iterator<Item = Problem> {
        // Skip routes without parents, which belong to another controller.
        let routes = self.source.catalog.routes.iter().filter(|(_, route)| !route.parents.is_empty());
        let missing = routes.flat_map(|(name, route)| {
            let backends = route.all_rules().flat_map(RouteRule::backends);
            backends.filter_map(|backend| self.why_missing(backend)).map(|reason| (route_object(name), reason))
        });
        BTreeSet::from_iter(missing).into_iter().take(PROBLEMS_MAX).map(|(object, reason)| Problem {
            object: Some(object),
            ..Problem::about("routes".to_owned(), "warning", &format!("{reason}: create it, or correct the backend"))
        })
    }

    fn why_missing(&self, backend: &RouteBackend) -> Option<String> {
        let view = &self.snapshot;
        let name = &backend.service;
        // The catalog source already reports invalid backends and undefined subsets.
        if backend.external.is_some() || *backend == RouteBackend::invalid(backend.weight) {
            return None;
        }
        let Some(service) = view.services.get(name) else {
            // A ServiceEntry can have the name of a Service.
            let mut hosts = self.source.catalog.outside.values().flat_map(|entry| &entry.hosts);
            let host = name.cluster_host();
            return (!hosts.any(|known| known.matches(&host))).then(|| format!("there is no Service {name}"));
        };
        let lacks_port = backend.port != CALLED_PORT && service.port(backend.port).is_none();
        lacks_port.then(|| format!("{name} has no port {}", backend.port))
    }
}
