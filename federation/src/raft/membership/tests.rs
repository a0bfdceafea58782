//! Tests of the leader's next membership change, for given members and replicas.

use isthmus_model::fixture;

use super::*;
use crate::raft::protocol::Spoken;

fn member(id: NodeId) -> (NodeId, Node) {
    let key = u8::try_from(id).expect("small");
    let node = fixture::member(&format!("c{id}"), &format!("r{id}"), key);
    (id, node)
}

fn view(nodes: &[NodeId], voters: &[NodeId], in_step: &[NodeId]) -> View {
    View {
        nodes: nodes.iter().map(|id| (*id, Peer::from(&member(*id).1))).collect(),
        voters: voters.iter().copied().collect(),
        in_step: in_step.iter().copied().collect(),
        own: 1,
        answering: nodes.iter().copied().collect(),
        silent: BTreeSet::new(),
        distance: BTreeMap::new(),
        joint: false,
        stopping: BTreeSet::new(),
        departing: BTreeSet::new(),
        has_laggard: false,
        unchanged_for: Duration::ZERO,
    }
}

fn next_step_of(members: &BTreeMap<NodeId, Node>, view: &View) -> Option<Step> {
    next_step(members, &all_of(members, voters::VOTERS_DEFAULT), view)
}

fn all_of(members: &BTreeMap<NodeId, Node>, voters_max: usize) -> Electorate<'_> {
    let clusters = members.values().map(|node| &node.cluster).collect();
    let administrators = members.values().take(1).map(|node| &node.cluster).collect();
    Electorate {
        clusters,
        administrators,
        awaited: BTreeSet::new(),
        trusted: None,
        limits: VoterLimits { voters_max, allows_siblings: true },
    }
}

#[test]
fn a_change_of_voters_that_was_left_half_done_is_finished() {
    let members: BTreeMap<NodeId, Node> = [member(1), member(2), member(3)].into();
    let settled = view(&[1, 2, 3], &[1, 2, 3], &[1, 2, 3]);
    assert_eq!(next_step_of(&members, &settled), None);
    let joint = View { joint: true, ..settled };
    assert_eq!(next_step_of(&members, &joint), Some(Step::SetVoters([1, 2, 3].into())));
}

#[test]
fn a_silent_voter_is_replaced_by_a_learner_that_is_up_to_date() {
    let members: BTreeMap<NodeId, Node> = [member(1), member(2), member(3), member(4)].into();
    let silent = |silent: &[NodeId]| View {
        silent: silent.iter().copied().collect(),
        ..view(&[1, 2, 3, 4], &[1, 2, 3], &[1, 3, 4])
    };
    assert_eq!(next_step_of(&members, &silent(&[])), None);
    assert_eq!(next_step_of(&members, &silent(&[2])), Some(Step::SetVoters([1, 3, 4].into())));
    assert_eq!(next_step_of(&members, &silent(&[2, 4])), None, "there is nobody else");
    let one_voter = next_step(&members, &all_of(&members, 1), &silent(&[]));
    assert_eq!(one_voter, Some(Step::SetVoters([1].into())), "as the operator wants it");
}

#[test]
fn newcomers_wait_briefly_for_a_learner_that_catches_up() {
    let members: BTreeMap<NodeId, Node> = [member(1), member(2), member(3)].into();
    let busy = |unchanged_for| View { has_laggard: true, unchanged_for, ..view(&[1, 2], &[1], &[1]) };
    assert_eq!(next_step_of(&members, &busy(CATCH_UP_PER_NODE)), None);
    assert!(matches!(next_step_of(&members, &busy(2 * CATCH_UP_PER_NODE)), Some(Step::AddLearners(_))));
}

