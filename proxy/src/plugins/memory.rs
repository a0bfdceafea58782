//! The memory that a plug-in's process may take in a container.
//!
//! With cgroups v2 the kernel kills all processes of a container that exceeds its limit, including the sidecar. With a
//! per-process limit, only the plug-in's process ends.

use super::STARTING;
use crate::memory::MemoryLimit;

/// The minimum memory reserved for the data plane, in bytes. In a large container, a quarter of the limit is reserved.
const RESERVE_MIN: u64 = 32 << 20;
/// The minimum memory limit of a plug-in's process, in bytes. 0 would mean no limit.
const SHARE_MIN: u64 = 1 << 20;

/// Returns the memory limit in bytes for each plug-in process, given their number. `None` if this process has no memory
/// limit.
pub(super) fn limit_per_plugin(plugins: usize) -> Option<u64> {
    Some(memory_per_plugin(MemoryLimit::of_process()?.bytes as u64, plugins))
}

/// Returns each plug-in's share of `limit`, in bytes. Compiling takes by far the most memory, so the limit is divided
/// only by the number of plug-ins that can start concurrently.
fn memory_per_plugin(limit: u64, plugins: usize) -> u64 {
    let starting = plugins.clamp(1, STARTING.limit) as u64;
    (limit.saturating_sub(RESERVE_MIN.max(limit / 4)) / starting).max(SHARE_MIN)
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
}
