//! Tests of Istio's evaluation order, unknown attributes, and hostile input.

mod paths;
mod properties;

use std::borrow::Cow;
use std::time::Duration;

use super::*;
use crate::name::NamespacedName;
use crate::name::spiffe::SpiffeId;
use crate::rules::authentication::{JwtClaim, VerifiedJwt};
use crate::rules::http::authorizer::CheckProtocol;

const REVIEWS: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/reviews";
const PAGE: &str = "spiffe://us-west.acme.mesh/ns/shop/sa/productpage";
const GATEWAY: &str = "spiffe://us-east.acme.mesh/gateway/gw-1";
const PORT: u16 = 8080;

fn principals(texts: &[&str]) -> Vec<Pattern> {
    texts.iter().map(|text| Pattern::of_principals(text).expect("a principal")).collect()
}

fn paths(texts: &[&str]) -> Vec<Pattern> {
    texts.iter().map(|text| Pattern::of_paths(text).expect("a path")).collect()
}

fn labels(texts: &[&str]) -> Vec<Pattern> {
    texts.iter().map(|text| Pattern::of_labels(text).expect("a label")).collect()
}

fn methods(texts: &[&str]) -> Vec<Pattern> {
    texts.iter().map(|text| Pattern::of_methods(text).expect("a method")).collect()
}

fn from(source: AuthzSource) -> AuthzRule {
    AuthzRule { from: vec![source], ..AuthzRule::default() }
}

fn to(operation: AuthzOperation) -> AuthzRule {
    AuthzRule { to: vec![operation], ..AuthzRule::default() }
}

fn from_principals(texts: &[&str]) -> AuthzRule {
    from(AuthzSource { principals: ValueMatch::any_of(principals(texts)), ..AuthzSource::default() })
}

fn to_paths(texts: &[&str]) -> AuthzRule {
    to(AuthzOperation { paths: ValueMatch::any_of(paths(texts)), ..AuthzOperation::default() })
}

fn allow(rules: Vec<AuthzRule>) -> AccessRules {
    AccessRules { action: AuthzAction::Allow, rules }
}

fn deny(rules: Vec<AuthzRule>) -> AccessRules {
    AccessRules { action: AuthzAction::Deny, rules }
}

fn workload_policy<'a>(name: &'a NamespacedName, access_rules: &'a AccessRules) -> AppliedPolicy<'a> {
    AppliedPolicy { name, access_rules, waypoint: None }
}

/// A caller's identity and, for HTTP, the method and path.
#[derive(Clone, Copy)]
struct Ask<'a>(Option<&'a str>, Option<(&'a str, &'a str)>);

/// An HTTP request for tests.
#[derive(Default)]
struct Http<'a> {
    method: &'a str,
    path: &'a str,
    host: Option<(&'a str, u16)>,
    headers: &'a [(&'a str, &'a str)],
    token: Option<VerifiedJwt>,
}

impl HttpRequest for Http<'_> {
    fn method(&self) -> &str {
        self.method
    }

    fn path(&self) -> &str {
        self.path
    }

    fn host(&self) -> Option<(String, u16)> {
        self.host.map(|(host, port)| (host.to_owned(), port))
    }

    fn header(&self, name: &str) -> Vec<Cow<'_, str>> {
        self.headers.iter().filter(|(known, _)| *known == name).map(|(_, value)| Cow::Borrowed(*value)).collect()
    }

    fn token(&self) -> Option<&VerifiedJwt> {
        self.token.as_ref()
    }
}

/// Returns a request from a caller with no known attributes.
fn unknown(services: &[ServiceName]) -> AccessRequest<'_> {
    AccessRequest { caller: Caller::default(), destination: None, server_name: None, services, port: PORT, http: None }
}

impl Ask<'_> {
    fn get(path: &str) -> Ask<'_> {
        Ask(Some(PAGE), Some(("GET", path)))
    }

    fn of(self, policies: &[AccessRules]) -> Result<Permitted, AuthzDenial> {
        let name = |number| NamespacedName { namespace: "shop".parse().expect("valid"), name: format!("p{number}") };
        let names: Vec<NamespacedName> = (0..policies.len()).map(name).collect();
        let peer = self.0.map(|peer| peer.parse::<SpiffeId>().expect("an identity"));
        let services = ["shop/reviews".parse().expect("valid")];
        let http = self.1.map(|(method, path)| Http { method, path, ..Http::default() });
        let http = http.as_ref().map(|http| http as &dyn HttpRequest);
        let identity = match &peer {
            None => CallerIdentity::Anonymous,
            Some(id) if id.is_gateway() => CallerIdentity::Gateway(id),
            Some(id) => CallerIdentity::Workload(id),
        };
        let asking = AccessRequest { caller: Caller { identity, ..Caller::default() }, http, ..unknown(&services) };
        evaluate_policies(names.iter().zip(policies).map(|(name, says)| workload_policy(name, says)), &asking)
    }

    fn may(self, policies: &[AccessRules]) -> bool {
        self.of(policies).is_ok()
    }
}

