//! Checks on a message before the Raft library sees it, and the messages of a snapshot transfer.
//!
//! The Raft library trusts its peers. These bounds keep a broken or foreign replica from crashing the process, or from
//! exhausting the terms.

use isthmus_model::registry::node::NodeId;
use isthmus_model::value::digest::Digest;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, VoteRequest, VoteResponse};
use openraft::{SnapshotMeta, Vote};
use serde::{Deserialize, Serialize};
use tonic::{Code, Status};

use super::types::{LogId, RegistryRaft};
use crate::rpc::peer::RaftPeer;

/// How far a message's term may be ahead: half a year of elections by a partitioned voter, at one every second or two.
/// With this bound, the maximum term is out of reach.
pub(crate) const TERMS_AHEAD_MAX: u64 = 10_000_000;

/// The status for a leader whose log ends before a committed entry. The details are that entry's index, in eight bytes.
pub(crate) const LACKS_COMMITTED: Code = Code::OutOfRange;

/// Checks that `term` is plausible, given the current term `own`.
pub(crate) fn check_term(term: u64, own: u64) -> Result<(), Status> {
    if term.saturating_sub(own) <= TERMS_AHEAD_MAX {
        return Ok(());
    }
    Err(Status::invalid_argument(format!("the message's term {term} is too far ahead of this registry's term {own}")))
}

/// A log entry in messages: the term, the leader that wrote it, and the index. All 0 without one.
pub(crate) type WireLogId = (u64, NodeId, u64);

pub(crate) fn position(last: Option<LogId>) -> WireLogId {
    last.map_or((0, 0, 0), |last| (last.leader_id.term, last.leader_id.node_id, last.index))
}

/// The snapshot metadata that every chunk carries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Head {
    /// The leader's vote.
    pub(crate) vote: Vote<NodeId>,
    /// The snapshot's last log id and membership.
    pub(crate) meta: SnapshotMeta<NodeId, RaftPeer>,
    /// The size of the whole snapshot, in bytes.
    pub(crate) len: u64,
    /// SHA-256 of the whole snapshot.
    pub(crate) sha256: Digest,
}

/// The response to a chunk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum ChunkResponse {
    /// The offset at which the sender should continue.
    Next(u64),
    /// The receiver's vote. It has the whole snapshot, or has voted for another leader.
    Settled(Vote<NodeId>),
}

/// A message that carries a vote: a term and its leader or candidate.
pub(crate) trait Voted {
    /// `None` for a response that reports no term other than the request's.
    fn vote(&self) -> Option<&Vote<NodeId>>;
}

impl Voted for AppendEntriesRequest<RegistryRaft> {
    fn vote(&self) -> Option<&Vote<NodeId>> {
        Some(&self.vote)
    }
}

impl Voted for AppendEntriesResponse<NodeId> {
    fn vote(&self) -> Option<&Vote<NodeId>> {
        match self {
            Self::HigherVote(vote) => Some(vote),
            Self::Success | Self::PartialSuccess(_) | Self::Conflict => None,
        }
    }
}

impl Voted for VoteRequest<NodeId> {
    fn vote(&self) -> Option<&Vote<NodeId>> {
        Some(&self.vote)
    }
}

impl Voted for VoteResponse<NodeId> {
    fn vote(&self) -> Option<&Vote<NodeId>> {
        Some(&self.vote)
    }
}

impl Voted for Head {
    fn vote(&self) -> Option<&Vote<NodeId>> {
        Some(&self.vote)
    }
}

impl Voted for ChunkResponse {
    fn vote(&self) -> Option<&Vote<NodeId>> {
        match self {
            Self::Settled(vote) => Some(vote),
            Self::Next(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_too_far_ahead_are_refused() {
        for (term, own, taken) in [
            (0, 7, true),
            (8, 7, true),
            (7 + TERMS_AHEAD_MAX, 7, true),
            (8 + TERMS_AHEAD_MAX, 7, false),
            (u64::MAX, 7, false),
            (u64::MAX, u64::MAX - 1, true),
        ] {
            assert_eq!(check_term(term, own).is_ok(), taken, "{term} after {own}");
        }
    }
}
