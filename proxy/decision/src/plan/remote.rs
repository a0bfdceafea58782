//! The destinations in one remote cluster.
//!
//! Its gateways forward each session to the sidecar that the session names, so each sidecar is a separate destination,
//! as in the local cluster. Instances without a sidecar form one destination per gateway, which balances their requests
//! itself. The same goes for all instances of a cluster whose gateways advertise no sidecars.

use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::health::Reach;
use isthmus_model::name::locality::Proximity;
use isthmus_model::registry::node::NodeId;
use isthmus_model::service::Capacity;
use isthmus_model::service::affinity::score;
use isthmus_model::service::selection::{Selection, SidecarId};
use isthmus_model::view::{GatewayEndpoint, RemoteBackend, RemoteCluster, Service};

use super::{INSTANCE, PlanCandidate, Upstream, UpstreamKey};

/// Maximum number of sidecars among which a caller itself divides the clients of a service with session affinity, unless
/// the service is exported. For larger services, the remote gateways assign client groups to
/// instances. [Portable affinity](Service::portable_affinity) addresses all sidecars.
const AFFINITY_SIDECARS_MAX: usize = 16;

/// Returns the candidates for `port` of a service in the cluster of `backend`, all in `share`. For `usable`, see
/// [`plan`](super::plan).
pub(super) fn remote_candidates(
    service: &Service,
    port: u16,
    share: usize,
    backend: &RemoteBackend,
    usable: &dyn Fn(&UpstreamKey) -> bool,
) -> Vec<PlanCandidate> {
    let cluster = &backend.cluster;
    let proximity = proximity(service, port, cluster);
    let shared = Arc::new(backend.clone());
    let candidate =
        |(node, gateway): (&NodeId, &GatewayEndpoint), selection: &Selection, of: Capacity, parts: usize| {
            let part = |instances: u32| (INSTANCE * u64::from(instances)).div_ceil(parts.max(1) as u64);
            let instances = of.ready.div_ceil(u32::try_from(parts).unwrap_or(u32::MAX).max(1));
            PlanCandidate {
                share,
                proximity,
                reachable: gateway.reach != Reach::Down,
                total: part(of.total),
                ready: part(of.ready),
                destination: Upstream::Remote {
                    backend: shared.clone(),
                    node: *node,
                    east_west: gateway.east_west,
                    selection: selection.clone(),
                    instances: instances.max(1),
                },
            }
        };
    let via = SidecarGateways::find(cluster, usable);
    let sidecars = if via.0.is_empty() { Vec::new() } else { addressable_sidecars(service, port, backend) };
    let one = Capacity { ready: 1, total: 1 };
    let selection = |id| Selection::Sidecar { id, variant: backend.variant };
    let named = sidecars.iter().filter_map(|id| Some(candidate(via.gateway_for(*id)?, &selection(*id), one, 1)));
    let mut all: Vec<PlanCandidate> = named.collect();
    let known = u32::try_from(all.len()).unwrap_or(u32::MAX);
    let rest = Capacity {
        ready: backend.capacity.ready.saturating_sub(known),
        total: backend.capacity.total.saturating_sub(known),
    };
    let selection = match called_instance(service, cluster) {
        Some(instance) => instance,
        None if known > 0 => Selection::Plain { variant: backend.variant, clients: None },
        None => Selection::Any { variant: backend.variant, clients: None },
    };
    if known == 0 || rest.total > 0 {
        let gateways = one_per_address(cluster);
        all.extend(gateways.iter().map(|gateway| candidate(*gateway, &selection, rest, gateways.len())));
    }
    all
}

/// Returns a cluster's proximity, which is nearer if the port's policy names its region as the next one.
pub(super) fn proximity(service: &Service, port: u16, cluster: &RemoteCluster) -> Proximity {
    let is_next = service.traffic_policy(port).next_region.as_ref() == Some(&cluster.locality.region);
    if cluster.proximity == Proximity::OtherRegion && is_next { Proximity::NextRegion } else { cluster.proximity }
}

/// Returns one gateway per address. Gateways behind one load balancer are one destination,
/// which is up as long as one of them is.
fn one_per_address(cluster: &RemoteCluster) -> Vec<(&NodeId, &GatewayEndpoint)> {
    let mut found: Vec<(&NodeId, &GatewayEndpoint)> = Vec::new();
    for gateway in &cluster.gateways {
        match found.iter_mut().find(|(_, other)| other.east_west == gateway.1.east_west) {
            Some(there) if there.1.reach == Reach::Down => *there = gateway,
            Some(_) => {}
            None => found.push(gateway),
        }
    }
    found
}

/// Returns the called instance of a headless service, if it is in this cluster.
fn called_instance(service: &Service, cluster: &RemoteCluster) -> Option<Selection> {
    let called = service.instance?;
    let mut there = service.headless.as_ref()?.get(&cluster.name)?.iter();
    there.find(|instance| instance.address == called).map(|instance| Selection::Instance(instance.hostname.clone()))
}

/// Returns the sidecars that are separate destinations.
fn addressable_sidecars(service: &Service, port: u16, backend: &RemoteBackend) -> Vec<SidecarId> {
    if service.instance.is_some() {
        return Vec::new();
    }
    let sidecars: Vec<SidecarId> = backend.variant_sidecars().collect();
    let is_limited = service.has_affinity(port) && service.portable_affinity.is_none();
    if is_limited && sidecars.len() > AFFINITY_SIDECARS_MAX { Vec::new() } else { sidecars }
}

/// The gateways that forward to a named sidecar, narrowed to reachable and non-ejected ones if there are any.
struct SidecarGateways<'a>(Vec<(&'a NodeId, &'a GatewayEndpoint)>);

impl<'a> SidecarGateways<'a> {
    fn find(cluster: &'a RemoteCluster, usable: &dyn Fn(&UpstreamKey) -> bool) -> Self {
        let mut known: Vec<_> = cluster.gateways.iter().collect();
        let is_up = |gateway: &GatewayEndpoint| gateway.reach != Reach::Down;
        let key = |at: SocketAddr| UpstreamKey::Remote(cluster.name.clone(), at, Selection::ALL);
        let is_free = |gateway: &GatewayEndpoint| usable(&key(gateway.east_west));
        for is_better in [&is_up as &dyn Fn(&GatewayEndpoint) -> bool, &is_free] {
            if known.iter().any(|(_, gateway)| is_better(gateway)) {
                known.retain(|(_, gateway)| is_better(gateway));
            }
        }
        Self(known)
    }

    /// Returns the gateway for sessions to a sidecar, which stays the same while it is healthy. The sidecars are spread
    /// over all gateways.
    fn gateway_for(&self, sidecar: SidecarId) -> Option<(&'a NodeId, &'a GatewayEndpoint)> {
        self.0.iter().copied().max_by_key(|(_, gateway)| score(sidecar, gateway.east_west))
    }
}
