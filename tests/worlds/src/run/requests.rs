//! A request on its way to an instance, and within the application.

use super::callers::{CallEnd, Owner};
use super::mesh::Reception;
use super::{Call, Event, Id, Run};
use crate::dice::Dice;
use crate::world::{Effect, Failure, Form};

/// The work before the head of a stream: this part of all its work, and at most this many seconds.
const HEAD_SHARE: f64 = 0.1;
const HEAD_SECS_MAX: f64 = 0.05;
/// The part of its work after which a call that is reset breaks.
const RESET_AFTER_SHARE: f64 = 0.9;
/// The time for which a path hangs. That is longer than any caller waits, and then a timeout of the application's own
/// frees the worker.
const HANG_SECS: f64 = 120.0;

/// The way of a request.
#[derive(Clone, Copy, Debug)]
pub(super) struct Route {
    pub(super) region: usize,
    /// `None` until the region's gateway has chosen one.
    pub(super) instance: Option<usize>,
    /// The time that it takes in each direction.
    pub(super) delay: f64,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Reply {
    /// A streamed answer begins.
    Head,
    /// The whole answer has arrived, with this status, from this region.
    Status(u16, usize),
    /// A TCP connection is open.
    Opened(Route),
    /// Nothing listens.
    Refused,
    /// The instance's proxy has refused the request, because the instance is overloaded.
    Busy,
    /// The application has closed the connection.
    Broken,
}

impl Reply {
    /// The end of a call whose last reply this is.
    pub(super) fn call_end(self) -> CallEnd {
        match self {
            Self::Status(status, region) => CallEnd { is_good: status == 200, answered_by: Some(region) },
            _ => CallEnd::UNANSWERED,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Stage {
    /// It has not reached the application.
    Outside,
    /// It waits for a worker.
    Queued,
    /// The instance works on it. A stream has this much work left after its head.
    Working { after_head: Option<f64> },
    /// The instance waits for its own call to the next service.
    Calling(Id<Call>),
    /// The instance waits for news, without a worker.
    Polling,
    /// It holds a worker without working, as when its path hangs.
    Hanging,
}

pub(super) struct Request {
    pub(super) call: Id<Call>,
    pub(super) service: usize,
    pub(super) kind: usize,
    dice: Dice,
    patience: f64,
    pub(super) route: Route,
    /// Whether it only opens a TCP connection.
    pub(super) opens_connection: bool,
    pub(super) stage: Stage,
    pub(super) has_head: bool,
    failure: Option<Failure>,
    /// The other region that has answered its call to the next service, if one has.
    backend_region: Option<usize>,
    /// Set while a proxy stands in front of the instance.
    pub(super) reception: Option<Reception>,
}

impl Request {
    pub(super) fn instance(&self) -> usize {
        self.route.instance.expect("a request that has reached an instance names it")
    }
}

impl Run<'_> {
    pub(super) fn send(&mut self, id: Id<Call>, route: Route) {
        self.send_after(0.0, id, route, None);
    }

    pub(super) fn send_after(&mut self, pause: f64, id: Id<Call>, route: Route, reception: Option<Reception>) {
        let call = &self.calls[id];
        let service = self.clients[call.client].service;
        let request = self.requests.insert(Request {
            call: id,
            service,
            kind: call.kind,
            dice: call.dice.branch(service as u64),
            patience: call.patience,
            route,
            opens_connection: self.world.services[service].pool.is_some() && call.connection.is_none(),
            stage: Stage::Outside,
            has_head: false,
            failure: None,
            backend_region: None,
            reception,
        });
        self.calls[id].request = Some(request);
        self.after(pause + route.delay, Event::Arrive(request));
    }

    pub(super) fn arrive(&mut self, id: Id<Request>) {
        match self.requests.get(id) {
            Some(request) if request.reception.is_some() => self.receive_at_proxy(id),
            Some(_) => self.enter_application(id),
            None => {}
        }
    }

    pub(super) fn enter_application(&mut self, id: Id<Request>) {
        let request = &self.requests[id];
        let instance = &self.instances[request.instance()];
        if instance.is_silent {
            return;
        }
        if !instance.is_listening {
            return self.refuse_connection(id);
        }
        if request.opens_connection {
            return self.end_request(id, Reply::Opened(request.route));
        }

        let region = instance.region;
        let form = self.world.kinds[request.kind].form;
        let shedding = instance.deployment.shedding.filter(|shedding| instance.calls_inside >= shedding.calls_max);
        let failure = self.draw_failure(request);
        match (shedding, failure) {
            (Some(shedding), _) => self.end_request(id, Reply::Status(shedding.status, region)),
            (None, Some(Failure::AtOnce(status))) => self.end_request(id, Reply::Status(status, region)),
            (None, _) if form.waits_for_news() => self.begin_polling(id, failure),
            (None, _) => {
                self.requests[id].failure = failure;
                self.wait_for_worker(id);
            }
        }
    }

    fn refuse_connection(&mut self, id: Id<Request>) {
        if self.requests[id].reception.is_some() {
            self.try_next_instance(id);
        } else {
            self.end_request(id, Reply::Refused);
        }
    }

    /// Lists the effects of the faults that strike `request` at present.
    fn effects_on(&self, request: &Request) -> impl Iterator<Item = (Effect, Option<usize>)> {
        let faults = self.instances[request.instance()].faults.iter().filter(|fault| self.active_faults[**fault]);
        let striking = faults.map(|fault| &self.world.faults[*fault]);
        striking
            .filter(|fault| fault.kind.is_none_or(|kind| kind == request.kind))
            .map(|fault| (fault.effect, fault.kind))
    }

    fn draw_failure(&self, request: &Request) -> Option<Failure> {
        // A retry at another instance has its own luck.
        let mut luck = request.dice.branch(request.instance() as u64);
        self.effects_on(request).find_map(|(effect, _)| match effect {
            Effect::Fail(share, failure) if luck.chance(share) => Some(failure),
            _ => None,
        })
    }

    fn begin_polling(&mut self, id: Id<Request>, failure: Option<Failure>) {
        let is_hanging = self.effects_on(&self.requests[id]).any(|(effect, _)| effect == Effect::Hang);
        let request = &mut self.requests[id];
        if is_hanging {
            return;
        }

        let kind = &self.world.kinds[request.kind];
        request.stage = Stage::Polling;
        request.failure = failure;
        let news_after = request.dice.exponential(kind.median);
        if kind.form == Form::Subscription && !matches!(failure, Some(Failure::AfterWork(_))) {
            self.send_head(id);
        }
        self.after(news_after, Event::Resume(id));
    }

    /// Whether a request waits at a working instance that has no news for it.
    pub(super) fn is_polling_in_vain(&self, request: &Request) -> bool {
        request.stage == Stage::Polling && request.failure.is_none() && self.instances[request.instance()].is_working()
    }

    /// Begins the work on a request that has got a worker.
    pub(super) fn begin_work(&mut self, id: Id<Request>) {
        let request = &self.requests[id];
        let kind = &self.world.kinds[request.kind];
        let mut work =
            request.dice.clone().log_normal(kind.median, kind.sigma) * self.world.services[request.service].work_share;
        let mut is_hanging = false;
        let mut restart = None;
        // The faults of all kinds are in the instance's speed.
        for (effect, _) in self.effects_on(request).filter(|(_, kind)| kind.is_some()) {
            match effect {
                Effect::Slow(ratio) => work *= ratio,
                Effect::Hang => is_hanging = true,
                Effect::Crash(after) => restart = Some(after),
                _ => {}
            }
        }
        if request.failure == Some(Failure::Reset) {
            work *= RESET_AFTER_SHARE;
        }

        let instance = request.instance();
        if is_hanging || restart.is_some() {
            self.requests[id].stage = Stage::Hanging;
            self.after(HANG_SECS, Event::Resume(id));
            return restart.into_iter().for_each(|after| self.crash(instance, after));
        }

        let head_work = (kind.form == Form::Stream).then(|| (HEAD_SHARE * work).min(HEAD_SECS_MAX));
        self.work_on(id, head_work.unwrap_or(work), head_work.map(|head_work| work - head_work));
    }

    /// Goes on with a request whose piece of work is done.
    pub(super) fn continue_after_work(&mut self, id: Id<Request>, after_head: Option<f64>) {
        let request = &self.requests[id];
        let instance = &self.instances[request.instance()];
        match (request.failure, after_head, instance.client) {
            (Some(Failure::AfterWork(status)), ..) => self.end_request(id, Reply::Status(status, instance.region)),
            (_, Some(work), _) => {
                self.send_head(id);
                self.work_on(id, work, None);
            }
            (None, None, Some(client)) => {
                let call = self.add_call(Owner::Request(id), client, request.kind, request.dice, request.patience);
                self.requests[id].stage = Stage::Calling(call);
                self.dispatch(call);
            }
            _ => self.answer(id),
        }
    }

    pub(super) fn continue_after_backend(&mut self, id: Id<Request>, end: CallEnd) {
        let Some(request) = self.requests.get_mut(id) else { return };
        request.backend_region = end.answered_by.filter(|region| *region != request.route.region);
        if !end.is_good {
            request.failure = Some(Failure::AfterWork(500));
        }
        self.answer(id);
    }

    /// Goes on with a request that has polled or hung.
    pub(super) fn resume(&mut self, id: Id<Request>) {
        let Some(request) = self.requests.get_mut(id) else { return };
        if request.stage == Stage::Hanging {
            request.failure = Some(Failure::AfterWork(500));
        }
        if request.stage != Stage::Polling || self.instances[request.instance()].is_working() {
            self.answer(id);
        }
    }

    fn answer(&mut self, id: Id<Request>) {
        let request = &self.requests[id];
        let region = request.backend_region.unwrap_or(request.route.region);
        let reply = match request.failure {
            None => Reply::Status(200, region),
            Some(Failure::AtOnce(status) | Failure::AfterWork(status)) if !request.has_head => {
                Reply::Status(status, region)
            }
            Some(_) => Reply::Broken,
        };
        self.end_request(id, reply);
    }

    fn send_head(&mut self, id: Id<Request>) {
        self.requests[id].has_head = true;
        self.send_reply(id, Reply::Head);
    }

    pub(super) fn end_request(&mut self, id: Id<Request>, reply: Reply) {
        self.send_reply(id, reply);
        self.drop_request(id);
    }

    fn send_reply(&mut self, id: Id<Request>, reply: Reply) {
        let request = &self.requests[id];
        // Only a refusal can come for a silent instance, and it arrives unless the instance's own sidecar has made it.
        let has_sidecar = self.world.regions[request.route.region].servers_have_sidecars;
        if !has_sidecar || request.route.instance.is_none_or(|instance| !self.instances[instance].is_silent) {
            self.schedule.add(self.now + request.route.delay, Event::Reply(request.call, id, reply));
        }
        self.proxy_sees_reply(id, reply);
    }

    /// Handles the news that a request's caller has gone.
    pub(super) fn depart(&mut self, id: Id<Request>) {
        if self.requests.get(id).is_none() {
            return;
        }
        self.proxy_sees_departure(id);

        let Some(request) = self.requests.get(id) else { return };
        let is_dropped = match request.stage {
            Stage::Outside | Stage::Polling => true,
            _ => self.instances[request.instance()].deployment.notices_departure,
        };
        if is_dropped {
            self.drop_request(id);
        }
    }

    pub(super) fn drop_request(&mut self, id: Id<Request>) {
        if let Some(request) = self.requests.remove(id) {
            self.free_resources(request.route, request.stage);
        }
    }

    /// Takes a request out of an instance that has lost power. No reply tells its caller or its proxy.
    pub(super) fn lose_request(&mut self, id: Id<Request>) {
        let Some(&Request { call, route, stage, .. }) = self.requests.get(id) else { return };
        if stage == Stage::Outside {
            if self.calls.get(call).is_some_and(|waiting| waiting.request == Some(id)) {
                self.proxy_loses_peer(call);
            }
            return;
        }

        let Some(request) = self.requests.remove(id) else { return };
        // The new ID keeps the instance's timers from finding it.
        let lost = self.requests.insert(Request { stage: Stage::Outside, ..request });
        match self.calls.get_mut(call).filter(|waiting| waiting.request == Some(id)) {
            Some(waiting) => {
                waiting.request = Some(lost);
                self.proxy_loses_peer(call);
            }
            None => self.depart(lost),
        }
        self.free_resources(route, stage);
    }

    fn free_resources(&mut self, route: Route, stage: Stage) {
        if let Stage::Calling(call) = stage
            && self.calls.get(call).is_some()
        {
            self.hang_up(call);
            self.calls.remove(call);
        }
        if let Some(instance) = route.instance.filter(|_| !matches!(stage, Stage::Outside | Stage::Polling)) {
            self.leave_instance(instance, stage);
        }
    }
}
