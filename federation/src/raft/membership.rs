//! The leader's management of learners and voters.
//!
//! The registry defines the members; the pure plan in [`isthmus_model::registry::voters`] chooses the voters. This task
//! moves the Raft membership toward that plan, one step at a time, and only while this node leads. Every step follows
//! from the current state alone, so a new leader continues where the last one stopped.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::trust::Trust;
use isthmus_model::registry::voters::{self, VOTERS_MIN, VoterCandidate, is_majority};
use isthmus_runtime::grid::sleep_about;
use isthmus_settings::registry::Voting;
use openraft::error::{ClientWriteError, RaftError};
use openraft::{ChangeMembers, RaftMetrics};
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::propose::{Local, Proposer};
use super::resignations::Resignation;
use super::types::Raft;
use crate::rpc::dial::Dialer;
use crate::rpc::peer::RaftPeer;

/// How far behind the log's end a learner may be to become a voter. A voter further behind would hold up
/// commits until it caught up.
const PROMOTION_LAG_MAX: u64 = 64;
/// A step that is not committed in this time is abandoned and planned again.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
/// How long adding learners is deferred while a replica catches up: this much per replica, up to [`CATCH_UP_MAX`] in
/// total.
const CATCH_UP_WAIT_PER_NODE: Duration = Duration::from_millis(200);
const CATCH_UP_MAX: Duration = Duration::from_secs(30);
/// A lagging replica that has not responded for this long no longer delays new learners. This allows for a few message
/// timeouts.
const CATCH_UP_CONTACT_TIMEOUT: Duration = Duration::from_secs(10);
/// The round-trip time assumed for a member that has never responded, so that it ranks last.
const UNKNOWN_DISTANCE: Duration = Duration::MAX;
/// Polling interval while the registry does not change: replication progress has no event of its own.
const LOOK_INTERVAL: Duration = Duration::from_millis(100);
/// That interval once a leader has needed no step for [`SETTLED_AFTER`]. The next step then follows from a change of the
/// registry, a resignation, a timeout of seconds, or a learner that has been catching up for longer.
const SETTLED_LOOK_INTERVAL: Duration = Duration::from_millis(500);
const SETTLED_AFTER: Duration = Duration::from_secs(5);

/// A change of the Raft membership.
#[derive(Clone, Debug, PartialEq, Eq)]
enum MembershipStep {
    /// Start replicating to new members.
    AddLearners(BTreeMap<NodeId, RaftPeer>),
    /// A member has a new address.
    Readdress(NodeId, RaftPeer),
    /// Other nodes should vote.
    SetVoters(BTreeSet<NodeId>),
    /// Stop replicating to a former member.
    Remove(NodeId),
}

/// The Raft membership as the leader sees it.
struct MembershipView {
    /// The leader itself.
    own: NodeId,
    nodes: BTreeMap<NodeId, RaftPeer>,
    voters: BTreeSet<NodeId>,
    /// Nodes whose log is near the end.
    in_step: BTreeSet<NodeId>,
    /// Unresponsive nodes: voters after `replace_after`, learners after `lately`.
    silent: BTreeSet<NodeId>,
    /// Nodes that answered recently, including the leader itself.
    answering: BTreeSet<NodeId>,
    /// The round-trip time to each node.
    distance: BTreeMap<NodeId, Duration>,
    /// Whether joint consensus is in effect, in which every commit needs a majority of both voter sets.
    joint: bool,
    /// Nodes that are shutting down.
    stopping: BTreeSet<NodeId>,
    /// Nodes that are about to be removed from the registry.
    departing: BTreeSet<NodeId>,
    /// Whether a replica is catching up.
    has_lagging_replica: bool,
    /// The time since this leader's last membership change.
    unchanged_for: Duration,
}

/// How long a member may be unresponsive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberTimeouts {
    /// The limit for a voter to remain one.
    pub(crate) replace_after: Duration,
    /// The limit for a learner to be promoted: several heartbeats.
    pub(crate) lately: Duration,
}

