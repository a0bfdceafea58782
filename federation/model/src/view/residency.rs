//! Applies [data residency](crate::rules::residency) while a view is built.
//!
//! A covered service loses the exports of the excluded clusters, and their instances. Nothing that reads the view can
//! then choose one, whatever its version. The service keeps its name, address and ports, so that a call reaches a data
//! plane, which can name the rule.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use super::{ConsumerTraffic, Members, RemoteBackend, RemoteVariant, Service, View, ViewSources};
use crate::catalog::LocalCatalog;
use crate::name::{ClusterName, Label, ServiceName};
use crate::registry::Registry;
use crate::rules::external::ExternalHost;
use crate::rules::residency::{DataResidency, ResidencyMask, ResidencyRule, RouteConfiner, RoutedResidency};
use crate::rules::subsets::SUBSETS_MAX;
use crate::rules::traffic::{TrafficPolicy, WHOLE_PERMILLE};
use crate::service::TrafficClaim;

/// The most clusters that a message names.
const LISTED_CLUSTERS_MAX: usize = 5;

/// The result of comparing another cluster with a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResidencyVerdict {
    /// The rule allows the cluster.
    Allowed,
    /// The cluster states a region that the rule allows, but no administrator has bound it to that region.
    UnboundRegion,
    /// The cluster's name has a prefix that the rule allows, but the cluster may have chosen that name itself.
    SelfNamed,
    /// Nothing in the rule matches.
    Excluded,
}

impl ResidencyRule {
    /// Compares another cluster, whose gateways are registered in `region`, with the rule. Nothing that the cluster
    /// says about itself counts.
    #[must_use]
    pub fn judge(&self, registry: &Registry, cluster: &ClusterName, region: &Label) -> ResidencyVerdict {
        let has_name = self.clusters.iter().any(|pattern| pattern.as_str() == cluster.as_str());
        let has_prefix = self.clusters.iter().any(|pattern| pattern.is_prefix_of(cluster.as_str()));
        let has_region = self
            .regions
            .iter()
            .any(|pattern| pattern.as_str() == region.as_str() || pattern.is_prefix_of(region.as_str()));

        if has_name
            || (has_region && registry.terms_of(cluster).region.as_ref() == Some(region))
            || (has_prefix && registry.is_named_by_administrator(cluster))
        {
            ResidencyVerdict::Allowed
        } else if has_region {
            ResidencyVerdict::UnboundRegion
        } else if has_prefix {
            ResidencyVerdict::SelfNamed
        } else {
            ResidencyVerdict::Excluded
        }
    }
}

/// The effect of data residency on the calls to a service or a subset. It exists only if an exporter is excluded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Confinement {
    /// The names of the rules that exclude an exporter.
    pub rules: Vec<Label>,
    /// The excluded exporters. They are not among the service's remotes.
    pub excluded: BTreeSet<ClusterName>,
    /// The excluded exporters that have a better priority than an allowed one.
    pub active_sites: BTreeSet<ClusterName>,
    /// The allowed remote clusters that are standbys of an excluded site, which still serves other callers. They stay
    /// among the remotes, because their own names and those of their pods reach them regardless of priorities.
    pub closed_standbys: BTreeSet<ClusterName>,
    /// Whether the local cluster is such a standby.
    pub is_local_closed: bool,
}

impl Confinement {
    /// Whether `cluster`, or the local cluster for `None`, is the standby of an excluded site.
    #[must_use]
    pub fn is_closed(&self, cluster: Option<&ClusterName>) -> bool {
        cluster.map_or(self.is_local_closed, |cluster| self.closed_standbys.contains(cluster))
    }
}

