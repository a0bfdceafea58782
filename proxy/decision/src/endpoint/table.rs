//! The endpoints of a balancer. An endpoint is removed when its instance leaves the service, so a later instance at the
//! same address begins without ejections.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::service::ENDPOINTS_PER_SERVICE_MAX;
use isthmus_model::service::selection::{Selection, SidecarId};
use isthmus_model::view::{RemoteBackend, Service};
use slab::Slab;

use super::EndpointState;
use crate::plan::UpstreamKey;

/// The number of endpoints per service at which those that are in no plan are dropped.
const ENDPOINTS_MAX: usize = 2 * ENDPOINTS_PER_SERVICE_MAX;
/// How long an endpoint that the view may or may not have is kept after its last use. That is three times Kubernetes'
/// longest restart backoff, so a crash-looping instance keeps its history.
pub(crate) const UNKNOWN_ENDPOINT_TTL: Duration = Duration::from_secs(900);

/// The name by which plans and calls find an endpoint's state. The state stays as long as a handle does.
#[derive(Clone, Debug)]
pub(crate) struct EndpointHandle(Arc<(usize, UpstreamKey)>);

impl EndpointHandle {
    pub(crate) fn key(&self) -> &UpstreamKey {
        &self.0.1
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

#[derive(Debug)]
struct TableEntry {
    handle: EndpointHandle,
    state: EndpointState,
    /// The last sweep that found the endpoint in use. `None` if it was used since.
    unused_since: Option<Instant>,
}

impl TableEntry {
    /// Whether a plan or a call has the endpoint.
    fn is_referenced(&self) -> bool {
        Arc::strong_count(&self.handle.0) > 1
    }
}

#[derive(Debug, Default)]
pub(crate) struct EndpointTable {
    entries: Slab<TableEntry>,
    current: BTreeMap<UpstreamKey, usize>,
    /// The entries that have left `current`, while calls or an outdated plan still have them.
    departed: Vec<usize>,
}

impl Index<&EndpointHandle> for EndpointTable {
    type Output = EndpointState;

    fn index(&self, handle: &EndpointHandle) -> &EndpointState {
        &self.entries[handle.0.0].state
    }
}

impl IndexMut<&EndpointHandle> for EndpointTable {
    fn index_mut(&mut self, handle: &EndpointHandle) -> &mut EndpointState {
        &mut self.entries[handle.0.0].state
    }
}

impl EndpointTable {
    pub(crate) fn get(&self, key: &UpstreamKey) -> Option<&EndpointState> {
        Some(&self.entries[*self.current.get(key)?].state)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&UpstreamKey, &EndpointState)> {
        self.current.iter().map(|(key, slot)| (key, &self.entries[*slot].state))
    }

    /// Applies `change` to each endpoint in `cluster`.
    pub(crate) fn update_cluster(&mut self, cluster: Option<&ClusterName>, change: impl Fn(&mut EndpointState)) {
        for (_, slot) in self.current.iter().filter(|(key, _)| key.cluster() == cluster) {
            change(&mut self.entries[*slot].state);
        }
    }

    /// Returns the endpoint `key`, and adds it if needed. A new one begins a slow start if `needs_slow_start`.
    pub(crate) fn get_or_insert(&mut self, key: UpstreamKey, now: Instant, needs_slow_start: bool) -> EndpointHandle {
        if let Some(slot) = self.current.get(&key) {
            let entry = &mut self.entries[*slot];
            entry.unused_since = None;
            return entry.handle.clone();
        }
        if self.current.len() >= ENDPOINTS_MAX {
            self.retain(|entry| entry.is_referenced() || !entry.state.outlier.is_clean());
        }

        let vacant = self.entries.vacant_entry();
        let handle = EndpointHandle(Arc::new((vacant.key(), key.clone())));
        self.current.insert(key, vacant.key());
        let state = EndpointState { slow_start_since: needs_slow_start.then_some(now), ..EndpointState::new(now) };
        vacant.insert(TableEntry { handle: handle.clone(), state, unused_since: None });
        handle
    }

    /// Whether one more ejection would leave more than `share_max_permille` of the endpoints ejected.
    pub(crate) fn is_at_ejection_limit(&self, share_max_permille: u32, now: Instant) -> bool {
        let all = || self.current.values().map(|slot| &self.entries[*slot]).filter(|entry| !entry.state.is_gateway);
        let ejected = all().filter(|entry| !entry.state.outlier.is_usable(now)).count() as u64;
        // Count only the usable endpoints that a plan still references. Ejected ones are never in a plan, so all of
        // them are counted.
        let planned = all().filter(|entry| entry.state.outlier.is_usable(now) && entry.is_referenced()).count() as u64;
        (ejected + 1) * 1_000 > u64::from(share_max_permille) * (ejected + planned)
    }

    /// Removes the endpoints that have left, and the unknown ones that have expired. Without a `roster`, all are
    /// unknown. Returns whether any was removed.
    pub(crate) fn remove_departed(&mut self, roster: Option<&Roster<'_>>, now: Instant) -> bool {
        let count_before = self.current.len();
        self.retain(|entry| {
            let listing = roster.map_or(EndpointListing::Unknown, |roster| roster.listing_of(entry.handle.key()));
            if listing == EndpointListing::Listed || entry.is_referenced() || !entry.state.outlier.is_usable(now) {
                entry.unused_since = None;
            }
            let unused_for = now.saturating_duration_since(*entry.unused_since.get_or_insert(now));
            listing != EndpointListing::Departed && unused_for < UNKNOWN_ENDPOINT_TTL
        });

        // Leave room for the next rollout.
        if self.entries.capacity() > 4 * self.entries.len() {
            self.entries.shrink_to_fit();
        }
        self.current.len() < count_before
    }

    fn retain(&mut self, mut is_kept: impl FnMut(&mut TableEntry) -> bool) {
        let removed = self.current.extract_if(.., |_, slot| !is_kept(&mut self.entries[*slot]));
        self.departed.extend(removed.map(|(_, slot)| slot));
        self.free_departed();
    }

    /// Frees the states of the departed endpoints that nothing references any more.
    pub(crate) fn free_departed(&mut self) {
        self.departed.retain(|slot| {
            let is_referenced = self.entries[*slot].is_referenced();
            if !is_referenced {
                self.entries.remove(*slot);
            }
            is_referenced
        });
    }

    /// The number of states in memory.
    #[cfg(test)]
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }
}

/// The view's knowledge of a destination.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum EndpointListing {
    /// It belongs to the service, healthy or not.
    Listed,
    Departed,
    /// It may have left, or may only be unhealthy or unreported.
    Unknown,
}

