//! The proxy in front of an instance: it asks its limiter before it passes a request on.

use std::collections::BTreeMap;

use isthmus_decision::balancer::RequestRank;
use isthmus_decision::call_kind::CallKind;
use isthmus_decision::overload::{
    Admission, AdmissionTicket, Arrival, ClientKey, Ending, Limiter, WaiterId, instances_asked_max,
};

use super::MeshEvent;
use super::views::{PORT, instance_at};
use crate::run::requests::{Reply, Request};
use crate::run::{Id, Incident, Run};

/// The interval at which a busy limiter's time advances.
const TICK: f64 = 0.025;
/// The time in which a proxy gives up on a connection to an application, and the same for a call of another cluster.
const CONNECT_TIMEOUT: f64 = 2.5;
const LANDING_CONNECT_TIMEOUT: f64 = 0.5;

/// The proxy that protects an instance from a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Receiver {
    OwnSidecar,
    /// The gateway of an instance without a sidecar.
    Gateway,
    /// The sidecar of a caller in the same cluster as such an instance.
    Caller(usize),
}

/// The limiter that one proxy has for one instance.
#[derive(Default)]
pub(super) struct Guard {
    limiter: Limiter,
    waiters: BTreeMap<WaiterId, Id<Request>>,
    is_ticking: bool,
    /// The connections that the proxy keeps for further requests.
    idle_connections: usize,
}

/// A request's state at the proxy in front of its instance.
pub(in crate::run) struct Reception {
    receiver: Receiver,
    rank: RequestRank,
    client: ClientKey,
    /// The further instances that a gateway may ask, last first.
    others: Vec<usize>,
    refusals: usize,
    connect_timeout: f64,
    /// The request's place, with the guard that has given it.
    place: Option<(usize, Place)>,
}

enum Place {
    Waiting(WaiterId),
    Admitted(AdmissionTicket),
}

impl Reception {
    pub(super) fn new(receiver: Receiver, rank: RequestRank, client: u64) -> Self {
        Self {
            receiver,
            rank,
            client: ClientKey(client),
            others: Vec::new(),
            refusals: 0,
            connect_timeout: CONNECT_TIMEOUT,
            place: None,
        }
    }
}

