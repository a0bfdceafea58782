//! The table of one service.

use super::*;
use crate::service::{AppProtocol, ServicePort};

const SERVICE: &str = "shop/reviews";

fn service_name(text: &str) -> ServiceName {
    text.parse().expect("valid")
}

fn for_service(port: Option<u16>, rules: Vec<RouteRule>) -> HttpRoute {
    let parents = vec![Parent::Service { service: service_name(SERVICE), port }];
    HttpRoute { parents, rules: rules.into(), ..HttpRoute::default() }
}

fn named(number: usize) -> RouteName {
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: format!("r{number:02}") };
    RouteName { kind: RouteKind::Http, name }
}

fn all(routes: Vec<HttpRoute>) -> OrdMap<RouteName, Arc<HttpRoute>> {
    routes.into_iter().enumerate().map(|(number, route)| (named(number), Arc::new(route))).collect()
}

fn table(routes: Vec<HttpRoute>) -> ServiceRoutes {
    ByService::from_catalog(&all(routes)).routes_for(&service_name(SERVICE), &[], None)
}

/// The service that a request goes to; "itself" where the port has no routes.
fn routed_backend(routes: &ServiceRoutes, port: u16, asked: &Asked) -> String {
    let Some(routes) = routes.for_port(port) else { return "itself".to_owned() };
    let rule = routes.match_request(asked).and_then(|matched| matched.rule.pick_backend(0));
    rule.map_or("-".to_owned(), |backend| backend.service.name.to_string())
}

#[test]
fn port_without_routes_uses_the_service_but_unmatched_request_has_no_backend() {
    let canary = Match { headers: vec![condition("x-canary", "1")], ..Match::default() };
    let mut elsewhere = for_service(None, vec![rule(vec![Match::default()], to("other"))]);
    elsewhere.parents = vec![
        Parent::Service { service: service_name("shop/ratings"), port: None },
        Parent::Gateway { gateway: "reviews".to_owned(), section: None },
    ];
    let mut hosted = for_service(Some(80), vec![rule(vec![prefix("/api")], to("api"))]);
    hosted.hostnames = vec!["www.example.com".parse().expect("valid")];
    let routes = table(vec![elsewhere, hosted, for_service(Some(81), vec![rule(vec![canary], to("canary"))])]);
    let marked = Asked { headers: vec![("x-canary".to_owned(), "1".to_owned())], ..get("/") };
    for (port, asked, expected) in [
        (80, get("/api/x"), "api"),
        (80, get("/"), "-"),
        (80, marked.clone(), "-"),
        (81, marked, "canary"),
        (81, get("/api"), "-"),
        (82, get("/api"), "itself"),
    ] {
        assert_eq!(routed_backend(&routes, port, &asked), expected, "{port} {asked:?}");
    }
    assert_eq!(routed_backend(&ServiceRoutes::default(), 80, &get("/")), "itself");
    assert_eq!(routed_backend(&table(vec![for_service(None, vec![])]), 80, &get("/")), "itself", "it says nothing");
}

#[test]
fn the_most_specific_match_wins_and_the_name_breaks_ties() {
    let routes = table(vec![
        for_service(None, vec![rule(vec![prefix("/")], to("root"))]),
        for_service(Some(80), vec![rule(vec![prefix("/api")], to("first")), rule(vec![exact("/api")], to("exact"))]),
        for_service(None, vec![rule(vec![prefix("/api/")], to("second"))]),
    ]);
    for (port, path, expected) in [
        (80, "/api/x", "first"),
        (81, "/api/x", "second"),
        (80, "/api", "exact"),
        (81, "/api", "second"),
        (81, "/apis", "root"),
    ] {
        assert_eq!(routed_backend(&routes, port, &get(path)), expected, "{port} {path}");
    }
    let ports: Vec<&[u16]> = routes.routes().iter().map(|route| &*route.ports).collect();
    assert_eq!(ports, [&[][..], &[80], &[]], "as they were read");
}

#[test]
fn parent_without_a_port_applies_to_all_ports() {
    let mut route = for_service(Some(80), vec![rule(vec![Match::default()], to("any"))]);
    route.parents.push(Parent::Service { service: service_name(SERVICE), port: Some(81) });
    let two = table(vec![route.clone()]);
    assert_eq!([80, 81, 82].map(|port| two.for_port(port).is_some()), [true, true, false]);
    route.parents.push(Parent::Service { service: service_name(SERVICE), port: None });
    assert!(table(vec![route]).for_port(82).is_some());
}

