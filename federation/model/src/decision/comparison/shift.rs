//! Controls the share of calls that moves from a cluster suspected of being degraded to one failover target, based on
//! the call results of both.
//!
//! | phase | finding | next |
//! | --- | --- | --- |
//! | trial | the target is clearly better | moving |
//! | trial | it is not, or the suspect is healthy | resting, twice as long each time |
//! | moving | the target has become worse than in its trial | the share is cut, and then grows slowly |
//! | moving | the suspect's calls are still bad | the share grows, up to all but a few calls |
//! | moving | they are good, or no worse than the target's | the share shrinks; at 0, resting |
//! | resting | the rest is over, or the suspect has become worse still | trial |
//!
//! An overloaded cluster thus keeps as many calls as it answers in time. In names, `near` is the suspect cluster, and
//! `far` the failover target.

use super::tally::{TOLERATED_COST, Tally, TallyWindow};
use super::{Group, MovedTraffic};

/// The initial share of calls sent to test a failover target: in a first trial, and after an unsuccessful trial. The
/// share grows while the target's results look better.
const TRIAL_SHARE: f64 = 0.2;
const TRIAL_SHARE_MIN: f64 = 0.04;
/// The number of calls after which an inconclusive trial of a failover target ends.
const TRIAL_CALLS_MAX: f64 = 200.0;
/// The minimum and maximum duration of an inconclusive trial. The minimum lets slow calls finish.
const TRIAL_SECS_MIN: f64 = 6.0;
const TRIAL_SECS_MAX: f64 = 300.0;
/// The minimum number of failed or slow calls for a failover decision, because the z-test assumes a large sample.
const BAD_CALLS_MIN: f64 = 4.0;
/// The failover target is considered better if its mean cost per call is below this fraction of the degraded cluster's.
const BETTER_COST_RATIO: f64 = 0.75;
/// The z-scores of the cost difference that are needed to start moving calls, and to keep moving them.
const Z_SCORE_PROVEN: f64 = 3.0;
const Z_SCORE_LIKELY: f64 = 1.5;
const TRIAL_BACKOFF_SECS: f64 = 4.0;
const TRIAL_BACKOFF_SECS_MAX: f64 = 30.0;
/// The interval between adjustments of the traffic share during a failover.
const STEP_SECS: f64 = 0.25;
/// The controller's gain (change in the logarithm of the degraded cluster's traffic share per unit of call cost), and
/// the maximum number of calls per second that it considers. Higher values would change the share faster than a
/// server's queue reacts.
const EVIDENCE_WEIGHT: f64 = 2.5;
const EVIDENCE_RATE_MAX: f64 = 5.0;
/// The minimum traffic share that a degraded cluster keeps, so that its recovery can be detected. The first value
/// applies if it fails all calls, the second if it is only slow.
const KEPT_SHARE_IF_FAILING: f64 = 0.006;
const KEPT_SHARE_IF_SLOW: f64 = 0.02;
/// The failback rates, as the traffic share that returns to the degraded cluster per second: the maximum, the rate just
/// after failed or slow calls, and the rate without any call results.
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
/// The time that a cluster gets to drain its queue after failback has overloaded it, and the highest mean cost that is
/// attributed to that queue: that of responses which take 3.4 times the latency limit.
const QUEUE_DRAIN_SECS: f64 = 8.0;
const QUEUE_COST_MAX: f64 = 0.5;
/// A cluster is considered to be queueing requests once its responses have been late for this long.
const QUEUEING_SECS: f64 = 0.2;
/// After an overloaded failover target's share is cut, the share's growth rate returns to normal over this period.
const GROWTH_RECOVERY_SECS: f64 = 120.0;

#[derive(Clone, Copy, Debug, PartialEq)]
enum ShiftPhase {
    /// Some calls are sent to the failover target to test it. Holds their initial share.
    Trial(f64),
    Moving,
    Resting,
}

#[derive(Debug)]
pub(super) struct Shift {
    pub(super) from: Group,
    pub(super) to: Group,
    share: f64,
    /// A countdown to the next call to whichever cluster has the smaller traffic share. 1.0 is the mean gap between
    /// such calls.
    minority_call_gap: Option<f64>,
    phase: ShiftPhase,
    /// The start time of the latest `Trial` or `Resting` phase.
    since: f64,
    rest_secs: f64,
    cut_at: f64,
    /// The lowest latency penalty seen at the failover target. It is attributed to network distance, not to load.
    least_lateness: f64,
    results: Results,
}

