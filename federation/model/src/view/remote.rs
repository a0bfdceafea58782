//! Other clusters as a data plane sees them: their gateways and their exports.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use crate::health::Reach;
use crate::name::locality::{Locality, Proximity};
use crate::name::spiffe::{Principal, SpiffeId, WorkloadName};
use crate::name::{ClusterName, Label};
use crate::registry::node::NodeId;
use crate::service::selection::{SidecarGroups, SidecarId, VariantId};
use crate::service::{Capacity, ClusterTrust};

/// A gateway of another cluster, at one address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayEndpoint {
    /// Its name, as in its SPIFFE ID.
    pub name: Label,
    /// The gateway's east-west address, or the address of a relay that forwards sessions to it.
    pub east_west: SocketAddr,
    /// Whether sessions to this gateway go through a relay, or may have to.
    pub is_indirect: bool,
    /// The addresses of relays to try if `east_west` does not accept a session.
    pub fallbacks: Vec<SocketAddr>,
    /// Whether the local cluster's gateway can reach it.
    pub reach: Reach,
    /// Whether it keeps refusing the local cluster's gateway.
    pub is_refusing: bool,
    /// Whether its health reports arrive directly. Other reports may be outdated: a hub can fall silent unnoticed.
    pub has_health_stream: bool,
}

/// Another member of the federation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteCluster {
    /// Its name.
    pub name: ClusterName,
    /// Its locality.
    pub locality: Locality,
    /// Its proximity to the local cluster.
    pub proximity: Proximity,
    /// The trust level of callers from this cluster.
    pub trust: ClusterTrust,
    /// The cluster's gateways, by id. Each additional address of a gateway is listed under a separate id.
    pub gateways: BTreeMap<NodeId, GatewayEndpoint>,
}

impl RemoteCluster {
    /// The gateways at `east_west` that are not down.
    pub fn live_gateways_at(&self, east_west: SocketAddr) -> impl Iterator<Item = &GatewayEndpoint> {
        self.gateways.values().filter(move |gateway| gateway.east_west == east_west && gateway.reach != Reach::Down)
    }

    /// Whether `east_west` leads only to gateways that keep refusing the local cluster's gateway.
    #[must_use]
    pub fn is_refusing_at(&self, east_west: SocketAddr) -> bool {
        let mut there = self.gateways.values().filter(|gateway| gateway.east_west == east_west).peekable();
        there.peek().is_some() && there.all(|gateway| gateway.is_refusing)
    }
}

/// Another cluster's export of a service, or of one variant of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteBackend {
    /// The exporting cluster.
    pub cluster: Arc<RemoteCluster>,
    /// The ports that it exports.
    pub ports: Vec<u16>,
    /// The workload identities that may serve the service in that cluster.
    pub identities: BTreeSet<WorkloadName>,
    /// Whether the cluster's gateways may terminate TLS for the service, presenting their own identity.
    pub gateway_terminates_tls: bool,
    /// The numbers of ready and total instances; both are 1 until the cluster's gateway has reported.
    pub capacity: Capacity,
    /// The selected variant; `None` for all instances.
    pub variant: Option<VariantId>,
    /// The sidecars of all variants, as far as they are known.
    pub sidecars: SidecarGroups,
}

impl RemoteBackend {
    /// Whether a server with identity `id` may serve this backend (secure naming).
    #[must_use]
    pub fn accepts_server_identity(&self, id: &SpiffeId) -> bool {
        id.trust_domain.cluster == self.cluster.name
            && match &id.principal {
                Principal::Workload(workload) => self.identities.contains(workload),
                Principal::Gateway(_) => self.gateway_terminates_tls,
            }
    }

    /// The sidecars of the selected variant.
    pub fn variant_sidecars(&self) -> impl Iterator<Item = SidecarId> + '_ {
        let is_meant = |variant: Option<VariantId>| self.variant.is_none() || variant == self.variant;
        let groups = self.sidecars.iter().filter(move |group| is_meant(group.variant));
        groups.flat_map(|group| group.ids.iter().copied())
    }
}
