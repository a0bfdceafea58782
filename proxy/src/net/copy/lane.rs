//! One direction of a copy.
//!
//! Reads until the source would block or the buffer is full, then writes all at once: a write costs a system call, a
//! TLS record or a frame, and reads from a session come frame by frame. The buffer adapts to the traffic, so that an
//! idle connection keeps little.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use super::ProgressCounter;
use crate::net::flow_control::BlockedStream;

/// The maximum number of bytes discarded in one poll, before yielding to the other direction.
const DISCARDED_PER_POLL_MAX: usize = 64 * 1024;
/// Initial and smallest buffer of a direction.
const BUFFER_MIN: usize = 8 * 1024;
/// The maximum buffer size: the payload of an HTTP/2 frame that, with its header (RFC 9113 §4.1), exactly fills two TLS
/// records (RFC 8446 §5.1). Each byte is copied several times, and larger buffers would drop out of the CPU's nearest
/// cache between copies.
const BUFFER_MAX: usize = 2 * 16 * 1024 - 9;
/// A read of up to this many bytes indicates small messages rather than a bulk transfer.
const SMALL_READ_LEN_MAX: usize = 1024;
/// A buffer is halved after it was less than a quarter full this many times in a row.
const SMALL_FILLS_BEFORE_SHRINK: u8 = 8;

