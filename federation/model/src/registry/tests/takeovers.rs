//! Tests which clusters may take over, and which changes are merged when gateways of the replaced registry rejoin.

use proptest::prelude::*;

use super::roles::set_role;
use super::*;
use crate::registry::merge::{Conflict, Consent};
use crate::registry::restoration::{Restoration, Survivor};
use crate::registry::takeover::{Objection, SignedTakeover};
use crate::registry::token::ClusterRole::{Guest, Keeper, Voter};

const EAST: (&str, NodeId) = ("us-east", 1);
const SHOP: (&str, NodeId) = ("shop", 4);

/// Three keepers, of which `eu` is an administrator too, and the guest `shop`.
fn four() -> Federated {
    let mut fed = Federated::of_keepers();
    fed.admits("us-east", "eu", 3, Keeper);
    fed.admits("us-east", "shop", 4, Guest);
    fed.changes("us-east", administer("eu", true));
    fed
}

pub(super) fn administer(name: &str, administrator: bool) -> Command {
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
        let takeover = self.registry.takeover_by(node.into(), Digest([node; 32])).expect("a keeper");
        let signed = SignedTakeover { takeover, key: Blob::default(), signature: Blob::default() };
        let registry = self.registry.clone().into_taken_over(signed, UnixMillis(self.now));
        Self { registry: registry.expect("taken over"), now: self.now + 100 }
    }

    /// Lets a gateway of the replaced registry `old` rejoin through us-west.
    pub(super) fn takes_back(
        &mut self,
        (name, node): (&str, NodeId),
        old: &Self,
        consent: Consent,
    ) -> Result<(), Conflict> {
        let changes = self.registry.plan_return(
            &cluster("us-west"),
            (&cluster(name), node),
            &old.registry.report(old.registry.revision()),
            consent,
        )?;
        self.changes("us-west", Command::Merge { changes });
        Ok(())
    }

    fn yields_to(&self, new: &Self) -> Result<ClusterName, Objection> {
        let takeovers: Vec<_> = new.registry.forks().iter().map(|fork| fork.signed.takeover.clone()).collect();
        self.registry.yields_to(&takeovers).cloned()
    }

    pub(super) fn denies(&self, key: u8) -> bool {
        self.registry.denied().contains_key(&requests(key).authority_key)
    }
}

#[test]
fn gateways_follow_only_a_keeper_of_their_own_registry() {
    let mut old = four();
    assert_eq!(old.registry.takeover_by(4, Digest([4; 32])), Err(Refusal::NotKeeper { origin: cluster("shop") }));
    let mut new = old.taken_over(2);
    assert!(new.registry.is_administrator(&cluster("us-west")) && new.registry.epoch() > old.registry.epoch());
    assert_eq!(old.yields_to(&new), Ok(cluster("us-west")));
    assert_eq!(old.yields_to(&new.taken_over(3)), Ok(cluster("eu")), "also after a second takeover");
    assert_eq!(old.taken_over(1).yields_to(&new), Err(Objection::Diverged));
    let named = Command::SetKeepers { clusters: [cluster("us-east")].into() };
    for command in [fence("us-west"), set_role("us-west", Voter), named] {
        let mut old = old.clone();
        old.changes("us-east", command);
        assert_eq!(old.yields_to(&new), Err(Objection::NotKeeper(cluster("us-west"))));
    }
    let mut forged = new.registry.forks()[0].signed.takeover.clone();
    forged.root = Digest([0xbb; 32]);
    assert_eq!(old.registry.yields_to(&[forged]), Err(Objection::OtherRoot));
}

#[test]
fn what_the_former_side_took_away_stays_in_force() {
    let mut old = four();
    old.changes("us-east", mint(20, workload("us-east")));
    old.changes("us-east", mint(21, join("late")));
    old.changes("eu", set("shop/reviews", export([80])));
    let mut new = old.taken_over(2);
    let revoke = Command::RevokeToken { id: token_id(20) };
    for command in [fence("shop"), administer("eu", false), set_role("eu", Guest), revoke, rule("shop", &["us-east"])] {
        old.changes("us-east", command);
    }
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Ok(()));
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
    assert_eq!(new.takes_back(("eu", 3), &old, Consent::Automatic), Ok(()));
    assert!(!new.denies(4));
}

#[test]
fn what_the_new_side_changed_is_not_undone() {
    let mut old = four();
    old.changes("us-east", fence("shop"));
    old.changes("us-east", rule("shop", &["us-east", "us-west", "eu"]));
    let mut new = old.taken_over(2);
    old.changes("us-east", rule("shop", &["us-east", "us-west"]));
    for command in
        [Command::Unfence { cluster: cluster("shop") }, administer("eu", false), rule("shop/pay", &["us-west", "eu"])]
    {
        new.changes("us-west", command);
    }
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Ok(()));
    assert!(!new.denies(4) && !new.registry.is_administrator(&cluster("eu")));
    assert_eq!(new.registry.exporters_of(&service("shop/pay")), Some(&[cluster("us-west")].into()));
}

