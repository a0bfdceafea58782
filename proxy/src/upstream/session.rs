//! Pooled sessions to other data planes: mutual TLS, HTTP/2 inside.
//!
//! Sessions are pooled per destination *and* service: the SNI names the service, and the peer has proved that it may answer for it. A call
//! on an open session needs no handshake. Pings detect a silent peer within a second, and requests avoid it from then on.

mod lease;
mod slots;

use std::collections::VecDeque;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};
use std::time::{Duration, Instant};

use isthmus_identity::Peer;
use isthmus_identity::tls::LiveIdentity;
use isthmus_model::decision::plan::{Upstream, UpstreamKey};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Site, View};
pub use lease::{Lease, SendError};
use slots::Slots;
use tokio::sync::watch;
use tokio::time::sleep;

use super::dial::{self, Dial, DialError, Liveness, Word};
use super::streams::Streams;
use crate::http::h2::client::{Connection, Sender};
use crate::http::server::STREAMS_MAX;
use crate::metrics::{Metrics, Reason};
use crate::observe::peer::SessionPair;
use crate::on_wake::OnWake;
use crate::upstream::balance::REMOTE_SIDECARS_MAX;
use crate::upstream::private::PrivateUpstream;

/// The usual maximum of sessions to one destination for one service: two, so that one can be busy or closing.
pub const SESSIONS_USUAL: usize = 2;
/// The number of streams on a session at which the second one is opened.
pub const STREAMS_BUSY: usize = 64;
/// The maximum of sessions to one destination for one service, used when all are nearly full of long-lived TCP tunnels.
pub const SESSIONS_MAX: usize = 32;
/// The stream limit assumed until the peer's settings arrive: that of earlier versions.
const STREAMS_ASSUMED: usize = 256;
/// The maximum number of destinations with sessions; a service's sidecars behind one gateway count as one. Each session
/// costs a socket and some 50 kB.
pub const DESTINATIONS_MAX: usize = 4_096;
/// The maximum number of a service's remote sidecars with sessions, unless requests have to go to particular ones.
const REMOTE_SESSIONS_USUAL: usize = REMOTE_SIDECARS_MAX;
/// The maximum number of refusals remembered by `note_refusal`. Each lasts until the next dial, which mostly follows at
/// once.
const REFUSALS_MAX: usize = 256;

type Key = (UpstreamKey, ServiceName);
type Dialed = Result<Arc<Session>, DialError>;

/// The sessions of one process. Clones share them.
#[derive(Clone)]
pub struct Pool(Arc<PoolState>);

struct PoolState {
    view: watch::Receiver<Arc<View>>,
    identity: LiveIdentity,
    metrics: Arc<Metrics>,
    slots: Mutex<Slots>,
    /// Sidecars of other clusters that have refused a session.
    refusals: Mutex<VecDeque<Key>>,
}

/// A session that is in no pool, because it carries the requests of one client's connection only.
pub(crate) struct PrivateSession {
    key: Key,
    session: Arc<Session>,
}

/// Whether a request can go to a sidecar of another cluster at once.
pub(crate) enum Readiness {
    /// The sidecar has a session, or no other remote destination of the service has one either.
    Ready,
    /// Only these other destinations have sessions. If requests are frequent enough to keep a further session in use,
    /// one is being opened.
    Others(Vec<UpstreamKey>, Option<Opening>),
}

/// A session that is being opened while no request waits for it.
pub(crate) struct Opening(watch::Receiver<Option<Dialed>>);

impl Opening {
    /// Waits for the dial to end, and returns its error, if any.
    pub(crate) async fn wait_for_error(mut self) -> Option<DialError> {
        let dialed = self.0.wait_for(Option::is_some).await.ok()?.clone();
        dialed?.err()
    }
}

impl Pool {
    /// An empty pool for the destinations in `view`.
    #[must_use]
    pub fn new(view: watch::Receiver<Arc<View>>, identity: LiveIdentity, metrics: Arc<Metrics>) -> Self {
        Self(Arc::new(PoolState { view, identity, metrics, slots: Mutex::default(), refusals: Mutex::default() }))
    }

    /// Reserves a stream on a session to `destination`, which has a sidecar or is remote. Dials if necessary.
    ///
    /// # Errors
    /// When there is no session and none can be opened. Nothing was sent.
    pub async fn lease_stream(
        &self,
        destination: &Upstream,
        key: &UpstreamKey,
        service: &ServiceName,
        site: &Arc<Site>,
    ) -> Result<Lease, DialError> {
        loop {
            let mut dialing = match self.pooled_or_dialing(destination, key, service, site)? {
                Pooled::Place(lease) => return Ok(lease),
                Pooled::Dialing(dialing) => dialing,
            };
            let dialed = dialing.wait_for(Option::is_some).await.map_err(|_| DialError::Abandoned)?.clone();
            // More requests may have waited than the new session allows streams.
            if let Some(lease) = Lease::within_limit(dialed.unwrap_or(Err(DialError::Abandoned))?) {
                return Ok(lease);
            }
        }
    }