/// The buffer and state of one direction of a copy, from a source to a sink.
pub(super) struct CopyDirection<'a> {
    progress: ProgressCounter,
    /// Further counters of this direction's bytes.
    counters: Option<[&'a AtomicU64; 2]>,
    buffer: BytesMut,
    /// The current size limit of the buffer, in bytes.
    size: usize,
    small_fills: u8,
    /// Whether any read from the source returned at most [`SMALL_READ_LEN_MAX`] bytes.
    has_small_reads: bool,
    /// Set while the sink accepts no data.
    blocked: Option<BlockedStream>,
    /// Bytes already written.
    written: usize,
    stage: LaneState,
    /// The source's error. Bytes read before it are written first.
    pub(super) read_error: Option<io::Error>,
    /// The error of a write to the sink. Nothing is written after it.
    pub(super) write_error: Option<io::Error>,
    /// Bytes read from the source and discarded since a write to the sink failed.
    pub(super) discarded: usize,
    unflushed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaneState {
    Open,
    /// The source has ended. The buffer still has to be written, and the sink shut down.
    Ending,
    /// A write to the sink has failed, and the source has not ended.
    Discarding,
    /// The source was reset, and all of its data is written.
    Reset,
    Ended,
}

impl<'a> CopyDirection<'a> {
    pub(super) fn new(progress: ProgressCounter, counters: Option<[&'a AtomicU64; 2]>) -> Self {
        let buffer = BytesMut::with_capacity(BUFFER_MIN);
        Self {
            progress,
            counters,
            buffer,
            size: BUFFER_MIN,
            small_fills: 0,
            has_small_reads: false,
            blocked: None,
            written: 0,
            stage: LaneState::Open,
            read_error: None,
            write_error: None,
            discarded: 0,
            unflushed: false,
        }
    }

    /// Whether its source or its sink failed.
    pub(super) fn is_broken(&self) -> bool {
        self.read_error.is_some() || self.write_error.is_some()
    }

    /// Whether the source's EOF was propagated to the sink, or cannot be because the sink has failed.
    pub(super) fn has_ended(&self) -> bool {
        self.stage == LaneState::Ended
    }

    /// Whether this direction has nothing more to write.
    pub(super) fn is_done_writing(&self) -> bool {
        !matches!(self.stage, LaneState::Open | LaneState::Ending)
    }

    /// Whether a write has consumed the sink's reset error. Reads from that socket then return a normal EOF.
    pub(super) fn saw_reset(&self) -> bool {
        self.write_error.as_ref().is_some_and(|error| error.kind() != io::ErrorKind::BrokenPipe)
    }

    /// Checks with an empty write whether the sink has failed, and records the error.
    pub(super) fn probe_sink(&mut self, cx: &mut Context<'_>, to: Pin<&mut dyn AsyncWrite>) {
        if self.stage == LaneState::Open
            && let Poll::Ready(Err(error)) = to.poll_write(cx, &[])
        {
            self.record_write_error(error);
        }
    }

    fn record_write_error(&mut self, error: io::Error) {
        self.stage = if self.stage == LaneState::Open { LaneState::Discarding } else { LaneState::Ended };
        self.write_error = Some(error);
        self.buffer = BytesMut::new();
        self.written = 0;
    }

    /// Copies bytes until the source or the sink would block. `is_source_reset` is the other direction's
    /// [`saw_reset`](Self::saw_reset).
    ///
    /// # Errors
    /// An error of the source that this proxy caused: it ends both directions at once.
    pub(super) fn advance(
        &mut self,
        cx: &mut Context<'_>,
        mut from: Pin<&mut dyn AsyncRead>,
        mut to: Pin<&mut dyn AsyncWrite>,
        is_source_reset: bool,
    ) -> io::Result<()> {
        loop {
            let waits = self.fill_buffer(cx, from.as_mut());
            let passed_on = self.poll_forward(cx, to.as_mut(), is_source_reset);
            self.buffer_while_blocked(cx, from.as_mut(), passed_on.is_pending());
            match passed_on {
                Poll::Pending => return Ok(()),
                Poll::Ready(Ok(true)) => continue,
                Poll::Ready(Ok(false)) => {}
                Poll::Ready(Err(error)) => self.record_write_error(error),
            }
            match self.stage {
                LaneState::Ended | LaneState::Reset => return Ok(()),
                LaneState::Ending => {}
                LaneState::Discarding => {
                    if self.discard_until_eof(cx, from.as_mut()).is_ready() {
                        self.stage = LaneState::Ended;
                    }
                    return Ok(());
                }
                LaneState::Open => {
                    if let Some(error) = self.read_error.take_if(|error| is_local_abort(error)) {
                        return Err(error);
                    }
                    if self.read_error.is_some() {
                        self.stage = LaneState::Ending;
                    } else if waits {
                        self.shrink_idle_buffer();
                        return Ok(());
                    }
                }
            }
        }
    }

    /// While the sink is blocked, issues zero-length reads on the source. They make an HTTP/2 tunnel stream buffer the
    /// small frames that arrive.
    fn buffer_while_blocked(&mut self, cx: &mut Context<'_>, from: Pin<&mut dyn AsyncRead>, is_blocked: bool) {
        if !is_blocked {
            self.blocked = None;
            return;
        }
        self.blocked.get_or_insert_with(BlockedStream::begin);
        if self.has_small_reads
            && self.stage == LaneState::Open
            && self.read_error.is_none()
            && let Poll::Ready(Err(error)) = from.poll_read(cx, &mut ReadBuf::new(&mut []))
        {
            self.read_error = Some(error);
        }
    }

    /// Writes the buffer. If it is empty, flushes the sink or propagates EOF. Returns whether data was written, in
    /// which case the source should be read again.
    fn poll_forward(
        &mut self,
        cx: &mut Context<'_>,
        mut to: Pin<&mut dyn AsyncWrite>,
        is_source_reset: bool,
    ) -> Poll<io::Result<bool>> {
        if self.written < self.buffer.len() {
            ready!(self.drain_buffer(cx, to.as_mut()))?;
            return Poll::Ready(Ok(true));
        }
        match self.stage {
            LaneState::Open if self.unflushed => {
                ready!(to.poll_flush(cx))?;
                self.unflushed = false;
            }
            LaneState::Ending if is_source_reset || self.read_error.is_some() => self.stage = LaneState::Reset,
            LaneState::Ending => {
                ready!(to.poll_shutdown(cx))?;
                self.stage = LaneState::Ended;
            }
            LaneState::Open | LaneState::Discarding | LaneState::Reset | LaneState::Ended => {}
        }
        Poll::Ready(Ok(false))
    }

    /// Reads until the source would block or the buffer is full. Returns whether it would block.
    fn fill_buffer(&mut self, cx: &mut Context<'_>, mut from: Pin<&mut dyn AsyncRead>) -> bool {
        while self.stage == LaneState::Open
            && self.read_error.is_none()
            && self.written == 0
            && self.buffer.len() < self.size
        {
            let room = self.size - self.buffer.len();
            match poll_read_buf(from.as_mut(), cx, &mut (&mut self.buffer).limit(room)) {
                Poll::Ready(Ok(0)) => self.stage = LaneState::Ending,
                Poll::Ready(Ok(count)) => {
                    self.has_small_reads |= count <= SMALL_READ_LEN_MAX;
                    self.progress.note();
                }
                // Treat this as a normal EOF: many programs close their connection without a TLS `close_notify`.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => {
                    self.stage = LaneState::Ending
                }
                Poll::Ready(Err(error)) => self.read_error = Some(error),
                Poll::Pending => return true,
            }
        }
        false
    }

    /// Writes the whole buffer.
    fn drain_buffer(&mut self, cx: &mut Context<'_>, mut to: Pin<&mut dyn AsyncWrite>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match ready!(to.as_mut().poll_write(cx, &self.buffer[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
            self.progress.note();
        }
        let length = self.buffer.len() as u64;
        for counter in self.counters.into_iter().flatten() {
            counter.fetch_add(length, Ordering::Relaxed);
        }
        self.unflushed = true;
        self.resize_buffer();
        Poll::Ready(Ok(()))
    }

    /// Discards data until the source ends: a peer may read only after it has sent everything.
    fn discard_until_eof(&mut self, cx: &mut Context<'_>, mut from: Pin<&mut dyn AsyncRead>) -> Poll<()> {
        let mut space = [0; 4 * 1024];
        let before = self.discarded;
        while self.discarded - before < DISCARDED_PER_POLL_MAX {
            let mut buffer = ReadBuf::new(&mut space);
            if ready!(from.as_mut().poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
                return Poll::Ready(());
            }
            self.discarded += buffer.filled().len();
        }
        cx.waker().wake_by_ref();
        Poll::Pending
    }

    /// Shrinks a large buffer when the source is idle after small reads: the connection may stay idle for long.
    fn shrink_idle_buffer(&mut self) {
        if self.size > BUFFER_MIN && self.small_fills > 0 {
            self.size = BUFFER_MIN;
            self.small_fills = 0;
            self.buffer = BytesMut::with_capacity(self.size);
        }
    }

    /// Clears the buffer, and grows or shrinks it according to how full it was.
    fn resize_buffer(&mut self) {
        let filled = self.buffer.len();
        self.written = 0;
        self.buffer.clear();
        self.small_fills = if filled < self.size / 4 { self.small_fills + 1 } else { 0 };
        if filled >= self.size && self.size < BUFFER_MAX {
            self.size = (2 * self.size).min(BUFFER_MAX);
            // Allocate a new buffer, because `reserve` could allocate twice the size.
            self.buffer = BytesMut::with_capacity(self.size);
        } else if self.small_fills >= SMALL_FILLS_BEFORE_SHRINK {
            self.small_fills = 0;
            if self.size > BUFFER_MIN {
                self.size = (self.size / 2).max(BUFFER_MIN);
                self.buffer = BytesMut::with_capacity(self.size);
            }
        }
    }
}

