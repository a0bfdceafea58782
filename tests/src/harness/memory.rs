//! Measures a process's memory.

use std::fs;
use std::time::Duration;

use tokio::time::interval;

/// The sampling interval.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Resident memory of a process, in bytes. Linux only.
///
/// # Panics
/// When the process does not run.
#[must_use]
pub fn resident(pid: u32) -> u64 {
    field(pid, "VmRSS:")
}

/// Anonymous resident memory of a process, in bytes: heap and stacks. The rest of its resident memory is the binary's
/// loaded pages.
///
/// # Panics
/// When the process does not run.
#[must_use]
pub fn anonymous(pid: u32) -> u64 {
    field(pid, "RssAnon:")
}

/// Returns a field of `/proc/PID/status` in bytes; the file has units of 1024 bytes (proc(5)).
fn field(pid: u32, name: &str) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let line = status.lines().find_map(|line| line.strip_prefix(name)).expect("a line");
    line.trim().trim_end_matches(" kB").parse::<u64>().expect("a number") << 10
}

/// Runs `work`, and returns its result with the process's peak resident memory during it.
///
/// # Panics
/// When the process does not run.
pub async fn peak<T>(pid: u32, work: impl Future<Output = T>) -> (T, u64) {
    let mut most = resident(pid);
    let mut work = std::pin::pin!(work);
    let mut turn = interval(LOOK_EVERY);
    loop {
        tokio::select! {
            done = work.as_mut() => return (done, most.max(resident(pid))),
            _ = turn.tick() => most = most.max(resident(pid)),
        }
    }
}
