//! The byte stream below an HTTP/2 connection, which records the peer's activity for liveness checks.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::window::Inflow;
use crate::http::server::SHARED_RECORDS_MAX;
use crate::net::socket::BoxedStream;

/// The maximum number of bytes that a session reads ahead while its writes are blocked. `h2` stops reading while it
/// cannot write a ping ACK, so two ends that both send would deadlock. The limit covers everything that the peer has to
/// write first: a frame, its TLS buffer, and its kernel's queue.
const READ_AHEAD_MAX: usize = 4 * SHARED_RECORDS_MAX;
/// The size in bytes of one read-ahead: one TLS record.
const READ_AHEAD_CHUNK: usize = 16 * 1024;

/// The activity counters and the timeout flag that a connection's transport shares with its pinger.
#[derive(Default)]
pub(super) struct PeerLiveness {
    activity_count: AtomicU64,
    writes: AtomicU64,
    is_timed_out: AtomicBool,
}

impl PeerLiveness {
    /// A counter that increases when the peer sends bytes, or when a blocked write makes progress.
    pub(super) fn activity_count(&self) -> u64 {
        self.activity_count.load(Ordering::Relaxed)
    }

    /// The number of writes so far.
    pub(super) fn write_count(&self) -> u64 {
        self.writes.load(Ordering::Relaxed)
    }

    fn record_write(&self) {
        self.writes.store(self.write_count().wrapping_add(1), Ordering::Relaxed);
    }

    /// Makes the next blocked read or write fail with `TimedOut`, so that all requests on the connection get that
    /// error.
    pub(super) fn mark_timed_out(&self) {
        self.is_timed_out.store(true, Ordering::Relaxed);
    }

    fn record_activity(&self) {
        // No atomic increment is needed, because only the connection's task writes the counter.
        self.activity_count.store(self.activity_count().wrapping_add(1), Ordering::Relaxed);
    }

    fn pending_or_timed_out<T>(&self) -> Poll<io::Result<T>> {
        if self.is_timed_out.load(Ordering::Relaxed) {
            return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer stopped responding")));
        }
        Poll::Pending
    }
}

/// A byte stream that records the peer's activity.
pub(super) struct Http2Transport {
    stream: BoxedStream,
    liveness: Arc<PeerLiveness>,
    inflow: Arc<Inflow>,
    is_blocked: bool,
    /// The read-ahead buffer. Only set for sessions, whose peers are authenticated.
    read_ahead: Option<ReadAheadBuffer>,
    lingers: bool,
    is_shut: bool,
}

/// The result of reading ahead.
#[derive(Default)]
struct ReadAheadBuffer {
    bytes: BytesMut,
    /// The end of the stream or its error, which follows the bytes.
    end: Option<io::Result<()>>,
}

impl Http2Transport {
    pub(super) fn new(stream: BoxedStream, is_session: bool, inflow: Arc<Inflow>) -> (Self, Arc<PeerLiveness>) {
        let signs = Arc::<PeerLiveness>::default();
        let read_ahead = is_session.then(ReadAheadBuffer::default);
        (
            Self {
                stream,
                liveness: signs.clone(),
                inflow,
                is_blocked: false,
                read_ahead,
                lingers: false,
                is_shut: false,
            },
            signs,
        )
    }

    /// Makes a shutdown wait until the peer closes too. The peer's pings would otherwise hit a closed socket, and the
    /// TCP reset would discard the end of the last response in a gateway's buffers. The ping timeout limits the wait.
    pub(super) fn with_lingering_close(self) -> Self {
        Self { lingers: true, ..self }
    }

    fn poll_close(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut {
            ready!(Pin::new(&mut self.stream).poll_shutdown(cx))?;
            self.is_shut = true;
        }
        let mut space = [MaybeUninit::uninit(); READ_AHEAD_CHUNK];
        while self.lingers {
            let mut piece = ReadBuf::uninit(&mut space);
            self.lingers =
                ready!(Pin::new(&mut self.stream).poll_read(cx, &mut piece)).is_ok() && !piece.filled().is_empty();
        }
        Poll::Ready(Ok(()))
    }

