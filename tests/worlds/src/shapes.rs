//! The worlds that were also run with real processes, and the figures of those runs. A test holds the simulation within
//! ten points of each.
//!
//! The figures of `brownout` and `overload` are those of the benchmarks with these names. The other shapes ran in
//! network namespaces, with a sidecar for each caller and instance. Those of the survivor and of the streams vary
//! between runs, and are means of five and four. A change of the decisions needs new measurements.

pub(crate) mod sketch;

use http::Method;
use sketch::{Sketch, queueing};

use crate::run::{PageResult, PageStart, Way, draw_arrivals, run};
use crate::world::{Deployment, Effect, Failure, Form, Kind, Pool, Shedding, Spacing, World};

/// The number of seeds over which a figure is averaged.
const SEEDS: u64 = 10;

pub(crate) struct Shape {
    pub(crate) name: String,
    world: World,
    pub(crate) figures: Vec<Figure>,
}

/// A percentage of the measured pages.
pub(crate) struct Figure {
    has_mesh: bool,
    /// The load whose pages count; `None` for all.
    load: Option<usize>,
    counted: Counted,
    /// The percentage with real processes.
    pub(crate) real: f64,
}

#[derive(Clone, Copy)]
enum Counted {
    Good,
    GoodWithin(f32),
    AnsweredBy(u8),
}

fn mesh(load: usize, counted: Counted, real: f64) -> Figure {
    Figure { has_mesh: true, load: Some(load), counted, real }
}

fn direct(load: usize, real: f64) -> Figure {
    Figure { has_mesh: false, ..mesh(load, Counted::Good, real) }
}

impl Shape {
    fn new(name: &str, world: World, figures: impl Into<Vec<Figure>>) -> Self {
        Self { name: name.to_owned(), world, figures: figures.into() }
    }

    pub(crate) fn describe(&self, figure: &Figure) -> String {
        let region = |number: usize| crate::world::REGION_NAMES[number];
        let callers = figure.load.map_or("all", |load| region(self.world.loads[load].region));
        let counted = match figure.counted {
            Counted::Good | Counted::GoodWithin(_) => "good".to_owned(),
            Counted::AnsweredBy(by) => format!("answered by {}", region(by.into())),
        };
        format!("callers in {callers}, {}: {counted}", if figure.has_mesh { "Isthmus" } else { "no mesh" })
    }

    /// Returns the simulated value of each figure.
    pub(crate) fn simulate(&self) -> Vec<f64> {
        let mut means = vec![0.0; self.figures.len()];
        for seed in 0..SEEDS {
            let world = World { seed, ..self.world.clone() };
            let arrivals = draw_arrivals(&world);
            let [without, with] = [Way::NoMesh, Way::Isthmus].map(|way| run(&world, &arrivals, way).pages);
            for (mean, figure) in means.iter_mut().zip(&self.figures) {
                *mean +=
                    figure.percent(&world, &arrivals, if figure.has_mesh { &with } else { &without }) / SEEDS as f64;
            }
        }
        means
    }
}

impl Figure {
    fn percent(&self, world: &World, arrivals: &[PageStart], results: &[PageResult]) -> f64 {
        let is_meant =
            |start: &PageStart| world.measured.contains(&start.at) && self.load.is_none_or(|load| load == start.load);
        let meant = || arrivals.iter().zip(results).filter(|(start, _)| is_meant(start)).map(|(_, result)| result);
        let counts = |result: &&PageResult| match self.counted {
            Counted::Good => result.is_good,
            Counted::GoodWithin(seconds) => result.is_good && result.seconds < seconds,
            Counted::AnsweredBy(region) => result.answered_by == Some(region),
        };
        100.0 * meant().filter(counts).count() as f64 / meant().count() as f64
    }
}

pub(crate) fn all() -> Vec<Shape> {
    let mut shapes = vec![chatty_caller(), error_bursts(), pool_after_restart()];
    shapes.extend(nearest_region());
    shapes.extend(poison());
    shapes.extend(survivor());
    shapes.extend(token_streams());
    shapes.extend(brownouts());
    shapes.extend(overloads());
    shapes
}

fn errors(share: f64, status: u16) -> Effect {
    Effect::Fail(share, Failure::AfterWork(status))
}

/// A page makes 12 calls, whose retries hide the errors of its own region. The other one is too far for its deadline.
fn chatty_caller() -> Shape {
    let mut sketch = Sketch::new(&[0.1], 0.003, 0.0);
    sketch.0.kinds[0].method = Method::GET;
    let pages = sketch.load(0, 2.0, 1.0);
    pages.spacing = Spacing::Even;
    pages.steps = 12;
    pages.tries = 3;
    pages.deadline = 1.0;
    sketch.fault(0, errors(0.1, 503), 15.0);
    Shape::new("chatty caller", sketch.measured(40.0..110.0), [mesh(0, Counted::Good, 5.0), direct(0, 97.1)])
}

