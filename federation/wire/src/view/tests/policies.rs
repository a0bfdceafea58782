//! Tests that authorization policies arrive with the services that they apply to.

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authentication::{
    ClaimHeader, Jwk, JwtRule, Keys, PublicKey, RequestAuthentication, TokenPlace,
};
use isthmus_model::rules::authorization::{
    AccessRules, AuthorizationPolicy, AuthzAction, AuthzAttribute, AuthzCondition, AuthzOperation, AuthzRule,
    AuthzSource, ValueMatch,
};
use isthmus_model::rules::http::HeaderField;
use isthmus_model::rules::http::authorizer::{BodyCheck, CheckProtocol, ExternalAuthorizer, HttpCheck};
use isthmus_model::rules::pattern::{Pattern, PatternError};
use isthmus_model::rules::selector::Selector;

use super::*;

/// Policies that select the workload, one of its services, or other workloads.
pub(super) fn authorizations() -> impl Strategy<Value = OrdMap<NamespacedName, AuthorizationPolicy>> {
    let selector = prop_oneof![
        Just(Selector::All),
        Just(Selector::Namespace("shop".parse().expect("valid"))),
        Just(Selector::Workload("shop/default".parse().expect("valid"))),
        Just(Selector::Workload("shop/other".parse().expect("valid"))),
        (0..8_u8).prop_map(|number| Selector::Service(service_name(number))),
    ];
    let pattern = |read: fn(&str) -> Result<Pattern, PatternError>, texts: &[&'static str]| {
        let pattern = prop::sample::select(texts.to_vec()).prop_map(move |text| read(text).expect("valid"));
        (vec(pattern.clone(), 0..2), vec(pattern, 0..2)).prop_map(|(any_of, none_of)| ValueMatch { any_of, none_of })
    };
    let principals = pattern(Pattern::of_principals, &["spiffe://own.acme.mesh/ns/shop/*", "*/sa/default", "*"]);
    let labels = || pattern(Pattern::of_labels, &["shop", "sh*", "*op"]);
    let texts = || pattern(Pattern::of_texts, &["a b", "https://idp.example/*", "*"]);
    let networks = || vec(prop::sample::select(std::vec!["10.0.0.0/8", "2001:db8::/32"]), 0..2);
    let networks =
        || networks().prop_map(|all| ValueMatch::any_of(all.iter().map(|text| text.parse().expect("valid"))));
    let source = (principals, labels(), labels(), networks(), networks(), texts()).prop_map(
        |(principals, namespaces, clusters, addresses, client_addresses, token_principals)| AuthzSource {
            principals,
            namespaces,
            clusters,
            addresses,
            client_addresses,
            token_principals,
        },
    );
    let methods = pattern(Pattern::of_methods, &["GET", "P*"]);
    let paths = pattern(Pattern::of_paths, &["/", "/a%2Fb/*", "*.jpg", "/a/{*}/{**}"]);
    let hosts = pattern(Pattern::of_hosts, &["a.example", "a.example:*"]);
    let operation = (vec((0..3_u8).prop_map(service_name), 0..2), vec(any::<u16>(), 0..2), methods, paths, hosts);
    let operation = operation.prop_map(|(services, ports, methods, paths, hosts)| AuthzOperation {
        services: ValueMatch::any_of(services),
        ports: ValueMatch::none_of(ports),
        methods,
        paths,
        hosts,
    });
    let property = prop::sample::select(std::vec![
        AuthzAttribute::Header("x-role".to_owned()),
        AuthzAttribute::Claim(std::vec!["org".to_owned(), "name".to_owned()]),
        AuthzAttribute::ServerName,
        AuthzAttribute::Region,
    ]);
    let condition = prop_oneof![
        source.clone().prop_map(AuthzCondition::Source),
        operation.clone().prop_map(AuthzCondition::Operation),
        networks().prop_map(AuthzCondition::Destination),
        (property, texts()).prop_map(|(property, wanted)| AuthzCondition::Text(property, wanted)),
    ];
    let rule = (vec(source, 0..2), vec(operation, 0..2), vec(condition, 0..2));
    let rule = rule.prop_map(|(from, to, when)| AuthzRule { from, to, when });
    let custom = [CheckProtocol::Grpc, CheckProtocol::Http(http_check())].map(|protocol| {
        let authorizer = ExternalAuthorizer {
            service: "auth/checker".parse().expect("valid"),
            port: 9000,
            protocol,
            timeout: Duration::from_millis(250),
            fail_open: true,
            status_on_error: 503,
            body: Some(BodyCheck { max_len: 8192, allow_partial: true, as_bytes: false }),
        };
        Just(AuthzAction::Custom(Arc::new(authorizer)))
    });
    let [grpc, http] = custom;
    let action = prop_oneof![Just(AuthzAction::Allow), Just(AuthzAction::Deny), Just(AuthzAction::Audit), grpc, http];
    let at_ports = (0..3_u8).prop_map(service_name).prop_map(Selector::TargetPorts);
    let waypoint = prop::option::of(Just("shop/waypoint".parse().expect("valid")));
    let selector =
        (prop_oneof![selector, at_ports], waypoint).prop_map(|(selector, waypoint)| selector.with_waypoint(waypoint));
    let policy = (vec(selector, 1..3), action, vec(rule, 0..2)).prop_map(|(selects, action, rules)| {
        AuthorizationPolicy::new(selects, Arc::new(AccessRules { action, rules }))
    });
    let name = |number| NamespacedName { namespace: "shop".parse().expect("valid"), name: format!("p{number}.x") };
    btree_map((0..4_u8).prop_map(name), policy, 0..4).prop_map(|policies| policies.into_iter().collect())
}

