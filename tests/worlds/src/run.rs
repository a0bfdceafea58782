//! Runs the calls of one world, event by event.
//!
//! A *page* makes *calls*, one for each step and try. A call sends *requests*, one for each attempt of its proxy. A
//! request lives on at its instance if that does not notice that the caller has gone.

mod arena;
mod arrivals;
mod callers;
mod direct;
mod instances;
mod mesh;
mod pools;
mod requests;
mod schedule;

#[cfg(test)]
mod tests;

use arena::{Arena, Id};
pub(crate) use arrivals::{PageStart, draw_arrivals};
use callers::{Call, Client, Page};
pub(crate) use direct::Split;
use instances::Instance;
use mesh::{Mesh, MeshEvent};
use requests::{Reply, Request};
use schedule::Schedule;

use crate::world::World;

/// The time that a packet takes within a cluster, in seconds.
const LOCAL_DELAY: f64 = 0.000_1;
/// The time that a proxy adds in each direction.
const PROXY_DELAY: f64 = 0.000_05;

/// The way in which calls find their instances.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Way<'w> {
    Isthmus,
    /// Callers use their own region's live instances in turn.
    NoMesh,
    /// The same until the first event. From then on they divide their calls among the regions.
    Split(&'w Split),
}

/// The end of one page.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(crate) struct PageResult {
    /// Whether all of its calls succeeded, whole, while the caller waited.
    pub(crate) is_good: bool,
    pub(crate) seconds: f32,
    /// The region that gave its last answer. In a chain, that is the last one to which the call has moved.
    pub(crate) answered_by: Option<u8>,
}

/// An act of a proxy or an instance that a timeline shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Incident {
    /// A proxy in the region has ejected an instance.
    Ejection,
    /// A proxy has refused a request to an instance in the region.
    Refusal,
    /// An instance in the region has crashed.
    Crash,
}

/// The results of one run.
#[derive(Debug, Default)]
pub(crate) struct Outcome {
    /// The end of each page, in the order of the arrivals.
    pub(crate) pages: Vec<PageResult>,
    /// Each incident, with its time and region.
    pub(crate) incidents: Vec<(f64, usize, Incident)>,
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// A request reaches its region.
    Arrive(Id<Request>),
    /// The news that its caller has gone reaches it there.
    Depart(Id<Request>),
    /// A reply reaches the caller's side.
    Reply(Id<Call>, Id<Request>, Reply),
    /// An instance finishes a piece of work, unless its timer was set again since.
    WorkDone {
        instance: usize,
        timer: u32,
    },
    /// A request that has waited without working goes on.
    Resume(Id<Request>),
    /// The process with this number of an instance begins to listen.
    Listening {
        instance: usize,
        process: u32,
    },
    /// An instance's speed or state may have changed by time alone.
    Review(usize),
    /// A fault begins or ends.
    Fault(usize, bool),
    Mesh(MeshEvent),
}

struct Run<'w> {
    world: &'w World,
    way: Way<'w>,
    now: f64,
    schedule: Schedule<Event>,
    /// The ends of the callers' patience. There are far more of them than of other events, which they would slow down.
    timeouts: Schedule<Id<Call>>,
    clients: Vec<Client>,
    instances: Vec<Instance>,
    /// The instances of each service in each region.
    deployments: Vec<Vec<std::ops::Range<usize>>>,
    active_faults: Vec<bool>,
    pages: Arena<Page>,
    calls: Arena<Call>,
    requests: Arena<Request>,
    mesh: Mesh<'w>,
    /// The numbers of the pages that have ended, and that the run's observer has not seen yet.
    ended_pages: Vec<usize>,
    outcome: Outcome,
}

/// Runs `arrivals` until each page has ended.
pub(crate) fn run(world: &World, arrivals: &[PageStart], way: Way<'_>) -> Outcome {
    run_while(world, arrivals, way, |_, _| true)
}

/// Runs `arrivals` like [`run`], and shows the end of each page to `goes_on`. Stops when that returns false.
pub(crate) fn run_while(
    world: &World,
    arrivals: &[PageStart],
    way: Way<'_>,
    mut goes_on: impl FnMut(&PageStart, &PageResult) -> bool,
) -> Outcome {
    let mut run = Run {
        world,
        way,
        now: 0.0,
        schedule: Schedule::default(),
        timeouts: Schedule::default(),
        clients: Vec::new(),
        instances: Vec::new(),
        deployments: Vec::new(),
        active_faults: vec![false; world.faults.len()],
        pages: Arena::default(),
        calls: Arena::default(),
        requests: Arena::default(),
        mesh: Mesh::new(world),
        ended_pages: Vec::new(),
        outcome: Outcome { pages: vec![PageResult::default(); arrivals.len()], incidents: Vec::new() },
    };
    run.add_callers();
    run.add_instances();
    if run.has_mesh() {
        run.start_mesh();
    }

    let mut starts = arrivals.iter().enumerate().peekable();
    while starts.peek().is_some() || !run.pages.is_empty() {
        let next_start_at = starts.peek().map_or(f64::INFINITY, |(_, start)| start.at);
        if !run.handle_next_before(next_start_at) {
            let Some((number, start)) = starts.next() else { break };
            run.now = start.at;
            run.begin_page(number, start);
        }
        if !run.ended_pages.drain(..).all(|number| goes_on(&arrivals[number], &run.outcome.pages[number])) {
            break;
        }
    }
    run.outcome
}

impl Run<'_> {
    fn has_mesh(&self) -> bool {
        matches!(self.way, Way::Isthmus)
    }

    fn after(&mut self, delay: f64, event: Event) {
        self.schedule.add(self.now + delay, event);
    }

    fn note(&mut self, region: usize, incident: Incident) {
        self.outcome.incidents.push((self.now, region, incident));
    }

    /// Returns whether there was an event before `limit`.
    fn handle_next_before(&mut self, limit: f64) -> bool {
        let next_event_at = self.schedule.first().map_or(limit, |(at, _)| at.min(limit));
        if let Some((at, call)) = self.timeouts.pop_before(next_event_at) {
            self.now = at;
            self.time_out(call);
            return true;
        }

        let Some((at, event)) = self.schedule.pop_before(limit) else { return false };
        self.now = at;
        match event {
            Event::Arrive(request) => self.arrive(request),
            Event::Depart(request) => self.depart(request),
            Event::Reply(call, request, reply) => self.receive_reply(call, request, reply),
            Event::WorkDone { instance, timer } => self.finish_work(instance, timer),
            Event::Resume(request) => self.resume(request),
            Event::Listening { instance, process } => self.begin_listening(instance, process),
            Event::Review(instance) => self.review(instance),
            Event::Fault(fault, is_active) => self.switch_fault(fault, is_active),
            Event::Mesh(event) => self.handle_mesh_event(event),
        }
        true
    }
}