#[test]
fn a_member_becomes_learner_then_voter_once_it_is_in_step() {
    let members: BTreeMap<NodeId, Node> = [member(1), member(2), member(3)].into();
    let step = next_step_of(&members, &view(&[1], &[1], &[1]));
    assert!(matches!(step, Some(Step::AddLearners(ref new)) if new.keys().eq(&[2, 3])), "{step:?}");
    let step = next_step_of(&members, &view(&[1, 2], &[1], &[1]));
    assert!(matches!(step, Some(Step::AddLearners(ref new)) if new.keys().eq(&[3])), "{step:?}");
    assert_eq!(next_step_of(&members, &view(&[1, 2, 3], &[1], &[1, 2])), None, "two voters are worse than one");
    let step = next_step_of(&members, &view(&[1, 2, 3], &[1], &[1, 2, 3]));
    assert_eq!(step, Some(Step::SetVoters([1, 2, 3].into())));
    assert_eq!(next_step_of(&members, &view(&[1, 2, 3], &[1, 2, 3], &[1])), None, "a slow voter keeps its vote");
}

#[test]
fn a_departed_gateway_loses_its_vote_before_it_is_removed() {
    let members: BTreeMap<NodeId, Node> = [member(1), member(2), member(3), member(4)].into();
    let members = members.into_iter().filter(|(id, _)| *id != 2).collect();
    let step = next_step_of(&members, &view(&[1, 2, 3, 4], &[1, 2, 3], &[1, 3, 4]));
    assert_eq!(step, Some(Step::SetVoters([1, 3, 4].into())));
    let step = next_step_of(&members, &view(&[1, 2, 3, 4], &[1, 3, 4], &[1, 3, 4]));
    assert_eq!(step, Some(Step::Remove(2)));
}

#[test]
fn clusters_that_administrators_named_vote_alone_if_there_are_three() {
    let members: BTreeMap<NodeId, Node> = (1..=5).map(member).collect();
    let all = view(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]);
    let next = |named: &[&str], view: &View| {
        let named = named.iter().map(|name| name.parse().expect("a name")).collect();
        next_step(&members, &Electorate { trusted: Some(&named), ..all_of(&members, voters::VOTERS_DEFAULT) }, view)
    };
    assert_eq!(next(&["c1", "c3"], &all), None, "two would not survive a loss");
    assert_eq!(next(&["c1", "c3", "c5"], &all), Some(Step::SetVoters([1, 3, 5].into())));
    let partly = View { answering: [1, 2, 3, 4].into(), ..view(&[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5], &[1, 2, 3, 4, 5]) };
    assert_eq!(next(&["c1", "c3", "c5"], &partly), None, "they take over when all of them are there");
    let silent = View { silent: [3].into(), ..view(&[1, 2, 3, 4, 5], &[1, 3, 5], &[1, 2, 4, 5]) };
    assert_eq!(next(&["c1", "c3", "c5"], &silent), None, "nobody else gets the vote");
}

#[test]
fn a_new_address_is_written_to_the_membership() {
    let mut members: BTreeMap<NodeId, Node> = [member(1)].into();
    for node in members.values_mut() {
        node.east_west.set_port(16000);
    }
    let step = next_step_of(&members, &view(&[1], &[1], &[1]));
    assert!(matches!(step, Some(Step::Readdress(1, _))), "{step:?}");
}

/// Builds up-to-date gateways with ids 1, 2, …, one for each cluster number in `clusters`.
fn in_clusters(clusters: &[u8], voters: &[NodeId]) -> (BTreeMap<NodeId, Node>, View) {
    let member =
        |(key, cluster): (u8, &u8)| (key.into(), fixture::member(&format!("c{cluster}"), &format!("r{cluster}"), key));
    let members: BTreeMap<NodeId, Node> = (1..).zip(clusters).map(member).collect();
    let all: Vec<NodeId> = members.keys().copied().collect();
    let nodes = members.iter().map(|(id, node)| (*id, node.into())).collect();
    (members, View { nodes, ..view(&all, voters, &all) })
}

fn next_voters(clusters: &[u8], voters: &[NodeId], change: impl FnOnce(&mut View)) -> Vec<NodeId> {
    let (members, mut view) = in_clusters(clusters, voters);
    change(&mut view);
    match next_step_of(&members, &view) {
        Some(Step::SetVoters(next)) => next.into_iter().collect(),
        _ => voters.to_vec(),
    }
}

