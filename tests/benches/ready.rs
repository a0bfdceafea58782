//! Measures how long the demo takes from a built binary to three joined clusters that each have all catalogs.

use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use isthmus_tests::bench::{Demo, Quantity, Report, Samples, run};

/// Each start is a new federation with new keys in a new directory.
const STARTS: usize = 5;
/// The target: as long as a person is willing to wait.
const READY_WITHIN: Duration = Duration::from_secs(5);

fn main() -> ExitCode {
    run("ready", ready())
}

async fn ready() -> std::io::Result<Report> {
    let mut reported = Vec::new();
    let mut seen = Vec::new();
    for _ in 0..STARTS {
        let demo = Demo::start(Path::new(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")))).await?;
        reported.push(Duration::from_millis(demo.document.ready_ms));
        seen.push(demo.took);
        drop(demo);
    }
    let reported: Samples = reported.into_iter().collect();
    let seen: Samples = seen.into_iter().collect();
    let mut report = Report::default();
    report.figure(format!("ready_ms, fastest of {STARTS} starts"), Quantity::Time(reported.min()));
    report.figure("ready_ms, median", Quantity::Time(reported.percentile(50)));
    report.below("ready_ms, slowest", Quantity::Time(reported.max()), Quantity::Time(READY_WITHIN));
    report.below("with the process's own start, slowest", Quantity::Time(seen.max()), Quantity::Time(READY_WITHIN));
    Ok(report)
}
