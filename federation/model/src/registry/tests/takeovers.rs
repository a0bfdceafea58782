//! Tests which clusters may take over, and which changes are merged when gateways of the replaced registry rejoin.

use proptest::prelude::*;

use super::roles::set_role;
use super::*;
use crate::registry::merge::{MergeConflict, RejoinMode};
use crate::registry::restoration::{Restoration, Survivor};
use crate::registry::takeover::{SignedTakeover, TakeoverRejection};
use crate::registry::token::ClusterRole::{Guest, Keeper, Voter};

const EAST: (&str, NodeId) = ("us-east", 1);
const SHOP: (&str, NodeId) = ("shop", 4);

/// Three keepers, of which `eu` is an administrator too, and the guest `shop`.
fn four_clusters() -> Federated {
    let mut fed = Federated::with_two_keepers();
    fed.join_gateway("us-east", "eu", 3, Keeper);
    fed.join_gateway("us-east", "shop", 4, Guest);
    fed.changes("us-east", set_administrator_command("eu", true));
    fed
}

pub(super) fn set_administrator_command(name: &str, administrator: bool) -> Command {
    Command::SetAdministrator { cluster: cluster(name), administrator }
}

pub(super) fn fence(name: &str) -> Command {
    Command::Fence { cluster: cluster(name), why: "stolen".to_owned() }
}

fn rule(scope: &str, names: &[&str]) -> Command {
    Command::SetExporters {
        scope: scope.parse().expect("a scope"),
        clusters: names.iter().copied().map(cluster).collect(),
    }
}

impl Federated {
    pub(super) fn taken_over(&mut self, node: u8) -> Self {
        self.now += 10;
        let takeover = self.registry.prepare_takeover(node.into(), Digest([node; 32])).expect("a keeper");
        let signed = SignedTakeover { takeover, key: Blob::default(), signature: Blob::default() };
        let registry = self.registry.clone().into_taken_over(signed, UnixMillis(self.now));
        Self { registry: registry.expect("taken over"), now: self.now + 100 }
    }

    /// Lets a gateway of the replaced registry `old` rejoin through us-west.
    pub(super) fn rejoin_gateway(
        &mut self,
        (name, node): (&str, NodeId),
        old: &Self,
        mode: RejoinMode,
    ) -> Result<(), MergeConflict> {
        let changes = self.registry.plan_rejoin(
            &cluster("us-west"),
            (&cluster(name), node),
            &old.registry.merge_report(old.registry.revision()),
            mode,
        )?;
        self.changes("us-west", Command::Merge { changes });
        Ok(())
    }

    fn check_takeovers(&self, new: &Self) -> Result<ClusterName, TakeoverRejection> {
        let takeovers: Vec<_> = new.registry.forks().iter().map(|fork| fork.signed.takeover.clone()).collect();
        self.registry.check_takeovers(&takeovers).cloned()
    }

    pub(super) fn denies(&self, key: u8) -> bool {
        self.registry.denied().contains_key(&requests(key).authority_key)
    }
}

#[test]
fn takeover_is_accepted_only_from_a_keeper_in_the_local_registry() {
    let mut old = four_clusters();
    assert_eq!(old.registry.prepare_takeover(4, Digest([4; 32])), Err(Refusal::NotKeeper { origin: cluster("shop") }));
    let mut new = old.taken_over(2);
    assert!(new.registry.is_administrator(&cluster("us-west")) && new.registry.epoch() > old.registry.epoch());
    assert_eq!(old.check_takeovers(&new), Ok(cluster("us-west")));
    assert_eq!(old.check_takeovers(&new.taken_over(3)), Ok(cluster("eu")), "also after a second takeover");
    assert_eq!(old.taken_over(1).check_takeovers(&new), Err(TakeoverRejection::Diverged));
    let named = Command::SetKeepers { clusters: [cluster("us-east")].into() };
    for command in [fence("us-west"), set_role("us-west", Voter), named] {
        let mut old = old.clone();
        old.changes("us-east", command);
        assert_eq!(old.check_takeovers(&new), Err(TakeoverRejection::NotKeeper(cluster("us-west"))));
    }
    let mut forged = new.registry.forks()[0].signed.takeover.clone();
    forged.root = Digest([0xbb; 32]);
    assert_eq!(old.registry.check_takeovers(&[forged]), Err(TakeoverRejection::OtherRoot));
}

