//! Incoming Raft messages: checks them against the sender's identity, and passes them to the Raft library.
//!
//! A message counts only if it comes from the gateway that it names.

use std::time::Duration;

use isthmus_wire::peer::{Acknowledged, LogPosition, RaftMessage, SnapshotDigest, SnapshotPiece, raft_server};
use openraft::LogIdOptionExt;
use openraft::error::RaftError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::{Request, Response, Status};

use super::clocks::Clocks;
use super::codec;
use super::election::Election;
use super::leadership::Leadership;
use super::lineage::LineageCheck;
use super::message::{Head, LACKS_COMMITTED, Voted, check_term};
use super::problems::{MessageDirection, ReplicationProblems};
use super::protocol::{self, LATEST, Protocols, Spoken};
use super::snapshot::Receiver;
use super::status::QuorumAck;
use super::store::LogStore;
use super::types::{Raft, RegistryRaft};
use crate::rpc::caller::{self, GatewayCaller};
use crate::rpc::peer::{check_sender, peer_name};

/// The server side: hands messages of other gateways to the local replica.
pub(crate) struct RaftService {
    pub(crate) raft: Raft,
    /// Records when the leader last had a quorum, as the leader reports it.
    pub(crate) quorum: QuorumAck,
    pub(crate) lineage: LineageCheck,
    pub(crate) clocks: Clocks,
    pub(crate) protocols: Protocols,
    pub(crate) election: Election,
    pub(crate) leadership: Leadership,
    pub(crate) receiver: Receiver,
    pub(crate) problems: ReplicationProblems,
    pub(crate) log: LogStore,
}

type IncomingAppend = AppendEntriesRequest<RegistryRaft>;

/// A message, with the protocol in which its sender understands the answer.
struct ReceivedMessage<T> {
    message: T,
    protocol: u32,
    quorum_age_ms: Option<u64>,
    acknowledged: Option<Acknowledged>,
    last_log: Option<u64>,
}

impl RaftService {
    fn encode<T: Serialize>(&self, answer: &T, protocol: u32) -> Result<Response<RaftMessage>, Status> {
        let body = serde_json::to_vec(answer).map_err(|error| Status::internal(error.to_string()))?;
        let clock_ms = Some(self.clocks.local_time().0);
        let spoken = Some(Spoken::supported().to_wire());
        Ok(Response::new(RaftMessage { format: protocol, body, clock_ms, spoken, ..RaftMessage::default() }))
    }

    fn record_quorum_age(&self, quorum_age_ms: Option<u64>) {
        if let Some(age) = quorum_age_ms {
            self.quorum.record_age(Duration::from_millis(age));
        }
    }

    /// Decodes a message, and checks that `caller` may send it as the node that it names.
    fn decode_checked<T>(&self, caller: &GatewayCaller, message: RaftMessage) -> Result<ReceivedMessage<T>, Status>
    where
        T: Serialize + DeserializeOwned + Voted,
    {
        let RaftMessage {
            format,
            body,
            quorum_age_ms,
            lineage,
            clock_ms,
            spoken,
            acknowledged,
            last_log,
            founded_at,
            ..
        } = message;
        let spoken = Spoken::from_wire(spoken);
        let protocol = self.negotiate_protocol(&spoken, format, caller)?;
        self.lineage.check_founding(founded_at, caller)?;
        self.lineage.check_peer(&lineage, caller)?;
        let message: T = codec::read(&body).map_err(|error| {
            let peer = caller.name();
            let what =
                format!("replication of the registry has stopped: a message from {peer} cannot be read: {error}");
            self.problems.record(MessageDirection::Incoming, &peer, &what);
            Status::failed_precondition(error.to_string())
        })?;
        let metrics = self.raft.metrics().borrow().clone();
        let vote = message.vote().ok_or_else(|| Status::invalid_argument("the Raft message has no term"))?;
        check_term(vote.leader_id().term, metrics.current_term)?;
        if let Some(claimed) = vote.leader_id().voted_for() {
            let member = metrics.membership_config.membership().get_node(&claimed);
            check_sender(caller.id(), claimed, member)?;
            // A sender with a stale term needs no check: it only learns the current term.
            let is_over = *vote < metrics.vote;
            if !is_over {
                self.leadership.check_claim(caller, *vote.leader_id(), &metrics)?;
            }
            if member.is_some() {
                self.clocks.record_sample(claimed, clock_ms, None);
                self.protocols.record_range(claimed, spoken);
            }
        }
        Ok(ReceivedMessage { message, protocol, quorum_age_ms, acknowledged, last_log })
    }