impl Run<'_> {
    fn reception(&mut self, id: Id<Request>) -> &mut Reception {
        self.requests[id].reception.as_mut().expect("the request came through a proxy")
    }

    pub(in crate::run) fn receive_at_proxy(&mut self, id: Id<Request>) {
        let request = &self.requests[id];
        if request.route.instance.is_some() {
            return self.ask_limiter(id);
        }

        // A gateway tries its healthy instances in turn, from a random one.
        let service = &self.mesh.gateways[request.route.region].services[request.service];
        let healthy = service.endpoints.iter().filter(|endpoint| endpoint.is_healthy_on(PORT));
        let mut others: Vec<usize> = healthy.map(|endpoint| instance_at(endpoint.address)).collect();
        let first = self.mesh.dice.below(others.len());
        others.rotate_left(first);
        self.reception(id).others = others;
        self.reception(id).connect_timeout = LANDING_CONNECT_TIMEOUT;
        self.try_next_instance(id);
    }

    /// Goes on after an instance has not taken a request.
    pub(in crate::run) fn try_next_instance(&mut self, id: Id<Request>) {
        self.release_place(id, Ending::Inconclusive);
        let reception = self.reception(id);
        match reception.others.pop().filter(|_| reception.refusals < instances_asked_max()) {
            Some(next) => {
                self.requests[id].route.instance = Some(next);
                self.ask_limiter(id);
            }
            None if reception.refusals > 0 => self.end_request(id, Reply::Busy),
            None => self.end_request(id, Reply::Refused),
        }
    }

    fn ask_limiter(&mut self, id: Id<Request>) {
        let request = &self.requests[id];
        let instance = request.instance();
        let region = request.route.region;
        let kind = &self.world.kinds[request.kind];
        let opens_connection = request.opens_connection;
        let Reception { receiver, rank, client, .. } = *self.reception(id);
        if receiver == Receiver::OwnSidecar && self.instances[instance].is_silent {
            return;
        }
        if opens_connection {
            return self.connect(id);
        }

        let number = *self.mesh.guard_of.entry((receiver, instance)).or_insert_with(|| {
            self.mesh.guards.push(Guard::default());
            self.mesh.guards.len() - 1
        });
        let arrival = Arrival {
            criticality: rank.criticality,
            kind: CallKind::from_call(0, Some((&kind.method, &kind.path))).number(),
            client,
            was_refused: rank.was_refused,
            body_len: Some(0),
        };

        let guard = &mut self.mesh.guards[number];
        match guard.limiter.admit(arrival, self.now) {
            Admission::Admitted(ticket) => {
                self.reception(id).place = Some((number, Place::Admitted(ticket)));
                self.pass_on(id, number);
            }
            Admission::Queued(waiter) => {
                guard.waiters.insert(waiter, id);
                self.reception(id).place = Some((number, Place::Waiting(waiter)));
            }
            Admission::Refused => {
                self.note(region, Incident::Refusal);
                self.reception(id).refusals += 1;
                self.try_next_instance(id);
            }
        }
        self.wake_if_busy(number);
    }

    /// Sends an admitted request to its application. A kept connection to a silent machine swallows it.
    fn pass_on(&mut self, id: Id<Request>, guard: usize) {
        let idle_connections = &mut self.mesh.guards[guard].idle_connections;
        if *idle_connections == 0 {
            return self.connect(id);
        }
        *idle_connections -= 1;
        self.enter_application(id);
    }

    fn connect(&mut self, id: Id<Request>) {
        let is_silent = self.instances[self.requests[id].instance()].is_silent;
        let reception = self.reception(id);
        if is_silent && reception.receiver != Receiver::OwnSidecar {
            let timeout = reception.connect_timeout;
            return self.mesh_event(timeout, MeshEvent::ConnectTimeout(id));
        }
        self.enter_application(id);
    }

    pub(super) fn give_up_connecting(&mut self, id: Id<Request>) {
        if self.requests.get(id).is_some() {
            self.try_next_instance(id);
        }
    }

    /// Has a limiter's verdicts delivered by the next event. Delivering them here would enter the application while it
    /// is in the middle of a change.
    fn wake_if_busy(&mut self, number: usize) {
        let guard = &mut self.mesh.guards[number];
        let has_waiters = !guard.waiters.is_empty();
        if guard.limiter.is_busy() && !std::mem::replace(&mut guard.is_ticking, true) {
            self.mesh_event(TICK, MeshEvent::Tick(number));
        }
        if has_waiters {
            self.mesh_event(0.0, MeshEvent::Verdicts(number));
        }
    }

    pub(super) fn tick(&mut self, number: usize) {
        self.deliver_verdicts(number);
        let guard = &mut self.mesh.guards[number];
        guard.is_ticking = guard.limiter.is_busy();
        if guard.is_ticking {
            self.mesh_event(TICK, MeshEvent::Tick(number));
        }
    }

    pub(super) fn deliver_verdicts(&mut self, number: usize) {
        while let Some((waiter, ticket)) = self.mesh.guards[number].limiter.next_verdict(self.now) {
            let id =
                self.mesh.guards[number].waiters.remove(&waiter).expect("each verdict is for a request that waits");
            let is_admitted = ticket.is_some();
            self.reception(id).place = ticket.map(|ticket| (number, Place::Admitted(ticket)));
            if is_admitted {
                self.pass_on(id, number);
            } else {
                self.note(self.requests[id].route.region, Incident::Refusal);
                self.end_request(id, Reply::Busy);
            }
        }
    }

    /// Frees a request's slot, because its response begins or its connection has ended.
    pub(in crate::run) fn proxy_sees_reply(&mut self, id: Id<Request>, reply: Reply) {
        let is_answer = matches!(reply, Reply::Head | Reply::Status(..500, _));
        self.release_place(id, if is_answer { Ending::Answered } else { Ending::Inconclusive });
    }

    pub(in crate::run) fn proxy_sees_departure(&mut self, id: Id<Request>) {
        self.release_place(id, Ending::Abandoned);
    }

    fn release_place(&mut self, id: Id<Request>, ending: Ending) {
        let Some((number, place)) = self.requests[id].reception.as_mut().and_then(|reception| reception.place.take())
        else {
            return;
        };
        let guard = &mut self.mesh.guards[number];
        guard.idle_connections += usize::from(ending == Ending::Answered);
        match place {
            Place::Admitted(ticket) => guard.limiter.finish(&ticket, ending, self.now),
            Place::Waiting(waiter) => {
                guard.waiters.remove(&waiter);
                guard.limiter.leave(waiter, self.now);
            }
        }
        self.wake_if_busy(number);
    }
}
