//! The calling side of a proxy: it runs the attempts that its balancer chooses, and records how they end.

use std::sync::Arc;
use std::time::{Duration, Instant};

use http::StatusCode;
use isthmus_decision::balancer::{
    AttemptObservation, CallProperties, CallState, Choice, Environment, LoadBalancer, NextStep,
};
use isthmus_decision::call_kind::CallKind;
use isthmus_decision::failure::{AttemptFailure, Delivery, FailedStep};
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_decision::plan::UpstreamKey;
use isthmus_decision::retry::Payload;
use isthmus_model::service::selection::{Selection, SidecarId};
use isthmus_model::view::Service;

use super::receiving::{Receiver, Reception};
use super::sessions::Sessions;
use super::stalls::Stall;
use super::views::{PORT, instance_at, sidecar_address};
use super::{CLUSTERS, MeshEvent};
use crate::dice::Dice;
use crate::run::requests::{Reply, Route};
use crate::run::{Call, Id, LOCAL_DELAY, PROXY_DELAY, Run};

/// The time after which a session with a new request is pinged. The answer confirms that the request has arrived.
pub(super) const PING_AFTER: f64 = 0.125;
/// The shortest wait after which a proxy takes the close of a TCP client for an abandoned call.
const ABANDONED_WAIT_MIN: f64 = 0.1;

pub(super) struct ProxiedCall<'w> {
    pub(super) proxy: usize,
    pub(super) state: CallState<'w>,
    pub(super) attempt: Option<Attempt>,
    pub(super) attempts: u32,
    /// Whether the call counts against the circuit breaker.
    has_permit: bool,
}

pub(super) struct Attempt {
    pub(super) choice: Choice,
    pub(super) route: Route,
    pub(super) has_response: bool,
    pub(super) stall: Option<Stall>,
}

/// A TCP connection, as its proxy sees it.
pub(in crate::run) struct ProxiedConnection {
    proxy: usize,
    choice: Choice,
    /// When the client sent its first bytes; `None` once the server has answered.
    waits_since: Option<f64>,
}

/// The environment of one decision.
pub(super) struct Scope<'a> {
    dice: &'a mut Dice,
    sessions: &'a mut Sessions,
    service: &'a Arc<Service>,
    /// The round trips from the proxy's region.
    round_trips: &'a [f64],
    now: f64,
}

fn remote_region(key: &UpstreamKey) -> Option<usize> {
    CLUSTERS.iter().position(|cluster| Some(cluster) == key.cluster())
}

impl Environment for Scope<'_> {
    fn random(&mut self) -> u64 {
        self.dice.bits()
    }

    fn changed_service(&self) -> Option<Arc<Service>> {
        Some(self.service.clone())
    }

    fn payload(&self) -> Payload {
        Payload::Whole
    }

    fn other_open_sessions(&mut self, choice: &Choice) -> Option<Vec<UpstreamKey>> {
        self.sessions.others_open(choice.key(), self.round_trips[remote_region(choice.key())?], self.now)
    }

    fn round_trip(&self, key: &UpstreamKey) -> Option<Duration> {
        Some(Duration::from_secs_f64(self.round_trips[remote_region(key)?]))
    }

    /// Gateways do not fail here, so only a local sidecar's address can be silent.
    fn has_answered_since(&self, key: &UpstreamKey, _: Instant) -> bool {
        key.cluster().is_some()
    }
}

