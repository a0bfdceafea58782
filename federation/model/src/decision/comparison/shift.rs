//! The share of a suspect group's calls that goes to one other group, as a function of the results of both.
//!
//! | phase | finding | next |
//! | --- | --- | --- |
//! | trial | the other group is clearly better | moving |
//! | trial | it is not, or the suspect is healthy | resting, twice as long each time |
//! | moving | the other group has become worse than in its trial | the share is cut, and then grows slowly |
//! | moving | the suspect's calls are still bad | the share grows, up to all but a few calls |
//! | moving | they are good, or no worse than the other group's | the share shrinks; at 0, resting |
//! | resting | the rest is over, or the suspect has become worse still | trial |
//!
//! An overloaded group thus keeps as many calls as it answers in time. "Near" is the suspect, and "far" the other group.

use super::tally::{TOLERATED_COST, Tally, TallyWindow};
use super::{Group, MovedTraffic};

/// The initial share of calls for a first trial, and for a retry after an unsuccessful trial. The share grows while the
/// far group's results look better.
const TRIAL_SHARE: f64 = 0.2;
const TRIAL_SHARE_MIN: f64 = 0.04;
/// A trial that is still inconclusive after this many calls ends.
const TRIAL_CALLS_MAX: f64 = 200.0;
/// The minimum and maximum duration of an inconclusive trial. The minimum lets slow calls finish.
const TRIAL_SECS_MIN: f64 = 6.0;
const TRIAL_SECS_MAX: f64 = 300.0;
/// The minimum number of bad calls for a decision, because the z-test assumes a large sample.
const BAD_CALLS_MIN: f64 = 4.0;
/// A group is better if its mean cost is below this fraction of the suspect's.
const BETTER_COST_RATIO: f64 = 0.75;
/// The z-scores of the cost difference that are needed to start moving calls, and to keep moving them.
const Z_SCORE_PROVEN: f64 = 3.0;
const Z_SCORE_LIKELY: f64 = 1.5;
const TRIAL_BACKOFF_SECS: f64 = 4.0;
const TRIAL_BACKOFF_SECS_MAX: f64 = 30.0;
/// The time between changes of the share while moving.
const STEP_SECS: f64 = 0.25;
/// The controller's gain (change in the logarithm of the suspect's share per unit of cost), and the most calls per
/// second that it considers. Higher values would change the share faster than a queue reacts.
const EVIDENCE_WEIGHT: f64 = 2.5;
const EVIDENCE_RATE_MAX: f64 = 5.0;
/// The minimum share that the suspect keeps so that its recovery is detected: if it fails all calls, and if it fails
/// none.
const KEPT_SHARE_IF_FAILING: f64 = 0.006;
const KEPT_SHARE_IF_SLOW: f64 = 0.02;
/// The failback rates, as the share that returns to the suspect per second: the maximum, the rate just after bad
/// results, and the rate without any results.
const FAILBACK_RATE_MAX: f64 = 0.1;
const FAILBACK_RATE_SLOW: f64 = 0.02;
const FAILBACK_RATE_NO_RESULTS: f64 = 0.001;
const SLOW_FAILBACK_SECS: f64 = 15.0;
/// Failback runs at full speed until the suspect has `FAST_FAILBACK_SHARE`, or `FAST_FAILBACK_RATIO` times the share at
/// which it last degraded.
const FAST_FAILBACK_SHARE: f64 = 0.35;
const FAST_FAILBACK_RATIO: f64 = 0.7;
/// A group is considered to be queueing once its responses have been late for this long.
const QUEUEING_SECS: f64 = 0.2;
/// After the share is cut, its growth rate recovers over this period.
const GROWTH_RECOVERY_SECS: f64 = 120.0;

#[derive(Clone, Copy, Debug, PartialEq)]
enum ShiftPhase {
    /// Trial calls are being sent. Holds the trial's initial share.
    Trial(f64),
    Moving,
    Resting,
}

#[derive(Debug)]
pub(super) struct Shift {
    pub(super) from: Group,
    pub(super) to: Group,
    share: f64,
    /// The gap until the next call to the group with the smaller share, in units of the mean gap between such calls.
    minority_call_gap: Option<f64>,
    phase: ShiftPhase,
    /// The start time of the latest `Trial` or `Resting` phase.
    since: f64,
    rest_secs: f64,
    cut_at: f64,
    /// The lowest lateness cost seen at the far group, which is attributed to network distance.
    least_lateness: f64,
    results: Results,
}

/// The results of calls that began after the trial started. Earlier calls would bias the sample: they made the group
/// suspect, and their slow calls have had longer to finish.
#[derive(Debug, Default)]
struct Results {
    /// The results of the near and the far group during the trial.
    trial: (Tally, Tally),
    near: TallyWindow<60, 1_000>,
    far: TallyWindow<100, 2_000>,
    /// The near group's results since the share was last adjusted.
    step: Tally,
    stepped_at: f64,
    /// The far group's results since the share was last cut. This window is long enough to detect failures;
    /// `far_latest` is short enough to detect queueing early.
    far_since_cut: TallyWindow<40, 1_000>,
    far_latest: TallyWindow<6, 200>,
    /// The time since which the calls in `far_latest` have been late.
    late_since: Option<f64>,
    /// The share that the near group had when it last turned bad, and the time of its last bad step.
    degraded_at_share: Option<f64>,
    bad_at: f64,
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

