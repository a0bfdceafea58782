//! Traces: a client span for each attempt on the caller's side, and a server span on the application's side.
//!
//! The data plane that starts a trace decides whether it is sampled, and the others follow. [`context`] reads and
//! writes the headers of a trace, [`span`] encodes spans.

mod context;
mod span;

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use context::{Formats, TraceContext};
use http::{HeaderMap, HeaderName};
use isthmus_model::rules::telemetry::{PerSide, SHARE_MAX, Tracing};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
pub(crate) use span::{Finished, text_of};
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The most bytes of spans that may wait for the collector.
const BUFFER_MAX: usize = 512 * 1024;
/// The most spans in one message.
const BATCH_MAX: usize = 512;
/// The longest that a batch's first span waits.
const BATCH_WITHIN: Duration = Duration::from_secs(5);

const TRACE_STATE: HeaderName = HeaderName::from_static("tracestate");

/// The ID of a span. Never 0.
pub(crate) type SpanId = u64;

/// A request that is traced.
#[derive(Clone, Debug)]
pub(crate) struct Trace {
    pub(super) id: u128,
    /// The span of the sender.
    pub(super) parent: Option<SpanId>,
    /// This data plane's span. With several attempts it is the first one's, until the request's record takes the last.
    pub(crate) span: SpanId,
    pub(crate) began: SystemTime,
    formats: Formats,
}

/// The position of a span on a request's path.
#[derive(Clone, Copy)]
pub(crate) struct SpanPosition {
    /// Whether this is the caller's side.
    pub(crate) is_client: bool,
    /// Whether the client's sampling decision is followed. That of an external client is not.
    pub(crate) trusts_sampling: bool,
}

impl Trace {
    /// Begins this data plane's span for a request, if the trace is sampled. Writes the trace context and the sampling
    /// decision into `headers`.
    pub(super) fn begin(
        tracing: &Tracing,
        headers: &mut HeaderMap,
        position: SpanPosition,
        random: impl Fn() -> u64,
    ) -> Option<Self> {
        let sent = TraceContext::read(headers);
        let PerSide { client, server } = tracing.sample;
        let draw = || random() % u64::from(SHARE_MAX) < u64::from(if position.is_client { client } else { server });
        let is_sampled = sent.is_sampled.filter(|_| position.trusts_sampling).unwrap_or_else(draw);
        let id = sent.trace.unwrap_or_else(|| u128::from(random()) << 64 | u128::from(random()));
        let span = random().max(1);
        let formats = sent.formats;
        if !sent.has_w3c {
            headers.remove(TRACE_STATE);
        }
        if is_sampled || !position.trusts_sampling || sent.trace.is_none() || sent.is_sampled != Some(false) {
            // The next data planes follow this decision.
            formats.write(headers, id, if is_sampled { span } else { sent.span.unwrap_or(span) }, is_sampled);
        }
        is_sampled.then(|| Self { id, parent: sent.span, span, began: SystemTime::now(), formats })
    }

    /// Writes `span` into the headers of a further attempt.
    pub(crate) fn write(&self, headers: &mut HeaderMap, span: SpanId) {
        self.formats.write(headers, self.id, span, true);
    }

    /// Returns the trace ID in hexadecimal.
    pub(super) fn text(&self) -> String {
        format!("{:032x}", self.id)
    }
}

/// The queue of finished spans. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Spans(Arc<SpanQueue>);

#[derive(Debug, Default)]
struct SpanQueue {
    spans: Mutex<SpanBatch>,
    /// Notified for the first span in the queue, and when a batch is full.
    due: Notify,
    dropped: Counter,
}

#[derive(Debug, Default)]
struct SpanBatch {
    spans: Vec<Bytes>,
    bytes: usize,
}

impl Spans {
    pub(super) fn new(dropped: Counter) -> Self {
        Self(Arc::new(SpanQueue { dropped, ..SpanQueue::default() }))
    }

    pub(super) fn add(&self, span: Bytes) {
        let mut ended = self.0.spans.lock();
        if ended.bytes + span.len() > BUFFER_MAX {
            self.0.dropped.inc();
            return;
        }
        ended.bytes += span.len();
        ended.spans.push(span);
        if ended.spans.len() == 1 || ended.spans.len() == BATCH_MAX {
            self.0.due.notify_one();
        }
    }