#[test]
fn merge_keeps_restrictions_made_in_the_replaced_registry() {
    let mut old = four_clusters();
    old.changes("us-east", mint(20, workload("us-east")));
    old.changes("us-east", mint(21, join("late")));
    old.changes("eu", set("shop/reviews", export([80])));
    let mut new = old.taken_over(2);
    let revoke = Command::RevokeToken { id: token_id(20) };
    for command in [
        fence("shop"),
        set_administrator_command("eu", false),
        set_role("eu", Guest),
        revoke,
        rule("shop", &["us-east"]),
    ] {
        old.changes("us-east", command);
    }
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Ok(()));
    let registry = &new.registry;
    assert!(new.denies(4) && !registry.clusters().contains(&cluster("shop")));
    assert!(!registry.is_administrator(&cluster("eu")) && registry.role_of(&cluster("eu")) == Guest);
    assert!(
        registry.is_withdrawn(&cluster("us-east"), &token_id(20))
            && registry.tokens()[&token_id(20)].revoked_at.is_some()
    );
    assert!(registry.exports().is_empty());
    new.refuses("us-west", redeem(21, introduction("late", 21)), Refusal::TokenRevoked);

    // When a second gateway of the replaced registry rejoins, a fence that an operator has lifted since is not
    // reapplied.
    new.changes("us-west", Command::Unfence { cluster: cluster("shop") });
    assert_eq!(new.rejoin_gateway(("eu", 3), &old, RejoinMode::Automatic), Ok(()));
    assert!(!new.denies(4));
}

#[test]
fn merge_keeps_changes_made_in_the_new_registry() {
    let mut old = four_clusters();
    old.changes("us-east", fence("shop"));
    old.changes("us-east", rule("shop", &["us-east", "us-west", "eu"]));
    let mut new = old.taken_over(2);
    old.changes("us-east", rule("shop", &["us-east", "us-west"]));
    for command in [
        Command::Unfence { cluster: cluster("shop") },
        set_administrator_command("eu", false),
        rule("shop/pay", &["us-west", "eu"]),
    ] {
        new.changes("us-west", command);
    }
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Ok(()));
    assert!(!new.denies(4) && !new.registry.is_administrator(&cluster("eu")));
    assert_eq!(new.registry.exporters_of(&service("shop/pay")), Some(&[cluster("us-west")].into()));
}

#[test]
fn merge_records_or_denies_every_key_of_the_replaced_registry() {
    let mut old = four_clusters();
    old.changes("us-east", mint(9, join("early")));
    let mut new = old.taken_over(2);
    let stays = old.join_gateway("us-east", "ap", 5, Voter);
    old.join_gateway("us-east", "twin", 6, Voter);
    old.apply("us-east", redeem(9, introduction("early", 9))).expect("not revoked there");
    old.changes("us-east", issue(stays + 2, 9, ROOT));
    for (name, node, key) in [("eu", 3, 13), ("shop", 4, 14)] {
        old.changes(name, Command::RequestCertificates { node, requests: requests(key) });
        old.changes("us-east", issue(node, key, ROOT));
    }
    new.join_gateway("us-west", "twin", 7, Voter);
    new.changes("us-west", fence("shop"));
    assert_eq!(
        new.rejoin_gateway(SHOP, &old, RejoinMode::Operator),
        Err(MergeConflict::NotMember),
        "new keys pass no fence"
    );
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Ok(()));
    assert_eq!([5, 6, 7, 9, 13, 14].map(|key| new.denies(key)), [false, true, false, true, false, true]);
    assert_eq!(new.rejoin_gateway(("ap", stays), &old, RejoinMode::Automatic), Ok(()));
    new.changes("us-west", fence("eu"));
    assert!(new.denies(13));
}

#[test]
fn fence_reported_only_by_guest_is_not_merged_and_blocks_automatic_rejoin() {
    let mut old = four_clusters();
    let mut new = old.taken_over(2);
    old.changes("us-east", fence("eu"));
    assert!(matches!(new.rejoin_gateway(SHOP, &old, RejoinMode::Automatic), Err(MergeConflict::Unconfirmed(_))));
    assert_eq!(new.rejoin_gateway(("shop", 1), &old, RejoinMode::Operator), Err(MergeConflict::NotMember));
    assert_eq!(new.rejoin_gateway(SHOP, &old, RejoinMode::Operator), Ok(()));
    assert!(!new.denies(3));
    new.refuses("shop", Command::Merge { changes: Vec::new() }, Refusal::NotKeeper { origin: cluster("shop") });
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Ok(()));
    assert!(new.denies(3));
    assert_eq!(new.rejoin_gateway(SHOP, &old, RejoinMode::Automatic), Ok(()));
}

#[test]
fn rejoin_during_rotation_fails_only_if_old_registry_changed_roots() {
    let rotation = |key| Command::StartRotation { root: fixture::root(key, [1, 2]) };
    let mut old = four_clusters();
    let mut new = old.taken_over(2);
    new.changes("us-west", rotation(0xbb));
    old.changes("us-east", set_administrator_command("us-west", true));
    assert_eq!(new.rejoin_gateway(SHOP, &old, RejoinMode::Automatic), Ok(()));

    let behind = old.clone();
    old.changes("us-east", rotation(0xcc));
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Err(MergeConflict::RootChanged));

    let mut new = old.taken_over(2);
    assert_eq!(new.rejoin_gateway(SHOP, &behind, RejoinMode::Automatic), Ok(()));
    old.changes("us-east", Command::AbortRotation);
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Err(MergeConflict::RootChanged));
}