    fn after_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        if written.is_pending() {
            self.is_blocked = true;
            self.read_ahead(cx);
            return self.liveness.pending_or_timed_out();
        }
        if std::mem::take(&mut self.is_blocked) {
            self.liveness.record_activity();
        }
        written
    }

    fn read_ahead(&mut self, cx: &mut Context<'_>) {
        let Some(ReadAheadBuffer { bytes, end }) = &mut self.read_ahead else { return };
        let mut space = [MaybeUninit::uninit(); READ_AHEAD_CHUNK];
        while end.is_none() && bytes.len() < READ_AHEAD_MAX {
            let mut piece = ReadBuf::uninit(&mut space);
            match Pin::new(&mut self.stream).poll_read(cx, &mut piece) {
                Poll::Pending => return,
                Poll::Ready(Ok(())) if !piece.filled().is_empty() => bytes.extend_from_slice(piece.filled()),
                Poll::Ready(ended) => *end = Some(ended),
            }
            self.liveness.record_activity();
            // Wake the task, because the socket will not signal readiness for these bytes again.
            cx.waker().wake_by_ref();
        }
    }

    fn poll_receive(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Some(ReadAheadBuffer { bytes, end }) = &mut self.read_ahead {
            if !bytes.is_empty() {
                let count = bytes.len().min(buf.remaining());
                buf.put_slice(&bytes[..count]);
                bytes.advance(count);
                if bytes.is_empty() {
                    *bytes = BytesMut::new();
                }
                return Poll::Ready(Ok(()));
            }
            if let Some(end) = end.take() {
                return Poll::Ready(end);
            }
        }
        let Poll::Ready(read) = Pin::new(&mut self.stream).poll_read(cx, buf) else {
            return self.liveness.pending_or_timed_out();
        };
        self.liveness.record_activity();
        Poll::Ready(read)
    }
}

impl AsyncRead for Http2Transport {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.inflow.pause_if_full() {
            return self.liveness.pending_or_timed_out();
        }
        let before = buf.filled().len();
        let read = self.poll_receive(cx, buf);
        self.inflow.count_received(buf.filled().len() - before);
        read
    }
}

impl AsyncWrite for Http2Transport {
    delegate_write!(stream: is_write_vectored);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.liveness.record_write();
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.liveness.record_write();
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.after_write(cx, written)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let shut = self.poll_close(cx);
        if shut.is_pending() { self.liveness.pending_or_timed_out() } else { shut }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test]
    async fn read_ahead_prevents_deadlock_when_both_ends_write_first() {
        let (near, far) = duplex(1 << 10);
        let exchange = async |stream, byte: u8| {
            let (mut transport, _) = Http2Transport::new(Box::new(stream), true, Inflow::new(None));
            transport.write_all(&vec![byte; 3 * SHARED_RECORDS_MAX]).await.expect("written");
            transport.shutdown().await.expect("shut");
            let mut read = Vec::new();
            transport.read_to_end(&mut read).await.expect("read");
            read
        };
        let (from_far, from_near) = tokio::join!(exchange(near, 1), exchange(far, 2));
        assert!(from_far == vec![2; 3 * SHARED_RECORDS_MAX] && from_near == vec![1; 3 * SHARED_RECORDS_MAX]);
    }

    #[tokio::test]
    async fn write_is_peer_activity_only_if_it_was_blocked() {
        let (near, mut far) = duplex(16);
        let (mut transport, signs) = Http2Transport::new(Box::new(near), false, Inflow::new(None));
        transport.write_all(&[0; 16]).await.expect("written");
        assert_eq!(signs.activity_count(), 0);
        let mut taken = [0; 16];
        tokio::try_join!(transport.write_all(&[0; 8]), far.read_exact(&mut taken)).expect("moved");
        assert_eq!(signs.activity_count(), 1);
        signs.mark_timed_out();
        assert_eq!(transport.read_u8().await.expect_err("given up").kind(), io::ErrorKind::TimedOut);
    }
}
