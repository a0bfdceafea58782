//! Service routes, which apply when the local cluster's clients call a service.
//!
//! These rules are applied on the caller's side and are not access control: no security decision depends on them.
//!
//! The caller's side applies them because it chooses the upstream anyway. The receiving side could not forward a
//! request to another cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;
use serde::{Deserialize, Serialize};

use super::callers::{has_caller_match, with_matches};
use super::table::{
    RoutableRequest, RouteEntry, first_match, has_part, has_path_match, rule_entries, sort_by_precedence,
};
use super::{
    HeaderChange, HeaderField, HostPattern, HttpRoute, Match, MatchedRule, NameValueMatch, PARENTS_MAX, Parent,
    PathRewrite, RouteAction, RouteRule,
};
use crate::name::spiffe::WorkloadName;
use crate::name::{Label, ServiceName};
use crate::rules::tenancy::{is_exported, is_root, rule_namespaces};
use crate::rules::{RouteKind, RouteName, applies};
use crate::service::{AppProtocol, ServicePort};

/// Maximum number of matches in all routes that one namespace has for one service. A request may be compared with each
/// of them; the Gateway API allows 128 in a single route.
pub const MATCHES_PER_SERVICE_MAX: usize = 1_024;
/// Maximum bytes of text in all routes of one service: 256 per match. A sidecar receives all of it in one message,
/// together with its other services.
pub const TEXT_PER_SERVICE_MAX: usize = 256 * 1024;

/// The routes of one service, in order of precedence. Cheap to clone, and an empty table allocates nothing.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Vec<ServiceRoute>", into = "Vec<ServiceRoute>")]
pub struct ServiceRoutes(Option<Arc<ServiceRouteTable>>);

#[derive(Debug)]
struct ServiceRouteTable {
    routes: Vec<ServiceRoute>,
    /// The matches of the request routes, in order of precedence.
    entries: Vec<RouteEntry<Arc<[u16]>>>,
    /// Whether any match is restricted to selected callers.
    selects_callers: bool,
}

/// The part of a route that applies to one service.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ServiceRoute {
    /// The service ports that the route applies to, sorted; empty means all.
    pub ports: Arc<[u16]>,
    /// The rules.
    pub rules: Arc<[RouteRule]>,
    /// `None` for routes of requests. For routes of connections (TLSRoute, TCPRoute), the TLS server names; empty means
    /// any.
    pub server_names: Option<Arc<[HostPattern]>>,
    /// As in [`HttpRoute`].
    pub in_order: bool,
    /// As in [`HttpRoute`]. Sidecars get only the routes that apply to them.
    pub clients: Option<Arc<[Label]>>,
}

impl ServiceRoute {
    /// Splits the route, because sidecars accept at most [`PARENTS_MAX`] ports per route.
    fn split_by_ports(self) -> Vec<Self> {
        if self.ports.len() <= PARENTS_MAX {
            return vec![self];
        }
        self.ports.chunks(PARENTS_MAX).map(|ports| Self { ports: ports.into(), ..self.clone() }).collect()
    }

    /// Returns the specificity of the best matching server name. `None` if the route does not match the connection.
    fn match_server_name(&self, server_name: Option<&str>) -> Option<(bool, usize)> {
        let names = self.server_names.as_ref()?;
        let matching = names.iter().filter(|name| server_name.is_some_and(|asked| name.matches(asked)));
        matching.map(HostPattern::specificity).max().or_else(|| names.is_empty().then_some((false, 0)))
    }
}

/// The routes exceed the size limits of one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "all routes of a service have {} matches and {} bytes of text at most",
    MATCHES_PER_SERVICE_MAX,
    TEXT_PER_SERVICE_MAX
)]
pub struct RoutesTooLarge;

impl PartialEq for ServiceRoute {
    fn eq(&self, other: &Self) -> bool {
        // `clients` only selects the routes of a table, and is not sent to sidecars.
        let Self { ports, rules, server_names, in_order, clients: _ } = self;

        *ports == other.ports
            && *server_names == other.server_names
            && *in_order == other.in_order
            && (Arc::ptr_eq(rules, &other.rules) || *rules == other.rules)
    }
}

