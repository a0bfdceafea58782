//! Limits the memory of unread data, and shares it between all connections of the process.
//!
//! Data stays unread when its receiver blocks: a slow client, or an application that hangs. Each HTTP/2 stream may
//! buffer one flow-control window. The more streams are blocked, the smaller the windows of all streams are, so that
//! the process stays within its memory and serves the others. Another part of the budget lets the windows of sessions
//! between clusters grow ([`growth`]).

pub(crate) mod growth;

use std::sync::LazyLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The usual receive window of one stream, in bytes: 5 Gbit/s at 1 ms. gRPC Java begins with 1 MiB, and nginx with
/// 64 KiB.
pub(crate) const STREAM_WINDOW: u32 = 1024 * 1024;
/// The total bytes that blocked streams may buffer before windows shrink. It is a soft limit: 2,000 blocked streams
/// buffer five times as much.
const BUDGET: u32 = 16 * 1024 * 1024;
/// Enough for messages and for the beginning of a body.
pub(crate) const WINDOW_MIN: u32 = 16 * 1024;
/// How long the windows stay small after most streams have resumed: each change costs a SETTINGS frame on every
/// connection.
const SMALL_FOR: Duration = Duration::from_secs(1);
/// Delay before a change is retried on a connection whose peer has not acknowledged the last one.
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// How often streams that wait for data check their window while windows are small: the longest that one waits after a
/// change.
const LOOK_EVERY: Duration = Duration::from_millis(200);

/// The number of streams whose receivers accept no data.
static BLOCKED_STREAMS: AtomicUsize = AtomicUsize::new(0);
/// The window of each stream.
static WINDOW: LazyLock<watch::Sender<u32>> = LazyLock::new(|| watch::Sender::new(STREAM_WINDOW));

/// Counts a blocked stream until it is dropped.
pub(crate) struct BlockedStream(());

impl BlockedStream {
    pub(crate) fn begin() -> Self {
        let count = BLOCKED_STREAMS.fetch_add(1, Ordering::Relaxed) + 1;
        // The size changes after each power of two.
        if (count - 1).is_power_of_two() {
            update();
        }
        Self(())
    }
}

impl Drop for BlockedStream {
    fn drop(&mut self) {
        if BLOCKED_STREAMS.fetch_sub(1, Ordering::Relaxed).is_power_of_two() {
            update();
        }
    }
}

fn update() {
    WINDOW.send_if_modified(|window| {
        let next = window_for(BLOCKED_STREAMS.load(Ordering::Relaxed));
        std::mem::replace(window, next) != next
    });
}

fn window_for(blocked: usize) -> u32 {
    let parts = u32::try_from(blocked.next_power_of_two()).unwrap_or(u32::MAX);
    (BUDGET / parts).clamp(WINDOW_MIN, STREAM_WINDOW)
}

/// The window that the streams of one connection should have.
pub(crate) struct FlowWindow {
    /// The base window that all connections have, in bytes.
    common: u32,
    /// The extra bytes for this connection's bandwidth-delay product. `growth` delivers updates.
    added: u32,
    growth: Option<watch::Receiver<u32>>,
}

impl FlowWindow {
    /// The window of a new connection.
    pub(crate) fn current() -> Self {
        Self { common: *WINDOW.borrow(), added: 0, growth: None }
    }

    pub(crate) fn bytes(&self) -> u32 {
        self.common + self.added
    }

    /// Enables window growth. Returns the channel that sets how many bytes are added to the base window.
    pub(crate) fn enable_growth(&mut self) -> watch::Sender<u32> {
        let (added, growth) = watch::channel(0);
        self.growth = Some(growth);
        added
    }

    /// Resolves when the window has to be set again. `is_set` says whether `h2` accepted the last change: it refuses a
    /// change until the peer has acknowledged the previous one.
    pub(crate) async fn next_window(mut self, is_set: bool) -> Self {
        let grown = async { self.growth.as_mut()?.changed().await.ok() };
        tokio::select! {
            common = wait_for_base_window_change(self.common) => self.common = common,
            Some(()) = grown => {}
            () = sleep(AGAIN_AFTER), if !is_set => {}
        }
        self.added = self.growth.as_mut().map_or(0, |growth| *growth.borrow_and_update());
        self
    }
}

/// Waits until the process-wide base window differs from `window`, and returns the new size.
async fn wait_for_base_window_change(window: u32) -> u32 {
    let mut windows = WINDOW.subscribe();
    loop {
        let next = windows.wait_for(|next| *next != window).await.map(|next| *next);
        let Ok(next) = next else { return std::future::pending().await };
        if next < window {
            return next;
        }
        let smaller = timeout(SMALL_FOR, windows.wait_for(|next| *next < window)).await;
        match smaller.map(|next| next.map(|next| *next)) {
            Ok(Ok(next)) => return next,
            Ok(Err(_)) => return std::future::pending().await,
            Err(_) if *windows.borrow() == next => return next,
            Err(_) => {}
        }
    }
}

/// Resolves a moment after windows have become small, or after this is called if they are.
pub(crate) fn are_small() -> impl Future<Output = ()> + Send + Sync {
    let mut windows = WINDOW.subscribe();
    async move {
        // The sender is static.
        let _ = windows.wait_for(|window| *window < STREAM_WINDOW).await.is_ok();
        sleep(LOOK_EVERY).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_window_shrinks_as_more_streams_block() {
        assert_eq!([0, 1, 16].map(window_for), [STREAM_WINDOW; 3]);
        assert_eq!([17, 32, 33, 450].map(window_for), [1 << 19, 1 << 19, 1 << 18, 1 << 15]);
        assert_eq!(window_for(usize::MAX / 4), WINDOW_MIN);
        // However fast they come, and if each fills its window at once.
        let all: u64 = (1..=2_000).map(|waiting| u64::from(window_for(waiting))).sum();
        assert!(all <= 5 * u64::from(BUDGET), "{all}");
    }
}
