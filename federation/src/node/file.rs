//! Opens the gateway's own registry file, and replaces it.

use std::fs;
use std::path::Path;
use std::time::Duration;

use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use tokio::time::Instant;

use super::context::NodeContext;
use crate::member::data_dir::DataDirError;
use crate::raft::store::{self, LogStore, OpenError, SeedError, StateMachine, StoreContents};

/// How long to wait for the registry file's lock, which the previous gateway process, or a request to a stopped
/// replica, may still hold.
const FILE_LOCK_TIMEOUT: Duration = Duration::from_secs(5);
const REOPEN_PAUSE: Duration = Duration::from_millis(20);

/// An error in starting a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The registry file could not be opened.
    #[error(transparent)]
    Store(#[from] OpenError),
    /// A new registry file could not be written.
    #[error(transparent)]
    Seed(#[from] SeedError),
    /// The registry file recorded in `node.json` is missing.
    #[error(
        "the registry at {path}, which this gateway had, is gone. Check that its disk is mounted. \
         If a restore or a recovery was interrupted, run it again. \
         If the disk was lost and most voters are up, move the data directory away and join again with a new token. If most \
         voters are lost, recover on one that is left (isthmus registry recover) or restore a backup. If that was done on \
         another gateway: isthmus registry discard"
    )]
    RegistryGone {
        /// The file's path.
        path: String,
    },
    /// The registry file's id differs from the id in `node.json`.
    #[error("the registry at {path} does not match the id in node.json: restore the data directory's original files")]
    RegistrySwapped {
        /// The file's path.
        path: String,
    },
    /// The data directory could not be read or updated.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The Raft timing is invalid.
    #[error("invalid Raft timing ({0}): the settings must satisfy `heartbeat` < `election_min` < `election_max`")]
    Timing(#[from] Box<openraft::ConfigError>),
    /// The Raft library stopped.
    #[error("the registry's replica stopped: {0}; check the disk under the data directory")]
    Raft(String),
}

pub(super) fn start_error(error: impl std::fmt::Display) -> StartError {
    StartError::Raft(error.to_string())
}

/// Opens the gateway's store. A gateway that had a registry never starts with an empty one: as a voter it would have
/// forgotten entries that it acknowledged.
pub(super) async fn open_store(
    NodeContext { data, options, registry, .. }: &NodeContext,
) -> Result<(LogStore, StateMachine), StartError> {
    let path = data.registry_path();
    let shown = || data.registry_path().display().to_string();
    let known = data.read_node()?.and_then(|file| file.registry);
    if known.is_some() && !path.exists() {
        return Err(StartError::RegistryGone { path: shown() });
    }
    let (log, machine) = retry_while_locked(|| store::open(&path, &options.disk)).await?;
    let found = log.id().map_err(start_error)?;
    if known.is_some() && found != known {
        return Err(StartError::RegistrySwapped { path: shown() });
    }
    if let Some(found) = found {
        data.update_node(|file| file.with_registry(found))?;
    }
    // Remove the backup that remains if a recovery was killed in its last step.
    data.remove(&data.recovery_path())?;
    Ok((log, machine.with_interval(options.entries_per_snapshot).with_mirror(registry.clone())))
}

/// Reads the whole log of the stopped replica.
pub(super) async fn inspect(context: &NodeContext) -> Result<StoreContents, StartError> {
    Ok(retry_while_locked(|| store::inspect_file(&context.data.registry_path())).await?)
}

/// Retries `open` while the file is locked, for up to [`FILE_LOCK_TIMEOUT`].
async fn retry_while_locked<T>(open: impl Fn() -> Result<T, OpenError>) -> Result<T, OpenError> {
    let deadline = Instant::now() + FILE_LOCK_TIMEOUT;
    loop {
        match open() {
            Err(OpenError::InUse { .. }) if Instant::now() < deadline => tokio::time::sleep(REOPEN_PAUSE).await,
            result => return result,
        }
    }
}

/// Calls `seed` to replace the stopped replica's file with a registry of lineage `mark`. The new file keeps the id, so
/// a single rename decides which registry survives a crash. The old file is kept as `registry.redb.lost`.
pub(super) async fn replace_store(
    context: &NodeContext,
    mark: Blob,
    seed: impl FnOnce(&Path, Digest) -> Result<(), SeedError> + Send + 'static,
) -> Result<(), StartError> {
    let data = context.data.clone();
    let replace = move || {
        let path = data.registry_path();
        let id = data.read_node()?.and_then(|file| file.registry);
        let id = id.ok_or_else(|| StartError::RegistrySwapped { path: path.display().to_string() })?;
        let aside = path.with_extension("redb.lost");
        data.remove(&aside)?;
        if let Err(error) = fs::hard_link(&path, aside) {
            tracing::warn!(%error, "cannot keep the replaced registry file as registry.redb.lost");
        }
        seed(&path, id)?;
        Ok(data.update_node(|file| file.without_registry().with_restored(id, mark))?)
    };
    context.options.disk.run(replace).await.map_err(start_error)?
}