    /// Reserves a stream on a session for one client's connection only. The session ends when `private` is dropped.
    ///
    /// # Errors
    /// When a session is needed and cannot be opened. Nothing was sent.
    pub(crate) async fn lease_private(
        &self,
        private: &PrivateUpstream,
        destination: &Upstream,
        key: &UpstreamKey,
        service: &ServiceName,
        site: &Arc<Site>,
    ) -> Result<Lease, DialError> {
        let key = (key.clone(), service.clone());
        let last = private.lock_session().take();
        let open = last.filter(|last| last.key == key && self.is_usable(&last.session, destination, site));
        let session = match open {
            Some(open) => open.session,
            None => {
                let dial = self.0.dial(destination, &key, site);
                let opened = dial.run(&self.0.identity, self.0.view.clone(), &self.0.metrics).await?;
                opened.into_session(&self.0, key.clone())
            }
        };
        *private.lock_session() = Some(PrivateSession { key, session: session.clone() });
        Ok(Lease::new(session))
    }

    /// Whether a request that failed on `lease` may be resent on another session to the same destination.
    pub(crate) fn may_try_another(
        &self,
        lease: &Lease,
        error: &SendError,
        destination: &UpstreamKey,
        service: &ServiceName,
    ) -> bool {
        match error {
            SendError::NotSent(_) => true,
            SendError::Refused => {
                lease.retire();
                self.0.note_refusal(&(destination.clone(), service.clone()))
            }
            SendError::Broken(_) => false,
        }
    }

    /// Whether the address of an unresponsive destination still responds on other sessions for `service`.
    pub(crate) fn answers_others(&self, destination: &UpstreamKey, service: &ServiceName) -> bool {
        self.0.lock_slots().has_answering_beside(destination, service)
    }

    /// Whether a request for `service` can go to `destination`, a sidecar of another cluster, without waiting for a session.
    pub(crate) fn readiness(&self, destination: &Upstream, key: &UpstreamKey, service: &ServiceName) -> Readiness {
        let (site, renewals) = (self.0.view.borrow().site.clone(), self.0.identity.renewals());
        let key = (key.clone(), service.clone());
        let mut slots = self.0.lock_slots();
        let slot = slots.get_mut(&key);
        let (is_open, is_dialing) = slot.map_or((false, false), |slot| {
            let is_open = slot.sessions.iter().any(|session| self.is_usable(session, destination, &site));
            (is_open, slot.dialing.is_some())
        });
        if is_open {
            return Readiness::Ready;
        }
        let (others, unused_for) = slots.open_elsewhere(service, renewals);
        if others.is_empty() {
            return Readiness::Ready;
        }
        let count = others.len() + 1;
        // Only at this request rate does each session get a request before its idle timeout.
        let is_worth_it = u32::try_from(count).is_ok_and(|count| unused_for * count * 2 <= SESSION_IDLE);
        let opening = (!is_dialing && is_worth_it && count <= REMOTE_SESSIONS_USUAL)
            .then(|| {
                let dial = self.0.dial(destination, &key, &site);
                slots
                    .get_or_insert(&key)
                    .map(|slot| Opening(slot.dialing.insert(self.start(key.clone(), dial)).clone()))
            })
            .flatten();
        Readiness::Others(others, opening)
    }

    /// Whether a session may carry another request. Its peer may have lost the authorization to serve since it was
    /// opened.
    fn is_usable(&self, session: &Session, destination: &Upstream, site: &Site) -> bool {
        session.is_open()
            && session.has_current_certificate(self.0.identity.renewals())
            && dial::may_answer(destination, site, session.peer())
    }

    fn pooled_or_dialing(
        &self,
        destination: &Upstream,
        key: &UpstreamKey,
        service: &ServiceName,
        site: &Arc<Site>,
    ) -> Result<Pooled, DialError> {
        let key = (key.clone(), service.clone());
        let mut slots = self.0.lock_slots();
        let slot = slots.get_or_insert(&key).ok_or(DialError::PoolFull)?;
        slot.sessions.retain(|session| self.is_usable(session, destination, site));
        let least = slot.sessions.iter().min_by_key(|session| session.streams()).cloned();
        let streams = least.as_ref().map(|session| (session.streams(), session.streams_max()));
        let dialing = match &slot.dialing {
            Some(dialing) => Some(dialing.clone()),
            None if wants_another(slot.sessions.len(), streams) => {
                let dial = self.0.dial(destination, &key, site);
                Some(slot.dialing.insert(self.start(key, dial)).clone())
            }
            None => None,
        };
        match (least, dialing) {
            // On a full session, a request would wait for another to end, which may be never.
            (Some(session), Some(dialing)) => {
                Ok(Lease::within_limit(session).map_or(Pooled::Dialing(dialing), Pooled::Place))
            }
            (Some(session), None) => Ok(Pooled::Place(Lease::new(session))),
            (None, Some(dialing)) => Ok(Pooled::Dialing(dialing)),
            (None, None) => Err(DialError::Abandoned),
        }
    }

