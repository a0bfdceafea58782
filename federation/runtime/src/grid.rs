//! Lets the polling loops of a process wake together. Each wake-up of an idle thread costs more than the loop's work.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, Sleep, Timeout, sleep_until, timeout_at};

/// The distance between the grid's points: one slot on the second level of tokio's timer wheel. A timer within such a
/// slot wakes the runtime twice, at the slot's beginning and at its own time.
const STEP_MILLIS: u128 = 64;

thread_local! {
    static ORIGIN: Cell<Option<Instant>> = const { Cell::new(None) };
}

/// Gives the calling thread a grid. `origin` is the time at which its runtime was built.
pub fn set_grid_origin(origin: Instant) {
    ORIGIN.set(Some(origin));
}

/// Pauses a loop that repeats about every `period`. The period is rounded to the grid, and the pause ends at a multiple
/// of it, so loops of 250 ms and 500 ms wake together. One pause lasts from half to one and a half rounded periods.
/// Without a grid, as in simulations that have to be repeatable, the pause is exact.
pub fn sleep_about(period: Duration) -> Sleep {
    sleep_until(end_of_pause(period))
}

/// As [`sleep_about`], for a loop that also wakes when `event` completes.
pub fn timeout_about<F: IntoFuture>(period: Duration, event: F) -> Timeout<F::IntoFuture> {
    timeout_at(end_of_pause(period), event)
}

fn end_of_pause(period: Duration) -> Instant {
    let Some(origin) = ORIGIN.get() else { return Instant::now() + period };
    let steps = ((period.as_millis() + STEP_MILLIS / 2) / STEP_MILLIS).max(1);
    let period_millis = steps * STEP_MILLIS;

    let earliest = origin.elapsed().as_millis() + period_millis / 2;
    let end_millis = earliest.next_multiple_of(period_millis);
    origin + Duration::from_nanos_u128(end_millis * 1_000_000)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sleep_ends_at_a_multiple_of_its_rounded_period() {
        let origin = Instant::now();
        sleep_about(Duration::from_millis(10)).await;
        assert_eq!(origin.elapsed().as_millis(), 10, "there is no grid yet");

        set_grid_origin(origin);
        for (millis, ends_at) in [(50, 64), (0, 128), (250, 256), (250, 512), (100, 640), (1_000, 2_048)] {
            sleep_about(Duration::from_millis(millis)).await;
            assert_eq!(origin.elapsed().as_millis(), ends_at, "{millis}");
        }
    }
}