fn http_check() -> HttpCheck {
    let patterns = |texts: &[&str]| texts.iter().map(|text| Pattern::of_texts(text).expect("valid")).collect();
    HttpCheck {
        path_prefix: "/check".to_owned(),
        from_request: patterns(&["cookie", "x-*"]),
        added: std::vec![HeaderField { name: "x-mesh".to_owned(), value: "a b".to_owned() }],
        to_application: patterns(&["x-user"]),
        to_refused: patterns(&["location"]),
        to_admitted: patterns(&["set-cookie"]),
    }
}

/// JWT policies that select the workload or other workloads.
pub(super) fn authentications() -> impl Strategy<Value = OrdMap<NamespacedName, RequestAuthentication>> {
    let text = |text: &str| text.to_owned();
    let key = |id: Option<&str>, key| Jwk { id: id.map(text), algorithm: id.map(|_| text("RS256")), key };
    let rule = JwtRule {
        issuer: text("https://idp.example"),
        audiences: std::vec![text("shop")],
        keys: Keys::Known(Arc::from([
            key(Some("a"), PublicKey::Rsa(text("AQAB"), text("AQAB"))),
            key(None, PublicKey::P256(text("AQAB"), text("AQAB"))),
            key(None, PublicKey::P384(text("AQAB"), text("AQAB"))),
            key(None, PublicKey::Ed25519(text("AQAB"))),
        ])),
        places: std::vec![
            TokenPlace::Header(text("authorization"), text("Bearer ")),
            TokenPlace::Parameter(text("access_token")),
            TokenPlace::Cookie(text("session")),
        ],
        forwards: true,
        payload_header: Some(text("x-payload")),
        claim_headers: std::vec![ClaimHeader { header: text("x-org"), claim: std::vec![text("org"), text("name")] }],
    };
    let bare = JwtRule { keys: Keys::Known(Arc::from([])), payload_header: None, forwards: false, ..rule.clone() };
    let selector = prop_oneof![Just(Selector::All), Just(Selector::Workload("shop/other".parse().expect("valid")))];
    let policy = (selector, vec(prop::sample::select(std::vec![rule, bare]), 0..3));
    let policy = policy
        .prop_map(|(selector, rules)| RequestAuthentication { selects: std::vec![selector], rules: rules.into() });
    let name = |number| NamespacedName { namespace: "shop".parse().expect("valid"), name: format!("a{number}") };
    btree_map((0..3_u8).prop_map(name), policy, 0..3).prop_map(|policies| policies.into_iter().collect())
}

