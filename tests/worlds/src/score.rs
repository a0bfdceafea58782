//! Counts the good pages of a run, and compares runs.

use crate::run::{Outcome, PageResult, PageStart};
use crate::world::World;

/// The fewest calls from which a region's harm is known.
pub(crate) const CALLS_MIN: u32 = 500;
/// A page is quick if it takes at most this many times its usual time, plus the way to the nearest healthy region.
const QUICK_RATIO: f64 = 3.0;

/// The two measures of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Measure {
    Good,
    GoodAndQuick,
}

impl Measure {
    pub(crate) const ALL: [Self; 2] = [Self::Good, Self::GoodAndQuick];
}

/// The pages of one region's callers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct RegionScore {
    pub(crate) pages: u32,
    /// The calls of these pages, without retries.
    calls: u32,
    good: u32,
    quick: u32,
    /// The pages that another region has answered.
    abroad: u32,
}

impl RegionScore {
    pub(crate) fn count(self, measure: Measure) -> u32 {
        match measure {
            Measure::Good => self.good,
            Measure::GoodAndQuick => self.quick,
        }
    }

    /// The pages that do not meet `measure`.
    pub(crate) fn missed(self, measure: Measure) -> u32 {
        self.pages - self.count(measure)
    }

    pub(crate) fn percent_good(self) -> f64 {
        100.0 * f64::from(self.good) / f64::from(self.pages.max(1))
    }

    pub(crate) fn percent_abroad(self) -> f64 {
        100.0 * f64::from(self.abroad) / f64::from(self.pages.max(1))
    }
}

/// The results of one run, by region.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Score(pub(crate) Vec<RegionScore>);

impl Score {
    /// Counts the pages that begin while the world is measured.
    pub(crate) fn of(world: &World, arrivals: &[PageStart], outcome: &Outcome) -> Self {
        Self::of_pages(world, arrivals, outcome, |start| world.measured.contains(&start.at))
    }

    pub(crate) fn of_pages(
        world: &World,
        arrivals: &[PageStart],
        outcome: &Outcome,
        counts: impl Fn(&PageStart) -> bool,
    ) -> Self {
        let mut tally = Tally::new(world);
        for (start, result) in arrivals.iter().zip(&outcome.pages).filter(|(start, _)| counts(start)) {
            tally.add(start, result);
        }
        tally.score
    }

    /// The pages of all regions together.
    pub(crate) fn total(&self) -> RegionScore {
        let sum = |part: fn(&RegionScore) -> u32| self.0.iter().map(part).sum();
        RegionScore {
            pages: sum(|region| region.pages),
            calls: sum(|region| region.calls),
            good: sum(|region| region.good),
            quick: sum(|region| region.quick),
            abroad: sum(|region| region.abroad),
        }
    }

    /// Returns the part of all pages that this run wins over `no_mesh`, which is negative for a loss.
    pub(crate) fn win_over(&self, no_mesh: &Self, measure: Measure) -> f64 {
        let own = self.total();
        (f64::from(own.count(measure)) - f64::from(no_mesh.total().count(measure))) / f64::from(own.pages.max(1))
    }

    /// Returns the region that is furthest below `no_mesh`, with its points of good pages. `None` if no region has
    /// enough calls.
    pub(crate) fn harm(&self, no_mesh: &Self) -> Option<(usize, f64)> {
        let regions = self.0.iter().zip(&no_mesh.0).enumerate().filter(|(_, (own, _))| own.calls >= CALLS_MIN);
        let harms =
            regions.map(|(region, (own, other))| (region, (other.percent_good() - own.percent_good()).max(0.0)));
        harms.max_by(|(_, one), (_, other)| one.total_cmp(other))
    }
}

/// Builds a score page by page.
pub(crate) struct Tally<'w> {
    world: &'w World,
    /// The longest time of a quick page, by load.
    quick_limits: Vec<f64>,
    pub(crate) score: Score,
}

impl<'w> Tally<'w> {
    pub(crate) fn new(world: &'w World) -> Self {
        Self {
            world,
            quick_limits: (0..world.loads.len()).map(|load| quick_limit(world, load)).collect(),
            score: Score(vec![RegionScore::default(); world.regions.len()]),
        }
    }

    pub(crate) fn add(&mut self, start: &PageStart, result: &PageResult) {
        let load = &self.world.loads[start.load];
        let region = &mut self.score.0[load.region];
        region.pages += 1;
        region.calls += load.steps as u32;
        region.good += u32::from(result.is_good);
        region.quick += u32::from(result.is_good && f64::from(result.seconds) <= self.quick_limits[start.load]);
        region.abroad += u32::from(result.answered_by.is_some_and(|by| usize::from(by) != load.region));
    }
}

/// Returns the longest time of a quick page. A wait for news is never slow.
fn quick_limit(world: &World, load: usize) -> f64 {
    let load = &world.loads[load];
    if world.kinds[load.kind].form.waits_for_news() {
        return f64::INFINITY;
    }

    let healthy = (0..world.regions.len()).filter(|region| world.is_healthy(*region));
    let round_trip = healthy.map(|region| world.round_trips[load.region][region]).reduce(f64::min).unwrap_or(0.0);
    load.steps as f64 * (QUICK_RATIO * world.usual_time(load.kind) + round_trip)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn score(regions: &[[u32; 2]]) -> Score {
        Score(
            regions
                .iter()
                .map(|&[pages, good]| RegionScore { pages, calls: pages, good, quick: good / 2, abroad: 0 })
                .collect(),
        )
    }

    #[test]
    fn harm_is_that_of_the_worst_region_with_enough_calls() {
        let no_mesh = score(&[[1_000, 0], [500, 500], [499, 499]]);
        assert_eq!(score(&[[1_000, 900], [500, 450], [499, 0]]).harm(&no_mesh), Some((1, 10.0)));
        assert_eq!(no_mesh.harm(&no_mesh).map(|(_, points)| points), Some(0.0));
        assert_eq!(score(&[[499, 0]]).harm(&score(&[[499, 499]])), None);
    }

    #[test]
    fn win_sets_the_losses_of_one_region_against_the_gains_of_another() {
        let no_mesh = score(&[[600, 0], [400, 400]]);
        let mesh = score(&[[600, 600], [400, 200]]);
        assert_eq!(Measure::ALL.map(|measure| mesh.win_over(&no_mesh, measure)), [0.4, 0.2]);
    }
}
