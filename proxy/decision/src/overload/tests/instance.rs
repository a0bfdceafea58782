//! A discrete-event model of one instance behind its proxies' limiters. It has a pool of workers and an unbounded
//! queue, and does not notice that a caller has gone.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};

use crate::overload::{Admission, AdmissionTicket, Arrival, Ending, Limiter, WaiterId};

const TICK_SECS: f64 = 0.05;

/// Calls that begin at random times, whatever the answers do.
#[derive(Clone)]
pub(super) struct Load {
    pub(super) rate: f64,
    pub(super) during: Range<f64>,
    pub(super) patience_secs: f64,
    pub(super) tries: u32,
    pub(super) arrival: Arrival,
    /// The median time of a call that begins at a given time, and the deviation of its logarithm.
    pub(super) median_secs: fn(f64) -> f64,
    pub(super) sigma: f64,
    pub(super) needs_worker: bool,
    /// The number of the proxy that the calls pass. An instance without a sidecar has several.
    pub(super) proxy: usize,
}

#[derive(Clone)]
pub(super) struct Scenario {
    pub(super) workers: usize,
    pub(super) loads: Vec<Load>,
    /// The factor by which all times are stretched.
    pub(super) time_scale: f64,
    pub(super) measured: Range<f64>,
}

#[derive(Debug, Default)]
pub(super) struct Results {
    /// For each load, the percentage of its measured calls that were answered in time.
    pub(super) good: Vec<f64>,
    /// The percentage of all loads' measured calls that were answered in time.
    pub(super) all_good: f64,
    pub(super) refused: Vec<usize>,
    /// The last time at which there was a limit.
    pub(super) limited_until: f64,
}

enum Event {
    Arrive(usize),
    Answer(usize),
    GiveUp(usize),
    Tick,
}

enum Place {
    Queued(WaiterId),
    Admitted(AdmissionTicket),
    Ended,
}

struct Call {
    load: usize,
    began_at: f64,
    work_secs: f64,
    tries_left: u32,
    is_good: bool,
}

struct Run<'a> {
    scenario: &'a Scenario,
    /// One for each proxy; empty without protection.
    limiters: Vec<Limiter>,
    now: f64,
    /// By the bits of their time, which sort like the time, and by a sequence number.
    events: BTreeMap<(u64, usize), Event>,
    scheduled: usize,
    calls: Vec<Call>,
    attempts: Vec<(usize, Place)>,
    waiting: BTreeMap<(usize, WaiterId), usize>,
    backlog: VecDeque<usize>,
    idle_workers: usize,
    results: Results,
}

impl Scenario {
    /// Runs the calls of `seed`, which are the same with and without limiters.
    pub(super) fn run(&self, new_limiter: Option<fn() -> Limiter>, seed: u64) -> Results {
        let last_proxy = self.loads.iter().map(|load| load.proxy).max().expect("a load");
        let mut run = Run {
            scenario: self,
            limiters: (0..=last_proxy).filter_map(|_| new_limiter.map(|new| new())).collect(),
            now: 0.0,
            events: BTreeMap::new(),
            scheduled: 0,
            calls: Vec::new(),
            attempts: Vec::new(),
            waiting: BTreeMap::new(),
            backlog: VecDeque::new(),
            idle_workers: self.workers,
            results: Results { refused: vec![0; self.loads.len()], ..Results::default() },
        };
        run.draw_calls(&mut StdRng::seed_from_u64(seed));
        run.schedule(0.0, Event::Tick);

        while let Some(((time, _), event)) = run.events.pop_first() {
            run.now = f64::from_bits(time);
            run.handle(event);
            run.apply_verdicts();
        }
        run.into_results()
    }
}

