//! The session pool's table: the sessions to each destination, by service.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use isthmus_decision::plan::{PathKey, Upstream, UpstreamKey};
use isthmus_model::name::ServiceName;
use tokio::sync::watch;

use super::{DESTINATIONS_MAX, DialState, SESSIONS_MAX, SESSIONS_USUAL, STREAMS_BUSY, Session, SessionPoolKey};
use crate::http::h2::flow::LastLongStream;
use crate::upstream::stall::PathLiveness;

/// The sessions to one destination for one service.
#[derive(Default)]
pub(super) struct SessionSlot {
    pub(super) sessions: Vec<Arc<Session>>,
    /// The dials in progress. Requests share the first dial, unless each request needs a dedicated session.
    pub(super) dials: Vec<watch::Receiver<DialState>>,
    /// When the service last had a bulk transfer. Set only for a destination in another cluster.
    last_long_stream: Option<Arc<LastLongStream>>,
}

/// The session chosen for a new request, and whether to dial another.
pub(super) struct SessionChoice {
    /// The least loaded session whose peer answers.
    pub(super) session: Option<Arc<Session>>,
    /// Whether a further session is needed.
    pub(super) needs_dial: bool,
    /// Whether the request should wait for a new session of its own.
    pub(super) is_dedicated: bool,
}

impl SessionSlot {
    /// Chooses a session for a request. If `may_spread` and the service has recently had long streams, each stream gets
    /// its own TCP connection: on a shared connection they would have one congestion window, and each lost packet would
    /// block them all.
    pub(super) fn choose_session(&self, may_spread: bool) -> SessionChoice {
        let answering = || self.sessions.iter().filter(|session| !session.liveness.is_stalled());
        let session = answering().min_by_key(|session| (session.is_congested(), session.stream_count())).cloned();
        let streams = session.as_ref().map(|session| (session.stream_count(), session.streams_max()));
        let is_dedicated = may_spread
            && !matches!(streams, Some((0, _)))
            && !self.is_full()
            && self.last_long_stream.as_ref().is_some_and(|last| last.is_recent());
        let needs_dial = match streams {
            None => true,
            Some((streams, _)) if answering().count() < SESSIONS_USUAL => streams >= STREAMS_BUSY,
            // Three quarters of the limit.
            Some((streams, most)) => streams >= most - most / 4 && answering().count() < SESSIONS_MAX,
        };
        SessionChoice { session, needs_dial, is_dedicated }
    }

    /// Whether no further session may be dialed for a single stream.
    pub(super) fn is_full(&self) -> bool {
        self.sessions.len() + self.dials.len() >= SESSIONS_MAX
    }

    /// The number of running transfers that may still get a session. [`SESSIONS_USUAL`] are left to new requests.
    pub(super) fn spare_sessions(&self) -> usize {
        let used = self.sessions.iter().filter(|session| session.stream_count() > 0).count();
        (SESSIONS_MAX - SESSIONS_USUAL).saturating_sub(used + self.dials.len())
    }

    /// Removes a finished dial, and adds its session. At the session limit, unresponsive sessions are evicted.
    pub(super) fn end_dial(&mut self, dial: &watch::Receiver<DialState>, opened: Option<&Arc<Session>>) {
        self.dials.retain(|other| !other.same_channel(dial));
        if let Some(session) = opened {
            if self.sessions.len() >= SESSIONS_MAX {
                self.sessions.retain(|session| !session.liveness.is_stalled());
            }
            self.sessions.push(session.clone());
        }
    }

    fn is_busy(&self) -> bool {
        !self.dials.is_empty() || self.sessions.iter().any(|session| session.is_open() && session.stream_count() > 0)
    }

    fn is_empty(&self) -> bool {
        self.dials.is_empty() && self.sessions.is_empty()
    }

    /// Returns the shortest idle time of the usable sessions, or `None` if there are none.
    fn unused_for(&self, renewals: u64) -> Option<Duration> {
        let answering = self.sessions.iter().filter(|session| session.is_open() && !session.liveness.is_stalled());
        let usable = answering.filter(|session| session.has_current_certificate(renewals));
        usable.map(|session| session.idle_for()).min()
    }
}

/// All slots.
#[derive(Default)]
pub(super) struct SessionSlots {
    services: HashMap<ServiceName, HashMap<UpstreamKey, SessionSlot>>,
    /// The number of destinations, as counted against [`DESTINATIONS_MAX`].
    destination_count: usize,
    /// The paths that sessions or dials use.
    paths: HashMap<PathKey, Weak<PathLiveness>>,
    /// When each service last had a long stream. An entry outlives the service's sessions while that time is recent.
    long_streams: HashMap<ServiceName, Arc<LastLongStream>>,
}

impl SessionSlots {
    /// The slot, if there is one.
    pub(super) fn get_mut(&mut self, (destination, service): &SessionPoolKey) -> Option<&mut SessionSlot> {
        self.services.get_mut(service)?.get_mut(destination)
    }

    /// Returns the slot, creating it if needed. `None` if too many destinations have sessions in use.
    pub(super) fn get_or_insert(&mut self, (destination, service): &SessionPoolKey) -> Option<&mut SessionSlot> {
        let is_known = self.services.get(service).is_some_and(|slots| slots.contains_key(destination));
        if !is_known && self.adds_place(destination, service) {
            if self.destination_count >= DESTINATIONS_MAX {
                self.forget_idle();
            }
            if self.destination_count >= DESTINATIONS_MAX {
                return None;
            }
            self.destination_count += 1;
        }
        let last_long_stream =
            (!is_known && matches!(destination, UpstreamKey::Remote(..))).then(|| self.last_long_stream(service));
        let slots = self.services.entry(service.clone()).or_default();
        Some(
            slots
                .entry(destination.clone())
                .or_insert_with(|| SessionSlot { last_long_stream, ..SessionSlot::default() }),
        )
    }

