//! Keeps the process within its memory.
//!
//! One budget covers the buffers of all streams, and follows the limit of the container. Each buffer holds a `Charge`.
//! Before a stream reads or grants more, it asks `MemoryUsage` how much it may hold. The ledger measures everything
//! else in the container, so that new work is refused before the kernel would kill the process.
//!
//! A proxy's own shortage of memory ejects no instance.

mod cgroup;
mod ledger;
mod usage;

use std::cell::Cell;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

pub(crate) use cgroup::MemoryLimit;
pub(crate) use ledger::{
    BlockedStream, Charge, MemoryShortage, OpenStream, TransferCount, admit_connection, admit_stream, charged,
    refusals, usage,
};
/// The allocator of the programs. It can return free pages from the middle of the heap. glibc does that only through
/// `malloc_trim`, which needs unsafe code.
pub use mimalloc::MiMalloc as Allocator;
use tokio::time::sleep;
pub(crate) use usage::{ALLOWANCE_MAX, ALLOWANCE_MIN, MemoryUsage};

/// The size of a sidecar without a memory limit, in bytes: the chart's default limit.
pub const SIDECAR_SIZE: usize = 256 << 20;
/// The size of a gateway without a memory limit, in bytes: the chart's default limit.
pub const GATEWAY_SIZE: usize = 1 << 30;

/// How often free pages are returned to the system, and the container's limit and usage are read again: Kubernetes
/// resizes running pods.
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);

/// Counts the intervals between releases.
static RELEASE_ROUND: AtomicU32 = AtomicU32::new(0);

/// Follows the container's limit and usage, and returns free memory to the system. Without a limit, the budget is that
/// of a container of `default_size` bytes, and nothing is refused.
pub async fn watch(default_size: usize) {
    loop {
        ledger::set_limit(MemoryLimit::of_process(), default_size);
        let refused_before = refusals();
        sleep(RELEASE_INTERVAL).await;

        if let refused @ 1.. = refusals() - refused_before {
            tracing::warn!(
                refused,
                limit_mib = usage().size >> 20,
                "memory is nearly used up, so new requests and connections are refused; raise the limit, or add replicas"
            );
        }
        RELEASE_ROUND.fetch_add(1, Ordering::Relaxed);
        release_if_due();
    }
}

/// Returns the calling thread's free pages to the system, once in each round. Each thread has its own, and the
/// allocator looks at them only when that thread allocates much.
pub(crate) fn release_if_due() {
    thread_local!(static LAST_ROUND: Cell<u32> = const { Cell::new(0) });
    let round = RELEASE_ROUND.load(Ordering::Relaxed);
    if LAST_ROUND.replace(round) != round {
        mimalloc::collect(true);
    }
}
