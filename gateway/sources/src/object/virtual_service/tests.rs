use std::time::Duration;

use isthmus_model::rules::http::{CALLED_PORT, Match, PathMatch, Redirect, RouteAction};
use isthmus_model::rules::text::TextMatch;
use serde_json::{Value, json};

use super::*;

fn read(spec: Value) -> Result<(HttpRoute, Vec<String>), String> {
    let manifest = json!({"apiVersion": "", "kind": "", "metadata": {}, "spec": spec});
    let mut warnings = Vec::new();
    let manifest = super::super::typed(&manifest, &mut warnings).map_err(|error| error.reason)?;
    let options = ReadOptions { ingress: Some("public".to_owned()), ..ReadOptions::default() };
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: "web".to_owned() };
    let route = convert(manifest, &name, &options, &mut warnings);
    Ok((route.map_err(|error| error.reason)?, warnings.into_iter().map(|warning| warning.reason).collect()))
}

#[test]
fn the_guides_example_splits_requests_between_subsets() {
    let to =
        |subset: &str, weight: u32| json!({"destination": {"host": "reviews", "subset": subset}, "weight": weight});
    let spec = json!({"hosts": ["reviews"], "http": [{"route": [to("v1", 90), to("v2", 10)]}]});
    let (route, warnings) = read(spec).expect("valid");
    let reviews = "shop/reviews".parse().expect("valid");
    assert_eq!((route.parents, warnings.len()), (vec![Parent::Service { service: reviews, port: None }], 0));
    assert_eq!(route.rules[0].name.as_deref(), Some("shop/web#0"));
    let RouteAction::Forward(backends) = &route.rules[0].action else { unreachable!("it forwards") };
    let backends: Vec<_> =
        backends.iter().map(|one| (one.subset.as_ref().map(Label::as_str), one.port, one.weight)).collect();
    assert_eq!(backends, [(Some("v1"), CALLED_PORT, 90), (Some("v2"), CALLED_PORT, 10)]);
}

#[test]
fn matches_are_converted_with_istio_semantics() {
    let matched = |spec: Value| {
        let rule = json!({"match": [spec], "route": [{"destination": {"host": "a"}}]});
        let (route, _) = read(json!({"hosts": ["a"], "http": [rule]})).expect("valid");
        route.rules[0].matches[0].clone()
    };
    assert_eq!(matched(json!({"uri": {"prefix": "/api/v1"}})).path, PathMatch::Start("/api/v1".to_owned()));
    assert_eq!(matched(json!({"uri": {"prefix": "/"}})), Match::default());
    assert!(matched(json!({"uri": {"exact": "/Login"}, "ignoreUriCase": true})).path.matches("/login"));
    let header = |spec: Value| matched(json!({"headers": {"end-user": spec}})).headers[0].value.clone();
    assert_eq!(header(json!({"exact": "jason"})), TextMatch::Exact("jason".to_owned()));
    assert!(header(json!({"prefix": "j.s"})).matches("j.son") && !header(json!({"prefix": "j.s"})).matches("jason"));
    assert!(header(json!({})).matches("anything"));
    let authority = matched(json!({"authority": {"exact": "a.example"}})).headers[0].value.clone();
    assert!(authority.matches("A.example:8080") && !authority.matches("b.a.example"));
    assert_eq!(matched(json!({"withoutHeaders": {"x-old": {}}})).without.len(), 1);
}

#[test]
fn faults_retries_and_timeouts_are_converted() {
    let rule = json!({
        "fault": {"delay": {"fixedDelay": "7s", "percentage": {"value": 50.0}}, "abort": {"httpStatus": 555, "percentage": {"value": 0.1}}},
        "retries": {"attempts": 2, "perTryTimeout": "0.2s", "retryOn": "gateway-error,connect-failure,500"},
        "timeout": "0.5s",
        "route": [{"destination": {"host": "a"}}],
    });
    let (route, _) = read(json!({"hosts": ["a"], "http": [rule]})).expect("valid");
    let rule = &route.rules[0];
    let fault = rule.fault.as_ref().expect("a fault");
    assert_eq!((fault.delay, fault.abort), (Some((Duration::from_secs(7), 500_000)), Some((555, 1_000))));
    assert_eq!(
        (rule.timeout, rule.attempt_timeout),
        (Some(Duration::from_millis(500)), Some(Duration::from_millis(200)))
    );
    assert_eq!(
        rule.retry.as_ref().map(|retry| (retry.attempts, retry.codes.clone())),
        Some((2, vec![500, 502, 503, 504]))
    );
    let rule = json!({"retries": {"attempts": 2, "retryOn": "5xx"}, "route": [{"destination": {"host": "a"}}]});
    let (route, _) = read(json!({"hosts": ["a"], "http": [rule]})).expect("valid");
    assert!(
        route.rules[0].retry.as_ref().is_some_and(|retry| retry.codes.contains(&500) && retry.codes.contains(&503))
    );
}

