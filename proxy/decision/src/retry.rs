//! The state machine for retries and hedging of one request or connection. Events and the time go in, and commands come
//! out: only [`Engine::step`] changes it. The test at the end of this file lists its transitions.
//!
//! A write request is never hedged. Even an idempotent write is unsafe to hedge: a first copy that arrives late
//! overwrites the client's later writes.

mod budget;
mod tried;

use std::time::{Duration, Instant};

use http::Method;
use isthmus_model::rules::http::Retry;
use isthmus_model::rules::traffic::RetryBudget;

pub(crate) use budget::RetryTokens;
pub(crate) use tried::TriedDestinations;

use crate::failure::{AttemptFailure, Delivery};
use crate::mechanisms::Mechanism;
use crate::switches::Heuristic;

/// The maximum number of attempts: two in the local cluster, then two at each further level. If the local cluster and
/// two others fail at once, the next is still reached. Istio makes 3 attempts by default, and gRPC 5 at most.
pub const ATTEMPTS_MAX: u32 = 6;
/// How many of the attempts may go to destinations that have already failed: as many as Istio's default retries. That
/// bridges a restart of a few tens of milliseconds, and reports a longer outage quickly.
const REVISITS_MAX: u32 = 2;
/// How many further destinations a call tries after overloaded ones: another instance, and then another cluster. Each
/// may make it wait.
const REROUTES_MAX: u32 = 2;
/// How many further sessions an attempt tries if its session is closing. A pool usually has two for a
/// destination. Even if both are closing, the last try gets a new one.
pub const RESENDS_MAX: usize = 2;
/// The time to send one byte at 1 Mbit/s. A peer seems unresponsive while a ping is queued behind an upload.
const UPLOAD_TIME_PER_BYTE: Duration = Duration::from_micros(8);
/// The delay before a hedge is tried again after the retry budget or the circuit breaker refused it.
const HEDGE_RECHECK_DELAY: Duration = Duration::from_millis(500);
/// The pause between the rounds of attempts of a call that waits for the decision about a standby.
const HOLD_PAUSE: Duration = Duration::from_millis(250);

/// How safe it is to send a call twice (RFC 9110 §9.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetrySafety {
    /// A TCP connection. A retry is harmless and adds no load, because bytes are sent only once the connection is open.
    Connection,
    /// A read.
    Safe,
    /// A write that has the same effect twice as once.
    Idempotent,
    /// Any other write.
    Unsafe,
}

impl RetrySafety {
    /// Returns the safety of a request with this method.
    #[must_use]
    pub fn from_method(method: &Method) -> Self {
        match method {
            _ if method.is_safe() => Self::Safe,
            _ if method.is_idempotent() => Self::Idempotent,
            _ => Self::Unsafe,
        }
    }

    /// Whether a request may be retried without a route's `retry` policy, given the `delivery` state of its first
    /// attempt.
    #[must_use]
    pub fn may_repeat(self, delivery: Delivery) -> bool {
        self == Self::Safe || (self == Self::Idempotent && delivery == Delivery::Ended)
    }
}

/// The retry settings of one call.
#[derive(Clone, Copy)]
pub(crate) struct AttemptPolicy<'a> {
    pub(crate) safety: RetrySafety,
    pub(crate) retry: Option<&'a Retry>,
    /// No backoff may end after this.
    pub(crate) deadline: Option<Instant>,
    /// Whether the call tries another destination if its own is overloaded.
    pub(crate) reroutes: bool,
}

/// The state of a request's body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Payload {
    /// There is none, or all of it is in memory.
    Whole,
    /// A streamed body, which one attempt at a time can read. Holds the number of bytes that were sent and are still
    /// buffered.
    Streamed(usize),
    /// The body cannot be sent again.
    NotReplayable,
}

