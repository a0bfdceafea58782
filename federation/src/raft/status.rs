//! The state of the registry as this replica sees it: its role, the leader, and when a quorum last answered.
//!
//! A leader knows the age of its quorum's last acknowledgement, and sends it with every message: a leader that lost its
//! quorum still sends heartbeats, so heartbeats alone do not prove that a follower's state is fresh. Ages use the
//! monotonic clock, so a jump of the system clock does not affect them.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isthmus_model::health::ReplicaFreshness;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_runtime::grid::sleep_about;
use openraft::{RaftMetrics, ServerState};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::clocks::Clocks;
use super::lineage::LineageCheck;
use super::pace::AdaptiveTiming;
use super::replicas::LogGrowth;
use super::types::Raft;
use crate::rpc::caller::CallerState;
use crate::rpc::peer::RaftPeer;
use crate::rpc::timers::QUIET_HEARTBEAT;

/// The longest time between two samples of the status. Staleness grows with time, not with events.
const INTERVAL_MAX: Duration = Duration::from_millis(250);
/// The time between two samples while Raft's state changes.
const INTERVAL_MIN: Duration = Duration::from_millis(100);

/// This replica's Raft role.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Accepts writes.
    Leader,
    /// Votes.
    Follower,
    /// Votes, and is campaigning for leadership.
    Candidate,
    /// Replicates without a vote.
    #[default]
    Learner,
    /// Has stopped: its disk failed, or it is shutting down.
    Stopped,
}

/// The registry as this replica sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryStatus {
    /// This replica.
    pub node: NodeId,
    /// Its role.
    pub role: Role,
    /// The current term.
    pub term: u64,
    /// The leader, if it is known.
    pub leader: Option<NodeId>,
    /// The node ids of the voters.
    pub voters: Vec<NodeId>,
    /// The node ids of the replicas without a vote.
    pub learners: Vec<NodeId>,
    /// Index of the last entry in this replica's log.
    pub last_log: u64,
    /// Index of the last entry applied here.
    pub applied: u64,
    /// The time since which no quorum has confirmed this replica's state; `None` while one does.
    pub stale_since: Option<UnixMillis>,
    /// Problems that block replication, each with its remedy.
    pub problems: Vec<String>,
    /// Whether its data directory was rolled back. It then has no vote, whatever `voters` says.
    pub is_rolled_back: bool,
}

impl RegistryStatus {
    /// The part of the status that a `View` carries.
    #[must_use]
    pub fn freshness(&self, registry: &Registry) -> ReplicaFreshness {
        let leader = self.leader.and_then(|leader| registry.nodes().get(&leader));
        ReplicaFreshness { leader: leader.map(|node| node.cluster.clone()), stale_since: self.stale_since }
    }
}

/// Returns the start of `silence`, if it is longer than `patience`.
fn stale_since(silence: Duration, patience: Duration, now: UnixMillis) -> Option<UnixMillis> {
    let millis = u64::try_from(silence.as_millis()).unwrap_or(u64::MAX);
    (silence > patience).then(|| UnixMillis(now.0.saturating_sub(millis)))
}

fn status(
    metrics: &RaftMetrics<NodeId, RaftPeer>,
    stale_since: Option<UnixMillis>,
    lineage: &LineageCheck,
) -> RegistryStatus {
    let membership = metrics.membership_config.membership();
    let voters: Vec<NodeId> = membership.voter_ids().collect();
    let role = match metrics.state {
        ServerState::Leader => Role::Leader,
        ServerState::Candidate => Role::Candidate,
        ServerState::Follower => Role::Follower,
        ServerState::Learner => Role::Learner,
        ServerState::Shutdown => Role::Stopped,
    };
    let role = if metrics.running_state.is_err() { Role::Stopped } else { role };
    RegistryStatus {
        node: metrics.id,
        role,
        term: metrics.current_term,
        // A leader that has not been heard for this long is not reported.
        leader: metrics.current_leader.filter(|_| stale_since.is_none()),
        learners: membership.learner_ids().collect(),
        voters,
        last_log: metrics.last_log_index.unwrap_or(0),
        applied: metrics.last_applied.map_or(0, |log| log.index),
        stale_since,
        problems: lineage.problems(),
        is_rolled_back: !lineage.may_participate(),
    }
}

/// The sources of the status.
pub(crate) struct StatusSources {
    pub(crate) raft: Raft,
    pub(crate) quorum: QuorumAck,
    pub(crate) growth: LogGrowth,
    pub(crate) clocks: Clocks,
    pub(crate) lineage: LineageCheck,
    /// Provides the election timeout. The state is stale when no quorum has acknowledged for that long.
    pub(crate) pace: AdaptiveTiming,
}