impl Run<'_> {
    fn draw_calls(&mut self, rng: &mut StdRng) {
        for (index, load) in self.scenario.loads.iter().enumerate() {
            let mut at = load.during.start;
            loop {
                at -= (1.0 - rng.gen_range(0.0..1.0_f64)).ln() / load.rate;
                if at >= load.during.end.min(self.scenario.measured.end) {
                    break;
                }
                let radius = (-2.0 * (1.0 - rng.gen_range(0.0..1.0_f64)).ln()).sqrt();
                let normal = radius * (std::f64::consts::TAU * rng.gen_range(0.0..1.0_f64)).cos();
                let work_secs = (load.median_secs)(at) * (load.sigma * normal).exp();
                self.schedule(at, Event::Arrive(self.calls.len()));
                self.calls.push(Call { load: index, began_at: at, work_secs, tries_left: load.tries, is_good: false });
            }
        }
    }

    fn schedule(&mut self, at: f64, event: Event) {
        self.scheduled += 1;
        self.events.insert((at.to_bits(), self.scheduled), event);
    }

    fn load_of(&self, attempt: usize) -> &Load {
        &self.scenario.loads[self.calls[self.attempts[attempt].0].load]
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Arrive(call) => self.arrive(call),
            Event::Answer(attempt) => {
                if self.end(attempt, Ending::Answered) {
                    self.calls[self.attempts[attempt].0].is_good = true;
                }
                self.idle_workers += usize::from(self.load_of(attempt).needs_worker);
                self.start_work();
            }
            Event::GiveUp(attempt) => {
                if self.end(attempt, Ending::Abandoned) {
                    self.arrive(self.attempts[attempt].0);
                }
            }
            Event::Tick => {
                if self.limiters.iter().any(|limiter| limiter.requests_max().is_some()) {
                    self.results.limited_until = self.now;
                }
                if self.now < 2.0 * self.scenario.measured.end {
                    self.schedule(self.now + TICK_SECS, Event::Tick);
                }
            }
        }
    }

    fn arrive(&mut self, call: usize) {
        let Some(tries_left) = self.calls[call].tries_left.checked_sub(1) else { return };
        self.calls[call].tries_left = tries_left;
        let attempt = self.attempts.len();
        self.attempts.push((call, Place::Ended));

        let Load { patience_secs, arrival, proxy, .. } = *self.load_of(attempt);
        self.schedule(self.now + patience_secs, Event::GiveUp(attempt));

        let time = self.now * self.scenario.time_scale;
        let admission = match self.limiters.get_mut(proxy) {
            Some(limiter) => limiter.admit(arrival, time),
            None => Limiter::default().admit(arrival, time),
        };
        match admission {
            Admission::Admitted(ticket) => self.admit(attempt, ticket),
            Admission::Queued(id) => {
                self.attempts[attempt].1 = Place::Queued(id);
                self.waiting.insert((proxy, id), attempt);
            }
            Admission::Refused => self.refuse(attempt),
        }
    }

    fn apply_verdicts(&mut self) {
        let time = self.now * self.scenario.time_scale;
        for proxy in 0..self.limiters.len() {
            while let Some((id, ticket)) = self.limiters[proxy].next_verdict(time) {
                let attempt = self.waiting.remove(&(proxy, id)).expect("a waiting request");
                match ticket {
                    Some(ticket) => self.admit(attempt, ticket),
                    None => self.refuse(attempt),
                }
            }
        }
    }

    fn refuse(&mut self, attempt: usize) {
        let call = self.attempts[attempt].0;
        self.attempts[attempt].1 = Place::Ended;
        self.results.refused[self.calls[call].load] += 1;
        self.schedule(self.now, Event::Arrive(call));
    }

    fn admit(&mut self, attempt: usize, ticket: AdmissionTicket) {
        self.attempts[attempt].1 = Place::Admitted(ticket);
        if self.load_of(attempt).needs_worker {
            self.backlog.push_back(attempt);
            self.start_work();
        } else {
            self.schedule_answer(attempt);
        }
    }

    fn start_work(&mut self) {
        while self.idle_workers > 0
            && let Some(attempt) = self.backlog.pop_front()
        {
            self.idle_workers -= 1;
            self.schedule_answer(attempt);
        }
    }

    fn schedule_answer(&mut self, attempt: usize) {
        self.schedule(self.now + self.calls[self.attempts[attempt].0].work_secs, Event::Answer(attempt));
    }

    /// Ends an attempt, and returns whether its caller was still waiting.
    fn end(&mut self, attempt: usize, ending: Ending) -> bool {
        let time = self.now * self.scenario.time_scale;
        let proxy = self.load_of(attempt).proxy;
        match (std::mem::replace(&mut self.attempts[attempt].1, Place::Ended), self.limiters.get_mut(proxy)) {
            (Place::Ended, _) => return false,
            (Place::Admitted(ticket), Some(limiter)) => limiter.finish(&ticket, ending, time),
            (Place::Queued(id), Some(limiter)) => {
                self.waiting.remove(&(proxy, id));
                limiter.leave(id, time);
            }
            (_, None) => {}
        }
        true
    }

    fn into_results(self) -> Results {
        let percent_good = |load: Option<usize>| {
            let is_meant = |call: &&Call| {
                self.scenario.measured.contains(&call.began_at) && load.is_none_or(|load| load == call.load)
            };
            let calls = || self.calls.iter().filter(is_meant);
            100.0 * calls().filter(|call| call.is_good).count() as f64 / calls().count().max(1) as f64
        };
        let good = (0..self.scenario.loads.len()).map(|load| percent_good(Some(load))).collect();
        Results { good, all_good: percent_good(None), ..self.results }
    }
}
