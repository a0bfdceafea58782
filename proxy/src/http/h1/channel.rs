//! A connection's buffered I/O, shared by the task that serves or sends an exchange and the reader of its body, which
//! may be in another task.

use std::io;
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};
use tokio_util::io::poll_read_buf;

use super::framing::{BodyFrame, Decoder, Framing, FramingError};
use crate::http::detached::DELIVERY_WITHIN;
use crate::memory;
use crate::net::socket::{BULK_CHUNK_MAX, BoxedStream, Prefixed, has_ended, is_broken};
use crate::net::tcp::TcpStream;

/// Bytes of a message's first read, which holds most heads whole.
const HEAD_READ: usize = 4 * 1024;
/// The most bytes that are read ahead while a peer waits for a response: of its next message, or of an unread body.
const PIPELINED_MAX: usize = 64 * 1024;
/// The largest buffer that an idle connection keeps, enough for most heads.
const KEPT_MAX: usize = 1024;
/// The largest output buffer that a message keeps between two writes. A stream of events may then rest for hours.
const OUTPUT_KEPT_MAX: usize = 4 * 1024;
/// Data up to this size is copied into the output buffer, and written together with the preceding bytes.
const COPIED_MAX: usize = 4 * 1024;
/// How often a connection is checked for a reset while its body is unfinished. The body's reader may be blocked.
const RESET_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Why a body ended early.
#[derive(Debug, thiserror::Error)]
pub enum BodyReadError {
    /// The connection failed.
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The body's framing is invalid.
    #[error(transparent)]
    Framing(#[from] FramingError),
}

/// The state of a peer that waits for a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ClientPresence {
    /// All its bytes are read, and it has not closed.
    Open,
    /// Its bytes wait for a reader, which will come to any close behind them.
    Unknown,
    /// It has closed its direction in order.
    Closed,
    /// It has reset the connection, or has closed it at an unknown time.
    Gone,
}

/// A connection with its read and write buffers.
pub(super) struct Channel {
    /// `None` once the connection is closed or upgraded.
    io: Option<BoxedStream>,
    pub(super) input: BytesMut,
    /// Whether the peer has closed its direction.
    is_over: bool,
    /// When the last bytes were read.
    received_at: Instant,
    /// Whether the last read was large, so that more data is expected.
    is_bulk: bool,
    output: BytesMut,
    /// Body data to write after `output`; `end` follows it.
    data: Bytes,
    end: &'static [u8],
    /// The decoder of the incoming body.
    body: Decoder,
    /// Whether the body's reader has begun to read.
    is_body_wanted: bool,
    /// Whether the body's reader has stopped reading.
    is_abandoned: bool,
    /// The task that waits for the body to end.
    waiting: Option<Waker>,
    /// Whether a request is still being sent although its response has arrived.
    is_sending: bool,
    /// The tasks that wait until more can be read, and until more can be written.
    reading: Option<Waker>,
    writing: Option<Waker>,
    reset_check: Option<Pin<Box<Sleep>>>,
}

/// Registers the current task's waker.
fn wait(waiting: &mut Option<Waker>, cx: &Context<'_>) {
    if !waiting.as_ref().is_some_and(|waker| waker.will_wake(cx.waker())) {
        *waiting = Some(cx.waker().clone());
    }
}

fn buffer_len_max() -> usize {
    BULK_CHUNK_MAX.min(memory::usage().allowance())
}

/// Reads about `wanted` bytes into `input`. A buffer that stays mostly empty is replaced by one that fits, because its
/// data may wait for long, and so may the connection.
fn poll_read_bulk(
    io: &mut BoxedStream,
    cx: &mut Context<'_>,
    input: &mut BytesMut,
    wanted: usize,
) -> Poll<io::Result<usize>> {
    input.reserve(wanted);
    let read = poll_read_buf(Pin::new(io), cx, input);
    if input.len() < input.capacity() / 2 {
        *input = BytesMut::from(&input[..]);
    }
    read
}

