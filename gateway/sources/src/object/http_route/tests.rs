use isthmus_model::rules::http::authorizer::CheckProtocol;
use isthmus_model::rules::http::{HeaderField, Parent, PathRewrite, Scheme};
use isthmus_model::rules::pattern::Pattern;
use serde_json::{Value, json};

use super::super::{Object, ObjectKey, ObjectKind, check};
use super::*;

fn read(spec: Value) -> (Result<HttpRoute, String>, Vec<String>) {
    let manifest = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
        "metadata": {"name": "web", "namespace": "shop"}, "spec": spec,
    });
    let namespace = "shop".parse().expect("valid");
    let key = ObjectKey { kind: ObjectKind::HttpRoute, namespace, name: "web".to_owned() };
    let rules = ReadOptions { ingress: Some("public".to_owned()), ..ReadOptions::default() };
    let mut warnings = Vec::new();
    let read = check(&key, &manifest, &rules, &mut warnings).map(|object| match object {
        Object::HttpRoute(route) => route,
        other => panic!("{other:?}"),
    });
    (read.map_err(|remark| remark.reason), warnings.into_iter().map(|remark| remark.reason).collect())
}

#[test]
fn typical_http_route_is_converted() {
    let (route, warnings) = read(json!({
        "parentRefs": [{"name": "public", "sectionName": "https"}],
        "hostnames": ["www.example.com", "*.example.org"],
        "rules": [{
            "matches": [{"path": {"type": "PathPrefix", "value": "/api"}, "method": "GET",
                         "headers": [{"name": "X-Canary", "value": "1"}]}],
            "filters": [
                {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "X-A", "value": "b"}], "remove": ["X-C"]}},
                {"type": "URLRewrite", "urlRewrite": {"path": {"type": "ReplacePrefixMatch", "replacePrefixMatch": "/"}}},
            ],
            "backendRefs": [{"name": "reviews", "port": 9080, "weight": 90}, {"name": "next", "port": 80, "weight": 10}],
            "timeouts": {"request": "1m30s"},
        }, {
            "filters": [{"type": "RequestRedirect", "requestRedirect": {"scheme": "https", "statusCode": 301}}],
        }],
    }));
    let route = route.expect("valid");
    assert_eq!(warnings, Vec::<String>::new());
    assert_eq!(route.parents, [Parent::Gateway { gateway: "public".to_owned(), section: Some(Scheme::Https) }]);
    let rule = &route.rules[0];
    assert_eq!(
        rule.matches[0].headers,
        [NameValueMatch { name: "x-canary".to_owned(), value: TextMatch::Exact("1".to_owned()) }]
    );
    assert_eq!(rule.request_headers.remove, ["x-c"]);
    assert_eq!(rule.rewrite, Some(PathRewrite::Prefix("/".to_owned())));
    assert_eq!(rule.timeout, Some(Duration::from_secs(90)));
    let RouteAction::Forward(backends) = &rule.action else { panic!("{rule:?}") };
    assert_eq!((backends[0].service.to_string().as_str(), backends[0].weight), ("shop/reviews", 90));
    assert!(matches!(&route.rules[1].action, RouteAction::Redirect(redirect) if redirect.status == 301));
    assert_eq!(route.rules[1].matches, [Match::default()], "a rule without matches is for everything");
}

/// A rule that mirrors requests to `next`.
fn mirror(share: Value) -> Value {
    let mut mirror = json!({"backendRef": {"name": "next", "port": 80}});
    mirror.as_object_mut().expect("a mapping").extend(share.as_object().expect("a mapping").clone());
    json!({"filters": [{"type": "RequestMirror", "requestMirror": mirror}]})
}

#[test]
fn rule_can_have_several_mirrors_with_their_own_fractions() {
    let filter = |share| mirror(share)["filters"][0].clone();
    let shares = [json!({}), json!({"percent": 5}), json!({"fraction": {"numerator": 1, "denominator": 1000}})];
    let (route, warnings) =
        read(json!({"rules": [{"filters": shares.map(filter), "backendRefs": [{"name": "a", "port": 80}]}]}));
    let route = route.expect("valid");
    let weights: Vec<u32> = route.rules[0].mirrors.iter().map(|mirror| mirror.weight).collect();
    assert_eq!((weights, warnings), (vec![1_000_000, 50_000, 1_000], Vec::new()));
}

