//! A CONNECT stream as a byte stream.
//!
//! A TCP reset is sent as trailers, because RST_STREAM would discard the data queued before it.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::data::DataReader;
use super::length::BodyLength;
use super::server::OpenStreamGuard;
use super::window::Inflow;
use super::writer::DataWriter;
use crate::net::socket::ByteStream;

/// The trailer that signals a TCP reset.
const RESET_TRAILER: HeaderName = HeaderName::from_static("x-isthmus-reset");
/// How long to let queued data drain before resetting a stream whose sending side has ended. `h2` does not report when
/// its queue is empty.
const RESET_DRAIN_DELAY: Duration = Duration::from_secs(1);

/// The state of the sending direction.
enum SendState {
    Open,
    /// The sending side has ended. Holds the [`RESET_DRAIN_DELAY`] timer once a reset is requested.
    Ended(Option<Pin<Box<Sleep>>>),
    Reset,
}

/// Both directions of the stream. Dropping it before they have ended resets the stream.
pub(super) struct Http2Tunnel {
    outgoing: DataWriter,
    sending: SendState,
    incoming: DataReader,
    /// Data received but not yet read.
    unread: Bytes,
    /// Counts the stream as open, on the server side.
    _open: Option<OpenStreamGuard>,
}

impl Http2Tunnel {
    pub(super) fn new(
        outgoing: SendStream<Bytes>,
        incoming: RecvStream,
        inflow: &Arc<Inflow>,
        open: Option<OpenStreamGuard>,
    ) -> Self {
        Self {
            outgoing: DataWriter::new(outgoing, inflow, BodyLength::Unknown, inflow.meter(None)),
            sending: SendState::Open,
            incoming: DataReader::new(incoming, inflow, BodyLength::Unknown, None),
            unread: Bytes::new(),
            _open: open,
        }
    }

    /// Sends as many of `len` bytes as the peer takes. `first` returns that many.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        len: usize,
        first: impl FnOnce(usize) -> Bytes,
    ) -> Poll<io::Result<usize>> {
        ready!(self.outgoing.poll_queue(cx));
        let wanted = self.outgoing.chunk_len(len, false);
        let Some(Ok(capacity)) = ready!(self.outgoing.poll_capacity(cx, wanted)) else {
            return Poll::Ready(Err(self.refusal(cx)));
        };
        let count = capacity.min(wanted);
        match self.outgoing.send_data(first(count), false) {
            Ok(()) => Poll::Ready(Ok(count)),
            Err(_) => Poll::Ready(Err(self.refusal(cx))),
        }
    }

    /// Why nothing more can be written.
    fn refusal(&mut self, cx: &mut Context<'_>) -> io::Error {
        match self.outgoing.poll_reset(cx) {
            Poll::Ready(Err(error)) => to_io(error),
            Poll::Ready(Ok(_)) | Poll::Pending => io::ErrorKind::BrokenPipe.into(),
        }
    }
}

/// Maps a stream reset with any reason, and a session that ends unannounced, to a TCP connection reset.
fn to_io(error: h2::Error) -> io::Error {
    match error.get_io().map(io::Error::kind) {
        None | Some(io::ErrorKind::UnexpectedEof) => io::Error::new(io::ErrorKind::ConnectionReset, error),
        Some(kind) => io::Error::new(kind, error),
    }
}

impl ByteStream for Http2Tunnel {
    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, len_max: usize) -> Poll<io::Result<Bytes>> {
        while self.unread.is_empty() {
            match ready!(self.incoming.poll(cx)) {
                Some(Ok(data)) => self.unread = data,
                Some(Err(error)) => return Poll::Ready(Err(to_io(error))),
                None => {
                    let trailers = ready!(self.incoming.poll_trailers(cx)).and_then(Result::ok);
                    let is_reset = trailers.is_some_and(|trailers| trailers.contains_key(RESET_TRAILER));
                    return Poll::Ready(if is_reset {
                        Err(io::ErrorKind::ConnectionReset.into())
                    } else {
                        Ok(Bytes::new())
                    });
                }
            }
        }
        let count = self.unread.len().min(len_max);
        self.incoming.release(count);
        // Unlike `advance`, this frees the frame with its last byte.
        Poll::Ready(Ok(self.unread.split_to(count)))
    }

    fn poll_write_chunk(&mut self, cx: &mut Context<'_>, chunk: &Bytes) -> Poll<io::Result<usize>> {
        self.poll_send(cx, chunk.len(), |count| chunk.slice(..count))
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if matches!(self.sending, SendState::Open) {
            self.sending = SendState::Reset;
            if self
                .outgoing
                .send_trailers(HeaderMap::from_iter([(RESET_TRAILER, HeaderValue::from_static("1"))]))
                .is_err()
            {
                return Poll::Ready(());
            }
        }
        // Once both directions have ended, dropping the stream cancels nothing. The end of the incoming direction wakes
        // the reader.
        if self.incoming.has_ended() || self.outgoing.poll_reset(cx).is_ready() {
            return Poll::Ready(());
        }
        let SendState::Ended(timer) = &mut self.sending else { return Poll::Pending };
        timer.get_or_insert_with(|| Box::pin(sleep(RESET_DRAIN_DELAY))).as_mut().poll(cx)
    }
}

impl AsyncRead for Http2Tunnel {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if buf.remaining() == 0 {
            self.incoming.join(cx);
            return Poll::Ready(Ok(()));
        }
        let chunk = ready!(self.poll_read_chunk(cx, buf.remaining()))?;
        buf.put_slice(&chunk);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Http2Tunnel {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        if bytes.is_empty() {
            let is_broken = self.outgoing.poll_reset(cx).is_ready();
            return Poll::Ready(if is_broken { Err(self.refusal(cx)) } else { Ok(0) });
        }
        self.poll_send(cx, bytes.len(), |count| Bytes::copy_from_slice(&bytes[..count]))
    }

    /// The connection's task writes by itself.
    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.sending = SendState::Ended(None);
        match self.outgoing.send_data(Bytes::new(), true) {
            Ok(()) => Poll::Ready(Ok(())),
            Err(_) => Poll::Ready(Err(self.refusal(cx))),
        }
    }
}
