//! The sender's side of a snapshot transfer: chooses the next chunk, and paces the chunks. All transfers of a gateway
//! share one rate limit, because they share its link.

use std::num::NonZeroU64;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// Consecutive responses or failures without progress before a transfer is abandoned. The Raft library then starts
/// another, possibly with a later snapshot.
const SETBACKS_MAX: u32 = 10;
/// Snapshot bytes per message; one message is in flight at a time. A chunk takes 0.2 s on a link of 10 Mbit/s, so a
/// heartbeat queued behind it is still answered before the next one. A round trip of 100 ms allows 2.5 MB/s.
pub(super) const PIECE_LEN: usize = 256 << 10;
/// Concurrent transfers. More would only slow each down; a waiting replica still gets heartbeats and entries.
const TRANSFERS_MAX: usize = 4;

/// The reason that a transfer is abandoned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum TransferAborted {
    #[error("the receiver asks to resume at byte {next}, but the snapshot has {len} bytes")]
    OffsetPastEnd { next: u64, len: u64 },
    #[error("the receiver stopped accepting the snapshot at byte {offset}: see its log")]
    Stuck { offset: u64 },
}

/// The progress of a transfer.
#[derive(Debug)]
pub(crate) struct Transfer {
    len: u64,
    /// The offset that the receiver expects; unknown at first, and after a failure.
    next: Option<u64>,
    /// The highest offset reached so far.
    furthest: u64,
    setbacks: u32,
}

impl Transfer {
    /// Starts the transfer of a snapshot of `len` bytes.
    pub(crate) fn new(len: u64) -> Self {
        Self { len, next: None, furthest: 0, setbacks: 0 }
    }

    /// The byte range to send next. An empty range probes for the receiver's offset.
    pub(crate) fn next_range(&self) -> Range<u64> {
        let start = self.next.unwrap_or(0);
        let len = if self.next.is_some() { PIECE_LEN as u64 } else { 0 };
        start..self.len.min(start + len)
    }

    /// Records that the receiver expects offset `next`.
    pub(crate) fn resume_at(&mut self, next: u64) -> Result<(), TransferAborted> {
        if next > self.len {
            return Err(TransferAborted::OffsetPastEnd { next, len: self.len });
        }
        let asked = self.next.replace(next).is_none();
        if next > self.furthest {
            self.furthest = next;
            self.setbacks = 0;
            return Ok(());
        }
        // The response to a probe never counts as a setback: the failure before it already did.
        if asked { Ok(()) } else { self.record_setback() }
    }

    /// Records a missing or unusable response. The next message probes for the offset.
    pub(crate) fn record_failure(&mut self) -> Result<(), TransferAborted> {
        self.next = None;
        self.record_setback()
    }

    fn record_setback(&mut self) -> Result<(), TransferAborted> {
        self.setbacks += 1;
        if self.setbacks > SETBACKS_MAX { Err(TransferAborted::Stuck { offset: self.furthest }) } else { Ok(()) }
    }
}

/// Paces chunks: a token bucket whose depth is the size of the last chunk.
#[derive(Debug)]
struct ChunkPacer {
    rate: NonZeroU64,
    /// The time at which the last chunk is fully sent, at this rate.
    free_at: Option<Instant>,
}

impl ChunkPacer {
    /// Reserves `bytes`, and returns the time at which they may be sent.
    fn reserve(&mut self, bytes: usize, now: Instant) -> Instant {
        let start = self.free_at.map_or(now, |free| free.max(now));
        let nanos = bytes as u128 * 1_000_000_000 / u128::from(self.rate.get());
        self.free_at = Some(start + Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX)));
        start
    }
}

/// The rate and concurrency limits of one gateway's transfers. Clones share them.
#[derive(Clone)]
pub(crate) struct TransferLimits {
    pace: Arc<Mutex<ChunkPacer>>,
    places: Arc<Semaphore>,
}

impl TransferLimits {
    pub(crate) fn new(rate: NonZeroU64) -> Self {
        let pace = ChunkPacer { rate, free_at: None };
        Self { pace: Arc::new(Mutex::new(pace)), places: Arc::new(Semaphore::new(TRANSFERS_MAX)) }
    }

