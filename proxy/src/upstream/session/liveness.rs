//! Watches whether the peer of a session still answers.
//!
//! | the session | is pinged |
//! | --- | --- |
//! | has sent something on a stream that is still open | after 125 ms |
//! | has open streams that send nothing | ever more rarely, and at least every 3 s |
//! | is on a path that had a request in the last 5 s | in turn with the path's other sessions |
//! | carried a write in the last minute | if its path had no ping for 1 s, or it had none itself for 5 s |
//! | is on a path where another one is stalled | at once |
//! | has answered a ping or the handshake late | seven more times, 250 ms apart, which replaces the slow sample |
//! | is none of these | before it gets a request that cannot be repeated |

use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use isthmus_model::value::round_trip::{RoundTrip, SAMPLES};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

use super::open::SESSION_IDLE_TIMEOUT;
use crate::http::h2::ping::{PingWait, Pinger};
use crate::http::server::SESSION_LIVENESS_TIMEOUT;
use crate::upstream::dial::FirstMessage;
use crate::upstream::stall::{AttemptWait, IDLE_PING_INTERVAL, PathLiveness, PeerStall};
use crate::upstream::streams::StreamCount;

/// The minimum interval between pings. At the lowest hedge delay, a frozen gateway delays a request by less than
/// 500 ms.
const PING_INTERVAL_MIN: Duration = Duration::from_millis(125);

/// The maximum interval between pings while streams are open. Some NATs forget an idle flow after seconds.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// How long a session's last answer stays valid while other sessions on its path answer: one ping rotation among 20
/// sessions.
const ANSWER_TTL: Duration = IDLE_PING_INTERVAL.saturating_mul(20);

/// The interval between keepalive pings on a path. They spare the next write its wait for a ping. A path that dies
/// goes unnoticed for this long plus the hedge delay, and a write that is sent meanwhile cannot be retried.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long keepalive pings continue after a write: as long as the pool keeps an idle session. Pings do not extend that.
const KEEPALIVE_DURATION: Duration = SESSION_IDLE_TIMEOUT;

/// How often an unanswered ping is checked.
const PING_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Tracks whether one session's peer is responsive.
pub(crate) struct SessionLiveness {
    /// Whether `state` holds a stall. Kept outside the lock because every request reads it.
    is_stalled: AtomicBool,
    state: Mutex<SessionLivenessState>,
    /// Notified when a stall begins or ends.
    changed: Notify,
    /// Whether a request has begun since the last check. `used` is notified when this becomes true.
    is_used: AtomicBool,
    used: Notify,
    /// Notified when a write starts the keepalive pings.
    keepalive_started: Notify,
    /// Triggers an immediate ping. `answered` is notified of each answer.
    ping_requested: Notify,
    answered: Notify,
}

struct SessionLivenessState {
    path: Arc<PathLiveness>,
    /// A lower bound on the time of the peer's last answer. Excludes the handshake, because the peer may send nothing
    /// after it.
    answered_at: Option<Instant>,
    stall: Option<PeerStall>,
    /// How long a ping may be unanswered before the session is stalled.
    hedge_delay: Duration,
    /// When a write last began or ended.
    wrote_at: Option<Instant>,
}

impl SessionLivenessState {
    fn has_keepalive(&self, now: Instant) -> bool {
        self.wrote_at.is_some_and(|wrote_at| now <= wrote_at + KEEPALIVE_DURATION)
    }
}

impl SessionLiveness {
    /// Starts tracking a peer that has just answered a handshake.
    pub(super) fn new(path: Arc<PathLiveness>) -> Self {
        path.record_answer(Instant::now());
        let state =
            SessionLivenessState { path, answered_at: None, stall: None, hedge_delay: Duration::ZERO, wrote_at: None };
        Self {
            is_stalled: AtomicBool::new(false),
            state: Mutex::new(state),
            changed: Notify::new(),
            is_used: AtomicBool::new(false),
            used: Notify::new(),
            keepalive_started: Notify::new(),
            ping_requested: Notify::new(),
            answered: Notify::new(),
        }
    }

