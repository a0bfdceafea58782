//! Runs the attempts of one request or connection. `engine` decides whether and when another one follows, and `choice`
//! where it goes.
//!
//! A request that no upstream received is sent to another; after two failures in a group, it fails over to the next
//! nearest clusters. A request that was sent is repeated once if that is harmless, or as its route says, within the
//! retry budget. A stalled attempt continues while other sessions are opened, and a safe request is hedged.
//! None of that reaches a closed standby: a call without another way waits for the decision (`standby`).
//!
//! A request that an overloaded instance refuses tries two others within the budget, unless it is sticky (`rank`).
//!
//! An attempt whose session is closing is resent on another session to the same destination, and stays one attempt.

mod choice;
mod engine;
mod failure;
mod rank;
mod standby;

use std::future::pending;
use std::pin::Pin;
use std::time::Duration;

use choice::OpenDestinations;
pub(crate) use choice::{BalancerContext, Destinations};
pub use choice::{TRIES_PER_GATEWAY, TRIES_PER_LEVEL, TriedDestinations};
pub use engine::ATTEMPTS_MAX;
use engine::{AttemptCommand, AttemptEvent, Engine, EngineInputs, Payload, RetryCost};
pub(crate) use engine::{AttemptPolicy, RetrySafety};
pub(crate) use failure::{AttemptFailure, Delivery};
use isthmus_decision::plan::UpstreamKey;
use rank::Ranking;
use tokio::time::{Instant, sleep_until};

use crate::http::replay::Replay;
use crate::upstream::balance::Pick;
use crate::upstream::balance::circuit_breaker::{BreakerPermit, ResourceKind};
use crate::upstream::balance::hangs::CallKind;
use crate::upstream::balance::outcome::{AttemptOutcome, HealthOutcome};
use crate::upstream::stall::{AttemptStall, StallSignal, WatchOutcome};

/// A failure is prompt if it occurs within this time plus [`PROMPT_ROUND_TRIPS`] round trips. Destinations that took
/// longer to fail are not retried, because the client would wait as long again.
const PROMPT_FAILURE_TIME_MAX: Duration = Duration::from_millis(500);
/// The round trips of a first request: TCP, TLS and HTTP.
const PROMPT_ROUND_TRIPS: u32 = 3;

/// The attempts of one request or connection.
pub(crate) struct Attempts<'a> {
    destinations: OpenDestinations<'a>,
    call: BalancerContext<'a>,
    body: Option<&'a Replay>,
    engine: Engine<'a>,
    /// The engine's last command; `None` before the first attempt has ended.
    command: Option<AttemptCommand>,
    tried: TriedDestinations,
    ranking: Ranking,
    /// The start of the last attempt.
    began: Instant,
    /// The circuit breaker's retry permit, held from the first retry on.
    retry_permit: Option<BreakerPermit>,
}

/// The reason for which a call's `start` function is called. `T` is the state that an attempt returns with its result.
pub(crate) enum AttemptStart<T> {
    /// A new attempt at this destination.
    New(Pick),
    /// A resend of the attempt on another session. It keeps its timeout, and counts as no retry.
    Resend(T),
}

/// The error of an attempt.
pub(crate) trait SessionFailure {
    /// Whether the session was closing, so that another session to the same destination may take the request.
    fn is_session_over(&self) -> bool;
}

/// An attempt in flight. `F` is its future.
struct RunningAttempt<'a, F> {
    future: Pin<Box<F>>,
    stall_signal: &'a StallSignal,
    resends: usize,
}

/// Holds the original attempt, which keeps running while its hedge is in flight. `F` is an attempt's future.
pub(crate) struct HedgeState<'a, F> {
    /// The stall signals: the first for attempts up to the one that was hedged, the second for later attempts.
    stall_signals: &'a [StallSignal; 2],
    earlier: Option<RunningAttempt<'a, F>>,
}

impl<'a, T, U, E: SessionFailure, F: Future<Output = (T, Result<U, E>)>> HedgeState<'a, F> {
    pub(crate) fn new(stall_signals: &'a [StallSignal; 2]) -> Self {
        Self { stall_signals, earlier: None }
    }

