//! Snapshots are not signed. Instead, all replicas build them at the same log positions, and a receiver asks other
//! clusters for their digests.
//!
//! | clusters | the leader's snapshot |
//! | --- | --- |
//! | at least as many have the same digest as a different one | is accepted |
//! | more have a different digest | is refused |
//! | none has reached that position | is refused, unless fewer than three clusters vote: the leader may then be the only one that has |
//! | none answers | is accepted: the leader may be the only one that this gateway reaches |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_model::registry::Registry;
use isthmus_model::value::digest::Digest;
use isthmus_wire::peer::raft_client::RaftClient;
use isthmus_wire::peer::{LogPosition, SnapshotDigest};
use openraft::LogIdOptionExt;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::raft::lineage::LineageCheck;
use crate::raft::message::{self, Head};
use crate::raft::types::{Raft, SnapshotImage};
use crate::rpc::caller::GatewayCaller;
use crate::rpc::dial::Dialer;
use crate::rpc::peer::PeerAddress;

/// Pause before each request to build a snapshot. A snapshot that was just installed counts by then, and the Raft
/// library ignores requests while it builds another one.
const BUILD_PAUSE: Duration = Duration::from_secs(1);
/// Gateways that are asked about one snapshot. The next check asks others.
const WITNESSES_MAX: usize = 15;
/// How long they may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// Pause before they are asked again about a refused snapshot.
const ASK_PAUSE: Duration = Duration::from_secs(1);
/// The number of voting clusters from which on another cluster must have the leader's committed entries.
const SHARED_FROM: usize = 3;

/// Has the Raft library build each snapshot that is due.
pub(crate) async fn build_due_snapshots(
    raft: Raft,
    mut due: watch::Receiver<SnapshotImage>,
    shutdown: CancellationToken,
) {
    let build_all = async {
        let mut metrics = raft.metrics();
        loop {
            let last = due.borrow_and_update().meta.last_log_id;
            while timeout(BUILD_PAUSE, metrics.wait_for(|metrics| metrics.snapshot >= last)).await.is_err() {
                if raft.trigger().snapshot().await.is_err() {
                    return;
                }
            }
            if due.changed().await.is_err() {
                return;
            }
        }
    };
    let _ = shutdown.run_until_cancelled(build_all).await;
}

/// Decides whether a leader's snapshot is the one that others have.
#[derive(Clone)]
pub(crate) struct SnapshotVerifier {
    dialer: Dialer,
    lineage: LineageCheck,
    registry: watch::Receiver<Arc<Registry>>,
    /// The maximum number of voters.
    voters_max: usize,
    /// The digest of the last snapshot checked with witnesses, whether it was accepted, and the time of the check.
    last_verdict: Arc<Mutex<Option<(Digest, bool, Instant)>>>,
    asked: Arc<AtomicUsize>,
}

/// Another gateway's verdict on a snapshot.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SnapshotMatch {
    Same,
    Other,
    /// The gateway has not reached the snapshot's position.
    Behind,
}

impl SnapshotVerifier {
    pub(crate) fn new(
        dialer: Dialer,
        lineage: LineageCheck,
        registry: watch::Receiver<Arc<Registry>>,
        voters_max: usize,
    ) -> Self {
        Self { dialer, lineage, registry, voters_max, last_verdict: Arc::default(), asked: Arc::default() }
    }

    /// Checks that other clusters have the snapshot that `caller` begins to send. Skipped while the local registry
    /// requires no signatures: others may then have built theirs at other positions, and a newcomer knows no gateway to
    /// ask.
    ///
    /// # Errors
    /// `UNAVAILABLE` if the snapshot is not confirmed. The leader retries, and the witnesses may have the snapshot by
    /// then.
    pub(super) async fn verify_with_witnesses(
        &self,
        raft: &Raft,
        caller: &GatewayCaller,
        head: &Head,
    ) -> Result<(), Status> {
        let registry = self.registry.borrow().clone();
        if !registry.requires_signatures() {
            return Ok(());
        }
        let is_fresh = |&(digest, accepted, at): &(Digest, bool, Instant)| {
            digest == head.sha256 && (accepted || at.elapsed() < ASK_PAUSE)
        };
        let known = self.last_verdict.lock().filter(is_fresh);
        let is_accepted = match known {
            Some((_, is_accepted, _)) => is_accepted,
            None => {
                let own = raft.metrics().borrow().id;
                let is_accepted = self.is_accepted(&registry, own, caller, head).await;
                let judged = (head.sha256, is_accepted, Instant::now());
                *self.last_verdict.lock() = Some(judged);
                is_accepted
            }
        };
        if is_accepted {
            return Ok(());
        }
        let leader = caller.name();
        let last = head.meta.last_log_id.index().unwrap_or_default();
        let what =
            format!("other clusters do not have the snapshot of the registry that {leader} sends, up to entry {last}");
        tracing::warn!("{what}");
        Err(Status::unavailable(what))
    }

    async fn is_accepted(&self, registry: &Registry, own: u64, caller: &GatewayCaller, head: &Head) -> bool {
        // Choose witnesses from the registry, whose entries are signed: the leader could forge the list of voters.
        let others = registry.members().filter(|(id, node)| **id != own && node.cluster != *caller.cluster());
        let others: Vec<PeerAddress> =
            others.filter(|(_, node)| !registry.is_untrusted(&node.cluster)).map(|(_, node)| node.into()).collect();
        let count = others.len().min(WITNESSES_MAX);
        let first = self.asked.fetch_add(count, Ordering::Relaxed);
        let witnesses = others.iter().cycle().skip(first % others.len().max(1)).take(count);
        let mut answers: FuturesUnordered<_> = witnesses
            .map(|witness| async move { Some((&witness.cluster, self.ask_witness(witness, head).await?)) })
            .collect();
        // Count each cluster once, because its gateways would be compromised together.
        let mut all = BTreeSet::new();
        while let Some(answer) = answers.next().await {
            all.extend(answer);
        }
        let of = |answer| all.iter().filter(|(_, one)| *one == answer).count();
        let voting = registry.clusters().into_iter().filter(|cluster| registry.role_of(cluster).may_vote());
        let clusters = registry.trust().and_then(|trust| trust.keepers()).map_or(voting.count(), |named| named.len());
        match (of(SnapshotMatch::Same), of(SnapshotMatch::Other)) {
            (0, 0) => all.is_empty() || clusters.min(self.voters_max) < SHARED_FROM,
            (same, other) => same >= other,
        }
    }

    /// Asks one witness. `None` if it does not answer.
    async fn ask_witness(&self, witness: &PeerAddress, head: &Head) -> Option<SnapshotMatch> {
        let (term, leader, index) = message::position(head.meta.last_log_id);
        let position = LogPosition { term, leader, index, lineage: self.lineage.local_lineage_mark() };
        let mut client = RaftClient::new(self.dialer.channel(witness));
        let answer =
            timeout(self.dialer.link(witness).call_timeout(ANSWER_WITHIN), client.digest(position)).await.ok()?.ok()?;
        let SnapshotDigest { sha256, last_applied } = answer.into_inner();
        Some(match sha256.as_slice() {
            [] if last_applied < index => SnapshotMatch::Behind,
            known if known == head.sha256.0 => SnapshotMatch::Same,
            _ => SnapshotMatch::Other,
        })
    }
}
