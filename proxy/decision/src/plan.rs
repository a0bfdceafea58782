//! Outbound routing: from a service to an ordered list of destinations.
//!
//! [`plan`] decides, by locality and health, which share of requests goes to each priority level. A [`LocalityPlan`] is
//! valid until the view or the set of ejected destinations changes, so a balancer caches it between requests. The
//! balancer picks the destination within a level, because it knows the load.

mod diagnosis;
mod failover;
mod regular;
mod remote;
mod rendezvous;
pub mod standby;
mod steered;

use std::hash::Hash;
use std::net::SocketAddr;
use std::sync::Arc;

pub use diagnosis::{cluster_shares, deciding_rule, why_no_instance};
pub use failover::failover_clusters;
pub use regular::regular_parts;
pub use rendezvous::AffinityTable;

use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::{Locality, Proximity};
use isthmus_model::registry::node::NodeId;
use isthmus_model::rules::traffic::LocalityShare;
use isthmus_model::service::affinity::score;
use isthmus_model::service::selection::Selection;
use isthmus_model::service::{Endpoint, Preference};
use isthmus_model::view::{GatewayEndpoint, RemoteBackend, Service};

use crate::mechanisms::Mechanism;

/// Envoy's overprovisioning factor, in per mille: a level keeps all traffic until less than 1/1.4 of it is healthy, and
/// then traffic spills to the next.
pub const OVERPROVISIONING_PERMILLE: u64 = 1_400;
/// Envoy's panic threshold of 50 %, in per mille. If less than this part of a level is not ejected, and the other
/// levels lack the capacity, the level's ejections are ignored.
pub const PANIC_PERMILLE: u64 = 500;
/// All of the traffic, in the unit of shares.
pub const WHOLE: u32 = 1_000;
/// The capacity of one instance in the unit in which levels are weighed. The scale lets a small cluster's capacity be
/// divided among its gateways without rounding to zero. Sums stay below 2^63: a thousand gateways that each claim 2^32
/// instances, times this, times [`OVERPROVISIONING_PERMILLE`].
const INSTANCE: u64 = 1_000;

/// A destination for requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Upstream {
    /// An instance in the local cluster.
    Local(Endpoint),
    /// Another cluster, through one of its gateways.
    Remote {
        /// The cluster's export of the service.
        backend: Arc<RemoteBackend>,
        /// The gateway's node ID.
        node: NodeId,
        /// Its east-west address.
        east_west: SocketAddr,
        /// The instances addressed behind the gateway.
        selection: Selection,
        /// The number of these instances, at least one.
        instances: u32,
    },
}

/// A destination's identity across views: the key for load, ejections and connection pools.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum UpstreamKey {
    /// An instance in the local cluster, by the address that is dialed.
    Local(SocketAddr),
    /// A gateway of another cluster, and the instances addressed behind it.
    Remote(ClusterName, SocketAddr, Selection),
}

/// Identifies a network path. A relay's address leads to several clusters, which fail independently.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PathKey(Option<ClusterName>, SocketAddr);

