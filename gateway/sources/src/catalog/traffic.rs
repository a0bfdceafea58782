//! The traffic policies and subsets of services (DestinationRules).

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::{HostPattern, RouteBackend, RouteRule};
use isthmus_model::rules::subsets::{DestinationPolicy, SUBSETS_MAX, Subset};
use isthmus_model::rules::tenancy::{
    OTHER_CLIENTS, ROOT_NAMESPACES, SharedLimit, is_exported, is_root, rule_namespaces,
};
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::service::selection::Labels;

use super::ReferenceError;
use super::scope::Workloads;
use crate::object::{DestinationRecord, ObjectKey, RuleHost, SubsetRecord};

/// Limits the copies of wildcard DestinationRules: such a rule is copied for each Service that it covers.
const WILDCARD_COPY_LIMIT: SharedLimit =
    SharedLimit { limit: 1_000_000, unit: "copies of DestinationRules for wildcards" };
/// The cost of one subset of a wildcard rule, in copies. A subset has its own labels, addresses and policy.
const COPIES_PER_SUBSET: usize = 16;

/// A DestinationRule with its key.
pub(super) type DestinationRule<'a> = (&'a ObjectKey, &'a DestinationRecord);

/// The DestinationRules that one client follows for one host, oldest first.
#[derive(Default)]
pub(super) struct Followed<'a>(Vec<&'a DestinationRecord>);

impl<'a> Followed<'a> {
    /// Selects from the `rules` for a host of the namespace `service_namespace`. The first namespace that has any
    /// decides, and in it the most specific host (Istio's `model/push_context.go`, `destinationRule`).
    pub(super) fn for_client(client: Option<&Label>, service_namespace: &Label, rules: &[DestinationRule<'a>]) -> Self {
        let rank = |rule: &DestinationRecord| match &rule.host {
            RuleHost::Service(_) => Some((true, usize::MAX)),
            RuleHost::Matching(host) => host.as_ref().map(HostPattern::specificity),
        };
        let of_namespace = |namespace: &str| {
            let there = rules.iter().filter(|(key, _)| key.namespace.as_str() == namespace);
            let mut there: Vec<_> = there.filter(|(_, rule)| is_exported(rule.clients.as_deref(), client)).collect();
            let best = there.iter().map(|(_, rule)| rank(rule)).max()?;
            there.retain(|(_, rule)| rank(rule) == best);
            there.sort_by_key(|(key, rule)| (rule.created, *key));
            Some(Self(there.into_iter().map(|(_, rule)| *rule).collect()))
        };
        rule_namespaces(client, service_namespace).find_map(of_namespace).unwrap_or_default()
    }

    /// Returns the oldest traffic policy (Istio's `model/destination_rule.go`, `mergeDestinationRule`).
    pub(super) fn traffic_policy(&self) -> Option<&'a TrafficPolicy> {
        self.0.iter().map(|rule| &rule.traffic).find(|traffic| **traffic != TrafficPolicy::default())
    }

    /// Returns the subsets of all the rules. The oldest has a name.
    pub(super) fn subsets(&self) -> BTreeMap<&'a Label, &'a SubsetRecord> {
        let mut subsets = BTreeMap::new();
        for subset in self.0.iter().flat_map(|rule| &rule.subsets) {
            if subsets.len() < SUBSETS_MAX {
                subsets.entry(&subset.name).or_insert(subset);
            }
        }
        subsets
    }
}

/// Returns the client namespaces that may follow other rules than the rest. Each rule comes with its namespace and its
/// `exportTo`.
pub(super) fn consumer_namespaces<'a>(
    service_namespace: &Label,
    rules: impl Iterator<Item = (&'a Label, Option<&'a [Label]>)>,
) -> BTreeSet<&'a Label> {
    let mut consumers = BTreeSet::new();
    for (namespace, clients) in rules {
        consumers.extend(Some(namespace).filter(|namespace| *namespace != service_namespace));
        consumers
            .extend(clients.filter(|_| namespace == service_namespace || is_root(namespace)).into_iter().flatten());
    }
    consumers
}

