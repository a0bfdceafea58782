//! The share of a failover target that has passed its trial: growth, failback, and cuts if the target degrades.
//!
//! The kept share is the part of its calls that stays with the suspect: 1 minus the target's share.

use super::{
    BAD_CALLS_MIN, BETTER_COST_RATIO, KEPT_SHARE_IF_FAILING, KEPT_SHARE_IF_SLOW, Shift, TRIAL_BACKOFF_SECS_MAX,
    TRIAL_SHARE_MIN, Z_SCORE_LIKELY, Z_SCORE_PROVEN,
};
use crate::comparison::tally::{TOLERATED_COST, Tally, TallyWindow};
use crate::switches::Heuristic;

/// The interval between adjustments of the share.
const STEP_SECS: f64 = 0.25;
/// The controller's gain (change in the logarithm of the kept share per unit of call cost), and the maximum number of
/// calls per second that it considers. Higher values would change the share faster than a server's queue reacts.
const EVIDENCE_WEIGHT: f64 = 2.5;
const EVIDENCE_RATE_MAX: f64 = 5.0;
/// The failback rates, as the share that returns to the suspect per second: the maximum, the rate just after failed or
/// slow calls, and the rate without any call results.
const FAILBACK_RATE_MAX: f64 = 0.1;
const FAILBACK_RATE_SLOW: f64 = 0.02;
const FAILBACK_RATE_NO_RESULTS: f64 = 0.001;
/// How long failback stays slow after failed or slow calls. Pooled results lag by seconds, so callers that reach a
/// cluster's capacity at a higher rate overshoot it together.
const SLOW_FAILBACK_SECS: f64 = 25.0;
/// Failback runs at full speed until the recovering cluster gets `FAST_FAILBACK_SHARE` of the traffic, or
/// `FAST_FAILBACK_RATIO` times the share at which it last degraded.
const FAST_FAILBACK_SHARE: f64 = 0.35;
const FAST_FAILBACK_RATIO: f64 = 0.7;
/// Bad results count as a relapse if the suspect had none for this long, and keeps more than this share.
const RELAPSE_AFTER_SECS: f64 = 3.0;
const RELAPSE_KEPT_SHARE_MIN: f64 = 0.1;
/// The time that a cluster gets to drain its queue after failback has overloaded it, and the highest mean cost that is
/// attributed to that queue: that of responses which take 3.4 times the latency limit.
const QUEUE_DRAIN_SECS: f64 = 8.0;
const QUEUE_COST_MAX: f64 = 0.5;
/// After an overloaded failover target's share is cut, the share's growth rate returns to normal over this period.
const GROWTH_RECOVERY_SECS: f64 = 120.0;
/// For this long after a cut for bad calls, the share does not grow while the target may be shedding. Its failures may
/// have nothing to do with the load, so the hold ends when [`Shift::has_room`] is true again.
const GROWTH_HOLD_SECS: f64 = TRIAL_BACKOFF_SECS_MAX;
/// The number of calls after which the target's advantage is checked again.
const RECHECK_CALLS_MIN: f64 = 20.0;
/// A trial was clean if the target had at least this many calls, and their total cost was below this. A lower z-score
/// then shows that the target has become worse.
const CLEAN_TRIAL_CALLS_MIN: f64 = 10.0;
const CLEAN_TRIAL_COST_MAX: f64 = 2.0;
const Z_SCORE_AFTER_CLEAN_TRIAL: f64 = 2.0;

/// The last time that a cluster degraded again during failback.
#[derive(Clone, Copy, Debug)]
pub(super) struct Relapse {
    at: f64,
    /// The share that the cluster can probably serve: [`FAST_FAILBACK_RATIO`] times its kept share at that time.
    safe_share: f64,
}

impl Relapse {
    /// Whether the queue that built up before the share was lowered can explain the cluster's `latest` results.
    fn is_draining_queue(self, latest: &Tally, now: f64) -> bool {
        let is_explained = latest.failed == 0.0 && latest.mean_cost() < QUEUE_COST_MAX;
        now < self.at + QUEUE_DRAIN_SECS && is_explained && Heuristic::RelapseDrain.is_on()
    }
}

/// The results on which one adjustment of the share is based.
struct StepEvidence {
    /// The time since the previous adjustment.
    elapsed_secs: f64,
    /// The suspect's results in that time.
    suspect_latest: Tally,
    suspect_recent: Tally,
    /// The target's recent results, in which excess refusals count as failures.
    target_recent: Tally,
}

