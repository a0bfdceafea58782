//! Route matches in order of precedence, and the route table of one gateway.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use imbl::OrdMap;

use super::ConnectionRule;
use super::callers::has_caller_match;
use super::{CLAIMS, HostPattern, HttpRoute, Match, NameValueMatch, Parent, PathMatch, RouteRule, Scheme};
use crate::name::NamespacedName;
use crate::rules::RouteName;
use crate::rules::text::TextMatch;

/// Routes by host, in order of precedence for each host. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RouteTable(Arc<VirtualHosts>);

#[derive(Debug, Default, PartialEq, Eq)]
struct VirtualHosts {
    exact: HashMap<String, Vec<Sectioned>>,
    below: HashMap<String, Vec<Sectioned>>,
    any: Vec<Sectioned>,
    /// Rules for connections, by their server name.
    connections: Vec<(HostPattern, ForConnections)>,
    /// The oldest rule for connections without a TLS server name.
    stream: Option<ForConnections>,
    /// The health check paths of all sections. Requests for other paths skip the search of the sections.
    health_paths: BTreeSet<Arc<str>>,
}

/// A rule for connections, and the Gateway objects that accept its route.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ForConnections {
    rules: Arc<[RouteRule]>,
    gateways: Arc<[NamespacedName]>,
}

/// A match, with the ingress listeners and Gateway objects that it applies to.
type Sectioned = RouteEntry<ListenerSection>;

#[derive(Clone, Debug, PartialEq, Eq)]
struct ListenerSection {
    schemes: Vec<Scheme>,
    gateways: Arc<[NamespacedName]>,
    health_path: Option<Arc<str>>,
}

/// The rule that matched a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MatchedRule<'a> {
    /// The rule.
    pub rule: &'a RouteRule,
    /// The path condition that matched.
    pub path: &'a PathMatch,
}

/// One match of one rule, and the part of the parent (ports or listeners) that it applies to.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct RouteEntry<P> {
    rules: Arc<[RouteRule]>,
    rule: usize,
    matched: usize,
    /// Whether the entry keeps its position instead of being sorted by specificity.
    in_order: bool,
    beginning: Beginning,
    part: P,
}

/// The first bytes of the paths that a match can apply to. Most matches fail this comparison. With many services, the
/// matches themselves are rarely in the CPU caches, and loading them would take longer than all comparisons.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Beginning {
    text: [u8; BEGINNING_MAX],
    len: u8,
    /// Whether every path matches.
    is_any: bool,
}

/// Enough bytes to distinguish most paths, and few enough to keep entries small.
const BEGINNING_MAX: usize = 22;

impl Beginning {
    fn from_path(path: &PathMatch) -> Self {
        let text = match path {
            PathMatch::Exact(text) | PathMatch::Start(text) => text.as_str(),
            // A prefix also matches the path without the trailing slash.
            PathMatch::Prefix(text) => text.trim_end_matches('/'),
            PathMatch::StartInAnyCase(_) | PathMatch::Regex(_) => "",
        };
        let mut beginning = Self { text: [0; BEGINNING_MAX], len: 0, is_any: path.is_any() };
        for (to, from) in beginning.text.iter_mut().zip(text.bytes()) {
            *to = from;
            beginning.len += 1;
        }
        beginning
    }

    fn matches_path(&self, path: &str) -> bool {
        path.as_bytes().starts_with(&self.text[..usize::from(self.len)])
    }
}

/// The attributes of a request that rules can match.
pub trait RoutableRequest {
    /// The canonical path.
    fn path(&self) -> &str;
    /// The method.
    fn method(&self) -> &str;
    /// Whether the request was sent to this port.
    fn has_port(&self, port: u16) -> bool;
    /// Whether a header, by its lower-case name, matches `value`. The values of a repeated header are joined by commas.
    fn has_header(&self, name: &str, value: &TextMatch) -> bool;
    /// Whether the request's token has been checked. Until then, conditions on claims count as met.
    fn has_checked_token(&self) -> bool {
        true
    }
    /// Whether the first parameter of this name in the query has this value.
    fn has_parameter(&self, name: &str, value: &TextMatch) -> bool;
}

