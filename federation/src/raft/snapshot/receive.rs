//! Receives a snapshot in chunks, verifies it, and has the Raft library install it.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::value::digest::Digest;
use openraft::Snapshot;
use tokio::sync::{Mutex, OwnedMutexGuard};
use tokio::time::Instant;
use tonic::Status;

use super::partial::{ChunkOutcome, Receiving, Unchecked};
use super::verification::SnapshotVerifier;
use crate::raft::message::{ChunkResponse, Head, WireLogId};
use crate::raft::store::{Digests, Disk};
use crate::raft::types::{Encoded, Raft, RegistryRaft};
use crate::rpc::caller::GatewayCaller;

/// How long an idle partial snapshot is kept: longer than any outage that its sender retries through.
const PART_KEPT: Duration = Duration::from_secs(600);

/// Receives snapshots for one replica.
#[derive(Clone)]
pub(crate) struct Receiver {
    raft: Raft,
    disk: Disk,
    digests: Digests,
    agreement: SnapshotVerifier,
    state: Arc<Mutex<ReceiverState>>,
}

#[derive(Default)]
struct ReceiverState {
    receiving: Receiving,
    /// Whether the task that expires a partial snapshot is running.
    watched: bool,
}

impl Receiver {
    pub(crate) fn new(raft: Raft, disk: Disk, digests: Digests, agreement: SnapshotVerifier) -> Self {
        Self { raft, disk, digests, agreement, state: Arc::default() }
    }

    /// The digest of the local snapshot whose last entry is at `position`.
    pub(crate) fn digest_at(&self, position: WireLogId) -> Option<Digest> {
        self.digests.digest_at(position)
    }

    /// Receives a chunk of a leader's snapshot.
    ///
    /// # Errors
    /// The reason for the refusal, for the sender to log.
    pub(crate) async fn receive_chunk(
        &self,
        caller: &GatewayCaller,
        head: Head,
        offset: u64,
        data: &[u8],
    ) -> Result<ChunkResponse, Status> {
        let stopped = |error| Status::unavailable(format!("the replica stopped: {error}"));
        let own = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(stopped)?;
        if head.vote.partial_cmp(&own).is_none_or(std::cmp::Ordering::is_lt) {
            return Ok(ChunkResponse::Settled(own));
        }
        self.agreement.verify_with_witnesses(&self.raft, caller, &head).await?;
        // Chunks wait here while a snapshot is being installed. Their sender retries.
        let mut state = self.state.clone().lock_owned().await;
        match state.receiving.accept_chunk(&head, offset, data, Instant::now())? {
            ChunkOutcome::Next(next) => {
                if !std::mem::replace(&mut state.watched, true) {
                    tokio::spawn(forget_when_idle(Arc::downgrade(&self.state)));
                }
                Ok(ChunkResponse::Next(next))
            }
            ChunkOutcome::Installed => Ok(ChunkResponse::Settled(head.vote)),
            ChunkOutcome::Whole(whole) => {
                // A separate task, because the RPC may be cancelled first. The sender then asks again.
                let installing =
                    tokio::spawn(install_snapshot(self.raft.clone(), self.disk.clone(), state, head, whole));
                installing.await.map_err(|error| Status::internal(error.to_string()))?
            }
        }
    }
}

async fn install_snapshot(
    raft: Raft,
    disk: Disk,
    mut state: OwnedMutexGuard<ReceiverState>,
    head: Head,
    whole: Unchecked,
) -> Result<ChunkResponse, Status> {
    let digest = head.sha256;
    let len = head.len;
    let snapshot = match disk.run(move || open(&head, whole).map(|encoded| (head, encoded))).await {
        Ok(Ok((head, encoded))) => (head.vote, Snapshot { meta: head.meta, snapshot: Box::new(encoded) }),
        Ok(Err(why)) => {
            tracing::error!(%digest, len, "a snapshot of the registry was not taken: {}", why.message());
            return Err(why);
        }
        Err(error) => return Err(Status::internal(error.to_string())),
    };
    let (vote, snapshot): (_, Snapshot<RegistryRaft>) = snapshot;
    let installed = raft.install_full_snapshot(vote, snapshot).await;
    let installed = installed.map_err(|error| Status::unavailable(format!("the replica stopped: {error}")))?;
    if installed.vote == vote {
        state.receiving.mark_installed(digest);
        tracing::info!(%digest, len, "installed a snapshot of the registry");
    }
    Ok(ChunkResponse::Settled(installed.vote))
}

/// Verifies and parses a snapshot before the Raft library gets it, because an unreadable one is fatal there.
fn open(head: &Head, whole: Unchecked) -> Result<Encoded, Status> {
    let encoded = whole.verify_digest().map_err(|found| {
        let announced = head.sha256;
        Status::data_loss(format!(
            "the snapshot was damaged on its way, or is not the one that was announced: SHA-256 {found} instead of \
             {announced}. It starts over"
        ))
    })?;
    let image = encoded
        .decode_image()
        .map_err(|error| Status::failed_precondition(format!("cannot read the snapshot: {error}")))?;
    if image.meta != head.meta {
        return Err(Status::invalid_argument("the snapshot's last log entry differs from the announced one"));
    }
    Ok(Encoded { registry: Some(image.registry), ..encoded })
}

/// Drops the partial snapshot once it has been idle for [`PART_KEPT`]. Ends when there is none.
async fn forget_when_idle(state: std::sync::Weak<Mutex<ReceiverState>>) {
    let mut wait = PART_KEPT;
    loop {
        tokio::time::sleep(wait).await;
        let Some(state) = state.upgrade() else { return };
        let mut state = state.lock().await;
        let idle = state.receiving.last_chunk_at().map(|touched| touched.elapsed());
        match idle {
            Some(idle) if idle < PART_KEPT => wait = PART_KEPT - idle,
            _ => {
                let len = state.receiving.discard_partial();
                if len > 0 {
                    tracing::info!(len, "a part of a snapshot was dropped: nothing more came for {PART_KEPT:?}");
                }
                state.watched = false;
                return;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_identity::sha256;
    use openraft::{SnapshotMeta, Vote};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn partial_snapshot_is_dropped_after_an_idle_timeout() {
        let state = Arc::<Mutex<ReceiverState>>::default();
        let bytes = [7; 100];
        let head = Head { vote: Vote::new(1, 1), meta: SnapshotMeta::default(), len: 100, sha256: sha256(&bytes) };
        let take = async |offset: usize, end: usize| {
            let mut state = state.lock().await;
            let taken = state.receiving.accept_chunk(&head, offset as u64, &bytes[offset..end], Instant::now());
            matches!(taken, Ok(ChunkOutcome::Next(next)) if next == end as u64)
        };
        assert!(take(0, 10).await);
        state.lock().await.watched = true;
        let watching = tokio::spawn(forget_when_idle(Arc::downgrade(&state)));
        tokio::time::sleep(PART_KEPT / 2).await;
        assert!(take(10, 20).await, "it is there");
        tokio::time::sleep(PART_KEPT - Duration::from_secs(1)).await;
        assert!(take(20, 30).await, "since the last piece it was not long");
        tokio::time::sleep(PART_KEPT * 2).await;
        watching.await.expect("it ended");
        assert!(state.lock().await.receiving.last_chunk_at().is_none() && !state.lock().await.watched);
    }
}
