//! Tunes the kernel's send queues: few unsent bytes on every connection, and many bytes in flight between clusters.
//!
//! Streams that start together share a connection before any is known to be a long transfer, so one connection needs
//! more bytes in flight than Linux allows by default.

use std::io::{self, IoSlice};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::LazyLock;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isthmus_runtime::delegate_write;
use socket2::{Domain, SockRef, Socket, Type};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Sleep, sleep};

use super::bulk_reader::BulkReader;
use super::flow_control::growth::WINDOW_MAX;
use super::tcp::TcpStream;

/// The maximum number of unsent bytes in the kernel: 3 ms at 300 Mbit/s, long enough for a busy process to be scheduled
/// again. The default is megabytes, which would delay pings and small responses on a slow link. With cgroups v2, they
/// would also count against the container's memory for each client that reads slowly.
const UNSENT_MAX: u32 = 128 * 1024;
/// The pause after which a blocked write is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(2);
/// A connection earns one write retry per this many written bytes, so that slow and blocked connections cause few
/// retries.
const BYTES_PER_RETRY: usize = 32 * 1024;
/// The maximum retry credit, in bytes: enough retries for a round trip of half a second.
const RETRY_CREDIT_MAX: usize = 256 * BYTES_PER_RETRY;

/// The `SO_SNDBUF` that gives a larger buffer than Linux would choose by itself, if the machine allows one.
static SEND_BUFFER: LazyLock<Option<usize>> = LazyLock::new(|| {
    let automatic = std::fs::read_to_string("/proc/sys/net/ipv4/tcp_wmem").ok()?;
    let automatic: usize = automatic.split_whitespace().last()?.parse().ok()?;
    (largest_send_buffer().ok()? > automatic).then_some(WINDOW_MAX as usize)
});

/// Returns the send buffer size that the kernel grants when asked for the largest flow-control window. It is probed
/// because, before Linux 6.10, a pod cannot read the limit `net.core.wmem_max`.
fn largest_send_buffer() -> io::Result<usize> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    socket.set_send_buffer_size(WINDOW_MAX as usize)?;
    socket.send_buffer_size()
}

/// Sets `TCP_NOTSENT_LOWAT` (tcp(7)). The connections of a listener inherit it.
pub(super) fn limit_unsent(socket: &impl AsFd) {
    if let Err(error) = SockRef::from(socket).set_tcp_notsent_lowat(UNSENT_MAX) {
        tracing::debug!(%error, "cannot set TCP_NOTSENT_LOWAT");
    }
}

/// Sets the largest send buffer. With unsent bytes limited, only bytes in flight can fill it.
pub(crate) fn tune_send_queue(stream: &tokio::net::TcpStream) {
    limit_unsent(stream);
    if let Some(Err(error)) = SEND_BUFFER.map(|size| SockRef::from(stream).set_send_buffer_size(size)) {
        tracing::debug!(%error, "cannot set SO_SNDBUF");
    }
}

/// Retries blocked writes on a timer. Linux reports a socket as writable only when a third of its buffer is free, so a
/// writer that waits for readiness keeps only two thirds in flight.
#[derive(Default)]
pub(super) struct WriteRetry {
    credit: usize,
    /// Whether the last write would have blocked. `timer` then schedules the retry.
    is_blocked: bool,
    timer: Option<Pin<Box<Sleep>>>,
}

impl WriteRetry {
    /// Returns `written`, the result of an async write, if it is ready. Otherwise retries with `write` on a timer while
    /// credit remains.
    pub(super) fn poll(
        &mut self,
        cx: &mut Context<'_>,
        mut written: Poll<io::Result<usize>>,
        write: impl Fn() -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        while written.is_pending() && self.credit >= BYTES_PER_RETRY {
            if self.is_blocked {
                ready!(self.timer.get_or_insert_with(|| Box::pin(sleep(RETRY_PAUSE))).as_mut().poll(cx));
                self.timer = None;
                self.credit -= BYTES_PER_RETRY;
            }
            match write() {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.is_blocked = true,
                ended => written = Poll::Ready(ended),
            }
        }
        if let Poll::Ready(Ok(count)) = written {
            *self = Self { credit: (self.credit + count).min(RETRY_CREDIT_MAX), is_blocked: false, timer: None };
        }
        written
    }
}

/// A connection that uses its whole send buffer once it is tuned.
pub struct TunableStream {
    stream: BulkReader<TcpStream>,
    write_retry: Option<WriteRetry>,
}

impl TunableStream {
    /// Wraps `stream`. Writes pass through unchanged until [`tune_for_wan`](Self::tune_for_wan) is called.
    #[must_use]
    pub fn new(stream: TcpStream) -> Self {
        Self { stream: BulkReader::new(stream), write_retry: None }
    }

    /// Prepares the connection for a link between clusters.
    pub fn tune_for_wan(&mut self) {
        self.stream.get_ref().kernel_socket().into_iter().for_each(tune_send_queue);
        self.write_retry = Some(WriteRetry::default());
    }
}

impl AsyncRead for TunableStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(cx, buf)
    }
}

impl AsyncWrite for TunableStream {
    delegate_write!(stream: poll_flush, poll_shutdown);

    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(cx, &[IoSlice::new(buf)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self { stream, write_retry } = self.get_mut();
        let written = Pin::new(&mut *stream).poll_write_vectored(cx, bufs);
        let (Some(refill), Some(socket)) = (write_retry, stream.get_ref().kernel_socket()) else { return written };
        refill.poll(cx, written, || SockRef::from(socket).send_vectored(bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;

    use tokio::time::timeout;

    use super::*;

    /// Writes `written` bytes, then blocks a write until attempt number `succeeds_at`. Returns whether that write
    /// completed, and the number of attempts.
    async fn run_blocked_write(written: usize, succeeds_at: u32) -> (bool, u32) {
        let mut refill = WriteRetry::default();
        let tries = Cell::new(0);
        let write = || {
            tries.set(tries.get() + 1);
            if tries.get() == succeeds_at { Ok(1) } else { Err(io::ErrorKind::WouldBlock.into()) }
        };
        poll_fn(|cx| refill.poll(cx, Poll::Ready(Ok(written)), write)).await.expect("written");
        let ended = timeout(Duration::from_secs(60), poll_fn(|cx| refill.poll(cx, Poll::Pending, write))).await;
        (ended.is_ok(), tries.get())
    }

    #[tokio::test(start_paused = true)]
    async fn blocked_write_retries_are_earned_by_written_bytes_and_capped() {
        assert_eq!(run_blocked_write(1_000, 1).await, (false, 0));
        assert_eq!(run_blocked_write(1 << 20, 5).await, (true, 5));
        assert_eq!(run_blocked_write(1 << 30, u32::MAX).await, (false, 257));
    }
}
