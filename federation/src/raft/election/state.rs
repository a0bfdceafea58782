//! State shared by the election modules: the last leader contact, the voters' median round trips, and whether
//! heartbeats are enabled.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use openraft::RaftMetrics;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::raft::clocks::Clocks;
use crate::raft::config::heartbeat_interval;
use crate::raft::lineage::LineageCheck;
use crate::raft::network::RaftClientFactory;
use crate::raft::pace::AdaptiveTiming;
use crate::raft::status::QuorumAck;
use crate::raft::store::LogStore;
use crate::raft::types::{LogId, Raft};
use crate::raft::writer::{Suspension, Writer};
use crate::rpc::dial::Dialer;
use crate::rpc::peer::RaftPeer;

/// The tick of the election loop while a timeout is near: a small fraction of any timeout.
pub(super) const LOOK_INTERVAL: Duration = Duration::from_millis(50);
/// How long a voter's reported distance is valid.
pub(super) const DISTANCE_FRESH: Duration = Duration::from_secs(60);

/// One replica's part in elections. Clones share it.
#[derive(Clone)]
pub(crate) struct Election {
    pub(super) raft: Raft,
    log: LogStore,
    pub(super) dialer: Dialer,
    pub(super) lineage: LineageCheck,
    pub(super) clocks: Clocks,
    pub(super) quorum: QuorumAck,
    pub(super) writer: Writer,
    /// While the suspension is active, the leader sends no entries.
    pub(super) suspension: Suspension,
    pub(super) pace: AdaptiveTiming,
    pub(super) shared: Arc<ElectionState>,
}

pub(super) struct ElectionState {
    /// When this replica last received a leader's message or granted a vote.
    last_contact: Mutex<Instant>,
    /// The distance that each voter reported: its median round trip to the others.
    pub(super) distances: Mutex<BTreeMap<NodeId, (Duration, Instant)>>,
    pub(super) handing_over: AtomicBool,
}

pub(super) fn voters(metrics: &RaftMetrics<NodeId, RaftPeer>) -> BTreeSet<NodeId> {
    metrics.membership_config.membership().voter_ids().collect()
}

impl Election {
    /// Elections use the same connections and checks as the replica's `network`.
    pub(crate) fn new(raft: Raft, writer: Writer, network: RaftClientFactory) -> Self {
        let RaftClientFactory { log, dialer, lineage, clocks, quorum, rest: suspension, pace, .. } = network;
        let shared = ElectionState {
            last_contact: Mutex::new(Instant::now()),
            distances: Mutex::default(),
            handing_over: AtomicBool::default(),
        };
        Self { raft, log, dialer, lineage, clocks, quorum, writer, suspension, pace, shared: Arc::new(shared) }
    }

    /// Resets the election timer, after a leader's message or a granted vote.
    pub(crate) fn record_contact(&self) {
        *self.shared.last_contact.lock() = Instant::now();
    }

    pub(super) fn last_heard(&self) -> Instant {
        *self.shared.last_contact.lock()
    }

    /// Whether this replica has been without a leader for long enough to vote for another.
    pub(super) fn is_abandoned(&self) -> bool {
        self.last_heard().elapsed() >= self.pace.effective_timing().election_min
    }

    pub(super) async fn last_entry(&self) -> Option<LogId> {
        self.log.clone().get_log_state().await.ok()?.last_log_id
    }

    /// Enables or suspends heartbeats. A suspended leader also accepts no writes and sends no entries, which would act
    /// as heartbeats.
    pub(super) fn set_heartbeats_enabled(&self, sends_heartbeats: bool) {
        if sends_heartbeats && self.shared.handing_over.load(Ordering::Relaxed) {
            return;
        }
        self.suspension.set_suspended(!sends_heartbeats);
        self.writer.close(!sends_heartbeats);
    }

    /// Sends heartbeats while this replica leads, unless they are suspended.
    pub(super) async fn send_heartbeats(&self) {
        loop {
            tokio::time::sleep(heartbeat_interval(self.pace.configured_timing())).await;
            let leads = self.raft.metrics().borrow().state.is_leader();
            if leads && !self.suspension.is_set() {
                // Fails only when the replica has stopped, which its status reports.
                let _ = self.raft.trigger().heartbeat().await;
            }
        }
    }

    /// Returns the median round-trip time to each other voter; `None` for a voter without samples.
    pub(super) fn round_trips(&self, own: NodeId, voters: &BTreeSet<NodeId>) -> Vec<Option<Duration>> {
        let members = self.raft.metrics().borrow().membership_config.clone();
        let usual = |voter| self.dialer.link(members.membership().get_node(voter)?.0.as_ref()?).round_trip().median();
        voters.iter().filter(|voter| **voter != own).map(usual).collect()
    }

    pub(super) async fn start_election(&self) {
        // Fails only when the replica has stopped, which its status reports.
        let _ = self.raft.trigger().elect().await;
    }
}
