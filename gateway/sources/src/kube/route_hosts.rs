//! Host ownership at the ingress of `gateway.yaml`, which accepts routes of all namespaces and has no `allowedRoutes`
//! to keep teams apart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{HostPattern, HttpRoute, Parent};
use isthmus_model::rules::tenancy::TrustedNamespaces;

use super::index::IndexedRoutes;
use crate::catalog::ReferenceError;
use crate::object::ObjectKey;

/// The hosts that each namespace's routes currently serve at the ingress.
#[derive(Debug, Default)]
pub(super) struct RouteHosts(BTreeSet<(Label, HostPattern)>);

impl RouteHosts {
    pub(super) fn from_routes(routes: &IndexedRoutes) -> Self {
        let claims = ingress_routes(routes).flat_map(|(name, route)| hosts(route).map(move |host| (name, host)));
        Self(claims.map(|(name, host)| (name.name.namespace.clone(), host.clone())).collect())
    }

    /// Detaches a route of an untrusted namespace from the ingress if another namespace owns one of its hosts, because
    /// a longer path or a more specific name would take the owner's requests. Ownership goes to trusted namespaces,
    /// then to namespaces that already serve the host, then to older routes. Call this before routes are attached to
    /// Gateways.
    pub(super) fn resolve_conflicts(
        &mut self,
        routes: &mut IndexedRoutes,
        trusted: &TrustedNamespaces,
    ) -> Vec<ReferenceError> {
        let is_trusted = |name: &RouteName| trusted.contains(&name.name.namespace);
        let mut ranked: Vec<_> = ingress_routes(routes).collect();
        ranked.sort_by_key(|(name, route)| (!is_trusted(name), route.created, &name.name));
        let mut owners: BTreeMap<&HostPattern, &RouteName> = BTreeMap::new();
        for (name, route) in &ranked {
            let comes_first =
                |host: &HostPattern| is_trusted(name) || self.0.contains(&(name.name.namespace.clone(), host.clone()));
            for host in hosts(route).filter(|host| comes_first(host)) {
                owners.entry(host).or_insert(name);
            }
        }
        let mut detached = Vec::new();
        let mut errors = Vec::new();
        for (name, route) in ranked.into_iter().filter(|(name, _)| !is_trusted(name)) {
            let namespace = &name.name.namespace;
            let foreign = |host: &HostPattern| {
                let (pattern, owner) = host.covering_patterns().find_map(|pattern| owners.get_key_value(&pattern))?;
                // A trusted wildcard route such as `*.example.com` is only a default, so other namespaces may claim
                // hosts under it.
                let is_free = is_trusted(owner) && *pattern != host;
                (owner.name.namespace != *namespace && !is_free).then(|| (host.clone(), *owner))
            };
            let Some((host, owner)) = hosts(route).find_map(foreign) else {
                for host in hosts(route) {
                    owners.entry(host).or_insert(name);
                }
                continue;
            };
            let reason = format!(
                "it gets no requests from outside: {owner} has the host {host}; use another host, or list {namespace} in \
                 `trusted_namespaces` of gateway.yaml"
            );
            errors.push(ReferenceError::new(ObjectKey::of_route(name), reason));
            let parents = route.parents.iter().filter(|parent| !is_ingress(parent)).cloned().collect();
            detached.push((name.clone(), Arc::new(HttpRoute { parents, ..HttpRoute::clone(route) })));
        }
        routes.extend(detached);
        *self = Self::from_routes(routes);
        errors
    }
}

fn is_ingress(parent: &Parent) -> bool {
    matches!(parent, Parent::Gateway { .. })
}

fn ingress_routes(routes: &IndexedRoutes) -> impl Iterator<Item = (&RouteName, &Arc<HttpRoute>)> {
    routes.iter().filter(|(_, route)| route.parents.iter().any(is_ingress))
}

/// Returns the hosts that a route names. The TLS server names of a VirtualService count unless its `hosts` narrow them.
fn hosts(route: &HttpRoute) -> impl Iterator<Item = &HostPattern> {
    let server_names = route.connections.iter().flat_map(|rule| &rule.hosts).filter(|_| route.hostnames.is_empty());
    route.hostnames.iter().chain(server_names)
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::http::ConnectionRule;

    use super::*;

    #[test]
    fn a_host_belongs_to_the_namespace_that_had_it_first() {
        let by_age = [
            ("isthmus-system/default", "*.example.com", true),
            ("shop/web", "shop.example.com *.shop.example", true),
            ("shop/api", "shop.example.com", true),
            ("other/same", "other.example.com shop.example.com", false),
            ("other/below", "www.shop.example", false),
            ("other/own", "other.example.com", true),
            ("other/rest", "", true),
            ("other/early", "status.example.com", false),
            ("platform/status", "status.example.com", true),
        ];
        let name = |name: &str| RouteName::try_from(format!("HTTPRoute {name}")).expect("valid");
        let route = |(created, (text, hosts, _)): (i64, (&str, &str, bool))| {
            let hostnames = hosts.split_whitespace().map(|host| host.parse().expect("valid")).collect();
            let parents = vec![Parent::Gateway { gateway: "public".to_owned(), section: None }];
            (name(text), Arc::new(HttpRoute { parents, hostnames, created, ..HttpRoute::default() }))
        };
        let mut routes: IndexedRoutes = (0..).zip(by_age).map(route).collect();
        let (_, of_shop) = route((9, ("shop/web", "shop.example.com", true)));
        let passed = ConnectionRule { ports: Vec::new(), hosts: of_shop.hostnames.clone(), rules: Arc::default() };
        let by_server_name =
            HttpRoute { hostnames: Vec::new(), connections: vec![passed], ..HttpRoute::clone(&of_shop) };
        routes.insert(name("other/tls"), Arc::new(by_server_name));
        let written = routes.clone();
        let trusted = TrustedNamespaces::Listed(["platform".parse().expect("valid")].into());
        let mut served = RouteHosts::default();
        let errors = served.resolve_conflicts(&mut routes, &trusted);
        for (text, _, is_attached) in by_age {
            assert_eq!(routes[&name(text)].parents.len(), usize::from(is_attached), "{text}");
        }
        assert_eq!((routes[&name("other/tls")].parents.len(), errors.len()), (0, 4));

        // Editing an older route must not take over another namespace's host, before or after a restart.
        for mut served in [RouteHosts::from_routes(&routes), served] {
            for (hosts, is_attached) in [("other.example.com", false), ("*.example.com", false), ("*.com", true)] {
                let mut edited = written.clone();
                edited.extend([route((2, ("shop/api", hosts, true)))]);
                served.resolve_conflicts(&mut edited, &trusted);
                let parents = ["shop/api", "other/own"].map(|text| edited[&name(text)].parents.len());
                assert_eq!(parents, [usize::from(is_attached), 1], "{hosts}");
            }
        }
    }
}