    /// Stops reporting to the path on which the session was opened.
    pub(super) fn leave_path(&self) {
        self.state.lock().path = Arc::new(PathLiveness::new(true));
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.is_stalled.load(Ordering::Acquire)
    }

    pub(super) fn stall(&self) -> Option<PeerStall> {
        if self.is_stalled() { self.state.lock().stall } else { None }
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.state.lock().answered_at >= Some(since)
    }

    /// Whether the bytes written at `sent` reached the peer and the return path works: the peer has answered since, and
    /// is still responsive.
    pub(crate) fn confirms_delivery(&self, sent: Instant) -> bool {
        !self.is_stalled() && self.has_answered_since(sent)
    }

    pub(super) fn record_use(&self) {
        if !self.is_used.load(Ordering::Relaxed) && !self.is_used.swap(true, Ordering::Relaxed) {
            self.used.notify_one();
        }
    }

    /// Starts or extends the keepalive pings.
    pub(super) fn record_write(&self) {
        let now = Instant::now();
        let mut state = self.state.lock();
        if !state.has_keepalive(now) {
            self.keepalive_started.notify_one();
        }
        state.wrote_at = Some(now);
    }

    pub(super) fn request_ping(&self) {
        self.ping_requested.notify_one();
    }

    /// Whether the peer's last answer is too old to send a non-retryable request without a ping first.
    pub(crate) fn is_unconfirmed(&self) -> bool {
        let now = Instant::now();
        let state = self.state.lock();
        let Some(answered_at) = state.answered_at else { return false };

        let ping_gap = if state.has_keepalive(now) { KEEPALIVE_INTERVAL } else { 2 * IDLE_PING_INTERVAL };
        let Some(lately) = now.checked_sub(ping_gap + state.hedge_delay) else { return false };
        answered_at < lately && (answered_at + ANSWER_TTL < lately || !state.path.has_answered_since(lately))
    }

    /// Pings the peer, and waits for its answer.
    pub(super) async fn ping_and_wait(&self) {
        let answered = self.answered.notified();
        self.request_ping();
        answered.await;
    }

