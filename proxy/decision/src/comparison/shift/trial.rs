//! The trial of a failover target: its start, its share of the calls, and its verdict.

use super::{
    BAD_CALLS_MIN, BETTER_COST_RATIO, KEPT_SHARE_IF_FAILING, Shift, ShiftPhase, ShiftResults, TARGET_CALLS_MIN,
    TRIAL_SHARE, TRIAL_SHARE_MIN, Z_SCORE_LIKELY, Z_SCORE_PROVEN,
};
use crate::comparison::tally::{TOLERATED_COST, Tally};
use crate::switches::Heuristic;

/// The number of calls after which an inconclusive trial of a failover target ends.
const TRIAL_CALLS_MAX: f64 = 200.0;
/// The minimum and maximum duration of an inconclusive trial. The minimum lets slow calls finish.
const TRIAL_SECS_MIN: f64 = 6.0;
const TRIAL_SECS_MAX: f64 = 300.0;
/// The age of a trial from which a likely, but unproven, advantage of the target raises its share.
const LIKELY_AFTER_SECS: f64 = 2.0;
/// The z-score from which a much lower cost at the target raises its share.
const Z_SCORE_PROMISING: f64 = 1.0;

/// The results of both clusters during a trial.
struct TrialEvidence {
    suspect: Tally,
    /// The target's results, in which excess refusals count as failures.
    target: Tally,
}

impl TrialEvidence {
    fn new(results: &ShiftResults) -> Self {
        let suspect = results.suspect_in_trial;
        let target = results.target_in_trial.with_refusals_beyond(&suspect);
        Self { suspect, target }
    }

    fn target_looks_better(&self) -> bool {
        self.target.mean_cost() < BETTER_COST_RATIO * self.suspect.mean_cost()
    }

    /// Returns the z-score of the target's advantage; 0 if it has none, or too few calls.
    fn advantage_z_score(&self) -> f64 {
        if self.target_looks_better() && self.target.calls >= TARGET_CALLS_MIN {
            self.suspect.z_score_above(&self.target)
        } else {
            0.0
        }
    }

    fn is_target_proven_better(&self) -> bool {
        self.advantage_z_score() >= Z_SCORE_PROVEN && self.suspect.bad_calls() >= BAD_CALLS_MIN
    }

    /// Whether enough calls were bad to conclude that the target is no better.
    fn is_target_no_better(&self) -> bool {
        let Self { suspect, target } = self;
        let is_target_sample_enough = target.cost >= 1.25 * BAD_CALLS_MIN * suspect.cost_per_bad_call();
        let is_suspect_sample_enough = suspect.bad_calls() >= 2.0 * BAD_CALLS_MIN;
        let is_target_worse = target.z_score_above(suspect) >= Z_SCORE_PROVEN && suspect.calls >= BAD_CALLS_MIN;

        !self.target_looks_better() && is_target_sample_enough && (is_suspect_sample_enough || is_target_worse)
    }

    /// Whether the suspect has failed every call, and the target has had no bad one.
    fn is_suspect_alone_failing(&self) -> bool {
        self.suspect.failed >= self.suspect.total().max(BAD_CALLS_MIN) && self.target.bad_calls() == 0.0
    }

    fn is_suspect_healthy(&self) -> bool {
        self.suspect.total() >= TRIAL_CALLS_MAX / 2.0 && self.suspect.mean_cost() < TOLERATED_COST
    }

    /// Whether more trial calls are unlikely to lead to a verdict.
    fn is_exhausted(&self) -> bool {
        self.is_suspect_healthy() || self.target.total() >= TRIAL_CALLS_MAX
    }
}

