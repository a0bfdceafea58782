//! Moves bytes between two sockets: `splice` through a pipe, so that they never enter this process.
//!
//! The first bytes are copied, because creating a pipe costs more than copying a handshake and a few requests. When the
//! system has no pipe to give, all bytes are copied.

use std::future::poll_fn;
use std::io::{self, Read};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use rustix::io::Errno;
use rustix::pipe::{PipeFlags, SpliceFlags, pipe_with, splice};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWriteExt, Interest, ReadBuf};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::Notify;

use super::tcp::TcpStream;
use crate::metrics::Metrics;
use crate::net::copy::{IDLE_MAX, ProgressCounter};
use crate::net::send_queue::{self, WriteRetry};

/// Bytes that one direction copies before it creates a pipe.
const COPIED_FIRST: u64 = 64 * 1024;
/// Bytes copied at once, on the stack.
const PIECE: usize = 4 * 1024;
/// Reads passed on after one direction failed: enough for a TLS alert or a short response.
const LAST_PIECES: usize = 4;
/// Bytes per splice: the default capacity of a pipe (pipe(7)). A larger pipe is no faster.
const CHUNK: usize = 64 * 1024;
/// The idle timeout after the upstream has closed: a client whose handshake was refused must not keep its connection
/// slot.
const HALF_CLOSED_IDLE_MAX: Duration = Duration::from_secs(10);

/// Bytes relayed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Relayed {
    /// From the client, including the bytes already read.
    pub to_upstream: u64,
    /// To the client.
    pub to_client: u64,
}

/// Writes `read` to the upstream, then relays both directions until both ended; the end of one is passed on while the
/// other continues. Counts the bytes in `metrics`.
///
/// # Errors
/// The first I/O error, or [`io::ErrorKind::TimedOut`] after [`IDLE_MAX`] without traffic (`HALF_CLOSED_IDLE_MAX` once
/// the upstream has closed).
pub async fn relay(
    mut client: TcpStream,
    read: Bytes,
    mut upstream: TcpStream,
    metrics: &Metrics,
) -> io::Result<Relayed> {
    upstream.write_all(&read).await?;
    let first = read.len() as u64;
    drop(read);
    metrics.passthrough.inc_by(first);
    let (TcpStream::Kernel(client), TcpStream::Kernel(upstream)) = (&mut client, &mut upstream) else {
        let (from_client, to_client) = Box::pin(tokio::io::copy_bidirectional(&mut client, &mut upstream)).await?;
        return Ok(Relayed { to_upstream: first + from_client, to_client });
    };
    let moved = ProgressCounter::default();
    let ended = AtomicBool::new(false);
    let (from_client, to_client) = client.split();
    let (from_upstream, to_upstream) = upstream.split();
    let mut there = OneWay {
        from: from_client,
        to: to_upstream,
        moved: &moved,
        ended: &ended,
        lags: AtomicBool::default(),
        metrics,
    };
    let mut back = OneWay {
        from: from_upstream,
        to: to_client,
        moved: &moved,
        ended: &ended,
        lags: AtomicBool::default(),
        metrics,
    };
    let has_closed = Notify::new();
    let both = async {
        let both = tokio::try_join!(there.run(), back.run().inspect(|_| has_closed.notify_one()));
        if both.is_err() {
            there.forward_remaining();
            back.forward_remaining();
        }
        both
    };
    let idle = async {
        tokio::select! {
            () = moved.wait_until_idle(IDLE_MAX) => {}
            () = has_closed.notified() => moved.wait_until_idle(HALF_CLOSED_IDLE_MAX).await,
        }
    };
    let (from_client, to_client) = tokio::select! {
        both = both => both?,
        () = idle => return Err(io::ErrorKind::TimedOut.into()),
    };
    Ok(Relayed { to_upstream: first + from_client, to_client })
}

struct Pipe {
    out: OwnedFd,
    into: OwnedFd,
}

fn new_pipe() -> rustix::io::Result<Pipe> {
    let (out, into) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
    Ok(Pipe { out, into })
}

/// One direction of a session.
struct OneWay<'a> {
    from: ReadHalf<'a>,
    to: WriteHalf<'a>,
    moved: &'a ProgressCounter,
    /// Whether one direction has ended.
    ended: &'a AtomicBool,
    /// Whether some bytes were read but not yet written.
    lags: AtomicBool,
    metrics: &'a Metrics,
}

