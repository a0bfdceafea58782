//! Polling for a condition of other processes.

use std::pin::pin;
use std::time::Duration;

use anyhow::bail;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

use super::notice::notice;

/// The polling interval: too short for a person to notice, long compared with the cost of a poll.
const INTERVAL: Duration = Duration::from_millis(20);
/// The interval at which a pending wait is reported to the user.
const PATIENCE: Duration = Duration::from_secs(2);

/// Polls until `look` succeeds, and returns its result.
///
/// # Errors
/// When `deadline` passes: the awaited condition and the last poll's error.
pub(super) async fn until<T>(
    deadline: Duration,
    what: &str,
    mut look: impl AsyncFnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let end = Instant::now() + deadline;
    let mut tell_at = Instant::now() + PATIENCE;
    let mut reason = "no answer yet".to_owned();
    loop {
        let mut looking = pin!(timeout_at(end, look()));
        let looked = loop {
            tokio::select! {
                looked = looking.as_mut() => break looked,
                () = sleep_until(tell_at) => {
                    notice(format_args!("waiting for {what} ({reason}) ..."));
                    tell_at += PATIENCE;
                }
            }
        };
        match looked {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => reason = format!("{error:#}"),
            Err(_) => {}
        }
        if Instant::now() >= end {
            bail!("waited {} s in vain for {what}: {reason}", deadline.as_secs());
        }
        sleep(INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn until_returns_the_first_success_or_times_out_with_the_last_error() {
        let mut looks = 0;
        let found = until(Duration::from_secs(1), "the third look", async || {
            looks += 1;
            if looks < 3 { bail!("look {looks}") } else { Ok(looks) }
        });
        assert_eq!(found.await.expect("the third succeeds"), 3);
        let error = until(Duration::from_secs(5), "rain", async || -> anyhow::Result<()> { bail!("sun") }).await;
        assert_eq!(error.expect_err("in vain").to_string(), "waited 5 s in vain for rain: sun");
        let silent =
            until(Duration::from_secs(1), "a word", async || std::future::pending::<anyhow::Result<()>>().await);
        assert!(silent.await.expect_err("in vain").to_string().ends_with("no answer yet"));
    }
}
