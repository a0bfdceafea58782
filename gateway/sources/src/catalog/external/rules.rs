//! Applies VirtualServices and DestinationRules to the hosts of a ServiceEntry.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::external::{ADDRESSES_MAX, ExternalHost, ExternalPort};
use isthmus_model::rules::http::{HostPattern, HttpRoute, ServiceRoutes};
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::rules::subsets::SUBSETS_MAX;
use isthmus_model::rules::tenancy::{is_exported, is_root, rule_namespaces};
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_model::value::map::OrdMap;

use crate::catalog::scope::{Workloads, has_all};
use crate::catalog::traffic::{DestinationRule, Followed};
use crate::object::{EntryRecord, ObjectKey, RuleHost};

/// The number of copied ports and endpoints that is charged as one entry against the limit. Each subset needs its own
/// copy.
const PARTS_PER_ENTRY: usize = 64;

type NamedRoute<'a> = (&'a RouteName, &'a HttpRoute);

/// Objects by the host that they name; `None` for all hosts.
type ByHost<T> = BTreeMap<Option<HostPattern>, Vec<T>>;

/// A summary of one namespace's rules for some hosts.
#[derive(Default)]
struct RuleSummary<'a> {
    hosts: BTreeSet<HostPattern>,
    /// The namespaces that the rules list in `exportTo`.
    clients: BTreeSet<&'a Label>,
    subsets: usize,
}

/// Summaries by namespace.
type Summaries<'a> = BTreeMap<&'a str, (&'a Label, RuleSummary<'a>)>;

/// The DestinationRules and VirtualServices that may apply to external hosts.
#[derive(Default)]
pub(super) struct ExternalRules<'a> {
    destinations: ByHost<DestinationRule<'a>>,
    routes: ByHost<NamedRoute<'a>>,
    /// Rule summaries by the exact host or wildcard that the rules name.
    by_host: BTreeMap<Option<HostPattern>, Summaries<'a>>,
    /// The rules for the hosts below each wildcard.
    below_wildcard: BTreeMap<HostPattern, Summaries<'a>>,
    /// A cache of compiled route tables, shared by all entries that use the same route.
    tables: RefCell<BTreeMap<&'a RouteName, ServiceRoutes>>,
}

impl<'a> ExternalRules<'a> {
    pub(super) fn from_rules(
        destinations: &[DestinationRule<'a>],
        routes: &'a OrdMap<RouteName, Arc<HttpRoute>>,
        workloads: &Workloads<'_>,
    ) -> Self {
        let mut rules = Self::default();
        // A ServiceEntry can have the name of a Service that does not exist.
        let unless_known = |name: &ServiceName| {
            (!workloads.services.contains_key(name)).then(|| HostPattern::Exact(name.cluster_host()))
        };
        for &(key, rule) in destinations {
            let host = match &rule.host {
                RuleHost::Matching(host) => Some(host.clone()),
                RuleHost::Service(name) => unless_known(name).map(Some),
            };
            host.into_iter().for_each(|host| rules.destinations.entry(host).or_default().push((key, rule)));
        }
        for (name, route) in routes.iter().filter(|(name, _)| name.kind == RouteKind::Virtual) {
            for host in route.external_hosts.iter().cloned().chain(route.parent_services().filter_map(unless_known)) {
                rules.routes.entry(Some(host)).or_default().push((name, route));
            }
        }
        rules.routes.values_mut().for_each(|routes| routes.sort_by_key(|(name, route)| (route.created, *name)));
        rules.summarize_by_host();
        rules
    }

    fn summarize_by_host(&mut self) {
        let destinations = self.destinations.iter().flat_map(|(host, all)| {
            all.iter().map(move |(key, rule)| (host, &key.namespace, rule.clients.as_deref(), rule.subsets.len()))
        });
        let routes = self.routes.iter().flat_map(|(host, all)| {
            all.iter().map(move |(name, route)| (host, &name.name.namespace, route.clients.as_deref(), 0))
        });
        for (host, namespace, clients, subsets) in destinations.chain(routes) {
            let add = |summaries: &mut Summaries<'a>, subsets: &dyn Fn(usize) -> usize| {
                let (_, summary) = summaries.entry(namespace.as_str()).or_insert((namespace, RuleSummary::default()));
                summary.hosts.extend(host.clone());
                summary.clients.extend(clients.into_iter().flatten());
                summary.subsets = subsets(summary.subsets).min(SUBSETS_MAX);
                summary.subsets
            };
            let of_host = add(self.by_host.entry(host.clone()).or_default(), &|known| known + subsets);
            for wildcard in host.iter().flat_map(|host| host.covering_patterns().skip(1)) {
                add(self.below_wildcard.entry(wildcard).or_default(), &|known| known.max(of_host));
            }
        }
    }

