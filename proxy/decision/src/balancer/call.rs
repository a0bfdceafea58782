//! One request or connection across its attempts, and the failures that lead from one attempt to the next.
//!
//! A request that no upstream received is sent to another; after two failures in a level, it fails over to the next
//! nearest clusters. A request that was sent is repeated once if that is harmless, or as its route says, within the
//! retry budget. A request that an overloaded instance refuses tries two others within the budget, unless it is sticky.
//! None of that reaches a closed standby: a call without another way waits for the decision.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::{Method, Uri};
use isthmus_model::name::ClusterName;
use isthmus_model::rules::http::Retry;
use isthmus_model::view::{Balancing, InstanceRule, Service};

use super::rank::Ranking;
use super::{AttemptObservation, Choice, LoadBalancer};
use crate::call_kind::CallKind;
use crate::endpoint::CountedTicket;
use crate::failure::{AttemptFailure, Delivery};
use crate::mechanisms::Mechanism;
use crate::outcome::AttemptOutcome;
use crate::plan::UpstreamKey;
use crate::retry::{
    AttemptCommand, AttemptEvent, AttemptPolicy, Engine, EngineInputs, Payload, RetryCost, RetrySafety,
    TriedDestinations,
};
use crate::switches::Heuristic;

/// A failure is prompt if it occurs within this time plus three round trips. Destinations that took longer to fail are
/// not retried, because the client would wait as long again.
pub const PROMPT_FAILURE_TIME_MAX: Duration = Duration::from_millis(500);
/// The round trips of a first request: TCP, TLS and HTTP.
const PROMPT_ROUND_TRIPS: u32 = 3;

/// The facts that change while a call runs, and that only the shell knows.
pub trait Environment {
    /// Returns a random number.
    fn random(&mut self) -> u64;

    /// Returns the called service, if it has changed since the call began. An instance may have become unready.
    fn changed_service(&self) -> Option<Arc<Service>>;

    /// The state of the request's body.
    fn payload(&self) -> Payload;

    /// Lists the remote sidecars that have an open session, if `choice` has none and others do.
    fn other_open_sessions(&mut self, choice: &Choice) -> Option<Vec<UpstreamKey>>;

    /// The round trip to a destination, if it was measured.
    fn round_trip(&self, key: &UpstreamKey) -> Option<Duration>;

    /// Whether the address of a destination has answered anything after `since`.
    fn has_answered_since(&self, key: &UpstreamKey, since: Instant) -> bool;
}

/// The properties of a call that do not change.
pub struct CallProperties<'a> {
    /// The called service, as it was when the call began.
    pub service: Arc<Service>,
    /// The called port.
    pub port: u16,
    /// The calling cluster.
    pub own_cluster: &'a ClusterName,
    /// The method and URI; `None` for a TCP connection.
    pub request: Option<(&'a Method, &'a Uri)>,
    /// How safe it is to send the call twice.
    pub safety: RetrySafety,
    /// The route's retry policy.
    pub retry: Option<&'a Retry>,
    /// The end of the route's timeout.
    pub deadline: Option<Instant>,
    /// The client's address; `None` for this sidecar's own workload.
    pub client: Option<IpAddr>,
    /// The hash of the key that the traffic policy names for affinity.
    pub affinity: Option<u64>,
    /// The destination to try first, such as the one to which the client's NTLM or Negotiate login is bound.
    pub preferred: Option<UpstreamKey>,
    /// Whether the call is a dry run, which outlier detection ignores.
    pub is_dry_run: bool,
    /// Whether the call is a copy of a request, whose response is dropped.
    pub is_mirror: bool,
}

impl<'a> CallProperties<'a> {
    /// Describes a call of the own workload without a route or a key.
    #[must_use]
    #[inline]
    pub fn new(
        service: Arc<Service>,
        port: u16,
        own_cluster: &'a ClusterName,
        request: Option<(&'a Method, &'a Uri)>,
    ) -> Self {
        Self {
            service,
            port,
            own_cluster,
            request,
            safety: request.map_or(RetrySafety::Connection, |(method, _)| RetrySafety::from_method(method)),
            retry: None,
            deadline: None,
            client: None,
            affinity: None,
            preferred: None,
            is_dry_run: false,
            is_mirror: false,
        }
    }

    pub(super) fn kind(&self) -> CallKind {
        CallKind::from_call(self.port, self.request)
    }
}

/// The shell's next step with a call.
#[derive(Debug)]
pub enum NextStep {
    /// Send it to this destination.
    Attempt(Choice),
    /// Choose again at this time.
    Wait(Instant),
    /// Begin no further attempt. The client gets [`CallState::failure`], unless a hedged attempt is still running.
    Fail,
}

/// The point at which the next choice for a call begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CallPhase {
    New,
    /// The first attempt waits for the reports on which it would skip clusters.
    AwaitingReports,
    /// The engine has given this command after a failure or a stall.
    Commanded(AttemptCommand),
    /// The time that this command names has passed.
    Rested(AttemptCommand),
}

/// A call's attempts so far.
pub struct CallState<'a> {
    pub(super) properties: CallProperties<'a>,
    /// The port's rules, as they apply to this call.
    pub(super) balancing: Balancing,
    pub(super) phase: CallPhase,
    /// Whether the call may skip a cluster only by a decision.
    pub(super) has_gate: bool,
    pub(super) engine: Engine<'a>,
    pub(super) tried: TriedDestinations,
    pub(super) ranking: Ranking,
    /// The start of the last attempt.
    pub(super) began: Instant,
    /// The circuit breaker's retry permit, held from the first retry on.
    retry_permit: Option<CountedTicket>,
}