/// An index of the destinations of one version of a service.
#[derive(Default)]
pub struct Roster<'a> {
    /// The local instances, by each address at which they may be dialed.
    local: BTreeMap<SocketAddr, &'a WorkloadName>,
    remote: BTreeMap<&'a ClusterName, (&'a RemoteBackend, BTreeSet<SidecarId>)>,
}

impl<'a> Roster<'a> {
    /// Indexes the destinations of `service`.
    #[must_use]
    pub fn of(service: &'a Service) -> Self {
        let mut roster = Self { local: local_instances(service).collect(), remote: BTreeMap::new() };
        for backend in &service.with_alternatives().remotes {
            let sidecars = backend.variant_sidecars().collect();
            roster.remote.insert(&backend.cluster.name, (backend, sidecars));
        }
        roster
    }

    /// Leaves out the addresses that belonged to another workload in the version `before`.
    #[must_use]
    pub fn without_replaced(mut self, before: &Service) -> Self {
        let former: BTreeMap<_, _> = local_instances(before).collect();
        self.local.retain(|address, workload| former.get(address).is_none_or(|former| former == workload));
        self
    }

    fn listing_of(&self, key: &UpstreamKey) -> EndpointListing {
        let UpstreamKey::Remote(cluster, address, selection) = key else {
            return if self.local.contains_key(&key.address()) {
                EndpointListing::Listed
            } else {
                EndpointListing::Departed
            };
        };
        let Some((backend, sidecars)) = self.remote.get(cluster) else { return EndpointListing::Departed };

        // A gateway's address also changes while a relay carries its sessions.
        let has_gateway = backend.cluster.gateways.values().any(|gateway| gateway.east_west == *address);
        // A cluster lists only its ready sidecars, and none before its first report.
        let lists_all = !sidecars.is_empty() && backend.capacity.ready >= backend.capacity.total;
        match selection {
            Selection::Sidecar { id, .. } if lists_all && !sidecars.contains(id) => EndpointListing::Departed,
            Selection::Sidecar { id, .. } if has_gateway && sidecars.contains(id) => EndpointListing::Listed,
            Selection::Any { variant: None, .. } | Selection::Plain { variant: None, .. } if has_gateway => {
                EndpointListing::Listed
            }
            _ => EndpointListing::Unknown,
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