#[test]
fn unsupported_or_invalid_field_rejects_the_route() {
    let rule = |rule: Value| json!({"rules": [rule]});
    for (spec, expected) in [
        (json!({"hostnames": ["10.0.0.1"]}), "not a host name"),
        (json!({"parentRefs": [{"name": "public", "sectionName": "tls"}]}), "the listeners are http and https"),
        (
            rule(json!({"matches": [{"path": {"type": "RegularExpression", "value": "/a)|(b"}}]})),
            "not a regular expression",
        ),
        (
            rule(json!({"matches": [{"path": {"type": "Suffix", "value": "/a"}}]})),
            "use Exact, PathPrefix or RegularExpression",
        ),
        (rule(json!({"matches": [{"path": {"value": "/a/../b"}}]})), "write \"/b\""),
        (rule(json!({"matches": [{"path": {"value": "a"}}]})), "does not begin with a slash"),
        (rule(json!({"matches": [{"method": "get"}]})), "must be one of GET"),
        (rule(json!({"matches": [{"headers": [{"name": "a b", "value": "1"}]}]})), "not a valid header name"),
        (
            rule(json!({"matches": [{"queryParams": [{"type": "Prefix", "name": "a", "value": "1"}]}]})),
            "use Exact or RegularExpression",
        ),
        (rule(mirror(json!({"percent": 101}))), "101 of 100 is not a valid share"),
        (rule(mirror(json!({"fraction": {"numerator": 0, "denominator": 0}}))), "0 of 0 is not a valid share"),
        (rule(mirror(json!({"percent": 1, "fraction": {"numerator": 1}}))), "either percent or fraction"),
        (
            rule(
                json!({"filters": [{"type": "RequestRedirect", "requestRedirect": {}}, mirror(json!({}))["filters"][0]]}),
            ),
            "RequestMirror: a rule that redirects",
        ),
        (
            rule(
                json!({"filters": [{"type": "URLRewrite", "urlRewrite": {}}, {"type": "URLRewrite", "urlRewrite": {}}]}),
            ),
            "twice",
        ),
        (
            rule(json!({"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier":
                {"set": [{"name": "X-Forwarded-Client-Cert", "value": "a"}]}}]})),
            "cannot be written by a route",
        ),
        (
            rule(json!({"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier":
                {"set": [{"name": "a", "value": "b\r\nc: d"}]}}]})),
            "control characters",
        ),
        (rule(json!({"timeouts": {"request": "10"}})), "not a duration"),
        (rule(json!({"timeouts": {"request": "5s", "backendRequest": "10s"}})), "longer than the request"),
        (rule(json!({"retry": {"codes": [200]}})), "must be 400 to 599"),
        (rule(json!({"sessionPersistence": {"type": "Cookie"}})), "use a DestinationRule with consistentHash"),
        (rule(json!({"retry": {"backoff": "soon"}})), "retry.backoff: \"soon\" is not a duration"),
        (rule(json!({"filters": [{"type": "CORS", "cors": {"allowOrigins": ["example.com"]}}]})), "write https://"),
        (
            rule(
                json!({"backendRefs": [{"name": "a", "port": 80, "filters": [{"type": "URLRewrite", "urlRewrite": {}}]}]}),
            ),
            "a backend can change headers only",
        ),
        (json!({"rules": vec![json!({}); 17]}), "16 are allowed"),
    ] {
        let error = read(spec.clone()).0.expect_err(expected);
        assert!(error.contains(expected), "{spec}: {error}");
    }
}

