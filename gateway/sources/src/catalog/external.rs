//! Joins ServiceEntries with their workloads, and with the VirtualServices and DestinationRules for their hosts.
//!
//! Each host with rules gets its own entry, plus one entry for each client namespace that has different rules. A data
//! plane therefore needs only one lookup per call. A few wildcards and rules can expand to many entries, so entries are
//! counted against their namespace's share before they are built.

mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::RouteName;
use isthmus_model::rules::external::{ADDRESSES_MAX, ENTRIES_MAX, ExternalEndpoint, ExternalHost, is_external};
use isthmus_model::rules::http::{HostPattern, HttpRoute, RouteRule};
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::value::map::OrdMap;
use rules::ExternalRules;

use super::ReferenceError;
use super::scope::Workloads;
use super::traffic::DestinationRule;
use crate::object::{EntryRecord, ObjectKey, RuleHost};

const ENTRY_LIMIT: SharedLimit = SharedLimit { limit: ENTRIES_MAX, unit: "ServiceEntries" };
/// Limits the candidate entries that are built. It exceeds [`ENTRY_LIMIT`] because a candidate is discarded if its
/// rules turn out to change nothing for the client.
const CANDIDATE_LIMIT: SharedLimit = SharedLimit { limit: 4 * ENTRIES_MAX, ..ENTRY_LIMIT };

type ServiceEntryMap = OrdMap<NamespacedName, Arc<ExternalHost>>;

/// A ServiceEntry expanded for one client namespace, or for all other clients. An expansion is admitted or omitted as a
/// whole, so that no host is called without its rules.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Expansion<'a> {
    /// The client namespace; `None` for all namespaces without rules of their own.
    client: Option<&'a Label>,
    key: &'a ObjectKey,
}

impl<'a> Expansion<'a> {
    /// Returns the namespace that this expansion is counted against.
    fn quota_namespace(&self) -> &'a Label {
        self.client.unwrap_or(&self.key.namespace)
    }

    fn limit_error(&self) -> ReferenceError {
        let reason = ENTRY_LIMIT.left_out(self.quota_namespace());
        let of_client =
            self.client.map(|client| format!("cannot apply the rules of namespace {client} to its hosts: {reason}"));
        ReferenceError::new(self.key.clone(), of_client.unwrap_or(reason))
    }
}

/// Expands the ServiceEntries with their DestinationRules and VirtualServices into the catalog's external hosts.
pub(super) fn resolve<'a>(
    entries: &[(&'a ObjectKey, &'a EntryRecord)],
    destinations: &[DestinationRule<'a>],
    routes: &'a OrdMap<RouteName, Arc<HttpRoute>>,
    workloads: &Workloads<'_>,
    errors: &mut Vec<ReferenceError>,
) -> ServiceEntryMap {
    let rules = ExternalRules::from_rules(destinations, routes, workloads);
    let mut made = BTreeMap::new();
    for (expansion, record) in expansions_within_limit(entries, &rules, errors) {
        match with_workloads(record, &expansion.key.namespace, workloads) {
            Some(record) => drop(made.insert(expansion, rules.expand_entry(expansion.key, &record, expansion.client))),
            None if expansion.client.is_some() => {}
            None => {
                let reason = "workloadSelector: no pod or WorkloadEntry of its namespace has the labels".to_owned();
                errors.push(ReferenceError::new(expansion.key.clone(), reason));
            }
        }
    }
    report_unlisted(entries, destinations, routes, errors);
    let admitted =
        ENTRY_LIMIT.admit(made.iter().map(|(expansion, own)| (expansion.quota_namespace(), *expansion, own.len())));
    let mut resolved = ServiceEntryMap::new();
    for (expansion, own) in made {
        if !admitted.contains(&expansion) {
            errors.push(expansion.limit_error());
        } else if admitted.contains(&Expansion { client: None, ..expansion }) {
            resolved.extend(own.into_iter().map(|(name, entry)| (name, Arc::new(entry))));
        }
    }
    resolved
}

