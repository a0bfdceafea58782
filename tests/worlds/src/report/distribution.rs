//! The distributions of harm and gain.

use std::collections::BTreeMap;

use super::{HARM_LIMIT, Trial, in_parallel};
use crate::run::draw_arrivals;
use crate::score::{CALLS_MIN, Measure};
use crate::search::SplitCache;
use crate::world::REGION_NAMES;

/// The upper bounds of the classes of harm, in points.
const HARM_CLASSES: [f64; 6] = [1.0, HARM_LIMIT, 10.0, 20.0, 50.0, 100.0];

fn percent(part: usize, whole: usize) -> f64 {
    100.0 * part as f64 / whole.max(1) as f64
}

/// Groups `items` by the first event of their worlds.
fn by_event<T>(trials: &[Trial], items: impl IntoIterator<Item = T>) -> BTreeMap<&'static str, Vec<T>> {
    let mut groups: BTreeMap<_, Vec<T>> = BTreeMap::new();
    for (trial, item) in trials.iter().zip(items) {
        groups.entry(trial.world.event_name()).or_default().push(item);
    }
    groups
}

/// Prints the distribution of harm, and the `worst` worlds in words.
pub(crate) fn print_harm(trials: &[Trial], worst: usize) {
    let harms: Vec<f64> = trials.iter().filter_map(Trial::harm).collect();
    let pages: u64 = trials.iter().map(|trial| u64::from(trial.isthmus.total().pages)).sum();
    println!(
        "{} worlds with {pages} pages. {} have a region with {CALLS_MIN} calls or more.\n",
        trials.len(),
        harms.len()
    );

    println!("harm to the worst region   worlds   at most this");
    let mut below = 0;
    for bound in HARM_CLASSES {
        let within = harms.iter().filter(|harm| **harm <= bound).count();
        println!(
            "{:<26} {:>6} {:>12.1} %",
            format!("up to {bound} points"),
            within - below,
            percent(within, harms.len())
        );
        below = within;
    }

    println!("\n{:<28} {:>6} {:>22}", "first event", "worlds", format!("harm above {HARM_LIMIT} points"));
    for (event, group) in by_event(trials, trials) {
        let known = group.iter().filter(|trial| trial.harm().is_some()).count();
        let harmed = group.iter().filter(|trial| trial.is_harmed()).count();
        println!("{event:<28} {known:>6} {harmed:>13} {:>6.1} %", percent(harmed, known));
    }
    print_quiet_worlds(trials);

    let mut harmed: Vec<_> =
        trials.iter().filter_map(|trial| Some((trial, trial.isthmus.harm(&trial.no_mesh)?))).collect();
    harmed.sort_by(|(_, (_, one)), (_, (_, other))| other.total_cmp(one));
    for (trial, (region, _)) in harmed.into_iter().take(worst).filter(|(_, (_, points))| *points > 0.0) {
        let [with, without] = [&trial.isthmus, &trial.no_mesh].map(|score| score.0[region].percent_good());
        let seed = trial.world.seed;
        println!(
            "\nThe callers in {} have {with:.0} % good pages, and {without:.0} % without a mesh: just worlds replay {seed}",
            REGION_NAMES[region]
        );
        print!("{}", trial.world);
    }
}

/// Prints what Isthmus does where nothing happens, and where every page is good without it.
fn print_quiet_worlds(trials: &[Trial]) {
    let is_quiet = |trial: &&Trial| trial.world.event_name() == "none" && trial.no_mesh.total().percent_good() == 100.0;
    let quiet = || trials.iter().filter(is_quiet).map(|trial| trial.isthmus.total());
    println!(
        "\n{} worlds have no event, and lose no page without a mesh. With Isthmus, {} lose some, and {} send 1 % or more abroad.",
        quiet().count(),
        quiet().filter(|total| total.percent_good() < 100.0).count(),
        quiet().filter(|total| total.percent_abroad() >= 1.0).count(),
    );
}

/// The part of a world's pages that Isthmus and the best split win over no mesh, by one measure.
#[derive(Clone, Copy)]
struct Wins {
    isthmus: f64,
    best: f64,
}

/// Prints both figures of gain.
pub(crate) fn print_gain(trials: &[Trial], splits: &SplitCache) {
    let wins = in_parallel(trials, |trial| {
        let best = splits.best_splits(&trial.world, &draw_arrivals(&trial.world), &trial.no_mesh);
        Measure::ALL.map(|measure| Wins {
            isthmus: trial.isthmus.win_over(&trial.no_mesh, measure),
            best: best[measure as usize].1.win_over(&trial.no_mesh, measure),
        })
    });

    println!("\n{:<28} {:^26} {:^26}", "points won over no mesh", "good", "good and quick");
    println!("{:<28}{}", "first event", format!(" {:>8} {:>8} {:>8}", "Isthmus", "best", "gain").repeat(2));
    for (event, group) in by_event(trials, wins.iter().copied()) {
        print_wins(event, &group);
    }
    print_wins("all worlds", &wins);
}

fn print_wins(name: &str, worlds: &[[Wins; 2]]) {
    print!("{name:<28}");
    for index in 0..Measure::ALL.len() {
        let mean = |part: fn(Wins) -> f64| {
            100.0 * worlds.iter().map(|wins| part(wins[index])).sum::<f64>() / worlds.len() as f64
        };
        let isthmus = mean(|wins| wins.isthmus);
        let best = mean(|wins| wins.best);
        let gain = if best > 0.0 { format!("{:.0} %", 100.0 * isthmus / best) } else { "-".to_owned() };
        print!(" {isthmus:>8.1} {best:>8.1} {gain:>8}");
    }
    println!();
}
