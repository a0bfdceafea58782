//! Replays one world with a timeline.

use isthmus_decision::switches::{Switch, without};

use crate::run::{Incident, Outcome, PageStart, Split, Way, draw_arrivals, run};
use crate::score::Score;
use crate::search::SplitCache;
use crate::world::{REGION_NAMES, World};

/// The number of rows for the measured time. The warm-up has rows of the same length.
const ROWS: f64 = 20.0;

pub(crate) fn print_timeline(seed: u64, switched_off: &[Switch], splits: &SplitCache) {
    let world = World::draw(seed);
    println!("World {seed}\n{world}");

    let arrivals = draw_arrivals(&world);
    let isthmus = without(switched_off, || run(&world, &arrivals, Way::Isthmus));
    let no_mesh = run(&world, &arrivals, Way::NoMesh);
    println!("For each region's callers: % of good pages without a mesh and with Isthmus, and % answered abroad.\n");
    print!("{:>7}", "from");
    for name in &REGION_NAMES[..world.regions.len()] {
        print!(" | {name}: no mesh Isthmus abroad");
    }
    println!();

    let step = (world.measured.end - world.measured.start) / ROWS;
    let rows_before = (world.measured.start / step).min(3.0) as i32;
    for row in -rows_before..ROWS as i32 {
        let from = world.measured.start + f64::from(row) * step;
        let is_within = |start: &PageStart| (from..from + step).contains(&start.at);
        print!("{from:>5.0} s");
        print_row([&no_mesh, &isthmus].map(|outcome| Score::of_pages(&world, &arrivals, outcome, is_within)));
        println!("{}", incident_words(&world, &isthmus, from, step));
    }

    let totals = [&no_mesh, &isthmus].map(|outcome| Score::of(&world, &arrivals, outcome));
    print!("{:>7}", "in all");
    print_row(totals.clone());

    let [(split, score), _] = splits.best_splits(&world, &arrivals, &totals[0]);
    let goods: Vec<String> = score.0.iter().map(|region| format!("{:.0} %", region.percent_good())).collect();
    println!("\n\nThe best fixed split {}. Good pages: {}.", split_words(&split), goods.join(", "));
}

fn print_row([no_mesh, isthmus]: [Score; 2]) {
    for (without, with) in no_mesh.0.iter().zip(&isthmus.0) {
        if with.pages == 0 {
            print!(" | {:25}", "");
        } else {
            print!(" | {:>10.0} {:>7.0} {:>6.0}", without.percent_good(), with.percent_good(), with.percent_abroad());
        }
    }
}

fn incident_words(world: &World, outcome: &Outcome, from: f64, step: f64) -> String {
    let mut words = String::new();
    for (region, name) in REGION_NAMES.iter().enumerate().take(world.regions.len()) {
        for (incident, noun) in
            [(Incident::Crash, "crashes in"), (Incident::Ejection, "ejections by"), (Incident::Refusal, "refusals in")]
        {
            let is_meant = |(at, of, kind): &&(f64, usize, Incident)| {
                (*of, *kind) == (region, incident) && (from..from + step).contains(at)
            };
            let count = outcome.incidents.iter().filter(is_meant).count();
            if count > 0 {
                words += &format!(" | {count} {noun} {name}");
            }
        }
    }
    words
}

fn split_words(split: &Split) -> String {
    let mut moves = Vec::new();
    for (service, regions) in split.parts.iter().enumerate() {
        for (from, parts) in regions.iter().enumerate() {
            for (to, part) in parts.iter().enumerate().filter(|(to, part)| *to != from && **part > 0) {
                let percent = 100.0 * f64::from(*part) / f64::from(Split::WHOLE);
                let [from, to] = [from, to].map(|region| REGION_NAMES[region]);
                moves.push(format!("{percent:.0} % of service {} from {from} to {to}", service + 1));
            }
        }
    }
    if moves.is_empty() { "moves nothing".to_owned() } else { format!("moves {}", moves.join(", ")) }
}
