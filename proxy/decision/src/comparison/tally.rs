//! Call costs, their sums, and significance tests for differences between the sums.
//!
//! A failure costs 1. A response costs 0 up to the latency limit, 0.25 at twice the limit, and nearly 1 if it is very
//! late. The limit is the same for all clusters, so network latency penalizes a distant cluster.

use std::ops::AddAssign;

use super::BASELINE_ADAPTATION_SECS;
use crate::switches::Heuristic;

/// The mean cost per call that is tolerated without a failover. It equals a failure rate of 2 %.
pub(super) const TOLERATED_COST: f64 = 0.02;
/// A response is late if it takes twice the usual latency, and at least this much longer than usual. Smaller delays are
/// common on busy machines, and do not justify the cost of cross-region traffic.
const LATENESS_MARGIN_SECS: f64 = 0.2;
/// The number of responses that a latency class needs before any response is classified as late.
const BASELINE_SAMPLES_MIN: u8 = 4;
/// The number of responses after which the latency baseline changes from a plain mean to a moving average.
const MOVING_AVERAGE_SAMPLES_MIN: u8 = 16;
/// The lowest latency that a baseline records. A latency of 0 would make the geometric mean 0.
const LATENCY_SECS_MIN: f64 = 0.001;
/// Smaller sums are rounded to zero: they would decay into subnormal numbers, which processors handle very slowly.
const SUM_MIN: f64 = 1e-9;

/// The result of a call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum CallOutcome {
    /// A successful response began after this many seconds. `None` for an upload or a stream, whose latency is not
    /// meaningful.
    Answered(Option<f64>),
    /// The client cancelled the call after this many seconds.
    Abandoned(f64),
    /// The server refused the call with an error that may be the client's fault, such as 404 or 429.
    Refused,
    /// The server closed the connection without sending data. This is a failure only if such calls usually get a
    /// response.
    Closed,
    /// The call failed because of a server-side error.
    Failed,
}

/// Aggregated call results. Older calls have less weight, so the counts are fractional.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// The number of calls, excluding refused calls.
    pub calls: f64,
    /// The calls that failed.
    pub failed: f64,
    /// The number of calls that exceeded the latency limit.
    pub late: f64,
    /// The sum of the calls' costs.
    pub cost: f64,
    /// The sum of the squared costs of the calls.
    pub squares: f64,
    /// The total latency of the calls that did not fail, in seconds.
    pub seconds: f64,
    /// The number of refused calls, which `calls` does not include.
    pub refused: f64,
}

impl AddAssign<&Self> for Tally {
    fn add_assign(&mut self, other: &Self) {
        let Self { calls, failed, late, cost, squares, seconds, refused } = *other;
        self.calls += calls;
        self.failed += failed;
        self.late += late;
        self.cost += cost;
        self.squares += squares;
        self.seconds += seconds;
        self.refused += refused;
    }
}

impl Tally {
    /// Returns the tally of one call. `limit_secs` is the latency above which the call is late, if known.
    pub(super) fn from_outcome(outcome: CallOutcome, limit_secs: Option<f64>) -> Self {
        match (outcome, limit_secs) {
            (CallOutcome::Answered(Some(seconds)), Some(limit_secs)) if seconds > limit_secs => {
                Self::late_call(seconds, late_cost(seconds, limit_secs))
            }
            (CallOutcome::Abandoned(seconds), Some(limit_secs)) if seconds > limit_secs => {
                // Double the latency of an abandoned call: its response would have arrived even later.
                let ratio = if Heuristic::AbandonedDoubling.is_on() { 2.0 } else { 1.0 };
                Self::late_call(seconds, late_cost(ratio * seconds, limit_secs))
            }
            (CallOutcome::Answered(seconds), _) => {
                Self { calls: 1.0, seconds: seconds.unwrap_or_default(), ..Self::default() }
            }
            (CallOutcome::Failed, _) | (CallOutcome::Closed, Some(_)) => Self::failed_call(),
            (CallOutcome::Refused | CallOutcome::Closed | CallOutcome::Abandoned(_), _) => {
                Self { refused: 1.0, ..Self::default() }
            }
        }
    }

    fn late_call(seconds: f64, cost: f64) -> Self {
        Self { calls: 1.0, late: 1.0, cost, squares: cost * cost, seconds, ..Self::default() }
    }