impl OneWay<'_> {
    /// Relays until the source ends, then passes the end on.
    async fn run(&mut self) -> io::Result<u64> {
        let (copied, mut is_over) = self.copy(COPIED_FIRST).await?;
        let mut total = copied;
        if !is_over {
            send_queue::tune_send_queue(self.to.as_ref());
            match new_pipe() {
                Ok(pipe) => total += self.splice(&pipe).await?,
                Err(_) => {
                    while !is_over {
                        let (copied, over) = self.copy(u64::MAX).await?;
                        total += copied;
                        is_over = over;
                    }
                }
            }
        }
        // Once both have ended, closing the sockets does the same.
        if !self.ended.swap(true, Ordering::Relaxed) {
            match SockRef::from(self.to.as_ref()).shutdown(std::net::Shutdown::Write) {
                // The peer may have closed both directions already.
                Err(error) if error.kind() != io::ErrorKind::NotConnected => return Err(error),
                _ => {}
            }
        }
        Ok(total)
    }

    /// After a failure, passes on the bytes already received: the peer may have sent its reason before closing.
    fn forward_remaining(&self) {
        if self.lags.load(Ordering::Relaxed) {
            return;
        }
        let mut buffer = [0; PIECE];
        let from = SockRef::from(self.from.as_ref());
        for _ in 0..LAST_PIECES {
            // Reads from the kernel, which may have data unknown to the runtime.
            let Ok(read @ 1..) = (&*from).read(&mut buffer) else { return };
            match self.to.try_write(&buffer[..read]) {
                Ok(written) if written == read => self.count_bytes(written as u64),
                _ => return,
            }
        }
    }

    fn count_bytes(&self, count: u64) {
        self.moved.note();
        self.metrics.passthrough.inc_by(count);
    }

    /// Copies until `most` bytes are reached or the source ends. Returns the number copied and whether the source
    /// ended. Holds no buffer while it waits.
    async fn copy(&mut self, most: u64) -> io::Result<(u64, bool)> {
        let mut total = 0;
        while total < most {
            let (read, left) = poll_fn(|cx| self.poll_copy_once(cx)).await?;
            if read == 0 {
                return Ok((total, true));
            }
            self.lags.store(!left.is_empty(), Ordering::Relaxed);
            self.to.write_all(&left).await?;
            self.lags.store(false, Ordering::Relaxed);
            self.count_bytes(read);
            total += read;
        }
        Ok((total, false))
    }

    /// Reads once, and writes as much as the sink accepts without blocking. Returns the number of bytes read, and the
    /// unwritten bytes. A short read shows that the source is empty, which saves a second read.
    fn poll_copy_once(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(u64, Vec<u8>)>> {
        let mut space = [MaybeUninit::uninit(); PIECE];
        let mut buffer = ReadBuf::uninit(&mut space);
        ready!(Pin::new(&mut self.from).poll_read(cx, &mut buffer))?;
        let read = buffer.filled();
        if read.is_empty() {
            return Poll::Ready(Ok((0, Vec::new())));
        }
        let written = match self.to.try_write(read) {
            Ok(written) => written,
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => 0,
            Err(error) => return Poll::Ready(Err(error)),
        };
        Poll::Ready(Ok((read.len() as u64, read[written..].to_vec())))
    }

    /// Splices until the source ends. The pipe is empty before each fill, so a fill that would block waits for the
    /// source, never for the pipe.
    async fn splice(&self, pipe: &Pipe) -> io::Result<u64> {
        const FLAGS: SpliceFlags = SpliceFlags::MOVE.union(SpliceFlags::NONBLOCK);
        let from: &tokio::net::TcpStream = self.from.as_ref();
        let to: &tokio::net::TcpStream = self.to.as_ref();
        let mut total = 0;
        let mut refill = WriteRetry::default();
        loop {
            let fill = || retry_interrupted(|| splice(from, None, &pipe.into, None, CHUNK, FLAGS));
            let filled = from.async_io(Interest::READABLE, fill).await?;
            if filled == 0 {
                return Ok(total);
            }
            let mut left = filled;
            self.lags.store(true, Ordering::Relaxed);
            while left > 0 {
                let drain = move || retry_interrupted(|| splice(&pipe.out, None, to, None, left, FLAGS));
                let mut usual = pin!(to.async_io(Interest::WRITABLE, drain));
                let drained = poll_fn(|cx| {
                    let drained = usual.as_mut().poll(cx);
                    refill.poll(cx, drained, drain)
                });
                left -= drained.await?;
                self.moved.note();
            }
            self.lags.store(false, Ordering::Relaxed);
            total += filled as u64;
            self.metrics.passthrough.inc_by(filled as u64);
        }
    }
}

fn retry_interrupted(call: impl Fn() -> rustix::io::Result<usize>) -> io::Result<usize> {
    loop {
        match call() {
            Err(Errno::INTR) => {}
            other => return other.map_err(io::Error::from),
        }
    }
}

#[cfg(test)]
mod tests;
