//! Replaces and inserts single frames in the byte stream below `h2`, which has no hooks for that. All other frames pass
//! through without copying.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use crate::net::socket::{BoxedStream, ByteStream};

/// The bytes of a frame's header (RFC 9113 §4.1).
const HEADER_LEN: usize = 9;
/// The bytes of a client's preface (RFC 9113 §3.4).
pub(super) const PREFACE_LEN: usize = 24;
/// The read size in bytes while a frame is being buffered.
const READ_CHUNK_BYTES: usize = 1024;

/// A whole frame.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Frame {
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: [u8; 4],
    pub(super) payload: Bytes,
}

impl Frame {
    pub(super) fn encode(&self) -> Bytes {
        let len = (self.payload.len() as u64).to_be_bytes();
        [&len[5..], &[self.kind, self.flags], &self.stream, &self.payload].concat().into()
    }
}

/// Rewrites a connection's incoming frames, and inserts outgoing frames.
pub(super) trait FrameFilter: Send + Unpin {
    /// Whether a frame of this type and payload length is buffered and passed to
    /// [`rewrite_frame`](Self::rewrite_frame).
    fn intercepts(&self, kind: u8, len: usize) -> bool;

    /// Returns the frame that `h2` reads instead.
    fn rewrite_frame(&mut self, frame: Frame) -> Frame;

    /// Returns a frame to send, or has the task woken when there is one.
    fn next_to_send(&mut self, _: &mut Context<'_>) -> Option<Frame> {
        None
    }
}

/// A connection's stream with a [`FrameFilter`].
pub(super) struct FilteredStream<F> {
    stream: BoxedStream,
    filter: F,
    /// The number of incoming bytes to pass through before the next frame header.
    passthrough_len: usize,
    /// Incoming bytes that `h2` has not read yet.
    read_buffer: BytesMut,
    /// The unwritten rest of an inserted frame.
    inserted: Bytes,
}

impl<F: FrameFilter> FilteredStream<F> {
    /// `preface` is the number of incoming bytes before the first frame.
    pub(super) fn new(stream: BoxedStream, preface: usize, filter: F) -> Self {
        Self { stream, filter, passthrough_len: preface, read_buffer: BytesMut::new(), inserted: Bytes::new() }
    }

    /// Returns the length of the frame at the start of `bytes`, and whether the filter wants it.
    fn peek_frame(&self, bytes: &[u8]) -> Option<(usize, bool)> {
        let [a, b, c, kind, ..] = *bytes.first_chunk::<HEADER_LEN>()?;
        let len = u32::from_be_bytes([0, a, b, c]) as usize;
        Some((HEADER_LEN + len, self.filter.intercepts(kind, len)))
    }

    /// Returns how many leading bytes of `read` can be passed through unchanged.
    fn scan_passthrough(&mut self, read: &[u8]) -> usize {
        while self.passthrough_len < read.len()
            && let Some((len, false)) = self.peek_frame(&read[self.passthrough_len..])
        {
            self.passthrough_len += len;
        }
        let passed = self.passthrough_len.min(read.len());
        self.passthrough_len -= passed;
        passed
    }

    /// Reads until the start of the read buffer can be passed to `h2`. Returns `false` at EOF.
    fn poll_buffer_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.passthrough_len == 0 {
            match self.peek_frame(&self.read_buffer) {
                Some((len, false)) => self.passthrough_len = len,
                Some((len, true)) if len <= self.read_buffer.len() => {
                    let mut whole = self.read_buffer.split_to(len).freeze();
                    whole.advance(3);
                    let kind = whole.get_u8();
                    let flags = whole.get_u8();
                    let stream = whole.get_u32().to_be_bytes();
                    let replaced = self.filter.rewrite_frame(Frame { kind, flags, stream, payload: whole }).encode();
                    self.passthrough_len = replaced.len();
                    self.read_buffer = BytesMut::from(&[&replaced, &self.read_buffer[..]].concat()[..]);
                }
                _ => {
                    self.read_buffer.reserve(READ_CHUNK_BYTES);
                    if ready!(poll_read_buf(Pin::new(&mut self.stream), cx, &mut self.read_buffer))? == 0 {
                        return Poll::Ready(Ok(false));
                    }
                }
            }
        }
        Poll::Ready(Ok(true))
    }

    fn poll_write_inserted(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.inserted.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(cx, &self.inserted))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.inserted.advance(count),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<F: FrameFilter> ByteStream for FilteredStream<F> {}

