//! Breaks a channel's connection when its peer has been silent for longer than the path explains.
//!
//! The keep-alive timeout of the gRPC library is fixed, and waits for the ping's answer even while other bytes arrive.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep, sleep};

use super::dial::Path;
use super::route::Wire;

/// The least time for the answer to a ping. A new connection costs little, and its calls are repeated.
const PONG_WITHIN_MIN: Duration = Duration::from_secs(2);
/// The multiple of the path's patience that the answer may take.
const PATIENCES: u32 = 4;

/// A connection whose reads fail after a silence. Pings make a live peer send something.
pub(super) struct Watched {
    wire: Box<dyn Wire>,
    path: Path,
    heard_at: Instant,
    /// Checks `heard_at` when it fires, so that reads need not reset it.
    timer: Pin<Box<Sleep>>,
}

impl Watched {
    pub(super) fn new(wire: Box<dyn Wire>, path: Path) -> Self {
        Self { wire, heard_at: Instant::now(), timer: Box::pin(sleep(path.ping_after())), path }
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.wire).poll_read(cx, buf) {
            self.heard_at = Instant::now();
            return Poll::Ready(read);
        }
        loop {
            ready!(self.timer.as_mut().poll(cx));
            let limit = self.path.ping_after() + (self.path.round_trip().patience() * PATIENCES).max(PONG_WITHIN_MIN);
            let end = self.heard_at + limit;
            if end <= Instant::now() {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the gateway stopped responding")));
            }
            self.timer.as_mut().reset(end);
        }
    }
}

impl AsyncWrite for Watched {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.wire).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.wire).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_longer_path_may_be_silent_for_longer() {
        for (round_trip, limit) in [(1, 3_000), (800, 7_400)] {
            let ((near, mut far), path) = (duplex(16), Path::default());
            path.record(Duration::from_millis(round_trip));
            let mut watched = Watched::new(Box::new(near), path);
            sleep(Duration::from_secs(2)).await;
            far.write_all(b".").await.expect("written");
            watched.read_u8().await.expect("alive");
            let heard = Instant::now();
            assert_eq!(watched.read_u8().await.expect_err("silent").kind(), io::ErrorKind::TimedOut);
            assert_eq!(heard.elapsed().as_millis(), limit);
        }
    }
}
