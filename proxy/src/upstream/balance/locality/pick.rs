//! A destination that was chosen for one attempt, and the record of how that attempt goes.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_decision::comparison::CallOutcome;
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_decision::progress::{CallProfile, ProgressRecord};
use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::TrafficPolicy;
use tokio::time::Instant;

use super::PortBalancer;
use super::ejection::EjectionLimit;
use super::hang_watch::HangWatch;
use crate::http::fields::RequestRank;
use crate::upstream::balance::candidates::{Candidate, ComparedGroup};
use crate::upstream::balance::circuit_breaker::{BreakerOverflow, BreakerPermit, ResourceKind};
use crate::upstream::balance::hangs::CallKind;
use crate::upstream::balance::load::{InFlightGuard, UpstreamState};
use crate::upstream::balance::outcome::{AttemptOutcome, HealthOutcome};
use crate::upstream::balance::outliers::{FailureKind, OutlierRecord};

/// The number of consecutive errors that mark a destination as dead: too many to occur by chance if a third of its
/// calls succeed. The threshold for resets and timeouts is lower, because each may take long.
const DEAD_ERROR_THRESHOLD: u64 = 20;
pub(super) const DEAD_RESET_THRESHOLD: u64 = 6;
/// A response that lasts longer than this many seconds is treated as a stream, for which ending with an error is
/// normal.
const STREAM_SECS_MIN: f64 = 5.0;
/// gRPC's DEADLINE_EXCEEDED. The server's timer for the caller's deadline may fire before the caller's own.
const DEADLINE_EXCEEDED: AttemptOutcome = AttemptOutcome::Grpc(4);

/// A destination chosen for one attempt. It counts as load there until it is dropped.
#[derive(Debug)]
pub struct Pick {
    /// The chosen upstream.
    pub destination: Arc<Upstream>,
    pub(in crate::upstream::balance) proximity: Proximity,
    /// The attempt's standing if the destination is overloaded.
    pub(crate) rank: RequestRank,
    traffic: Arc<PortBalancer>,
    policy: Arc<TrafficPolicy>,
    ejection_limit: EjectionLimit,
    load: InFlightGuard,
    /// The destination's cluster, if clusters are compared. The attempt is recorded in that comparison under `kind`.
    group: Option<Arc<ComparedGroup>>,
    kind: Option<CallKind>,
    /// The time to the response headers, in seconds, kept until the response ends.
    header_latency_secs: Option<f32>,
    /// The state of the destination's gateway, if that serves other destinations too.
    gateway: Option<Arc<UpstreamState>>,
    /// When the wait for the response began.
    waiting_since: Instant,
    /// Whether this attempt's latency goes into the latency average.
    is_timed: bool,
    /// Whether the response has begun.
    has_response: bool,
    /// The destination that is suspected of hanging, if this attempt was diverted from it as a probe.
    pub(super) suspect: Option<Arc<UpstreamState>>,
    /// Set if the service has a standby.
    pub(in crate::upstream::balance) hang_watch: Option<Box<HangWatch>>,
}

impl Pick {
    pub(super) fn new(
        traffic: &Arc<PortBalancer>,
        policy: &Arc<TrafficPolicy>,
        ejection_limit: EjectionLimit,
        proximity: Proximity,
        candidate: &Candidate,
        now: Instant,
    ) -> Self {
        Self {
            destination: candidate.upstream.clone(),
            proximity,
            rank: RequestRank::default(),
            traffic: traffic.clone(),
            policy: policy.clone(),
            load: InFlightGuard::for_target(&candidate.target),
            gateway: candidate.gateway.clone(),
            ejection_limit,
            group: candidate.group.clone(),
            kind: None,
            header_latency_secs: None,
            waiting_since: now,
            is_timed: true,
            has_response: false,
            suspect: None,
            hang_watch: None,
        }
    }

    pub(in crate::upstream::balance) fn target(&self) -> &Arc<UpstreamState> {
        &self.load.0
    }

    /// The destination's key.
    #[must_use]
    pub fn key(&self) -> &UpstreamKey {
        &self.target().key
    }

    /// Takes one of the service's circuit breaker permits.
    ///
    /// # Errors
    /// [`BreakerOverflow`], if the limit for `kind` is reached.
    pub fn try_acquire(&self, kind: ResourceKind) -> Result<BreakerPermit, BreakerOverflow> {
        self.traffic.permits.try_acquire(kind, &self.policy.limits)
    }

