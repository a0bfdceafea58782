//! Tests the role of a cluster that joins again after it has left or was fenced.

use super::roles::set_role;
use super::takeovers::fence;
use super::*;
use crate::registry::former_role::FormerRole::{Forgotten, Known};
use crate::registry::token::ClusterRole::{self, Guest, Keeper, Untrusted, Voter, Witness};
use crate::registry::token::Invitation;

/// The invitation of `token create` without `--role`.
fn by_default(role: ClusterRole) -> Invitation {
    Invitation { role: Some(role), if_dialed: true, ..Invitation::default() }
}

fn leave(name: &str) -> Command {
    Command::Leave { cluster: cluster(name) }
}

fn after_departure(role: ClusterRole, departure: Command) -> Federated {
    let mut fed = Federated::with_two_keepers();
    fed.join_gateway("us-east", "shop", 3, role);
    fed.changes("us-east", departure);
    fed
}

fn is_accepted(fed: &Federated, name: &str, invitation: Invitation) -> bool {
    let mut fed = fed.clone();
    fed.changes("us-east", mint(9, Grant::Join(invitation)));
    fed.registry.check_former_role(&fed.registry.tokens()[&token_id(9)], &cluster(name)).is_ok()
}

#[test]
fn fenced_cluster_gets_at_most_its_former_role_even_before_it_is_dialed() {
    for (role, former, first) in [
        (Keeper, Voter, Guest),
        (Voter, Voter, Guest),
        (Witness, Witness, Witness),
        (Guest, Guest, Guest),
        (Untrusted, Untrusted, Untrusted),
    ] {
        let mut fed = after_departure(role, fence("shop"));
        let shop = cluster("shop");
        assert_eq!(fed.registry.former_role(&shop), Some(Known(former)));
        assert_eq!(fed.taken_over(2).registry.former_role(&shop), Some(Known(former)));
        let mut invitation = Invitation { cluster: Some(shop.clone()), ..by_default(Keeper) };
        assert!(!is_accepted(&fed, "shop", invitation.clone()), "{role}");
        assert!(invitation.limit_to(former) && is_accepted(&fed, "shop", invitation.clone()), "{role}");

        fed.changes("us-east", mint(4, Grant::Join(invitation)));
        fed.apply("us-east", redeem(4, introduction("shop", 4))).expect("admitted");
        assert_eq!((fed.registry.role_of(&shop), fed.registry.eventual_role(&shop)), (first, former));
        assert_eq!(fed.registry.former_role(&shop), None);
    }
}

#[test]
fn former_role_never_raises_a_default() {
    let mut invitation = by_default(Voter);
    assert!(!invitation.limit_to(Keeper));
    assert_eq!(invitation, by_default(Voter));
}

#[test]
fn only_a_stated_role_may_exceed_the_former_one() {
    let fed = after_departure(Untrusted, fence("shop"));
    let stated = |role| Invitation { role: Some(role), ..Invitation::default() };
    let may_be_off = Invitation { may_be_off: true, ..stated(Guest) };
    for invitation in [by_default(Voter), Invitation::default(), may_be_off.clone()] {
        assert!(!is_accepted(&fed, "shop", invitation.clone()), "{invitation:?}");
        assert!(is_accepted(&fed, "lab", invitation.clone()), "a new name");
        assert!(is_accepted(&fed, "us-west", invitation), "a member");
    }
    assert!(is_accepted(&fed, "shop", stated(Keeper)));
    assert!(is_accepted(&fed, "shop", Invitation { cluster: Some(cluster("shop")), ..may_be_off }));
}

#[test]
fn role_of_a_cluster_that_left_comes_only_from_its_last_membership() {
    let shop = cluster("shop");
    let mut fed = Federated::with_two_keepers();
    fed.join_gateway("us-east", "shop", 3, Guest);
    fed.changes("us-east", set_role("shop", Keeper));
    fed.changes("shop", leave("shop"));
    assert_eq!(fed.registry.former_role(&shop), Some(Known(Keeper)));
    assert!(is_accepted(&fed, "shop", by_default(Keeper)));

    fed.join_gateway("us-east", "shop", 4, Untrusted);
    fed.changes("shop", leave("shop"));
    assert_eq!(fed.registry.former_role(&shop), Some(Forgotten));
    assert!(!is_accepted(&fed, "shop", by_default(Voter)));
    assert!(is_accepted(&fed, "shop", Invitation { role: Some(Voter), ..Invitation::default() }));
}

#[test]
fn registry_without_roles_has_no_former_roles() {
    let mut fed = Federated::of_two();
    fed.changes("us-east", fence("us-west"));
    assert!(is_accepted(&fed, "us-west", Invitation::default()));
}