/// A channel, shared by the participants of an exchange.
#[derive(Clone)]
pub(super) struct SharedChannel(Arc<Mutex<Channel>>);

impl SharedChannel {
    /// Wraps `io`. `read` holds the bytes that were already read from it.
    pub(super) fn new(io: BoxedStream, read: &[u8]) -> Self {
        Self(Arc::new(Mutex::new(Channel {
            io: Some(io),
            input: BytesMut::from(read),
            is_over: false,
            received_at: Instant::now(),
            is_bulk: false,
            output: BytesMut::new(),
            data: Bytes::new(),
            end: b"",
            body: Decoder::new(Framing::NONE),
            is_body_wanted: false,
            is_abandoned: false,
            waiting: None,
            is_sending: false,
            reading: None,
            writing: None,
            reset_check: None,
        })))
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Channel> {
        self.0.lock()
    }

    /// A reader of the message's body.
    pub(super) fn read_body(&self, framing: Framing) -> Http1BodyReader {
        let mut channel = self.lock();
        channel.body = Decoder::new(framing);
        channel.is_body_wanted = false;
        channel.is_abandoned = false;
        channel.reset_check = None;
        let remaining = channel.body.remaining();
        let is_ended = channel.body.is_ended();
        Http1BodyReader { channel: self.clone(), remaining, is_ended }
    }
}

impl Channel {
    fn io(&mut self) -> io::Result<Pin<&mut BoxedStream>> {
        self.io.as_mut().map(Pin::new).ok_or_else(|| io::ErrorKind::NotConnected.into())
    }

    /// Reads more input. Ready with 0 at its end.
    pub(super) fn poll_fill(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let read = self.poll_read(cx);
        if read.is_pending() {
            wait(&mut self.reading, cx);
        }
        read
    }

    fn poll_read(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let wanted = if self.is_bulk { usize::MAX } else { self.body.wanted() };
        let Some(io) = &mut self.io else { return Poll::Ready(Err(io::ErrorKind::NotConnected.into())) };
        let count = if wanted > HEAD_READ {
            ready!(poll_read_bulk(io, cx, &mut self.input, wanted.min(buffer_len_max())))?
        } else {
            // Read through a stack buffer, so that idle connections keep no heap buffer.
            let mut space = [const { MaybeUninit::uninit() }; HEAD_READ];
            let mut read = ReadBuf::uninit(&mut space);
            ready!(Pin::new(io).poll_read(cx, &mut read))?;
            self.input.extend_from_slice(read.filled());
            read.filled().len()
        };
        if count == 0 {
            self.is_over = true;
        } else {
            self.received_at = Instant::now();
        }
        self.is_bulk = count >= HEAD_READ;
        Poll::Ready(Ok(count))
    }

    /// Frees the buffers that an idle connection does not need.
    pub(super) fn rest(&mut self) {
        self.is_bulk = false;
        for buffer in [&mut self.input, &mut self.output] {
            if buffer.is_empty() && buffer.capacity() > KEPT_MAX {
                *buffer = BytesMut::new();
            }
        }
    }

    /// Whether something waits to be written.
    pub(super) fn has_output(&self) -> bool {
        !self.output.is_empty()
    }

    /// The buffer into which heads are written.
    pub(super) fn output(&mut self) -> &mut BytesMut {
        &mut self.output
    }

    /// Queues body data and its suffix. Call it only after [`poll_flush`](Self::poll_flush) was ready, or after a head.
    pub(super) fn put(&mut self, data: Bytes, end: &'static [u8]) {
        if data.len() <= COPIED_MAX {
            self.output.extend_from_slice(&data);
            self.output.extend_from_slice(end);
        } else {
            self.data = data;
            self.end = end;
        }
    }

    /// Whether more data can be queued.
    pub(super) fn has_room(&self) -> bool {
        self.data.is_empty()
            && self.end.is_empty()
            && (self.output.len() < HEAD_READ || self.output.len() < buffer_len_max())
    }

