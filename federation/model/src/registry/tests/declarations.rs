//! Credentials that admit a rebuilt cluster, and declared lists.

use super::takeovers::{fence, set_administrator_command};
use super::*;
use crate::registry::credential::{Credential, Fingerprint};
use crate::registry::declaration::{Declaration, DeclarationHistory, Right, WithholdReason};
use crate::registry::merge::RejoinMode;
use crate::registry::token::ClusterRole::{self, Guest, Keeper};
use crate::registry::token::CredentialTerms;

fn credential(number: u8, name: &str, role: ClusterRole, administrator: bool) -> Credential {
    let fingerprint = Fingerprint { id: token_id(number), secret_hash: SECRET, root: Digest([ROOT; 32]) };
    Credential { cluster: cluster(name), fingerprint, role, terms: CredentialTerms { administrator, silence_secs: 60 } }
}

fn names(names: &[&str]) -> Option<BTreeSet<ClusterName>> {
    Some(names.iter().copied().map(cluster).collect())
}

fn declare(declaration: &Declaration) -> Command {
    Command::Declare { declaration: declaration.clone(), gateway: gateway("gw-1") }
}

fn declaration_with(credentials: impl Into<Vec<Credential>>) -> Declaration {
    Declaration { credentials: Some(credentials.into()), ..Declaration::default() }
}

impl Federated {
    /// Redeems the credential `number` through the cluster `by`, certifies the new gateway, and returns its id.
    #[track_caller]
    fn join_with_credential(&mut self, by: &str, number: u8, name: &str, key: u8) -> NodeId {
        self.now += 1;
        let admitted = self.apply(by, redeem(number, introduction(name, key)));
        let Ok(Outcome::Admitted { node }) = admitted else { panic!("not admitted: {admitted:?}") };
        self.changes(by, issue(node, key, ROOT));
        node
    }
}

#[test]
fn redeeming_credential_replaces_all_gateways_and_resets_cluster_rights() {
    let mut fed = Federated::with_two_keepers();
    fed.join_gateway("us-east", "us-west", 3, Keeper);
    fed.changes("us-east", set_administrator_command("us-west", true));
    fed.changes("us-west", mint(4, join("us-west")));
    fed.changes("us-east", declare(&declaration_with([credential(9, "us-west", Guest, false)])));
    let other = Refusal::TokenWrongCluster { granted: cluster("us-west"), presented: cluster("eu") };
    fed.refuses("us-east", redeem(9, introduction("eu", 5)), other);
    for key in 20..40 {
        let node = fed.join_with_credential("us-east", 9, "us-west", key);
        assert!(fed.registry.nodes().keys().eq(&[1, node]));
    }
    assert!([2, 3, 20, 38].into_iter().all(|key| fed.denies(key)) && !fed.denies(39));
    let west = cluster("us-west");
    assert_eq!((fed.registry.role_of(&west), fed.registry.is_administrator(&west)), (Guest, false));
    fed.refuses("us-east", redeem(4, introduction("us-west", 5)), Refusal::TokenRevoked);
    assert_eq!(fed.registry.tokens()[&token_id(9)].redemptions.len(), credential::REDEMPTIONS_MAX);
}

#[test]
fn credential_must_be_declared_by_an_administrator() {
    let mut fed = Federated::with_two_keepers();
    let own = credential(9, "us-west", Keeper, true);
    let not_administrator = || Refusal::NotAdministrator { origin: cluster("us-west") };
    fed.refuses("us-west", declare(&declaration_with([own.clone()])), not_administrator());
    fed.refuses("us-west", mint(9, invite("us-west", |it| it.lasting = Some(own.terms))), Refusal::TokenWrongKind);
    fed.changes("us-east", set_administrator_command("us-west", true));
    fed.changes("us-west", declare(&declaration_with([own.clone()])));
    fed.changes("us-east", set_administrator_command("us-west", false));
    fed.refuses("us-east", redeem(9, introduction("us-west", 5)), not_administrator());
    fed.changes("us-east", declare(&declaration_with([own])));
    fed.join_with_credential("us-east", 9, "us-west", 5);
}

#[test]
fn demoted_cluster_cannot_regain_rights_through_its_credential() {
    let mut fed = Federated::with_two_keepers();
    let eu = cluster("eu");
    let rights = |fed: &Federated| (fed.registry.role_of(&eu), fed.registry.is_administrator(&eu));
    let declared = declaration_with([credential(9, "eu", Keeper, true)]);
    fed.changes("us-east", declare(&declared));
    fed.join_with_credential("us-east", 9, "eu", 5);
    assert_eq!(rights(&fed), (Keeper, true));
    fed.changes("us-east", declare(&Declaration { administrators: names(&["us-east"]), ..declared.clone() }));
    fed.join_with_credential("us-east", 9, "eu", 6);
    assert_eq!(rights(&fed), (Keeper, false));
    fed.changes("us-east", declare(&declared));
    fed.join_with_credential("us-east", 9, "eu", 7);
    fed.changes("us-east", set_administrator_command("eu", false));
    fed.changes("us-east", Command::SetRole { cluster: eu.clone(), role: Guest });
    fed.changes("eu", Command::Leave { cluster: eu.clone() });
    fed.leaves_as_is("us-east", declare(&declared));
    fed.join_with_credential("us-east", 9, "eu", 8);
    assert_eq!(rights(&fed), (Guest, false));
}