impl StepEvidence {
    /// Returns the kept share that the results call for, before any limit on its change.
    fn wanted_kept_share(&self, kept_share: f64) -> f64 {
        let is_suspect_worse = self.suspect_recent.z_score_above(&self.target_recent) >= Z_SCORE_LIKELY
            || self.suspect_latest.z_score_above(&self.target_recent) >= Z_SCORE_PROVEN;
        if !is_suspect_worse {
            return 1.0;
        }

        kept_share * self.recovery_evidence().exp() + FAILBACK_RATE_NO_RESULTS * self.elapsed_secs
    }

    /// Returns the change in the logarithm of the kept share: positive if the suspect's latest calls were good.
    fn recovery_evidence(&self) -> f64 {
        // The cost threshold between two hypotheses: the suspect is still degraded, or it is now as good as the
        // failover target.
        let target_cost = self.target_recent.mean_cost();
        let cost_gap = self.suspect_recent.mean_cost() - target_cost;
        let threshold_cost = target_cost + (cost_gap / 2.0).max(2.0 * TOLERATED_COST);
        let latest_cost = self.suspect_latest.mean_cost();

        // Give good results less weight at low call rates: such callers pool their results, so one lucky streak would
        // make them all fail back.
        let is_low_rate = self.elapsed_secs > 3.0 * STEP_SECS && Heuristic::LowRateDiscount.is_on();
        let counted_secs =
            if is_low_rate && latest_cost < threshold_cost { STEP_SECS / 3.0 } else { self.elapsed_secs };
        let counted_calls = self.suspect_latest.calls.min(EVIDENCE_RATE_MAX * counted_secs);

        EVIDENCE_WEIGHT * counted_calls * (threshold_cost - latest_cost)
    }

    /// Returns the lowest kept share. It is higher if the failover target's results are noisy, because detecting a
    /// recovery then needs more samples.
    fn kept_share_min(&self) -> f64 {
        let noise = if Heuristic::NoiseAllowance.is_on() { self.target_recent.cost_variance() } else { 0.0 };
        KEPT_SHARE_IF_SLOW
            + (KEPT_SHARE_IF_FAILING - KEPT_SHARE_IF_SLOW) * self.suspect_recent.failure_rate()
            + noise / 4.0
    }
}

impl Shift {
    /// Cuts the share if the target has degraded, and otherwise adjusts it once per [`STEP_SECS`].
    pub(super) fn advance_moving(&mut self, now: f64) {
        if self.is_target_failing() {
            self.results.growth_held_until = now + GROWTH_HOLD_SECS;
            self.cut_share(now);
        } else if self.is_target_queueing() {
            self.cut_share(now);
        } else if now >= self.results.adjusted_at + STEP_SECS {
            self.adjust_share(now);
        }
    }

    /// Counts the refusals in the `target`'s results as failures, as far as they exceed the suspect's.
    fn with_excess_refusals(&self, target: Tally) -> Tally {
        target.with_refusals_beyond(&self.results.suspect_recent.tally)
    }

    /// Whether the failover target has more failed or late calls than during its trial. It may still be better for the
    /// moved calls, but the extra load harms its own callers.
    ///
    /// The trial against a slow suspect has few calls, so only a large increase can be proven. A cut without proof
    /// would also hold calls back from a target that always fails some.
    fn is_target_failing(&self) -> bool {
        let suspect = self.results.suspect_recent.tally;
        let in_trial = self.with_excess_refusals(self.results.target_in_trial);
        let since_cut = self.with_excess_refusals(self.results.target_since_cut.tally);

        // Recheck that the failover target is better, because the trial may have succeeded by chance. The threshold has
        // a lower bound, so that failback stays gradual when the suspect recovers.
        let threshold_floor = self.results.suspect_in_trial.mean_cost() / 4.0;
        let threshold_cost = (BETTER_COST_RATIO * suspect.mean_cost()).max(threshold_floor);
        let has_lost_advantage = since_cut.calls >= RECHECK_CALLS_MIN
            && since_cut.mean_cost() > threshold_cost
            && Heuristic::AdvantageRecheck.is_on();

        let was_trial_clean = in_trial.cost < CLEAN_TRIAL_COST_MAX && in_trial.calls >= CLEAN_TRIAL_CALLS_MIN;
        let z_score_min =
            if was_trial_clean && Heuristic::CleanTrial.is_on() { Z_SCORE_AFTER_CLEAN_TRIAL } else { Z_SCORE_PROVEN };
        let has_worsened = since_cut.z_score_above(&in_trial) >= z_score_min && Heuristic::FailureCut.is_on();

        since_cut.bad_calls() >= BAD_CALLS_MIN && (has_lost_advantage || has_worsened)
    }

