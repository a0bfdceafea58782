//! Tests of cluster roles: which clusters hold the root key, vote and export, and which failures the federation
//! survives.

use super::*;
use crate::registry::survival::FaultTolerance;
use crate::registry::token::ClusterRole::{self, Guest, Keeper, Voter, Witness};
use crate::registry::token::Invitation;

pub(super) fn set_role(name: &str, role: ClusterRole) -> Command {
    Command::SetRole { cluster: cluster(name), role }
}

impl Federated {
    /// Returns a federation of the keepers `us-east` (node 1) and `us-west` (node 2).
    pub(super) fn with_two_keepers() -> Self {
        let mut fed = Self::of_two();
        fed.changes("us-east", set_role("us-west", Keeper));
        fed.changes("us-east", Command::Reseal { root: Digest([ROOT; 32]), envelopes: fixture::envelopes([1, 2]) });
        fed
    }

    /// Joins and certifies the gateway `gw-KEY` of cluster `name` through the cluster `by`, and returns its id.
    #[track_caller]
    pub(super) fn join_gateway(&mut self, by: &str, name: &str, key: u8, role: ClusterRole) -> NodeId {
        self.changes(by, mint(key, invite(name, |invitation| invitation.role = Some(role))));
        let admitted = self.apply(by, redeem(key, fixture::introduction(name, &format!("gw-{key}"), "r1", key)));
        let Ok(Outcome::Admitted { node }) = admitted else { panic!("not admitted: {admitted:?}") };
        self.changes(by, issue(node, key, ROOT));
        node
    }
}

#[test]
fn root_key_is_sealed_to_all_keeper_gateways_but_not_to_other_voters() {
    let mut fed = Federated::with_two_keepers();
    let voter = fed.join_gateway("us-east", "eu", 3, Voter);
    let sibling = fed.join_gateway("us-east", "us-west", 4, Keeper);
    assert_eq!(fed.registry.keepers(&[1, voter].into()), [1, 2, sibling].into());
    let reseal = Command::Reseal { root: Digest([ROOT; 32]), envelopes: fixture::envelopes([1, voter]) };
    fed.refuses("us-east", reseal, Refusal::NotKeeper { origin: cluster("eu") });
    fed.changes("us-east", Command::SetKeepers { clusters: [cluster("us-east"), cluster("eu")].into() });
    assert_eq!(fed.registry.keepers(&[1].into()), [1, voter].into(), "the named keepers decide");
}

#[test]
fn every_keeper_gets_the_root_key_even_if_one_has_many_gateways() {
    let mut fed = Federated::with_two_keepers();
    (10..30).for_each(|key| _ = fed.join_gateway("us-east", "us-east", key, Keeper));
    let last = fed.join_gateway("us-east", "eu", 3, Keeper);
    assert!(fed.registry.keepers(&[1].into()).is_superset(&[1, 2, last].into()));
}

#[test]
fn a_cluster_cannot_raise_its_own_role() {
    let mut fed = Federated::with_two_keepers();
    fed.join_gateway("us-east", "shop", 3, Guest);
    fed.refuses("shop", set_role("shop", Keeper), Refusal::NotAdministrator { origin: cluster("shop") });
    fed.changes("shop", mint(4, invite("shop", |invitation| invitation.role = Some(Keeper))));
    fed.apply("shop", redeem(4, fixture::introduction("shop", "gw-3", "r1", 4))).expect("it replaces itself");
    assert_eq!(fed.registry.role_of(&cluster("shop")), Guest);
}

#[test]
fn new_cluster_stays_guest_until_another_cluster_has_dialed_it() {
    let mut fed = Federated::with_two_keepers();
    let confirm = |name| Command::ConfirmRole { cluster: cluster(name) };
    for (name, key) in [("shop", 3), ("eu", 4), ("lab", 5)] {
        let by_default = |invitation: &mut Invitation| {
            invitation.role = Some(Keeper);
            invitation.if_dialed = true;
        };
        fed.changes("us-east", mint(key, invite(name, by_default)));
        let admitted = fed.apply("us-east", redeem(key, fixture::introduction(name, "gw-1", "r1", key)));
        let Ok(Outcome::Admitted { node }) = admitted else { panic!("not admitted: {admitted:?}") };
        fed.changes("us-east", issue(node, key, ROOT));
        assert_eq!(fed.registry.role_of(&cluster(name)), Guest);
    }
    fed.refuses("shop", confirm("shop"), Refusal::NotAdministrator { origin: cluster("shop") });
    fed.changes("us-east", set_role("lab", Guest));
    assert_eq!(fed.apply("us-west", confirm("lab")), Ok(Outcome::Unchanged), "an administrator has decided");
    ["eu", "shop"].into_iter().for_each(|name| fed.changes("us-west", confirm(name)));
    assert_eq!(["eu", "shop"].map(|name| fed.registry.role_of(&cluster(name))), [Keeper, Voter], "three keepers");
}

