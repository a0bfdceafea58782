//! An open session, and the task that drives it.

use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use isthmus_identity::TlsPeer;
use isthmus_model::name::spiffe::SpiffeId;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::export_ban::BanTimer;
use super::liveness::SessionLiveness;
use super::spread::TransferSpreader;
use super::{PoolState, SessionPoolKey};
use crate::http::h2::client::{Http2ClientConnection, Sender};
use crate::http::h2::flow::SessionFlow;
use crate::http::server::STREAMS_MAX;
use crate::metrics::FailureReason;
use crate::observe::peer::SessionPair;
use crate::on_wake::OnWake;
use crate::upstream::dial::{DialedSession, FirstMessage};
use crate::upstream::streams::StreamCount;
use crate::workers;

/// The stream limit assumed until the peer's SETTINGS arrive. Earlier Isthmus versions have this limit.
const STREAMS_ASSUMED: usize = 256;
/// The idle timeout of a session: long enough for a service that is called about every minute to stay warm.
pub(super) const SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// How often a session checks whether it is still needed. A stopping gateway waits that long for idle sessions: it
/// passes them through encrypted, and cannot see that they are idle.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// An open session.
pub(super) struct Session {
    sender: Mutex<Sender>,
    peer: Arc<TlsPeer>,
    /// The number of certificate renewals ([`LiveIdentity::renewals`](isthmus_identity::LiveIdentity::renewals)) when
    /// the session was opened.
    renewals: u64,
    /// The peer's first message: whether it accepted the session.
    pub(super) first_message: watch::Receiver<FirstMessage>,
    pub(super) liveness: Arc<SessionLiveness>,
    /// Set for a session to another cluster.
    pub(super) flow: Option<Arc<SessionFlow>>,
    /// The fallback gateway that forwards the session, if the destination's address did not accept the connection.
    fallback: Option<SocketAddr>,
    pub(super) streams: Arc<StreamCount>,
    /// The peer's stream limit, once its settings have arrived.
    streams_max: OnceLock<usize>,
    /// Whether the peer accepts no more requests on the session.
    is_retired: AtomicBool,
    opened_at: Instant,
    /// Milliseconds after `opened_at` at which the last stream ended.
    idle_since: AtomicU64,
    pub(super) last_pair: SessionPair,
}

impl Session {
    /// Starts driving the connection.
    pub(super) fn start(opened: DialedSession, pool: &Arc<PoolState>, key: SessionPoolKey) -> Arc<Self> {
        let DialedSession {
            sender,
            mut connection,
            peer,
            renewals,
            first_message,
            path,
            round_trip,
            flow,
            fallback,
            migrator,
            destination,
        } = opened;
        let movable = sender.movable();
        let liveness = Arc::new(SessionLiveness::new(path));
        let session = Arc::new(Self {
            sender: Mutex::new(sender),
            peer,
            renewals,
            first_message: first_message.clone(),
            liveness: liveness.clone(),
            flow,
            fallback,
            streams: Arc::default(),
            streams_max: OnceLock::new(),
            is_retired: AtomicBool::new(false),
            opened_at: Instant::now(),
            idle_since: AtomicU64::new(0),
            last_pair: SessionPair::default(),
        });
        let pinger = connection.take_pinger();
        let word = first_message.clone();
        let streams = session.streams.clone();
        let own = Arc::downgrade(&session);
        let moved = pool.metrics.sessions_moved.clone();
        let spreader = movable.map(|movable| {
            // The first ping may wait behind data already, so the handshake gives the link's own round trip.
            round_trip.median().into_iter().for_each(|handshake| movable.transfers.record_round_trip(handshake));
            let pool = Arc::downgrade(pool);
            Arc::new(TransferSpreader { pool, session: own.clone(), movable, key: key.clone(), destination })
        });
        let watching = OnWake::new(async move {
            let on_move = || {
                moved.inc();
                // Retire the migrated session: the pool and the path still track it under its old address.
                own.upgrade().inspect(|session| session.retire());
                liveness.leave_path();
            };
            let moving = async {
                if let Some(moves) = migrator { OnWake::new(moves.run(on_move)).await } else { pending().await }
            };
            let spreading = async {
                if let Some(spreader) = spreader { OnWake::new(spreader.run()).await } else { pending().await }
            };
            tokio::select! {
                () = liveness.monitor_peer(pinger, round_trip, word, &streams) => {}
                never = moving => never,
                never = spreading => never,
            }
        });
        workers::spawn(drive_connection(
            connection,
            watching,
            first_message,
            Arc::downgrade(&session),
            Arc::downgrade(pool),
            key,
        ));
        session
    }

