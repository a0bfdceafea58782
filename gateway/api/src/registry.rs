//! The registry's replicas.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::Member;

/// The status of the registry's replicas, as this gateway sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryView {
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<Member>,
    /// Index of the last entry in this gateway's log.
    pub last_log: u64,
    /// Index of the last entry applied here.
    pub applied: u64,
    /// Index of the last entry that is in a snapshot on this gateway's disk; 0 before the first.
    pub snapshot: u64,
    /// Index of the last entry that was purged from this gateway's log.
    pub purged: u64,
    /// Bytes of the registry's file here.
    pub file_bytes: u64,
    /// Free bytes on that file's disk.
    pub disk_free_bytes: u64,
    /// The number of voters that may still fail without losing the quorum; negative once it is lost. Only the leader
    /// knows.
    pub quorum_margin: Option<i64>,
    /// All replicas.
    pub replicas: Vec<Replica>,
}

/// One replica.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replica {
    /// Its gateway.
    pub member: Member,
    /// `leader`, `voter` or `learner`.
    pub role: Cow<'static, str>,
    /// Entries of the log that it has not confirmed. Only the leader knows.
    pub lag_entries: Option<u64>,
    /// For how long it has been behind, in milliseconds. Only the leader knows.
    pub lag_ms: Option<u64>,
    /// The time since its last message, in milliseconds; none if over a minute, or for this gateway's own replica.
    pub heard_ms_ago: Option<u64>,
}

/// The Raft role of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Takes writes.
    Leader,
    /// Votes.
    Follower,
    /// Votes, and stands for election.
    Candidate,
    /// Replicates without a vote.
    Learner,
    /// Its disk has failed, or it is shutting down.
    Stopped,
}
