//! Outbound routing: from the name or address that a client called to an ordered list of destinations.
//!
//! [`View::find_host`] and [`View::find_address`] find the service. [`plan`] decides, by locality and health, which
//! share of requests goes to each priority level. A [`LocalityPlan`] is valid until the view or the set of ejected
//! destinations changes, so a data plane caches it between requests. The balancer picks the destination within a level,
//! because it knows the load.

mod remote;

use std::hash::Hash;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::decision::affinity::score;
use crate::name::locality::{Locality, Proximity};
use crate::name::{ClusterName, Label, ServiceName};
use crate::registry::node::NodeId;
use crate::rules::traffic::LocalityShare;
use crate::service::headless::{InstanceName, NamedInstance};
use crate::service::selection::Selection;
use crate::service::{Endpoint, Preference, ServicePort};
use crate::view::{Coverage, Extent, RemoteBackend, Service, View};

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

/// The result of looking up a name or an address in a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// A service of the federation with this port.
    Service(Arc<Service>, ServicePort),
    /// The service exists, the port does not.
    NoSuchPort(Arc<Service>),
    /// A federation name that no cluster exports, or an address that belongs to no service.
    NotFound,
    /// The view is partial and has not requested this name or address yet.
    NotRequested(LookupKey),
    /// Not a name of the federation at all.
    NotOurs,
}

impl Lookup {
    /// Restricts the result to exported ports, the only ones that a service's global name and address have.
    fn if_offered(self) -> Self {
        match self {
            Self::Service(service, found) if service.offered_ports().all(|port| *port != found) => {
                Self::NoSuchPort(service)
            }
            found => found,
        }
    }
}

/// A name or address that a partial view must request from its gateway.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LookupKey {
    /// A service by name.
    Service(ServiceName),
    /// A service by virtual address.
    Address(IpAddr),
}

impl View {
    /// Resolves `host`:`port` for a client in `namespace`. `host` has no port and no brackets. A service's federation
    /// name exists only if a cluster exports it; its cluster-local names always exist.
    #[must_use]
    pub fn find_host(&self, host: &str, port: u16, namespace: Option<&Label>) -> Lookup {
        if let Some(name) = ServiceName::from_host(host) {
            return match self.find_service(&name, port) {
                Lookup::Service(service, _) | Lookup::NoSuchPort(service) if !service.federated => Lookup::NotFound,
                found => found.if_offered(),
            };
        }
        if let Some(name) = InstanceName::from_host(host) {
            return self.find_instance(&name, port);
        }
        match ServiceName::from_cluster_host(host, namespace).map(|name| self.find_service(&name, port)) {
            // The name may belong to an external host.
            None | Some(Lookup::NotFound) => Lookup::NotOurs,
            Some(found) => found,
        }
    }

    /// Returns the service narrowed to one instance. `port` is the instance's own port, as for clients that connect to
    /// its address.
    fn find_instance(&self, name: &InstanceName, port: u16) -> Lookup {
        let found = self.find_service(&name.service, port);
        let (Lookup::Service(service, _) | Lookup::NoSuchPort(service)) = found else { return found };
        // Later stages identify the instance by its address alone, so the address must be unique.
        let is_only = |instance: &&NamedInstance| {
            service.instances().filter(|(_, other)| other.address == instance.address).count() == 1
        };
        let instance =
            service.instance_named(&name.cluster, &name.hostname).filter(|_| service.federated).filter(is_only);
        let Some(instance) = instance else { return Lookup::NotFound };
        let service_port = instance.service_port(port).and_then(|port| service.port(port)).cloned();
        let there = service.for_extent(Extent::Instance(instance.address));
        match service_port {
            Some(port) => Lookup::Service(there, port),
            None => Lookup::NoSuchPort(there),
        }
    }

    /// Looks up a service by name, exported or not.
    #[must_use]
    pub fn find_service(&self, name: &ServiceName, port: u16) -> Lookup {
        match self.services.get(name) {
            Some(service) => match service.port(port) {
                Some(found) => Lookup::Service(service.clone(), found.clone()),
                None => Lookup::NoSuchPort(service.clone()),
            },
            None => match &self.coverage {
                Coverage::Partial { absent, .. } if !absent.contains(name) => {
                    Lookup::NotRequested(LookupKey::Service(name.clone()))
                }
                _ => Lookup::NotFound,
            },
        }
    }