/// The results of calls that began after the failover trial started. Earlier calls would bias the sample: they
/// triggered the trial, and the slow ones among them have had longer to finish.
#[derive(Debug, Default)]
struct Results {
    /// The call results of the degraded cluster and of the failover target during the trial.
    trial: (Tally, Tally),
    near: TallyWindow<60, 1_000>,
    far: TallyWindow<100, 2_000>,
    /// The degraded cluster's call results since the traffic share was last adjusted.
    step: Tally,
    stepped_at: f64,
    /// The failover target's call results since its share was last cut. This window is long enough to detect failures;
    /// `far_latest` is short enough to detect queueing early.
    far_since_cut: TallyWindow<40, 1_000>,
    far_latest: TallyWindow<6, 200>,
    /// The time since which the calls in `far_latest` have been late.
    late_since: Option<f64>,
    relapse: Option<Relapse>,
    /// The last time that the degraded cluster's results called for a lower share.
    bad_at: f64,
}

/// The last time that a cluster degraded again during failback.
#[derive(Clone, Copy, Debug)]
struct Relapse {
    at: f64,
    /// The traffic share that the cluster can probably serve: [`FAST_FAILBACK_RATIO`] times its share at that time.
    safe_share: f64,
}

impl Relapse {
    /// Whether the queue that built up before the share was lowered can explain the cluster's `latest` results.
    fn is_draining_queue(self, latest: &Tally, now: f64) -> bool {
        now < self.at + QUEUE_DRAIN_SECS && latest.failed == 0.0 && latest.mean_cost() < QUEUE_COST_MAX
    }
}

impl Shift {
    pub(super) fn new(from: Group, to: Group, now: f64) -> Self {
        let (phase, results) = (ShiftPhase::Trial(TRIAL_SHARE), Results::default());
        Self {
            from,
            to,
            share: TRIAL_SHARE,
            minority_call_gap: None,
            phase,
            since: now,
            rest_secs: 0.0,
            cut_at: f64::MIN,
            least_lateness: 1.0,
            results,
        }
    }

    pub(super) fn is_resting(&self) -> bool {
        self.phase == ShiftPhase::Resting
    }

    pub(super) fn is_moving(&self) -> bool {
        self.phase == ShiftPhase::Moving
    }

    /// Returns whether the next call goes to the failover target. The gaps between such calls have 50 % jitter:
    /// independent random draws would cause bursts that queue up at a busy cluster, and a fixed pattern could align
    /// with the client's requests.
    pub(super) fn takes_next_call(&mut self, random: f64) -> bool {
        let due = self.minority_call_gap.get_or_insert(random);
        *due -= self.share.min(1.0 - self.share);
        let is_rare = *due < 0.0;
        if is_rare {
            *due += 0.5 + random;
        }
        is_rare == (self.share < 0.5)
    }

    /// Whether the failover target may take more calls: the shift is active, and its share was not cut recently.
    pub(super) fn has_room(&self, now: f64) -> bool {
        !self.is_resting() && now > self.cut_at + TRIAL_BACKOFF_SECS_MAX
    }

    /// Starts another trial of the failover target if one is due, and returns whether it did. `recent` holds the
    /// degraded cluster's call results.
    pub(super) fn restart_trial_if_due(&mut self, recent: &Tally, now: f64) -> bool {
        let is_worse = recent.z_score_above(&self.results.near.tally) >= Z_SCORE_PROVEN
            && self.results.near.tally.mean_cost() < BETTER_COST_RATIO * recent.mean_cost();
        let is_due = self.is_resting() && (is_worse || now >= self.since + self.rest_secs);
        if is_due {
            self.share = if is_worse || self.rest_secs == 0.0 { TRIAL_SHARE } else { TRIAL_SHARE_MIN };
            (self.phase, self.since, self.results) = (ShiftPhase::Trial(self.share), now, Results::default());
        }
        is_due
    }

    pub(super) fn add_results(&mut self, group: &Group, new_results: &Tally, began: f64, now: f64) {
        if self.is_resting() || began < self.since {
            return;
        }
        let (results, is_trial) = (&mut self.results, self.phase != ShiftPhase::Moving);
        if *group == self.from {
            results.near.add(new_results, now);
            *if is_trial { &mut results.trial.0 } else { &mut results.step } += new_results;
        } else if *group == self.to {
            results.far.add(new_results, now);
            if began < self.cut_at {
                return;
            }
            if is_trial {
                results.trial.1 += new_results;
            } else {
                results.far_since_cut.add(new_results, now);
            }
            results.far_latest.add(new_results, now);
            if results.far_latest.tally.calls - results.far_latest.tally.failed >= 3.0 {
                self.least_lateness = self.least_lateness.min(results.far_latest.tally.mean_late_cost());
            }
            self.results.late_since = self.is_late().then(|| self.results.late_since.unwrap_or(now));
        }
    }

