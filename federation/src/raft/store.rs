//! The replica's storage: one redb file with the log, the vote and the last snapshot.
//!
//! The registry itself lives in memory. It is rebuilt from the last snapshot or checkpoint and the log after it, which
//! the Raft library replays on start; so an acknowledged write is on disk exactly once, in the log, and is synced
//! before it is acknowledged. Records are JSON, and the file has a format number by which other versions recognize the
//! layout.

mod checkpoint;
mod file;
mod log;
mod machine;
mod snapshot;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::sync::Arc;

use isthmus_identity::random_digest;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::digest::Digest;
use openraft::{CommittedLeaderId, Membership, SnapshotMeta, Vote};
use redb::{Database, DatabaseError, ReadableTable};

use crate::raft::codec::NotUnderstood;
use crate::raft::types::{Encoded, LogId, SnapshotImage, StoredMembership};
use crate::rpc::peer::RaftPeer;
use file::{File, ID, LOG, META, StoreFileError};
use log::{last_committed, read_range};
use snapshot::{PIECES, Writing};

pub(crate) use checkpoint::Checkpoint;
pub use file::Disk;
pub use log::LogStore;
pub use machine::StateMachine;
pub(crate) use snapshot::Digests;

/// The layout of the file. Raised when an older version would misread a change.
const FORMAT: &str = "3";

/// The size of redb's page cache, 1 GiB by default. Reads are rare, and cheap because the kernel caches the file too:
/// the registry itself is in memory, and the log is read only at start and for lagging replicas.
const CACHE_BYTES_MAX: usize = 4 << 20;

/// The file's mode: accessible to its owner only.
const FILE_MODE: u32 = 0o600;

/// An error in opening the store.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// Another process has it open.
    #[error("the registry at {path} is open already: another gateway uses this data directory")]
    InUse {
        /// The file.
        path: String,
    },
    /// The file is corrupt.
    #[error(
        "the registry at {path} is damaged: {source}. The disk lost or changed what was written: check it first. \
         If most voters are up, move \
         the data directory away and join again with a new token; if not, recover on one that is left (isthmus registry \
         recover), or move the file away and restore a backup"
    )]
    Damaged {
        /// The file.
        path: String,
        /// The error from redb.
        source: DatabaseError,
    },
    /// redb could not open the file.
    #[error("cannot open the registry at {path}: {source}; check the data directory and its disk")]
    Database {
        /// The file.
        path: String,
        /// The error from redb.
        source: DatabaseError,
    },
    /// The file is there but cannot be read or prepared.
    #[error("cannot read the registry at {path}: {source}")]
    Unreadable {
        /// The file.
        path: String,
        /// The underlying error.
        source: redb::Error,
    },
    /// A record was written by a newer version.
    #[error("a record of the registry at {path} cannot be used: {reason}")]
    NotUnderstood {
        /// The file.
        path: String,
        /// The decoding error.
        reason: NotUnderstood,
    },
    /// Written by another version.
    #[error(
        "the registry at {path} has format {found}, and isthmus {} reads format {FORMAT}: use the version that wrote it, or \
         move the data directory away and join again with a new token", env!("CARGO_PKG_VERSION")
    )]
    OtherFormat {
        /// The file.
        path: String,
        /// Its format.
        found: String,
    },
}

impl OpenError {
    fn from_database(path: String, source: DatabaseError) -> Self {
        use redb::StorageError::{Corrupted, Io};
        match source {
            DatabaseError::DatabaseAlreadyOpen => Self::InUse { path },
            // redb returns these for a file with a wrong header, or a truncated one.
            DatabaseError::Storage(Io(ref error))
                if matches!(error.kind(), std::io::ErrorKind::InvalidData | std::io::ErrorKind::UnexpectedEof) =>
            {
                Self::Damaged { path, source }
            }
            DatabaseError::Storage(Corrupted(_)) => Self::Damaged { path, source },
            source => Self::Database { path, source },
        }
    }

    fn from_read(path: &Path, failure: StoreFileError) -> Self {
        let path = path.display().to_string();
        match failure {
            StoreFileError::NotUnderstood(reason) => Self::NotUnderstood { path, reason },
            StoreFileError::Disk(source) => Self::Unreadable { path, source },
            StoreFileError::Snapshot => {
                Self::Damaged { path, source: redb::StorageError::Corrupted(failure.to_string()).into() }
            }
            failure => Self::Unreadable { path, source: redb::Error::Corrupted(failure.to_string()) },
        }
    }
}