#[test]
fn token_for_any_cluster_is_refused_for_a_declared_name() {
    let mut fed = Federated::with_two_keepers();
    fed.changes("us-east", declare(&Declaration { administrators: names(&["eu"]), ..Declaration::default() }));
    fed.changes("us-east", mint(7, invite("eu", |it| it.cluster = None)));
    fed.refuses("us-east", redeem(7, introduction("eu", 5)), Refusal::NameDeclared { cluster: cluster("eu") });
    fed.join_with_credential("us-east", 7, "shop", 5);
}

#[test]
fn fencing_departed_cluster_revokes_its_credential_across_takeover() {
    let mut old = Federated::with_two_keepers();
    let declared = declaration_with([credential(9, "eu", Guest, false)]);
    let mut new = old.taken_over(2);
    old.changes("us-east", declare(&declared));
    old.join_with_credential("us-east", 9, "eu", 5);
    old.changes("eu", Command::Leave { cluster: cluster("eu") });
    old.changes("us-east", fence("eu"));
    old.refuses("us-east", redeem(9, introduction("eu", 6)), Refusal::TokenRevoked);
    new.rejoin_gateway(("us-east", 1), &old, RejoinMode::Automatic).expect("it returns");
    new.changes("us-west", declare(&declared));
    new.refuses("us-west", redeem(9, introduction("eu", 6)), Refusal::TokenRevoked);
}

#[test]
fn credential_is_refused_if_it_removes_last_keeper_or_administrator() {
    let mut fed = Federated::of_two();
    fed.changes(
        "us-east",
        declare(&declaration_with([credential(8, "us-east", Keeper, false), credential(9, "us-east", Keeper, true)])),
    );
    let east = || cluster("us-east");
    fed.refuses("us-west", redeem(8, introduction("us-east", 5)), Refusal::LastAdministrator { cluster: east() });
    fed.refuses("us-west", redeem(9, introduction("us-east", 5)), Refusal::LastKeeper { cluster: east() });
}

#[test]
fn redeclaring_revives_an_expired_credential_but_not_a_revoked_one() {
    let mut fed = Federated::with_two_keepers();
    let declared = declaration_with([credential(9, "eu", Guest, false)]);
    fed.changes("us-east", declare(&declared));
    fed.leaves_as_is("us-east", declare(&declared));
    fed.changes("us-east", declare(&declaration_with([])));
    fed.refuses("us-east", redeem(9, introduction("eu", 5)), Refusal::TokenExpired);
    fed.changes("us-east", declare(&declared));
    fed.join_with_credential("us-east", 9, "eu", 5);
    fed.changes("eu", Command::Leave { cluster: cluster("eu") });
    fed.join_with_credential("us-east", 9, "eu", 6);
    fed.changes("us-east", Command::RevokeToken { id: token_id(9) });
    fed.changes("us-east", declare(&declaration_with([])));
    // Minting drops the records that have expired.
    fed.now += 1_000_000 * MINUTE;
    fed.changes("us-east", mint(7, join("shop")));
    fed.changes("us-east", declare(&declared));
    fed.refuses("us-east", redeem(9, introduction("eu", 7)), Refusal::TokenRevoked);
}

#[test]
fn a_credential_and_its_revocation_outlast_a_takeover() {
    let mut old = Federated::with_two_keepers();
    old.changes(
        "us-east",
        declare(&declaration_with([credential(8, "eu", Guest, false), credential(9, "us-east", Keeper, true)])),
    );
    let mut new = old.taken_over(2);
    new.clone().join_with_credential("us-west", 9, "us-east", 5);
    old.changes("us-east", Command::RevokeToken { id: token_id(8) });
    new.rejoin_gateway(("us-east", 1), &old, RejoinMode::Automatic).expect("it returns");
    new.refuses("us-west", redeem(8, introduction("eu", 6)), Refusal::TokenRevoked);
}