/// A route, and the traffic that it gets from a listener.
pub(crate) struct AttachedRoute<'a> {
    pub(crate) name: &'a RouteName,
    pub(crate) route: &'a HttpRoute,
    /// The schemes of its requests.
    pub(crate) schemes: Vec<Scheme>,
    /// Whether it gets connections by their server name.
    pub(crate) has_names: bool,
    /// Whether it gets connections whatever their server name is.
    pub(crate) has_streams: bool,
    /// The ports that the route's connection rules can match; empty if port conditions are ignored.
    pub(crate) ports: Vec<u16>,
    /// The health path of the listener's gateway.
    pub(crate) health_path: Option<&'a Arc<str>>,
}

impl VirtualHosts {
    fn add_connection_routes(
        &mut self,
        AttachedRoute { name, route, has_names, has_streams, ports, .. }: &AttachedRoute<'_>,
    ) {
        let is_here = |one: &&ConnectionRule| {
            let has_port =
                ports.is_empty() || one.ports.is_empty() || one.ports.iter().any(|port| ports.contains(port));
            has_port && !has_caller_match(&one.rules)
        };
        // Keep only the route's own host names: others may belong to other routes.
        let own = |host: &HostPattern| match route.hostnames.as_slice() {
            [] => vec![host.clone()],
            all => all.iter().filter_map(|own| own.intersection(host)).collect(),
        };
        let of_istio = route.ingress_connections.as_ref().unwrap_or(&route.connections).iter().filter(is_here);
        let of_istio = of_istio.map(|one| (one.hosts.is_empty(), one.hosts.iter().flat_map(own).collect(), &one.rules));
        let whole = (route.hostnames.is_empty(), route.hostnames.clone(), &route.rules);
        for (is_for_all, hosts, rules) in name.kind.is_for_connections().then_some(whole).into_iter().chain(of_istio) {
            let rule = ForConnections { rules: rules.clone(), gateways: route.gateways.clone().into() };
            if is_for_all && *has_streams {
                self.stream.get_or_insert(rule);
            } else if *has_names {
                self.connections.extend(hosts.into_iter().map(|host| (host, rule.clone())));
            }
        }
    }

    fn add_request_routes(&mut self, AttachedRoute { route, schemes, health_path, .. }: AttachedRoute<'_>) {
        self.health_paths.extend(health_path.cloned());
        let section =
            ListenerSection { schemes, gateways: route.gateways.clone().into(), health_path: health_path.cloned() };
        let rules = route.ingress_rules.as_ref().unwrap_or(&route.rules);
        // The rules after a catch-all get no requests. Moving the catch-all would change that.
        let reachable = || {
            let mut is_caught = false;
            rule_entries(rules, route.in_order, &section).take_while(move |entry| {
                let catches = entry.in_order && entry.condition().is_catch_all() && entry.condition().port.is_none();
                !std::mem::replace(&mut is_caught, catches)
            })
        };
        if route.hostnames.is_empty() {
            self.any.extend(reachable());
        }
        for host in &route.hostnames {
            let of_host = match host {
                HostPattern::Exact(name) => self.exact.entry(name.clone()).or_default(),
                HostPattern::Below(name) => self.below.entry(name.clone()).or_default(),
            };
            of_host.extend(reachable());
        }
    }
}

impl RouteTable {
    /// Builds the table of the routes that attach to `gateway`.
    #[must_use]
    pub fn for_gateway(
        routes: &OrdMap<RouteName, Arc<HttpRoute>>,
        gateway: &str,
        health_path: Option<&Arc<str>>,
    ) -> Self {
        let attached = routes.iter().map(|(name, route)| {
            let has = |scheme: &Scheme| {
                route.parents.iter().any(|parent| {
                    matches!(parent, Parent::Gateway { gateway: named, section }
                        if named == gateway && section.is_none_or(|section| section == *scheme))
                })
            };
            let schemes = [Scheme::Http, Scheme::Https].into_iter().filter(has).collect();
            let has_names = has(&Scheme::Https);
            AttachedRoute { name, route, schemes, has_names, has_streams: false, ports: Vec::new(), health_path }
        });
        Self::build(attached.collect())
    }

    pub(crate) fn build(mut attached: Vec<AttachedRoute<'_>>) -> Self {
        let mut hosts = VirtualHosts::default();
        attached.sort_by_key(|one| (one.route.created, one.name));
        for one in attached {
            hosts.add_connection_routes(&one);
            if !one.schemes.is_empty() && !one.name.kind.is_for_connections() {
                hosts.add_request_routes(one);
            }
        }
        for of_host in hosts.exact.values_mut().chain(hosts.below.values_mut()).chain([&mut hosts.any]) {
            sort_by_precedence(of_host);
            // Of the VirtualServices for one host, the catch-alls go last (Istio's `core/gateway.go`,
            // `SortVHostRoutes`).
            of_host.sort_by_key(|entry| entry.in_order && entry.condition().is_catch_all() && entry.is_last());
        }
        Self(Arc::new(hosts))
    }

