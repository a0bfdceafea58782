//! Loads by h2load, one request at a time on each connection: small POSTs over HTTP/2, as gRPC clients send them, and
//! GETs over HTTP/1.1, which it can send at a fixed rate.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use isthmus_tests::bench::Samples;
use tokio::process::Command;

use super::{CLIENTS, time};
use crate::peer::Peer;
use crate::rounds::Done;

/// A message of gRPC: not compressed, five bytes long.
pub(crate) const MESSAGE: &[u8] = b"\0\0\0\0\x05\x0a\x03you";
/// The per-request log of h2load, which reports no percentiles otherwise.
const LOG: &str = "h2load.log";
/// The message's file.
const DATA: &str = "message";

/// A load of GETs over HTTP/1.1.
#[derive(Clone, Copy)]
pub(crate) struct Gets {
    pub(crate) connections: usize,
    /// Requests a second on each connection; `None` sends the next as soon as one is answered. The connections' timers
    /// start together, so their requests come in bursts.
    pub(crate) rate: Option<u32>,
    /// The length of each answer's body, in bytes.
    pub(crate) answer_len: u32,
}

impl Gets {
    /// Sends them for `path` at `host`, with further header `fields`.
    ///
    /// # Errors
    /// When a request failed, or its answer was too short.
    pub(crate) async fn run(
        self,
        h2load: &Path,
        directory: &Path,
        peer: &Peer,
        (host, path, fields): (&str, &str, &[String]),
        duration: Duration,
    ) -> io::Result<Done> {
        let mut command = command(h2load, peer, (host, path), self.connections, duration);
        command.arg("--h1").args(fields.iter().flat_map(|field| ["-H", field]));
        command.args(self.rate.map(|rate| format!("--rps={rate}")));
        finish(command, directory, |summary| count_bodies(summary, self.answer_len)).await
    }
}

/// POSTs of a message to `path` at `host`.
///
/// # Errors
/// When a request failed or was not answered with 2xx.
pub(crate) async fn run(
    h2load: &Path,
    directory: &Path,
    peer: &Peer,
    call: (&str, &str),
    duration: Duration,
) -> io::Result<Done> {
    fs::write(directory.join(DATA), MESSAGE)?;
    let mut command = command(h2load, peer, call, CLIENTS, duration);
    command.args(["-d", DATA, "-H", "content-type: application/grpc", "-H", "te: trailers"]);
    finish(command, directory, count_successes).await
}

/// Whether a call is answered.
///
/// # Errors
/// When it is not.
pub(crate) async fn probe(h2load: &Path, directory: &Path, peer: &Peer, call: (&str, &str)) -> io::Result<()> {
    run(h2load, directory, peer, call, Duration::from_secs(1)).await.map(drop)
}

/// Returns a command with the options that all loads have.
fn command(h2load: &Path, peer: &Peer, (host, path): (&str, &str), connections: usize, duration: Duration) -> Command {
    let clients = format!("-c{connections}");
    let seconds = format!("-D{}", duration.as_secs());
    let log_file = format!("--log-file={LOG}");
    let authority = format!(":authority: {host}");
    let url = format!("http://{}{path}", peer.at);

    let mut command = Command::new(h2load);
    command.args(["-t1", "-m1", &clients, &seconds, &log_file, "-H", &authority, &url]);
    command
}

/// Runs `command` to its end. `count_units` reads the work that was done from its summary, or `None` if any failed.
async fn finish(mut command: Command, directory: &Path, count_units: impl Fn(&str) -> Option<f64>) -> io::Result<Done> {
    let log = directory.join(LOG);
    // h2load appends to an existing log.
    match fs::remove_file(&log) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }

    let output = command.current_dir(directory).kill_on_drop(true).output().await?;
    let summary = String::from_utf8_lossy(&output.stdout);
    let seen = count_units(&summary).zip(took(&summary)).filter(|_| output.status.success());
    let failure = || io::Error::other(format!("h2load: {summary}{}", String::from_utf8_lossy(&output.stderr)));
    let (units, took) = seen.ok_or_else(failure)?;

    let samples = samples(&fs::read_to_string(log)?);
    Ok(Done { units, took, p50: Some(samples.percentile(50)), p99: Some(samples.percentile(99)) })
}

/// Returns the rest of the line that begins with `start`.
fn line<'a>(summary: &'a str, start: &str) -> Option<&'a str> {
    summary.lines().find_map(|line| line.strip_prefix(start))
}

/// Reads one number from a line such as `9 done, 0 failed`.
fn count(line: &str, what: &str) -> Option<u32> {
    line.split(", ").find_map(|part| part.trim().strip_suffix(what))?.trim().parse().ok()
}

fn took(summary: &str) -> Option<Duration> {
    time(line(summary, "finished in ")?.split(',').next()?)
}

/// Returns the number of requests, if all were answered with 2xx.
fn count_successes(summary: &str) -> Option<f64> {
    let requests = line(summary, "requests: ")?;
    let failed = ["failed", "errored", "timeout"].map(|kind| count(requests, kind));
    let done = count(requests, "done")?;
    let good = count(line(summary, "status codes: ")?, "2xx")?;
    (failed == [Some(0); 3] && done == good).then_some(f64::from(good))
}

/// Returns the number of bodies of `len` bytes that arrived, if each finished request had one. Successes cannot be
/// counted, because h2load takes a status line without a reason phrase, such as HAProxy's, for a failure.
fn count_bodies(summary: &str, len: u32) -> Option<f64> {
    let requests = line(summary, "requests: ")?;
    let statuses = line(summary, "status codes: ")?;
    let broken = ["errored", "timeout"].map(|kind| count(requests, kind));
    let refused = ["3xx", "4xx", "5xx"].map(|kind| count(statuses, kind));

    // The line ends with `2.86MB (3000000) data`.
    let (_, bytes) = line(summary, "traffic: ")?.strip_suffix(") data")?.rsplit_once('(')?;
    let bodies = bytes.parse::<f64>().ok()? / f64::from(len);
    let are_whole = f64::from(count(requests, "done")?) <= bodies;
    (broken == [Some(0); 2] && refused == [Some(0); 3] && are_whole).then_some(bodies)
}

/// The third column: how long a request took, in microseconds.
fn samples(log: &str) -> Samples {
    let column = |line: &str| line.split('\t').nth(2)?.trim().parse().ok().map(Duration::from_micros);
    log.lines().filter_map(column).collect()
}