impl fmt::Display for Confinement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let rules = Vec::from_iter(self.rules.iter().map(Label::as_str)).join(", ");
        let clusters =
            Vec::from_iter(self.excluded.iter().take(LISTED_CLUSTERS_MAX).map(ClusterName::as_str)).join(", ");
        match self.rules.len() {
            1 => write!(f, "the data_residency rule {rules} excludes {clusters}")?,
            _ => write!(f, "the data_residency rules {rules} exclude {clusters}")?,
        }
        if let further @ 1.. = self.excluded.len().saturating_sub(LISTED_CLUSTERS_MAX) {
            write!(f, " and {further} more")?;
        }
        if self.is_local_closed || !self.closed_standbys.is_empty() {
            f.write_str(", and the standby of an excluded site stays closed")?;
        }
        Ok(())
    }
}

impl View {
    /// Returns the confinement of `service`, if it excludes `cluster`.
    #[must_use]
    pub fn exclusion_of(&self, service: &ServiceName, cluster: &ClusterName) -> Option<&Confinement> {
        let confinement = self.services.get(service)?.confinement.as_deref()?;
        confinement.excluded.contains(cluster).then_some(confinement)
    }
}

/// The results of the rules that depend on no single service. A builder keeps them between views.
#[derive(Clone, Debug)]
pub(super) struct ResidencyIndex {
    /// The catalog as its source has it.
    original: Arc<LocalCatalog>,
    /// The catalog from which the view is built: the original, with its routes rewritten.
    pub(super) catalog: Arc<LocalCatalog>,
    /// The backends of the rewritten routes.
    backends: Arc<BTreeMap<ServiceName, RoutedResidency>>,
    /// The rules that allow each member. Empty without rules.
    allowing: Arc<BTreeMap<ClusterName, ResidencyMask>>,
}

impl ResidencyIndex {
    pub(super) fn new(sources: &ViewSources) -> Self {
        let mut index = Self {
            original: sources.catalog.clone(),
            catalog: sources.catalog.clone(),
            backends: Arc::default(),
            allowing: Arc::default(),
        };
        if !sources.residency.is_empty() {
            index.confine_routes(&sources.residency);
            index.judge_members(sources);
        }
        index
    }

    /// Returns the index for `sources`. `before` is the registry that this one is for.
    pub(super) fn next(&self, before: &Registry, sources: &ViewSources) -> Self {
        let ViewSources { registry, catalog, residency, .. } = sources;
        if residency.is_empty() {
            return Self { original: catalog.clone(), catalog: catalog.clone(), ..self.clone() };
        }

        let mut next = Self { original: catalog.clone(), ..self.clone() };
        if !self.original.routes.ptr_eq(&catalog.routes) || !self.original.outside.ptr_eq(&catalog.outside) {
            next.confine_routes(residency);
        } else if !Arc::ptr_eq(&self.original, catalog) {
            let routes = self.catalog.routes.clone();
            let outside = self.catalog.outside.clone();
            next.catalog = Arc::new(LocalCatalog { routes, outside, ..LocalCatalog::clone(catalog) });
        }

        let has_same_members = before.federation().map(std::ptr::from_ref)
            == registry.federation().map(std::ptr::from_ref)
            && before.nodes().ptr_eq(registry.nodes())
            && before.tokens().ptr_eq(registry.tokens());
        if !has_same_members {
            next.judge_members(sources);
        }
        next
    }

    fn confine_routes(&mut self, residency: &DataResidency) {
        let mut confiner = RouteConfiner::new(residency);
        let mut catalog = LocalCatalog::clone(&self.original);
        for (name, route) in &self.original.routes {
            if let Some(confined) = confiner.confine_route(route) {
                catalog.routes.insert(name.clone(), Arc::new(confined));
            }
        }
        for (name, host) in &self.original.outside {
            if let Some(routes) = confiner.confine_external_routes(&host.routes) {
                catalog.outside.insert(name.clone(), Arc::new(ExternalHost { routes, ..ExternalHost::clone(host) }));
            }
        }
        self.catalog = Arc::new(catalog);
        self.backends = Arc::new(confiner.backends);
    }