    /// Whether there are no routes for requests.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.exact.is_empty() && self.0.below.is_empty() && self.0.any.is_empty()
    }

    /// Returns the rule for a request to `host` on a listener, and the Gateway objects that accept its route. `host` is
    /// in lower case and has no trailing dot. The most specific host name that has rules decides, even if none of them
    /// matches.
    #[must_use]
    pub fn match_request(
        &self,
        scheme: Scheme,
        host: &str,
        request: &impl RoutableRequest,
    ) -> Option<(MatchedRule<'_>, &[NamespacedName])> {
        let entry =
            first_match(self.entries_or_default(scheme, host), |section| section.schemes.contains(&scheme), request)?;
        Some((entry.to_matched(), &entry.part.gateways))
    }

    /// Returns the rules for `host`, if `path` is the health check path of a gateway that serves this host. At a shared
    /// address, one gateway's health check thus never shadows a path on another gateway's hosts.
    #[must_use]
    pub fn health_checked_rules(&self, scheme: Scheme, host: &str, path: &str) -> Option<Vec<&RouteRule>> {
        self.0.health_paths.get(path)?;
        let entries = self.entries_or_default(scheme, host).iter().filter(|entry| entry.part.schemes.contains(&scheme));
        let is_checked = entries.clone().any(|entry| entry.part.health_path.as_deref() == Some(path));
        is_checked.then(|| entries.map(|entry| entry.to_matched().rule).collect())
    }

    /// Whether there are TLS passthrough rules.
    #[must_use]
    pub fn pass_connections(&self) -> bool {
        !self.0.connections.is_empty()
    }

    /// Returns the TLS passthrough rule for a server name, and the Gateway objects that accept its route. `None` if the
    /// gateway terminates TLS itself. The most specific name wins, including the names of request routes, and then the
    /// oldest route.
    #[must_use]
    pub fn find_passthrough_rule(&self, server_name: &str) -> Option<(&RouteRule, &[NamespacedName])> {
        let matching = self.0.connections.iter().filter(|(host, _)| host.matches(server_name));
        let (host, found) =
            matching.reduce(|best, other| if other.0.specificity() > best.0.specificity() { other } else { best })?;
        if self.entries_for_host(Scheme::Https, server_name).map(|(rank, _)| rank) > Some(host.specificity()) {
            return None;
        }
        Some((found.rules.first()?, &found.gateways))
    }

    /// Returns the rule for connections whatever their server name is, and the Gateway objects that accept its route.
    #[must_use]
    pub fn find_tcp_rule(&self) -> Option<(&RouteRule, &[NamespacedName])> {
        let ForConnections { rules, gateways } = self.0.stream.as_ref()?;
        Some((rules.first()?, gateways))
    }

    /// Whether any rule for `host` compares paths.
    #[must_use]
    pub fn has_path_match(&self, scheme: Scheme, host: &str) -> bool {
        has_path_match(self.entries_or_default(scheme, host))
    }

    fn entries_or_default(&self, scheme: Scheme, host: &str) -> &[Sectioned] {
        self.entries_for_host(scheme, host).map_or(&self.0.any, |(_, entries)| entries)
    }

    /// Returns the rank ([`HostPattern::specificity`]) and the entries of the most specific host name that matches
    /// `host`.
    fn entries_for_host(&self, scheme: Scheme, host: &str) -> Option<((bool, usize), &[Sectioned])> {
        let are_served = |entries: &&Vec<Sectioned>| has_part(entries, |section| section.schemes.contains(&scheme));
        if let Some(exact) = self.0.exact.get(host).filter(are_served) {
            return Some(((true, host.len()), exact));
        }
        let mut rest = host;
        while let Some((_, parent)) = rest.split_once('.') {
            if let Some(below) = self.0.below.get(parent).filter(are_served) {
                return Some(((false, parent.len()), below));
            }
            rest = parent;
        }
        None
    }
}

