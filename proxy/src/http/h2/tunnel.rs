//! A CONNECT stream as a byte stream.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes};
use h2::{RecvStream, SendStream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::data::Data;
use super::flow::{Flow, Meter};
use super::server::Open;
use crate::net::socket::ByteStream;

/// Both directions of the stream. Dropping it before they have ended resets the stream.
pub(super) struct Tunnel {
    outgoing: SendStream<Bytes>,
    sent: Option<Meter>,
    incoming: Data,
    /// Data received but not yet read.
    unread: Bytes,
    /// Counts the stream as open, on the server side.
    _open: Option<Open>,
}

impl Tunnel {
    pub(super) fn new(
        outgoing: SendStream<Bytes>,
        incoming: RecvStream,
        flow: Option<&Arc<Flow>>,
        open: Option<Open>,
    ) -> Self {
        let meter = || flow.map(|flow| Meter::new(flow, None));
        Self { outgoing, sent: meter(), incoming: Data::new(incoming, meter()), unread: Bytes::new(), _open: open }
    }

    /// Why nothing more can be written.
    fn refusal(&mut self, cx: &mut Context<'_>) -> io::Error {
        match self.outgoing.poll_reset(cx) {
            Poll::Ready(Err(error)) => to_io(error),
            Poll::Ready(Ok(_)) | Poll::Pending => io::ErrorKind::BrokenPipe.into(),
        }
    }
}

/// Maps a stream reset with any reason to a TCP connection reset.
fn to_io(error: h2::Error) -> io::Error {
    if error.is_io() {
        error.into_io().unwrap_or_else(|| io::ErrorKind::ConnectionReset.into())
    } else {
        io::Error::new(io::ErrorKind::ConnectionReset, error)
    }
}

/// Only the connection that carries it has timeouts.
impl ByteStream for Tunnel {
    fn set_user_timeout(&self, _: Duration) {}
}

impl AsyncRead for Tunnel {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() == 0 {
            self.incoming.join(cx);
            return Poll::Ready(Ok(()));
        }
        while self.unread.is_empty() {
            match ready!(self.incoming.poll(cx)) {
                Some(Ok(data)) => self.unread = data,
                Some(Err(error)) => return Poll::Ready(Err(to_io(error))),
                None => return Poll::Ready(Ok(())),
            }
        }
        let count = self.unread.len().min(buf.remaining());
        buf.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        self.incoming.release(count);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Tunnel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            return Poll::Ready(Ok(0));
        }
        self.outgoing.reserve_capacity(bytes.len());
        while self.outgoing.capacity() == 0 {
            if !matches!(ready!(self.outgoing.poll_capacity(cx)), Some(Ok(_))) {
                return Poll::Ready(Err(self.refusal(cx)));
            }
        }
        let count = self.outgoing.capacity().min(bytes.len());
        self.sent.iter_mut().for_each(|meter| meter.count(count));
        match self.outgoing.send_data(Bytes::copy_from_slice(&bytes[..count]), false) {
            Ok(()) => Poll::Ready(Ok(count)),
            Err(_) => Poll::Ready(Err(self.refusal(cx))),
        }
    }

    /// The connection's task writes by itself.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self.outgoing.send_data(Bytes::new(), true) {
            Ok(()) => Poll::Ready(Ok(())),
            Err(_) => Poll::Ready(Err(self.refusal(cx))),
        }
    }
}
