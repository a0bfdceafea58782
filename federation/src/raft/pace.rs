//! Scales Raft's timeouts with the round-trip times between the voters.

use std::sync::Arc;
use std::time::Duration;

use isthmus_settings::registry::Timing;
use parking_lot::Mutex;

/// The longest round trip for which timeouts are scaled. It is also the minimum AppendEntries timeout of the Raft
/// library, whose timers are fixed at startup.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_secs(3);

/// The timeouts of one replica. Clones share them.
#[derive(Clone)]
pub(crate) struct AdaptiveTiming {
    configured: Timing,
    /// The amount by which the round-trip time exceeds half of the configured heartbeat.
    excess: Arc<Mutex<Duration>>,
}

impl AdaptiveTiming {
    pub(crate) fn new(configured: Timing) -> Self {
        Self { configured, excess: Arc::default() }
    }

    /// The timeouts for a fast network.
    pub(crate) fn configured_timing(&self) -> Timing {
        self.configured
    }

    /// Adapts the timeouts to the round trips to the other voters. Uses the longest round trip that a majority needs if
    /// the nearest voter fails. Round trips of up to half a heartbeat have no effect.
    pub(crate) fn adapt_to(&self, mut round_trips: Vec<Duration>) {
        round_trips.sort_unstable();
        let round_trip = round_trips.get(round_trips.len() / 2).copied().unwrap_or_default();
        let excess = round_trip.min(ROUND_TRIP_MAX).saturating_sub(self.configured.heartbeat / 2);
        *self.excess.lock() = excess;
    }

    /// Returns the timeouts scaled for the current round trips. An election takes two round trips, for pre-vote and
    /// vote. The election timeout's range widens by the same amount, or candidates would preempt each other.
    pub(crate) fn effective_timing(&self) -> Timing {
        let excess = *self.excess.lock();
        let Timing { heartbeat, election_min, election_max } = self.configured;
        Timing {
            heartbeat: heartbeat + excess * 2,
            election_min: election_min + excess * 2,
            election_max: election_max + excess * 4,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeouts_grow_only_when_round_trips_exceed_half_a_heartbeat() {
        let pace = AdaptiveTiming::new(Timing::default());
        let at = |millis| {
            pace.adapt_to([0, millis, 60_000, 0].map(Duration::from_millis).into());
            let Timing { heartbeat, election_min, election_max } = pace.effective_timing();
            [heartbeat, election_min, election_max].map(|timeout| timeout.as_millis())
        };
        assert_eq!(at(600), [1_200, 2_200, 4_400]);
        assert_eq!(at(60_000), at(3_000));
        assert_eq!(at(250), [500, 1_500, 3_000]);
    }
}
