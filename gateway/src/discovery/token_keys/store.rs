//! The last keys of each issuer: fetched by this gateway, in this run or an earlier one, or by a sibling.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::rules::authentication::Jwk;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::io::state_file::StateFile;

/// One answer of an issuer. Answers are never merged, because the newer one may have revoked a key.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct FetchedKeys {
    keys: Arc<[Jwk]>,
    fetched_at: UnixMillis,
}

type KeysByAddress = BTreeMap<String, FetchedKeys>;

/// The newest known keys at each URL. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct TokenKeys(watch::Sender<KeysByAddress>);

impl TokenKeys {
    pub(crate) fn all(&self) -> KeysByAddress {
        self.0.borrow().clone()
    }

    /// Adopts the keys that were fetched later than the known ones. Returns whether there were any.
    pub(crate) fn adopt_newer(&self, mut others: KeysByAddress) -> bool {
        self.0.send_if_modified(|all| {
            others.retain(|address, other| all.get(address).is_none_or(|known| known.fetched_at < other.fetched_at));
            let is_news = !others.is_empty();
            all.extend(others);
            is_news
        })
    }

    pub(super) fn get(&self, address: &str) -> Option<Arc<[Jwk]>> {
        self.0.borrow().get(address).map(|fetched| fetched.keys.clone())
    }

    /// Records keys that were just fetched.
    pub(super) fn record(&self, address: String, keys: Arc<[Jwk]>) {
        let fetched = FetchedKeys { keys, fetched_at: SystemTime::now().into() };
        self.0.send_modify(|all| drop(all.insert(address, fetched)));
    }

    pub(super) fn retain(&self, is_kept: impl Fn(&str) -> bool) {
        self.0.send_if_modified(|all| all.extract_if(.., |address, _| !is_kept(address)).count() > 0);
    }

    pub(super) fn subscribe(&self) -> watch::Receiver<KeysByAddress> {
        self.0.subscribe()
    }

    /// Returns the task that saves the present keys, and then each change.
    pub(super) fn save_changes(&self, file: StateFile) -> impl Future<Output = ()> + use<> {
        let mut changes = self.subscribe();
        changes.mark_changed();
        file.save_changes(changes)
    }
}
