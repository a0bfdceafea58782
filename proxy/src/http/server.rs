//! Serves clients, within this data plane's limits.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use http::{Request, Response};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::idle::watched;
use super::{Body, RequestBody, h1, h2};
use crate::net::flow_control::{CONNECTION_WINDOW, STREAM_WINDOW};
use crate::net::socket::{BoxedStream, Prefixed};

/// Time limit of a request's head: nginx's `client_header_timeout`.
pub const HEAD_WITHIN: Duration = Duration::from_secs(60);
/// How long a client's connection stays open between requests. Google's load balancers keep theirs for 600 s, and
/// answer 502 if the server closes first.
pub const KEEP_ALIVE_FOR: Duration = Duration::from_secs(620);
/// Header fields in one HTTP/1 message: nginx's `max_headers`.
pub const FIELDS_MAX: usize = 1_000;
/// Bytes of a request's HTTP/1 head. The load balancers of AWS and Google take 64 KiB, and add fields of their own.
pub const HEAD_BYTES_MAX: usize = 96 * 1024;
/// Bytes of a response's HTTP/1 head: as many as Google's load balancers take.
pub const RESPONSE_HEAD_BYTES_MAX: usize = 128 * 1024;
/// Decoded bytes of a client's HTTP/2 header list: those of an HTTP/1 head, and the 32 that HPACK counts for each
/// field.
pub const HEADER_LIST_BYTES_MAX: u32 = 128 * 1024;
/// The same from a data plane or an application, with room for any head and the fields that data planes add.
pub const SHARED_HEADER_LIST_BYTES_MAX: u32 = 160 * 1024;
/// Concurrent requests on one HTTP/2 connection. Applications keep hundreds of streams open, one for each subscription.
/// nginx allows 128 (`http2_max_concurrent_streams`).
pub const STREAMS_MAX: u32 = 2_000;
/// Concurrent requests of a client within the cluster: half of a service's default limit of connections. A gRPC channel
/// has one connection, and at this limit it queues all further calls, whereas a data plane opens another session.
pub const SINGLE_CLIENT_STREAMS_MAX: u32 = 8_192;
/// Streams that a client may reset before they are accepted (rapid reset): beyond it, GOAWAY. Envoy allows 250, and
/// a browser that leaves a page cancels all its requests at once.
pub const RESETS_PENDING_MAX: usize = 256;
/// Streams reset for the client's own errors (the `MadeYouReset` attack): beyond it, GOAWAY.
/// nginx closes a connection after 128 refused streams.
pub const RESETS_PROVOKED_MAX: usize = 128;
/// Limit for a data plane, which is authenticated and forwards many clients' resets: all of its streams.
pub const SHARED_RESETS_PENDING_MAX: usize = STREAMS_MAX as usize;
/// Frames that a data plane may send for closed streams during a session: years' worth, even if clients cancel all the
/// time. `h2` counts each as an error of its sender, although it may have been in flight.
pub const SHARED_RESETS_PROVOKED_MAX: usize = 1 << 30;
/// Locally reset streams that are remembered, so that their late frames are not errors: five times the stream limit.
/// Each takes a few hundred bytes.
pub const RESETS_REMEMBERED_MAX: usize = 5 * STREAMS_MAX as usize;
/// How long they are remembered: the slowest round trip, plus queueing in buffers.
pub const RESETS_REMEMBERED_FOR: Duration = Duration::from_secs(5);
/// Budget of `h2` for small frames queued on one client's connection. It counts the bytes by which each is shorter than
/// 256, so a full window of 50-byte messages fits. They may all arrive before the first is read.
pub const SMALL_FRAMES_BUDGET: usize = 5 * CONNECTION_WINDOW as usize;
/// Bytes that may be in flight on a connection that many clients share: 16 stream windows at their largest.
pub const SHARED_WINDOW: u32 = 256 * STREAM_WINDOW;
/// Bytes of one frame between data planes: bulk needs few frames, and each takes about 10 ms at 100 Mbit/s.
pub const SHARED_FRAME_MAX: u32 = 128 * 1024;
/// Bytes that a session's TLS buffers at once: a frame with its header. The excess would need a record, a system call
/// and a packet of its own. They are held only until the socket takes them.
pub const SHARED_RECORDS_MAX: usize = SHARED_FRAME_MAX as usize + 1024;
/// Bytes of one frame from a client: the protocol's default. gRPC Go takes 16 KiB too.
pub(super) const FRAME_MAX: u32 = 16 * 1024;
/// The most bytes that `h2` queues for a stream between data planes. The memory budget may allow less.
pub const SHARED_SEND_BUFFER: usize = 256 * 1024;
/// The most bytes that `h2` queues for a client's stream. The small buffer costs no throughput, because it holds only
/// bytes that wait for the socket, not those in flight.
pub const SEND_BUFFER: usize = 64 * 1024;
/// Interval of the pings to an HTTP/2 client.
pub const PING_EVERY: Duration = Duration::from_secs(10);
/// How long the client may take to answer a ping. gRPC waits 20 s (its keepalive timeout).
pub const PING_ACK_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a data plane of another cluster may send nothing, or leave data unread. Pings queue behind a full window of
/// data in the gateway, and the peer's first WINDOW_UPDATE follows a third of that window, so this timeout allows links
/// as slow as 10 kbit/s. The gateway observes the link directly, and closes a dead session after
/// [`SESSION_LIVENESS_TIMEOUT`].
pub const REMOTE_LIVENESS_TIMEOUT: Duration = Duration::from_secs(300);
/// The time without peer activity after which a session is considered dead. Until then its streams wait, because a
/// migrating machine or a CPU-starved process recovers.
pub const SESSION_LIVENESS_TIMEOUT: Duration = Duration::from_secs(60);