    /// Dials in its own task: a client that disconnects must not end the dial for the others.
    fn start(&self, key: Key, dial: Dial) -> watch::Receiver<Option<Dialed>> {
        let (done, dialing) = watch::channel(None);
        let shared = self.0.clone();
        tokio::spawn(async move {
            let dialed = dial.run(&shared.identity, shared.view.clone(), &shared.metrics).await;
            let dialed = dialed.map(|opened| opened.into_session(&shared, key.clone()));
            let mut slots = shared.lock_slots();
            let dialed = match dialed {
                // Other sidecars behind the gateway respond, so the gateway is not at fault.
                Err(DialError::Silent(address)) if slots.has_answering_beside(&key.0, &key.1) => {
                    Err(DialError::SilentInstance(address))
                }
                dialed => dialed,
            };
            if let Some(slot) = slots.get_mut(&key) {
                slot.dialing = None;
                slot.sessions.extend(dialed.iter().cloned());
                slots.remove_if_empty(&key);
            }
            drop(slots);
            // Without receivers, the session simply stays in the pool.
            let _ = done.send(Some(dialed));
        });
        dialing
    }
}

/// Whether to open another session, given their number, and the streams on the least busy one with its peer's limit.
fn wants_another(sessions: usize, streams: Option<(usize, usize)>) -> bool {
    match streams {
        None => true,
        Some((streams, _)) if sessions < SESSIONS_USUAL => streams >= STREAMS_BUSY,
        // Three quarters of the limit.
        Some((streams, most)) => streams >= most - most / 4 && sessions < SESSIONS_MAX,
    }
}

enum Pooled {
    Place(Lease),
    Dialing(watch::Receiver<Option<Dialed>>),
}

impl PoolState {
    fn lock_slots(&self) -> MutexGuard<'_, Slots> {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records a refused session, and returns whether the next dial will differ. Sidecars of version 0.1.0 refuse an
    /// SNI that selects one instance, so the next dial names only the service, and the gateway chooses. That would lose
    /// a variant, but these sidecars never had one.
    fn note_refusal(&self, key: &Key) -> bool {
        let is_named = matches!(key.0, UpstreamKey::Remote(_, _, Selection::Sidecar { variant: None, .. }));
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        if is_named && !refusals.contains(key) {
            refusals.truncate(REFUSALS_MAX - 1);
            refusals.push_front(key.clone());
        }
        is_named
    }

    fn dial(&self, destination: &Upstream, key: &Key, site: &Arc<Site>) -> Dial {
        let mut refusals = self.refusals.lock().unwrap_or_else(PoisonError::into_inner);
        let refused = refusals.iter().position(|refused| refused == key).and_then(|at| refusals.remove(at));
        let unnamed = refused.and_then(|(sidecar, _)| sidecar.gateway_key());
        Dial::new(destination.clone(), unnamed.as_ref().unwrap_or(&key.0), &key.1, site.clone())
    }

    /// Whether requests should avoid this destination: its gateway, or the sidecar, is gone.
    fn is_gateway_down(&self, (destination, service): &Key) -> bool {
        let UpstreamKey::Remote(cluster, east_west, selection) = destination else { return false };
        let view = self.view.borrow().clone();
        view.is_gateway_down(cluster, *east_west)
            || matches!(selection, Selection::Sidecar { id, .. } if view.is_sidecar_gone(*id, cluster, service))
    }

    /// Removes a session from the pool, so that it gets no new requests. It ends after its current ones.
    fn remove_session(&self, key: &Key, session: &Arc<Session>) {
        let mut slots = self.lock_slots();
        if let Some(slot) = slots.get_mut(key) {
            slot.sessions.retain(|other| !Arc::ptr_eq(other, session));
            slots.remove_if_empty(key);
        }
    }
}

/// The idle timeout of a session: long enough for a service that is called about every minute to stay warm.
pub const SESSION_IDLE: Duration = Duration::from_secs(60);
/// How often a session checks whether it is still needed. A stopping gateway waits that long for idle sessions: it
/// passes them through encrypted, and cannot see that they are idle.
const NEED_CHECK: Duration = Duration::from_secs(1);

/// A new session whose connection is not driven yet.
pub(super) struct Opened {
    pub(super) sender: Sender,
    pub(super) connection: Connection,
    pub(super) peer: Arc<Peer>,
    pub(super) renewals: u64,
    /// The peer's first message.
    pub(super) heard: watch::Receiver<Word>,
    pub(super) pulse: Arc<Liveness>,
}

