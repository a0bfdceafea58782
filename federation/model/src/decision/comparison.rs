//! Failover by comparison: moves calls away from a cluster that is alive, but fails some calls or has become slow.
//!
//! Each call has a cost between 0 and 1 (`tally`). A cluster whose recent calls cost clearly more than usual is
//! suspect. A `Shift` then sends trial calls to another cluster, and turns the results of both into the share that
//! moves. [`scope`] says which services and clusters take part. Times are seconds since the comparison began.

pub mod scope;
mod shift;
mod tally;

use std::collections::BTreeMap;

use shift::Shift;
pub use tally::{CallOutcome, Tally};
use tally::{LatencyBaselines, TOLERATED_COST, TallyWindow};

use crate::name::{ClusterName, Label, ServiceName};

/// Identifies the instances of one cluster; `None` is the caller's cluster.
pub type Group = Option<ClusterName>;

/// The warm-up period, in calls and in seconds, during which a cluster's baseline for late responses is measured.
const WARM_UP_CALLS: f64 = 10.0;
const WARM_UP_SECS: f64 = 5.0;
/// The time constant with which the baselines adapt to a lasting change.
const BASELINE_ADAPTATION_SECS: f64 = 300.0;
/// A failed or slow call confirms a fault only if it ends at least this long after the cluster was first suspected. The
/// delay filters out a crash or a pause, which ends many calls at once.
const FAULT_CONFIRMATION_SECS: f64 = 0.5;
/// How long a caller keeps exchanging call results with other callers after its last failed or slow call.
const RESULT_EXCHANGE_SECS: f64 = 300.0;
/// The target sample size per exchange of results. A caller with fewer calls makes up the difference with other
/// callers' results.
const POOLED_SAMPLE_SIZE: f64 = 40.0;
/// The maximum number of clusters in one report. Few callers use more at once.
pub const REPORTED_GROUPS_MAX: usize = 16;
/// A cluster or a service is considered in use for this long after its last call.
const IN_USE_SECS: f64 = 10.0;
/// The typical age of the call results that are received from other callers.
const POOLED_AGE_SECS: f64 = 1.0;

/// A call that has ended.
#[derive(Clone, Copy, Debug)]
pub struct CallSample {
    /// The call's latency class. Calls of one class have similar latency.
    pub kind: u8,
    /// The time at which the call was sent.
    pub began: f64,
    /// The call's result.
    pub outcome: CallOutcome,
}

/// Traffic that is currently moved from one cluster to another, with the recent results of both clusters.
#[derive(Clone, Debug, PartialEq)]
pub struct MovedTraffic {
    /// The cluster that the calls would normally go to, and its call results.
    pub from: (Group, Tally),
    /// The cluster that receives the calls instead, and its call results.
    pub to: (Group, Tally),
    /// The moved share of the calls planned for `from`, from 0 to 1.
    pub share: f64,
}

/// The service, subset and port of a comparison.
pub type ComparisonKey = (ServiceName, Option<Label>, u16);

/// A caller's report of call results to its gateway. The gateway replies with a `ComparisonReport` that holds other
/// callers' results.
#[derive(Clone, Debug, PartialEq)]
pub struct ComparisonReport {
    /// The service, subset and port that the report covers.
    pub subject: ComparisonKey,
    /// The call results since the last report, for at most [`REPORTED_GROUPS_MAX`] clusters.
    pub results: Vec<(Group, Tally)>,
    /// The traffic that is currently moved: at most [`REPORTED_GROUPS_MAX`] entries.
    pub moved: Vec<MovedTraffic>,
}

/// Call statistics for one destination cluster.
#[derive(Debug, Default)]
struct GroupStats {
    first_at: f64,
    recent: TallyWindow<100, 2_000>,
    /// The mean cost of late responses while no calls are being shifted.
    baseline_lateness: f64,
    suspect_since: Option<f64>,
    /// The last time that this cluster was chosen for a call, excluding trial calls that test it as a failover target.
    chosen_at: Option<f64>,
    /// One bit for each of this caller's recent calls, set if the call failed or was slow.
    own_history: u16,
    own_bad_at: f64,
    /// This caller's call results that have not been reported to the gateway yet.
    unreported: Tally,
}

