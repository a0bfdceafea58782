//! Measures the streams of a session between clusters. The results size its flow-control windows, and let the pool keep
//! requests off sessions with long streams (bulk transfers).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use isthmus_model::value::digest::Digest;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::transfers::SessionTransfers;

/// The size at which a stream is long (a bulk transfer). It would delay a request queued behind it by 0.1 s at 20
/// Mbit/s.
pub(super) const LONG_STREAM_BYTES: u64 = 256 * 1024;
/// Smaller chunks are treated as messages, and are not counted towards [`LONG_STREAM_BYTES`].
pub(super) const COUNTED_CHUNK_MIN: usize = 4 * 1024;
/// How long after a bulk transfer a service is expected to have more of them.
const RECENT_LONG_STREAM_TTL: Duration = Duration::from_secs(300);

/// The time at which a service last had a long stream.
#[derive(Default)]
pub(crate) struct LastLongStream(Mutex<Option<Instant>>);

impl LastLongStream {
    pub(crate) fn is_recent(&self) -> bool {
        self.0.lock().is_some_and(|at| at.elapsed() < RECENT_LONG_STREAM_TTL)
    }
}

/// Statistics about the streams of one session.
#[derive(Default)]
pub(crate) struct SessionFlow {
    /// The bytes that readers have taken.
    pub(super) consumed: AtomicU64,
    /// The number of streams that may have buffered data, because their readers have not drained them.
    pub(super) streams_with_unread: AtomicU64,
    /// Notified when a stream reaches [`LONG_STREAM_BYTES`].
    pub(super) long_stream_detected: Notify,
    /// The number of open streams that have reached [`LONG_STREAM_BYTES`].
    long_streams: AtomicU64,
    had_long_stream: AtomicBool,
    is_abandoned: AtomicBool,
    service: Arc<LastLongStream>,
    /// Set if both ends can move streams to other sessions.
    pub(super) transfers: Option<Arc<SessionTransfers>>,
}

impl SessionFlow {
    /// Creates the statistics of a session, which record the time of each long stream in `service`.
    pub(crate) fn reporting_to(service: Arc<LastLongStream>) -> Self {
        Self { service, ..Self::default() }
    }

    /// Lets the streams move to other sessions, if the session has a [key](super::successor::session_key).
    pub(crate) fn with_key(self, key: Option<Digest>) -> Self {
        Self { transfers: key.map(SessionTransfers::new), ..self }
    }

    /// Whether a long stream is open.
    pub(crate) fn has_long_stream(&self) -> bool {
        self.long_streams.load(Ordering::Relaxed) > 0
    }

    /// Whether the session has carried a bulk transfer, in which case the peer's flow-control windows may have grown.
    pub(crate) fn had_long_stream(&self) -> bool {
        self.had_long_stream.load(Ordering::Relaxed)
    }

    /// Whether a reader has dropped an unfinished long stream since the last call. The stream's remaining data is then
    /// still queued along the path.
    pub(crate) fn take_abandoned(&self) -> bool {
        self.is_abandoned.load(Ordering::Relaxed) && self.is_abandoned.swap(false, Ordering::Relaxed)
    }
}

/// Measures one direction of one stream.
pub(super) struct StreamMeter {
    flow: Arc<SessionFlow>,
    /// The bytes since the stream was last reported as long.
    bytes: u64,
    is_long: bool,
    may_have_unread: bool,
}

impl StreamMeter {
    /// `length` is the length that the message declares.
    pub(super) fn new(flow: &Arc<SessionFlow>, length: Option<u64>) -> Self {
        let mut meter = Self { flow: flow.clone(), bytes: 0, is_long: false, may_have_unread: false };
        if length >= Some(LONG_STREAM_BYTES) {
            meter.record_long_stream();
        }
        meter
    }

    pub(super) fn flow(&self) -> &Arc<SessionFlow> {
        &self.flow
    }

    /// Counts a chunk of `len` bytes that was sent or received.
    pub(super) fn count_chunk(&mut self, len: usize) {
        if len >= COUNTED_CHUNK_MIN {
            self.bytes += len as u64;
            if self.bytes >= LONG_STREAM_BYTES {
                self.record_long_stream();
            }
        }
    }

    fn record_long_stream(&mut self) {
        self.bytes = 0;
        *self.flow.service.0.lock() = Some(Instant::now());
        if !std::mem::replace(&mut self.is_long, true) {
            self.flow.long_streams.fetch_add(1, Ordering::Relaxed);
            self.flow.had_long_stream.store(true, Ordering::Relaxed);
        }
        self.flow.long_stream_detected.notify_one();
    }

    /// Notes whether the stream may hold unread data.
    pub(super) fn set_may_have_unread(&mut self, may_have_unread: bool) {
        match (std::mem::replace(&mut self.may_have_unread, may_have_unread), may_have_unread) {
            (false, true) => self.flow.streams_with_unread.fetch_add(1, Ordering::Relaxed),
            (true, false) => self.flow.streams_with_unread.fetch_sub(1, Ordering::Relaxed),
            _ => return,
        };
    }

    /// Records that the reader dropped the stream before its end.
    pub(super) fn mark_abandoned(&self) {
        if self.is_long {
            self.flow.is_abandoned.store(true, Ordering::Relaxed);
        }
    }
}

impl Drop for StreamMeter {
    fn drop(&mut self) {
        self.set_may_have_unread(false);
        if self.is_long {
            self.flow.long_streams.fetch_sub(1, Ordering::Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn stream_is_marked_long_by_large_chunks_or_content_length_only() {
        let service = Arc::<LastLongStream>::default();
        let flow = Arc::new(SessionFlow::reporting_to(service.clone()));
        let mut meter = StreamMeter::new(&flow, None);
        (0..10_000).for_each(|_| meter.count_chunk(1_000));
        assert!(!flow.has_long_stream() && !service.is_recent());
        (0..16).for_each(|_| meter.count_chunk(16 << 10));
        assert!(flow.has_long_stream() && service.is_recent());
        drop(meter);
        assert!(!flow.has_long_stream() && service.is_recent() && !flow.take_abandoned());
        tokio::time::sleep(RECENT_LONG_STREAM_TTL).await;
        assert!(!service.is_recent());
        StreamMeter::new(&flow, Some(1 << 20)).mark_abandoned();
        assert!(service.is_recent() && flow.take_abandoned() && !flow.take_abandoned());
    }
}