/// Replaces the traffic policies and subsets of `catalog`.
pub(super) fn add_traffic_policies(
    catalog: &mut LocalCatalog,
    rules: &[DestinationRule<'_>],
    workloads: &Workloads<'_>,
    errors: &mut Vec<ReferenceError>,
) {
    let roots = ROOT_NAMESPACES.map(|root| root.parse::<Label>().expect("a label"));
    catalog.traffic = Default::default();
    catalog.subsets = Default::default();
    catalog.consumer_traffic = Default::default();
    let naming = rules.iter().filter(|(_, rule)| !rule.localities.is_empty());
    catalog.named_localities = naming.map(|(key, rule)| (key.namespaced(), rule.localities.clone())).collect();
    for (service, rules) in by_service(rules, workloads, errors) {
        let destination = |client: Option<&Label>| {
            let followed = Followed::for_client(client, &service.namespace, &rules);
            let subsets = followed.subsets().into_iter().map(|(name, SubsetRecord { labels, traffic, .. })| {
                let addresses = instance_addresses(workloads, service, labels);
                let traffic = Arc::new(traffic.clone());
                (name.clone(), Subset { labels: labels.clone(), addresses, traffic })
            });
            let traffic =
                followed.traffic_policy().map_or_else(TrafficPolicy::shared_default, |own| Arc::new(own.clone()));
            DestinationPolicy { traffic, subsets: subsets.collect() }
        };
        // A gateway stands for Istio's ingress, which may be beside the Service or in a root namespace.
        let has_rules = |client: &&Label| !Followed::for_client(Some(client), &service.namespace, &rules).0.is_empty();
        let usual = destination([&service.namespace].into_iter().chain(&roots).find(has_rules));
        let elsewhere = destination(None);
        let named = consumer_namespaces(
            &service.namespace,
            rules.iter().map(|(key, rule)| (&key.namespace, rule.clients.as_deref())),
        );
        let others = named.into_iter().map(|client| (client.clone(), destination(Some(client))));
        let mut others: BTreeMap<_, _> = others.filter(|(_, own)| *own != elsewhere).collect();
        if elsewhere != usual {
            others.insert(OTHER_CLIENTS.parse().expect("a label"), elsewhere);
        }
        if !others.is_empty() {
            catalog.consumer_traffic.insert(service.clone(), Arc::new(others));
        }
        if *usual.traffic != TrafficPolicy::default() {
            catalog.traffic.insert(service.clone(), usual.traffic);
        }
        if !usual.subsets.is_empty() {
            catalog.subsets.insert(service.clone(), Arc::new(usual.subsets));
        }
    }
}

/// Returns the rules for each service. Outside the root namespaces, a wildcard covers only the Services beside it, so
/// that the work does not grow with namespaces times Services.
fn by_service<'a, 'r: 'a>(
    rules: &[DestinationRule<'r>],
    workloads: &'a Workloads<'_>,
    errors: &mut Vec<ReferenceError>,
) -> BTreeMap<&'a ServiceName, Vec<DestinationRule<'r>>> {
    let mut services: BTreeMap<&Label, usize> = BTreeMap::new();
    workloads.services.keys().for_each(|name| *services.entry(&name.namespace).or_default() += 1);
    let copies = |key: &ObjectKey, rule: &DestinationRecord| {
        let near = if is_root(&key.namespace) {
            Some(workloads.services.len())
        } else {
            services.get(&key.namespace).copied()
        };
        near.unwrap_or(0) * (1 + COPIES_PER_SUBSET * rule.subsets.len())
    };
    let wildcards = rules.iter().filter(|(_, rule)| is_service_wildcard(&rule.host));
    let admitted = WILDCARD_COPY_LIMIT.admit(wildcards.map(|&(key, rule)| (&key.namespace, key, copies(key, rule))));
    let mut by_service: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for &(key, rule) in rules {
        match &rule.host {
            RuleHost::Service(service) => by_service.entry(service).or_default().push((key, rule)),
            host if !is_service_wildcard(host) => {}
            RuleHost::Matching(_) if !admitted.contains(key) => {
                errors.push(ReferenceError::new(key.clone(), WILDCARD_COPY_LIMIT.left_out(&key.namespace)));
            }
            RuleHost::Matching(hosts) => {
                let is_covered =
                    |name: &&ServiceName| hosts.as_ref().is_none_or(|hosts| hosts.matches(&name.cluster_host()));
                let is_near = |name: &&ServiceName| is_root(&key.namespace) || name.namespace == key.namespace;
                let (near, far): (Vec<_>, Vec<_>) = workloads.services.keys().filter(is_covered).partition(is_near);
                if let (Some(service), []) = (far.first(), &near[..]) {
                    let reason =
                        format!("host: a wildcard covers only Services of the rule's namespace: name {service} itself");
                    errors.push(ReferenceError::new(key.clone(), reason));
                }
                near.into_iter().for_each(|service| by_service.entry(service).or_default().push((key, rule)));
            }
        }
    }
    by_service
}

/// Whether a host is a wildcard that may cover Services.
fn is_service_wildcard(host: &RuleHost) -> bool {
    match host {
        RuleHost::Service(_) | RuleHost::Matching(Some(HostPattern::Exact(_))) => false,
        RuleHost::Matching(Some(HostPattern::Below(domain))) => domain.rsplit('.').next() == Some("local"),
        RuleHost::Matching(None) => true,
    }
}

/// Returns the addresses of the instances with these labels.
fn instance_addresses(workloads: &Workloads<'_>, service: &ServiceName, labels: &Labels) -> BTreeSet<IpAddr> {
    let slices = workloads.slices.get(&service.namespace).into_iter().flatten();
    let slices = slices.filter(|slice| slice.service.as_ref().is_none_or(|name| *name == service.name));
    slices.flat_map(|slice| workloads.slice_addresses(&service.namespace, slice, labels)).collect()
}

/// Reports routes that name a subset which no DestinationRule defines.
pub(super) fn report_unknown_subsets(catalog: &LocalCatalog, errors: &mut Vec<ReferenceError>) {
    for (name, route) in &catalog.routes {
        let is_unknown = |backend: &&RouteBackend| {
            let known = catalog.subsets.get(&backend.service);
            let consumers = catalog.consumer_traffic.get(&backend.service).into_iter().flat_map(|all| all.values());
            let mut all = known.map(|known| &**known).into_iter().chain(consumers.map(|own| &own.subsets));
            backend.subset.as_ref().is_some_and(|subset| !all.any(|known| known.contains_key(subset)))
        };
        let unknown =
            route.all_rules().flat_map(RouteRule::backends).filter(|one| one.external.is_none()).find(is_unknown);
        if let Some(RouteBackend { service, subset: Some(subset), .. }) = unknown {
            let reason = format!(
                "no DestinationRule for {service} has the subset {subset:?}: its share of the requests gets 500"
            );
            errors.push(ReferenceError::new(ObjectKey::of_route(name), reason));
        }
    }
}