impl GroupStats {
    /// Whether this caller has itself recently seen failed or slow calls to the cluster. Other callers' results are
    /// used only then, so that one client's bad requests cannot move other clients' traffic.
    fn has_own_bad_calls(&self, now: f64) -> bool {
        self.own_history.count_ones() >= 2 && now < self.own_bad_at + RESULT_EXCHANGE_SECS
    }

    /// Adds the results of calls that started at `began`. Returns whether they confirm a suspected fault of the
    /// cluster. The baseline is frozen while `is_shifting`.
    fn add_and_detect_fault(&mut self, results: &Tally, is_shifting: bool, began: f64, now: f64) -> bool {
        let elapsed = self.recent.add(results, now);
        let recent = self.recent.tally;
        if !is_shifting {
            let is_new = recent.calls <= WARM_UP_CALLS || now < self.first_at + WARM_UP_SECS;
            let weight = if is_new { 1.0 } else { elapsed.min(1.0) / BASELINE_ADAPTATION_SECS };
            self.baseline_lateness += weight * (recent.mean_late_cost() - self.baseline_lateness);
        }
        let is_suspect = recent.significantly_exceeds(TOLERATED_COST + 1.5 * self.baseline_lateness)
            || recent.only_failures().significantly_exceeds(TOLERATED_COST);
        self.suspect_since = is_suspect.then(|| self.suspect_since.unwrap_or(now));
        results.cost > 0.0
            && self.suspect_since.is_some_and(|since| began > since || now >= since + FAULT_CONFIRMATION_SECS)
    }
}

/// One caller's comparison of the clusters behind one port of a service.
#[derive(Debug, Default)]
pub struct Comparison {
    usual: LatencyBaselines,
    records: BTreeMap<Group, GroupStats>,
    /// The clusters that are eligible as failover targets, nearest first.
    receivers: Vec<Group>,
    shifts: Vec<Shift>,
    /// The number of calls that the last report covered.
    reported_calls: f64,
    called_at: f64,
}

impl Comparison {
    /// Sets the eligible failover targets, and drops the state of clusters that no longer exist.
    pub fn set_groups(&mut self, receivers: Vec<Group>, exists: impl Fn(&Group) -> bool) {
        self.records.retain(|group, _| exists(group));
        self.shifts.retain(|shift| exists(&shift.from) && receivers.contains(&shift.to));
        self.receivers = receivers;
    }

    /// Returns the cluster to call instead of `planned`, or `None` to keep `planned`. `random` is uniform in
    /// `0.0..1.0`.
    pub fn redirect(&mut self, planned: Option<&ClusterName>, random: f64, now: f64) -> Option<Group> {
        self.shifts.retain_mut(|shift| shift.advance(now));
        let mut group = planned.cloned();
        // Redirect at most twice: the failover target may itself be degraded, and have its traffic shifted to a third
        // cluster.
        for _ in 0..2 {
            self.record_of(&group, now).chosen_at = Some(now);
            // If traffic is shifted to several clusters, each share applies to the calls that the earlier shifts did
            // not take.
            let mut own = self.shifts.iter_mut().filter(|shift| shift.from == group);
            let Some(shift) = own.find_map(|shift| shift.takes_next_call(random).then_some(shift)) else { break };
            group.clone_from(&shift.to);
            if !shift.is_moving() {
                break;
            }
        }
        (group.as_ref() != planned).then_some(group)
    }

    /// Records one of this caller's calls.
    pub fn record(&mut self, group: &Group, CallSample { kind, began, outcome }: CallSample, now: f64) {
        self.called_at = now;
        let results = Tally::from_outcome(outcome, self.usual.limit(kind));
        if let CallOutcome::Answered(Some(took)) = outcome {
            self.usual.record_latency(kind, took, !self.is_shifting(), now);
        }
        // Report a call only if reporting was already active. The failed or slow call that activates it would bias the
        // sample.
        let is_exchanging = self.is_exchanging(now);
        let record = self.record_of(group, now);
        if is_exchanging {
            record.unreported += &results;
        }
        let is_bad = results.cost > TOLERATED_COST;
        record.own_history = record.own_history << 1 | u16::from(is_bad);
        if is_bad {
            record.own_bad_at = now;
        }
        self.add_results(group, &results, began, now);
    }