#[test]
fn rejoin_needs_operator_if_root_changed_or_takeover_cluster_lost_rights() {
    let rotation = Command::StartRotation { root: fixture::root(0xbb, [1]) };
    let restricted = || MergeConflict::TakerRestricted(cluster("us-west"));
    for (command, conflict) in [
        (rotation, MergeConflict::RootChanged),
        (set_administrator_command("us-west", false), restricted()),
        (fence("us-west"), restricted()),
    ] {
        let mut old = four_clusters();
        old.changes("us-east", set_administrator_command("us-west", true));
        let mut new = old.taken_over(2);
        old.changes("us-east", command);
        assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Err(conflict));
        assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Operator), Ok(()));
        assert!(new.registry.is_administrator(&cluster("us-west")) && !new.denies(2));
    }
}

#[test]
fn grants_of_fenced_administrator_are_not_merged_via_another_keeper() {
    let mut old = four_clusters();
    old.changes("us-east", rule("shop", &["eu"]));
    let mut new = old.taken_over(2);
    new.changes("us-west", fence("us-east"));
    old.join_gateway("us-east", "thief", 5, Keeper);
    old.changes("us-east", rule("shop", &["eu", "shop"]));
    assert_eq!(new.rejoin_gateway(("eu", 3), &old, RejoinMode::Automatic), Ok(()));
    assert!(new.denies(5) && !new.registry.may_export(&cluster("shop"), &service("shop/pay")));
}

#[test]
fn fence_is_merged_even_after_a_report_with_uncommitted_entries() {
    let mut old = four_clusters();
    let mut new = old.taken_over(2);
    let mut deposed = old.clone();
    ["shop/a", "shop/b"].into_iter().for_each(|name| deposed.changes("eu", set(name, export([80]))));
    let report = deposed.registry.merge_report(old.registry.revision());
    let changes = new.registry.plan_rejoin(&cluster("us-west"), (&cluster("eu"), 3), &report, RejoinMode::Automatic);
    new.changes("us-west", Command::Merge { changes: changes.expect("no conflict") });
    old.changes("us-east", fence("shop"));
    assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Automatic), Ok(()));
    assert!(new.denies(4));
}

#[test]
fn a_restore_does_not_hand_out_the_addresses_of_the_lost_registry() {
    let mut lost = four_clusters();
    let mut restored = four_clusters();
    (0..100).for_each(|name| lost.changes("eu", set(&format!("shop/s{name}"), export([80]))));
    let restoration = Restoration {
        lineage: Digest([9; 32]),
        survivor: Survivor::Known(1),
        taken_at: UnixMillis(1),
        at: UnixMillis(2),
    };
    let seal = |node, _: &Root| fixture::envelopes([node]).0.remove(&node).ok_or(Refusal::RootUnknown);
    restored.registry = restored.registry.into_restored(&restoration, seal).expect("restored").0;
    restored.changes("eu", set("shop/new", export([80])));
    let number = restored.registry.vips().get(&service("shop/new")).expect("assigned");
    assert!(lost.registry.vips().services().all(|(_, known)| known != number));
    assert!(number.address(&"10.0.0.0/24".parse().expect("a range")).is_some());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn takeover_and_merge_never_reassign_a_vip_to_another_service(
        theirs in prop::collection::vec(0..400_u16, 0..250),
        ours in prop::collection::vec(0..400_u16, 0..60),
        is_double in any::<bool>(),
    ) {
        let mut old = four_clusters();
        let mut new = old.taken_over(2);
        if is_double {
            old = old.taken_over(1);
        }
        for (fed, names) in [(&mut old, &theirs), (&mut new, &ours)] {
            names.iter().for_each(|name| _ = fed.apply("eu", set(&format!("shop/s{name}"), export([80]))));
        }
        let before = new.clone();
        prop_assert_eq!(new.rejoin_gateway(EAST, &old, RejoinMode::Operator), Ok(()));
        prop_assert!(new.registry.epoch() > old.registry.epoch());
        (0..400).for_each(|name| _ = new.apply("shop", set(&format!("shop/s{name}"), export([80]))));
        let meanings = |fed: &Federated| -> std::collections::BTreeMap<_, _> {
            let exported = fed.registry.exports().iter();
            exported.map(|(name, _)| (fed.registry.vips().get(name).expect("an address"), name.clone())).collect()
        };
        let now = meanings(&new);
        prop_assert_eq!(now.len(), 400);
        for (number, name) in meanings(&old).into_iter().chain(meanings(&before)) {
            prop_assert!(now.get(&number).is_none_or(|present| *present == name), "{number:?} was {name}");
        }
    }
}
