//! The leader's checks that must allow for entries which are written, but not applied yet.
//!
//! - A removal and a change of the voters can each be safe alone, and together leave the majority with gateways whose
//!   keys are denied. Both therefore announce themselves here, and the later one waits.
//! - A conditional declaration is compared with the registry only while no other declaration is in flight.
//!
//! No timer ends an announcement, because a commit can take any time. The writer holds an entry's [`WriteReservation`]
//! until the entry is applied or the leadership is lost, even if the proposer has given up. The next leader first
//! applies the entries that it has inherited.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

use isthmus_identity::sha256;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::voters::is_majority;
use isthmus_model::value::digest::Digest;
use parking_lot::Mutex;
use tokio::sync::watch;

use super::types::{LogId, Raft};
use super::writer::WriteReservation;

/// The reason why the leader does not write an entry.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum WriteObstacle {
    #[error("the registry's leader has not applied its predecessor's entries yet")]
    Inherited,
    #[error("the gateways that this removes have not handed their votes to others yet")]
    VotesNeeded,
    #[error("another declaration was applied first")]
    DeclarationChanged,
}

/// Identifies the declaration in force. The time distinguishes it from an equal one that was in force earlier.
pub(crate) fn declaration_version(registry: &Registry) -> Digest {
    sha256(&serde_json::to_vec(&(registry.declaration(), registry.declared_at())).unwrap_or_default())
}

#[derive(Default)]
struct Announcements {
    /// The gateways that each entry removes, while its reservation lasts.
    removals: Vec<Weak<BTreeSet<NodeId>>>,
    /// The voter set that the leader is changing to. The Raft library knows it only some time after the change began.
    next_voters: Option<BTreeSet<NodeId>>,
}

/// The removals, the change of voters and the declaration that this replica is writing. Clones share them.
#[derive(Clone)]
pub(crate) struct WritesInFlight {
    raft: Raft,
    registry: watch::Receiver<Arc<Registry>>,
    /// The last entry in the log when the replica started. A leader that restarts goes on in the same term.
    log_end_at_start: Option<LogId>,
    announcements: Arc<Mutex<Announcements>>,
    declaration: Arc<tokio::sync::Mutex<()>>,
}

impl WritesInFlight {
    pub(crate) fn new(raft: Raft, registry: watch::Receiver<Arc<Registry>>, log_end_at_start: Option<LogId>) -> Self {
        Self { raft, registry, log_end_at_start, announcements: Arc::default(), declaration: Arc::default() }
    }

    /// Whether this leader has applied the entries that it did not announce: those of earlier terms and earlier starts.
    pub(crate) fn has_applied_inherited(&self) -> bool {
        let metrics = self.raft.metrics().borrow().clone();
        metrics.last_applied >= self.log_end_at_start
            && metrics.last_applied.is_some_and(|applied| applied.leader_id.term == metrics.current_term)
    }

    /// Announces the removal of `gateways`, if the present voters and the next ones keep a majority without them.
    pub(crate) async fn reserve_removal(&self, gateways: BTreeSet<NodeId>) -> Result<WriteReservation, WriteObstacle> {
        if !self.has_applied_inherited() {
            return Err(WriteObstacle::Inherited);
        }
        let gateways = Arc::new(gateways);
        let next_voters = {
            let mut announcements = self.announcements.lock();
            announcements.removals.retain(|removal| removal.strong_count() > 0);
            announcements.removals.push(Arc::downgrade(&gateways));
            announcements.next_voters.clone()
        };
        // This request queues behind a change whose announcement has ended. The metrics may not show that change yet.
        let present = self.raft.with_raft_state(|state| state.membership_state.effective().clone()).await;
        let present = present.map_err(|_| WriteObstacle::VotesNeeded)?;

        let announcements = self.announcements.lock();
        let mut voter_sets = present.membership().get_joint_config().iter().chain(&next_voters);
        if !voter_sets.all(|voters| self.keeps_majority(voters, &announcements)) {
            return Err(WriteObstacle::VotesNeeded);
        }
        Ok(gateways)
    }

    /// Announces a change to `voters`. Returns `false` if their majority needs gateways that are being removed, or
    /// were removed since the change was planned.
    pub(crate) fn begin_voter_change(&self, voters: &BTreeSet<NodeId>) -> bool {
        let mut announcements = self.announcements.lock();
        let is_safe = self.keeps_majority(voters, &announcements);
        announcements.next_voters = is_safe.then(|| voters.clone());
        is_safe
    }

    /// Ends the announcement, once the Raft library has got the change.
    pub(crate) fn end_voter_change(&self) {
        self.announcements.lock().next_voters = None;
    }

    fn keeps_majority(&self, voters: &BTreeSet<NodeId>, announcements: &Announcements) -> bool {
        // Read the registry last: it shows a removal before the reservation ends.
        let removals: Vec<_> = announcements.removals.iter().filter_map(Weak::upgrade).collect();
        let registry = self.registry.borrow().clone();
        is_majority(voters, |id| registry.nodes().contains_key(id) && !removals.iter().any(|gone| gone.contains(id)))
    }

    /// Waits until no other declaration is in flight, and checks that the one in force is `replaces`, if that is stated.
    pub(crate) async fn reserve_declaration(
        &self,
        replaces: Option<Digest>,
    ) -> Result<WriteReservation, WriteObstacle> {
        let turn = self.declaration.clone().lock_owned().await;
        if !self.has_applied_inherited() {
            return Err(WriteObstacle::Inherited);
        }
        let registry = self.registry.borrow().clone();
        if replaces.is_some_and(|version| version != declaration_version(&registry)) {
            return Err(WriteObstacle::DeclarationChanged);
        }
        Ok(Arc::new(turn))
    }
}

#[cfg(test)]
mod tests;
