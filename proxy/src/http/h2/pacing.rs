//! Keeps the first transfers on a shared session out of the buffers along its path, until they have had time to
//! [move](super::successor).
//!
//! A nearby gateway's kernel accepts megabytes at once, which a lossy link then carries for half a minute. No stream can
//! move before its queued data has arrived. So the data is sent in rounds with a ping between them. Only one ping is
//! unanswered at a time, so two rounds are on their way, and the link is never idle. The rounds double as TCP's slow
//! start does, unless the link is slow.

use std::collections::BTreeMap;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

/// The bytes of a session's first round. A new TCP connection needs four round trips for them.
const FIRST_ROUND_BYTES: usize = 128 * 1024;
/// The delay of the ping behind the first round at which the rounds do not grow. It includes TCP's slow start.
const SLOW_FIRST_ROUND_DELAY: Duration = Duration::from_millis(500);
/// That delay for later rounds, which a link that keeps up carries at once. With more, a lossy link often passes too.
const SLOW_ROUND_DELAY: Duration = Duration::from_millis(100);
/// The number of rounds, after which the transfers that have stayed are sent freely. A lossy link needs 6 s for them.
const ROUNDS_MAX: u32 = 10;

/// The rounds of one session.
pub(super) struct TransferPacer {
    round_bytes: usize,
    /// The bytes that this round may still send.
    left: usize,
    /// The number of rounds that have ended.
    rounds: u32,
    /// Whether the unanswered ping was sent behind a full round.
    is_ping_behind: bool,
    /// The writers that wait for the next round, by stream.
    waiting: BTreeMap<u32, Waker>,
}

impl Default for TransferPacer {
    fn default() -> Self {
        Self {
            round_bytes: FIRST_ROUND_BYTES,
            left: FIRST_ROUND_BYTES,
            rounds: 0,
            is_ping_behind: false,
            waiting: BTreeMap::new(),
        }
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
        self.left == 0 && self.rounds < ROUNDS_MAX
    }

    pub(super) fn record_sent(&mut self, bytes: usize) {
        self.left = self.left.saturating_sub(bytes);
    }

    /// Begins the next round, if this one is full.
    pub(super) fn record_ping(&mut self) {
        self.is_ping_behind = self.is_round_full();
        if self.is_ping_behind {
            self.left = self.round_bytes;
            self.rounds += 1;
            std::mem::take(&mut self.waiting).into_values().for_each(Waker::wake);
        }
    }

    /// Records the answer to a ping, which has waited behind data for `delay`.
    pub(super) fn record_answer(&mut self, delay: Duration) {
        let slow = if self.rounds == 1 { SLOW_FIRST_ROUND_DELAY } else { SLOW_ROUND_DELAY };
        if std::mem::take(&mut self.is_ping_behind) && delay < slow {
            self.round_bytes = self.round_bytes.saturating_mul(2);
        }
    }

    /// Prepares for later transfers, when the last one has ended. Rounds keep their size, so that bursts of responses
    /// on a fast link wait only once.
    pub(super) fn restart(&mut self) {
        self.left = self.round_bytes;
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

    /// Sends until the round is full, and returns its number of chunks.
    fn fill(pacer: &mut TransferPacer) -> usize {
        let cx = Context::from_waker(Waker::noop());
        let mut chunks = 0;
        while chunks < UNLIMITED && pacer.poll_room(1, &cx).is_ready() {
            pacer.record_sent(CHUNK);
            chunks += 1;
        }
        chunks
    }

    /// Sends a round behind a ping that is late by `delay`, and returns its number of chunks.
    fn round(pacer: &mut TransferPacer, delay: Duration) -> usize {
        pacer.record_ping();
        let chunks = fill(pacer);
        pacer.record_answer(delay);
        chunks
    }

    #[test]
    fn rounds_double_on_a_fast_link_and_keep_their_size() {
        let mut pacer = TransferPacer::default();
        assert_eq!(fill(&mut pacer), 2);
        assert_eq!(round(&mut pacer, SLOW_ROUND_DELAY), 2);
        assert_eq!([(); 4].map(|()| round(&mut pacer, Duration::ZERO)), [4, 8, 16, 32]);
        pacer.restart();
        assert_eq!(fill(&mut pacer), 64);
    }

    #[test]
    fn rounds_stay_small_on_a_slow_link_and_end() {
        let mut pacer = TransferPacer::default();
        assert_eq!(fill(&mut pacer), 2);
        assert_eq!(round(&mut pacer, SLOW_FIRST_ROUND_DELAY), 2);
        assert_eq!([(); 9].map(|()| round(&mut pacer, SLOW_ROUND_DELAY)), [2, 2, 2, 2, 2, 2, 2, 2, UNLIMITED]);
    }

    #[test]
    fn ping_that_was_sent_before_the_data_ends_no_round() {
        let mut pacer = TransferPacer::default();
        pacer.record_ping();
        pacer.record_sent(FIRST_ROUND_BYTES);
        pacer.record_answer(Duration::ZERO);
        assert_eq!(fill(&mut pacer), 0);
    }
}
