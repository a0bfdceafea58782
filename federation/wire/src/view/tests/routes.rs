//! Tests that every route that a manifest can express reaches a sidecar unchanged, and that other routes are refused.

use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::rules::http::valid::Invalid;
use isthmus_model::rules::http::{
    BackendHeaders, CallerSelector, Cors, DirectResponse, FaultInjection, HeaderChange, HeaderField, Match,
    NameValueMatch, PathMatch, PathRewrite, Processed, Processor, RateLimit, Redirect, Retry, RouteAction,
    RouteBackend, RouteRule, RoutesTooLarge, Scheme, ServiceRoute,
};
use isthmus_model::rules::text::{Replacement, TextMatch};

use super::refusals::spoilt;
use super::*;

fn text(choices: &[&'static str]) -> impl Strategy<Value = String> + use<> {
    prop::sample::select(choices.to_vec()).prop_map(str::to_owned)
}

fn text_match() -> impl Strategy<Value = TextMatch> {
    let regex = text(&["", "a|b", "[0-9]+"]).prop_map(|text| TextMatch::Regex(text.parse().expect("valid")));
    prop_oneof![text(&["", "1", "ä b"]).prop_map(TextMatch::Exact), regex]
}

fn conditions(names: &[&'static str]) -> impl Strategy<Value = Vec<NameValueMatch>> + use<> {
    vec((text(names), text_match()).prop_map(|(name, value)| NameValueMatch { name, value }), 0..3)
}

fn fields(names: &[&'static str]) -> impl Strategy<Value = Vec<HeaderField>> + use<> {
    vec((text(names), text(&["", "1", "ä b"])).prop_map(|(name, value)| HeaderField { name, value }), 0..3)
}

fn rewrite() -> impl Strategy<Value = PathRewrite> {
    let path = || text(&["/", "/a%2Fb", "/a/"]);
    let replacement = text(&[r"/new/\1", ""]).prop_map(|text| Replacement::new("^/(a.*)", &text).expect("valid"));
    let replacement = replacement.prop_map(PathRewrite::Replace);
    prop_oneof![path().prop_map(PathRewrite::Full), path().prop_map(PathRewrite::Prefix), replacement]
}

fn condition() -> impl Strategy<Value = Match> {
    let path = || text(&["/", "/a%2Fb", "/a/"]);
    let regex = text(&["/v[0-9]+", ".*"]).prop_map(|text| PathMatch::Regex(text.parse().expect("valid")));
    let start = prop_oneof![path().prop_map(PathMatch::Start), path().prop_map(PathMatch::StartInAnyCase)];
    let path = prop_oneof![path().prop_map(PathMatch::Exact), path().prop_map(PathMatch::Prefix), start, regex];
    let method = prop::option::of(text(&["GET", "POST"]));
    let port = prop::option::of(1..3_u16);
    (path, method, conditions(&["x-canary", "cookie"]), conditions(&["q", "Ä"]), (conditions(&["x-old"]), port))
        .prop_map(|(path, method, headers, query, (without, port))| Match {
            path,
            method,
            headers,
            query,
            without,
            port,
            callers: None,
        })
}

fn backend() -> impl Strategy<Value = RouteBackend> {
    let headers = (change(), change()).prop_map(|(request, response)| Arc::new(BackendHeaders { request, response }));
    let headers = prop::option::of(headers.prop_filter("something", |headers| **headers != BackendHeaders::default()));
    let subset = prop::option::of(text(&["v1", "v2"]).prop_map(|name| name.parse().expect("valid")));
    (0..9_u8, 0..4_u16, 0..1_000_001_u32, headers, subset).prop_map(|(number, port, weight, headers, subset)| {
        RouteBackend { headers, subset, ..RouteBackend::new(service_name(number), port, weight) }
    })
}

fn action() -> impl Strategy<Value = RouteAction> {
    let scheme = prop::option::of(prop_oneof![Just(Scheme::Http), Just(Scheme::Https)]);
    let host = prop::option::of(text(&["www.example.com"]));
    let status = prop::sample::select(std::vec![301, 302, 303, 307, 308]);
    let redirect = (scheme, host, prop::option::of(1..4_u16), prop::option::of(rewrite()), status).prop_map(
        |(scheme, host, port, path, status)| Redirect {
            scheme,
            host,
            port,
            derived_port: Default::default(),
            path,
            status,
        },
    );
    let respond = (200..600_u16, text(&["", "closed"])).prop_map(|(status, body)| DirectResponse { status, body });
    prop_oneof![
        vec(backend(), 0..3).prop_map(RouteAction::Forward),
        redirect.prop_map(RouteAction::Redirect),
        respond.prop_map(RouteAction::Respond),
    ]
}

fn change() -> impl Strategy<Value = HeaderChange> {
    let names = ["x-a", "cache-control"];
    (fields(&names), fields(&names), vec(text(&names), 0..2)).prop_map(|(set, add, remove)| HeaderChange {
        has_variables: set.len() > add.len(),
        set,
        add,
        remove,
    })
}

fn retry() -> impl Strategy<Value = Retry> {
    let codes = vec(400..600_u16, 0..3);
    (0..6_u32, codes, 0..1_000_u64).prop_map(|(attempts, codes, pause)| Retry {
        attempts,
        codes,
        grpc_codes: Vec::new(),
        pause: Duration::from_millis(pause),
    })
}

fn cors() -> impl Strategy<Value = Cors> {
    let tokens = || vec(text(&["*", "GET", "x-a"]), 0..3);
    (vec(text_match(), 0..3), any::<bool>(), (tokens(), tokens(), tokens()), any::<u32>()).prop_map(
        |(origins, credentials, (methods, headers, exposed), max_age)| Cors {
            origins,
            credentials,
            methods,
            headers,
            exposed,
            max_age,
        },
    )
}

fn rule() -> impl Strategy<Value = RouteRule> {
    let timeout = || prop::option::of((1..86_400_001_u64).prop_map(Duration::from_millis));
    let changes = (change(), change(), prop::option::of(rewrite()), prop::option::of(text(&["www.example.com"])));
    let sent = (timeout(), timeout(), prop::option::of(retry()), prop::option::of(cors().prop_map(Arc::new)));
    let others = (prop::option::of(fault().prop_map(Arc::new)), vec(limit(), 0..2), vec(processor(), 0..2));
    (vec(condition(), 1..3), changes, (action(), vec(backend(), 0..2), others), sent).prop_map(
        |(matches, changes, (action, mirrors, (fault, limits, processors)), sent)| {
            let (request_headers, response_headers, rewrite, host) = changes;
            let (timeout, attempt_timeout, retry, cors) = sent;
            RouteRule {
                name: Some("shop/reviews#0".into()),
                matches,
                request_headers,
                response_headers,
                rewrite,
                host,
                action,
                timeout,
                attempt_timeout,
                retry,
                cors,
                mirrors,
                fault,
                limits: limits.into(),
                authorizer: None,
                delegate: None,
                processors: processors.into(),
            }
        },
    )
}

fn processor() -> impl Strategy<Value = Processor> {
    let processed = || prop::sample::select(vec![Processed::Nothing, Processed::Headers, Processed::Whole]);
    let sent = (1..65_535_u16, 1..86_400_001_u64, any::<bool>(), processed(), processed());
    sent.prop_map(|(port, timeout, fail_open, request, response)| Processor {
        service: "shop/labels".parse().expect("valid"),
        port,
        timeout: Duration::from_millis(timeout),
        fail_open,
        request,
        response,
    })
}

fn limit() -> impl Strategy<Value = RateLimit> {
    let networks = vec(text(&["10.0.0.0/8", "::/0"]).prop_map(|text| text.parse().expect("valid")), 0..2);
    let counted = (condition(), networks, vec(text(&["x-user", "x-plan"]), 0..2), any::<bool>());
    (text(&["shop/a#0", "shop/b#1"]), counted, any::<u32>(), 1..86_400_001_u64).prop_map(
        |(name, (of, networks, per_headers, per_address), requests, period)| {
            let period = Duration::from_millis(period);
            RateLimit { name, of, networks, per_headers, per_address, requests, period, federated: per_address }
        },
    )
}

fn fault() -> impl Strategy<Value = FaultInjection> {
    let delay = (1..1_000_u64, 0..1_000_001_u32).prop_map(|(delay, share)| (Duration::from_millis(delay), share));
    (prop::option::of(delay), prop::option::of((200..600_u16, 0..1_000_001_u32)))
        .prop_map(|(delay, abort)| FaultInjection { delay, abort })
}

/// Routes that a manifest could contain.
pub(super) fn routes() -> impl Strategy<Value = ServiceRoutes> {
    let ports = prop::collection::btree_set(1..4_u16, 0..3);
    let names = vec(text(&["www.example.com", "*.example.com"]), 0..3);
    let names = names.prop_map(|names| names.iter().map(|name| name.parse().expect("valid")).collect());
    let route = (ports, vec(rule(), 1..3), prop::option::of(names), any::<bool>());
    let route = route.prop_map(|(ports, rules, server_names, in_order)| ServiceRoute {
        ports: ports.into_iter().collect(),
        rules: rules.into(),
        server_names,
        in_order,
        clients: None,
    });
    vec(route, 0..3).prop_map(|routes| ServiceRoutes::new(routes).expect("few"))
}

fn valid() -> control::HttpRoute {
    let backends =
        std::vec![control::HttpBackend { service: "shop/s2".to_owned(), port: 80, weight: 1, ..Default::default() }];
    control::HttpRoute {
        ports: std::vec![80],
        rules: std::vec![control::HttpRule {
            matches: std::vec![control::HttpMatch {
                path: Some(control::http_match::Path::Exact("/a".to_owned())),
                ..Default::default()
            }],
            action: Some(control::http_rule::Action::Forward(control::HttpBackends { backends })),
            ..Default::default()
        }],
        ..Default::default()
    }
}

fn has(name: &str, value: &str) -> control::HttpCondition {
    control::HttpCondition { name: name.to_owned(), value: value.to_owned(), is_regex: false }
}

fn field(name: &str, value: &str) -> control::HttpField {
    control::HttpField { name: name.to_owned(), value: value.to_owned() }
}

fn full_path(path: &str) -> control::PathRewrite {
    control::PathRewrite { to: Some(control::path_rewrite::To::Full(path.to_owned())) }
}

/// Corrupts a valid route and returns the resulting error.
fn refused(spoil: impl FnOnce(&mut control::HttpRoute)) -> Option<WireError> {
    let mut route = valid();
    spoil(&mut route);
    spoilt(|update| update.services[0].routes = std::vec![route])
}

fn redirecting(spoil: impl FnOnce(&mut control::HttpRedirect)) -> Option<WireError> {
    let mut redirect = control::HttpRedirect { status: 302, ..Default::default() };
    spoil(&mut redirect);
    refused(|route| route.rules[0].action = Some(control::http_rule::Action::Redirect(redirect)))
}

fn backed(spoil: impl FnOnce(&mut control::HttpBackend)) -> Option<WireError> {
    refused(|route| {
        let Some(control::http_rule::Action::Forward(to)) = &mut route.rules[0].action else { return };
        spoil(&mut to.backends[0]);
    })
}

fn setting(name: &str, value: &str) -> Option<WireError> {
    let change = control::HeaderChange { set: std::vec![field(name, value)], ..Default::default() };
    refused(|route| route.rules[0].response_headers = Some(change))
}

#[test]
fn values_that_are_invalid_in_a_manifest_are_refused() {
    let invalid = |error: Option<WireError>| match error {
        Some(WireError::Route { source, .. }) => Some(source),
        _ => None,
    };
    assert_eq!(refused(|_| ()), None);
    assert_eq!(redirecting(|_| ()), None);
    let exact = |path: &str| Some(control::http_match::Path::Exact(path.to_owned()));
    let matching = |spoil: &dyn Fn(&mut control::HttpMatch)| refused(|route| spoil(&mut route.rules[0].matches[0]));
    for (error, expected) in [
        (matching(&|one| one.path = exact("/a/../b")), Invalid::NotCanonical("/b".to_owned())),
        (matching(&|one| one.path = exact(&"/a".repeat(600))), Invalid::TooLong(1_024)),
        (matching(&|one| one.method = "get".to_owned()), Invalid::Method),
        (matching(&|one| one.headers = std::vec![has("a b", "1")]), Invalid::HeaderName),
        (matching(&|one| one.headers = std::vec![has("a", "1\r\nb: 2")]), Invalid::Control),
        (matching(&|one| one.query = std::vec![has("a", &"a".repeat(5_000))]), Invalid::TooLong(4_096)),
        (matching(&|one| one.query = std::vec![has(&"a".repeat(300), "")]), Invalid::TooLong(256)),
        (setting("x-forwarded-client-cert", "URI=spiffe://forged"), Invalid::NotWritable),
        (setting("X-Isthmus-Outcome", "denied"), Invalid::NotWritable),
        (setting("host", "elsewhere"), Invalid::NotWritable),
        (refused(|route| route.rules[0].rewrite = Some(full_path("/a/%2e"))), Invalid::NotCanonical("/a/".to_owned())),
        (refused(|route| route.rules[0].timeout = u64::MAX), Invalid::Timeout),
        (refused(|route| route.ports = std::vec![0]), Invalid::Port),
        (backed(|backend| backend.weight = 1_000_001), Invalid::Weight),
        (redirecting(|to| to.status = 200), Invalid::Status),
        (redirecting(|to| to.host = "a/b".to_owned()), Invalid::Host),
    ] {
        assert_eq!(invalid(error.clone()).as_ref(), Some(&expected), "{error:?}");
    }
}

#[test]
fn missing_or_oversized_fields_are_refused_by_name() {
    let rule = || valid().rules.remove(0);
    let many_fields = || std::vec![has("a", "b"); 17];
    for (error, expected) in [
        (refused(|route| route.ports = std::vec![80; 33]), "services.routes.ports"),
        (refused(|route| route.ports = std::vec![70_000]), "services.routes.ports"),
        (refused(|route| route.rules = std::vec![rule(); 257]), "services.routes.rules"),
        (
            refused(|route| route.rules[0].matches = std::vec![rule().matches.remove(0); 65]),
            "services.routes.rules.matches",
        ),
        (refused(|route| route.rules[0].matches.clear()), "services.routes.rules.matches is missing"),
        (refused(|route| route.rules[0].matches[0].path = None), "services.routes.rules.matches.path is missing"),
        (refused(|route| route.rules[0].matches[0].headers = many_fields()), "services.routes.rules.matches.headers"),
        (refused(|route| route.rules[0].action = None), "services.routes.rules.action is missing"),
        (
            refused(|route| route.rules[0].rewrite = Some(Default::default())),
            "services.routes.rules.rewrite is missing",
        ),
        (backed(|backend| backend.service = "reviews".to_owned()), "services.routes.rules.backends.service"),
        (redirecting(|to| to.scheme = 9), "services.routes.rules.redirect.scheme"),
        (spoilt(|update| update.services[0].routes = std::vec![valid(); 1_025]), "services.routes"),
    ] {
        let error = error.map(|error| error.to_string()).unwrap_or_default();
        assert!(error.starts_with(expected), "{expected}: {error}");
    }
    let several = |count| spoilt(|update| update.services[0].routes = std::vec![valid(); count]);
    assert_eq!(several(1_024), None);
    let mut two = valid();
    two.rules.push(rule());
    let too_many = spoilt(|update| update.services[0].routes = std::vec![two; 513]);
    assert_eq!(too_many, Some(WireError::Routes(RoutesTooLarge)));
}

#[test]
fn a_sidecar_gets_the_routes_of_its_own_namespace() {
    let full = two_services(Reach::Up);
    let routes = |host: &str| {
        let rule = RouteRule::new(std::vec![Match::default()], RouteAction::Forward(Vec::new()));
        let rules = Arc::from([RouteRule { host: Some(host.to_owned()), ..rule }]);
        ServiceRoutes::new(std::vec![ServiceRoute {
            ports: Arc::from([]),
            rules,
            server_names: None,
            in_order: false,
            clients: None
        }])
        .expect("one")
    };
    let all = routes("all.example");
    let own = routes("own.example");
    let consumer_routes = Arc::new([("books".parse().expect("valid"), own.clone())].into());
    let mut routed = full.clone();
    let service = Service::clone(&full.services[&service_name(1)]);
    routed.insert(Arc::new(Service { routes: all.clone(), consumer_routes, ..service }));
    for (namespace, expected) in [("books", own), ("shop", all)] {
        let workload = WorkloadName {
            namespace: namespace.parse().expect("valid"),
            service_account: "default".parse().expect("valid"),
        };
        let asked = Asked { workload: Some(workload), rules_form: FORM, ..asking(&[1]) };
        let (to, update) = difference(&start(), &routed, &asked);
        assert_eq!(to.services[&service_name(1)].routes, expected, "{namespace}");
        assert_eq!(apply(&start(), update.expect("news")), Ok(to));
    }
}

#[test]
fn a_match_for_some_workloads_is_sent_only_to_them() {
    let [own, other]: [IpAddr; 2] = ["10.9.9.1", "10.9.9.2"].map(|address| address.parse().expect("valid"));
    let callers = CallerSelector { labels: [("app".to_owned(), "web".to_owned())].into(), ..CallerSelector::default() };
    let selecting =
        Match { callers: Some(Arc::new(CallerSelector { addresses: [own].into(), ..callers })), ..Match::default() };
    let to = |weight| RouteAction::Forward(std::vec![RouteBackend::new(service_name(2), 80, weight)]);
    let rules =
        Arc::from([RouteRule::new(std::vec![selecting], to(1)), RouteRule::new(std::vec![Match::default()], to(2))]);
    let ports = Arc::from([]);
    let server_names = None;
    let routes = std::vec![ServiceRoute { ports, rules, server_names, in_order: true, clients: None }];
    let mut routed = two_services(Reach::Up);
    let service = Service::clone(&routed.services[&service_name(1)]);
    routed.insert(Arc::new(Service { routes: ServiceRoutes::new(routes).expect("few"), ..service }));
    for (address, weights) in [(own, &[1, 2][..]), (other, &[2])] {
        let asked = Asked { own_address: Some(address), rules_form: FORM, ..asking(&[1]) };
        let (to, update) = difference(&start(), &routed, &asked);
        let routes = to.services[&service_name(1)].routes.routes();
        let received: Vec<u32> =
            routes[0].rules.iter().flat_map(RouteRule::backends).map(|backend| backend.weight).collect();
        assert_eq!(received, weights, "{address}");
        assert_eq!(apply(&start(), update.expect("news")), Ok(to));
    }
}

#[test]
fn a_change_of_routes_alone_is_sent() {
    let full = two_services(Reach::Up);
    let (from, _) = difference(&start(), &full, &asking(&[1, 2]));
    let rules = Arc::from([RouteRule::new(std::vec![Match::default()], RouteAction::Forward(Vec::new()))]);
    let routes = ServiceRoutes::new(std::vec![ServiceRoute {
        ports: Arc::from([]),
        rules,
        server_names: None,
        in_order: false,
        clients: None
    }])
    .expect("one");
    let mut routed = full.clone();
    let service = Service::clone(&full.services[&service_name(1)]);
    routed.insert(Arc::new(Service { routes: routes.clone(), ..service }));
    let (to, update) = difference(&from, &routed, &asking(&[1, 2]));
    let applied = apply(&from, update.expect("news")).expect("own message");
    assert_eq!((&applied, &applied.services[&service_name(1)].routes), (&to, &routes));
    let (to, update) = difference(&to, &full, &asking(&[1, 2]));
    assert_eq!(apply(&applied, update.expect("news")), Ok(to));
}
