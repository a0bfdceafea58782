//! Watches whether the peer of a session still answers.

use std::convert::Infallible;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use isthmus_identity::tls::dial::OPEN_WITHIN;
use isthmus_model::value::round_trip::RoundTrip;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep};

use crate::http::h2::ping::{Pinger, Silence};
use crate::http::server::SESSION_SILENCE_MAX;
use crate::upstream::dial::Word;
use crate::upstream::suspicion::{Doubt, Path, Step};

/// The pause between pings while requests wait for responses. With the least patience, a frozen gateway costs them less
/// than half a second. Otherwise the pause is twice as long, so that a dead session is found before it gets a request.
const PING_PAUSE: Duration = Duration::from_millis(125);
/// The unit in which silence is counted.
const SILENCE_STEP: Duration = Duration::from_millis(50);

/// The signs of life of one session's peer.
pub(crate) struct Pulse {
    /// Whether `state` has a doubt. Every request asks.
    is_silent: AtomicBool,
    state: Mutex<State>,
    /// Notified when the doubt begins or ends.
    changed: Notify,
    /// The requests that wait for a response.
    waiting: AtomicUsize,
}

struct State {
    path: Arc<Path>,
    /// The peer has answered at this time or later. The handshake does not count: it may say nothing afterwards.
    heard_at: Option<Instant>,
    doubt: Option<Doubt>,
}

/// Counts a request that waits for its response, until it is dropped.
pub(super) struct Waiting<'a>(&'a Pulse);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Pulse {
    /// The pulse of a peer that has just answered a handshake.
    pub(super) fn new(path: Arc<Path>) -> Self {
        path.record_answer(Instant::now());
        let state = Mutex::new(State { path, heard_at: None, doubt: None });
        Self { is_silent: AtomicBool::new(false), state, changed: Notify::new(), waiting: AtomicUsize::new(0) }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Stops reporting to the path on which the session was opened.
    pub(super) fn leave_path(&self) {
        self.lock().path = Arc::new(Path::new(true));
    }

    pub(crate) fn is_silent(&self) -> bool {
        self.is_silent.load(Ordering::Acquire)
    }

    pub(super) fn doubt(&self) -> Option<Doubt> {
        if self.is_silent() { self.lock().doubt } else { None }
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.lock().heard_at >= Some(since)
    }

    /// Whether the peer has received the bytes that were `sent` at that time, and its answer could come back: it has
    /// answered since, and is not silent.
    pub(crate) fn confirms_delivery(&self, sent: Instant) -> bool {
        !self.is_silent() && self.has_answered_since(sent)
    }

    pub(super) fn count_waiting(&self) -> Waiting<'_> {
        self.waiting.fetch_add(1, Ordering::Relaxed);
        Waiting(self)
    }

    /// Reports the doubt to `step` whenever it changes.
    pub(super) async fn report(&self, mut step: Step<'_>) -> Infallible {
        loop {
            let mut changed = pin!(self.changed.notified());
            changed.as_mut().enable();
            step.report(self.doubt());
            changed.await;
        }
    }

    /// Resolves when the peer is not silent.
    pub(super) async fn revived(&self) {
        let mut changed = pin!(self.changed.notified());
        changed.as_mut().enable();
        if self.is_silent() {
            changed.await;
        }
    }

    /// Pings the peer until it counts as dead, and then fails the connection. `measured` has the handshake's round trip.
    pub(super) async fn watch(&self, mut pinger: Pinger, mut measured: RoundTrip, word: watch::Receiver<Word>) {
        loop {
            let (sent, patience) = (Instant::now(), self.lock().path.patience(measured));
            let mut looked = sent;
            let look = |silence: Silence| {
                let before = std::mem::replace(&mut looked, Instant::now());
                if silence.lasted.is_zero() {
                    self.record_answer(before);
                } else if silence.lasted >= patience {
                    self.record_silence(Doubt::new(silence.since, patience));
                }
                // The first message follows the verification of our certificate, and so belongs to the handshake.
                let most = if *word.borrow() == Word::None { OPEN_WITHIN } else { SESSION_SILENCE_MAX };
                if silence.lasted >= most { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            };
            let Some(round_trip) = pinger.ping(SILENCE_STEP, look).await else { return };
            self.record_answer(sent);
            measured.record(round_trip);
            let usual = async {
                sleep(PING_PAUSE).await;
                if self.waiting.load(Ordering::Relaxed) == 0 {
                    sleep(PING_PAUSE).await;
                }
            };
            pinger.pause(usual).await;
        }
    }

    fn record_answer(&self, at: Instant) {
        let mut state = self.lock();
        state.path.record_answer(at);
        state.heard_at = state.heard_at.max(Some(at));
        if let Some(doubt) = state.doubt.take() {
            // The answer to an old ping ends this silence too.
            state.heard_at = state.heard_at.max(Some(doubt.since));
            state.path.record_answer(doubt.since);
            self.is_silent.store(false, Ordering::Release);
            self.changed.notify_waiters();
        }
    }

    fn record_silence(&self, doubt: Doubt) {
        let mut state = self.lock();
        if state.doubt.is_none() {
            state.doubt = Some(doubt);
            state.path.record_silence(doubt.since);
            self.is_silent.store(true, Ordering::Release);
            self.changed.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::io::duplex;

    use super::*;
    use crate::http::h2::client::{Sender, Server};

    /// Watches a peer that answers in the seconds for which `answers` is true. Returns the milliseconds at which doubts
    /// began and ended, and at which the session died.
    async fn watch(word: Word, answers: fn(u64) -> bool) -> Vec<u128> {
        let (near, far) = duplex(1 << 16);
        let (_sender, mut connection) = Sender::open(Box::new(near), Server::Near, |_| {}).await.expect("open");
        let (pulse, start) = (Pulse::new(Arc::new(Path::new(true))), Instant::now());
        tokio::spawn(async move {
            let mut server = h2::server::Builder::new().handshake::<_, Bytes>(far).await.expect("open");
            for second in 0.. {
                tokio::select! {
                    biased;
                    () = tokio::time::sleep_until(start + Duration::from_millis(1_000 * second + 990)) => {}
                    _ = server.accept(), if answers(second) => return,
                }
            }
        });
        let pinger = connection.pinger();
        tokio::spawn(connection.run());
        let mut watching = pin!(pulse.watch(pinger, RoundTrip::default(), watch::channel(word).1));
        let mut events = Vec::new();
        loop {
            let is_dead = tokio::select! {
                () = pulse.changed.notified() => false,
                () = &mut watching => true,
            };
            events.push(start.elapsed().as_millis());
            if is_dead {
                return events;
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_a_doubt_soon_and_death_late() {
        let events = watch(Word::Settings, |second| second == 0 || second == 2).await;
        // After the slow answer at 1,990 ms, patience is twice its round trip of 990 ms.
        assert_eq!(events, [1_300, 1_990, 4_990, 62_990]);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_message_may_take_as_long_as_a_dial() {
        // The server's first bytes take the first step.
        assert_eq!(watch(Word::None, |_| false).await, [350, (SILENCE_STEP + OPEN_WITHIN).as_millis()]);
    }
}
