//! Starts, watches and stops the demo's processes, and leaves none behind.
//!
//! Each gets a process group of its own, so that Ctrl-C in a terminal reaches the demo alone, which then stops them in
//! order. Waiting for an exit uses SIGCHLD, not polling.
//!
//! Dead processes are deliberately not restarted: people kill them by hand to see what happens.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fmt;
use std::fs::File;
use std::path::PathBuf;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::Context;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use tokio::process::{Child, Command};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep_until};

/// How long processes may take to end after SIGTERM. They drain for two seconds.
const TERMINATE_WITHIN: Duration = Duration::from_secs(5);
/// The number of log lines shown for a failed process.
const LOG_TAIL_LINES: usize = 8;

/// The role of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum ProcessRole {
    /// A cluster's gateway.
    Gateway,
    /// A workload's application.
    App(&'static str),
    /// A workload's sidecar.
    Sidecar(&'static str),
}

/// The name of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ProcessName {
    /// The cluster that it belongs to.
    pub(super) cluster: &'static str,
    /// The process's role.
    pub(super) role: ProcessRole,
}

impl fmt::Display for ProcessName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, role } = self;
        match role {
            ProcessRole::Gateway => write!(f, "the gateway of {cluster}"),
            ProcessRole::App(service) => write!(f, "the application {service} of {cluster}"),
            ProcessRole::Sidecar(service) => write!(f, "the sidecar of {service} in {cluster}"),
        }
    }
}

/// The command that starts a process.
#[derive(Clone, Debug)]
pub(super) struct ProcessCommand {
    /// The executable.
    pub(super) binary: PathBuf,
    /// Its arguments.
    pub(super) args: Vec<OsString>,
    /// The file that its output is appended to.
    pub(super) log: PathBuf,
}

/// Writes the command line, quoted for a shell.
impl fmt::Display for ProcessCommand {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&quote(&self.binary.to_string_lossy()))?;
        self.args.iter().try_for_each(|arg| write!(f, " {}", quote(&arg.to_string_lossy())))
    }
}

/// Quotes a word for a shell, if necessary.
pub(super) fn quote(word: &str) -> String {
    let plain = |c: char| c.is_ascii_alphanumeric() || "/._-:=,@+".contains(c);
    if !word.is_empty() && word.chars().all(plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// A process that exited without the demo stopping it.
#[derive(Debug)]
pub(super) struct Exit {
    /// The process's name.
    pub(super) name: ProcessName,
    status: ExitStatus,
    log: PathBuf,
}

impl fmt::Display for Exit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} ended: {}; its log is {}", self.name, self.status, self.log.display())
    }
}

impl Exit {
    /// Returns the last lines of the process's log, which should say why it exited.
    pub(super) fn log_tail(&self) -> String {
        let log = std::fs::read(&self.log).map(|log| String::from_utf8_lossy(&log).into_owned()).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        let tail = &lines[lines.len().saturating_sub(LOG_TAIL_LINES)..];
        tail.iter().map(|line| format!("  | {line}\n")).collect()
    }
}

/// The demo's running processes.
#[derive(Debug, Default)]
pub(super) struct Fleet {
    running: Mutex<BTreeMap<ProcessName, ChildProcess>>,
}

#[derive(Debug)]
struct ChildProcess {
    child: Child,
    log: PathBuf,
}

impl ChildProcess {
    /// Returns `None` once the process has been reaped, because its id may be reused.
    fn pid(&self) -> Option<Pid> {
        self.child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
    }

    fn signal(&self, signal: Signal) {
        if let Some(pid) = self.pid() {
            // This fails only for a process that has exited, which SIGCHLD reports.
            let _ = kill_process(pid, signal);
        }
    }
}

