//! One direction of a copy.
//!
//! Reads until the source would block or the buffer is full, then writes all at once: a write costs a system call, a TLS
//! record or a frame, and reads from a session come frame by frame. The buffer adapts to the traffic, so that an idle
//! connection keeps little.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{BufMut, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio_util::io::poll_read_buf;

use super::Progress;
use crate::net::flow_control::Stalled;

/// Bytes discarded at once, before the other direction gets its turn.
const DISCARDED_A_TURN: usize = 64 * 1024;
/// Initial and smallest buffer of a direction.
const BUFFER_MIN: usize = 8 * 1024;
/// Largest buffer: the payload of a frame that fills two TLS records (RFC 8446 §5.1) with its header (RFC 9113 §4.1), as a few bytes
/// more would need another record. Each byte is copied several times, and larger pieces would leave the processor's near cache
/// between two copies.
const BUFFER_MAX: usize = 2 * 16 * 1024 - 9;
/// Reads up to this size may have been single messages.
const MESSAGE_MAX: usize = 1024;
/// After this many consecutive fills below a quarter, a buffer is halved.
const SMALL_FILLS: u8 = 8;

/// One direction.
pub(super) struct Lane<'a> {
    moved: Progress,
    /// Further counters of this direction's bytes.
    counters: Option<[&'a AtomicU64; 2]>,
    buffer: BytesMut,
    /// Bytes that a fill may take.
    size: usize,
    small_fills: u8,
    /// Whether the source has given single messages.
    has_messages: bool,
    /// Set while the sink accepts no data.
    stalled: Option<Stalled>,
    /// Bytes already written.
    written: usize,
    stage: Stage,
    /// The source's error. Bytes read before it are written first.
    pub(super) failed: Option<io::Error>,
    /// The sink's error. It takes no more writes.
    pub(super) refused: Option<io::Error>,
    /// Bytes discarded since the sink refuses writes.
    pub(super) discarded: usize,
    unflushed: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    Open,
    /// The source has ended; the buffer and the end are still to be written.
    Ending,
    /// The sink refuses writes, and the source has not ended.
    Refused,
    /// The source was reset, and all of its data is written.
    Reset,
    Ended,
}

