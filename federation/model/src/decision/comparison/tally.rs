//! The cost of a call, sums of costs, and the tests that tell a difference between sums from chance.
//!
//! A failure costs 1. An answer costs nothing up to its limit, a quarter at twice the limit, and nearly 1 if it is very
//! late. The limit is the same for all clusters, so a cluster's distance counts against it.

use std::ops::AddAssign;

use super::USUAL_AFTER_SECS;

/// The mean cost that moves nothing: two failures in a hundred calls.
pub(super) const TOLERATED_COST: f64 = 0.02;
/// An answer is late at twice the usual latency, but no sooner than this after it. Less is not worth the price of
/// traffic between regions, and busy machines cause it all the time.
const MARGIN_SECS: f64 = 0.2;
/// The number of answers that a kind of call needs before any can count as late.
const JUDGED_AFTER: u8 = 4;
/// The number of answers after which the usual latency changes from a plain mean to a moving average.
const LEARNED_AFTER: u8 = 16;

/// The result of a call.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Outcome {
    /// A good answer began after so many seconds. The time of an upload says nothing.
    Answered(Option<f64>),
    /// The client gave up after so many seconds.
    Abandoned(f64),
    /// The client may be to blame, as with 404 and 429.
    Refused,
    /// The server closed a connection without a byte. That is a failure if its servers usually answer.
    Closed,
    /// The server is to blame.
    Failed,
}

/// The sum of some calls' results. Old calls count in part.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Tally {
    /// The calls that have a cost.
    pub calls: f64,
    /// The calls that failed.
    pub failed: f64,
    /// The calls that were late.
    pub late: f64,
    /// The sum of their costs.
    pub cost: f64,
    /// The sum of the squares of their costs.
    pub squares: f64,
    /// The sum of the latencies of those that did not fail.
    pub seconds: f64,
    /// Further calls, which were refused.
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

    /// One call, which is late after `limit` seconds, if that is known.
    pub(super) fn of(outcome: Outcome, limit: Option<f64>) -> Self {
        let one = Self { calls: 1.0, ..Self::default() };
        match (outcome, limit) {
            (Outcome::Answered(Some(seconds)) | Outcome::Abandoned(seconds), Some(limit)) if seconds > limit => {
                // The answer that a client did not wait for would have come later still.
                let took = if outcome == Outcome::Abandoned(seconds) { 2.0 * seconds } else { seconds };
                let cost = (1.0 - limit / took).powi(2);
                Self { late: 1.0, cost, squares: cost * cost, seconds, ..one }
            }
            (Outcome::Answered(seconds), _) => Self { seconds: seconds.unwrap_or_default(), ..one },
            (Outcome::Failed, _) | (Outcome::Closed, Some(_)) => Self { failed: 1.0, cost: 1.0, squares: 1.0, ..one },
            (Outcome::Refused | Outcome::Closed | Outcome::Abandoned(_), _) => Self { refused: 1.0, ..Self::default() },
        }
    }

    /// Multiplies all sums by `weight`.
    #[must_use]
    pub fn scaled(&self, weight: f64) -> Self {
        Self::from_array(self.to_array().map(|sum| sum * weight))
    }

    /// The number of calls, with those that were refused.
    #[must_use]
    pub fn total(&self) -> f64 {
        self.calls + self.refused
    }

    pub(super) fn bad(&self) -> f64 {
        self.failed + self.late
    }

    /// Divides one of the sums by the number of calls.
    #[must_use]
    pub fn per_call(&self, sum: f64) -> f64 {
        if self.calls > 0.0 { sum / self.calls } else { 0.0 }
    }

    pub(super) fn mean(&self) -> f64 {
        self.per_call(self.cost)
    }

    pub(super) fn variance(&self) -> f64 {
        (self.per_call(self.squares) - self.mean().powi(2)).max(0.0)
    }

    /// The typical cost of a bad call.
    pub(super) fn cost_of_bad(&self) -> f64 {
        if self.cost > 0.0 { self.squares / self.cost } else { 1.0 }
    }

    /// The part of the mean cost that late answers cause.
    pub(super) fn lateness(&self) -> f64 {
        self.per_call(self.cost - self.failed).max(0.0)
    }

    /// Returns the tally without the cost of late answers.
    pub(super) fn only_failures(&self) -> Self {
        Self { late: 0.0, cost: self.failed, squares: self.failed, ..*self }
    }

    /// Whether the mean cost is three standard errors above `mean`, and rests on several bad calls.
    pub(super) fn exceeds(&self, mean: f64) -> bool {
        let expected = mean * self.calls;
        self.bad() >= 3.0 && self.cost > expected + 3.0 * (expected * self.cost_of_bad()).sqrt()
    }

    /// By how many standard errors the mean cost is above that of `other` (a two-sample z-test with pooled variance).
    /// 0 if the difference is tolerated.
    pub(super) fn worse_than(&self, other: &Self) -> f64 {
        let (mut both, difference) = (*self, self.mean() - other.mean());
        both += other;
        if difference < TOLERATED_COST || other.calls <= 0.0 {
            return 0.0;
        }
        let variance = both.variance().max(f64::EPSILON);
        difference / (variance * (self.calls.recip() + other.calls.recip())).sqrt()
    }

    /// Counts refusals as failures as far as they are more frequent than at `other`. A cluster that denies this caller,
    /// or sheds load with 429, is quick and no better. The fewer answers `other` has given, the more refusals may be usual.
    pub(super) fn with_refusals_beyond(&self, other: &Self) -> Self {
        let expected = self.total() * (other.refused + 1.0) / (other.total() - other.failed + 1.0);
        let mut all =
            Self::of(Outcome::Failed, None).scaled((self.refused - expected - 2.0 * expected.sqrt()).max(0.0));
        all += self;
        all
    }
}

