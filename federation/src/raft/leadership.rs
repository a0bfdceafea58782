//! Checks that only voters lead the registry or become candidates.
//!
//! The Raft library follows the leader with the latest term, and does not check that it votes. So a replica accepts a
//! new leader or candidate only if its own membership lists it as a voter. A replica that was away while the voters
//! changed does not know the new ones, and asks the members that it knows: the voters, and if none of them answers, the
//! others. If no member answers, it accepts the claimant, which may be the only one left. An untrusted cluster is
//! never asked, and as a claimant it needs a confirmation: it may have got another role meanwhile.
//!
//! If there is no member to ask, a claimant that the local registry knows is not a voter. A claimant that it does not
//! know, but that has a certificate, shows that the local registry is outdated: its data directory was rolled back,
//! which the next messages will reveal.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::{NODES_MAX, Registry};
use isthmus_wire::peer::Claim;
use isthmus_wire::peer::election_client::ElectionClient;
use openraft::{LeaderId, Membership, RaftMetrics};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tonic::{Request, Status};

use super::lineage::LineageCheck;
use crate::rpc::caller::GatewayCaller;
use crate::rpc::dial::Dialer;
use crate::rpc::peer::{PeerAddress, RaftPeer, peer_name};

/// How long a leader may take to finish a membership change that removes its own vote. It transfers leadership right
/// after.
const FINISH_WITHIN: Duration = Duration::from_secs(60);
/// How long a confirmation is valid. The replica learns the new voters itself from the first entries.
const CONFIRMED_FOR: Duration = Duration::from_secs(60);
/// Pause before members are asked again about a gateway that they did not confirm.
const ASK_PAUSE: Duration = Duration::from_secs(1);
/// How long members may take to answer.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Decides whether a gateway may lead. Clones share the cached results.
#[derive(Clone)]
pub(crate) struct Leadership {
    dialer: Dialer,
    lineage: LineageCheck,
    registry: watch::Receiver<Arc<Registry>>,
    checked_claims: Arc<Mutex<CheckedClaims>>,
}

#[derive(Default)]
struct CheckedClaims {
    /// The last leader or candidate that the local membership listed as a voter, and when it was last checked.
    voter: Option<(LeaderId<NodeId>, Instant)>,
    /// The members' verdicts on other claimants, by name.
    claims: BTreeMap<String, Judgement>,
}

struct Judgement {
    node: NodeId,
    at: Instant,
    votes: bool,
}

impl Judgement {
    fn is_fresh(&self) -> bool {
        self.at.elapsed() < if self.votes { CONFIRMED_FOR } else { ASK_PAUSE }
    }
}

/// The members that can say whether a gateway votes.
struct Witnesses {
    voters: Vec<PeerAddress>,
    /// Members without a vote, from other clusters than the claimant's: a stolen cluster must not confirm its own
    /// gateway.
    others: Vec<PeerAddress>,
}

impl Leadership {
    pub(crate) fn new(dialer: Dialer, lineage: LineageCheck, registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self { dialer, lineage, registry, checked_claims: Arc::default() }
    }

    /// Checks that `caller`, which claims to be the leader or candidate `claimed`, is a voter. A replica with an empty
    /// registry accepts any trusted caller.
    ///
    /// # Errors
    /// `PERMISSION_DENIED` until members confirm the claim. The caller retries by itself.
    pub(crate) fn check_claim(
        &self,
        caller: &GatewayCaller,
        claimed: LeaderId<NodeId>,
        metrics: &RaftMetrics<NodeId, RaftPeer>,
    ) -> Result<(), Status> {
        let mut known = self.checked_claims.lock();
        if metrics.membership_config.membership().voter_ids().any(|voter| voter == claimed.node_id) {
            known.voter = Some((claimed, Instant::now()));
            return Ok(());
        }
        let finishes = known.voter.is_some_and(|(voter, at)| voter == claimed && at.elapsed() < FINISH_WITHIN);
        drop(known);
        if finishes || self.is_voter(caller, claimed.node_id, metrics) {
            return Ok(());
        }
        let name = caller.name();
        Err(Status::permission_denied(format!("{name} does not vote in the registry, and so cannot lead it")))
    }