impl MembershipView {
    /// Builds the view of the replica that leads.
    fn from_metrics(
        metrics: &RaftMetrics<NodeId, RaftPeer>,
        Local { clocks, resignations, .. }: &Local,
        timeouts: &MemberTimeouts,
        unchanged_for: Duration,
    ) -> Self {
        let membership = metrics.membership_config.membership();
        let end = metrics.last_log_index.unwrap_or(0);
        let matched = metrics.replication.iter().flatten();
        let in_step = matched.filter(|(_, log)| log.is_some_and(|log| log.index + PROMOTION_LAG_MAX >= end));
        let in_step: BTreeSet<NodeId> = in_step.map(|(id, _)| *id).collect();
        let lags = |id| {
            !in_step.contains(&id) && clocks.since_last_contact(id).is_some_and(|ago| ago <= CATCH_UP_CONTACT_TIMEOUT)
        };
        let voters: BTreeSet<NodeId> = membership.voter_ids().collect();
        let silent = |id: &NodeId| {
            let patience = if voters.contains(id) { timeouts.replace_after } else { timeouts.lately };
            *id != metrics.id && clocks.unresponsive_for(*id) > patience
        };
        let ids = || membership.nodes().map(|(id, _)| *id);
        Self {
            own: metrics.id,
            has_lagging_replica: ids().any(lags),
            unchanged_for,
            stopping: resignations.resigned_gateways(Resignation::Stopping),
            departing: resignations.resigned_gateways(Resignation::Departing),
            joint: membership.get_joint_config().len() > 1,
            silent: ids().filter(silent).collect(),
            answering: ids()
                .filter(|id| *id == metrics.id || clocks.unanswered_for(*id).is_some_and(|ago| ago <= timeouts.lately))
                .collect(),
            distance: ids().filter_map(|id| Some((id, clocks.round_trip(id)?))).collect(),
            nodes: membership.nodes().map(|(id, peer)| (*id, peer.clone())).collect(),
            voters,
            in_step,
        }
    }

    /// Whether adding learners is deferred while other replicas catch up. Each membership change makes the Raft library
    /// discard all messages in flight, so a burst of joins would keep resending the same entries to the slowest
    /// replicas.
    fn defers_learners(&self) -> bool {
        self.has_lagging_replica
            && self.unchanged_for < (CATCH_UP_WAIT_PER_NODE * self.nodes.len() as u32).min(CATCH_UP_MAX)
    }

    fn voting_clusters(&self) -> BTreeSet<&ClusterName> {
        self.voters.iter().filter_map(|id| Some(&self.nodes.get(id)?.0.as_ref()?.cluster)).collect()
    }

    fn has_sibling_voters(&self) -> bool {
        self.voting_clusters().len() < self.voters.len()
    }
}

/// The gateways that may vote.
struct VoterEligibility<'a> {
    clusters: BTreeSet<&'a ClusterName>,
    administrators: BTreeSet<&'a ClusterName>,
    /// The clusters that a change of the voters must not leave out.
    required_clusters: BTreeSet<&'a ClusterName>,
    /// The clusters that administrators named to keep the root key.
    keepers: Option<&'a BTreeSet<ClusterName>>,
    voters_max: usize,
}

impl<'a> VoterEligibility<'a> {
    fn from_registry(registry: &'a Registry, view: &MembershipView, voters_max: usize) -> Self {
        let voting = view.voting_clusters();
        let mut clusters = registry.clusters();
        clusters.retain(|cluster| registry.may_vote(cluster, &voting));
        Self {
            administrators: clusters.iter().copied().filter(|cluster| registry.is_administrator(cluster)).collect(),
            clusters,
            required_clusters: registry.required_voting_clusters(&voting),
            keepers: registry.trust().and_then(Trust::keepers),
            voters_max,
        }
    }
}

/// Returns the next step, if any, from `view` toward `members`.
fn next_step(
    members: &BTreeMap<NodeId, NodeRecord>,
    electorate: &VoterEligibility<'_>,
    view: &MembershipView,
) -> Option<MembershipStep> {
    if members.is_empty() {
        return None;
    }
    let peers = || members.iter().map(|(id, member)| (*id, RaftPeer::from(member)));
    let new: BTreeMap<_, _> = peers().filter(|(id, _)| !view.nodes.contains_key(id)).collect();
    if !new.is_empty() && !view.defers_learners() {
        return Some(MembershipStep::AddLearners(new));
    }
    if let Some((id, peer)) = peers().find(|(id, peer)| view.nodes.get(id).is_some_and(|known| known != peer)) {
        return Some(MembershipStep::Readdress(id, peer));
    }
    let candidate = |(id, member): (&NodeId, &NodeRecord)| {
        let is_voter = view.voters.contains(id);
        let follows = is_voter || (view.in_step.contains(id) && !view.stopping.contains(id));
        let round_trip =
            if *id == view.own { Duration::ZERO } else { view.distance.get(id).copied().unwrap_or(UNKNOWN_DISTANCE) };
        (
            *id,
            VoterCandidate {
                eligible: follows && !view.silent.contains(id),
                round_trip,
                is_administrator: electorate.administrators.contains(&member.cluster),
                ..VoterCandidate::from_node(member, is_voter)
            },
        )
    };
    let may_vote = |(id, member): &(&NodeId, &NodeRecord)| {
        electorate.clusters.contains(&member.cluster) && !view.departing.contains(id)
    };
    let wanted = wanted_voters(members.iter().filter(may_vote).map(candidate).collect(), electorate, view);
    let has_vote = |cluster: &&ClusterName| {
        wanted.iter().any(|id| members.get(id).is_some_and(|voter| voter.cluster == **cluster))
    };
    let keeps_required = !view.departing.is_empty() || electorate.required_clusters.iter().all(has_vote);
    if !wanted.is_empty() && keeps_required && (wanted != view.voters || view.joint) {
        return Some(MembershipStep::SetVoters(wanted));
    }
    let gone = view.nodes.keys().find(|id| !members.contains_key(id) && !view.voters.contains(id));
    gone.map(|id| MembershipStep::Remove(*id))
}

