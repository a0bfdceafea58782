//! Failover by comparison: moves calls away from a cluster that is alive, but fails some calls or has become slow.
//!
//! Each call has a cost between 0 and 1 (`tally`). A cluster whose recent calls cost clearly more than usual is
//! suspect. A `Shift` then sends trial calls to another cluster, and turns the results of both into the share that
//! moves. [`scope`] says which clusters take part.
//!
//! Points in time (`now`, `began`, and names that end in `_at` or `_since`) are seconds since the comparison began.
//! Numbers of calls are fractional, because older calls have less weight.

pub mod pool;
pub mod scope;
mod shift;
mod tally;

use std::collections::BTreeMap;

use isthmus_model::name::{ClusterName, Label, ServiceName};
use shift::Shift;
pub use tally::{CallOutcome, Tally};
use tally::{LatencyBaselines, TOLERATED_COST, TallyWindow};

use crate::switches::Heuristic;

/// Identifies the instances of one cluster; `None` is the caller's cluster.
pub type Group = Option<ClusterName>;

/// The warm-up period, in calls and in seconds, during which a cluster's baseline for late responses is measured.
const WARM_UP_CALLS: f64 = 10.0;
const WARM_UP_SECS: f64 = 5.0;
/// The time constant with which the baselines adapt to a lasting change.
const BASELINE_ADAPTATION_SECS: f64 = 300.0;
/// Late responses are tolerated up to this multiple of their usual cost, in addition to [`TOLERATED_COST`].
const BASELINE_TOLERANCE_RATIO: f64 = 1.5;
/// A failed or slow call confirms a fault only if it ends at least this long after the cluster was first suspected. The
/// delay filters out a crash or a pause, which ends many calls at once.
const FAULT_CONFIRMATION_SECS: f64 = 0.5;
/// The number of failed or slow calls, among its last 16 to a cluster, from which a caller exchanges call results.
const OWN_BAD_CALLS_MIN: u32 = 2;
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
/// The maximum number of redirects of one call. A failover target may itself be degraded, and have its traffic shifted
/// to a third cluster.
const REDIRECTS_MAX: usize = 2;

/// A call that has ended.
#[derive(Clone, Copy, Debug)]
pub struct CallSample {
    /// The call's latency class. Calls of one class have similar latency.
    pub kind: u8,
    /// The time at which the call was sent, in seconds since the comparison began.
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
    first_seen_at: f64,
    recent: TallyWindow<100, 2_000>,
    /// The mean cost of late responses while no calls are being shifted.
    baseline_late_cost: f64,
    suspect_since: Option<f64>,
    /// The last time that this cluster was chosen for a call, excluding trial calls that test it as a failover target.
    chosen_at: Option<f64>,
    /// One bit for each of this caller's recent calls, set if the call failed or was slow.
    own_bad_call_bits: u16,
    own_bad_call_at: f64,
    /// This caller's call results that have not been reported to the gateway yet.
    unreported: Tally,
}

impl GroupStats {
    fn record_own_call(&mut self, is_bad: bool, now: f64) {
        self.own_bad_call_bits = (self.own_bad_call_bits << 1) | u16::from(is_bad);
        if is_bad {
            self.own_bad_call_at = now;
        }
    }

    /// Whether this caller has itself recently seen failed or slow calls to the cluster. Other callers' results are
    /// used only then, so that one client's bad requests cannot move other clients' traffic.
    fn has_own_bad_calls(&self, now: f64) -> bool {
        self.own_bad_call_bits.count_ones() >= OWN_BAD_CALLS_MIN && now < self.own_bad_call_at + RESULT_EXCHANGE_SECS
    }

    /// Adds call results, and updates whether the cluster is suspect. The baseline is frozen while `is_shifting`.
    fn add_results(&mut self, results: &Tally, is_shifting: bool, now: f64) {
        let elapsed_secs = self.recent.add(results, now);
        if !is_shifting {
            self.adapt_baseline(elapsed_secs, now);
        }

        if self.exceeds_tolerated_cost() {
            self.suspect_since.get_or_insert(now);
        } else {
            self.suspect_since = None;
        }
    }

    fn adapt_baseline(&mut self, elapsed_secs: f64, now: f64) {
        let recent = self.recent.tally;
        let is_warming_up = recent.calls <= WARM_UP_CALLS || now < self.first_seen_at + WARM_UP_SECS;
        let weight = if is_warming_up { 1.0 } else { elapsed_secs.min(1.0) / BASELINE_ADAPTATION_SECS };
        self.baseline_late_cost += weight * (recent.mean_late_cost() - self.baseline_late_cost);
    }

