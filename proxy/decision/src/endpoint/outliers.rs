//! Passive outlier detection.
//!
//! | state | event | next |
//! | --- | --- | --- |
//! | healthy | enough consecutive failures | ejected for the policy's first ejection time |
//! | healthy | response | healthy, count reset |
//! | ejected | time is up and it is picked | on trial (half-open): one request |
//! | on trial | failure | ejected, twice as long as the last time |
//! | on trial | the request went elsewhere, and a session has opened | on trial: the next request |
//! | on trial | a response begins | on probation: all requests |
//! | on trial or probation | a response ends well | healthy, history forgotten |
//! | on probation | failure | as on trial |
//! | healthy | another destination answers calls that are abandoned here ([`hangs`](super::hangs)) | ejected for 10 s at least |
//! | on trial after that | the call is abandoned | ejected, twice as long as the last time |
//! | ejected for that | response | healthy |
//! | any | beside a standby, it is found to complete no calls | hung: as after a probe, but no response readmits it |
//! | hung, on trial | a response, as to a health check | on trial: the next request |
//! | hung | it is found to complete calls | healthy |
//!
//! Other results that arrive during an ejection belong to earlier requests, and change nothing. All destinations can be
//! ejected at once: the plan then ignores ejections.

use std::time::{Duration, Instant};

use isthmus_model::rules::traffic::{COUNT_MAX, OutlierDetection};

use super::hangs::AbandonedCalls;
use crate::call_kind::CallKind;
use crate::outcome::FailureKind;
use crate::switches::Heuristic;

/// The minimum ejection time of a hung destination. Each trial request costs a client its whole timeout, and is not
/// retried.
const HUNG_EJECTION_MIN: Duration = Duration::from_secs(10);
/// How long a trial blocks the next one. A trial may never get a result, for example if its client disconnects.
const TRIAL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an ejection is evidence after its end, while a trial is due or under way.
const EJECTION_EVIDENCE_TTL: Duration = Duration::from_secs(30);

