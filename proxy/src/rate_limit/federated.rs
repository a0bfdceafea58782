//! Rate limits that all gateways and sidecars of the federation share. [`isthmus_model::rules::quota`] has the
//! algorithm.

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use isthmus_model::rules::http::RateLimit;
use isthmus_model::rules::quota::{Count, Quota, QuotaShare, Usage};
use isthmus_wire::quota::LIMITS_PER_SIDECAR_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

/// The interval of usage reports to the gateway.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// A data plane's counters for federated limits. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct FederatedLimits(Arc<LimitTable>);

#[derive(Debug, Default)]
struct LimitTable {
    counts: Mutex<HashMap<u64, Count>>,
    /// When the next periodic report is due. `has_news` triggers an earlier one.
    next: Mutex<Option<Instant>>,
    has_news: Notify,
    random: RandomState,
}

impl FederatedLimits {
    /// Counts a request against each of `limits`. Once there are [`LIMITS_PER_SIDECAR_MAX`] counters, a limit without a
    /// counter admits every request.
    ///
    /// # Errors
    /// The time until all limits admit a request again. A refused request counts against none.
    pub(crate) fn take(&self, limits: &[(u64, &RateLimit)], now: SystemTime) -> Result<(), Duration> {
        if limits.is_empty() {
            return Ok(());
        }
        let now = millis(now);
        let mut counts = self.0.counts.lock();
        let mut refused = None;
        let mut taken = Vec::with_capacity(limits.len());
        for (key, limit) in limits {
            let has_place = counts.len() < LIMITS_PER_SIDECAR_MAX;
            let count = match counts.entry(*key) {
                std::collections::hash_map::Entry::Occupied(known) => known.into_mut(),
                std::collections::hash_map::Entry::Vacant(new) if has_place => {
                    let period = u64::try_from(limit.period.as_millis()).unwrap_or(u64::MAX).max(1);
                    self.0.has_news.notify_one();
                    new.insert(Count::new(Quota { requests: limit.requests, period }, self.0.random.hash_one(key), now))
                }
                std::collections::hash_map::Entry::Vacant(_) => continue,
            };
            match count.try_admit(now) {
                Ok(()) => {
                    taken.push(*key);
                    if count.has_news() {
                        self.0.has_news.notify_one();
                    }
                }
                Err(waits) => refused = refused.max(Some(waits)),
            }
        }
        let Some(waits) = refused else { return Ok(()) };
        taken.iter().filter_map(|key| counts.get_mut(key).map(Count::refund)).for_each(drop);
        Err(Duration::from_millis(waits))
    }

    /// Refunds a request that a local limit refused afterwards.
    pub(crate) fn refund(&self, limits: &[(u64, &RateLimit)]) {
        let mut counts = self.0.counts.lock();
        limits.iter().filter_map(|(key, _)| counts.get_mut(key).map(Count::refund)).for_each(drop);
    }

    /// Resolves when there is something to report.
    pub async fn due(&self) {
        let next = *self.0.next.lock();
        match next {
            Some(next) => tokio::select! {
                () = sleep_until(next) => {}
                () = self.0.has_news.notified() => {}
            },
            None => self.0.has_news.notified().await,
        }
    }

    /// Returns the usage since the last report.
    #[must_use]
    pub fn report(&self, now: SystemTime) -> Vec<(u64, Usage)> {
        let now = millis(now);
        let mut counts = self.0.counts.lock();
        let usages = counts.iter_mut().filter_map(|(key, count)| Some((*key, count.usage_report(now)?))).collect();
        counts.retain(|_, count| !count.is_over());
        let needed = 2 * counts.len();
        counts.shrink_to(needed);

        let next = (!counts.is_empty()).then(|| Instant::now() + REPORT_INTERVAL);
        *self.0.next.lock() = next;
        usages
    }

    /// Marks the usage so far as already counted, when the sidecar attaches to a gateway ([`Count::reattach`]).
    pub fn reattach(&self) {
        self.0.counts.lock().values_mut().for_each(Count::reattach);
    }

    /// Applies the quota shares that the gateway sent.
    pub fn apply_shares(&self, shares: &[(u64, QuotaShare)]) {
        let mut counts = self.0.counts.lock();
        for (key, granted) in shares {
            if let Some(count) = counts.get_mut(key) {
                count.set_share(*granted);
            }
        }
    }
}

/// Converts a time to milliseconds since the Unix epoch.
fn millis(time: SystemTime) -> u64 {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    u64::try_from(since.as_millis()).unwrap_or(u64::MAX)
}