    fn next_stall_signal(&self) -> &'a StallSignal {
        &self.stall_signals[usize::from(self.earlier.is_some())]
    }

    /// Waits for the earlier attempt of a hedged call, if any. Returns it only if it got a response or may be resent.
    async fn wait_for_earlier(&mut self) -> Option<(RunningAttempt<'a, F>, F::Output)> {
        let ended = self.earlier.as_mut()?.future.as_mut().await;
        let earlier = self.earlier.take()?;
        let is_relevant = ended.1.as_ref().err().is_none_or(E::is_session_over);
        is_relevant.then_some((earlier, ended))
    }
}

impl<'a> Attempts<'a> {
    /// Starts a call, and deposits a fraction of a retry token in the service's retry budget.
    pub(crate) fn new(
        destinations: Destinations<'a>,
        call: BalancerContext<'a>,
        body: Option<&'a Replay>,
        rules: AttemptPolicy<'a>,
    ) -> Self {
        let began = Instant::now();
        let mut engine = Engine::new(rules);
        let is_sticky =
            call.affinity.is_some() || call.preferred.is_some() || destinations.service.options.has_session_affinity;
        engine.stays_if_busy = is_sticky || call.is_mirror;
        destinations.traffic.lock_budget().deposit(rules.budget, began);
        Self {
            destinations: OpenDestinations::new(destinations),
            call,
            body,
            engine,
            command: None,
            tried: TriedDestinations::default(),
            ranking: Ranking::default(),
            began,
            retry_permit: None,
        }
    }

    /// Runs attempts created by `start` until one completes, and returns its result. The caller must record that
    /// result. `None` if the attempts are exhausted.
    pub(crate) async fn next_result<'s, T, U, E: SessionFailure, F: Future<Output = (T, Result<U, E>)>>(
        &mut self,
        hedged: &mut HedgeState<'s, F>,
        mut start: impl FnMut(AttemptStart<T>, &'s StallSignal) -> F,
    ) -> Option<F::Output> {
        let mut next = match self.command {
            None if self.destinations.gate.is_none() => self.destinations.pick_first(&self.call, self.began),
            None => None,
            Some(command) => Box::pin(self.pick_for_retry(command)).await,
        };
        if next.is_none() && self.command.is_none() {
            next = Box::pin(self.pick_after_reports()).await;
        }
        while let Some(mut pick) = next.take() {
            self.rank_attempt(&mut pick);
            if !self.call.is_dry_run {
                pick.include_in_comparison(|| CallKind::from_call(self.destinations.all.port, self.call.request));
                pick.hang_watch = self.destinations.hang_watch(&self.call, self.engine.rules.safety);
                self.destinations.report_call(pick.key());
            }

            let destination = pick.key().clone();
            let stall_signal = hedged.next_stall_signal();
            let future = Box::pin(start(AttemptStart::New(pick), stall_signal));
            let mut attempt = RunningAttempt { future, stall_signal, resends: 0 };
            let mut known_stall = None;

            while next.is_none() {
                // Poll the attempt first, so that a request that was just sent is not cancelled as unsent.
                tokio::select! {
                    biased;
                    watched = stall_signal.watch_attempt(attempt.future.as_mut(), known_stall) => match watched {
                        WatchOutcome::Ended(ended) => {
                            let Some(ended) = self.end_or_resend(&mut attempt, ended, &mut start) else { continue };
                            if ended.1.is_ok() {
                                self.destinations.record_answer(&destination);
                            }
                            return Some(ended);
                        }
                        WatchOutcome::Changed(stall) => known_stall = stall,
                    },
                    Some((mut earlier, ended)) = hedged.wait_for_earlier() => {
                        match self.end_or_resend(&mut earlier, ended, &mut start) {
                            Some(ended) if ended.1.is_ok() => return Some(ended),
                            Some(_) => {}
                            None => hedged.earlier = Some(earlier),
                        }
                    }
                    Some(alternative) = async {
                        Some(Box::pin(self.pick_while_stalled(&destination, known_stall?)).await)
                    } => next = Some(alternative),
                }
            }

            if self.command == Some(AttemptCommand::Hedge) {
                hedged.earlier = Some(attempt);
            }
        }

        // No further attempt begins, so the result is that of the attempt that was hedged.
        let mut earlier = hedged.earlier.take()?;
        loop {
            let ended = earlier.future.as_mut().await;
            if let Some(ended) = self.end_or_resend(&mut earlier, ended, &mut start) {
                return Some(ended);
            }
        }
    }

