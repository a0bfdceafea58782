//! The instances: their workers, their speed, and the faults that strike them.
//!
//! All requests that an instance works on advance at one speed. So it keeps a clock of the work that each has got, and
//! the reading at which each is done.

use std::collections::VecDeque;

use super::requests::{Reply, Request, Stage};
use super::{Event, Id, Incident, Run, Schedule};
use crate::world::{Deployment, Effect};

pub(super) struct Instance {
    pub(super) service: usize,
    pub(super) region: usize,
    pub(super) deployment: Deployment,
    /// The faults that strike it while they are active.
    pub(super) faults: Vec<usize>,
    /// Whether only scaling up adds it.
    is_spare: bool,
    /// The client as which it calls the next service.
    pub(super) client: Option<usize>,

    /// Whether the service lists it. One that has left still finishes its calls.
    pub(super) is_listed: bool,
    /// Whether its machine has no power.
    pub(super) is_silent: bool,
    pub(super) is_listening: bool,
    is_starting: bool,
    /// Counts the processes that have ended.
    pub(super) process: u32,
    restarts_at: f64,
    warm_at: f64,

    /// The requests that wait for a worker or have one.
    pub(super) calls_inside: usize,
    queue: VecDeque<Id<Request>>,
    busy_workers: usize,
    work: WorkClock,
}

#[derive(Default)]
struct WorkClock {
    reading: f64,
    read_at: f64,
    /// The speed of one worker; 0 while the instance hangs.
    full_speed: f64,
    running: usize,
    /// The readings at which requests are done. It may have requests that were dropped.
    ends: Schedule<Id<Request>>,
    timer: u32,
}

impl Instance {
    pub(super) fn is_live(&self) -> bool {
        self.is_listed && self.is_listening
    }

    pub(super) fn is_working(&self) -> bool {
        self.is_listening && self.work.full_speed > 0.0
    }

    /// Whether a caller takes its connection to `process` for open. A silent machine closes none.
    pub(super) fn keeps_connection(&self, process: Option<u32>) -> bool {
        self.is_silent || (self.is_listed && process == Some(self.process))
    }

    fn speed(&self) -> f64 {
        self.work.full_speed * (self.deployment.workers as f64 / self.work.running.max(1) as f64).min(1.0)
    }

    fn advance_to(&mut self, now: f64) {
        self.work.reading += (now - self.work.read_at) * self.speed();
        self.work.read_at = now;
    }

    fn has_free_worker(&self) -> bool {
        self.deployment.shares_speed || self.busy_workers < self.deployment.workers
    }
}

