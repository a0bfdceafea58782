//! Measures the memory of an idle federation and the size of the sidecar's binary.

use std::fs;
use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use isthmus_tests::bench::{Demo, Quantity, Report, run};
use tokio::time::sleep;

/// Time without requests after which start-up is over and only the idle footprint remains.
const IDLE_FOR: Duration = Duration::from_secs(10);
/// The resident set size.
const RESIDENT: &str = "Rss:";
/// The memory that one more process takes: its private pages, and its share of those that it has in common with others.
const PROPORTIONAL: &str = "Pss:";
/// The targets.
const SIDECAR_MAX: Quantity = Quantity::Bytes(4_000_000);
const GATEWAY_MAX: Quantity = Quantity::Bytes(60_000_000);

fn main() -> ExitCode {
    run("footprint", footprint())
}

async fn footprint() -> io::Result<Report> {
    let isthmus = Path::new(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")));
    let demo = Demo::start(isthmus).await?;
    sleep(IDLE_FOR).await;
    let clusters = &demo.document.clusters;
    let gateways: Vec<u32> = clusters.iter().map(|cluster| cluster.gateway_pid).collect();
    let workloads = clusters.iter().flat_map(|cluster| &cluster.workloads);
    let sidecars: Vec<u32> = workloads.map(|workload| workload.sidecar_pid).collect();
    let shares: io::Result<u64> = sidecars.iter().map(|pid| memory(*pid, PROPORTIONAL)).sum();
    let share = shares? / sidecars.len() as u64;
    let sidecar = largest(&sidecars)?;
    let gateway = largest(&gateways)?;
    drop(demo);
    let mut report = Report::default();
    report.figure("isthmus, binary", Quantity::Bytes(fs::metadata(isthmus)?.len()));
    match fs::metadata(isthmus.with_file_name("isthmus-proxy")) {
        Ok(binary) => report.figure("isthmus-proxy, binary", Quantity::Bytes(binary.len())),
        Err(_) => println!(
            "  isthmus-proxy is not beside isthmus, so that sidecars are `isthmus proxy`;\n  \
             build it first: cargo build --profile dist -p isthmus-proxy"
        ),
    }
    report.below("sidecar, proportional, mean", Quantity::Bytes(share), SIDECAR_MAX);
    report.figure("sidecar, resident, largest", Quantity::Bytes(sidecar));
    report.below("gateway, resident, largest", Quantity::Bytes(gateway), GATEWAY_MAX);
    Ok(report)
}

/// The largest resident set, in bytes.
fn largest(pids: &[u32]) -> io::Result<u64> {
    pids.iter().map(|pid| memory(*pid, RESIDENT)).try_fold(0, |largest, size| Ok(size?.max(largest)))
}

/// Reads a field of `/proc/PID/smaps_rollup` in bytes. The file gives it in KiB (proc(5)).
fn memory(pid: u32, field: &str) -> io::Result<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/smaps_rollup"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kibibytes = line.and_then(|line| line.split_whitespace().next()).and_then(|number| number.parse::<u64>().ok());
    kibibytes.map(|size| size * 1024).ok_or_else(|| io::Error::other(format!("process {pid} has no {field}")))
}