    fn record_of(&mut self, group: &Group, now: f64) -> &mut GroupStats {
        self.records.entry(group.clone()).or_insert_with(|| GroupStats { first_at: now, ..GroupStats::default() })
    }

    fn add_results(&mut self, group: &Group, results: &Tally, began: f64, now: f64) {
        self.shifts.iter_mut().for_each(|shift| shift.add_results(group, results, began, now));
        let is_shifting = self.is_shifting();
        let record = self.record_of(group, now);
        // Fail over only from a cluster that recently received regular calls, not just trial calls.
        if record.add_and_detect_fault(results, is_shifting, began, now)
            && record.chosen_at.is_some_and(|at| at >= began - IN_USE_SECS)
        {
            let recent = record.recent.tally;
            self.begin_trial(group, &recent, now);
        }
    }

    /// Starts sending some of the calls for `suspect` to the nearest eligible cluster, to test it as a failover target.
    /// Does nothing if a current target can take more calls.
    fn begin_trial(&mut self, suspect: &Group, recent: &Tally, now: f64) {
        if self.shifts.iter().any(|shift| shift.from == *suspect && shift.has_room(now)) {
            return;
        }
        for receiver in self.receivers.iter().filter(|receiver| *receiver != suspect) {
            // Skip a cluster whose own traffic is being shifted to `suspect`. That traffic returns when the existing
            // shift reduces its share.
            if self.shifts.iter().any(|shift| shift.from == *receiver && shift.to == *suspect && !shift.is_resting()) {
                continue;
            }
            let Some(known) = self.shifts.iter_mut().find(|shift| shift.from == *suspect && shift.to == *receiver)
            else {
                return self.shifts.push(Shift::new(suspect.clone(), receiver.clone(), now));
            };
            if known.restart_trial_if_due(recent, now) {
                return;
            }
        }
    }

    fn is_shifting(&self) -> bool {
        !self.shifts.iter().all(Shift::is_resting)
    }

    fn is_exchanging(&self, now: f64) -> bool {
        self.records.values().any(|record| record.has_own_bad_calls(now))
    }

    /// Whether there is anything to [report](Self::take_report). False while all clusters are healthy.
    #[must_use]
    pub fn should_report(&self, now: f64) -> bool {
        now < self.called_at + IN_USE_SECS && (self.is_exchanging(now) || self.is_shifting())
    }

    /// Returns the next report.
    pub fn take_report(&mut self, subject: ComparisonKey) -> ComparisonReport {
        let all = self.records.iter_mut().filter(|(_, record)| record.unreported.total() > 0.0);
        let mut results: Vec<_> =
            all.map(|(group, record)| (group.clone(), std::mem::take(&mut record.unreported))).collect();
        results.truncate(REPORTED_GROUPS_MAX);
        self.reported_calls = results.iter().map(|(_, results)| results.total()).sum();
        ComparisonReport { subject, results, moved: self.moved_traffic() }
    }

    /// Adds the results that other callers have had since the last exchange.
    pub fn add_pooled_results(&mut self, pooled: &[(Group, Tally)], now: f64) {
        let calls: f64 = pooled.iter().map(|(_, results)| results.total()).sum();
        let weight = ((POOLED_SAMPLE_SIZE - self.reported_calls) / calls.max(1.0)).min(1.0);
        if weight > 0.0 && self.is_exchanging(now) {
            for (group, results) in pooled {
                if self.records.contains_key(group) || self.receivers.contains(group) {
                    self.add_results(group, &results.scaled(weight), now - POOLED_AGE_SECS, now);
                }
            }
        }
    }

    /// Lists the traffic that is currently failed over to other clusters, excluding trial calls.
    fn moved_traffic(&self) -> Vec<MovedTraffic> {
        let mut left: BTreeMap<&Group, f64> = BTreeMap::new();
        let moved = self.shifts.iter().filter_map(|shift| {
            let (moved, left) = (shift.moved_traffic()?, left.entry(&shift.from).or_insert(1.0));
            let share = moved.share * *left;
            *left -= share;
            Some(MovedTraffic { share, ..moved })
        });
        moved.take(REPORTED_GROUPS_MAX).collect()
    }
}

#[cfg(test)]
mod tests;
