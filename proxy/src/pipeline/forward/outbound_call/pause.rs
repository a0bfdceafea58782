//! Finds a moment at which a TCP connection can end without losing an answer, such as that to a COMMIT: the server has
//! sent the last bytes, and has been silent since.
//!
//! The protocol is unknown, so silence may also be a gap within an answer. A pause must therefore be longer than the
//! gaps that the connection has shown. No fixed length would do: a busy pool pauses for less than a slow answer does.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use isthmus_decision::failback::open_calls::FAILBACK_DEADLINE;
use isthmus_runtime::delegate_write;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, sleep};

use crate::net::socket::ByteStream;
use crate::net::tcp::TcpStream;

/// The shortest pause: longer than the scheduling delays between the packets of one answer.
const PAUSE_MIN: Duration = Duration::from_millis(25);
/// The pause that is required at first, and less as this time passes. An answer that is under way shows its gaps so.
const FIRST_PAUSE: Duration = Duration::from_secs(2);
/// The longest silence that counts as a gap within an answer. After a longer one, the server speaks of its own accord.
const GAP_MAX: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, Debug, Default)]
enum Turn {
    /// Neither side has sent anything.
    #[default]
    Unused,
    /// The client has sent the last bytes, or has not taken those of the server.
    AwaitsAnswer,
    /// The client has got the server's last bytes at this time.
    Answered(Instant),
}

/// The order of a connection's bytes, as a pure state machine.
#[derive(Debug, Default)]
struct TurnState {
    turn: Turn,
    /// The longest silence between two writes of the server without any of the client.
    longest_gap: Duration,
}

impl TurnState {
    fn record_answer(&mut self, now: Instant) {
        if let Turn::Answered(before) = self.turn
            && now - before <= GAP_MAX
        {
            self.longest_gap = self.longest_gap.max(now - before);
        }
        self.turn = Turn::Answered(now);
    }

    /// Whether the connection pauses, after it has been due to end for `waited`. The required pause shrinks towards the
    /// deadline, because a doubtful pause is better than none.
    fn is_pause(&self, waited: Duration, now: Instant) -> bool {
        let left = FAILBACK_DEADLINE.saturating_sub(waited).div_duration_f64(FAILBACK_DEADLINE);
        let required = self.longest_gap.mul_f64(2.0 * left).max(FIRST_PAUSE.saturating_sub(waited)).max(PAUSE_MIN);
        match self.turn {
            Turn::Unused => true,
            Turn::AwaitsAnswer => false,
            Turn::Answered(at) => now - at >= required,
        }
    }
}

/// The state of one connection. Clones share it.
#[derive(Clone, Default)]
pub(in crate::pipeline) struct TurnTracker(Arc<Mutex<TurnState>>);

impl TurnTracker {
    /// Waits for a pause of a connection that has been due to end since `due_at`.
    pub(super) async fn wait_for_pause(&self, due_at: Instant) {
        while !self.is_pause(due_at) {
            sleep(PAUSE_MIN).await;
        }
    }

    fn is_pause(&self, due_at: Instant) -> bool {
        self.0.lock().is_pause(due_at.elapsed(), Instant::now())
    }
}

/// A client's stream that feeds a [`TurnTracker`], if it has one.
pub(in crate::pipeline) struct TrackedClient<S> {
    client: S,
    turns: Option<TurnTracker>,
}

impl<S> TrackedClient<S> {
    pub(in crate::pipeline) fn new(client: S, turns: Option<TurnTracker>) -> Self {
        Self { client, turns }
    }

    fn record_write(&self, written: &Poll<io::Result<usize>>) {
        let Some(TurnTracker(state)) = &self.turns else { return };
        match written {
            Poll::Ready(Ok(1..)) => state.lock().record_answer(Instant::now()),
            Poll::Pending => state.lock().turn = Turn::AwaitsAnswer,
            Poll::Ready(_) => {}
        }
    }
}

impl<S: ByteStream> ByteStream for TrackedClient<S> {
    fn socket(&self) -> Option<&TcpStream> {
        self.client.socket()
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.client.poll_reset(cx)
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for TrackedClient<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let read = Pin::new(&mut self.client).poll_read(cx, buf);
        if let Some(TurnTracker(state)) = self.turns.as_ref().filter(|_| buf.filled().len() > before) {
            state.lock().turn = Turn::AwaitsAnswer;
        }
        read
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for TrackedClient<S> {
    delegate_write!(client: is_write_vectored, poll_flush, poll_shutdown);

    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.client).poll_write(cx, buf);
        if !buf.is_empty() {
            self.record_write(&written);
        }
        written
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.client).poll_write_vectored(cx, bufs);
        self.record_write(&written);
        written
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_follows_the_servers_bytes_and_outlasts_the_gaps_of_its_answers() {
        // The events are `c` for the client's bytes and `s` for the server's, with their times in milliseconds.
        for (events, now, waited_secs, expected, case) in [
            ("", 0, 0, true, "an unused connection"),
            ("s0 c10", 60_000, 200, false, "a COMMIT without an answer"),
            ("c0 s10", 3_000, 0, true, "an idle connection"),
            ("c0 s10", 500, 0, false, "an answer that may go on"),
            ("c0 s10 c60 s70", 100, 3, true, "a busy pool"),
            ("c0 s10 c60 s70", 80, 3, false, "no pause yet"),
            ("c0 s10 s310 c320 s330", 630, 3, false, "an answer in two parts"),
            ("c0 s10 s310 c320 s330 s630", 1_300, 3, true, "after both parts"),
            ("c0 s10 s310 c320 s330", 430, 269, true, "the same, just before the deadline"),
            ("c0 s10 s60000 c60010 s60020", 60_100, 3, true, "a heartbeat is no gap"),
        ] {
            let start = Instant::now();
            let at = |millis| start + Duration::from_millis(millis);
            let mut state = TurnState::default();
            for event in events.split_whitespace() {
                match event.split_at(1) {
                    ("s", millis) => state.record_answer(at(millis.parse().expect("a number"))),
                    _ => state.turn = Turn::AwaitsAnswer,
                }
            }
            assert_eq!(state.is_pause(Duration::from_secs(waited_secs), at(now)), expected, "{case}");
        }
    }
}
