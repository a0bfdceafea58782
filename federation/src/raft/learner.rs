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
use crate::rpc::link::{LinkBackoff, PeerLink};
use crate::rpc::timers::QUIET_HEARTBEAT;

/// The maximum backoff for an unresponsive learner. A learner that comes back notifies the voters, which ends the
/// backoff.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(60);

type LearnerAppend = AppendEntriesRequest<RegistryRaft>;

/// A learner's state after accepting a message: the leader's vote, the last entry, and the last committed entry.
type LearnerProgress = (Vote<NodeId>, Option<LogId>, Option<LogId>);

fn progress(rpc: &LearnerAppend) -> LearnerProgress {
    (rpc.vote, rpc.entries.last().map(|entry| entry.log_id).or(rpc.prev_log_id), rpc.leader_commit)
}

/// Whether to send a message to a learner.
pub(super) enum AppendDecision {
    Send,
    /// Skip the message: the learner has already acknowledged the same state.
    Redundant,
    /// The learner does not answer, and the next attempt is not due.
    Deferred,
}

enum LastAppend {
    Acknowledged { progress: LearnerProgress, connection: u64 },
    Unanswered,
}

/// Throttles the AppendEntries messages to one learner.
pub(super) struct LearnerThrottle {
    link: PeerLink,
    backoff: LinkBackoff,
    /// The outcome of the last message, and when that outcome expires.
    last: Option<(LastAppend, Instant)>,
}

impl LearnerThrottle {
    pub(super) fn new(link: PeerLink) -> Self {
        Self { backoff: link.backoff(), link, last: None }
    }

    /// Decides whether to send `rpc`. A sent message is recorded as unanswered up front, because the library cancels
    /// slow calls.
    pub(super) fn decide(&mut self, rpc: &LearnerAppend, has_quorum: bool) -> AppendDecision {
        let is_woken = self.backoff.take_wake();
        let open = self.link.connection_id();
        match self.last.as_ref().filter(|(_, until)| !is_woken && Instant::now() < *until) {
            Some((LastAppend::Acknowledged { progress: known, connection }, _))
                if has_quorum && rpc.entries.is_empty() && *known == progress(rpc) && open == Some(*connection) =>
            {
                AppendDecision::Redundant
            }
            Some((LastAppend::Unanswered, _)) if open.is_none() => AppendDecision::Deferred,
            _ => {
                self.last = Some((
                    LastAppend::Unanswered,
                    Instant::now() + self.backoff.next_retry_delay().min(RETRY_PAUSE_MAX),
                ));
                AppendDecision::Send
            }
        }
    }

    /// Records a response. `may_pause` is true if the learner accepted all of `rpc` and agreed to a pause in
    /// heartbeats.
    pub(super) fn record_answer(&mut self, rpc: &LearnerAppend, may_pause: bool) {
        self.backoff.reset();
        let last = self
            .link
            .connection_id()
            .filter(|_| may_pause)
            .map(|connection| LastAppend::Acknowledged { progress: progress(rpc), connection });
        self.last = last.map(|last| (last, Instant::now() + self.link.jitter(QUIET_HEARTBEAT)));
    }
}
