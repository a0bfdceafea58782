//! Finds another way for an attempt whose peer does not answer.
//!
//! Dials are raced, but requests are not: a request moves only to a destination whose session is open.

use std::time::Instant;

use super::{AttemptObservation, CallState, Choice, Environment, LoadBalancer};
use crate::outcome::AttemptOutcome;
use crate::plan::UpstreamKey;
use crate::retry::{ATTEMPTS_MAX, AttemptCommand, AttemptEvent, RetrySafety, TriedDestinations};

/// An attempt whose dial or session has been silent for longer than its round trip explains.
#[derive(Clone, Copy, Debug)]
pub struct StalledAttempt<'a> {
    /// Its destination.
    pub key: &'a UpstreamKey,
    /// When the wait for the peer's answer began.
    pub since: Instant,
    /// The time from which the stall counts as a failure of the destination, if another one answers.
    pub severe_at: Instant,
    /// Whether the request has left.
    pub is_sent: bool,
}

/// The shell's next step with a stalled attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StallAction {
    /// Run a [`SessionRace`], and ask again with its winner, or when the open clusters change.
    Race,
    /// Cancel the attempt, and send to the winner.
    Switch,
    /// Keep the attempt running, and also send to the winner. The first response counts.
    Hedge,
    /// Let the attempt go on, and ask again at this time.
    Wait(Option<Instant>),
}

/// The destinations whose sessions are tested for a stalled attempt. The stalled one takes part too.
#[derive(Debug)]
pub struct SessionRace(TriedDestinations);

impl SessionRace {
    /// Begins a race without destinations.
    #[must_use]
    pub fn new(call: &CallState<'_>) -> Self {
        Self(call.tried.clone())
    }

    /// Whether another destination may join.
    #[must_use]
    pub fn has_room(&self) -> bool {
        self.0.racing_count() < ATTEMPTS_MAX as usize
    }
}

impl LoadBalancer {
    /// Records that an attempt has begun to stall.
    pub fn begin_stall(&mut self, call: &CallState<'_>, stalled: StalledAttempt<'_>, now: Instant) {
        // A dial inherits the stall of its path, which another service may have had for long.
        self.record_silence(call, stalled.key, stalled.since.max(call.began), now);
    }

    /// Decides about a stalled attempt. After [`StallAction::Switch`] and [`StallAction::Hedge`], `winner` is the
    /// call's next attempt.
    pub fn decide_stall(
        &mut self,
        call: &mut CallState<'_>,
        stalled: StalledAttempt<'_>,
        winner: Option<&mut Choice>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> StallAction {
        let StalledAttempt { severe_at, is_sent, .. } = stalled;
        let event = AttemptEvent::Stalled { severe_at, is_sent, has_alternative: winner.is_some() };
        let (action, winner) = match (self.command_after(call, event, environment, now), winner) {
            (AttemptCommand::Switch, Some(winner)) => (StallAction::Switch, winner),
            (AttemptCommand::Hedge, Some(winner)) => (StallAction::Hedge, winner),
            (AttemptCommand::FindAlternative, _) => return StallAction::Race,
            (AttemptCommand::Wait(until), _) => return StallAction::Wait(until),
            _ => return StallAction::Wait(None),
        };

        if winner.key() != stalled.key {
            self.record_left_stalled(call, stalled, environment, now);
        }
        call.began = now;
        self.begin_attempt(call, winner, environment, now);
        action
    }

    /// Records that the call has turned from a stalled destination to another one.
    fn record_left_stalled(
        &mut self,
        call: &mut CallState<'_>,
        stalled: StalledAttempt<'_>,
        environment: &dyn Environment,
        now: Instant,
    ) {
        let service = self.open_service(call, environment, now);
        let Some(mut left) = self.select_named(&service, call.properties.port, stalled.key, now) else { return };

        if stalled.severe_at <= now {
            let is_path_alive = environment.has_answered_since(stalled.key, stalled.since);
            let outcome = if is_path_alive { AttemptOutcome::Unreachable } else { AttemptOutcome::ConnectFailed };
            left.purpose = call.purpose();
            self.record(&mut left, AttemptObservation::Ended(outcome), now);
        }
        if stalled.is_sent && call.properties.safety != RetrySafety::Connection {
            call.tried.record_failed(stalled.key, left.proximity, false);
        }
    }

    /// Adds a destination to `race`: first the stalled one, then others. Also returns whether an earlier one has the
    /// same address. Addresses that have been silent since the stall began are the last resort.
    pub fn choose_racer(
        &mut self,
        call: &CallState<'_>,
        race: &mut SessionRace,
        stalled: StalledAttempt<'_>,
        environment: &mut dyn Environment,
        now: Instant,
    ) -> Option<(Choice, bool)> {
        let service = self.open_service(call, environment, now);
        let port = call.properties.port;
        let is_first = race.0.racing_count() == 0;
        let own = is_first.then(|| self.select_named(&service, port, stalled.key, now)).flatten();

        let racer = own.or_else(|| {
            let elsewhere = race.0.with_silent_paths(|key| !environment.has_answered_since(key, stalled.since));
            [&elsewhere, &race.0].into_iter().find_map(|avoided| {
                let choice = self.select_by_load(&service, port, avoided, environment.random(), now)?;
                (!avoided.contains(choice.key())).then_some(choice)
            })
        })?;

        let shares_path = race.0.record_racing(racer.key(), racer.proximity);
        Some((racer, shares_path))
    }
}
