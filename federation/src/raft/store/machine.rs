//! The registry as the Raft library's state machine, and its snapshots.

use std::collections::BTreeSet;
use std::num::NonZeroU64;
use std::sync::Arc;

use isthmus_model::registry::Registry;
use openraft::storage::{RaftStateMachine, Snapshot};
use openraft::{EntryPayload, ErrorSubject, ErrorVerb, OptionalSend, RaftSnapshotBuilder, SnapshotMeta};
use tokio::sync::watch;

use super::checkpoint::{self, AppliedState, Checkpoint};
use super::file::{File, StoreFileError, off_thread};
use super::snapshot::{Digests, SnapshotFile, StoredSnapshot};
use crate::raft::signature;
use crate::raft::types::{
    Applied, Encoded, LogEntry, LogId, RegistryRaft, SnapshotImage, StorageError, StoredMembership,
};
use crate::rpc::peer::RaftPeer;

/// The committed registry in memory, published to its watchers.
pub struct StateMachine {
    snapshots: SnapshotFile,
    applied: watch::Sender<AppliedState>,
    registry: watch::Sender<Arc<Registry>>,
    /// Publishes the registry to the rest of the gateway. The channel outlives this state machine.
    mirror: watch::Sender<Arc<Registry>>,
    /// Entries between two snapshots.
    interval: NonZeroU64,
    /// The state of the next snapshot.
    due: watch::Sender<SnapshotImage>,
}

impl StateMachine {
    /// Starts from the checkpoint or the last snapshot, or empty. The log after it is replayed by the Raft library.
    pub(super) fn load(file: File) -> Result<Self, StoreFileError> {
        let snapshots = SnapshotFile::new(file.clone());
        let image = snapshots.read_image()?;
        let mut machine = Self {
            snapshots,
            applied: watch::Sender::default(),
            registry: watch::Sender::new(Arc::default()),
            mirror: watch::Sender::default(),
            interval: NonZeroU64::MIN,
            due: watch::Sender::new(SnapshotImage { meta: SnapshotMeta::default(), registry: Arc::default() }),
        };
        if let Some(image) = image {
            machine.install_image(image);
        }
        if let Some(image) = checkpoint::read(&file, machine.last_applied()) {
            machine.set_applied_state(image);
        }
        Ok(machine)
    }

    /// Returns the writer of this state machine's checkpoint.
    pub(crate) fn checkpoint(&self) -> Checkpoint {
        Checkpoint {
            file: self.snapshots.file.clone(),
            applied: self.applied.subscribe(),
            next_snapshot: self.watch_next_snapshot(),
        }
    }

    /// Watches the registry. Every published state is committed.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Arc<Registry>> {
        self.registry.subscribe()
    }

    /// Sets the number of entries between snapshots. All replicas must build them at the same log positions, so that
    /// they can compare them.
    #[must_use]
    pub(crate) fn with_interval(self, interval: NonZeroU64) -> Self {
        Self { interval, ..self }
    }

    /// Also publishes each state to `mirror`, unless the mirror already has a newer state, as it does while a reopened
    /// replica replays its log.
    #[must_use]
    pub(crate) fn with_mirror(self, mirror: watch::Sender<Arc<Registry>>) -> Self {
        let machine = Self { mirror, ..self };
        machine.update_mirror();
        machine
    }

    fn update_mirror(&self) {
        let registry = self.registry.borrow().clone();
        self.mirror.send_if_modified(|known| {
            let order = registry.epoch().cmp(&known.epoch());
            if order.is_ge() {
                *known = registry;
            }
            order.is_gt()
        });
    }

    /// Watches the state from which the next snapshot is to be built.
    pub(crate) fn watch_next_snapshot(&self) -> watch::Receiver<SnapshotImage> {
        self.due.subscribe()
    }

    /// The digests of the last snapshots.
    pub(crate) fn digests(&self) -> Digests {
        self.snapshots.digests.clone()
    }

    /// Applies a batch and publishes it as one state.
    pub(super) fn apply_batch(&mut self, entries: impl IntoIterator<Item = LogEntry>) -> Vec<Applied> {
        let AppliedState { mut last, mut membership, mut registry } = self.applied.borrow().clone();
        let before = registry.revision();
        let mut results = Vec::new();
        for entry in entries {
            let index = entry.log_id.index;
            let was_signed = registry.requires_signatures();
            last = Some(entry.log_id);
            let mut is_return = false;
            results.push(match entry.payload {
                EntryPayload::Blank => Applied::Nothing,
                EntryPayload::Membership(members) => {
                    membership = Arc::new(StoredMembership::new(last, members));
                    Applied::Nothing
                }
                EntryPayload::Normal(batch) => {
                    let registry = Arc::make_mut(&mut registry);
                    let results: Vec<_> =
                        batch.entries().iter().map(|entry| signature::verify_and_apply(registry, entry)).collect();
                    is_return = batch
                        .entries()
                        .iter()
                        .zip(&results)
                        .any(|(entry, result)| result.is_ok() && entry.command.completes_rejoin());
                    Applied::Each(results)
                }
            });
            // Also take a snapshot when signing begins: before that, replicas may have built their snapshots from
            // different states.
            if index % self.interval == 0 || registry.requires_signatures() != was_signed || is_return {
                self.due.send_replace(
                    AppliedState { last, membership: membership.clone(), registry: registry.clone() }.to_image(),
                );
            }
        }
        self.applied.send_replace(AppliedState { last, membership, registry: registry.clone() });
        let changed = registry.revision() != before;
        self.registry.send_if_modified(|current| {
            *current = registry;
            changed
        });
        self.update_mirror();
        results
    }

    /// The last applied entry.
    pub(super) fn last_applied(&self) -> Option<LogId> {
        self.applied.borrow().last
    }

    /// The current voters.
    pub(super) fn voters(&self) -> BTreeSet<u64> {
        self.applied.borrow().membership.voter_ids().collect()
    }

    fn install_image(&mut self, image: SnapshotImage) {
        self.due.send_replace(image.clone());
        self.set_applied_state(image);
    }

    fn set_applied_state(&mut self, SnapshotImage { meta, registry }: SnapshotImage) {
        self.applied.send_replace(AppliedState {
            last: meta.last_log_id,
            membership: Arc::new(meta.last_membership),
            registry: registry.clone(),
        });
        self.registry.send_replace(registry);
        self.update_mirror();
    }
}

