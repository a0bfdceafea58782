//! Prints and judges the results: failures that no fault excuses, memory growth, and resources left open after the
//! load.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use isthmus_tests::bench::{Quantity, Report, Samples};
use tokio::time::sleep;

use crate::faults::Ledger;
use crate::federation::metric;
use crate::growth::{Growth, Sample, Watched};
use crate::load::{Done, Failure, Kind};
use crate::stage::Stage;

/// The measures of growth: resident memory and its anonymous part. They differ by the binary's pages, which load on
/// first use.
const RESIDENT: (&str, fn(&Sample) -> u64) = ("resident memory", |sample| sample.resident);
const ANONYMOUS: (&str, fn(&Sample) -> u64) = ("memory of no file", |sample| sample.anonymous);
/// The limit on memory growth in a long run, in bytes per minute.
const SLOPE_MAX: u64 = 100_000;
/// The limit on the memory that a process keeps after the load, in bytes per minute of load. Half of it is enough for
/// the pools and caches of the default run. A leak of 1 kB a request in the client's sidecar exceeds it.
const KEPT_PER_MINUTE_MAX: f64 = 20_000_000.0;
/// Additional file descriptors allowed after the load, for pooled sessions and keep-alive connections to applications.
const DESCRIPTORS_MORE: usize = 16;
/// Time after the load within which the excess must close. Idle sessions stay for a minute, keep-alive connections for
/// less.
const REST_WITHIN: Duration = Duration::from_secs(75);
/// The polling interval.
const LOOK_EVERY: Duration = Duration::from_millis(500);
/// The maximum number of failures printed.
const SHOWN: usize = 20;

pub(crate) fn on_requests(report: &mut Report, done: &BTreeMap<Kind, Vec<Done>>, ledger: &Ledger) {
    println!("\n  {:<38} {:>9} {:>7} {:>10} {:>10}", "kind", "requests", "failed", "p50", "p99");
    let mut unexcused = Vec::new();
    for (kind, done) in done {
        let took: Samples = done.iter().filter(|done| done.failed.is_none()).map(|done| done.took).collect();
        let failed = done.iter().filter(|done| done.failed.is_some()).count();
        let p50 = Quantity::Time(took.percentile(50));
        let p99 = Quantity::Time(took.percentile(99));
        println!("  {:<38} {:>9} {failed:>7} {:>10} {:>10}", kind.name(), done.len(), p50.to_string(), p99.to_string());
        for done in done {
            let Some(failure) = &done.failed else { continue };
            let summary = format!("{}: {failure} after {:?}", kind.name(), done.took);
            if let Some(why) = no_excuse(*kind, done, failure, ledger) {
                unexcused.push(format!("{summary}; {why}"));
            }
        }
    }
    println!();
    for failure in unexcused.iter().take(SHOWN) {
        println!("  NOT EXCUSED: {failure}");
    }
    let all = done.values().map(Vec::len).sum();
    report.figure("requests and conversations", Quantity::Count(all));
    let failed: usize = done.values().flatten().filter(|done| done.failed.is_some()).count();
    report.figure("failed by an injected fault", Quantity::Count(failed - unexcused.len()));
    report.exactly("failed otherwise", Quantity::Count(unexcused.len()), Quantity::Count(0));
}

/// Returns the reason why no injected fault excuses a failure, or `None` if one does.
fn no_excuse(kind: Kind, done: &Done, failure: &Failure, ledger: &Ledger) -> Option<String> {
    match (ledger.excuse(done.began, done.began + done.took), failure) {
        (None, _) => Some("no fault was injected then".to_owned()),
        (Some(fault), Failure::Unanswered(_)) if kind.is_idempotent() => {
            Some(format!("{fault}, but another instance could have answered"))
        }
        (Some(_), _) => None,
    }
}

pub(crate) fn on_growth(report: &mut Report, growth: &Growth, long: bool) {
    let columns = ["RSS at 1/3", "at 2/3", "at the end", "kB a minute", "of no file", "descriptors"];
    let [third, two_thirds, end, slope, own, descriptors] = columns;
    println!("  {:<38} {third:>10} {two_thirds:>10} {end:>10} {slope:>12} {own:>10} {descriptors:>16}", "process");
    for process in &growth.processes {
        let samples = process.thirds();
        let [third, two_thirds, end] = samples.map(|sample| Quantity::Bytes(sample.resident).to_string());
        let descriptors = samples.map(|sample| sample.descriptors.to_string()).join(" / ");
        let [slope, own] = [RESIDENT, ANONYMOUS].map(|(_, size)| process.slope(size) / 1e3);
        let name = &process.name;
        println!("  {name:<38} {third:>10} {two_thirds:>10} {end:>10} {slope:>12.1} {own:>10.1} {descriptors:>16}");
    }
    println!();
    // Under load, a sidecar's memory swings by 10 MB between two releases of its free pages. The slope of a short run
    // shows where in that cycle it began and ended.
    if !long {
        return;
    }
    for (memory, size) in [RESIDENT, ANONYMOUS] {
        let slopes = growth.processes.iter().map(|process| (process.slope(size), &process.name));
        let Some((slope, name)) = slopes.max_by(|(a, _), (b, _)| a.total_cmp(b)) else { continue };
        let what = format!("steepest growth of {memory}, a minute ({name})");
        report.below(what, Quantity::Bytes(slope.max(0.0) as u64), Quantity::Bytes(SLOPE_MAX));
    }
}

/// Checks that a load of the duration `lasted` has left no connections, file descriptors or memory behind.
pub(crate) async fn at_rest(report: &mut Report, stage: &Stage, growth: &Growth, lasted: Duration) {
    let began = Instant::now();
    let kept_max = (KEPT_PER_MINUTE_MAX * lasted.as_secs_f64() / 60.0) as u64;
    let (more, kept, open) = loop {
        let more = largest(growth, |process| process.descriptors().saturating_sub(process.descriptors_before));
        let kept = largest(growth, Watched::memory_kept);
        let open = connections(stage).await;
        let is_at_rest = more.1 <= DESCRIPTORS_MORE && kept.1 < kept_max && open == 0;
        if is_at_rest || began.elapsed() >= REST_WITHIN {
            break (more, kept, open);
        }
        sleep(LOOK_EVERY).await;
    };

    let what = format!("anonymous memory kept after the load, at most ({})", kept.0);
    report.below(what, Quantity::Bytes(kept.1), Quantity::Bytes(kept_max));
    let what = format!("descriptors more than before the load, at most ({})", more.0);
    report.at_most(what, Quantity::Count(more.1), Quantity::Count(DESCRIPTORS_MORE));
    report.exactly("clients' connections still open", Quantity::Count(open), Quantity::Count(0));
    report.figure("at rest after", Quantity::Time(began.elapsed()));
    let retries = metric(stage.client.status(), "isthmus_retries_total", "service=").await.unwrap_or_default();
    report.figure("requests that the client's sidecar sent again", Quantity::Count(retries as usize));
}

/// Returns the name of the process with the largest `measure`, and that value.
fn largest<T: Copy + Default + Ord>(growth: &Growth, measure: impl Fn(&Watched) -> T) -> (&str, T) {
    let all = growth.processes.iter().map(|process| (process.name.as_str(), measure(process)));
    all.max_by_key(|(_, value)| *value).unwrap_or_default()
}

/// Returns the number of open client connections, from the metrics of the client's sidecar and all gateways.
pub(crate) async fn connections(stage: &Stage) -> usize {
    let mut open = 0.0;
    for (_, address) in stage.metrics() {
        open += metric(address, "isthmus_connections", "outbound").await.unwrap_or_default();
    }
    open as usize
}