impl UpstreamKey {
    /// Returns the address that is dialed.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        match self {
            Self::Local(address) | Self::Remote(_, address, _) => *address,
        }
    }

    /// Returns the destination's cluster, or `None` for a local destination.
    #[must_use]
    pub fn cluster(&self) -> Option<&ClusterName> {
        if let Self::Remote(cluster, ..) = self { Some(cluster) } else { None }
    }

    /// Returns the key of the network path to the destination.
    #[must_use]
    pub fn path(&self) -> PathKey {
        match self {
            Self::Local(address) => PathKey(None, *address),
            Self::Remote(cluster, address, _) => PathKey(Some(cluster.clone()), *address),
        }
    }

    /// Returns the affinity [`score`] of a client for this destination. A remote sidecar has the same score through
    /// every gateway.
    #[must_use]
    pub fn affinity_score(&self, client: impl Hash) -> u64 {
        match self {
            Self::Remote(cluster, _, Selection::Sidecar { id, .. }) => score(client, (cluster, id)),
            Self::Local(_) | Self::Remote(..) => score(client, self),
        }
    }

    /// Returns the key of this destination's gateway, if the gateway serves other destinations too.
    #[must_use]
    pub fn gateway_key(&self) -> Option<Self> {
        match self {
            Self::Remote(cluster, address, Selection::Sidecar { .. } | Selection::Plain { .. }) => {
                Some(Self::Remote(cluster.clone(), *address, Selection::ALL))
            }
            Self::Local(_) | Self::Remote(..) => None,
        }
    }

    /// Returns a key that is equal for a remote sidecar through every gateway. Other destinations keep their key.
    #[must_use]
    pub fn instance(&self) -> Self {
        match self {
            Self::Remote(cluster, _, sidecar @ Selection::Sidecar { .. }) => {
                Self::Remote(cluster.clone(), SocketAddr::from(([0; 4], 0)), sidecar.clone())
            }
            Self::Local(_) | Self::Remote(..) => self.clone(),
        }
    }

    /// Whether it is a single sidecar of another cluster.
    #[must_use]
    pub fn is_remote_sidecar(&self) -> bool {
        matches!(self, Self::Remote(_, _, Selection::Sidecar { .. }))
    }
}

impl Upstream {
    /// Returns the destination's key. `port` is the service port.
    #[must_use]
    pub fn key(&self, port: u16) -> UpstreamKey {
        match self {
            Self::Local(endpoint) => {
                let dialed = endpoint.sidecar_port.or_else(|| endpoint.ports.get(&port).copied());
                UpstreamKey::Local(SocketAddr::new(endpoint.address, dialed.unwrap_or(port)))
            }
            Self::Remote { backend, east_west, selection, .. } => {
                UpstreamKey::Remote(backend.cluster.name.clone(), *east_west, selection.clone())
            }
        }
    }

    /// Narrows the destination to a `group` of clients, which the remote cluster always sends to the same
    /// instance. `None` if the destination is a single instance.
    #[must_use]
    pub fn for_clients(&self, group: u8) -> Option<Self> {
        let Self::Remote { backend, node, east_west, selection, instances } = self else { return None };
        let selection = selection.for_clients(group)?;
        let backend = backend.clone();
        let node = *node;
        let east_west = *east_west;
        let instances = *instances;
        Some(Self::Remote { backend, node, east_west, selection, instances })
    }

    /// Returns the destination's cluster, or `None` for a local destination.
    #[must_use]
    pub fn cluster(&self) -> Option<&ClusterName> {
        if let Self::Remote { backend, .. } = self { Some(&backend.cluster.name) } else { None }
    }

    /// Whether calls reach the destination through a session. A local instance without a sidecar has none.
    #[must_use]
    pub fn has_session(&self) -> bool {
        !matches!(self, Self::Local(endpoint) if endpoint.sidecar_port.is_none())
    }

    /// Returns the gateway of a destination in another cluster.
    #[must_use]
    pub fn gateway(&self) -> Option<&GatewayEndpoint> {
        let Self::Remote { backend, node, .. } = self else { return None };
        backend.cluster.gateways.get(node)
    }

    /// Whether several gateways share the destination's address, so that a new connection may reach another one.
    #[must_use]
    pub fn is_behind_load_balancer(&self) -> bool {
        let Self::Remote { backend, east_west, .. } = self else { return false };
        backend.cluster.gateways.values().filter(|gateway| gateway.east_west == *east_west).count() > 1
    }

    /// Whether calls avoid the destination, because only gateways at other addresses are up.
    #[must_use]
    pub fn has_avoided_gateway(&self) -> bool {
        let Self::Remote { backend, east_west, .. } = self else { return false };
        let mut up = backend.cluster.gateways.values().filter(|gateway| gateway.reach != Reach::Down).peekable();
        up.peek().is_some() && up.all(|gateway| gateway.east_west != *east_west)
    }