    fn failed_call() -> Self {
        Self { calls: 1.0, failed: 1.0, cost: 1.0, squares: 1.0, ..Self::default() }
    }

    /// Applies `change` to each sum.
    fn map(&self, change: impl Fn(f64) -> f64) -> Self {
        Self {
            calls: change(self.calls),
            failed: change(self.failed),
            late: change(self.late),
            cost: change(self.cost),
            squares: change(self.squares),
            seconds: change(self.seconds),
            refused: change(self.refused),
        }
    }

    /// Multiplies all sums by `weight`.
    #[must_use]
    pub fn scaled(&self, weight: f64) -> Self {
        self.map(|sum| sum * weight)
    }

    /// Returns the number of calls, including refused calls.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.calls + self.refused
    }

    pub(super) fn bad_calls(&self) -> f64 {
        self.failed + self.late
    }

    /// Divides one of the sums by the number of calls.
    #[must_use]
    pub fn per_call(&self, sum: f64) -> f64 {
        if self.calls > 0.0 { sum / self.calls } else { 0.0 }
    }

    /// Returns the fraction of the calls that failed.
    pub(super) fn failure_rate(&self) -> f64 {
        self.per_call(self.failed)
    }

    pub(super) fn mean_cost(&self) -> f64 {
        self.per_call(self.cost)
    }

    pub(super) fn cost_variance(&self) -> f64 {
        (self.per_call(self.squares) - self.mean_cost().powi(2)).max(0.0)
    }

    /// Returns the typical cost of a failed or slow call; 1 if there was none.
    pub(super) fn cost_per_bad_call(&self) -> f64 {
        if self.cost > 0.0 { self.squares / self.cost } else { 1.0 }
    }

    /// Returns the part of the mean cost that is due to slow responses rather than failures.
    pub(super) fn mean_late_cost(&self) -> f64 {
        self.per_call(self.cost - self.failed).max(0.0)
    }

    /// Returns the tally without the cost of late answers.
    pub(super) fn only_failures(&self) -> Self {
        Self { late: 0.0, cost: self.failed, squares: self.failed, ..*self }
    }

    /// Whether the mean cost is three standard errors above `mean_cost`, with at least three failed or slow calls.
    pub(super) fn significantly_exceeds(&self, mean_cost: f64) -> bool {
        let expected_cost = mean_cost * self.calls;
        let standard_error = (expected_cost * self.cost_per_bad_call()).sqrt();
        self.bad_calls() >= 3.0 && self.cost > expected_cost + 3.0 * standard_error
    }

    /// Returns the number of standard errors by which the mean cost exceeds that of `other` (a two-sample z-test with
    /// pooled variance). Returns 0 if the difference is within the tolerance.
    pub(super) fn z_score_above(&self, other: &Self) -> f64 {
        let cost_difference = self.mean_cost() - other.mean_cost();
        if cost_difference < TOLERATED_COST || other.calls <= 0.0 {
            return 0.0;
        }

        let mut both = *self;
        both += other;
        let pooled_variance = both.cost_variance().max(f64::EPSILON);
        let standard_error = (pooled_variance * (self.calls.recip() + other.calls.recip())).sqrt();
        cost_difference / standard_error
    }

    /// Returns a copy in which refusals beyond the refusal rate of `other` are failures. Otherwise a cluster that
    /// quickly denies this caller, or sheds load with 429, would look better. The fewer responses `other` has, the more
    /// refusals are tolerated.
    pub(super) fn with_refusals_beyond(&self, other: &Self) -> Self {
        if !Heuristic::ExcessRefusals.is_on() {
            return *self;
        }

        let other_responses = other.total() - other.failed;
        let expected_refusals = self.total() * (other.refused + 1.0) / (other_responses + 1.0);
        let chance_margin = 2.0 * expected_refusals.sqrt();
        let excess_refusals = (self.refused - expected_refusals - chance_margin).max(0.0);

        let mut adjusted = Self::failed_call().scaled(excess_refusals);
        adjusted += self;
        adjusted
    }
}

/// Returns the cost of a response whose latency exceeds the limit.
fn late_cost(latency_secs: f64, limit_secs: f64) -> f64 {
    (1.0 - limit_secs / latency_secs).powi(2)
}