/// Returns the expansions whose worst-case entry count fits [`CANDIDATE_LIMIT`], and reports errors for the rest.
fn expansions_within_limit<'a>(
    entries: &[(&'a ObjectKey, &'a EntryRecord)],
    rules: &ExternalRules<'a>,
    errors: &mut Vec<ReferenceError>,
) -> Vec<(Expansion<'a>, &'a EntryRecord)> {
    let mut wanted = Vec::new();
    let mut counts = BTreeMap::<&Label, usize>::new();
    for &(key, record) in entries {
        for client in [None].into_iter().chain(rules.consumer_namespaces(&key.namespace, record).into_iter().map(Some))
        {
            let expansion = Expansion { client, key };
            let count = counts.entry(expansion.quota_namespace()).or_default();
            *count += 1;
            if *count <= CANDIDATE_LIMIT.limit {
                wanted.push((expansion, record, rules.expansion_cost(&key.namespace, record, client)));
            } else if client.is_none() {
                errors.push(expansion.limit_error());
                break;
            }
        }
    }
    let admitted = CANDIDATE_LIMIT
        .admit(wanted.iter().map(|(expansion, _, cost)| (expansion.quota_namespace(), *expansion, *cost)));
    let (tried, others): (Vec<_>, Vec<_>) =
        wanted.into_iter().partition(|(expansion, ..)| admitted.contains(expansion));
    errors.extend(others.iter().map(|(expansion, ..)| expansion.limit_error()));
    tried.into_iter().map(|(expansion, record, _)| (expansion, record)).collect()
}

/// Returns the entry with the workloads that it selects as endpoints; `None` if it has a selector and there are none.
fn with_workloads(record: &EntryRecord, home: &Label, workloads: &Workloads<'_>) -> Option<EntryRecord> {
    let mut record = record.clone();
    let Some(selector) = record.selector.take() else { return Some(record) };
    let machines = workloads.slices.get(home).into_iter().flatten().filter(|slice| slice.service.is_none());
    let machines: BTreeMap<_, _> =
        machines.flat_map(|slice| slice.instances.iter().map(move |one| (one.address, slice))).collect();
    let addresses = workloads.addresses_by_labels(Some(home), &selector).into_values().flatten();
    for address in addresses.filter(|address| is_external(*address, record.entry.allow_loopback)).take(ADDRESSES_MAX) {
        let machine = machines.get(&address);
        let own = machine.into_iter().flat_map(|machine| &machine.ports);
        let own = own.filter_map(|(name, own)| Some((*record.port_names.get(name.as_ref()?.as_str())?, (*own)?)));
        let ports = own.collect::<BTreeMap<_, _>>().into_iter().collect();
        record.entry.endpoints.push(ExternalEndpoint { address: address.to_string(), ports });
        record.labels.push(
            machine
                .map(|machine| &machine.labels)
                .or_else(|| workloads.labels_at(home, address))
                .cloned()
                .unwrap_or_default(),
        );
    }
    record.entry.endpoints.truncate(ADDRESSES_MAX);
    (!record.entry.endpoints.is_empty()).then_some(record)
}

/// Reports rules for hosts that no ServiceEntry lists.
fn report_unlisted(
    entries: &[(&ObjectKey, &EntryRecord)],
    destinations: &[DestinationRule<'_>],
    routes: &OrdMap<RouteName, Arc<HttpRoute>>,
    errors: &mut Vec<ReferenceError>,
) {
    let listed: BTreeSet<&HostPattern> = entries.iter().flat_map(|(_, record)| &record.entry.hosts).collect();
    let is_unlisted = |host: &HostPattern| {
        host.exact_name().is_some() && !host.covering_patterns().any(|pattern| listed.contains(&pattern))
    };
    let mut report = |key, host: &HostPattern, effect: &str| {
        errors.push(ReferenceError::new(
            key,
            format!("{host} is neither a Service nor a host of a ServiceEntry: {effect}"),
        ));
    };
    for (key, rule) in destinations {
        if let RuleHost::Matching(Some(host)) = &rule.host
            && is_unlisted(host)
        {
            report((*key).clone(), host, "the rule has no effect");
        }
    }
    for (name, route) in routes {
        let backends = route
            .all_rules()
            .flat_map(RouteRule::backends)
            .filter_map(|backend| backend.external.as_ref()?.parse().ok());
        // The hosts of a VirtualService for a gateway are those of its clients.
        let hosts = route.external_hosts.iter().filter(|_| route.hostnames.is_empty());
        if let Some(host) = hosts.into_iter().find(|host| is_unlisted(host)) {
            report(ObjectKey::of_route(name), host, "requests to it go on as they are");
        } else if let Some(host) = backends.into_iter().find(is_unlisted) {
            report(ObjectKey::of_route(name), &host, "its share of the requests gets 500");
        } else if let Some(host) = route
            .external_hosts
            .iter()
            .find(|host| {
                host.to_string().ends_with(".local")
                    && !host.covering_patterns().any(|pattern| listed.contains(&pattern))
            })
            .filter(|_| route.hostnames.is_empty())
        {
            report(ObjectKey::of_route(name), host, "list the Services one by one");
        }
    }
}