#[test]
fn three_gateways_vote_where_there_are_fewer_than_three_clusters() {
    assert_eq!(next_voters(&[1, 1], &[1], |_| ()), [1]);
    assert_eq!(next_voters(&[1, 1, 1], &[1], |_| ()), [1, 2, 3]);
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1], |_| ()), [1, 2, 3]);
    assert_eq!(next_voters(&[1, 1, 1, 2], &[1, 2, 3], |_| ()), [1, 2, 4]);
    assert_eq!(next_voters(&[1, 1, 2, 2, 3], &[1, 2, 3], |_| ()), [1, 3, 5], "a witness joins");
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 3, 4], |_| ()), [1, 2, 3], "the majority returns to the administrator");
}

#[test]
fn a_voter_that_stops_hands_its_vote_to_a_sibling() {
    let stop = |ids: &'static [NodeId]| move |view: &mut View| view.stopping.extend(ids);
    assert_eq!(next_voters(&[1, 1], &[1], stop(&[1])), [2]);
    assert_eq!(next_voters(&[1, 1], &[1], stop(&[1, 2])), [1], "the sibling stops too");
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 2, 3], stop(&[3])), [1, 2, 4]);
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 2, 3], stop(&[2])), [1, 2, 3], "a restart does not move the majority");
    assert_eq!(next_voters(&[1, 1, 1], &[1, 2, 3], stop(&[2, 3])), [1], "the cluster is scaled down");
}

#[test]
fn a_cluster_that_departs_loses_its_votes_first() {
    assert_eq!(next_voters(&[1, 1, 2, 2], &[1, 2, 3], |view| view.departing.extend([1, 2])), [3]);
}

#[test]
fn the_vote_of_a_named_cluster_that_is_down_goes_to_no_other_cluster() {
    let (members, mut view) = in_clusters(&[1, 1, 2, 3, 4], &[1, 2, 3]);
    view.silent.insert(4);
    let named = [1, 3, 4].map(|id| members[&id].cluster.clone()).into();
    assert_eq!(next_step(&members, &Electorate { trusted: Some(&named), ..all_of(&members, 5) }, &view), None);
}

/// The next step in a registry without roles, whose gateways all speak protocol 5.
fn after_upgrade(
    clusters: &[u8],
    voters: &[NodeId],
    change: impl FnOnce(&mut BTreeMap<NodeId, Node>, &mut View),
) -> Option<Step> {
    let (mut members, mut view) = in_clusters(clusters, voters);
    change(&mut members, &mut view);
    let mut stored = serde_json::to_value(Registry::default()).expect("serializable");
    stored["nodes"] = serde_json::to_value(&members).expect("serializable");
    let registry: Registry = serde_json::from_value(stored).expect("a registry");
    let protocols = Protocols::new(watch::channel(Arc::default()).1, Default::default());
    members.keys().for_each(|id| protocols.record_range(*id, Spoken::supported()));
    next_step(&members, &Electorate::of(&registry, &view, &protocols, 5), &view)
}

#[test]
fn an_upgrade_gives_no_cluster_a_vote_and_takes_none() {
    assert_eq!(after_upgrade(&[1, 1, 2, 2, 3], &[1], |_, _| ()), None);
    assert_eq!(after_upgrade(&[1, 1, 1, 2], &[1], |_, _| ()), Some(Step::SetVoters([1, 2, 3].into())));
    assert_eq!(after_upgrade(&[1, 2, 3, 1], &[1, 2, 3], |_, view| _ = view.silent.insert(3)), None);
    let is_replaced = |is_in_step: bool| {
        after_upgrade(&[1, 2, 3, 3], &[1, 2, 3], |members, view| {
            members.remove(&3);
            view.in_step.retain(|id| is_in_step || *id != 4);
        })
    };
    assert_eq!([is_replaced(false), is_replaced(true)], [None, Some(Step::SetVoters([1, 2, 4].into()))]);
}
