//! Limits on a service's concurrent traffic from this process (circuit breaking). The balancer limits its retries.
//!
//! Excess requests are refused at once, with the reason. That does not count against the upstreams.
//!
//! A WebSocket or a stream of events may idle for days, like a TCP connection. Once its response has begun, it counts
//! as one, so that subscribers leave room for ordinary requests.

use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use http::Response;
use http::header::CONTENT_TYPE;
use isthmus_model::rules::traffic::CircuitBreaker;
use isthmus_settings::limits::ClientLimits;
use prometheus_client::metrics::gauge::Gauge;

use crate::http::upgrade::is_accepted;
use crate::metrics::FailureReason;
use crate::net::limits::{self as listener, ConnectionLimit, ConnectionPermit};

/// The beginnings of the content types of streams: server-sent events, JSON lines, the streams of the Connect protocol,
/// and gRPC with gRPC-Web. A unary gRPC response looks the same, but ends right after its head.
const STREAM_CONTENT_TYPES: [&str; 4] =
    ["text/event-stream", "application/x-ndjson", "application/connect+", "application/grpc"];

/// One unit of a limit, released on drop.
#[derive(Debug)]
pub struct BreakerPermit(Arc<AtomicUsize>);

impl Drop for BreakerPermit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// The limited resources.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResourceKind {
    /// Concurrent requests.
    Requests,
    /// TCP connections and established streams.
    Connections,
    /// Requests and connections that wait for a session.
    Pending,
}

/// A limit is reached.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{limit} {kind} to this service are under way from here already")]
pub struct BreakerOverflow {
    kind: ResourceKind,
    limit: usize,
}

impl fmt::Display for ResourceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Requests => "requests",
            Self::Connections => "connections",
            Self::Pending => "requests and connections that wait for a session",
        })
    }
}

/// Concurrent traffic of one service. The limits are passed with each call, as they may change; existing traffic
/// counts.
#[derive(Debug)]
pub struct Permits {
    requests: Arc<AtomicUsize>,
    connections: Arc<AtomicUsize>,
    /// The connections of clients without a sidecar.
    strangers: ConnectionLimit,
    pending: Arc<AtomicUsize>,
}

impl Default for Permits {
    fn default() -> Self {
        let limits =
            listener::ListenerLimits::for_service(CircuitBreaker::default().connections, ClientLimits::DEFAULT);
        let strangers = ConnectionLimit::new(limits, Gauge::default());
        Self { requests: Arc::default(), connections: Arc::default(), strangers, pending: Arc::default() }
    }
}

impl Permits {
    /// Counts a TCP connection of a client without a sidecar, in addition to [`ResourceKind::Connections`].
    ///
    /// # Errors
    /// The limit that was reached.
    pub fn admit_connection(
        &self,
        source: IpAddr,
        limits: &CircuitBreaker,
        clients: ClientLimits,
    ) -> Result<ConnectionPermit, FailureReason> {
        self.strangers.try_admit_within(source, &listener::ListenerLimits::for_service(limits.connections, clients))
    }

    /// Whether any permit is held.
    #[must_use]
    pub fn are_taken(&self) -> bool {
        let counts = [&self.requests, &self.connections, &self.pending];
        counts.iter().any(|count| count.load(Ordering::Acquire) > 0)
    }

    /// Takes a permit.
    ///
    /// # Errors
    /// [`BreakerOverflow`], if the limit for `kind` is reached.
    pub fn try_acquire(&self, kind: ResourceKind, limits: &CircuitBreaker) -> Result<BreakerPermit, BreakerOverflow> {
        let (taken, limit) = match kind {
            ResourceKind::Requests => (&self.requests, limits.requests),
            ResourceKind::Connections => (&self.connections, limits.connections),
            ResourceKind::Pending => (&self.pending, limits.pending),
        };

        let one_more = |count: usize| (count < limit).then_some(count + 1);
        match taken.try_update(Ordering::AcqRel, Ordering::Acquire, one_more) {
            Ok(_) => Ok(BreakerPermit(taken.clone())),
            Err(_) => Err(BreakerOverflow { kind, limit }),
        }
    }

    /// Returns the permit to hold until `response` ends: a connection's for a stream, and otherwise that of its
    /// `request`. At the limit of connections, a stream remains a request, because the application has accepted it.
    pub(crate) fn for_response<B>(
        &self,
        request: BreakerPermit,
        response: &Response<B>,
        limits: &CircuitBreaker,
    ) -> BreakerPermit {
        if limits.counts_streams_as_requests() || !is_stream(response) {
            return request;
        }
        self.try_acquire(ResourceKind::Connections, limits).unwrap_or(request)
    }
}

