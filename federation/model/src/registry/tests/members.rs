//! Tests of the cluster names that a token admits, of membership settings, and of removed, skipped and readmitted
//! gateways.

use super::roles::set_role;
use super::takeovers::{fence, set_administrator_command};
use super::*;
use crate::registry::merge::RejoinMode;
use crate::registry::readmission::Readmission;
use crate::registry::terms::TermsChange;
use crate::registry::token::ClusterRole::{self, Guest, Keeper, Untrusted};
use crate::registry::token::Invitation;
use crate::registry::trust::Succession;
use crate::service::{ClusterTrust, ExportedOptions};

fn regional_grant(role: ClusterRole) -> Grant {
    Grant::Join(Invitation {
        region: Some(gateway("r1")),
        binds_region: true,
        role: Some(role),
        uses: 9,
        ..Invitation::default()
    })
}

fn redeem_in_region(token: u8, name: &str, key: u8) -> Command {
    redeem(token, fixture::introduction(name, &format!("gw-{key}"), "r1", key))
}

pub(super) fn remove(nodes: &[NodeId]) -> Command {
    Command::RemoveGateways { nodes: nodes.iter().copied().collect(), grace_secs: 60 }
}

pub(super) fn set_region(name: &str, region: &str) -> Command {
    Command::SetTerms { cluster: cluster(name), change: TermsChange::Region(Some(gateway(region))) }
}

pub(super) fn readmit(node: NodeId, old: u8, new: u8) -> Command {
    Command::Readmit {
        request: Readmission {
            node,
            requests: requests(new),
            key: requests(old).gateway_key,
            public_key: Default::default(),
            signature: Default::default(),
        },
    }
}

pub(super) fn skip_guest(node: NodeId) -> Command {
    let succession =
        Succession { root: fixture::root(7, []).certificate, signer: Blob::default(), signature: Blob::default() };
    Command::SkipGuests { root: Digest([7; 32]), nodes: [node].into(), succession: Some(succession) }
}

#[test]
fn token_for_any_cluster_admits_only_new_clusters_and_their_gateways() {
    for (role, member) in [(Keeper, "us-east"), (Keeper, "us-west"), (Guest, "shop")] {
        let mut fed = Federated::with_two_keepers();
        fed.join_gateway("us-east", "shop", 3, Guest);
        fed.changes("us-east", mint(9, regional_grant(role)));
        fed.refuses(
            "us-east",
            redeem_in_region(9, member, 4),
            Refusal::TokenWrongRole { cluster: cluster(member), present: role },
        );
        for key in [4, 5] {
            assert_eq!(
                fed.apply("us-east", redeem_in_region(9, "new", key)),
                Ok(Outcome::Admitted { node: key.into() })
            );
        }
        fed.changes("us-east", set_administrator_command("new", true));
        fed.refuses(
            "us-east",
            redeem_in_region(9, "new", 6),
            Refusal::TokenWrongRole { cluster: cluster("new"), present: role },
        );
        fed.now += 1;
        fed.changes("us-east", fence("shop"));
        fed.changes("us-east", mint(10, join("invited")));
        for name in ["shop", "invited"] {
            fed.refuses("us-east", redeem_in_region(9, name, 6), Refusal::NameDeclared { cluster: cluster(name) });
        }
    }
}

#[test]
fn token_pins_cluster_region_until_an_administrator_changes_it() {
    let mut fed = Federated::with_two_keepers();
    fed.changes("us-east", mint(9, regional_grant(Untrusted)));
    fed.apply("us-east", redeem_in_region(9, "shop", 3)).expect("admitted");
    fed.changes("shop", mint(10, join("shop")));
    fed.apply("shop", redeem(10, introduction("shop", 4))).expect("a sibling that states another region");
    let east_west = fed.registry.nodes()[&3].east_west;
    let locality = "eu".parse().expect("valid");
    fed.leaves_as_is(
        "shop",
        Command::UpdateNode { node: 3, east_west, advertised: Vec::new(), control: None, locality },
    );
    let regions = |fed: &Federated| [3, 4].map(|node| fed.registry.nodes()[&node].locality.region.to_string());
    assert_eq!(regions(&fed), ["r1", "r1"]);
    fed.changes("us-east", set_region("shop", "eu"));
    assert_eq!(regions(&fed), ["eu", "eu"]);
    fed.changes("us-east", set_role("us-west", Untrusted));
    assert_eq!(
        ["shop", "us-west"].map(|name| fed.registry.trust_in(&cluster(name))),
        [ClusterTrust::SelfNamed, ClusterTrust::Untrusted]
    );
}