/// The results of about the last `CALLS` calls, or of the last `MILLIS` if those are more.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Window<const CALLS: u32, const MILLIS: u32> {
    pub(super) tally: Tally,
    /// The time of the last results.
    pub(super) at: f64,
}

impl<const CALLS: u32, const MILLIS: u32> Window<CALLS, MILLIS> {
    /// Returns the seconds since the last results.
    pub(super) fn add(&mut self, results: &Tally, now: f64) -> f64 {
        let elapsed = (now - std::mem::replace(&mut self.at, now)).max(0.0);
        let by_time = (1.0 + elapsed * 1_000.0 / f64::from(MILLIS)).recip();
        let by_count = (f64::from(CALLS) - results.total()) / self.tally.total().max(1.0);
        self.tally = self.tally.scaled(by_time.max(by_count).min(1.0));
        // Sums that only decay would become subnormal numbers, with which processors are very slow.
        self.tally = Tally::from_array(self.tally.to_array().map(|sum| if sum < 1e-9 { 0.0 } else { sum }));
        self.tally += results;
        elapsed
    }
}

/// The usual latency of each kind of call, so that long polls and slow paths are not late.
#[derive(Debug, Default)]
pub(super) struct UsualLatency(Vec<Usual>);

#[derive(Debug)]
struct Usual {
    kind: u8,
    answers: u8,
    /// A geometric mean, which few slow answers hardly move.
    seconds: f64,
    first_at: f64,
    at: f64,
}

impl UsualLatency {
    /// The seconds after which an answer is late.
    pub(super) fn limit(&self, kind: u8) -> Option<f64> {
        let usual = self.0.iter().find(|usual| usual.kind == kind && usual.answers >= JUDGED_AFTER)?;
        Some(usual.seconds + usual.seconds.max(MARGIN_SECS))
    }

    /// Learns from an answer. Unless all `is_calm`, a fault must not become the usual.
    pub(super) fn learn(&mut self, kind: u8, seconds: f64, is_calm: bool, now: f64) {
        let (seconds, is_late) = (seconds.max(0.001), self.limit(kind).is_some_and(|limit| seconds > limit));
        let Some(usual) = self.0.iter_mut().find(|usual| usual.kind == kind) else {
            return self.0.push(Usual { kind, answers: 1, seconds, first_at: now, at: now });
        };
        let elapsed = (now - std::mem::replace(&mut usual.at, now)).max(0.0);
        if is_calm || usual.answers < JUDGED_AFTER {
            usual.answers = (usual.answers + 1).min(LEARNED_AFTER);
            // Timely answers soon outweigh the first ones, which a cold start may have delayed.
            let memory = if is_late { USUAL_AFTER_SECS } else { (now - usual.first_at).clamp(1.0, USUAL_AFTER_SECS) };
            let by_count = f64::from(usual.answers).recip();
            let weight = if usual.answers < LEARNED_AFTER { by_count } else { by_count.min(elapsed / memory) };
            usual.seconds *= (seconds / usual.seconds).powf(weight);
        }
    }
}
