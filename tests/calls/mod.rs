//! Calls among three clusters in one process, in virtual time, under faults that follow from a seed (tests/README.md).
//!
//! The data planes, listeners, health checks, links between gateways, relays and views are the real ones. The network
//! is in memory, the registry is fixed, and sidecars get their gateway's view without the control protocol. This is a
//! module of the gateway's crate, whose parts it puts together.

mod applications;
mod brownout;
mod clients;
mod faults;
mod federation;
mod fleet;
mod gateway;
mod ledger;
mod links;
mod network;
mod overload;
mod partition;
mod residency;
mod sites;
mod standby;
mod world;

use std::cell::Cell;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};

use ledger::{Kind, Ledger};
use network::Network;
use world::World;

/// The number of seeds that `cargo test` runs by default.
const SEEDS: u64 = 4;

thread_local! {
    /// Whether a task on this thread has panicked. It is tracked because the runtime keeps running after a task panics.
    static HAS_PANICKED: Cell<bool> = const { Cell::new(false) };
}

fn run(seed: u64) -> Ledger {
    Network::run(seed, async |network| {
        let world = World::start(network).await;
        tokio::join!(clients::run(&world, &Kind::ALL), faults::run(&world));
        let mut ledger = std::mem::take(&mut *world.ledger());
        ledger.peak_sockets_per_dial = world.network.peak_sockets_per_task();
        ledger
    })
}

/// Returns the seeds to run: `SIM_SEED` selects a single seed, and `SIM_SEEDS` sets their number.
fn seeds(default: u64) -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|value| value.parse::<u64>().expect("a number"));
    number("SIM_SEED").map_or(0..number("SIM_SEEDS").unwrap_or(default), |seed| seed..seed + 1)
}

/// Checks the seeds on all cores. `recipe` is the `just` recipe that reruns a failed seed.
fn check_seeds(seeds: &Range<u64>, recipe: &str, check: impl Fn(u64) -> Result<(), String> + Sync) {
    let next = AtomicU64::new(seeds.start);
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        HAS_PANICKED.set(true);
        report(panic);
    }));
    let work = || {
        let mut failures = Vec::new();
        while let seed = next.fetch_add(1, Ordering::Relaxed)
            && seed < seeds.end
        {
            let violation = check(seed).err();
            let violation = HAS_PANICKED.take().then(|| "a task has panicked".to_owned()).or(violation);
            failures.extend(violation.map(|violation| format!("just {recipe} {seed}: {violation}")));
        }
        failures
    };
    let failures: Vec<String> = std::thread::scope(|scope| {
        let workers: Vec<_> =
            (0..std::thread::available_parallelism().map_or(1, usize::from)).map(|_| scope.spawn(work)).collect();
        workers.into_iter().flat_map(|worker| worker.join().expect("no panic")).collect()
    });
    assert!(failures.is_empty(), "{} seeds fail:\n{}", failures.len(), failures.join("\n"));
}

#[test]
fn no_seed_loses_or_misroutes_a_call() {
    let seeds = seeds(SEEDS);
    check_seeds(&seeds, "sim-calls", |seed| {
        let ledger = run(seed);
        println!("seed {seed}: {}", if seeds.end - seeds.start == 1 { ledger.events() } else { ledger.summary() });
        ledger.check()
    });
}

#[test]
fn same_seed_produces_the_same_events() {
    let first = run(SEEDS).events();
    let second = run(SEEDS).events();
    assert_eq!(first.lines().zip(second.lines()).find(|(first, second)| first != second), None);
}