impl Shift {
    /// Starts another trial of the failover target if one is due, and returns whether it did. `suspect_now` holds the
    /// suspect's recent call results.
    pub(in crate::comparison) fn restart_trial_if_due(&mut self, suspect_now: &Tally, now: f64) -> bool {
        let suspect_before = self.results.suspect_recent.tally;
        let has_worsened = Heuristic::EarlyRetrial.is_on()
            && suspect_now.z_score_above(&suspect_before) >= Z_SCORE_PROVEN
            && suspect_before.mean_cost() < BETTER_COST_RATIO * suspect_now.mean_cost();
        let is_rest_over = now >= self.trial_or_rest_began + self.backoff_secs;
        let is_due = self.is_resting() && (has_worsened || is_rest_over);
        if !is_due {
            return false;
        }

        let initial_share = if has_worsened || self.backoff_secs == 0.0 { TRIAL_SHARE } else { TRIAL_SHARE_MIN };
        self.phase = ShiftPhase::Trial { initial_share };
        self.share = initial_share;
        self.trial_or_rest_began = now;
        self.results = ShiftResults::default();
        true
    }

    /// Ends the trial if it has a verdict or has run out of time, and otherwise updates its share.
    pub(super) fn advance_trial(&mut self, initial_share: f64, now: f64) {
        let evidence = TrialEvidence::new(&self.results);
        let trial_secs = if evidence.is_exhausted() { TRIAL_SECS_MIN } else { TRIAL_SECS_MAX };

        if self.is_target_queueing() {
            self.cut_at = now;
            self.begin_rest(true, now);
        } else if evidence.is_target_proven_better() {
            self.begin_moving(&evidence, initial_share, now);
        } else if evidence.is_target_no_better() {
            self.begin_rest(true, now);
        } else if now > self.trial_or_rest_began + trial_secs {
            self.begin_rest(!evidence.is_suspect_healthy(), now);
        } else {
            self.share = self.trial_share(&evidence, initial_share, now);
        }
    }

    fn begin_moving(&mut self, evidence: &TrialEvidence, initial_share: f64, now: f64) {
        self.share =
            if self.skips_ramp_up(evidence, now) { 1.0 - KEPT_SHARE_IF_FAILING } else { self.share.max(initial_share) };
        self.phase = ShiftPhase::Moving;
        self.results.adjusted_at = now;
        self.results.suspect_bad_at = now;
    }

    /// Whether most calls move at once. If the suspect fails every call, failing over cannot make things worse.
    fn skips_ramp_up(&self, evidence: &TrialEvidence, now: f64) -> bool {
        evidence.is_suspect_alone_failing() && self.has_room(now) && Heuristic::SkippedRampUp.is_on()
    }

    /// Returns the target's share while the trial has no verdict. The better the target looks, the more calls it gets.
    fn trial_share(&self, evidence: &TrialEvidence, initial_share: f64, now: f64) -> f64 {
        let TrialEvidence { suspect, target } = evidence;
        if self.skips_ramp_up(evidence, now) {
            return if target.calls > 0.0 { 1.0 - KEPT_SHARE_IF_FAILING } else { 4.0 * TRIAL_SHARE };
        }
        if evidence.is_exhausted() {
            return TRIAL_SHARE_MIN;
        }
        if !Heuristic::TrialShareByResults.is_on() {
            return initial_share;
        }

        // A growing queue or a low call rate delays a statistically significant result. Meanwhile, raise the failover
        // target's share if it has no failed or slow calls.
        let z_score = evidence.advantage_z_score();
        let is_target_flawless = target.calls >= TARGET_CALLS_MIN && target.bad_calls() == 0.0;
        let is_suspect_always_bad = suspect.bad_calls() >= suspect.total();
        let is_advantage_likely = z_score >= Z_SCORE_LIKELY && now > self.trial_or_rest_began + LIKELY_AFTER_SECS;
        let is_target_promising = z_score >= Z_SCORE_PROMISING && target.mean_cost() < suspect.mean_cost() / 4.0;
        let has_target_bad_calls = target.cost >= 3.0 * suspect.cost_per_bad_call();

        if is_target_flawless && (is_suspect_always_bad || is_advantage_likely) {
            3.0 * initial_share
        } else if is_target_promising {
            2.0 * initial_share
        } else if has_target_bad_calls {
            initial_share.min(TRIAL_SHARE / 3.0)
        } else {
            initial_share
        }
    }
}