/// Publishes the status until shutdown.
pub(crate) async fn publish_status(
    sources: StatusSources,
    publish: watch::Sender<RegistryStatus>,
    shutdown: CancellationToken,
) {
    let StatusSources { raft, quorum, growth, clocks, lineage, pace } = sources;
    let mut changes = raft.metrics();
    // A leader falls silent when its last recorded acknowledgement is a few heartbeats old, so each one is recorded.
    let interval = INTERVAL_MAX.min(pace.configured_timing().heartbeat / 2);
    let mut stopped = false;
    loop {
        let metrics = changes.borrow().clone();
        if let Err(error) = &metrics.running_state
            && !stopped
        {
            stopped = true;
            tracing::error!(%error, "the registry's replica stopped; traffic goes on with what is agreed. \
                It resumes when the disk under the data directory works and has space");
        }
        growth.record_last_index(metrics.last_log_index.unwrap_or(0));
        if let Some(millis) = metrics.millis_since_quorum_ack.filter(|_| metrics.state.is_leader()) {
            quorum.record_age(Duration::from_millis(millis));
        } else if quorum.is_paused() {
            quorum.record_age(Duration::ZERO);
        }

        let since =
            stale_since(quorum.time_unacknowledged(), pace.effective_timing().election_max, clocks.local_time());
        let current = status(&metrics, since, &lineage);
        publish.send_if_modified(|known| {
            let changed = *known != current;
            *known = current;
            changed
        });
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = sleep_about(interval) => {}
            () = wait_for_progress(&mut changes, &metrics) => {}
        }
    }
}

/// Waits until Raft's role, vote or log differs from `sampled`, and for [`INTERVAL_MIN`] at least.
async fn wait_for_progress(
    changes: &mut watch::Receiver<RaftMetrics<NodeId, RaftPeer>>,
    sampled: &RaftMetrics<NodeId, RaftPeer>,
) {
    let earliest = Instant::now() + INTERVAL_MIN;
    let progress = |of: &RaftMetrics<NodeId, RaftPeer>| (of.state, of.vote, of.last_log_index, of.last_applied);
    // Fails when the replica has stopped, which the next sample shows.
    let _ = changes.wait_for(|metrics| progress(metrics) != progress(sampled)).await;
    sleep_until(earliest).await;
}

/// Watches the registry.
pub type RegistryWatch = watch::Receiver<Arc<Registry>>;

/// The time of the last acknowledgement by a quorum. Clones share it.
#[derive(Clone, Debug)]
pub struct QuorumAck(Arc<QuorumAckState>);

#[derive(Debug)]
struct QuorumAckState {
    started: Instant,
    /// The last acknowledgement, in milliseconds after `started`; 0 before the first.
    last: AtomicU64,
    /// The end of the heartbeat pause that the leader announced to this learner, and the connection that carried the
    /// announcement.
    pause: Mutex<Option<(Instant, CallerState)>>,
}

impl Default for QuorumAck {
    fn default() -> Self {
        Self(Arc::new(QuorumAckState { started: Instant::now(), last: AtomicU64::new(0), pause: Mutex::default() }))
    }
}

impl QuorumAck {
    /// Records an acknowledgement that is `age` old, unless a newer one is known.
    pub(crate) fn record_age(&self, age: Duration) {
        self.0.last.fetch_max(self.millis_before(age), Ordering::Relaxed);
    }

    fn millis_before(&self, age: Duration) -> u64 {
        u64::try_from(self.0.started.elapsed().saturating_sub(age).as_millis()).unwrap_or(u64::MAX)
    }

    /// Records that the leader will send no heartbeats for `pause`, unless it loses its quorum. `age` is the leader's
    /// reported time since the last quorum acknowledgement, and replaces the age assumed during the previous pause.
    pub(crate) fn begin_pause(&self, pause: Duration, connection: CallerState, age: Option<Duration>) {
        let next = (!pause.is_zero()).then(|| (Instant::now() + pause.min(QUIET_HEARTBEAT), connection));
        let last = std::mem::replace(&mut *self.0.pause.lock(), next);
        if let Some(age) = last.and(age) {
            self.0.last.store(self.millis_before(age), Ordering::Relaxed);
        }
    }

    /// Ends the pause early, because the leader may be gone.
    pub(crate) fn end_pause(&self) {
        *self.0.pause.lock() = None;
    }

    fn is_paused(&self) -> bool {
        let pause = self.0.pause.lock();
        pause.as_ref().is_some_and(|(end, connection)| Instant::now() < *end && !connection.has_closed())
    }

    /// The age of the last acknowledgement; `None` if there was none since this process started.
    #[must_use]
    pub fn age(&self) -> Option<Duration> {
        match self.0.last.load(Ordering::Relaxed) {
            0 => None,
            last => Some(self.0.started.elapsed().saturating_sub(Duration::from_millis(last))),
        }
    }

    /// The time without an acknowledgement. Before the first one it counts from the process's start, because the age of
    /// the state on disk is unknown.
    #[must_use]
    pub fn time_unacknowledged(&self) -> Duration {
        self.age().unwrap_or_else(|| self.0.started.elapsed())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn state_is_stale_only_after_silence_longer_than_the_election_timeout() {
        let since = |secs| stale_since(Duration::from_secs(secs), Duration::from_secs(2), UnixMillis(100_000));
        assert_eq!((since(0), since(2), since(7)), (None, None, Some(UnixMillis(93_000))));
    }

    #[test]
    fn newest_quorum_ack_wins_and_acks_from_before_startup_are_ignored() {
        let word = QuorumAck::default();
        word.record_age(Duration::from_secs(3600));
        assert_eq!(word.age(), None);
        while word.0.started.elapsed() < Duration::from_millis(5) {
            std::thread::yield_now();
        }
        word.record_age(Duration::ZERO);
        word.record_age(Duration::from_millis(4));
        assert!(word.age().expect("a word") < word.0.started.elapsed());
        assert!(word.time_unacknowledged() <= word.0.started.elapsed());
    }
}
