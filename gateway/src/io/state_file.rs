//! JSON files in the data directory that carry state over a restart. A gateway also works without them.

use std::path::{Path, PathBuf};

use isthmus_federation::data_dir::DataDir;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::task::spawn_blocking;

/// One such file. Failures are logged.
#[derive(Clone)]
pub(crate) struct StateFile {
    directory: PathBuf,
    path: PathBuf,
}

impl StateFile {
    pub(crate) fn new(directory: &Path, name: &str) -> Self {
        Self { directory: directory.to_owned(), path: directory.join(name) }
    }

    /// Returns the saved state, or the default if the file is missing or damaged.
    pub(crate) fn load<T: DeserializeOwned + Default>(&self) -> T {
        let read = DataDir::open(&self.directory).and_then(|data| data.read_json(&self.path));
        read.inspect_err(|error| tracing::warn!(%error, "starting without a saved file"))
            .ok()
            .flatten()
            .unwrap_or_default()
    }

    pub(crate) async fn save(&self, state: impl Serialize + Send + 'static) {
        let Self { directory, path } = self.clone();
        if let Ok(Err(error)) = spawn_blocking(move || DataDir::open(&directory)?.write_json(&path, &state)).await {
            tracing::warn!(%error, "cannot save a file for the next start");
        }
    }

    /// Saves each value that `changes` has not seen, until its sender ends.
    pub(crate) async fn save_changes<T: Clone + Serialize + Send + 'static>(self, mut changes: watch::Receiver<T>) {
        while changes.changed().await.is_ok() {
            let latest = changes.borrow_and_update().clone();
            self.save(latest).await;
        }
    }
}
