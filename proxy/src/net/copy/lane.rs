//! One direction of a copy.
//!
//! Reads until the source would block or the buffer is full, then writes all at once: a write costs a system call, a
//! TLS record or a frame, and reads from a session come frame by frame. The buffer is on the stack. Only bytes that the
//! sink does not take move to the heap, so an idle connection has no buffer.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::ProgressCounter;
use crate::memory::{self, BlockedStream};

/// The maximum number of bytes discarded in one poll, before yielding to the other direction.
const DISCARDED_PER_POLL_MAX: usize = 64 * 1024;
/// The maximum buffer size: the payload of an HTTP/2 frame that, with its header (RFC 9113 §4.1), exactly fills two TLS
/// records (RFC 8446 §5.1). Each byte is copied several times, and larger buffers would drop out of the CPU's nearest
/// cache between copies.
const BUFFER_MAX: usize = 2 * 16 * 1024 - 9;
/// A read of up to this many bytes indicates small messages rather than a bulk transfer.
const SMALL_READ_LEN_MAX: usize = 1024;

/// The buffer and state of one direction of a copy, from a source to a sink.
pub(super) struct CopyDirection<'a> {
    progress: ProgressCounter,
    /// Further counters of this direction's bytes.
    counters: Option<[&'a AtomicU64; 2]>,
    /// Bytes that were read, and that the sink has not taken yet.
    unsent: Bytes,
    /// Whether any read from the source returned at most [`SMALL_READ_LEN_MAX`] bytes.
    has_small_reads: bool,
    /// Set while the sink accepts no data.
    blocked: Option<BlockedStream>,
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
        Self {
            progress,
            counters,
            unsent: Bytes::new(),
            has_small_reads: false,
            blocked: None,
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

    /// Whether the sink accepts no data.
    pub(super) fn is_blocked(&self) -> bool {
        self.blocked.is_some()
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
        self.unsent = Bytes::new();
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
        let mut space = [const { MaybeUninit::uninit() }; BUFFER_MAX];
        loop {
            let mut buffer = ReadBuf::uninit(&mut space[..BUFFER_MAX.min(memory::usage().allowance())]);
            let waits = self.fill_buffer(cx, from.as_mut(), &mut buffer);
            let passed_on = self.poll_forward(cx, to.as_mut(), buffer.filled(), is_source_reset);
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
        self.blocked.get_or_insert_with(|| BlockedStream::begin(self.unsent.len()));
        if self.has_small_reads
            && self.stage == LaneState::Open
            && self.read_error.is_none()
            && let Poll::Ready(Err(error)) = from.poll_read(cx, &mut ReadBuf::new(&mut []))
        {
            self.read_error = Some(error);
        }
    }

    /// Writes the unsent bytes, or else those just `read`. Without any, flushes the sink or propagates EOF. Returns
    /// whether data was written, in which case the source should be read again.
    fn poll_forward(
        &mut self,
        cx: &mut Context<'_>,
        to: Pin<&mut dyn AsyncWrite>,
        read: &[u8],
        is_source_reset: bool,
    ) -> Poll<io::Result<bool>> {
        if !self.unsent.is_empty() || !read.is_empty() {
            let unsent = std::mem::take(&mut self.unsent);
            let mut rest = if unsent.is_empty() { read } else { &unsent };
            let written = self.poll_write_all(cx, to, &mut rest);
            if written.is_pending() {
                self.unsent = if unsent.is_empty() { Bytes::copy_from_slice(rest) } else { unsent.slice_ref(rest) };
            }
            return written.map_ok(|()| true);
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
    fn fill_buffer(
        &mut self,
        cx: &mut Context<'_>,
        mut from: Pin<&mut dyn AsyncRead>,
        buffer: &mut ReadBuf<'_>,
    ) -> bool {
        while self.stage == LaneState::Open
            && self.read_error.is_none()
            && self.unsent.is_empty()
            && buffer.remaining() > 0
        {
            let before = buffer.filled().len();
            match from.as_mut().poll_read(cx, buffer).map_ok(|()| buffer.filled().len() - before) {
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

    /// Writes `rest`, and leaves in it what the sink has not taken.
    fn poll_write_all(
        &mut self,
        cx: &mut Context<'_>,
        mut to: Pin<&mut dyn AsyncWrite>,
        rest: &mut &[u8],
    ) -> Poll<io::Result<()>> {
        while !rest.is_empty() {
            let count = ready!(to.as_mut().poll_write(cx, rest))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            *rest = &rest[count..];
            self.unflushed = true;
            self.progress.note();
            for counter in self.counters.into_iter().flatten() {
                counter.fetch_add(count as u64, Ordering::Relaxed);
            }
        }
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

    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tokio::task::unconstrained;

    use super::*;

    const MESSAGE: &[u8] = b"a message";

    #[tokio::test]
    async fn only_bytes_that_the_sink_refuses_are_kept() {
        let message: Vec<u8> = (0..=250).cycle().take(100_000).collect();
        let (mut client, source) = duplex(message.len());
        let (sink, mut server) = duplex(1_000);
        let mut source = pin!(source);
        let mut sink = pin!(sink);
        client.write_all(&message).await.expect("written");
        let mut lane = CopyDirection::new(ProgressCounter::default(), None);
        let mut arrived = Vec::new();
        while arrived.len() < message.len() {
            let advancing = poll_fn(|cx| Poll::Ready(lane.advance(cx, source.as_mut(), sink.as_mut(), false)));
            unconstrained(advancing).await.expect("unbroken");
            assert!(lane.unsent.len() < BUFFER_MAX);
            server.read_buf(&mut arrived).await.expect("read");
        }
        assert!(arrived == message && lane.unsent.is_empty() && lane.blocked.is_none());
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