    /// Whether the recent calls cost clearly too much. The baseline excuses late responses, but not failures.
    fn exceeds_tolerated_cost(&self) -> bool {
        let recent = self.recent.tally;
        let usual_cost = if Heuristic::LatenessBaseline.is_on() { self.baseline_late_cost } else { 0.0 };
        let tolerated_cost = TOLERATED_COST + BASELINE_TOLERANCE_RATIO * usual_cost;
        recent.significantly_exceeds(tolerated_cost) || recent.only_failures().significantly_exceeds(TOLERATED_COST)
    }

    /// Whether the `results` of calls that started at `began` confirm a suspected fault of the cluster.
    fn is_fault_confirmed_by(&self, results: &Tally, began: f64, now: f64) -> bool {
        let Some(suspect_since) = self.suspect_since else { return false };
        let has_lasted = began > suspect_since || now >= suspect_since + FAULT_CONFIRMATION_SECS;
        results.cost > 0.0 && (has_lasted || !Heuristic::FaultConfirmation.is_on())
    }

    /// Whether the cluster received regular calls around the time `at`, and not just trial calls.
    fn was_in_use(&self, at: f64) -> bool {
        self.chosen_at.is_some_and(|chosen_at| chosen_at >= at - IN_USE_SECS)
    }
}

/// One caller's comparison of the clusters behind one port of a service.
#[derive(Debug, Default)]
pub struct Comparison {
    latency_baselines: LatencyBaselines,
    stats: BTreeMap<Group, GroupStats>,
    /// The clusters that are eligible as failover targets, nearest first.
    targets: Vec<Group>,
    shifts: Vec<Shift>,
    /// The number of calls that the last report covered.
    reported_calls: f64,
    last_call_at: f64,
}

impl Comparison {
    /// Sets the eligible failover targets, and drops the state of clusters that no longer exist.
    pub fn set_groups(&mut self, targets: Vec<Group>, exists: impl Fn(&Group) -> bool) {
        self.stats.retain(|group, _| exists(group));
        self.shifts.retain(|shift| exists(&shift.suspect) && targets.contains(&shift.target));
        self.targets = targets;
    }

    /// Returns the cluster to call instead of `planned`, or `None` to keep `planned`. `random` is uniform in
    /// `0.0..1.0`.
    pub fn redirect(&mut self, planned: Option<&ClusterName>, random: f64, now: f64) -> Option<Group> {
        self.shifts.retain_mut(|shift| shift.advance(now));

        let mut group = planned.cloned();
        for _ in 0..REDIRECTS_MAX {
            self.stats_of(&group, now).chosen_at = Some(now);
            let Some(shift) = self.offer_call_to_shifts(&group, random) else { break };
            group.clone_from(&shift.target);
            // A trial call must reach the cluster that it tests.
            if !shift.is_moving() || !Heuristic::SecondRedirect.is_on() {
                break;
            }
        }

        (group.as_ref() != planned).then_some(group)
    }

    /// Returns the shift that takes the next call for `group`. If traffic is shifted to several clusters, each share
    /// applies to the calls that the earlier shifts did not take.
    fn offer_call_to_shifts(&mut self, group: &Group, random: f64) -> Option<&Shift> {
        let mut shifts = self.shifts.iter_mut();
        let taker = shifts.position(|shift| shift.suspect == *group && shift.takes_next_call(random))?;
        self.shifts.get(taker)
    }

    /// Records one of this caller's calls.
    pub fn record(&mut self, group: &Group, CallSample { kind, began, outcome }: CallSample, now: f64) {
        self.last_call_at = now;

        let results = Tally::from_outcome(outcome, self.latency_baselines.limit_secs(kind));
        if let CallOutcome::Answered(Some(latency_secs)) = outcome {
            let is_healthy = !self.is_shifting() || !Heuristic::FrozenLatency.is_on();
            self.latency_baselines.record_latency(kind, latency_secs, is_healthy, now);
        }

        // Report a call only if reporting was already active. The failed or slow call that activates it would bias the
        // sample.
        let was_exchanging = self.is_exchanging(now);
        let stats = self.stats_of(group, now);
        if was_exchanging {
            stats.unreported += &results;
        }
        let is_bad = results.cost > TOLERATED_COST;
        stats.record_own_call(is_bad, now);

        self.add_results(group, &results, began, now);
    }

    fn stats_of(&mut self, group: &Group, now: f64) -> &mut GroupStats {
        self.stats.entry(group.clone()).or_insert_with(|| GroupStats { first_seen_at: now, ..GroupStats::default() })
    }

