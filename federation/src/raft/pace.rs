//! Stretches Raft's timeouts to the round trips between the voters.

use std::sync::Arc;
use std::time::Duration;

use isthmus_settings::registry::Timing;
use parking_lot::Mutex;

/// The most that a round trip stretches the timeouts, and the least time that the Raft library waits for the answer to
/// entries. Its timers are fixed at its start.
pub(crate) const ROUND_TRIP_MAX: Duration = Duration::from_secs(3);

/// The timeouts of one replica. Clones share them.
#[derive(Clone)]
pub(crate) struct Pace {
    configured: Timing,
    /// The part of the round trip that the configured timeouts have no room for.
    excess: Arc<Mutex<Duration>>,
}

impl Pace {
    pub(crate) fn new(configured: Timing) -> Self {
        Self { configured, excess: Arc::default() }
    }

    /// The timeouts for a fast network.
    pub(crate) fn configured(&self) -> Timing {
        self.configured
    }

    /// Follows the round trips to the other voters. The longest counts that a majority needs when the nearest voter is
    /// lost. Up to half a heartbeat, it changes nothing.
    pub(crate) fn follow(&self, mut round_trips: Vec<Duration>) {
        round_trips.sort_unstable();
        let round_trip = round_trips.get(round_trips.len() / 2).copied().unwrap_or_default();
        let excess = round_trip.min(ROUND_TRIP_MAX).saturating_sub(self.configured.heartbeat / 2);
        *self.excess.lock() = excess;
    }

    /// The timeouts for the present network. An election takes two round trips, for pre-vote and vote. The range of the
    /// election timeout grows by as much, or candidates would overtake each other.
    pub(crate) fn timing(&self) -> Timing {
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
    fn only_long_round_trips_stretch_the_timeouts() {
        let pace = Pace::new(Timing::default());
        let at = |millis| {
            pace.follow([0, millis, 60_000, 0].map(Duration::from_millis).into());
            let Timing { heartbeat, election_min, election_max } = pace.timing();
            [heartbeat, election_min, election_max].map(|timeout| timeout.as_millis())
        };
        assert_eq!(at(600), [1_200, 2_200, 4_400]);
        assert_eq!(at(60_000), at(3_000));
        assert_eq!(at(250), [500, 1_500, 3_000]);
    }
}