#[derive(Clone, Debug)]
pub(crate) enum AttemptEvent {
    /// The call's deadline has passed while it waited for a cluster's health report.
    ReportOverdue,
    /// The first attempt begins beside a closed standby, which opens within this time or not at all.
    StandbyAhead(Duration),
    /// No further standby can open.
    NoStandbyLeft,
    /// The attempt's session was closing, and did not take the request. The attempt has had `resends` resends.
    SessionOver { resends: usize },
    /// The attempt got no response.
    Failed(Box<AttemptFailure>),
    /// The attempt got a response that the route's `retry` lists.
    RetriableResponse,
    /// All destinations were tried. `has_prompt_failure` says whether one failed fast enough to be worth a retry.
    AllTried { has_prompt_failure: bool },
    /// The attempt's peer is stalled. `has_alternative` says whether another session
    /// has responded.
    Stalled { severe_at: Instant, is_sent: bool, has_alternative: bool },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AttemptCommand {
    /// Go on as before.
    Proceed,
    /// Continue the attempt on another session to its destination. That counts as no retry, and as no failure.
    Resend,
    /// Let the attempt end with its error, which is then reported as `Failed`.
    EndAttempt,
    /// Send to an untried destination, after a backoff until this time.
    Send(Option<Instant>),
    /// Back off until this time, then retry a destination whose earlier attempt failed quickly.
    Revisit(Option<Instant>),
    /// Wait until this time, then begin a new round of attempts: the active site may be back, or its standby open.
    Hold(Instant),
    /// Open sessions to alternative destinations, and raise `Stalled` again when one of them responds.
    FindAlternative,
    /// Cancel the attempt, and send to the alternative destination.
    Switch,
    /// Keep the attempt running, and also send to the alternative destination. The first response wins.
    Hedge,
    /// Let the attempt go on, and report `Stalled` again at this time.
    Wait(Option<Instant>),
    /// Begin no further attempt, and fail with [`Engine::failure`].
    Fail,
}

/// The cost of an attempt: a circuit breaker permit, and one retry from the retry budget.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryCost {
    Retry,
    /// A retry that is granted only if half of the budget remains afterwards for delivered requests.
    SpareRetry,
}

/// The inputs that the engine needs to handle an event.
pub(crate) struct EngineInputs<'a> {
    pub(crate) now: Instant,
    pub(crate) random: u64,
    pub(crate) payload: Payload,
    pub(crate) budget: &'a RetryBudget,
    /// Charges a cost to the circuit breaker and the retry budget. Returns whether both allowed it.
    pub(crate) try_charge: &'a mut dyn FnMut(RetryCost) -> bool,
}

/// The attempts of one call so far.
pub(crate) struct Engine<'a> {
    rules: AttemptPolicy<'a>,
    failure: Option<Box<AttemptFailure>>,
    /// Set while a standby is closed. Until this time, a call that reaches no instance is held instead of failed.
    holds_until: Option<Instant>,
    /// The number of attempts that an overloaded instance has refused.
    refusals: u32,
    attempts: u32,
    revisits: u32,
    /// The number of retries and hedges after the request may have reached an application.
    redeliveries: u32,
    /// Whether the next attempt has already had its backoff and was charged to the retry budget.
    is_retry_charged: bool,
}

impl<'a> Engine<'a> {
    pub(crate) fn new(rules: AttemptPolicy<'a>) -> Self {
        Self {
            rules,
            failure: None,
            holds_until: None,
            refusals: 0,
            attempts: 1,
            revisits: 0,
            redeliveries: 0,
            is_retry_charged: false,
        }
    }

    /// The failure reported to the client: the first one whose request may have reached an application, or else the
    /// last one.
    pub(crate) fn failure(&self) -> Option<&AttemptFailure> {
        self.failure.as_deref()
    }

    /// Whether an overloaded instance has refused the call.
    pub(crate) fn was_refused(&self) -> bool {
        self.refusals > 0
    }

    /// Whether the attempts have returned to destinations that have failed the call.
    pub(crate) fn is_revisiting(&self) -> bool {
        self.revisits > 0
    }