#[test]
fn deny_overrides_allow_and_an_allow_policy_denies_unmatched_requests() {
    let page = allow(vec![from_principals(&[PAGE])]);
    assert!(Ask::get("/").may(&[]), "no policy is about it");
    assert!(Ask::get("/").may(std::slice::from_ref(&page)));
    assert_eq!(Ask(Some(REVIEWS), Some(("GET", "/"))).of(std::slice::from_ref(&page)), Err(AuthzDenial::NotAllowed));
    let both = [page.clone(), deny(vec![from_principals(&["spiffe://us-west.acme.mesh/*"])])];
    assert!(matches!(Ask::get("/").of(&both), Err(AuthzDenial::Denied(name)) if name.name == "p1"));
    assert!(Ask::get("/").may(&[page.clone(), allow(vec![])]), "one that allows it is enough");
    assert!(!Ask::get("/").may(&[allow(vec![])]), "nothing is allowed");
    assert!(Ask::get("/").may(&[deny(vec![])]), "nothing is denied");
    assert!(!Ask::get("/").may(&[deny(vec![AuthzRule::default()])]), "everything is denied");
    assert!(Ask::get("/").may(&[allow(vec![AuthzRule::default()])]));
}

#[test]
fn source_or_operation_matches_only_if_all_its_fields_match() {
    let source = AuthzSource { namespaces: ValueMatch::any_of(labels(&["sh*"])), ..AuthzSource::default() };
    let west = AuthzSource { clusters: ValueMatch::any_of(labels(&["us-west"])), ..source.clone() };
    let ask = |source: &AuthzSource| Ask::get("/").may(&[allow(vec![from(source.clone())])]);
    assert!(ask(&source) && ask(&west));
    assert!(!ask(&AuthzSource { clusters: ValueMatch::none_of(labels(&["us-west"])), ..source }));
    let get = AuthzOperation { methods: ValueMatch::any_of(methods(&["GET"])), ..AuthzOperation::default() };
    let on = |operation: &AuthzOperation| Ask::get("/").may(&[allow(vec![to(operation.clone())])]);
    assert!(on(&get));
    assert!(!on(&AuthzOperation { ports: ValueMatch::any_of([PORT + 1]), ..get.clone() }));
    assert!(!on(&AuthzOperation {
        services: ValueMatch::any_of(["shop/ratings".parse().expect("valid")]),
        ..get.clone()
    }));
    assert!(on(&AuthzOperation {
        services: ValueMatch::any_of(["shop/reviews".parse().expect("valid")]),
        ..get.clone()
    }));
    assert!(!on(&AuthzOperation { methods: ValueMatch::none_of(methods(&["GET"])), ..AuthzOperation::default() }));
    let one_of_two = AuthzRule {
        from: vec![west, AuthzSource { clusters: ValueMatch::any_of(labels(&["x"])), ..AuthzSource::default() }],
        ..AuthzRule::default()
    };
    assert!(Ask::get("/").may(&[allow(vec![one_of_two])]));
}

#[test]
fn identities_are_compared_byte_for_byte() {
    let alike = "spiffe://us-east.acmexmesh.mesh/ns/shop/sa/reviews";
    let of = "spiffe://us-east.acme.mesh.mesh/ns/shop/sa/reviews";
    let rule = [allow(vec![from_principals(&[of])])];
    assert!(Ask(Some(of), None).may(&rule) && !Ask(Some(alike), None).may(&rule));
    let end = [allow(vec![from_principals(&["*.acme.mesh/ns/shop/sa/reviews"])])];
    assert!(Ask(Some(REVIEWS), None).may(&end));
    for other in [
        PAGE,
        GATEWAY,
        "spiffe://us-east.xacme.mesh/ns/shop/sa/reviews",
        "spiffe://us-east.acme.mesh/ns/shop/sa/reviews2",
    ] {
        assert!(!Ask(Some(other), None).may(&end), "{other}");
    }
    let deny_start = [deny(vec![from_principals(&["spiffe://us-east.acme.mesh/ns/shop/sa/rev*"])])];
    assert!(!Ask(Some(REVIEWS), None).may(&deny_start) && Ask(Some(PAGE), None).may(&deny_start));
}