/// The protocol of a client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DownstreamProtocol {
    /// HTTP/1.0 or HTTP/1.1.
    Http1,
    /// HTTP/2 with prior knowledge.
    Http2,
    /// Anything else.
    Bytes,
}

/// Clients on a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerKind {
    /// One client from outside, with the idle timeout of its streams.
    ExternalHosts(Duration),
    /// One client.
    SingleClient,
    /// A data plane of this cluster, with many clients that must not affect each other.
    SameCluster,
    /// A data plane of another cluster, with many clients.
    OtherCluster,
}

impl PeerKind {
    pub(super) fn is_session(self) -> bool {
        matches!(self, Self::SameCluster | Self::OtherCluster)
    }

    /// How long the peer may show no activity while a ping is outstanding.
    pub(super) fn liveness_timeout(self) -> Duration {
        if self == Self::OtherCluster { REMOTE_LIVENESS_TIMEOUT } else { PING_ACK_TIMEOUT }
    }
}

/// The end of the wait for a client's next request, in milliseconds after the connection began. The timer checks it
/// when it fires, so that requests need not reset the timer.
pub(super) struct IdleDeadline {
    began: Instant,
    until: AtomicU64,
}

impl IdleDeadline {
    const NEVER: u64 = u64::MAX;

    /// Begins the wait for the first request.
    pub(super) fn new() -> Self {
        let waiting = Self { began: Instant::now(), until: AtomicU64::new(Self::NEVER) };
        waiting.begin_head();
        waiting
    }

    /// Begins the wait for a further request.
    pub(super) fn begin(&self) {
        self.until.store(self.after(KEEP_ALIVE_FOR), Ordering::Relaxed);
    }

    /// Shortens the wait, because a part of the request's head has come.
    pub(super) fn begin_head(&self) {
        self.until.fetch_min(self.after(HEAD_WITHIN), Ordering::Relaxed);
    }

    pub(super) fn end(&self) {
        self.until.store(Self::NEVER, Ordering::Relaxed);
    }

    fn after(&self, wait: Duration) -> u64 {
        u64::try_from((self.began.elapsed() + wait).as_millis()).unwrap_or(Self::NEVER)
    }

    /// Resolves when the wait is over.
    pub(super) async fn takes_too_long(&self) {
        while let left @ 1.. = self.until.load(Ordering::Relaxed).saturating_sub(self.after(Duration::ZERO)) {
            sleep(Duration::from_millis(left).min(HEAD_WITHIN)).await;
        }
    }
}

/// Answers a client's requests: one type for all handlers, as [`BoxedStream`] is for connections.
pub type Handler = Arc<dyn Fn(Request<RequestBody>) -> Answering + Send + Sync>;

/// A pending response.
pub type Answering = Pin<Box<dyn Future<Output = Response<Body>> + Send>>;

/// Serves one client's requests in the given version. `quiet` is the idle timeout of a client from outside: for its
/// connection with HTTP/1, for each stream with HTTP/2. For `can_serve`, see [`h1::server::serve`].
pub async fn serve_client(
    stream: Prefixed<BoxedStream>,
    protocol: DownstreamProtocol,
    quiet: Option<Duration>,
    drain: &CancellationToken,
    can_serve: impl FnOnce() -> bool,
    handle: Handler,
) {
    // Each in its own box, so that a connection only takes the memory that its version needs.
    match (protocol, quiet) {
        (DownstreamProtocol::Http2, _) => {
            let carries = quiet.map_or(PeerKind::SingleClient, PeerKind::ExternalHosts);
            Box::pin(h2::server::serve(Box::new(stream), carries, None, drain.cancelled(), handle)).await;
        }
        (_, quiet) => {
            let serving = h1::server::serve(stream, drain, can_serve, |request| handle(request));
            match quiet {
                Some(quiet) => watched(quiet, serving).await,
                None => Box::pin(serving).await,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::Empty;
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use tokio::io::duplex;
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn idle_http2_connection_gets_goaway_even_if_it_answers_pings() {
        const LONG: Duration = Duration::from_secs(200);
        for carries in [PeerKind::SingleClient, PeerKind::ExternalHosts(2 * LONG)] {
            let (near, far) = duplex(1 << 16);
            let handle = |_| -> Answering {
                Box::pin(async {
                    sleep(LONG).await;
                    Response::new(Body::empty())
                })
            };
            tokio::spawn(h2::server::serve(Box::new(far), carries, None, std::future::pending(), Arc::new(handle)));
            let session = hyper::client::conn::http2::handshake(TokioExecutor::new(), TokioIo::new(near)).await;
            let (mut send, connection) = session.expect("a session");
            let ended = tokio::spawn(connection);
            let began = Instant::now();
            sleep(HEAD_WITHIN / 2).await;
            let request = Request::get("http://a/").body(Empty::<Bytes>::new()).expect("a request");
            send.send_request(request).await.expect("an answer, however long it takes");
            ended.await.expect("joined").expect("in order: it was told to go");
            assert_eq!(began.elapsed().as_secs(), (HEAD_WITHIN / 2 + LONG + KEEP_ALIVE_FOR).as_secs(), "{carries:?}");
        }
    }
}
