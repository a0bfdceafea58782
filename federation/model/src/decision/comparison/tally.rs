//! Call costs, their sums, and significance tests for differences between the sums.
//!
//! A failure costs 1. A response costs 0 up to the latency limit, 0.25 at twice the limit, and nearly 1 if it is very
//! late. The limit is the same for all clusters, so network latency penalizes a distant cluster.

use std::ops::AddAssign;

use super::BASELINE_ADAPTATION_SECS;

/// The mean cost per call that is tolerated without a failover. It equals a failure rate of 2 %.
pub(super) const TOLERATED_COST: f64 = 0.02;
/// A response is late if it takes twice the usual latency, and at least this much longer than usual. Smaller delays are
/// common on busy machines, and do not justify the cost of cross-region traffic.
const LATENESS_MARGIN_SECS: f64 = 0.2;
/// The number of responses that a latency class needs before any response is classified as late.
const BASELINE_SAMPLES_MIN: u8 = 4;
/// The number of responses after which the latency baseline changes from a plain mean to a moving average.
const MOVING_AVERAGE_SAMPLES_MIN: u8 = 16;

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
    /// The total latency of the calls that did not fail.
    pub seconds: f64,
    /// The number of refused calls, which `calls` does not include.
    pub refused: f64,
}

impl AddAssign<&Self> for Tally {
    fn add_assign(&mut self, other: &Self) {
        let (own, other) = (self.to_array(), other.to_array());
        *self = Self::from_array(std::array::from_fn(|index| own[index] + other[index]));
    }
}

impl Tally {
    fn to_array(self) -> [f64; 7] {
        [self.calls, self.failed, self.late, self.cost, self.squares, self.seconds, self.refused]
    }

    fn from_array([calls, failed, late, cost, squares, seconds, refused]: [f64; 7]) -> Self {
        Self { calls, failed, late, cost, squares, seconds, refused }
    }

    /// Returns the tally of one call. `limit` is the latency in seconds above which the call is late, if known.
    pub(super) fn from_outcome(outcome: CallOutcome, latency_limit: Option<f64>) -> Self {
        let one = Self { calls: 1.0, ..Self::default() };
        match (outcome, latency_limit) {
            (CallOutcome::Answered(Some(seconds)) | CallOutcome::Abandoned(seconds), Some(limit))
                if seconds > limit =>
            {
                // Double the latency of an abandoned call: its response would have arrived even later.
                let took = if outcome == CallOutcome::Abandoned(seconds) { 2.0 * seconds } else { seconds };
                let cost = (1.0 - limit / took).powi(2);
                Self { late: 1.0, cost, squares: cost * cost, seconds, ..one }
            }
            (CallOutcome::Answered(seconds), _) => Self { seconds: seconds.unwrap_or_default(), ..one },
            (CallOutcome::Failed, _) | (CallOutcome::Closed, Some(_)) => {
                Self { failed: 1.0, cost: 1.0, squares: 1.0, ..one }
            }
            (CallOutcome::Refused | CallOutcome::Closed | CallOutcome::Abandoned(_), _) => {
                Self { refused: 1.0, ..Self::default() }
            }
        }
    }