    /// Detects a data directory that was rolled back: this replica's, if its log ends before an entry that it
    /// acknowledged to the leader, or the leader's, if its log ends before an entry that is committed.
    async fn check_rollback(
        &self,
        caller: &GatewayCaller,
        message: &ReceivedMessage<IncomingAppend>,
    ) -> Result<(), Status> {
        let metrics = self.raft.metrics().borrow().clone();
        let own = |acknowledged: &&Acknowledged| acknowledged.replica == metrics.id;
        let acknowledged = message.acknowledged.as_ref().filter(own).map(|acknowledged| acknowledged.last);
        let last_log = message.last_log;
        let lacks = |last: Option<u64>, needed: Option<u64>| needed.is_some() && last < needed;
        let leader_is_short = last_log.is_some() && lacks(last_log, metrics.last_applied.index());
        // The library's metrics may lag behind the log, which is read only if they look like a rollback.
        if !leader_is_short && !lacks(metrics.last_log_index, acknowledged) {
            return Ok(());
        }
        let own_is_short = lacks(self.log.last_index(), acknowledged);
        // Read last: under a newer leader, this replica may have truncated its log, or be ahead of the old leader.
        let stopped = |error| Status::unavailable(format!("the replica stopped: {error}"));
        let own = self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(stopped)?;
        if own > message.message.vote {
            return Ok(());
        }
        if own_is_short {
            return Err(self.lineage.record_rollback());
        }
        if leader_is_short {
            let leader = caller.name();
            let what =
                format!("the registry's leader {leader} lacks committed entries: its data directory was rolled back");
            // The leader compares the index with its log: this message may have been delayed.
            let agreed = metrics.last_applied.index().unwrap_or_default().to_be_bytes().to_vec();
            return Err(Status::with_details(LACKS_COMMITTED, what, agreed.into()));
        }
        Ok(())
    }

    /// Returns the protocol version for the response.
    fn negotiate_protocol(&self, peer_versions: &Spoken, format: u32, caller: &GatewayCaller) -> Result<u32, Status> {
        let metrics = self.raft.metrics().borrow().clone();
        let own_name = peer_name(metrics.id, metrics.membership_config.membership().get_node(&metrics.id));
        let common = protocol::negotiate(&Spoken::supported(), &own_name, peer_versions, &caller.name()).inspect_err(
            |apart| {
                self.problems.record(MessageDirection::Incoming, &caller.name(), &apart.to_string());
            },
        )?;
        // There is no lower bound: the last release labels its first message with its own earliest protocol.
        if format <= LATEST {
            return Ok(common);
        }
        // The sender assumes that this gateway runs a newer version. After this error, it retries with its earliest
        // protocol.
        let own = Spoken::supported();
        Err(Status::failed_precondition(format!("the message is in protocol {format}, and {own_name} {own}")))
    }
}

#[tonic::async_trait]
impl raft_server::Raft for RaftService {
    async fn append(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let quiet_for_ms = request.get_ref().quiet_for_ms;
        let connection = caller::caller_state(&request);
        let received: ReceivedMessage<IncomingAppend> = self.decode_checked(&caller, request.into_inner())?;
        self.check_rollback(&caller, &received).await?;
        let answer = self.raft.append_entries(received.message).await;
        if matches!(answer, Ok(AppendEntriesResponse::Success | AppendEntriesResponse::PartialSuccess(_))) {
            self.election.record_contact();
            self.record_quorum_age(received.quorum_age_ms);
            let age = received.quorum_age_ms.map(Duration::from_millis);
            self.quorum.begin_pause(Duration::from_millis(quiet_for_ms.into()), connection, age);
        }
        Ok(self.encode(&answer, received.protocol)?.map(|answer| RaftMessage { quiet_for_ms, ..answer }))
    }

    async fn vote(&self, request: Request<RaftMessage>) -> Result<Response<RaftMessage>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let received = self.decode_checked(&caller, request.into_inner())?;
        let answer = self.raft.vote(received.message).await;
        if answer.as_ref().is_ok_and(|answer| answer.vote_granted) {
            self.election.record_contact();
        }
        self.encode(&answer, received.protocol)
    }

    async fn snapshot(&self, request: Request<SnapshotPiece>) -> Result<Response<RaftMessage>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let SnapshotPiece { message, offset, data } = request.into_inner();
        let message =
            message.ok_or_else(|| Status::invalid_argument("the chunk does not say which snapshot it belongs to"))?;
        let received: ReceivedMessage<Head> = self.decode_checked(&caller, message)?;
        let leader = received.message.vote;
        let answer = self.receiver.receive_chunk(&caller, received.message, offset, &data).await?;
        // Only the current leader resets the election timer: any gateway can send the beginning of a snapshot.
        let follows = self.raft.metrics().borrow().vote == leader && leader.is_committed();
        if follows {
            self.election.record_contact();
            self.record_quorum_age(received.quorum_age_ms);
        }
        self.encode(&Ok::<_, RaftError<u64>>(answer), received.protocol)
    }

    async fn digest(&self, request: Request<LogPosition>) -> Result<Response<SnapshotDigest>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let LogPosition { term, leader, index, lineage } = request.into_inner();
        self.lineage.check_peer(&lineage, &caller)?;
        let metrics = self.raft.metrics().borrow().clone();
        // A gateway that has left would deny every later snapshot forever.
        if !self.protocols.registry().nodes().contains_key(&metrics.id) {
            return Err(Status::failed_precondition("this gateway has left the federation"));
        }
        let known = self.receiver.digest_at((term, leader, index));
        Ok(Response::new(SnapshotDigest {
            sha256: known.map(|digest| digest.0.to_vec()).unwrap_or_default(),
            last_applied: metrics.last_applied.index().unwrap_or_default(),
        }))
    }
}
