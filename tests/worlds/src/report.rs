//! Runs many worlds, and prints what Isthmus does to them.

mod causes;
mod distribution;
mod timeline;

use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

pub(crate) use causes::print_causes;
pub(crate) use distribution::{print_gain, print_harm};
use isthmus_decision::switches::{Switch, without};
pub(crate) use timeline::print_timeline;

use crate::run::{PageStart, Way, draw_arrivals, run};
use crate::score::Score;
use crate::shapes;
use crate::world::World;

/// The harm above which a world counts as harmed, in points.
const HARM_LIMIT: f64 = 5.0;

/// One world, with and without Isthmus.
pub(crate) struct Trial {
    world: World,
    isthmus: Score,
    no_mesh: Score,
}

impl Trial {
    pub(crate) fn new(seed: u64, switched_off: &[Switch]) -> Self {
        let world = World::draw(seed);
        let arrivals = draw_arrivals(&world);
        let no_mesh = Score::of(&world, &arrivals, &run(&world, &arrivals, Way::NoMesh));
        Self { isthmus: score_of_isthmus(&world, &arrivals, switched_off), no_mesh, world }
    }

    /// The points that the worst region loses; `None` if no region has enough calls.
    fn harm(&self) -> Option<f64> {
        self.isthmus.harm(&self.no_mesh).map(|(_, points)| points)
    }

    fn is_harmed(&self) -> bool {
        self.harm().is_some_and(|points| points > HARM_LIMIT)
    }
}

fn score_of_isthmus(world: &World, arrivals: &[PageStart], switched_off: &[Switch]) -> Score {
    Score::of(world, arrivals, &without(switched_off, || run(world, arrivals, Way::Isthmus)))
}

/// Applies `work` to each of `inputs` on all cores, and returns the results in their order.
pub(crate) fn in_parallel<I: Sync, T: Send>(inputs: &[I], work: impl Fn(&I) -> T + Sync) -> Vec<T> {
    let next = AtomicUsize::new(0);
    let take_turns = || {
        let indices = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
        indices.map_while(|index| Some((index, work(inputs.get(index)?)))).collect::<Vec<_>>()
    };

    let cores = thread::available_parallelism().map_or(1, usize::from);
    let mut results: Vec<(usize, T)> = thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(take_turns)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no world panics")).collect()
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Prints the figures of the shapes beside those of real processes.
pub(crate) fn print_shapes(switched_off: &[Switch]) {
    let shapes = shapes::all();
    println!("{:<40} {:<40} {:>9} {:>6}", "shape", "% of the pages", "simulated", "real");
    for (shape, values) in shapes.iter().zip(in_parallel(&shapes, |shape| without(switched_off, || shape.simulate()))) {
        for (figure, simulated) in shape.figures.iter().zip(values) {
            println!("{:<40} {:<40} {simulated:>9.1} {:>6.1}", shape.name, shape.describe(figure), figure.real);
        }
    }
}
