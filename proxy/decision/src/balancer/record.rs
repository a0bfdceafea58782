//! Records how an attempt goes. All parts of an endpoint's state, and the comparison of clusters, learn of it here.

use std::time::{Duration, Instant};

use super::choice::AttemptPurpose;
use super::{BalancerEffect, Choice, EjectionCause, LoadBalancer};
use crate::call_kind::CallKind;
use crate::comparison::CallOutcome;
use crate::endpoint::{EndpointHandle, OutlierRecord};
use crate::mechanisms::Mechanism;
use crate::outcome::{AttemptOutcome, FailureKind, HealthOutcome};
use crate::progress::ProgressRecord;
use crate::switches::Heuristic;

/// A response that lasts longer than this many seconds is treated as a stream, for which ending with an error is
/// normal.
const STREAM_SECS_MIN: f64 = 5.0;
/// gRPC's DEADLINE_EXCEEDED. The server's timer for the caller's deadline may fire before the caller's own.
const DEADLINE_EXCEEDED: AttemptOutcome = AttemptOutcome::Grpc(4);

/// An event of an attempt that says something about its destination.
#[derive(Clone, Copy, Debug)]
pub enum AttemptObservation {
    /// A response has begun, and has not failed so far. Its end follows.
    ResponseStarted,
    /// The attempt has ended.
    Ended(AttemptOutcome),
    /// A TCP connection is open. That is no success yet: the kernel accepts connections for a hung application too.
    Opened,
    /// A TCP server has sent its first bytes.
    FirstBytes {
        /// When the client began to wait for them.
        since: Instant,
        /// Whether the client had sent none.
        is_greeting: bool,
    },
    /// A TCP server has answered again.
    FurtherAnswer,
    /// A TCP server has closed in order, without ever sending a byte.
    SilentEnd,
    /// A TCP client has closed without any answer.
    ClientLeft {
        /// When it began to wait, which excludes its earlier idle time.
        since: Instant,
        /// The outcome, which depends on whether its bytes are known to have arrived.
        outcome: AttemptOutcome,
    },
    /// A session has opened, but the call has gone elsewhere.
    SessionUnused,
}

impl LoadBalancer {
    /// Records an event of the attempt at `choice`. That may eject or readmit its destination.
    pub fn record(&mut self, choice: &mut Choice, observation: AttemptObservation, now: Instant) {
        if choice.purpose == AttemptPurpose::DryRun {
            return;
        }

        match observation {
            AttemptObservation::ResponseStarted => self.record_response_start(choice, now),
            AttemptObservation::Ended(outcome) => self.record_end(choice, choice.waiting_since, outcome, now),
            AttemptObservation::ClientLeft { since, outcome } => self.record_end(choice, since, outcome, now),
            AttemptObservation::Opened => self.record_opened(choice, now),
            AttemptObservation::FirstBytes { since, is_greeting } => {
                if is_greeting {
                    self.server_first_kinds |= CallKind::from_call(choice.candidate.policy.port, None).bit();
                }
                self.record_in_comparison(choice, since, CallOutcome::Answered(Some((now - since).as_secs_f64())), now);
                self.record_success(choice, now);
            }
            AttemptObservation::FurtherAnswer => self.record_progress(choice, now),
            AttemptObservation::SilentEnd => {
                self.update_progress(choice, choice.endpoint(), now, |record, call, _| record.record_silent_end(call));
            }
            AttemptObservation::SessionUnused => choice.candidate.release_trial(&mut self.endpoints, now),
        }
    }

    fn record_response_start(&mut self, choice: &mut Choice, now: Instant) {
        self.record_progress(choice, now);
        self.record_latency(choice, now);
        self.record_alive(choice, OutlierRecord::record_response_start, now);
        self.eject_suspect_if_hung(choice, now);

        choice.header_latency_secs = choice.is_timed.then(|| choice.time_waited(now).as_secs_f32());
        choice.is_timed = false;
        choice.suspect = None;
        choice.has_response = true;
        choice.purpose = AttemptPurpose::Ordinary;
    }

    fn record_opened(&mut self, choice: &mut Choice, now: Instant) {
        let has_failed =
            self.endpoints[choice.endpoint()].errors.permille(now) > 0 && Heuristic::DoubtfulOpening.is_on();
        let change = if has_failed { OutlierRecord::record_opened_after_failure } else { OutlierRecord::record_opened };
        self.record_latency(choice, now);
        self.record_alive(choice, change, now);

        choice.is_timed = false;
        choice.waiting_since = now;
        choice.purpose = AttemptPurpose::Ordinary;
    }