    /// Includes the attempt's outcome in the comparison of clusters under `kind`, if clusters are compared.
    pub(in crate::upstream::balance) fn include_in_comparison(&mut self, kind: impl FnOnce() -> CallKind) {
        self.kind = self.group.is_some().then(kind);
    }

    /// Restarts the latency measurement. The time to open a session does not count, because later requests find it
    /// open.
    pub fn restart_timer(&mut self, now: Instant) {
        self.waiting_since = now;
    }

    /// Returns when the wait for the response began.
    pub(crate) fn waiting_since(&self) -> Instant {
        self.waiting_since
    }

    /// Excludes this attempt from the latency average. An upload's duration depends on its size and its client, and
    /// would make the balancer avoid the destination for seconds.
    pub fn ignore_latency(&mut self) {
        self.is_timed = false;
    }

    /// Records the start of a response that has not failed so far. Call [`record_ending`](Self::record_ending) when it
    /// ends.
    pub(crate) fn record_response_start(&mut self, now: Instant) {
        self.record_progress();
        self.record_alive_with_latency(OutlierRecord::record_response_start, now);
        self.eject_suspect_if_hung(now);

        self.header_latency_secs = self.is_timed.then(|| self.time_waited(now).as_secs_f32());
        self.is_timed = false;
        self.suspect = None;
        self.has_response = true;
    }

    /// Records that the server has spoken first on a connection of this kind.
    pub(crate) fn record_greeting(&self, kind: CallKind) {
        self.traffic.server_first_kinds.fetch_or(kind.bit(), Ordering::Relaxed);
    }

    /// Whether servers are known to speak first on connections of this kind.
    pub(crate) fn expects_greeting(&self, kind: CallKind) -> bool {
        self.traffic.server_first_kinds.load(Ordering::Relaxed) & kind.bit() != 0
    }

    /// Records that a TCP connection is open. A success is recorded later, when the server sends its first bytes.
    pub(crate) fn record_opened(&mut self, now: Instant) {
        let has_failed = self.target().error_permille(now) > 0;
        let change = if has_failed { OutlierRecord::record_opened_after_failure } else { OutlierRecord::record_opened };
        self.record_alive_with_latency(change, now);

        self.is_timed = false;
        self.waiting_since = now;
    }

    /// Records a successful response: updates the latency, and readmits an ejected destination whose recovery this
    /// attempt tested.
    pub fn record_success(&self, now: Instant) {
        if !self.has_response {
            self.record_progress();
        }
        self.record_alive_with_latency(OutlierRecord::record_success, now);
        self.target().record_served(true, now);
        self.eject_suspect_if_hung(now);
    }

    /// Whether the destination's progress is recorded.
    pub(crate) fn is_watched(&self) -> bool {
        self.hang_watch.is_some()
    }

    /// Records a successful answer for the decision about a standby. A TCP connection can have many.
    pub(crate) fn record_progress(&self) {
        self.update_progress(self.target(), ProgressRecord::record_success);
        self.release_trial_if_hung();
    }

    /// Records that a TCP server has closed in order, without ever sending a byte.
    pub(crate) fn record_silent_end(&self) {
        self.update_progress(self.target(), |record, call, _| record.record_silent_end(call));
    }

    fn update_progress(&self, target: &UpstreamState, change: impl FnOnce(&mut ProgressRecord, CallProfile, Duration)) {
        if let Some(watch) = &self.hang_watch {
            watch.record(target, change);
        }
    }

    fn record_alive_with_latency(&self, change: fn(&mut OutlierRecord) -> bool, now: Instant) {
        if self.is_timed {
            self.target().record_latency(self.time_waited(now), now);
        }
        self.record_alive(change, now);
    }

    fn record_alive(&self, change: fn(&mut OutlierRecord) -> bool, now: Instant) {
        if let Some(gateway) = &self.gateway {
            self.readmit_if(gateway, OutlierRecord::record_success, now);
        }
        self.readmit_if(self.target(), change, now);
    }

    /// Lets the next call test a hung destination, because the answer to this one has not shown its recovery.
    fn release_trial_if_hung(&self) {
        if self.is_watched() && self.target().has_failures() {
            self.target().update_record(|record| record.pass_trial_on_if_hung(Instant::now()));
        }
    }

    /// Applies `change` to the target's outlier record. If it returns true, begins a slow start, invalidates the plans,
    /// and logs the readmission.
    fn readmit_if(&self, target: &UpstreamState, change: fn(&mut OutlierRecord) -> bool, now: Instant) {
        if target.has_failures() && target.update_record(change) {
            target.begin_slow_start(now);
            self.traffic.generation.fetch_add(1, Ordering::AcqRel);
            tracing::info!(service = %self.traffic.service, destination = ?target.key, "ejected upstream answers again");
        }
    }