/// Returns the desired voter set. Empty if the current voters must stay.
fn wanted_voters(
    mut candidates: BTreeMap<NodeId, VoterCandidate>,
    eligibility: &VoterEligibility<'_>,
    view: &MembershipView,
) -> BTreeSet<NodeId> {
    let stays = |id: &NodeId| view.answering.contains(id) && !view.stopping.contains(id);
    let mut stopping = view.voters.intersection(&view.stopping).peekable();
    // Scaling a cluster down stops several of its voters at once, which can break the quorum.
    let takes_quorum = stopping.peek().is_some() && view.has_sibling_voters() && !is_majority(&view.voters, stays);
    let handover = stopping.find_map(|voter| {
        let cluster = &candidates.get(voter)?.cluster;
        let is_heir = |(id, one): &(&NodeId, &VoterCandidate)| {
            one.cluster == *cluster && one.eligible && !one.is_voter && stays(id)
        };
        Some((voter, candidates.iter().find(is_heir)?.0))
    });
    if let Some((voter, heir)) = handover.filter(|_| !view.joint) {
        return view.voters.iter().filter(|id| *id != voter).chain([heir]).copied().collect();
    }
    if takes_quorum || !view.departing.is_empty() {
        candidates.retain(|id, _| stays(id));
    }
    let named =
        eligibility.keepers.and_then(|trusted| trusted_voters(&candidates, trusted, view, eligibility.voters_max));
    let wanted = named.unwrap_or_else(|| voters::next_voters(&candidates, eligibility.voters_max));
    // Require a responsive majority of the new voters, or joint consensus could be neither completed nor undone.
    if is_majority(&wanted, |id| view.answering.contains(id)) { wanted } else { BTreeSet::new() }
}

/// Chooses voters only from the clusters that administrators named, because a voter can write anything into the
/// registry. `None` if these are too few, or if the first such voter set would include unresponsive members: the change
/// could then not even be undone.
fn trusted_voters(
    candidates: &BTreeMap<NodeId, VoterCandidate>,
    trusted: &BTreeSet<ClusterName>,
    view: &MembershipView,
    voters_max: usize,
) -> Option<BTreeSet<NodeId>> {
    let named = candidates.iter().filter(|(_, one)| trusted.contains(&one.cluster));
    let named: BTreeMap<NodeId, VoterCandidate> = named.map(|(id, one)| (*id, one.clone())).collect();
    let votes_already = view.voters.iter().all(|voter| named.contains_key(voter));
    let able = named.values().filter(|one| votes_already || one.eligible || one.is_voter).map(|one| &one.cluster);
    if able.collect::<BTreeSet<_>>().len() < VOTERS_MIN {
        return None;
    }
    let wanted = voters::next_voters(&named, voters_max);
    (votes_already || wanted.is_subset(&view.answering)).then_some(wanted)
}

async fn apply_step(
    raft: &Raft,
    step: MembershipStep,
) -> Result<(), RaftError<NodeId, ClientWriteError<NodeId, RaftPeer>>> {
    let change = match step {
        MembershipStep::AddLearners(new) => ChangeMembers::AddNodes(new),
        MembershipStep::Readdress(id, peer) => ChangeMembers::SetNodes(BTreeMap::from([(id, peer)])),
        MembershipStep::SetVoters(voters) => ChangeMembers::ReplaceAllVoters(voters),
        MembershipStep::Remove(id) => ChangeMembers::RemoveNodes(BTreeSet::from([id])),
    };
    // Former voters are still members, so they stay as learners.
    raft.change_membership(change, true).await.map(drop)
}

