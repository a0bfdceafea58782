//! Conflicts between routes of different kinds for the same port or host. Only one kind applies, because the kinds have
//! no common order of precedence.
//!
//! On a service port, the first kind in the order of [`RouteKind`] wins (GEP-1294). On a gateway, a trusted namespace
//! wins, and then the older route. A route of an untrusted namespace displaces a route of another namespace only if
//! their hosts are identical. Otherwise, adding a wildcard to an old route would take over the hosts of all newer
//! routes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::{HostPattern, HttpRoute, Parent, Scheme};
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::rules::{RouteKind, RouteName};

use super::ReferenceError;
use crate::object::ObjectKey;

/// Ports with routes, by service and route namespace. `None` means all ports.
type Ports<'a> = BTreeMap<(&'a ServiceName, &'a Label), Vec<(&'a RouteName, Option<u16>)>>;

/// Hosts with routes, by listener and route kind.
type HostClaims<'a> = BTreeMap<(&'a str, Scheme, RouteKind), BTreeSet<HostClaim<'a>>>;

/// A route's claim to a host of a gateway.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HostClaim<'a> {
    /// `None` means all hosts.
    host: Option<&'a HostPattern>,
    /// The route's namespace, unless it is trusted.
    untrusted_namespace: Option<&'a Label>,
}

impl HostClaim<'_> {
    fn displaces(&self, later: &Self) -> bool {
        if self.untrusted_namespace.is_some() && self.untrusted_namespace != later.untrusted_namespace {
            return self.host.is_some() && self.host == later.host;
        }
        self.host.zip(later.host).is_none_or(|(one, other)| one.intersection(other).is_some())
    }
}

/// Removes from each route the parents that a route of another kind has taken, and reports the conflict.
pub(super) fn resolve_conflicts(
    catalog: &mut LocalCatalog,
    trusted: &TrustedNamespaces,
    errors: &mut Vec<ReferenceError>,
) {
    let kinds = (catalog.routes.get_min(), catalog.routes.get_max());
    if !matches!(kinds, (Some((first, _)), Some((last, _))) if first.kind != last.kind) {
        return;
    }
    let mut by_age: Vec<(&RouteName, &Arc<HttpRoute>)> = catalog.routes.iter().collect();
    by_age.sort_by_key(|(name, route)| (!trusted.contains(&name.name.namespace), route.created, &name.name));
    let mut ports = Ports::new();
    for (name, route) in by_age.iter().filter(|(_, route)| !route.rules.is_empty()) {
        for parent in &route.parents {
            if let Parent::Service { service, port } = parent {
                ports.entry((service, &name.name.namespace)).or_default().push((*name, *port));
            }
        }
    }
    let mut hosts = HostClaims::new();
    let mut settled = Vec::new();
    for (name, route) in by_age {
        let mut parents = Vec::new();
        for parent in &route.parents {
            let (left, reason) = match parent {
                Parent::Service { service, port } => {
                    let others = ports.get(&(service, &name.name.namespace)).into_iter().flatten();
                    let taken: Vec<_> = others.filter(|(other, _)| other.kind < name.kind).copied().collect();
                    let overlaps =
                        |(_, of): &&(&RouteName, Option<u16>)| of.zip(*port).is_none_or(|(of, own)| of == own);
                    let first = taken.iter().find(overlaps).map(|(first, _)| first.to_string()).unwrap_or_default();
                    let reason = format!(
                        "{first} has precedence, and this one is not used for the same ports of {service}: use routes of one kind for a port"
                    );
                    (ports_left(catalog, name.kind, service, *port, &taken), reason)
                }
                Parent::NamedPort(..) => continue,
                Parent::Gateway { gateway, section } => {
                    let reason =
                        "an older route of another kind has some of its hosts: use routes of one kind for a host";
                    let untrusted_namespace =
                        Some(&name.name.namespace).filter(|namespace| !trusted.contains(namespace));
                    let named = route.hostnames.iter().map(Some).chain(route.hostnames.is_empty().then_some(None));
                    let claims: Vec<HostClaim<'_>> =
                        named.map(|host| HostClaim { host, untrusted_namespace }).collect();
                    let left = listeners_left(&mut hosts, name.kind, gateway.as_str(), *section, &claims);
                    (left, reason.to_owned())
                }
            };
            if left != [parent.clone()] {
                errors.push(ReferenceError::new(ObjectKey::of_route(name), reason));
            }
            parents.extend(left);
        }
        if parents != route.parents {
            settled.push((name.clone(), Arc::new(HttpRoute { parents, ..HttpRoute::clone(route) })));
        }
    }
    catalog.routes.extend(settled);
}