impl<F: FrameFilter> AsyncRead for FilteredStream<F> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let before = buf.filled().len();
        if this.read_buffer.is_empty() {
            ready!(Pin::new(&mut this.stream).poll_read(cx, buf))?;
            let passed = before + this.scan_passthrough(&buf.filled()[before..]);
            this.read_buffer.extend_from_slice(&buf.filled()[passed..]);
            buf.set_filled(passed);
            if passed > before || this.read_buffer.is_empty() {
                return Poll::Ready(Ok(()));
            }
        }
        if ready!(this.poll_buffer_frame(cx))? {
            let count = this.passthrough_len.min(this.read_buffer.len()).min(buf.remaining());
            buf.put_slice(&this.read_buffer[..count]);
            this.read_buffer.advance(count);
            this.passthrough_len -= count;
            if this.read_buffer.is_empty() {
                this.read_buffer = BytesMut::new();
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<F: FrameFilter> AsyncWrite for FilteredStream<F> {
    delegate_write!(stream: is_write_vectored, poll_shutdown);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_inserted(cx))?;
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_inserted(cx))?;
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    /// Frames are inserted here, because `h2` flushes whenever its task runs, and only after whole frames and header
    /// blocks (`FramedWrite::flush`).
    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_inserted(cx))?;
        while let Some(frame) = self.filter.next_to_send(cx) {
            self.inserted = frame.encode();
            ready!(self.poll_write_inserted(cx))?;
        }
        Pin::new(&mut self.stream).poll_flush(cx)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use proptest::prelude::*;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    /// Doubles the payload of frames of type 1.
    struct Doubling;

    impl FrameFilter for Doubling {
        fn intercepts(&self, kind: u8, _: usize) -> bool {
            kind == 1
        }

        fn rewrite_frame(&mut self, frame: Frame) -> Frame {
            Frame { payload: frame.payload.repeat(2).into(), ..frame }
        }
    }

    proptest! {
        #[test]
        fn filter_changes_only_intercepted_frames_for_any_read_size(
            frames in prop::collection::vec((0..3_u8, prop::collection::vec(any::<u8>(), 0..40)), 0..12),
            (written, read) in (1..200_usize, 1..200_usize),
        ) {
            let frame = |(kind, payload): (u8, Vec<u8>)| Frame { kind, flags: 4, stream: [0, 0, 0, 1], payload: payload.into() };
            let frames: Vec<Frame> = frames.into_iter().map(frame).collect();
            let changed = frames.iter().cloned().map(|frame| if frame.kind == 1 { Doubling.rewrite_frame(frame) } else { frame });
            let bytes = |frames: Vec<Frame>| [1; PREFACE_LEN].into_iter().chain(frames.iter().flat_map(Frame::encode)).collect();
            let expected: Vec<u8> = bytes(changed.collect());
            let sent: Vec<u8> = bytes(frames);
            let (near, mut far) = duplex(1 << 16);
            let mut heard = Vec::new();
            let mut piece = vec![0; read];
            let mut filtered = FilteredStream::new(Box::new(near), PREFACE_LEN, Doubling);
            for chunk in sent.chunks(written) {
                far.write_all(chunk).now_or_never().expect("room").expect("written");
                while let Some(count) = filtered.read(&mut piece).now_or_never() {
                    heard.extend_from_slice(&piece[..count.expect("read")]);
                }
            }
            prop_assert_eq!(heard, expected);
        }
    }
}
