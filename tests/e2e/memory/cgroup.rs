//! A control group with a memory limit, as a container has.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicUsize, Ordering};

const MOUNT: &str = "/sys/fs/cgroup";

/// A group for one process. It is removed when it is dropped, after that process.
pub(crate) struct Cgroup {
    directory: PathBuf,
    is_version_1: bool,
}

impl Cgroup {
    pub(crate) fn with_limit(bytes: u64) -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let name = format!("isthmus-test-{}-{}", std::process::id(), NEXT.fetch_add(1, Ordering::Relaxed));
        let groups = fs::read_to_string("/proc/self/cgroup").expect("Linux");
        let own = groups.lines().find_map(|line| Some(line.split_once(":memory:/")?.1));
        // In version 2, a group that has processes cannot limit its children.
        let parent = own.map_or_else(|| PathBuf::from(MOUNT), |own| Path::new(MOUNT).join("memory").join(own));
        let group = Self { directory: parent.join(name), is_version_1: own.is_some() };
        fs::create_dir(&group.directory).expect("root may create groups");

        let limit = if group.is_version_1 { "memory.limit_in_bytes" } else { "memory.max" };
        fs::write(group.directory.join(limit), bytes.to_string()).expect("the group has the memory controller");
        group
    }

    /// A command that runs its arguments in this group.
    pub(crate) fn starter(&self) -> [&str; 4] {
        let directory = self.directory.to_str().expect("text");
        ["sh", "-c", "echo $$ >\"$0/cgroup.procs\" && exec \"$@\"", directory]
    }

    /// The number of processes that the kernel has killed for lack of memory.
    pub(crate) fn kills(&self) -> u64 {
        let file = if self.is_version_1 { "memory.oom_control" } else { "memory.events" };
        let events = fs::read_to_string(self.directory.join(file)).expect("readable");
        events.lines().find_map(|line| line.strip_prefix("oom_kill ")?.parse().ok()).expect("a count")
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // A killed process leaves its group a moment later.
        let has_processes = || fs::read(self.directory.join("cgroup.procs")).is_ok_and(|list| !list.is_empty());
        while has_processes() {
            std::thread::yield_now();
        }
        if let Err(error) = fs::remove_dir(&self.directory) {
            eprintln!("cannot remove {}: {error}", self.directory.display());
        }
    }
}