#[test]
fn a_caller_without_an_identity_matches_no_principal() {
    let stranger = Ask(None, Some(("GET", "/")));
    let not =
        |texts| from(AuthzSource { principals: ValueMatch::none_of(principals(texts)), ..AuthzSource::default() });
    assert!(!stranger.may(&[allow(vec![from_principals(&["*"])])]));
    assert!(!stranger.may(&[allow(vec![not(&[PAGE])])]), "nobody knows that it is not");
    assert!(stranger.may(&[deny(vec![from_principals(&[PAGE])])]), "it is not known to be that one");
    assert!(!stranger.may(&[deny(vec![not(&["*"])])]), "only who shows an identity");
    assert!(
        stranger
            .may(&[allow(vec![to(AuthzOperation { ports: ValueMatch::any_of([PORT]), ..AuthzOperation::default() })])])
    );
    // A gateway has no namespace.
    let shop = from(AuthzSource { namespaces: ValueMatch::any_of(labels(&["*"])), ..AuthzSource::default() });
    assert!(!Ask(Some(GATEWAY), None).may(&[allow(vec![shop.clone()])]));
    assert!(Ask(Some(GATEWAY), None).may(&[deny(vec![shop])]));
}

#[test]
fn a_gateways_identity_counts_only_if_a_rule_names_it() {
    let may = |caller, rules: AccessRules| Ask(Some(caller), None).may(&[rules]);
    let not = |texts: &[&str]| {
        from(AuthzSource { principals: ValueMatch::none_of(principals(texts)), ..AuthzSource::default() })
    };
    for (texts, of_workload, of_gateway) in [
        (&["*"][..], true, false),
        (&["spiffe://us-east.acme.mesh/*", PAGE], true, false),
        (&["spiffe://us-east.acme.mesh/gateway/*"], false, true),
        (&["*/gateway/gw-1"], false, true),
        (&["*", GATEWAY], true, true),
        (&["*", "*/gateway/gw-2"], true, false),
    ] {
        let rules = allow(vec![from_principals(texts)]);
        assert_eq!((may(PAGE, rules.clone()), may(GATEWAY, rules)), (of_workload, of_gateway), "{texts:?}");
    }
    assert!(!may(GATEWAY, allow(vec![not(&[PAGE])])), "anybody may be behind it");
    let of_cluster = from(AuthzSource { clusters: ValueMatch::any_of(labels(&["us-east"])), ..AuthzSource::default() });
    assert!(may(REVIEWS, allow(vec![of_cluster.clone()])) && !may(GATEWAY, allow(vec![of_cluster])));
    assert!(!may(GATEWAY, deny(vec![from_principals(&["*"])])), "a denial is for its identity too");
    assert!(!may(GATEWAY, deny(vec![not(&["*"])])), "and for those without one");
    assert!(may(GATEWAY, deny(vec![not(&[GATEWAY])])), "unless it is excepted by name");
    let in_named_cluster = "spiffe://gateways.acme.mesh/gateway/gw-1";
    assert!(!may(in_named_cluster, allow(vec![from_principals(&["spiffe://gateways.acme.mesh/*"])])));
}

#[test]
fn http_conditions_match_tcp_in_deny_but_not_in_allow() {
    let bytes = Ask(Some(PAGE), None);
    let get = to(AuthzOperation { methods: ValueMatch::any_of(methods(&["GET"])), ..AuthzOperation::default() });
    for rule in [get, to_paths(&["/admin"])] {
        assert!(!bytes.may(&[allow(vec![rule.clone()])]));
        assert!(!bytes.may(&[deny(vec![rule.clone()])]));
        let from_reviews = AuthzRule { from: from_principals(&[REVIEWS]).from, ..rule };
        assert!(bytes.may(&[deny(vec![from_reviews])]), "the rest does not match");
    }
    let either = [allow(vec![to_paths(&["/a"]), from_principals(&[PAGE])])];
    assert_eq!(bytes.of(&either).map(Permitted::into_path), Ok(None));
}

