//! Pooled sessions to other data planes: mutual TLS, HTTP/2 inside.
//!
//! Sessions are pooled per destination *and* service: the SNI names the service, and the peer has proved that it may
//! serve it. A call on an open session needs no handshake. Pings detect an unresponsive peer, and requests avoid it
//! until it answers again.

mod acquire;
mod export_ban;
mod lease;
mod liveness;
mod open;
mod refusals;
mod slots;
mod spread;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use isthmus_decision::balancer::{ProbeAnswer, REMOTE_SIDECARS_MAX};
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_identity::tls::LiveIdentity;
use isthmus_model::access::reauthorization::{RoutedDestination, crossed_border};
use isthmus_model::name::ServiceName;
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Site, View};
pub use lease::{Lease, SessionSendError};
pub(crate) use liveness::SessionLiveness;
use open::{SESSION_IDLE_TIMEOUT, Session};
use parking_lot::Mutex;
use refusals::RefusedSessions;
use slots::SessionSlots;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::dial::{self, Dial, DialError, FirstMessage};
use super::stall::{PathTimes, PeerStall, StallSignal};
use crate::agent::AgentHandle;
use crate::metrics::Metrics;
use crate::upstream::private::PrivateUpstream;

/// The usual maximum of sessions to one destination for one service: two, so that one can be busy or closing.
/// An attempt is resent as often, so that its last try gets a new one if all are closing.
pub const SESSIONS_USUAL: usize = isthmus_decision::retry::RESENDS_MAX;
/// The number of streams on a session at which the second one is opened.
pub const STREAMS_BUSY: usize = 64;
/// The maximum number of sessions to one destination for one service. Many are needed when long streams to another
/// cluster get a session each, or when long-lived TCP tunnels nearly fill all sessions.
pub const SESSIONS_MAX: usize = 32;
/// The maximum number of destinations with sessions; a service's sidecars behind one gateway count as one. Each session
/// costs a socket and some 50 kB.
pub const DESTINATIONS_MAX: usize = 4_096;
/// The maximum number of a service's remote sidecars with sessions, unless requests have to go to particular ones.
const REMOTE_SESSIONS_USUAL: usize = REMOTE_SIDECARS_MAX;
/// How often a waiting request checks whether the session's peer has answered.
const ANSWER_POLL_INTERVAL: Duration = Duration::from_millis(20);

type SessionPoolKey = (UpstreamKey, ServiceName);

/// The state of a dial.
#[derive(Clone)]
enum DialState {
    Running(Option<PeerStall>),
    Ended(Result<Arc<Session>, DialError>),
}

/// The answer that shows that a destination is alive.
#[derive(Clone, Copy)]
pub(crate) enum RequiredAnswer {
    /// One on the destination's own session, after its handshake.
    FromSession { since: Instant },
    /// One on any session to the destination's address, or a handshake there.
    FromAddress { since: Instant },
}

/// A data plane, and the service that it is called for.
#[derive(Clone, Copy)]
pub(crate) struct SessionTarget<'a> {
    pub(crate) destination: &'a Upstream,
    pub(crate) key: &'a UpstreamKey,
    pub(crate) service: &'a ServiceName,
    pub(crate) site: &'a Arc<Site>,
}

impl SessionTarget<'_> {
    fn slot_key(&self) -> SessionPoolKey {
        (self.key.clone(), self.service.clone())
    }
}

/// The sessions of one process. Clones share them.
#[derive(Clone)]
pub struct SessionPool(Arc<PoolState>);

struct PoolState {
    view: watch::Receiver<Arc<View>>,
    /// The agent, in a sidecar.
    agent: Option<AgentHandle>,
    identity: LiveIdentity,
    metrics: Arc<Metrics>,
    slots: Mutex<SessionSlots>,
    refused_sessions: Mutex<RefusedSessions>,
    needs_fallback: Arc<AtomicBool>,
}

/// A session that is in no pool, because it carries the requests of one client's connection only.
pub(crate) struct PrivateSession {
    key: SessionPoolKey,
    session: Arc<Session>,
}

/// Whether a request can go to a sidecar of another cluster at once.
pub(crate) enum SessionReadiness {
    /// The sidecar has a session, or no other remote destination of the service has one either.
    Ready,
    /// Only these other destinations have sessions. If requests are frequent enough to keep a further session in use,
    /// one is being opened.
    Others(Vec<UpstreamKey>, Option<PendingSession>),
}

/// A session that is being opened while no request waits for it.
pub(crate) struct PendingSession(watch::Receiver<DialState>);

impl PendingSession {
    /// Waits for the dial to end, and returns its error, if any.
    pub(crate) async fn wait_for_error(mut self) -> Option<DialError> {
        let ended = self.0.wait_for(|dialing| matches!(dialing, DialState::Ended(_))).await.ok()?.clone();
        if let DialState::Ended(Err(error)) = ended { Some(error) } else { None }
    }
}

impl SessionPool {
    /// An empty pool for the destinations in `view`.
    #[must_use]
    pub fn new(view: watch::Receiver<Arc<View>>, identity: LiveIdentity, metrics: Arc<Metrics>) -> Self {
        Self::with_agent(view, identity, metrics, None)
    }