    /// Records the end of an attempt whose client began to wait at `since`.
    fn record_end(&mut self, choice: &Choice, since: Instant, outcome: AttemptOutcome, now: Instant) {
        let health = outcome.health_outcome();
        // A repeated failure of one call says nothing new, unless the attempt tests a recovery from an ejection.
        if let HealthOutcome::Failed(failure) = health
            && choice.purpose == AttemptPurpose::Revisit
            && !self.endpoints[blamed_endpoint(choice, failure)].outlier.is_on_trial()
        {
            return;
        }

        if choice.compared_kind.is_some()
            && let Some(sample) = comparison_outcome(choice, since, outcome, now)
        {
            self.record_in_comparison(choice, since, sample, now);
        }

        let is_late = outcome == AttemptOutcome::TimedOut || (outcome == DEADLINE_EXCEEDED && !choice.has_response);
        if let Some(watched) = choice.watched.filter(|_| is_late) {
            return self.record_late_beside_standby(choice, watched.kind, outcome, now);
        }

        let endpoint = choice.endpoint();
        match health {
            HealthOutcome::Healthy => self.record_success(choice, now),
            // Ignore the latency: a refusal is fast even for calls that would otherwise wait.
            HealthOutcome::Declined => {
                self.record_alive(choice, OutlierRecord::record_success, now);
                self.release_trial_if_hung(choice, now);
                self.endpoints[endpoint].errors.record_unserved(now);
            }
            HealthOutcome::Overloaded => {
                self.update_progress(choice, endpoint, now, |record, _, _| record.record_overload());
                self.record_alive(choice, OutlierRecord::record_response_start, now);
                self.endpoints[endpoint].errors.record_overload(now);
            }
            HealthOutcome::Failed(failure) => {
                if !failure.is_certain() {
                    self.endpoints[endpoint].errors.record_unserved(now);
                    self.record_standby_evidence(choice, failure, now);
                }
                self.eject_for_failure(choice, failure, now);
            }
            HealthOutcome::Unanswered(kind) => {
                self.record_no_progress(choice, now - since, false, now);
                self.record_abandoned(choice, kind, now);
            }
            HealthOutcome::Unknown => {}
        }
    }

    /// Records a successful response: updates the latency, and readmits an ejected destination whose recovery this
    /// attempt tested.
    fn record_success(&mut self, choice: &Choice, now: Instant) {
        if !choice.has_response {
            self.record_progress(choice, now);
        }
        self.record_latency(choice, now);
        self.record_alive(choice, OutlierRecord::record_success, now);
        self.endpoints[choice.endpoint()].errors.record_served(now);
        self.eject_suspect_if_hung(choice, now);
    }

    /// Records a successful answer for the decision about a standby. A TCP connection can have many.
    fn record_progress(&mut self, choice: &Choice, now: Instant) {
        self.update_progress(choice, choice.endpoint(), now, ProgressRecord::record_success);
        self.release_trial_if_hung(choice, now);
    }

    fn record_latency(&mut self, choice: &Choice, now: Instant) {
        if choice.is_timed {
            self.endpoints[choice.endpoint()].latency.record_latency(choice.time_waited(now), now);
        }
    }

    /// Records that the destination and its gateway are alive. `change` returns whether that readmits the destination.
    fn record_alive(&mut self, choice: &Choice, change: fn(&mut OutlierRecord) -> bool, now: Instant) {
        if let Some(gateway) = &choice.candidate.gateway {
            self.readmit_if(gateway, OutlierRecord::record_success, now);
        }
        self.readmit_if(choice.endpoint(), change, now);
    }

    fn readmit_if(&mut self, endpoint: &EndpointHandle, change: fn(&mut OutlierRecord) -> bool, now: Instant) {
        let record = &mut self.endpoints[endpoint].outlier;
        if !record.is_clean() && change(record) {
            self.after_readmission(endpoint, false, now);
        }
    }

    pub(super) fn after_readmission(&mut self, endpoint: &EndpointHandle, has_hung: bool, now: Instant) {
        self.endpoints[endpoint].slow_start_since = Some(now);
        self.generation += 1;
        self.effects.push(BalancerEffect::Readmitted { destination: endpoint.key().clone(), has_hung });
    }

    /// Acts on the result of a change to an outlier record, which is the duration of a new ejection or none.
    pub(super) fn after_ejection(
        &mut self,
        endpoint: &EndpointHandle,
        cause: EjectionCause,
        duration: Option<Duration>,
    ) {
        let Some(duration) = duration else { return };
        self.generation += 1;
        self.effects.push(BalancerEffect::Ejected(endpoint.key().clone(), cause, duration));
    }

    /// Lets the next call test a hung destination, because the answer to this one has not shown its recovery.
    fn release_trial_if_hung(&mut self, choice: &Choice, now: Instant) {
        if choice.is_watched() {
            self.endpoints[choice.endpoint()].outlier.pass_trial_on_if_hung(now);
        }
    }

    fn eject_suspect_if_hung(&mut self, choice: &Choice, now: Instant) {
        let Some(suspect) = &choice.suspect else { return };
        let took = choice.time_waited(now);
        self.update_progress(choice, suspect, now, |record, call, _| record.record_answer_elsewhere(call, took));

        let ejection =
            self.endpoints[suspect].outlier.record_probe(took, &choice.candidate.policy.traffic.outliers, now);
        self.after_ejection(suspect, EjectionCause::Hang, ejection);
    }