#[test]
fn route_that_exceeds_the_size_limit_is_dropped_with_all_later_routes() {
    let matches = |count| for_service(None, vec![rule(vec![Match::default(); count], to("any")); 16]);
    let long = "a".repeat(4_096);
    let wordy = Match { headers: vec![condition("a", &long); 16], ..Match::default() };
    let wordy = for_service(None, vec![rule(vec![wordy; 4], to("any"))]);
    for (routes, taken) in [
        (vec![matches(64)], 1),
        (vec![matches(60), matches(8), matches(1)], 1),
        (vec![matches(32), matches(32), matches(1)], 2),
        (vec![wordy.clone(), matches(1)], 0),
        (vec![matches(1), wordy], 1),
    ] {
        let left_out = routes.len() - taken;
        let routes = all(routes);
        let by_service = ByService::from_catalog(&routes);
        assert_eq!(by_service.routes_for(&service_name(SERVICE), &[], None).routes().len(), taken);
        let reported: Vec<_> = by_service.left_out().map(|(_, name)| name.clone()).collect();
        assert_eq!(reported, (taken..taken + left_out).map(named).collect::<Vec<_>>());
        let given = routes.values().map(|route| ServiceRoute {
            ports: Arc::from([]),
            rules: route.rules.clone(),
            server_names: None,
            in_order: false,
            clients: None,
        });
        assert_eq!(ServiceRoutes::new(given.collect()).is_ok(), left_out == 0);
    }
}

#[test]
fn consumer_routes_override_producer_routes_for_their_namespace() {
    let port = |port| ServicePort { port, name: None, protocol: AppProtocol::Http };
    let all = |service| vec![rule(vec![Match::default()], to(service))];
    let mut routes = self::all(vec![for_service(None, all("for-all"))]);
    for (kind, namespace, port, service) in [
        ("HTTPRoute", "books", Some(80), "for-books"),
        ("HTTPRoute", "games", None, "for-games"),
        ("TCPRoute", "jobs", None, "for-jobs"),
    ] {
        let name = RouteName::try_from(format!("{kind} {namespace}/own")).expect("valid");
        routes.insert(name, Arc::new(for_service(port, all(service))));
    }
    let routes = ByService::from_catalog(&routes);
    let name = service_name(SERVICE);
    let own = routes.routes_by_namespace(&name, &[port(80), port(81)]);
    let asked = |routes: &ServiceRoutes| [80, 81].map(|port| routed_backend(routes, port, &get("/")));
    assert_eq!(asked(&routes.routes_for(&name, &[], None)), ["for-all"; 2]);
    let own: Vec<_> = own.iter().map(|(namespace, routes)| (namespace.as_str(), asked(routes))).collect();
    let expected = [("books", ["for-books", "for-all"]), ("games", ["for-games"; 2]), ("jobs", ["for-all"; 2])];
    assert_eq!(own, expected.map(|(namespace, found)| (namespace, found.map(str::to_owned))));
}

#[test]
fn route_can_be_restricted_to_client_namespaces() {
    let route = |service: &str, clients: Option<&str>| {
        let clients = clients.map(|namespace| Arc::from([namespace.parse().expect("valid")]));
        HttpRoute { clients, ..for_service(None, vec![rule(vec![Match::default()], to(service))]) }
    };
    let routes = all(vec![route("for-shop", Some("shop")), route("for-books", Some("books")), route("for-all", None)]);
    let routes = ByService::from_catalog(&routes);
    let name = service_name(SERVICE);
    assert_eq!(routed_backend(&routes.routes_for(&name, &[], None), 80, &get("/")), "for-all");
    let own = routes.routes_by_namespace(&name, &[ServicePort { port: 80, name: None, protocol: AppProtocol::Http }]);
    let own: Vec<_> =
        own.iter().map(|(namespace, of)| (namespace.as_str(), routed_backend(of, 80, &get("/")))).collect();
    assert_eq!(own, [("books", "for-books".to_owned()), ("shop", "for-shop".to_owned())]);
}

