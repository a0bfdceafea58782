//! A replica's open file, with its tables and transactions. The disk is real, or simulated and loses unsynced data in a
//! crash.

use std::path::Path;
use std::sync::Arc;

use openraft::{ErrorSubject, ErrorVerb, StorageIOError};
use redb::{Builder, Database, DatabaseError, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::task::JoinError;

use crate::raft::codec::NotUnderstood;
use crate::raft::types::StorageError;

/// Log index → entry.
pub(super) const LOG: TableDefinition<'_, u64, &[u8]> = TableDefinition::new("log");
/// The key of the file's random id, by which its owner recognizes it.
pub(super) const ID: &str = "id";
/// Singletons by name.
pub(super) const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

/// The open file. Cheap to clone.
#[derive(Clone)]
pub(super) struct File {
    pub(super) database: Arc<Database>,
    pub(super) disk: Disk,
}

impl File {
    /// Reads a singleton.
    pub(super) fn get<T: DeserializeOwned>(&self, name: &str) -> Result<Option<T>, StoreFileError> {
        let transaction = self.database.begin_read().map_err(redb::Error::from)?;
        let meta = transaction.open_table(META).map_err(redb::Error::from)?;
        let value = meta.get(name).map_err(redb::Error::from)?;
        value.map(|value| Ok(serde_json::from_slice(value.value())?)).transpose()
    }

    /// Reads a singleton within a write transaction.
    pub(super) fn get_within<T: DeserializeOwned>(
        transaction: &WriteTransaction,
        name: &str,
    ) -> Result<Option<T>, redb::Error> {
        let meta = transaction.open_table(META)?;
        let value = meta.get(name)?;
        let read = |value: redb::AccessGuard<'_, &[u8]>| serde_json::from_slice(value.value());
        value.map(read).transpose().map_err(|error| redb::Error::Corrupted(error.to_string()))
    }

    /// Writes a singleton.
    pub(super) fn put<T: Serialize>(&self, name: &str, value: &T) -> Result<(), StoreFileError> {
        let bytes = serde_json::to_vec(value)?;
        self.write(|transaction| {
            let mut meta = transaction.open_table(META)?;
            meta.insert(name, bytes.as_slice())?;
            Ok(())
        })
    }

    /// Runs one write transaction, which is synced when this returns.
    pub(super) fn write(
        &self,
        change: impl FnOnce(&WriteTransaction) -> Result<(), redb::Error>,
    ) -> Result<(), StoreFileError> {
        let transaction = self.database.begin_write().map_err(redb::Error::from)?;
        change(&transaction)?;
        transaction.commit().map_err(redb::Error::from)?;
        Ok(())
    }
}

/// An error in one read or write.
#[derive(Debug, thiserror::Error)]
pub(super) enum StoreFileError {
    #[error("{0}")]
    Disk(#[from] redb::Error),
    #[error("a record of the registry's file is not what this version writes: {0}")]
    Record(#[from] serde_json::Error),
    #[error("a record of the registry's file: {0}")]
    NotUnderstood(#[from] NotUnderstood),
    #[error("the snapshot in the registry's file is damaged: the disk lost or changed what was written")]
    Snapshot,
}

impl StoreFileError {
    pub(super) fn into_storage_error(self, subject: ErrorSubject<u64>, verb: ErrorVerb) -> StorageError {
        StorageError::IO { source: StorageIOError::new(subject, verb, openraft::AnyError::new(&self)) }
    }
}

/// Runs a blocking disk operation off the async workers, because a sync can take arbitrarily long.
pub(super) async fn off_thread<T: Send + 'static>(
    disk: &Disk,
    subject: ErrorSubject<u64>,
    verb: ErrorVerb,
    work: impl FnOnce() -> Result<T, StoreFileError> + Send + 'static,
) -> Result<T, StorageError> {
    match disk.run(work).await {
        Ok(result) => result.map_err(|failure| failure.into_storage_error(subject, verb)),
        Err(join) => {
            Err(StorageError::IO { source: StorageIOError::new(subject, verb, openraft::AnyError::new(&join)) })
        }
    }
}

/// The disk that holds the files. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub enum Disk {
    /// This machine's file system.
    #[default]
    Real,
    /// A disk that a simulation can crash.
    #[cfg(feature = "simulation")]
    Simulated(crate::simulation::SimulatedDisk),
}

impl Disk {
    /// Opens or creates the database at `path`.
    pub(super) fn open(&self, builder: &mut Builder, path: &Path) -> Result<Database, DatabaseError> {
        match self {
            Self::Real => builder.create(path),
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => builder.create_with_backend(disk.backend(path).map_err(redb::StorageError::from)?),
        }
    }

    /// Runs a blocking operation: on a thread of its own or, in a simulation, as a task on this thread, which is
    /// repeatable.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        match self {
            Self::Real => tokio::task::spawn_blocking(work).await,
            #[cfg(feature = "simulation")]
            Self::Simulated(disk) => {
                let disk = disk.clone();
                // In a task, because an operation on a thread completes even if its caller is cancelled.
                let work = async move {
                    disk.latency().await;
                    work()
                };
                tokio::spawn(work).await
            }
        }
    }
}