    /// The number of bytes that wait to be written.
    pub(super) fn queued_len(&self) -> usize {
        self.output.len() + self.data.len()
    }

    /// Writes all queued data.
    pub(super) fn poll_flush(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = self.poll_write(cx);
        if flushed.is_pending() {
            wait(&mut self.writing, cx);
        }
        flushed
    }

    fn poll_write(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.output.is_empty() || !self.data.is_empty() || !self.end.is_empty() {
            let Self { io, output, data, end, .. } = self;
            let Some(io) = io else { return Poll::Ready(Err(io::ErrorKind::NotConnected.into())) };
            let mut count = if data.is_empty() && end.is_empty() {
                ready!(Pin::new(io).poll_write(cx, output))?
            } else {
                let parts = [&output[..], &data[..], *end].map(io::IoSlice::new);
                ready!(Pin::new(io).poll_write_vectored(cx, &parts))?
            };
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let of_output = count.min(output.len());
            output.advance(of_output);
            count -= of_output;
            let of_data = count.min(data.len());
            // Unlike `advance`, this frees the buffer with its last byte.
            drop(data.split_to(of_data));
            let rest: &'static [u8] = end;
            *end = &rest[count - of_data..];
        }
        if self.output.try_reclaim(OUTPUT_KEPT_MAX + 1) {
            self.output = BytesMut::new();
        }
        self.io()?.poll_flush(cx)
    }

    /// The next part of the body.
    fn poll_part(&mut self, cx: &mut Context<'_>) -> Poll<Result<Option<BodyFrame>, BodyReadError>> {
        self.is_body_wanted = true;
        loop {
            let part = self.body.decode(&mut self.input, self.is_over)?;
            if self.is_bulk && self.input.is_empty() {
                // Even an empty rest would keep the whole buffer alive.
                self.input = BytesMut::new();
            }
            if part.is_some() || self.body.is_ended() {
                return Poll::Ready(Ok(part));
            }
            ready!(self.poll_fill(cx))?;
        }
    }

    /// Whether the whole body was read.
    pub(super) fn has_read_body(&self) -> bool {
        self.body.is_ended()
    }

    /// Ready once the body has ended or its reader is dropped.
    pub(super) fn poll_unread(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if self.is_abandoned || self.body.is_ended() {
            return Poll::Ready(());
        }
        wait(&mut self.waiting, cx);
        Poll::Pending
    }

    /// Discards part of an abandoned body. Ready with whether there is more.
    pub(super) fn poll_discard(&mut self, cx: &mut Context<'_>) -> Poll<Result<bool, BodyReadError>> {
        ready!(self.poll_unread(cx));
        Poll::Ready(Ok(ready!(self.poll_part(cx))?.is_some()))
    }

    pub(super) fn received_at(&self) -> Instant {
        self.received_at
    }

    /// Returns the state of a peer that waits for a response, and has the task woken when that changes. Data that it
    /// sends meanwhile is buffered, up to a limit. So is a small body that has no reader yet, to find a close in time.
    pub(super) fn watch_peer(&mut self, cx: &mut Context<'_>) -> ClientPresence {
        let has_read_body = self.body.is_ended();
        if !has_read_body {
            wait(&mut self.waiting, cx);
        }
        let is_small = self.body.remaining().is_none_or(|remaining| remaining <= PIPELINED_MAX as u64);
        let reads_ahead = has_read_body || (is_small && !self.is_body_wanted);
        while reads_ahead && !self.is_over && self.input.len() < PIPELINED_MAX {
            match self.poll_fill(cx) {
                Poll::Pending => {
                    self.reset_check = None;
                    return ClientPresence::Open;
                }
                Poll::Ready(Ok(_)) => {}
                // Many clients close without a TLS `close_notify`.
                Poll::Ready(Err(error)) if error.kind() == io::ErrorKind::UnexpectedEof => self.is_over = true,
                Poll::Ready(Err(_)) => return ClientPresence::Gone,
            }
        }
        // Bytes after the request may be further requests, or all that the peer sends through a tunnel.
        if self.is_over && self.body.remaining().is_some_and(|remaining| self.input.len() as u64 > remaining) {
            return ClientPresence::Unknown;
        }
        // A reader that has found the body truncated fails the request itself.
        if self.is_over && (has_read_body || !self.is_abandoned) {
            ClientPresence::Closed
        } else if self.poll_broken(cx).is_ready() {
            ClientPresence::Gone
        } else {
            ClientPresence::Unknown
        }
    }

