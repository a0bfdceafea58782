//! Draws a world from a seed.
//!
//! Each part has its own [`Dice`], so the parts are independent. Later versions may add parts, with dice of their own.
//! They remove none and narrow no range, or their results could not be compared with earlier ones.

use http::Method;

use super::{ColdStart, Deployment, Form, Kind, Load, Pool, Region, Service, Shedding, Spacing, World};
use crate::dice::Dice;

pub(super) const TIME_MIN: f64 = 0.001;
pub(super) const TIME_MAX: f64 = 20.0;
/// The range of the calls per second in the busiest region.
pub(super) const RATE_MIN: f64 = 0.1;
pub(super) const RATE_MAX: f64 = 1_000.0;
pub(super) const PATIENCE_MAX: f64 = 60.0;
/// The least patience is this multiple of the usual time, plus a margin for the network within a cluster.
const PATIENCE_RATIO_MIN: f64 = 1.5;
const PATIENCE_MARGIN: f64 = 0.002;
/// The longest usual time of a page of several calls.
const PAGE_TIME_MAX: f64 = 30.0;
/// The paths of the kinds. The last one is for the path that an event strikes.
pub(super) const KIND_NAMES: [&str; 5] = ["items", "orders", "search", "reports", "legacy"];

/// The habits of one region's callers.
#[derive(Clone, Copy)]
pub(super) struct Habits {
    /// The place of their patience between the least and the most, from 0 to 1 on a logarithmic scale.
    patience: f64,
    tries: usize,
    steps: usize,
    spacing: Spacing,
}

impl Habits {
    fn draw(dice: &mut Dice) -> Self {
        Self {
            patience: dice.unit(),
            tries: dice.one_of(&[1, 1, 1, 2, 3]),
            steps: if dice.chance(0.25) { dice.count(2, 30) } else { 1 },
            spacing: if dice.chance(0.25) { Spacing::Bursts(dice.count(3, 50)) } else { Spacing::Random },
        }
    }

    fn patience_for(self, usual_time: f64) -> f64 {
        let least = (PATIENCE_RATIO_MIN * usual_time + PATIENCE_MARGIN).min(PATIENCE_MAX);
        least * (PATIENCE_MAX / least).powf(self.patience)
    }

    /// Returns the load that makes `call_rate` calls per second of `kind`, for the whole time of `world`.
    pub(super) fn load(self, world: &World, region: usize, kind: usize, call_rate: f64) -> Load {
        let usual_time = world.usual_time(kind);
        let steps_max = if world.kinds[kind].form == Form::Unary { (PAGE_TIME_MAX / usual_time) as usize } else { 1 };
        let steps = self.steps.min(steps_max).max(1);
        let patience = self.patience_for(usual_time * steps as f64);
        Load {
            region,
            kind,
            rate: call_rate / steps as f64,
            spacing: self.spacing,
            during: 0.0..world.measured.end,
            steps,
            outlasts_failures: false,
            tries: self.tries,
            patience,
            deadline: if steps > 1 { patience } else { f64::INFINITY },
            is_spike: false,
        }
    }
}

impl World {
    pub(crate) fn draw(seed: u64) -> Self {
        let regions = draw_regions(&mut Dice::new(seed, "regions"));
        let services = draw_services(&mut Dice::new(seed, "servers"), regions.len());
        let has_pool_in_front = services[0].pool.is_some();
        let (kinds, shares) = draw_kinds(&mut Dice::new(seed, "calls"), has_pool_in_front);
        let mut world = Self {
            seed,
            round_trips: draw_round_trips(&mut Dice::new(seed, "distances"), regions.len()),
            regions,
            services,
            kinds,
            loads: Vec::new(),
            faults: Vec::new(),
            measured: 0.0..0.0,
        };

        let rates = world.size(&mut Dice::new(seed, "load"), &shares);
        world.set_duration(&rates);
        let habits = draw_habits(&mut Dice::new(seed, "callers"), rates.len());
        for (region, (rate, habits)) in rates.iter().zip(&habits).enumerate() {
            for (kind, share) in shares.iter().enumerate() {
                world.loads.push(habits.load(&world, region, kind, rate * share));
            }
        }

        world.draw_events(&mut Dice::new(seed, "events"), &habits);
        world
    }