#[test]
fn regex_matches_rewrites_cors_timeouts_and_retries_are_converted() {
    let (route, warnings) = read(json!({
        "rules": [{
            "matches": [{"path": {"type": "RegularExpression", "value": "/v[0-9]+/.*"},
                         "headers": [{"type": "RegularExpression", "name": "User-Agent", "value": ".*Chrome.*"}]}],
            "filters": [
                {"type": "URLRewrite", "urlRewrite": {"hostname": "www.example.com"}},
                {"type": "CORS", "cors": {"allowOrigins": ["https://*.Example.com", "https://www.example.org:443", "https://*"], "allowMethods": ["GET"]}},
            ],
            "backendRefs": [{"name": "reviews", "port": 9080, "filters": [
                {"type": "RequestHeaderModifier", "requestHeaderModifier": {"set": [{"name": "X-A", "value": "b"}]}},
            ]}],
            "timeouts": {"request": "10s", "backendRequest": "2s"},
            "retry": {"codes": [503], "attempts": 9, "backoff": "100ms"},
        }],
    }));
    let route = route.expect("valid");
    let rule = &route.rules[0];
    assert!(rule.matches[0].path.matches("/v2/users") && !rule.matches[0].path.matches("/v2"));
    assert_eq!(rule.host.as_deref(), Some("www.example.com"));
    assert_eq!((rule.timeout, rule.attempt_timeout), (Some(Duration::from_secs(10)), Some(Duration::from_secs(2))));
    let expected =
        Retry { attempts: RETRIES_MAX, codes: vec![503], grpc_codes: Vec::new(), pause: Duration::from_millis(100) };
    assert_eq!(rule.retry, Some(expected));
    assert_eq!(warnings, ["retry.attempts: 9: a request is sent again 5 times at most"]);
    let cors = rule.cors.as_ref().expect("there");
    let TextMatch::Regex(origin) = &cors.origins[0] else { panic!("{cors:?}") };
    assert!(origin.matches("https://a.b.example.com") && !origin.matches("https://example.com"));
    assert_eq!(cors.origins[1], TextMatch::Exact("https://www.example.org".to_owned()));
    assert_eq!((cors.max_age, cors.credentials), (5, false));
    let RouteAction::Forward(backends) = &rule.action else { panic!("{rule:?}") };
    let headers = backends[0].headers.as_ref().expect("there");
    assert_eq!(headers.request.set, [HeaderField { name: "x-a".to_owned(), value: "b".to_owned() }]);
}

#[test]
fn invalid_backend_keeps_its_weight() {
    for (backend, expected) in [
        (json!({"name": "a", "port": 80, "weight": 10, "namespace": "Other"}), "backendRefs.namespace"),
        (json!({"name": "a", "weight": 10}), "needs a port"),
        (json!({"name": "a", "port": 80, "weight": 10, "kind": "Bucket"}), "use Service or ServiceImport"),
    ] {
        let spec = json!({"rules": [{"backendRefs": [{"name": "b", "port": 80, "weight": 90}, backend]}]});
        let (route, warnings) = read(spec);
        let RouteAction::Forward(backends) = &route.as_ref().expect("valid").rules[0].action else {
            panic!("it forwards")
        };
        assert_eq!(backends[1], RouteBackend::invalid(10));
        assert!(warnings[0].contains(expected) && warnings[0].contains("with 500"), "{warnings:?}");
    }
}

#[test]
fn unknown_parent_is_ignored_with_a_warning() {
    let parents = json!({"parentRefs": [
        {"name": "other"}, {"kind": "Service", "name": "reviews"}, {"kind": "Bucket", "group": "", "name": "reviews"},
    ]});
    let (route, warnings) = read(parents);
    assert_eq!(route.expect("valid").parents.len(), 1);
    assert!(warnings[0].contains("`ingress.gateway` is \"public\""));
    assert!(
        warnings[1].contains("has no effect") && warnings[1].contains("the group of Service is \"\""),
        "{warnings:?}"
    );
    assert!(warnings[2].contains("routes are for gateways and services"), "{warnings:?}");
}

#[test]
fn service_and_service_import_are_valid_parents() {
    let (route, warnings) = read(json!({
        "parentRefs": [
            {"group": "", "kind": "Service", "name": "reviews", "port": 9080},
            {"group": "multicluster.x-k8s.io", "kind": "ServiceImport", "name": "ratings", "namespace": "books"},
            {"name": "public"},
        ],
        "hostnames": ["www.example.com"],
        "rules": [{"backendRefs": [{"name": "next", "port": 80}]}],
    }));
    assert_eq!(warnings, Vec::<String>::new(), "the gateway goes by the host");
    let service = |name: &str, port| Parent::Service { service: name.parse().expect("valid"), port };
    let gateway = Parent::Gateway { gateway: "public".to_owned(), section: None };
    let expected = [service("shop/reviews", Some(9080)), service("books/ratings", None), gateway];
    assert_eq!(route.expect("valid").parents, expected);
    let (route, warnings) = read(json!({
        "parentRefs": [{"group": "", "kind": "Service", "name": "reviews"}], "hostnames": ["www.example.com"],
    }));
    assert!(route.is_ok() && warnings[0].contains("hostnames have no effect"), "{warnings:?}");
}

