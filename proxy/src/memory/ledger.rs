//! The process's counts of streams and their buffers, the guards that keep them, and the measurement of the rest.

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicIsize, AtomicU64, AtomicUsize};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::usage::STREAM_COST;
use super::{MemoryLimit, MemoryUsage, SIDECAR_SIZE};

/// The value of [`OTHER`] without a limit.
const UNLIMITED: isize = isize::MIN;
/// The least growth between two measurements, in bytes. Each takes about 0.1 ms.
const MEASURED_GROWTH_MIN: usize = 256 * 1024;
/// The least time between two releases of free pages while memory is short. Each visits all pages of the thread.
const SHORTAGE_RELEASE_INTERVAL: Duration = Duration::from_millis(100);

// The fields of `MemoryUsage`.
static SIZE: AtomicUsize = AtomicUsize::new(SIDECAR_SIZE);
static OTHER: AtomicIsize = AtomicIsize::new(UNLIMITED);
static BUFFERED: AtomicUsize = AtomicUsize::new(0);
static OPEN: AtomicUsize = AtomicUsize::new(0);
static BLOCKED: AtomicUsize = AtomicUsize::new(0);
static TRANSFERS: AtomicUsize = AtomicUsize::new(0);

static REFUSALS: AtomicU64 = AtomicU64::new(0);
static CONTAINER: Mutex<Option<Container>> = Mutex::new(None);
/// The bytes by which streams may grow until the container is measured again.
static GROWTH_LEFT: AtomicIsize = AtomicIsize::new(isize::MAX);

struct Container {
    limit: MemoryLimit,
    released_at: Instant,
}

pub(crate) fn usage() -> MemoryUsage {
    MemoryUsage {
        size: SIZE.load(Relaxed),
        other: Some(OTHER.load(Relaxed)).filter(|other| *other != UNLIMITED),
        buffered: BUFFERED.load(Relaxed),
        open: OPEN.load(Relaxed),
        blocked: BLOCKED.load(Relaxed),
        transfers: TRANSFERS.load(Relaxed),
    }
}

/// Follows `limit` from now on. Without one, the budget is that of a container of `default_size` bytes.
pub(super) fn set_limit(limit: Option<MemoryLimit>, default_size: usize) {
    SIZE.store(limit.as_ref().map_or(default_size, |limit| limit.bytes), Relaxed);
    let mut container = CONTAINER.lock();
    *container = limit.map(|limit| Container { limit, released_at: Instant::now() });
    measure(container.as_mut());
}

/// Measures the container once streams have taken half of its headroom, even if they have freed as much: the allocator
/// may not be able to reuse that. A timer would not do, because in a burst its task waits behind all the others.
fn count_growth(bytes: usize) {
    if GROWTH_LEFT.fetch_sub(bytes.cast_signed(), Relaxed) <= bytes.cast_signed()
        && let Some(mut container) = CONTAINER.try_lock()
    {
        measure(container.as_mut());
    }
}

fn measure(container: Option<&mut Container>) {
    let used = container.and_then(|container| {
        if !usage().admits_stream() && container.released_at.elapsed() >= SHORTAGE_RELEASE_INTERVAL {
            // Freed memory must not count as used.
            mimalloc::collect(true);
            container.released_at = Instant::now();
        }
        container.limit.used()
    });
    OTHER.store(used.map_or(UNLIMITED, |used| used.cast_signed() - usage().load().cast_signed()), Relaxed);
    GROWTH_LEFT.store((usage().headroom() / 2).max(MEASURED_GROWTH_MIN).cast_signed(), Relaxed);
}

/// The container has no room for new work.
#[derive(Debug, thiserror::Error)]
#[error("the proxy's memory is nearly used up: raise its container's limit, or add replicas")]
pub(crate) struct MemoryShortage;

/// Admits a request or a tunnel.
pub(crate) fn admit_stream() -> Result<(), MemoryShortage> {
    admit_if(usage().admits_stream())
}

/// Admits a client's connection. It is refused later than a stream, so that most clients get a response with the cause.
pub(crate) fn admit_connection() -> Result<(), MemoryShortage> {
    admit_if(!usage().is_full())
}

fn admit_if(has_room: bool) -> Result<(), MemoryShortage> {
    if has_room {
        return Ok(());
    }
    REFUSALS.fetch_add(1, Relaxed);
    Err(MemoryShortage)
}

/// The number of refusals since the process began.
pub(crate) fn refusals() -> u64 {
    REFUSALS.load(Relaxed)
}

/// Counts buffered bytes until it is dropped.
#[derive(Debug, Default)]
pub(crate) struct Charge(usize);

impl Charge {
    pub(crate) fn new(bytes: usize) -> Self {
        let mut charge = Self(0);
        charge.set(bytes);
        charge
    }

    pub(crate) fn bytes(&self) -> usize {
        self.0
    }

    pub(crate) fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.0, bytes);
        if bytes != before {
            BUFFERED.fetch_add(bytes.wrapping_sub(before), Relaxed);
        }
        if bytes > before {
            count_growth(bytes - before);
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Returns `data`, which keeps `charge` until its last clone is dropped.
pub(crate) fn charged(data: Bytes, charge: impl Send + 'static) -> Bytes {
    Bytes::from_owner(ChargedBytes { data, _charge: charge })
}

struct ChargedBytes<T> {
    data: Bytes,
    _charge: T,
}

impl<T> AsRef<[u8]> for ChargedBytes<T> {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

/// Counts a stream whose receiver accepts no data, and the bytes that wait for it, until it is dropped.
pub(crate) struct BlockedStream {
    _waiting: Charge,
}

impl BlockedStream {
    pub(crate) fn begin(waiting: usize) -> Self {
        BLOCKED.fetch_add(1, Relaxed);
        Self { _waiting: Charge::new(waiting) }
    }
}

impl Drop for BlockedStream {
    fn drop(&mut self) {
        BLOCKED.fetch_sub(1, Relaxed);
    }
}

/// Counts the streams of one connection that receive bulk data, until it is dropped.
#[derive(Default)]
pub(crate) struct TransferCount(usize);

impl TransferCount {
    pub(crate) fn set(&mut self, count: usize) {
        TRANSFERS.fetch_add(count.wrapping_sub(std::mem::replace(&mut self.0, count)), Relaxed);
    }
}

impl Drop for TransferCount {
    fn drop(&mut self) {
        self.set(0);
    }
}

/// Counts a client's connection or HTTP/2 stream until it is dropped.
#[derive(Debug)]
pub(crate) struct OpenStream(());

impl OpenStream {
    pub(crate) fn begin() -> Self {
        OPEN.fetch_add(1, Relaxed);
        count_growth(STREAM_COST);
        Self(())
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        OPEN.fetch_sub(1, Relaxed);
    }
}