impl Eq for ServiceRoute {}

impl PartialEq for ServiceRoutes {
    fn eq(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (None, None) => true,
            (Some(own), Some(other)) => Arc::ptr_eq(own, other) || own.routes == other.routes,
            (Some(_), None) | (None, Some(_)) => false,
        }
    }
}

impl Eq for ServiceRoutes {}

impl From<Vec<ServiceRoute>> for ServiceRoutes {
    fn from(routes: Vec<ServiceRoute>) -> Self {
        Self::from_routes(routes)
    }
}

impl From<ServiceRoutes> for Vec<ServiceRoute> {
    fn from(table: ServiceRoutes) -> Self {
        table.routes().to_vec()
    }
}

impl ServiceRoutes {
    /// Builds the table of `routes`. Between equal matches, the earlier route wins.
    ///
    /// # Errors
    /// When the routes exceed the size limits of one service.
    pub fn new(routes: Vec<ServiceRoute>) -> Result<Self, RoutesTooLarge> {
        let mut size = Size::default();
        if routes.iter().all(|route| size.try_add(route)) { Ok(Self::from_routes(routes)) } else { Err(RoutesTooLarge) }
    }

    /// Builds the table of a VirtualService for all ports of an external host.
    ///
    /// # Errors
    /// As for [`new`](Self::new).
    pub fn for_external(route: &HttpRoute) -> Result<Self, RoutesTooLarge> {
        Self::new(service_routes(RouteKind::Virtual, route, None))
    }

    /// Builds the table without a size check. Routes without matches have no effect and are dropped.
    fn from_routes(routes: Vec<ServiceRoute>) -> Self {
        let has_matches = |route: &ServiceRoute| route.rules.iter().any(|rule| !rule.matches.is_empty());
        let routes: Vec<_> = routes.into_iter().filter(has_matches).flat_map(ServiceRoute::split_by_ports).collect();
        if routes.is_empty() {
            return Self(None);
        }
        let for_requests = routes.iter().filter(|route| route.server_names.is_none());
        let mut all: Vec<_> =
            for_requests.flat_map(|route| rule_entries(&route.rules, route.in_order, &route.ports)).collect();
        sort_by_precedence(&mut all);
        let selects_callers = routes.iter().any(|route| has_caller_match(&route.rules));
        Self(Some(Arc::new(ServiceRouteTable { routes, entries: all, selects_callers })))
    }

    /// Returns the routes for the calling workload at this address; `None` if they are the same for all callers.
    #[must_use]
    pub fn of_caller(&self, workload: Option<&WorkloadName>, address: Option<IpAddr>) -> Option<Self> {
        let table = self.0.as_ref().filter(|table| table.selects_callers)?;
        let own = |one: &Match| match &one.callers {
            Some(callers) if !callers.matches(workload, address) => None,
            _ => Some(Match { callers: None, ..one.clone() }),
        };
        let routes =
            table.routes.iter().map(|route| ServiceRoute { rules: with_matches(&route.rules, own), ..route.clone() });
        Some(Self::from_routes(routes.collect()))
    }

    /// The routes, in the order in which they were given.
    #[must_use]
    pub fn routes(&self) -> &[ServiceRoute] {
        self.0.as_ref().map_or(&[], |table| &table.routes)
    }

    /// The routes for a port; `None` where there are none, so that a request goes to the service itself.
    #[must_use]
    pub fn for_port(&self, port: u16) -> Option<PortRoutes<'_>> {
        let entries = &self.0.as_ref()?.entries;
        has_part(entries, |ports| is_among(port, ports)).then_some(PortRoutes { entries, port })
    }
}

impl ServiceRoutes {
    /// Returns `Some` if connection routes apply to the port, with whether any of them needs the TLS server name.
    /// Request routes have precedence at ports that may speak HTTP.
    #[must_use]
    pub fn for_connections(&self, port: u16, protocol: AppProtocol) -> Option<bool> {
        if protocol != AppProtocol::Tcp && self.for_port(port).is_some() {
            return None;
        }
        let mut names = self.connection_routes(port).map(|(_, names)| !names.is_empty()).peekable();
        names.peek()?;
        Some(names.any(|has_names| has_names))
    }

