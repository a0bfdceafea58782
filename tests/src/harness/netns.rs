//! Network namespaces: a network of the test's own. Needs root and iproute2's `ip`.

use std::fs::File;
use std::io;
use std::os::fd::AsFd;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// The directory of named namespaces (ip-netns(8)).
const NETNS_RUN_DIR: &str = "/run/netns";
/// The directory of the files that replace those in `/etc` for a namespace.
const NETNS_ETC_DIR: &str = "/etc/netns";

/// A network namespace with its loopback up, deleted on drop.
#[derive(Debug)]
pub struct Netns(String);

impl Netns {
    /// Creates a namespace, with `name` as a part of its name.
    ///
    /// # Errors
    /// The reason why this machine cannot create one.
    pub fn new(name: &str) -> Result<Self, String> {
        static CREATED: AtomicUsize = AtomicUsize::new(0);
        let netns = Self(format!("isthmus-{}-{}-{name}", std::process::id(), CREATED.fetch_add(1, Ordering::Relaxed)));
        run("ip", &["netns", "add", &netns.0])?;
        run("ip", &["-n", &netns.0, "link", "set", "lo", "up"])?;
        Ok(netns)
    }

    /// Its name, as `ip netns exec` wants it.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.0
    }

    /// Runs a command in the namespace and returns its standard output.
    ///
    /// # Errors
    /// When the command fails; the error has its standard error.
    pub fn run(&self, command: &str, args: &[&str]) -> Result<String, String> {
        run("ip", &[&["netns", "exec", &self.0, command], args].concat())
    }

    /// Sets a file in `/etc`, such as `hosts`, for the processes that `ip netns exec` starts. The file is overwritten in
    /// place, because they have it mounted.
    ///
    /// # Errors
    /// When it cannot be written.
    pub fn set_etc_file(&self, name: &str, content: &str) -> io::Result<()> {
        let directory = Path::new(NETNS_ETC_DIR).join(&self.0);
        std::fs::create_dir_all(&directory)?;
        std::fs::write(directory.join(name), content)
    }

    /// Moves the calling thread into the namespace permanently. The thread's later sockets and processes are there too,
    /// so a test that uses this needs a single-threaded runtime.
    ///
    /// # Errors
    /// When the process lacks the permission.
    pub fn enter(&self) -> io::Result<()> {
        let namespace = File::open(Path::new(NETNS_RUN_DIR).join(&self.0))?;
        Ok(move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    /// Runs `work` on a thread in the namespace. Sockets and devices that it creates stay there.
    ///
    /// # Errors
    /// When the process lacks the permission.
    pub fn within<T: Send>(&self, work: impl FnOnce() -> T + Send) -> io::Result<T> {
        let ended = std::thread::scope(|scope| scope.spawn(|| self.enter().map(|()| work())).join());
        ended.unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

impl Drop for Netns {
    fn drop(&mut self) {
        // A failure only leaves a name behind; the next run uses another.
        let _ = run("ip", &["netns", "del", &self.0]);
        let _ = std::fs::remove_dir_all(Path::new(NETNS_ETC_DIR).join(&self.0));
    }
}

fn run(command: &str, args: &[&str]) -> Result<String, String> {
    let output = Command::new(command).args(args).output().map_err(|error| format!("{command}: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("{command} {args:?}: {}{}", output.status, String::from_utf8_lossy(&output.stderr)))
}