    /// Whether `caller`, as `node`, is known to be a voter. If that is unclear, members are asked in the background,
    /// and later calls use their answer.
    pub(crate) fn is_voter(
        &self,
        caller: &GatewayCaller,
        node: NodeId,
        metrics: &RaftMetrics<NodeId, RaftPeer>,
    ) -> bool {
        let members = metrics.membership_config.membership();
        if members.voter_ids().any(|voter| voter == node) {
            return true;
        }
        let is_trusted = !self.lineage.is_untrusted(caller.cluster());
        if members.voter_ids().next().is_none() {
            return is_trusted;
        }
        let name = caller.name();
        let mut known = self.checked_claims.lock();
        if let Some(judged) = known.claims.get(&name).filter(|judged| judged.node == node && judged.is_fresh()) {
            return judged.votes;
        }
        if known.claims.len() >= NODES_MAX {
            known.claims.clear();
        }
        let mut witnesses = Witnesses::for_claim(caller, metrics.id, node, members);
        witnesses.others.retain(|other| !self.lineage.is_untrusted(&other.cluster));
        if witnesses.voters.is_empty() && witnesses.others.is_empty() {
            let registry = self.registry.borrow().clone();
            return is_trusted
                && !registry.nodes().iter().any(|(id, known)| peer_name(*id, Some(&known.into())) == name);
        }
        known.claims.insert(name.clone(), Judgement { node, at: Instant::now(), votes: false });
        tokio::spawn(self.clone().verify_with_witnesses(name, node, witnesses, is_trusted));
        false
    }

    /// Asks the witnesses and caches the majority's answer.
    async fn verify_with_witnesses(self, name: String, node: NodeId, witnesses: Witnesses, is_trusted: bool) {
        let claim = Claim { node, gateway: name.clone(), lineage: self.lineage.local_lineage_mark() };
        let votes = match self.poll_witnesses(&witnesses.voters, &claim).await {
            Some(votes) => votes,
            None => self.poll_witnesses(&witnesses.others, &claim).await.unwrap_or(is_trusted),
        };
        if votes {
            tracing::info!(gateway = name, "this gateway votes in the registry by now, as far as others know");
        }
        let mut known = self.checked_claims.lock();
        if let Some(judged) = known.claims.get_mut(&name).filter(|judged| judged.node == node) {
            *judged = Judgement { node, at: Instant::now(), votes };
        }
    }

    /// Asks `witnesses` about a leadership claim. Returns whether at least as many clusters confirm it as deny it, or
    /// `None` if none responds.
    async fn poll_witnesses(&self, witnesses: &[PeerAddress], claim: &Claim) -> Option<bool> {
        let mut answers: FuturesUnordered<_> =
            group_by_cluster(witnesses).map(|siblings| self.ask_cluster(siblings, claim)).collect();
        let mut confirmed = 0;
        let mut denied = 0;
        while let Some(answer) = answers.next().await {
            match answer {
                Some(true) => confirmed += 1,
                Some(false) => denied += 1,
                None => {}
            }
            // Stop once the result is certain, so that unresponsive witnesses do not delay it.
            if confirmed >= denied + answers.len() || denied > confirmed + answers.len() {
                break;
            }
        }
        (confirmed + denied > 0).then_some(confirmed >= denied)
    }

    /// Asks all gateways of one cluster to confirm the claim, and returns the first answer.
    async fn ask_cluster(&self, siblings: Vec<&PeerAddress>, claim: &Claim) -> Option<bool> {
        let answers: FuturesUnordered<_> =
            siblings.into_iter().map(|witness| self.ask_witness(witness, claim.clone())).collect();
        answers.filter_map(std::future::ready).next().await
    }

    /// Asks one witness. `None` if it does not answer.
    async fn ask_witness(&self, witness: &PeerAddress, claim: Claim) -> Option<bool> {
        let mut client = ElectionClient::new(self.dialer.channel(witness));
        let answer =
            timeout(self.dialer.link(witness).call_timeout(ANSWER_WITHIN), client.confirm(Request::new(claim)))
                .await
                .ok()?;
        answer.ok().map(|answer| answer.into_inner().votes)
    }
}

impl Witnesses {
    fn for_claim(caller: &GatewayCaller, own: NodeId, claimed: NodeId, members: &Membership<NodeId, RaftPeer>) -> Self {
        let mut voters = Vec::new();
        let mut others = Vec::new();
        for (id, RaftPeer(address)) in members.nodes().filter(|(id, _)| **id != own && **id != claimed) {
            let Some(address) = address.clone() else { continue };
            if members.voter_ids().any(|voter| voter == *id) {
                voters.push(address);
            } else if address.cluster != *caller.cluster() {
                others.push(address);
            }
        }
        Self { voters, others }
    }
}

fn group_by_cluster(gateways: &[PeerAddress]) -> impl Iterator<Item = Vec<&PeerAddress>> {
    let mut clusters = BTreeMap::<_, Vec<_>>::new();
    gateways.iter().for_each(|gateway| clusters.entry(&gateway.cluster).or_default().push(gateway));
    clusters.into_values()
}

/// Whether `members` lists the claimed node as a voter, under the claimed gateway name.
pub(super) fn confirms_claim(claim: &Claim, members: &Membership<NodeId, RaftPeer>) -> bool {
    members.voter_ids().any(|voter| voter == claim.node)
        && peer_name(claim.node, members.get_node(&claim.node)) == claim.gateway
}