    /// The rule for a connection with this TLS server name. The most specific name has precedence, then the first
    /// route.
    #[must_use]
    pub fn find_connection_rule(&self, port: u16, server_name: Option<&str>) -> Option<&RouteRule> {
        let taking =
            self.connection_routes(port).filter_map(|(route, _)| Some((route.match_server_name(server_name)?, route)));
        let (_, route) = taking.reduce(|best, other| if other.0 > best.0 { other } else { best })?;
        route.rules.first()
    }

    fn connection_routes(&self, port: u16) -> impl Iterator<Item = (&ServiceRoute, &[HostPattern])> {
        let is_meant = move |route: &&ServiceRoute| is_among(port, &route.ports) && !has_caller_match(&route.rules);
        let routes = self.routes().iter().filter(is_meant);
        routes.filter_map(|route| Some((route, &**route.server_names.as_ref()?)))
    }
}

fn is_among(port: u16, ports: &[u16]) -> bool {
    // Most routes name one port. Testing it first avoids a call to `contains` for each match of each request.
    ports.is_empty() || ports[0] == port || ports[1..].contains(&port)
}

/// The routes of one port of a service, of which there is at least one.
#[derive(Clone, Copy, Debug)]
pub struct PortRoutes<'a> {
    entries: &'a [RouteEntry<Arc<[u16]>>],
    port: u16,
}

impl<'a> PortRoutes<'a> {
    /// Whether any rule compares paths.
    #[must_use]
    pub fn has_path_match(&self) -> bool {
        has_path_match(self.entries)
    }

    /// Returns the rule for a request; `None` if no rule matches.
    #[must_use]
    pub fn match_request(&self, request: &impl RoutableRequest) -> Option<MatchedRule<'a>> {
        first_match(self.entries, |ports| is_among(self.port, ports), request).map(RouteEntry::to_matched)
    }
}

/// The accumulated size of routes.
#[derive(Debug, Default)]
struct Size {
    matches: usize,
    text: usize,
}

impl Size {
    /// Adds a route. Returns whether the total is still within the limits of one service.
    fn try_add(&mut self, route: &ServiceRoute) -> bool {
        let parts = route.ports.len().div_ceil(PARENTS_MAX).max(1);
        self.matches += parts * route.rules.iter().map(|rule| rule.matches.len()).sum::<usize>();
        self.text += parts * route.rules.iter().map(rule_text_len).sum::<usize>();
        self.matches <= MATCHES_PER_SERVICE_MAX && self.text <= TEXT_PER_SERVICE_MAX
    }
}

fn rule_text_len(rule: &RouteRule) -> usize {
    let lengths = |all: &[String]| all.iter().map(String::len).sum::<usize>();
    let fields = |all: &[HeaderField]| all.iter().map(|one| one.name.len() + one.value.len()).sum::<usize>();
    let change = |change: &HeaderChange| fields(&change.set) + fields(&change.add) + lengths(&change.remove);
    let conditions =
        |all: &[NameValueMatch]| all.iter().map(|one| one.name.len() + one.value.text().len()).sum::<usize>();
    let matched = |condition: &Match| {
        let named = [&condition.headers, &condition.query, &condition.without];
        condition.path.text().len() + named.into_iter().map(|all| conditions(all)).sum::<usize>()
    };
    let rewrite = |rewrite: &Option<PathRewrite>| match rewrite {
        Some(PathRewrite::Full(path) | PathRewrite::Prefix(path)) => path.len(),
        Some(PathRewrite::Replace(replacement)) => replacement.finds().len() + replacement.text().len(),
        None => 0,
    };
    let backends = rule.backends().map(|one| {
        let headers = one.headers.as_ref().map_or(0, |of| change(&of.request) + change(&of.response));
        one.service.namespace.as_str().len()
            + one.service.name.as_str().len()
            + headers
            + one.external.as_deref().map_or(0, str::len)
    });
    let redirect = match &rule.action {
        RouteAction::Forward(_) => 0,
        RouteAction::Redirect(to) => to.host.as_ref().map_or(0, String::len) + rewrite(&to.path),
        RouteAction::Respond(response) => response.body.len(),
    };
    let cors = rule.cors.as_ref().map_or(0, |cors| {
        let origins: usize = cors.origins.iter().map(|origin| origin.text().len()).sum();
        origins + lengths(&cors.methods) + lengths(&cors.headers) + lengths(&cors.exposed)
    });
    let limits = rule.limits.iter().map(|limit| limit.name.len() + matched(&limit.of) + lengths(&limit.per_headers));
    let matches: usize = rule.matches.iter().map(matched).sum();
    let host = rule.host.as_ref().map_or(0, String::len);
    matches
        + change(&rule.request_headers)
        + change(&rule.response_headers)
        + rewrite(&rule.rewrite)
        + host
        + backends.sum::<usize>()
        + redirect
        + cors
        + limits.sum::<usize>()
}