/// Every 5 s, a job asks 40 times for a path that fails everywhere.
fn error_bursts() -> Shape {
    let mut sketch = Sketch::new(&[0.04], 0.4, 0.3);
    (0..2).for_each(|region| sketch.serve(region, queueing(3, 3)));
    sketch.0.kinds.push(Kind::new(Method::POST, "legacy", Form::Unary, 0.000_1, 0.0));
    sketch.load(0, 13.0, 2.0);
    let job = sketch.load(0, 0.2, 30.0);
    job.kind = 1;
    job.spacing = Spacing::Even;
    job.during.start = 20.0;
    job.steps = 40;
    job.outlasts_failures = true;
    let fault = sketch.fault(0, errors(1.0, 500), 20.0);
    fault.region = None;
    fault.kind = Some(1);

    let figures = [mesh(0, Counted::Good, 97.0), mesh(0, Counted::AnsweredBy(1), 2.0), direct(0, 100.0)];
    Shape::new("error bursts", sketch.measured(20.0..110.0), figures)
}

/// Ten connections are busy while their only instance restarts.
fn pool_after_restart() -> Shape {
    let mut sketch = Sketch::new(&[0.08], 0.001, 0.0);
    (0..2).for_each(|region| sketch.serve(region, queueing(1, 100)));
    sketch.0.services[0].pool = Some(Pool { idle_max: 1, lifetime: f64::INFINITY });
    sketch.0.regions[0].callers = 10;
    sketch.load(0, 10.0, 30.0).spacing = Spacing::Even;
    sketch.fault(0, Effect::Die, 12.0).during.end = 15.0;
    Shape::new("pool after a restart", sketch.measured(74.0..75.0), [mesh(0, Counted::AnsweredBy(1), 100.0)])
}

/// One of the other regions is near, and the other one is the first by name.
fn nearest_region() -> [Shape; 2] {
    [("fails", errors(1.0, 500), [98.9, 0.0]), ("dies", Effect::Die, [100.0, 78.4])].map(
        |(name, effect, [good, near])| {
            let mut sketch = Sketch::new(&[0.11, 0.01], 0.01, 0.0);
            sketch.load(0, 10.0, 30.0);
            sketch.fault(0, effect, 15.0);
            let figures = [mesh(0, Counted::Good, good), mesh(0, Counted::AnsweredBy(2), near)];
            Shape::new(&format!("nearest region, own {name}"), sketch.measured(45.0..90.0), figures)
        },
    )
}

/// One GET crashes whichever instance takes it.
fn poison() -> [Shape; 2] {
    [1, 3].map(|size| {
        let mut sketch = Sketch::new(&[0.04], 0.01, 0.0);
        sketch.0.kinds.push(Kind::new(Method::GET, "legacy", Form::Unary, 0.01, 0.0));
        for region in 0..2 {
            sketch.serve(region, queueing(size, 10_000));
            sketch.load(region, 3.0, 2.0);
        }
        let poison = sketch.load(0, 0.001, 30.0);
        poison.kind = 1;
        poison.spacing = Spacing::Even;
        poison.during.start = 10.0;
        poison.tries = size;
        let fault = sketch.fault(0, Effect::Crash(1_000.0), 9.0);
        fault.region = None;
        fault.kind = Some(1);

        let figures = [mesh(0, Counted::Good, 0.0), mesh(1, Counted::Good, 0.0), direct(0, 0.0), direct(1, 100.0)];
        Shape::new(&format!("poison, {size} + {size} instances"), sketch.measured(10.5..20.0), figures)
    })
}

/// A region dies, and the other one has room for half of its calls or less.
fn survivor() -> [Shape; 3] {
    let sheds = Some(Shedding { calls_max: 8, status: 503 });
    [
        ("patient callers", 4.4, 30.0, None, [65.8, 64.7]),
        ("the application sheds", 4.4, 5.0, sheds, [70.4, 68.3]),
        ("a large region", 12.0, 3.0, None, [19.4, 99.4]),
    ]
    .map(|(name, lost_rate, patience, shedding, [moved, own])| {
        let mut sketch = Sketch::new(&[0.04], 0.4, 0.3);
        sketch.serve(0, queueing(1, 10_000));
        sketch.serve(1, Deployment { shedding, ..queueing(1, 2) });
        sketch.load(0, lost_rate, patience);
        sketch.load(1, 2.4, patience);
        sketch.fault(0, Effect::Die, 20.0);
        let figures = [mesh(0, Counted::Good, moved), mesh(1, Counted::Good, own), direct(1, 100.0)];
        Shape::new(&format!("survivor, {name}"), sketch.measured(50.0..110.0), figures)
    })
}

