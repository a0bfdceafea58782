//! The notices about skipped clusters that wait for the next report to the gateway.

use std::collections::BTreeSet;

use isthmus_decision::plan::standby::SkipNotice;
use isthmus_wire::skip_notices::NOTICES_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// A data plane's unreported notices.
#[derive(Debug, Default)]
pub struct SkipNotices {
    pending: Mutex<BTreeSet<SkipNotice>>,
    added: Notify,
}

impl SkipNotices {
    pub(crate) fn add(&self, notice: SkipNotice) {
        let mut pending = self.pending.lock();
        if pending.len() < NOTICES_MAX && pending.insert(notice) {
            self.added.notify_one();
        }
    }

    /// Waits until there is a notice. At most one task may wait at a time.
    pub async fn wait(&self) {
        while self.pending.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Takes all notices.
    pub fn take(&self) -> BTreeSet<SkipNotice> {
        std::mem::take(&mut self.pending.lock())
    }
}
