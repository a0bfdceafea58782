//! The backoff for calls that a peer refuses on an open connection, where the caller's loop serves other peers too.

use tokio::time::Instant;

use super::timers::{REFUSAL_GRACE, REFUSED_CALL_BACKOFF};

/// A run of refusals. It ends if none follows within [`REFUSAL_GRACE`].
#[derive(Clone, Copy)]
pub(super) struct RefusedCalls {
    first_at: Instant,
    last_at: Instant,
    /// The connection of the last refusal.
    connection: Option<u64>,
}

impl RefusedCalls {
    /// Returns the run after a further refusal.
    pub(super) fn after(earlier: Option<Self>, connection: Option<u64>, now: Instant) -> Self {
        let first_at = earlier.filter(|run| !run.has_ended(now)).map_or(now, |run| run.first_at);
        Self { first_at, last_at: now, connection }
    }

    fn has_ended(self, now: Instant) -> bool {
        now >= self.last_at + REFUSAL_GRACE
    }

    pub(super) fn is_lasting(self, now: Instant) -> bool {
        self.last_at >= self.first_at + REFUSAL_GRACE && !self.has_ended(now)
    }

    /// Whether the call may be repeated. The end of the connection ends the pause, because the peer may have restarted.
    pub(super) fn is_retry_due(self, connection: Option<u64>, now: Instant) -> bool {
        connection != self.connection || now >= self.last_at + REFUSED_CALL_BACKOFF.delay(self.last_at - self.first_at)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_lasting_run_on_the_same_connection_delays_a_call_for_seconds() {
        let mut now = Instant::now();
        let mut run = RefusedCalls::after(None, Some(1), now);
        assert!(!run.is_lasting(now) && run.is_retry_due(Some(1), now + SECOND));

        for _ in 0..6 {
            now += 10 * SECOND;
            run = RefusedCalls::after(Some(run), Some(1), now);
        }
        assert!(run.is_lasting(now));
        assert_eq!([11, 12].map(|secs| run.is_retry_due(Some(1), now + secs * SECOND)), [false, true]);
        assert!(run.is_retry_due(None, now) && run.is_retry_due(Some(2), now), "the peer has restarted");

        now += REFUSAL_GRACE;
        assert!(!run.is_lasting(now));
        assert!(RefusedCalls::after(Some(run), Some(1), now).is_retry_due(Some(1), now + SECOND), "a new run");
    }
}