/// An open session.
pub(super) struct Session {
    sender: Mutex<Sender>,
    peer: Arc<Peer>,
    /// [`LiveIdentity::renewals`](isthmus_identity::LiveIdentity::renewals) when it was opened.
    renewals: u64,
    /// The peer's first message: whether it accepted the session.
    heard: watch::Receiver<Word>,
    pulse: Arc<Liveness>,
    streams: Arc<Streams>,
    /// The peer's stream limit, once its settings have arrived.
    streams_max: OnceLock<usize>,
    /// Whether the peer accepts no more requests on the session.
    over: AtomicBool,
    opened_at: Instant,
    /// Milliseconds after `opened_at` at which the last stream ended.
    idle_since: AtomicU64,
    last_pair: SessionPair,
}

impl Opened {
    /// Starts driving the connection.
    fn into_session(self, pool: &Arc<PoolState>, key: Key) -> Arc<Session> {
        let session = Arc::new(Session {
            sender: Mutex::new(self.sender),
            peer: self.peer,
            renewals: self.renewals,
            heard: self.heard.clone(),
            pulse: self.pulse,
            streams: Arc::default(),
            streams_max: OnceLock::new(),
            over: AtomicBool::new(false),
            opened_at: Instant::now(),
            idle_since: AtomicU64::new(0),
            last_pair: SessionPair::default(),
        });
        let weak = Arc::downgrade(&session);
        tokio::spawn(drive_connection(self.connection, self.heard, weak, Arc::downgrade(pool), key));
        session
    }
}

impl Session {
    pub(super) fn is_open(&self) -> bool {
        !self.over.load(Ordering::Relaxed)
            && !self.pulse.is_silent()
            && self.peer.verified().is_some()
            && self.lock_sender().is_open()
    }

    /// Whether the session is open and has received bytes within the last tick.
    pub(super) fn is_responsive(&self) -> bool {
        self.is_open() && self.pulse.is_fresh()
    }

    fn lock_sender(&self) -> MutexGuard<'_, Sender> {
        self.sender.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the session uses the current certificate, given the number of renewals. Sessions with an older one get
    /// no new requests: its root may be about to be retired, and the peer would then refuse them.
    pub(super) fn has_current_certificate(&self, renewals: u64) -> bool {
        self.renewals == renewals
    }

    pub(super) fn peer(&self) -> &SpiffeId {
        self.peer.id()
    }

    pub(super) fn streams(&self) -> usize {
        self.streams.count()
    }

    fn streams_max(&self) -> usize {
        if let Some(known) = self.streams_max.get() {
            return *known;
        }
        if *self.heard.borrow() != Word::Settings {
            return STREAMS_ASSUMED;
        }
        *self.streams_max.get_or_init(|| self.lock_sender().streams_max().clamp(1, STREAMS_MAX as usize))
    }

    fn idle_for(&self) -> Duration {
        let since = Duration::from_millis(self.idle_since.load(Ordering::Relaxed));
        if self.streams() > 0 { Duration::ZERO } else { self.opened_at.elapsed().saturating_sub(since) }
    }
}

/// Drives the connection to its end; removes it from the pool when it ended or is not needed.
async fn drive_connection(
    connection: Connection,
    heard: watch::Receiver<Word>,
    session: Weak<Session>,
    pool: Weak<PoolState>,
    key: Key,
) {
    let Some(metrics) = pool.upgrade().map(|pool| pool.metrics.clone()) else { return };
    metrics.tunnels.inc();
    let mut connection = pin!(connection.run());
    let mut check = OnWake::new(sleep(NEED_CHECK));
    let ended = loop {
        tokio::select! {
            biased;
            ended = connection.as_mut() => break ended,
            () = &mut check => {
                check = OnWake::new(sleep(NEED_CHECK));
                if let (Some(session), Some(pool)) = (session.upgrade(), pool.upgrade())
                    && (session.idle_for() >= SESSION_IDLE || pool.is_gateway_down(&key))
                {
                    pool.remove_session(&key, &session);
                }
            }
        }
    };
    metrics.tunnels.dec();
    if *heard.borrow() != Word::Settings {
        // Without SETTINGS, the peer never accepted our certificate: that counts as a failed handshake.
        metrics.handshake_failed(Reason::Tls);
    }
    if let (Some(session), Some(pool)) = (session.upgrade(), pool.upgrade()) {
        if *heard.borrow() == Word::Refusal {
            pool.note_refusal(&key);
        }
        pool.remove_session(&key, &session);
    }
    match ended {
        Ok(()) => tracing::debug!(destination = ?key.0, service = %key.1, "session closed"),
        Err(error) => tracing::debug!(destination = ?key.0, service = %key.1, %error, "session broke"),
    }
}
