//! Leadership transfer (§3.10 of Ongaro's thesis): a leader hands over before it stops, and to a voter that is much
//! nearer to the others, because a leader waits for them with every write.
//!
//! The Raft library cannot transfer leadership. A transfer delays writes by about a second; an election after a loss
//! takes two to four.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use isthmus_wire::peer::election_client::ElectionClient;
use tokio::time::timeout;
use tonic::{Request, Status};

use super::state::{DISTANCE_FRESH, Election, LOOK_INTERVAL, voters};
use crate::raft::config::leader_lease;

/// The minimum gain in round-trip time that justifies a transfer, which delays writes for about a second.
const GAIN_MIN: Duration = Duration::from_millis(10);

/// The voters that could lead at once, each with its reported median round trip to the others.
type TransferCandidates = BTreeMap<NodeId, Option<Duration>>;

/// The reason that leadership was not transferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotHandedOver {
    /// This replica is not the leader.
    #[error("this gateway does not lead the registry")]
    DoesNotLead,
    /// No other voter is caught up and responsive.
    #[error("no other voter is up to date and responsive")]
    NoSuccessor,
    /// Another transfer is in progress.
    #[error("a leadership transfer is in progress already")]
    UnderWay,
    /// The successor was not elected in time. The other voters will elect a leader.
    #[error("the successor was not elected in time")]
    NotElected,
}

/// A guard for the one transfer in progress. Dropping it resumes heartbeats, if this replica still leads.
struct HandingOver<'a>(&'a Election);

impl<'a> HandingOver<'a> {
    fn begin(election: &'a Election) -> Option<Self> {
        let free = !election.shared.handing_over.swap(true, Ordering::Relaxed);
        free.then_some(Self(election))
    }
}

impl Drop for HandingOver<'_> {
    fn drop(&mut self) {
        self.0.shared.handing_over.store(false, Ordering::Relaxed);
        self.0.set_heartbeats_enabled(true);
    }
}

impl Election {
    fn transfer_candidates(&self, own: NodeId, voters: &BTreeSet<NodeId>) -> TransferCandidates {
        let metrics = self.raft.metrics().borrow().clone();
        let distances = self.shared.distances.lock();
        let in_step = |voter: &NodeId| {
            let matched = metrics.replication.as_ref()?.get(voter)?.as_ref()?;
            let lately = self.clocks.since_last_contact(*voter)? <= self.pace.effective_timing().election_min;
            (lately && Some(matched.index) >= metrics.last_log_index).then_some(*voter)
        };
        let others = voters.iter().filter(|voter| **voter != own).filter_map(in_step);
        let fresh = |voter: NodeId| {
            let (distance, at) = distances.get(&voter)?;
            (at.elapsed() <= DISTANCE_FRESH).then_some(*distance)
        };
        others.map(|voter| (voter, fresh(voter))).collect()
    }

    /// Transfers leadership to a much better placed voter, if there is one. Returns whether a transfer was attempted.
    pub(super) async fn make_way(&self, own: NodeId, voters: &BTreeSet<NodeId>) -> bool {
        let Some(distance) = self.own_distance(own, voters) else { return false };
        if nearer_candidate(distance, &self.transfer_candidates(own, voters)).is_none() {
            return false;
        }
        tracing::info!("another voter is nearer to all others: it is to lead the registry");
        if let Err(error) = self.hand_over_to(|candidates| nearer_candidate(distance, candidates)).await {
            tracing::info!(%error, "the registry's leader stays");
        }
        true
    }

    /// Hands over to the voter that is best placed, before this replica stops.
    pub(crate) async fn hand_over(&self) -> Result<NodeId, NotHandedOver> {
        self.hand_over_to(nearest_candidate).await
    }

