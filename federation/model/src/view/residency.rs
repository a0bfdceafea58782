//! Applies [data residency](crate::rules::residency) while a view is built.
//!
//! A covered service loses the exports of the excluded clusters, and their instances. Nothing that reads the view can
//! then choose one, whatever its version. The service keeps its name, address and ports, so that a call reaches a data
//! plane, which can name the rule. `standbys` closes the standbys of the sites that a caller cannot call.

mod standbys;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

pub(super) use standbys::ClusterExport;
use standbys::UncallableSites;

use super::{ConsumerTraffic, Members, RemoteBackend, RemoteVariant, Service, View, ViewSources};
use crate::catalog::LocalCatalog;
use crate::health::ShutOut;
use crate::name::{ClusterName, Label, ServiceName};
use crate::registry::Registry;
use crate::rules::external::ExternalHost;
use crate::rules::residency::{DataResidency, ResidencyMask, ResidencyRule, RouteConfiner, RoutedResidency};
use crate::rules::subsets::SUBSETS_MAX;
use crate::rules::traffic::TrafficPolicy;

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

/// The effect on the calls to a service or a subset of the exporters that this cluster cannot call. It exists only if
/// data residency excludes an exporter, or an active site cannot be called for another reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Confinement {
    /// The names of the data residency rules that exclude an exporter.
    pub rules: Vec<Label>,
    /// The excluded exporters. They are not among the service's remotes.
    pub excluded: BTreeSet<ClusterName>,
    /// The exporters that cannot be called, and have a better priority than an allowed one.
    pub active_sites: BTreeSet<ClusterName>,
    /// The active sites that are up, and whose `export-to` leaves this cluster out. They are not among the remotes.
    pub unexported: BTreeSet<ClusterName>,
    /// Set if no other cluster accepts this one, so that it cannot tell whether the active sites are up.
    pub shut_out: Option<ShutOut>,
    /// The allowed remote clusters that are standbys of an active site, which still serves other callers. They stay
    /// among the remotes, because their own names and those of their pods reach them regardless of priorities.
    pub closed_standbys: BTreeSet<ClusterName>,
    /// Whether the local cluster is such a standby.
    pub is_local_closed: bool,
}

impl Confinement {
    /// Whether `cluster`, or the local cluster for `None`, is a closed standby.
    #[must_use]
    pub fn is_closed(&self, cluster: Option<&ClusterName>) -> bool {
        cluster.map_or(self.is_local_closed, |cluster| self.closed_standbys.contains(cluster))
    }

    /// Returns the operator's remedy for a standby that is closed for another reason than data residency.
    #[must_use]
    pub fn standby_remedy(&self) -> Option<String> {
        if self.shut_out.is_some() {
            return Some("see `isthmus problem list`, and docs/explanation/standby.md".to_owned());
        }
        let sites = list_clusters(&self.unexported);
        (!self.unexported.is_empty())
            .then(|| format!("in {sites}, add this cluster to the export's isthmus.dev/export-to"))
    }

    fn describe_residency(&self) -> String {
        let rules = Vec::from_iter(self.rules.iter().map(Label::as_str)).join(", ");
        let clusters = list_clusters(&self.excluded);
        let has_standby = self.is_local_closed || !self.closed_standbys.is_empty();
        let closes = has_standby && !self.excluded.is_disjoint(&self.active_sites);
        let standby = if closes { ", and the standby of an excluded site stays closed" } else { "" };
        match self.rules.len() {
            1 => format!("the data_residency rule {rules} excludes {clusters}{standby}"),
            _ => format!("the data_residency rules {rules} exclude {clusters}{standby}"),
        }
    }
}

impl fmt::Display for Confinement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let active_sites = list_clusters(&self.active_sites);
        let mut causes = Vec::new();
        if !self.excluded.is_empty() {
            causes.push(self.describe_residency());
        }
        if !self.unexported.is_empty() {
            let sites = list_clusters(&self.unexported);
            causes.push(format!(
                "the export-to of {sites} leaves this cluster out, and the standby stays closed while the active site is up"
            ));
        }
        if let Some(why) = self.shut_out {
            causes
                .push(format!("{why}, so it cannot tell whether {active_sites} is down, and the standby stays closed"));
        }
        if causes.is_empty() {
            return write!(f, "{active_sites}, whose export-to leaves this cluster out, is down");
        }
        f.write_str(&causes.join("; "))
    }
}

fn list_clusters(clusters: &BTreeSet<ClusterName>) -> String {
    let listed = Vec::from_iter(clusters.iter().take(LISTED_CLUSTERS_MAX).map(ClusterName::as_str)).join(", ");
    match clusters.len().saturating_sub(LISTED_CLUSTERS_MAX) {
        0 => listed,
        further => format!("{listed} and {further} more"),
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

    /// Removes the excluded clusters from a complete `service`, closes standbys, and adds the subsets that rewritten
    /// routes name.
    pub(super) fn confine_service(
        &self,
        residency: &DataResidency,
        uncallable: &UncallableSites,
        mut service: Service,
    ) -> Service {
        let routed = self.backends.get(&service.name);
        let rules = residency.covering(&service.name) | routed.map(|routed| routed.inherited).unwrap_or_default();
        if rules.is_empty() && routed.is_none() && uncallable.is_empty() {
            return service;
        }

        let confiner = ServiceConfiner { index: self, residency, uncallable, service: &service, rules, routed };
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
    uncallable: &'a UncallableSites,
    service: &'a Service,
    /// The rules for all calls to the service.
    rules: ResidencyMask,
    routed: Option<&'a RoutedResidency>,
}

impl ServiceConfiner<'_> {
    /// Returns the effect of `rules` on the service; `None` if they allow all its exporters, and all active sites can
    /// be called.
    fn confinement(&self, rules: ResidencyMask) -> Option<Arc<Confinement>> {
        let violated = |remote: &RemoteBackend| {
            rules.without(self.index.allowing.get(&remote.cluster.name).copied().unwrap_or_default())
        };
        let (allowed, excluded): (Vec<_>, Vec<_>) =
            self.service.remotes.iter().partition(|remote| violated(remote).is_empty());
        let excluding =
            excluded.iter().map(|remote| violated(remote)).fold(ResidencyMask::default(), |all, one| all | one);

        let mut confinement = Confinement {
            rules: self.residency.names(excluding).cloned().collect(),
            excluded: excluded.iter().map(|remote| remote.cluster.name.clone()).collect(),
            ..Confinement::default()
        };
        if let Some(steering) = &self.service.steering {
            self.uncallable.close_standbys(&mut confinement, steering, &allowed, &excluded);
        }
        (!confinement.excluded.is_empty() || !confinement.active_sites.is_empty()).then(|| Arc::new(confinement))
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