#[test]
fn invalid_parent_or_connect_match_for_a_service_rejects_the_route() {
    let parent = |more: Value| {
        let mut parent = json!({"group": "", "kind": "Service", "name": "reviews"});
        parent.as_object_mut().expect("a mapping").extend(more.as_object().expect("a mapping").clone());
        json!({"parentRefs": [parent]})
    };
    let connect = json!([{"matches": [{"method": "CONNECT"}]}]);
    let mut connecting = parent(json!({}));
    connecting["rules"] = connect.clone();
    for (spec, expected) in [
        (parent(json!({"namespace": "Other"})), "parentRefs.namespace"),
        (parent(json!({"port": 0})), "from 1 to 65535"),
        (parent(json!({"name": "a.b"})), "parentRefs.name"),
        (json!({"parentRefs": [{"name": "public", "port": 80}]}), "chosen by sectionName"),
        (json!({"parentRefs": vec![json!({"name": "public"}); 33]}), "32 are allowed"),
        (connecting, "the rule would never hold"),
    ] {
        let error = read(spec.clone()).0.expect_err(expected);
        assert!(error.contains(expected), "{spec}: {error}");
    }
    let at_gateway = json!({"parentRefs": [{"name": "public"}], "rules": connect});
    assert!(read(at_gateway).0.is_ok(), "as before");
}

#[test]
fn durations_are_parsed_in_gateway_api_format() {
    for (text, expected) in [
        ("10s", Some(10_000)),
        ("500ms", Some(500)),
        ("1h1m1s1ms", Some(3_661_001)),
        ("0s", None),
        ("24h", Some(86_400_000)),
    ] {
        assert_eq!(duration("timeouts.request", text).expect(text), expected.map(Duration::from_millis), "{text}");
    }
    for text in ["", "s", "1", "1.5s", "-1s", "1d", "25h", "24h1ms", "123456ms", "1 s"] {
        assert!(duration("timeouts.request", text).is_err(), "{text}");
    }
}

#[test]
fn grpc_method_matches_are_converted_to_path_matches() {
    let read = |rule: Value| {
        let manifest = json!({
            "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GRPCRoute",
            "metadata": {"name": "web", "namespace": "shop"}, "spec": {"rules": [rule]},
        });
        let key = ObjectKey {
            kind: ObjectKind::GrpcRoute,
            namespace: "shop".parse().expect("valid"),
            name: "web".to_owned(),
        };
        check(&key, &manifest, &ReadOptions::default(), &mut Vec::new()).map_err(|error| error.reason)
    };
    let calls = ["/shop.Reviews/Get", "/shop.Reviews/List", "/shop.Ratings/Get", "/shop.ReviewsV2/Get"];
    for (method, expected) in [
        (json!({"service": "shop.Reviews", "method": "Get"}), [true, false, false, false]),
        (json!({"service": "shop.Reviews"}), [true, true, false, false]),
        (json!({"method": "Get"}), [true, false, true, true]),
        (json!({"type": "RegularExpression", "service": "shop.Re.*"}), [true, true, false, true]),
        (
            json!({"type": "RegularExpression", "method": "Get|List", "service": "shop.Reviews"}),
            [true, true, false, false],
        ),
    ] {
        let route = read(json!({"matches": [{"method": method}]}));
        let Ok(Object::HttpRoute(route)) = route else { panic!("{method}: {route:?}") };
        assert_eq!(calls.map(|call| route.rules[0].matches[0].path.matches(call)), expected, "{method}");
    }
    for (rule, expected) in [
        (json!({"matches": [{"method": {}}]}), "needs a service or a method"),
        (json!({"matches": [{"method": {"service": "shop/Reviews"}}]}), "is neither a service"),
        (json!({"matches": [{"path": {"value": "/"}}]}), "unknown field `path`"),
        (json!({"filters": [{"type": "URLRewrite", "urlRewrite": {}}]}), "use an HTTPRoute"),
    ] {
        let error = read(rule.clone()).expect_err(expected);
        assert!(error.contains(expected), "{rule}: {error}");
    }
}

