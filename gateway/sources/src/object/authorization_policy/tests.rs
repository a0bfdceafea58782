use std::time::Duration;

use isthmus_model::rules::authorization::{
    AuthzAttribute, AuthzCondition, AuthzOperation, AuthzRule, AuthzSource, ValueMatch,
};
use isthmus_model::rules::http::authorizer::{CheckProtocol, ExternalAuthorizer};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::selector::Selector;
use serde_json::{Value, json};

use super::*;

/// Returns the policy whose `spec` has these fields, and the number of warnings.
fn read(spec: Value) -> (PolicyRecord, usize) {
    let manifest =
        json!({"apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": {}, "spec": spec});
    let trust_domain = Some("us-east.acme.mesh".parse().expect("valid"));
    let authorizer = ExternalAuthorizer {
        service: "auth/checker".parse().expect("valid"),
        port: 9000,
        protocol: CheckProtocol::Grpc,
        timeout: Duration::from_secs(1),
        fail_open: false,
        status_on_error: 403,
        body: None,
    };
    let providers = [("checker".to_owned(), Arc::new(authorizer))].into();
    let options = ReadOptions { trust_domain, providers, has_gateways: true, ..ReadOptions::default() };
    let mut warnings = Vec::new();
    let manifest = super::super::typed(&manifest, &mut warnings).expect("readable");
    let namespace = "shop".parse().expect("valid");
    let record = convert(manifest, &namespace, &options, &mut warnings).expect("valid");
    (record, warnings.len())
}

fn rules(action: &str, rules: Value) -> (Vec<AuthzRule>, usize) {
    let (record, warnings) = read(json!({"action": action, "rules": rules}));
    (record.says.rules, warnings)
}

#[test]
fn only_a_policy_that_fails_closed_is_broken() {
    for (spec, is_broken) in [
        (json!({"action": "DENY", "rules": [{}]}), false),
        (json!({"rules": [{"from": [{"source": {"principals": ["other.domain/ns/shop/sa/web"]}}]}]}), false),
        (json!({"action": "CUSTOM", "provider": {"name": "checker"}}), false),
        (json!({"action": "CUSTOM", "provider": {"name": "chekcer"}}), true),
        (json!({"action": "ALOW"}), true),
        (json!({"rules": [{"from": [{"source": {"namespace": ["shop"]}}]}]}), true),
        (json!({"action": "DENY", "rules": [{"from": [{"source": {"ipBlocks": ["10.0.0/8/"]}}]}]}), true),
    ] {
        assert_eq!(read(spec.clone()).0.is_broken, is_broken, "{spec}");
    }
}

#[test]
fn principals_are_parsed_in_istio_syntax() {
    for (text, expected) in [
        ("cluster.local/ns/shop/sa/web", "spiffe://us-east.acme.mesh/ns/shop/sa/web"),
        ("us-west.acme.mesh/ns/shop/sa/*", "spiffe://us-west.acme.mesh/ns/shop/sa/*"),
        ("spiffe://us-west.acme.mesh/ns/shop/sa/web", "spiffe://us-west.acme.mesh/ns/shop/sa/web"),
        ("*/ns/shop/sa/web", "*/ns/shop/sa/web"),
        ("*", "*"),
    ] {
        let (rules, warnings) = rules("ALLOW", json!([{"from": [{"source": {"principals": [text]}}]}]));
        assert_eq!(warnings, 0, "{text}");
        assert_eq!(rules[0].from[0].principals, ValueMatch::any_of([Pattern::of_principals(expected).expect("valid")]));
    }
    let account = json!([{"from": [{"source": {"serviceAccounts": ["web"]}}]}]);
    let expected = ValueMatch::any_of([Pattern::of_principals("*/ns/shop/sa/web").expect("valid")]);
    assert_eq!(rules("ALLOW", account).0[0].from[0].principals, expected);
}

#[test]
fn unsupported_rules_fail_closed() {
    for rule in [
        json!({"when": [{"key": "experimental.envoy.filters.a", "values": ["a"]}]}),
        json!({"when": [{"key": "request.headers[a b]", "values": ["a"]}]}),
        json!({"when": [{"key": "source.ip"}]}),
        json!({"form": [{"source": {"namespaces": ["shop"]}}]}),
        json!({"from": [{"source": {"ipBlocks": ["10.0.0.0/33"]}}]}),
        json!({"from": [{"source": {"trustDomain": ["other.mesh"]}}]}),
        json!({"from": [{"source": {}}]}),
        json!({"to": [{"operation": {"paths": ["/a{*}"]}}]}),
        json!({"to": [{"operation": {"paths": ["admin"]}}]}),
        json!({"to": [{"operation": {"ports": ["http"]}}]}),
    ] {
        let (allowed, warnings) = rules("ALLOW", json!([rule]));
        assert!(allowed.is_empty() && warnings > 0, "{rule}");
        let (denied, warnings) = rules("DENY", json!([rule]));
        let is_any = |rule: &AuthzRule| {
            rule.from.iter().all(|s| *s == AuthzSource::default())
                && rule.to.iter().all(|o| *o == AuthzOperation::default())
                && rule.when.is_empty()
        };
        assert!(denied.len() == 1 && is_any(&denied[0]) && warnings > 0, "{rule}");
    }
    // An invalid exclusion excludes no request from a deny policy, and every request from an allow policy.
    let excluded = json!([{"to": [{"operation": {"notPaths": ["public", "/open"]}}]}]);
    assert!(rules("ALLOW", excluded.clone()).0.is_empty());
    assert_eq!(
        rules("DENY", excluded).0[0].to[0].paths,
        ValueMatch::none_of([Pattern::of_paths("/open").expect("valid")])
    );
}

