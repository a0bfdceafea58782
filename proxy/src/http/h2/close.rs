//! Notes when a client closes its connection in order, for its [detached](crate::http::detached) requests.
//!
//! `h2` reports a close and a reset alike, and drops the requests that it has read but not handed out yet. So the end
//! of the input is held back until they are accepted.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};

use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;

use crate::http::detached;
use crate::net::socket::{BoxedStream, ByteStream, has_ended};

/// The orderly close of a client's connection.
#[derive(Default)]
pub(super) struct ClientClose {
    /// When it was read. `None` within if the client had long been silent.
    at: OnceLock<Option<Instant>>,
    is_held: AtomicBool,
}

impl ClientClose {
    /// Wraps the client's stream.
    pub(super) fn watch(self: &Arc<Self>, stream: BoxedStream) -> BoxedStream {
        // The first write to a client that has closed draws a reset, after which the kernel has no times.
        let socket = stream.socket().filter(|socket| has_ended(socket));
        if socket.is_some() && detached::deadline(socket, Instant::now()).is_none() {
            self.at.get_or_init(|| None);
        }
        Box::new(WatchedStream { stream, close: self.clone(), has_failed: false })
    }

    /// Holds back the end of the input from now on.
    pub(super) fn hold(&self) {
        self.is_held.store(true, Ordering::Relaxed);
    }

    /// Passes on the end of the input, if it has come. Call it whenever no request is left to accept.
    pub(super) fn release(&self, cx: &Context<'_>) {
        if self.at().is_some() && self.is_held.swap(false, Ordering::Relaxed) {
            cx.waker().wake_by_ref();
        }
    }

    /// Returns the time of a close that has followed the client's last bytes at once.
    pub(super) fn at(&self) -> Option<Instant> {
        *self.at.get()?
    }
}

struct WatchedStream {
    stream: BoxedStream,
    close: Arc<ClientClose>,
    /// Whether a write has failed. A socket reports a reset once, and then reads as closed.
    has_failed: bool,
}

impl WatchedStream {
    /// Returns `whole` for a write to a client that has closed, so that its last frames are still read. After a reset
    /// without a close, the error is of another kind.
    fn after_write<T>(&mut self, written: io::Result<T>, whole: impl FnOnce() -> T) -> io::Result<T> {
        written.or_else(|error| {
            self.has_failed |= error.kind() != io::ErrorKind::BrokenPipe;
            if self.has_failed { Err(error) } else { Ok(whole()) }
        })
    }
}

impl AsyncRead for WatchedStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        let is_end = match &read {
            Ok(()) => room > 0 && buf.remaining() == room,
            // Many clients close without a TLS `close_notify`.
            Err(error) => error.kind() == io::ErrorKind::UnexpectedEof,
        };
        if is_end && !self.has_failed {
            let now = Instant::now();
            let at = self.close.at.get_or_init(|| detached::deadline(self.stream.socket(), now).map(|_| now));
            if at.is_some() && self.close.is_held.load(Ordering::Relaxed) {
                return Poll::Pending;
            }
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for WatchedStream {
    delegate_write!(stream: is_write_vectored, poll_shutdown);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        Poll::Ready(self.after_write(written, || buf.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        Poll::Ready(self.after_write(written, || bufs.iter().map(|buf| buf.len()).sum()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(self.after_write(flushed, || ()))
    }
}

impl ByteStream for WatchedStream {}