/// Answers stream for 7 s, and the own region refuses a fifth. The other one slows down under load, or breaks them.
fn token_streams() -> [Shape; 2] {
    let sketch = |far_workers, far_rate| {
        let mut sketch = Sketch::new(&[0.04], 7.25, 0.0);
        sketch.0.kinds[0].form = Form::Stream;
        for (region, workers, rate) in [(0, 10_000, 5.0), (1, far_workers, far_rate)] {
            sketch.serve(region, Deployment { shares_speed: true, notices_departure: true, ..queueing(3, workers) });
            sketch.load(region, rate, 15.0);
        }
        sketch.fault(0, errors(0.2, 503), 20.0);
        sketch
    };

    let slow = sketch(6, 1.2);
    let slow_figures = [mesh(0, Counted::Good, 4.3), mesh(1, Counted::Good, 0.0), direct(0, 79.8), direct(1, 100.0)];
    let mut breaks = sketch(10_000, 0.01);
    breaks.fault(1, Effect::Fail(1.0, Failure::Reset), 20.0);
    [
        Shape::new("streams, the other region slows", slow.measured(70.0..110.0), slow_figures),
        Shape::new(
            "streams, the other region breaks them",
            breaks.measured(70.0..110.0),
            [mesh(0, Counted::Good, 58.6), direct(0, 80.8)],
        ),
    ]
}

/// Returns a sketch whose instances have no sidecars, as in the benchmarks.
fn without_server_sidecars(mut sketch: Sketch, callers_have_sidecars: bool) -> Sketch {
    for region in &mut sketch.0.regions {
        region.servers_have_sidecars = false;
        region.callers_have_sidecars = callers_have_sidecars;
    }
    sketch
}

fn brownouts() -> [Shape; 8] {
    let usual = [queueing(3, 1_000); 2];
    let takes = |seconds: f64| Some(Effect::Slow(seconds / 0.02));
    let flaky = Some(errors(0.3, 503));
    [
        ("answers 503", usual, [Some(errors(1.0, 503)), None], [99.0, 100.0]),
        (
            "the same, 6 near and 2 far",
            [queueing(6, 1_000), queueing(2, 1_000)],
            [Some(errors(1.0, 503)), None],
            [99.0, 100.0],
        ),
        ("fails 30 %", usual, [flaky, None], [99.0, 97.0]),
        ("takes 1 s", usual, [takes(1.0), None], [97.0, 98.0]),
        ("serves half", [queueing(3, 1), usual[1]], [takes(0.15), None], [100.0, 60.0]),
        ("both fail 30 %", usual, [flaky; 2], [70.0, 3.0]),
        ("both take 0.3 s", usual, [takes(0.3); 2], [100.0, 1.0]),
        ("healthy", usual, [None; 2], [100.0, 0.0]),
    ]
    .map(|(name, deployments, effects, [good, far])| {
        let mut sketch = without_server_sidecars(Sketch::new(&[0.04], 0.02, 0.0), true);
        sketch.load(0, 40.0, 3.0).spacing = Spacing::Even;
        for region in 0..2 {
            sketch.serve(region, deployments[region]);
            if let Some(effect) = effects[region] {
                sketch.fault(region, effect, 15.0);
            }
        }
        let figures = [mesh(0, Counted::GoodWithin(0.5), good), mesh(0, Counted::AnsweredBy(1), far)];
        Shape::new(&format!("brownout, {name}"), sketch.measured(25.0..45.0), figures)
    })
}

fn overloads() -> [Shape; 3] {
    let sketch = |tries| {
        let mut sketch = without_server_sidecars(Sketch::new(&[0.000_2], 0.2, 0.3), false);
        for region in 0..2 {
            sketch.serve(region, queueing(3, 2));
            sketch.load(region, 19.1, 2.0).tries = tries;
        }
        sketch
    };
    let of_all = |real| Figure { load: None, ..mesh(0, Counted::Good, real) };

    let mut loss = sketch(1);
    loss.fault(0, Effect::Die, 30.0);
    let mut spike = sketch(3);
    for region in 0..2 {
        let added = spike.load(region, 2.0 * 19.1, 2.0);
        added.tries = 3;
        added.during = 30.0..40.0;
    }
    [
        Shape::new("overload, before the loss", sketch(1).measured(0.0..28.0), [of_all(100.0)]),
        Shape::new(
            "overload, after the loss",
            loss.measured(45.0..105.0),
            [of_all(73.0), mesh(1, Counted::Good, 100.0)],
        ),
        Shape::new("overload, after the spike", spike.measured(60.0..120.0), [of_all(100.0)]),
    ]
}

#[cfg(test)]
mod tests {
    #[test]
    fn simulation_is_within_ten_points_of_real_processes() {
        let mut wrong = Vec::new();
        for shape in super::all() {
            for (figure, simulated) in shape.figures.iter().zip(shape.simulate()) {
                let is_near = (simulated - figure.real).abs() <= 10.0;
                wrong.extend((!is_near).then(|| {
                    format!("{}, {}: {simulated:.0} for {}", shape.name, shape.describe(figure), figure.real)
                }));
            }
        }
        assert!(wrong.is_empty(), "{wrong:#?}");
    }
}
