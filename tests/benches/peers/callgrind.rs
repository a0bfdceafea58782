//! Instructions per request, as Valgrind counts them: timings vary too much between runs to resolve a few percent.

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use isthmus_tests::harness::{Process, Spawn};
use tokio::net::TcpStream;
use tokio::process::Command;

use super::load::crowd;

/// Requests before those that count: pools are filled, and services are known.
const WARM_UP: usize = 300;
/// The number of measured requests.
const REQUESTS: usize = 2_000;
/// The number of measurement rounds. The lowest count is used, because periodic work of the process inflates some
/// rounds.
const ROUNDS: usize = 3;

/// Returns the path of the counts of a process started by [`spawn`].
fn file(directory: &Path, name: &str) -> PathBuf {
    directory.join(format!("{name}.callgrind"))
}

/// A program whose instructions can be counted.
pub(crate) fn spawn(valgrind: &Path, name: &str, program: &Path, directory: &Path) -> Spawn {
    let out = format!("--callgrind-out-file={}", file(directory, name).display());
    let args = ["--tool=callgrind".to_owned(), "--instr-atstart=no".to_owned(), "-q".to_owned(), out];
    Spawn::new(name, valgrind).args(args).args([program.to_owned()])
}

/// The instructions that `process` runs for each GET of `host` that a client sends to `at`, over one connection.
pub(crate) async fn instructions(
    process: &Process,
    name: &str,
    directory: &Path,
    at: SocketAddr,
    host: &str,
) -> io::Result<f64> {
    let pid = process.pid().ok_or(io::ErrorKind::NotFound)?.to_string();
    let control = async |order: &str| -> io::Result<()> {
        let output = Command::new("callgrind_control").args([order, &pid]).output().await?;
        let failure = || io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned());
        if output.status.success() { Ok(()) } else { Err(failure()) }
    };
    let request = crowd::request(host);
    let mut stream = TcpStream::connect(at).await?;
    let mut ask = async |count: usize| -> io::Result<()> {
        for _ in 0..count {
            crowd::ask(&mut stream, &request).await?;
        }
        Ok(())
    };
    ask(WARM_UP).await?;
    control("--instr=on").await?;
    ask(WARM_UP).await?;
    let mut least = f64::INFINITY;
    for round in 1..=ROUNDS {
        control("--zero").await?;
        ask(REQUESTS).await?;
        control("--dump").await?;
        let dump = fs::read_to_string(file(directory, name).with_extension(format!("callgrind.{round}")))?;
        let total = dump.lines().find_map(|line| line.strip_prefix("summary: ").or(line.strip_prefix("totals: ")));
        let total: f64 = total.and_then(|total| total.trim().parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
        least = least.min(total);
    }
    #[expect(clippy::cast_precision_loss, reason = "a few thousand")]
    Ok(least / REQUESTS as f64)
}
