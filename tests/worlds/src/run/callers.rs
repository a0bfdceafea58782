//! The callers: their pages, their own retries, and their timeouts.

use std::collections::VecDeque;

use super::pools::Connection;
use super::requests::{Reply, Request, Route};
use super::{Event, Id, PageResult, PageStart, Run};
use crate::dice::Dice;

/// How many timeouts the schedule may have for each open call. Most calls end long before theirs, and a short schedule
/// is quicker.
const TIMEOUTS_PER_CALL_MAX: usize = 4;
/// A schedule up to this length is quick anyway.
const TIMEOUTS_KEPT: usize = 64;

/// A process that makes calls: a caller, or an instance that calls the next service of the chain.
pub(super) struct Client {
    pub(super) region: usize,
    /// The service that it calls.
    pub(super) service: usize,
    /// Counts its calls without a mesh. It begins at the client's number, so that not all use the same instance first.
    pub(super) turn: usize,
    pub(super) idle_connections: VecDeque<Connection>,
}

pub(super) struct Page {
    number: usize,
    load: usize,
    client: usize,
    dice: Dice,
    began: f64,
    step: usize,
    tries: usize,
    has_failed: bool,
}

#[derive(Clone, Copy)]
pub(super) enum Owner {
    Page(Id<Page>),
    /// A request whose instance calls the next service.
    Request(Id<Request>),
}

pub(super) struct Call {
    owner: Owner,
    pub(super) client: usize,
    pub(super) kind: usize,
    /// Fixes the call's work and its luck, so that they are the same in every run.
    pub(super) dice: Dice,
    /// The caller's timeout, which the services of a chain use for their own calls too.
    pub(super) patience: f64,
    /// The request whose reply the call waits for.
    pub(super) request: Option<Id<Request>>,
    /// The connection that carries the call, if it is a query.
    pub(super) connection: Option<Box<Connection>>,
}

/// The end of a call, as its caller sees it.
#[derive(Clone, Copy)]
pub(super) struct CallEnd {
    pub(super) is_good: bool,
    pub(super) answered_by: Option<usize>,
}

impl CallEnd {
    pub(super) const UNANSWERED: Self = Self { is_good: false, answered_by: None };
}

impl Run<'_> {
    /// Adds the callers of all regions, which are the first clients.
    pub(super) fn add_callers(&mut self) {
        for (number, region) in self.world.regions.iter().enumerate() {
            for _ in 0..region.callers {
                self.add_client(number, 0);
            }
        }
    }

    pub(super) fn add_client(&mut self, region: usize, service: usize) -> usize {
        let number = self.clients.len();
        self.clients.push(Client { region, service, turn: number, idle_connections: VecDeque::new() });
        number
    }

    pub(super) fn begin_page(&mut self, number: usize, start: &PageStart) {
        let PageStart { at, load, caller, dice } = *start;
        let earlier_regions = &self.world.regions[..self.world.loads[load].region];
        let client = earlier_regions.iter().map(|region| region.callers).sum::<usize>() + caller;
        let page =
            self.pages.insert(Page { number, load, client, dice, began: at, step: 0, tries: 0, has_failed: false });
        self.try_step(page);
    }

    fn try_step(&mut self, id: Id<Page>) {
        let page = &mut self.pages[id];
        let load = &self.world.loads[page.load];
        page.tries += 1;

        let dice = page.dice.branch(page.step as u64).branch(page.tries as u64);
        let client = page.client;
        let patience = load.patience.min(page.began + load.deadline - self.now);
        let call = self.add_call(Owner::Page(id), client, load.kind, dice, patience);
        self.dispatch(call);
    }

    pub(super) fn add_call(&mut self, owner: Owner, client: usize, kind: usize, dice: Dice, patience: f64) -> Id<Call> {
        let call = self.calls.insert(Call { owner, client, kind, dice, patience, request: None, connection: None });
        self.timeouts.add(self.now + patience, call);
        if self.timeouts.len() > TIMEOUTS_PER_CALL_MAX * self.calls.len() + TIMEOUTS_KEPT {
            self.timeouts.retain(|call| self.calls.get(*call).is_some());
        }
        call
    }

    /// Sends a new call on its way.
    pub(super) fn dispatch(&mut self, call: Id<Call>) {
        let region = self.region_for(call);
        if self.reuse_connection(call, region) {
            return;
        }
        match region {
            Some(region) => self.call_directly(call, region),
            None => self.call_through_proxy(call),
        }
    }

    pub(super) fn receive_reply(&mut self, call: Id<Call>, request: Id<Request>, reply: Reply) {
        let Some(waiting) = self.calls.get_mut(call).filter(|waiting| waiting.request == Some(request)) else { return };
        if !matches!(reply, Reply::Head) {
            waiting.request = None;
        }

        match reply {
            _ if waiting.connection.is_some() => self.end_query(call, reply),
            Reply::Opened(route) => self.use_new_connection(call, route),
            _ if self.has_mesh() => self.proxy_receives(call, reply),
            Reply::Head => {}
            _ => self.end_call(call, reply.call_end()),
        }
    }

    /// Returns the route of a call without a proxy.
    pub(super) fn route_without_proxy(&self, call: Id<Call>, instance: usize) -> Route {
        let from = self.clients[self.calls[call].client].region;
        let region = self.instances[instance].region;
        Route {
            region,
            instance: Some(instance),
            delay: super::LOCAL_DELAY + self.world.round_trips[from][region] / 2.0,
        }
    }

    pub(super) fn time_out(&mut self, id: Id<Call>) {
        let Some(call) = self.calls.get(id) else { return };
        let waiting = call.request.and_then(|request| self.requests.get(request));
        let polled = waiting.filter(|request| self.is_polling_in_vain(request));
        let end = CallEnd { is_good: polled.is_some(), answered_by: polled.map(|request| request.route.region) };

        self.hang_up(id);
        self.end_call(id, end);
    }

    /// Lets everything on the way of a call know that its caller has gone.
    pub(super) fn hang_up(&mut self, id: Id<Call>) {
        let call = &mut self.calls[id];
        if let Some(request) = call.request.take()
            && let Some(sent) = self.requests.get(request)
        {
            self.after(sent.route.delay, Event::Depart(request));
        }
        if self.has_mesh() {
            self.proxy_loses_client(id);
        }
    }

    pub(super) fn end_call(&mut self, id: Id<Call>, end: CallEnd) {
        match self.calls.remove(id).map(|call| call.owner) {
            Some(Owner::Page(page)) => self.continue_page(page, end),
            Some(Owner::Request(request)) => self.continue_after_backend(request, end),
            None => {}
        }
    }

    fn continue_page(&mut self, id: Id<Page>, end: CallEnd) {
        let page = &mut self.pages[id];
        let load = &self.world.loads[page.load];
        // A timer that was set for the deadline may fire a rounding error before it.
        let has_time = self.now + 1e-9 < page.began + load.deadline;
        if end.is_good || page.tries == load.tries {
            page.has_failed |= !end.is_good;
            page.step += 1;
            page.tries = 0;
        }

        let is_complete = page.step == load.steps;
        if !is_complete && has_time && (!page.has_failed || load.outlasts_failures) {
            return self.try_step(id);
        }
        self.outcome.pages[page.number] = PageResult {
            is_good: is_complete && !page.has_failed,
            seconds: (self.now - page.began) as f32,
            answered_by: end.answered_by.map(|region| region as u8),
        };
        self.ended_pages.push(page.number);
        self.pages.remove(id);
    }
}