    /// Halves the share, and lowers it further the later the target's responses are.
    fn cut_share(&mut self, now: f64) {
        if self.share <= TRIAL_SHARE_MIN {
            // The share cannot be cut further, so stop the failover. A later trial shows whether so few calls really
            // overloaded the target.
            self.begin_rest(true, now);
            return;
        }

        let queue_cost = (self.results.target_latest.tally.mean_late_cost() - self.distance_cost).max(0.0);
        self.share = (self.share * (0.5 - queue_cost)).max(TRIAL_SHARE_MIN);
        self.cut_at = now;

        self.results.target_since_cut = TallyWindow::default();
        self.results.target_latest = TallyWindow::default();
        self.results.target_late_since = None;
    }

    fn adjust_share(&mut self, now: f64) {
        let evidence = self.take_step_evidence(now);
        let kept_share = 1.0 - self.share;

        // Compute the failback rate first: `record_bad_step` changes its inputs.
        let share_min = self.share - self.failback_rate(kept_share, now) * evidence.elapsed_secs;
        let share_max = self.grown_share_max(now).min(1.0 - evidence.kept_share_min());

        let mut wanted_kept_share = evidence.wanted_kept_share(kept_share);
        if wanted_kept_share < kept_share {
            self.record_bad_step(kept_share, now);
            // Responses stay late until the queue has drained. Lowering the share for each of them would make all
            // callers leave together. For the same reason, TCP reduces its window once per round trip.
            if let Some(relapse) = self.results.relapse
                && relapse.is_draining_queue(&evidence.suspect_latest, now)
            {
                wanted_kept_share = wanted_kept_share.max(relapse.safe_share.min(kept_share));
            }
        }

        self.share = (1.0 - wanted_kept_share).max(share_min).min(share_max);
        if self.share <= 0.0 {
            let should_back_off = evidence.target_recent.mean_cost() > TOLERATED_COST;
            self.begin_rest(should_back_off, now);
        }
    }

    /// Returns the results of the step that ends at `now`, and begins the next step.
    fn take_step_evidence(&mut self, now: f64) -> StepEvidence {
        let elapsed_secs = now - self.results.adjusted_at;
        self.results.adjusted_at = now;

        let suspect_latest = std::mem::take(&mut self.results.suspect_since_adjustment);
        let suspect_recent = self.results.suspect_recent.tally;
        let target_recent = self.with_excess_refusals(self.results.target_recent.tally);
        StepEvidence { elapsed_secs, suspect_latest, suspect_recent, target_recent }
    }

    /// Returns the share that may return to the suspect per second. Failback slows down as it approaches the share that
    /// last overloaded the cluster: at full speed, all callers would overshoot together.
    fn failback_rate(&self, kept_share: f64, now: f64) -> f64 {
        let safe_share = self.results.relapse.map_or(FAST_FAILBACK_SHARE, |relapse| relapse.safe_share);
        if kept_share < safe_share || !Heuristic::SlowReturn.is_on() {
            return FAILBACK_RATE_MAX;
        }

        let good_secs = now - self.results.suspect_bad_at;
        let rate = FAILBACK_RATE_SLOW * (good_secs / SLOW_FAILBACK_SECS).powi(2);
        rate.clamp(FAILBACK_RATE_SLOW, FAILBACK_RATE_MAX)
    }

    /// Returns the highest share after one step of growth: it doubles at most once a second, and more slowly after a
    /// cut.
    fn grown_share_max(&self, now: f64) -> f64 {
        if now < self.results.growth_held_until && self.may_target_be_shedding() && Heuristic::GrowthHold.is_on() {
            return self.share;
        }

        let recovery = (now - self.cut_at) / GROWTH_RECOVERY_SECS;
        let doublings_per_sec = if Heuristic::SlowRegrowth.is_on() { recovery.min(1.0) } else { 1.0 };
        let doublings = STEP_SECS * doublings_per_sec;
        self.share * doublings.exp2()
    }

    /// Whether the target fails more calls than in its trial, perhaps by chance. A short trial can prove only a large
    /// increase, and until then the target's own callers would lose calls too.
    fn may_target_be_shedding(&self) -> bool {
        let in_trial = self.with_excess_refusals(self.results.target_in_trial);
        let since_cut = self.with_excess_refusals(self.results.target_since_cut.tally);
        since_cut.failure_rate() > in_trial.failure_rate() + TOLERATED_COST
    }

    /// Records that the suspect's results call for moving more calls.
    fn record_bad_step(&mut self, kept_share: f64, now: f64) {
        let was_recovering = now > self.results.suspect_bad_at + RELAPSE_AFTER_SECS;
        if was_recovering && kept_share > RELAPSE_KEPT_SHARE_MIN {
            self.results.relapse = Some(Relapse { at: now, safe_share: FAST_FAILBACK_RATIO * kept_share });
        }
        self.results.suspect_bad_at = now;
    }
}
