mod service;

use std::sync::Arc;

use imbl::OrdMap;
use proptest::prelude::*;

use super::*;
use crate::name::NamespacedName;
use crate::rules::{RouteKind, RouteName};

#[derive(Clone, Debug, Default)]
struct Asked {
    path: String,
    method: String,
    headers: Vec<(String, String)>,
    query: Vec<(String, String)>,
}

impl RoutableRequest for Asked {
    fn path(&self) -> &str {
        &self.path
    }

    fn method(&self) -> &str {
        &self.method
    }

    fn has_port(&self, port: u16) -> bool {
        port == 80
    }

    fn has_header(&self, name: &str, value: &TextMatch) -> bool {
        self.headers.iter().any(|(known, text)| known == name && value.matches(text))
    }

    fn has_parameter(&self, name: &str, value: &TextMatch) -> bool {
        self.query.iter().find(|(known, _)| known == name).is_some_and(|(_, text)| value.matches(text))
    }
}

fn get(path: &str) -> Asked {
    Asked { path: path.to_owned(), method: "GET".to_owned(), ..Asked::default() }
}

fn to(service: &str) -> RouteAction {
    RouteAction::Forward(vec![RouteBackend::new(format!("shop/{service}").parse().expect("valid"), 80, 1)])
}

fn rule(matches: Vec<Match>, action: RouteAction) -> RouteRule {
    RouteRule::new(matches, action)
}

fn prefix(path: &str) -> Match {
    Match { path: PathMatch::Prefix(path.to_owned()), ..Match::default() }
}

fn exact(path: &str) -> Match {
    Match { path: PathMatch::Exact(path.to_owned()), ..Match::default() }
}

fn regex(text: &str) -> PathMatch {
    PathMatch::Regex(text.parse().expect("valid"))
}

fn condition(name: &str, value: &str) -> NameValueMatch {
    NameValueMatch { name: name.to_owned(), value: TextMatch::Exact(value.to_owned()) }
}

fn public(section: Option<Scheme>) -> Parent {
    Parent::Gateway { gateway: "public".to_owned(), section }
}

fn route(hosts: &[&str], rules: Vec<RouteRule>) -> HttpRoute {
    let hostnames = hosts.iter().map(|host| host.parse().expect("valid")).collect();
    HttpRoute { parents: vec![public(None)], hostnames, rules: rules.into(), ..HttpRoute::default() }
}

fn routes(routes: Vec<HttpRoute>) -> RouteTable {
    let named = routes.into_iter().enumerate().map(|(number, route)| {
        let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: format!("r{number}") };
        let name = RouteName { kind: RouteKind::Http, name };
        (name, Arc::new(route))
    });
    RouteTable::for_gateway(&named.collect::<OrdMap<_, _>>(), "public", None)
}

/// The service that a request goes to.
fn found(routes: &RouteTable, host: &str, asked: &Asked) -> String {
    let rule = routes.match_request(Scheme::Https, host, asked);
    rule.and_then(|(matched, _)| matched.rule.pick_backend(0))
        .map_or("-".to_owned(), |backend| backend.service.name.to_string())
}

