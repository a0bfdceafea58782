//! Tests which clusters are known to have a root's key or an open token after they have lost their rights.

use super::roles::set_role;
use super::takeovers::fence;
use super::*;
use crate::registry::exposure::KeeperLoss::{self, Fenced, Orderly};
use crate::registry::exposure::KeyHolders;
use crate::registry::token::ClusterRole::{Guest, Keeper, Untrusted, Voter};

fn former_keepers(holders: &mut KeyHolders, fed: &Federated) -> Vec<(KeeperLoss, ClusterName)> {
    holders.update(&fed.registry);
    holders.former_keepers(&fed.registry).into_iter().collect()
}

fn reseal(keepers: impl IntoIterator<Item = NodeId>) -> Command {
    Command::Reseal { root: Digest([ROOT; 32]), envelopes: fixture::envelopes(keepers) }
}

#[test]
fn every_loss_of_the_keeper_role_is_known_even_to_a_gateway_that_joins_later() {
    let leave = || Command::Leave { cluster: cluster("us-west") };
    for (commands, loss) in [
        (vec![set_role("us-west", Untrusted)], KeeperLoss::Untrusted),
        (vec![set_role("us-west", Untrusted), leave()], KeeperLoss::Untrusted),
        (vec![set_role("us-west", Voter)], Orderly),
        (vec![Command::SetKeepers { clusters: [cluster("us-east")].into() }], Orderly),
        (vec![leave()], Orderly),
        (vec![fence("us-west")], Fenced),
        (vec![fence("us-west"), Command::Unfence { cluster: cluster("us-west") }], Orderly),
    ] {
        let mut fed = Federated::with_two_keepers();
        assert_eq!(former_keepers(&mut KeyHolders::default(), &fed), []);
        for command in commands {
            fed.changes("us-east", command);
        }
        fed.apply("us-east", reseal([1])).expect("a keeper");
        assert_eq!(former_keepers(&mut KeyHolders::default(), &fed), [(loss, cluster("us-west"))]);
    }
}

#[test]
fn former_keeper_is_remembered_without_the_audit_log_until_the_rotation_ends() {
    let mut fed = Federated::with_two_keepers();
    let mut holders = KeyHolders::default();
    assert!(holders.update(&fed.registry) && !holders.update(&fed.registry));
    fed.changes("us-east", set_role("us-west", Untrusted));
    fed.changes("us-east", reseal([1]));
    fed.registry.audit.clear();
    assert!(!holders.update(&Registry::default()), "a starting gateway forgets nothing");

    let root = Digest([0xbb; 32]);
    fed.changes("us-east", Command::StartRotation { root: fixture::root(0xbb, [FOUNDER]) });
    for phase in [RotationPhase::Distribute, RotationPhase::Reissue] {
        assert_eq!(former_keepers(&mut holders, &fed), [(KeeperLoss::Untrusted, cluster("us-west"))]);
        for (name, node, key) in [("us-east", 1, 11), ("us-west", 2, 12)] {
            if phase == RotationPhase::Reissue {
                fed.changes(name, Command::RequestCertificates { node, requests: requests(key) });
                fed.changes("us-east", issue(node, key, 0xbb));
            }
            fed.changes(name, Command::Acknowledge { node, root, phase });
        }
        fed.changes("us-east", Command::AdvanceRotation { root, from: phase });
    }
    assert_eq!(former_keepers(&mut holders, &fed), []);
    assert!(!holders.includes(&cluster("us-west"), &fed.registry));
}

#[test]
fn cluster_that_never_had_the_key_or_may_have_it_again_is_no_former_keeper() {
    let mut fed = Federated::with_two_keepers();
    let mut holders = KeyHolders::default();
    fed.join_gateway("us-east", "eu", 3, Keeper);
    fed.join_gateway("us-east", "shop", 4, Guest);
    fed.changes("us-east", set_role("eu", Untrusted));
    fed.changes("us-east", fence("shop"));
    fed.changes("us-east", set_role("us-west", Voter));
    fed.changes("us-east", set_role("us-west", Keeper));
    assert_eq!(former_keepers(&mut holders, &fed), []);

    // The fenced machines of `shop` never had the key.
    fed.now += 1;
    let shop = fed.join_gateway("us-east", "shop", 5, Keeper);
    fed.changes("us-east", reseal([1, 2, shop]));
    assert_eq!(former_keepers(&mut holders, &fed), []);
}

#[test]
fn fenced_keeper_stays_known_when_a_new_keeper_takes_its_name() {
    let mut fed = Federated::with_two_keepers();
    fed.changes("us-east", fence("us-west"));
    fed.now += 1;
    let west = fed.join_gateway("us-east", "us-west", 3, Keeper);
    fed.changes("us-east", reseal([1, west]));
    assert_eq!(former_keepers(&mut KeyHolders::default(), &fed), [(Fenced, cluster("us-west"))]);
}

#[test]
fn only_tokens_that_still_admit_other_names_are_reported_with_their_users() {
    let mut fed = Federated::new();
    let for_any_name =
        |uses| invite("any", |invitation| *invitation = token::Invitation { uses, ..Default::default() });
    let named = invite("depot", |invitation| invitation.uses = 5);
    for (number, grant, name) in
        [(2, for_any_name(5), "shop"), (3, for_any_name(1), "lab"), (4, for_any_name(5), "kiosk"), (5, named, "depot")]
    {
        fed.changes("us-east", mint(number, grant));
        fed.apply("us-east", redeem(number, introduction(name, number))).expect("admitted");
        fed.changes("us-east", issue(number.into(), number, ROOT));
    }
    fed.changes("us-east", Command::RevokeToken { id: token_id(4) });
    fed.changes("us-east", mint(6, for_any_name(5)));

    // The site replaces the gateway that used the token, and the audit log forgets it.
    fed.changes("shop", mint(7, join("shop")));
    fed.apply("shop", redeem(7, introduction("shop", 7))).expect("admitted");
    fed.changes("us-east", fence("shop"));
    fed.registry.audit.clear();
    assert_eq!(fed.registry.users_of_open_tokens(UnixMillis(2)), [(&cluster("shop"), &token_id(2))].into());
    assert!(fed.registry.users_of_open_tokens(UnixMillis(10 * MINUTE)).is_empty(), "it has expired");
}