#[test]
fn tls_route_matches_by_server_name_and_tcp_route_allows_no_matches() {
    let read = |kind: ObjectKind, spec: Value| {
        let manifest = json!({
            "apiVersion": "gateway.networking.k8s.io/v1alpha2", "kind": format!("{kind:?}"),
            "metadata": {"name": "db", "namespace": "shop"}, "spec": spec,
        });
        let key = ObjectKey { kind, namespace: "shop".parse().expect("valid"), name: "db".to_owned() };
        check(&key, &manifest, &ReadOptions::default(), &mut Vec::new()).map_err(|error| error.reason)
    };
    let backends =
        json!([{"backendRefs": [{"name": "db", "port": 5432, "weight": 9}, {"name": "db-next", "port": 5432}]}]);
    let parents = json!([{"group": "", "kind": "Service", "name": "db"}]);
    let spec = json!({"parentRefs": parents, "hostnames": ["db.example.com"], "rules": backends});
    let Ok(Object::HttpRoute(route)) = read(ObjectKind::TlsRoute, spec.clone()) else { panic!("valid") };
    assert_eq!(route.hostnames, ["db.example.com".parse().expect("valid")]);
    assert_eq!(route.rules[0].backends().map(|backend| backend.weight).collect::<Vec<_>>(), [9, 1]);
    for (kind, spec, expected) in [
        (ObjectKind::TcpRoute, spec, "use a TLSRoute"),
        (ObjectKind::TcpRoute, json!({"rules": []}), "spec.rules has 0 entries"),
        (ObjectKind::TcpRoute, json!({"rules": [{"matches": []}]}), "unknown field `matches`"),
    ] {
        let error = read(kind, spec.clone()).expect_err(expected);
        assert!(error.contains(expected), "{spec}: {error}");
    }
}

/// An `ExternalAuth` filter with these settings for HTTP, which forwards 16 bytes of a body.
fn external_auth(http: &Value) -> Value {
    let backend = json!({"name": "checker", "port": 80});
    let spec = json!({"protocol": "HTTP", "backendRef": backend, "http": http, "forwardBody": {"maxSize": 16}});
    json!({"type": "ExternalAuth", "externalAuth": spec})
}

#[test]
fn external_auth_refuses_long_bodies_and_copies_only_listed_headers() {
    for (http, copied, is_reported) in [
        (json!({}), Vec::new(), true),
        (json!({"allowedResponseHeaders": []}), Vec::new(), false),
        (json!({"allowedResponseHeaders": ["X-User"]}), vec![Pattern::Exact("x-user".to_owned())], false),
    ] {
        let spec = json!({"rules": [{"filters": [external_auth(&http)]}]});
        let (route, warnings) = read(spec);
        let authorizer = route.expect("valid").rules[0].authorizer.clone().expect("an authorizer");
        assert_eq!(authorizer.body.map(|body| (body.max_len, body.allow_partial)), Some((16, false)));
        let CheckProtocol::Http(check) = &authorizer.protocol else { panic!("{authorizer:?}") };
        assert_eq!(check.to_application, copied);
        assert_eq!(warnings.len(), usize::from(is_reported), "{warnings:?}");
    }
}

#[test]
fn rule_with_a_filter_that_cannot_be_applied_responds_with_500() {
    let copying = |name: &str| external_auth(&json!({"allowedResponseHeaders": [name]}));
    let on_backend = json!({"name": "a", "port": 80, "filters": [copying("a")]});
    for (rule, expected) in [
        (json!({"filters": [{"type": "RequestMirror"}]}), "missing field `requestMirror`"),
        (json!({"filters": [{"type": "ExtensionRef", "extensionRef": {}}]}), "unknown variant `ExtensionRef`"),
        (json!({"filters": [copying("Content-Length")]}), "controls the connection"),
        (json!({"filters": [copying("HTTP2-Settings")]}), "controls the connection"),
        (json!({"filters": [copying(":authority")]}), "allowedResponseHeaders"),
        (json!({"filters": [copying("a"), copying("b")]}), "twice"),
        (json!({"backendRefs": [on_backend]}), "a backend can change headers only"),
    ] {
        let (route, warnings) = read(json!({"rules": [rule, {"backendRefs": [{"name": "a", "port": 80}]}]}));
        let rules = route.expect(expected).rules;
        assert!(matches!(&rules[0].action, RouteAction::Respond(response) if response.status == 500), "{rule}");
        assert!(matches!(rules[1].action, RouteAction::Forward(_)), "{rule}");
        assert!(matches!(&warnings[..], [only] if only.contains(expected)), "{rule}: {warnings:?}");
    }
}
