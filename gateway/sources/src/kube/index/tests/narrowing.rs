//! Tests that a team's objects can only tighten the operator's restrictions, unless the kind's specification lets them
//! relax one.

use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authorization::{AccessRequest, Caller, CallerIdentity, evaluate_policies};
use isthmus_model::rules::http::{RouteBackend, RouteRule};
use isthmus_model::view::{PolicyTarget, View};

use super::tenancy::{SHOP, view_of};
use super::*;
use crate::catalog::{is_limited, is_processed};

const CASES: &str = include_str!("narrowing.yaml");

/// A test case: the operator's objects, the objects of the team `shop`, and a call that the operator's objects refuse.
#[derive(serde::Deserialize)]
struct Case {
    refuses: String,
    operator: Vec<Value>,
    team: Vec<Value>,
    /// The specification that lets the team admit the call.
    specified: Option<String>,
}

fn cases() -> Vec<Case> {
    let with_version = |object: &mut Value| {
        let known = CATALOG_KINDS.iter().find(|(_, kind, ..)| object["kind"] == *kind);
        if object["apiVersion"].is_null() {
            object["apiVersion"] = known.expect("a known kind").3.into();
        }
    };
    let mut cases: Vec<Case> = serde_saphyr::from_str(CASES).expect("YAML");
    cases.iter_mut().flat_map(|case| case.operator.iter_mut().chain(&mut case.team)).for_each(with_version);
    cases
}

fn is_denied(view: &View, target: PolicyTarget<'_>, port: u16, caller: Option<&str>) -> bool {
    let id: Option<SpiffeId> = caller.map(|caller| format!("spiffe://us.acme.mesh/{caller}").parse().expect("valid"));
    let caller = Caller {
        identity: id.as_ref().map_or(CallerIdentity::Anonymous, CallerIdentity::Workload),
        ..Caller::default()
    };
    let request = AccessRequest { caller, destination: None, server_name: None, services: &[], port, http: None };
    evaluate_policies(view.access_rules_for(target, port), &request).is_err()
}

/// Whether a cluster with these objects denies or restricts the named `call`.
fn is_refused(call: &str, operator: &[Value], team: &[Value]) -> bool {
    let options = ReadOptions { has_gateways: true, ..ReadOptions::default() };
    let of_operator = operator.iter().map(|object| {
        created(object, object["metadata"]["namespace"].as_str().unwrap_or("isthmus-system"), 2, &options)
    });
    let of_team = [&objects(SHOP), team].concat().into_iter().map(|object| created(&object, "shop", 1, &options));
    // A later object replaces an earlier object of the same name.
    let catalog = index(of_operator.chain(of_team)).catalog();
    let view = view_of(&catalog, true);
    let workload = "shop/default".parse().expect("valid");
    let pod = PolicyTarget::Workload(Some(&workload), [10, 0, 0, 1].into());
    let gateways = ["shop/public".to_owned().try_into().expect("valid")];
    let at_gateways = || catalog.routes.values().filter(|route| !route.gateways.is_empty());
    let backends = || {
        let rules = at_gateways().flat_map(|route| route.ingress_rules.as_ref().unwrap_or(&route.rules).iter());
        let connections = at_gateways()
            .flat_map(|route| route.ingress_connections.as_ref().unwrap_or(&route.connections))
            .flat_map(|one| one.rules.iter());
        rules.chain(connections).flat_map(RouteRule::backends).collect::<Vec<&RouteBackend>>()
    };
    match call {
        "a workload" => is_denied(&view, pod, 8080, Some("ns/other/sa/web")),
        "another port" => is_denied(&view, pod, 9090, Some("ns/other/sa/web")),
        "plaintext" => is_denied(&view, pod, 8080, None),
        "the internet" => is_denied(&view, PolicyTarget::Ingress(&gateways), 80, None),
        "another issuer" => view.jwt_rules_for(pod, 8080).map(|rule| &rule.issuer).eq(["operator"]),
        "another issuer at another port" => view.jwt_rules_for(pod, 9090).map(|rule| &rule.issuer).eq(["operator"]),
        "what a plug-in refuses" => view.plugins_for(pod).iter().any(|(name, _)| name.namespace != workload.namespace),
        "an unlisted host" => view.egress_for(pod).is_some_and(|egress| egress.registry_only),
        "a plaintext backend" => {
            view.service("shop", "reviews").is_some_and(|service| service.traffic_policy(80).tls.is_some())
        }
        "a second request" => at_gateways().all(|route| is_limited(route) && !format!("{route:?}").contains("9999")),
        "what a processor refuses" => {
            at_gateways().all(|route| is_processed(route) && !format!("{route:?}").contains("9999"))
        }
        "publishing the vault" => backends().iter().all(|backend| backend.service.namespace.as_str() != "bank"),
        other => panic!("{other} is no call"),
    }
}

#[test]
fn every_policy_kind_has_a_test_case() {
    let tried: BTreeSet<ObjectKind> = cases().iter().flat_map(|case| &case.operator).filter_map(kind_of).collect();
    let mut kinds = CATALOG_KINDS.iter().map(|(.., kind)| *kind).filter(|kind| kind.is_policy());
    assert_eq!(kinds.find(|kind| !tried.contains(kind)), None, "add the kind to narrowing.yaml");
}

#[test]
fn team_policy_cannot_allow_call_that_operator_policy_denies() {
    for Case { refuses, operator, team, specified } in cases() {
        assert!(is_refused(&refuses, &operator, &[]), "{refuses}: {operator:?}");
        assert_eq!(is_refused(&refuses, &operator, &team), specified.is_none(), "{refuses}: {team:?}");
    }
}