#[test]
fn connection_route_with_the_most_specific_server_name_wins() {
    let mut routes = OrdMap::new();
    for (kind, name, port, hosts) in [
        ("TLSRoute", "all", 443, &[][..]),
        ("TLSRoute", "below", 443, &["*.example.com"]),
        ("TLSRoute", "one", 443, &["www.example.com", "example.org"]),
        ("TCPRoute", "bytes", 5432, &[]),
        ("HTTPRoute", "web", 80, &[]),
    ] {
        let mut route = for_service(Some(port), vec![rule(vec![Match::default()], to(name))]);
        route.hostnames = hosts.iter().map(|host| host.parse().expect("valid")).collect();
        routes.insert(RouteName::try_from(format!("{kind} shop/{name}")).expect("valid"), Arc::new(route));
    }
    let routes = ByService::from_catalog(&routes).routes_for(&service_name(SERVICE), &[], None);
    assert_eq!(
        [80, 443, 5432].map(|port| routes.for_connections(port, AppProtocol::Detect)),
        [None, Some(true), Some(false)]
    );
    assert_eq!([80, 443, 5432].map(|port| routes.for_port(port).is_some()), [true, false, false]);
    for (port, name, expected) in [
        (443, Some("www.example.com"), "one"),
        (443, Some("a.example.com"), "below"),
        (443, Some("example.com"), "all"),
        (443, None, "all"),
        (5432, None, "bytes"),
    ] {
        let found = routes.find_connection_rule(port, name).and_then(|rule| rule.pick_backend(0));
        assert_eq!(found.map(|backend| backend.service.name.as_str()), Some(expected), "{name:?}");
    }
    assert!(routes.find_connection_rule(80, None).is_none());
}

#[test]
fn route_can_have_both_http_and_tcp_rules() {
    let connections = vec![ConnectionRule {
        ports: vec![5432],
        hosts: Vec::new(),
        rules: Arc::from([rule(vec![Match::default()], to("db"))]),
    }];
    let route = HttpRoute { connections, ..for_service(None, vec![rule(vec![Match::default()], to("web"))]) };
    let routes = ByService::from_catalog(&all(vec![route])).routes_for(&service_name(SERVICE), &[], None);
    assert_eq!(routed_backend(&routes, 80, &get("/")), "web");
    for (port, protocol, expected) in
        [(5432, AppProtocol::Tcp, Some(false)), (5432, AppProtocol::Detect, None), (80, AppProtocol::Tcp, None)]
    {
        assert_eq!(routes.for_connections(port, protocol), expected, "{port} {protocol:?}");
    }
    assert!(routes.find_connection_rule(5432, None).is_some());
}

#[test]
fn merged_consumer_and_producer_routes_stay_within_the_sidecar_limit() {
    let matches = |count| vec![rule(vec![Match::default(); count], to("any"))];
    let ports: Vec<_> = (1..=40).map(|port| ServicePort { port, name: None, protocol: AppProtocol::Http }).collect();
    for (of_all, expected) in [(300, vec![1, 32, 7]), (400, vec![1])] {
        let mut routes = all(vec![for_service(None, matches(of_all))]);
        let name = RouteName::try_from("HTTPRoute books/own".to_owned()).expect("valid");
        routes.insert(name, Arc::new(for_service(Some(1), matches(400))));
        let own = ByService::from_catalog(&routes).routes_by_namespace(&service_name(SERVICE), &ports);
        let own = own.values().next().expect("one").routes();
        assert_eq!(own.iter().map(|route| route.ports.len()).collect::<Vec<_>>(), expected, "{of_all}");
        assert!(ServiceRoutes::new(own.to_vec()).is_ok());
    }
}

#[test]
fn parent_round_trips_through_json() {
    let text = r#"[{"gateway":"public","section":"http"},{"service":"shop/reviews","port":80}]"#;
    let parents: Vec<Parent> = serde_json::from_str(text).expect("parents");
    let service = Parent::Service { service: service_name(SERVICE), port: Some(80) };
    assert_eq!(parents, [public(Some(Scheme::Http)), service]);
    assert_eq!(serde_json::to_string(&parents).expect("JSON"), text);
}

proptest! {
    #[test]
    fn incremental_route_updates_equal_a_full_rebuild(
        steps in prop::collection::vec((0..4_usize, prop::option::of((prop::option::of(80..82_u16), 0..3_usize))), 0..12),
    ) {
        let mut catalog = OrdMap::new();
        let mut followed = ByService::default();
        for (number, route) in steps {
            let before = catalog.clone();
            match route {
                Some((port, rules)) => {
                    let rules = vec![rule(vec![Match::default()], to("any")); rules];
                    catalog.insert(named(number), Arc::new(for_service(port, rules)));
                }
                None => drop(catalog.remove(&named(number))),
            }
            followed.apply_changes(&before, &catalog);
            let name = service_name(SERVICE);
            prop_assert_eq!(followed.routes_for(&name, &[], None), ByService::from_catalog(&catalog).routes_for(&name, &[], None));
        }
    }
}
