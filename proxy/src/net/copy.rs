//! Copies between two byte streams, and propagates data, half-closes and resets in both directions.

mod lane;

use std::future::{pending, poll_fn};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::{BoxFuture, FutureExt, select};
use lane::CopyDirection;
use tokio::sync::Notify;

use super::socket::{ByteStream, deliver_on_close, reset_on_close, set_user_timeout};
use super::tcp::TcpStream;
use crate::on_wake::OnWake;

/// The idle timeout for peers that are not trusted to close their connections: Envoy's and ztunnel's default for TCP.
pub const IDLE_MAX: Duration = Duration::from_secs(3600);
/// The idle timeout after one side was reset or a write to it failed. That side's last bytes are already in flight, and
/// the other side may be blocked on writing to it.
const BROKEN_IDLE_MAX: Duration = Duration::from_secs(10);
/// The maximum number of bytes discarded from a source after a write to its sink failed, while the sink's last bytes
/// are delivered to the source. Covers the data in flight in kernel buffers and flow-control windows.
const DISCARDED_BYTES_MAX: usize = 16 * 1024 * 1024;
/// The idle time after which both sides are checked for errors. A side that is half-closed is not read, so a keepalive
/// failure would otherwise go unnoticed.
const IDLE_PROBE_INTERVAL: Duration = Duration::from_secs(300);
/// The idle time until that check while one side accepts no data. The other side is then not read, and its data takes
/// memory.
const BLOCKED_PROBE_INTERVAL: Duration = BROKEN_IDLE_MAX;
/// How many times progress is checked within one idle timeout.
const CHECKS_PER_TIMEOUT: u32 = 8;

/// The conditions under which the proxy closes a connection that both peers keep open.
#[derive(Default)]
pub(crate) struct CloseConditions {
    /// The idle timeout: the maximum time without a byte in either direction. With `None`, a client may also leave data
    /// unread indefinitely.
    pub(crate) idle: Option<Duration>,
    /// When this future completes, both sides are reset.
    pub(crate) abort: Option<BoxFuture<'static, ()>>,
}

impl CloseConditions {
    /// Also aborts the connection when `other` completes.
    pub(crate) fn or_abort(self, other: Option<BoxFuture<'static, ()>>) -> Self {
        let abort = self.abort.into_iter().chain(other).reduce(|one, other| select(one, other).map(drop).boxed());
        Self { abort, ..self }
    }
}

/// Two pairs of counters, for the bytes from the client and from the server.
type Counters<'a> = [&'a [AtomicU64; 2]; 2];

/// Copies in both directions until both have ended. If one side is reset or a write to it fails, the other side gets
/// the remaining data and then a reset. Dropping this future or killing the process causes a reset without the
/// remaining data: after an orderly close, a peer would mistake truncated data for complete data.
///
/// # Errors
/// An I/O error (read errors take precedence over write errors), or the close condition that was met.
pub(crate) async fn copy(
    client: &mut dyn ByteStream,
    server: &mut dyn ByteStream,
    CloseConditions { idle, abort }: CloseConditions,
    counters: Option<Counters<'_>>,
) -> io::Result<()> {
    if let Some(socket) = client.socket().filter(|_| idle.is_none()) {
        set_user_timeout(socket, Duration::ZERO);
    }
    let moved = ProgressCounter::default();
    let broken = Notify::new();
    let blocked = Notify::new();
    let is_probe_due = AtomicBool::new(false);
    let lane = |direction: usize| {
        CopyDirection::new(moved.clone(), counters.map(|counters| counters.map(|both| &both[direction])))
    };
    let mut both = BidirectionalCopy { client, server, to_server: lane(0), to_client: lane(1) };
    both.sockets().into_iter().for_each(reset_on_close);
    let copying = poll_fn(|cx| {
        if is_probe_due.swap(false, Ordering::Relaxed) {
            both.check_socket_errors(cx)?;
        }
        let copied = both.poll(cx);
        if both.to_server.is_broken() || both.to_client.is_broken() {
            broken.notify_one();
        }
        if both.to_server.is_blocked() || both.to_client.is_blocked() {
            blocked.notify_one();
        }
        copied
    });
    let request_probe = async || {
        is_probe_due.store(true, Ordering::Relaxed);
        tokio::task::yield_now().await;
    };
    let probing_while_blocked = async {
        loop {
            blocked.notified().await;
            moved.wait_until_idle(BLOCKED_PROBE_INTERVAL).await;
            request_probe().await;
        }
    };
    let stuck = async {
        broken.notified().await;
        moved.wait_until_idle(BROKEN_IDLE_MAX).await;
    };
    let silent = async {
        loop {
            moved.wait_until_idle(idle.unwrap_or(IDLE_PROBE_INTERVAL)).await;
            if idle.is_some() {
                return;
            }
            request_probe().await;
        }
    };
    let cut = async { if let Some(cut) = abort { OnWake::new(cut).await } else { pending().await } };
    let is_idle = tokio::select! {
        biased;
        () = cut => return Err(io::Error::other("the instance has left its service, or the call is no longer allowed")),
        copied = copying => copied.map(|()| false)?,
        () = stuck => false,
        () = silent => true,
        () = probing_while_blocked => false,
    };
    if is_idle {
        both.sockets().into_iter().for_each(deliver_on_close);
        return Err(io::ErrorKind::TimedOut.into());
    }
    let BidirectionalCopy { to_server: there, to_client: back, .. } = &mut both;
    [&mut there.read_error, &mut back.read_error, &mut there.write_error, &mut back.write_error]
        .into_iter()
        .find_map(Option::take)
        .map_or(Ok(()), Err)
}

