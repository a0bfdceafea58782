//! Throttles a leader's heartbeats and retries to a learner. The Raft library has only one heartbeat interval, and one
//! backoff, for all replicas.
//!
//! A heartbeat is skipped if the learner has acknowledged an identical heartbeat on the current connection. The library
//! gets a synthetic success instead, which cannot commit anything, because learners are not part of any quorum.

use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use openraft::Vote;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::types::{LogId, RegistryRaft};
use crate::rpc::link::{Backoff, Link, QUIET_HEARTBEAT};

/// The maximum backoff for an unresponsive learner. A learner that comes back notifies the voters, which ends the
/// backoff.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

type Append = AppendEntriesRequest<RegistryRaft>;

/// A learner's state after accepting a message: the leader's vote, the last entry, and the last committed entry.
type Progress = (Vote<NodeId>, Option<LogId>, Option<LogId>);

fn progress(rpc: &Append) -> Progress {
    (rpc.vote, rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id), rpc.leader_commit)
}

/// Whether to send a message to a learner.
pub(super) enum Turn {
    Send,
    /// Skip the message: the learner has already acknowledged the same state.
    Redundant,
    /// The learner does not answer, and the next attempt is not due.
    Deferred,
}

enum Last {
    Acknowledged { progress: Progress, connection: u64 },
    Unanswered,
}

/// Throttles the AppendEntries messages to one learner.
pub(super) struct Thinning {
    link: Link,
    backoff: Backoff,
    /// The outcome of the last message, and when that outcome expires.
    last: Option<(Last, Instant)>,
}

impl Thinning {
    pub(super) fn new(link: Link) -> Self {
        Self { backoff: link.backoff(), link, last: None }
    }

    /// Decides whether to send `rpc`. A sent message is recorded as unanswered up front, because the library cancels
    /// slow calls.
    pub(super) fn turn(&mut self, rpc: &Append, has_quorum: bool) -> Turn {
        let (is_woken, open) = (self.backoff.take_wake(), self.link.connection());
        match self.last.as_ref().filter(|(_, until)| !is_woken && Instant::now() < *until) {
            Some((Last::Acknowledged { progress: known, connection }, _))
                if has_quorum && rpc.entries.is_empty() && *known == progress(rpc) && open == Some(*connection) =>
            {
                Turn::Redundant
            }
            Some((Last::Unanswered, _)) if open.is_none() => Turn::Deferred,
            _ => {
                self.last = Some((Last::Unanswered, Instant::now() + self.backoff.next_pause().min(RETRY_PAUSE_MAX)));
                Turn::Send
            }
        }
    }

    /// Records a response. `may_pause` is true if the learner accepted all of `rpc` and agreed to a pause in
    /// heartbeats.
    pub(super) fn record_answer(&mut self, rpc: &Append, is_quiet: bool) {
        self.backoff.reset();
        let last = self
            .link
            .connection()
            .filter(|_| is_quiet)
            .map(|connection| Last::Acknowledged { progress: progress(rpc), connection });
        self.last = last.map(|last| (last, Instant::now() + self.link.jitter(QUIET_HEARTBEAT)));
    }
}
