//! Keeps the instances' readiness history on disk, so that a restart neither hides a loss nor takes starting instances
//! for lost.

use std::path::{Path, PathBuf};
use std::time::Duration;

use isthmus_federation::data_dir::{DataDir, DataDirError};
use isthmus_model::view::ReadinessHistory;
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The history's file in the data directory.
const FILE: &str = "readiness.json";
/// The minimum interval between saves. A crash loses at most this much history.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the saved history, or an empty one.
pub(super) fn load(data: &DataDir) -> ReadinessHistory {
    match data.read_json(&data.path().join(FILE)) {
        Ok(history) => history.unwrap_or_default(),
        Err(error) => {
            tracing::warn!(%error, "cannot read the readiness history; instances that are starting count as lost");
            ReadinessHistory::default()
        }
    }
}

/// Saves the history after it changes, until its sender ends. The last change is saved too.
pub(super) async fn save_on_change(
    directory: PathBuf,
    mut history: watch::Receiver<ReadinessHistory>,
    shutdown: CancellationToken,
) {
    while history.changed().await.is_ok() {
        let latest = history.borrow_and_update().clone();
        let directory = directory.clone();
        if let Ok(Err(error)) = spawn_blocking(move || save(&directory, &latest)).await {
            tracing::warn!(%error, "cannot save the readiness history");
        }
        shutdown.run_until_cancelled(sleep(SAVE_INTERVAL)).await;
    }
}

fn save(directory: &Path, history: &ReadinessHistory) -> Result<(), DataDirError> {
    DataDir::open(directory)?.write_json(&directory.join(FILE), history)
}