    /// Multiplies all sums by `weight`.
    #[must_use]
    pub fn scaled(&self, weight: f64) -> Self {
        Self::from_array(self.to_array().map(|sum| sum * weight))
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

    pub(super) fn mean_cost(&self) -> f64 {
        self.per_call(self.cost)
    }

    pub(super) fn cost_variance(&self) -> f64 {
        (self.per_call(self.squares) - self.mean_cost().powi(2)).max(0.0)
    }

    /// Returns the typical cost of a failed or slow call; 1 if there was none.
    pub(super) fn cost_of_bad(&self) -> f64 {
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

    /// Whether the mean cost is three standard errors above `mean`, with at least three failed or slow calls.
    pub(super) fn significantly_exceeds(&self, mean: f64) -> bool {
        let expected = mean * self.calls;
        self.bad_calls() >= 3.0 && self.cost > expected + 3.0 * (expected * self.cost_of_bad()).sqrt()
    }

    /// Returns the number of standard errors by which the mean cost exceeds that of `other` (a two-sample z-test with
    /// pooled variance). Returns 0 if the difference is within the tolerance.
    pub(super) fn z_score_above(&self, other: &Self) -> f64 {
        let (mut both, difference) = (*self, self.mean_cost() - other.mean_cost());
        both += other;
        if difference < TOLERATED_COST || other.calls <= 0.0 {
            return 0.0;
        }
        let variance = both.cost_variance().max(f64::EPSILON);
        difference / (variance * (self.calls.recip() + other.calls.recip())).sqrt()
    }

    /// Returns a copy in which refusals beyond the refusal rate of `other` are failures. Otherwise a cluster that
    /// quickly denies this caller, or sheds load with 429, would look better. The fewer responses `other` has, the more
    /// refusals are tolerated.
    pub(super) fn with_refusals_beyond(&self, other: &Self) -> Self {
        let expected = self.total() * (other.refused + 1.0) / (other.total() - other.failed + 1.0);
        let mut all = Self::from_outcome(CallOutcome::Failed, None)
            .scaled((self.refused - expected - 2.0 * expected.sqrt()).max(0.0));
        all += self;
        all
    }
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
        let elapsed = (now - std::mem::replace(&mut self.updated_at, now)).max(0.0);
        let by_time = (1.0 + elapsed * 1_000.0 / f64::from(MILLIS)).recip();
        let by_count = (f64::from(CALLS) - results.total()) / self.tally.total().max(1.0);
        self.tally = self.tally.scaled(by_time.max(by_count).min(1.0));
        // Round tiny sums to zero: they would decay into subnormal numbers, which processors handle very slowly.
        self.tally = Tally::from_array(self.tally.to_array().map(|sum| if sum < 1e-9 { 0.0 } else { sum }));
        self.tally += results;
        elapsed
    }
}

/// A latency baseline for each class of call, so that long polls and normally slow URL paths are not classified as
/// late.
#[derive(Debug, Default)]
pub(super) struct LatencyBaselines(Vec<LatencyBaseline>);

#[derive(Debug)]
struct LatencyBaseline {
    kind: u8,
    answers: u8,
    /// The geometric mean of the latency, which is robust against a few slow responses.
    seconds: f64,
    first_at: f64,
    updated_at: f64,
}

impl LatencyBaselines {
    /// Returns the latency in seconds above which a response of this class is late. `None` if there are too few
    /// samples.
    pub(super) fn limit(&self, kind: u8) -> Option<f64> {
        let usual = self.0.iter().find(|usual| usual.kind == kind && usual.answers >= BASELINE_SAMPLES_MIN)?;
        Some(usual.seconds + usual.seconds.max(LATENESS_MARGIN_SECS))
    }

    /// Updates the baseline with a response's latency. An established baseline changes only if `is_healthy`, so that it
    /// does not adapt to a fault.
    pub(super) fn record_latency(&mut self, kind: u8, seconds: f64, is_healthy: bool, now: f64) {
        let (seconds, is_late) = (seconds.max(0.001), self.limit(kind).is_some_and(|limit| seconds > limit));
        let Some(usual) = self.0.iter_mut().find(|usual| usual.kind == kind) else {
            return self.0.push(LatencyBaseline { kind, answers: 1, seconds, first_at: now, updated_at: now });
        };
        let elapsed = (now - std::mem::replace(&mut usual.updated_at, now)).max(0.0);
        if is_healthy || usual.answers < BASELINE_SAMPLES_MIN {
            usual.answers = (usual.answers + 1).min(MOVING_AVERAGE_SAMPLES_MIN);
            // Adapt quickly to on-time responses, because a cold start may have inflated the first samples.
            let memory = if is_late {
                BASELINE_ADAPTATION_SECS
            } else {
                (now - usual.first_at).clamp(1.0, BASELINE_ADAPTATION_SECS)
            };
            let by_count = f64::from(usual.answers).recip();
            let weight =
                if usual.answers < MOVING_AVERAGE_SAMPLES_MIN { by_count } else { by_count.min(elapsed / memory) };
            usual.seconds *= (seconds / usual.seconds).powf(weight);
        }
    }
}
