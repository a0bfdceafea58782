//! One direction of a copy.
//!
//! Messages are read until the source would block or the buffer is full, and then written all at once: a write costs a
//! system call, a TLS record or a frame, and reads from a session come frame by frame. The buffer is on the stack. Only
//! bytes that the sink does not take move to the heap, so an idle connection has no buffer.
//!
//! A source that fills the buffer is sending bulk data. That passes in larger chunks, which a session takes and gives
//! without copying them.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::ReadBuf;

use super::ProgressCounter;
use crate::memory::{self, BlockedStream};
use crate::net::socket::{BULK_CHUNK_MAX, ByteStream};

/// The maximum number of bytes discarded in one poll, before yielding to the other direction.
const DISCARDED_PER_POLL_MAX: usize = 64 * 1024;
/// The size of the buffer: the payload of an HTTP/2 frame that, with its header (RFC 9113 §4.1), exactly fills two TLS
/// records (RFC 8446 §5.1).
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
    /// Whether the source last had at least [`BUFFER_MAX`] bytes at once.
    is_bulk: bool,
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
            is_bulk: false,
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
    pub(super) fn probe_sink(&mut self, cx: &mut Context<'_>, to: &mut dyn ByteStream) {
        if self.stage == LaneState::Open
            && let Poll::Ready(Err(error)) = Pin::new(to).poll_write(cx, &[])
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
        from: &mut dyn ByteStream,
        to: &mut dyn ByteStream,
        is_source_reset: bool,
    ) -> io::Result<()> {
        let mut space = [const { MaybeUninit::uninit() }; BUFFER_MAX];
        loop {
            let allowance = memory::usage().allowance();
            let mut buffer = ReadBuf::uninit(&mut space[..BUFFER_MAX.min(allowance)]);
            let read = if self.is_bulk {
                self.poll_read_chunk(cx, from, BULK_CHUNK_MAX.min(allowance))
            } else {
                self.poll_fill_buffer(cx, from, &mut buffer)
            };
            let passed_on = self.poll_forward(cx, to, buffer.filled(), is_source_reset);
            self.buffer_while_blocked(cx, from, passed_on.is_pending());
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
                    if self.discard_until_eof(cx, from).is_ready() {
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
                    } else if read.is_pending() {
                        return Ok(());
                    }
                }
            }
        }
    }

    /// While the sink is blocked, issues zero-length reads on the source. They make an HTTP/2 tunnel stream buffer the
    /// small frames that arrive.
    fn buffer_while_blocked(&mut self, cx: &mut Context<'_>, from: &mut dyn ByteStream, is_blocked: bool) {
        if !is_blocked {
            self.blocked = None;
            return;
        }
        self.blocked.get_or_insert_with(|| BlockedStream::begin(self.unsent.len()));
        if self.has_small_reads
            && self.stage == LaneState::Open
            && self.read_error.is_none()
            && let Poll::Ready(Err(error)) = Pin::new(from).poll_read(cx, &mut ReadBuf::new(&mut []))
        {
            self.read_error = Some(error);
        }
    }

    /// Writes the unsent bytes, or else those just `read`. Without any, flushes the sink or propagates EOF. Returns
    /// whether data was written, in which case the source should be read again.
    fn poll_forward(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut dyn ByteStream,
        read: &[u8],
        is_source_reset: bool,
    ) -> Poll<io::Result<bool>> {
        if !self.unsent.is_empty() {
            return self.poll_write_unsent(cx, to).map_ok(|()| true);
        }
        if !read.is_empty() {
            return self.poll_write_read(cx, to, read).map_ok(|()| true);
        }
        let to = Pin::new(to);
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

    fn may_read(&self) -> bool {
        self.stage == LaneState::Open && self.read_error.is_none() && self.unsent.is_empty()
    }

    /// Reads until the source would block or the buffer is full.
    fn poll_fill_buffer(
        &mut self,
        cx: &mut Context<'_>,
        from: &mut dyn ByteStream,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<()> {
        while self.may_read() && buffer.remaining() > 0 {
            let before = buffer.filled().len();
            let read = ready!(Pin::new(&mut *from).poll_read(cx, buffer));
            self.record_read(read.map(|()| buffer.filled().len() - before));
        }
        self.is_bulk = buffer.filled().len() == BUFFER_MAX;
        Poll::Ready(())
    }

    /// Reads once, into the unsent bytes.
    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, from: &mut dyn ByteStream, len_max: usize) -> Poll<()> {
        if self.may_read() {
            let read = ready!(from.poll_read_chunk(cx, len_max)).map(|chunk| self.unsent = chunk);
            self.record_read(read.map(|()| self.unsent.len()));
            self.is_bulk = self.unsent.len() >= BUFFER_MAX;
        }
        Poll::Ready(())
    }

    fn record_read(&mut self, read: io::Result<usize>) {
        match read {
            Ok(0) => self.stage = LaneState::Ending,
            Ok(count) => {
                self.has_small_reads |= count <= SMALL_READ_LEN_MAX;
                self.progress.note();
            }
            // Treat this as a normal EOF: many programs close their connection without a TLS `close_notify`.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => self.stage = LaneState::Ending,
            Err(error) => self.read_error = Some(error),
        }
    }

    /// Writes the bytes of the buffer, and keeps those that the sink does not take.
    fn poll_write_read(
        &mut self,
        cx: &mut Context<'_>,
        to: &mut dyn ByteStream,
        mut rest: &[u8],
    ) -> Poll<io::Result<()>> {
        while !rest.is_empty() {
            let Poll::Ready(count) = Pin::new(&mut *to).poll_write(cx, rest)? else {
                self.unsent = Bytes::copy_from_slice(rest);
                return Poll::Pending;
            };
            self.record_write(count)?;
            rest = &rest[count..];
        }
        Poll::Ready(Ok(()))
    }

    fn poll_write_unsent(&mut self, cx: &mut Context<'_>, to: &mut dyn ByteStream) -> Poll<io::Result<()>> {
        while !self.unsent.is_empty() {
            let count = ready!(to.poll_write_chunk(cx, &self.unsent))?;
            self.record_write(count)?;
            // Unlike `advance`, this frees the buffer with its last byte.
            drop(self.unsent.split_to(count));
        }
        Poll::Ready(Ok(()))
    }

    fn record_write(&mut self, count: usize) -> io::Result<()> {
        if count == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        self.unflushed = true;
        self.progress.note();
        for counter in self.counters.into_iter().flatten() {
            counter.fetch_add(count as u64, Ordering::Relaxed);
        }
        Ok(())
    }

    /// Discards data until the source ends: a peer may read only after it has sent everything.
    fn discard_until_eof(&mut self, cx: &mut Context<'_>, from: &mut dyn ByteStream) -> Poll<()> {
        let mut space = [0; 4 * 1024];
        let before = self.discarded;
        while self.discarded - before < DISCARDED_PER_POLL_MAX {
            let mut buffer = ReadBuf::new(&mut space);
            if ready!(Pin::new(&mut *from).poll_read(cx, &mut buffer)).is_err() || buffer.filled().is_empty() {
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

    use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, duplex, join, sink};
    use tokio::task::unconstrained;

    use super::*;

    const MESSAGE: &[u8] = b"a message";

    #[tokio::test]
    async fn only_bytes_that_the_sink_refuses_are_kept() {
        let message: Vec<u8> = (0..=250).cycle().take(400_000).collect();
        let (mut client, mut source) = duplex(message.len());
        let (mut sink, mut server) = duplex(1_000);
        client.write_all(&message).await.expect("written");
        let mut lane = CopyDirection::new(ProgressCounter::default(), None);
        let mut arrived = Vec::new();
        while arrived.len() < message.len() {
            let advancing = poll_fn(|cx| Poll::Ready(lane.advance(cx, &mut source, &mut sink, false)));
            unconstrained(advancing).await.expect("unbroken");
            assert!(lane.unsent.len() <= BULK_CHUNK_MAX);
            server.read_buf(&mut arrived).await.expect("read");
        }
        assert!(arrived == message && lane.unsent.is_empty() && lane.blocked.is_none());
    }

    #[tokio::test]
    async fn message_after_bulk_data_takes_the_buffer_again() {
        let (mut client, mut source) = duplex(1 << 20);
        let mut sink = join(tokio::io::empty(), sink());
        let mut lane = CopyDirection::new(ProgressCounter::default(), None);
        for (len, is_bulk) in [(100, false), (BUFFER_MAX + BULK_CHUNK_MAX, true), (100, false)] {
            client.write_all(&vec![0; len]).await.expect("written");
            poll_fn(|cx| Poll::Ready(lane.advance(cx, &mut source, &mut sink, false))).await.expect("unbroken");
            assert_eq!(lane.is_bulk, is_bulk, "{len}");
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
        let (_client, mut left) = duplex(64);
        let mut lane = CopyDirection::new(ProgressCounter::default(), None);
        let mut chatty = join(EndlessMessages(0), sink());
        poll_fn(|cx| Poll::Ready(lane.advance(cx, &mut chatty, &mut left, false))).await.expect("unbroken");
        assert!(!lane.is_done_writing() && chatty.reader().0 > 0);
    }
}