    /// Waits for a transfer permit.
    pub(crate) async fn acquire_permit(&self) -> SemaphorePermit<'_> {
        self.places.acquire().await.expect("it is never closed")
    }

    /// Waits until the rate limit allows `bytes` to be sent.
    pub(crate) async fn wait_for_rate(&self, bytes: usize) {
        let at = self.pace.lock().reserve(bytes, Instant::now());
        tokio::time::sleep_until(at).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn transfer_queries_the_offset_and_then_sends_chunks_in_order() {
        let len = 2 * PIECE_LEN as u64 + 7;
        let mut transfer = Transfer::new(len);
        assert!(transfer.next_range().is_empty());
        transfer.resume_at(0).expect("goes on");
        let mut pieces = Vec::new();
        while transfer.next_range().start < len {
            pieces.push(transfer.next_range().end - transfer.next_range().start);
            transfer.resume_at(transfer.next_range().end).expect("goes on");
        }
        assert_eq!(pieces, [PIECE_LEN as u64, PIECE_LEN as u64, 7]);
    }

    #[test]
    fn a_sender_resumes_after_a_failure_and_gives_up_without_progress() {
        let mut transfer = Transfer::new(1_000_000);
        transfer.resume_at(100_000).expect("resumes");
        transfer.record_failure().expect("tries again");
        assert!(transfer.next_range().is_empty());
        transfer.resume_at(0).expect("it forgot all");
        assert_eq!(transfer.next_range().start, 0);
        let stuck = (0..100).find_map(|_| transfer.resume_at(0).err());
        assert_eq!(stuck, Some(TransferAborted::Stuck { offset: 100_000 }));
        let broken = (0..100).find_map(|_| Transfer::new(1).record_failure().err());
        assert_eq!(broken, None, "one failure of each");
        let mut transfer = Transfer::new(5);
        assert_eq!((0..).find_map(|tries| transfer.record_failure().err().map(|_| tries)), Some(SETBACKS_MAX));
        assert_eq!(Transfer::new(5).resume_at(6), Err(TransferAborted::OffsetPastEnd { next: 6, len: 5 }));
    }

    fn rate(rate: u64) -> NonZeroU64 {
        NonZeroU64::new(rate).expect("not zero")
    }

    #[test]
    fn chunks_are_paced_at_the_rate_without_a_burst_after_a_pause() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let mut pace = ChunkPacer { rate: rate(1_000), free_at: None };
        assert_eq!(pace.reserve(500, start), start, "the first at once");
        assert_eq!(pace.reserve(500, start), after(500));
        assert_eq!(pace.reserve(0, after(100)), after(1_000), "a question waits its turn too");
        assert_eq!(pace.reserve(250, after(600)), after(1_000));
        assert_eq!(pace.reserve(1_000, after(9_000)), after(9_000), "after a pause at once");
        assert_eq!(pace.reserve(1, after(9_000)), after(10_000), "and one after the other");
    }

    #[test]
    fn pacer_does_not_overflow_at_extreme_rates_and_chunk_sizes() {
        let now = Instant::now();
        let mut pace = ChunkPacer { rate: rate(1), free_at: None };
        pace.reserve(1 << 30, now);
        assert_eq!(pace.reserve(1, now), now + Duration::from_secs(1 << 30));
        let mut pace = ChunkPacer { rate: NonZeroU64::MAX, free_at: None };
        pace.reserve(1 << 30, now);
        assert_eq!(pace.reserve(1, now), now);
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_transfers_share_one_rate_limit() {
        let sending = TransferLimits::new(rate(1_000));
        let started = Instant::now();
        let transfers = (0..3).map(|_| {
            let sending = sending.clone();
            tokio::spawn(async move {
                let _place = sending.acquire_permit().await;
                for _ in 0..10 {
                    sending.wait_for_rate(100).await;
                }
            })
        });
        for transfer in transfers.collect::<Vec<_>>() {
            transfer.await.expect("no panic");
        }
        let took = started.elapsed();
        assert!(took >= Duration::from_millis(2_900) && took < Duration::from_secs(3), "{took:?}");
    }
}
