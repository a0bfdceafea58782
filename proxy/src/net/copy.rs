//! Copies between two byte streams, so that each end sees what the other does: data, the end of one direction, and a reset.

mod lane;

use std::future::{pending, poll_fn};
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use lane::Lane;
use tokio::sync::Notify;

use super::socket::{ByteStream, deliver_on_close, reset_on_close, set_user_timeout};
use super::tcp::TcpStream;

/// The idle timeout where a peer is not trusted to leave: Envoy's and ztunnel's default for TCP.
pub const IDLE_MAX: Duration = Duration::from_secs(3600);
/// The idle timeout once one side is gone or refuses writes: its last bytes are in flight then, and the other side may
/// be waiting for it to read.
const BROKEN_IDLE_MAX: Duration = Duration::from_secs(10);
/// Bytes discarded from a source whose sink refuses writes, until the sink's last bytes have reached it: as much as may be in flight
/// in kernel buffers and flow-control windows.
const DISCARDED_MAX: usize = 16 * 1024 * 1024;
/// The silence after which both sides are checked for whether they are still there. Nothing reads from a side that has ended
/// its direction, or whose peer takes no data, so nothing else would see that its keepalive has failed.
const PROBE_AFTER: Duration = Duration::from_secs(300);
/// The looks at the progress within an idle timeout.
const LOOKS: u32 = 8;

/// The least freed memory that the process keeps, in bytes.
const KEPT_MEMORY: usize = 1 << 20;

/// Makes the process keep freed memory for the next buffers. By default, glibc returns it to the system from 128 KiB
/// on, and a transfer faults it back in page by page, hundreds of times a second. Freeing a larger mapping raises that
/// threshold to twice its size (mallopt(3), `M_MMAP_THRESHOLD`).
pub fn keep_freed_memory() {
    drop(std::hint::black_box(Vec::<u8>::with_capacity(KEPT_MEMORY)));
}

/// The conditions that end a connection whose ends are alive.
#[derive(Default)]
pub(crate) struct Until {
    /// The time without a byte either way. Without one, a client may also leave data unread for any time.
    pub(crate) idle: Option<Duration>,
    /// Resets both sides when it completes.
    pub(crate) cut: Option<BoxFuture<'static, ()>>,
}

/// Two pairs of counters, for the bytes from the client and from the server.
type Counters<'a> = [&'a [AtomicU64; 2]; 2];

/// Copies both ways until both directions have ended. If one side is reset or refuses writes, the other gets the rest of its
/// data, and then a reset. So it does, without the rest, if this future is dropped or the process is killed: a side that
/// saw a regular end would take a part of the data for all of it.
///
/// # Errors
/// An I/O error, preferably of a source, or the condition of `until` that was met.
pub(crate) async fn copy(
    client: &mut dyn ByteStream,
    server: &mut dyn ByteStream,
    Until { idle, cut }: Until,
    counters: Option<Counters<'_>>,
) -> io::Result<()> {
    if let Some(socket) = client.socket().filter(|_| idle.is_none()) {
        set_user_timeout(socket, Duration::ZERO);
    }
    let (moved, broken, is_probe_due) = (Progress::default(), Notify::new(), AtomicBool::new(false));
    let lane =
        |direction: usize| Lane::new(moved.clone(), counters.map(|counters| counters.map(|both| &both[direction])));
    let mut both = Both { client, server, there: lane(0), back: lane(1) };
    both.sockets().into_iter().for_each(reset_on_close);
    let copying = poll_fn(|cx| {
        if is_probe_due.swap(false, Ordering::Relaxed) {
            both.probe(cx)?;
        }
        let copied = both.poll(cx);
        if both.there.is_broken() || both.back.is_broken() {
            broken.notify_one();
        }
        copied
    });
    let stuck = async {
        broken.notified().await;
        moved.stalled(BROKEN_IDLE_MAX).await;
    };
    let silent = async {
        loop {
            moved.stalled(idle.unwrap_or(PROBE_AFTER)).await;
            if idle.is_some() {
                return;
            }
            is_probe_due.store(true, Ordering::Relaxed);
            tokio::task::yield_now().await;
        }
    };
    let cut = async { if let Some(cut) = cut { cut.await } else { pending().await } };
    let is_idle = tokio::select! {
        biased;
        () = cut => return Err(io::Error::other("the instance has left its service")),
        copied = copying => copied.map(|()| false)?,
        () = stuck => false,
        () = silent => true,
    };
    if is_idle {
        both.sockets().into_iter().for_each(deliver_on_close);
        return Err(io::ErrorKind::TimedOut.into());
    }
    let Both { there, back, .. } = &mut both;
    [&mut there.failed, &mut back.failed, &mut there.refused, &mut back.refused]
        .into_iter()
        .find_map(Option::take)
        .map_or(Ok(()), Err)
}

