//! Searches for the best fixed split of a world: the one with the most good pages that harms no region.
//!
//! The search moves a part of one region's calls to another region, and keeps the move if it helps. It begins with
//! whole regions, and halves the part down to a sixteenth. It may miss the best split, and so overstate the gain.

use std::collections::BTreeSet;

use crate::run::{PageStart, Split, Way, run};
use crate::score::{CALLS_MIN, Measure, RegionScore, Score};
use crate::world::World;

/// The loss of a region that still counts as none, as a part of its pages, or of [`CALLS_MIN`] if it has fewer. Any
/// moved call may lengthen a queue by chance.
const HARM_TOLERATED: f64 = 0.005;
/// The least win of a move, as a part of all pages. A region that loses less without a mesh moves nothing.
const WIN_MIN: f64 = 0.002;

struct Search<'a> {
    world: &'a World,
    arrivals: &'a [PageStart],
    no_mesh: &'a Score,
    /// The splits that were run, which the searches for both measures share.
    known: Vec<(Split, Score)>,
}

/// Returns the best split that was found for each measure, with its score.
pub(crate) fn best_splits(world: &World, arrivals: &[PageStart], no_mesh: &Score) -> [(Split, Score); 2] {
    let none = Split::none(world.services.len(), world.regions.len());
    let mut search = Search { world, arrivals, no_mesh, known: vec![(none, no_mesh.clone())] };

    Measure::ALL.into_iter().for_each(|measure| search.descend(measure));
    Measure::ALL.map(|measure| search.best(measure).clone())
}

impl Search<'_> {
    /// The best harmless split so far. Among equals, that is the earliest.
    fn best(&self, measure: Measure) -> &(Split, Score) {
        let harmless = self.known.iter().rev().filter(|(_, score)| self.is_harmless(score));
        harmless.max_by_key(|(_, score)| score.total().count(measure)).unwrap_or(&self.known[0])
    }

    fn is_harmless(&self, score: &Score) -> bool {
        let is_unharmed = |(own, other): (&RegionScore, &RegionScore)| {
            let lost = other.count(Measure::Good).saturating_sub(own.count(Measure::Good));
            f64::from(lost) <= HARM_TOLERATED * f64::from(own.pages.max(CALLS_MIN))
        };
        score.0.iter().zip(&self.no_mesh.0).all(is_unharmed)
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
        if f64::from(own.pages - own.count(measure)) < WIN_MIN * f64::from(before.total().pages) {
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

    fn evaluate(&mut self, split: Split) {
        if self.known.iter().all(|(known, _)| *known != split) {
            let outcome = run(self.world, self.arrivals, Way::Split(&split));
            self.known.push((split, Score::of(self.world, self.arrivals, &outcome)));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::run::draw_arrivals;
    use crate::shapes::sketch::{Sketch, queueing};
    use crate::world::Effect;

    /// Returns the best split after the death of `a`, whose neighbour has room for `room` of its calls.
    fn best_for_dead_region(room: f64) -> (Split, Score) {
        let mut sketch = Sketch::new(&[0.01], 0.1, 0.0);
        sketch.serve(1, queueing(4, 5));
        sketch.load(0, 100.0, 1.0);
        sketch.load(1, 200.0 - 100.0 * room, 1.0);
        sketch.fault(0, Effect::Die, 10.0);
        let world = sketch.measured(10.0..40.0);

        let arrivals = draw_arrivals(&world);
        let no_mesh = Score::of(&world, &arrivals, &run(&world, &arrivals, Way::NoMesh));
        let [good, _] = best_splits(&world, &arrivals, &no_mesh);
        good
    }

    #[test]
    fn dead_region_moves_as_many_calls_as_its_neighbour_can_take() {
        assert_eq!(best_for_dead_region(1.5).0.parts[0], [[0, 32], [0, 32]]);

        let (split, score) = best_for_dead_region(0.5);
        assert!((12..=18).contains(&split.parts[0][0][1]), "{split:?}");
        assert!(score.0[1].percent_good() >= 99.5, "{score:?}");
    }
}
