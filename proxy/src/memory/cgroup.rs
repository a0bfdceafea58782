//! Reads the memory limit and usage of the process's control group (cgroups(7)), in version 1 or 2.

use std::fs::read_to_string;
use std::path::{Path, PathBuf};

/// Version 1 reports a missing limit as a number near 2^63.
const LIMIT_MAX: usize = 1 << 50;

/// The file names of one version.
struct CgroupFiles {
    limit: &'static str,
    usage: &'static str,
    /// The entries of `memory.stat` that the kernel frees before it kills a process.
    reclaimable: &'static [&'static str],
}

const VERSION_1: CgroupFiles = CgroupFiles {
    limit: "memory.limit_in_bytes",
    usage: "memory.usage_in_bytes",
    reclaimable: &["total_active_file", "total_inactive_file"],
};
const VERSION_2: CgroupFiles = CgroupFiles {
    limit: "memory.max",
    usage: "memory.current",
    reclaimable: &["active_file", "inactive_file", "slab_reclaimable"],
};

/// The lowest memory limit among the process's control groups and their parents.
pub(crate) struct MemoryLimit {
    pub(crate) bytes: usize,
    /// The directory of the group that has the limit.
    group: PathBuf,
    files: &'static CgroupFiles,
}

impl MemoryLimit {
    pub(crate) fn of_process() -> Option<Self> {
        Self::find(&read_to_string("/proc/self/cgroup").ok()?, Path::new("/sys/fs/cgroup"))
    }

    /// `groups` has the format of `/proc/self/cgroup`. A container's own group may be mounted as the root.
    fn find(groups: &str, mount: &Path) -> Option<Self> {
        let hierarchies = groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
            ("", group) => Some((mount.to_owned(), group, &VERSION_2)),
            ("memory", group) => Some((mount.join("memory"), group, &VERSION_1)),
            _ => None,
        });
        let limits = hierarchies.flat_map(|(root, group, files)| {
            let groups = Path::new(group.trim_start_matches('/')).ancestors();
            groups.filter_map(move |group| Self::of_group(root.join(group), files))
        });
        limits.min_by_key(|limit| limit.bytes)
    }

    fn of_group(group: PathBuf, files: &'static CgroupFiles) -> Option<Self> {
        let bytes = read_number(&group.join(files.limit)).filter(|bytes| *bytes < LIMIT_MAX)?;
        Some(Self { bytes, group, files })
    }

    /// The bytes that count against the limit and that the kernel cannot free: the heaps of all processes in the group,
    /// including plug-ins, and the kernel's memory for them. Version 2 includes the buffers of sockets.
    pub(super) fn used(&self) -> Option<usize> {
        let usage = read_number(&self.group.join(self.files.usage))?;
        let statistics = read_to_string(self.group.join("memory.stat")).ok()?;
        let entries = statistics.lines().filter_map(|line| line.split_once(' '));
        let reclaimable = entries.filter(|(name, _)| self.files.reclaimable.contains(name));
        Some(usage.saturating_sub(reclaimable.filter_map(|(_, bytes)| bytes.parse::<usize>().ok()).sum()))
    }
}

fn read_number(file: &Path) -> Option<usize> {
    read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn write(mount: &Path, file: &str, text: &str) {
        let file = mount.join(file);
        std::fs::create_dir_all(file.parent().expect("a parent")).expect("made");
        std::fs::write(file, text).expect("written");
    }

    fn limit_and_use(groups: &str, mount: &Path) -> Option<(usize, Option<usize>)> {
        MemoryLimit::find(groups, mount).map(|limit| (limit.bytes, limit.used()))
    }

    #[test]
    fn version_2_has_the_lowest_limit_and_its_use_without_caches() {
        let mount = tempfile::tempdir().expect("a directory");
        let mount = mount.path();
        write(mount, "pod/sidecar/memory.max", "max\n");
        assert_eq!(limit_and_use("0::/pod/sidecar\n", mount), None);

        write(mount, "pod/memory.max", "4096\n");
        assert_eq!(limit_and_use("0::/pod/sidecar\n", mount), Some((4096, None)));

        write(mount, "pod/memory.current", "4000\n");
        let statistics = "anon 1000\nfile 2300\nsock 500\ninactive_file 2000\nactive_file 300\nslab_reclaimable 40\n";
        write(mount, "pod/memory.stat", statistics);
        assert_eq!(limit_and_use("0::/pod/sidecar\n", mount), Some((4096, Some(1660))));
    }

    #[test]
    fn version_1_may_be_mounted_at_the_container_and_may_have_no_limit() {
        let mount = tempfile::tempdir().expect("a directory");
        let mount = mount.path();
        let groups = "5:cpu,cpuacct:/pod\n4:memory:/kubepods/pod1/c\n0::/\n";
        write(mount, "memory/memory.limit_in_bytes", "9223372036854771712\n");
        assert_eq!(limit_and_use(groups, mount), None);

        write(mount, "memory/memory.limit_in_bytes", "8192\n");
        write(mount, "memory/memory.usage_in_bytes", "5000\n");
        write(mount, "memory/memory.stat", "active_file 7\ntotal_active_file 1000\ntotal_inactive_file 500\n");
        assert_eq!(limit_and_use(groups, mount), Some((8192, Some(3500))));
    }
}