    /// Returns the load-balancing weight, relative to other destinations of the level.
    #[must_use]
    pub fn weight(&self) -> u32 {
        match self {
            Self::Local(_) => 1,
            Self::Remote { instances, .. } => *instances,
        }
    }
}

/// A priority level: the destinations at one proximity and their share of the traffic.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Priority {
    /// The proximity of the destinations.
    pub proximity: Proximity,
    /// The share of all requests, out of [`WHOLE`].
    pub share: u32,
    /// The largest share that the level could take.
    pub able: u32,
    /// Usable destinations. Never empty.
    pub destinations: Vec<Upstream>,
}

/// The distribution of requests for one service port over priority levels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalityPlan {
    /// The levels, nearest first; grouped by locality share if a policy divides the requests. Empty if no destination
    /// can serve.
    pub levels: Vec<Priority>,
}

impl LocalityPlan {
    /// Returns the order in which one request tries the levels: first the level that `random` selects, weighted by
    /// share, then the others, nearest first.
    pub fn failover_order(&self, random: u32) -> impl Iterator<Item = &Priority> {
        let mut point = random % WHOLE;
        let first = self.levels.iter().position(|level| {
            let hit = point < level.share;
            point = point.saturating_sub(level.share);
            hit
        });
        let first = first.unwrap_or(0);
        let rest = self.levels.iter().enumerate().filter(move |(index, _)| *index != first);
        self.levels.get(first).into_iter().chain(rest.map(|(_, level)| level))
    }
}

/// Plans requests for `port` of `service`. `here` is the client's zone or node, whichever the service prefers.
///
/// `usable` returns whether a destination is not ejected. Ejections are ignored where they would leave too little
/// capacity: in a level that is mostly ejected, when the other levels cannot take the rest ([`PANIC_PERMILLE`]), and in
/// all levels when nothing else is left. In that last case failed probes are ignored too: a request that may fail is
/// better than one that must.
///
/// If a policy divides the requests among localities, each locality is planned separately. Traffic that a locality
/// cannot take goes to the other localities, and ejections apply as long as any destination is left. The same holds for
/// shares set by the service's steering.
pub fn plan(service: &Service, port: u16, here: Option<&str>, usable: impl Fn(&UpstreamKey) -> bool) -> LocalityPlan {
    let plan = plan_for_candidates(service, port, &candidates(service, port, here, Probes::Count, &usable), &usable);
    if plan.levels.is_empty() {
        distribute_traffic(service, port, &candidates(service, port, here, Probes::Ignored, &|_| true), &|_| true).0
    } else {
        plan
    }
}

/// Whether calls to `port` have an instance that is ready, answers probes, and is not behind gateways that are down.
#[must_use]
pub fn has_healthy_instance(service: &Service, port: u16) -> bool {
    !plan_for_candidates(service, port, &candidates(service, port, None, Probes::Count, &|_| true), |_| true)
        .levels
        .is_empty()
}

fn plan_for_candidates(
    service: &Service,
    port: u16,
    candidates: &[PlanCandidate],
    usable: impl Fn(&UpstreamKey) -> bool,
) -> LocalityPlan {
    let usable: Vec<bool> = candidates.iter().map(|candidate| usable(&candidate.destination.key(port))).collect();
    let well = |index: usize| candidates[index].reachable && usable[index];
    let (plan, is_short) = distribute_traffic(service, port, candidates, &well);
    if !is_short || (!Mechanism::Panic.acts(service.balancing(port)) && !plan.levels.is_empty()) {
        return plan;
    }
    let panicking = panic_levels(candidates, &usable);
    let healthy_or_panicking = |index: usize| {
        let candidate = &candidates[index];
        candidate.reachable && (usable[index] || panicking.contains(&candidate.proximity))
    };
    distribute_traffic(service, port, candidates, &healthy_or_panicking).0
}