/// Both directions of a copy.
struct Both<'a, 'b> {
    client: &'a mut dyn ByteStream,
    server: &'a mut dyn ByteStream,
    /// From the client to the server.
    there: Lane<'b>,
    back: Lane<'b>,
}

impl Both<'_, '_> {
    fn sockets(&self) -> [Option<&TcpStream>; 2] {
        [self.client.socket(), self.server.socket()]
    }

    fn poll(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let Self { client, server, there, back } = self;
        let had_ended = [there.has_ended(), back.has_ended()];
        there.advance(cx, pinned(*client), pinned(*server), back.saw_reset())?;
        if there.has_ended() && !had_ended[0] {
            deliver_on_close(server.socket());
        }
        back.advance(cx, pinned(*server), pinned(*client), there.saw_reset())?;
        if back.has_ended() && !had_ended[1] {
            deliver_on_close(client.socket());
        }
        let is_over = (there.has_ended() && back.has_ended())
            || pass_reset(cx, *server, there, back).is_ready()
            || pass_reset(cx, *client, back, there).is_ready();
        if is_over { Poll::Ready(Ok(())) } else { Poll::Pending }
    }

    fn probe(&mut self, cx: &mut Context<'_>) -> io::Result<()> {
        for socket in self.sockets().into_iter().flatten().filter_map(TcpStream::kernel) {
            socket.take_error()?.map_or(Ok(()), Err)?;
        }
        // A stream of a session has no socket.
        if self.there.has_ended() {
            self.back.probe(cx, pinned(self.client));
        } else if self.back.has_ended() {
            self.there.probe(cx, pinned(self.server));
        }
        Ok(())
    }
}

fn pinned(side: &mut dyn ByteStream) -> Pin<&mut dyn ByteStream> {
    Pin::new(side)
}

/// Ready when the other side is gone, and `side` can be dropped. `incoming` leads to `side`, and `outgoing` away from it.
fn pass_reset(cx: &mut Context<'_>, side: &mut dyn ByteStream, incoming: &Lane<'_>, outgoing: &Lane<'_>) -> Poll<()> {
    let is_other_gone = incoming.failed.is_some() || outgoing.refused.is_some();
    if !is_other_gone || !incoming.has_delivered() {
        return Poll::Pending;
    }
    if outgoing.discarded > DISCARDED_MAX { Poll::Ready(()) } else { side.poll_reset(cx) }
}

/// Counts progress, which saves a timer per read.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress(Arc<AtomicU64>);

impl Progress {
    pub(crate) fn note(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    /// Resolves after `idle` without progress, or up to an eighth later.
    pub(crate) async fn stalled(&self, idle: Duration) {
        let (mut seen, mut unchanged) = (self.0.load(Ordering::Relaxed), 0);
        while unchanged < LOOKS {
            tokio::time::sleep(idle / LOOKS).await;
            let now = self.0.load(Ordering::Relaxed);
            (seen, unchanged) = (now, if now == seen { unchanged + 1 } else { 0 });
        }
    }
}

#[cfg(test)]
mod tests;
