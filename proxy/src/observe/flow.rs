//! Measures one request or connection, from its start to its last byte.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use http::{HeaderMap, HeaderName};
use http_body::Frame;
use tokio::time::Instant;

use super::operations::{MethodEvidence, OperationCall};
use super::pairs::{Pair, PairOutcome, ReporterSide};
use super::telemetry::{CompletedCall, Details, TelemetrySinks};

/// The response flag of a request that did not fail.
pub(crate) const NONE: &str = "-";
/// Envoy's flag for a client that disconnected before the end of the response.
pub(crate) const CLIENT_LEFT: &str = "DC";
/// Envoy's flag for a response that broke off or never came.
pub(crate) const BROKEN: &str = "UC";
/// Envoy's flag for a response that timed out.
pub(crate) const TIMED_OUT: &str = "UT";
/// The response flag of requests that a policy or an external authorizer denies.
pub(crate) const DENIED: &str = "UAEX";
/// Envoy's flag for a request that exceeds a rate limit.
pub(crate) const RATE_LIMITED: &str = "RL";
/// The gRPC status of a call whose client disconnected.
pub(crate) const GRPC_CANCELLED: u8 = 1;
const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_UNKNOWN: u8 = 2;
const GRPC_PERMISSION_DENIED: u8 = 7;
const GRPC_UNIMPLEMENTED: u8 = 12;
const GRPC_INTERNAL: u8 = 13;
const GRPC_UNAVAILABLE: u8 = 14;
pub(super) const GRPC_UNAUTHENTICATED: u8 = 16;

/// The length of a request's body.
#[derive(Clone)]
pub(crate) enum Length {
    /// The announced length.
    Known(u64),
    /// The bytes counted as they pass.
    Counted(Arc<AtomicU64>),
}

impl Length {
    fn get(&self) -> u64 {
        match self {
            Self::Known(length) => *length,
            Self::Counted(length) => length.load(Ordering::Relaxed),
        }
    }
}

/// Reads the status of a gRPC call from the headers or the trailers of its response.
pub(crate) fn grpc_status(headers: &HeaderMap) -> Option<u8> {
    headers.get(GRPC_STATUS)?.to_str().ok()?.parse().ok().filter(|status| *status <= 16)
}

/// Returns the status that a gRPC client reports for a response without one (gRPC's `http-grpc-status-mapping.md`).
fn assumed_grpc_status(outcome: &PairOutcome) -> u8 {
    match (outcome.code, outcome.flag) {
        (_, CLIENT_LEFT) => GRPC_CANCELLED,
        (400, _) => GRPC_INTERNAL,
        (401, _) => GRPC_UNAUTHENTICATED,
        (403, _) | (200, DENIED) => GRPC_PERMISSION_DENIED,
        (404, _) => GRPC_UNIMPLEMENTED,
        (429 | 502..=504, _) => GRPC_UNAVAILABLE,
        _ => GRPC_UNKNOWN,
    }
}

/// A request in flight. It is counted when this value is dropped together with the response's body.
pub(crate) struct RequestFlow {
    pub(crate) pair: Arc<Pair>,
    pub(crate) started: Instant,
    pub(crate) outcome: PairOutcome,
    pub(crate) is_grpc: bool,
    pub(crate) received: Length,
    pub(crate) sent: u64,
    /// Whether all of the response was sent.
    pub(crate) is_whole: bool,
    /// The details for the access log and traces; `None` if the request can appear in neither.
    pub(crate) details: Option<Details>,
    /// The route and the gRPC method; `None` if the request has neither.
    pub(crate) operation: Option<OperationCall>,
    /// Whether the response is one of gRPC, and comes from the application.
    pub(crate) is_from_grpc_server: bool,
}

impl RequestFlow {
    /// Records a frame of the response's body.
    pub(crate) fn note(&mut self, frame: &Frame<Bytes>, is_last: bool) {
        self.is_whole |= is_last;
        if let Some(data) = frame.data_ref() {
            self.sent += data.len() as u64;
        } else if let Some(trailers) = frame.trailers_ref().filter(|_| self.is_grpc) {
            self.outcome.grpc_status = grpc_status(trailers);
        }
    }

