//! Timers that end at a date.
//!
//! Timers of the runtime count on the monotonic clock. That clock stands still while a machine sleeps, and does not
//! follow when the system's clock is set, but certificates and tokens expire by the system's clock. Each process runs
//! [`watch`], which wakes the timers of this module when the two clocks part.

use std::time::{Duration, Instant, SystemTime};

use isthmus_runtime::grid::sleep_about;
use tokio::sync::Notify;

/// How often the clocks are compared.
const COMPARE_EVERY: Duration = Duration::from_secs(1);
/// The smallest difference that counts as a step. NTP slews a clock by at most half a millisecond a second.
const STEP_MIN: Duration = Duration::from_secs(1);

static STEPPED: Notify = Notify::const_new();

#[cfg(feature = "simulation")]
thread_local! {
    /// The time by which the simulation on this thread is ahead of the system's clock.
    pub static SIMULATED_OFFSET: std::cell::Cell<Duration> = const { std::cell::Cell::new(Duration::ZERO) };
}

/// Returns the wall-clock time used to issue and verify the federation's certificates.
#[must_use]
pub fn now() -> SystemTime {
    let now = SystemTime::now();
    #[cfg(feature = "simulation")]
    let now = now + SIMULATED_OFFSET.get();
    now
}

/// Compares the wall clock with the monotonic clock, and wakes the timers whenever the wall clock jumps. Never returns.
pub async fn watch() {
    let mut last = (Instant::now(), SystemTime::now());
    loop {
        sleep_about(COMPARE_EVERY).await;
        let expected = last.1 + last.0.elapsed();
        last = (Instant::now(), SystemTime::now());
        if last.1.duration_since(expected).unwrap_or_else(|behind| behind.duration()) >= STEP_MIN {
            STEPPED.notify_waiters();
        }
    }
}

/// Waits until the system's clock shows `date`.
pub async fn sleep_until(date: SystemTime) {
    while let Ok(left) = date.duration_since(SystemTime::now()) {
        if tokio::time::timeout(left, STEPPED.notified()).await.is_err() {
            return;
        }
    }
}

/// The pause of a loop that looks at dates: waits for `interval`, or until the clock has stepped.
pub async fn pause(interval: Duration) {
    let _ = tokio::time::timeout(interval, STEPPED.notified()).await;
}

/// Waits until the system's clock is earlier than `date`.
pub async fn set_back_before(date: SystemTime) {
    while date <= SystemTime::now() {
        STEPPED.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn wall_clock_jump_ends_pause_immediately() {
        let began = tokio::time::Instant::now();
        tokio::join!(pause(Duration::from_secs(60)), async { STEPPED.notify_waiters() });
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}