/// The routes of a cluster by name, as its catalog has them.
type Named = OrdMap<RouteName, Arc<HttpRoute>>;

/// Returns the routes that changed, each with its old and new value.
pub fn changed_routes<'a>(
    before: &'a Named,
    now: &'a Named,
) -> impl Iterator<Item = (&'a RouteName, Option<&'a HttpRoute>, Option<&'a HttpRoute>)> {
    before.diff(now).map(|item| match item {
        DiffItem::Add(name, is) => (name, None, Some(&**is)),
        DiffItem::Remove(name, was) => (name, Some(&**was), None),
        DiffItem::Update { old: (_, was), new: (name, is) } => (name, Some(&**was), Some(&**is)),
    })
}

/// All routes of a cluster, by parent service. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct ByService(OrdMap<RouteSortKey, ServiceRoute>);

/// A sort key: the service, then a route's namespace, creation time, name and part. `None` sorts before the service's
/// first route.
type RouteSortKey = (ServiceName, Option<(Label, i64, RouteName, usize)>);

/// The routes for a service, by client namespace. Namespaces without routes of their own are absent.
pub type RoutesByNamespace = BTreeMap<Label, ServiceRoutes>;

impl ByService {
    /// Indexes the routes of a catalog.
    #[must_use]
    pub fn from_catalog(routes: &Named) -> Self {
        let mut all = Self::default();
        all.apply_changes(&Named::new(), routes);
        all
    }

    /// Applies the changes between two versions of the catalog's routes.
    pub fn apply_changes(&mut self, before: &Named, now: &Named) {
        for (name, was, is) in changed_routes(before, now) {
            let own = &name.name.namespace;
            let place = |route: &HttpRoute, service: &ServiceName, part| {
                (service.clone(), Some((own.clone(), route.created, name.clone(), part)))
            };
            for (route, service) in
                was.into_iter().flat_map(|route| route.parent_services().map(move |one| (route, one)))
            {
                (0..=route.connections.len()).for_each(|part| drop(self.0.remove(&place(route, service, part))));
            }
            for (route, service) in
                is.into_iter().flat_map(|route| route.parent_services().map(move |one| (route, one)))
            {
                let parts = service_routes(name.kind, route, Some(service)).into_iter().enumerate();
                self.0.extend(parts.map(|(number, part)| (place(route, service, number), part)));
            }
        }
    }