    /// Ready when the connection is broken. A close behind a body that has no reader yet counts too, because the
    /// request would be delivered too late.
    pub(super) fn poll_broken(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let is_unsent = !self.is_body_wanted && !self.body.is_ended();
        let interval = if is_unsent { DELIVERY_WITHIN } else { RESET_CHECK_INTERVAL };
        loop {
            ready!(self.reset_check.get_or_insert_with(|| Box::pin(sleep(interval))).as_mut().poll(cx));
            self.reset_check = None;
            if self.socket().is_some_and(|socket| if is_unsent { has_ended(socket) } else { is_broken(socket) }) {
                return Poll::Ready(());
            }
        }
    }

    /// Whether nothing is left of the last message.
    pub(super) fn is_done(&self) -> bool {
        !self.is_sending
            && self.body.is_ended()
            && self.input.is_empty()
            && self.output.is_empty()
            && self.data.is_empty()
            && !self.is_over
    }

    /// Whether the connection can take another message: the last one is done, and the peer has neither closed nor sent
    /// unsolicited data, which would be mistaken for the next response.
    pub(super) fn is_idle(&mut self) -> bool {
        self.is_done() && self.poll_read(&mut Context::from_waker(Waker::noop())).is_pending()
    }

    pub(super) fn set_sending(&mut self, is_sending: bool) {
        self.is_sending = is_sending;
    }

    pub(super) fn socket(&self) -> Option<&TcpStream> {
        self.io.as_ref()?.socket()
    }

    /// Closes the connection and wakes all tasks that wait on it.
    pub(super) fn close(&mut self) {
        self.io = None;
        let tasks = [self.waiting.take(), self.reading.take(), self.writing.take()];
        tasks.into_iter().flatten().for_each(Waker::wake);
    }

    /// Shuts down the write direction.
    pub(super) fn poll_shutdown(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.io()?.poll_shutdown(cx)
    }

    /// Takes the stream for an upgraded protocol, with the bytes already read put back.
    pub(super) fn take_stream(&mut self) -> Option<BoxedStream> {
        let io = self.io.take()?;
        Some(Box::new(Prefixed::new(self.input.split().freeze(), io)))
    }
}

/// A body as it arrives.
pub struct Http1BodyReader {
    channel: SharedChannel,
    remaining: Option<u64>,
    is_ended: bool,
}

impl Http1BodyReader {
    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyReadError>>> {
        if self.is_ended {
            return Poll::Ready(None);
        }
        let mut channel = self.channel.lock();
        let part = ready!(channel.poll_part(cx));
        self.remaining = channel.body.remaining();
        self.is_ended = channel.body.is_ended() || part.is_err();
        if self.is_ended {
            channel.is_abandoned = true;
            channel.waiting.take().into_iter().for_each(Waker::wake);
        }
        Poll::Ready(match part {
            Ok(Some(BodyFrame::Data(data))) => Some(Ok(Frame::data(data))),
            Ok(Some(BodyFrame::Trailers(trailers))) => Some(Ok(Frame::trailers(trailers))),
            Ok(None) => None,
            Err(error) => Some(Err(error)),
        })
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.is_ended
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

impl Drop for Http1BodyReader {
    fn drop(&mut self) {
        if !self.is_ended {
            let mut channel = self.channel.lock();
            channel.is_abandoned = true;
            channel.waiting.take().into_iter().for_each(Waker::wake);
        }
    }
}
