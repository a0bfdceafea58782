//! Starts a process of `isthmus-wasm`: as a systemd unit, or as a child of this process.

use std::io;
use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};

use tokio::net::UnixStream;
use tokio::task::spawn_blocking;

const PROGRAM: &str = "isthmus-wasm";
/// The socket of `isthmus-wasm.socket`: systemd starts a process for each connection, with a user of its own. A child
/// would inherit `MemoryDenyWriteExecute` from the data plane's unit, and could not compile.
const UNIT_SOCKET: &str = "/run/isthmus-wasm.sock";

/// A process that runs a plug-in. `None` if systemd started it; it then exits when its socket closes.
pub(super) struct Process(Option<Child>);

/// Starts a process, and returns the socket to it.
pub(super) async fn spawn() -> Result<(Process, UnixStream), String> {
    if let Ok(socket) = UnixStream::connect(UNIT_SOCKET).await {
        return Ok((Process(None), socket));
    }
    let program =
        program().ok_or_else(|| format!("there is no {PROGRAM} beside this program or in PATH: install it"))?;
    let start = || {
        let (own, other) = std::os::unix::net::UnixStream::pair()?;
        own.set_nonblocking(true)?;
        let own = UnixStream::from_std(own)?;
        // The child gets no environment, which may hold secrets, and no standard error, on which it could forge log
        // lines.
        let mut command = Command::new(&program);
        command.env_clear().current_dir("/").stdout(Stdio::null()).stderr(Stdio::null());
        io::Result::Ok((Process(Some(command.stdin(OwnedFd::from(other)).spawn()?)), own))
    };
    start().map_err(|error| format!("cannot start {}: {error}", program.display()))
}

/// Finds `isthmus-wasm` beside this executable, or in `PATH`.
fn program() -> Option<PathBuf> {
    let beside = std::env::current_exe().ok().map(|own| own.with_file_name(PROGRAM));
    let path = std::env::var_os("PATH").unwrap_or_default();
    let in_path = std::env::split_paths(&path).filter(|directory| directory.is_absolute());
    beside.into_iter().chain(in_path.map(|directory| directory.join(PROGRAM))).find(|program| program.is_file())
}

impl Process {
    /// Whether the plug-in runs as a child process, whose memory counts against this container's limit.
    pub(super) fn is_child(&self) -> bool {
        self.0.is_some()
    }

    /// Kills the process, which has no state to save, and returns its exit status as text.
    pub(super) async fn end(self) -> String {
        let Some(mut child) = self.0 else { return "see `journalctl -u 'isthmus-wasm@*'`".to_owned() };
        let status = spawn_blocking(move || child.kill().and_then(|()| child.wait())).await;
        status.ok().and_then(Result::ok).map_or_else(|| "unknown".to_owned(), |status| status.to_string())
    }
}