#[test]
fn every_key_of_the_former_side_is_recorded_or_denied() {
    let mut old = four();
    old.changes("us-east", mint(9, join("early")));
    let mut new = old.taken_over(2);
    let (stays, _) = (old.admits("us-east", "ap", 5, Voter), old.admits("us-east", "twin", 6, Voter));
    old.apply("us-east", redeem(9, introduction("early", 9))).expect("not revoked there");
    old.changes("us-east", issue(stays + 2, 9, ROOT));
    for (name, node, key) in [("eu", 3, 13), ("shop", 4, 14)] {
        old.changes(name, Command::RequestCertificates { node, requests: requests(key) });
        old.changes("us-east", issue(node, key, ROOT));
    }
    new.admits("us-west", "twin", 7, Voter);
    new.changes("us-west", fence("shop"));
    assert_eq!(new.takes_back(SHOP, &old, Consent::Operator), Err(Conflict::NotMember), "new keys pass no fence");
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Ok(()));
    assert_eq!([5, 6, 7, 9, 13, 14].map(|key| new.denies(key)), [false, true, false, true, false, true]);
    assert_eq!(new.takes_back(("ap", stays), &old, Consent::Automatic), Ok(()));
    new.changes("us-west", fence("eu"));
    assert!(new.denies(13));
}

#[test]
fn a_guest_is_not_believed_about_others_and_loses_nothing_by_itself() {
    let mut old = four();
    let mut new = old.taken_over(2);
    old.changes("us-east", fence("eu"));
    assert!(matches!(new.takes_back(SHOP, &old, Consent::Automatic), Err(Conflict::Unconfirmed(_))));
    assert_eq!(new.takes_back(("shop", 1), &old, Consent::Operator), Err(Conflict::NotMember));
    assert_eq!(new.takes_back(SHOP, &old, Consent::Operator), Ok(()));
    assert!(!new.denies(3));
    new.refuses("shop", Command::Merge { changes: Vec::new() }, Refusal::NotKeeper { origin: cluster("shop") });
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Ok(()));
    assert!(new.denies(3));
    assert_eq!(new.takes_back(SHOP, &old, Consent::Automatic), Ok(()));
}

#[test]
fn a_gateway_returns_into_a_rotation_unless_its_side_has_aborted_it_or_begun_another() {
    let rotation = |key| Command::StartRotation { root: fixture::root(key, [1, 2]) };
    let mut old = four();
    let mut new = old.taken_over(2);
    new.changes("us-west", rotation(0xbb));
    old.changes("us-east", administer("us-west", true));
    assert_eq!(new.takes_back(SHOP, &old, Consent::Automatic), Ok(()));

    let behind = old.clone();
    old.changes("us-east", rotation(0xcc));
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Err(Conflict::RootChanged));

    let mut new = old.taken_over(2);
    assert_eq!(new.takes_back(SHOP, &behind, Consent::Automatic), Ok(()));
    old.changes("us-east", Command::AbortRotation);
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Err(Conflict::RootChanged));
}

#[test]
fn an_operator_chooses_after_a_new_root_or_a_dismissal_of_the_taker() {
    let rotation = Command::StartRotation { root: fixture::root(0xbb, [1]) };
    let restricted = || Conflict::TakerRestricted(cluster("us-west"));
    for (command, conflict) in [
        (rotation, Conflict::RootChanged),
        (administer("us-west", false), restricted()),
        (fence("us-west"), restricted()),
    ] {
        let mut old = four();
        old.changes("us-east", administer("us-west", true));
        let mut new = old.taken_over(2);
        old.changes("us-east", command);
        assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Err(conflict));
        assert_eq!(new.takes_back(EAST, &old, Consent::Operator), Ok(()));
        assert!(new.registry.is_administrator(&cluster("us-west")) && !new.denies(2));
    }
}

#[test]
fn a_fenced_administrator_gets_nothing_in_through_an_honest_keeper() {
    let mut old = four();
    old.changes("us-east", rule("shop", &["eu"]));
    let mut new = old.taken_over(2);
    new.changes("us-west", fence("us-east"));
    old.admits("us-east", "thief", 5, Keeper);
    old.changes("us-east", rule("shop", &["eu", "shop"]));
    assert_eq!(new.takes_back(("eu", 3), &old, Consent::Automatic), Ok(()));
    assert!(new.denies(5) && !new.registry.may_export(&cluster("shop"), &service("shop/pay")));
}

#[test]
fn entries_that_were_never_committed_hide_no_fence() {
    let mut old = four();
    let (mut new, mut deposed) = (old.taken_over(2), old.clone());
    ["shop/a", "shop/b"].into_iter().for_each(|name| deposed.changes("eu", set(name, export([80]))));
    let report = deposed.registry.report(old.registry.revision());
    let changes = new.registry.plan_return(&cluster("us-west"), (&cluster("eu"), 3), &report, Consent::Automatic);
    new.changes("us-west", Command::Merge { changes: changes.expect("no conflict") });
    old.changes("us-east", fence("shop"));
    assert_eq!(new.takes_back(EAST, &old, Consent::Automatic), Ok(()));
    assert!(new.denies(4));
}

#[test]
fn a_restore_does_not_hand_out_the_addresses_of_the_lost_registry() {
    let (mut lost, mut restored) = (four(), four());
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
    fn no_address_comes_to_mean_another_service(
        theirs in prop::collection::vec(0..400_u16, 0..250),
        ours in prop::collection::vec(0..400_u16, 0..60),
        is_double in any::<bool>(),
    ) {
        let mut old = four();
        let mut new = old.taken_over(2);
        if is_double {
            old = old.taken_over(1);
        }
        for (fed, names) in [(&mut old, &theirs), (&mut new, &ours)] {
            names.iter().for_each(|name| _ = fed.apply("eu", set(&format!("shop/s{name}"), export([80]))));
        }
        let before = new.clone();
        prop_assert_eq!(new.takes_back(EAST, &old, Consent::Operator), Ok(()));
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