    pub(crate) fn step(&mut self, event: AttemptEvent, mut inputs: EngineInputs<'_>) -> AttemptCommand {
        let command = match event {
            AttemptEvent::ReportOverdue => {
                self.failure = Some(Box::new(AttemptFailure::no_current_report()));
                AttemptCommand::Fail
            }
            AttemptEvent::StandbyAhead(wait_max) => {
                self.holds_until = Some(inputs.now + wait_max);
                AttemptCommand::Proceed
            }
            AttemptEvent::NoStandbyLeft => {
                self.holds_until = None;
                AttemptCommand::Proceed
            }
            AttemptEvent::SessionOver { resends }
                if resends < RESENDS_MAX && inputs.payload != Payload::NotReplayable =>
            {
                AttemptCommand::Resend
            }
            AttemptEvent::SessionOver { .. } => AttemptCommand::EndAttempt,
            AttemptEvent::Failed(failure) => {
                let command = self.after_failure(&failure, &mut inputs);
                if !self.failure.as_ref().is_some_and(|first| first.delivery.may_be_delivered()) {
                    self.failure = Some(failure);
                }
                command
            }
            AttemptEvent::RetriableResponse => {
                self.failure = None;
                self.retry_delivered(&mut inputs)
            }
            AttemptEvent::AllTried { has_prompt_failure } => self.after_all_tried(has_prompt_failure, &mut inputs),
            AttemptEvent::Stalled { severe_at, is_sent, has_alternative } => {
                self.after_stall(severe_at, is_sent, has_alternative, &mut inputs)
            }
        };
        self.count(command);
        command
    }

    /// Counts `command` against the limits of the call.
    fn count(&mut self, command: AttemptCommand) {
        match command {
            AttemptCommand::Send(backoff) => {
                self.attempts += 1;
                self.is_retry_charged = backoff.is_some();
            }
            AttemptCommand::Switch | AttemptCommand::Hedge => self.attempts += 1,
            AttemptCommand::Revisit(_) => self.revisits += 1,
            AttemptCommand::Hold(_) => {
                self.attempts = 1;
                self.revisits = 0;
            }
            AttemptCommand::Fail => {
                self.attempts = ATTEMPTS_MAX;
                self.holds_until = None;
            }
            AttemptCommand::Proceed
            | AttemptCommand::Resend
            | AttemptCommand::EndAttempt
            | AttemptCommand::FindAlternative
            | AttemptCommand::Wait(_) => {}
        }
    }

    /// Returns how often a delivered request may be sent again: once, unless the route says otherwise. A request that
    /// crashes its application must not take down all instances.
    fn redeliveries_max(&self) -> u32 {
        self.rules.retry.map_or(1, |retry| retry.attempts)
    }

    fn may_attempt_again(&self, inputs: &EngineInputs<'_>) -> bool {
        self.attempts < ATTEMPTS_MAX
            && self.revisits < self.redeliveries_max().max(REVISITS_MAX)
            && inputs.payload != Payload::NotReplayable
    }

    /// Returns the command to wait for a standby, if the call may. The retry budget is not charged, because the
    /// attempts reach no application.
    fn hold(&self, inputs: &EngineInputs<'_>) -> Option<AttemptCommand> {
        let until = inputs.now + HOLD_PAUSE;
        let has_time = until < self.holds_until? && self.is_before_deadline(until);
        (has_time && inputs.payload != Payload::NotReplayable).then_some(AttemptCommand::Hold(until))
    }

    fn is_before_deadline(&self, time: Instant) -> bool {
        self.rules.deadline.is_none_or(|deadline| time < deadline)
    }

    /// Whether a request may be sent again although it may have reached an application.
    fn may_redeliver(&self, failure: &AttemptFailure) -> bool {
        let AttemptPolicy { safety, retry, .. } = self.rules;
        if safety.may_repeat(failure.delivery) {
            return true;
        }
        // A route that configures `retry` accepts the risk that the first attempt may still arrive.
        retry.is_some_and(|retry| safety == RetrySafety::Idempotent || retry.codes.contains(&failure.status.as_u16()))
    }

    fn after_all_tried(&self, has_prompt_failure: bool, inputs: &mut EngineInputs<'_>) -> AttemptCommand {
        let has_prompt_failure = has_prompt_failure && Heuristic::Revisit.is_on();
        if has_prompt_failure && self.is_retry_charged {
            return AttemptCommand::Revisit(None);
        }
        if let Some(hold) = self.hold(inputs) {
            return hold;
        }
        if !has_prompt_failure {
            return AttemptCommand::Fail;
        }

        match self.backoff(self.attempts - 1, RetryCost::SpareRetry, inputs) {
            Some(until) => AttemptCommand::Revisit(Some(until)),
            None => AttemptCommand::Fail,
        }
    }

