//! Keeps the first transfers on a shared session out of the buffers along its path, until they have had time to
//! [move](super::successor).
//!
//! A nearby gateway's kernel accepts megabytes at once, which a lossy link then carries for half a minute. No
//! stream can move before its queued data has arrived. So the data is sent in rounds, each of which ends with the answer
//! to a ping. They double as TCP's slow start does, unless the link is slow.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The bytes of a session's first round. A new TCP connection needs five round trips for them.
const FIRST_ROUND_BYTES: usize = 256 * 1024;
/// The delay of a round's ping at which the next round does not grow. The pause between such rounds hardly counts.
const SLOW_ROUND_DELAY: Duration = Duration::from_millis(500);
/// The number of rounds, after which the transfers that have stayed are sent freely. On a fast link, they carry 16 MiB.
const ROUNDS_MAX: u32 = 6;

/// The rounds of one session.
pub(super) struct TransferPacer {
    round_bytes: usize,
    /// The bytes that were sent in this round.
    sent: usize,
    rounds: u32,
    /// Whether the unanswered ping was sent behind a full round.
    is_ping_behind: bool,
    /// The writers that wait for the next round, by stream.
    waiting: BTreeMap<u32, Waker>,
}

impl Default for TransferPacer {
    fn default() -> Self {
        Self { round_bytes: FIRST_ROUND_BYTES, sent: 0, rounds: 0, is_ping_behind: false, waiting: BTreeMap::new() }
    }
}

impl TransferPacer {
    /// Ready if `stream` may send. Otherwise a ping is needed.
    pub(super) fn poll_room(&mut self, stream: u32, cx: &Context<'_>) -> Poll<()> {
        if !self.is_round_full() {
            return Poll::Ready(());
        }
        self.waiting.insert(stream, cx.waker().clone());
        Poll::Pending
    }

    fn is_round_full(&self) -> bool {
        self.sent >= self.round_bytes && self.rounds < ROUNDS_MAX
    }

    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.sent = self.sent.saturating_add(bytes);
    }

    pub(super) fn record_ping(&mut self) {
        self.is_ping_behind = self.is_round_full();
    }

    /// Records the answer to a ping, which has waited behind data for `delay`.
    pub(super) fn record_answer(&mut self, delay: Duration) {
        if !std::mem::take(&mut self.is_ping_behind) {
            return;
        }
        if delay < SLOW_ROUND_DELAY {
            self.round_bytes = self.round_bytes.saturating_mul(2);
        }
        self.sent = 0;
        self.rounds += 1;
        std::mem::take(&mut self.waiting).into_values().for_each(Waker::wake);
    }

    /// Prepares for later transfers, when the last one has ended. Rounds keep their size, so that bursts of responses
    /// on a fast link wait only once.
    pub(super) fn restart(&mut self) {
        self.sent = 0;
        self.rounds = 0;
        self.waiting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CHUNK: usize = 64 * 1024;
    /// More chunks than any round of these tests has.
    const UNLIMITED: usize = 10_000;

    /// Sends a round whose ping is late by `delay`, and returns its number of chunks.
    fn round(pacer: &mut TransferPacer, delay: Duration) -> usize {
        let cx = Context::from_waker(Waker::noop());
        let mut chunks = 0;
        while chunks < UNLIMITED && pacer.poll_room(1, &cx).is_ready() {
            pacer.record_sent(CHUNK);
            chunks += 1;
        }
        pacer.record_ping();
        pacer.record_answer(delay);
        chunks
    }

    #[test]
    fn rounds_double_on_a_fast_link_and_keep_their_size() {
        let mut pacer = TransferPacer::default();
        assert_eq!([(); 7].map(|()| round(&mut pacer, Duration::ZERO)), [4, 8, 16, 32, 64, 128, UNLIMITED]);
        pacer.restart();
        assert_eq!(round(&mut pacer, Duration::ZERO), 256);
    }

    #[test]
    fn rounds_stay_small_on_a_slow_link_and_end() {
        let mut pacer = TransferPacer::default();
        assert_eq!([(); 7].map(|()| round(&mut pacer, SLOW_ROUND_DELAY)), [4, 4, 4, 4, 4, 4, UNLIMITED]);
    }

    #[test]
    fn ping_that_was_sent_before_the_data_ends_no_round() {
        let mut pacer = TransferPacer::default();
        pacer.record_ping();
        pacer.record_sent(FIRST_ROUND_BYTES);
        pacer.record_answer(Duration::ZERO);
        assert_eq!(round(&mut pacer, Duration::ZERO), 0);
    }
}
