//! Tests of the leader's next membership change, for given members and replicas.

use isthmus_model::fixture;

use super::*;

fn member(id: NodeId) -> (NodeId, NodeRecord) {
    let key = u8::try_from(id).expect("small");
    let node = fixture::member(&format!("c{id}"), &format!("r{id}"), key);
    (id, node)
}

fn view(nodes: &[NodeId], voters: &[NodeId], in_step: &[NodeId]) -> MembershipView {
    MembershipView {
        nodes: nodes.iter().map(|id| (*id, RaftPeer::from(&member(*id).1))).collect(),
        voters: voters.iter().copied().collect(),
        in_step: in_step.iter().copied().collect(),
        own: 1,
        answering: nodes.iter().copied().collect(),
        silent: BTreeSet::new(),
        distance: BTreeMap::new(),
        joint: false,
        stopping: BTreeSet::new(),
        departing: BTreeSet::new(),
        has_lagging_replica: false,
        unchanged_for: Duration::ZERO,
    }
}

fn next_step_of(members: &BTreeMap<NodeId, NodeRecord>, view: &MembershipView) -> Option<MembershipStep> {
    next_step(members, &all_eligible(members, voters::VOTERS_DEFAULT), view)
}

fn all_eligible(members: &BTreeMap<NodeId, NodeRecord>, voters_max: usize) -> VoterEligibility<'_> {
    let clusters = members.values().map(|node| &node.cluster).collect();
    let administrators = members.values().take(1).map(|node| &node.cluster).collect();
    VoterEligibility { clusters, administrators, required_clusters: BTreeSet::new(), keepers: None, voters_max }
}

#[test]
fn interrupted_joint_consensus_is_completed() {
    let members: BTreeMap<NodeId, NodeRecord> = [member(1), member(2), member(3)].into();
    let settled = view(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]);
    assert_eq!(next_step_of(&members, &settled), None);
    let joint = MembershipView { joint: true, ..settled };
    assert_eq!(next_step_of(&members, &joint), Some(MembershipStep::SetVoters([1, 2, 3].into())));
}

#[test]
fn unresponsive_voter_is_replaced_by_an_up_to_date_learner() {
    let members: BTreeMap<NodeId, NodeRecord> = [member(1), member(2), member(3), member(4)].into();
    let silent = |silent: &[NodeId]| MembershipView {
        silent: silent.iter().copied().collect(),
        ..view(&[1, 2, 3, 4], &[1, 2, 3], &[1, 3, 4])
    };
    assert_eq!(next_step_of(&members, &silent(&[])), None);
    assert_eq!(next_step_of(&members, &silent(&[2])), Some(MembershipStep::SetVoters([1, 3, 4].into())));
    assert_eq!(next_step_of(&members, &silent(&[2, 4])), None, "there is nobody else");
    let one_voter = next_step(&members, &all_eligible(&members, 1), &silent(&[]));
    assert_eq!(one_voter, Some(MembershipStep::SetVoters([1].into())), "as the operator wants it");
}

#[test]
fn adding_learners_is_briefly_deferred_while_a_replica_lags() {
    let members: BTreeMap<NodeId, NodeRecord> = [member(1), member(2), member(3)].into();
    let busy = |unchanged_for| MembershipView { has_lagging_replica: true, unchanged_for, ..view(&[1, 2], &[1], &[1]) };
    assert_eq!(next_step_of(&members, &busy(CATCH_UP_WAIT_PER_NODE)), None);
    assert!(matches!(next_step_of(&members, &busy(2 * CATCH_UP_WAIT_PER_NODE)), Some(MembershipStep::AddLearners(_))));
}

