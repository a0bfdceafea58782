//! Finds the cause of each world's harm: the mechanism without which most of it is gone.

use std::collections::BTreeMap;

use isthmus_decision::mechanisms::Mechanism;
use isthmus_decision::switches::Switch;

use super::{HARM_LIMIT, Trial, in_parallel, score_of_isthmus};
use crate::run::draw_arrivals;

/// The number of seeds that are listed for each cause.
const EXAMPLES: usize = 4;

/// The mechanisms that need settings, which no world has.
const UNUSED: [Mechanism; 5] = [
    Mechanism::Standby,
    Mechanism::HangReports,
    Mechanism::EjectionByShare,
    Mechanism::EjectionOfDead,
    Mechanism::Affinity,
];

pub(crate) fn print_causes(trials: &[Trial], switched_off: &[Switch]) {
    let harmed: Vec<&Trial> = trials.iter().filter(|trial| trial.is_harmed()).collect();
    let mut seeds: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    for (trial, cause) in harmed.iter().zip(in_parallel(&harmed, |trial| find_cause(trial, switched_off))) {
        seeds.entry(cause).or_default().push(trial.world.seed);
    }

    let mut causes = Vec::from_iter(seeds);
    causes.sort_by_key(|(_, seeds)| std::cmp::Reverse(seeds.len()));
    println!("\nThe causes of harm above {HARM_LIMIT} points. Without the mechanism, at least half of it is gone.\n");
    for (cause, seeds) in causes {
        let examples: Vec<String> = seeds.iter().take(EXAMPLES).map(u64::to_string).collect();
        println!("{:>5}  {cause:<44} seeds {}", seeds.len(), examples.join(", "));
    }
}

fn find_cause(trial: &Trial, switched_off: &[Switch]) -> String {
    let arrivals = draw_arrivals(&trial.world);
    let harm_without = |mechanisms: &[Mechanism]| {
        let all: Vec<Switch> =
            mechanisms.iter().copied().map(Switch::Mechanism).chain(switched_off.iter().copied()).collect();
        score_of_isthmus(&trial.world, &arrivals, &all).harm(&trial.no_mesh).map_or(0.0, |(_, points)| points)
    };
    let half = trial.harm().unwrap_or(0.0) / 2.0;

    let suspects = Mechanism::ALL.iter().filter(|mechanism| !UNUSED.contains(mechanism));
    let least = suspects
        .map(|mechanism| (mechanism, harm_without(&[*mechanism])))
        .min_by(|(_, one), (_, other)| one.total_cmp(other));
    match least.filter(|(_, harm)| *harm <= half) {
        Some((mechanism, _)) => format!("{mechanism:?}"),
        // The plan sends the calls of a cluster without instances elsewhere, whatever is switched off.
        None if trial.isthmus.total().percent_abroad() >= 1.0 && harm_without(Mechanism::ALL) > half => {
            "failover from a region without instances".to_owned()
        }
        None => "no single mechanism".to_owned(),
    }
}