    /// Records a timeout or a missed gRPC deadline. A busy instance has those too, so they count as abandoned calls and
    /// not as errors, which would open the standby. They still eject by a stated `outlierDetection`.
    fn record_late_beside_standby(&mut self, choice: &Choice, kind: CallKind, outcome: AttemptOutcome, now: Instant) {
        self.record_no_progress(choice, choice.time_waited(now), outcome == AttemptOutcome::TimedOut, now);
        match outcome.health_outcome() {
            HealthOutcome::Failed(failure) if !Mechanism::EjectionOfDead.acts(choice.candidate.policy.balancing) => {
                self.eject_for_failure(choice, failure, now);
            }
            _ => self.record_abandoned(choice, kind, now),
        }
    }

    fn record_no_progress(&mut self, choice: &Choice, waited: Duration, is_timeout: bool, now: Instant) {
        if !choice.is_watched() {
            return;
        }

        self.update_progress(choice, choice.endpoint(), now, |record, call, now| {
            if is_timeout {
                record.record_timeout(call, waited, now);
            } else {
                record.record_abandoned(call, waited, now);
            }
        });
        self.inquire_if_suspect(choice, now);
    }

    fn record_abandoned(&mut self, choice: &Choice, kind: CallKind, now: Instant) {
        let state = &mut self.endpoints[choice.endpoint()];
        let waited = choice.time_waited(now);
        let silent_for = waited.min(state.latency.time_since_response(now));
        let silent_since = now.checked_sub(silent_for).unwrap_or(now);

        let policy = &choice.candidate.policy.traffic.outliers;
        let ejection = state.outlier.record_abandoned(kind, waited, silent_since, policy, now);
        self.after_ejection(choice.endpoint(), EjectionCause::Hang, ejection);
    }

    /// Counts a failure towards an ejection.
    fn eject_for_failure(&mut self, choice: &Choice, failure: FailureKind, now: Instant) {
        let is_exempt = !self.may_eject_for(choice, failure, now);
        let blamed = blamed_endpoint(choice, failure);
        let policy = &choice.candidate.policy.traffic.outliers;
        let ejection = self.endpoints[blamed].outlier.record_failure(failure, policy, is_exempt, now);
        self.after_ejection(blamed, EjectionCause::Failure(failure), ejection);
    }

    /// Whether a failure may eject its destination. Ejections for errors are limited, because the requests themselves
    /// may cause the errors, on all instances alike.
    fn may_eject_for(&self, choice: &Choice, failure: FailureKind, now: Instant) -> bool {
        let policy = &choice.candidate.policy;
        if failure.is_certain() {
            Mechanism::ConnectEjection.acts(policy.balancing)
        } else if Mechanism::EjectionWithinCluster.acts(policy.balancing) {
            choice.candidate.group.as_ref().is_some_and(|group| group.has_room_for_ejection(&self.endpoints))
        } else if Mechanism::EjectionOfDead.acts(policy.balancing) {
            self.endpoints[choice.endpoint()].errors.is_failing_all_calls(failure, now)
        } else {
            Mechanism::EjectionByShare.acts(policy.balancing)
                && !self.endpoints.is_at_ejection_limit(policy.traffic.outliers.share_max_permille, now)
        }
    }

    /// Records whether the failure shows that new calls fail. The break of a stream does not.
    fn record_standby_evidence(&mut self, choice: &Choice, failure: FailureKind, now: Instant) {
        let state = &mut self.endpoints[choice.endpoint()];
        let is_reset = failure == FailureKind::Reset;
        if is_reset && choice.has_response && choice.time_waited(now).as_secs_f64() > STREAM_SECS_MIN {
            return state.errors.record_long_stream(choice.waiting_since);
        }

        let was_proven = state.errors.fails_new_calls();
        state.errors.record_evidence(!is_reset, choice.waiting_since, now);
        // The decision for a standby is cached, and a failure during an ejection does not renew it otherwise.
        if !was_proven && state.errors.fails_new_calls() && !state.outlier.is_usable(now) {
            self.generation += 1;
        }
    }
}

/// Returns the endpoint to which a failure is attributed: the gateway for an address-level failure, otherwise the
/// destination.
fn blamed_endpoint(choice: &Choice, failure: FailureKind) -> &EndpointHandle {
    choice.candidate.gateway.as_ref().filter(|_| failure == FailureKind::Address).unwrap_or(choice.endpoint())
}

/// Returns the sample for the comparison of clusters. A stream counts as answered, however it ends.
fn comparison_outcome(choice: &Choice, since: Instant, outcome: AttemptOutcome, now: Instant) -> Option<CallOutcome> {
    let waited = (now - since).as_secs_f64();
    let took = choice.header_latency_secs.map(f64::from).or(choice.is_timed.then_some(waited));
    let is_stream = took.is_some_and(|took| waited - took > STREAM_SECS_MIN) && Heuristic::StreamsAnswered.is_on();
    if is_stream { Some(CallOutcome::Answered(None)) } else { outcome.comparison_outcome(took, waited) }
}