    /// Looks up a service by its virtual address, or by the address of an instance with a sidecar.
    #[must_use]
    pub fn find_address(&self, address: SocketAddr) -> Lookup {
        if let Some(name) = self.vips.get(&address.ip()) {
            let found = self.find_service(name, address.port());
            let is_global = self.services.get(name).is_some_and(|service| service.vip == Some(address.ip()));
            return if is_global { found.if_offered() } else { found };
        }
        match self.instance_at(address) {
            Some((service, port)) => Lookup::Service(service.clone(), port.clone()),
            None => match &self.coverage {
                Coverage::Partial { absent_addresses, .. } if !absent_addresses.contains(&address.ip()) => {
                    Lookup::NotRequested(LookupKey::Address(address.ip()))
                }
                _ => Lookup::NotFound,
            },
        }
    }
}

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

impl UpstreamKey {
    /// Returns the address that is dialed.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        match self {
            Self::Local(address) | Self::Remote(_, address, _) => *address,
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

    /// Narrows the destination to the group of the client with this `hash`, which the remote cluster always sends to
    /// the same instance. `None` if the destination is a single instance, or the gateway does not support affinity.
    #[must_use]
    pub fn for_client(&self, hash: u64) -> Option<Self> {
        let Self::Remote { backend, node, east_west, selection, instances } = self else { return None };
        let selection = selection.for_clients(Selection::group_of(hash))?;
        let keeps_clients = backend.cluster.gateways.get(node)?.keeps_clients;
        let (backend, node, east_west, instances) = (backend.clone(), *node, *east_west, *instances);
        keeps_clients.then_some(Self::Remote { backend, node, east_west, selection, instances })
    }

