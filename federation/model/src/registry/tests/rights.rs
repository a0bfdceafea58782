//! Tests the permission matrix: every action of a member against every role. The member under test, `m`, is not an
//! administrator.

use super::members::{readmit, remove, set_region, skip_guest};
use super::roles::set_role;
use super::takeovers::{fence, set_administrator_command};
use super::*;
use crate::access::caller::{ForwardedClient, PeerCredential, identify};
use crate::access::membership::may_call;
use crate::catalog::LocalCatalog;
use crate::name::NamespacedName;
use crate::registry::command::CarriedChange;
use crate::registry::token::ClusterRole::{self, Guest, Keeper, Untrusted, Voter, Witness};
use crate::registry::token::Invitation;
use crate::rules::authorization::{
    AccessRequest, AccessRules, AppliedPolicy, AuthzAction, AuthzAttribute, AuthzCondition, AuthzRule, AuthzSource,
    ValueMatch, evaluate_policies,
};
use crate::rules::pattern::Pattern;
use crate::rules::tenancy::{TrustedForwarders, TrustedSet};
use crate::service::{ExportTo, ExportedOptions, LocalService};
use crate::view::{Site, View, ViewSources};

/// The roles, each with its letter in the expected results. `s` is an untrusted cluster that has chosen its own name.
const ROLES: [(char, ClusterRole); 6] =
    [('k', Keeper), ('v', Voter), ('w', Witness), ('g', Guest), ('u', Untrusted), ('s', Untrusted)];
const ALL: &str = "kvwgus";
const TRUSTED: &str = "kvwg";
const NONE: &str = "";

