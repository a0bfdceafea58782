//! Sidecars that the gateway refused recently, with the reason, for `isthmus problem list` and `isthmus service show`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The most entries. A limit is needed because any client of the control port can cause one.
const ENTRIES_MAX: usize = 256;
/// How long a refusal is reported. A refused sidecar retries every few seconds.
const REPORTED_FOR: Duration = Duration::from_secs(20);

/// Reasons by workload address. Clones share them.
#[derive(Clone, Default)]
pub struct RefusedSidecars(Arc<Mutex<BTreeMap<IpAddr, (String, Instant)>>>);

impl RefusedSidecars {
    /// Records why the sidecar of the workload at `address` was refused.
    pub(crate) fn record(&self, address: IpAddr, reason: &str) {
        let mut entries = self.lock_entries();
        if entries.len() < ENTRIES_MAX || entries.contains_key(&address) {
            entries.insert(address, (reason.to_owned(), Instant::now()));
        }
    }

    /// Removes the entry of a sidecar that was admitted.
    pub(crate) fn remove(&self, address: IpAddr) {
        self.lock_entries().remove(&address);
    }

    /// The current reasons by workload address.
    #[must_use]
    pub fn reasons(&self) -> BTreeMap<IpAddr, String> {
        self.lock_entries().iter().map(|(address, (reason, _))| (*address, reason.clone())).collect()
    }

    fn lock_entries(&self) -> MutexGuard<'_, BTreeMap<IpAddr, (String, Instant)>> {
        let mut entries = self.0.lock();
        entries.retain(|_, (_, at)| at.elapsed() <= REPORTED_FOR);
        entries
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn entries_expire_and_are_bounded() {
        let refused = RefusedSidecars::default();
        let address = |last: u16| IpAddr::from([10, 0, (last >> 8) as u8, last as u8]);
        refused.record(address(1), "the token expired");
        refused.record(address(2), "the token was revoked");
        refused.remove(address(2));
        assert_eq!(refused.reasons(), BTreeMap::from([(address(1), "the token expired".to_owned())]));
        (0..1_000).for_each(|last| refused.record(address(last), "refused"));
        assert_eq!(refused.reasons().len(), ENTRIES_MAX);
        tokio::time::advance(REPORTED_FOR + Duration::from_secs(1)).await;
        assert!(refused.reasons().is_empty());
    }
}
