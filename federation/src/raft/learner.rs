//! Thins a leader's messages to a learner. The Raft library has one heartbeat interval, and one backoff, for all replicas.
//!
//! An empty message is left out if the learner has acknowledged the same one on the connection that is still open. No
//! quorum counts a learner, so the answer that the library gets in its place commits nothing.

use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use openraft::Vote;
use openraft::raft::AppendEntriesRequest;
use tokio::time::Instant;

use super::types::{LogId, RegistryRaft};
use crate::rpc::link::{Backoff, Link, QUIET_HEARTBEAT};

/// The longest pause between attempts at a learner that does not answer. One that returns greets the voters.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

type Append = AppendEntriesRequest<RegistryRaft>;

/// The state of a learner that has taken a message: the leader, the last entry, and the last commit.
type Progress = (Vote<NodeId>, Option<LogId>, Option<LogId>);

fn progress(rpc: &Append) -> Progress {
    (rpc.vote, rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id), rpc.leader_commit)
}

/// The fate of a message.
pub(super) enum Turn {
    Send,
    /// It would tell the learner nothing.
    Redundant,
    /// The learner does not answer, and the next attempt is not due.
    Deferred,
}

enum Last {
    Acknowledged { progress: Progress, connection: u64 },
    Unanswered,
}

/// The pace of the messages to one learner.
pub(super) struct Thinning {
    link: Link,
    backoff: Backoff,
    /// The outcome of the last message, and the time until which it counts.
    last: Option<(Last, Instant)>,
}

impl Thinning {
    pub(super) fn new(link: Link) -> Self {
        Self { backoff: link.backoff(), link, last: None }
    }

    /// Decides about a message. One that is sent counts as unanswered, because the library drops a call that takes too long.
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

    /// Records an answer. `is_quiet` is whether the learner has taken all of `rpc`, and accepts a pause.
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
