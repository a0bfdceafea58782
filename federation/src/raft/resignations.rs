//! Tracks gateways that are about to stop or be removed, so that the leader can move their votes first.
//!
//! A removal and a change of the voters can each be safe alone, and together leave the majority with gateways whose
//! keys are denied. Both therefore announce themselves here, and the later one waits.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::decision::voters::is_majority;
use isthmus_model::registry::node::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a resignation stays valid unless it is repeated. By then, the leader has detected that a stopped gateway is
/// unresponsive.
const RESIGNATION_TTL: Duration = Duration::from_secs(5);

/// The reason why a gateway gives up its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resignation {
    /// The gateway is shutting down, and may not restart.
    Stopping,
    /// The gateway is being replaced, or its cluster is leaving or being fenced.
    Departing,
    /// The leader is writing the entry that removes the gateway.
    Removing,
}

/// The gateways that are giving up their votes, with the reason and time. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Resignations {
    recorded: Arc<Mutex<BTreeMap<(Resignation, NodeId), Instant>>>,
    /// The voter set that the leader is changing to. Raft's metrics show it only some time after the change began.
    next_voters: Arc<Mutex<Option<BTreeSet<NodeId>>>>,
}

impl Resignations {
    pub(crate) fn record(&self, why: Resignation, node: NodeId) {
        let mut all = self.recorded.lock();
        all.retain(|_, at| at.elapsed() < RESIGNATION_TTL);
        all.insert((why, node), Instant::now());
    }

    pub(crate) fn resigned_gateways(&self, why: Resignation) -> BTreeSet<NodeId> {
        let all = self.recorded.lock();
        all.iter()
            .filter(|((known, _), at)| *known == why && at.elapsed() < RESIGNATION_TTL)
            .map(|((_, node), _)| *node)
            .collect()
    }

    /// Announces the removal of `gateways`. Returns `false` if a change in progress needs them for its majority.
    pub(crate) fn begin_removal(&self, gateways: &BTreeSet<NodeId>) -> bool {
        let next_voters = self.next_voters.lock();
        gateways.iter().for_each(|id| self.record(Resignation::Removing, *id));
        let removing = self.resigned_gateways(Resignation::Removing);
        next_voters.as_ref().is_none_or(|voters| is_majority(voters, |id| !removing.contains(id)))
    }

    /// Announces a change to `voters`. Returns `false` if their majority needs gateways that are being removed.
    pub(crate) fn begin_voter_change(&self, voters: &BTreeSet<NodeId>) -> bool {
        let mut next_voters = self.next_voters.lock();
        let removing = self.resigned_gateways(Resignation::Removing);
        *next_voters = is_majority(voters, |id| !removing.contains(id)).then(|| voters.clone());
        next_voters.is_some()
    }

    pub(crate) fn end_voter_change(&self) {
        *self.next_voters.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn gateways_that_are_being_removed_do_not_become_the_majority() {
        let resignations = Resignations::default();
        assert!(resignations.begin_removal(&[1, 3].into()));
        assert!(!resignations.begin_voter_change(&[1, 2, 3].into()));
        assert!(resignations.begin_voter_change(&[1, 2, 4].into()));
        resignations.end_voter_change();
        tokio::time::advance(RESIGNATION_TTL).await;
        assert!(resignations.begin_voter_change(&[1, 2, 3].into()), "the removal was abandoned");
    }

    #[tokio::test(start_paused = true)]
    async fn removal_waits_for_a_voter_change_that_needs_its_gateways() {
        let resignations = Resignations::default();
        assert!(resignations.begin_voter_change(&[1, 2, 3].into()));
        assert!(resignations.begin_removal(&[1].into()));
        assert!(!resignations.begin_removal(&[3].into()), "removals add up");
        resignations.end_voter_change();
        assert!(resignations.begin_removal(&[1, 3].into()));
    }
}
