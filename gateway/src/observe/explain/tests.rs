use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::health::{PeerHealth, PeerTable};
use isthmus_model::value::time::UnixMillis;

use super::*;
use crate::observe::state::fixture::World;

fn proxy() -> Proxy {
    Proxy {
        workload: "shop/productpage".to_owned(),
        address: [127, 0, 11, 9].into(),
        attached_for_ms: 60_000,
        behind_for_ms: None,
        certificate_ends: None,
        gateway: None,
        version: Some("1.2.3".to_owned()),
        silent_for_ms: None,
        clock_ahead_ms: Some(20),
        plugins: Vec::new(),
    }
}

fn explain_request(to: &str, port: Option<u16>) -> ExplainRequest {
    ExplainRequest {
        host: None,
        from: "shop/productpage".parse().expect("valid"),
        to: to.parse().expect("valid"),
        port,
        method: "GET".to_owned(),
        path: "/".to_owned(),
        send: false,
        local: false,
        without: None,
        cluster: None,
        entry: None,
    }
}

fn sample_snapshot() -> GatewaySnapshot {
    let mut now = World::sample().state.read(SystemTime::now().into());
    now.is_in_pod = true;
    now
}

/// Returns the name and text of the step that fails, and the remedy.
fn failure(
    asked: &ExplainRequest,
    caller: Option<Proxy>,
    dry_run_result: Option<DryRunResult>,
) -> Option<(String, String, String)> {
    failure_at(&sample_snapshot(), asked, caller, dry_run_result)
}

fn failure_at(
    now: &GatewaySnapshot,
    asked: &ExplainRequest,
    caller: Option<Proxy>,
    dry_run_result: Option<DryRunResult>,
) -> Option<(String, String, String)> {
    let proxies: Vec<Proxy> = caller.into_iter().collect();
    let caller =
        &ExplainedCaller { first_hop: OutboundHop::Sidecar, sidecars: proxies.iter().collect(), instances: Vec::new() };
    let facts = Facts {
        now,
        asked,
        caller,
        proxies: &proxies,
        readable: None,
        dns_error: None,
        dry_run_result,
        moved_calls: Vec::new(),
        bypassed_routes: Vec::new(),
    };
    let Explanation { works, steps, remedy, .. } = explain(&facts);
    assert_eq!(steps.len(), 7);
    let bad = steps.into_iter().find(|step| step.state == StepState::Bad);
    assert!(!works || bad.is_none());
    bad.map(|step| (step.name, step.text, remedy.expect("a remedy")))
}

fn dry_run_result(cause: Cause, reason: &str) -> Option<DryRunResult> {
    let reason = reason.to_owned();
    Some(DryRunResult {
        cause: cause.into(),
        reason,
        backend: "shop/reviews:80".to_owned(),
        cluster: "us-west".to_owned(),
        upstream: "127.0.0.1:7".to_owned(),
        ..DryRunResult::default()
    })
}

#[test]
fn each_failure_cause_is_reported_at_its_step() {
    let reviews = explain_request("shop/reviews", Some(80));
    let step =
        |asked: &ExplainRequest, caller, dry_run_result| failure(asked, caller, dry_run_result).map(|(step, ..)| step);
    for asked in [explain_request("shop/none", None), explain_request("shop/reviews", Some(81))] {
        assert_eq!(step(&asked, Some(proxy()), None).as_deref(), Some("name"));
    }
    assert_eq!(step(&reviews, None, None).as_deref(), Some("catalog"));
    let silent = Proxy { silent_for_ms: Some(30_000), ..proxy() };
    assert_eq!(step(&reviews, Some(silent), None).as_deref(), Some("catalog"));
    let astray = Proxy { clock_ahead_ms: Some(-3_600_000), ..proxy() };
    let (_, text, _) =
        failure(&reviews, Some(astray.clone()), dry_run_result(Cause::Identity, "a reason")).expect("it fails");
    assert!(text.contains("60 min behind"), "{text}");
    assert_eq!(step(&reviews, Some(astray), dry_run_result(Cause::None, "")), None, "it works");
    assert_eq!(step(&reviews, Some(proxy()), None).as_deref(), Some("catalog"), "no answer");
    for (cause, expected) in [
        (Cause::Route, "route"),
        (Cause::Connection, "gateway"),
        (Cause::Identity, "identity"),
        (Cause::Policy, "policy"),
        (Cause::Instance, "instance"),
    ] {
        let (step, text, _) = failure(&reviews, Some(proxy()), dry_run_result(cause, "a reason")).expect("it fails");
        assert!(step == expected && text.contains("a reason"), "{step}: {text}");
    }
    assert_eq!(step(&reviews, Some(proxy()), dry_run_result(Cause::None, "")), None);
}

#[test]
fn a_dns_failure_of_the_caller_is_reported_first() {
    let lost = dry_run_result(Cause::Connection, "a reason")
        .map(|dry_run_result| DryRunResult { unresolved: "no such name".to_owned(), ..dry_run_result });
    let (step, text, remedy) =
        failure(&explain_request("shop/reviews", Some(80)), Some(proxy()), lost).expect("it fails");
    assert!(step == "name" && text.ends_with("reviews.shop.svc.clusterset.local: no such name"), "{step}: {text}");
    assert!(remedy.contains("dnsPolicy"), "{remedy}");
}

