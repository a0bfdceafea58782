use std::time::Duration;

use isthmus_model::rules::telemetry::{CallCounts, Edge};
use serde_json::{Value, json};
use tower::ServiceExt;

use super::*;
use crate::observe::state::fixture::World;

fn namespace(name: &str) -> ReadScope {
    ReadScope::Namespace(name.parse().expect("valid"))
}

fn tapping(name: &str) -> ReadScope {
    ReadScope::Tap(name.parse().expect("valid"))
}

/// Sends `METHOD PATH`, and returns the status and the answer.
async fn ask(world: &World, scope: &ReadScope, line: &str, body: &Value) -> (u16, Value) {
    let (method, path) = line.split_once(' ').expect("a request line");
    let request = Request::builder().method(method).uri(path).extension(KubernetesReader::for_test(scope.clone()));
    let request = request.body(Body::from(body.to_string())).expect("valid");
    let Ok(response) = reader_router(world.state.clone()).oneshot(request).await;
    let status = response.status().as_u16();
    let body = to_bytes(response.into_body(), usize::MAX).await.expect("a body");
    (status, serde_json::from_slice(&body).unwrap_or_default())
}

fn call(from: &str, to: &str) -> Value {
    json!({ "from": from, "to": to, "port": null, "method": "GET", "path": "/", "send": false, "local": false })
}

fn with(mut object: Value, field: &str, value: Value) -> Value {
    object[field] = value;
    object
}

#[tokio::test]
async fn no_reader_changes_anything_or_sees_tokens_or_recorded_paths() {
    let world = World::sample();
    let revision = world.registry.lock().revision();
    let own = || call("shop/web", "shop/reviews");
    let requests = [
        ("POST /v1/clusters/us-west", json!({ "action": "leave", "now": true })),
        ("POST /v1/clusters/us-west/test", Value::Null),
        ("POST /v1/backup", Value::Null),
        ("POST /v1/tokens", Value::Null),
        ("DELETE /v1/ca/rotation", Value::Null),
        ("POST /v1/log", Value::Null),
        ("POST /v1/sidecar", Value::Null),
        ("POST /v1/calls", Value::Null),
        ("GET /v1/tokens", Value::Null),
        ("GET /v1/tokens?all", Value::Null),
        ("HEAD /v1/tokens", Value::Null),
        ("GET /v1/config", Value::Null),
        ("GET /v1/diagnosis", Value::Null),
        ("POST /v1/explain", with(own(), "send", json!(true))),
        ("POST /v1/explain", with(own(), "cluster", json!("us-west"))),
        ("POST /v1/explain", with(own(), "entry", json!({ "sidecar": "10.0.0.9" }))),
    ];
    for scope in [ReadScope::Cluster, namespace("shop"), tapping("shop")] {
        for (line, body) in &requests {
            assert_eq!(ask(&world, &scope, line, body).await.0, 403, "{scope:?}: {line} {body}");
        }
    }
    assert_eq!(world.registry.lock().revision(), revision);
}