    /// Returns whether the next call goes to the far group. The gaps between such calls have 50 % jitter: independent
    /// draws would cause bursts that make a busy group queue, and a fixed pattern could align with the client's
    /// requests.
    pub(super) fn takes_next_call(&mut self, random: f64) -> bool {
        let due = self.minority_call_gap.get_or_insert(random);
        *due -= self.share.min(1.0 - self.share);
        let is_rare = *due < 0.0;
        if is_rare {
            *due += 0.5 + random;
        }
        is_rare == (self.share < 0.5)
    }

    /// Whether the far group may take more calls.
    pub(super) fn has_room(&self, now: f64) -> bool {
        !self.is_resting() && now > self.cut_at + TRIAL_BACKOFF_SECS_MAX
    }

    /// Starts another trial if one is due, and returns whether it did. `recent` holds the suspect's results.
    pub(super) fn restart_trial_if_due(&mut self, recent: &Tally, now: f64) -> bool {
        let is_worse = recent.z_score_above(&self.results.near.tally) >= Z_SCORE_PROVEN
            && self.results.near.tally.mean() < BETTER_COST_RATIO * recent.mean();
        let is_due = self.is_resting() && (is_worse || now >= self.since + self.rest_secs);
        if is_due {
            self.share = if is_worse || self.rest_secs == 0.0 { TRIAL_SHARE } else { TRIAL_SHARE_MIN };
            (self.phase, self.since, self.results) = (ShiftPhase::Trial(self.share), now, Results::default());
        }
        is_due
    }