#[test]
fn join_is_refused_if_cluster_has_more_rights_than_the_token() {
    let all = [Keeper, Voter, Witness, Guest];
    let admitted_to = [&all[..], &all[1..], &[Witness], &[Guest]];
    for ((granted, admitted_to), present) in
        all.into_iter().zip(admitted_to).flat_map(|one| all.map(|role| (one, role)))
    {
        let mut fed = Federated::with_two_keepers();
        let for_any_name = |invitation: &mut Invitation| {
            invitation.cluster = None;
            invitation.role = Some(granted);
        };
        fed.changes("us-east", mint(4, invite("eu", for_any_name)));
        fed.join_gateway("us-east", "eu", 3, present);
        let join = redeem(4, fixture::introduction("eu", "gw-4", "r1", 4));
        if admitted_to.contains(&present) {
            fed.apply("us-east", join).expect("the token covers the role");
        } else {
            fed.refuses("us-east", join, Refusal::TokenWrongRole { cluster: cluster("eu"), present });
        }
        assert_eq!(fed.registry.role_of(&cluster("eu")), present);
    }
}

#[test]
fn unredeemed_tokens_count_towards_the_default_of_three_keepers() {
    let mut fed = Federated::with_two_keepers();
    let role = |fed: &Federated, name: Option<&str>, uses| {
        fed.registry
            .default_role(&Invitation { cluster: name.map(cluster), uses, ..Invitation::default() }, UnixMillis(1))
    };
    assert_eq!([role(&fed, Some("eu"), 5), role(&fed, None, 1), role(&fed, None, 2)], [Keeper, Keeper, Voter]);
    fed.changes("us-east", mint(3, invite("eu", |invitation| invitation.role = Some(Keeper))));
    assert_eq!([role(&fed, Some("eu"), 1), role(&fed, Some("ap"), 1)], [Keeper, Voter]);
}

#[test]
fn witness_cannot_export_and_last_keeper_cannot_be_demoted() {
    let mut fed = Federated::with_two_keepers();
    fed.changes("us-west", set("shop/reviews", export([80])));
    fed.changes("us-east", set_role("us-west", Witness));
    assert!(fed.registry.exports().is_empty());
    let refusal = Refusal::NotExporter { origin: cluster("us-west"), service: service("shop/reviews") };
    fed.refuses("us-west", set("shop/reviews", export([80])), refusal);
    fed.refuses("us-east", set_role("us-east", Voter), Refusal::LastKeeper { cluster: cluster("us-east") });
}

#[test]
fn fault_tolerance_summary_reflects_voters_and_reachable_gateways() {
    let line = |fed: &Federated, voters: &[NodeId], up: &[NodeId]| {
        FaultTolerance {
            registry: &fed.registry,
            voters: voters.iter().copied().collect(),
            up: up.iter().copied().collect(),
        }
        .describe()
    };
    let upgraded = line(&Federated::of_two(), &[1], &[1, 2]);
    assert_eq!(upgraded, "only gateways without a vote, and us-west; if us-east is lost, only a backup helps");
    let mut fed = Federated::with_two_keepers();
    fed.join_gateway("us-east", "us-east", 3, Keeper);
    assert_eq!(
        line(&fed, &[1, 2, 3], &[1, 2, 3]),
        "any one gateway, and us-west; if us-east is lost, take over in us-west"
    );
    assert!(line(&fed, &[1, 2, 3], &[1, 2]).starts_with("only gateways without a vote; "));
    assert!(line(&fed, &[1, 2, 3], &[2]).starts_with("nothing"));
    fed.join_gateway("us-east", "witness", 4, Witness);
    assert_eq!(line(&fed, &[1, 2, 4], &[1, 2, 3, 4]), "any one gateway, and any one cluster");
}
