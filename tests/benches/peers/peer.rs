//! A proxy under load: ours or another's.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_tests::harness::Process;
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::processor::{Used, memory};

/// How long a program may take until it listens.
const LISTENS_WITHIN: Duration = Duration::from_secs(20);
/// The interval between connection attempts.
const LOOK_EVERY: Duration = Duration::from_millis(20);
/// The maximum length of a process's output in an error.
const LAST_WORDS: usize = 1_500;

/// The processes that carry what clients send to one address.
#[derive(Clone, Debug)]
pub(crate) struct Peer {
    pub(crate) name: String,
    /// The address that clients connect to.
    pub(crate) at: SocketAddr,
    /// The processes whose processor time is measured. Peers may share one, because they never have load at once.
    pub(crate) processes: Vec<Arc<Process>>,
}

impl Peer {
    pub(crate) fn new(name: impl Into<String>, at: SocketAddr, processes: Vec<Process>) -> Self {
        Self { name: name.into(), at, processes: processes.into_iter().map(Arc::new).collect() }
    }

    /// The processor time that its processes have used.
    pub(crate) fn used(&self) -> io::Result<Used> {
        Used::by(self.pids())
    }

    /// The memory that they have, bytes.
    pub(crate) fn resident(&self) -> io::Result<u64> {
        memory("VmRSS:", self.pids())
    }

    /// The most memory that they have had, bytes.
    pub(crate) fn peak(&self) -> io::Result<u64> {
        memory("VmHWM:", self.pids())
    }

    fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().filter_map(|process| process.pid())
    }

    /// Adds the peer's name and its processes' last output to `error`.
    pub(crate) fn blamed(&self, error: &io::Error) -> io::Error {
        let tails = self.processes.iter().map(|process| log_tail(process));
        let words: Vec<String> = tails.filter(|words| !words.is_empty()).collect();
        io::Error::other(format!("{}: {error}\n{}", self.name, words.join("\n")))
    }
}

/// Waits until something listens at `address`, which `process` should.
///
/// # Errors
/// When nothing does in time; with what the process wrote.
pub(crate) async fn listening(process: &Process, address: SocketAddr) -> io::Result<()> {
    let end = Instant::now() + LISTENS_WITHIN;
    while TcpStream::connect(address).await.is_err() {
        if Instant::now() > end {
            return Err(io::Error::other(format!("nothing listens at {address}:\n{}", log_tail(process))));
        }
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

fn log_tail(process: &Process) -> String {
    let words = process.stderr();
    let from = words.char_indices().rev().nth(LAST_WORDS).map_or(0, |(at, _)| at);
    words[from..].to_owned()
}