/// Whether all learners that `step` promotes have responded within `response_window`. Triggers a heartbeat to learners
/// whose heartbeats were skipped. A change of the voters also waits for a removal that would take its majority.
async fn is_ready_for(step: &MembershipStep, local: &Local, dialer: &Dialer, response_window: Duration) -> bool {
    let MembershipStep::SetVoters(wanted) = step else { return true };
    let members = local.raft.metrics().borrow().membership_config.clone();
    let mut is_ready = true;
    let is_recent = |ago: Option<Duration>| ago.is_some_and(|ago| ago <= response_window);
    for (id, RaftPeer(address)) in members.nodes().filter(|(id, _)| wanted.contains(id)) {
        if is_recent(local.clocks.unanswered_for(*id)) && !is_recent(local.clocks.since_last_contact(*id)) {
            address.iter().for_each(|address| dialer.link(address).wake());
            is_ready = false;
        }
    }
    if !is_ready {
        // Fails only when the replica has stopped, which its status reports.
        let _ = local.raft.trigger().heartbeat().await;
    }
    is_ready && local.in_flight.begin_voter_change(wanted)
}

/// Reconciles the Raft membership until shutdown.
pub(crate) async fn reconcile_membership(
    Proposer { local, dialer, .. }: Proposer,
    voting: Voting,
    response_window: Duration,
    mut registry: watch::Receiver<Arc<Registry>>,
    shutdown: CancellationToken,
) {
    let metrics = local.raft.metrics();
    let mut state = local.raft.server_metrics();
    // Reset the leader state, which survives a takeover: this Raft instance has not led yet.
    local.clocks.record_leading(false);
    let patience = MemberTimeouts { replace_after: voting.replace_after, lately: response_window };
    // The step that failed last. It is logged once, because it fails ten times a second without a quorum.
    let mut failed = None;
    let mut changed_at = Instant::now();
    let mut unsettled_at = Instant::now();
    loop {
        if !state.borrow().state.is_leader() {
            local.clocks.record_leading(false);
            // Fails only when the replica has stopped, which its status reports.
            let _ = shutdown.run_until_cancelled(state.wait_for(|state| state.state.is_leader())).await;
            unsettled_at = Instant::now();
        }
        let step = {
            let metrics = metrics.borrow().clone();
            let leads = metrics.current_leader == Some(metrics.id) && metrics.state.is_leader();
            let registry = registry.borrow_and_update().clone();
            let members = || registry.members().map(|(id, node)| (*id, node.clone())).collect();
            local.clocks.record_leading(leads);
            // A new leader's registry may lack a removal that it has inherited.
            let is_current = local.in_flight.has_applied_inherited();
            leads.then(|| MembershipView::from_metrics(&metrics, &local, &patience, changed_at.elapsed())).and_then(
                |view| {
                    let eligibility = VoterEligibility::from_registry(&registry, &view, voting.voters_max);
                    next_step(&members(), &eligibility, &view)
                        .filter(|step| is_current || !matches!(step, MembershipStep::SetVoters(_)))
                },
            )
        };
        if step.is_some() {
            unsettled_at = Instant::now();
        }
        if let Some(step) = step
            && is_ready_for(&step, &local, &dialer, response_window).await
        {
            let about = format!("{step:?}");
            let applied = tokio::time::timeout(STEP_TIMEOUT, apply_step(&local.raft, step)).await;
            local.in_flight.end_voter_change();
            let failure = match applied {
                Ok(Ok(())) => {
                    tracing::info!(step = about, "changed the registry's replicas");
                    failed = None;
                    changed_at = Instant::now();
                    continue;
                }
                Ok(Err(error)) => error.to_string(),
                Err(_) => "no quorum agreed in time".to_owned(),
            };
            if failed.as_ref() != Some(&about) {
                tracing::warn!(step = about, failure, "the registry's replicas cannot be changed yet; trying again");
                failed = Some(about);
            }
        }

        let interval = if unsettled_at.elapsed() < SETTLED_AFTER { LOOK_INTERVAL } else { SETTLED_LOOK_INTERVAL };
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = sleep_about(interval) => {}
            () = local.resignations.wait_for_new() => unsettled_at = Instant::now(),
            changed = registry.changed() => if changed.is_err() { return },
        }
    }
}

#[cfg(test)]
mod tests;
