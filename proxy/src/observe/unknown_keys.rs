//! The issuers of JWTs that named an unknown key. The gateway fetches their keys again.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The most issuers that wait at once: as many as a cluster fetches keys from.
const ISSUERS_MAX: usize = 1_000;

/// The unreported issuers. Key ids are not kept, so made-up ones take no memory. The reader sets the pace of reports.
#[derive(Debug, Default)]
pub struct UnknownKeys {
    issuers: Mutex<BTreeSet<String>>,
    added: Notify,
}

impl UnknownKeys {
    /// Records an issuer. It must be one that a policy names, and not the choice of a client.
    pub fn add(&self, issuer: &str) {
        let mut issuers = self.issuers.lock();
        if issuers.len() < ISSUERS_MAX && !issuers.contains(issuer) {
            issuers.insert(issuer.to_owned());
            self.added.notify_one();
        }
    }

    /// Waits until there is an issuer. At most one task may wait at a time.
    pub async fn wait(&self) {
        while self.issuers.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Takes all issuers.
    pub fn take(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.issuers.lock())
    }
}
