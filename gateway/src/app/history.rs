//! Keeps the instances' readiness history on disk, so that a restart neither hides a loss nor takes starting instances
//! for lost.

use std::path::PathBuf;
use std::time::Duration;

use isthmus_federation::data_dir::DataDir;
use isthmus_model::view::ReadinessHistory;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::io::state_file::StateFile;

/// The history's file in the data directory.
const FILE: &str = "readiness.json";
/// The minimum interval between saves. A crash loses at most this much history.
const SAVE_INTERVAL: Duration = Duration::from_secs(5);

/// Returns the saved history, or an empty one.
pub(super) fn load(data: &DataDir) -> ReadinessHistory {
    StateFile::new(data.path(), FILE).load()
}

/// Saves the history after it changes, until its sender ends. The last change is saved too.
pub(super) async fn save_on_change(
    directory: PathBuf,
    mut history: watch::Receiver<ReadinessHistory>,
    shutdown: CancellationToken,
) {
    let file = StateFile::new(&directory, FILE);
    while history.changed().await.is_ok() {
        let latest = history.borrow_and_update().clone();
        file.save(latest).await;
        shutdown.run_until_cancelled(sleep(SAVE_INTERVAL)).await;
    }
}
