//! A stream whose reads fail once a future completes, for example when its peer loses trust.
//!
//! The error is injected at the transport, so that every layer above ends too: HTTP/2 connections, which their library
//! keeps alive for open streams even after the handle is dropped, and the tunnels upgraded from them.

use std::fmt;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream that is aborted when a future completes.
pub struct AbortableStream<S> {
    stream: S,
    /// The future that aborts the stream; `None` if there is none or it has completed.
    end: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    ended: bool,
}

impl<S> AbortableStream<S> {
    /// Wraps `stream` so that reads fail once `end` completes.
    pub fn new(stream: S, end: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { stream, end: Some(Box::pin(end)), ended: false }
    }

    /// Wraps `stream` without ever aborting it.
    pub fn endless(stream: S) -> Self {
        Self { stream, end: None, ended: false }
    }

    fn check(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        if let Some(end) = &mut self.end
            && end.as_mut().poll(cx).is_ready()
        {
            self.end = None;
            self.ended = true;
        }
        if self.ended { Err(io::ErrorKind::ConnectionAborted.into()) } else { Ok(()) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for AbortableStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.check(cx)?;
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for AbortableStream<S> {
    delegate_write!(stream);
}

impl<S> fmt::Debug for AbortableStream<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Guarded").field("ended", &self.ended).finish_non_exhaustive()
    }
}
