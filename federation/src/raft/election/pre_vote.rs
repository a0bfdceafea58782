//! The pre-vote (§9.6 of Ongaro's thesis): voters ask each other whether they would vote, and measure their round
//! trips.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::voters::is_majority;
use isthmus_wire::peer::election_client::ElectionClient;
use isthmus_wire::peer::{Candidacy, Claim, Confirmation, Opinion, Standing, election_server};
use openraft::CommittedLeaderId;
use tokio::time::{Instant, timeout};
use tonic::{Code, Request, Response, Status};

use super::state::{DISTANCE_FRESH, Election, voters};
use crate::raft::leadership::{Leadership, confirms_claim};
use crate::raft::lineage::is_taken_over;
use crate::raft::message;
use crate::raft::types::LogId;
use crate::rpc::caller::{self, GatewayCaller};
use crate::rpc::peer::{RaftPeer, check_sender};

/// Whether `willing` contains a majority of each voter set. During joint consensus there are two sets.
fn is_quorum(willing: &BTreeSet<NodeId>, configs: &[BTreeSet<NodeId>]) -> bool {
    configs.iter().all(|config| is_majority(config, |voter| willing.contains(voter)))
}

impl Election {
    /// Whether a majority of the voters would vote for this replica.
    pub(super) async fn would_be_elected(&self, own: NodeId, voters: &BTreeSet<NodeId>) -> bool {
        let configs = self.raft.metrics().borrow().membership_config.membership().get_joint_config().clone();
        let mut answers = self.request_pre_votes(own, voters).await;
        let mut willing = BTreeSet::from([own]);
        while !is_quorum(&willing, &configs) {
            match answers.next().await {
                Some((voter, Some(opinion))) if opinion.would_vote => {
                    willing.insert(voter);
                }
                Some(_) => {}
                None => return false,
            }
        }
        // Meanwhile another may have been elected.
        self.is_abandoned()
    }

    /// Sends a pre-vote request to all other voters. Responses are yielded as they arrive, with `None` for a timeout or
    /// an error.
    async fn request_pre_votes(
        &self,
        own: NodeId,
        voters: &BTreeSet<NodeId>,
    ) -> FuturesUnordered<impl Future<Output = (NodeId, Option<Opinion>)>> {
        let last = self.last_entry().await;
        let members = self.raft.metrics().borrow().membership_config.clone();
        let others = voters.iter().filter(|voter| **voter != own);
        let peers = others.filter_map(|voter| Some((*voter, members.membership().get_node(voter)?.clone())));
        let peers: Vec<(NodeId, RaftPeer)> = peers.collect();
        peers
            .into_iter()
            .map(|(voter, peer)| async move { (voter, self.request_pre_vote(own, voter, &peer, last).await) })
            .collect()
    }

    pub(super) fn pre_vote_request(&self, own: NodeId, last: Option<LogId>) -> Candidacy {
        let (term, leader, index) = message::position(last);
        Candidacy {
            node: own,
            term,
            leader,
            index,
            lineage: self.lineage.local_lineage_mark(),
            clock_ms: Some(self.clocks.local_time().0),
        }
    }

    async fn request_pre_vote(
        &self,
        own: NodeId,
        voter: NodeId,
        peer: &RaftPeer,
        last: Option<LogId>,
    ) -> Option<Opinion> {
        let link = self.dialer.link(peer.0.as_ref()?);
        if !link.is_pre_vote_due() {
            return None;
        }

        let mut client = ElectionClient::new(link.channel());
        let asked = Instant::now();
        let answer = timeout(
            self.pace.effective_timing().heartbeat,
            client.canvass(Request::new(self.pre_vote_request(own, last))),
        )
        .await
        .ok()?;
        link.record_pre_vote(answer.as_ref().is_err_and(is_refusal));

        match answer {
            Ok(opinion) => {
                let opinion = opinion.into_inner();
                // Measure the round trip on pre-votes, because AppendEntries latency includes disk writes.
                link.record_round_trip(asked.elapsed());
                self.clocks.record_sample(voter, opinion.clock_ms, Some(asked.elapsed()));
                if let Some(micros) = opinion.distance_us {
                    self.record_distance(voter, Duration::from_micros(micros));
                }
                Some(opinion)
            }
            Err(status) => {
                tracing::debug!(voter, %status, "a voter gives no opinion");
                None
            }
        }
    }

    /// Measures the round trips to the other voters, and collects their median round trips.
    pub(super) async fn measure_round_trips(&self, own: NodeId, voters: &BTreeSet<NodeId>) {
        let mut answers = self.request_pre_votes(own, voters).await;
        while answers.next().await.is_some() {}
    }

    fn record_distance(&self, voter: NodeId, distance: Duration) {
        let mut distances = self.shared.distances.lock();
        distances.retain(|_, (_, at)| at.elapsed() <= DISTANCE_FRESH);
        if distances.len() < NODES_MAX {
            distances.insert(voter, (distance, Instant::now()));
        }
    }

