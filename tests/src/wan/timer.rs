//! Waits for the time at which bytes leave a link.

use std::thread;
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep_until};

/// Tokio wakes at the next whole millisecond.
const TICK: Duration = Duration::from_millis(1);

/// The timer implementation.
#[derive(Clone, Copy, Debug)]
pub(super) enum Timer {
    /// Tokio's timer, whose clock tests can pause.
    Whole,
    /// Tokio's timer, then a thread's sleep for the last millisecond. Otherwise a round trip over a real link would be
    /// rounded up twice.
    Exact,
}

impl Timer {
    pub(super) async fn until(self, at: Instant) {
        match self {
            Self::Whole => sleep_until(at).await,
            Self::Exact => {
                sleep_until(at - TICK).await;
                let left = at.saturating_duration_since(Instant::now());
                if !left.is_zero() {
                    // Fails only if the runtime is shutting down.
                    let _ = spawn_blocking(move || thread::sleep(left)).await;
                }
            }
        }
    }
}
