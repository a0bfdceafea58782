//! The demo as a fixture: three clusters as real processes, and their addresses.

use std::fs::File;
use std::io;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use serde::Deserialize;
use tempfile::TempDir;
use tokio::time::sleep;

/// The usable address blocks: from beyond the reach of a demo started by hand with its default, up to the last possible
/// one.
const BLOCKS: std::ops::RangeInclusive<u8> = 20..=250;
/// A demo takes its block and the two that follow.
const BLOCKS_PER_DEMO: usize = 3;
/// The host number and UDP port that a running demo binds to mark each of its blocks as taken.
const MARK: (u8, u16) = (254, 15_000);
/// The timeout for the demo's start, far above any figure worth printing.
const READY_WITHIN: Duration = Duration::from_secs(120);
/// The timeout for the demo's shutdown, in which its processes drain first.
const STOPPED_WITHIN: Duration = Duration::from_secs(30);
/// The interval of polling for readiness or exit.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The parts of `demo.json` that benchmarks need.
#[derive(Clone, Debug, Deserialize)]
pub struct Document {
    /// The time to readiness as reported by the demo, in milliseconds.
    pub ready_ms: u64,
    /// The demo's clusters.
    pub clusters: Vec<ClusterPart>,
}

/// A cluster of the demo.
#[derive(Clone, Debug, Deserialize)]
pub struct ClusterPart {
    /// The cluster's name.
    pub name: String,
    /// The address of the gateway's DNS server.
    pub dns: SocketAddr,
    /// The gateway's process ID.
    pub gateway_pid: u32,
    /// The directory of the cluster's manifests.
    pub manifests: PathBuf,
    /// The cluster's workloads.
    pub workloads: Vec<WorkloadPart>,
}

/// A workload of the demo.
#[derive(Clone, Debug, Deserialize)]
pub struct WorkloadPart {
    /// The service of which the workload is an instance.
    pub service: String,
    /// The application's address.
    pub app: SocketAddr,
    /// The application's process ID.
    pub app_pid: u32,
    /// The sidecar's process ID.
    pub sidecar_pid: u32,
    /// The sidecar's forward proxy.
    pub outbound: SocketAddr,
}

impl ClusterPart {
    /// Returns the cluster's workload of `service`.
    ///
    /// # Panics
    /// When there is no such workload.
    #[must_use]
    pub fn workload(&self, service: &str) -> &WorkloadPart {
        self.workloads.iter().find(|workload| workload.service == service).expect("a workload of the demo")
    }

    /// Returns the IDs of all processes of the cluster.
    pub fn pids(&self) -> impl Iterator<Item = u32> {
        let workloads = self.workloads.iter().flat_map(|workload| [workload.app_pid, workload.sidecar_pid]);
        workloads.chain([self.gateway_pid])
    }
}

/// A running demo that is ready. Dropping it stops the demo and waits until all its processes have exited.
#[derive(Debug)]
pub struct Demo {
    /// The demo's addresses, paths and process IDs.
    pub document: Document,
    /// The time from the start of the process until `demo.json` appeared.
    pub took: Duration,
    // Stopped before its directory is removed: fields are dropped in order.
    _process: Supervisor,
    directory: TempDir,
}

impl Demo {
    /// Starts the demo of the `isthmus` binary with a new state directory, and waits until it is ready.
    ///
    /// # Errors
    /// When the binary cannot be run, no address block is free, or the demo exits or does not become ready. In the last
    /// two cases the error includes the demo's standard error.
    pub async fn start(isthmus: &Path) -> io::Result<Self> {
        let directory = tempfile::tempdir()?;
        let block = free_block().ok_or_else(|| io::Error::other("every address block is taken by a demo"))?;
        let state = directory.path().join("state");
        let log = directory.path().join("demo.log");
        let begun = Instant::now();
        let child = Command::new(isthmus)
            .args(["demo", "--address-block", &block.to_string(), "--state-dir"])
            .arg(&state)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(File::create(&log)?)
            // Ctrl-C in a terminal must reach only the benchmark, which then stops the demo.
            .process_group(0)
            .spawn()?;
        let mut process = Supervisor(child);
        let document = loop {
            if let Some(document) = read(&state) {
                break document;
            }
            if process.0.try_wait()?.is_some() || begun.elapsed() > READY_WITHIN {
                let why = std::fs::read_to_string(&log).unwrap_or_default();
                return Err(io::Error::other(format!("the demo did not get ready; it wrote:\n{why}")));
            }
            sleep(LOOK_EVERY).await;
        };
        Ok(Self { document, took: begun.elapsed(), _process: process, directory })
    }

    /// Returns the cluster called `name`.
    ///
    /// # Panics
    /// When there is no such cluster.
    #[must_use]
    pub fn cluster(&self, name: &str) -> &ClusterPart {
        self.document.clusters.iter().find(|cluster| cluster.name == name).expect("a cluster of the demo")
    }

    /// A directory on the file system of the manifests, for files that are to be renamed into place.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        self.directory.path()
    }
}

/// The demo's main process. It is asked to stop its children and exit, because killing it would orphan them.
#[derive(Debug)]
struct Supervisor(Child);

impl Drop for Supervisor {
    fn drop(&mut self) {
        // Fails only if the process has already exited.
        let _ = signal(self.0.id(), Signal::INT);
        let asked = Instant::now();
        while matches!(self.0.try_wait(), Ok(None)) {
            if asked.elapsed() > STOPPED_WITHIN {
                eprintln!("the demo did not stop within {STOPPED_WITHIN:?}; its processes may be left");
                let _ = self.0.kill();
                let _ = self.0.wait();
                return;
            }
            std::thread::sleep(LOOK_EVERY);
        }
    }
}

/// Sends a signal to a process of the demo.
///
/// # Errors
/// When the process is not running.
pub fn signal(pid: u32, signal: Signal) -> io::Result<()> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).ok_or(io::ErrorKind::InvalidInput)?;
    Ok(kill_process(pid, signal)?)
}

/// Reads `demo.json`, which appears atomically when the demo is ready.
fn read(state: &Path) -> Option<Document> {
    let text = std::fs::read_to_string(state.join("demo.json")).ok()?;
    Some(serde_json::from_str(&text).expect("demo.json has its documented shape"))
}

fn free_block() -> Option<u8> {
    let is_free = |block: u8| UdpSocket::bind((Ipv4Addr::new(127, 0, block, MARK.0), MARK.1)).is_ok();
    BLOCKS.step_by(BLOCKS_PER_DEMO).find(|first| (*first..).take(BLOCKS_PER_DEMO).all(is_free))
}