/// Returns all matches of a route's rules, except those restricted to selected callers, which only sidecars apply.
pub(super) fn rule_entries<P: Clone>(
    rules: &Arc<[RouteRule]>,
    in_order: bool,
    part: &P,
) -> impl Iterator<Item = RouteEntry<P>> {
    let matches = rules.iter().enumerate().flat_map(|(rule, of)| {
        let for_all = of.matches.iter().enumerate().filter(|(_, one)| one.callers.is_none());
        for_all.map(move |(matched, _)| (rule, matched))
    });
    matches.map(move |(rule, matched)| {
        let beginning = Beginning::from_path(&rules[rule].matches[matched].path);
        RouteEntry { rules: rules.clone(), rule, matched, in_order, beginning, part: part.clone() }
    })
}

/// Sorts matches by precedence. The sort is stable: ties go to the oldest route, then the first by name, then its first
/// rule.
pub(super) fn sort_by_precedence<P>(entries: &mut [RouteEntry<P>]) {
    entries.sort_by_key(RouteEntry::precedence);
}

/// Whether any match compares paths. Usually the first does.
pub(super) fn has_path_match<P>(entries: &[RouteEntry<P>]) -> bool {
    entries.iter().any(|entry| !entry.beginning.is_any)
}

/// Whether any match applies to the given part of the parent.
pub(super) fn has_part<P>(entries: &[RouteEntry<P>], is_meant: impl Fn(&P) -> bool) -> bool {
    entries.iter().any(|entry| is_meant(&entry.part))
}

/// Returns the first entry that matches a request to the given part of the parent.
pub(super) fn first_match<'a, P>(
    entries: &'a [RouteEntry<P>],
    matches_part: impl Fn(&P) -> bool,
    request: &impl RoutableRequest,
) -> Option<&'a RouteEntry<P>> {
    let path = request.path();
    entries.iter().find(|entry| {
        if !entry.beginning.matches_path(path) {
            return false;
        }
        let condition = entry.condition();
        condition.path.matches(path) && matches_part(&entry.part) && condition.matches_except_path(request)
    })
}

impl<P> RouteEntry<P> {
    pub(super) fn to_matched(&self) -> MatchedRule<'_> {
        MatchedRule { rule: &self.rules[self.rule], path: &self.condition().path }
    }

    fn condition(&self) -> &Match {
        &self.rules[self.rule].matches[self.matched]
    }

    /// Whether no later rule of its route can get the requests that it matches.
    fn is_last(&self) -> bool {
        self.condition().port.is_none() || self.rule + 1 == self.rules.len()
    }

    /// Returns the sort key. Exact paths come first, then regular expressions, so that a catch-all prefix does not hide
    /// them. Then the longest path wins, then a match with a method, the most headers, and the most query parameters.
    fn precedence(&self) -> impl Ord + use<P> {
        let condition = self.condition();
        if self.in_order {
            return Reverse((0, 0, false, (0, 0)));
        }
        let (kind, length) = match &condition.path {
            PathMatch::Exact(path) => (2, path.len()),
            PathMatch::Regex(regex) => (1, regex.text().len()),
            PathMatch::Prefix(path) | PathMatch::Start(path) | PathMatch::StartInAnyCase(path) => {
                (0, path.trim_end_matches('/').len())
            }
        };
        let conditions = (condition.headers.len(), condition.query.len());
        Reverse((kind, length, condition.method.is_some(), conditions))
    }
}

impl Match {
    /// Whether a request meets all conditions.
    #[must_use]
    pub fn matches(&self, request: &impl RoutableRequest) -> bool {
        self.path.matches(request.path()) && self.matches_except_path(request)
    }

    /// Whether every request matches, whatever its port: Istio's `IsCatchAllRoute`.
    fn is_catch_all(&self) -> bool {
        let is_any_path = self.path.is_any() || matches!(&self.path, PathMatch::Regex(regex) if regex.text() == ".*");
        is_any_path
            && self.method.is_none()
            && self.headers.is_empty()
            && self.without.is_empty()
            && self.query.is_empty()
    }

    fn matches_except_path(&self, request: &impl RoutableRequest) -> bool {
        let is_known = |header: &&NameValueMatch| request.has_checked_token() || !header.name.starts_with(CLAIMS);
        self.method.as_deref().is_none_or(|method| method == request.method())
            && self.port.is_none_or(|port| request.has_port(port))
            && self.headers.iter().filter(is_known).all(|header| request.has_header(&header.name, &header.value))
            && !self.without.iter().filter(is_known).any(|header| request.has_header(&header.name, &header.value))
            && self.query.iter().all(|parameter| request.has_parameter(&parameter.name, &parameter.value))
    }
}
