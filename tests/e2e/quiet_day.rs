//! A day on which nothing fails: routine work in a seeded order, under calls that must neither fail nor move.
//!
//! `plan` draws the chores, and `world` performs them on the clusters and their `deployment`s. `callers` and
//! `application` are the two ends of the calls, and write each violation to the `journal`. tests/README.md describes
//! the scenario and its settings.

mod alerts;
mod application;
mod callers;
mod deployment;
mod journal;
mod plan;
mod site;
mod world;

use std::time::Duration;

use futures_util::future::join_all;
use isthmus_tests::wan::RoutedWan;
use tokio::time::sleep;

pub(crate) use self::journal::{failover_events, unix_millis};
use self::plan::{Chore, Layout, Round};
use self::world::World;

/// The default length, in minutes. The slowest alert about calls fires after 15.
const MINUTES_DEFAULT: u64 = 20;

/// Reads a number from the environment.
fn setting(name: &str) -> Option<u64> {
    std::env::var(name).ok().map(|value| value.parse().expect("QUIET_SEED and QUIET_MINUTES are numbers"))
}

/// Returns the seed, and prints it.
pub(crate) fn seed() -> u64 {
    let seed = setting("QUIET_SEED").unwrap_or_default();
    println!("QUIET_SEED={seed}");
    seed
}

/// Builds the federation, and performs one round after the other under calls.
fn run(layout: &Layout, rounds: &[Round]) {
    println!("{layout:?}");
    let wan = RoutedWan::enter_with_lines(plan::SITES, layout.lines()).expect("network namespaces");
    // Threads inherit the router's namespace, so the runtime must start after it. Calls have a thread of their own,
    // because chores block theirs.
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build();
    runtime.expect("a runtime").block_on(Box::pin(async {
        let world = Box::pin(World::start(wan, layout)).await;
        for round in rounds {
            let chores = round.iter().map(async |(delay, chore)| {
                sleep(*delay).await;
                Box::pin(world.perform(*chore)).await;
            });
            join_all(chores).await;
        }
        Box::pin(world.finish()).await;
    }));
}

#[test]
#[ignore = "needs root, ip, iptables, TUN, prometheus, twenty minutes: `just nightly` runs it"]
fn routine_work_fails_and_moves_no_call() {
    let seed = seed();
    let length = Duration::from_secs(60 * setting("QUIET_MINUTES").unwrap_or(MINUTES_DEFAULT));
    let layout = Layout::new(seed, std::env::var("QUIET_EARLIER_BINARY").ok());
    let mut rounds = plan::draw(&layout, length);
    if let Ok(kinds) = std::env::var("QUIET_CHORES") {
        for round in &mut rounds {
            round.retain(|(_, chore)| kinds.split(',').any(|kind| format!("{chore:?}").starts_with(kind)));
        }
    }
    run(&layout, &rounds);
}

#[test]
#[ignore = "needs root, ip, iptables, prometheus, a minute: `just nightly` runs it"]
fn rotations_with_the_active_site_behind_nat_fail_and_move_no_call() {
    let layout = Layout { is_active_behind_nat: true, is_shop_behind_nat: true, ..Layout::new(0, None) };
    run(&layout, &vec![vec![(Duration::from_secs(3), Chore::Rotate)]; plan::ROTATIONS_MAX]);
}