impl Fleet {
    /// Starts a process.
    ///
    /// # Errors
    /// When its log cannot be written or its executable cannot be run.
    pub(super) fn start(&self, name: ProcessName, program: &ProcessCommand) -> anyhow::Result<()> {
        let ProcessCommand { binary, args, log } = program;
        let output = File::options().create(true).append(true).open(log);
        let output = output.with_context(|| format!("cannot write {}", log.display()))?;
        let child = Command::new(binary)
            .args(args)
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| format!("cannot run {}", binary.display()))?;
        self.running.lock().insert(name, ChildProcess { child, log: log.clone() });
        Ok(())
    }

    /// The id of a running process.
    pub(super) fn pid(&self, name: ProcessName) -> Option<u32> {
        self.running.lock().get(&name).and_then(|running| running.child.id())
    }

    /// Waits until a process exits unexpectedly.
    ///
    /// # Errors
    /// When the system cannot report process exits.
    pub(super) async fn death(&self) -> anyhow::Result<Exit> {
        // Subscribe before checking, so that no exit is missed.
        let mut ends = signal(SignalKind::child()).context("cannot listen for the end of processes")?;
        loop {
            if let Some(death) = self.reap() {
                return Ok(death);
            }
            ends.recv().await;
        }
    }

    fn reap(&self) -> Option<Exit> {
        let mut running = self.running.lock();
        let (name, status) = running.iter_mut().find_map(|(name, process)| {
            let status = process.child.try_wait().ok().flatten()?;
            Some((*name, status))
        })?;
        let log = running.remove(&name)?.log;
        Some(Exit { name, status, log })
    }

    /// Stops every process: first the workloads, then the gateways, which the workloads still need while they drain.
    pub(super) async fn stop(&self) {
        self.stop_by_role(|role| role != ProcessRole::Gateway).await;
        self.stop_by_role(|_| true).await;
    }

    async fn stop_by_role(&self, is_selected: impl Fn(ProcessRole) -> bool) {
        let deadline = Instant::now() + TERMINATE_WITHIN;
        let mut stopping: Vec<ChildProcess> = {
            let mut running = self.running.lock();
            let names: Vec<ProcessName> = running.keys().copied().filter(|name| is_selected(name.role)).collect();
            names.iter().filter_map(|name| running.remove(name)).collect()
        };
        for process in &stopping {
            process.signal(Signal::TERM);
            // A stopped process must be resumed before it can exit.
            process.signal(Signal::CONT);
        }
        for process in &mut stopping {
            tokio::select! {
                biased;
                ended = process.child.wait() => drop(ended),
                () = sleep_until(deadline) => process.signal(Signal::KILL),
            }
        }
        for process in &mut stopping {
            // A killed process exits; its status is of no interest.
            let _ = process.child.wait().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLEEPER: ProcessName = ProcessName { cluster: "us-east", role: ProcessRole::Gateway };
    const STUBBORN: ProcessName = ProcessName { cluster: "us-east", role: ProcessRole::App("reviews") };

    fn shell(log: PathBuf, script: &str) -> ProcessCommand {
        ProcessCommand { binary: "/bin/sh".into(), args: vec!["-c".into(), script.into()], log }
    }

    #[tokio::test]
    async fn stop_terminates_frozen_processes() {
        let dir = tempfile::tempdir().expect("a directory");
        let fleet = Fleet::default();
        fleet.start(SLEEPER, &shell(dir.path().join("a"), "exec sleep 600")).expect("starts");
        fleet.start(STUBBORN, &shell(dir.path().join("b"), "exec sleep 600")).expect("starts");
        fleet.running.lock()[&STUBBORN].signal(Signal::STOP);
        let pids = [SLEEPER, STUBBORN].map(|name| fleet.pid(name).expect("runs"));
        fleet.stop().await;
        for pid in pids {
            let pid = Pid::from_raw(i32::try_from(pid).expect("small")).expect("not zero");
            assert!(rustix::process::test_kill_process(pid).is_err(), "it is gone");
        }
    }

    #[tokio::test]
    async fn an_exit_is_reported_with_the_end_of_the_log() {
        let dir = tempfile::tempdir().expect("a directory");
        let fleet = Fleet::default();
        fleet.start(STUBBORN, &shell(dir.path().join("b"), "echo no disk; exit 7")).expect("starts");
        let death = fleet.death().await.expect("told");
        assert_eq!(death.name, STUBBORN);
        assert!(death.to_string().contains("exit status: 7"), "{death}");
        assert_eq!(death.log_tail(), "  | no disk\n");
        assert_eq!(fleet.pid(STUBBORN), None);
    }

    #[test]
    fn command_lines_are_quoted_for_a_shell() {
        let mut program = shell("/log".into(), "it's");
        program.args.push(String::new().into());
        assert_eq!(program.to_string(), r"/bin/sh -c 'it'\''s' ''");
    }
}
