//! The rules by which calls to one port of a service choose a cluster, and an instance in it.
//!
//! Exports, annotations and DestinationRules all bear on them. This module is the only place that reads those settings
//! for that purpose. The table in `isthmus_decision::mechanisms` says which mechanisms act under each rule.

use std::sync::OnceLock;

use super::{Extent, RemoteBackend, Service};
use crate::name::ClusterName;
use crate::service::TrafficClaim;

/// The rules of one port of a service or subset.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Balancing {
    /// The rule that divides the calls among clusters.
    pub clusters: ClusterRule,
    /// The rule that chooses among the instances of those clusters.
    pub instances: InstanceRule,
    /// Whether the clusters that offer the port differ in priority.
    pub has_standby: bool,
}

/// The rule that divides calls among clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterRule {
    /// The nearest healthy clusters, unless another one does clearly better. This is the default.
    ComparedNearest,
    /// The nearest healthy clusters. There is only one, or a setting excludes the comparison.
    Nearest,
    /// The shares that exports or a DestinationRule state, or an evacuation without the comparison.
    Shares,
    /// The shares that an evacuation leaves, unless a cluster that is not evacuated does clearly better.
    Evacuation,
    /// The clusters of the best priority that works. Calls move among them to one that does clearly better.
    ComparedPriorities,
    /// The clusters of the best priority that works. A setting excludes the comparison.
    Priorities,
    /// The same, and a DestinationRule's `outlierDetection` says when an instance has failed.
    EjectingPriorities,
}

/// The rule that chooses an instance.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InstanceRule {
    /// The less loaded of two random instances.
    LeastLoad,
    /// The instance that the call's key selects. A call without a key goes by load.
    Affinity,
    /// The same, with the hash on which callers in all clusters agree.
    PortableAffinity,
}

/// The resolved rules of a service. A clone is unresolved, because the cloned service may be modified.
#[derive(Debug, Default)]
pub struct BalancingRules(OnceLock<PortRules>);

#[derive(Debug)]
struct PortRules {
    /// The rules of the first port, which most other ports share.
    usual: Balancing,
    exceptions: Box<[(u16, Balancing)]>,
}

impl Clone for BalancingRules {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for BalancingRules {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for BalancingRules {}

impl Service {
    /// Returns the rules of `port`. A view resolves those of its services and subsets when it gets them, and a
    /// restricted copy of a service does so at its first call.
    #[must_use]
    pub fn balancing(&self, port: u16) -> Balancing {
        if self.port(port).is_none() {
            return self.rules_of(port);
        }
        let PortRules { usual, exceptions } = self.port_rules();
        exceptions.iter().find(|(number, _)| *number == port).map_or(*usual, |(_, own)| *own)
    }

    pub(super) fn resolve_balancing(&self) {
        self.port_rules();
        for subset in self.subsets.values() {
            subset.port_rules();
        }
    }

    fn port_rules(&self) -> &PortRules {
        self.balancing.0.get_or_init(|| {
            let usual = self.rules_of(self.ports.first().map_or(0, |first| first.port));
            let others = self.ports.iter().skip(1).map(|other| (other.port, self.rules_of(other.port)));
            PortRules { usual, exceptions: others.filter(|(_, own)| *own != usual).collect() }
        })
    }

    fn rules_of(&self, port: u16) -> Balancing {
        let instances = match (self.has_affinity(port), &self.portable_affinity) {
            (false, _) => InstanceRule::LeastLoad,
            (true, None) => InstanceRule::Affinity,
            (true, Some(_)) => InstanceRule::PortableAffinity,
        };

        let mut ranks = self
            .exporters(port)
            .map(|exporter| TrafficClaim::rank(self.claim_of(port, exporter.map(|remote| &remote.cluster.name))));
        let has_standby =
            self.steering().is_some() && ranks.next().is_some_and(|first| ranks.any(|rank| rank != first));

        Balancing { clusters: self.cluster_rule(port), instances, has_standby }
    }