    fn time_waited(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.waiting_since)
    }

    fn eject_suspect_if_hung(&self, now: Instant) {
        if let Some(suspect) = &self.suspect {
            self.update_progress(suspect, |record, call, _| {
                record.record_answer_elsewhere(call, self.time_waited(now))
            });
            self.update_outlier_record(suspect, &"it hangs", |record| {
                record.record_probe(self.time_waited(now), &self.policy.outliers, now)
            });
        }
    }

    /// Lets the next call test the ejected destination's recovery, because this call was sent elsewhere.
    pub(in crate::upstream::balance) fn release_trial(&self, now: Instant) {
        for target in self.gateway.iter().chain([self.target()]) {
            target.update_record(|record| record.pass_trial_on(now));
        }
    }

    /// Records the end of the attempt.
    pub(crate) fn record_ending(&self, ending: AttemptOutcome, now: Instant) {
        self.record_ending_since(self.waiting_since, ending, now);
    }

    /// Records the first bytes from a TCP server. `since` is when the client began to wait for them.
    pub(crate) fn record_first_bytes(&self, since: Instant, now: Instant) {
        self.record_in_comparison(since, CallOutcome::Answered(Some((now - since).as_secs_f64())), now);
        self.record_success(now);
    }

    fn record_in_comparison(&self, since: Instant, outcome: CallOutcome, now: Instant) {
        if let Some(group) = &self.group
            && let Some(kind) = self.kind
        {
            group.comparison.record(&group.name, kind.number(), since, outcome, now);
        }
    }

    /// Records the outcome of an attempt. `since` is when the client began to wait, which excludes a TCP client's
    /// earlier idle time.
    pub(crate) fn record_ending_since(&self, since: Instant, ending: AttemptOutcome, now: Instant) {
        if self.kind.is_some()
            && let Some(outcome) = self.comparison_outcome(since, ending, now)
        {
            self.record_in_comparison(since, outcome, now);
        }

        let is_late = ending == AttemptOutcome::TimedOut || (ending == DEADLINE_EXCEEDED && !self.has_response);
        if let Some(watch) = self.hang_watch.as_deref().filter(|_| is_late) {
            return self.record_late_beside_standby(watch, ending, now);
        }

        match ending.health_outcome() {
            HealthOutcome::Healthy => self.record_success(now),
            // Ignore the latency: a refusal is fast even for calls that would otherwise wait.
            HealthOutcome::Declined => {
                self.record_alive(OutlierRecord::record_success, now);
                self.release_trial_if_hung();
                self.target().record_served(false, now);
            }
            HealthOutcome::Overloaded => {
                self.update_progress(self.target(), |record, _, _| record.record_overload());
                self.record_alive(OutlierRecord::record_response_start, now);
                self.target().record_overload(now);
            }
            HealthOutcome::Failed(failure) => self.record_failure(failure, now),
            HealthOutcome::Unanswered(kind) => {
                self.record_no_progress(now - since, false);
                self.record_abandoned(kind, now);
            }
            HealthOutcome::Unknown => {}
        }
    }

    /// Records a timeout or a missed gRPC deadline. A busy instance has those too, so they count as abandoned calls and
    /// not as errors, which would open the standby. They still eject by a stated `outlierDetection`.
    fn record_late_beside_standby(&self, watch: &HangWatch, ending: AttemptOutcome, now: Instant) {
        self.record_no_progress(self.time_waited(now), ending == AttemptOutcome::TimedOut);
        match ending.health_outcome() {
            HealthOutcome::Failed(failure) if self.ejection_limit != EjectionLimit::OnlyDead => {
                self.eject_for_failure(failure, now);
            }
            _ => self.record_abandoned(watch.kind, now),
        }
    }

    fn record_no_progress(&self, waited: Duration, is_timeout: bool) {
        let Some(watch) = &self.hang_watch else { return };
        watch.record(self.target(), |record, call, now| {
            if is_timeout {
                record.record_timeout(call, waited, now);
            } else {
                record.record_abandoned(call, waited, now);
            }
        });
        watch.inquire_if_suspect(self.target(), &self.destination);
    }

    /// Returns the sample for the comparison of clusters. A stream counts as answered, however it ends.
    fn comparison_outcome(&self, since: Instant, ending: AttemptOutcome, now: Instant) -> Option<CallOutcome> {
        let waited = (now - since).as_secs_f64();
        let took = self.header_latency_secs.map(f64::from).or(self.is_timed.then_some(waited));
        let is_stream = took.is_some_and(|took| waited - took > STREAM_SECS_MIN);
        if is_stream { Some(CallOutcome::Answered(None)) } else { ending.comparison_outcome(took, waited) }
    }

    fn record_abandoned(&self, kind: CallKind, now: Instant) {
        let target = self.target();
        let waited = self.time_waited(now);
        let silent_for = waited.min(target.time_since_response(now));
        let silent_since = now.checked_sub(silent_for).unwrap_or(now);

        self.update_outlier_record(target, &"it hangs", |record| {
            record.record_abandoned(kind, waited, silent_since, &self.policy.outliers, now)
        });
    }

    /// Returns the upstream to which a failure is attributed: the gateway for an address-level failure, otherwise the
    /// destination.
    fn blamed_target(&self, failure: FailureKind) -> &Arc<UpstreamState> {
        self.gateway.as_ref().filter(|_| failure == FailureKind::Address).unwrap_or(self.target())
    }

    /// Whether the destination is suspected of hanging, and a call of this kind should go elsewhere as a probe.
    pub(in crate::upstream::balance) fn wants_probe(&self, kind: impl FnOnce() -> CallKind, now: Instant) -> bool {
        self.target().has_abandoned_calls(|calls| calls.wants_probe(kind(), now))
    }

    /// Whether the target that `failure` is blamed on is on trial after an ejection.
    pub(in crate::upstream::balance) fn is_on_trial(&self, failure: FailureKind) -> bool {
        self.blamed_target(failure).is_on_trial()
    }

    /// Records a failure, which may eject the destination or its gateway.
    pub fn record_failure(&self, failure: FailureKind, now: Instant) {
        if !failure.is_certain() {
            self.target().record_served(false, now);
            self.record_standby_evidence(failure, now);
        }
        self.eject_for_failure(failure, now);
    }

    /// Counts a failure towards an ejection.
    fn eject_for_failure(&self, failure: FailureKind, now: Instant) {
        let policy = &self.policy.outliers;
        let is_exempt = !failure.is_certain() && !self.may_eject_for(failure, now);
        self.update_outlier_record(self.blamed_target(failure), &failure, |record| {
            record.record_failure(failure, policy, is_exempt, now)
        });
    }

    /// Whether the service's [`EjectionLimit`] allows an ejection for an error or a reset.
    fn may_eject_for(&self, failure: FailureKind, now: Instant) -> bool {
        match self.ejection_limit {
            EjectionLimit::WithinCluster => self.group.as_ref().is_some_and(|group| group.has_room_for_ejection()),
            EjectionLimit::OnlyDead => {
                let threshold = if failure == FailureKind::Reset { DEAD_RESET_THRESHOLD } else { DEAD_ERROR_THRESHOLD };
                self.target().is_failing_all_calls(threshold, now)
            }
            EjectionLimit::Share => !self.traffic.is_at_ejection_limit(&self.policy.outliers, now),
        }
    }

    /// Records whether the failure shows that new calls fail. The break of a stream does not.
    fn record_standby_evidence(&self, failure: FailureKind, now: Instant) {
        let target = self.target();
        let is_reset = failure == FailureKind::Reset;
        if is_reset && self.has_response && self.time_waited(now).as_secs_f64() > STREAM_SECS_MIN {
            return target.record_long_stream(self.waiting_since);
        }

        let was_proven = target.fails_new_calls();
        target.record_error(!is_reset, self.waiting_since, now);
        // The decision for a standby is cached, and a failure during an ejection does not renew it otherwise.
        if !was_proven && target.fails_new_calls() && !target.is_usable(now) {
            self.traffic.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Applies `change` to the target's outlier record. If it returns an ejection's duration, invalidates the plans,
    /// and counts and logs the ejection.
    fn update_outlier_record(
        &self,
        target: &UpstreamState,
        failure: &dyn std::fmt::Debug,
        change: impl FnOnce(&mut OutlierRecord) -> Option<Duration>,
    ) {
        let Some(ejected_for) = target.update_record(change) else { return };
        self.traffic.generation.fetch_add(1, Ordering::AcqRel);
        self.traffic.series.count_ejection(ejected_for);
        tracing::warn!(service = %self.traffic.service, destination = ?target.key, ?failure, ?ejected_for, "ejected");
    }
}