/// Builds a snapshot of the last state for which one is due. The state is shared, not copied.
pub struct SnapshotBuilder {
    snapshots: SnapshotFile,
    image: SnapshotImage,
}

fn as_snapshot((meta, encoded): StoredSnapshot) -> Snapshot<RegistryRaft> {
    Snapshot { meta, snapshot: Box::new(encoded) }
}

impl RaftSnapshotBuilder<RegistryRaft> for SnapshotBuilder {
    async fn build_snapshot(&mut self) -> Result<Snapshot<RegistryRaft>, StorageError> {
        let image = self.image.clone();
        let encode = move || Ok(Encoded::from_image(&image)?);
        let subject = ErrorSubject::Snapshot(None);
        let verb = ErrorVerb::Write;
        let encoded = off_thread(self.snapshots.disk(), subject, verb, encode).await?;
        let meta = self.image.meta.clone();
        self.snapshots.write(meta.clone(), encoded.clone()).await?;
        Ok(as_snapshot((meta, encoded)))
    }
}

impl RaftStateMachine<RegistryRaft> for StateMachine {
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> Result<(Option<LogId>, StoredMembership), StorageError> {
        let AppliedState { last, membership, .. } = self.applied.borrow().clone();
        Ok((last, (*membership).clone()))
    }

    async fn apply<I>(&mut self, entries: I) -> Result<Vec<Applied>, StorageError>
    where
        I: IntoIterator<Item = LogEntry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        Ok(self.apply_batch(entries))
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder { snapshots: self.snapshots.clone(), image: self.due.borrow().clone() }
    }

    /// Not used: [`crate::raft::snapshot`] receives into its own buffer, and installs only complete snapshots.
    async fn begin_receiving_snapshot(&mut self) -> Result<Box<Encoded>, StorageError> {
        Ok(Box::new(Encoded::new(Vec::new())))
    }

    /// Writes a leader's snapshot to disk, and then adopts its state.
    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMeta<u64, RaftPeer>,
        snapshot: Box<Encoded>,
    ) -> Result<(), StorageError> {
        let read = move || {
            let registry = match &snapshot.registry {
                Some(read) => Arc::clone(read),
                None => snapshot.decode_image()?.registry,
            };
            Ok((registry, snapshot))
        };
        let subject = ErrorSubject::Snapshot(None);
        let verb = ErrorVerb::Write;
        let (registry, snapshot) = off_thread(self.snapshots.disk(), subject, verb, read).await?;
        self.snapshots.write(meta.clone(), *snapshot).await?;
        self.install_image(SnapshotImage { meta: meta.clone(), registry });
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> Result<Option<Snapshot<RegistryRaft>>, StorageError> {
        let snapshots = self.snapshots.clone();
        off_thread(self.snapshots.disk(), ErrorSubject::Snapshot(None), ErrorVerb::Read, move || {
            Ok(snapshots.read()?.map(as_snapshot))
        })
        .await
    }
}