#[test]
fn remedy_for_connection_timeout_mentions_network_policy() {
    for cluster in ["us-west", "us-east"] {
        let silent = dry_run_result(Cause::Connection, "no answer in time")
            .map(|dry_run_result| DryRunResult { cluster: cluster.to_owned(), ..dry_run_result });
        let (.., remedy) =
            failure(&explain_request("shop/reviews", Some(80)), Some(proxy()), silent).expect("it fails");
        assert!(remedy.contains("NetworkPolicy"), "{remedy}");
    }
}

#[test]
fn remedy_for_refusal_names_the_application_and_a_network_policy_that_could_be_between() {
    let asked = explain_request("shop/reviews", Some(80));
    let refused = |cluster: &str, upstream: &str| {
        let result = dry_run_result(Cause::Instance, "Connection refused");
        result.map(|result| DryRunResult { cluster: cluster.to_owned(), upstream: upstream.to_owned(), ..result })
    };
    let mut now = sample_snapshot();
    for (is_in_pod, result, has_policy) in [
        (true, refused("us-east", "127.0.11.30:8080"), true),
        (true, refused("us-west", "127.0.0.1:7"), true),
        // The instance's sidecar has answered.
        (true, refused("us-east", "127.0.11.21:15006"), false),
        (false, refused("us-east", "127.0.11.30:8080"), false),
    ] {
        now.is_in_pod = is_in_pod;
        let (.., remedy) = failure_at(&now, &asked, Some(proxy()), result).expect("it fails");
        assert!(remedy.contains("the application runs"), "{remedy}");
        assert_eq!(remedy.contains("NetworkPolicy"), has_policy, "{remedy}");
    }

    let caller = ExplainedCaller { first_hop: OutboundHop::Direct, sidecars: Vec::new(), instances: Vec::new() };
    let facts = Facts {
        now: &sample_snapshot(),
        asked: &asked,
        caller: &caller,
        proxies: &[],
        readable: None,
        dns_error: None,
        dry_run_result: refused("us-east", "127.0.11.21:8080"),
        moved_calls: Vec::new(),
        bypassed_routes: Vec::new(),
    };
    let Bad(_, remedy) = facts.check_instance() else { panic!("it fails") };
    assert!(remedy.contains("the application runs") && remedy.contains("rejects the gateways"), "{remedy}");
}

#[test]
fn remedy_for_policy_denial_names_the_principal_to_allow() {
    let asked = explain_request("shop/reviews", Some(80));
    let remedy = |dry_run_result| failure(&asked, Some(proxy()), dry_run_result).expect("it fails").2;
    let allow = "in us-west, let the policies allow the principal us-east.acme.mesh/ns/shop/sa/productpage";
    assert_eq!(remedy(dry_run_result(Cause::Policy, "no")), allow);
    let named = remedy(dry_run_result(Cause::Policy, "AuthorizationPolicy shop/closed there denies it"));
    assert_eq!(
        named,
        format!("{allow}: `kubectl --context CONTEXT_OF_us-west -n shop edit authorizationpolicy closed`")
    );
    let unproven = dry_run_result(Cause::Policy, "no token")
        .map(|dry_run_result| DryRunResult { status: NO_TOKEN, ..dry_run_result });
    assert!(remedy(unproven).contains("token"));
}

#[test]
fn identity_failure_is_attributed_to_certificate_expiry_or_clock_skew() {
    let asked = explain_request("shop/reviews", Some(80));
    let distrust = || dry_run_result(Cause::Identity, "a reason");
    let expired = Proxy { certificate_ends: Some(UnixMillis(1)), ..proxy() };
    let (_, text, remedy) = failure(&asked, Some(expired), distrust()).expect("it fails");
    assert!(text.contains("has expired") && remedy.contains("status.podIP=127.0.11.9"), "{text}: {remedy}");

    let west = PeerHealth { clock_ahead: Some(-600_000), ..PeerHealth::default() };
    let mut now = sample_snapshot();
    now.peers = Arc::new(PeerTable::unit(2, west));
    let (_, text, _) = failure_at(&now, &asked, Some(proxy()), distrust()).expect("it fails");
    assert_eq!(text, "the clock of us-west's gateway is 10 min behind this gateway's");
    assert!(now.problems().problems.iter().any(|problem| problem.reason.contains("10 min behind")));
}

#[test]
fn remedy_for_unreachable_cluster_shows_its_address_instead_of_the_relay() {
    let mut now = sample_snapshot();
    let mut service = Service::clone(now.snapshot.service("shop", "reviews").expect("known"));
    service.endpoints = Arc::from([]);
    for gateway in Arc::make_mut(&mut service.remotes[0].cluster).gateways.values_mut() {
        gateway.reach = Reach::Down;
        gateway.east_west = ([127, 0, 0, 9], 15012).into();
    }
    Arc::make_mut(&mut now.snapshot).insert(Arc::new(service));
    let asked = explain_request("shop/reviews", Some(80));
    let closed = dry_run_result(Cause::Connection, "closed");
    let (.., remedy) = failure_at(&now, &asked, Some(proxy()), closed).expect("it fails");
    assert!(remedy.contains(&format!("us-east reaches {};", now.registry.nodes()[&2].east_west)), "{remedy}");
}
