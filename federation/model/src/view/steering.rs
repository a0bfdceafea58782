//! The shares, priorities and evacuations that split a service's calls among clusters. The plan applies them.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Service;
use crate::name::{ClusterName, ServiceName};
use crate::registry::Registry;
use crate::registry::exports::ExportsByCluster;
use crate::rules::traffic::WHOLE_PERMILLE;
use crate::service::TrafficClaim;

/// The default time for which all attempts at a cluster must fail before its standby opens. After a loss of one second,
/// TCP's retransmissions take up to another one.
const STANDBY_AFTER_DEFAULT: Duration = Duration::from_secs(3);

/// The traffic steering settings of one exporting cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClusterSteering {
    /// The share or priority that its export states.
    pub claim: Option<TrafficClaim>,
    /// The fraction of the cluster's calls that an evacuation moves elsewhere, in per mille.
    pub evacuated_permille: u32,
}

/// The traffic steering settings of one service, as they apply to callers in the local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Steering {
    /// The local cluster's settings, if it exports the service.
    pub own: Option<ClusterSteering>,
    /// The remote clusters that have a share or a priority, or are evacuated.
    pub others: BTreeMap<ClusterName, ClusterSteering>,
    /// Whether local instances are preferred regardless of other clusters' shares and priorities. No member can divert
    /// a cluster's calls from its local instances, unless that cluster or an export rule allows it.
    pub prefers_local: bool,
    /// The longest time that an export states for the delay of its standbys.
    pub standby_after: Option<Duration>,
    /// The number of the local cluster's gateways. Set only on gateways, for services that fail over.
    pub gateway_count: usize,
    /// The part of all calls that reaches local instances without passing a data plane, in per mille.
    pub bypass_permille: u32,
}

impl Steering {
    /// Returns the steering of a service for callers in `own`, or `None` if no share, priority or evacuation applies.
    pub(super) fn for_service(
        registry: &Registry,
        service: &ServiceName,
        offers: &ExportsByCluster,
        own: &ClusterName,
    ) -> Option<Self> {
        let standings = offers.iter().map(|(cluster, offer)| {
            let percent = registry.evacuated_clusters().get(cluster).copied().unwrap_or(0);
            (
                cluster,
                ClusterSteering { claim: offer.export.traffic_claim(), evacuated_permille: u32::from(percent) * 10 },
            )
        });
        let stated = standings.filter(|(_, standing)| offers.len() > 1 && *standing != ClusterSteering::default());
        let mut others: BTreeMap<_, _> = stated.map(|(cluster, standing)| (cluster.clone(), standing)).collect();
        if others.is_empty() {
            return None;
        }
        let own = offers.get(own).map(|_| others.remove(own).unwrap_or_default());
        // An export rule that covers the service lists every exporter, so their shares and priorities are honoured.
        let prefers_local = own.is_some_and(|own| own.claim.is_none()) && registry.exporters_of(service).is_none();
        let standby_after = offers.values().filter_map(|offer| offer.export.settings.as_ref()?.standby_after()).max();
        Some(Self { own, others, prefers_local, standby_after, ..Self::default() })
    }

    /// Returns the settings of `cluster`, or of the local cluster for `None`.
    #[must_use]
    pub fn for_cluster(&self, cluster: Option<&ClusterName>) -> ClusterSteering {
        cluster.map_or(self.own, |cluster| self.others.get(cluster).copied()).unwrap_or_default()
    }

    /// Whether any export states a share or a priority.
    #[must_use]
    pub fn has_claims(&self) -> bool {
        self.own.iter().chain(self.others.values()).any(|standing| standing.claim.is_some())
    }

    /// Whether calls may leave the local cluster although its instances are healthy.
    #[must_use]
    pub fn diverts_local_calls(&self) -> bool {
        self.own.is_some_and(|own| own.evacuated_permille > 0 || (!self.prefers_local && self.has_claims()))
    }

    /// Returns the steering for gateways that are endpoints of a Service together with `pods` pods, whose calls bypass
    /// the gateways.
    pub(super) fn with_bypassing_pods(&self, pods: usize) -> Self {
        let bypassing = pods * WHOLE_PERMILLE as usize / (pods + self.gateway_count.max(1));
        Self { bypass_permille: u32::try_from(bypassing).unwrap_or(0), ..self.clone() }
    }
}

impl Service {
    /// The delay of its standbys, without the part that depends on round trips.
    #[must_use]
    pub fn stated_standby_delay(&self) -> Duration {
        self.steering().and_then(|steering| steering.standby_after).unwrap_or(STANDBY_AFTER_DEFAULT)
    }
}
