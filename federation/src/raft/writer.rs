//! Group commit: batches concurrent writes while this replica leads.
//!
//! The Raft library syncs each log entry before it accepts the next, so one write per entry would mean one sync per
//! write. Writes that arrive while an entry is in flight are batched into the next one. Each write gets its own result.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use isthmus_model::registry::command::RegistryEntry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use openraft::LeaderId;
use openraft::error::ClientWriteError;
use openraft::metrics::RaftServerMetrics;
use openraft::raft::ClientWriteResponse;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::types::{Applied, Raft, RegistryRaft, WriteBatch};
use crate::rpc::peer::RaftPeer;

/// Queued writes. Further callers wait for room in the queue.
const WAITING_MAX: usize = 1_024;
/// Writes in one entry.
const BATCH_MAX: usize = 64;
/// The size in bytes at which an entry accepts no further write. Even with the largest write added, it crosses a slow
/// link within a heartbeat.
const BATCH_LEN_MAX: usize = 64 << 10;
/// Entries in flight: one is replicated while the next is synced locally, and new writes queue up meanwhile.
const UNDER_WAY_MAX: usize = 2;

/// The result of a write.
pub(crate) enum WriteOutcome {
    /// The outcome, and the index of the entry that produced it.
    Settled(Result<Outcome, Refusal>, u64),
    /// This replica is not the leader. Contains the leader's id, if it is known.
    Elsewhere(Option<NodeId>),
    /// The write may or may not be committed.
    Unclear(String),
}

/// A value that is dropped once its write is applied, is discarded, or has become the next leader's concern.
pub(crate) type WriteReservation = Arc<dyn Send + Sync>;

struct QueuedWrite {
    entry: RegistryEntry,
    reservation: Option<WriteReservation>,
    answer: oneshot::Sender<WriteOutcome>,
}

/// A flag that suspends a leader: it accepts no writes and sends no entries. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct Suspension(Arc<AtomicBool>);

impl Suspension {
    pub(crate) fn set_suspended(&self, is_suspended: bool) {
        self.0.store(is_suspended, Ordering::Relaxed);
    }

    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// The queue of writes. Clones share it.
#[derive(Clone)]
pub(crate) struct Writer {
    queue: mpsc::Sender<QueuedWrite>,
    /// Writes that are taken before those in `queue`.
    urgent: mpsc::Sender<QueuedWrite>,
    /// While set, writes are answered as if this replica did not lead.
    closed: Suspension,
}

impl Writer {
    /// Returns a writer for `raft`, and the future that processes its queue until shutdown.
    pub(crate) fn new(raft: Raft, shutdown: CancellationToken) -> (Self, impl Future<Output = ()> + Send) {
        let (waiting, queue) = mpsc::channel(WAITING_MAX);
        let (urgent, first) = mpsc::channel(WAITING_MAX);
        let closed = Suspension::default();
        let shut = closed.clone();
        let work = async move {
            shutdown.run_until_cancelled(write_batches(raft, shut, WriteQueues { urgent: first, others: queue })).await;
        };
        (Self { queue: waiting, urgent, closed }, work)
    }

    /// Closes or reopens the writer. While closed, it answers as if this replica did not lead.
    pub(crate) fn close(&self, closed: bool) {
        self.closed.set_suspended(closed);
    }

    /// Queues a write and waits for its result. Urgent writes overtake the others.
    pub(crate) async fn write(
        &self,
        entry: RegistryEntry,
        is_urgent: bool,
        reservation: Option<WriteReservation>,
    ) -> WriteOutcome {
        if self.closed.is_set() {
            return WriteOutcome::Elsewhere(None);
        }
        let stopped = || WriteOutcome::Unclear("this gateway is stopping".to_owned());
        let (answer, answered) = oneshot::channel();
        let queue = if is_urgent { &self.urgent } else { &self.queue };
        if queue.send(QueuedWrite { entry, reservation, answer }).await.is_err() {
            return stopped();
        }
        answered.await.unwrap_or_else(|_| stopped())
    }
}

/// The receiving ends of both queues.
struct WriteQueues {
    urgent: mpsc::Receiver<QueuedWrite>,
    others: mpsc::Receiver<QueuedWrite>,
}

impl WriteQueues {
    async fn next_write(&mut self) -> Option<QueuedWrite> {
        tokio::select! {
            biased;
            Some(urgent) = self.urgent.recv() => Some(urgent),
            other = self.others.recv() => other,
        }
    }