impl<'a> CallState<'a> {
    /// Begins a call.
    #[must_use]
    #[inline]
    pub fn new(properties: CallProperties<'a>, now: Instant) -> Self {
        let CallProperties { ref service, port, safety, retry, deadline, .. } = properties;
        let mut balancing = service.balancing(port);
        if properties.affinity.is_none() && !service.options.has_session_affinity {
            balancing.instances = InstanceRule::LeastLoad;
        }

        let reroutes = Mechanism::Reroute.acts(balancing) && properties.preferred.is_none() && !properties.is_mirror;
        Self {
            properties,
            balancing,
            phase: CallPhase::New,
            has_gate: Mechanism::Standby.acts(balancing),
            engine: Engine::new(AttemptPolicy { safety, retry, deadline, reroutes }),
            tried: TriedDestinations::default(),
            ranking: Ranking::default(),
            began: now,
            retry_permit: None,
        }
    }

    /// The properties with which the call began.
    #[must_use]
    #[inline]
    pub fn properties(&self) -> &CallProperties<'a> {
        &self.properties
    }

    /// Whether the call may skip a cluster only by a decision, which needs to learn of its stalls and answers.
    #[must_use]
    #[inline]
    pub fn has_gate(&self) -> bool {
        self.has_gate
    }

    /// The failure for the client when no attempt is left. `None` if there was no destination.
    #[must_use]
    pub fn failure(&self) -> Option<&AttemptFailure> {
        self.engine.failure()
    }

    /// Returns the service as it is now, with all of its clusters.
    pub(super) fn whole_service(&self, environment: &dyn Environment) -> Arc<Service> {
        environment.changed_service().unwrap_or_else(|| self.properties.service.clone())
    }
}

impl LoadBalancer {
    /// Records an attempt that got no response. The next [choice](Self::choose) says whether another one follows.
    pub fn record_failure(
        &mut self,
        call: &mut CallState<'_>,
        choice: &mut Choice,
        failure: AttemptFailure,
        environment: &mut dyn Environment,
        now: Instant,
    ) {
        let AttemptFailure { delivery, ending, .. } = failure;
        self.record(choice, AttemptObservation::Ended(ending), now);
        self.record_failure_at_gate(call, choice, &failure, now);

        if ending == AttemptOutcome::ConnectFailed {
            call.tried.record_unresponsive(choice.key());
        }
        let round_trip = environment.round_trip(choice.key()).unwrap_or_default();
        // A route with its own retry policy accepts the time that retries take.
        let is_prompt = call.properties.retry.is_some()
            || !Heuristic::PromptFailuresOnly.is_on()
            || now - call.began <= PROMPT_FAILURE_TIME_MAX + round_trip * PROMPT_ROUND_TRIPS;
        let may_revisit = is_prompt && !matches!(delivery, Delivery::NoCapacity | Delivery::Busy);
        call.tried.record_failed(choice.key(), choice.proximity, may_revisit);
        if delivery == Delivery::Busy {
            call.ranking.record_refusal(choice);
        }

        self.command_after(call, AttemptEvent::Failed(Box::new(failure)), environment, now);
    }

    /// Returns whether another attempt may follow a response that the route's retry policy marks as retriable.
    pub fn may_retry_response(
        &mut self,
        call: &mut CallState<'_>,
        choice: &Choice,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> bool {
        call.tried.record_failed(choice.key(), choice.proximity, true);
        self.command_after(call, AttemptEvent::RetriableResponse, environment, now) != AttemptCommand::Fail
    }

    /// Returns whether an attempt whose session was closing goes on in another session to the same destination, after
    /// it has done so `resends` times. It stays one attempt.
    pub fn may_resend(
        &mut self,
        call: &mut CallState<'_>,
        resends: usize,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> bool {
        let random = environment.random();
        self.step(call, AttemptEvent::SessionOver { resends }, random, environment, now) == AttemptCommand::Resend
    }

    /// Gives `event` to the call's engine, and keeps the command for the next choice.
    pub(super) fn command_after(
        &mut self,
        call: &mut CallState<'_>,
        event: AttemptEvent,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> AttemptCommand {
        let random = environment.random();
        let command = self.step(call, event, random, environment, now);
        call.phase = CallPhase::Commanded(command);
        command
    }

    /// Gives `event` to the call's engine. `random` is the jitter of a backoff.
    pub(super) fn step(
        &mut self,
        call: &mut CallState<'_>,
        event: AttemptEvent,
        random: u64,
        environment: &dyn Environment,
        now: Instant,
    ) -> AttemptCommand {
        let policy = call.properties.service.traffic_policy(call.properties.port);
        // A retry needs the budget and a permit. A call that is denied the budget loses the permit that it has.
        let try_charge = &mut |cost| {
            let has_room = self.retries.count() < policy.limits.retries;
            let Some(permit) = call.retry_permit.take().or_else(|| has_room.then(|| self.retries.issue())) else {
                return false;
            };
            let is_within_budget = match cost {
                _ if !Mechanism::RetryBudget.is_on() => true,
                RetryCost::Retry => self.budget.try_withdraw(&policy.retries, now),
                RetryCost::SpareRetry => self.budget.try_withdraw_spare(&policy.retries, now),
            };
            call.retry_permit = is_within_budget.then_some(permit);
            is_within_budget
        };

        let payload = environment.payload();
        call.engine.step(event, EngineInputs { now, random, payload, budget: &policy.retries, try_charge })
    }
}