    /// Returns the next batch, once it is full or its first span has waited for [`BATCH_WITHIN`].
    pub(crate) async fn batch(&self) -> Vec<Bytes> {
        while self.0.spans.lock().spans.is_empty() {
            self.0.due.notified().await;
        }
        let until = Instant::now() + BATCH_WITHIN;
        while self.0.spans.lock().spans.len() < BATCH_MAX {
            tokio::select! {
                () = self.0.due.notified() => {}
                () = sleep_until(until) => break,
            }
        }
        self.take()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.spans.lock().spans.is_empty()
    }

    /// Counts spans that the collector refused.
    pub(crate) fn refused(&self, count: usize) {
        self.0.dropped.inc_by(count as u64);
    }

    /// Takes up to one batch of spans without waiting.
    pub(crate) fn take(&self) -> Vec<Bytes> {
        let mut ended = self.0.spans.lock();
        let count = ended.spans.len().min(BATCH_MAX);
        let batch: Vec<Bytes> = ended.spans.drain(..count).collect();
        ended.bytes -= batch.iter().map(Bytes::len).sum::<usize>();
        batch
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering};

    use isthmus_model::rules::telemetry::Collector;

    use super::*;

    const PARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

    fn begin(headers: &[(&'static str, &str)], sample: u32, trusts: bool) -> (Option<Trace>, HeaderMap) {
        let collector = Collector { host: "otel".to_owned(), port: 4317, is_grpc: true };
        let fields = headers.iter().map(|(name, value)| (name.parse().expect("valid"), value.parse().expect("valid")));
        let mut headers: HeaderMap = fields.collect();
        let next = AtomicU64::new(5);
        let random = || next.fetch_add(1, Ordering::Relaxed);
        (
            Trace::begin(
                &Tracing::new(collector, sample),
                &mut headers,
                SpanPosition { is_client: true, trusts_sampling: trusts },
                random,
            ),
            headers,
        )
    }

    #[test]
    fn the_first_hop_decides_sampling_and_the_others_follow() {
        let (trace, headers) = begin(&[("traceparent", PARENT)], 0, true);
        let trace = trace.expect("sampled by the client");
        assert_eq!(
            (trace.text().as_str(), trace.parent),
            ("0af7651916cd43dd8448eb211c80319c", Some(0xb7ad_6b71_6920_3331))
        );
        let sent = headers["traceparent"].to_str().expect("text");
        assert_eq!(sent, format!("00-{}-{:016x}-01", trace.text(), trace.span));
        let unsampled = PARENT.replace("-01", "-00");
        let (trace, headers) = begin(&[("traceparent", &unsampled)], SHARE_MAX, true);
        assert!(trace.is_none() && headers["traceparent"] == unsampled, "nothing changes");
        let (trace, headers) = begin(&[], 0, true);
        assert!(trace.is_none() && headers["traceparent"].to_str().expect("text").ends_with("-00"), "decided for all");
    }

    #[test]
    fn untrusted_client_keeps_its_trace_id_but_not_its_sampling_decision() {
        let (trace, headers) = begin(&[("traceparent", PARENT)], 0, false);
        assert!(trace.is_none());
        assert_eq!(headers["traceparent"], PARENT.replace("-01", "-00"), "nobody here writes spans for it");
        let (trace, _) = begin(&[("traceparent", &PARENT.replace("-01", "-00"))], SHARE_MAX, false);
        assert_eq!(trace.expect("sampled here").text(), "0af7651916cd43dd8448eb211c80319c");
    }

    #[tokio::test(start_paused = true)]
    async fn spans_are_batched_until_size_limit_or_timeout() {
        let spans = Spans::default();
        spans.add(Bytes::from_static(b"a"));
        let began = Instant::now();
        assert_eq!(spans.batch().await.len(), 1);
        assert_eq!(began.elapsed(), BATCH_WITHIN);
        (0..BATCH_MAX + 1).for_each(|_| spans.add(Bytes::from_static(b"a")));
        let began = Instant::now();
        assert_eq!((spans.batch().await.len(), spans.take().len()), (BATCH_MAX, 1));
        assert!(began.elapsed().is_zero());
        let large = Bytes::from(vec![0; BUFFER_MAX / 2]);
        (0..5).for_each(|_| spans.add(large.clone()));
        assert_eq!((spans.take().len(), spans.0.dropped.get()), (2, 3));
    }
}