#[test]
fn virtual_service_bound_to_a_gateway_becomes_an_ingress_route() {
    let rule = json!({"redirect": {"uri": "/new", "authority": "b.example"}});
    let (route, warnings) =
        read(json!({"hosts": ["a.example"], "gateways": ["edge/public"], "http": [rule]})).expect("valid");
    assert_eq!(route.parents, [Parent::Gateway { gateway: "public".to_owned(), section: None }]);
    assert_eq!((route.hostnames.len(), warnings), (1, vec![]));
    assert!(matches!(&route.rules[0].action, RouteAction::Redirect(Redirect { status: 301, .. })));
    let (route, _) = read(json!({"hosts": ["*"], "gateways": ["public"], "http": []})).expect("valid");
    assert!(route.hostnames.is_empty());
}

#[test]
fn tcp_and_tls_routes_match_by_port_and_server_name() {
    let route = json!([{"destination": {"host": "db", "subset": "v1"}, "weight": 80}, {"destination": {"host": "db"}, "weight": 20}]);
    let tls = json!([{"match": [{"port": 443, "sniHosts": ["db.example.com"]}], "route": route}]);
    let spec = json!({"hosts": ["db"], "tls": tls, "tcp": [{"match": [{"port": 5432}], "route": route}]});
    let (route, warnings) = read(spec).expect("valid");
    let read: Vec<_> = route
        .connections
        .iter()
        .map(|one| {
            (one.ports.clone(), one.hosts.len(), one.rules[0].backends().map(|to| to.weight).collect::<Vec<_>>())
        })
        .collect();
    assert_eq!((read, warnings.len()), (vec![(vec![443], 1, vec![80, 20]), (vec![5432], 0, vec![80, 20])], 0));
}

#[test]
fn matches_can_be_restricted_by_gateway_port_and_export_to() {
    let rule = |path: &str, gateways: &[&str]| {
        let one = json!({"uri": {"exact": path}, "port": 80, "gateways": gateways});
        json!({"match": [one], "route": [{"destination": {"host": "a"}}]})
    };
    let http = [rule("/in", &["mesh"]), rule("/out", &["public"]), rule("/both", &["public", "mesh"])];
    let spec = json!({"hosts": ["a"], "gateways": ["mesh", "public"], "http": http, "exportTo": [".", "b"]});
    let (route, warnings) = read(spec).expect("valid");
    let paths = |rules: &[RouteRule]| -> Vec<String> {
        rules.iter().flat_map(|rule| &rule.matches).map(|one| one.path.text().to_owned()).collect()
    };
    assert_eq!((paths(&route.rules), warnings), (vec!["/in".to_owned(), "/both".to_owned()], vec![]));
    assert_eq!(paths(route.ingress_rules.as_deref().expect("others")), ["/out", "/both"]);
    assert_eq!(route.rules[0].matches[0].port, Some(80));
    let clients: Vec<&str> = route.clients.iter().flat_map(|clients| clients.iter()).map(Label::as_str).collect();
    assert_eq!(clients, ["shop", "b"]);
}

#[test]
fn source_workload_match_and_regex_rewrite_are_converted() {
    let rule = json!({
        "match": [{"sourceNamespace": "books", "sourceLabels": {"app": "web"}}],
        "rewrite": {"uriRegexRewrite": {"match": "^/old/(.*)", "rewrite": "/new/\\1"}},
        "route": [{"destination": {"host": "a"}}],
    });
    let (route, _) = read(json!({"hosts": ["a"], "http": [rule]})).expect("valid");
    let RouteRule { matches, rewrite, .. } = &route.rules[0];
    let callers = matches[0].callers.as_deref().expect("some");
    assert_eq!((callers.namespace.as_ref().map(Label::as_str), callers.labels["app"].as_str()), (Some("books"), "web"));
    let written = rewrite.as_ref().map(|rewrite| rewrite.apply(&matches[0].path, "/old/a%2Fb"));
    assert_eq!(written.as_deref(), Some("/new/a%2Fb"));
}

#[test]
fn unsupported_settings_are_rejected_with_a_reason() {
    let http = |rule: Value| json!({"hosts": ["a"], "http": [rule]});
    for (spec, reason) in [
        (http(json!({"rewrite": {"uriRegexRewrite": {"match": "a", "rewrite": "\\1"}}})), "does not have"),
        (
            json!({"hosts": ["a"], "gateways": ["b", "c"], "http": [{"match": [{"gateways": ["b"]}]}]}),
            "a VirtualService for each gateway",
        ),
        (http(json!({"retries": {"attempts": 1, "retryOn": "sometimes"}})), "sometimes is not known"),
        (http(json!({"fault": {"delay": {"exponentialDelay": "1s"}}})), "fixedDelay"),
        (http(json!({"rout": []})), "unknown field"),
        (
            json!({"hosts": ["a"], "tcp": [{"match": [{"sourceSubnet": "10.0.0.0/8"}]}]}),
            "sourceSubnet is not supported",
        ),
        (json!({"hosts": ["a"], "tls": [{"match": [{"port": 443}]}]}), "needs some"),
    ] {
        let refused = read(spec.clone());
        assert!(refused.as_ref().is_err_and(|error| error.contains(reason)), "{spec}: {refused:?}");
    }
    let outside = http(json!({"route": [{"destination": {"host": "www.example.com"}}]}));
    assert!(read(outside).is_ok_and(|(route, _)| route.rules[0].backends().all(|backend| backend.external.is_some())));
}
