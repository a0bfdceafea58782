//! Sends the Raft library's messages to other replicas over gRPC. [`crate::raft::service`] handles incoming ones.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use isthmus_model::value::backoff::Backoff;
use isthmus_wire::peer::raft_client::RaftClient;
use isthmus_wire::peer::{Acknowledged, RaftMessage, SnapshotPiece};
use openraft::error::{Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable};
use openraft::metrics::RaftServerMetrics;
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::Snapshot;
use openraft::{OptionalSend, RaftNetwork, RaftNetworkFactory, Vote};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use super::clocks::Clocks;
use super::learner::{AppendDecision, LearnerThrottle};
use super::lineage::{LineageCheck, is_taken_over};
use super::message::{ChunkResponse, Head, LACKS_COMMITTED, Voted, check_term};
use super::pace::AdaptiveTiming;
use super::peer_state::{PeerState, PeerStates};
use super::problems::{MessageDirection, ReplicationProblems};
use super::protocol::{Protocols, Spoken};
use super::snapshot::{Transfer, TransferLimits};
use super::status::QuorumAck;
use super::store::LogStore;
use super::types::{Encoded, LogId, RegistryRaft};
use super::writer::Suspension;
use crate::rpc::dial::Dialer;
use crate::rpc::peer::{RaftPeer, peer_name};
use crate::rpc::timers::{QUIET_HEARTBEAT, REFUSED_CALL_BACKOFF};

/// The largest Raft message in either direction: a batch of entries, which the store limits to fit, or a snapshot
/// chunk.
pub const MESSAGE_LEN_MAX: usize = 8 << 20;
/// Backoff for an unreachable replica. Short, so that a returning replica catches up soon.
const UNREACHABLE_PAUSE: Duration = Duration::from_millis(200);
const VOTER_BACKOFF: Backoff = Backoff { min: UNREACHABLE_PAUSE, max: UNREACHABLE_PAUSE, divisor: 1 };
/// The backoff for a learner. The Raft library reads the missing entries for every attempt, even a deferred attempt.
const LEARNER_BACKOFF: Backoff = Backoff { min: UNREACHABLE_PAUSE, max: Duration::from_secs(1), divisor: 8 };

/// The timeout for a snapshot chunk, which takes 2 s on a link of 1 Mbit/s.
const PIECE_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for the last chunk, after which the receiver verifies and installs the snapshot. On expiry, the request
/// is retried.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(60);
/// Pause before an interrupted transfer resumes. The retries together outlast an outage of five seconds.
const BROKEN_PAUSE: Duration = Duration::from_millis(500);

/// Makes clients to other replicas.
#[derive(Clone)]
pub struct RaftClientFactory {
    pub(crate) dialer: Dialer,
    pub(crate) quorum: QuorumAck,
    pub(crate) lineage: LineageCheck,
    pub(crate) clocks: Clocks,
    pub(crate) protocols: Protocols,
    pub(crate) sending: TransferLimits,
    /// While it is set, no entries are sent.
    pub(crate) rest: Suspension,
    pub(crate) problems: ReplicationProblems,
    pub(crate) peer_states: PeerStates,
    pub(crate) log: LogStore,
    pub(crate) pace: AdaptiveTiming,
    /// The Raft library's server metrics, set once Raft has started.
    pub(crate) state: Arc<OnceLock<watch::Receiver<RaftServerMetrics<NodeId, RaftPeer>>>>,
}

impl RaftClientFactory {
    /// Whether a replica is a member but not a voter, in either half of a joint configuration.
    fn is_learner(&self, replica: NodeId) -> bool {
        let Some(state) = self.state.get() else { return false };
        let members = state.borrow().membership_config.clone();
        members.membership().get_node(&replica).is_some() && members.voter_ids().all(|voter| voter != replica)
    }
}

/// The client for one other replica.
pub struct ReplicaClient {
    id: NodeId,
    peer: RaftPeer,
    throttle: Option<LearnerThrottle>,
    network: RaftClientFactory,
    /// Whether the last request to the replica timed out. Consecutive timeouts are logged only once.
    has_timed_out: AtomicBool,
    /// The replica may already have all entries before this index, from an earlier leader. `None` once a probe has
    /// found an entry missing.
    presumed_log_end: Option<u64>,
    peer_state: PeerState,
}