    /// An empty pool for the destinations that `agent` learns from its gateway.
    pub(crate) fn of_sidecar(agent: &AgentHandle, metrics: Arc<Metrics>) -> Self {
        Self::with_agent(agent.view.clone(), agent.identity.clone(), metrics, Some(agent.clone()))
    }

    fn with_agent(
        view: watch::Receiver<Arc<View>>,
        identity: LiveIdentity,
        metrics: Arc<Metrics>,
        agent: Option<AgentHandle>,
    ) -> Self {
        Self(Arc::new(PoolState {
            view,
            agent,
            identity,
            metrics,
            slots: Mutex::default(),
            refused_sessions: Mutex::default(),
            needs_fallback: Arc::default(),
        }))
    }

    /// Reserves a stream on a session to `callee`, which has a sidecar or is remote. Dials if necessary, and reports a
    /// stalled dial through `stall_signal`.
    ///
    /// # Errors
    /// When there is no session and none can be opened. Nothing was sent.
    pub(crate) async fn lease_stream(
        &self,
        callee: SessionTarget<'_>,
        stall_signal: &StallSignal,
    ) -> Result<Lease, DialError> {
        self.lease(callee, true, stall_signal).await
    }

    /// Waits for a session to `callee`, and for the `required` answer. Returns false if no session can be opened, or
    /// the peer refuses it.
    pub(crate) async fn is_alive(
        &self,
        callee: SessionTarget<'_>,
        required: RequiredAnswer,
        stall_signal: &StallSignal,
    ) -> bool {
        self.probe(callee, required, stall_signal).await == ProbeAnswer::Alive
    }

    /// Whether this data plane's own certificate is valid, without which no peer answers it.
    pub(crate) fn has_valid_certificate(&self) -> bool {
        self.0.identity.is_valid()
    }

    /// Like [`is_alive`](Self::is_alive), with the reason for a failure.
    pub(crate) async fn probe(
        &self,
        callee: SessionTarget<'_>,
        required: RequiredAnswer,
        stall_signal: &StallSignal,
    ) -> ProbeAnswer {
        loop {
            let lease = match self.lease(callee, false, stall_signal).await {
                Ok(lease) => lease,
                Err(DialError::Restarting(_)) => return ProbeAnswer::Restarting,
                Err(_) => return ProbeAnswer::Failed,
            };
            let has_answered = match required {
                RequiredAnswer::FromSession { since } => lease.has_answered_since(since),
                RequiredAnswer::FromAddress { since } => self.has_answered_since(callee.key, since),
            };
            if has_answered && !lease.liveness().is_unconfirmed() {
                return ProbeAnswer::Alive;
            }

            lease.liveness().request_ping();
            let first_message = lease.into_first_message();
            sleep(ANSWER_POLL_INTERVAL).await;
            // Otherwise each poll would dial a further session.
            if *first_message.borrow() == FirstMessage::Refusal {
                return ProbeAnswer::Refused;
            }
        }
    }

    /// Starts a second dial to `callee` if one is running.
    pub(crate) fn redial(&self, callee: SessionTarget<'_>) {
        let mut slots = self.0.slots.lock();
        if slots.get_mut(&callee.slot_key()).is_some_and(|slot| slot.dials.len() == 1) {
            // The slot exists, so the pool cannot be full.
            let _ = self.start_dial(callee, &mut slots);
        }
    }

    /// Reserves a stream on a session for one client's connection only. The session ends when `private` is dropped.
    ///
    /// # Errors
    /// When a session is needed and cannot be opened. Nothing was sent.
    pub(crate) async fn lease_private(
        &self,
        private: &PrivateUpstream,
        callee: SessionTarget<'_>,
        stall_signal: &StallSignal,
    ) -> Result<Lease, DialError> {
        let key = callee.slot_key();
        let last = private.lock_session().take();
        // Keep the session even if it is unresponsive, because the client's authentication is bound to it.
        let open = last.filter(|last| last.key == key && self.is_usable(&last.session, callee));
        let session = match open {
            Some(open) => open.session,
            None => {
                let dial = self.0.new_dial(callee, &mut self.0.slots.lock());
                let mut step = stall_signal.begin_step(false);
                self.0.open_session(dial, &key, |stall| step.report_stall(stall)).await?
            }
        };
        *private.lock_session() = Some(PrivateSession { key, session: session.clone() });
        Ok(Lease::new(session))
    }

    /// Whether any session on the path to `destination` has received an answer since `since`.
    pub(crate) fn has_answered_since(&self, destination: &UpstreamKey, since: Instant) -> bool {
        self.0.slots.lock().known_path(destination).is_some_and(|path| path.has_answered_since(since))
    }

    /// Waits until the address of `destination` has answered or accepted a connection after `since`.
    pub(crate) async fn wait_for_path(&self, destination: &UpstreamKey, since: Instant) {
        while self.0.slots.lock().known_path(destination).is_some_and(|path| !path.was_reachable_since(since)) {
            sleep(ANSWER_POLL_INTERVAL).await;
        }
    }