    pub(super) fn add(&mut self, group: &Group, new: &Tally, began: f64, now: f64) {
        if self.is_resting() || began < self.since {
            return;
        }
        let (results, is_trial) = (&mut self.results, self.phase != ShiftPhase::Moving);
        if *group == self.from {
            results.near.add(new, now);
            *if is_trial { &mut results.trial.0 } else { &mut results.step } += new;
        } else if *group == self.to {
            results.far.add(new, now);
            if began < self.cut_at {
                return;
            }
            if is_trial {
                results.trial.1 += new;
            } else {
                results.far_since_cut.add(new, now);
            }
            results.far_latest.add(new, now);
            if results.far_latest.tally.calls - results.far_latest.tally.failed >= 3.0 {
                self.least_lateness = self.least_lateness.min(results.far_latest.tally.lateness());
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
        let is_better = far.mean() < BETTER_COST_RATIO * near.mean();
        let certainty = if is_better && far.calls >= 3.0 { near.z_score_above(&far) } else { 0.0 };
        // If the near group fails every call, moving cannot make things worse, so skip the gradual ramp-up.
        let fails_all = near.failed >= near.total().max(BAD_CALLS_MIN) && far.bad_calls() == 0.0 && self.has_room(now);
        // A growing queue or a low call rate delays a significant result. Meanwhile, raise the share of a far group
        // that has no bad calls.
        let is_unrivalled = (near.bad_calls() >= near.total() || certainty >= Z_SCORE_LIKELY && now > self.since + 2.0)
            && far.calls >= 3.0
            && far.bad_calls() == 0.0;
        let is_no_better = !is_better
            && far.cost >= 1.25 * BAD_CALLS_MIN * near.cost_of_bad()
            && (near.bad_calls() >= 2.0 * BAD_CALLS_MIN
                || far.z_score_above(&near) >= Z_SCORE_PROVEN && near.calls >= BAD_CALLS_MIN);
        let is_well = near.total() >= TRIAL_CALLS_MAX / 2.0 && near.mean() < TOLERATED_COST;
        let is_exhausted = is_well || far.total() >= TRIAL_CALLS_MAX;
        if self.is_queueing() {
            self.cut_at = now;
            self.rest(true, now);
        } else if certainty >= Z_SCORE_PROVEN && near.bad_calls() >= BAD_CALLS_MIN {
            (self.phase, self.results.stepped_at, self.results.bad_at) = (ShiftPhase::Moving, now, now);
            self.share = if fails_all { 1.0 - KEPT_SHARE_IF_FAILING } else { self.share.max(first_share) };
        } else if is_no_better || now > self.since + if is_exhausted { TRIAL_SECS_MIN } else { TRIAL_SECS_MAX } {
            self.rest(is_no_better || !is_well, now);
        } else {
            self.share = match () {
                () if fails_all && far.calls > 0.0 => 1.0 - KEPT_SHARE_IF_FAILING,
                () if fails_all => 4.0 * TRIAL_SHARE,
                () if is_unrivalled && !is_exhausted => 3.0 * first_share,
                () if is_exhausted => TRIAL_SHARE_MIN,
                () if certainty >= 1.0 && far.mean() < near.mean() / 4.0 => 2.0 * first_share,
                () if far.cost >= 3.0 * near.cost_of_bad() => first_share.min(TRIAL_SHARE / 3.0),
                () => first_share,
            };
        }
    }

    fn rest(&mut self, should_back_off: bool, now: f64) {
        self.rest_secs = if should_back_off {
            (2.0 * self.rest_secs).clamp(TRIAL_BACKOFF_SECS, TRIAL_BACKOFF_SECS_MAX)
        } else {
            0.0
        };
        (self.phase, self.share, self.since) = (ShiftPhase::Resting, 0.0, now);
    }

    fn cut_share(&mut self, now: f64) {
        if self.share <= TRIAL_SHARE_MIN {
            // The share is already minimal, so stop. A later trial shows whether so few calls overloaded the far group.
            return self.rest(true, now);
        }
        let rise = (self.results.far_latest.tally.lateness() - self.least_lateness).max(0.0);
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
        // Slow the failback near the share that last overloaded the group: at full speed, all callers would overshoot
        // together.
        let kept = 1.0 - self.share;
        let speed = if kept < results.degraded_at_share.map_or(FAST_FAILBACK_SHARE, |kept| FAST_FAILBACK_RATIO * kept) {
            FAILBACK_RATE_MAX
        } else {
            (FAILBACK_RATE_SLOW * ((now - results.bad_at) / SLOW_FAILBACK_SECS).powi(2))
                .clamp(FAILBACK_RATE_SLOW, FAILBACK_RATE_MAX)
        };
        // Each call is evidence for one of two claims: the group is as bad as it has been, or as good as the other.
        let between = far.mean() + ((near.mean() - far.mean()) / 2.0).max(2.0 * TOLERATED_COST);
        // Give good results less weight at low call rates: such callers pool their results, so one lucky streak would
        // make them all fail back.
        let is_rare = elapsed > 3.0 * STEP_SECS;
        let counted_secs = if is_rare && step.mean() < between { STEP_SECS / 3.0 } else { elapsed };
        let evidence = EVIDENCE_WEIGHT * step.calls.min(EVIDENCE_RATE_MAX * counted_secs) * (between - step.mean());
        let is_worse = near.z_score_above(&far) >= Z_SCORE_LIKELY || step.z_score_above(&far) >= Z_SCORE_PROVEN;
        let wanted = if is_worse { kept * evidence.exp() + FAILBACK_RATE_NO_RESULTS * elapsed } else { 1.0 };
        if wanted < kept {
            if now > results.bad_at + 3.0 && kept > 0.1 {
                results.degraded_at_share = Some(kept);
            }
            results.bad_at = now;
        }
        // A recovery takes more calls to show if the far group has bad calls too.
        let kept_min = KEPT_SHARE_IF_SLOW
            + (KEPT_SHARE_IF_FAILING - KEPT_SHARE_IF_SLOW) * near.per_call(near.failed)
            + far.variance() / 4.0;
        let doublings = STEP_SECS * ((now - self.cut_at) / GROWTH_RECOVERY_SECS).min(1.0);
        let most = (self.share * doublings.exp2()).min(1.0 - kept_min);
        self.share = (1.0 - wanted).max(self.share - speed * elapsed).min(most);
        if self.share <= 0.0 {
            self.rest(far.mean() > TOLERATED_COST, now);
        }
    }

    /// Whether the far group's last calls were late, and later than its distance explains.
    fn is_late(&self) -> bool {
        let (last, near) = (self.results.far_latest.tally, self.results.near.tally);
        // Tolerate more lateness at the far group the more calls the near group fails.
        let tolerated = TOLERATED_COST + 0.2 * near.per_call(near.failed).powi(4);
        last.late >= (0.7 * last.calls).max(3.0) && last.lateness() > 2.0 * self.least_lateness + tolerated
    }

    /// Whether the far group's responses have been late for [`QUEUEING_SECS`]. This excludes a pause, as for garbage
    /// collection, after which all late calls end at once.
    fn is_queueing(&self) -> bool {
        self.results.late_since.is_some_and(|since| self.results.far_latest.updated_at >= since + QUEUEING_SECS)
    }

    /// Whether the far group fails more calls than during its trial. It may still be better for the moved calls, but
    /// the extra load harms its own callers.
    fn is_failing(&self) -> bool {
        let Results { trial, far_since_cut, near, .. } = &self.results;
        let [before, lately] = [trial.1, far_since_cut.tally].map(|far| far.with_refusals_beyond(&near.tally));
        // Recheck the gain, because the trial may have succeeded by chance. The floor from the trial keeps the failback
        // to a recovered near group gradual.
        let has_lost_gain =
            lately.calls >= 20.0 && lately.mean() > (BETTER_COST_RATIO * near.tally.mean()).max(trial.0.mean() / 4.0);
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
