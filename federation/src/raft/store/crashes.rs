//! Crashes the store after each sync of each operation, and checks that the replica starts again with everything it
//! acknowledged.

use std::sync::Arc;

use isthmus_model::registry::Registry;
use openraft::StorageHelper;
use openraft::storage::{RaftLogStorage, RaftLogStorageExt, RaftStateMachine, Snapshot};
use openraft::{EntryPayload, RaftSnapshotBuilder, Vote};

use super::tests::founding;
use super::*;
use crate::raft::types::{LogEntry, RegistryRaft, StorageError};
use crate::simulation::SimulatedDisk;

/// Log entries before the operation.
const ENTRIES: u64 = 6;
/// The last log index in the leader's snapshot.
const LATER: u64 = 100;
/// More syncs than any operation needs.
const SYNCS_MAX: usize = 100;

fn place(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(1, 1), index)
}

fn members() -> LogEntry {
    let membership = Membership::new(vec![[1].into()], BTreeMap::from([(1, RaftPeer::default())]));
    LogEntry { log_id: place(0), payload: EntryPayload::Membership(membership) }
}

fn blank(index: u64) -> LogEntry {
    LogEntry { log_id: place(index), payload: EntryPayload::Blank }
}

#[derive(Clone, Copy, Debug)]
enum StoreOperation {
    Vote,
    Append,
    Commit,
    Truncate,
    /// Builds a snapshot and purges the entries that it covers.
    Compact,
    /// Installs a leader's snapshot. openraft purges the log before the snapshot is written.
    Install,
}

impl StoreOperation {
    async fn run(
        self,
        log: &mut LogStore,
        machine: &mut StateMachine,
        later: Snapshot<RegistryRaft>,
    ) -> Result<(), StorageError> {
        match self {
            Self::Vote => log.save_vote(&Vote::new(2, 1)).await,
            Self::Append => log.blocking_append([blank(ENTRIES + 1)]).await,
            Self::Commit => log.save_committed(Some(place(ENTRIES))).await,
            Self::Truncate => log.truncate(place(ENTRIES)).await,
            Self::Compact => {
                machine.apply([members(), founding(1), blank(2), blank(3)]).await?;
                machine.get_snapshot_builder().await.build_snapshot().await?;
                log.purge(place(3)).await
            }
            Self::Install => {
                log.purge(place(LATER)).await?;
                machine.install_snapshot(&later.meta, later.snapshot).await
            }
        }
    }

    /// The last log index before and after the operation.
    fn ends(self) -> [u64; 2] {
        match self {
            Self::Append => [ENTRIES, ENTRIES + 1],
            Self::Truncate => [ENTRIES, ENTRIES - 1],
            Self::Install => [ENTRIES, LATER],
            Self::Vote | Self::Commit | Self::Compact => [ENTRIES, ENTRIES],
        }
    }
}

/// The snapshot of a leader that is far ahead.
async fn later() -> Snapshot<RegistryRaft> {
    let dir = tempfile::tempdir().expect("a directory");
    let (_, mut machine) = open(&dir.path().join("registry.redb"), &Disk::Real).expect("opens");
    machine.apply([members(), founding(1), blank(LATER)]).await.expect("applies");
    machine.get_snapshot_builder().await.build_snapshot().await.expect("builds")
}

/// Starts the Raft library on the file. Returns the last log index, and the registry with all committed entries
/// applied.
async fn start(path: &Path) -> (Option<u64>, Arc<Registry>) {
    let (mut log, mut machine) = open(path, &Disk::Real).expect("opens again");
    let registry = machine.watch();
    let state = StorageHelper::new(&mut log, &mut machine).get_initial_state().await;
    state.expect("the library starts from it");
    let last = log.get_log_state().await.expect("readable").last_log_id;
    (last.map(|last| last.index), registry.borrow().clone())
}

#[tokio::test]
async fn a_crash_after_any_sync_loses_nothing_acknowledged() {
    let later = later().await;
    for operation in [
        StoreOperation::Vote,
        StoreOperation::Append,
        StoreOperation::Commit,
        StoreOperation::Truncate,
        StoreOperation::Compact,
        StoreOperation::Install,
    ] {
        let mut ended = 0;
        for syncs in 1..SYNCS_MAX {
            let dir = tempfile::tempdir().expect("a directory");
            let path = dir.path().join("registry.redb");
            {
                let (mut log, _) = open(&path, &Disk::Real).expect("opens");
                let entries = [members(), founding(1)].into_iter().chain((2..=ENTRIES).map(blank));
                log.save_vote(&Vote::new(1, 1)).await.expect("saved");
                log.blocking_append(entries).await.expect("appended");
                log.save_committed(Some(place(4))).await.expect("saved");
            }
            let disk = SimulatedDisk::dying(syncs);
            let Ok((mut log, mut machine)) = open(&path, &Disk::Simulated(disk.clone())) else { continue };
            let done = operation.run(&mut log, &mut machine, later.clone()).await;
            assert!(done.is_ok() || disk.is_dead(), "{operation:?}: {done:?}");
            drop((log, machine));
            let (last, registry) = start(&path).await;
            assert!(
                last.is_some_and(|last| operation.ends().contains(&last)),
                "{operation:?}, {syncs} syncs: {last:?}"
            );
            assert!(registry.federation().is_some(), "{operation:?}, {syncs} syncs: committed entries are lost");
            if !disk.is_dead() {
                assert_eq!(last, Some(operation.ends()[1]), "{operation:?}");
                break;
            }
            ended += 1;
        }
        assert!((1..SYNCS_MAX - 1).contains(&ended), "{operation:?} crashed {ended} times");
    }
}

/// A stored file may lack entries that were deleted before their snapshot was written.
#[tokio::test]
async fn a_file_with_neither_snapshot_nor_log_can_be_opened() {
    let dir = tempfile::tempdir().expect("a directory");
    let path = dir.path().join("registry.redb");
    {
        let (mut log, _) = open(&path, &Disk::Real).expect("opens");
        log.blocking_append([members(), founding(1)]).await.expect("appended");
        log.save_committed(Some(place(1))).await.expect("saved");
        log.purge(place(LATER)).await.expect("purged");
        let drop_all = |transaction: &redb::WriteTransaction| Ok(transaction.open_table(LOG)?.retain(|_, _| false)?);
        log.file().write(drop_all).expect("written");
    }
    let (last, registry) = start(&path).await;
    assert_eq!((last, registry.federation()), (None, None), "as empty as a new replica");
}