    /// Updates the share. Returns `false` once the shift has been inactive long enough to be dropped.
    pub(super) fn advance(&mut self, now: f64) -> bool {
        match self.phase {
            ShiftPhase::Trial(share) => self.evaluate_trial(share, now),
            ShiftPhase::Moving if self.is_queueing() || self.is_failing() => self.cut_share(now),
            ShiftPhase::Moving if now >= self.results.stepped_at + STEP_SECS => self.adjust_share(now),
            ShiftPhase::Moving | ShiftPhase::Resting => {}
        }
        !self.is_resting() || now < self.since + 2.0 * TRIAL_BACKOFF_SECS_MAX
    }

    fn evaluate_trial(&mut self, first_share: f64, now: f64) {
        let near = self.results.trial.0;
        let far = self.results.trial.1.with_refusals_beyond(&near);
        let is_better = far.mean_cost() < BETTER_COST_RATIO * near.mean_cost();
        let certainty = if is_better && far.calls >= 3.0 { near.z_score_above(&far) } else { 0.0 };
        // If the degraded cluster fails every call, failing over cannot make things worse, so skip the gradual ramp-up.
        let fails_all = near.failed >= near.total().max(BAD_CALLS_MIN) && far.bad_calls() == 0.0 && self.has_room(now);
        // A growing queue or a low call rate delays a statistically significant result. Meanwhile, raise the failover
        // target's share if it has no failed or slow calls.
        let is_unrivalled = (near.bad_calls() >= near.total() || certainty >= Z_SCORE_LIKELY && now > self.since + 2.0)
            && far.calls >= 3.0
            && far.bad_calls() == 0.0;
        let is_no_better = !is_better
            && far.cost >= 1.25 * BAD_CALLS_MIN * near.cost_of_bad()
            && (near.bad_calls() >= 2.0 * BAD_CALLS_MIN
                || far.z_score_above(&near) >= Z_SCORE_PROVEN && near.calls >= BAD_CALLS_MIN);
        let is_well = near.total() >= TRIAL_CALLS_MAX / 2.0 && near.mean_cost() < TOLERATED_COST;
        let is_exhausted = is_well || far.total() >= TRIAL_CALLS_MAX;
        if self.is_queueing() {
            self.cut_at = now;
            self.begin_cooldown(true, now);
        } else if certainty >= Z_SCORE_PROVEN && near.bad_calls() >= BAD_CALLS_MIN {
            (self.phase, self.results.stepped_at, self.results.bad_at) = (ShiftPhase::Moving, now, now);
            self.share = if fails_all { 1.0 - KEPT_SHARE_IF_FAILING } else { self.share.max(first_share) };
        } else if is_no_better || now > self.since + if is_exhausted { TRIAL_SECS_MIN } else { TRIAL_SECS_MAX } {
            self.begin_cooldown(is_no_better || !is_well, now);
        } else {
            self.share = match () {
                () if fails_all && far.calls > 0.0 => 1.0 - KEPT_SHARE_IF_FAILING,
                () if fails_all => 4.0 * TRIAL_SHARE,
                () if is_unrivalled && !is_exhausted => 3.0 * first_share,
                () if is_exhausted => TRIAL_SHARE_MIN,
                () if certainty >= 1.0 && far.mean_cost() < near.mean_cost() / 4.0 => 2.0 * first_share,
                () if far.cost >= 3.0 * near.cost_of_bad() => first_share.min(TRIAL_SHARE / 3.0),
                () => first_share,
            };
        }
    }

    fn begin_cooldown(&mut self, should_back_off: bool, now: f64) {
        self.rest_secs = if should_back_off {
            (2.0 * self.rest_secs).clamp(TRIAL_BACKOFF_SECS, TRIAL_BACKOFF_SECS_MAX)
        } else {
            0.0
        };
        (self.phase, self.share, self.since) = (ShiftPhase::Resting, 0.0, now);
    }

    fn cut_share(&mut self, now: f64) {
        if self.share <= TRIAL_SHARE_MIN {
            // The share cannot be cut further, so stop the failover. A later trial shows whether so few calls really
            // overloaded the target.
            return self.begin_cooldown(true, now);
        }
        let rise = (self.results.far_latest.tally.mean_late_cost() - self.least_lateness).max(0.0);
        self.share = (self.share * (0.5 - rise)).max(TRIAL_SHARE_MIN);
        self.cut_at = now;
        (self.results.far_since_cut, self.results.far_latest, self.results.late_since) = Default::default();
    }