#[test]
fn most_specific_host_wins_and_then_the_most_specific_match() {
    let routes = routes(vec![
        route(&[], vec![rule(vec![Match::default()], to("any"))]),
        route(&["*.example.com"], vec![rule(vec![prefix("/")], to("below"))]),
        route(&["*.a.example.com"], vec![rule(vec![prefix("/")], to("deeper"))]),
        route(
            &["www.example.com"],
            vec![
                rule(vec![prefix("/")], to("root")),
                rule(vec![prefix("/api/"), prefix("/v2")], to("api")),
                rule(vec![exact("/api/health")], to("health")),
                rule(vec![Match { method: Some("POST".to_owned()), ..prefix("/api") }], to("post")),
                rule(vec![Match { headers: vec![condition("x-canary", "1")], ..prefix("/api") }], to("canary")),
                rule(vec![Match { query: vec![condition("v", "2")], ..prefix("/api") }], to("second")),
                rule(vec![Match { path: regex("/v[0-9]+/users"), ..Match::default() }], to("users")),
            ],
        ),
        route(&["only.example.com"], vec![rule(vec![exact("/x")], to("only"))]),
    ]);
    let canary = vec![("x-canary".to_owned(), "1".to_owned())];
    let second = vec![("v".to_owned(), "2".to_owned()), ("v".to_owned(), "3".to_owned())];
    for (host, asked, expected) in [
        ("elsewhere.org", get("/"), "any"),
        ("b.example.com", get("/"), "below"),
        ("example.com", get("/"), "any"),
        ("x.a.example.com", get("/"), "deeper"),
        ("a.example.com", get("/"), "below"),
        ("www.example.com", get("/apis"), "root"),
        ("www.example.com", get("/api"), "api"),
        ("www.example.com", get("/api/"), "api"),
        ("www.example.com", get("/v2/x"), "api"),
        ("www.example.com", get("/v2/users"), "users"),
        ("www.example.com", get("/v2/users/7"), "api"),
        ("www.example.com", get("/api/health"), "health"),
        ("www.example.com", Asked { method: "POST".to_owned(), ..get("/api") }, "post"),
        ("www.example.com", Asked { headers: canary.clone(), ..get("/api") }, "canary"),
        ("www.example.com", Asked { method: "POST".to_owned(), headers: canary, ..get("/api") }, "post"),
        ("www.example.com", Asked { query: second, ..get("/api") }, "second"),
        ("only.example.com", get("/y"), "-"),
    ] {
        assert_eq!(found(&routes, host, &asked), expected, "{host} {asked:?}");
    }
}

#[test]
fn route_applies_only_to_its_parents() {
    let mut http = route(&["a.example"], vec![rule(vec![Match::default()], to("clear"))]);
    http.parents = vec![public(Some(Scheme::Http))];
    let mut other = route(&["a.example"], vec![rule(vec![exact("/x")], to("other"))]);
    other.parents = vec![
        Parent::Gateway { gateway: "internal".to_owned(), section: None },
        Parent::Service { service: "shop/public".parse().expect("valid"), port: None },
    ];
    let secure = route(&["*.example"], vec![rule(vec![Match::default()], to("secure"))]);
    let routes = routes(vec![http, other, secure]);
    assert_eq!(
        found(&routes, "a.example", &get("/x")),
        "secure",
        "a host that is not served over TLS hides nothing there"
    );
    let clear = routes
        .match_request(Scheme::Http, "a.example", &get("/x"))
        .and_then(|(matched, _)| matched.rule.pick_backend(0));
    assert_eq!(clear.map(|backend| backend.service.name.to_string()).as_deref(), Some("clear"));
}

#[test]
fn host_patterns_reject_invalid_syntax_and_match_host_names() {
    for text in ["", "*", "*.", "a..b", "A.b", "a.b.", "*.*.a", "10.0.0.1", "a.b:80", "a_b"] {
        assert!(text.parse::<HostPattern>().is_err(), "{text}");
    }
    let below: HostPattern = "*.a.b".parse().expect("valid");
    assert!(below.matches("x.a.b") && below.matches("y.x.a.b") && !below.matches("a.b") && !below.matches("xa.b"));
    assert!(!below.matches(".a.b"));
}

#[test]
fn a_rewrite_replaces_the_matched_part_of_a_path() {
    let replace = |to: &str| PathRewrite::Prefix(to.to_owned());
    let matched = |path: &str| PathMatch::Prefix(path.to_owned());
    for (rewrite, matched, path, expected) in [
        (replace("/xyz"), matched("/foo"), "/foo/bar", "/xyz/bar"),
        (replace("/xyz/"), matched("/foo/"), "/foo/bar", "/xyz/bar"),
        (replace("/xyz"), matched("/foo"), "/foo", "/xyz"),
        (replace("/"), matched("/foo"), "/foo", "/"),
        (replace("/"), matched("/foo"), "/foo/bar", "/bar"),
        (replace("/xyz"), matched("/"), "/bar", "/xyz/bar"),
        (replace("/xyz"), PathMatch::Exact("/foo".to_owned()), "/foo", "/xyz"),
        (PathRewrite::Full("/all".to_owned()), matched("/foo"), "/foo/bar", "/all"),
    ] {
        assert_eq!(rewrite.apply(&matched, path), expected, "{rewrite:?} {matched:?} {path}");
    }
}