    /// Returns the result with which `attempt` has ended, or `None` if the engine has it resent on another session.
    fn end_or_resend<'s, T, U, E: SessionFailure, F: Future<Output = (T, Result<U, E>)>>(
        &mut self,
        attempt: &mut RunningAttempt<'s, F>,
        ended: F::Output,
        start: &mut impl FnMut(AttemptStart<T>, &'s StallSignal) -> F,
    ) -> Option<F::Output> {
        if !ended.1.as_ref().is_err_and(E::is_session_over) {
            return Some(ended);
        }
        // This command concerns one attempt, so it does not replace the call's last one.
        if self.ask_engine(AttemptEvent::SessionOver { resends: attempt.resends }) != AttemptCommand::Resend {
            return Some(ended);
        }

        attempt.resends += 1;
        attempt.future.set(start(AttemptStart::Resend(ended.0), attempt.stall_signal));
        None
    }

    /// Picks the first destination once the reports on which the call would skip clusters are current.
    async fn pick_after_reports(&mut self) -> Option<Pick> {
        if self.destinations.gate.is_none() {
            self.destinations.enter_gate_if_reports_are_old();
        }
        if !self.destinations.wait_for_reports(self.engine.rules.deadline).await {
            self.engine.failure = Some(Box::new(AttemptFailure::no_current_report()));
            return None;
        }

        self.began = Instant::now();
        self.engine.holds_until = self.destinations.standby_wait_max().map(|wait| self.began + wait);
        self.destinations.pick_first(&self.call, self.began)
    }

    fn step(&mut self, event: AttemptEvent) -> AttemptCommand {
        let command = self.ask_engine(event);
        self.command = Some(command);
        command
    }

    fn ask_engine(&mut self, event: AttemptEvent) -> AttemptCommand {
        let now = Instant::now();
        let random = self.destinations.all.balancer.random();
        let payload = match self.body {
            None | Some(Replay::Whole(..)) => Payload::Whole,
            Some(body) => body.buffered_len().map_or(Payload::NotReplayable, Payload::Streamed),
        };
        let try_charge = &mut |cost| try_charge(&self.destinations.all, &mut self.retry_permit, cost, now);
        self.engine.step(event, EngineInputs { now, random, payload, try_charge })
    }

    /// Executes the engine's commands after a failure, and returns the next destination.
    async fn pick_for_retry(&mut self, mut command: AttemptCommand) -> Option<Pick> {
        loop {
            if let AttemptCommand::Hold(until) = command {
                sleep_until(until).await;
                return self.pick_after_hold();
            }

            let (AttemptCommand::Send(backoff) | AttemptCommand::Revisit(backoff)) = command else { return None };
            if let Some(until) = backoff {
                sleep_until(until).await;
            }

            self.began = Instant::now();
            if matches!(command, AttemptCommand::Revisit(_)) {
                return self.destinations.pick_untried(&self.tried.for_revisit()?);
            }
            if let Some(pick) = self.destinations.pick_again(&self.call, &self.tried) {
                return Some(pick);
            }

            let has_prompt_failure = self.tried.for_revisit().is_some();
            command = self.step(AttemptEvent::AllTried { has_prompt_failure });
        }
    }

    /// Begins the next round of attempts. It is the last one if no further standby can open.
    fn pick_after_hold(&mut self) -> Option<Pick> {
        self.began = Instant::now();
        if self.destinations.standby_wait_max().is_none() {
            self.engine.holds_until = None;
        }
        if let Some(pick) = self.destinations.pick_again(&self.call, &self.tried) {
            return Some(pick);
        }

        self.tried = TriedDestinations::default();
        self.destinations.pick_again(&self.call, &self.tried)
    }

    /// Executes the engine's commands while the attempt at `stalled` is stalled. Returns the destination to switch or
    /// hedge to, and never resolves if there is none.
    async fn pick_while_stalled(&mut self, stalled: &UpstreamKey, attempt: AttemptStall) -> Pick {
        let AttemptStall { stall, is_sent } = attempt;
        // A dial inherits the stall of its path, which another service may have had for long.
        self.destinations.record_stall(stalled, stall.since.max(self.began));

        let mut alternative = None;
        let chosen = loop {
            let has_alternative = alternative.is_some();
            let command = self.step(AttemptEvent::Stalled { severe_at: stall.severe_at, is_sent, has_alternative });
            match (command, alternative.take()) {
                (AttemptCommand::FindAlternative, _) => tokio::select! {
                    biased;
                    () = self.destinations.wait_for_change(stalled) => {}
                    found = self.destinations.find_responsive(&self.tried, stalled, stall.since) => {
                        alternative = Some(found);
                    }
                },
                (AttemptCommand::Switch | AttemptCommand::Hedge, Some(found)) => break found,
                (AttemptCommand::Wait(Some(until)), _) => sleep_until(until).await,
                _ => pending().await,
            }
        };

        if let Some(left) = self.destinations.pick_by_key(stalled)
            && chosen.key() != stalled
        {
            self.record_left_stalled(&left, attempt);
        }
        self.began = Instant::now();
        chosen
    }

