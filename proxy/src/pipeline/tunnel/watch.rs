//! Reports to the balancer whether the server responds on a TCP connection, or either side closes it first.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::net::socket::ByteStream;
use crate::net::tcp::TcpStream;
use crate::upstream::balance::Pick;
use crate::upstream::balance::hangs::CallKind;
use crate::upstream::balance::outcome::AttemptOutcome;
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
    /// The picked destination, until the server sends its first bytes.
    unanswered: Option<&'a Pick>,
    /// The session that carries the connection, if any does.
    session: Option<&'a SessionLiveness>,
    kind: CallKind,
    has_sent: bool,
    has_ended: bool,
    /// When the client began to wait for a response. `None` for an unused connection in a client's pool.
    waits_since: Option<Instant>,
}

impl<'a, S> WatchedClient<'a, S> {
    pub(super) fn new(client: S, pick: &'a Pick, session: Option<&'a SessionLiveness>, port: u16) -> Self {
        let kind = CallKind::from_call(port, None);
        let waits_since = pick.expects_greeting(kind).then(Instant::now);
        Self { client, unanswered: Some(pick), session, kind, has_sent: false, has_ended: false, waits_since }
    }

    /// Records the attempt's outcome when the server ends the connection while the client still awaits its first bytes.
    fn record_unanswered(&mut self, ending: AttemptOutcome) {
        let is_new = |pick: &Pick| !self.has_ended && pick.waiting_since().elapsed() < REJECTION_WINDOW;
        if let Some(pick) = self.unanswered.take_if(|pick| self.waits_since.is_some() || is_new(pick)) {
            pick.record_ending(ending, Instant::now());
        }
    }

    fn record_answer(&mut self) {
        let Some(pick) = self.unanswered.take() else { return };
        if !self.has_sent {
            pick.record_greeting(self.kind);
        }
        let now = Instant::now();
        pick.record_first_bytes(self.waits_since.unwrap_or(now), now);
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
        let Some(pick) = self.unanswered else { return Poll::Ready(read) };
        let now = Instant::now();
        self.has_ended = buf.filled().len() == before;
        if !self.has_ended {
            self.has_sent = true;
            self.waits_since = Some(now);
        } else if let Some(since) = self.waits_since.take().filter(|since| now - *since >= ABANDONED_WAIT_MIN) {
            pick.record_ending_since(since, AttemptOutcome::for_abandoned_call(self.kind, since, self.session), now);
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
        self.record_unanswered(AttemptOutcome::Closed);
        Pin::new(&mut self.client).poll_shutdown(cx)
    }
}