impl RaftNetworkFactory<RegistryRaft> for RaftClientFactory {
    type Network = ReplicaClient;

    async fn new_client(&mut self, target: NodeId, node: &RaftPeer) -> ReplicaClient {
        let throttle = node.0.as_ref().map(|address| LearnerThrottle::new(self.dialer.link(address)));
        let peer_state = self.peer_states.get(target);
        ReplicaClient {
            id: target,
            peer: node.clone(),
            throttle,
            network: self.clone(),
            has_timed_out: AtomicBool::default(),
            presumed_log_end: self.log.last_index(),
            peer_state,
        }
    }
}

type CallError = RPCError<NodeId, RaftPeer, RaftError<NodeId>>;
type TransferError = StreamingError<RegistryRaft, Fatal<NodeId>>;

/// The kind of RPC.
#[derive(Clone, Copy)]
enum RaftRpc<'a> {
    Append { quiet_for_ms: u32 },
    Vote,
    Snapshot { offset: u64, data: &'a [u8] },
}

/// The reason that an RPC failed.
#[derive(Debug, thiserror::Error)]
enum RaftRpcError {
    #[error("the replica has no address")]
    NoAddress,
    #[error("{0}")]
    Refused(Status),
    #[error("invalid answer: {0}")]
    Answer(String),
}

impl RaftRpcError {
    /// Whether the replica did not answer in time.
    fn is_late(&self) -> bool {
        matches!(self, Self::Refused(status) if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded))
    }
}

/// The library backs off only from `Unreachable`. Every immediate error is reported as that, or the library would
/// repeat the message thousands of times a second.
impl From<RaftRpcError> for CallError {
    fn from(failure: RaftRpcError) -> Self {
        if failure.is_late() { NetworkError::new(&failure).into() } else { Unreachable::new(&failure).into() }
    }
}

impl From<RaftRpcError> for TransferError {
    fn from(failure: RaftRpcError) -> Self {
        if failure.is_late() { NetworkError::new(&failure).into() } else { Unreachable::new(&failure).into() }
    }
}

