//! The pages of a world. Every run has the same ones, with the same work for each of their calls.

use crate::dice::Dice;
use crate::world::{Load, Spacing, World};

/// The time within which the pages of a burst begin, in seconds.
const BURST_SECS: f64 = 0.05;

#[derive(Clone, Copy, Debug)]
pub(crate) struct PageStart {
    pub(crate) at: f64,
    pub(crate) load: usize,
    /// The number of the caller in its region.
    pub(super) caller: usize,
    pub(super) dice: Dice,
}

/// Returns all pages, in the order of their times.
pub(crate) fn draw_arrivals(world: &World) -> Vec<PageStart> {
    let mut pages = Vec::new();
    for (number, load) in world.loads.iter().enumerate() {
        let mut dice = Dice::new(world.seed, "arrivals").branch(number as u64);
        let callers = world.regions[load.region].callers;
        for (count, at) in draw_times(load, &mut dice).into_iter().enumerate() {
            let caller = if load.spacing == Spacing::Even { count % callers } else { dice.below(callers) };
            pages.push(PageStart { at, load: number, caller, dice: dice.branch(count as u64) });
        }
    }
    pages.sort_by(|one, other| one.at.total_cmp(&other.at));
    pages
}

fn draw_times(load: &Load, dice: &mut Dice) -> Vec<f64> {
    match load.spacing {
        Spacing::Random => random_times(load, load.rate, dice),
        Spacing::Even => {
            let times = (0..).map(|count: u32| load.during.start + f64::from(count) / load.rate);
            times.take_while(|at| *at < load.during.end).collect()
        }
        Spacing::Bursts(size) => {
            let mut times = random_times(load, load.rate / 2.0, dice);
            for burst_at in random_times(load, load.rate / 2.0 / size as f64, dice) {
                times.extend((0..size).map(|_| burst_at + BURST_SECS * dice.unit()));
            }
            times
        }
    }
}

/// Returns the times of a Poisson process.
fn random_times(load: &Load, rate: f64, dice: &mut Dice) -> Vec<f64> {
    let times = std::iter::successors(Some(load.during.start), |at| Some(at + dice.exponential(rate.recip())));
    times.skip(1).take_while(|at| *at < load.during.end).collect()
}
