//! Answers the balancer's questions about a call's sessions, body and service, and starts the tasks that it asks for.

use std::sync::Arc;
use std::time::Duration;

use isthmus_decision::balancer::{AttemptObservation, BalancerEffect, Choice, Environment, LoadBalancer};
use isthmus_decision::failure::AttemptFailure;
use isthmus_decision::plan::UpstreamKey;
use isthmus_decision::retry::Payload;
use isthmus_model::view::{Service, Site};
use tokio::time::Instant;

use crate::http::replay::Replay;
use crate::upstream::balance::probes::Prober;
use crate::upstream::balance::{Balancer, Pick, PortBalancer};
use crate::upstream::session::{PendingSession, SessionPool, SessionReadiness};

/// The destinations of one call, and the means to reach them.
pub(crate) struct Destinations<'a> {
    pub(crate) balancer: &'a Balancer,
    pub(crate) traffic: &'a Arc<PortBalancer>,
    pub(crate) sessions: &'a SessionPool,
    pub(crate) site: &'a Arc<Site>,
    pub(crate) service: &'a Arc<Service>,
    /// Returns the service if it has changed. During an attempt, an instance may become unready or lose its address.
    pub(crate) refresh: &'a (dyn Fn() -> Option<Arc<Service>> + Sync),
    pub(crate) port: u16,
    /// The request's body; `None` for a TCP connection.
    pub(crate) body: Option<&'a Replay>,
}

/// The environment of one decision.
struct DecisionScope<'a> {
    destinations: &'a Destinations<'a>,
    /// The dial that the question for open sessions has started.
    opening: Option<PendingSession>,
}

impl Environment for DecisionScope<'_> {
    fn random(&mut self) -> u64 {
        self.destinations.balancer.random()
    }

    fn changed_service(&self) -> Option<Arc<Service>> {
        (self.destinations.refresh)()
    }

    fn payload(&self) -> Payload {
        match self.destinations.body {
            None | Some(Replay::Whole(..)) => Payload::Whole,
            Some(body) => body.buffered_len().map_or(Payload::NotReplayable, Payload::Streamed),
        }
    }

    fn other_open_sessions(&mut self, choice: &Choice) -> Option<Vec<UpstreamKey>> {
        let Destinations { sessions, service, .. } = self.destinations;
        let readiness = sessions.session_readiness(choice.destination(), choice.key(), &service.name);
        let SessionReadiness::Others(open, opening) = readiness else { return None };
        self.opening = opening;
        Some(open)
    }

    fn round_trip(&self, key: &UpstreamKey) -> Option<Duration> {
        self.destinations.sessions.round_trip(key)
    }

    fn has_answered_since(&self, key: &UpstreamKey, since: std::time::Instant) -> bool {
        self.destinations.sessions.has_answered_since(key, since.into())
    }
}

impl Destinations<'_> {
    /// Runs a decision about the call with the present time, and carries out its effects.
    pub(super) fn decide<T>(
        &self,
        decision: impl FnOnce(&mut LoadBalancer, &mut dyn Environment, std::time::Instant) -> T,
    ) -> T {
        self.decide_at(Instant::now(), decision)
    }

    pub(super) fn decide_at<T>(
        &self,
        now: Instant,
        decision: impl FnOnce(&mut LoadBalancer, &mut dyn Environment, std::time::Instant) -> T,
    ) -> T {
        let mut scope = DecisionScope { destinations: self, opening: None };
        let (result, effects) = self.traffic.decide_at(now, |balancer, now| decision(balancer, &mut scope, now));
        if let Some(effects) = effects {
            self.start_tasks(effects, scope.opening);
        }
        result
    }

    #[cold]
    fn start_tasks(&self, effects: Vec<BalancerEffect>, mut opening: Option<PendingSession>) {
        for effect in effects {
            let BalancerEffect::Displaced(choice) = effect else {
                self.prober().start(effect);
                continue;
            };
            if let Some(opening) = opening.take() {
                tokio::spawn(record_background_dial(self.pick(*choice), opening));
            }
        }
    }

    pub(super) fn pick(&self, choice: Choice) -> Pick {
        let prober = choice.is_watched().then(|| Box::new(self.prober()));
        Pick { choice, traffic: self.traffic.clone(), prober }
    }

    fn prober(&self) -> Prober {
        Prober {
            traffic: self.traffic.clone(),
            service: self.service.clone(),
            port: self.port,
            sessions: self.sessions.clone(),
            site: self.site.clone(),
            instances: self.balancer.instances.clone(),
        }
    }
}

/// Records the end of a dial to the destination of `pick`, whose request has gone elsewhere.
async fn record_background_dial(mut pick: Pick, opening: PendingSession) {
    match opening.wait_for_error().await {
        None => pick.record(AttemptObservation::SessionUnused),
        Some(error) => pick.record_ending(AttemptFailure::from(error).ending),
    }
}
