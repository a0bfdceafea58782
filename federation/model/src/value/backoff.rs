//! The delay before a failed attempt is repeated.

use std::time::Duration;

/// A backoff that grows with the duration of an outage. The delay after a recovery is thus a fixed share of the outage,
/// however many attempts have failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Backoff {
    /// The first delay.
    pub min: Duration,
    /// The longest delay; at least `min`.
    pub max: Duration,
    /// The delay is the outage divided by this. With 1 it doubles each time, and with 4 it grows by a quarter. Not zero.
    pub divisor: u32,
}

impl Backoff {
    /// Returns a backoff whose delay doubles each time.
    #[must_use]
    pub const fn doubling(min: Duration, max: Duration) -> Self {
        Self { min, max, divisor: 1 }
    }

    /// Returns the delay before the next attempt, when attempts have been failing for `outage`.
    #[must_use]
    pub fn delay(self, outage: Duration) -> Duration {
        (outage / self.divisor).clamp(self.min, self.max)
    }

    /// Returns the delay that follows the delay `last`, for a loop that does not count the time of its attempts. The
    /// outage was `last` times the divisor, and has grown by `last`.
    #[must_use]
    pub fn delay_after(self, last: Duration) -> Duration {
        self.delay(last.saturating_mul(self.divisor + 1))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn delay_is_a_share_of_the_outage_within_its_bounds() {
        let backoff = Backoff { min: SECOND, max: 20 * SECOND, divisor: 4 };
        let delays = [0, 4, 40, 80, 86_400].map(|secs| backoff.delay(secs * SECOND).as_secs());
        assert_eq!(delays, [1, 1, 10, 20, 20]);
    }

    #[test]
    fn successive_delays_grow_by_the_divisor_up_to_the_maximum() {
        let doubling = Backoff::doubling(SECOND, 5 * SECOND);
        let delays = [0, 1, 2, 4, 5].map(|secs| doubling.delay_after(secs * SECOND).as_secs());
        assert_eq!(delays, [1, 2, 4, 5, 5]);

        let gentle = Backoff { min: SECOND, max: 20 * SECOND, divisor: 8 };
        assert_eq!(gentle.delay_after(8 * SECOND), 9 * SECOND);
        assert_eq!(gentle.delay_after(Duration::MAX), gentle.max);
    }
}