    /// The path to `destination`, if it is in use.
    pub(super) fn known_path(&self, destination: &UpstreamKey) -> Option<Arc<PathLiveness>> {
        self.paths.get(&destination.path())?.upgrade()
    }

    /// Returns the longest recent handshake time among the relays to the destination's cluster.
    pub(super) fn slowest_relayed_handshake(&self, destination: &Upstream, key: &UpstreamKey) -> Option<Duration> {
        let (Upstream::Remote { backend, .. }, UpstreamKey::Remote(cluster, _, selection)) = (destination, key) else {
            return None;
        };
        let relays = backend.cluster.gateways.values().filter(|gateway| gateway.is_indirect);
        let keys = relays.map(|relay| UpstreamKey::Remote(cluster.clone(), relay.east_west, selection.clone()));
        keys.filter_map(|key| self.known_path(&key)?.handshake_duration()).max()
    }

    pub(super) fn get_or_create_path(&mut self, destination: &UpstreamKey) -> Arc<PathLiveness> {
        self.known_path(destination).unwrap_or_else(|| {
            // Prune unused paths only when the table would grow, so that the amortized cost is constant.
            if self.paths.len() == self.paths.capacity() {
                self.paths.retain(|_, path| path.strong_count() > 0);
            }
            let path = Arc::new(PathLiveness::new(matches!(destination, UpstreamKey::Remote(..))));
            self.paths.insert(destination.path(), Arc::downgrade(&path));
            path
        })
    }

    pub(super) fn last_long_stream(&mut self, service: &ServiceName) -> Arc<LastLongStream> {
        if self.long_streams.len() == self.long_streams.capacity() {
            self.long_streams.retain(|_, last| Arc::strong_count(last) > 1 || last.is_recent());
        }
        self.long_streams.entry(service.clone()).or_default().clone()
    }

    /// Removes the slot if it has neither sessions nor a dial.
    pub(super) fn remove_if_empty(&mut self, (destination, service): &SessionPoolKey) {
        let Some(slots) = self.services.get_mut(service) else { return };
        if !slots.get(destination).is_some_and(SessionSlot::is_empty) {
            return;
        }
        slots.remove(destination);
        if slots.is_empty() {
            self.services.remove(service);
        }
        self.destination_count -= usize::from(self.adds_place(destination, service));
    }

    /// Returns the remote destinations with a usable session for `service`, and the time since any was last used.
    pub(super) fn open_elsewhere(&self, service: &ServiceName, renewals: u64) -> (Vec<UpstreamKey>, Duration) {
        let slots = self.services.get(service).into_iter().flatten();
        let remote = slots.filter(|(destination, _)| matches!(destination, UpstreamKey::Remote(..)));
        let open = remote.filter_map(|(destination, slot)| Some((destination.clone(), slot.unused_for(renewals)?)));
        let (open, unused): (Vec<_>, Vec<_>) = open.unzip();
        (open, unused.into_iter().min().unwrap_or_default())
    }

    /// Whether a new destination counts against the limit: a service's sidecars behind one gateway count as one.
    fn adds_place(&self, destination: &UpstreamKey, service: &ServiceName) -> bool {
        let UpstreamKey::Remote(cluster, address, _) = destination else { return true };
        let is_there =
            |other: &UpstreamKey| matches!(other, UpstreamKey::Remote(of, at, _) if of == cluster && at == address);
        !self.services.get(service).is_some_and(|slots| slots.keys().any(is_there))
    }

    fn forget_idle(&mut self) {
        let idle: Vec<SessionPoolKey> = self
            .services
            .iter()
            .flat_map(|(service, slots)| slots.iter().map(move |(destination, slot)| (destination, service, slot)))
            .filter(|(.., slot)| !slot.is_busy())
            .map(|(destination, service, _)| (destination.clone(), service.clone()))
            .collect();
        for key in idle {
            if let Some(slot) = self.get_mut(&key) {
                slot.sessions.clear();
            }
            self.remove_if_empty(&key);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use isthmus_model::service::selection::{Selection, SidecarId};

    use super::*;

    fn busy() -> SessionSlot {
        SessionSlot { dials: vec![watch::channel(DialState::Running(None)).1], ..SessionSlot::default() }
    }

    #[test]
    fn sidecars_behind_a_gateway_count_as_one_destination() {
        let gateway = SocketAddr::from(([10, 0, 0, 1], 15443));
        let key = |service: usize, id: u64| {
            let selection = Selection::Sidecar { id: SidecarId(id), variant: None };
            let destination = UpstreamKey::Remote("us-west".parse().expect("valid"), gateway, selection);
            (destination, format!("shop/s{service}").parse().expect("valid"))
        };
        let mut slots = SessionSlots::default();
        for service in 0..DESTINATIONS_MAX {
            for id in 0..3 {
                *slots.get_or_insert(&key(service, id)).expect("there is room") = busy();
            }
        }
        assert!(slots.get_or_insert(&key(DESTINATIONS_MAX, 0)).is_none(), "all are busy");
        assert!(slots.get_or_insert(&key(0, 3)).is_some(), "a further sidecar of a known service");
        for id in 0..4 {
            *slots.get_mut(&key(7, id)).unwrap_or(&mut SessionSlot::default()) = SessionSlot::default();
            slots.remove_if_empty(&key(7, id));
        }
        assert!(slots.get_or_insert(&key(DESTINATIONS_MAX, 0)).is_some(), "there is room again");
        assert!(slots.get_or_insert(&key(DESTINATIONS_MAX + 1, 0)).is_some(), "an idle one makes room");
    }
}
