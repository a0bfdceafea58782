//! Observes, replaces, drops and inserts single frames in the byte stream below `h2`, which has no hooks for that. All
//! other frames pass through without copying.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, Bytes, BytesMut};
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use crate::net::socket::{BoxedStream, ByteStream};

/// The bytes of a frame's header (RFC 9113 §4.1).
pub(super) const HEADER_LEN: usize = 9;
/// The bytes of a client's preface (RFC 9113 §3.4).
pub(super) const PREFACE_LEN: usize = 24;
/// The read size in bytes while a frame is being buffered.
const READ_CHUNK_BYTES: usize = 1024;

/// The header of a frame.
#[derive(Clone, Copy, Debug)]
pub(super) struct FrameHeader {
    /// The bytes of the payload.
    pub(super) len: usize,
    pub(super) kind: u8,
    pub(super) flags: u8,
    pub(super) stream: u32,
}

impl FrameHeader {
    /// Reads the header at the start of `bytes`. `None` if it is incomplete.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        let [a, b, c, kind, flags, stream @ ..] = *bytes.first_chunk::<HEADER_LEN>()?;
        let len = u32::from_be_bytes([0, a, b, c]) as usize;
        // The first bit is reserved.
        let stream = u32::from_be_bytes(stream) & (u32::MAX >> 1);
        Some(Self { len, kind, flags, stream })
    }

    fn frame_len(self) -> usize {
        HEADER_LEN + self.len
    }
}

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
    /// Whether an incoming frame is buffered and passed to [`rewrite_frame`](Self::rewrite_frame).
    fn intercepts(&self, header: FrameHeader) -> bool;

    /// Returns the frame that `h2` reads instead, if any.
    fn rewrite_frame(&mut self, frame: Frame) -> Option<Frame>;

    /// Called once for each incoming frame that is not intercepted.
    fn on_passed(&mut self, _: FrameHeader) {}

    /// Called with the bytes that `h2` has written.
    fn on_written(&mut self, _: &[u8]) {}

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

    fn pass_frame(&mut self, header: FrameHeader) {
        self.filter.on_passed(header);
        self.passthrough_len += header.frame_len();
    }

    /// Gives the filter the frame at the start of the read buffer, and puts its replacement there.
    fn filter_frame(&mut self, header: FrameHeader) {
        let FrameHeader { len, kind, flags, stream } = header;
        self.read_buffer.advance(HEADER_LEN);
        let payload = self.read_buffer.split_to(len).freeze();
        let frame = Frame { kind, flags, stream: stream.to_be_bytes(), payload };
        let Some(replaced) = self.filter.rewrite_frame(frame) else { return };

        let replaced = replaced.encode();
        self.passthrough_len = replaced.len();
        self.read_buffer = BytesMut::from(&[&replaced, &self.read_buffer[..]].concat()[..]);
    }

    /// Returns how many leading bytes of `read` can be passed through unchanged.
    fn scan_passthrough(&mut self, read: &[u8]) -> usize {
        while self.passthrough_len < read.len()
            && let Some(header) = FrameHeader::parse(&read[self.passthrough_len..])
            && !self.filter.intercepts(header)
        {
            self.pass_frame(header);
        }
        let passed = self.passthrough_len.min(read.len());
        self.passthrough_len -= passed;
        passed
    }

    /// Reads until the start of the read buffer can be passed to `h2`. Returns `false` at EOF.
    fn poll_buffer_frame(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        while self.passthrough_len == 0 {
            match FrameHeader::parse(&self.read_buffer) {
                Some(header) if !self.filter.intercepts(header) => self.pass_frame(header),
                Some(header) if header.frame_len() <= self.read_buffer.len() => self.filter_frame(header),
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
        let count = ready!(Pin::new(&mut self.stream).poll_write(cx, buf))?;
        self.filter.on_written(&buf[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_write_inserted(cx))?;
        let count = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs))?;
        let mut unreported = count;
        for buf in bufs {
            let written = &buf[..unreported.min(buf.len())];
            self.filter.on_written(written);
            unreported -= written.len();
        }
        Poll::Ready(Ok(count))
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

    /// Doubles the payload of frames of type 1, and drops those of type 2.
    struct Doubling;

    impl FrameFilter for Doubling {
        fn intercepts(&self, header: FrameHeader) -> bool {
            header.kind != 0
        }

        fn rewrite_frame(&mut self, frame: Frame) -> Option<Frame> {
            (frame.kind == 1).then(|| Frame { payload: frame.payload.repeat(2).into(), ..frame })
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
            let filter = |frame: Frame| if frame.kind == 0 { Some(frame) } else { Doubling.rewrite_frame(frame) };
            let changed = frames.iter().cloned().filter_map(filter);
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
