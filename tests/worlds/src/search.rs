//! Searches for the best fixed split of a world: the one with the most good pages that harms no region.
//!
//! A descent moves a part of one region's calls to another region, and keeps the move if it helps. It begins with whole
//! regions, and halves the part down to a sixteenth. It ends where no single move helps, as when a neighbour first has
//! to pass on calls of its own. So random chains of moves follow.
//!
//! The search may still miss the best split, which overstates the gain. It also finds splits that are merely lucky with
//! these arrivals, which understates it.

mod cache;

use std::collections::BTreeSet;

pub(crate) use cache::SplitCache;

use crate::dice::Dice;
use crate::run::{PageStart, Split, Way, run_while};
use crate::score::{CALLS_MIN, Measure, RegionScore, Score, Tally};
use crate::world::World;

/// The loss of a region that still counts as none, as a part of its pages, or of [`CALLS_MIN`] if it has fewer. Any
/// moved call may lengthen a queue by chance.
const HARM_TOLERATED: f64 = 0.005;
/// The least win for which the search goes on, as a part of all pages. The descent skips a region that loses less.
const WIN_MIN: f64 = 0.002;
/// The search ends after this many turns in a row without such a win. The measures take turns, with a chain each.
const FUTILE_CHAINS_MAX: usize = 100;

/// A split with its score.
pub(crate) type Scored = (Split, Score);

struct Search<'a> {
    world: &'a World,
    arrivals: &'a [PageStart],
    no_mesh: &'a Score,
    /// The best harmless split so far, by measure. Among equals, that is the earliest.
    best: [Scored; 2],
    /// The splits that were run, which the searches for both measures share.
    tried: Vec<Split>,
}

/// Returns the best split that was found for each measure.
fn best_splits(world: &World, arrivals: &[PageStart], no_mesh: &Score) -> [Scored; 2] {
    let mut search = Search::new(world, arrivals, no_mesh);
    Measure::ALL.into_iter().for_each(|measure| search.descend(measure));
    search.try_chains();
    search.best
}

impl<'a> Search<'a> {
    fn new(world: &'a World, arrivals: &'a [PageStart], no_mesh: &'a Score) -> Self {
        let none = Split::none(world.services.len(), world.regions.len());
        Self {
            world,
            arrivals,
            no_mesh,
            best: Measure::ALL.map(|_| (none.clone(), no_mesh.clone())),
            tried: vec![none],
        }
    }

    fn best(&self, measure: Measure) -> &Scored {
        &self.best[measure as usize]
    }

    /// Whether `score` harms no region and is the best by `measure`. For a part of the pages: whether it still can be.
    fn may_win(&self, score: &Score, measure: Measure) -> bool {
        let is_unharmed = |(own, other): (&RegionScore, &RegionScore)| {
            let lost = own.missed(Measure::Good).saturating_sub(other.missed(Measure::Good));
            f64::from(lost) <= HARM_TOLERATED * f64::from(other.pages.max(CALLS_MIN))
        };
        score.total().missed(measure) < self.best(measure).1.total().missed(measure)
            && score.0.iter().zip(&self.no_mesh.0).all(is_unharmed)
    }

    fn descend(&mut self, measure: Measure) {
        // Calls move at the services that faults strike. Without one, the first service has the most to win.
        let mut services: BTreeSet<usize> = self.world.faults.iter().map(|fault| fault.service).collect();
        services.extend(services.is_empty().then_some(0));

        let parts = std::iter::successors(Some(Split::WHOLE), |part| Some(part / 2)).take_while(|part| *part >= 2);
        for part in parts {
            for service in &services {
                for origin in 0..self.world.regions.len() {
                    while self.improves(*service, origin, part, measure) {}
                }
            }
        }
    }

    /// Tries each move of `part` of the calls from `origin` to `service`. Returns whether one has helped.
    fn improves(&mut self, service: usize, origin: usize, part: u8, measure: Measure) -> bool {
        let (split, before) = self.best(measure).clone();
        let own = before.0[origin];
        if f64::from(own.missed(measure)) < WIN_MIN * f64::from(before.total().pages) {
            return false;
        }

        let regions = 0..self.world.regions.len();
        for from in regions.clone().filter(|from| split.parts[service][origin][*from] >= part) {
            for to in regions.clone().filter(|to| *to != from) {
                let mut moved = split.clone();
                moved.parts[service][origin][from] -= part;
                moved.parts[service][origin][to] += part;
                self.evaluate(moved);
            }
        }
        self.best(measure).1.win_over(&before, measure) >= WIN_MIN
    }

