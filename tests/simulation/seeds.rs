//! Runs seeds in parallel on all processors, and saves the event log of each failing seed.

use std::any::Any;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use crate::ordeal::{Judgement, Trial, ordeal};
use crate::world::simulate;

/// The number of seeds that `cargo test` runs. `just verify` and `just nightly` run more.
const SEEDS: u64 = 1;

/// The seeds to run: `SIM_SEED` selects one, and `SIM_SEEDS` that many, starting at 0.
pub(crate) fn asked_for() -> Range<u64> {
    let number = |name| std::env::var(name).ok().map(|value| value.parse().expect("a seed is a number"));
    match (number("SIM_SEED"), number("SIM_SEEDS")) {
        (Some(seed), _) => seed..seed + 1,
        (None, count) => 0..count.unwrap_or(SEEDS),
    }
}

/// Runs one seed, and returns its result and event log.
pub(crate) fn run(seed: u64, trial: Trial) -> (Result<Judgement, String>, String) {
    simulate(seed, async |world| {
        let events = world.setting.events.clone();
        let judged = catch(ordeal(world, trial)).await;
        (judged, events.text())
    })
}

/// A panic of a replica, or of the run, is a finding like any other.
async fn catch(ordeal: impl Future<Output = Judgement>) -> Result<Judgement, String> {
    let mut ordeal = Box::pin(ordeal);
    std::future::poll_fn(move |context| match catch_unwind(AssertUnwindSafe(|| ordeal.as_mut().poll(context))) {
        Ok(poll) => poll.map(Ok),
        Err(panic) => std::task::Poll::Ready(Err(message(panic.as_ref()))),
    })
    .await
}

fn message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").to_owned()
}

/// Describes the first violation in a run's result, if any.
pub(crate) fn complaint(judgement: &Judgement, recovery_max: Duration) -> Option<String> {
    if !judgement.verdict.is_linearizable() {
        return Some(judgement.verdict.to_string());
    }
    if let Some(back) = &judgement.went_back {
        return Some(format!("a reader's registry went back: {back}"));
    }
    let late = judgement.recoveries.iter().find(|(_, recovery)| *recovery > recovery_max);
    late.map(|(fault, recovery)| format!("after {fault} it took {} ms until all could write", recovery.as_millis()))
}

/// Runs `seeds`, and returns a message for each one that failed.
pub(crate) fn run_all(seeds: Range<u64>, recovery_max: Duration) -> Vec<String> {
    let next = AtomicU64::new(seeds.start);
    let failures = Mutex::new(Vec::new());
    let workers = std::thread::available_parallelism().map_or(1, usize::from);
    std::thread::scope(|scope| {
        for _ in 0..workers {
            scope.spawn(|| {
                while let seed = next.fetch_add(1, Ordering::Relaxed)
                    && seed < seeds.end
                {
                    let (judged, events) = run(seed, Trial::Right);
                    let complaint = match &judged {
                        Ok(judgement) => {
                            print_summary(seed, judgement);
                            complaint(judgement, recovery_max)
                        }
                        Err(panic) => Some(panic.clone()),
                    };
                    if let Some(complaint) = complaint {
                        let failure = save_log(seed, &events, &complaint);
                        failures.lock().push(failure);
                    }
                }
            });
        }
    });
    failures.into_inner()
}

fn print_summary(seed: u64, judgement: &Judgement) {
    let faults = judgement.recoveries.iter().map(|(fault, recovery)| format!("{fault} ({} ms)", recovery.as_millis()));
    let faults: Vec<String> = faults.collect();
    println!("seed {seed}: {} operations; {}", judgement.operations, faults.join(", "));
}

/// Saves the event log of a failed run, and returns the failure message.
fn save_log(seed: u64, events: &str, complaint: &str) -> String {
    let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR")).join(format!("simulation-{seed}.txt"));
    let kept = std::fs::write(&path, format!("{events}\n{complaint}\n"));
    let place = kept.map_or_else(|error| error.to_string(), |()| path.display().to_string());
    format!("seed {seed}: {complaint}\nwhat happened: {place}; again: just sim {seed}")
}