    /// Returns the summaries of the rules for `host` and for the wildcards that include it.
    fn covering_summaries<'r>(&'r self, host: &'r HostPattern) -> impl Iterator<Item = &'r Summaries<'a>> {
        host.covering_patterns().map(Some).chain([None]).filter_map(|pattern| self.by_host.get(&pattern))
    }

    /// Returns the summaries of all rules that may apply to a ServiceEntry.
    fn summaries_for_entry<'r>(&'r self, record: &'r EntryRecord) -> impl Iterator<Item = &'r Summaries<'a>> {
        record.entry.hosts.iter().flat_map(|host| self.covering_summaries(host).chain(self.below_wildcard.get(host)))
    }

    /// Returns the client namespaces that may have namespace-specific rules for a ServiceEntry in namespace
    /// `entry_namespace`.
    pub(super) fn consumer_namespaces(&self, entry_namespace: &Label, record: &EntryRecord) -> BTreeSet<&'a Label> {
        let mut named = BTreeSet::new();
        for (namespace, summary) in self.summaries_for_entry(record).flat_map(BTreeMap::values) {
            named.extend(Some(*namespace).filter(|namespace| *namespace != entry_namespace));
            named.extend(summary.clients.iter().filter(|_| *namespace == entry_namespace || is_root(namespace)));
        }
        named.retain(|client| is_exported(record.entry.clients.as_deref(), Some(client)));
        named
    }

    /// Returns the hosts under the wildcard `host` that have rules for `client`, as one set per namespace that defines
    /// such rules.
    fn hosts_under_wildcard<'r>(
        &'r self,
        host: &HostPattern,
        home: &'r Label,
        client: Option<&'r Label>,
    ) -> impl Iterator<Item = &'r BTreeSet<HostPattern>> {
        self.below_wildcard
            .get(host)
            .into_iter()
            .flat_map(move |all| applicable_summaries(all, home, client))
            .map(|summary| &summary.hosts)
    }

    /// Returns the hosts of a ServiceEntry that have rules specific to `client`, or rules for all clients if `client`
    /// is `None`.
    fn hosts_with_rules<'r>(
        &'r self,
        home: &'r Label,
        record: &'r EntryRecord,
        client: Option<&'r Label>,
    ) -> impl Iterator<Item = &'r HostPattern> {
        let has_rules = move |all: &Summaries<'a>| match client {
            None => applicable_summaries(all, home, None).next().is_some(),
            Some(client) => {
                (client != home && all.contains_key(client.as_str()))
                    || applicable_summaries(all, home, None).any(|summary| summary.clients.contains(client))
            }
        };
        record.entry.hosts.iter().filter(move |host| self.covering_summaries(host).any(has_rules))
    }

    /// Returns an upper bound on the entries that [`expand_entry`](Self::expand_entry) builds. An entry with many ports
    /// or endpoints is charged as several.
    pub(super) fn expansion_cost(
        &self,
        entry_namespace: &Label,
        record: &EntryRecord,
        client: Option<&Label>,
    ) -> usize {
        let ExternalHost { hosts, ports, endpoints, .. } = &record.entry;
        let ruled = self.hosts_with_rules(entry_namespace, record, client).count();
        let below: usize = hosts
            .iter()
            .flat_map(|host| self.hosts_under_wildcard(host, entry_namespace, client))
            .map(BTreeSet::len)
            .sum();
        let subsets = self
            .summaries_for_entry(record)
            .flat_map(|all| applicable_summaries(all, entry_namespace, client))
            .map(|one| one.subsets)
            .max();
        let endpoints = if record.selector.is_some() { ADDRESSES_MAX } else { endpoints.len() };
        let size = ((ports.len() + endpoints) * (1 + subsets.unwrap_or(0))).div_ceil(PARTS_PER_ENTRY).max(1);
        (ruled + below) * size + usize::from(client.is_none() && ruled < hosts.len())
    }

    /// Returns the entries that a ServiceEntry has for a client.
    pub(super) fn expand_entry(
        &self,
        key: &ObjectKey,
        record: &EntryRecord,
        client: Option<&Label>,
    ) -> Vec<(NamespacedName, ExternalHost)> {
        let home = &key.namespace;
        let below = record.entry.hosts.iter().flat_map(|host| self.hosts_under_wildcard(host, home, client)).flatten();
        let mut entries = Vec::new();
        let mut rest = record.entry.clone();
        for host in self.hosts_with_rules(home, record, client).chain(below).collect::<BTreeSet<_>>() {
            let plain = ExternalHost { hosts: vec![host.clone()], ..record.entry.clone() };
            let usual = self.apply_rules(home, record, &plain, None);
            // `#` cannot occur in object names, so these names cannot collide. `##` sorts the entry for one client
            // namespace before the general entry.
            match client.map(|client| (client, self.apply_rules(home, record, &plain, Some(client)))) {
                None if usual != plain => {
                    rest.hosts.retain(|other| other != host);
                    entries.push((NamespacedName { name: format!("{}#{host}", key.name), ..key.namespaced() }, usual));
                }
                Some((client, own)) if own != usual => {
                    let name =
                        NamespacedName { namespace: client.clone(), name: format!("{}##{home}#{host}", key.name) };
                    entries.push((name, ExternalHost { clients: Some([client.clone()].into()), ..own }));
                }
                _ => {}
            }
        }
        if client.is_none() && !rest.hosts.is_empty() {
            entries.push((key.namespaced(), rest));
        }
        entries
    }

    /// Applies the rules for `client` to `plain`, the entry for one host of a ServiceEntry in namespace
    /// `entry_namespace`, and returns the result.
    fn apply_rules(
        &self,
        entry_namespace: &Label,
        record: &EntryRecord,
        plain: &ExternalHost,
        client: Option<&Label>,
    ) -> ExternalHost {
        let host = &plain.hosts[0];
        let destinations: Vec<_> = objects_for_host(&self.destinations, host).collect();
        let followed = Followed::for_client(client, entry_namespace, &destinations);
        let mut entry = ExternalHost { ports: external_ports(record, followed.traffic_policy()), ..plain.clone() };
        for (name, subset) in followed.subsets() {
            let endpoints = record.entry.endpoints.iter().zip(&record.labels);
            let endpoints =
                endpoints.filter(|(_, labels)| has_all(&subset.labels, &[labels])).map(|(one, _)| one.clone());
            let ports = external_ports(record, Some(&subset.traffic));
            let endpoints = endpoints.collect::<Vec<_>>();
            // Without endpoints, the subset would mean all addresses of the host.
            if !endpoints.is_empty() || record.entry.endpoints.is_empty() {
                entry
                    .subsets
                    .insert(name.clone(), Arc::new(ExternalHost { ports, endpoints, ..ExternalHost::default() }));
            }
        }
        // As in Istio's sidecars, one VirtualService applies: that with the most specific host, and then the oldest.
        let route = rule_namespaces(client, entry_namespace).find_map(|namespace| {
            let mut there =
                objects_for_host(&self.routes, host).filter(|(name, _)| name.name.namespace.as_str() == namespace);
            there.find(|(_, route)| is_exported(route.clients.as_deref(), client))
        });
        let compile = |(name, route): NamedRoute<'a>| {
            let mut tables = self.tables.borrow_mut();
            tables.entry(name).or_insert_with(|| ServiceRoutes::for_external(route).unwrap_or_default()).clone()
        };
        ExternalHost { routes: route.map(compile).unwrap_or_default(), ..entry }
    }
}

