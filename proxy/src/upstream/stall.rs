//! Detects stalls: a peer answers later than its path's round trip explains. A stall makes requests hedge to another
//! destination, and never fails them.
//!
//! | state | since | effect |
//! | --- | --- | --- |
//! | stall | a ping or a dial is unanswered for the path's hedge delay | Unsent requests use the first destination that connects. Safe requests are hedged there, within the retry budget. |
//! | severe stall | three times as long | The destination is ejected once another one is connected. |
//! | failure | 8 s for a dial, 60 s for a session | Requests that have found no other destination fail. |
//!
//! A timeout that is derived from round trips only starts another attempt or connection, and chooses only among
//! clusters of one priority.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use isthmus_model::value::round_trip::RoundTrip;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

/// The multiple of the hedge delay after which a stall is severe. TCP has retransmitted a lost packet twice by then.
const SEVERE_STALL_FACTOR: u32 = 3;
/// The minimum hedge delay within a cluster. A slow local peer is more often busy than gone, and the next destination
/// may be far away.
const LOCAL_HEDGE_DELAY_MIN: Duration = Duration::from_millis(750);

/// The interval between pings on a path's idle sessions, and how long these pings continue after the last request.
pub(super) const IDLE_PING_INTERVAL: Duration = Duration::from_millis(250);
const IDLE_PING_DURATION: Duration = Duration::from_secs(5);

/// A period in which a ping or a dial has been unanswered for longer than the hedge delay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PeerStall {
    /// When the wait for the answer began.
    pub(crate) since: Instant,
    pub(crate) severe_at: Instant,
}

impl PeerStall {
    pub(super) fn new(since: Instant, hedge_delay: Duration) -> Self {
        Self { since, severe_at: since + hedge_delay * SEVERE_STALL_FACTOR }
    }
}

/// Liveness and latency state shared by all sessions and dials to one address. It distinguishes a frozen gateway from a
/// frozen instance behind the gateway.
pub(super) struct PathLiveness {
    pub(super) hedge_delay_min: Duration,
    state: Mutex<LivenessState>,
    /// The queue of sessions for the next ping.
    ping_queue: tokio::sync::Mutex<()>,
    used: Notify,
    /// Notified on a stall, so that all sessions on the path ping immediately.
    pub(super) stalled: Notify,
}

#[derive(Default)]
struct LivenessState {
    /// The time of the last request or dial.
    used_at: Option<Instant>,
    /// When a session last sent a ping.
    pinged_at: Option<Instant>,
    /// A lower bound on the time of the last answer from the address.
    answered_at: Option<Instant>,
    /// When the current stall began, if no session or dial has had an answer since.
    stalled_since: Option<Instant>,
    /// The time of the last TCP connect.
    connected_at: Option<Instant>,
    /// The round trip measured from TCP connects. Pings are not used, because they may queue behind a session's data.
    round_trip: RoundTrip,
    /// The duration of the last handshake.
    handshake: Option<Duration>,
    times: PathTimes,
}

/// The measurements from which the distance to the instances behind an address follows.
#[derive(Clone, Copy, Default)]
pub(super) struct PathTimes {
    /// The median round trip of the session that was pinged last.
    pub(super) ping: Option<Duration>,
    /// The fastest TCP connect, also of a dial that still runs. It may end at a relay.
    pub(super) fastest_connect: Option<Duration>,
}

impl PathLiveness {
    pub(super) fn new(is_remote: bool) -> Self {
        Self {
            hedge_delay_min: if is_remote { Duration::ZERO } else { LOCAL_HEDGE_DELAY_MIN },
            state: Mutex::default(),
            ping_queue: tokio::sync::Mutex::default(),
            used: Notify::new(),
            stalled: Notify::new(),
        }
    }

    pub(super) fn record_use(&self) {
        self.state.lock().used_at = Some(Instant::now());
        self.used.notify_one();
    }

    pub(super) fn record_ping_sent(&self, at: Instant) {
        self.state.lock().pinged_at = Some(at);
    }

    pub(super) fn pinged_at(&self) -> Option<Instant> {
        self.state.lock().pinged_at
    }

    /// Waits for a session's turn to ping. Sessions take turns while the path is in use, so the ping rate does not grow
    /// with their number.
    pub(super) async fn wait_for_turn(&self) {
        let _turn = self.ping_queue.lock().await;
        sleep(IDLE_PING_INTERVAL).await;
        while self.state.lock().used_at.is_none_or(|at| at.elapsed() >= IDLE_PING_DURATION) {
            self.used.notified().await;
        }
    }

    /// Returns how long an answer may take on this path before a stall begins, given the `measured` round trip.
    pub(super) fn hedge_delay(&self, measured: RoundTrip) -> Duration {
        measured.hedge_delay().max(self.hedge_delay_min)
    }