/// Returns the number of consecutive failures that eject a destination.
fn failure_threshold(failure: FailureKind, policy: &OutlierDetection) -> u32 {
    match failure {
        FailureKind::Address | FailureKind::Connect => policy.connect_failures,
        FailureKind::Reset => policy.resets,
        FailureKind::GatewayError | FailureKind::ServerError => policy.server_errors,
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OutlierState {
    #[default]
    Healthy,
    Ejected {
        until: Instant,
    },
    Trial {
        until: Instant,
    },
    /// The test request after an ejection has started to get a response, which may stream for hours.
    Probation,
}

/// The state of one destination of one service.
#[derive(Debug, Default)]
pub(crate) struct OutlierRecord {
    state: OutlierState,
    failures: u32,
    /// The number of most recent failures in a row that are not a [`FailureKind::ServerError`].
    gateway_errors: u32,
    /// Whether the last ejection for failures was caused by an error or a reset, rather than by a failure to connect.
    is_ejected_for_errors: bool,
    ejections: u32,
    last_ejection_end: Option<Instant>,
    abandoned_calls: Option<AbandonedCalls>,
    /// The latency of the probe at another destination. Set only if this destination was ejected for hanging.
    probe_latency: Option<Duration>,
    /// Whether the destination's progress record says that it hangs. Only that record readmits it.
    is_hung: bool,
}

impl OutlierRecord {
    /// Whether the destination is not ejected at `now`.
    pub(crate) fn is_usable(&self, now: Instant) -> bool {
        !matches!(self.state, OutlierState::Ejected { until } if now < until)
    }

    /// Whether the destination is ejected for errors, and not because it hangs or cannot be reached.
    pub(crate) fn is_ejected_for_errors(&self, now: Instant) -> bool {
        !self.is_usable(now) && self.is_ejected_for_errors && self.probe_latency.is_none()
    }

    /// Whether the destination was lately ejected because it hangs or, if `errors_count`, for errors, and has not
    /// passed its trial.
    pub(crate) fn is_out_for_its_answers(&self, errors_count: bool, now: Instant) -> bool {
        matches!(self.state, OutlierState::Ejected { .. } | OutlierState::Trial { .. })
            && self.last_ejection_end.is_some_and(|end| now < end + EJECTION_EVIDENCE_TTL)
            && (self.is_hung || (errors_count && self.is_ejected_for_errors))
    }

    /// Readmits the destination, unless it was ejected for errors or for hanging.
    pub(crate) fn forget_connect_failures(&mut self) {
        if !self.is_ejected_for_errors && self.probe_latency.is_none() {
            *self = Self::default();
        }
    }

    /// When the ejection ends.
    pub(crate) fn ejected_until(&self) -> Option<Instant> {
        match self.state {
            OutlierState::Ejected { until } => Some(until),
            _ => None,
        }
    }

    /// Whether one request is testing the destination after an ejection.
    pub(crate) fn is_on_trial(&self) -> bool {
        matches!(self.state, OutlierState::Trial { .. })
    }

    /// Whether the destination may take a request now. Starts the trial when an ejection has ended.
    pub(crate) fn try_admit(&mut self, now: Instant) -> bool {
        match self.state {
            OutlierState::Healthy | OutlierState::Probation => true,
            OutlierState::Ejected { until } | OutlierState::Trial { until } => {
                let admitted = now >= until;
                if admitted {
                    self.state = OutlierState::Trial { until: now + TRIAL_TIMEOUT };
                }
                admitted
            }
        }
    }

    /// Lets the next request be the trial, because the present one will have no result.
    pub(crate) fn pass_trial_on(&mut self, now: Instant) {
        if let OutlierState::Trial { until } = &mut self.state {
            *until = now;
        }
    }

    /// Records the start of a response. Returns whether this readmits an ejected destination.
    pub(crate) fn record_response_start(&mut self) -> bool {
        self.abandoned_calls = None;
        match self.state {
            _ if self.is_hung => return false,
            OutlierState::Ejected { .. } if self.probe_latency.is_some() => *self = Self::default(),
            OutlierState::Trial { .. } => {
                self.state = OutlierState::Probation;
                self.probe_latency = None;
            }
            OutlierState::Healthy | OutlierState::Probation | OutlierState::Ejected { .. } => return false,
        }
        true
    }

    /// Records a successfully completed response. Returns whether this readmits an ejected destination.
    pub(crate) fn record_success(&mut self) -> bool {
        let is_readmitted = self.record_response_start();
        if matches!(self.state, OutlierState::Healthy | OutlierState::Probation) {
            *self = Self::default();
        }
        is_readmitted
    }

    /// Records an opened TCP connection as a success, but keeps any evidence of a hang: the kernel accepts connections
    /// even for a hung application. True if the destination gets all requests again.
    pub(crate) fn record_opened(&mut self) -> bool {
        if self.probe_latency.is_some() {
            return false;
        }

        let calls = self.abandoned_calls.take();
        let is_readmitted = self.record_success();
        self.abandoned_calls = calls;
        is_readmitted
    }

    /// Records a successful TCP connect soon after a failure, and returns whether it readmits an ejected destination.
    /// The failure is not cleared, because the application may reset each connection that it accepts.
    pub(crate) fn record_opened_after_failure(&mut self) -> bool {
        self.is_on_trial() && self.probe_latency.is_none() && self.record_response_start()
    }

    /// Records a call that its client abandoned after `waited`. `since` is when the destination stopped responding.
    /// Returns the duration of the resulting ejection, if any.
    pub(crate) fn record_abandoned(
        &mut self,
        kind: CallKind,
        waited: Duration,
        since: Instant,
        policy: &OutlierDetection,
        now: Instant,
    ) -> Option<Duration> {
        match self.state {
            OutlierState::Healthy | OutlierState::Probation => {
                let calls = self.abandoned_calls.get_or_insert_with(|| AbandonedCalls::new(since));
                calls.record_abandoned(kind, waited, now);
                None
            }
            OutlierState::Trial { .. } if self.probe_latency.is_some_and(|took| took < waited) => {
                Some(self.eject(policy, now))
            }
            OutlierState::Trial { .. } | OutlierState::Ejected { .. } => None,
        }
    }

    /// The calls that were abandoned since the last answer.
    pub(crate) fn abandoned_calls(&self) -> Option<&AbandonedCalls> {
        self.abandoned_calls.as_ref()
    }

    /// Records that a call of this kind goes elsewhere as a probe.
    pub(crate) fn begin_probe(&mut self, kind: CallKind, now: Instant) {
        if let Some(calls) = &mut self.abandoned_calls {
            calls.begin_probe(kind, now);
        }
    }

    /// Records that another destination answered a probe call in `took`. If that proves that this destination hangs,
    /// ejects it and returns the ejection's duration.
    pub(crate) fn record_probe(&mut self, took: Duration, policy: &OutlierDetection, now: Instant) -> Option<Duration> {
        self.abandoned_calls.take_if(|calls| calls.is_hang_proven(took))?;
        self.probe_latency = Some(took);
        Some(self.eject(policy, now))
    }

    /// Ejects a destination that completes no calls, and returns the ejection's duration. Each abandoned trial repeats
    /// the ejection.
    pub(crate) fn eject_as_hung(&mut self, policy: &OutlierDetection, now: Instant) -> Duration {
        self.is_hung = true;
        self.probe_latency = Some(Duration::ZERO);
        self.eject(policy, now)
    }

    /// Lets the next request be the trial of a hung destination.
    pub(crate) fn pass_trial_on_if_hung(&mut self, now: Instant) {
        if self.is_hung {
            self.pass_trial_on(now);
        }
    }

    /// Records a failure. Returns the duration of the resulting ejection, if any. `is_exempt` keeps a healthy
    /// destination from being ejected.
    pub(crate) fn record_failure(
        &mut self,
        failure: FailureKind,
        policy: &OutlierDetection,
        is_exempt: bool,
        now: Instant,
    ) -> Option<Duration> {
        if failure == FailureKind::ServerError && u64::from(policy.server_errors) == COUNT_MAX {
            self.record_success();
            return None;
        }
        if matches!(failure, FailureKind::GatewayError | FailureKind::ServerError) {
            self.abandoned_calls = None;
        }

        match self.state {
            OutlierState::Ejected { .. } => return None,
            OutlierState::Healthy => {
                self.failures += 1;
                self.gateway_errors = if failure == FailureKind::ServerError { 0 } else { self.gateway_errors + 1 };
                let has_too_many_gateway_errors = (1..=self.gateway_errors).contains(&policy.gateway_errors);
                if self.failures < failure_threshold(failure, policy) && !has_too_many_gateway_errors {
                    return None;
                }
                if is_exempt {
                    self.failures = 0;
                    self.gateway_errors = 0;
                    return None;
                }
            }
            OutlierState::Trial { .. } | OutlierState::Probation => {}
        }

        self.probe_latency = self.probe_latency.filter(|_| self.is_hung);
        self.is_ejected_for_errors = !failure.is_certain();
        Some(self.eject(policy, now))
    }

    fn eject(&mut self, policy: &OutlierDetection, now: Instant) -> Duration {
        let is_long = self.probe_latency.is_some() && Heuristic::LongHangEjection.is_on();
        let ejection_min = if is_long { HUNG_EJECTION_MIN } else { Duration::ZERO };
        let doublings = if Heuristic::EjectionBackoff.is_on() { self.ejections.min(10) } else { 0 };
        let doubled = policy.first.max(ejection_min).saturating_mul(1 << doublings);
        let ejected_for = doubled.min(policy.longest.max(ejection_min));

        self.abandoned_calls = None;
        self.ejections = self.ejections.saturating_add(1);
        self.failures = 0;
        self.gateway_errors = 0;
        self.state = OutlierState::Ejected { until: now + ejected_for };
        self.last_ejection_end = Some(now + ejected_for);
        ejected_for
    }

    /// Whether the destination is healthy, without failures.
    pub(crate) fn is_clean(&self) -> bool {
        self.state == OutlierState::Healthy && self.failures == 0 && self.abandoned_calls.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Duration = Duration::from_secs(1);

    fn fail(record: &mut OutlierRecord, failure: FailureKind, now: Instant) -> Option<Duration> {
        record.record_failure(failure, &OutlierDetection::default(), false, now)
    }

    #[test]
    fn released_trial_slot_admits_one_more_request() {
        let now = Instant::now();
        let mut record = OutlierRecord { state: OutlierState::Ejected { until: now }, ..OutlierRecord::default() };
        assert_eq!([record.try_admit(now), record.try_admit(now)], [true, false]);
        record.pass_trial_on(now);
        assert_eq!([record.try_admit(now), record.try_admit(now)], [true, false]);
    }

    #[test]
    fn connect_failure_ejects_immediately_and_one_trial_request_decides_recovery() {
        let start = Instant::now();
        let mut record = OutlierRecord::default();
        assert_eq!(fail(&mut record, FailureKind::Connect, start), Some(FIRST));
        assert!(!record.is_usable(start) && !record.try_admit(start));
        assert_eq!(fail(&mut record, FailureKind::Connect, start), None, "late failures do not prolong");
        assert!(!record.record_success(), "late answers do not shorten");

        let expired = start + FIRST;
        assert!(record.is_usable(expired));
        assert!(record.try_admit(expired), "the trial");
        assert!(!record.try_admit(expired), "one at a time");
        assert_eq!(fail(&mut record, FailureKind::Reset, expired), Some(FIRST * 2));

        let again = expired + FIRST * 2;
        assert!(record.try_admit(again));
        assert!(record.record_success());
        assert!(record.is_clean());
    }

    #[test]
    fn ejection_time_grows_up_to_the_maximum() {
        let mut now = Instant::now();
        let mut record = OutlierRecord::default();
        let mut last = Duration::ZERO;
        for _ in 0..100 {
            last = fail(&mut record, FailureKind::Connect, now).expect("ejected");
            now += last;
            assert!(record.try_admit(now));
        }
        assert_eq!(last, OutlierDetection::default().longest);
    }

    #[test]
    fn soft_failures_eject_only_when_consecutive() {
        let now = Instant::now();
        let mut record = OutlierRecord::default();
        for _ in 0..4 {
            assert_eq!(fail(&mut record, FailureKind::ServerError, now), None);
        }
        record.record_success();
        for _ in 0..4 {
            assert_eq!(fail(&mut record, FailureKind::ServerError, now), None);
        }
        assert!(fail(&mut record, FailureKind::ServerError, now).is_some());
    }

    #[test]
    fn failure_count_resets_when_destination_is_exempt_from_ejection() {
        let now = Instant::now();
        let policy = OutlierDetection::default();
        let mut record = OutlierRecord::default();
        for _ in 0..10 {
            assert_eq!(record.record_failure(FailureKind::ServerError, &policy, true, now), None);
        }
        assert!(record.is_clean() && record.is_usable(now));
    }

    #[test]
    fn timed_out_trial_admits_another_trial_request() {
        let start = Instant::now();
        let mut record = OutlierRecord::default();
        fail(&mut record, FailureKind::Connect, start);
        let expired = start + FIRST;
        assert!(record.try_admit(expired));
        assert!(record.try_admit(expired + TRIAL_TIMEOUT));
    }
}
