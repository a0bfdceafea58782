//! Measures how long a table's entry has been unused, without reading the clock on the request path.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The idle time of one entry. Users set a flag, and each sweep turns the flag into a time. The result is therefore too
/// short by up to one sweep interval.
#[derive(Debug, Default)]
pub(crate) struct IdleTime {
    is_used: AtomicBool,
    /// The last sweep that found the entry in use, or else its first sweep.
    since: Mutex<Option<Instant>>,
}

impl IdleTime {
    pub(crate) fn mark_used(&self) {
        // Most uses only read, so that threads do not contend for the cache line.
        if !self.is_used.load(Ordering::Relaxed) {
            self.is_used.store(true, Ordering::Relaxed);
        }
    }

    /// Returns the idle time at a sweep. An entry that `is_needed` counts as used.
    pub(crate) fn measure(&self, is_needed: bool, now: Instant) -> Duration {
        let mut since = self.since.lock();
        if self.is_used.swap(false, Ordering::Relaxed) || is_needed {
            *since = Some(now);
        }
        now.saturating_duration_since(*since.get_or_insert(now))
    }
}