/// Both directions of a copy.
struct BidirectionalCopy<'a, 'b> {
    client: &'a mut dyn ByteStream,
    server: &'a mut dyn ByteStream,
    /// From the client to the server.
    to_server: CopyDirection<'b>,
    to_client: CopyDirection<'b>,
}

impl BidirectionalCopy<'_, '_> {
    fn sockets(&self) -> [Option<&TcpStream>; 2] {
        [self.client.socket(), self.server.socket()]
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { client, server, to_server, to_client } = self;
        let had_ended = [to_server.has_ended(), to_client.has_ended()];
        to_server.advance(cx, *client, *server, to_client.saw_reset())?;
        if to_server.has_ended() && !had_ended[0] {
            deliver_on_close(server.socket());
        }
        to_client.advance(cx, *server, *client, to_server.saw_reset())?;
        if to_client.has_ended() && !had_ended[1] {
            deliver_on_close(client.socket());
        }
        let is_over = (to_server.has_ended() && to_client.has_ended())
            || poll_propagate_reset(cx, *server, to_server, to_client).is_ready()
            || poll_propagate_reset(cx, *client, to_client, to_server).is_ready();
        if is_over { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn check_socket_errors(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        for socket in self.sockets().into_iter().flatten().filter_map(TcpStream::kernel_socket) {
            socket.take_error()?.map_or(Ok(()), Err)?;
        }
        // A stream within a session has no socket to check, so probe it with an empty write.
        if self.to_server.has_ended() {
            self.to_client.probe_sink(cx, self.client);
        } else if self.to_client.has_ended() {
            self.to_server.probe_sink(cx, self.server);
        }
        Ok(())
    }
}

/// Propagates a reset to `side`. Ready when the opposite side has failed and `side` can be dropped. `incoming` writes
/// to `side`, and `outgoing` reads from it.
fn poll_propagate_reset(
    cx: &mut Context<'_>,
    side: &mut dyn ByteStream,
    incoming: &CopyDirection<'_>,
    outgoing: &CopyDirection<'_>,
) -> Poll<()> {
    let is_other_gone = incoming.read_error.is_some() || outgoing.write_error.is_some();
    if !is_other_gone || !incoming.is_done_writing() {
        return Poll::Pending;
    }
    if outgoing.discarded > DISCARDED_BYTES_MAX { Poll::Ready(()) } else { side.poll_reset(cx) }
}

/// Counts progress, which saves a timer per read.
#[derive(Clone, Debug, Default)]
pub(crate) struct ProgressCounter(Arc<AtomicU64>);

impl ProgressCounter {
    pub(crate) fn note(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Resolves after `idle` without progress, with a delay of up to `idle / 8`.
    pub(crate) async fn wait_until_idle(&self, idle: Duration) {
        let mut seen = self.0.load(Ordering::Relaxed);
        let mut unchanged = 0;
        while unchanged < CHECKS_PER_TIMEOUT {
            tokio::time::sleep(idle / CHECKS_PER_TIMEOUT).await;
            let now = self.0.load(Ordering::Relaxed);
            unchanged = if now == seen { unchanged + 1 } else { 0 };
            seen = now;
        }
    }
}

#[cfg(test)]
mod tests;