/// Returns the service ports that remain for a route after other kinds have `taken` theirs.
fn ports_left(
    catalog: &LocalCatalog,
    own: RouteKind,
    service: &ServiceName,
    port: Option<u16>,
    taken: &[(&RouteName, Option<u16>)],
) -> Vec<Parent> {
    let parent = |port| Parent::Service { service: service.clone(), port };
    // The ports of a service that exists only in other clusters are not known here.
    let known = catalog.services.get(service).map(|known| catalog.ports_of(service, known)).unwrap_or_default();
    let is_left = |port: u16| {
        let protocol = known.iter().find(|known| known.port == port).map(|known| known.protocol);
        !taken.iter().any(|(other, of)| {
            of.is_none_or(|of| of == port) && protocol.is_none_or(|protocol| other.kind.applies_to(protocol))
        })
    };
    let Some(port) = port else {
        let own: Vec<u16> = known.iter().filter(|port| own.applies_to(port.protocol)).map(|port| port.port).collect();
        return if own.iter().all(|port| is_left(*port)) {
            vec![parent(None)]
        } else {
            own.into_iter().filter(|port| is_left(*port)).map(|port| parent(Some(port))).collect()
        };
    };
    Vec::from_iter(is_left(port).then(|| parent(Some(port))))
}

/// Returns the gateway's listeners on which no older route of another kind has one of the route's hosts. Adds the
/// route's hosts to `known`.
fn listeners_left<'a>(
    known: &mut HostClaims<'a>,
    kind: RouteKind,
    gateway: &'a str,
    section: Option<Scheme>,
    own: &[HostClaim<'a>],
) -> Vec<Parent> {
    let is_taken = |scheme: Scheme| {
        let others = RouteKind::ALL.into_iter().filter(|other| *other != kind);
        let mut others = others.filter_map(|other| known.get(&(gateway, scheme, other))).flatten();
        others.any(|other| own.iter().any(|own| other.displaces(own)))
    };
    let asked: Vec<Scheme> = section.map_or_else(|| vec![Scheme::Http, Scheme::Https], |section| vec![section]);
    let left: Vec<Scheme> = asked.iter().copied().filter(|scheme| !is_taken(*scheme)).collect();
    for scheme in &left {
        known.entry((gateway, *scheme, kind)).or_default().extend(own);
    }
    let parent = |section| Parent::Gateway { gateway: gateway.to_owned(), section };
    if left == asked { vec![parent(section)] } else { left.into_iter().map(|scheme| parent(Some(scheme))).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn untrusted_wildcard_route_does_not_displace_route_of_another_namespace() {
        for (older, hosts, younger_hosts, is_served) in [
            ("team", "*.example.com", "shop.example.com", true),
            ("team", "", "shop.example.com", true),
            ("team", "", "", true),
            ("team", "shop.example.com", "shop.example.com", false),
            ("shop", "*.example.com", "shop.example.com", false),
            ("isthmus-system", "*.example.com", "shop.example.com", false),
        ] {
            let route = |created, name: String, hosts: &str| {
                let hostnames = hosts.split_whitespace().map(|host| host.parse().expect("valid")).collect();
                let parents = vec![Parent::Gateway { gateway: "public".to_owned(), section: None }];
                let route = HttpRoute { parents, hostnames, created, ..HttpRoute::default() };
                (RouteName::try_from(name).expect("valid"), Arc::new(route))
            };
            let younger = route(2, "HTTPRoute shop/web".to_owned(), younger_hosts);
            let mut catalog = LocalCatalog::default();
            catalog.routes.extend([route(1, format!("GRPCRoute {older}/api"), hosts), younger.clone()]);
            resolve_conflicts(&mut catalog, &TrustedNamespaces::Listed(BTreeSet::new()), &mut Vec::new());
            assert_eq!(catalog.routes[&younger.0].parents.len(), usize::from(is_served), "{older} {hosts:?}");
        }
    }
}
