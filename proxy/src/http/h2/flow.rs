//! Measures the streams of a session between clusters. The results size its flow-control windows, and let the pool keep
//! requests off sessions with long streams (bulk transfers).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The size at which a stream is long (a bulk transfer). It would delay a request queued behind it by 0.1 s at 20
/// Mbit/s.
const LONG_BYTES: u64 = 256 * 1024;
/// Smaller chunks are treated as messages, and are not counted towards [`LONG_STREAM_BYTES`].
const PIECE_MIN: usize = 4 * 1024;
/// How long after a bulk transfer a service is expected to have more of them.
const LATELY: Duration = Duration::from_secs(300);

/// The time at which a service last had a long stream.
#[derive(Default)]
pub(crate) struct LastLong(Mutex<Option<Instant>>);

impl LastLong {
    pub(crate) fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < LATELY)
    }
}

/// Statistics about the streams of one session.
#[derive(Default)]
pub(crate) struct Flow {
    /// The bytes that readers have taken.
    pub(super) consumed: AtomicU64,
    /// The number of streams that may have buffered data, because their readers have not drained them.
    pub(super) holding: AtomicU64,
    /// Notified when a stream reaches [`LONG_STREAM_BYTES`].
    pub(super) lengthened: Notify,
    /// Notified when the windows may have shrunk.
    pub(super) shrunk: Notify,
    /// The number of open streams that have reached [`LONG_STREAM_BYTES`].
    long: AtomicU64,
    was_long: AtomicBool,
    is_abandoned: AtomicBool,
    service: Arc<LastLong>,
}

impl Flow {
    /// Creates the statistics of a session, which record the time of each long stream in `service`.
    pub(crate) fn reporting_to(service: Arc<LastLong>) -> Self {
        Self { service, ..Self::default() }
    }

    /// Whether a long stream is open.
    pub(crate) fn is_long(&self) -> bool {
        self.long.load(Ordering::Relaxed) > 0
    }

    /// Whether there has been a long stream, so that the peer's windows may have grown.
    pub(crate) fn was_long(&self) -> bool {
        self.was_long.load(Ordering::Relaxed)
    }

    /// Whether a reader has dropped an unfinished long stream since the last call. The stream's remaining data is then
    /// still queued along the path.
    pub(crate) fn take_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed) && self.is_abandoned.swap(false, Ordering::Relaxed)
    }
}

/// Measures one direction of one stream.
pub(super) struct Meter {
    flow: Arc<Flow>,
    /// The bytes since the stream was last reported as long.
    bytes: u64,
    is_long: bool,
    is_holding: bool,
}

impl Meter {
    /// `length` is the length that the message declares.
    pub(super) fn new(flow: &Arc<Flow>, length: Option<u64>) -> Self {
        let mut meter = Self { flow: flow.clone(), bytes: 0, is_long: false, is_holding: false };
        if length >= Some(LONG_BYTES) {
            meter.report_long();
        }
        meter
    }

    pub(super) fn flow(&self) -> &Arc<Flow> {
        &self.flow
    }

    /// Counts a chunk of `len` bytes that was sent or received.
    pub(super) fn count(&mut self, len: usize) {
        if len >= PIECE_MIN {
            self.bytes += len as u64;
            if self.bytes >= LONG_BYTES {
                self.report_long();
            }
        }
    }

    fn report_long(&mut self) {
        self.bytes = 0;
        *self.flow.service.0.lock() = Some(Instant::now());
        if !std::mem::replace(&mut self.is_long, true) {
            self.flow.long.fetch_add(1, Ordering::Relaxed);
            self.flow.was_long.store(true, Ordering::Relaxed);
        }
        self.flow.lengthened.notify_one();
    }

    /// Notes whether the stream may hold unread data.
    pub(super) fn set_holding(&mut self, is_holding: bool) {
        match (std::mem::replace(&mut self.is_holding, is_holding), is_holding) {
            (false, true) => self.flow.holding.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.flow.holding.fetch_sub(1, Ordering::Relaxed),
            _ => return,
        };
    }

    /// Records that the reader dropped the stream before its end.
    pub(super) fn abandon(&self) {
        if self.is_long {
            self.flow.is_abandoned.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.set_holding(false);
        if self.is_long {
            self.flow.long.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn large_pieces_or_a_declared_length_make_a_stream_long_and_messages_do_not() {
        let service = Arc::<LastLong>::default();
        let flow = Arc::new(Flow::reporting_to(service.clone()));
        let mut meter = Meter::new(&flow, None);
        (0..10_000).for_each(|_| meter.count(1_000));
        assert!(!flow.is_long() && !service.is_recent());
        (0..16).for_each(|_| meter.count(16 << 10));
        assert!(flow.is_long() && service.is_recent());
        drop(meter);
        assert!(!flow.is_long() && service.is_recent() && !flow.take_abandoned());
        tokio::time::sleep(LATELY).await;
        assert!(!service.is_recent());
        Meter::new(&flow, Some(1 << 20)).abandon();
        assert!(service.is_recent() && flow.take_abandoned() && !flow.take_abandoned());
    }
}