/// `shop/s1` with two instances, of which one is at the sidecar's address, and a policy about all workloads.
fn guarded() -> View {
    let mut full = two_services(Reach::Up);
    let endpoint = |host| Endpoint {
        address: [127, 1, 0, host].into(),
        ports: BTreeMap::from([(80, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/default".parse().expect("valid"),
        ready: true,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    };
    let service = Service::clone(&full.services[&service_name(1)]);
    full.insert(Arc::new(Service { endpoints: Arc::from([endpoint(1), endpoint(2)]), ..service }));
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: "nobody".to_owned() };
    let says = Arc::new(AccessRules { action: AuthzAction::Allow, rules: Vec::new() });
    full.authorizations.insert(name, AuthorizationPolicy::new(std::vec![Selector::All], says));
    full
}

#[test]
fn a_policy_and_its_removal_reach_the_sidecar() {
    let full = guarded();
    let asked = Asked { own_address: Some(OWN_ADDRESS.into()), ..asking(&[1]) };
    let (from, update) = difference(&start(), &full, &asked);
    assert_eq!(apply(&start(), update.expect("news")), Ok(from.clone()));
    assert_eq!((from.authorizations.len(), from.services[&service_name(1)].endpoints.len()), (1, 2));

    let (to, update) = difference(&from, &View { authorizations: OrdMap::new(), ..full }, &asked);
    assert_eq!(apply(&from, update.expect("news")), Ok(to.clone()));
    assert!(to.authorizations.is_empty());
}

#[test]
fn a_bad_policy_is_refused_with_the_field_that_is_bad() {
    let asked = Asked { own_address: Some(OWN_ADDRESS.into()), rules_form: FORM, ..asking(&[1]) };
    let (_, update) = difference(&start(), &guarded(), &asked);
    let update = update.expect("news");
    let refused = |spoil: &dyn Fn(&mut control::Authorization)| {
        let mut update = update.clone();
        spoil(&mut update.authorizations.as_mut().expect("told").policies[0]);
        apply(&start(), update).map_err(|error| error.to_string()).err().unwrap_or_default()
    };
    let paths = |text: &str| control::Rule {
        to: std::vec![control::Operation {
            paths: Some(control::Choice { of: std::vec![text.to_owned()], not: Vec::new() }),
            ..control::Operation::default()
        }],
        ..control::Rule::default()
    };
    assert_eq!(refused(&|_| ()), "");
    assert!(refused(&|policy| policy.action = 0).contains("authorizations.action"), "an action that is not known");
    assert!(refused(&|policy| policy.action = 99).contains("authorizations.action"));
    assert!(refused(&|policy| policy.action = 3).contains("authorizations.authorizer is missing"));
    assert!(refused(&|policy| policy.rules = std::vec![paths("/a/../b")]).contains("authorizations.paths"));
    assert!(refused(&|policy| policy.rules = std::vec![paths(&"/a".repeat(1_000))]).contains("authorizations.paths"));
    let many = std::vec![control::Rule::default(); 4_097];
    assert!(refused(&|policy| policy.rules = many.clone()).contains("authorizations.rules"));
    let mut twice = update.clone();
    let policies = &mut twice.authorizations.as_mut().expect("told").policies;
    policies.push(policies[0].clone());
    assert!(matches!(apply(&start(), twice), Err(WireError::Duplicate { field: "authorizations.name", .. })));
}

#[test]
fn a_service_of_another_namespace_cannot_claim_an_address() {
    let own: IpAddr = [10, 0, 0, 1].into();
    let database: IpAddr = [192, 0, 2, 7].into();
    for unconfirmed in [false, true] {
        let name: ServiceName = "other/evil".parse().expect("valid");
        let endpoint = |address| Endpoint {
            address,
            ports: BTreeMap::from([(80, 8080)]),
            sidecar_port: Some(15_006),
            workload: "other/default".parse().expect("valid"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let mut full = two_services(Reach::Up);
        let any = Service::clone(full.services.values().next().expect("two"));
        let endpoints = [own, database].map(endpoint).into();
        full.insert(Arc::new(Service { name: name.clone(), vip: None, endpoints, ..any }));
        let says = Arc::new(AccessRules { action: AuthzAction::Deny, rules: std::vec![AuthzRule::default()] });
        let policy = AuthorizationPolicy::new(std::vec![Selector::Service(name.clone())], says);
        full.authorizations.insert("other/deny".to_owned().try_into().expect("valid"), policy);
        let workload = Some("shop/reviews".parse().expect("valid"));
        let mut asked = Asked { own_address: Some(own), workload, rules_form: FORM, ..Asked::default() };
        asked.addresses.insert(database);
        let (received, _) = difference(&start(), &full, &asked);
        assert_eq!(
            (received.services.contains_key(&name), received.authorizations.len()),
            (!unconfirmed, usize::from(!unconfirmed))
        );
        // A workload that calls the service does not become an instance of it.
        asked.services.insert(name.clone());
        let (received, _) = difference(&start(), &full, &asked);
        assert_eq!(received.services[&name].endpoints.iter().any(|endpoint| endpoint.address == own), !unconfirmed);
    }
}