    /// The median of the round trips to the other voters, once all are known.
    pub(super) fn own_distance(&self, own: NodeId, voters: &BTreeSet<NodeId>) -> Option<Duration> {
        median(self.round_trips(own, voters).into_iter().collect::<Option<_>>()?)
    }
}

/// Whether a voter has another registry than the candidate, or one without it.
fn is_refusal(status: &Status) -> bool {
    matches!(status.code(), Code::FailedPrecondition | Code::PermissionDenied) || is_taken_over(status)
}

/// The median of round trips.
fn median(mut round_trips: Vec<Duration>) -> Option<Duration> {
    round_trips.sort_unstable();
    round_trips.get(round_trips.len().checked_sub(1)? / 2).copied()
}

/// Serves the election RPCs.
pub(crate) struct ElectionService(Election, Leadership);

impl ElectionService {
    pub(crate) fn new(election: Election, leadership: Leadership) -> Self {
        Self(election, leadership)
    }

    /// Checks that a pre-vote or transfer request comes from the member that it names.
    fn check_candidacy(&self, request: Request<Candidacy>) -> Result<(GatewayCaller, Candidacy), Status> {
        let caller = caller::calling_gateway(&request)?;
        let candidacy = request.into_inner();
        self.0.lineage.check_peer(&candidacy.lineage, &caller)?;
        let metrics = self.0.raft.metrics().borrow().clone();
        let member = metrics.membership_config.membership().get_node(&candidacy.node);
        if member.is_none() {
            return Err(Status::permission_denied("the registry has no such replica"));
        }
        check_sender(caller.id(), candidacy.node, member)?;
        self.0.clocks.record_sample(candidacy.node, candidacy.clock_ms, None);
        Ok((caller, candidacy))
    }
}

/// The last entry of a candidate.
fn last_of(candidacy: &Candidacy) -> Option<LogId> {
    let Candidacy { term, leader, index, .. } = *candidacy;
    (term > 0).then(|| LogId::new(CommittedLeaderId::new(term, leader), index))
}

#[tonic::async_trait]
impl election_server::Election for ElectionService {
    async fn canvass(&self, request: Request<Candidacy>) -> Result<Response<Opinion>, Status> {
        let (caller, candidacy) = self.check_candidacy(request)?;
        let election = &self.0;
        let has_all = last_of(&candidacy) >= election.last_entry().await;
        let metrics = election.raft.metrics().borrow().clone();
        // Start verifying that the candidate is a voter during the pre-vote, so that the real vote is not delayed.
        let votes = self.1.is_voter(&caller, candidacy.node, &metrics);
        let distance = election.own_distance(metrics.id, &voters(&metrics));
        Ok(Response::new(Opinion {
            would_vote: votes && has_all && election.is_abandoned(),
            clock_ms: Some(election.clocks.local_time().0),
            distance_us: distance.map(|distance| u64::try_from(distance.as_micros()).unwrap_or(u64::MAX)),
        }))
    }

    async fn stand(&self, request: Request<Candidacy>) -> Result<Response<Standing>, Status> {
        let (_, candidacy) = self.check_candidacy(request)?;
        let leader = self.0.raft.metrics().borrow().current_leader;
        if leader != Some(candidacy.node) {
            return Err(Status::failed_precondition("only the leader can transfer the leadership"));
        }
        if !self.0.clocks.is_in_sync() {
            return Err(Status::failed_precondition("this gateway's clock differs from the voters' clocks"));
        }
        tracing::info!(from = candidacy.node, "leadership transfer requested: this gateway stands for election");
        self.0.start_election().await;
        Ok(Response::new(Standing {}))
    }

    async fn confirm(&self, request: Request<Claim>) -> Result<Response<Confirmation>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let claim = request.into_inner();
        self.0.lineage.check_peer(&claim.lineage, &caller)?;
        let metrics = self.0.raft.metrics().borrow().clone();
        let votes = confirms_claim(&claim, metrics.membership_config.membership());
        Ok(Response::new(Confirmation { votes }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn joint_consensus_needs_a_majority_of_both_configurations() {
        let configs = |ids: &[&[NodeId]]| ids.iter().map(|ids| ids.iter().copied().collect()).collect::<Vec<_>>();
        let willing = BTreeSet::from([1, 2]);
        assert!(is_quorum(&willing, &configs(&[&[1, 2, 3]])));
        assert!(is_quorum(&willing, &configs(&[&[1, 2, 3], &[1, 2, 4]])));
        assert!(!is_quorum(&willing, &configs(&[&[1, 2, 3], &[2, 3, 4]])));
        assert!(!is_quorum(&willing, &configs(&[&[1, 2, 3, 4]])));
    }

    fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn the_median_of_an_even_number_is_the_lower_one() {
        assert_eq!(median(vec![]), None);
        assert_eq!(median(vec![ms(3), ms(1), ms(2)]), Some(ms(2)));
        assert_eq!(median(vec![ms(4), ms(1), ms(2), ms(3)]), Some(ms(2)));
    }
}