/// Opens or creates the registry's file at `path`.
///
/// # Errors
/// [`OpenError`] when it is unreadable, in use, or of another format.
pub fn open(path: &Path, disk: &Disk) -> Result<(LogStore, StateMachine), OpenError> {
    let file = open_file(path, disk)?;
    let machine = StateMachine::load(file.clone()).map_err(|failure| OpenError::from_read(path, failure))?;
    let has_checkpoint = machine.last_applied() > machine.watch_next_snapshot().borrow().meta.last_log_id;
    let unchecked = machine.last_applied().filter(|_| has_checkpoint).map_or(0, |last| last.index + 1);
    // Fail at start on an entry that this version does not understand, and not when the entry is applied.
    log::read_range(&file, unchecked..).map_err(|failure| OpenError::from_read(path, failure))?;
    Ok((LogStore::new(file), machine))
}

fn open_file(path: &Path, disk: &Disk) -> Result<File, OpenError> {
    let shown = path.display().to_string();
    let database = open_database(path, disk).map_err(|source| OpenError::from_database(shown.clone(), source))?;
    let file = File { database: Arc::new(database), disk: disk.clone() };
    let unreadable = |source: redb::Error| OpenError::Unreadable { path: shown.clone(), source };
    let drawn = random_digest().map_err(|error| unreadable(redb::Error::Corrupted(error.to_string())))?;
    match file.create_tables(drawn).map_err(unreadable)? {
        None => {}
        Some(found) => return Err(OpenError::OtherFormat { path: shown, found }),
    }
    let reverted = snapshot::last_included_log_id(&file).and_then(|last| log::revert_unfinished_purge(&file, last));
    reverted.map_err(|failure| OpenError::from_read(path, failure))?;
    Ok(file)
}

/// Opens or creates the file. A new file is created under a temporary name and renamed when complete: a crash could
/// otherwise leave a partial file that cannot be opened, and the gateway would never start again.
fn open_database(path: &Path, disk: &Disk) -> Result<Database, DatabaseError> {
    if path.exists() {
        return open_private(path, disk);
    }
    let draft = path.with_extension("redb.new");
    let database = match open_private(&draft, disk) {
        Err(DatabaseError::DatabaseAlreadyOpen) => return Err(DatabaseError::DatabaseAlreadyOpen),
        Err(_) if draft.exists() => {
            fs::remove_file(&draft).map_err(redb::StorageError::from)?;
            open_private(&draft, disk)?
        }
        created => created?,
    };
    // The open file keeps its lock under its new name.
    fs::rename(&draft, path).map_err(redb::StorageError::from)?;
    sync_parent(path).map_err(redb::StorageError::from)?;
    Ok(database)
}

/// Makes a rename to `path` durable.
fn sync_parent(path: &Path) -> std::io::Result<()> {
    let directory = path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."));
    fs::File::open(directory).and_then(|directory| directory.sync_all())
}

/// Opens or creates a file that only the gateway's user can access, because it contains token hashes. Also restricts a
/// file that an earlier version created with a wider mode.
fn open_private(path: &Path, disk: &Disk) -> Result<Database, DatabaseError> {
    let mut options = fs::OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(false).mode(FILE_MODE).open(path);
    let made = file.and_then(|file| file.set_permissions(fs::Permissions::from_mode(FILE_MODE)));
    made.map_err(redb::StorageError::from)?;
    // The integrity check turns disk damage into an error instead of a panic or a wrong state. It reads the whole file,
    // a few megabytes, at every start. (After an unclean stop, redb rolls back a commit with bad pages, assuming that
    // it was not synced yet. For an acknowledged commit, that is true only on a disk that lies about syncs.)
    disk.open(Database::builder().set_cache_size(CACHE_BYTES_MAX).set_check_integrity_on_open(true), path)
}

impl File {
    /// Creates the tables of a new file and stores its `id`. If the file has another format, leaves it unchanged and
    /// returns that format.
    fn create_tables(&self, id: Digest) -> Result<Option<String>, redb::Error> {
        let transaction = self.database.begin_write()?;
        {
            let mut meta = transaction.open_table(META)?;
            let found = meta.get("format")?.map(|found| String::from_utf8_lossy(found.value()).into_owned());
            match found.as_deref() {
                Some(FORMAT) => return Ok(None),
                Some(_) => return Ok(found),
                None => {}
            }
            transaction.open_table(LOG)?;
            transaction.open_table(PIECES)?;
            meta.insert("format", FORMAT.as_bytes())?;
            meta.insert(ID, format!("\"{id}\"").as_bytes())?;
        }
        transaction.commit()?;
        Ok(None)
    }
}