    pub(super) fn round_trip(&self) -> RoundTrip {
        self.state.lock().round_trip
    }

    pub(super) fn record_connect(&self, took: Duration) {
        self.state.lock().round_trip.record(took);
    }

    pub(super) fn handshake_duration(&self) -> Option<Duration> {
        self.state.lock().handshake
    }

    pub(super) fn record_handshake(&self, took: Duration) {
        self.state.lock().handshake = Some(took);
    }

    pub(super) fn record_accepted(&self, took: Duration) {
        let mut state = self.state.lock();
        state.connected_at = Some(Instant::now());
        state.times.fastest_connect = state.times.fastest_connect.into_iter().chain([took]).min();
    }

    pub(super) fn record_pings(&self, measured: RoundTrip) {
        self.state.lock().times.ping = measured.median();
    }

    pub(super) fn times(&self) -> PathTimes {
        self.state.lock().times
    }

    pub(super) fn was_reachable_since(&self, since: Instant) -> bool {
        let state = self.state.lock();
        state.answered_at.max(state.connected_at) >= Some(since)
    }

    /// Records that the address has answered at `at` or later.
    pub(super) fn record_answer(&self, at: Instant) {
        let mut state = self.state.lock();
        state.answered_at = state.answered_at.max(Some(at));
        state.stalled_since.take_if(|since| *since <= at);
    }

    /// Records that one session or dial has received nothing since `since`.
    pub(super) fn record_stall(&self, since: Instant) {
        let mut state = self.state.lock();
        if state.answered_at < Some(since) {
            state.stalled_since.get_or_insert(since);
        }
        self.stalled.notify_waiters();
    }

    pub(super) fn stalled_since(&self) -> Option<Instant> {
        self.state.lock().stalled_since
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.state.lock().answered_at >= Some(since)
    }
}

/// The stall that currently delays an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct AttemptStall {
    pub(crate) stall: PeerStall,
    /// Whether the peer may have received the request.
    pub(crate) is_sent: bool,
}

/// The cell through which an attempt reports a stall to the task that runs the attempt.
#[derive(Default)]
pub(crate) struct StallSignal(Mutex<Option<AttemptStall>>);

/// The result of [`StallSignal::watch_attempt`].
pub(crate) enum WatchOutcome<T> {
    Ended(T),
    Changed(Option<AttemptStall>),
}

impl StallSignal {
    /// Returns the handle through which one step of an attempt reports stalls.
    pub(super) fn begin_step(&self, is_sent: bool) -> AttemptWait<'_> {
        AttemptWait { stall_signal: self, is_sent, stall: None }
    }

    /// Runs `attempt` until it ends or its reported stall differs from `known`. An attempt only reports while it is
    /// polled, so no waker is needed.
    pub(crate) fn watch_attempt<F: Future>(
        &self,
        mut attempt: Pin<&mut F>,
        known: Option<AttemptStall>,
    ) -> impl Future<Output = WatchOutcome<F::Output>> {
        poll_fn(move |cx| match attempt.as_mut().poll(cx) {
            Poll::Ready(ended) => Poll::Ready(WatchOutcome::Ended(ended)),
            Poll::Pending => {
                let reported = *self.0.lock();
                if reported == known { Poll::Pending } else { Poll::Ready(WatchOutcome::Changed(reported)) }
            }
        })
    }
}

/// Reports stalls during one wait of an attempt. Dropping it clears the reported stall.
pub(super) struct AttemptWait<'a> {
    stall_signal: &'a StallSignal,
    is_sent: bool,
    stall: Option<PeerStall>,
}

impl AttemptWait<'_> {
    pub(super) fn report_stall(&mut self, stall: Option<PeerStall>) {
        if std::mem::replace(&mut self.stall, stall) != stall {
            *self.stall_signal.0.lock() = stall.map(|stall| AttemptStall { stall, is_sent: self.is_sent });
        }
    }
}

impl Drop for AttemptWait<'_> {
    fn drop(&mut self) {
        self.report_stall(None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_is_stalled_only_while_no_session_gets_an_answer() {
        let path = PathLiveness::new(true);
        let start = Instant::now();
        let at = |millis| start + Duration::from_millis(millis);
        path.record_answer(at(100));
        path.record_stall(at(50));
        assert_eq!(path.stalled_since(), None, "one instance behind it");
        path.record_stall(at(200));
        path.record_stall(at(300));
        path.record_answer(at(150));
        assert_eq!((path.stalled_since(), path.has_answered_since(at(200))), (Some(at(200)), false));
        path.record_answer(at(250));
        assert_eq!((path.stalled_since(), path.has_answered_since(at(200))), (None, true));
    }
}
