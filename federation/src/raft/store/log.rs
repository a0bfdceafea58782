//! The replicated log on disk.

use std::collections::HashMap;
use std::fmt::Debug;
use std::ops::{Range, RangeBounds};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::FutureExt;
use isthmus_model::value::digest::Digest;
use openraft::storage::{LogFlushed, RaftLogStorage};
use openraft::{ErrorSubject, ErrorVerb, LogIdOptionExt, LogState, OptionalSend, RaftLogReader, Vote};
use parking_lot::Mutex;
use redb::{ReadableDatabase, ReadableTable, WriteTransaction};
use tokio::sync::OnceCell;
use tokio::time::sleep;

use super::file::{File, ID, LOG, META, StoreFileError, off_thread};
use super::snapshot;
use crate::raft::codec;
use crate::raft::types::{LogEntry, LogId, RegistryRaft, StorageError};

pub(super) const VOTE: &str = "vote";
const COMMITTED: &str = "committed";
const PURGED: &str = "purged";
/// Bytes of entries in one message, unless a single entry is larger. No more than a snapshot chunk, so that the
/// response arrives before the next heartbeat.
const BATCH_LEN_MAX: usize = 256 << 10;

/// The maximum number of cached batches, and how long a batch with more than one entry stays cached.
const CACHED_BATCHES_MAX: usize = 32;
const BATCH_CACHE_TTL: Duration = Duration::from_secs(2);

/// The maximum number of entries in a retried batch. The Raft library rereads the batch for each attempt to send it to
/// an unreachable replica.
const RETRY_ENTRIES_MAX: u64 = 4;

type CachedEntries = OnceCell<Vec<LogEntry>>;

/// The log, the vote and the commit mark of one replica.
#[derive(Clone)]
pub struct LogStore {
    file: File,
    /// Recently read batches, by index range. A leader reads the same batches for each learner.
    batches: Arc<Mutex<HashMap<Range<u64>, Weak<CachedEntries>>>>,
    /// The first index of the last batch read, to detect retries. Each replication task has its own clone of the store.
    last_start: Option<u64>,
}

impl LogStore {
    pub(super) fn new(file: File) -> Self {
        Self { file, batches: Arc::default(), last_start: None }
    }

    /// Returns the cell that all readers of `range` share.
    fn cached_batch(&self, range: Range<u64>) -> Arc<CachedEntries> {
        let mut batches = self.batches.lock();
        batches.retain(|_, batch| batch.strong_count() > 0);
        if let Some(batch) = batches.get(&range).and_then(Weak::upgrade) {
            return batch;
        }
        let batch = Arc::default();
        if batches.len() < CACHED_BATCHES_MAX {
            batches.insert(range.clone(), Arc::downgrade(&batch));
            if range.start + 1 < range.end {
                let kept = Arc::clone(&batch);
                tokio::spawn(sleep(BATCH_CACHE_TTL).map(|()| drop(kept)));
            }
        }
        batch
    }

    #[cfg(test)]
    pub(super) fn file(&self) -> &File {
        &self.file
    }

    /// The index of the last entry. `None` also when that cannot be read, which the Raft library will notice.
    pub(crate) fn last_index(&self) -> Option<u64> {
        let last = index_range(&self.file).ok()?.map(|(_, last)| last);
        last.max(last_purged(&self.file).ok()?.index())
    }

    /// The file's id.
    ///
    /// # Errors
    /// If the id cannot be read.
    pub fn id(&self) -> Result<Option<Digest>, String> {
        self.file.get(ID).map_err(|failure| failure.to_string())
    }
}

/// The last purged entry. Rows up to it may still be on disk, and are ignored.
fn last_purged(file: &File) -> Result<Option<LogId>, StoreFileError> {
    file.get(PURGED)
}