/// The results of about the last `CALLS` calls or the last `MILLIS` milliseconds, whichever covers more calls.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TallyWindow<const CALLS: u32, const MILLIS: u32> {
    pub(super) tally: Tally,
    /// The time at which results were last added.
    pub(super) updated_at: f64,
}

impl<const CALLS: u32, const MILLIS: u32> TallyWindow<CALLS, MILLIS> {
    /// Decays the window and adds `results`. Returns the seconds since the previous update.
    pub(super) fn add(&mut self, results: &Tally, now: f64) -> f64 {
        let elapsed_secs = (now - self.updated_at).max(0.0);
        self.updated_at = now;

        let weight_by_time = (1.0 + elapsed_secs * 1_000.0 / f64::from(MILLIS)).recip();
        let weight_by_count = (f64::from(CALLS) - results.total()) / self.tally.total().max(1.0);
        let weight = weight_by_time.max(weight_by_count).min(1.0);
        let decayed = self.tally.scaled(weight);

        self.tally = decayed.map(|sum| if sum < SUM_MIN { 0.0 } else { sum });
        self.tally += results;
        elapsed_secs
    }
}

/// A latency baseline for each class of call, so that long polls and normally slow URL paths are not classified as
/// late.
#[derive(Debug, Default)]
pub(super) struct LatencyBaselines(Vec<LatencyBaseline>);

#[derive(Debug)]
struct LatencyBaseline {
    kind: u8,
    /// The number of recorded responses, up to [`MOVING_AVERAGE_SAMPLES_MIN`].
    samples: u8,
    /// The geometric mean of the latency, which is robust against a few slow responses.
    mean_secs: f64,
    first_sample_at: f64,
    updated_at: f64,
}

impl LatencyBaselines {
    /// Returns the latency above which a response of this class is late. `None` if there are too few samples.
    pub(super) fn limit_secs(&self, kind: u8) -> Option<f64> {
        self.0.iter().find(|baseline| baseline.kind == kind)?.limit_secs()
    }

    /// Updates the baseline with a response's latency. An established baseline changes only if `is_healthy`, so that it
    /// does not adapt to a fault.
    pub(super) fn record_latency(&mut self, kind: u8, latency_secs: f64, is_healthy: bool, now: f64) {
        let latency_secs = latency_secs.max(LATENCY_SECS_MIN);
        match self.0.iter_mut().find(|baseline| baseline.kind == kind) {
            Some(baseline) => baseline.record(latency_secs, is_healthy, now),
            None => self.0.push(LatencyBaseline::new(kind, latency_secs, now)),
        }
    }
}

impl LatencyBaseline {
    fn new(kind: u8, latency_secs: f64, now: f64) -> Self {
        Self { kind, samples: 1, mean_secs: latency_secs, first_sample_at: now, updated_at: now }
    }

    fn is_established(&self) -> bool {
        self.samples >= BASELINE_SAMPLES_MIN
    }

    fn limit_secs(&self) -> Option<f64> {
        let margin_secs = self.mean_secs.max(LATENESS_MARGIN_SECS);
        self.is_established().then_some(self.mean_secs + margin_secs)
    }

    fn record(&mut self, latency_secs: f64, is_healthy: bool, now: f64) {
        let elapsed_secs = (now - self.updated_at).max(0.0);
        self.updated_at = now;
        if !is_healthy && self.is_established() {
            return;
        }

        // Adapt quickly to on-time responses, because a cold start may have inflated the first samples.
        let is_late = self.limit_secs().is_some_and(|limit_secs| latency_secs > limit_secs);
        let adaptation_secs = if is_late {
            BASELINE_ADAPTATION_SECS
        } else {
            (now - self.first_sample_at).clamp(1.0, BASELINE_ADAPTATION_SECS)
        };

        self.samples = (self.samples + 1).min(MOVING_AVERAGE_SAMPLES_MIN);
        let weight_by_count = f64::from(self.samples).recip();
        let weight = if self.samples < MOVING_AVERAGE_SAMPLES_MIN {
            weight_by_count
        } else {
            weight_by_count.min(elapsed_secs / adaptation_secs)
        };
        self.mean_secs *= (latency_secs / self.mean_secs).powf(weight);
    }
}