/// An error in seeding a registry file.
#[derive(Debug, thiserror::Error)]
pub enum SeedError {
    /// The file could not be created.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The file could not be written.
    #[error("cannot write the registry at {path}: {reason}; check the disk under the data directory")]
    Write {
        /// The file.
        path: String,
        /// The underlying error.
        reason: String,
    },
}

/// Creates a file with the given `id`, for a replica that starts with `registry` as the only voter. The file appears at
/// `path` only when it is complete.
///
/// # Errors
/// [`SeedError`].
pub fn seed_from_registry(
    path: &Path,
    id: Digest,
    node: NodeId,
    peer: RaftPeer,
    registry: &Registry,
) -> Result<(), SeedError> {
    let first = LogId::new(CommittedLeaderId::new(0, 0), 0);
    let membership = Membership::new(vec![[node].into()], BTreeMap::from([(node, peer)]));
    let meta = SnapshotMeta {
        last_log_id: Some(first),
        last_membership: StoredMembership::new(Some(first), membership),
        snapshot_id: "restored".to_owned(),
    };
    seed_from_snapshot(path, id, &SnapshotImage { meta, registry: Arc::new(registry.clone()) })
}

/// Like [`seed_from_registry`], for a replica that starts from any snapshot.
pub(crate) fn seed_from_snapshot(path: &Path, id: Digest, image: &SnapshotImage) -> Result<(), SeedError> {
    let draft = path.with_extension("redb.seed");
    let write = |reason: String| SeedError::Write { path: draft.display().to_string(), reason };
    match fs::remove_file(&draft) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => return Err(write(error.to_string())),
        _ => {}
    }
    let database = open_private(&draft, &Disk::Real)
        .map_err(|source| OpenError::from_database(draft.display().to_string(), source))?;
    let file = File { database: database.into(), disk: Disk::Real };
    write_seed(&file, id, image).map_err(|error| write(error.to_string()))?;
    drop(file);
    fs::rename(&draft, path).and_then(|()| sync_parent(path)).map_err(|error| write(error.to_string()))
}

fn write_seed(file: &File, id: Digest, image: &SnapshotImage) -> Result<(), StoreFileError> {
    file.create_tables(id)?;
    // A replica's term is never behind that of its last entry.
    if let Some(last) = image.meta.last_log_id {
        file.put(log::VOTE, &Vote::new(last.leader_id.term, last.leader_id.node_id))?;
    }
    let encoded = Encoded::from_image(image)?;
    let Some(mut writing) = Writing::begin(file.clone(), image.meta.clone(), encoded)? else { return Ok(()) };
    while !writing.write_next_chunk()? {}
    Ok(())
}

/// The contents of a replica's store.
#[derive(Clone, Debug)]
pub struct StoreContents {
    /// The registry with the whole log applied. The last entries may never have been committed; no committed entry that
    /// the replica had is missing.
    pub registry: Registry,
    /// Term and index of the last entry; 0 if there is none. Among several replicas, the one with the highest last
    /// term, and then the highest last index, has every entry committed by a majority that included it.
    pub last: (u64, u64),
    /// Index of the last entry that it knew to be committed.
    pub committed: u64,
    /// The voters, according to the last membership entry.
    pub voters: BTreeSet<NodeId>,
}

/// Reads the file at `path`, which no gateway may have open.
///
/// # Errors
/// [`OpenError`].
pub fn inspect_file(path: &Path) -> Result<StoreContents, OpenError> {
    let unreadable = |failure: StoreFileError| OpenError::from_read(path, failure);
    let file = open_file(path, &Disk::Real)?;
    let mut machine = StateMachine::load(file.clone()).map_err(unreadable)?;
    let after = machine.last_applied().map_or(0, |log| log.index + 1);
    let committed = last_committed(&file).map_err(unreadable)?.map_or(0, |log| log.index);
    machine.apply_batch(read_range(&file, after..).map_err(unreadable)?);
    let registry = machine.watch().borrow().as_ref().clone();
    let last = machine.last_applied().map_or((0, 0), |log| (log.leader_id.term, log.index));
    Ok(StoreContents { registry, last, committed, voters: machine.voters() })
}

#[cfg(all(test, feature = "simulation"))]
mod crashes;
#[cfg(test)]
mod tests;