#[test]
fn backends_are_picked_in_proportion_to_their_weights() {
    let weighted = |weights: &[u32]| {
        let backend = |(number, weight): (usize, &u32)| {
            RouteBackend::new(format!("shop/b{number}").parse().expect("valid"), 80, *weight)
        };
        rule(vec![Match::default()], RouteAction::Forward(weights.iter().enumerate().map(backend).collect()))
    };
    let shared = weighted(&[3, 0, 1]);
    let hits = |service: &str| {
        (0..400)
            .filter(|random| shared.pick_backend(*random).is_some_and(|b| b.service.name.as_str() == service))
            .count()
    };
    assert_eq!((hits("b0"), hits("b1"), hits("b2")), (300, 0, 100));
    assert_eq!(weighted(&[0, 0]).pick_backend(7), None);
    assert_eq!(weighted(&[]).pick_backend(7), None);
}

/// Finds the rule by checking every rule, as a reference for the table.
fn slowly<'a>(all: &'a [HttpRoute], host: &str, asked: &Asked) -> Option<&'a RouteRule> {
    let specificity = |route: &HttpRoute| -> Option<usize> {
        if route.hostnames.is_empty() {
            return Some(0);
        }
        let matching = route.hostnames.iter().filter(|pattern| pattern.matches(host));
        matching
            .map(|pattern| match pattern {
                HostPattern::Exact(name) => 1_000 + name.len(),
                HostPattern::Below(name) => 1 + name.len(),
            })
            .max()
    };
    let best = all.iter().filter_map(specificity).max()?;
    let mut candidates: Vec<(_, &RouteRule)> = Vec::new();
    for route in all.iter().filter(|route| specificity(route) == Some(best)) {
        for rule in route.rules.iter() {
            for condition in &rule.matches {
                let method = condition.method.as_deref().is_none_or(|method| method == asked.method);
                if condition.path.matches(&asked.path) && method {
                    let (exact, length) = match &condition.path {
                        PathMatch::Exact(path) => (2, path.len()),
                        PathMatch::Regex(regex) => (1, regex.text().len()),
                        PathMatch::Prefix(path) | PathMatch::Start(path) | PathMatch::StartInAnyCase(path) => {
                            (0, path.trim_end_matches('/').len())
                        }
                    };
                    candidates.push(((exact, length, usize::from(condition.method.is_some())), rule));
                }
            }
        }
    }
    let top = candidates.iter().map(|(rank, _)| *rank).max()?;
    candidates.into_iter().find(|(rank, _)| *rank == top).map(|(_, rule)| rule)
}

fn any_route() -> impl Strategy<Value = HttpRoute> {
    let host = prop::sample::subsequence(vec!["a.b", "*.b", "*.a.b", "c.a.b"], 0..3);
    let path = prop_oneof![
        "(/[xy]){1,2}/?".prop_map(PathMatch::Prefix),
        "(/[xy]){1,2}".prop_map(PathMatch::Exact),
        "(/[xy]){1,2}".prop_map(PathMatch::Start),
        prop::sample::select(vec!["/x.*", "/[xy]", "/./x", ".*/y"]).prop_map(regex),
    ];
    let method = prop::option::of(prop::sample::select(vec!["GET".to_owned(), "POST".to_owned()]));
    let matches = prop::collection::vec((path, method), 1..3).prop_map(|all| {
        all.into_iter().map(|(path, method)| Match { path, method, ..Match::default() }).collect::<Vec<_>>()
    });
    (host, prop::collection::vec(matches, 1..4), any::<u16>()).prop_map(|(hosts, rules, salt)| {
        let rules =
            rules.into_iter().enumerate().map(|(number, matches)| rule(matches, to(&format!("s{salt}-{number}"))));
        route(&hosts, rules.collect())
    })
}