#[test]
fn ambiguous_target_service_matches_deny_rules_but_not_allow_rules() {
    let operation = AuthzOperation {
        services: ValueMatch::any_of(["shop/reviews".parse().expect("valid")]),
        ..AuthzOperation::default()
    };
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: "p".to_owned() };
    let may = |says: &Arc<AccessRules>, services: &[&str]| {
        let services: Vec<ServiceName> = services.iter().map(|name| name.parse().expect("valid")).collect();
        evaluate_policies([workload_policy(&name, says)], &unknown(&services)).is_ok()
    };
    let allow = Arc::new(allow(vec![to(operation.clone())]));
    let deny = Arc::new(deny(vec![to(operation)]));
    for (services, allowed, denied) in [
        (&["shop/reviews"][..], true, true),
        (&["shop/ratings"], false, false),
        (&["shop/ratings", "shop/reviews"], false, true),
        (&[], false, true),
    ] {
        assert_eq!((may(&allow, services), !may(&deny, services)), (allowed, denied), "{services:?}");
    }
}

#[test]
fn policy_over_the_size_limit_is_rejected() {
    let rule = AuthzRule {
        from: vec![AuthzSource::default()],
        to: vec![AuthzOperation { ports: ValueMatch::any_of([1, 2]), ..AuthzOperation::default() }],
        when: Vec::new(),
    };
    assert_eq!(allow(vec![rule.clone(); SIZE_MAX / 5]).check_size(), Ok(()));
    assert_eq!(allow(vec![rule; SIZE_MAX / 5 + 1]).check_size(), Err(PolicyTooLarge(4_100)));
}

/// Returns whether the caller is admitted with the condition in an `ALLOW` policy, and in a `DENY` policy.
fn outcomes(condition: &AuthzCondition, asking: &AccessRequest<'_>) -> (bool, bool) {
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: "p".to_owned() };
    let may = |action| {
        let rules = vec![AuthzRule { when: vec![condition.clone()], ..AuthzRule::default() }];
        evaluate_policies([workload_policy(&name, &AccessRules { action, rules })], asking).is_ok()
    };
    (may(AuthzAction::Allow), may(AuthzAction::Deny))
}

fn texts(any_of: &[&str], none_of: &[&str]) -> ValueMatch<Pattern> {
    let read = |texts: &[&str]| texts.iter().map(|text| Pattern::of_texts(text).expect("valid")).collect();
    ValueMatch { any_of: read(any_of), none_of: read(none_of) }
}

#[test]
fn repeated_header_is_admitted_only_if_every_interpretation_is() {
    let check = |headers: &[(&str, &str)], wanted: ValueMatch<Pattern>| {
        let http = Http { method: "GET", path: "/", headers, ..Http::default() };
        outcomes(
            &AuthzCondition::Text(AuthzAttribute::Header("x-role".to_owned()), wanted),
            &AccessRequest { http: Some(&http), ..unknown(&[]) },
        )
    };
    let admin = ("x-role", "admin");
    let user = ("x-role", "user");
    for (headers, expected) in [
        (&[admin][..], (true, false)),
        (&[user], (false, true)),
        (&[], (false, true)),
        (&[admin, user], (false, false)),
        (&[("x-other", "admin")], (false, true)),
    ] {
        assert_eq!(check(headers, texts(&["admin"], &[])), expected, "{headers:?}");
    }
    // Istio's example: GET is denied unless the header has this value.
    for (headers, expected) in [
        (&[admin][..], (false, true)),
        (&[user], (true, false)),
        (&[], (true, false)),
        (&[admin, user], (false, false)),
    ] {
        assert_eq!(check(headers, texts(&[], &["admin"])), expected, "{headers:?}");
    }
    let condition = AuthzCondition::Text(AuthzAttribute::Header("x-role".to_owned()), texts(&["admin"], &[]));
    assert_eq!(outcomes(&condition, &unknown(&[])), (false, false), "bytes have no headers");
}

#[test]
fn hosts_are_compared_with_and_without_their_port() {
    let check = |pattern: &str, host: Option<(&str, u16)>| {
        let hosts = ValueMatch::any_of([Pattern::of_hosts(pattern).expect("valid")]);
        let http = Http { method: "GET", path: "/", host, ..Http::default() };
        let condition = AuthzCondition::Operation(AuthzOperation { hosts, ..AuthzOperation::default() });
        outcomes(&condition, &AccessRequest { http: Some(&http), ..unknown(&[]) }).0
    };
    let host = Some(("a.example", 8080));
    for pattern in ["a.example", "A.Example", "a.example:*", "a.example:8080", "*.example"] {
        assert!(check(pattern, host), "{pattern}");
    }
    assert!(!check("a.example:80", host) && !check("example", host) && !check("*", None));
}