#[test]
fn new_member_is_added_as_learner_and_promoted_once_caught_up() {
    let members: BTreeMap<NodeId, NodeRecord> = [member(1), member(2), member(3)].into();
    let step = next_step_of(&members, &view(&[1], &[1], &[1]));
    assert!(matches!(step, Some(MembershipStep::AddLearners(ref new)) if new.keys().eq(&[2, 3])), "{step:?}");
    let step = next_step_of(&members, &view(&[1, 2], &[1], &[1]));
    assert!(matches!(step, Some(MembershipStep::AddLearners(ref new)) if new.keys().eq(&[3])), "{step:?}");
    assert_eq!(next_step_of(&members, &view(&[1, 2, 3], &[1], &[1, 2])), None, "two voters are worse than one");
    let step = next_step_of(&members, &view(&[1, 2, 3], &[1], &[1, 2, 3]));
    assert_eq!(step, Some(MembershipStep::SetVoters([1, 2, 3].into())));
    assert_eq!(next_step_of(&members, &view(&[1, 2, 3], &[1, 2, 3], &[1])), None, "a slow voter keeps its vote");
}

#[test]
fn a_departed_gateway_loses_its_vote_before_it_is_removed() {
    let members: BTreeMap<NodeId, NodeRecord> = [member(1), member(2), member(3), member(4)].into();
    let members = members.into_iter().filter(|(id, _)| *id != 2).collect();
    let step = next_step_of(&members, &view(&[1, 2, 3, 4], &[1, 2, 3], &[1, 3, 4]));
    assert_eq!(step, Some(MembershipStep::SetVoters([1, 3, 4].into())));
    let step = next_step_of(&members, &view(&[1, 2, 3, 4], &[1, 3, 4], &[1, 3, 4]));
    assert_eq!(step, Some(MembershipStep::Remove(2)));
}

#[test]
fn only_keeper_clusters_vote_once_three_are_named() {
    let members: BTreeMap<NodeId, NodeRecord> = (1..=5).map(member).collect();
    let all = view(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]);
    let next = |named: &[&str], view: &MembershipView| {
        let named = named.iter().map(|name| name.parse().expect("a name")).collect();
        next_step(
            &members,
            &VoterEligibility { keepers: Some(&named), ..all_eligible(&members, voters::VOTERS_DEFAULT) },
            view,
        )
    };
    assert_eq!(next(&["c1", "c3"], &all), None, "two would not survive a loss");
    assert_eq!(next(&["c1", "c3", "c5"], &all), Some(MembershipStep::SetVoters([1, 3, 5].into())));
    let partly =
        MembershipView { answering: [1, 2, 3, 4].into(), ..view(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]) };
    assert_eq!(next(&["c1", "c3", "c5"], &partly), None, "they take over when all of them are there");
    let silent = MembershipView { silent: [3].into(), ..view(&[1, 2, 3, 4, 5], &[1, 3, 5], &[1, 2, 4, 5]) };
    assert_eq!(next(&["c1", "c3", "c5"], &silent), None, "nobody else gets the vote");
}

#[test]
fn a_new_address_is_written_to_the_membership() {
    let mut members: BTreeMap<NodeId, NodeRecord> = [member(1)].into();
    for node in members.values_mut() {
        node.east_west.set_port(16000);
    }
    let step = next_step_of(&members, &view(&[1], &[1], &[1]));
    assert!(matches!(step, Some(MembershipStep::Readdress(1, _))), "{step:?}");
}

/// Builds up-to-date gateways with ids 1, 2, …, one for each cluster number in `clusters`.
fn members_in_clusters(clusters: &[u8], voters: &[NodeId]) -> (BTreeMap<NodeId, NodeRecord>, MembershipView) {
    let member =
        |(key, cluster): (u8, &u8)| (key.into(), fixture::member(&format!("c{cluster}"), &format!("r{cluster}"), key));
    let members: BTreeMap<NodeId, NodeRecord> = (1..).zip(clusters).map(member).collect();
    let all: Vec<NodeId> = members.keys().copied().collect();
    let nodes = members.iter().map(|(id, node)| (*id, node.into())).collect();
    (members, MembershipView { nodes, ..view(&all, voters, &all) })
}

fn next_voters(clusters: &[u8], voters: &[NodeId], change: impl FnOnce(&mut MembershipView)) -> Vec<NodeId> {
    let (members, mut view) = members_in_clusters(clusters, voters);
    change(&mut view);
    match next_step_of(&members, &view) {
        Some(MembershipStep::SetVoters(next)) => next.into_iter().collect(),
        _ => voters.to_vec(),
    }
}