    /// Stops accepting writes, waits for a successor that has all entries, suspends heartbeats until the leader lease
    /// expires, and asks the successor to start an election.
    async fn hand_over_to(
        &self,
        choose: impl Fn(&TransferCandidates) -> Option<NodeId>,
    ) -> Result<NodeId, NotHandedOver> {
        let metrics = self.raft.metrics().borrow().clone();
        if !metrics.state.is_leader() {
            return Err(NotHandedOver::DoesNotLead);
        }
        let own = metrics.id;
        let voters = voters(&metrics);
        if voters.iter().all(|voter| *voter == own) {
            return Err(NotHandedOver::NoSuccessor);
        }
        let _handing_over = HandingOver::begin(self).ok_or(NotHandedOver::UnderWay)?;
        self.writer.close(true);
        let chosen = timeout(self.pace.effective_timing().heartbeat, async {
            loop {
                if let Some(successor) = choose(&self.transfer_candidates(own, &voters)) {
                    return successor;
                }
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        });
        let successor = chosen.await.map_err(|_| NotHandedOver::NoSuccessor)?;
        self.set_heartbeats_enabled(false);
        // Wait for the leader lease, during which the library's voters refuse other candidates.
        tokio::time::sleep(leader_lease(self.pace.configured_timing()) + LOOK_INTERVAL).await;
        let elected = timeout(self.pace.effective_timing().heartbeat * 3, self.have_stand(own, successor)).await;
        elected.unwrap_or(Err(NotHandedOver::NotElected)).map(|()| successor)
    }

    async fn have_stand(&self, own: NodeId, successor: NodeId) -> Result<(), NotHandedOver> {
        let members = self.raft.metrics().borrow().membership_config.clone();
        let peer = members.membership().get_node(&successor).and_then(|peer| peer.0.clone());
        let peer = peer.ok_or(NotHandedOver::NoSuccessor)?;
        let candidacy = self.pre_vote_request(own, self.last_entry().await);
        let mut client = ElectionClient::new(self.dialer.channel(&peer));
        client.stand(Request::new(candidacy)).await.map_err(|status: Status| {
            tracing::debug!(successor, %status, "the successor does not stand");
            NotHandedOver::NotElected
        })?;
        let elected = self.raft.wait(None).metrics(|metrics| !metrics.state.is_leader(), "another leads").await;
        elected.map(drop).map_err(|_| NotHandedOver::NotElected)
    }
}

/// Returns the candidate with the lowest median round trip to the other voters; any candidate if none has reported it.
fn nearest_candidate(candidates: &BTreeMap<NodeId, Option<Duration>>) -> Option<NodeId> {
    let distance = |candidate: &(&NodeId, &Option<Duration>)| candidate.1.unwrap_or(Duration::MAX);
    candidates.iter().min_by_key(distance).map(|(candidate, _)| *candidate)
}

/// Returns the candidate to transfer leadership to, if its median round trip is below the leader's `own` by a third,
/// and by at least [`GAIN_MIN`].
fn nearer_candidate(own: Duration, candidates: &BTreeMap<NodeId, Option<Duration>>) -> Option<NodeId> {
    let candidate = nearest_candidate(candidates)?;
    let distance = (*candidates.get(&candidate)?)?;
    (distance + GAIN_MIN <= own && distance <= own * 2 / 3).then_some(candidate)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn leadership_moves_only_to_a_voter_with_much_lower_latency() {
        for (own, others, expected) in [
            (ms(100), vec![(2, Some(ms(40))), (3, Some(ms(30)))], Some(3)),
            (ms(100), vec![(2, Some(ms(70)))], None),
            (ms(100), vec![(2, None)], None),
            (ms(100), vec![], None),
            (ms(12), vec![(2, Some(ms(1)))], Some(2)),
            (ms(1), vec![(2, Some(ms(0)))], None),
        ] {
            assert_eq!(nearer_candidate(own, &others.iter().copied().collect()), expected, "{own:?} and {others:?}");
        }
        assert_eq!(nearest_candidate(&[(2, None), (3, Some(ms(9)))].into()), Some(3));
        assert_eq!(nearest_candidate(&[(2, None)].into()), Some(2));
    }
}