#[test]
fn an_unknown_address_matches_no_listed_network() {
    let network: IpNet = "10.0.0.0/8".parse().expect("valid");
    let check = |addresses: ValueMatch<IpNet>, address: Option<&str>| {
        let address = address.map(|address| address.parse().expect("an address"));
        let condition = AuthzCondition::Source(AuthzSource { addresses, ..AuthzSource::default() });
        outcomes(&condition, &AccessRequest { caller: Caller { address, ..Caller::default() }, ..unknown(&[]) })
    };
    for (address, of, not) in [
        (Some("10.1.2.3"), (true, false), (false, true)),
        (Some("::ffff:10.1.2.3"), (true, false), (false, true)),
        (Some("192.0.2.1"), (false, true), (true, false)),
        (None, (false, true), (false, false)),
    ] {
        assert_eq!(check(ValueMatch::any_of([network]), address), of, "{address:?}");
        assert_eq!(check(ValueMatch::none_of([network]), address), not, "{address:?}");
    }
}

#[test]
fn claim_conditions_match_each_value_of_a_claim() {
    let claims =
        r#"{"iss": "idp", "sub": "ann", "groups": ["dev", "ops"], "scope": "read write", "org": {"name": "shop"}}"#;
    let token = VerifiedJwt::from(serde_json::from_str::<JwtClaim>(claims).expect("claims"));
    let check = |token: Option<&VerifiedJwt>, claim: &[&str], wanted| {
        let http = Http { method: "GET", path: "/", token: token.cloned(), ..Http::default() };
        let claim = claim.iter().map(|name| (*name).to_owned()).collect();
        outcomes(
            &AuthzCondition::Text(AuthzAttribute::Claim(claim), wanted),
            &AccessRequest { http: Some(&http), ..unknown(&[]) },
        )
    };
    for (claim, value) in
        [(&["groups"][..], "ops"), (&["scope"], "write"), (&["org", "name"], "sh*"), (&["iss"], "idp")]
    {
        assert_eq!(check(Some(&token), claim, texts(&[value], &[])), (true, false), "{claim:?}");
        assert_eq!(check(Some(&token), claim, texts(&[], &[value])), (false, true), "{claim:?}");
        assert_eq!(check(Some(&token), claim, texts(&["x"], &[])), (false, true), "{claim:?}");
        assert_eq!(check(None, claim, texts(&[value], &[])), (false, true), "{claim:?} without a token");
        assert_eq!(check(None, claim, texts(&[], &[value])), (true, false), "{claim:?} without a token");
    }
    let principal = |token: Option<&VerifiedJwt>, wanted| {
        let http = Http { method: "GET", path: "/", token: token.cloned(), ..Http::default() };
        let condition = AuthzCondition::Source(AuthzSource { token_principals: wanted, ..AuthzSource::default() });
        outcomes(&condition, &AccessRequest { http: Some(&http), ..unknown(&[]) })
    };
    assert_eq!(principal(Some(&token), texts(&["idp/ann"], &[])), (true, false));
    assert_eq!(principal(None, texts(&["*"], &[])), (false, true));
    assert_eq!(principal(None, texts(&[], &["*"])), (true, false), "no token meets an exclusion");
}

#[test]
fn external_authorizer_is_called_once_unless_another_policy_denies() {
    let authorizer = Arc::new(ExternalAuthorizer {
        service: "auth/checker".parse().expect("valid"),
        port: 9000,
        protocol: CheckProtocol::Grpc,
        timeout: Duration::from_secs(1),
        fail_open: false,
        status_on_error: 403,
        body: None,
    });
    let custom = |rules| AccessRules { action: AuthzAction::Custom(authorizer.clone()), rules };
    let admin = || vec![to_paths(&["/admin*"])];
    let both = [custom(admin()), custom(vec![from_principals(&[PAGE])])];
    let checks = |path, policies: &[AccessRules]| Ask::get(path).of(policies).map(|permitted| permitted.checks().len());
    assert_eq!((checks("/admin", &both), checks("/", &both[..1])), (Ok(1), Ok(0)));
    let denied = [both[0].clone(), deny(admin())];
    assert!(checks("/admin", &denied).is_err());
    assert_eq!(
        Ask(Some(PAGE), None).of(&both[..1]).map(|permitted| permitted.checks().len()),
        Ok(1),
        "bytes may be anything"
    );
}