impl ReplicaClient {
    /// Sends `rpc`. Returns the response, and whether the replica accepts a pause in heartbeats.
    async fn call<Q, A>(&self, call: RaftRpc<'_>, rpc: &Q, timeout: Duration) -> Result<(A, bool), RaftRpcError>
    where
        Q: Serialize + Voted,
        A: DeserializeOwned + Voted,
    {
        let channel = self.network.dialer.channel(self.peer.0.as_ref().ok_or(RaftRpcError::NoAddress)?);
        let unreadable = |error: serde_json::Error| RaftRpcError::Answer(error.to_string());
        let leader = rpc.vote().map(|vote| vote.leader_id);
        let acknowledged = leader.and_then(|leader| self.peer_state.acknowledged_index(&leader));
        let acknowledged = acknowledged.map(|last| Acknowledged { replica: self.id, last });
        let message = self.wrap_message(serde_json::to_vec(rpc).map_err(unreadable)?, acknowledged);
        let asked = Instant::now();
        let mut waiting = RpcGuard { to: self, patience: timeout, over: matches!(call, RaftRpc::Snapshot { .. }) };
        let reply = send_message(channel, call, message, timeout).await;
        waiting.over |=
            !matches!(&reply, Err(status) if matches!(status.code(), Code::Cancelled | Code::DeadlineExceeded));
        drop(waiting);
        let reply = reply.map_err(|status| self.classify_failure(status))?;
        self.has_timed_out.store(false, Ordering::Relaxed);
        if self.peer_state.set_refuses(false) {
            self.network.problems.resolve(MessageDirection::Outgoing, &peer_name(self.id, Some(&self.peer)));
        }
        self.network.clocks.record_sample(self.id, reply.clock_ms, Some(asked.elapsed()));
        self.network.protocols.record_range(self.id, Spoken::from_wire(reply.spoken));
        let answer: Result<A, RaftError<NodeId>> = serde_json::from_slice(&reply.body).map_err(unreadable)?;
        let answer = answer.map_err(|error| RaftRpcError::Answer(error.to_string()))?;
        // The library adopts a higher term from a response as it does from a request.
        if let (Some(theirs), Some(ours)) = (answer.vote(), rpc.vote()) {
            check_term(theirs.leader_id().term, ours.leader_id().term).map_err(RaftRpcError::Refused)?;
            if theirs > ours && self.is_untrusted() {
                return Err(RaftRpcError::Answer(
                    "an untrusted gateway claims that there is a newer leader".to_owned(),
                ));
            }
        }
        Ok((answer, reply.quiet_for_ms > 0))
    }

    /// Probes the replica's log with empty messages; the library would probe with full batches, after an election and
    /// for a new member. Returns a response for `rpc` if the replica already has its older entries or would reject it,
    /// and `None` if `rpc` must be sent.
    async fn probe_log(
        &mut self,
        rpc: &AppendEntriesRequest<RegistryRaft>,
        timeout: Duration,
    ) -> Result<Option<AppendEntriesResponse<NodeId>>, RaftRpcError> {
        let older =
            rpc.entries.iter().skip(1).map(|entry| entry.log_id).rfind(|id| Some(id.index) < self.presumed_log_end);
        if older.is_some() {
            if self.probe_entry(older, rpc, timeout).await?.is_success() {
                return Ok(Some(AppendEntriesResponse::PartialSuccess(older)));
            }
            self.presumed_log_end = None;
        }
        let acknowledged = self.peer_state.acknowledged_index(&rpc.vote.leader_id);
        if rpc.entries.len() < 2 || rpc.prev_log_id.map(|id| id.index) <= acknowledged {
            return Ok(None);
        }
        let answer = self.probe_entry(rpc.prev_log_id, rpc, timeout).await?;
        match rpc.prev_log_id.filter(|_| answer.is_success()) {
            Some(last) => {
                // Record the match now, so that the probe is not repeated if the library cancels this call on a
                // high-latency link.
                self.peer_state.record_acknowledged(rpc.vote.leader_id, last.index);
                Ok(None)
            }
            None => Ok(Some(answer)),
        }
    }

    /// Asks whether the replica has `entry`.
    async fn probe_entry(
        &self,
        entry: Option<LogId>,
        rpc: &AppendEntriesRequest<RegistryRaft>,
        timeout: Duration,
    ) -> Result<AppendEntriesResponse<NodeId>, RaftRpcError> {
        let question = AppendEntriesRequest::<RegistryRaft> { prev_log_id: entry, entries: Vec::new(), ..*rpc };
        Ok(self.call(RaftRpc::Append { quiet_for_ms: 0 }, &question, timeout).await?.0)
    }

    fn is_untrusted(&self) -> bool {
        self.peer.0.as_ref().is_some_and(|peer| self.network.lineage.is_untrusted(&peer.cluster))
    }

    fn round_trip(&self) -> Duration {
        let usual = |address| self.network.dialer.link(address).round_trip().median();
        self.peer.0.as_ref().and_then(usual).unwrap_or_default()
    }

    fn wrap_message(&self, body: Vec<u8>, acknowledged: Option<Acknowledged>) -> RaftMessage {
        let RaftClientFactory { quorum, lineage, clocks, protocols, log, .. } = &self.network;
        RaftMessage {
            format: protocols.protocol_for(self.id),
            body,
            quorum_age_ms: quorum.age().map(|age| u64::try_from(age.as_millis()).unwrap_or(u64::MAX)),
            lineage: lineage.local_lineage_mark(),
            clock_ms: Some(clocks.local_time().0),
            spoken: Some(Spoken::supported().to_wire()),
            acknowledged,
            last_log: log.last_index(),
            founded_at: lineage.founded_at(),
            quiet_for_ms: 0,
        }
    }

    fn classify_failure(&self, status: Status) -> RaftRpcError {
        let replica = self.id;
        let peer = peer_name(self.id, Some(&self.peer));
        match status.code() {
            // The peer has an incompatible version or a different registry, so an operator has to act.
            Code::FailedPrecondition => {
                self.network.protocols.forget_version_range(replica);
                self.peer_state.set_refuses(true);
                let why = if self.is_untrusted() { "see `isthmus problem list` there" } else { status.message() };
                self.network.problems.record(MessageDirection::Outgoing, &peer, why);
            }
            _ if is_taken_over(&status) => {
                self.peer_state.set_refuses(true);
            }
            LACKS_COMMITTED if !self.is_untrusted() => {
                let committed = status.details().try_into().map(u64::from_be_bytes).ok();
                if committed > self.network.log.last_index() {
                    self.network.lineage.record_rollback();
                }
            }
            _ => {}
        }
        tracing::debug!(replica, %peer, %status, "a raft call failed");
        RaftRpcError::Refused(status)
    }

    /// Sends a snapshot from the offset that the receiver asks for, until it is complete or the transfer stalls.
    async fn send(&self, vote: Vote<NodeId>, snapshot: Snapshot<RegistryRaft>) -> Result<Vote<NodeId>, TransferError> {
        let peer = peer_name(self.id, Some(&self.peer));
        let started = Instant::now();
        let _place = self.network.sending.acquire_permit().await;
        let Encoded { bytes, digest, .. } = *snapshot.snapshot;
        let head = Head { vote, meta: snapshot.meta, len: bytes.len() as u64, sha256: digest };
        let mut transfer = Transfer::new(head.len);
        let mut sent = 0;
        loop {
            let piece = transfer.next_range();
            let data = usize::try_from(piece.start).ok().zip(usize::try_from(piece.end).ok());
            let data = data.and_then(|(start, end)| bytes.get(start..end)).unwrap_or_default();
            self.network.sending.wait_for_rate(data.len()).await;
            sent += data.len();
            // An empty probe can also be the last request, if all bytes arrived and only the response was lost.
            let patience = if piece.end == head.len || data.is_empty() { INSTALL_TIMEOUT } else { PIECE_TIMEOUT };
            let call = RaftRpc::Snapshot { offset: piece.start, data };
            match self.call(call, &head, patience).await.map(|(answer, _)| answer) {
                Ok(ChunkResponse::Settled(vote)) => {
                    let took = started.elapsed();
                    tracing::info!(%peer, len = head.len, sent, ?took, "a snapshot of the registry went to a gateway");
                    return Ok(vote);
                }
                Ok(ChunkResponse::Next(next)) => {
                    transfer.resume_at(next).map_err(|error| RaftRpcError::Answer(error.to_string()))?
                }
                Err(failure) => {
                    tokio::time::sleep(BROKEN_PAUSE).await;
                    if is_final(&failure) || transfer.record_failure().is_err() {
                        return Err(failure.into());
                    }
                }
            }
        }
    }
}

async fn send_message(
    channel: Channel,
    call: RaftRpc<'_>,
    message: RaftMessage,
    timeout: Duration,
) -> Result<RaftMessage, Status> {
    fn with_timeout<T>(message: T, timeout: Duration) -> Request<T> {
        let mut request = Request::new(message);
        request.set_timeout(timeout);
        request
    }
    let mut client =
        RaftClient::new(channel).max_decoding_message_size(MESSAGE_LEN_MAX).max_encoding_message_size(MESSAGE_LEN_MAX);
    let reply = match call {
        RaftRpc::Append { quiet_for_ms } => {
            client.append(with_timeout(RaftMessage { quiet_for_ms, ..message }, timeout)).await
        }
        RaftRpc::Vote => client.vote(with_timeout(message, timeout)).await,
        RaftRpc::Snapshot { offset, data } => {
            let piece = SnapshotPiece { message: Some(message), offset, data: data.to_vec() };
            client.snapshot(with_timeout(piece, timeout)).await
        }
    };
    reply.map(tonic::Response::into_inner)
}

/// Whether an immediate retry would fail in the same way.
fn is_final(failure: &RaftRpcError) -> bool {
    match failure {
        RaftRpcError::NoAddress | RaftRpcError::Answer(_) => true,
        RaftRpcError::Refused(status) => !matches!(
            status.code(),
            Code::Unavailable
                | Code::Cancelled
                | Code::DeadlineExceeded
                | Code::DataLoss
                | Code::Unknown
                | Code::Internal
        ),
    }
}

/// A guard for a request in flight, which logs a timeout. The library drops the request when its own timeout expires.
struct RpcGuard<'a> {
    to: &'a ReplicaClient,
    patience: Duration,
    over: bool,
}