#[test]
fn removal_denies_keys_and_is_refused_for_last_gateway_or_keeper() {
    let mut fed = Federated::of_two();
    let sibling = fed.join_gateway("us-east", "us-east", 3, Keeper);
    fed.refuses("us-east", remove(&[2]), Refusal::LastGateway { cluster: cluster("us-west") });
    fed.refuses("us-east", remove(&[1]), Refusal::LastKeeper { cluster: cluster("us-east") });
    fed.changes("us-east", remove(&[sibling]));
    fed.leaves_as_is("us-east", Command::DenyRetired);
    fed.refuses("us-west", readmit(sibling, 3, 8), Refusal::NodeUnknown { node: sibling });
    assert!(fed.registry.denied().contains_key(&requests(3).gateway_key) && !fed.denies(3));
    fed.now += MINUTE;
    fed.changes("us-east", Command::DenyRetired);
    assert!(fed.denies(3));

    let other = fed.join_gateway("us-east", "us-west", 4, Keeper);
    fed.changes("us-west", remove(&[other]));
    fed.changes("us-east", fence("us-west"));
    assert!(fed.denies(4), "a fence ends the grace period");
}

#[test]
fn readmission_requires_membership_and_the_newest_gateway_key() {
    let mut fed = Federated::of_two();
    fed.refuses("us-east", readmit(2, 1, 8), Refusal::KeyOutdated);
    fed.changes("us-east", readmit(2, 2, 8));
    fed.changes("us-east", issue(2, 8, ROOT));
    fed.leaves_as_is("us-east", readmit(2, 2, 8));
    fed.refuses("us-east", readmit(2, 2, 9), Refusal::KeyOutdated);
    fed.changes("us-east", fence("us-west"));
    fed.refuses("us-east", readmit(2, 8, 9), Refusal::Fenced { cluster: cluster("us-west") });
    fed.registry.denied.clear();
    fed.refuses("us-east", readmit(2, 8, 9), Refusal::NodeUnknown { node: 2 });
}

#[test]
fn a_rotation_skips_a_gateway_only_while_its_cluster_is_a_guest() {
    let mut fed = Federated::with_two_keepers();
    let shop = fed.join_gateway("us-east", "shop", 3, Guest);
    fed.changes("us-east", Command::StartRotation { root: fixture::root(7, [1]) });
    fed.refuses("us-east", skip_guest(2), Refusal::RotationWaits { nodes: vec![2] });
    fed.changes("us-east", skip_guest(shop));
    assert_eq!(fed.registry.rotation_waits_for(), [1, 2]);
    fed.changes("us-east", set_role("shop", Keeper));
    assert_eq!(fed.registry.rotation_waits_for(), [1, 2, shop]);
    fed.changes("us-east", Command::AbortRotation);
    assert_eq!(fed.registry.trust().expect("founded").successions(), []);
}

#[test]
fn removal_region_demotion_and_drain_end_are_merged_after_takeover() {
    let mut old = Federated::with_two_keepers();
    let shop = cluster("shop");
    let [_, sibling] = [3, 4].map(|key| old.join_gateway("us-east", "shop", key, Guest));
    let drain = |draining| Command::Drain { cluster: cluster("us-east"), draining };
    old.changes("us-east", drain(true));
    let mut new = old.taken_over(2);
    for command in [remove(&[sibling]), set_region("shop", "eu"), set_role("shop", Untrusted), drain(false)] {
        old.changes("us-east", command);
    }
    new.rejoin_gateway(("us-east", 1), &old, RejoinMode::Automatic).expect("no conflict");
    assert!(!new.registry.nodes().contains_key(&sibling) && new.denies(4) && new.registry.is_untrusted(&shop));
    assert_eq!(new.registry.terms_of(&shop), old.registry.terms_of(&shop));
    let ended: Vec<AuditRecord> = old.registry.ended_maintenance().into_iter().cloned().collect();
    assert_eq!(new.registry.maintenance_to_end(&cluster("us-east"), &ended), [drain(false)]);
    assert_eq!(new.registry.maintenance_to_end(&shop, &ended), []);
    [false, true].into_iter().for_each(|draining| new.changes("us-west", drain(draining)));
    assert_eq!(new.registry.maintenance_to_end(&cluster("us-east"), &ended), [], "a later drain stays");
}

#[test]
fn restricted_export_cannot_substitute_for_unrestricted_export() {
    let mut fed = Federated::with_two_keepers();
    let settings = ExportedOptions { export_to: Some(Default::default()), ..Default::default() };
    fed.changes("us-east", set("shop/web", export([80])));
    fed.changes("us-west", set("shop/web", Export { settings: Some(settings.into()), ..export([80]) }));
    let count =
        |name| fed.registry.substitute_exporters(&cluster(name), &service("shop/web"), &fed.registry.clusters()).len();
    assert_eq!(["us-east", "us-west"].map(count), [1, 2]);
}