    fn adjust_share(&mut self, now: f64) {
        let results = &mut self.results;
        let (step, elapsed) = (std::mem::take(&mut results.step), now - results.stepped_at);
        results.stepped_at = now;
        let near = results.near.tally;
        let far = results.far.tally.with_refusals_beyond(&near);
        // Slow the failback as it approaches the share that last overloaded the cluster: at full speed, all callers
        // would overshoot together.
        let kept = 1.0 - self.share;
        let speed = if kept < results.relapse.map_or(FAST_FAILBACK_SHARE, |relapse| relapse.safe_share) {
            FAILBACK_RATE_MAX
        } else {
            (FAILBACK_RATE_SLOW * ((now - results.bad_at) / SLOW_FAILBACK_SECS).powi(2))
                .clamp(FAILBACK_RATE_SLOW, FAILBACK_RATE_MAX)
        };
        // The cost threshold between two hypotheses: the cluster is still degraded, or it is now as good as the
        // failover target.
        let between = far.mean_cost() + ((near.mean_cost() - far.mean_cost()) / 2.0).max(2.0 * TOLERATED_COST);
        // Give good results less weight at low call rates: such callers pool their results, so one lucky streak would
        // make them all fail back.
        let is_rare = elapsed > 3.0 * STEP_SECS;
        let counted_secs = if is_rare && step.mean_cost() < between { STEP_SECS / 3.0 } else { elapsed };
        let evidence =
            EVIDENCE_WEIGHT * step.calls.min(EVIDENCE_RATE_MAX * counted_secs) * (between - step.mean_cost());
        let is_worse = near.z_score_above(&far) >= Z_SCORE_LIKELY || step.z_score_above(&far) >= Z_SCORE_PROVEN;
        let mut wanted = if is_worse { kept * evidence.exp() + FAILBACK_RATE_NO_RESULTS * elapsed } else { 1.0 };
        if wanted < kept {
            if now > results.bad_at + 3.0 && kept > 0.1 {
                results.relapse = Some(Relapse { at: now, safe_share: FAST_FAILBACK_RATIO * kept });
            }
            results.bad_at = now;
            // Responses stay late until the queue has drained. Lowering the share for each of them would make all
            // callers leave together. For the same reason, TCP reduces its window once per round trip.
            if let Some(relapse) = results.relapse.filter(|relapse| relapse.is_draining_queue(&step, now)) {
                wanted = wanted.max(relapse.safe_share.min(kept));
            }
        }
        // Leave the degraded cluster more traffic if the failover target's results are noisy, because detecting a
        // recovery then needs more samples.
        let kept_min = KEPT_SHARE_IF_SLOW
            + (KEPT_SHARE_IF_FAILING - KEPT_SHARE_IF_SLOW) * near.per_call(near.failed)
            + far.cost_variance() / 4.0;
        let doublings = STEP_SECS * ((now - self.cut_at) / GROWTH_RECOVERY_SECS).min(1.0);
        let most = (self.share * doublings.exp2()).min(1.0 - kept_min);
        self.share = (1.0 - wanted).max(self.share - speed * elapsed).min(most);
        if self.share <= 0.0 {
            self.begin_cooldown(far.mean_cost() > TOLERATED_COST, now);
        }
    }

    /// Whether the failover target's recent responses were slower than its network distance explains.
    fn is_late(&self) -> bool {
        let (last, near) = (self.results.far_latest.tally, self.results.near.tally);
        // The higher the degraded cluster's failure rate, the more latency is tolerated at the failover target.
        let tolerated = TOLERATED_COST + 0.2 * near.per_call(near.failed).powi(4);
        last.late >= (0.7 * last.calls).max(3.0) && last.mean_late_cost() > 2.0 * self.least_lateness + tolerated
    }

    /// Whether the failover target's responses have been late for [`QUEUEING_SECS`]. A pause, as for garbage
    /// collection, does not qualify, because all its late calls end at once.
    fn is_queueing(&self) -> bool {
        self.results.late_since.is_some_and(|since| self.results.far_latest.updated_at >= since + QUEUEING_SECS)
    }

    /// Whether the failover target fails more calls than during its trial. It may still be better for the moved calls,
    /// but the extra load harms its own callers.
    fn is_failing(&self) -> bool {
        let Results { trial, far_since_cut, near, .. } = &self.results;
        let [before, lately] = [trial.1, far_since_cut.tally].map(|far| far.with_refusals_beyond(&near.tally));
        // Recheck that the failover target is better, because the trial may have succeeded by chance. The threshold has
        // a lower bound, so that failback stays gradual when the original cluster recovers.
        let has_lost_gain = lately.calls >= 20.0
            && lately.mean_cost() > (BETTER_COST_RATIO * near.tally.mean_cost()).max(trial.0.mean_cost() / 4.0);
        let enough = if before.cost < 2.0 && before.calls >= 10.0 { 2.0 } else { Z_SCORE_PROVEN };
        lately.bad_calls() >= BAD_CALLS_MIN && (has_lost_gain || lately.z_score_above(&before) >= enough)
    }

    pub(super) fn moved_traffic(&self) -> Option<MovedTraffic> {
        self.is_moving().then(|| MovedTraffic {
            from: (self.from.clone(), self.results.near.tally),
            to: (self.to.clone(), self.results.far.tally),
            share: self.share,
        })
    }
}