impl Run<'_> {
    pub(super) fn add_instances(&mut self) {
        let world = self.world;
        for (service, shape) in world.services.iter().enumerate() {
            let regions = shape.deployments.iter().enumerate();
            let ranges =
                regions.map(|(region, deployment)| self.add_deployment(service, region, *deployment)).collect();
            self.deployments.push(ranges);
        }
        for (number, fault) in world.faults.iter().enumerate() {
            self.after(fault.during.start, Event::Fault(number, true));
        }
    }

    fn add_deployment(&mut self, service: usize, region: usize, deployment: Deployment) -> std::ops::Range<usize> {
        let faults = || self.world.faults.iter().enumerate();
        let count = deployment.instances;
        // The last instance is never scaled away.
        let strikes = |number| {
            let striking = faults().filter(move |(_, fault)| match fault.effect {
                Effect::ScaleUp(added) => {
                    fault.strikes(service, region, 0, count) && (count..count + added).contains(&number)
                }
                Effect::ScaleDown if number + 1 >= count => false,
                _ => fault.strikes(service, region, number, count),
            });
            striking.map(|(fault, _)| fault).collect::<Vec<_>>()
        };
        let is_added =
            |number| strikes(number).iter().any(|fault| matches!(self.world.faults[*fault].effect, Effect::ScaleUp(_)));
        let all: Vec<_> = (0..).take_while(|number| *number < count || is_added(*number)).map(strikes).collect();

        let first = self.instances.len();
        for (number, faults) in all.into_iter().enumerate() {
            let client = (service + 1 < self.world.services.len()).then(|| self.add_client(region, service + 1));
            let is_spare = number >= count;
            self.instances.push(Instance {
                service,
                region,
                deployment,
                faults,
                is_spare,
                client,
                is_listed: !is_spare,
                is_silent: false,
                is_listening: !is_spare,
                is_starting: false,
                process: 0,
                restarts_at: 0.0,
                warm_at: 0.0,
                calls_inside: 0,
                queue: VecDeque::new(),
                busy_workers: 0,
                work: WorkClock { full_speed: 1.0, ..WorkClock::default() },
            });
        }
        first..self.instances.len()
    }

    pub(super) fn wait_for_worker(&mut self, id: Id<Request>) {
        let request = &mut self.requests[id];
        let number = request.instance();
        request.stage = Stage::Queued;
        self.instances[number].calls_inside += 1;
        self.instances[number].queue.push_back(id);
        self.assign_workers(number);
    }

    fn assign_workers(&mut self, number: usize) {
        while self.instances[number].is_listening
            && self.instances[number].has_free_worker()
            && let Some(id) = self.instances[number].queue.pop_front()
        {
            if self.requests.get(id).is_some() {
                self.instances[number].busy_workers += 1;
                self.begin_work(id);
            }
        }
    }

    pub(super) fn work_on(&mut self, id: Id<Request>, work: f64, after_head: Option<f64>) {
        let request = &mut self.requests[id];
        let number = request.instance();
        request.stage = Stage::Working { after_head };

        let instance = &mut self.instances[number];
        instance.advance_to(self.now);
        instance.work.running += 1;
        instance.work.ends.add(instance.work.reading + work, id);
        self.set_timer(number);
    }

    /// Frees the place of a request that was at `stage` when it ended.
    pub(super) fn leave_instance(&mut self, number: usize, stage: Stage) {
        let instance = &mut self.instances[number];
        instance.calls_inside -= 1;
        if stage != Stage::Queued {
            instance.busy_workers -= 1;
        }
        if matches!(stage, Stage::Working { .. }) {
            instance.advance_to(self.now);
            instance.work.running -= 1;
            self.set_timer(number);
        }
        self.assign_workers(number);
    }

    fn set_timer(&mut self, number: usize) {
        let instance = &mut self.instances[number];
        while instance.work.ends.first().is_some_and(|(_, id)| self.requests.get(*id).is_none()) {
            instance.work.ends.pop();
        }

        instance.work.timer += 1;
        let speed = instance.speed();
        if let Some((done_at, _)) = instance.work.ends.first().filter(|_| speed > 0.0) {
            let event = Event::WorkDone { instance: number, timer: instance.work.timer };
            let delay = (done_at - instance.work.reading).max(0.0) / speed;
            self.after(delay, event);
        }
    }

    pub(super) fn finish_work(&mut self, number: usize, timer: u32) {
        let instance = &mut self.instances[number];
        if instance.work.timer != timer {
            return;
        }
        instance.advance_to(self.now);
        let Some(id) = instance.work.ends.pop() else { return };
        instance.work.running -= 1;
        self.set_timer(number);

        // Between two pieces of work, the request only holds its worker.
        if let Stage::Working { after_head } = std::mem::replace(&mut self.requests[id].stage, Stage::Hanging) {
            self.continue_after_work(id, after_head);
        }
    }

    pub(super) fn switch_fault(&mut self, number: usize, is_active: bool) {
        let fault = &self.world.faults[number];
        self.active_faults[number] = is_active;
        let next_at = fault.flap.map_or(fault.during.end, |period| self.now + period);
        if next_at > self.now && next_at.is_finite() {
            self.schedule.add(next_at, Event::Fault(number, !is_active));
        }

        for instance in 0..self.instances.len() {
            if self.instances[instance].faults.contains(&number) {
                self.review(instance);
            }
        }
    }

    /// Ends an instance's process, which listens again after `restart` seconds and its startup.
    pub(super) fn crash(&mut self, number: usize, restart: f64) {
        self.note(self.instances[number].region, Incident::Crash);
        self.instances[number].restarts_at = self.now + restart;
        self.after(restart, Event::Review(number));
        self.review(number);
    }

    /// Brings an instance into the state that its active faults call for.
    pub(super) fn review(&mut self, number: usize) {
        let instance = &mut self.instances[number];
        let active =
            instance.faults.iter().filter(|fault| self.active_faults[**fault]).map(|fault| &self.world.faults[*fault]);
        let effects: Vec<Effect> = active.filter(|fault| fault.kind.is_none()).map(|fault| fault.effect).collect();

        let is_cold = self.now < instance.warm_at;
        let mut slowdown = instance.deployment.cold_start.filter(|_| is_cold).map_or(1.0, |cold| cold.slowdown);
        for effect in &effects {
            match effect {
                Effect::Slow(ratio) => slowdown *= ratio,
                Effect::Hang => slowdown = f64::INFINITY,
                _ => {}
            }
        }
        instance.advance_to(self.now);
        instance.work.full_speed = slowdown.recip();

        let is_added = effects.iter().any(|effect| matches!(effect, Effect::ScaleUp(_)));
        let was_listed = instance.is_listed;
        instance.is_listed = (is_added || !instance.is_spare) && !effects.contains(&Effect::ScaleDown);
        instance.is_silent = effects.contains(&Effect::LosePower);
        let is_down = instance.is_silent || effects.contains(&Effect::Die) || self.now < instance.restarts_at;

        // An instance that joins the service is a new process.
        let has_joined = instance.is_listed && !was_listed;
        let may_run = instance.is_listed && !is_down;
        if (is_down || has_joined) && (instance.is_listening || instance.is_starting) {
            self.end_process(number);
        }
        if may_run {
            self.start_process(number);
        }
        self.set_timer(number);
        self.gateway_notices(number);
    }

    fn end_process(&mut self, number: usize) {
        let instance = &mut self.instances[number];
        instance.is_listening = false;
        instance.is_starting = false;
        instance.process += 1;
        if let Some(client) = instance.client {
            self.clients[client].idle_connections.clear();
        }

        for id in self.requests.find_all(|request| request.route.instance == Some(number)) {
            if self.instances[number].is_silent {
                self.lose_request(id);
            } else if self.requests.get(id).is_some_and(|request| request.stage != Stage::Outside) {
                self.end_request(id, Reply::Broken);
            }
        }
    }

    fn start_process(&mut self, number: usize) {
        let instance = &mut self.instances[number];
        if !instance.is_listening && !std::mem::replace(&mut instance.is_starting, true) {
            let event = Event::Listening { instance: number, process: instance.process };
            self.schedule.add(self.now + instance.deployment.startup, event);
        }
    }

    pub(super) fn begin_listening(&mut self, number: usize, process: u32) {
        let instance = &mut self.instances[number];
        if instance.process != process {
            return;
        }
        instance.is_starting = false;
        instance.is_listening = true;
        if let Some(cold) = instance.deployment.cold_start {
            instance.warm_at = self.now + cold.lasts;
            self.after(cold.lasts, Event::Review(number));
        }
        self.review(number);
    }
}
