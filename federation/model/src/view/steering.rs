//! The operators' wishes for the division of a service's calls among clusters. `decision::plan` follows them.

use std::collections::BTreeMap;

use crate::name::{ClusterName, ServiceName};
use crate::registry::Registry;
use crate::registry::exports::Offers;
use crate::rules::traffic::WHOLE_PERMILLE;
use crate::service::Claim;

/// The wishes for one exporting cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    /// The share or priority that its export states.
    pub claim: Option<Claim>,
    /// The part of its calls that an evacuation moves elsewhere, in per mille.
    pub evacuated: u32,
}

/// The wishes for one service, as one calling cluster follows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Steering {
    /// The local cluster, if it exports the service.
    pub own: Option<Standing>,
    /// The other clusters that have a claim or are evacuated.
    pub others: BTreeMap<ClusterName, Standing>,
    /// Whether the local instances come first, whatever the others claim. No member can take a cluster's calls away
    /// from its own instances, unless that cluster or an export rule agrees.
    pub keeps_own: bool,
    /// The number of the local cluster's gateways. Set only on gateways, for services that fail over.
    pub gateways: usize,
    /// The part of all calls that reaches local instances without passing a data plane, in per mille.
    pub bypassing: u32,
}

impl Steering {
    /// Returns the steering of a service for callers in `own`, or `None` if nobody steers it.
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
        // While a rule covers the service, it names every exporter.
        let keeps_own = own.is_some_and(|own| own.claim.is_none()) && registry.exporters_of(service).is_none();
        Some(Self { own, others, keeps_own, ..Self::default() })
    }

    /// The wishes for a cluster; `None` is the local one.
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

    /// The steering for gateways that get calls as endpoints of a Service, beside so many `pods`.
    pub(super) fn beside_pods(&self, pods: usize) -> Self {
        let bypassing = pods * WHOLE_PERMILLE as usize / (pods + self.gateways.max(1));
        Self { bypassing: u32::try_from(bypassing).unwrap_or(0), ..self.clone() }
    }
}