    fn judge_members(&mut self, ViewSources { registry, residency, .. }: &ViewSources) {
        let mut allowing = BTreeMap::new();
        for (_, node) in registry.members() {
            let allows = |rule: &ResidencyRule| {
                rule.judge(registry, &node.cluster, &node.locality.region) == ResidencyVerdict::Allowed
            };
            allowing.entry(node.cluster.clone()).or_insert_with(|| residency.select(allows));
        }
        self.allowing = Arc::new(allowing);
    }

    /// Returns the route backends whose rules differ in `later`.
    pub(super) fn changed_backends<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = &'a ServiceName> {
        changed_keys(&self.backends, &later.backends)
    }

    /// Returns the clusters that other rules allow in `later`.
    pub(super) fn changed_clusters<'a>(&'a self, later: &'a Self) -> impl Iterator<Item = &'a ClusterName> {
        changed_keys(&self.allowing, &later.allowing)
    }

    /// Removes the excluded clusters from a complete `service`, and adds the subsets that rewritten routes name.
    pub(super) fn confine_service(&self, residency: &DataResidency, mut service: Service) -> Service {
        let routed = self.backends.get(&service.name);
        let rules = residency.covering(&service.name) | routed.map(|routed| routed.inherited).unwrap_or_default();
        if rules.is_empty() && routed.is_none() {
            return service;
        }

        let confiner = ServiceConfiner { index: self, residency, service: &service, rules, routed };
        let confinement = confiner.confinement(rules);
        let subsets = confiner.confine_subsets(&service.known_subsets(), &service.traffic);
        let consumers = service.consumer_traffic.iter().map(|(namespace, own)| {
            let subsets = confiner.confine_subsets(&own.subsets, &own.traffic);
            (namespace.clone(), ConsumerTraffic { traffic: own.traffic.clone(), subsets })
        });
        let consumers = Arc::new(consumers.collect());

        if let Some(Confinement { excluded, .. }) = confinement.as_deref() {
            service.remotes.retain(|remote| !excluded.contains(&remote.cluster.name));
            if let Some(instances) = &mut service.headless {
                instances.retain(|cluster, _| !excluded.contains(cluster));
            }
            let aliased = service.aliased_instances.iter().filter(|instance| !excluded.contains(&instance.cluster));
            service.aliased_instances = aliased.cloned().collect();
        }
        Service { confinement, consumer_traffic: consumers, ..service }.with_subsets(&subsets)
    }
}

fn changed_keys<'a, K: Ord, V: PartialEq>(
    before: &'a Arc<BTreeMap<K, V>>,
    now: &'a Arc<BTreeMap<K, V>>,
) -> impl Iterator<Item = &'a K> {
    let keys = (!Arc::ptr_eq(before, now)).then(|| before.keys().chain(now.keys()));
    keys.into_iter().flatten().filter(|key| before.get(*key) != now.get(*key))
}

/// Computes the confinements of one service, which still has all its exporters.
struct ServiceConfiner<'a> {
    index: &'a ResidencyIndex,
    residency: &'a DataResidency,
    service: &'a Service,
    /// The rules for all calls to the service.
    rules: ResidencyMask,
    routed: Option<&'a RoutedResidency>,
}