    fn after_failure(&mut self, failure: &AttemptFailure, inputs: &mut EngineInputs<'_>) -> AttemptCommand {
        // A busy site is up, so its standby stays closed, and waiting calls would add to its load.
        if matches!(failure.delivery, Delivery::NoCapacity | Delivery::Busy) {
            self.holds_until = None;
        }

        match failure.delivery {
            Delivery::NotDelivered | Delivery::NoCapacity
                if self.may_attempt_again(inputs) && Mechanism::Retry.is_on() =>
            {
                AttemptCommand::Send(None)
            }
            Delivery::Busy => self.after_refusal(inputs),
            Delivery::NotDelivered | Delivery::TimedOut => self.hold(inputs).unwrap_or(AttemptCommand::Fail),
            Delivery::Ended | Delivery::Unknown if self.may_redeliver(failure) && Mechanism::Redelivery.is_on() => {
                self.retry_delivered(inputs)
            }
            _ => AttemptCommand::Fail,
        }
    }

    /// Reroutes a call that an overloaded instance has refused. That is charged to the budget, because all instances
    /// may be overloaded, and each refusal costs their proxies work.
    fn after_refusal(&mut self, inputs: &mut EngineInputs<'_>) -> AttemptCommand {
        self.refusals += 1;
        let may_reroute = self.rules.reroutes && self.refusals <= REROUTES_MAX && self.may_attempt_again(inputs);
        if may_reroute && (inputs.try_charge)(RetryCost::SpareRetry) {
            AttemptCommand::Send(None)
        } else {
            AttemptCommand::Fail
        }
    }

    fn retry_delivered(&mut self, inputs: &mut EngineInputs<'_>) -> AttemptCommand {
        self.redeliveries += 1;
        if !self.may_attempt_again(inputs) || self.redeliveries > self.redeliveries_max() {
            return AttemptCommand::Fail;
        }

        match self.backoff(self.attempts, RetryCost::Retry, inputs) {
            Some(until) => AttemptCommand::Send(Some(until)),
            None => AttemptCommand::Fail,
        }
    }

    fn after_stall(
        &mut self,
        severe_at: Instant,
        is_sent: bool,
        has_alternative: bool,
        inputs: &mut EngineInputs<'_>,
    ) -> AttemptCommand {
        let is_free = !is_sent || self.rules.safety == RetrySafety::Connection;
        let may_hedge =
            self.rules.safety.may_repeat(Delivery::Unknown) && self.redeliveries == 0 && self.redeliveries_max() > 0;
        if !self.may_attempt_again(inputs) || !(is_free || may_hedge) || !Mechanism::Hedge.is_on() {
            return AttemptCommand::Wait(None);
        }

        // A new attempt takes a streamed body away from the running attempt, so wait until the stall is severe.
        if !is_free && let Payload::Streamed(sent) = inputs.payload {
            let not_before = severe_at + UPLOAD_TIME_PER_BYTE * u32::try_from(sent).unwrap_or(u32::MAX);
            if inputs.now < not_before {
                return AttemptCommand::Wait(Some(not_before));
            }
        }

        if !has_alternative {
            return AttemptCommand::FindAlternative;
        }
        if is_free {
            return AttemptCommand::Switch;
        }
        if !(inputs.try_charge)(RetryCost::Retry) {
            return AttemptCommand::Wait(Some(inputs.now + HEDGE_RECHECK_DELAY));
        }

        self.redeliveries += 1;
        if inputs.payload == Payload::Whole { AttemptCommand::Hedge } else { AttemptCommand::Switch }
    }

