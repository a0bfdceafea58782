//! Replication progress, computed on demand. It changes with every heartbeat, so publishing it would wake all watchers
//! constantly.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use openraft::RaftMetrics;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::clocks::Clocks;
use super::types::Raft;
use crate::rpc::peer::RaftPeer;

/// A replica's last contact is reported only if it is this recent.
const LAST_CONTACT_AGE_MAX: Duration = Duration::from_secs(60);
/// The free space below which a disk counts as full: room for a few batches of entries.
pub const DISK_FREE_MIN: u64 = 1 << 20;
/// Maximum number of samples of the log's length: more than a minute's worth at one sample per 100 ms.
const SAMPLES_MAX: usize = 1_024;

/// The history of the log's length. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogGrowth(Arc<Mutex<VecDeque<(u64, Instant)>>>);

impl LogGrowth {
    /// Records that the log ends with entry `last`.
    pub(crate) fn record_last_index(&self, last: u64) {
        let mut steps = self.0.lock();
        if steps.back().is_some_and(|(known, _)| *known == last) {
            return;
        }
        if steps.len() >= SAMPLES_MAX {
            steps.pop_front();
        }
        steps.push_back((last, Instant::now()));
    }

    /// Returns how long the log has had entries beyond index `matched`; zero if it has none.
    fn lag_of(&self, matched: u64) -> Duration {
        let steps = self.0.lock();
        let first_after = steps.iter().find(|(last, _)| *last > matched);
        first_after.map_or(Duration::ZERO, |(_, at)| at.elapsed())
    }
}

/// One replica, as another one sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaView {
    /// The replica's node id.
    pub node: NodeId,
    /// Whether it votes.
    pub votes: bool,
    /// Entries of the log that it has not confirmed. Only the leader knows.
    pub lag_entries: Option<u64>,
    /// For how long it has been behind, in milliseconds. Only the leader knows.
    pub lag_ms: Option<u64>,
    /// Milliseconds since it was last heard; `None` after a minute, or for the local replica.
    pub heard_ms_ago: Option<u64>,
}

/// The registry's replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Replicas {
    /// All voters and learners.
    pub replicas: Vec<ReplicaView>,
    /// The number of voters that may still fail without losing the quorum; negative if it is lost. Only the leader
    /// knows.
    pub quorum_margin: Option<i64>,
    /// Index of the last entry that is in a snapshot on disk; 0 before the first.
    pub snapshot: u64,
    /// Index of the last entry that was purged from the log.
    pub purged: u64,
    /// Bytes of the registry's file.
    pub file_bytes: u64,
    /// Free bytes on its file system.
    pub disk_free_bytes: u64,
}

/// Reports the replicas' progress.
#[derive(Clone)]
pub(crate) struct ReplicationMonitor {
    pub(crate) raft: Raft,
    pub(crate) clocks: Clocks,
    pub(crate) growth: LogGrowth,
    pub(crate) file: PathBuf,
    /// How long a voter may be unresponsive and still count toward the quorum.
    pub(crate) lately: Duration,
}

impl ReplicationMonitor {
    /// Returns the current state of the replicas.
    pub(crate) fn current_state(&self) -> Replicas {
        let (file_bytes, disk_free_bytes) = disk_usage(&self.file);
        let metrics = self.raft.metrics().borrow().clone();
        let replicas: Vec<ReplicaView> = self.replica_views(&metrics);
        let leads = metrics.state.is_leader();
        Replicas {
            quorum_margin: leads.then(|| quorum_margin(metrics.id, &replicas, self.lately)),
            snapshot: metrics.snapshot.map_or(0, |log| log.index),
            purged: metrics.purged.map_or(0, |log| log.index),
            replicas,
            file_bytes,
            disk_free_bytes,
        }
    }

    fn replica_views(&self, metrics: &RaftMetrics<NodeId, RaftPeer>) -> Vec<ReplicaView> {
        let membership = metrics.membership_config.membership();
        let end = metrics.last_log_index.unwrap_or(0);
        let matched = |node: NodeId| {
            let replication = metrics.replication.as_ref()?;
            Some(replication.get(&node)?.map_or(0, |log| log.index))
        };
        let view = |(node, _): (&NodeId, &RaftPeer)| {
            let matched = matched(*node);
            ReplicaView {
                node: *node,
                votes: membership.voter_ids().any(|voter| voter == *node),
                lag_entries: matched.map(|matched| end.saturating_sub(matched)),
                lag_ms: matched.map(|matched| millis(self.growth.lag_of(matched))),
                heard_ms_ago: self
                    .clocks
                    .since_last_contact(*node)
                    .filter(|ago| *ago <= LAST_CONTACT_AGE_MAX)
                    .map(millis),
            }
        };
        membership.nodes().map(view).collect()
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// The number of responsive voters beyond a quorum.
fn quorum_margin(own: NodeId, replicas: &[ReplicaView], response_window: Duration) -> i64 {
    let voters = || replicas.iter().filter(|replica| replica.votes);
    let is_there = |replica: &&ReplicaView| {
        replica.node == own || replica.heard_ms_ago.is_some_and(|ago| ago <= millis(response_window))
    };
    let count = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
    let needed = voters().count() / 2 + 1;
    count(voters().filter(is_there).count()) - count(needed)
}

/// The size of the file, and the free space on its file system, in bytes.
pub(crate) fn disk_usage(file: &Path) -> (u64, u64) {
    let size = std::fs::metadata(file).map_or(0, |metadata| metadata.len());
    let free = rustix::fs::statvfs(file).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    (size, free)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn replica(node: NodeId, votes: bool, heard_ms_ago: Option<u64>) -> ReplicaView {
        ReplicaView { node, votes, lag_entries: None, lag_ms: None, heard_ms_ago }
    }

    #[test]
    fn quorum_margin_counts_only_recently_responsive_voters() {
        let sole = [replica(1, true, None), replica(2, false, Some(5))];
        let margin = |replicas: &[ReplicaView]| quorum_margin(1, replicas, Duration::from_secs(3));
        assert_eq!(margin(&sole), 0);
        let three = |second, third| [replica(1, true, None), replica(2, true, second), replica(3, true, third)];
        assert_eq!(margin(&three(Some(5), Some(90))), 1);
        assert_eq!(margin(&three(Some(5), Some(59_000))), 0);
        assert_eq!(margin(&three(None, None)), -1);
    }

    #[test]
    fn a_replica_with_the_whole_log_has_no_lag() {
        let growth = LogGrowth::default();
        for last in [1, 1, 2] {
            growth.record_last_index(last);
        }
        assert_eq!(growth.lag_of(2), Duration::ZERO);
        std::thread::sleep(Duration::from_millis(2));
        assert!(growth.lag_of(1) >= Duration::from_millis(2) && growth.lag_of(0) >= growth.lag_of(1));
        (0..2 * SAMPLES_MAX as u64).for_each(|last| growth.record_last_index(last));
        assert_eq!(growth.0.lock().len(), SAMPLES_MAX);
    }
}