impl ServiceConfiner<'_> {
    /// Returns the effect of `rules` on the service; `None` if they allow all its exporters.
    fn confinement(&self, rules: ResidencyMask) -> Option<Arc<Confinement>> {
        let violated = |remote: &RemoteBackend| {
            rules.without(self.index.allowing.get(&remote.cluster.name).copied().unwrap_or_default())
        };
        let (allowed, excluded): (Vec<_>, Vec<_>) =
            self.service.remotes.iter().partition(|remote| violated(remote).is_empty());
        let excluding = excluded.iter().map(|remote| violated(remote)).reduce(|all, one| all | one)?;

        let mut confinement = Confinement {
            rules: self.residency.names(excluding).cloned().collect(),
            excluded: excluded.iter().map(|remote| remote.cluster.name.clone()).collect(),
            ..Confinement::default()
        };
        self.close_standbys(&mut confinement, &allowed, &excluded);
        Some(Arc::new(confinement))
    }

    /// Closes the allowed clusters that have a worse priority than an excluded one. A standby is often a second
    /// database, which must not get writes while other callers use the first.
    ///
    /// Only an excluded site that all callers skip does not count: it is wholly evacuated, or currently reports no
    /// healthy instance. An unreachable site still counts, because only failed calls could show that it is lost.
    fn close_standbys(&self, confinement: &mut Confinement, allowed: &[&RemoteBackend], excluded: &[&RemoteBackend]) {
        let Some(steering) = self.service.steering.as_deref() else { return };
        let rank = |remote: &RemoteBackend| TrafficClaim::rank(steering.for_cluster(Some(&remote.cluster.name)).claim);
        let local_rank = steering.own.filter(|_| !steering.prefers_local).map(|own| TrafficClaim::rank(own.claim));
        let Some(last_rank) = allowed.iter().map(|remote| rank(remote)).chain(local_rank).max() else { return };

        let mut serving_rank = last_rank;
        for remote in excluded {
            let cluster = &remote.cluster;
            let is_evacuated = steering.for_cluster(Some(&cluster.name)).evacuated_permille >= WHOLE_PERMILLE;
            if is_evacuated || rank(remote) >= last_rank {
                continue;
            }
            confinement.active_sites.insert(cluster.name.clone());
            let is_report_current = cluster.gateways.values().any(|gateway| gateway.has_health_stream);
            if remote.capacity.ready > 0 || !is_report_current {
                serving_rank = serving_rank.min(rank(remote));
            }
        }

        let standbys = allowed.iter().filter(|remote| rank(remote) > serving_rank);
        confinement.closed_standbys = standbys.map(|remote| remote.cluster.name.clone()).collect();
        confinement.is_local_closed = local_rank.is_some_and(|rank| rank > serving_rank);
    }

    /// Confines the `stated` subsets, and adds the generated ones. `traffic` is the policy of the whole service.
    fn confine_subsets(
        &self,
        stated: &BTreeMap<Label, Members>,
        traffic: &Arc<TrafficPolicy>,
    ) -> BTreeMap<Label, Members> {
        let confined = stated.iter().map(|(name, members)| (name.clone(), self.confine(members.clone(), self.rules)));
        let mut subsets: BTreeMap<Label, Members> = confined.collect();

        for (name, generated) in self.routed.iter().flat_map(|routed| &routed.subsets) {
            let members = match &generated.within {
                Some(within) => stated.get(within).cloned(),
                None => Some(self.all_members(traffic)),
            };
            subsets.remove(name);
            // A sidecar refuses a view with more subsets. Calls to one that is left out fail.
            if let Some(members) = members.filter(|_| subsets.len() < SUBSETS_MAX) {
                subsets.insert(name.clone(), self.confine(members, self.rules | generated.rules));
            }
        }
        subsets
    }

    fn confine(&self, mut members: Members, rules: ResidencyMask) -> Members {
        members.confinement = self.confinement(rules);
        if let Some(confinement) = &members.confinement {
            members.elsewhere.retain(|part| !confinement.excluded.contains(&part.cluster));
        }
        members
    }

    fn all_members(&self, traffic: &Arc<TrafficPolicy>) -> Members {
        let whole = |remote: &RemoteBackend| RemoteVariant {
            cluster: remote.cluster.name.clone(),
            variant: None,
            capacity: remote.capacity,
        };
        Members {
            addresses: self.service.endpoints.iter().map(|endpoint| endpoint.address).collect(),
            elsewhere: self.service.remotes.iter().map(whole).collect(),
            traffic: traffic.clone(),
            confinement: None,
        }
    }
}
