//! HTTP/1.1 by wrk, in a closed loop: each connection sends when it was answered.

use std::io;
use std::path::Path;
use std::time::Duration;

use tokio::process::Command;

use super::{CLIENTS, time};
use crate::peer::Peer;
use crate::rounds::Done;

/// The messages that wrk prints only when something failed.
const COMPLAINTS: [&str; 2] = ["Socket errors", "Non-2xx"];

/// Sends GETs of `/` with this `Host` and further header `fields`. Every proxy gets the same requests.
///
/// # Errors
/// When an answer was not 2xx or a connection broke.
pub(crate) async fn run(
    wrk: &Path,
    peer: &Peer,
    (host, fields): (&str, &[&str]),
    duration: Duration,
) -> io::Result<Done> {
    let clients = format!("-c{CLIENTS}");
    let seconds = format!("-d{}s", duration.as_secs());
    let host = format!("Host: {host}");
    let url = format!("http://{}/", peer.at);
    let mut command = Command::new(wrk);
    command.args(["-t1", &clients, &seconds, "--latency", "-H", &host]).kill_on_drop(true);
    command.args(fields.iter().flat_map(|field| ["-H", field])).arg(&url);
    let output = command.output().await?;
    let text = String::from_utf8_lossy(&output.stdout);
    if !output.status.success() || COMPLAINTS.iter().any(|complaint| text.contains(complaint)) {
        return Err(io::Error::other(format!("wrk: {text}{}", String::from_utf8_lossy(&output.stderr))));
    }
    read(&text).ok_or_else(|| io::Error::other(format!("wrk did not say what it saw: {text}")))
}

fn read(text: &str) -> Option<Done> {
    let percentile = |percent: &str| {
        let line = text.lines().find_map(|line| line.trim().strip_prefix(percent))?;
        time(line.trim())
    };
    let (requests, rest) = text.lines().find_map(|line| line.trim().split_once(" requests in "))?;
    let took = time(rest.split(',').next()?)?;
    Some(Done { units: requests.parse().ok()?, took, p50: percentile("50%"), p99: percentile("99%") })
}