/// Distributes all requests among the candidates. `healthy` takes a candidate's index. Also returns whether the
/// requests exceed the candidates' capacity.
fn distribute_traffic(
    service: &Service,
    port: u16,
    candidates: &[PlanCandidate],
    healthy: &dyn Fn(usize) -> bool,
) -> (LocalityPlan, bool) {
    let divided: Vec<u32> = service.locality_shares(port).iter().map(|share| share.permille).collect();
    let shares = if divided.is_empty() { &[WHOLE][..] } else { &divided };
    let local_name = service.portable_affinity.as_ref().filter(|_| service.has_affinity(port));
    let pool = CandidatePool { candidates, healthy, local_name };
    let (levels, is_short) = match service.steering() {
        None => pool.divide_into_levels(shares, |candidate| Some(candidate.share)),
        Some(steering) => (steered::priority_levels(&pool, steering, shares, service.uses_export_steering(port)), true),
    };
    (LocalityPlan { levels }, is_short)
}

/// Returns the levels in which less than [`PANIC_PERMILLE`] of the ready capacity is not ejected.
fn panic_levels(candidates: &[PlanCandidate], usable: &[bool]) -> Vec<Proximity> {
    let reachable = || candidates.iter().zip(usable).filter(|(candidate, _)| candidate.reachable);
    let ready = |of: Proximity, only_usable: bool| -> u64 {
        let members = reachable().filter(|(candidate, usable)| candidate.proximity == of && (**usable || !only_usable));
        members.map(|(candidate, _)| candidate.ready).sum()
    };
    Proximity::ALL.into_iter().filter(|of| 1_000 * ready(*of, true) < PANIC_PERMILLE * ready(*of, false)).collect()
}

struct PlanCandidate {
    /// The index of the locality share that the candidate belongs to.
    share: usize,
    proximity: Proximity,
    destination: Upstream,
    /// Whether its gateway is not known to be down.
    reachable: bool,
    /// All instances behind the destination, in units of [`INSTANCE`]. A cluster's gateways get equal parts of its
    /// instances.
    total: u64,
    /// The ready instances behind the destination, in the same unit.
    ready: u64,
}

/// Whether local instances that fail health probes are excluded.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Probes {
    Count,
    Ignored,
}

fn candidates(
    service: &Service,
    port: u16,
    here: Option<&str>,
    probes: Probes,
    usable: &dyn Fn(&UpstreamKey) -> bool,
) -> Vec<PlanCandidate> {
    let is_offered = service.offers_local_instances() && !service.is_closed_standby(port, None);
    let local = service
        .endpoints
        .iter()
        .filter(|endpoint| is_offered && service.counts_endpoint(endpoint) && endpoint.ports.contains_key(&port));
    let shares = service.locality_shares(port);
    let share_of = |locality: Option<&Locality>| match locality {
        _ if shares.is_empty() => Some(0),
        None => shares.iter().position(|share| share.own),
        Some(locality) => LocalityShare::of(shares, locality),
    };
    let local = local.filter_map(|endpoint| {
        Some(PlanCandidate {
            share: share_of(None)?,
            proximity: if here.is_some() && endpoint.place.as_deref() == here {
                Proximity::SamePlace
            } else {
                Proximity::SameCluster
            },
            destination: Upstream::Local(endpoint.clone()),
            reachable: true,
            total: INSTANCE,
            ready: INSTANCE
                * u64::from(if probes == Probes::Count { endpoint.is_healthy_on(port) } else { endpoint.ready }),
        })
    });
    let remote = service.remotes.iter().filter(|backend| backend.ports.contains(&port));
    let remote = remote.filter(|backend| !service.is_closed_standby(port, Some(&backend.cluster.name)));
    let remote = remote.filter_map(|backend| Some((share_of(Some(&backend.cluster.locality))?, backend)));
    let remote = remote.flat_map(|(share, backend)| remote::remote_candidates(service, port, share, backend, usable));
    let mut all: Vec<PlanCandidate> = local.chain(remote).collect();
    if here.is_some() && service.options.preference == Preference::OnlyNode {
        all.retain(|candidate| candidate.proximity == Proximity::SamePlace);
    }
    all
}