/// Deletes purged entries that the stored snapshot covers. openraft purges the log before it has installed the leader's
/// snapshot that covers it, so the entries must survive a crash in between.
pub(super) fn drop_purged(transaction: &WriteTransaction, snapshot: Option<LogId>) -> Result<(), redb::Error> {
    let purged: Option<LogId> = File::get_within(transaction, PURGED)?;
    if let Some((purged, snapshot)) = purged.zip(snapshot) {
        transaction.open_table(LOG)?.retain_in(..=purged.index.min(snapshot.index), |_, _| false)?;
    }
    Ok(())
}

/// Reverts a purge whose snapshot was not completely written when the process ended. The commit mark moves back to the
/// last entry that is left; the leader sends the rest again.
pub(super) fn revert_unfinished_purge(file: &File, snapshot: Option<LogId>) -> Result<(), StoreFileError> {
    if last_purged(file)?.index() <= snapshot.index() {
        return Ok(());
    }
    // A stored log may have a gap, from a crash between a purge and its snapshot. Rows after the gap are useless.
    let is_contiguous = index_range(file)?.is_none_or(|(first, _)| first <= snapshot.next_index());
    let last = last_row(file)?.filter(|_| is_contiguous).or(snapshot);
    let committed = last_committed(file)?.filter(|committed| Some(committed.index) <= last.index()).or(snapshot);
    let purged = serde_json::to_vec(&snapshot)?;
    let committed = serde_json::to_vec(&committed)?;
    file.write(|transaction| {
        let mut meta = transaction.open_table(META)?;
        match snapshot {
            Some(_) => drop(meta.insert(PURGED, purged.as_slice())?),
            None => drop(meta.remove(PURGED)?),
        }
        meta.insert(COMMITTED, committed.as_slice())?;
        if !is_contiguous {
            transaction.open_table(LOG)?.retain(|_, _| false)?;
        }
        Ok(())
    })
}

pub(super) fn read_range(file: &File, range: impl RangeBounds<u64>) -> Result<Vec<LogEntry>, StoreFileError> {
    let purged = last_purged(file)?.index();
    let transaction = file.database.begin_read().map_err(redb::Error::from)?;
    let log = transaction.open_table(LOG).map_err(redb::Error::from)?;
    let mut entries = Vec::new();
    let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
    for row in log.range(bounds).map_err(redb::Error::from)? {
        let (index, value) = row.map_err(redb::Error::from)?;
        if Some(index.value()) > purged {
            entries.push(codec::read(value.value())?);
        }
    }
    Ok(entries)
}

/// Reads the first entries of `range` that fit into one message; at least one, if there is any.
fn read_batch(file: &File, range: Range<u64>) -> Result<Vec<LogEntry>, StoreFileError> {
    let transaction = file.database.begin_read().map_err(redb::Error::from)?;
    let log = transaction.open_table(LOG).map_err(redb::Error::from)?;
    let mut entries = Vec::new();
    let mut len = 0;
    let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
    for row in log.range(bounds).map_err(redb::Error::from)? {
        let (_, value) = row.map_err(redb::Error::from)?;
        len += value.value().len();
        if len > BATCH_LEN_MAX && !entries.is_empty() {
            break;
        }
        entries.push(codec::read(value.value())?);
    }
    Ok(entries)
}

/// The last entry that is known to be committed.
pub(super) fn last_committed(file: &File) -> Result<Option<LogId>, StoreFileError> {
    let committed: Option<Option<LogId>> = file.get(COMMITTED)?;
    Ok(committed.flatten())
}

/// The indexes of the first and the last row.
fn index_range(file: &File) -> Result<Option<(u64, u64)>, StoreFileError> {
    let transaction = file.database.begin_read().map_err(redb::Error::from)?;
    let log = transaction.open_table(LOG).map_err(redb::Error::from)?;
    let first = log.first().map_err(redb::Error::from)?;
    let last = log.last().map_err(redb::Error::from)?;
    Ok(first.zip(last).map(|((first, _), (last, _))| (first.value(), last.value())))
}