    /// Judges by the response whether the server has the called method. Servers refuse callers before they look for it.
    fn method_evidence(&self) -> MethodEvidence {
        match self.outcome.grpc_status.filter(|_| self.outcome.flag == NONE) {
            _ if !self.is_from_grpc_server => MethodEvidence::None,
            Some(GRPC_UNIMPLEMENTED | GRPC_PERMISSION_DENIED | GRPC_UNAUTHENTICATED) => MethodEvidence::None,
            Some(0) => MethodEvidence::Served,
            _ if self.sent > 0 => MethodEvidence::Served,
            Some(_) => MethodEvidence::Failed,
            None => MethodEvidence::None,
        }
    }
}

impl Drop for RequestFlow {
    fn drop(&mut self) {
        let evidence = self.method_evidence();
        if !self.is_whole && self.outcome.flag == NONE {
            self.outcome.flag = CLIENT_LEFT;
        }
        if self.is_grpc && self.outcome.grpc_status.is_none() {
            self.outcome.grpc_status = Some(assumed_grpc_status(&self.outcome));
        }
        let now = Instant::now();
        let lengths = [self.received.get(), self.sent];
        let took = now.saturating_duration_since(self.started);
        let bucket = self.pair.count_request(now, took, self.outcome, lengths);
        if let Some(operation) = &self.operation {
            operation.count(&self.pair, evidence, self.outcome, bucket, now);
        }
        if let Some(details) = &self.details {
            details
                .telemetry
                .record_call(details, &CompletedCall { pair: &self.pair, outcome: self.outcome, took, lengths });
        }
    }
}

/// The ends of an opaque connection, for its metrics and its line in the access log.
pub(crate) struct ConnectionEnds {
    pub(crate) pair: Arc<Pair>,
    pub(crate) telemetry: TelemetrySinks,
    pub(crate) client: Option<IpAddr>,
    /// The instance or gateway that the connection leads to.
    pub(crate) upstream: Option<SocketAddr>,
    /// The port that was called.
    pub(crate) port: u16,
}

impl ConnectionEnds {
    /// Counts the connection as opened, and starts measuring it.
    pub(crate) fn begin(self) -> ConnectionFlow {
        let Self { pair, telemetry, client, upstream, port } = self;
        pair.count_opened();
        let is_kept = telemetry.keeps(pair.key.reporter == ReporterSide::Source);
        let details = is_kept.then(|| Box::new(Details::of_connection(telemetry, client, upstream, port)));
        ConnectionFlow { pair, started: Instant::now(), flag: NONE, bytes: Default::default(), details }
    }

    /// Records a connection that could not be served.
    pub(crate) fn fail(self, flag: &'static str) {
        self.begin().flag = flag;
    }
}

/// A connection whose bytes are counted as they pass. It is counted as closed when this value is dropped.
pub(crate) struct ConnectionFlow {
    pair: Arc<Pair>,
    started: Instant,
    flag: &'static str,
    /// The bytes from the client, and to it.
    bytes: [AtomicU64; 2],
    details: Option<Box<Details>>,
}

impl ConnectionFlow {
    /// Returns the byte counters of the pair and of this connection. Each has the bytes from the client, then those to
    /// it.
    pub(crate) fn bytes(&self) -> [&[AtomicU64; 2]; 2] {
        [&self.pair.bytes, &self.bytes]
    }
}

impl Drop for ConnectionFlow {
    fn drop(&mut self) {
        self.pair.count_closed(self.flag);
        let Some(details) = &self.details else { return };
        let outcome = PairOutcome { code: 0, grpc_status: None, flag: self.flag };
        let lengths = self.bytes.each_ref().map(|bytes| bytes.load(Ordering::Relaxed));
        details
            .telemetry
            .record_call(details, &CompletedCall { pair: &self.pair, outcome, took: self.started.elapsed(), lengths });
    }
}