    /// Records that the call has turned from a stalled destination to another one.
    fn record_left_stalled(&mut self, left: &Pick, AttemptStall { stall, is_sent }: AttemptStall) {
        if stall.is_severe() {
            let is_path_alive = self.destinations.all.sessions.has_answered_since(left.key(), stall.since);
            let ending = if is_path_alive { AttemptOutcome::Unreachable } else { AttemptOutcome::ConnectFailed };
            self.record_ending(left, ending);
        }
        if is_sent && self.body.is_some() {
            self.tried.record_failed(left, false);
        }
    }

    /// Records an attempt's outcome for outlier detection. A destination's repeated failure within one request is
    /// ignored, unless the attempt tests its recovery from an ejection.
    pub(crate) fn record_ending(&self, pick: &Pick, ending: AttemptOutcome) {
        // Ignore dry runs: they only connect, and the kernel accepts connections even for a hung application.
        if self.call.is_dry_run {
            return;
        }
        if let HealthOutcome::Failed(failure) = ending.health_outcome()
            && self.engine.revisits > 0
            && !pick.is_on_trial(failure)
        {
            return;
        }
        pick.record_ending(ending, Instant::now());
    }

    /// Records an attempt that got no response.
    pub(crate) fn record_failure(&mut self, pick: &Pick, failure: AttemptFailure) {
        let AttemptFailure { delivery, ending, ref reason, .. } = failure;
        tracing::debug!(service = %self.destinations.all.service.name, upstream = ?pick.key(), reason, ?delivery, "attempt failed");
        self.record_ending(pick, ending);
        self.destinations.record_failure(pick, &failure);

        if ending == AttemptOutcome::ConnectFailed {
            self.tried.unresponsive.push(pick.key().path());
        }
        let round_trip = self.destinations.all.sessions.round_trip(pick.key()).unwrap_or_default();
        // A route with its own retry policy accepts the time that retries take.
        let is_prompt = self.engine.rules.retry.is_some()
            || Instant::now() - self.began <= PROMPT_FAILURE_TIME_MAX + round_trip * PROMPT_ROUND_TRIPS;
        self.tried.record_failed(pick, is_prompt && !matches!(delivery, Delivery::NoCapacity | Delivery::Busy));
        if delivery == Delivery::Busy {
            self.ranking.record_refusal(pick);
        }

        self.step(AttemptEvent::Failed(Box::new(failure)));
    }

    /// Records a response that the route's retry policy marks as retriable. Returns whether another attempt may follow.
    pub(crate) fn record_retriable_response(&mut self, pick: &Pick) -> bool {
        self.tried.record_failed(pick, true);
        self.step(AttemptEvent::RetriableResponse) != AttemptCommand::Fail
    }

    /// The failure for the client when no attempt is left. `None` if there was no destination.
    pub(crate) fn failure(&self) -> Option<&AttemptFailure> {
        self.engine.failure.as_deref()
    }
}

/// Takes a retry from the budget, and a retry permit unless the call holds one in `held`. Returns whether it got both.
/// If not, the call loses its permit.
fn try_charge(
    destinations: &Destinations<'_>,
    held: &mut Option<BreakerPermit>,
    cost: RetryCost,
    now: Instant,
) -> bool {
    let Destinations { traffic, service, port, .. } = *destinations;
    let policy = service.traffic_policy(port);

    let permit = held.take().or_else(|| traffic.permits().try_acquire(ResourceKind::Retries, &policy.limits).ok());
    if permit.is_none() {
        return false;
    }

    let is_within_budget = match cost {
        RetryCost::Retry => traffic.lock_budget().try_withdraw(&policy.retries, now),
        RetryCost::SpareRetry => traffic.lock_budget().try_withdraw_spare(&policy.retries, now),
    };
    if is_within_budget {
        *held = permit;
    }
    is_within_budget
}

#[cfg(test)]
mod tests;