    fn try_chains(&mut self) {
        let mut dice = Dice::new(self.world.seed, "search");
        let mut futile = 0;
        for measure in Measure::ALL.into_iter().cycle() {
            let (split, before) = self.best(measure).clone();
            let total = before.total();
            if f64::from(total.missed(measure)) > WIN_MIN * f64::from(total.pages) {
                let origin = dice.weighted(before.0.iter().map(|region| region.missed(measure)));
                self.evaluate(with_random_chain(split, origin, &mut dice));
            }

            futile = if self.best(measure).1.win_over(&before, measure) < WIN_MIN { futile + 1 } else { 0 };
            if futile == FUTILE_CHAINS_MAX {
                break;
            }
        }
    }

    /// Runs `split`, for as long as it may win.
    fn evaluate(&mut self, split: Split) {
        if self.tried.contains(&split) {
            return;
        }

        let mut tally = Tally::new(self.world);
        run_while(self.world, self.arrivals, Way::Split(&split), |start, result| {
            if self.world.measured.contains(&start.at) {
                tally.add(start, result);
            }
            Measure::ALL.into_iter().any(|measure| self.may_win(&tally.score, measure))
        });

        for measure in Measure::ALL {
            if self.may_win(&tally.score, measure) {
                self.best[measure as usize] = (split.clone(), tally.score.clone());
            }
        }
        self.tried.push(split);
    }
}

/// Adds one to three moves to `split`. The first takes calls of `origin`. Most others relieve the region that the move
/// before them has loaded.
fn with_random_chain(mut split: Split, mut origin: usize, dice: &mut Dice) -> Split {
    let services = split.parts.len();
    let regions = split.parts[0].len();
    let mut service = dice.below(services);
    for _ in 0..dice.one_of(&[1, 2, 2, 3]) {
        let parts = &mut split.parts[service][origin];
        let from = dice.weighted(parts.iter().map(|part| u32::from(*part > 0)));
        let to = (from + 1 + dice.below(regions - 1)) % regions;
        // Drawing beyond the whole makes it likelier that all calls move.
        let part = (dice.count(1, usize::from(Split::WHOLE) * 3 / 2) as u8).min(parts[from]);
        parts[from] -= part;
        parts[to] += part;

        if dice.chance(0.7) {
            origin = to;
        } else {
            origin = dice.below(regions);
            service = dice.below(services);
        }
    }
    split
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::{draw_arrivals, run};
    use crate::shapes::sketch::{Sketch, queueing};
    use crate::world::Effect;

    /// Returns a world in which `a` dies, and its neighbour has room for `room` of its calls. Also its arrivals, and
    /// its score without a mesh.
    pub(super) fn dead_region(room: f64) -> (World, Vec<PageStart>, Score) {
        let mut sketch = Sketch::new(&[0.01], 0.1, 0.0);
        sketch.serve(1, queueing(4, 5));
        sketch.load(0, 100.0, 1.0);
        sketch.load(1, 200.0 - 100.0 * room, 1.0);
        sketch.fault(0, Effect::Die, 10.0);
        let world = sketch.measured(10.0..40.0);

        let arrivals = draw_arrivals(&world);
        let no_mesh = Score::of(&world, &arrivals, &run(&world, &arrivals, Way::NoMesh));
        (world, arrivals, no_mesh)
    }

    fn best_for_dead_region(room: f64) -> Scored {
        let (world, arrivals, no_mesh) = dead_region(room);
        let best = best_splits(&world, &arrivals, &no_mesh);
        for (split, score) in &best {
            assert_eq!(*score, Score::of(&world, &arrivals, &run(&world, &arrivals, Way::Split(split))), "cut short");
        }
        let [good, _] = best;
        good
    }

    #[test]
    fn dead_region_moves_as_many_calls_as_its_neighbour_can_take() {
        assert_eq!(best_for_dead_region(1.5).0.parts[0], [[0, 32], [0, 32]]);

        let (split, score) = best_for_dead_region(0.5);
        assert!((12..=18).contains(&split.parts[0][0][1]), "{split:?}");
        assert!(score.0[1].percent_good() >= 99.5, "{score:?}");
    }

    /// The callers in `a` cannot wait for `c`, and `b` has no room for them while it serves its own.
    #[test]
    fn full_neighbour_passes_its_own_calls_on_to_make_room() {
        let mut sketch = Sketch::new(&[0.01, 0.2], 0.1, 0.0);
        sketch.serve(1, queueing(1, 5));
        sketch.serve(2, queueing(4, 5));
        sketch.load(0, 30.0, 0.2);
        sketch.load(1, 45.0, 1.0);
        sketch.fault(0, Effect::Die, 5.0);
        let world = sketch.measured(5.0..25.0);

        let arrivals = draw_arrivals(&world);
        let no_mesh = Score::of(&world, &arrivals, &run(&world, &arrivals, Way::NoMesh));
        let [(split, score), _] = best_splits(&world, &arrivals, &no_mesh);
        assert!(score.0[0].percent_good() > 90.0, "{split:?} {score:?}");
    }
}
