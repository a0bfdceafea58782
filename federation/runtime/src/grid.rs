//! Lets the polling loops of a process wake together. Each wake-up of an idle thread costs more than the loop's work.

use std::cell::Cell;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep, sleep_until};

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

/// Sleeps for `duration`, give or take 32 ms, until a point of the grid. Without a grid, as in simulations that have to
/// be repeatable, the duration is exact.
pub fn sleep_about(duration: Duration) -> Sleep {
    let Some(origin) = ORIGIN.get() else { return sleep(duration) };
    let now = origin.elapsed().as_millis();
    let nearest = (now + duration.as_millis() + STEP_MILLIS / 2) / STEP_MILLIS;
    let point = nearest.max(now / STEP_MILLIS + 1);
    sleep_until(origin + Duration::from_nanos_u128(point * STEP_MILLIS * 1_000_000))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn sleep_ends_at_the_nearest_later_point_of_the_grid() {
        let origin = Instant::now();
        sleep_about(Duration::from_millis(10)).await;
        assert_eq!(origin.elapsed().as_millis(), 10, "there is no grid yet");

        set_grid_origin(origin);
        for (millis, ends_at) in [(50, 64), (0, 128), (100, 256), (1_000, 1_280), (400, 1_664)] {
            sleep_about(Duration::from_millis(millis)).await;
            assert_eq!(origin.elapsed().as_millis(), ends_at, "{millis}");
        }
    }
}
