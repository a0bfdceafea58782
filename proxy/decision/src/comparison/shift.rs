//! Controls the share of calls that moves from a cluster suspected of being degraded to one failover target, based on
//! the call results of both.
//!
//! | phase | finding | next |
//! | --- | --- | --- |
//! | trial | the target is clearly better | moving |
//! | trial | it is not, or the suspect is healthy | resting, twice as long each time |
//! | moving | the target has become worse than in its trial | the share is cut, and then grows slowly; for 30 s not while the target may be shedding |
//! | moving | the suspect's calls are still bad | the share grows, up to all but a few calls |
//! | moving | they are good, or no worse than the target's | the share shrinks; at 0, resting |
//! | resting | the rest is over, or the suspect has become worse still | trial |
//!
//! An overloaded cluster thus keeps as many calls as it answers in time. This file records the results and detects a
//! queue at the target; `trial` and `moving` have the decisions of their phases. A share is a fraction from 0 to 1 of
//! the calls that were planned for the suspect.

mod moving;
mod trial;

use moving::Relapse;

use super::tally::{TOLERATED_COST, Tally, TallyWindow};
use super::{Group, MovedTraffic};
use crate::switches::Heuristic;

/// The initial share of calls sent to test a failover target: in a first trial, and after an unsuccessful trial. The
/// share grows while the target's results look better.
const TRIAL_SHARE: f64 = 0.2;
const TRIAL_SHARE_MIN: f64 = 0.04;
/// The minimum number of failed or slow calls for a failover decision, because the z-test assumes a large sample.
const BAD_CALLS_MIN: f64 = 4.0;
/// The minimum number of calls from which anything is concluded about the failover target.
const TARGET_CALLS_MIN: f64 = 3.0;
/// The failover target is considered better if its mean cost per call is below this fraction of the suspect's.
const BETTER_COST_RATIO: f64 = 0.75;
/// The z-scores of the cost difference that are needed to start moving calls, and to keep moving them.
const Z_SCORE_PROVEN: f64 = 3.0;
const Z_SCORE_LIKELY: f64 = 1.5;
/// The first and the longest rest between two trials.
const TRIAL_BACKOFF_SECS: f64 = 4.0;
const TRIAL_BACKOFF_SECS_MAX: f64 = 30.0;
/// A shift that has rested for this long is dropped, and its backoff with it.
const RESTING_SECS_MAX: f64 = 2.0 * TRIAL_BACKOFF_SECS_MAX;
/// The minimum share that the suspect keeps, so that its recovery can be detected. The first value applies if it fails
/// all calls, the second if it is only slow.
const KEPT_SHARE_IF_FAILING: f64 = 0.006;
const KEPT_SHARE_IF_SLOW: f64 = 0.02;
/// The failover target counts as late only if this fraction of its latest calls is.
const LATE_FRACTION_MIN: f64 = 0.7;
/// The additional mean cost of late responses that is tolerated at the target if the suspect fails all calls.
const LATE_COST_IF_SUSPECT_FAILS: f64 = 0.2;
/// A cluster is considered to be queueing requests once its responses have been late for this long.
const QUEUEING_SECS: f64 = 0.2;

#[derive(Clone, Copy, Debug, PartialEq)]
enum ShiftPhase {
    /// Some calls are sent to the failover target to test it.
    Trial { initial_share: f64 },
    /// The target has proved better, and its share follows the results.
    Moving,
    /// No calls are sent to the target.
    Resting,
}

/// The calls that move from a suspect cluster to one failover target.
#[derive(Debug)]
pub(super) struct Shift {
    pub(super) suspect: Group,
    pub(super) target: Group,
    /// The share of the suspect's calls that goes to the target.
    share: f64,
    /// A countdown to the next call to whichever cluster has the smaller share. 1.0 is the mean gap between such calls.
    minority_countdown: Option<f64>,
    phase: ShiftPhase,
    /// The start time of the latest `Trial` or `Resting` phase.
    trial_or_rest_began: f64,
    /// The length of the latest rest; 0 without a backoff.
    backoff_secs: f64,
    /// The last time that the target was found overloaded.
    cut_at: f64,
    /// The lowest mean cost of late responses seen at the target. It is attributed to network distance, not to load.
    distance_cost: f64,
    results: ShiftResults,
}

/// The results of calls that began after the failover trial started. Earlier calls would bias the sample: they
/// triggered the trial, and the slow ones among them have had longer to finish.
#[derive(Debug, Default)]
struct ShiftResults {
    suspect_in_trial: Tally,
    suspect_recent: TallyWindow<60, 1_000>,
    /// The suspect's results since `adjusted_at`.
    suspect_since_adjustment: Tally,
    /// The last time that the share was adjusted.
    adjusted_at: f64,
    /// The last time that the suspect's results called for moving more calls.
    suspect_bad_at: f64,
    relapse: Option<Relapse>,

    target_in_trial: Tally,
    target_recent: TallyWindow<100, 2_000>,
    /// The target's results since its share was last cut. This window is long enough to detect failures;
    /// `target_latest` is short enough to detect queueing early.
    target_since_cut: TallyWindow<40, 1_000>,
    target_latest: TallyWindow<6, 200>,
    /// The time since which the calls in `target_latest` have been late.
    target_late_since: Option<f64>,
    /// Until this time, the share does not grow while the target may be shedding calls.
    growth_held_until: f64,
}