    /// Returns the median RTT to `destination`. It is known only while sessions use that network path.
    pub(crate) fn round_trip(&self, destination: &UpstreamKey) -> Option<Duration> {
        self.0.slots.lock().known_path(destination)?.round_trip().median()
    }

    /// Returns the measurements of the path to `destination`, while a session or a dial uses it.
    pub(super) fn path_times(&self, destination: &UpstreamKey) -> Option<PathTimes> {
        Some(self.0.slots.lock().known_path(destination)?.times())
    }

    /// Whether a request for `service` can go to `destination`, a sidecar of another cluster, without waiting for a
    /// session.
    pub(crate) fn session_readiness(
        &self,
        destination: &Upstream,
        key: &UpstreamKey,
        service: &ServiceName,
    ) -> SessionReadiness {
        let site = self.0.view.borrow().site.clone();
        let renewals = self.0.identity.renewals();
        let callee = SessionTarget { destination, key, service, site: &site };
        let mut slots = self.0.slots.lock();
        let (is_open, is_dialing) = slots.get_mut(&callee.slot_key()).map_or((false, false), |slot| {
            let answers = |session: &Arc<Session>| !session.liveness.is_stalled() && self.is_usable(session, callee);
            (slot.sessions.iter().any(answers), !slot.dials.is_empty())
        });
        if is_open {
            return SessionReadiness::Ready;
        }
        let (others, unused_for) = slots.open_elsewhere(service, renewals);
        if others.is_empty() {
            return SessionReadiness::Ready;
        }
        let count = others.len() + 1;
        // Only at this request rate does each session get a request before its idle timeout.
        let is_worth_it = u32::try_from(count).is_ok_and(|count| unused_for * count * 2 <= SESSION_IDLE_TIMEOUT);
        let opens = !is_dialing && is_worth_it && count <= REMOTE_SESSIONS_USUAL;
        SessionReadiness::Others(
            others,
            opens.then(|| self.start_dial(callee, &mut slots).ok().map(PendingSession)).flatten(),
        )
    }

    /// Whether a session may carry another request. Its peer may have lost the authorization to serve since it was
    /// opened.
    fn is_usable(&self, session: &Session, callee: SessionTarget<'_>) -> bool {
        session.is_open()
            && session.has_current_certificate(self.0.identity.renewals())
            && dial::may_answer(callee.destination, callee.site, session.peer())
    }
}

impl PoolState {
    fn new_dial(&self, callee: SessionTarget<'_>, slots: &mut SessionSlots) -> Dial {
        let SessionTarget { destination, key, service, site } = callee;
        let path = slots.get_or_create_path(key);
        let last_long_stream = slots.last_long_stream(service);
        let relayed_handshake = slots.slowest_relayed_handshake(destination, key);
        path.record_use();
        if key.cluster().is_some() {
            self.metrics.pairs.dialed_remote.notify_one();
        }
        let key = key.clone();
        let needs_fallback = self.needs_fallback.clone();
        let destination = destination.clone();
        let service = service.clone();
        let site = site.clone();
        Dial {
            destination,
            key,
            service,
            site,
            path,
            relayed_handshake,
            last_long_stream,
            needs_fallback,
            progress: Default::default(),
        }
    }

    /// Whether requests should avoid a session because its gateway, its `fallback` gateway or its sidecar is gone.
    fn is_gateway_down(&self, (destination, service): &SessionPoolKey, fallback: Option<SocketAddr>) -> bool {
        let UpstreamKey::Remote(cluster, east_west, selection) = destination else { return false };
        let view = self.view.borrow().clone();
        // A refusing gateway is not gone. Keep a session that it has accepted, or each call would pay for a new one.
        if view.clusters.get(cluster).is_some_and(|cluster| cluster.is_refusing_at(*east_west)) {
            return false;
        }

        let gateways =
            || view.clusters.get(cluster).into_iter().flat_map(|cluster| cluster.live_gateways_at(*east_west));
        view.is_gateway_down(cluster, *east_west)
            || fallback.is_some_and(|used| !gateways().any(|gateway| gateway.fallbacks.contains(&used)))
            || matches!(selection, Selection::Sidecar { id, .. } if view.is_sidecar_gone(*id, cluster, service))
    }

    /// Whether data residency excludes the cluster of a session.
    fn is_excluded(&self, (destination, service): &SessionPoolKey) -> bool {
        let Some(cluster) = destination.cluster() else { return false };
        let view = self.view.borrow().clone();
        // A confinement names only exporters, and a cluster that drains is none.
        view.exclusion_of(service, cluster).is_some()
            || crossed_border(&view, std::slice::from_ref(service), RoutedDestination::Cluster(cluster)).is_some()
    }

    /// Removes a session from the pool, so that it gets no new requests. It ends after its current ones.
    fn remove_session(&self, key: &SessionPoolKey, session: &Arc<Session>) {
        let mut slots = self.slots.lock();
        if let Some(slot) = slots.get_mut(key) {
            slot.sessions.retain(|other| !Arc::ptr_eq(other, session));
            slots.remove_if_empty(key);
        }
    }
}
