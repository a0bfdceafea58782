//! The attempts at a sidecar whose machine has lost power.

use std::time::{Duration, Instant};

use isthmus_decision::balancer::{CallState, Choice, LoadBalancer, SessionRace, StallAction, StalledAttempt};
use isthmus_model::value::round_trip::RoundTrip;

use super::MeshEvent;
use super::calling::{PING_AFTER, Scope};
use crate::run::requests::Route;
use crate::run::{Call, Id, LOCAL_DELAY, Run};

/// The silence within a cluster after which a session is stalled, and the multiple at which any stall is severe.
const LOCAL_HEDGE_DELAY: f64 = 0.75;
const SEVERE_STALL_FACTOR: f64 = 3.0;

pub(super) struct Stall {
    since: f64,
    is_sent: bool,
    /// The destination whose session is about to win the race.
    winner: Option<Choice>,
}

impl<'w> Run<'w> {
    fn hedge_delay(&self, proxy: usize, route: Route) -> f64 {
        if route.region == self.mesh.proxies[proxy].region {
            return LOCAL_HEDGE_DELAY;
        }
        RoundTrip::from_sample(Duration::from_secs_f64(2.0 * route.delay)).hedge_delay().as_secs_f64()
    }

    /// Lets the attempt of a call stall, if its instance has a sidecar that has fallen silent. A request to a session
    /// that is stalled already is not sent.
    pub(in crate::run) fn proxy_loses_peer(&mut self, id: Id<Call>) {
        let Some(call) = self.proxied(id) else { return };
        let Some(route) = call.attempt.as_ref().filter(|attempt| !attempt.has_response).map(|attempt| attempt.route)
        else {
            return;
        };
        let proxy = call.proxy;
        let attempt = call.attempts;
        let Some(instance) = self.silent_sidecar(route) else { return };

        let since = *self.mesh.proxies[proxy].sessions.silent_since.entry(instance).or_insert(self.now + PING_AFTER);
        let stalls_after = since + self.hedge_delay(proxy, route) - self.now;
        if let Some(running) = self.proxied(id).and_then(|call| call.attempt.as_mut()) {
            running.stall = Some(Stall { since, is_sent: stalls_after > 0.0, winner: None });
        }
        self.mesh_event(stalls_after.max(0.0), MeshEvent::Stall(id, attempt));
    }

    /// Runs a decision about the stalled attempt with this `number` of a call, unless that attempt has ended.
    fn decide_about_stall<T>(
        &mut self,
        id: Id<Call>,
        number: u32,
        decision: impl FnOnce(
            &mut LoadBalancer,
            &mut CallState<'w>,
            StalledAttempt<'_>,
            &mut Scope<'_>,
            Instant,
        ) -> Option<T>,
    ) -> Option<T> {
        let call = self.proxied(id).filter(|call| call.attempts == number)?;
        let proxy = call.proxy;
        let attempt = call.attempt.as_ref()?;
        let route = attempt.route;
        let Stall { since, is_sent, .. } = *attempt.stall.as_ref()?;
        let severe_at = self.mesh.instant(since + SEVERE_STALL_FACTOR * self.hedge_delay(proxy, route));
        let since = self.mesh.instant(since);

        self.decide(id, |balancer, call, scope, now| {
            let key = call.attempt.as_ref()?.choice.key();
            decision(balancer, &mut call.state, StalledAttempt { key, since, severe_at, is_sent }, scope, now)
        })
    }

    pub(super) fn handle_stall(&mut self, id: Id<Call>, number: u32) {
        let action = self.decide_about_stall(id, number, |balancer, state, stalled, scope, now| {
            Some(balancer.decide_stall(state, stalled, None, scope, now))
        });
        match action {
            Some(StallAction::Race) => self.race(id, number),
            Some(StallAction::Wait(Some(until))) => self.stall_again_at(id, number, until),
            _ => {}
        }
    }

    fn stall_again_at(&mut self, id: Id<Call>, number: u32, until: Instant) {
        self.mesh_event((self.mesh.seconds(until) - self.now).max(LOCAL_DELAY), MeshEvent::Stall(id, number));
    }

    /// Tests sessions until one answers. Each silent one but the stalled costs a hedge delay.
    fn race(&mut self, id: Id<Call>, number: u32) {
        let Some(call) = self.proxied(id) else { return };
        let proxy = call.proxy;
        let mut race = SessionRace::new(&call.state);
        let mut delay = None;
        while race.has_room() {
            let racer = self.decide_about_stall(id, number, |balancer, state, stalled, scope, now| {
                balancer.choose_racer(state, &mut race, stalled, scope, now)
            });
            let Some((racer, _)) = racer else { return };

            let route = self.route_to(proxy, racer.key());
            if self.silent_sidecar(route).is_some() {
                delay = Some(delay.map_or(0.0, |delay| delay + self.hedge_delay(proxy, route)));
            } else if let Some(stall) = self.stall_of(id) {
                stall.winner = Some(racer);
                return self.mesh_event(delay.unwrap_or(0.0) + 2.0 * route.delay, MeshEvent::RaceWon(id, number));
            }
        }
    }

    fn stall_of(&mut self, id: Id<Call>) -> Option<&mut Stall> {
        self.proxied(id)?.attempt.as_mut()?.stall.as_mut()
    }

    /// Moves a stalled call to the winner of its race. A hedge needs no second attempt: a silent machine never answers.
    pub(super) fn end_race(&mut self, id: Id<Call>, number: u32) {
        let Some(mut winner) = self.stall_of(id).and_then(|stall| stall.winner.take()) else { return };
        let action = self.decide_about_stall(id, number, |balancer, state, stalled, scope, now| {
            Some(balancer.decide_stall(state, stalled, Some(&mut winner), scope, now))
        });
        match action {
            Some(StallAction::Switch | StallAction::Hedge) => {
                self.calls[id].request.take().into_iter().for_each(|request| self.depart(request));
                self.send_attempt(id, winner);
            }
            Some(StallAction::Wait(Some(until))) => self.stall_again_at(id, number, until),
            _ => {}
        }
    }
}
