//! Queries by dnsperf, for the addresses of services in random order.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use crate::peer::Peer;
use crate::rounds::Done;

/// The queries' file.
const QUERIES: &str = "queries";

/// Writes queries for these names.
pub(crate) fn write(directory: &Path, names: impl Iterator<Item = String>) -> io::Result<()> {
    fs::write(directory.join(QUERIES), names.map(|name| format!("{name} A\n")).collect::<String>())
}

/// Asks for what [`write()`] wrote.
///
/// # Errors
/// When a query was lost, or not answered with an address.
pub(crate) async fn run(dnsperf: &Path, directory: &Path, peer: &Peer, duration: Duration) -> io::Result<Done> {
    let address = peer.at.ip().to_string();
    let port = peer.at.port().to_string();
    let seconds = duration.as_secs().to_string();
    let mut command = Command::new(dnsperf);
    command.args(["-s", &address, "-p", &port, "-l", &seconds, "-d", QUERIES, "-c", "8"]);
    let output = command.current_dir(directory).kill_on_drop(true).output().await?;
    let text = String::from_utf8_lossy(&output.stdout);
    read(&text).ok_or_else(|| io::Error::other(format!("dnsperf: {text}{}", String::from_utf8_lossy(&output.stderr))))
}

/// Parses the number of queries and the duration; `None` if any query failed.
fn read(text: &str) -> Option<Done> {
    let line = |start: &str| text.lines().find_map(|line| line.trim().strip_prefix(start)).map(str::trim);
    let first = |start: &str| line(start)?.split(' ').next();
    let done: u32 = first("Queries completed:")?.parse().ok()?;
    let is_good = first("Queries lost:")? == "0" && line("Response codes:")?.starts_with(&format!("NOERROR {done} "));
    let took = Duration::try_from_secs_f64(first("Run time (s):")?.parse().ok()?).ok()?;
    is_good.then_some(Done { units: f64::from(done), took, p50: None, p99: None })
}
