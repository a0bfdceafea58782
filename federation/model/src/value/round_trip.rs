//! The round-trip time of a network path, and the hedge delay derived from it.

use std::time::Duration;

/// The number of samples kept. Their median follows a change after four samples, and ignores three outliers.
pub const SAMPLES: usize = 7;
/// The minimum hedge delay. A throttled process may get no CPU time for two of Linux's 100 ms quota periods.
const HEDGE_DELAY_MIN: Duration = Duration::from_millis(300);
/// The maximum hedge delay. A longer round trip indicates an outage, not the path's latency.
const HEDGE_DELAY_MAX: Duration = Duration::from_secs(5);

/// The latest round-trip time samples of a network path.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoundTrip {
    /// Newest first.
    samples: [Option<Duration>; SAMPLES],
}

impl RoundTrip {
    /// Creates an estimate from a single sample.
    #[must_use]
    pub fn from_sample(sample: Duration) -> Self {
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
    pub fn median(&self) -> Option<Duration> {
        let mut sorted = self.samples;
        sorted.sort_unstable();
        let missing = sorted.partition_point(Option::is_none);
        sorted[(missing + SAMPLES - 1) / 2]
    }

    /// Returns how long to wait for a response before trying another path in parallel: twice the slowest sample, so the
    /// delay grows with both latency and jitter. The first attempt is not cancelled.
    #[must_use]
    pub fn hedge_delay(&self) -> Duration {
        let slowest = self.samples.iter().flatten().max().copied().unwrap_or_default();
        slowest.saturating_mul(2).clamp(HEDGE_DELAY_MIN, HEDGE_DELAY_MAX)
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
    fn median_round_trip_ignores_outliers_and_follows_a_lasting_change() {
        let usual = |millis: &[u64]| path(millis).median().map(|usual| usual.as_millis());
        assert_eq!([usual(&[]), usual(&[80]), usual(&[900, 80])], [None, Some(80), Some(80)]);
        assert_eq!(usual(&[80, 900, 80, 900, 80, 900, 80]), Some(80));
        assert_eq!(usual(&[2, 2, 2, 2, 2, 2, 2, 200, 200, 200, 200]), Some(200));
    }

    #[test]
    fn hedge_delay_grows_with_latency_and_jitter_within_bounds() {
        let patience = |millis: &[u64]| path(millis).hedge_delay().as_millis();
        assert_eq!([patience(&[]), patience(&[1]), patience(&[800]), patience(&[60_000])], [300, 300, 1_600, 5_000]);
        assert_eq!(patience(&[80, 440, 80]), 880);
        assert_eq!(patience(&[440, 80, 80, 80, 80, 80, 80, 80]), 300);
    }
}
