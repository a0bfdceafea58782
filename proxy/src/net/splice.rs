//! Moves bytes between two sockets. Bulk data takes `splice` through a pipe, and never enters this process.
//!
//! Messages are copied: that takes two system calls, and a splice three. When the system has no pipe to give, all bytes
//! are copied.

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

/// Bytes copied at once, on the stack. A source that has as many is sending bulk data.
const PIECE: usize = 32 * 1024;
/// Bytes per splice: the default capacity of a pipe (pipe(7)). A larger pipe is no faster.
const CHUNK: usize = 64 * 1024;
/// A splice of fewer bytes ends the bulk data. It is less than a piece, because a transfer's reads vary in size.
const SPLICE_MIN: usize = 4 * 1024;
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
    let (from_client, to_client) = client.follow_reader().split();
    let (from_upstream, to_upstream) = upstream.follow_reader().split();
    let one_way = |from, to| OneWay { from, to, moved: &moved, ended: &ended, lags: false, total: 0, metrics };
    let mut there = one_way(from_client, to_upstream);
    let mut back = one_way(from_upstream, to_client);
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
    write_retry: WriteRetry,
}

impl Pipe {
    fn new() -> rustix::io::Result<Self> {
        let (out, into) = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK)?;
        Ok(Self { out, into, write_retry: WriteRetry::default() })
    }
}

/// Why the copying of messages has stopped.
#[derive(PartialEq, Eq)]
enum CopyEnd {
    Bulk,
    Closed,
}

/// One direction of a session.
struct OneWay<'a> {
    from: ReadHalf<'a>,
    to: WriteHalf<'a>,
    moved: &'a ProgressCounter,
    /// Whether one direction has ended.
    ended: &'a AtomicBool,
    /// Whether some bytes were read but not yet written.
    lags: bool,
    /// The bytes passed on.
    total: u64,
    metrics: &'a Metrics,
}

impl OneWay<'_> {
    /// Relays until the source ends, then passes the end on.
    async fn run(&mut self) -> io::Result<u64> {
        let mut pipe = None;
        while self.copy_messages().await? == CopyEnd::Bulk {
            let pipe = pipe.get_or_insert_with(|| {
                send_queue::tune_send_queue(self.to.as_ref());
                Pipe::new()
            });
            if let Ok(pipe) = pipe {
                self.splice_bulk(pipe).await?;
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
        Ok(self.total)
    }

    /// After a failure, passes on the bytes already received: the peer may have sent its reason before closing.
    fn forward_remaining(&mut self) {
        if self.lags {
            return;
        }
        let mut buffer = [0; PIECE];
        // Reads from the kernel, which may have data unknown to the runtime.
        let read = (&*SockRef::from(self.from.as_ref())).read(&mut buffer);
        if let Ok(written) = read.and_then(|read| self.to.try_write(&buffer[..read])) {
            self.count_bytes(written);
        }
    }

    fn count_bytes(&mut self, count: usize) {
        self.moved.note();
        self.total += count as u64;
        self.metrics.passthrough.inc_by(count as u64);
    }

    /// Copies until a read fills a whole piece, or the source ends. Holds no buffer while it waits.
    async fn copy_messages(&mut self) -> io::Result<CopyEnd> {
        loop {
            let (read, left) = poll_fn(|cx| self.poll_copy_once(cx)).await?;
            if read == 0 {
                return Ok(CopyEnd::Closed);
            }
            self.lags = true;
            self.to.write_all(&left).await?;
            self.lags = false;
            self.count_bytes(read);
            if read == PIECE {
                return Ok(CopyEnd::Bulk);
            }
        }
    }

    /// Reads once, and writes as much as the sink accepts without blocking. Returns the number of bytes read, and the
    /// unwritten bytes. A short read shows that the source is empty, which saves a second read.
    fn poll_copy_once(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<(usize, Vec<u8>)>> {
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
        Poll::Ready(Ok((read.len(), read[written..].to_vec())))
    }

    /// Splices until the source has only a message, or ends. The pipe is empty before each fill, so a fill
    /// that would block waits for the source, never for the pipe.
    async fn splice_bulk(&mut self, Pipe { out, into, write_retry }: &mut Pipe) -> io::Result<()> {
        const FLAGS: SpliceFlags = SpliceFlags::MOVE.union(SpliceFlags::NONBLOCK);
        loop {
            let from: &tokio::net::TcpStream = self.from.as_ref();
            let to: &tokio::net::TcpStream = self.to.as_ref();
            let fill = || retry_interrupted(|| splice(from, None, &*into, None, CHUNK, FLAGS));
            let filled = from.async_io(Interest::READABLE, fill).await?;

            let mut left = filled;
            self.lags = true;
            while left > 0 {
                let drain = || retry_interrupted(|| splice(&*out, None, to, None, left, FLAGS));
                let drained = {
                    let mut usual = pin!(to.async_io(Interest::WRITABLE, drain));
                    poll_fn(|cx| {
                        let drained = usual.as_mut().poll(cx);
                        write_retry.poll(cx, drained, drain)
                    })
                    .await?
                };
                left -= drained;
                self.moved.note();
            }
            self.lags = false;
            self.count_bytes(filled);
            if filled < SPLICE_MIN {
                return Ok(());
            }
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
