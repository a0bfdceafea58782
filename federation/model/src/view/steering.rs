//! The shares, priorities and evacuations that split a service's calls among clusters. `decision::plan` applies them.

use std::collections::BTreeMap;

use crate::name::{ClusterName, ServiceName};
use crate::registry::Registry;
use crate::registry::exports::Offers;
use crate::rules::traffic::WHOLE_PERMILLE;
use crate::service::Claim;

/// The traffic steering settings of one exporting cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The share or priority that its export states.
    pub claim: Option<Claim>,
    /// The fraction of the cluster's calls that an evacuation moves elsewhere, in per mille.
    pub evacuated: u32,
}

/// The traffic steering settings of one service, as they apply to callers in the local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Steering {
    /// The local cluster's settings, if it exports the service.
    pub own: Option<Standing>,
    /// The remote clusters that have a share or a priority, or are evacuated.
    pub others: BTreeMap<ClusterName, Standing>,
    /// Whether local instances are preferred regardless of other clusters' shares and priorities. No member can divert
    /// a cluster's calls from its local instances, unless that cluster or an export rule allows it.
    pub keeps_own: bool,
    /// The number of the local cluster's gateways. Set only on gateways, for services that fail over.
    pub gateways: usize,
    /// The part of all calls that reaches local instances without passing a data plane, in per mille.
    pub bypassing: u32,
}

impl Steering {
    /// Returns the steering of a service for callers in `own`, or `None` if no share, priority or evacuation applies.
    pub(super) fn of(registry: &Registry, service: &ServiceName, offers: &Offers, own: &ClusterName) -> Option<Self> {
        let standings = offers.iter().map(|(cluster, offer)| {
            let percent = registry.evacuated().get(cluster).copied().unwrap_or(0);
            (cluster, Standing { claim: offer.export.claim(), evacuated: u32::from(percent) * 10 })
        });
        let stated = standings.filter(|(_, standing)| offers.len() > 1 && *standing != Standing::default());
        let mut others: BTreeMap<_, _> = stated.map(|(cluster, standing)| (cluster.clone(), standing)).collect();
        if others.is_empty() {
            return None;
        }
        let own = offers.get(own).map(|_| others.remove(own).unwrap_or_default());
        // An export rule that covers the service lists every exporter, so their shares and priorities are honoured.
        let keeps_own = own.is_some_and(|own| own.claim.is_none()) && registry.exporters_of(service).is_none();
        Some(Self { own, others, keeps_own, ..Self::default() })
    }

    /// Returns the settings of `cluster`, or of the local cluster for `None`.
    #[must_use]
    pub fn standing(&self, cluster: Option<&ClusterName>) -> Standing {
        cluster.map_or(self.own, |cluster| self.others.get(cluster).copied()).unwrap_or_default()
    }

    /// Whether any export states a share or a priority.
    #[must_use]
    pub fn has_claims(&self) -> bool {
        self.own.iter().chain(self.others.values()).any(|standing| standing.claim.is_some())
    }

    /// Whether calls may leave the local cluster although its instances are healthy.
    #[must_use]
    pub fn moves_own_calls(&self) -> bool {
        self.own.is_some_and(|own| own.evacuated > 0 || (!self.keeps_own && self.has_claims()))
    }

    /// Returns the steering for gateways that are endpoints of a Service together with `pods` pods, whose calls bypass
    /// the gateways.
    pub(super) fn beside_pods(&self, pods: usize) -> Self {
        let bypassing = pods * WHOLE_PERMILLE as usize / (pods + self.gateways.max(1));
        Self { bypassing: u32::try_from(bypassing).unwrap_or(0), ..self.clone() }
    }
}