    /// Whether several gateways share the destination's address, so that a new connection may reach another one.
    #[must_use]
    pub fn is_behind_load_balancer(&self) -> bool {
        let Self::Remote { backend, east_west, .. } = self else { return false };
        backend.cluster.gateways.values().filter(|gateway| gateway.east_west == *east_west).count() > 1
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
/// If a policy divides the requests among localities, each locality is planned separately. Traffic that one cannot take
/// goes to the others, and ejections apply as long as any destination is left.
pub fn plan(service: &Service, port: u16, here: Option<&str>, usable: impl Fn(&UpstreamKey) -> bool) -> LocalityPlan {
    let divided: Vec<u32> = service.locality_shares(port).iter().map(|share| share.permille).collect();
    let shares = if divided.is_empty() { &[WHOLE][..] } else { &divided };
    let plan = plan_by(&candidates(service, port, here, Probes::Count, &usable), shares, port, &usable);
    if plan.levels.is_empty() {
        distribute_shares(&candidates(service, port, here, Probes::Ignored, &|_| true), shares, |_| true).0
    } else {
        plan
    }
}

fn plan_by(candidates: &[Candidate], shares: &[u32], port: u16, usable: impl Fn(&UpstreamKey) -> bool) -> LocalityPlan {
    let usable: Vec<bool> = candidates.iter().map(|candidate| usable(&candidate.destination.key(port))).collect();
    let well = |index: usize| candidates[index].reachable && usable[index];
    let (plan, is_short) = distribute_shares(candidates, shares, well);
    if !is_short || (shares.len() > 1 && !plan.levels.is_empty()) {
        return plan;
    }
    let panicking = panic_levels(candidates, &usable);
    let healthy_or_panicking = |index: usize| {
        let candidate = &candidates[index];
        candidate.reachable && (usable[index] || panicking.contains(&candidate.proximity))
    };
    distribute_shares(candidates, shares, healthy_or_panicking).0
}

/// Returns the levels in which less than [`PANIC_PERMILLE`] of the ready capacity is not ejected.
fn panic_levels(candidates: &[Candidate], usable: &[bool]) -> Vec<Proximity> {
    let reachable = || candidates.iter().zip(usable).filter(|(candidate, _)| candidate.reachable);
    let ready = |of: Proximity, only_usable: bool| -> u64 {
        let members = reachable().filter(|(candidate, usable)| candidate.proximity == of && (**usable || !only_usable));
        members.map(|(candidate, _)| candidate.ready).sum()
    };
    Proximity::ALL.into_iter().filter(|of| 1_000 * ready(*of, true) < PANIC_PERMILLE * ready(*of, false)).collect()
}

struct Candidate {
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
) -> Vec<Candidate> {
    // Only a cluster that exports a service contributes instances to it (KEP-1645), the local cluster included. A
    // service that no cluster exports is still available within its own cluster.
    let is_offered = service.exported_here || !service.federated;
    let local = service
        .endpoints
        .iter()
        .filter(|endpoint| is_offered && !endpoint.secondary && endpoint.ports.contains_key(&port));
    let shares = service.locality_shares(port);
    let share_of = |locality: Option<&Locality>| match locality {
        _ if shares.is_empty() => Some(0),
        None => shares.iter().position(|share| share.own),
        Some(locality) => LocalityShare::of(shares, locality),
    };
    let local = local.filter_map(|endpoint| {
        Some(Candidate {
            share: share_of(None)?,
            proximity: if here.is_some() && endpoint.place.as_deref() == here {
                Proximity::SamePlace
            } else {
                Proximity::SameCluster
            },
            destination: Upstream::Local(endpoint.clone()),
            reachable: true,
            total: INSTANCE,
            ready: INSTANCE * u64::from(if probes == Probes::Count { endpoint.answers(port) } else { endpoint.ready }),
        })
    });
    let remote = service.remotes.iter().filter(|backend| backend.ports.contains(&port));
    let remote = remote.filter_map(|backend| Some((share_of(Some(&backend.cluster.locality))?, backend)));
    let remote = remote.flat_map(|(share, backend)| remote::remote_candidates(service, port, share, backend, usable));
    let mut all: Vec<Candidate> = local.chain(remote).collect();
    if here.is_some() && service.preference == Preference::OnlyNode {
        all.retain(|candidate| candidate.proximity == Proximity::SamePlace);
    }
    all
}

/// Distributes each of the `shares` among its candidates. Also returns whether any share exceeded their capacity.
fn distribute_shares(
    candidates: &[Candidate],
    shares: &[u32],
    healthy: impl Fn(usize) -> bool,
) -> (LocalityPlan, bool) {
    let mut levels = Vec::new();
    let divided = shares.iter().enumerate().filter(|(_, whole)| **whole > 0);
    let unassigned =
        divided.map(|(share, whole)| fill_levels(&mut levels, candidates, share, (*whole).into(), &healthy));
    let unassigned = unassigned.sum();
    share_out_rest(&mut levels, unassigned);
    (LocalityPlan { levels }, unassigned > 0)
}

/// Distributes one share over the levels, nearest first: each takes as much of the remainder as its health allows.
/// Returns the unassigned rest.
fn fill_levels(
    levels: &mut Vec<Priority>,
    candidates: &[Candidate],
    share: usize,
    whole: u64,
    healthy: impl Fn(usize) -> bool,
) -> u64 {
    let mut unassigned = whole;
    for proximity in Proximity::ALL {
        let is_member = |candidate: &Candidate| candidate.proximity == proximity && candidate.share == share;
        let members = || candidates.iter().enumerate().filter(move |(_, candidate)| is_member(candidate));
        let total: u64 = members().map(|(_, candidate)| candidate.total).sum();
        let chosen = members().filter(|(index, candidate)| candidate.ready > 0 && healthy(*index));
        let chosen: Vec<&Candidate> = chosen.map(|(_, candidate)| candidate).collect();
        if chosen.is_empty() {
            continue;
        }
        let ready: u64 = chosen.iter().map(|candidate| candidate.ready).sum();
        // At least something, however little of the level is left: it may be all that is left anywhere.
        let able = (OVERPROVISIONING_PERMILLE * ready / total.max(1)).min(u64::from(WHOLE));
        let able = (able * whole / u64::from(WHOLE)).max(1);
        let taken = able.min(unassigned);
        unassigned -= taken;
        let destinations = chosen.into_iter().map(|candidate| candidate.destination.clone()).collect();
        let share = |of: u64| u32::try_from(of).unwrap_or(WHOLE);
        levels.push(Priority { proximity, share: share(taken), able: share(able), destinations });
    }
    unassigned
}

/// Scales the shares up proportionally when all levels together cannot take all traffic.
fn share_out_rest(levels: &mut [Priority], unassigned: u64) {
    let assigned: u64 = levels.iter().map(|level| u64::from(level.share)).sum();
    if unassigned == 0 || assigned == 0 {
        return;
    }
    let mut left = u64::from(WHOLE);
    for level in levels.iter_mut() {
        let share = (u64::from(level.share) * u64::from(WHOLE) / assigned).min(left);
        left -= share;
        level.share = u32::try_from(share).unwrap_or(WHOLE);
    }
    if let Some(nearest) = levels.first_mut() {
        nearest.share += u32::try_from(left).unwrap_or(0);
    }
}

#[cfg(test)]
mod tests;