impl Drop for RpcGuard<'_> {
    fn drop(&mut self) {
        let ReplicaClient { id, peer, has_timed_out, .. } = self.to;
        if !self.over && !has_timed_out.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                replica = id,
                address = ?peer.0,
                "no answer within {:?}: the gateway is gone, or its link is very slow; see `isthmus cluster list`",
                self.patience
            );
        }
    }
}

impl RaftNetwork<RegistryRaft> for ReplicaClient {
    async fn append_entries(
        &mut self,
        mut rpc: AppendEntriesRequest<RegistryRaft>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, CallError> {
        if self.network.rest.is_set() {
            return Err(Unreachable::new(&std::io::Error::other("this leader has suspended its heartbeats")).into());
        }
        let is_learner = self.network.is_learner(self.id);
        let has_quorum =
            self.network.quorum.age().is_some_and(|age| age <= self.network.pace.effective_timing().election_min);
        match self
            .throttle
            .as_mut()
            .filter(|_| is_learner)
            .map_or(AppendDecision::Send, |learner| learner.decide(&rpc, has_quorum))
        {
            AppendDecision::Send => {}
            AppendDecision::Redundant => {
                self.network.clocks.record_skipped_heartbeat(self.id);
                return Ok(AppendEntriesResponse::Success);
            }
            AppendDecision::Deferred => {
                return Err(Unreachable::new(&std::io::Error::other("the learner is unreachable")).into());
            }
        }
        if self.peer_state.is_refusing() {
            // Ask with an empty message first, so that a lasting refusal does not cost a batch each time.
            self.probe_entry(rpc.prev_log_id, &rpc, option.hard_ttl()).await?;
        }
        if is_learner && let Some(answer) = self.probe_log(&rpc, option.hard_ttl()).await? {
            return Ok(answer);
        }
        let quiet_for_ms = if is_learner && has_quorum { QUIET_HEARTBEAT.as_millis() as u32 } else { 0 };
        let len_max = self.peer_state.batch_limit().len_max();
        let is_cut = rpc.entries.len() > len_max;
        rpc.entries.truncate(len_max);
        self.peer_state.batch_limit().begin_batch(rpc.entries.len());
        let sent = Instant::now();
        let in_time = self.network.pace.configured_timing().heartbeat + self.round_trip();
        let answer = self.call(RaftRpc::Append { quiet_for_ms }, &rpc, option.hard_ttl()).await;
        if sent.elapsed() <= in_time {
            self.peer_state.batch_limit().record_timely_ack();
        }
        let (answer, is_quiet) = answer?;
        if let Some(thinning) = &mut self.throttle {
            thinning
                .record_answer(&rpc, is_quiet && quiet_for_ms > 0 && matches!(answer, AppendEntriesResponse::Success));
        }
        let answer = match answer {
            AppendEntriesResponse::Success if is_cut => {
                AppendEntriesResponse::PartialSuccess(rpc.entries.last().map(|entry| entry.log_id))
            }
            answer => answer,
        };
        let last = match &answer {
            AppendEntriesResponse::Success => rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id),
            AppendEntriesResponse::PartialSuccess(last) => *last,
            AppendEntriesResponse::Conflict | AppendEntriesResponse::HigherVote(_) => None,
        };
        if let Some(last) = last {
            self.peer_state.record_acknowledged(rpc.vote.leader_id, last.index);
        }
        Ok(answer)
    }

    async fn vote(&mut self, rpc: VoteRequest<NodeId>, option: RPCOption) -> Result<VoteResponse<NodeId>, CallError> {
        Ok(self.call(RaftRpc::Vote, &rpc, option.hard_ttl()).await?.0)
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<RegistryRaft>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, TransferError> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            settled = self.send(vote, snapshot) => settled.map(SnapshotResponse::new),
        }
    }

    fn backoff(&self) -> openraft::network::Backoff {
        let peer_state = self.peer_state.clone();
        let unreachable = if self.network.is_learner(self.id) { LEARNER_BACKOFF } else { VOTER_BACKOFF };
        // The library takes one iterator at the first failure, and uses it until a message succeeds.
        let next = move |pause: &Duration| {
            let backoff = if peer_state.is_refusing() { REFUSED_CALL_BACKOFF } else { unreachable };
            Some(backoff.delay_after(*pause))
        };
        openraft::network::Backoff::new(std::iter::successors(Some(UNREACHABLE_PAUSE), next))
    }
}
