//! Waits for a condition by polling: the only place where tests may sleep.
//!
//! A process can be observed from outside only by polling. Inside one process, wait on the watched state itself
//! instead.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

/// The polling interval: short compared to any deadline, long compared to the cost of a poll.
const INTERVAL: Duration = Duration::from_millis(10);

/// Waits until `condition` holds.
///
/// # Panics
/// When it does not within `deadline`, naming `what` was waited for.
pub async fn wait_until(deadline: Duration, what: &str, mut condition: impl AsyncFnMut() -> bool) {
    wait_for(deadline, what, async || condition().await.then_some(())).await;
}

/// Polls `look` until it returns a value. A poll that hangs counts as no value.
///
/// # Panics
/// When there is no value within `deadline`; the message names `what`.
#[expect(clippy::panic, reason = "a test that waits in vain has failed")]
pub async fn wait_for<T>(deadline: Duration, what: &str, mut look: impl AsyncFnMut() -> Option<T>) -> T {
    let end = Instant::now() + deadline;
    loop {
        match timeout_at(end, look()).await {
            Ok(Some(found)) => return found,
            Ok(None) if Instant::now() < end => sleep(INTERVAL).await,
            Ok(None) | Err(_) => panic!("waited {deadline:?} in vain for {what}"),
        }
    }
}
