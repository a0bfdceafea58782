//! The command line of `just worlds`.

use std::path::PathBuf;

use clap::{Args, Parser, Subcommand};
use isthmus_decision::mechanisms::Mechanism;
use isthmus_decision::switches::{Heuristic, Switch};

use crate::report::{Trial, in_parallel, print_causes, print_gain, print_harm, print_shapes, print_timeline};
use crate::search::SplitCache;

/// Runs random worlds with Isthmus, without a mesh and with the best fixed split, and prints harm and gain
#[derive(Debug, Parser)]
#[command(name = "just worlds")]
pub struct Command {
    #[command(subcommand)]
    task: Option<Task>,
    #[command(flatten)]
    sample: SampleArgs,
    /// Switch these mechanisms or heuristics off; `just worlds switches` lists them
    #[arg(long, global = true, value_name = "NAMES", value_delimiter = ',', value_parser = parse_switch)]
    without: Vec<Switch>,
    /// The directory that keeps the best splits for later runs
    #[arg(long, global = true, default_value = "target/worlds", value_name = "DIRECTORY")]
    splits: PathBuf,
}

#[derive(Debug, Args)]
struct SampleArgs {
    /// The first seed
    #[arg(long, default_value_t = 0, value_name = "SEED")]
    first: u64,
    /// The number of worlds
    #[arg(long, default_value_t = 1_000, value_parser = clap::value_parser!(u64).range(1..=1_000_000))]
    count: u64,
    /// How many of the worst worlds are described
    #[arg(long, default_value_t = 10, value_name = "COUNT")]
    worst: usize,
    /// Leave out the gain, whose first search takes most of the time
    #[arg(long)]
    no_gain: bool,
    /// Run each harmed world again without each mechanism, to find the cause
    #[arg(long)]
    causes: bool,
}

#[derive(Debug, Subcommand)]
enum Task {
    /// Replay one world with a timeline
    Replay {
        /// The world's seed
        seed: u64,
    },
    /// Compare the simulation with the measurements of real processes
    Shapes,
    /// List the mechanisms and heuristics that can be switched off
    Switches,
}

/// Lists each switch with its name and description.
fn switches() -> impl Iterator<Item = (Switch, String, &'static str)> {
    let mechanisms = Mechanism::ALL.iter().map(|one| (Switch::Mechanism(*one), format!("{one:?}"), one.description()));
    mechanisms.chain(Heuristic::ALL.iter().map(|one| (Switch::Heuristic(*one), format!("{one:?}"), one.description())))
}

fn parse_switch(text: &str) -> Result<Switch, &'static str> {
    let found = switches().find(|(_, name, _)| name.eq_ignore_ascii_case(text));
    found.map(|(switch, ..)| switch).ok_or("no mechanism or heuristic has this name; `just worlds switches` lists them")
}

impl Command {
    /// Runs the command, and prints its report.
    pub fn run(self) {
        let splits = SplitCache::new(self.splits);
        match self.task {
            Some(Task::Replay { seed }) => print_timeline(seed, &self.without, &splits),
            Some(Task::Shapes) => print_shapes(&self.without),
            Some(Task::Switches) => switches().for_each(|(_, name, description)| println!("{name:<22} {description}")),
            None => self.sample.run(&self.without, &splits),
        }
    }
}

impl SampleArgs {
    fn run(&self, switched_off: &[Switch], splits: &SplitCache) {
        let seeds: Vec<u64> = (0..self.count).map(|number| self.first.wrapping_add(number)).collect();
        let trials = in_parallel(&seeds, |seed| Trial::new(*seed, switched_off));
        print_harm(&trials, self.worst);
        if self.causes {
            print_causes(&trials, switched_off);
        }
        if !self.no_gain {
            print_gain(&trials, splits);
        }
    }
}