impl<'w> Run<'w> {
    /// Returns the proxy's state of a call, unless the call has ended.
    pub(super) fn proxied(&mut self, id: Id<Call>) -> Option<&mut ProxiedCall<'w>> {
        self.calls.get(id)?;
        self.mesh.calls.get_mut(id.slot())?.as_deref_mut()
    }

    /// Runs a decision about a call, and carries out its effects. `None` if the call has ended.
    pub(super) fn decide<T>(
        &mut self,
        id: Id<Call>,
        decision: impl FnOnce(&mut LoadBalancer, &mut ProxiedCall<'w>, &mut Scope<'_>, Instant) -> Option<T>,
    ) -> Option<T> {
        self.calls.get(id)?;
        let now = self.mesh.instant(self.now);
        let call = self.mesh.calls.get_mut(id.slot())?.as_deref_mut()?;
        let number = call.proxy;
        let proxy = &mut self.mesh.proxies[number];
        let mut scope = Scope {
            dice: &mut self.mesh.dice,
            sessions: &mut proxy.sessions,
            service: &self.mesh.gateways[proxy.region].services[proxy.service],
            round_trips: &self.world.round_trips[proxy.region],
            now: self.now,
        };

        let result = decision(&mut proxy.balancer, call, &mut scope, now);
        self.carry_out_effects(number);
        result
    }

    fn observe(&mut self, id: Id<Call>, observation: AttemptObservation) {
        self.decide(id, |balancer, call, _, now| {
            balancer.record(&mut call.attempt.as_mut()?.choice, observation, now);
            Some(())
        });
    }

    pub(in crate::run) fn call_through_proxy(&mut self, id: Id<Call>) {
        let world = self.world;
        let number = self.mesh.proxy_of[self.calls[id].client];
        let now = self.mesh.instant(self.now);
        let proxy = &mut self.mesh.proxies[number];
        let service = self.mesh.gateways[proxy.region].services[proxy.service].clone();
        if proxy.open_calls >= service.traffic_policy(PORT).limits.requests {
            return self.fail_locally(id);
        }
        proxy.open_calls += 1;

        let kind = &world.kinds[self.calls[id].kind];
        let request = world.services[proxy.service].pool.is_none().then_some((&kind.method, &kind.path));
        let state = CallState::new(CallProperties::new(service, PORT, &CLUSTERS[proxy.region], request), now);
        if self.mesh.calls.len() <= id.slot() {
            self.mesh.calls.resize_with(id.slot() + 1, || None);
        }
        self.mesh.calls[id.slot()] =
            Some(Box::new(ProxiedCall { proxy: number, state, attempt: None, attempts: 0, has_permit: true }));
        self.choose_attempt(id);
    }

    pub(super) fn choose_attempt(&mut self, id: Id<Call>) {
        match self.decide(id, |balancer, call, scope, now| Some(balancer.choose(&mut call.state, scope, now))) {
            Some(NextStep::Attempt(choice)) => self.send_attempt(id, choice),
            Some(NextStep::Wait(until)) => {
                self.mesh_event((self.mesh.seconds(until) - self.now).max(0.0), MeshEvent::Choose(id));
            }
            Some(NextStep::Fail) => self.fail_locally(id),
            None => {}
        }
    }

    /// Ends a call with the proxy's own error, which takes its time to reach the caller.
    fn fail_locally(&mut self, id: Id<Call>) {
        self.forget_call(id);
        self.timeouts.add(self.now + 2.0 * LOCAL_DELAY, id);
    }

    fn forget_call(&mut self, id: Id<Call>) -> Option<Box<ProxiedCall<'w>>> {
        let call = self.mesh.calls.get_mut(id.slot())?.take()?;
        self.mesh.proxies[call.proxy].open_calls -= usize::from(call.has_permit);
        Some(call)
    }

    /// Returns the route from a proxy to `key`.
    pub(super) fn route_to(&self, proxy: usize, key: &UpstreamKey) -> Route {
        let proxy = &self.mesh.proxies[proxy];
        let region = remote_region(key).unwrap_or(proxy.region);
        let instance = match key {
            UpstreamKey::Local(address) => Some(instance_at(address.ip())),
            UpstreamKey::Remote(_, _, Selection::Sidecar { id, .. }) => {
                self.deployments[proxy.service][region].clone().find(|one| SidecarId::of(sidecar_address(*one)) == *id)
            }
            UpstreamKey::Remote(..) => None,
        };
        let delay = LOCAL_DELAY + 2.0 * PROXY_DELAY + self.world.round_trips[proxy.region][region] / 2.0;
        Route { region, instance, delay }
    }

    /// Returns the instance of `route`, if its sidecar answers no ping.
    pub(super) fn silent_sidecar(&self, route: Route) -> Option<usize> {
        let has_sidecar = self.world.regions[route.region].servers_have_sidecars;
        route.instance.filter(|instance| has_sidecar && self.instances[*instance].is_silent)
    }

    pub(super) fn send_attempt(&mut self, id: Id<Call>, mut choice: Choice) {
        let client = self.calls[id].client;
        let number = self.mesh.proxy_of[client];
        let route = self.route_to(number, choice.key());
        let proxy = &mut self.mesh.proxies[number];
        let is_remote = route.region != proxy.region;
        let opens_after = if is_remote { proxy.sessions.lease(choice.key(), 2.0 * route.delay, self.now) } else { 0.0 };

        let receiver = match (self.world.regions[route.region].servers_have_sidecars, is_remote || proxy.is_gateway) {
            (true, _) if route.instance.is_some() => Receiver::OwnSidecar,
            (_, true) => Receiver::Gateway,
            (_, false) => Receiver::Caller(number),
        };
        // Workloads are told apart by their identity, and clients without a sidecar by their address.
        let is_session = is_remote || receiver == Receiver::OwnSidecar;
        let workload = if is_session { 1 + proxy.region as u64 } else { 0 };
        let address = if proxy.is_gateway { 1 + client as u64 } else { 0 };
        let reception = Reception::new(receiver, choice.rank(), workload << 32 | address);

        choice.restart_timer(self.mesh.instant(self.now + opens_after));
        let Some(call) = self.proxied(id) else { return };
        call.attempts += 1;
        call.attempt = Some(Attempt { choice, route, has_response: false, stall: None });
        self.send_after(opens_after, id, route, Some(reception));

        if self.silent_sidecar(route).is_some() {
            self.proxy_loses_peer(id);
        } else if let Some(instance) = route.instance {
            self.mesh.proxies[number].sessions.silent_since.remove(&instance);
        }
    }

    pub(in crate::run) fn proxy_receives(&mut self, id: Id<Call>, reply: Reply) {
        let Some(call) = self.proxied(id) else { return };
        let has_response = call.attempt.as_ref().is_some_and(|attempt| attempt.has_response);
        let outcome = match reply {
            Reply::Head => return self.begin_stream(id),
            Reply::Status(status, _) => AttemptOutcome::Status(StatusCode::from_u16(status).expect("a status of HTTP")),
            Reply::Broken if has_response => AttemptOutcome::ConnectionBroken,
            Reply::Broken => return self.retry_after(id, AttemptFailure::no_response(Delivery::Ended, "")),
            Reply::Busy => return self.retry_after(id, AttemptFailure::busy("")),
            Reply::Refused | Reply::Opened(_) => {
                return self.retry_after(id, AttemptFailure::not_delivered(FailedStep::Instance, ""));
            }
        };

        self.observe(id, AttemptObservation::Ended(outcome));
        self.forget_call(id);
        self.end_call(id, reply.call_end());
    }

    /// Records the head of a stream, which counts as a connection from now on.
    fn begin_stream(&mut self, id: Id<Call>) {
        self.observe(id, AttemptObservation::ResponseStarted);
        let Some(call) = self.proxied(id) else { return };
        call.attempt.iter_mut().for_each(|attempt| attempt.has_response = true);
        call.has_permit = false;
        let proxy = call.proxy;
        self.mesh.proxies[proxy].open_calls -= 1;
    }

    fn retry_after(&mut self, id: Id<Call>, failure: AttemptFailure) {
        self.decide(id, |balancer, call, scope, now| {
            let mut attempt = call.attempt.take()?;
            balancer.record_failure(&mut call.state, &mut attempt.choice, failure, scope, now);
            Some(())
        });
        self.choose_attempt(id);
    }

    /// Returns the outcome of a call that its client abandons after waiting since `since`.
    fn abandoned_outcome(&self, id: Id<Call>, choice: &Choice, route: Route, since: f64) -> AttemptOutcome {
        let is_confirmed = self.now > since + PING_AFTER + 2.0 * route.delay && self.silent_sidecar(route).is_none();
        if !is_confirmed && choice.destination().has_session() {
            return AttemptOutcome::Unconfirmed;
        }
        let kind = &self.world.kinds[self.calls[id].kind];
        let request = self.pool_of(id).is_none().then_some((&kind.method, &kind.path));
        AttemptOutcome::Abandoned(CallKind::from_call(PORT, request))
    }

    pub(in crate::run) fn proxy_loses_client(&mut self, id: Id<Call>) {
        let now = self.mesh.instant(self.now);
        if let Some(mut connection) = self.calls[id].connection.take().and_then(|connection| connection.proxied)
            && let Some(since) = connection.waits_since.filter(|since| self.now - since >= ABANDONED_WAIT_MIN)
        {
            let route = self.route_to(connection.proxy, connection.choice.key());
            let outcome = self.abandoned_outcome(id, &connection.choice, route, since);
            let left = AttemptObservation::ClientLeft { since: self.mesh.instant(since), outcome };
            self.mesh.proxies[connection.proxy].balancer.record(&mut connection.choice, left, now);
            self.carry_out_effects(connection.proxy);
        }

        let Some(call) = self.forget_call(id) else { return };
        let Some(Attempt { mut choice, route, has_response, .. }) = call.attempt else { return };
        let outcome = match has_response {
            true => AttemptOutcome::Status(StatusCode::OK),
            false if self.pool_of(id).is_some() => return,
            false => self.abandoned_outcome(id, &choice, route, self.mesh.seconds(choice.waiting_since())),
        };
        self.mesh.proxies[call.proxy].balancer.record(&mut choice, AttemptObservation::Ended(outcome), now);
        self.carry_out_effects(call.proxy);
    }

    pub(in crate::run) fn proxy_opens_connection(&mut self, id: Id<Call>) -> Option<ProxiedConnection> {
        self.observe(id, AttemptObservation::Opened);
        let call = self.forget_call(id)?;
        Some(ProxiedConnection { proxy: call.proxy, choice: call.attempt?.choice, waits_since: Some(self.now) })
    }

    /// Records that a TCP server has answered or closed, unless it has answered before.
    pub(in crate::run) fn proxy_sees_first_reply(&mut self, connection: &mut ProxiedConnection, is_answered: bool) {
        let Some(since) = connection.waits_since.take() else { return };
        let observation = match is_answered {
            true => AttemptObservation::FirstBytes { since: self.mesh.instant(since), is_greeting: false },
            false => AttemptObservation::Ended(AttemptOutcome::Closed),
        };
        let now = self.mesh.instant(self.now);
        self.mesh.proxies[connection.proxy].balancer.record(&mut connection.choice, observation, now);
        self.carry_out_effects(connection.proxy);
    }
}
