//! Runs the attempts of one request or connection, as its balancer decides them.
//!
//! A stalled attempt continues while sessions to other destinations are opened (`race`), and may be hedged. An attempt
//! whose session is closing is resent on another session to the same destination, and stays one attempt.

mod environment;
mod race;

use std::future::pending;
use std::pin::Pin;

pub(crate) use environment::Destinations;
use isthmus_decision::balancer::{CallProperties, CallState, Choice, NextStep, StallAction, StalledAttempt};
use isthmus_decision::failure::AttemptFailure;
use isthmus_decision::plan::UpstreamKey;
use tokio::time::{Instant, sleep_until};

use crate::upstream::balance::Pick;
use crate::upstream::stall::{AttemptStall, StallSignal, WatchOutcome};

/// The attempts of one request or connection.
pub(crate) struct Attempts<'a> {
    destinations: Destinations<'a>,
    call: CallState<'a>,
    /// The start of the call, until the first choice has used it. That saves a reading of the clock.
    began: Option<Instant>,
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
    pub(crate) fn new(destinations: Destinations<'a>, call: CallProperties<'a>) -> Self {
        let began = Instant::now();
        Self { destinations, call: CallState::new(call, began.into_std()), began: Some(began) }
    }

    /// Runs attempts created by `start` until one completes, and returns its result. The caller must record that
    /// result. `None` if the attempts are exhausted.
    pub(crate) async fn next_result<'s, T, U, E: SessionFailure, F: Future<Output = (T, Result<U, E>)>>(
        &mut self,
        hedged: &mut HedgeState<'s, F>,
        mut start: impl FnMut(AttemptStart<T>, &'s StallSignal) -> F,
    ) -> Option<F::Output> {
        let now = self.began.take().unwrap_or_else(Instant::now);
        let mut next = match self.choose(now) {
            NextStep::Attempt(choice) => Some(choice),
            NextStep::Wait(until) => Box::pin(self.choose_from(until.into())).await,
            NextStep::Fail => None,
        };
        while let Some(choice) = next.take() {
            let pick = self.destinations.pick(choice);
            let destination = pick.key().clone();
            let stall_signal = hedged.next_stall_signal();
            let future = Box::pin(start(AttemptStart::New(pick), stall_signal));
            let mut attempt = RunningAttempt { future, stall_signal, resends: 0 };
            let mut known_stall = None;
            let mut is_hedged = false;

            while next.is_none() {
                // Poll the attempt first, so that a request that was just sent is not cancelled as unsent.
                tokio::select! {
                    biased;
                    watched = stall_signal.watch_attempt(attempt.future.as_mut(), known_stall) => match watched {
                        WatchOutcome::Ended(ended) => {
                            let Some(ended) = self.end_or_resend(&mut attempt, ended, &mut start) else { continue };
                            if ended.1.is_ok() && self.call.has_gate() {
                                self.record_answer(&destination);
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
                    Some((alternative, action)) = async {
                        Some(Box::pin(self.choose_while_stalled(&destination, known_stall?)).await)
                    } => {
                        next = Some(alternative);
                        is_hedged = action == StallAction::Hedge;
                    }
                }
            }

            if is_hedged {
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
        let resends = attempt.resends;
        if !self.destinations.decide(|balancer, around, now| balancer.may_resend(&mut self.call, resends, around, now))
        {
            return Some(ended);
        }

        attempt.resends += 1;
        attempt.future.set(start(AttemptStart::Resend(ended.0), attempt.stall_signal));
        None
    }

    fn choose(&mut self, now: Instant) -> NextStep {
        self.destinations.decide_at(now, |balancer, around, now| balancer.choose(&mut self.call, around, now))
    }

    /// Chooses at `until`, and again for as long as the call has to wait.
    async fn choose_from(&mut self, mut until: Instant) -> Option<Choice> {
        loop {
            sleep_until(until).await;
            match self.choose(Instant::now()) {
                NextStep::Attempt(choice) => return Some(choice),
                NextStep::Wait(later) => until = later.into(),
                NextStep::Fail => return None,
            }
        }
    }

    /// Returns the destination to switch or hedge to while the attempt at `key` is stalled. Never resolves if there is
    /// none.
    async fn choose_while_stalled(&mut self, key: &UpstreamKey, attempt: AttemptStall) -> (Choice, StallAction) {
        let AttemptStall { stall, is_sent } = attempt;
        let stalled = StalledAttempt { key, since: stall.since.into(), severe_at: stall.severe_at.into(), is_sent };
        self.destinations.decide(|balancer, _, now| balancer.begin_stall(&self.call, stalled, now));

        let mut winner = None;
        loop {
            let action = self.destinations.decide(|balancer, around, now| {
                balancer.decide_stall(&mut self.call, stalled, winner.as_mut(), around, now)
            });
            match (action, winner.take()) {
                (StallAction::Race, _) => tokio::select! {
                    biased;
                    () = self.wait_for_change(key) => {}
                    found = self.find_responsive(stalled) => winner = Some(found),
                },
                (StallAction::Switch | StallAction::Hedge, Some(found)) => return (found, action),
                (StallAction::Wait(Some(until)), _) => sleep_until(until.into()).await,
                _ => pending().await,
            }
        }
    }

    fn record_answer(&self, key: &UpstreamKey) {
        self.destinations.decide(|balancer, _, now| balancer.record_answer(&self.call, key, now));
    }

    /// Records an attempt that got no response.
    pub(crate) fn record_failure(&mut self, pick: &mut Pick, failure: AttemptFailure) {
        let AttemptFailure { delivery, ref reason, .. } = failure;
        let service = &self.destinations.service.name;
        tracing::debug!(%service, upstream = ?pick.key(), reason, ?delivery, "attempt failed");
        self.destinations
            .decide(|balancer, around, now| balancer.record_failure(&mut self.call, pick, failure, around, now));
    }

    /// Returns whether another attempt may follow a response that the route's retry policy marks as retriable.
    pub(crate) fn may_retry_response(&mut self, pick: &Pick) -> bool {
        self.destinations.decide(|balancer, around, now| balancer.may_retry_response(&mut self.call, pick, around, now))
    }

    /// The failure for the client when no attempt is left. `None` if there was no destination.
    pub(crate) fn failure(&self) -> Option<&AttemptFailure> {
        self.call.failure()
    }
}

#[cfg(test)]
mod tests;