    /// Adds own or pooled results of calls that started at `began`, and begins a trial if they confirm a fault.
    fn add_results(&mut self, group: &Group, results: &Tally, began: f64, now: f64) {
        for shift in &mut self.shifts {
            shift.add_results(group, results, began, now);
        }

        let is_shifting = self.is_shifting();
        let stats = self.stats_of(group, now);
        stats.add_results(results, is_shifting, now);

        if stats.is_fault_confirmed_by(results, began, now) && stats.was_in_use(began) {
            let recent = stats.recent.tally;
            self.begin_trial(group, &recent, now);
        }
    }

    /// Starts sending some of the calls for `suspect` to the nearest eligible cluster, to test it as a failover target.
    /// Does nothing if a current target can take more calls.
    fn begin_trial(&mut self, suspect: &Group, suspect_recent: &Tally, now: f64) {
        if self.shifts.iter().any(|shift| shift.suspect == *suspect && shift.has_room(now)) {
            return;
        }

        for target in self.targets.iter().filter(|target| *target != suspect) {
            // Skip a cluster whose own traffic is being shifted to `suspect`. That traffic returns when the existing
            // shift reduces its share.
            let has_reverse_shift =
                self.shifts.iter().any(|shift| shift.is_between(target, suspect) && !shift.is_resting());
            if has_reverse_shift && Heuristic::ReverseShiftGuard.is_on() {
                continue;
            }

            let Some(shift) = self.shifts.iter_mut().find(|shift| shift.is_between(suspect, target)) else {
                self.shifts.push(Shift::new(suspect.clone(), target.clone(), now));
                return;
            };
            if shift.restart_trial_if_due(suspect_recent, now) {
                return;
            }
        }
    }

    fn is_shifting(&self) -> bool {
        !self.shifts.iter().all(Shift::is_resting)
    }

    fn is_exchanging(&self, now: f64) -> bool {
        self.stats.values().any(|stats| stats.has_own_bad_calls(now))
    }

    /// Whether there is anything to [report](Self::take_report). False while all clusters are healthy.
    #[must_use]
    pub fn should_report(&self, now: f64) -> bool {
        let is_in_use = now < self.last_call_at + IN_USE_SECS;
        is_in_use && (self.is_exchanging(now) || self.is_shifting())
    }

    /// Returns the next report.
    pub fn take_report(&mut self, subject: ComparisonKey) -> ComparisonReport {
        let mut results = Vec::new();
        for (group, stats) in &mut self.stats {
            if stats.unreported.total() > 0.0 {
                let unreported = std::mem::take(&mut stats.unreported);
                results.push((group.clone(), unreported));
            }
        }
        results.truncate(REPORTED_GROUPS_MAX);

        self.reported_calls = total_calls(&results);
        ComparisonReport { subject, results, moved: self.moved_traffic() }
    }

    /// Adds the results that other callers have had since the last exchange.
    pub fn add_pooled_results(&mut self, pooled: &[(Group, Tally)], now: f64) {
        let missing_calls = POOLED_SAMPLE_SIZE - self.reported_calls;
        let weight = (missing_calls / total_calls(pooled).max(1.0)).min(1.0);
        let needs_results = weight > 0.0 && self.is_exchanging(now);
        if !needs_results || !Heuristic::ResultPooling.is_on() {
            return;
        }

        for (group, results) in pooled {
            if self.stats.contains_key(group) || self.targets.contains(group) {
                self.add_results(group, &results.scaled(weight), now - POOLED_AGE_SECS, now);
            }
        }
    }

    /// Lists the traffic that is currently failed over to other clusters, excluding trial calls.
    fn moved_traffic(&self) -> Vec<MovedTraffic> {
        let mut all_moved = Vec::new();
        let mut unmoved_shares: BTreeMap<&Group, f64> = BTreeMap::new();
        for shift in &self.shifts {
            let Some(mut moved) = shift.moved_traffic() else { continue };
            // A shift's share applies to the calls that the earlier shifts of its suspect did not take.
            let unmoved_share = unmoved_shares.entry(&shift.suspect).or_insert(1.0);
            moved.share *= *unmoved_share;
            *unmoved_share -= moved.share;
            all_moved.push(moved);
        }

        all_moved.truncate(REPORTED_GROUPS_MAX);
        all_moved
    }
}

fn total_calls(results: &[(Group, Tally)]) -> f64 {
    results.iter().map(|(_, tally)| tally.total()).sum()
}

#[cfg(test)]
mod tests;