    /// Charges `cost` for a retry after `failed` attempts, and returns the end of its backoff; `None` if the deadline
    /// or the budget forbids it. The backoff is exponential with full jitter, so that requests that failed together do
    /// not retry together.
    fn backoff(&self, failed: u32, cost: RetryCost, inputs: &mut EngineInputs<'_>) -> Option<Instant> {
        let budget = inputs.budget;
        let longest = budget.pause.saturating_mul(1 << failed.saturating_sub(1)).min(budget.pause_max);
        let jittered = longest.mul_f64((inputs.random & 0xFFFF) as f64 / 65_536.0);
        let shortest = self.rules.retry.map_or(Duration::ZERO, |retry| retry.pause);
        let until = inputs.now + jittered.max(shortest);

        if !self.is_before_deadline(until) {
            return None;
        }
        let is_charged = (inputs.try_charge)(cost);
        is_charged.then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use http::StatusCode;

    use super::*;

    /// Each row has a call, its events, and the expected command after each event. `@` gives a command's time in
    /// milliseconds; `$` marks a normal charge to the retry budget, and `¢` a `SpareRetry`. `silent` is a stalled
    /// attempt that was sent, `waiting` is a stalled attempt that was not, and `+way` means that an alternative
    /// session has responded. `over0` is a closing session, after that many resends.
    const TABLE: &str = "
        POST                 | refused busy refused refused refused refused | send send send send send fail
        POST                 | refused prompt refused prompt refused        | send revisit@24¢ send revisit@49¢ fail
        POST                 | refused slow                                 | send fail
        POST no-budget       | refused prompt                               | send fail
        POST deadline        | refused prompt                               | send fail
        POST lost            | refused                                      | fail
        POST                 | shed shed shed                               | send¢ send¢ fail
        POST no-budget       | shed                                         | fail
        POST sticky          | shed                                         | fail
        POST lost            | shed                                         | fail
        POST standby         | shed slow                                    | send¢ fail
        POST                 | no-session                                   | fail
        POST                 | closed refused                               | fail fail
        POST                 | reset                                        | fail
        POST                 | waiting waiting+way silent+way               | find switch wait
        POST no-budget       | over0 over1 over2 refused over0              | resend resend end send resend
        POST lost            | over0 refused                                | end fail
        GET                  | silent+way reset over0                       | hedge$ fail resend
        POST standby         | refused prompt refused slow no-session       | send hold@250 send hold@250 hold@250
        POST standby         | no-session opened no-session                 | hold@250 proceed fail
        POST standby         | no-report no-session                         | fail fail
        POST standby         | busy slow                                    | send fail
        POST standby         | reset refused                                | fail fail
        POST standby lost    | refused                                      | fail
        POST standby severe  | no-session                                   | fail
        GET standby deadline | no-session                                   | fail
        GET standby          | reset slow reset                             | send@24$ hold@250 fail
        PUT                  | closed closed                                | send@24$ fail
        PUT                  | reset                                        | fail
        PUT                  | timeout                                      | fail
        PUT                  | silent silent+way                            | wait wait
        DELETE               | silent+way reset                             | wait fail
        PUT streamed severe  | silent+way                                   | wait
        GET                  | reset prompt refused timeout                 | send@24$ revisit send fail
        GET no-budget        | reset                                        | fail
        GET                  | silent silent+way silent+way reset           | find hedge$ wait fail
        GET no-budget severe | silent+way waiting+way                       | wait@500 switch
        GET streamed         | silent+way                                   | wait@608
        GET streamed severe  | silent+way                                   | switch$
        GET lost             | silent+way                                   | wait
        GET retry=0          | silent+way reset                             | wait fail
        PUT retry=2          | silent+way reset timeout reset               | wait send@24$ send@49$ fail
        POST retry=2         | timeout reset                                | send@24$ fail
        POST retry=5         | listed listed listed listed listed listed    | send@24$ send@49$ send@99$ send@199$ send@249$ fail
        connection no-budget | silent silent+way silent+way refused         | find switch switch send";

    fn event(name: &str, severe_at: Instant) -> AttemptEvent {
        let failed = |delivery, status| {
            let status = StatusCode::from_u16(status).expect("a status");
            AttemptEvent::Failed(Box::new(AttemptFailure { delivery, status, ..AttemptFailure::no_capacity(name) }))
        };
        match name {
            "refused" => failed(Delivery::NotDelivered, 503),
            "busy" => failed(Delivery::NoCapacity, 503),
            "shed" => failed(Delivery::Busy, 503),
            "no-session" => failed(Delivery::TimedOut, 503),
            "closed" => failed(Delivery::Ended, 502),
            "reset" => failed(Delivery::Unknown, 502),
            "timeout" => failed(Delivery::Unknown, 504),
            "no-report" => AttemptEvent::ReportOverdue,
            "opened" => AttemptEvent::NoStandbyLeft,
            "listed" => AttemptEvent::RetriableResponse,
            _ if let Some(resends) = name.strip_prefix("over") => {
                AttemptEvent::SessionOver { resends: resends.parse().expect("a number") }
            }
            "prompt" | "slow" => AttemptEvent::AllTried { has_prompt_failure: name == "prompt" },
            _ => AttemptEvent::Stalled {
                severe_at,
                is_sent: name.starts_with("silent"),
                has_alternative: name.ends_with("+way"),
            },
        }
    }

    /// Returns the commands, and the reason that the client gets.
    fn run(call: &str, events: &str) -> (String, Option<String>) {
        let start = Instant::now();
        let has = |word| call.contains(word);
        let budget = RetryBudget::default();
        let severe_at = start + Duration::from_millis(600);
        let now = start + Duration::from_secs(has("severe").into());
        let method = call.split(' ').next().and_then(|method| method.parse().ok()).expect("a method");
        let safety = if has("connection") { RetrySafety::Connection } else { RetrySafety::from_method(&method) };
        let attempts = call.split_once('=').map(|(_, attempts)| attempts.parse().expect("a number"));
        let retry = attempts.map(|attempts| Retry {
            attempts,
            codes: vec![504],
            grpc_codes: Vec::new(),
            pause: Duration::ZERO,
        });
        let deadline = has("deadline").then(|| now + Duration::from_millis(20));
        let payloads = [("streamed", Payload::Streamed(1_000)), ("lost", Payload::NotReplayable)];
        let payload = payloads.into_iter().find(|(word, _)| has(word)).map_or(Payload::Whole, |(_, payload)| payload);
        let mut engine =
            Engine::new(AttemptPolicy { safety, retry: retry.as_ref(), deadline, reroutes: !has("sticky") });
        if has("standby") {
            let inputs = EngineInputs { now: start, random: 0, payload, budget: &budget, try_charge: &mut |_| false };
            engine.step(AttemptEvent::StandbyAhead(severe_at - start), inputs);
        }
        let commands = events.split(' ').map(|name| {
            let mut paid = "";
            let try_charge = &mut |cost| {
                (!has("no-budget")).then(|| paid = if cost == RetryCost::Retry { "$" } else { "¢" }).is_some()
            };
            let (word, at) = match engine.step(
                event(name, severe_at),
                EngineInputs { now, random: 0xFFFF, payload, budget: &budget, try_charge },
            ) {
                AttemptCommand::Proceed => ("proceed", None),
                AttemptCommand::Resend => ("resend", None),
                AttemptCommand::EndAttempt => ("end", None),
                AttemptCommand::Send(at) => ("send", at),
                AttemptCommand::Revisit(at) => ("revisit", at),
                AttemptCommand::Hold(at) => ("hold", Some(at)),
                AttemptCommand::Wait(at) => ("wait", at),
                AttemptCommand::FindAlternative => ("find", None),
                AttemptCommand::Switch => ("switch", None),
                AttemptCommand::Hedge => ("hedge", None),
                AttemptCommand::Fail => ("fail", None),
            };
            format!("{word}{}{paid}", at.map(|at| format!("@{}", (at - now).as_millis())).unwrap_or_default())
        });
        (commands.collect::<Vec<_>>().join(" "), engine.failure.map(|failure| failure.reason))
    }

    #[test]
    fn engine_returns_expected_commands_for_each_event_sequence() {
        for row in TABLE.trim().lines() {
            let [call, events, commands] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
                panic!("{row}")
            };
            assert_eq!(run(call, events).0, commands, "{call}: {events}");
        }
    }

    #[test]
    fn possibly_delivered_failure_is_reported_in_preference_to_later_ones() {
        assert_eq!(run("PUT", "refused closed busy").1.as_deref(), Some("closed"));
        assert_eq!(run("PUT", "refused busy").1.as_deref(), Some("busy"));
    }
}