/// Whether this proxy caused `error`: the guard of a port that may speak HTTP refused the bytes, or the session's key
/// was revoked.
fn is_local_abort(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ConnectionAborted)
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::pin::pin;

    use tokio::io::duplex;

    use super::*;

    const MESSAGE: &[u8] = b"a message";

    #[test]
    fn buffer_grows_when_full_and_shrinks_after_small_reads() {
        let mut lane = CopyDirection::new(ProgressCounter::default(), None);
        let mut sizes = Vec::new();
        for filled in [BUFFER_MIN, 2 * BUFFER_MIN, BUFFER_MAX].into_iter().chain([100; 40]) {
            lane.buffer.resize(filled, 0);
            lane.resize_buffer();
            sizes.push(lane.size);
        }
        assert_eq!((sizes[1], sizes[2], sizes.last()), (BUFFER_MAX, BUFFER_MAX, Some(&BUFFER_MIN)));
        assert!(lane.buffer.capacity() < 2 * BUFFER_MIN);

        let halved = [100; SMALL_FILLS_BEFORE_SHRINK as usize];
        let full = [BUFFER_MIN, 2 * BUFFER_MIN, BUFFER_MAX];
        for filled in full.into_iter().chain(halved).chain(full) {
            lane.buffer.resize(filled.min(lane.size), 0);
            lane.resize_buffer();
            assert!(lane.buffer.capacity() <= BUFFER_MAX, "{} for {}", lane.buffer.capacity(), lane.size);
        }
    }

    /// Yields messages without end, and counts reads into an empty buffer.
    struct EndlessMessages(usize);

    impl AsyncRead for EndlessMessages {
        fn poll_read(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            buf: &mut tokio::io::ReadBuf<'_>,
        ) -> Poll<io::Result<()>> {
            self.0 += usize::from(buf.remaining() == 0);
            buf.put_slice(&MESSAGE[..buf.remaining().min(MESSAGE.len())]);
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn source_of_small_messages_is_polled_while_sink_is_blocked() {
        let (_client, left) = duplex(64);
        let mut lane = CopyDirection::new(ProgressCounter::default(), None);
        let mut chatty = pin!(EndlessMessages(0));
        let mut left = pin!(left);
        poll_fn(|cx| Poll::Ready(lane.advance(cx, chatty.as_mut(), left.as_mut(), false))).await.expect("unbroken");
        assert!(!lane.is_done_writing() && chatty.0 > 0);
    }
}