    /// Reports to `step` whenever a stall begins or ends.
    pub(super) async fn report_stalls(&self, mut step: AttemptWait<'_>) -> ! {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            step.report_stall(self.stall());
            changed.await;
        }
    }

    /// Resolves when the peer is responsive.
    pub(super) async fn wait_until_responsive(&self) {
        let mut changed = pin!(self.changed.notified());
        changed.as_mut().enable();
        if self.is_stalled() {
            changed.await;
        }
    }

    /// Pings the peer until a ping times out, and then fails the connection. `measured` holds the handshake's round
    /// trip.
    pub(super) async fn monitor_peer(
        &self,
        mut pinger: Pinger,
        mut measured: RoundTrip,
        first_message: watch::Receiver<FirstMessage>,
        streams: &StreamCount,
    ) {
        let mut used_at = Instant::now();
        let counts = pinger.activity_counters();
        // A ping or a handshake that spans an outage raises the hedge delay to seconds. A quiet session would keep that
        // sample until the next outage, and notice that one late.
        let mut handshake = measured.median();
        let mut samples_to_replace: usize = 0;
        loop {
            // Add one for the ping's own write.
            let written = counts().0 + 1;
            let sent = Instant::now();
            let hedge_delay = self.state.lock().path.hedge_delay(measured);
            self.state.lock().path.record_ping_sent(sent);
            let mut looked = sent;
            let look = |silence: PingWait| {
                let before = std::mem::replace(&mut looked, Instant::now());
                if silence.lasted.is_zero() {
                    self.record_answer(before);
                } else if silence.lasted >= hedge_delay {
                    self.record_stall(PeerStall::new(silence.since, hedge_delay));
                }
                // Use the dial timeout until the peer's first message arrives, because the peer may still be verifying
                // our certificate.
                let most =
                    if *first_message.borrow() == FirstMessage::None { DIAL_TIMEOUT } else { SESSION_LIVENESS_TIMEOUT };
                if silence.lasted >= most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            let Some(round_trip) = pinger.ping(PING_CHECK_INTERVAL, look).await else { return };
            self.record_answer(sent);

            measured.record(round_trip);
            let path = self.state.lock().path.clone();
            path.record_pings(measured);
            self.state.lock().hedge_delay = path.hedge_delay(measured);

            let handshake_max = path.hedge_delay(RoundTrip::from_sample(round_trip));
            let was_late = handshake.take().is_some_and(|took| took > handshake_max) || round_trip > hedge_delay;
            samples_to_replace = if was_late { SAMPLES } else { samples_to_replace.saturating_sub(1) };

            let due = async {
                tokio::select! {
                    () = self.wait_until_ping_due(&path, streams, (&counts, written), &mut used_at) => {}
                    () = path.wait_for_turn() => {}
                    () = self.wait_until_keepalive_due(&path, sent) => {}
                    () = sleep(IDLE_PING_INTERVAL), if samples_to_replace > 0 => {}
                    () = path.stalled.notified() => {}
                    () = self.ping_requested.notified() => {}
                }
            };
            pinger.wait_for_next_ping(due).await;
        }
    }

    /// Waits until a liveness ping is due for an open stream. Responses received meanwhile also prove that the peer is
    /// alive.
    async fn wait_until_ping_due(
        &self,
        path: &PathLiveness,
        streams: &StreamCount,
        (counts, written): (impl Fn() -> (u64, u64), u64),
        used_at: &mut Instant,
    ) {
        let due_at = Instant::now() + (used_at.elapsed() / 4).min(PING_INTERVAL_MAX);
        loop {
            if streams.count() == 0 {
                self.used.notified().await;
            }
            if self.is_used.swap(false, Ordering::Relaxed) {
                path.record_use();
                *used_at = Instant::now();
            }
            let looked = Instant::now();
            let (_, signs) = counts();
            sleep(PING_INTERVAL_MIN).await;
            if counts().1 != signs {
                self.record_answer(looked);
            }
            if streams.count() > 0 && (counts().0 > written || due_at <= Instant::now()) {
                return;
            }
        }
    }

    /// Waits until a ping is needed to keep the session confirmed for the next write. `last_ping` is the session's own.
    /// The pings of other sessions count for [`ANSWER_TTL`], so the sessions of a path share most keepalive pings.
    async fn wait_until_keepalive_due(&self, path: &PathLiveness, last_ping: Instant) {
        loop {
            let now = Instant::now();
            if !self.state.lock().has_keepalive(now) {
                self.keepalive_started.notified().await;
                continue;
            }

            let path_due_at = path.pinged_at().unwrap_or(last_ping) + KEEPALIVE_INTERVAL;
            let due_at = path_due_at.min(last_ping + ANSWER_TTL);
            if due_at <= now {
                return;
            }
            sleep_until(due_at).await;
        }
    }

    fn record_answer(&self, at: Instant) {
        let mut state = self.state.lock();
        state.path.record_answer(at);
        state.answered_at = state.answered_at.max(Some(at));
        self.answered.notify_waiters();
        if let Some(stall) = state.stall.take() {
            // An answer to a ping sent before the stall also ends the stall.
            state.answered_at = state.answered_at.max(Some(stall.since));
            state.path.record_answer(stall.since);
            self.is_stalled.store(false, Ordering::Release);
            self.changed.notify_waiters();
        }
    }

    fn record_stall(&self, stall: PeerStall) {
        let mut state = self.state.lock();
        if state.stall.is_none() {
            state.stall = Some(stall);
            state.path.record_stall(stall.since);
            self.is_stalled.store(true, Ordering::Release);
            self.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests;