    fn try_next_write(&mut self) -> Option<QueuedWrite> {
        self.urgent.try_recv().or_else(|_| self.others.try_recv()).ok()
    }
}

async fn write_batches(raft: Raft, suspension: Suspension, mut queue: WriteQueues) {
    let under_way = Arc::new(Semaphore::new(UNDER_WAY_MAX));
    loop {
        let Some(first) = queue.next_write().await else { return };
        // The semaphore is never closed.
        let Ok(place) = under_way.clone().acquire_owned().await else { return };
        let mut batch = collect_batch(first, &mut queue);
        let reservations: Vec<_> = batch.iter_mut().filter_map(|one| one.reservation.take()).collect();
        let (entries, answers): (Vec<_>, Vec<_>) = batch.into_iter().map(|one| (one.entry, one.answer)).unzip();
        if suspension.is_set() {
            reply_all(answers, || WriteOutcome::Elsewhere(None));
            continue;
        }
        if entries.is_empty() {
            continue;
        }
        let leadership = raft.server_metrics();
        let term = leadership.borrow().vote.leader_id;
        match raft.client_write_ff(WriteBatch::new(entries)).await {
            Ok(written) => {
                tokio::spawn(async move {
                    let written = tokio::select! {
                        biased;
                        written = written => written.map_err(|_| "the replica stopped"),
                        () = wait_for_leadership_loss(term, leadership) => Err("this gateway lost the leadership of the registry"),
                    };
                    drop(place);
                    drop(reservations);
                    match written {
                        Ok(written) => send_replies(written, answers),
                        Err(why) => reply_all(answers, || WriteOutcome::Unclear(why.to_owned())),
                    }
                });
            }
            Err(error) => reply_all(answers, || WriteOutcome::Unclear(error.to_string())),
        }
    }
}

/// Returns when this replica stops leading in `term`. openraft 0.9 never answers a pending write whose log index is
/// then covered by another leader's snapshot (databendlabs/openraft#1761).
async fn wait_for_leadership_loss(
    term: LeaderId<NodeId>,
    mut leadership: watch::Receiver<RaftServerMetrics<NodeId, RaftPeer>>,
) {
    // The channel closes when the library stops.
    let _ = leadership.wait_for(|now| now.vote.leader_id != term || !now.state.is_leader()).await;
}

/// Takes queued writes up to the limits of a batch. Skips those whose caller has retried or given up.
fn collect_batch(first: QueuedWrite, queue: &mut WriteQueues) -> Vec<QueuedWrite> {
    let mut batch = Vec::new();
    let mut next = Some(first);
    let mut len = 0;
    while let Some(waiting) = next.take() {
        if !waiting.answer.is_closed() {
            len += serialized_len(&waiting.entry);
            batch.push(waiting);
        }
        if batch.len() < BATCH_MAX && len < BATCH_LEN_MAX {
            next = queue.try_next_write();
        }
    }
    batch
}

/// The serialized size of an entry, in bytes.
fn serialized_len(entry: &RegistryEntry) -> usize {
    struct Count(usize);
    impl std::io::Write for Count {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0 += bytes.len();
            Ok(bytes.len())
        }

        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let mut count = Count(0);
    // A serialization error is reported when the entry is written to the log.
    let _ = serde_json::to_writer(&mut count, entry);
    count.0
}

type RaftWriteResult = Result<ClientWriteResponse<RegistryRaft>, ClientWriteError<NodeId, RaftPeer>>;

fn send_replies(written: RaftWriteResult, reply_senders: Vec<oneshot::Sender<WriteOutcome>>) {
    match written {
        Ok(ClientWriteResponse { data: Applied::Each(results), log_id, .. })
            if results.len() == reply_senders.len() =>
        {
            for (result, answer) in results.into_iter().zip(reply_senders) {
                // A caller that stopped waiting does not need the result.
                let _ = answer.send(WriteOutcome::Settled(result, log_id.index));
            }
        }
        Ok(_) => reply_all(reply_senders, || WriteOutcome::Unclear("the entry was not applied".to_owned())),
        Err(ClientWriteError::ForwardToLeader(forward)) => {
            reply_all(reply_senders, || WriteOutcome::Elsewhere(forward.leader_id))
        }
        Err(error) => reply_all(reply_senders, || WriteOutcome::Unclear(error.to_string())),
    }
}

fn reply_all(reply_senders: Vec<oneshot::Sender<WriteOutcome>>, make_outcome: impl Fn() -> WriteOutcome) {
    for answer in reply_senders {
        let _ = answer.send(make_outcome());
    }
}