/// Whether `response` switches the protocol, or begins a stream of messages.
fn is_stream<B>(response: &Response<B>) -> bool {
    let Some(content_type) = response.headers().get(CONTENT_TYPE).filter(|_| response.status().is_success()) else {
        return is_accepted(response);
    };
    STREAM_CONTENT_TYPES.iter().any(|prefix| {
        content_type.as_bytes().get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix.as_bytes()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn permits_are_counted_per_resource_kind_and_released_on_drop() {
        let permits = Permits::default();
        let limits = CircuitBreaker { requests: 1, connections: 1, pending: 0, retries: 1, is_requests_stated: true };
        let request = permits.try_acquire(ResourceKind::Requests, &limits).expect("free");
        let full = permits.try_acquire(ResourceKind::Requests, &limits).expect_err("taken");
        assert_eq!(full.to_string(), "1 requests to this service are under way from here already");
        assert!(
            permits.try_acquire(ResourceKind::Connections, &limits).is_ok()
                && permits.try_acquire(ResourceKind::Pending, &limits).is_err()
        );
        assert!(permits.are_taken());
        drop(request);
        assert!(permits.try_acquire(ResourceKind::Requests, &limits).is_ok() && !permits.are_taken());
    }

    /// Whether a request still counts as one after a response with this status and content type has begun.
    fn remains_request(status: u16, content_type: &str, limits: &CircuitBreaker) -> bool {
        let permits = Permits::default();
        let request = permits.try_acquire(ResourceKind::Requests, limits).expect("free");
        let response = Response::builder().status(status).header(CONTENT_TYPE, content_type).body(()).expect("valid");
        let _held = permits.for_response(request, &response, limits);

        let requests = permits.requests.load(Ordering::Acquire);
        assert_eq!(requests + permits.connections.load(Ordering::Acquire), 1);
        requests == 1
    }

    #[test]
    fn established_streams_count_as_connections_and_other_responses_as_requests() {
        let limits = CircuitBreaker::default();
        for content_type in ["Text/Event-Stream; charset=utf-8", "application/grpc", "application/grpc-web+proto"] {
            assert!(!remains_request(200, content_type, &limits), "{content_type}");
            assert!(remains_request(503, content_type, &limits), "{content_type}");
        }
        assert!(!remains_request(101, "", &limits));
        assert!(remains_request(200, "application/octet-stream", &limits));
        assert!(remains_request(200, "", &limits));
    }

    #[test]
    fn stream_remains_a_request_under_a_stated_limit_or_without_room_for_a_connection() {
        let usual = CircuitBreaker::default;
        assert!(remains_request(101, "", &CircuitBreaker { is_requests_stated: true, ..usual() }));
        assert!(remains_request(101, "", &CircuitBreaker { requests: 100, ..usual() }), "from a saved catalog");
        assert!(remains_request(101, "", &CircuitBreaker { connections: 0, ..usual() }));
    }

    #[test]
    fn connections_are_limited_per_client_and_in_total() {
        let permits = Permits::default();
        let limits = CircuitBreaker { connections: 3, ..CircuitBreaker::default() };
        let enter = |client: u8| {
            let clients = ClientLimits { connections: 2, requests: 0 };
            permits.admit_connection([10, 0, 0, client].into(), &limits, clients)
        };
        let _held = [enter(1).expect("room"), enter(1).expect("room")];
        assert_eq!(enter(1).err(), Some(FailureReason::Source));
        let _other = enter(2).expect("room");
        assert_eq!(enter(3).err(), Some(FailureReason::Total));
    }

    #[test]
    fn existing_traffic_counts_against_a_new_limit() {
        let permits = Permits::default();
        let usual = CircuitBreaker::default();
        let begun: Vec<BreakerPermit> =
            (0..3).filter_map(|_| permits.try_acquire(ResourceKind::Requests, &usual).ok()).collect();
        let two = CircuitBreaker { requests: 2, ..CircuitBreaker::default() };
        assert!(permits.try_acquire(ResourceKind::Requests, &two).is_err());
        drop(begun);
        let held: Vec<BreakerPermit> =
            (0..3).filter_map(|_| permits.try_acquire(ResourceKind::Requests, &two).ok()).collect();
        assert_eq!(held.len(), 2);
        assert!(permits.try_acquire(ResourceKind::Requests, &usual).is_ok(), "and so does what is wider");
    }
}