#[test]
fn when_conditions_are_converted_by_key() {
    let text = |property, text: &str| {
        AuthzCondition::Text(property, ValueMatch::any_of([Pattern::of_texts(text).expect("valid")]))
    };
    let network = |text: &str| ValueMatch::any_of([text.parse().expect("a network")]);
    let source = |source| AuthzCondition::Source(source);
    for (key, value, expected) in [
        ("request.headers[User-Agent]", "Mozilla*", text(AuthzAttribute::Header("user-agent".to_owned()), "Mozilla*")),
        ("request.auth.audiences", "shop", text(AuthzAttribute::Claim(vec!["aud".to_owned()]), "shop")),
        (
            "request.auth.claims[org][name]",
            "shop",
            text(AuthzAttribute::Claim(vec!["org".to_owned(), "name".to_owned()]), "shop"),
        ),
        ("connection.sni", "www.example.com", text(AuthzAttribute::ServerName, "www.example.com")),
        ("source.region", "us-east", text(AuthzAttribute::Region, "us-east")),
        ("source.ip", "10.1.2.3", source(AuthzSource { addresses: network("10.1.2.3/32"), ..AuthzSource::default() })),
        (
            "remote.ip",
            "10.0.0.0/8",
            source(AuthzSource { client_addresses: network("10.0.0.0/8"), ..AuthzSource::default() }),
        ),
        ("destination.ip", "10.0.0.0/8", AuthzCondition::Destination(network("10.0.0.0/8"))),
        (
            "destination.port",
            "80",
            AuthzCondition::Operation(AuthzOperation { ports: ValueMatch::any_of([80]), ..AuthzOperation::default() }),
        ),
    ] {
        for action in ["ALLOW", "DENY"] {
            let (rules, warnings) = rules(action, json!([{"when": [{"key": key, "values": [value]}]}]));
            assert_eq!((&rules[0].when[..], warnings), (std::slice::from_ref(&expected), 0), "{key}");
        }
    }
    let clusters = json!([{"from": [{"source": {"trustDomains": ["cluster.local", "us-west.acme.mesh"]}}]}]);
    let expected = ["us-east", "us-west"].map(|cluster| Pattern::of_labels(cluster).expect("valid"));
    assert_eq!(rules("ALLOW", clusters).0[0].from[0].clusters, ValueMatch::any_of(expected));
}

#[test]
fn policy_can_target_services_and_gateways() {
    let gateway = |name: &str| json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": name});
    let service = json!({"group": "", "kind": "Service", "name": "reviews"});
    let waypoint = json!({"group": "", "kind": "ServiceAccount", "name": "web"});
    let (record, warnings) = read(json!({"targetRefs": [gateway("public"), service, waypoint], "rules": [{}]}));
    let public = Selector::Gateway("shop/public".to_owned().try_into().expect("a name"));
    let reviews = Selector::Service("shop/reviews".parse().expect("a name"));
    assert_eq!((record.target.named, warnings), (vec![public, reviews], 1));
}

#[test]
fn a_misspelt_field_of_the_specification_is_an_error() {
    for spec in [json!({"actoin": "DENY"}), json!({"rule": []}), json!({"selector": {"matchLabel": {"a": "b"}}})] {
        let manifest = json!({"apiVersion": "", "kind": "", "metadata": {}, "spec": spec});
        assert!(super::super::typed::<Manifest>(&manifest, &mut Vec::new()).is_err(), "{spec}");
    }
}

#[test]
fn unsupported_action_denies_all_requests() {
    for (spec, action, rules) in [
        (json!({}), AuthzAction::Allow, 0),
        (json!({"rules": [{}]}), AuthzAction::Allow, 1),
        (json!({"action": "CUSTOM", "provider": {"name": "x"}, "rules": [{}]}), AuthzAction::Deny, 1),
        (json!({"action": "CUSTOM", "rules": [{}]}), AuthzAction::Deny, 1),
        (json!({"action": "AUDIT", "rules": [{}]}), AuthzAction::Audit, 1),
        (json!({"action": "DENNY", "rules": []}), AuthzAction::Deny, 1),
    ] {
        let (record, _) = read(spec.clone());
        assert_eq!((record.says.action, record.says.rules.len()), (action, rules), "{spec}");
    }
}

#[test]
fn custom_action_resolves_its_provider_by_name() {
    let (record, warnings) = read(json!({"action": "CUSTOM", "provider": {"name": "checker"}, "rules": [{}]}));
    assert!(matches!(record.says.action, AuthzAction::Custom(authorizer) if authorizer.port == 9000) && warnings == 0);
}
