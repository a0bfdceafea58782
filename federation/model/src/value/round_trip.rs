//! The round trip of a network path, and the short timeout that follows from it.

use std::time::Duration;

/// The number of measurements that count. Their median follows a change after four, and ignores three outliers.
const SAMPLES: usize = 7;
/// The least patience: a process may get no CPU time for two of Linux's quota periods of 100 ms.
const PATIENCE_MIN: Duration = Duration::from_millis(300);
/// The most patience. A longer round trip was an outage, and says nothing about the path.
const PATIENCE_MAX: Duration = Duration::from_secs(5);

/// The latest measurements of a path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrip {
    /// Newest first.
    samples: [Option<Duration>; SAMPLES],
}

impl RoundTrip {
    /// A path with one measurement.
    #[must_use]
    pub fn of(sample: Duration) -> Self {
        let mut path = Self::default();
        path.record(sample);
        path
    }

    /// Adds a measurement, and forgets the oldest.
    pub fn record(&mut self, sample: Duration) {
        self.samples.rotate_right(1);
        self.samples[0] = Some(sample);
    }

    /// The median; `None` before the first measurement.
    #[must_use]
    pub fn usual(&self) -> Option<Duration> {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let missing = sorted.partition_point(Option::is_none);
        sorted[(missing + SAMPLES - 1) / 2]
    }

    /// How long an answer may take before another way is tried as well: twice the slowest measurement, so that it grows
    /// with both distance and variation. It never ends an attempt.
    #[must_use]
    pub fn patience(&self) -> Duration {
        let slowest = self.samples.iter().flatten().max().copied().unwrap_or_default();
        slowest.saturating_mul(2).clamp(PATIENCE_MIN, PATIENCE_MAX)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(millis: &[u64]) -> RoundTrip {
        let mut path = RoundTrip::default();
        millis.iter().for_each(|millis| path.record(Duration::from_millis(*millis)));
        path
    }

    #[test]
    fn the_usual_round_trip_ignores_outliers_and_follows_a_change() {
        let usual = |millis: &[u64]| path(millis).usual().map(|usual| usual.as_millis());
        assert_eq!([usual(&[]), usual(&[80]), usual(&[900, 80])], [None, Some(80), Some(80)]);
        assert_eq!(usual(&[80, 900, 80, 900, 80, 900, 80]), Some(80));
        assert_eq!(usual(&[2, 2, 2, 2, 2, 2, 2, 200, 200, 200, 200]), Some(200));
    }

    #[test]
    fn patience_grows_with_distance_and_variation_within_bounds() {
        let patience = |millis: &[u64]| path(millis).patience().as_millis();
        assert_eq!([patience(&[]), patience(&[1]), patience(&[800]), patience(&[60_000])], [300, 300, 1_600, 5_000]);
        assert_eq!(patience(&[80, 440, 80]), 880);
        assert_eq!(patience(&[440, 80, 80, 80, 80, 80, 80, 80]), 300);
    }
}
