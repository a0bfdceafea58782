//! State about each peer that lasts as long as the process.
//!
//! The Raft library creates new clients for all peers at every membership change, so this state cannot live in a
//! client.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::node::NodeId;
use openraft::LeaderId;
use parking_lot::{Mutex, MutexGuard};

use super::batch_limit::BatchLimit;

/// The state of one peer. Clones share it.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerState(Arc<PeerReplicationState>);

#[derive(Debug, Default)]
struct PeerReplicationState {
    /// Whether it refused the last message because of its version or its registry.
    refuses: AtomicBool,
    /// The highest log index that the peer acknowledged, and to which leader. A new leader may truncate the peer's log.
    acknowledged: Mutex<Option<(LeaderId<NodeId>, u64)>>,
    batch: Mutex<BatchLimit>,
}

impl PeerState {
    pub(super) fn batch_limit(&self) -> MutexGuard<'_, BatchLimit> {
        self.0.batch.lock()
    }

    pub(crate) fn is_refusing(&self) -> bool {
        self.0.refuses.load(Ordering::Relaxed)
    }

    /// Sets whether it refuses messages, and returns the former value.
    pub(crate) fn set_refuses(&self, refuses: bool) -> bool {
        self.0.refuses.swap(refuses, Ordering::Relaxed)
    }

    /// Returns the highest log index that the peer acknowledged to `leader`.
    pub(crate) fn acknowledged_index(&self, leader: &LeaderId<NodeId>) -> Option<u64> {
        let acknowledged = self.0.acknowledged.lock();
        acknowledged.filter(|(to, _)| to == leader).map(|(_, index)| index)
    }

    /// Records that it acknowledged the log up to `index` to `leader`.
    pub(crate) fn record_acknowledged(&self, leader: LeaderId<NodeId>, index: u64) {
        let mut acknowledged = self.0.acknowledged.lock();
        let known = acknowledged.filter(|(to, _)| *to == leader).map_or(0, |(_, known)| known);
        *acknowledged = Some((leader, index.max(known)));
    }
}

/// The states of all peers. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct PeerStates(Arc<Mutex<BTreeMap<NodeId, PeerState>>>);

impl PeerStates {
    pub(crate) fn get(&self, peer: NodeId) -> PeerState {
        let mut states = self.0.lock();
        // Members join and leave; there are never more than this at a time.
        if states.len() >= NODES_MAX && !states.contains_key(&peer) {
            states.clear();
        }
        states.entry(peer).or_default().clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_acknowledged_index_outlives_the_client_but_not_the_term() {
        let peers = PeerStates::default();
        let first = LeaderId::new(1, 1);
        let second = LeaderId::new(2, 1);
        peers.get(2).record_acknowledged(first, 7);
        peers.get(2).record_acknowledged(first, 5);
        assert_eq!((peers.get(2).acknowledged_index(&first), peers.get(3).acknowledged_index(&first)), (Some(7), None));
        assert_eq!(peers.get(2).acknowledged_index(&second), None);
        peers.get(2).record_acknowledged(second, 3);
        assert_eq!(peers.get(2).acknowledged_index(&second), Some(3));
    }
}