    /// Draws the rates and how busy each region is, and gives the instances the workers for that. Returns each region's
    /// calls per second.
    fn size(&mut self, dice: &mut Dice, shares: &[f64]) -> Vec<f64> {
        let mut rate = dice.magnitude(RATE_MIN, RATE_MAX);
        let busy: Vec<f64> = self.regions.iter().map(|_| dice.between(0.1, 0.9)).collect();
        let may_idle = dice.chance(0.2);
        let rate_part = dice.unit();
        let workers_min = if dice.chance(0.6) { dice.count(2, 32) } else { 1 };

        // The calls at work in each region, if each instance had one worker.
        let instances = self.services[0].deployments.iter().map(|deployment| deployment.instances as f64);
        let at_work: Vec<f64> = instances.zip(&busy).map(|(count, busy)| count * busy).collect();
        let at_work_max = at_work.iter().copied().fold(0.0, f64::max);

        // Few quick calls cannot keep the workers busy. Some such worlds stay idle. The others get more calls and slower
        // ones.
        let shortfall = workers_min as f64 * at_work_max / (rate * self.time_in_worker(0, shares));
        if shortfall > 1.0 && !may_idle {
            let raised = (rate * shortfall.powf(rate_part)).min(RATE_MAX);
            let slowdown = shortfall * rate / raised;
            self.kinds.iter_mut().for_each(|kind| kind.median = (kind.median * slowdown).min(TIME_MAX));
            rate = raised;
        }

        // Whole workers change the rate a little, so that each region is as busy as was drawn.
        let time = self.time_in_worker(0, shares);
        let workers = (rate * time / at_work_max).floor().max(1.0);
        if rate * time >= at_work_max || !may_idle {
            rate = (workers * at_work_max / time).min(RATE_MAX);
        }
        let rates: Vec<f64> = at_work.iter().map(|own| rate * own / at_work_max).collect();

        for service in 0..self.services.len() {
            let time = self.time_in_worker(service, shares);
            for (region, deployment) in self.services[service].deployments.iter_mut().enumerate() {
                let needed = rates[region] * time / (deployment.instances as f64 * busy[region]);
                deployment.workers = if service == 0 { workers } else { needed.ceil().max(1.0) } as usize;
                if let Some(shedding) = &mut deployment.shedding {
                    shedding.calls_max *= deployment.workers;
                }
            }
        }
        rates
    }

    /// The mean time for which a call needs a worker of `service`. A worker that does not share its speed also waits
    /// for the rest of the chain.
    fn time_in_worker(&self, service: usize, shares: &[f64]) -> f64 {
        let work: f64 = self.kinds.iter().zip(shares).map(|(kind, share)| kind.mean_work() * share).sum();
        let held = if self.services[service].deployments[0].shares_speed { 1 } else { usize::MAX };
        work * self.services[service..].iter().take(held).map(|one| one.work_share).sum::<f64>()
    }

    /// Makes the world long enough for its slowest calls, and for a sample of its rarest ones.
    fn set_duration(&mut self, rates: &[f64]) {
        let slowest = (0..self.kinds.len()).map(|kind| self.usual_time(kind)).fold(0.0, f64::max);
        let rate_max = rates.iter().copied().fold(0.0, f64::max);
        let warm_up = (60.0 / rate_max).clamp(30.0, 300.0).max(3.0 * slowest);
        let duration = (1_000.0 / rate_max).clamp(120.0, 1_800.0).max(10.0 * slowest);
        self.measured = warm_up..warm_up + duration;
    }
}

fn draw_regions(dice: &mut Dice) -> Vec<Region> {
    let draw_sidecars = |dice: &mut Dice| [dice.chance(0.7), dice.chance(0.65)];
    let usual = draw_sidecars(dice);
    let count = dice.one_of(&[2, 2, 3, 4]);

    let draw_region = |_| {
        let [callers_have_sidecars, servers_have_sidecars] = if dice.chance(0.2) { draw_sidecars(dice) } else { usual };
        Region { callers: dice.count(1, 40), callers_have_sidecars, servers_have_sidecars }
    };
    (0..count).map(draw_region).collect()
}