    /// Returns the routes that the clients in a namespace follow, or for `None` those in namespaces that no route
    /// names. `ports` are the service's ports: at each, the routes of the first namespace that has some apply. If they
    /// exceed the size limits, the oldest are kept.
    #[must_use]
    pub fn routes_for(&self, service: &ServiceName, ports: &[ServicePort], client: Option<&Label>) -> ServiceRoutes {
        let mut size = Size::default();
        let mut routes = Vec::<ServiceRoute>::new();
        for namespace in rule_namespaces(client, &service.namespace) {
            // A route of the Gateway API in a root namespace is for the clients there.
            let is_near =
                namespace == service.namespace.as_str() || client.is_some_and(|own| own.as_str() == namespace);
            let there = self.attachments_of(service).filter(|((of, _, name, _), route)| {
                of.as_str() == namespace
                    && (is_near || name.kind == RouteKind::Virtual)
                    && is_exported(route.clients.as_deref(), client)
            });
            let is_taken = |port: &&ServicePort| {
                let mut earlier = routes.iter().filter(|route| is_among(port.port, &route.ports));
                earlier.any(|route| applies(route.server_names.is_some(), port.protocol))
            };
            let free: Option<Vec<u16>> = (!routes.is_empty())
                .then(|| ports.iter().filter(|port| !is_taken(port)).map(|port| port.port).collect());
            let rest = |(_, route): (_, &ServiceRoute)| {
                let Some(free) = &free else { return Some(route.clone()) };
                let ports: Arc<[u16]> = free.iter().copied().filter(|port| is_among(*port, &route.ports)).collect();
                (!ports.is_empty()).then(|| ServiceRoute { ports, ..route.clone() })
            };
            routes.extend(there.filter_map(rest).take_while(|route| size.try_add(route)));
        }
        ServiceRoutes::from_routes(routes)
    }

    /// Returns the service's routes ([`routes_for`](Self::routes_for)) by client namespace. Includes only namespaces
    /// that define their own routes or are named in an `exportTo`.
    #[must_use]
    pub fn routes_by_namespace(&self, service: &ServiceName, ports: &[ServicePort]) -> RoutesByNamespace {
        let mut namespaces = BTreeSet::new();
        for ((namespace, ..), route) in self.attachments_of(service) {
            namespaces.extend(Some(namespace).filter(|namespace| **namespace != service.namespace));
            if *namespace == service.namespace || is_root(namespace) {
                namespaces.extend(route.clients.iter().flat_map(|clients| clients.iter()));
            }
        }
        namespaces.into_iter().map(|client| (client.clone(), self.routes_for(service, ports, Some(client)))).collect()
    }

    fn attachments_of(
        &self,
        service: &ServiceName,
    ) -> impl Iterator<Item = (&(Label, i64, RouteName, usize), &ServiceRoute)> {
        let all = self.0.range((service.clone(), None)..).take_while(move |((of, _), _)| of == service);
        all.filter_map(|((_, place), route)| Some((place.as_ref()?, route)))
    }

    /// Returns the routes that are not used for a service because they exceed its size limits.
    pub fn left_out(&self) -> impl Iterator<Item = (&ServiceName, &RouteName)> {
        let mut size = Size::default();
        let mut last = None;
        self.0.iter().filter_map(move |((service, place), route)| {
            let (namespace, _, name, _) = place.as_ref()?;
            if last != Some((service, namespace)) {
                size = Size::default();
                last = Some((service, namespace));
            }
            // The size only grows, so all later routes of this service and namespace are left out too.
            if size.try_add(route) { None } else { Some((service, name)) }
        })
    }
}

/// Returns the parts of `route` for one parent service: first its main rules (for requests or connections, depending on
/// `kind`), then its connection rules.
fn service_routes(kind: RouteKind, route: &HttpRoute, parent_service: Option<&ServiceName>) -> Vec<ServiceRoute> {
    let asked = route.parents.iter().filter_map(|parent| match parent {
        Parent::Service { service, port } if Some(service) == parent_service => Some(*port),
        _ => None,
    });
    // A parent without a port means all ports.
    let ports: Option<BTreeSet<u16>> = asked.collect();
    let ports = ports.unwrap_or_default();
    let connections = route.connections.iter().map(|one| ServiceRoute {
        ports: if one.ports.is_empty() { ports.iter().copied().collect() } else { one.ports.clone().into() },
        rules: one.rules.clone(),
        server_names: Some(one.hosts.clone().into()),
        in_order: false,
        clients: route.clients.clone(),
    });
    let first = ServiceRoute {
        ports: ports.iter().copied().collect(),
        rules: route.rules.clone(),
        server_names: kind.is_for_connections().then(|| route.hostnames.iter().cloned().collect()),
        in_order: route.in_order,
        clients: route.clients.clone(),
    };
    std::iter::once(first).chain(connections).collect()
}
