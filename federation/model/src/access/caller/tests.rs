//! Tests every kind of caller against every `AuthzSource` field of an authorization policy.

use std::sync::Arc;

use super::*;
use crate::name::NamespacedName;
use crate::rules::authorization::{
    AccessRequest, AccessRules, AppliedPolicy, AuthzAction, AuthzAttribute, AuthzCondition, AuthzRule, AuthzSource,
    MTLS, ValueMatch, evaluate_policies,
};
use crate::rules::pattern::Pattern;
use crate::rules::tenancy::{TrustedForwarders, TrustedSet};
use crate::view::{Coverage, Site};

const PEER: [u8; 4] = [10, 0, 0, 9];
const CLIENT: [u8; 4] = [203, 0, 113, 7];

/// Each caller as `(letter in expected results, certificate, forwards a client address, names an ingress)`. The local
/// cluster is `us`, and `eu` is trusted.
const CALLERS: [(char, &str, bool, bool); 12] = [
    ('a', "", false, false),
    ('w', "us.acme.mesh/ns/shop/sa/web", false, false),
    ('l', "us.acme.mesh/ns/istio-system/sa/istio-ingressgateway", true, true),
    ('r', "ap.acme.mesh/ns/shop/sa/web", false, false),
    ('s', "istio us.acme.mesh/ns/shop/sa/web", true, false),
    ('f', "istio us.acme.mesh/ns/shop/sa/istio-ingressgateway", true, false),
    ('t', "istio us.acme.mesh/ns/istio-system/sa/istio-ingressgateway", true, false),
    ('g', "us.acme.mesh/gateway/gw-1", true, false),
    ('i', "us.acme.mesh/gateway/gw-1", true, true),
    ('e', "eu.acme.mesh/gateway/gw-1", true, true),
    ('x', "ap.acme.mesh/gateway/gw-1", true, true),
    ('y', "ap.acme.mesh/gateway/gw-1", false, false),
];

/// Returns the letters of the callers for which `is_selected` holds.
fn callers(is_selected: impl Fn(Caller<'_>) -> bool) -> String {
    let site = Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us".parse().expect("valid"),
        locality: "america".parse().expect("valid"),
    };
    let clusters = TrustedSet::Listed(["eu".parse().expect("valid")].into());
    let forwarders = Arc::new(TrustedForwarders { clusters, ..TrustedForwarders::default() });
    let view = View { forwarders, ..View::empty(site, Coverage::Complete) };
    let selected = CALLERS.into_iter().filter(|(_, certificate, names_client, names_ingress)| {
        let id = format!("spiffe://{}", certificate.trim_start_matches("istio ")).parse().ok();
        let credential = match &id {
            None => PeerCredential::None,
            Some(id) if certificate.starts_with("istio ") => PeerCredential::Istio(id),
            Some(id) => PeerCredential::Federation(id),
        };
        let statement = ForwardedClient {
            client: names_client.then_some(CLIENT.into()),
            ingress: names_ingress.then_some("shop/public"),
        };
        is_selected(identify(&view, credential, Some(PEER.into()), statement))
    });
    selected.map(|(letter, ..)| letter).collect()
}

fn condition(field: &str, value: &str, is_negated: bool) -> AuthzCondition {
    fn value_match<T>(value: T, is_negated: bool) -> ValueMatch<T> {
        if is_negated { ValueMatch::none_of([value]) } else { ValueMatch::any_of([value]) }
    }
    let label = || value_match(Pattern::of_labels(value).expect("valid"), is_negated);
    let network = || value_match(value.parse().expect("a network"), is_negated);
    let mut source = AuthzSource::default();
    match field {
        "principals" => {
            let scheme = if value.starts_with('*') { "" } else { "spiffe://" };
            source.principals =
                value_match(Pattern::of_principals(&format!("{scheme}{value}")).expect("valid"), is_negated);
        }
        "namespaces" => source.namespaces = label(),
        "clusters" => source.clusters = label(),
        "addresses" => source.addresses = network(),
        "clients" => source.client_addresses = network(),
        _ => return AuthzCondition::Text(AuthzAttribute::Region, label()),
    }
    AuthzCondition::Source(source)
}