impl Shift {
    /// Begins the first trial of `target`.
    pub(super) fn new(suspect: Group, target: Group, now: f64) -> Self {
        Self {
            suspect,
            target,
            share: TRIAL_SHARE,
            minority_countdown: None,
            phase: ShiftPhase::Trial { initial_share: TRIAL_SHARE },
            trial_or_rest_began: now,
            backoff_secs: 0.0,
            cut_at: f64::MIN,
            distance_cost: 1.0,
            results: ShiftResults::default(),
        }
    }

    pub(super) fn is_between(&self, suspect: &Group, target: &Group) -> bool {
        self.suspect == *suspect && self.target == *target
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
        if !Heuristic::EvenSpacing.is_on() {
            return random < self.share;
        }

        let minority_share = self.share.min(1.0 - self.share);
        let is_target_minority = self.share < 0.5;

        let countdown = self.minority_countdown.get_or_insert(random);
        *countdown -= minority_share;
        let is_minority_due = *countdown < 0.0;
        if is_minority_due {
            *countdown += 0.5 + random;
        }

        is_minority_due == is_target_minority
    }

    /// Whether the failover target may take more calls: the shift is active, and its share was not cut recently.
    pub(super) fn has_room(&self, now: f64) -> bool {
        !self.is_resting() && now > self.cut_at + TRIAL_BACKOFF_SECS_MAX
    }

    /// Adds the results of calls to `group` that started at `began`.
    pub(super) fn add_results(&mut self, group: &Group, new_results: &Tally, began: f64, now: f64) {
        if self.is_resting() || began < self.trial_or_rest_began {
            return;
        }

        if *group == self.suspect {
            self.add_suspect_results(new_results, now);
        } else if *group == self.target {
            self.add_target_results(new_results, began, now);
        }
    }

    fn add_suspect_results(&mut self, new_results: &Tally, now: f64) {
        self.results.suspect_recent.add(new_results, now);
        if self.is_moving() {
            self.results.suspect_since_adjustment += new_results;
        } else {
            self.results.suspect_in_trial += new_results;
        }
    }

    fn add_target_results(&mut self, new_results: &Tally, began: f64, now: f64) {
        self.results.target_recent.add(new_results, now);
        if began < self.cut_at {
            return;
        }

        if self.is_moving() {
            self.results.target_since_cut.add(new_results, now);
        } else {
            self.results.target_in_trial += new_results;
        }
        self.results.target_latest.add(new_results, now);

        let latest = self.results.target_latest.tally;
        if latest.calls - latest.failed >= TARGET_CALLS_MIN {
            self.distance_cost = self.distance_cost.min(latest.mean_late_cost());
        }

        if self.is_target_late() {
            self.results.target_late_since.get_or_insert(now);
        } else {
            self.results.target_late_since = None;
        }
    }

    /// Whether the failover target's latest responses were slower than its network distance explains.
    fn is_target_late(&self) -> bool {
        let latest = self.results.target_latest.tally;
        let are_most_late = latest.late >= (LATE_FRACTION_MIN * latest.calls).max(TARGET_CALLS_MIN);

        // The higher the suspect's failure rate, the more latency is tolerated at the failover target.
        let suspect_failure_rate = self.results.suspect_recent.tally.failure_rate();
        let allowance = if Heuristic::LatenessForFailures.is_on() { LATE_COST_IF_SUSPECT_FAILS } else { 0.0 };
        let tolerated_cost = TOLERATED_COST + allowance * suspect_failure_rate.powi(4);
        let distance_cost = if Heuristic::DistanceAllowance.is_on() { self.distance_cost } else { 0.0 };

        are_most_late && latest.mean_late_cost() > 2.0 * distance_cost + tolerated_cost
    }

    /// Whether the failover target's responses have been late for [`QUEUEING_SECS`]. A pause, as for garbage
    /// collection, does not qualify, because all its late calls end at once.
    fn is_target_queueing(&self) -> bool {
        let last_result_at = self.results.target_latest.updated_at;
        let has_lasted = self.results.target_late_since.is_some_and(|since| last_result_at >= since + QUEUEING_SECS);
        has_lasted && Heuristic::QueueCut.is_on()
    }

    /// Updates the share. Returns `false` once the shift has been inactive long enough to be dropped.
    pub(super) fn advance(&mut self, now: f64) -> bool {
        match self.phase {
            ShiftPhase::Trial { initial_share } => self.advance_trial(initial_share, now),
            ShiftPhase::Moving => self.advance_moving(now),
            ShiftPhase::Resting => {}
        }

        !self.is_resting() || now < self.trial_or_rest_began + RESTING_SECS_MAX
    }

    fn begin_rest(&mut self, should_back_off: bool, now: f64) {
        self.backoff_secs = if should_back_off && Heuristic::TrialBackoff.is_on() {
            (2.0 * self.backoff_secs).clamp(TRIAL_BACKOFF_SECS, TRIAL_BACKOFF_SECS_MAX)
        } else {
            0.0
        };
        self.phase = ShiftPhase::Resting;
        self.share = 0.0;
        self.trial_or_rest_began = now;
    }

    pub(super) fn moved_traffic(&self) -> Option<MovedTraffic> {
        self.is_moving().then(|| MovedTraffic {
            from: (self.suspect.clone(), self.results.suspect_recent.tally),
            to: (self.target.clone(), self.results.target_recent.tally),
            share: self.share,
        })
    }
}