#[tokio::test]
async fn only_the_cluster_reader_sees_the_federation() {
    let world = World::sample();
    for path in [
        "status",
        "clusters",
        "registry",
        "audit",
        "overview",
        "overview/services/shop/reviews",
        "graph",
        "traffic?history=true",
    ] {
        let line = format!("GET /v1/{path}");
        assert_eq!(ask(&world, &ReadScope::Cluster, &line, &Value::Null).await.0, 200, "{path}");
        let (status, refusal) = ask(&world, &namespace("shop"), &line, &Value::Null).await;
        assert!(status == 403 && refusal.to_string().contains("isthmus-reader"), "{path}: {refusal}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_team_sees_other_namespaces_only_as_its_callers_and_callees() {
    let world = World::sample();
    let edges = [("shop/web", "bank/pay"), ("bank/pay", "shop/reviews"), ("bank/pay", "shops/list")];
    let edges = edges.map(|(source, service)| {
        let edge = Edge { source: source.into(), service: service.into(), ..Edge::default() };
        (edge, CallCounts { count: 10, ..CallCounts::default() })
    });
    world.state.live.record_calls("sidecar", Duration::from_secs(1), edges);
    let read = async |team: &str, path: &str| ask(&world, &namespace(team), &format!("GET {path}"), &Value::Null).await;

    let (_, traffic) = read("shop", "/v1/traffic").await;
    let calls = traffic["calls"].as_array().expect("a list");
    let mut called: Vec<_> = calls.iter().map(|calls| calls["service"].as_str().expect("a name")).collect();
    called.sort_unstable();
    assert_eq!(called, ["bank/pay", "shop/reviews"]);

    assert_eq!(read("shop", "/v1/services").await.1["services"][0]["name"], "shop/reviews");
    assert_eq!(read("shop", "/v1/endpoints/shop/reviews").await.0, 200);
    assert_eq!(read("bank", "/v1/services").await.1, json!({ "services": [] }));
    assert_eq!(read("bank", "/v1/problems").await.1, json!({ "problems": [], "suppressed": 0 }));
    for path in ["/v1/endpoints/shop/reviews", "/v1/endpoints/%73hop/reviews"] {
        assert_eq!(read("bank", path).await.0, 403, "{path}");
    }
    assert_eq!(read("bank", "/v1/endpoints/bank/../shop/reviews").await.0, 404);
}

#[tokio::test]
async fn dry_runs_start_in_the_own_namespace_and_suggest_only_its_names() {
    let world = World::sample();
    let explain = async |scope: &ReadScope, from, to| ask(&world, scope, "POST /v1/explain", &call(from, to)).await;
    assert_eq!(explain(&namespace("bank"), "bank/pay", "shop/reviews").await.0, 200);
    assert_eq!(explain(&namespace("bank"), "shop/web", "bank/pay").await.0, 403);

    for (scope, from, to, is_suggested) in [
        (ReadScope::Cluster, "bank/pay", "bank/reviews", true),
        (namespace("shop"), "shop/web", "shop/reveiws", true),
        (namespace("bank"), "bank/pay", "bank/reviews", false),
    ] {
        let (_, explanation) = explain(&scope, from, to).await;
        assert_eq!(explanation.to_string().contains("shop/reviews"), is_suggested, "{scope:?}: {explanation}");
    }
}

#[tokio::test]
async fn a_team_gets_only_verdicts_about_a_service_that_it_does_not_call() {
    let world = World::sample();
    let on_port = |from, port| with(call(from, "shop/reviews"), "port", json!(port));
    for (scope, from, has_details) in [
        (ReadScope::Cluster, "bank/pay", true),
        (namespace("shop"), "shop/web", true),
        (namespace("bank"), "bank/pay", false),
    ] {
        let (_, wrong_port) = ask(&world, &scope, "POST /v1/explain", &on_port(from, Some(1))).await;
        assert_eq!(wrong_port["steps"][0]["state"], "bad");
        assert_eq!(wrong_port.to_string().contains("it has 80"), has_details, "{scope:?}: {wrong_port}");
        let (_, found) = ask(&world, &scope, "POST /v1/explain", &on_port(from, None)).await;
        assert_eq!(found.to_string().contains("us-west"), has_details, "{scope:?}: {found}");
    }

    let edge = Edge { source: "bank/batch".into(), service: "shop/reviews".into(), ..Edge::default() };
    let calls = CallCounts { count: 10, ..CallCounts::default() };
    world.state.live.record_calls("sidecar", Duration::from_secs(1), [(edge, calls)]);
    let (_, callee) = ask(&world, &namespace("bank"), "POST /v1/explain", &on_port("bank/pay", Some(1))).await;
    assert!(callee.to_string().contains("it has 80"), "{callee}");
}

#[tokio::test]
async fn a_tap_needs_its_own_right_in_the_namespace_of_the_service() {
    let world = World::sample();
    let tap = json!({ "id": 1, "service": "shop/reviews", "from": null, "filter": "all" });
    for (scope, status) in
        [(ReadScope::Cluster, 403), (namespace("shop"), 403), (tapping("bank"), 403), (tapping("shop"), 200)]
    {
        assert_eq!(ask(&world, &scope, "POST /v1/tap", &tap).await.0, status, "{scope:?}");
    }
    assert_eq!(ask(&world, &tapping("shop"), "GET /v1/services", &Value::Null).await.0, 403);
}

#[tokio::test]
async fn a_team_may_ask_whether_global_names_resolve() {
    let (status, answer) = ask(&World::sample(), &namespace("shop"), "GET /v1/names", &Value::Null).await;
    assert!(status == 404 && answer.to_string().contains("not in a pod"), "{answer}");
}