/// An action that the member attempts.
enum MemberAction {
    Proposes(Box<Command>),
    /// The member resolves and calls an export with this `export-to`.
    Calls(Option<&'static str>),
    /// The member's workload `shop/web` is checked against an authorization policy with these fields.
    PassesPolicy(AuthzAction, &'static str),
    Satisfies(fn(&Registry, &ClusterName) -> bool),
}

type Row = (&'static str, MemberAction, &'static str);

fn proposes(what: &'static str, command: Command, roles: &'static str) -> Row {
    (what, MemberAction::Proposes(command.into()), roles)
}

fn own_cluster_cases() -> Vec<Row> {
    let east_west = introduction("m", 9).east_west;
    let locality = "r1".parse().expect("valid");
    vec![
        proposes("invite a sibling", mint(30, join("m")), ALL),
        proposes("admit a workload", mint(30, workload("m")), ALL),
        proposes("revoke its token", Command::RevokeToken { id: token_id(30) }, ALL),
        proposes("renew", Command::RequestCertificates { node: 3, requests: requests(30) }, ALL),
        proposes(
            "move",
            Command::UpdateNode { node: 3, east_west, advertised: Vec::new(), control: None, locality },
            ALL,
        ),
        proposes(
            "follow a root",
            Command::Acknowledge { node: 3, root: Digest([7; 32]), phase: RotationPhase::Distribute },
            ALL,
        ),
        proposes("drain", Command::Drain { cluster: cluster("m"), draining: true }, ALL),
        proposes("evacuate", Command::Evacuate { cluster: cluster("m"), percent: 9 }, ALL),
        proposes("leave", Command::Leave { cluster: cluster("m") }, ALL),
        proposes("remove its gateway", remove(&[4]), ALL),
        proposes("export", set("shop/web", export([80])), "kvg"),
        proposes("export what a rule gives it", set("given/web", export([80])), "kvgus"),
        proposes("withdraw", Command::WithdrawExport { service: service("shop/web") }, ALL),
        proposes("set its role", set_role("m", Keeper), NONE),
        proposes("set its region", set_region("m", "eu"), NONE),
        proposes("promote itself", set_administrator_command("m", true), NONE),
        proposes("take the key", Command::SetKeepers { clusters: [cluster("m")].into() }, NONE),
        proposes("give itself exports", allow_export("bank"), NONE),
    ]
}

fn other_cluster_cases() -> Vec<Row> {
    let root = Digest([ROOT; 32]);
    let changes = vec![CarriedChange::Dismissal(cluster("us-east"))];
    vec![
        proposes("invite a cluster", mint(30, join("new")), NONE),
        proposes("admit another's workload", mint(30, workload("us-west")), NONE),
        proposes("pass a join on", redeem(20, introduction("invited", 30)), TRUSTED),
        proposes("pass a signed return on", readmit(2, 2, 30), ALL),
        proposes("report that it dials a cluster", Command::ConfirmRole { cluster: cluster("waiting") }, "kvw"),
        proposes("certify", issue(5, 5, ROOT), "k"),
        proposes("seal the key", Command::Reseal { root, envelopes: fixture::envelopes([1]) }, "k"),
        proposes("renew another", Command::RequestCertificates { node: 2, requests: requests(30) }, NONE),
        proposes("drain another", Command::Drain { cluster: cluster("us-west"), draining: true }, NONE),
        proposes("remove another's gateway", remove(&[2]), NONE),
        proposes("fence", fence("us-west"), NONE),
        proposes("lift a fence", Command::Unfence { cluster: cluster("us-west") }, NONE),
        proposes("declare", Command::Declare { declaration: Default::default(), gateway: gateway("gw-3") }, NONE),
        proposes("merge", Command::Merge { changes }, NONE),
        proposes("rotate", Command::StartRotation { root: fixture::root(7, [1]) }, NONE),
        proposes("advance", Command::AdvanceRotation { root, from: RotationPhase::Distribute }, NONE),
        proposes("skip", skip_guest(5), NONE),
        proposes("abort", Command::AbortRotation, NONE),
        ("vote", MemberAction::Satisfies(|registry, own| registry.role_of(own).may_vote()), "kvw"),
        (
            "take over",
            MemberAction::Satisfies(|registry, _| registry.prepare_takeover(3, Digest([1; 32])).is_ok()),
            "k",
        ),
        (
            "be a newcomer's contact",
            MemberAction::Satisfies(|registry, _| registry.seed_contacts(1).contains_key(&3)),
            TRUSTED,
        ),
        (
            "relay, and report on gateways",
            MemberAction::Satisfies(|registry, own| !registry.is_untrusted(own)),
            TRUSTED,
        ),
        ("name a client's address", MemberAction::Satisfies(is_trusted_forwarder), TRUSTED),
    ]
}

fn call_cases() -> Vec<Row> {
    let listed = [("*", TRUSTED), ("m*", "kvwgu"), ("m", ALL), ("x m", ALL), ("mm x*", NONE), ("", NONE)];
    let allowed = [
        ("", ALL),
        ("namespaces=shop", TRUSTED),
        ("namespaces!=bank", TRUSTED),
        ("principals=*", TRUSTED),
        ("principals=*/ns/shop/sa/web", TRUSTED),
        ("principals=spiffe://*", TRUSTED),
        ("principals=spiffe://m*", "kvwgu"),
        ("principals=spiffe://m.acme.mesh/*", ALL),
        ("clusters=*", TRUSTED),
        ("clusters=m*", "kvwgu"),
        ("clusters=m", ALL),
        ("clusters=m namespaces=shop", ALL),
        ("clusters=m namespaces=bank", NONE),
        ("region=r1", TRUSTED),
    ];
    let denied = [
        ("namespaces=shop", NONE),
        ("region=r1", NONE),
        ("clusters=m*", NONE),
        ("clusters=x", ALL),
        ("namespaces!=shop", TRUSTED),
        ("principals!=*/sa/web", TRUSTED),
        ("region!=r1", TRUSTED),
        ("clusters!=m*", "kvwgu"),
        ("clusters!=m", ALL),
    ];
    let mut rows = vec![("call any export", MemberAction::Calls(None), TRUSTED)];
    rows.extend(listed.map(|(list, roles)| (list, MemberAction::Calls(Some(list)), roles)));
    rows.extend(allowed.map(|(fields, roles)| (fields, MemberAction::PassesPolicy(AuthzAction::Allow, fields), roles)));
    rows.extend(denied.map(|(fields, roles)| (fields, MemberAction::PassesPolicy(AuthzAction::Deny, fields), roles)));
    rows
}

#[test]
fn each_role_is_allowed_exactly_the_actions_in_the_permission_matrix() {
    let rows: Vec<Row> = [own_cluster_cases(), other_cluster_cases(), call_cases()].into_iter().flatten().collect();
    let members = ROLES.map(|(letter, role)| (letter, with_member(role, letter != 's')));
    for (what, deed, expected) in &rows {
        let allowed: String =
            members.iter().filter(|(_, fed)| is_allowed(fed.clone(), deed)).map(|(letter, _)| letter).collect();
        assert_eq!(allowed, *expected, "{what:?}");
    }
    // Check that every command kind has a row, using the list of kinds in serde's error. The five exceptions are
    // commands that the leader accepts from no member.
    let all = serde_json::from_str::<Command>(r#"{"kind":"?"}"#).expect_err("no such kind").to_string();
    let has_row = |kind: &&str| {
        rows.iter()
            .any(|(_, deed, _)| matches!(deed, MemberAction::Proposes(command) if serde_json::json!(command)["kind"] == **kind))
    };
    let missing: Vec<&str> = all.split('`').skip(3).step_by(2).filter(|kind| !has_row(kind)).collect();
    assert_eq!(
        missing,
        ["found", "require_signatures", "release_addresses", "deny_retired", "forget_expired_keys", "record_roles"]
    );
}

fn allow_export(namespace: &str) -> Command {
    Command::SetExporters { scope: namespace.parse().expect("valid"), clusters: [cluster("m")].into() }
}

/// Returns a federation in which `m` has `role` and the gateways 3 and 4. Gateway 5, of another cluster, waits for its
/// role and certificates.
fn with_member(role: ClusterRole, is_named: bool) -> Federated {
    let mut fed = Federated::with_two_keepers();
    let invitation =
        Invitation { cluster: is_named.then(|| cluster("m")), role: Some(role), uses: 2, ..Invitation::default() };
    fed.changes("us-east", mint(3, Grant::Join(invitation)));
    for key in [3, 4] {
        fed.apply("us-east", redeem(3, fixture::introduction("m", &format!("gw-{key}"), "r1", key))).expect("admitted");
        fed.changes("us-east", issue(key.into(), key, ROOT));
    }
    let envelopes = fixture::envelopes(fed.registry.keepers(&BTreeSet::new()));
    for command in [
        Command::Reseal { root: Digest([ROOT; 32]), envelopes },
        allow_export("given"),
        mint(20, join("invited")),
        mint(5, invite("waiting", |invitation| invitation.if_dialed = true)),
        redeem(5, introduction("waiting", 5)),
    ] {
        fed.apply("us-east", command).expect("accepted");
    }
    fed
}

fn view(registry: &Registry, own: &str, catalog: LocalCatalog) -> View {
    let site = Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: cluster(own),
        locality: "r1".parse().expect("valid"),
    };
    ViewSources {
        site: site.into(),
        registry: registry.clone().into(),
        catalog: catalog.into(),
        forwarders: TrustedForwarders { clusters: TrustedSet::All, ..Default::default() }.into(),
        peers: Default::default(),
        targets: Default::default(),
        health: Default::default(),
        history: Default::default(),
        pod_networks: Default::default(),
        agreement: Default::default(),
        vip_range: None,
        ingress: None,
        health_path: None,
        residency: Default::default(),
        shut_out: None,
        silences: Default::default(),
        has_flat_network: false,
        has_brownout_failover: false,
        has_overload_protection: true,
    }
    .build(1)
}

fn is_trusted_forwarder(registry: &Registry, _: &ClusterName) -> bool {
    let view = view(registry, "us-east", LocalCatalog::default());
    let id = "spiffe://m.acme.mesh/gateway/gw-3".parse().expect("valid");
    identify(&view, PeerCredential::Federation(&id), None, ForwardedClient::default()).is_trusted_forwarder
}

fn condition(field: &str) -> AuthzCondition {
    let (name, value) = field.split_once('=').expect("a field");
    let patterns = [Pattern::of_texts(value).expect("valid")];
    let wanted = if name.ends_with('!') { ValueMatch::none_of(patterns) } else { ValueMatch::any_of(patterns) };
    match name.trim_end_matches('!') {
        "principals" => AuthzCondition::Source(AuthzSource { principals: wanted, ..AuthzSource::default() }),
        "namespaces" => AuthzCondition::Source(AuthzSource { namespaces: wanted, ..AuthzSource::default() }),
        "clusters" => AuthzCondition::Source(AuthzSource { clusters: wanted, ..AuthzSource::default() }),
        _ => AuthzCondition::Text(AuthzAttribute::Region, wanted),
    }
}

fn is_allowed(mut fed: Federated, deed: &MemberAction) -> bool {
    let id = "spiffe://m.acme.mesh/ns/shop/sa/web".parse().expect("valid");
    let name = service("shop/reviews");
    match deed {
        MemberAction::Proposes(command) => fed.apply("m", Command::clone(command)).is_ok(),
        MemberAction::Satisfies(holds) => holds(&fed.registry, &cluster("m")),
        MemberAction::Calls(list) => {
            let export_to = list
                .map(|list| ExportTo(list.split_whitespace().map(|one| one.parse().expect("valid")).collect()).into());
            let local = LocalService {
                exported: true,
                settings: Some(ExportedOptions { export_to, ..Default::default() }.into()),
                ..Default::default()
            };
            fed.changes("us-east", set("shop/reviews", local.to_export()));
            let catalog = LocalCatalog { services: OrdMap::unit(name.clone(), local), ..LocalCatalog::default() };
            let is_admitted = may_call(&view(&fed.registry, "us-east", catalog), &id, &name).is_ok();
            let has_name = view(&fed.registry, "m", LocalCatalog::default()).services.contains_key(&name);
            assert_eq!(
                [has_name, fed.registry.exports_visible_to(&cluster("m")).contains_key(&name)],
                [is_admitted; 2]
            );
            is_admitted
        }
        MemberAction::PassesPolicy(action, fields) => {
            let view = view(&fed.registry, "us-east", LocalCatalog::default());
            let caller = identify(&view, PeerCredential::Federation(&id), None, ForwardedClient::default());
            let request =
                AccessRequest { caller, destination: None, server_name: None, services: &[], port: 80, http: None };
            let rules =
                vec![AuthzRule { when: fields.split_whitespace().map(condition).collect(), ..AuthzRule::default() }];
            let name = &NamespacedName { namespace: name.namespace, name: "a".to_owned() };
            let access_rules = &AccessRules { action: action.clone(), rules };
            evaluate_policies([AppliedPolicy { name, access_rules, waypoint: None }], &request).is_ok()
        }
    }
}
