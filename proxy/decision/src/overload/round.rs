//! A sample of consecutive requests that were admitted under one limit. It is judged when all have ended, because
//! answers come sooner than callers give up.

use super::Criticality;

/// The fewest requests in a sample. A larger limit has twice its own size.
const SAMPLE_SIZE_MIN: u32 = 12;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct RoundId(u32);

#[derive(Debug, Default)]
pub(super) struct Round {
    pub(super) id: RoundId,
    size: u32,
    admitted: u32,
    ended: u32,
    timely: u32,
    /// The number of requests that were abandoned, or took longer than the patience.
    wasted: u32,
    /// The number of requests that ended with an error.
    failed: u32,
    /// The sums over the sample of the requests at the instance, and of the timely and the wasted requests' latencies.
    concurrency_sum: f64,
    latency_sum_secs: f64,
    /// Whether a request had to wait, so that the limit had an effect.
    pub(super) is_binding: bool,
    pub(super) has_failover: bool,
}

/// The means of a complete round.
#[derive(Clone, Copy, Debug)]
pub(super) struct Measurement {
    pub(super) concurrency: f64,
    pub(super) latency_secs: f64,
    pub(super) wasted_share: f64,
}

impl Round {
    /// Returns the round that follows this one.
    pub(super) fn next(&self, requests_max: u32) -> Self {
        let size = requests_max.saturating_mul(2).max(SAMPLE_SIZE_MIN);
        Self { id: RoundId(self.id.0.wrapping_add(1)), size, ..Self::default() }
    }

    /// Adds a request that has `ahead` others before it, unless the sample is full.
    pub(super) fn join(&mut self, ahead: u32, criticality: Criticality) -> Option<RoundId> {
        if self.admitted == self.size {
            return None;
        }
        self.admitted += 1;
        self.concurrency_sum += f64::from(ahead) + 1.0;
        self.has_failover |= criticality != Criticality::Regular;
        Some(self.id)
    }

    pub(super) fn record_timely(&mut self, latency_secs: f64) {
        self.ended += 1;
        self.timely += 1;
        self.latency_sum_secs += latency_secs;
    }

    pub(super) fn record_wasted(&mut self, latency_secs: f64) {
        self.ended += 1;
        self.wasted += 1;
        self.latency_sum_secs += latency_secs;
    }

    pub(super) fn record_failed(&mut self) {
        self.ended += 1;
        self.failed += 1;
    }

    /// Whether errors are common, and no work is wasted.
    pub(super) fn only_fails(&self) -> bool {
        self.wasted == 0 && 4 * self.failed > self.size
    }

    pub(super) fn record_inconclusive(&mut self) {
        self.ended += 1;
    }

    pub(super) fn is_over(&self) -> bool {
        self.ended == self.size || 2 * self.wasted > self.size
    }

    pub(super) fn has_answers(&self) -> bool {
        self.timely > 0
    }

    /// Returns the means; `None` if no request was conclusive.
    pub(super) fn measure(&self) -> Option<Measurement> {
        let samples = f64::from(self.timely + self.wasted);
        (samples > 0.0).then(|| Measurement {
            concurrency: self.concurrency_sum / f64::from(self.admitted),
            latency_secs: self.latency_sum_secs / samples,
            wasted_share: f64::from(self.wasted) / samples,
        })
    }
}
