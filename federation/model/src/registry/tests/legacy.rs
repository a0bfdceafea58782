//! The conversion of a registry without roles.

use super::*;
use crate::registry::token::ClusterRole::{Guest, Keeper, Voter};

fn record_roles(voting: &[&str]) -> Command {
    Command::RecordRoles { voting: voting.iter().map(|name| cluster(name)).collect() }
}

#[test]
fn recorded_roles_give_no_cluster_a_vote_or_the_key_that_it_lacked() {
    let mut fed = Federated::of_two();
    fed.joins(2, "learner", 3);
    fed.joins(3, "fenced", 4);
    fed.changes("us-east", Command::Fence { cluster: cluster("fenced"), why: "lost".to_owned() });
    fed.changes("us-east", mint(4, join("invited")));
    let sibling = Introduction { gateway: gateway("gw-2"), ..introduction("us-west", 6) };
    fed.changes("us-east", mint(5, join("us-west")));
    assert_eq!(fed.registry.protocol(), None);

    fed.changes("us-east", record_roles(&["us-east", "us-west"]));
    fed.changes("us-east", Command::Unfence { cluster: cluster("fenced") });
    fed.apply("us-east", redeem(4, introduction("invited", 5))).expect("the token is still good");
    fed.apply("us-east", redeem(5, sibling)).expect("and so is a member's");

    let roles = ["us-east", "us-west", "learner", "fenced", "invited"].map(|name| fed.registry.role_of(&cluster(name)));
    assert_eq!(roles, [Keeper, Voter, Guest, Guest, Guest]);
    assert_eq!(fed.registry.protocol(), Some(8));
}

#[test]
fn roles_that_an_administrator_has_set_are_not_converted() {
    let mut fed = Federated::of_two();
    fed.changes("us-east", Command::SetRole { cluster: cluster("us-west"), role: Voter });
    fed.leaves_as_is("us-east", record_roles(&["us-east"]));
    assert_eq!(fed.registry.role_of(&cluster("us-west")), Voter);
}

#[test]
fn under_an_offline_root_only_a_voting_administrator_stays_a_keeper() {
    let mut fed = Federated { registry: Registry::default(), now: 1 };
    let mut founding = found_by(introduction("us-east", 1));
    if let Command::Found { root, .. } = &mut founding {
        root.custody = trust::Custody::Offline;
    }
    fed.apply("us-east", founding).expect("founded");
    fed.joins(1, "us-west", 2);
    fed.changes("us-east", Command::SetAdministrator { cluster: cluster("us-west"), administrator: true });

    fed.changes("us-east", record_roles(&["us-east"]));
    assert_eq!(["us-east", "us-west"].map(|name| fed.registry.role_of(&cluster(name))), [Keeper, Guest]);
}
