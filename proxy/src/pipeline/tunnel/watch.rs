//! Reports to the balancer whether the server responds on a TCP connection, or either side closes it first. On the
//! landing side, records the server's answers as its [progress](crate::upstream::progress).

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use isthmus_decision::balancer::AttemptObservation;
use isthmus_decision::call_kind::{CONNECTION_PROFILE, CallKind};
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::net::socket::{BoxedStream, ByteStream};
use crate::net::tcp::TcpStream;
use crate::pipeline::context::{Connection, ConnectionScope};
use crate::upstream::balance::Pick;
use crate::upstream::balance::outcome::abandoned_outcome;
use crate::upstream::progress::InstanceProgress;
use crate::upstream::session::SessionLiveness;

/// The minimum wait after which a client's close is recorded as an abandoned call. A client that closes sooner is
/// probing the port, or only sends.
const ABANDONED_WAIT_MIN: Duration = Duration::from_millis(100);
/// A server's close within this time is a rejection, even if the client has sent nothing yet. A later close only ends
/// an idle connection.
const REJECTION_WINDOW: Duration = Duration::from_secs(1);

/// A client's stream that reports to the balancer whether the server responds.
pub(super) struct WatchedClient<'a, S> {
    client: S,
    pick: &'a mut Pick,
    /// Whether the server has sent no bytes yet, and has not ended the connection.
    is_unanswered: bool,
    /// The session that carries the connection, if any does.
    session: Option<&'a SessionLiveness>,
    kind: CallKind,
    /// Whether the client has sent bytes since the server's last ones.
    has_sent: bool,
    has_ended: bool,
    /// When the client began to wait for a response. `None` for an unused connection in a client's pool.
    waits_since: Option<Instant>,
}

impl<'a, S> WatchedClient<'a, S> {
    pub(super) fn new(client: S, pick: &'a mut Pick, session: Option<&'a SessionLiveness>, port: u16) -> Self {
        let kind = CallKind::from_call(port, None);
        let waits_since = pick.balancer().decide(|state, now| state.expects_greeting(kind).then_some(now.into()));
        Self { client, pick, is_unanswered: true, session, kind, has_sent: false, has_ended: false, waits_since }
    }

    /// Records the attempt's outcome when the server ends the connection while the client still awaits its first bytes.
    fn record_unanswered(&mut self, ending: AttemptOutcome) {
        let is_new = || !self.has_ended && Instant::from_std(self.pick.waiting_since()).elapsed() < REJECTION_WINDOW;
        if self.is_unanswered && (self.waits_since.is_some() || is_new()) {
            self.is_unanswered = false;
            self.pick.record_ending(ending);
        }
    }

    fn record_answer(&mut self) {
        let has_sent = std::mem::take(&mut self.has_sent);
        if std::mem::take(&mut self.is_unanswered) {
            let since = self.waits_since.unwrap_or_else(Instant::now).into_std();
            self.pick.record(AttemptObservation::FirstBytes { since, is_greeting: !has_sent });
        } else if has_sent && self.pick.is_watched() {
            self.pick.record(AttemptObservation::FurtherAnswer);
        }
    }
}

impl<S: ByteStream> ByteStream for WatchedClient<'_, S> {
    fn socket(&self) -> Option<&TcpStream> {
        self.client.socket()
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.record_unanswered(AttemptOutcome::ConnectionBroken);
        self.client.poll_reset(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WatchedClient<'_, S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = ready!(Pin::new(&mut self.client).poll_read(cx, buf));
        self.has_sent |= buf.filled().len() > before;
        if !self.is_unanswered {
            return Poll::Ready(read);
        }

        let now = Instant::now();
        self.has_ended = buf.filled().len() == before;
        if !self.has_ended {
            self.waits_since = Some(now);
        } else if let Some(since) = self.waits_since.take().filter(|since| now - *since >= ABANDONED_WAIT_MIN) {
            let outcome = abandoned_outcome(self.kind, since, self.session);
            self.pick.record(AttemptObservation::ClientLeft { since: since.into_std(), outcome });
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WatchedClient<'_, S> {
    delegate_write!(client: is_write_vectored, poll_flush);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        if !buf.is_empty() {
            self.record_answer();
        }
        Pin::new(&mut self.client).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.record_answer();
        Pin::new(&mut self.client).poll_write_vectored(cx, bufs)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self.is_unanswered && self.has_sent && self.has_ended {
            self.pick.record(AttemptObservation::SilentEnd);
        }
        self.record_unanswered(AttemptOutcome::Closed);
        Pin::new(&mut self.client).poll_shutdown(cx)
    }
}

/// Returns the record of the instance at `address`, if a standby of the session's service may depend on it.
pub(super) fn instance_progress(connection: &Connection, address: SocketAddr) -> Option<Arc<InstanceProgress>> {
    let ConnectionScope::Session(session, _) = &connection.scope else { return None };
    let plane = &connection.plane;
    let is_watched = plane.view().services.get(&session.service)?.options.may_have_standby;
    is_watched.then(|| plane.balancer().instances.for_instance(address))
}

/// Returns a stream to a server that records the server's answers in `progress`, if there is any.
pub(super) fn watch_server(server: BoxedStream, progress: Option<Arc<InstanceProgress>>) -> BoxedStream {
    match progress {
        Some(progress) => Box::new(WatchedServer { server, progress, owes_answer: true }),
        None => server,
    }
}

/// A server's stream. Its first bytes are an answer, and so are those that follow bytes of the client. A client that
/// gives up closes only its own direction, so late answers arrive without a witness.
struct WatchedServer {
    server: BoxedStream,
    progress: Arc<InstanceProgress>,
    owes_answer: bool,
}

impl WatchedServer {
    fn record_read(&mut self, len: usize) {
        if len > 0 && std::mem::take(&mut self.owes_answer) {
            self.progress.record_success(CONNECTION_PROFILE, Instant::now());
        }
    }
}

impl ByteStream for WatchedServer {
    fn socket(&self) -> Option<&TcpStream> {
        self.server.socket()
    }

    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, len_max: usize) -> Poll<io::Result<Bytes>> {
        let chunk = ready!(self.server.poll_read_chunk(cx, len_max))?;
        self.record_read(chunk.len());
        Poll::Ready(Ok(chunk))
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.server.poll_reset(cx)
    }
}

impl AsyncRead for WatchedServer {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        ready!(Pin::new(&mut self.server).poll_read(cx, buf))?;
        self.record_read(buf.filled().len() - before);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for WatchedServer {
    delegate_write!(server: poll_flush, poll_shutdown);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.owes_answer |= !buf.is_empty();
        Pin::new(&mut self.server).poll_write(cx, buf)
    }
}
