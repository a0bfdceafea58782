//! Percentiles of measured durations.

use std::time::Duration;

/// A sorted list of durations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Samples(Vec<Duration>);

impl FromIterator<Duration> for Samples {
    fn from_iter<T: IntoIterator<Item = Duration>>(durations: T) -> Self {
        let mut sorted: Vec<Duration> = durations.into_iter().collect();
        sorted.sort_unstable();
        Self(sorted)
    }
}

impl Samples {
    /// Returns the number of samples.
    #[must_use]
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the smallest sample that at least `percent` percent of the samples do not exceed (nearest rank), or zero
    /// without samples.
    #[must_use]
    pub fn percentile(&self, percent: usize) -> Duration {
        let rank = (self.0.len() * percent).div_ceil(100);
        self.0.get(rank.saturating_sub(1)).copied().unwrap_or_default()
    }

    /// Returns the shortest duration.
    #[must_use]
    pub fn min(&self) -> Duration {
        self.percentile(0)
    }

    /// Returns the longest duration.
    #[must_use]
    pub fn max(&self) -> Duration {
        self.percentile(100)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn samples(millis: impl IntoIterator<Item = u64>) -> Samples {
        millis.into_iter().map(Duration::from_millis).collect()
    }

    #[test]
    fn percentiles_are_actual_samples() {
        let hundred = samples((1..=100).rev());
        let millis = [0, 1, 50, 99, 100].map(|percent| hundred.percentile(percent).as_millis());
        assert_eq!(millis, [1, 1, 50, 99, 100]);
        let few = samples([30, 10, 20]);
        assert_eq!((few.min(), few.percentile(50), few.percentile(99)), (few.0[0], few.0[1], few.0[2]));
    }

    #[test]
    fn max_of_no_samples_is_zero() {
        assert_eq!(samples([]).max(), Duration::ZERO);
    }
}