    /// Whether the session accepts new requests. Does not check that the peer is responsive.
    pub(super) fn is_open(&self) -> bool {
        !self.is_retired.load(Ordering::Relaxed) && self.peer.verified().is_some() && self.lock_sender().is_open()
    }

    /// Keeps new requests off the session.
    pub(super) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    /// Whether a long stream is open, behind whose data a request would wait.
    pub(super) fn is_congested(&self) -> bool {
        self.flow.as_ref().is_some_and(|flow| flow.has_long_stream())
    }

    /// Records the end of a stream. Retires the session if this was its last stream and a reader has abandoned a long
    /// stream: only closing the session discards the data that is still in flight.
    pub(super) fn end_stream(&self) {
        let millis = u64::try_from(self.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.idle_since.store(millis, Ordering::Relaxed);
        if self.flow.as_ref().is_some_and(|flow| flow.take_abandoned()) && self.stream_count() == 1 {
            self.retire();
        }
    }

    pub(super) fn lock_sender(&self) -> MutexGuard<'_, Sender> {
        self.sender.lock()
    }

    /// Whether the session uses the current certificate, given the number of renewals. Sessions with an older one get
    /// no new requests: its root may be about to be retired, and the peer would then refuse them.
    pub(super) fn has_current_certificate(&self, renewals: u64) -> bool {
        self.renewals == renewals
    }

    pub(super) fn peer(&self) -> &SpiffeId {
        self.peer.id()
    }

    pub(super) fn stream_count(&self) -> usize {
        self.streams.count()
    }

    pub(super) fn streams_max(&self) -> usize {
        if let Some(known) = self.streams_max.get() {
            return *known;
        }
        if *self.first_message.borrow() != FirstMessage::Settings {
            return STREAMS_ASSUMED;
        }
        *self.streams_max.get_or_init(|| self.lock_sender().streams_max().clamp(1, STREAMS_MAX as usize))
    }

    pub(super) fn idle_for(&self) -> Duration {
        let since = Duration::from_millis(self.idle_since.load(Ordering::Relaxed));
        if self.stream_count() > 0 { Duration::ZERO } else { self.opened_at.elapsed().saturating_sub(since) }
    }
}

/// Drives the connection to its end; removes it from the pool when it ended or is not needed.
async fn drive_connection(
    connection: Http2ClientConnection,
    mut watching: impl Future<Output = ()> + Unpin,
    first_message: watch::Receiver<FirstMessage>,
    session: Weak<Session>,
    pool: Weak<PoolState>,
    key: SessionPoolKey,
) {
    let Some(metrics) = pool.upgrade().map(|pool| pool.metrics.clone()) else { return };
    metrics.tunnels.inc();
    let mut connection = pin!(connection.run());
    let mut check = OnWake::new(sleep(IDLE_CHECK_INTERVAL));
    let mut ban_timer = BanTimer::default();
    let ended = loop {
        tokio::select! {
            biased;
            ended = connection.as_mut() => break ended,
            () = &mut watching => break connection.await,
            () = &mut check => {
                check = OnWake::new(sleep(IDLE_CHECK_INTERVAL));
                // Dropping the connection resets its streams, which would otherwise go on crossing the border.
                if pool.upgrade().is_some_and(|pool| pool.is_excluded(&key)) {
                    break Err(h2::Reason::CANCEL.into());
                }
                if let Some(reason) = pool.upgrade().and_then(|pool| ban_timer.check(&pool, &key)) {
                    let calls = session.upgrade().map_or(0, |session| session.stream_count());
                    if calls > 0 {
                        metrics.forbidden_calls_ended.inc_by(calls as u64);
                        let cluster = key.0.cluster().map(tracing::field::display);
                        tracing::info!(service = %key.1, cluster, calls, %reason, "ended an open call that is no longer allowed");
                    }
                    break Err(h2::Reason::CANCEL.into());
                }
                if let (Some(session), Some(pool)) = (session.upgrade(), pool.upgrade())
                    && (session.idle_for() >= SESSION_IDLE_TIMEOUT || !session.is_open() || pool.is_gateway_down(&key, session.fallback))
                {
                    pool.remove_session(&key, &session);
                }
            }
        }
    };
    metrics.tunnels.dec();
    if *first_message.borrow() != FirstMessage::Settings {
        // Without SETTINGS, the peer never accepted our certificate: that counts as a failed handshake.
        metrics.count_failed_handshake(FailureReason::Tls);
    }
    if let (Some(session), Some(pool)) = (session.upgrade(), pool.upgrade()) {
        pool.remove_session(&key, &session);
    }
    match ended {
        Ok(()) => tracing::debug!(destination = ?key.0, service = %key.1, "session closed"),
        Err(error) => tracing::debug!(destination = ?key.0, service = %key.1, %error, "session broke"),
    }
}