proptest! {
    #[test]
    fn the_table_agrees_with_a_linear_search(
        all in prop::collection::vec(any_route(), 0..5),
        host in prop::sample::select(vec!["a.b", "c.a.b", "d.a.b", "b", "z"]),
        path in "(/[xy]){1,3}",
        method in prop::sample::select(vec!["GET", "POST"]),
    ) {
        let asked = Asked { method: method.to_owned(), ..get(&path) };
        let table = routes(all.clone());
        let fast = table.match_request(Scheme::Https, host, &asked).map(|(matched, _)| matched.rule);
        prop_assert_eq!(fast, slowly(&all, host, &asked));
    }

    /// Istio's order: the first matching rule of the first route wins, even if another is more specific.
    #[test]
    fn the_first_match_wins_among_ordered_rules(
        all in prop::collection::vec(any_route(), 0..5),
        path in "(/[xy]){1,3}",
        method in prop::sample::select(vec!["GET", "POST"]),
    ) {
        let asked = Asked { method: method.to_owned(), ..get(&path) };
        let all: Vec<HttpRoute> =
            all.into_iter().map(|route| HttpRoute { hostnames: Vec::new(), in_order: true, ..route }).collect();
        let holds = |one: &Match| {
            one.path.matches(&path) && one.method.as_deref().is_none_or(|known| known == method)
        };
        let expected = all.iter().flat_map(|route| route.rules.iter()).find(|rule| rule.matches.iter().any(holds));
        let table = routes(all.clone());
        prop_assert_eq!(table.match_request(Scheme::Http, "a.b", &asked).map(|(matched, _)| matched.rule), expected);
    }
}

#[test]
fn prefix_rewrite_behaves_as_in_istio() {
    for (start, to, path, expected) in [
        ("/ratings", "/v1/book", "/ratings/7", "/v1/book/7"),
        ("/ratings", "/", "/ratings/7", "/7"),
        ("/ratings/", "/", "/ratings/7", "/7"),
        ("/rat", "/x", "/ratings", "/xings"),
        ("/rat", "/x", "/r%61tings/%41", "/xings/%41"),
        ("/v1/rat", "/x", "//v1///ratings//7", "/xings//7"),
        ("/a%2Fb/", "/x/", "/a%2fb/7", "/x/7"),
        ("/shopA/", "/", "/shopA/books/New", "/books/New"),
    ] {
        let any_case = PathMatch::StartInAnyCase(start.to_uppercase());
        assert!(any_case.matches(&crate::rules::path::canonical(path).expect("valid")) && !any_case.matches("/other"));
        assert_eq!(PathRewrite::Prefix(to.to_owned()).apply(&any_case, path), expected, "{start} {to} {path}");
        let rewritten = PathRewrite::Prefix(to.to_owned()).apply(&PathMatch::Start(start.to_owned()), path);
        assert_eq!(rewritten, expected, "{start} {to} {path}");
    }
}

#[test]
fn tls_passthrough_applies_only_to_the_routes_own_hosts() {
    let hosts = |names: &[&str]| names.iter().map(|name| name.parse().expect("valid")).collect::<Vec<HostPattern>>();
    let rules: Arc<[RouteRule]> = Arc::from([RouteRule::new(vec![Match::default()], RouteAction::Forward(Vec::new()))]);
    let route = |names: &[&str]| HttpRoute {
        parents: vec![Parent::Gateway { gateway: "public".to_owned(), section: None }],
        hostnames: hosts(names),
        rules: rules.clone(),
        ..HttpRoute::default()
    };
    let named = hosts(&["a.example.org", "foreign.example"]);
    let connections = vec![ConnectionRule { ports: Vec::new(), hosts: named, rules: rules.clone() }];
    let of_istio = HttpRoute { connections, rules: Arc::default(), ..route(&["a.example.org"]) };
    let routes = [
        ("TLSRoute shop/vault", route(&["*.example.com"])),
        ("HTTPRoute shop/web", route(&["www.example.com"])),
        ("VirtualService shop/old", of_istio),
    ];
    let routes = routes.map(|(name, route)| (name.to_owned().try_into().expect("valid"), Arc::new(route)));
    let routes = RouteTable::for_gateway(&routes.into_iter().collect(), "public", None);
    for (name, expected) in
        [("vault.example.com", true), ("www.example.com", false), ("a.example.org", true), ("foreign.example", false)]
    {
        assert_eq!(routes.find_passthrough_rule(name).is_some(), expected, "{name}");
    }
}