#[test]
fn a_declaration_never_undoes_a_fence() {
    let mut fed = Federated::with_two_keepers();
    let west = cluster("us-west");
    let both = names(&["us-east", "us-west"]);
    let lists = Declaration { keepers: both.clone(), administrators: both, ..Declaration::default() };
    let declared =
        |number| Declaration { credentials: Some(vec![credential(number, "us-west", Keeper, true)]), ..lists.clone() };
    fed.changes("us-east", declare(&declared(8)));
    assert!(fed.registry.is_administrator(&west));
    fed.changes("us-east", fence("us-west"));
    fed.leaves_as_is("us-east", declare(&declared(8)));
    fed.refuses("us-east", redeem(8, introduction("us-west", 5)), Refusal::TokenRevoked);
    fed.changes("us-east", declare(&declared(9)));
    fed.refuses("us-east", redeem(9, introduction("us-west", 5)), Refusal::Fenced { cluster: west.clone() });
    fed.join_gateway("us-east", "us-west", 6, Guest);
    fed.leaves_as_is("us-east", declare(&declared(9)));
    assert_eq!(fed.registry.withhold_reason(&west, Right::Keeper), Some(WithholdReason::Fenced));
    assert!(!fed.registry.is_administrator(&west));
}

#[test]
fn declared_rights_apply_to_new_members_unless_credential_lacks_them() {
    let mut fed = Federated::with_two_keepers();
    let all = names(&["us-west", "eu", "shop"]);
    fed.changes("us-west", set("shop/reviews", export([80])));
    let declared = Declaration {
        export_rules: Some([("shop".parse().expect("a scope"), [cluster("eu")].into())].into()),
        keepers: all.clone(),
        administrators: all,
        ..declaration_with([credential(9, "shop", Guest, false)])
    };
    fed.changes("us-east", declare(&declared));
    assert!(fed.registry.exports().is_empty(), "the rule holds before its cluster has joined");
    fed.join_gateway("us-east", "eu", 3, Guest);
    fed.join_with_credential("us-east", 9, "shop", 4);
    assert_eq!(fed.registry.differs_from((&cluster("us-east"), &gateway("gw-1")), &declared), Ok(true));
    fed.changes("us-east", declare(&declared));
    fed.changes("us-east", declare(&Declaration { credentials: Some(Vec::new()), ..declared }));
    let federation = fed.registry.federation().expect("founded");
    assert_eq!(Some(federation.administrators.clone()), names(&["us-east", "us-west", "eu"]));
    assert_eq!(federation.trust.keepers().cloned(), names(&["us-west", "eu"]));
    assert_eq!(fed.registry.withhold_reason(&cluster("shop"), Right::Administrator), Some(WithholdReason::Credential));
}

/// Simulates the start of gateway `node` with `declaration`. Returns whether the gateway applied the declaration.
fn applies_at_start(
    fed: &mut Federated,
    node: NodeId,
    stored: &mut Option<DeclarationHistory>,
    declaration: &Declaration,
) -> bool {
    fed.now += 1;
    let history = DeclarationHistory::at_start(stored.take(), Some(declaration.clone()));
    let is_due = history.should_apply(&fed.registry, node);
    if is_due {
        fed.changes(&fed.registry.nodes()[&node].cluster.to_string(), declare(declaration));
    }
    *stored = Some(history.updated_from(&fed.registry).unwrap_or(history));
    is_due
}

#[test]
fn only_a_declaration_that_is_newer_replaces_another() {
    let older = declaration_with([credential(9, "shop", Guest, false)]);
    let newer = declaration_with([]);
    let mut old = Federated::with_two_keepers();
    let mut east = None;
    let mut west = None;
    assert!(applies_at_start(&mut old, 1, &mut east, &older) && !applies_at_start(&mut old, 2, &mut west, &older));

    let mut new = old.taken_over(2);
    assert!(applies_at_start(&mut new, 2, &mut west, &newer));
    assert!(!applies_at_start(&mut new, 1, &mut east.clone(), &older), "a return");
    assert!(
        !applies_at_start(&mut new, 1, &mut None, &older) && !applies_at_start(&mut new, 2, &mut None, &older),
        "a lost disk"
    );
    assert!(applies_at_start(&mut new, 2, &mut west, &older), "a revert");

    let mut new = old.taken_over(2);
    assert!(applies_at_start(&mut old, 1, &mut east, &newer));
    assert!(!applies_at_start(&mut old.taken_over(2), 2, &mut None, &older), "a takeover alone");
    assert!(applies_at_start(&mut new, 1, &mut east, &newer), "the takeover had lost it");
    assert!(!applies_at_start(&mut new, 2, &mut west, &older), "a restart");
}

#[test]
fn declaration_that_is_replaced_before_its_gateway_sees_it_does_not_return() {
    let mut fed = Federated::with_two_keepers();
    let wide = declaration_with([credential(9, "shop", Guest, false)]);
    let changed = DeclarationHistory::at_start(Some(DeclarationHistory::at_start(None, None)), Some(wide.clone()));
    let before = fed.registry.clone();
    fed.changes("us-east", declare(&wide));
    fed.changes("us-east", declare(&declaration_with([])));
    assert!(changed.should_apply(&fed.registry, FOUNDER));
    assert!(!changed.after_write_to(&before).should_apply(&fed.registry, FOUNDER));
}
