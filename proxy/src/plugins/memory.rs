//! The memory that a plug-in's process may take in a container.
//!
//! With cgroups v2 the kernel kills all processes of a container that exceeds its limit, including the sidecar. With a
//! per-process limit, only the plug-in's process ends.

use std::fs::read_to_string;
use std::path::Path;

use super::STARTING;

/// The minimum memory reserved for the data plane, in bytes. In a large container, a quarter of the limit is reserved.
const RESERVE_MIN: u64 = 32 << 20;
/// The minimum memory limit of a plug-in's process, in bytes. 0 would mean no limit.
const SHARE_MIN: u64 = 1 << 20;

/// Returns the memory limit in bytes for each plug-in process, given their number. `None` if this process has no memory
/// limit.
pub(super) fn limit_per_plugin(plugins: usize) -> Option<u64> {
    let groups = read_to_string("/proc/self/cgroup").ok()?;
    Some(memory_per_plugin(cgroup_limit(&groups, Path::new("/sys/fs/cgroup"))?, plugins))
}

/// Returns each plug-in's share of `limit`, in bytes. Compiling takes by far the most memory, so the limit is divided
/// only by the number of plug-ins that can start concurrently.
fn memory_per_plugin(limit: u64, plugins: usize) -> u64 {
    let starting = plugins.clamp(1, STARTING.limit) as u64;
    (limit.saturating_sub(RESERVE_MIN.max(limit / 4)) / starting).max(SHARE_MIN)
}

/// The lowest limit of the control groups in `groups` and of their parents (cgroups(7)). A container's own group may be
/// mounted as the root.
fn cgroup_limit(groups: &str, mount: &Path) -> Option<u64> {
    let files = groups.lines().filter_map(|line| match line.split_once(':')?.1.split_once(':')? {
        ("", group) => Some((mount.to_owned(), group, "memory.max")),
        ("memory", group) => Some((mount.join("memory"), group, "memory.limit_in_bytes")),
        _ => None,
    });
    let limits = files.flat_map(|(root, group, file)| {
        let read = move |group: &Path| read_to_string(root.join(group).join(file)).ok()?.trim().parse().ok();
        Path::new(group.trim_start_matches('/')).ancestors().filter_map(read)
    });
    limits.min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plugin_memory_share_excludes_the_data_plane_reserve() {
        let mebibytes = |limit: u64, plugins| memory_per_plugin(limit << 20, plugins) >> 20;
        assert_eq!([mebibytes(256, 1), mebibytes(256, 2), mebibytes(256, 4)], [192, 96, 96]);
        assert_eq!([mebibytes(64, 1), mebibytes(16, 1)], [32, 1]);
    }

    #[test]
    fn memory_limit_is_read_from_cgroups_v1_and_v2() {
        let mount = tempfile::tempdir().expect("a directory");
        let write = |file: &str, text: &str| {
            let file = mount.path().join(file);
            std::fs::create_dir_all(file.parent().expect("a parent")).expect("made");
            std::fs::write(file, text).expect("written");
        };
        write("pod/sidecar/memory.max", "max\n");
        assert_eq!(cgroup_limit("0::/pod/sidecar\n", mount.path()), None);
        write("pod/memory.max", "4096\n");
        assert_eq!(cgroup_limit("0::/pod/sidecar\n", mount.path()), Some(4096));
        write("memory/memory.limit_in_bytes", "8192\n");
        assert_eq!(cgroup_limit("5:cpu,cpuacct:/pod\n4:memory:/kubepods/pod1/c\n0::/\n", mount.path()), Some(8192));
    }
}