/// Draws the distances, and shortens those for which a way through a third region is shorter.
fn draw_round_trips(dice: &mut Dice, count: usize) -> Vec<Vec<f64>> {
    let pairs = || (0..count).flat_map(|one| (0..one).map(move |other| (one, other)));
    let mut round_trips = vec![vec![0.0; count]; count];
    for (one, other) in pairs() {
        round_trips[one][other] = dice.magnitude(0.001, 0.2).max(dice.magnitude(0.001, 0.2));
        round_trips[other][one] = round_trips[one][other];
    }

    for via in 0..count {
        for (one, other) in pairs() {
            let shortest = round_trips[one][other].min(round_trips[one][via] + round_trips[via][other]);
            round_trips[one][other] = shortest;
            round_trips[other][one] = shortest;
        }
    }
    round_trips
}

/// Draws the chain. Workers are still missing, and a limit on calls is still a multiple of them.
fn draw_services(dice: &mut Dice, regions: usize) -> Vec<Service> {
    let length = dice.one_of(&[1, 1, 1, 1, 1, 1, 2, 2, 3]);
    let weights: Vec<f64> = (0..length).map(|_| dice.between(0.2, 1.0)).collect();
    let mut services = Vec::new();
    for (number, weight) in weights.iter().enumerate() {
        // Only the last service of a chain is a database.
        let has_pool = number + 1 == length && dice.chance(if length == 1 { 0.1 } else { 0.3 });
        let pool = Pool { idle_max: dice.count(2, 50), lifetime: dice.one_of(&[30.0, 300.0, f64::INFINITY]) };
        let shedding = Shedding { calls_max: dice.count(2, 8), status: dice.one_of(&[503, 429]) };
        let cold_start = ColdStart { slowdown: dice.magnitude(1.5, 10.0), lasts: dice.magnitude(2.0, 30.0) };
        let server = Deployment {
            instances: 0,
            workers: 0,
            shares_speed: dice.chance(0.35),
            shedding: dice.chance(0.3).then_some(shedding),
            cold_start: dice.chance(0.35).then_some(cold_start),
            notices_departure: dice.chance(0.5),
            startup: dice.magnitude(0.5, 20.0),
        };

        services.push(Service {
            deployments: (0..regions).map(|_| Deployment { instances: dice.count(1, 20), ..server }).collect(),
            pool: has_pool.then_some(pool),
            work_share: weight / weights.iter().sum::<f64>(),
        });
    }
    services
}

/// Returns the kinds, and each one's share of the calls. The first kind does work.
fn draw_kinds(dice: &mut Dice, are_queries: bool) -> (Vec<Kind>, Vec<f64>) {
    use Form::{LongPoll, Stream, Subscription, Unary};

    let mut kinds = Vec::new();
    let mut weights = Vec::new();
    for name in &KIND_NAMES[..dice.one_of(&[1, 1, 2, 2, 3, 4])] {
        let forms: &[Form] = match (are_queries, kinds.is_empty()) {
            (true, _) => &[Unary],
            (false, true) => &[Unary, Unary, Unary, Unary, Unary, Stream],
            (false, false) => &[Unary, Unary, Unary, Unary, Stream, LongPoll, Subscription],
        };
        let form = dice.one_of(forms);
        let median = dice.magnitude(if form == Unary { TIME_MIN } else { 0.5 }, TIME_MAX);
        let method = [Method::GET, Method::GET, Method::POST, Method::POST, Method::PUT][dice.below(5)].clone();
        kinds.push(Kind::new(method, name, form, median, dice.between(0.05, 0.8)));
        weights.push(dice.magnitude(0.03, 1.0));
    }

    let total: f64 = weights.iter().sum();
    (kinds, weights.iter().map(|weight| weight / total).collect())
}

fn draw_habits(dice: &mut Dice, regions: usize) -> Vec<Habits> {
    let usual = Habits::draw(dice);
    (0..regions).map(|_| if dice.chance(0.25) { Habits::draw(dice) } else { usual }).collect()
}