    fn cluster_rule(&self, port: u16) -> ClusterRule {
        let is_compared = self.with_alternatives().allows_comparison(port);
        let is_ranking = |claim| matches!(claim, TrafficClaim::Priority(_) | TrafficClaim::Share(0));
        let has_priorities = self.claims(port).any(is_ranking);
        let has_shares = self.steering().is_some() || self.locality_shares(port).len() > 1;

        match (has_priorities, has_shares, is_compared) {
            (true, _, true) => ClusterRule::ComparedPriorities,
            (true, _, false) if self.traffic_policy(port).outliers.is_stated => ClusterRule::EjectingPriorities,
            (true, _, false) => ClusterRule::Priorities,
            (false, true, true) => ClusterRule::Evacuation,
            (false, true, false) => ClusterRule::Shares,
            (false, false, true) => ClusterRule::ComparedNearest,
            (false, false, false) => ClusterRule::Nearest,
        }
    }

    /// Whether there are clusters to compare, and the operator has left their choice to the proxy: affinity, outlier
    /// detection and shares each state a wish that a comparison would overrule.
    fn allows_comparison(&self, port: u16) -> bool {
        let cluster_count = self.remotes.len() + usize::from(!self.endpoints.is_empty());
        let has_explicit_balancing = self.has_affinity(port)
            || self.traffic_policy(port).outliers.is_stated
            || self.locality_shares(port).len() > 1
            || self.claims(port).any(|claim| matches!(claim, TrafficClaim::Share(_)));
        self.options.has_brownout_failover && cluster_count > 1 && !has_explicit_balancing
    }

    /// Whether the shares and priorities of exports apply. The caller's DestinationRule overrides them if it names
    /// localities.
    #[must_use]
    pub fn uses_export_steering(&self, port: u16) -> bool {
        let policy = self.traffic_policy(port);
        policy.shares.is_empty() && policy.next_region.is_none()
    }

    /// Returns the share or priority of `cluster` that applies to `port`. `None` is the local cluster.
    #[must_use]
    pub fn claim_of(&self, port: u16, cluster: Option<&ClusterName>) -> Option<TrafficClaim> {
        self.steering().filter(|_| self.uses_export_steering(port))?.for_cluster(cluster).claim
    }

    fn claims(&self, port: u16) -> impl Iterator<Item = TrafficClaim> {
        let steering = self.steering().filter(|_| self.uses_export_steering(port));
        let clusters = steering.into_iter().flat_map(|steering| steering.own.iter().chain(steering.others.values()));
        clusters.filter_map(|cluster| cluster.claim)
    }

    /// Whether `cluster`, or the local one for `None`, is the standby of a site that this cluster cannot call.
    #[must_use]
    pub fn is_closed_standby(&self, port: u16, cluster: Option<&ClusterName>) -> bool {
        self.confinement.as_ref().is_some_and(|confinement| confinement.is_closed(cluster))
            && self.is_split_across_clusters()
            && self.uses_export_steering(port)
    }

    /// Lists the clusters that offer `port` and may get calls, whatever their health. `None` is the local one.
    pub fn exporters(&self, port: u16) -> impl Iterator<Item = Option<&RemoteBackend>> {
        let remotes = self.remotes.iter().filter(move |remote| remote.ports.contains(&port));
        let all = self.has_local_offer().then_some(None).into_iter().chain(remotes.map(Some));
        all.filter(move |exporter| !self.is_closed_standby(port, exporter.map(|remote| &remote.cluster.name)))
    }

    /// Whether the local cluster is one of those among which calls are divided.
    #[must_use]
    pub fn has_local_offer(&self) -> bool {
        self.exported_here || (self.offers_local_instances() && !self.endpoints.is_empty())
    }

    /// Whether calls are divided among clusters: they name neither one cluster nor one instance.
    #[must_use]
    pub fn is_split_across_clusters(&self) -> bool {
        self.instance.is_none() && self.spans_clusters() && !matches!(self.alias, Some(Extent::Exporter(_)))
    }
}