/// Returns the summaries of the rules that apply when `client` calls a host defined in namespace `home`.
fn applicable_summaries<'r, 'a>(
    all: &'r Summaries<'a>,
    home: &'r Label,
    client: Option<&'r Label>,
) -> impl Iterator<Item = &'r RuleSummary<'a>> {
    rule_namespaces(client, home).filter_map(|namespace| all.get(namespace)).map(|(_, summary)| summary)
}

/// Returns the objects for `host` and for the wildcards that include it, most specific first.
fn objects_for_host<'a, T: Copy>(objects: &'a ByHost<T>, host: &'a HostPattern) -> impl Iterator<Item = T> {
    host.covering_patterns().map(Some).chain([None]).filter_map(|pattern| objects.get(&pattern)).flatten().copied()
}

/// Returns an entry's ports with the settings of a DestinationRule.
fn external_ports(record: &EntryRecord, traffic: Option<&TrafficPolicy>) -> Vec<ExternalPort> {
    let with_settings = |port: &ExternalPort| {
        let Some(traffic) = traffic else { return port.clone() };
        let own = traffic.ports.get(&port.number).map_or(traffic, |own| own);
        let named = |tls: &Arc<ServerTls>| match tls.names.is_empty() {
            true => Arc::new(ServerTls { names: record.server_names.clone(), ..ServerTls::clone(tls) }),
            false => tls.clone(),
        };
        let rest = TrafficPolicy { tls: None, ports: BTreeMap::new(), ..own.clone() };
        ExternalPort {
            tls: own.tls.as_ref().map(named),
            traffic: (rest != TrafficPolicy::default()).then(|| Arc::new(rest)),
            ..port.clone()
        }
    };
    record.entry.ports.iter().map(with_settings).collect()
}