fn last_row(file: &File) -> Result<Option<LogId>, StoreFileError> {
    let transaction = file.database.begin_read().map_err(redb::Error::from)?;
    let log = transaction.open_table(LOG).map_err(redb::Error::from)?;
    let last = log.last().map_err(redb::Error::from)?;
    last.map(|(_, value)| Ok(codec::read::<LogEntry>(value.value())?.log_id)).transpose()
}

impl RaftLogReader<RegistryRaft> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<LogEntry>, StorageError> {
        let bounds = (range.start_bound().cloned(), range.end_bound().cloned());
        let file = self.file.clone();
        off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Read, move || read_range(&file, bounds)).await
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> Result<Vec<LogEntry>, StorageError> {
        let end = if self.last_start.replace(start) == Some(start) { end.min(start + RETRY_ENTRIES_MAX) } else { end };
        let file = self.file.clone();
        let read =
            off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Read, move || read_batch(&file, start..end));
        self.cached_batch(start..end).get_or_try_init(|| read).await.cloned()
    }
}

impl RaftLogStorage<RegistryRaft> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<RegistryRaft>, StorageError> {
        let file = self.file.clone();
        off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Read, move || {
            let last_purged_log_id = last_purged(&file)?;
            let last = last_row(&file)?.filter(|last| Some(last.index) > last_purged_log_id.index());
            let last_log_id = last.or(last_purged_log_id);
            Ok(LogState { last_purged_log_id, last_log_id })
        })
        .await
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote<u64>) -> Result<(), StorageError> {
        let file = self.file.clone();
        let vote = *vote;
        off_thread(&self.file.disk, ErrorSubject::Vote, ErrorVerb::Write, move || file.put(VOTE, &vote)).await
    }

    async fn read_vote(&mut self) -> Result<Option<Vote<u64>>, StorageError> {
        self.file.get(VOTE).map_err(|failure| failure.into_storage_error(ErrorSubject::Vote, ErrorVerb::Read))
    }

    /// Synced before the entries are applied, so that committed state is visible again after a restart, even without a
    /// quorum.
    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), StorageError> {
        let file = self.file.clone();
        off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Write, move || file.put(COMMITTED, &committed)).await
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, StorageError> {
        last_committed(&self.file).map_err(|failure| failure.into_storage_error(ErrorSubject::Logs, ErrorVerb::Read))
    }

    /// Entries are on disk, synced, before the callback says so.
    async fn append<I>(&mut self, entries: I, callback: LogFlushed<RegistryRaft>) -> Result<(), StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<LogEntry> = entries.into_iter().collect();
        let file = self.file.clone();
        off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Write, move || {
            let rows: Vec<(u64, Vec<u8>)> = entries
                .iter()
                .map(|entry| Ok((entry.log_id.index, serde_json::to_vec(entry)?)))
                .collect::<Result<_, StoreFileError>>()?;
            file.write(|transaction| {
                let mut log = transaction.open_table(LOG)?;
                for (index, bytes) in &rows {
                    log.insert(index, bytes.as_slice())?;
                }
                Ok(())
            })
        })
        .await?;
        callback.log_io_completed(Ok(()));
        Ok(())
    }

    async fn truncate(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let file = self.file.clone();
        off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Write, move || {
            file.write(|transaction| {
                transaction.open_table(LOG)?.retain_in(log_id.index.., |_, _| false)?;
                Ok(())
            })
        })
        .await?;
        self.batches.lock().clear();
        Ok(())
    }

    async fn purge(&mut self, log_id: LogId) -> Result<(), StorageError> {
        let file = self.file.clone();
        off_thread(&self.file.disk, ErrorSubject::Logs, ErrorVerb::Write, move || {
            let mark = serde_json::to_vec(&log_id)?;
            let snapshot = snapshot::last_included_log_id(&file)?;
            file.write(|transaction| {
                transaction.open_table(META)?.insert(PURGED, mark.as_slice())?;
                drop_purged(transaction, snapshot)
            })
        })
        .await
    }
}
