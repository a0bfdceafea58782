//! Comparisons with the present time that also yield the time of the next wake-up, so that no timer can be forgotten.

use std::time::Duration;

use tokio::time::Instant;

pub(super) struct Deadlines {
    now: Instant,
    next: Instant,
}

impl Deadlines {
    /// `latest` is the time until the next wake-up if no deadline is earlier.
    pub(super) fn new(now: Instant, latest: Duration) -> Self {
        Self { now, next: now + latest }
    }

    pub(super) fn now(&self) -> Instant {
        self.now
    }

    /// Whether `deadline` has passed. If not, the next wake-up is no later.
    pub(super) fn has_passed(&mut self, deadline: Instant) -> bool {
        if deadline > self.now {
            self.next = self.next.min(deadline);
        }
        deadline <= self.now
    }

    pub(super) fn next(&self) -> Instant {
        self.next
    }
}