#[test]
fn cluster_gets_several_voters_when_there_are_fewer_than_three_clusters() {
    assert_eq!(next_voters(&[1, 1], &[1], |_| ()), [1]);
    assert_eq!(next_voters(&[1, 1, 1], &[1], |_| ()), [1, 2, 3]);
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1], |_| ()), [1, 2, 3]);
    assert_eq!(next_voters(&[1, 1, 1, 2], &[1, 2, 3], |_| ()), [1, 2, 4]);
    assert_eq!(next_voters(&[1, 1, 2, 2, 3], &[1, 2, 3], |_| ()), [1, 3, 5], "a witness joins");
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 3, 4], |_| ()), [1, 2, 3], "the majority returns to the administrator");
}

#[test]
fn stopping_voter_is_replaced_by_a_gateway_of_the_same_cluster() {
    let stop = |ids: &'static [NodeId]| move |view: &mut MembershipView| view.stopping.extend(ids);
    assert_eq!(next_voters(&[1, 1], &[1], stop(&[1])), [2]);
    assert_eq!(next_voters(&[1, 1], &[1], stop(&[1, 2])), [1], "the sibling stops too");
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 2, 3], stop(&[3])), [1, 2, 4]);
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 2, 3], stop(&[2])), [1, 2, 3], "a restart does not move the majority");
    assert_eq!(next_voters(&[1, 1, 1], &[1, 2, 3], stop(&[2, 3])), [1], "the cluster is scaled down");
}

#[test]
fn voters_of_a_departing_cluster_are_demoted_before_removal() {
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 2, 3], |view| view.departing.extend([1, 2])), [3]);
}

#[test]
fn non_keeper_is_not_promoted_while_a_keeper_cluster_is_down() {
    let (members, mut view) = members_in_clusters(&[1, 1, 2, 3, 4], &[1, 2, 3]);
    view.silent.insert(4);
    let named = [1, 3, 4].map(|id| members[&id].cluster.clone()).into();
    assert_eq!(
        next_step(&members, &VoterEligibility { keepers: Some(&named), ..all_eligible(&members, 5) }, &view),
        None
    );
}

/// Returns the next Raft membership change for a registry without cluster roles.
fn next_step_without_roles(
    clusters: &[u8],
    voters: &[NodeId],
    change: impl FnOnce(&mut BTreeMap<NodeId, NodeRecord>, &mut MembershipView),
) -> Option<MembershipStep> {
    let (mut members, mut view) = members_in_clusters(clusters, voters);
    change(&mut members, &mut view);
    let mut stored = serde_json::to_value(Registry::default()).expect("serializable");
    stored["nodes"] = serde_json::to_value(&members).expect("serializable");
    let registry: Registry = serde_json::from_value(stored).expect("a registry");
    next_step(&members, &VoterEligibility::from_registry(&registry, &view, 5), &view)
}

#[test]
fn no_cluster_gains_or_loses_a_vote_before_roles_are_recorded() {
    assert_eq!(next_step_without_roles(&[1, 1, 2, 2, 3], &[1], |_, _| ()), None);
    assert_eq!(
        next_step_without_roles(&[1, 1, 1, 2], &[1], |_, _| ()),
        Some(MembershipStep::SetVoters([1, 2, 3].into()))
    );
    assert_eq!(next_step_without_roles(&[1, 2, 3, 1], &[1, 2, 3], |_, view| _ = view.silent.insert(3)), None);
    let is_replaced = |is_in_step: bool| {
        next_step_without_roles(&[1, 2, 3, 3], &[1, 2, 3], |members, view| {
            members.remove(&3);
            view.in_step.retain(|id| is_in_step || *id != 4);
        })
    };
    assert_eq!([is_replaced(false), is_replaced(true)], [None, Some(MembershipStep::SetVoters([1, 2, 4].into()))]);
}