/// Returns the callers that a policy of this name admits.
fn admitted_callers(name: &str, action: AuthzAction, condition: AuthzCondition) -> String {
    let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: name.to_owned() };
    let says = AccessRules { action, rules: vec![AuthzRule { when: vec![condition], ..AuthzRule::default() }] };
    callers(|caller| {
        let request =
            AccessRequest { caller, destination: None, server_name: None, services: &[], port: 80, http: None };
        evaluate_policies([AppliedPolicy { name: &name, access_rules: &says, waypoint: None }], &request).is_ok()
    })
}

#[test]
fn only_local_or_listed_gateways_and_istio_ingress_are_trusted_forwarders() {
    assert_eq!(callers(|caller| caller.is_trusted_forwarder), "tgie");
    assert_eq!(callers(|caller| caller.client == ClientAddress::At(CLIENT.into())), "tgie");
    assert_eq!(callers(|caller| caller.client == ClientAddress::Unverified), "lsfxy");
    assert_eq!(callers(|caller| matches!(caller.identity, CallerIdentity::Ingress { .. })), "iex");
}

#[test]
fn each_policy_source_field_admits_only_matching_callers() {
    // `expected` lists the admitted callers, one letter each, for four policies: ALLOW, ALLOW with the negated field,
    // DENY, and DENY with the negated field.
    for (field, value, expected) in [
        ("principals", "*", ["wlrsft", "", "a", "wlrsft"]),
        ("principals", "us.acme.mesh/*", ["wlsft", "r", "arexy", "wlsft"]),
        ("principals", "us.acme.mesh/ns/*", ["wlsft", "r", "argexy", "wlsft"]),
        ("principals", "us.acme.mesh/ns/shop/*", ["wsf", "lrt", "alrtgexy", "wsf"]),
        ("principals", "*-istio", ["", "wlrsft", "awlrsftgy", ""]),
        ("principals", "us.acme.mesh/ns/shop/sa/public-istio", ["i", "wlrsft", "awlrsftgexy", "i"]),
        ("principals", "us.acme.mesh/ns/istio-system/*", ["lti", "wrsf", "awrsfgexy", "lti"]),
        ("principals", "*/sa/istio-ingressgateway", ["lfti", "wrs", "awrsgy", "lfti"]),
        ("principals", "us.acme.mesh/gateway/*", ["gi", "wlrsft", "awlrsftexy", "gi"]),
        ("principals", "*/gateway/gw-1", ["giexy", "wlrsft", "awlrsft", "giexy"]),
        ("namespaces", "*", ["wlrsft", "", "agy", "wlrsft"]),
        ("namespaces", "istio-*", ["lt", "wrsf", "awrsfgy", "lt"]),
        ("namespaces", "istio-system", ["lti", "wrsf", "awrsfgy", "lti"]),
        ("namespaces", "shop", ["wrsf", "lt", "altgy", "wrsf"]),
        ("clusters", "*", ["wlrsft", "", "a", "wlrsft"]),
        ("clusters", "us", ["wlsft", "r", "arexy", "wlsft"]),
        ("region", "america", ["wlsft", "", "arexy", "wlsft"]),
        ("addresses", "10.0.0.0/8", ["awlsftgi", "", "rexy", "awlsftgi"]),
        ("clients", "203.0.113.0/24", ["tgie", "aw", "awr", "tgie"]),
        ("clients", "10.0.0.0/8", ["aw", "tgie", "rtgie", "aw"]),
    ] {
        let policies = [
            (AuthzAction::Allow, false),
            (AuthzAction::Allow, true),
            (AuthzAction::Deny, false),
            (AuthzAction::Deny, true),
        ];
        let found =
            policies.map(|(action, is_negated)| admitted_callers("p", action, condition(field, value, is_negated)));
        assert_eq!(found, expected, "{field}: {value}");
    }
}

#[test]
fn strict_mode_admits_every_certificate() {
    assert_eq!(
        admitted_callers(&format!("{MTLS}p"), AuthzAction::Deny, condition("clusters", "*", true)),
        "wlrsftgiexy"
    );
}
