//! Reads bulk data in large pieces below TLS. rustls reads one record of 16 KiB at a time, and each read costs a system
//! call and often a window update, which passes the whole network stack.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use crate::memory;

/// The most bytes of one read: the largest frame of a session, with room for its records. The memory budget may allow less.
const BULK_READ_MAX: usize = 160 * 1024;

/// A stream that has a read buffer only while its source has more than the reader takes at once.
pub(crate) struct BulkReader<S> {
    stream: S,
    /// The bytes that the reader has not taken yet.
    ahead: BytesMut,
    /// Whether the last read of `stream` filled its buffer, so that more is likely to wait.
    is_bulk: bool,
}

impl<S> BulkReader<S> {
    pub(crate) fn new(stream: S) -> Self {
        Self { stream, ahead: BytesMut::new(), is_bulk: false }
    }

    pub(crate) fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + Unpin> BulkReader<S> {
    fn poll_read_ahead(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.ahead.reserve(BULK_READ_MAX.min(memory::usage().allowance()));
        let read = poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.ahead);
        self.is_bulk = self.ahead.len() == self.ahead.capacity();
        read.map_ok(drop)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for BulkReader<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.ahead.is_empty() && !this.is_bulk {
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            this.is_bulk = buf.remaining() == 0;
            return Poll::Ready(Ok(()));
        }

        let read = if this.ahead.is_empty() { this.poll_read_ahead(cx) } else { Poll::Ready(Ok(())) };
        let count = this.ahead.len().min(buf.remaining());
        buf.put_slice(&this.ahead[..count]);
        this.ahead.advance(count);
        if this.ahead.is_empty() && !this.is_bulk {
            this.ahead = BytesMut::new();
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for BulkReader<S> {
    delegate_write!(stream);
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::task::unconstrained;

    use super::*;

    const RECORD: usize = 16 * 1024;

    #[tokio::test]
    async fn only_bulk_data_is_buffered_and_only_until_the_source_is_empty() {
        let (mut far, near) = duplex(1 << 20);
        let mut reader = BulkReader::new(near);
        for (len, is_bulk) in [(100, false), (RECORD + BULK_READ_MAX, true), (500_000, true), (100, false)] {
            let sent: Vec<u8> = (0..=250).cycle().take(len).collect();
            far.write_all(&sent).await.expect("written");

            let mut arrived = Vec::new();
            let mut record = [0; RECORD];
            let mut has_buffered = false;
            while let Some(count) = unconstrained(reader.read(&mut record)).now_or_never() {
                arrived.extend_from_slice(&record[..count.expect("read")]);
                has_buffered |= !reader.ahead.is_empty();
            }
            assert!(arrived == sent && has_buffered == is_bulk, "{len}");
            assert!(!reader.ahead.try_reclaim(1), "{len}");
        }
    }
}