/// The candidates of one plan, and their health by index.
struct CandidatePool<'a> {
    candidates: &'a [PlanCandidate],
    healthy: &'a dyn Fn(usize) -> bool,
    /// The local cluster's name, if session affinity needs callers in all clusters to round the shares alike.
    local_name: Option<&'a ClusterName>,
}

impl CandidatePool<'_> {
    /// The candidates that can take requests.
    fn serving_candidates(&self) -> impl Iterator<Item = &PlanCandidate> {
        let all = self.candidates.iter().enumerate();
        all.filter(|(index, candidate)| candidate.ready > 0 && (self.healthy)(*index)).map(|(_, candidate)| candidate)
    }

    /// Distributes each of the `shares` among its candidates, and scales the result to [`WHOLE`]. `share_of` maps a
    /// candidate to an index in `shares`. Also returns whether any share exceeded its candidates' capacity.
    fn divide_into_levels(
        &self,
        shares: &[u32],
        share_of: impl Fn(&PlanCandidate) -> Option<usize>,
    ) -> (Vec<Priority>, bool) {
        let mut levels = Vec::new();
        let mut is_short = false;
        for (share, whole) in shares.iter().enumerate().filter(|(_, whole)| **whole > 0) {
            is_short |= self.fill_levels(&mut levels, *whole, |candidate| share_of(candidate) == Some(share)) > 0;
        }
        scale_shares(&mut levels, WHOLE);
        (levels, is_short)
    }

    /// Distributes the share `whole` over the levels of the selected candidates, nearest first: each level takes as
    /// much of the remainder as its health allows. Returns the unassigned share.
    fn fill_levels(&self, levels: &mut Vec<Priority>, whole: u32, is_selected: impl Fn(&PlanCandidate) -> bool) -> u32 {
        let mut unassigned = whole;
        for proximity in Proximity::ALL {
            let is_member = |candidate: &&PlanCandidate| candidate.proximity == proximity && is_selected(candidate);
            let chosen: Vec<&PlanCandidate> = self.serving_candidates().filter(is_member).collect();
            if chosen.is_empty() {
                continue;
            }
            let total: u64 = self.candidates.iter().filter(is_member).map(|candidate| candidate.total).sum();
            let ready: u64 = chosen.iter().map(|candidate| candidate.ready).sum();
            let able = u32::try_from(OVERPROVISIONING_PERMILLE * ready / total.max(1)).unwrap_or(WHOLE).min(WHOLE);
            let able = if Mechanism::Spill.is_on() { able } else { WHOLE };
            // Round up to 1, however degraded the level is: it may hold the last healthy instances.
            let able = (able * whole / WHOLE).max(1);
            let share = able.min(unassigned);
            unassigned -= share;
            let destinations = chosen.into_iter().map(|candidate| candidate.destination.clone()).collect();
            levels.push(Priority { proximity, share, able, destinations });
        }
        unassigned
    }
}

/// Scales the shares proportionally, so that their sum is `whole`. The first level with a share gets the remainder.
fn scale_shares(levels: &mut [Priority], whole: u32) {
    let Some(first) = levels.iter().position(|level| level.share > 0) else { return };
    let assigned: u32 = levels.iter().map(|level| level.share).sum();
    levels.iter_mut().for_each(|level| level.share = level.share * whole / assigned);
    levels[first].share += whole - levels.iter().map(|level| level.share).sum::<u32>();
}

#[cfg(test)]
mod tests;