impl<'a> Lane<'a> {
    pub(super) fn new(moved: Progress, counters: Option<[&'a AtomicU64; 2]>) -> Self {
        let buffer = BytesMut::with_capacity(BUFFER_MIN);
        Self {
            moved,
            counters,
            buffer,
            size: BUFFER_MIN,
            small_fills: 0,
            has_messages: false,
            stalled: None,
            written: 0,
            stage: Stage::Open,
            failed: None,
            refused: None,
            discarded: 0,
            unflushed: false,
        }
    }

    /// Whether its source or its sink failed.
    pub(super) fn is_broken(&self) -> bool {
        self.failed.is_some() || self.refused.is_some()
    }

    /// Whether it has passed the end on, or has no sink for it.
    pub(super) fn has_ended(&self) -> bool {
        self.stage == Stage::Ended
    }

    /// Whether it has nothing more to write.
    pub(super) fn has_delivered(&self) -> bool {
        !matches!(self.stage, Stage::Open | Stage::Ending)
    }

    /// Whether a write has taken the sink's reset, which its reader then sees as a regular end.
    pub(super) fn saw_reset(&self) -> bool {
        self.refused.as_ref().is_some_and(|error| error.kind() != io::ErrorKind::BrokenPipe)
    }

    /// Learns by an empty write whether the sink is gone.
    pub(super) fn probe(&mut self, cx: &mut Context<'_>, to: Pin<&mut dyn AsyncWrite>) {
        if self.stage == Stage::Open
            && let Poll::Ready(Err(error)) = to.poll_write(cx, &[])
        {
            self.record_refusal(error);
        }
    }

    fn record_refusal(&mut self, error: io::Error) {
        self.stage = if self.stage == Stage::Open { Stage::Refused } else { Stage::Ended };
        (self.refused, self.buffer, self.written) = (Some(error), BytesMut::new(), 0);
    }

    /// Moves bytes until it would block. `is_source_reset` is the other direction's [`saw_reset`](Self::saw_reset).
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
            let waits = self.fill(cx, from.as_mut());
            let passed_on = self.pass_on(cx, to.as_mut(), is_source_reset);
            self.hold(cx, from.as_mut(), passed_on.is_pending());
            match passed_on {
                Poll::Pending => return Ok(()),
                Poll::Ready(Ok(true)) => continue,
                Poll::Ready(Ok(false)) => {}
                Poll::Ready(Err(error)) => self.record_refusal(error),
            }
            match self.stage {
                Stage::Ended | Stage::Reset => return Ok(()),
                Stage::Ending => {}
                Stage::Refused => {
                    if self.discard(cx, from.as_mut()).is_ready() {
                        self.stage = Stage::Ended;
                    }
                    return Ok(());
                }
                Stage::Open => {
                    if let Some(error) = self.failed.take_if(|error| is_own(error)) {
                        return Err(error);
                    }
                    if self.failed.is_some() {
                        self.stage = Stage::Ending;
                    } else if waits {
                        self.rest();
                        return Ok(());
                    }
                }
            }
        }
    }

    /// While the sink is stalled, makes a session's stream buffer the small frames that arrive, by reading into an
    /// empty buffer.
    fn hold(&mut self, cx: &mut Context<'_>, from: Pin<&mut dyn AsyncRead>, is_stalled: bool) {
        if !is_stalled {
            self.stalled = None;
            return;
        }
        self.stalled.get_or_insert_with(Stalled::begin);
        if self.has_messages
            && self.stage == Stage::Open
            && self.failed.is_none()
            && let Poll::Ready(Err(error)) = from.poll_read(cx, &mut ReadBuf::new(&mut []))
        {
            self.failed = Some(error);
        }
    }

    /// Writes the buffer; if it is empty, flushes or passes on the end. Returns whether the source may have more data meanwhile.
    fn pass_on(
        &mut self,
        cx: &mut Context<'_>,
        mut to: Pin<&mut dyn AsyncWrite>,
        is_source_reset: bool,
    ) -> Poll<io::Result<bool>> {
        if self.written < self.buffer.len() {
            ready!(self.drain(cx, to.as_mut()))?;
            return Poll::Ready(Ok(true));
        }
        match self.stage {
            Stage::Open if self.unflushed => {
                ready!(to.poll_flush(cx))?;
                self.unflushed = false;
            }
            Stage::Ending if is_source_reset || self.failed.is_some() => self.stage = Stage::Reset,
            Stage::Ending => {
                ready!(to.poll_shutdown(cx))?;
                self.stage = Stage::Ended;
            }
            Stage::Open | Stage::Refused | Stage::Reset | Stage::Ended => {}
        }
        Poll::Ready(Ok(false))
    }

    /// Reads until the source would block or the buffer is full. Returns whether it would block.
    fn fill(&mut self, cx: &mut Context<'_>, mut from: Pin<&mut dyn AsyncRead>) -> bool {
        while self.stage == Stage::Open && self.failed.is_none() && self.written == 0 && self.buffer.len() < self.size {
            let room = self.size - self.buffer.len();
            match poll_read_buf(from.as_mut(), cx, &mut (&mut self.buffer).limit(room)) {
                Poll::Ready(Ok(0)) => self.stage = Stage::Ending,
                Poll::Ready(Ok(count)) => {
                    self.has_messages |= count <= MESSAGE_MAX;
                    self.moved.note();
                }
                // Many programs close their connection without ending its TLS.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => self.stage = Stage::Ending,
                Poll::Ready(Err(error)) => self.failed = Some(error),
                Poll::Pending => return true,
            }
        }
        false
    }

    /// Writes the whole buffer.
    fn drain(&mut self, cx: &mut Context<'_>, mut to: Pin<&mut dyn AsyncWrite>) -> Poll<io::Result<()>> {
        while self.written < self.buffer.len() {
            match ready!(to.as_mut().poll_write(cx, &self.buffer[self.written..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                count => self.written += count,
            }
            self.moved.note();
        }
        let length = self.buffer.len() as u64;
        for counter in self.counters.into_iter().flatten() {
            counter.fetch_add(length, Ordering::Relaxed);
        }
        self.unflushed = true;
        self.fit();
        Poll::Ready(Ok(()))
    }

    /// Discards data until the source ends: a peer may read only after it has sent everything.
    fn discard(&mut self, cx: &mut Context<'_>, mut from: Pin<&mut dyn AsyncRead>) -> Poll<()> {
        let (mut space, before) = ([0; 4 * 1024], self.discarded);
        while self.discarded - before < DISCARDED_A_TURN {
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
    fn rest(&mut self) {
        if self.size > BUFFER_MIN && self.small_fills > 0 {
            self.size = BUFFER_MIN;
            self.small_fills = 0;
            self.buffer = BytesMut::with_capacity(self.size);
        }
    }

    /// Adapts the buffer to the last fill.
    fn fit(&mut self) {
        let filled = self.buffer.len();
        self.written = 0;
        self.buffer.clear();
        self.small_fills = if filled < self.size / 4 { self.small_fills + 1 } else { 0 };
        if filled >= self.size && self.size < BUFFER_MAX {
            self.size = (2 * self.size).min(BUFFER_MAX);
            // `reserve` could allocate twice as much.
            self.buffer = BytesMut::with_capacity(self.size);
        } else if self.small_fills >= SMALL_FILLS {
            self.small_fills = 0;
            if self.size > BUFFER_MIN {
                self.size = (self.size / 2).max(BUFFER_MIN);
                self.buffer = BytesMut::with_capacity(self.size);
            }
        }
    }
}

/// Whether this proxy has ended the stream: the guard of a port that may speak HTTP, or the one that cuts sessions of a revoked key.
fn is_own(error: &io::Error) -> bool {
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
    fn buffers_grow_and_shrink() {
        let mut lane = Lane::new(Progress::default(), None);
        let mut sizes = Vec::new();
        for filled in [BUFFER_MIN, 2 * BUFFER_MIN, BUFFER_MAX].into_iter().chain([100; 40]) {
            lane.buffer.resize(filled, 0);
            lane.fit();
            sizes.push(lane.size);
        }
        assert_eq!((sizes[1], sizes[2], sizes.last()), (BUFFER_MAX, BUFFER_MAX, Some(&BUFFER_MIN)));
        assert!(lane.buffer.capacity() < 2 * BUFFER_MIN);

        let (halved, full) = ([100; SMALL_FILLS as usize], [BUFFER_MIN, 2 * BUFFER_MIN, BUFFER_MAX]);
        for filled in full.into_iter().chain(halved).chain(full) {
            lane.buffer.resize(filled.min(lane.size), 0);
            lane.fit();
            assert!(lane.buffer.capacity() <= BUFFER_MAX, "{} for {}", lane.buffer.capacity(), lane.size);
        }
    }

    /// Yields messages without end, and counts reads into an empty buffer.
    struct Chatty(usize);

    impl AsyncRead for Chatty {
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
    async fn messages_are_taken_in_while_the_sink_takes_none() {
        let (_client, left) = duplex(64);
        let mut lane = Lane::new(Progress::default(), None);
        let (mut chatty, mut left) = (pin!(Chatty(0)), pin!(left));
        poll_fn(|cx| Poll::Ready(lane.advance(cx, chatty.as_mut(), left.as_mut(), false))).await.expect("unbroken");
        assert!(!lane.has_delivered() && chatty.0 > 0);
    }
}
