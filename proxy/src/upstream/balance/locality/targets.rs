//! The states of a balancer's destinations. A state is removed when its instance leaves the service, so a later
//! instance at the same address begins without ejections.

use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_decision::plan::UpstreamKey;
use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::service::ENDPOINTS_PER_SERVICE_MAX;
use isthmus_model::service::selection::{Selection, SidecarId};
use isthmus_model::view::{RemoteBackend, Service};
use tokio::time::Instant;

use crate::idle_time::IdleTime;
use crate::upstream::balance::load::UpstreamState;

/// The number of destinations tracked per service at which those that are in no plan are dropped.
const TARGETS_MAX: usize = 2 * ENDPOINTS_PER_SERVICE_MAX;
/// How long an [unknown](TargetListing::Unknown) destination is kept after its last use. That is three times Kubernetes'
/// longest restart backoff, so a crash-looping instance keeps its history.
pub(in crate::upstream::balance) const UNKNOWN_TARGET_TTL: Duration = Duration::from_secs(900);

/// The states of the destinations of one balancer.
#[derive(Debug, Default)]
pub(super) struct TargetTable(HashMap<UpstreamKey, TrackedTarget>);

#[derive(Debug)]
struct TrackedTarget {
    state: Arc<UpstreamState>,
    idle: IdleTime,
}

impl TrackedTarget {
    /// Whether a plan or a call has the state.
    fn is_referenced(&self) -> bool {
        Arc::strong_count(&self.state) > 1
    }
}

impl TargetTable {
    pub(super) fn get(&self, key: &UpstreamKey) -> Option<&UpstreamState> {
        self.0.get(key).map(|target| &*target.state)
    }

    pub(super) fn values(&self) -> impl Iterator<Item = &Arc<UpstreamState>> {
        self.0.values().map(|target| &target.state)
    }

    /// Returns the state of a destination, and creates it if needed. A new destination begins a slow start if
    /// `needs_slow_start`.
    pub(super) fn get_or_insert(
        &mut self,
        key: UpstreamKey,
        now: Instant,
        needs_slow_start: bool,
    ) -> Arc<UpstreamState> {
        if self.0.len() >= TARGETS_MAX && !self.0.contains_key(&key) {
            self.0.retain(|_, target| target.is_referenced() || target.state.has_failures());
        }

        let target = self.0.entry(key).or_insert_with_key(|key| {
            let state = UpstreamState::new(key.clone(), now);
            if needs_slow_start {
                state.begin_slow_start(now);
            }
            TrackedTarget { state: Arc::new(state), idle: IdleTime::default() }
        });
        target.idle.mark_used();
        target.state.clone()
    }

    /// Removes the destinations that have left, and the unknown ones that have expired. Without a `roster`, all are
    /// unknown. Returns whether any was removed.
    pub(super) fn remove_departed(&mut self, roster: Option<&Roster<'_>>, now: Instant) -> bool {
        let count_before = self.0.len();
        self.0.retain(|key, target| {
            let listing = roster.map_or(TargetListing::Unknown, |roster| roster.listing_of(key));
            let is_needed = listing == TargetListing::Listed || target.is_referenced() || !target.state.is_usable(now);
            listing != TargetListing::Departed && target.idle.measure(is_needed, now) < UNKNOWN_TARGET_TTL
        });

        // Leave room for the next rollout.
        self.0.shrink_to(2 * self.0.len());
        self.0.len() < count_before
    }
}

/// The view's knowledge of a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TargetListing {
    /// It belongs to the service, healthy or not.
    Listed,
    Departed,
    /// It may have left, or may only be unhealthy or unreported.
    Unknown,
}

/// An index of the destinations of one version of a service.
#[derive(Default)]
pub(in crate::upstream::balance) struct Roster<'a> {
    /// The local instances, by each address at which they may be dialed.
    local: HashMap<SocketAddr, &'a WorkloadName>,
    remote: HashMap<&'a ClusterName, (&'a RemoteBackend, HashSet<SidecarId>)>,
}

impl<'a> Roster<'a> {
    pub(in crate::upstream::balance) fn of(service: &'a Service) -> Self {
        let mut roster = Self { local: local_instances(service).collect(), remote: HashMap::new() };
        for backend in &service.with_alternatives().remotes {
            let sidecars = backend.variant_sidecars().collect();
            roster.remote.insert(&backend.cluster.name, (backend, sidecars));
        }
        roster
    }

    /// Leaves out the addresses that belonged to another workload in the version `before`.
    pub(in crate::upstream::balance) fn without_replaced(mut self, before: &Service) -> Self {
        let former: HashMap<_, _> = local_instances(before).collect();
        self.local.retain(|address, workload| former.get(address).is_none_or(|former| former == workload));
        self
    }

    fn listing_of(&self, key: &UpstreamKey) -> TargetListing {
        let UpstreamKey::Remote(cluster, address, selection) = key else {
            return if self.local.contains_key(&key.address()) {
                TargetListing::Listed
            } else {
                TargetListing::Departed
            };
        };
        let Some((backend, sidecars)) = self.remote.get(cluster) else { return TargetListing::Departed };

        // A gateway's address also changes while a relay carries its sessions.
        let has_gateway = backend.cluster.gateways.values().any(|gateway| gateway.east_west == *address);
        // A cluster lists only its ready sidecars, and none before its first report.
        let lists_all = !sidecars.is_empty() && backend.capacity.ready >= backend.capacity.total;
        match selection {
            Selection::Sidecar { id, .. } if lists_all && !sidecars.contains(id) => TargetListing::Departed,
            Selection::Sidecar { id, .. } if has_gateway && sidecars.contains(id) => TargetListing::Listed,
            Selection::Any { variant: None, .. } | Selection::Plain { variant: None, .. } if has_gateway => {
                TargetListing::Listed
            }
            _ => TargetListing::Unknown,
        }
    }
}

/// Lists each address at which a local instance may be dialed, with its workload.
fn local_instances(service: &Service) -> impl Iterator<Item = (SocketAddr, &WorkloadName)> {
    service.endpoints.iter().flat_map(|endpoint| {
        let ports = endpoint.ports.values().chain(&endpoint.sidecar_port);
        ports.map(|port| (SocketAddr::new(endpoint.address, *port), &endpoint.workload))
    })
}
