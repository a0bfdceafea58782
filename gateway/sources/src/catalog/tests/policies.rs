//! Tests of the workloads that Istio's security policies select.

use super::*;

/// An object of `security.istio.io` with a specification in flow YAML.
fn security(kind: &str, name: &str, spec: &str) -> String {
    let (namespace, name) = name.split_once('/').expect("namespace/name");
    format!(
        "---\napiVersion: security.istio.io/v1\nkind: {kind}\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{{spec}}}\n"
    )
}

/// Returns the selectors of each policy in `text`, by name, and the reported errors.
fn selected(text: &str) -> (Vec<String>, Vec<String>) {
    let service = |name: &str, selector: &str| {
        format!(
            "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\nspec: {{ports: [{{port: 80}}], selector: {{{selector}}}}}\n"
        )
    };
    let services = [service("reviews", "app: reviews"), service("ratings", "app: ratings")].concat();
    let (catalog, mismatches) = build_text(&format!("{services}{text}"));
    let selects = catalog.authorizations.iter().map(|(name, policy)| format!("{name}: {:?}", policy.selects));
    (selects.map(|line| line.replace("Label", "").replace('"', "")).collect(), mismatches)
}

#[test]
fn policy_applies_to_the_workloads_that_match_its_selector() {
    let policy = |name, spec: &str| security("AuthorizationPolicy", name, spec);
    for (policy, expected, reported) in [
        (policy("shop/a", ""), "Namespace", None),
        (policy("istio-system/a", ""), "All", None),
        (policy("shop/a", "selector: {matchLabels: {app: reviews}}"), "reviews", None),
        (policy("isthmus-system/a", "selector: {matchLabels: {app: reviews}}"), "reviews", None),
        (
            policy("shop/a", "selector: {matchLabels: {app: reviews, version: v1}}"),
            "[]",
            Some("it applies to no workload"),
        ),
        (policy("shop/a", "selector: {matchLabels: {app: web}}"), "[]", Some("it applies to no workload")),
        (policy("shop/a", "targetRefs: [{kind: Service, group: '', name: reviews}]"), "reviews", None),
    ] {
        let (selects, mismatches) = selected(&policy);
        assert!(selects[0].contains(expected) && !selects[0].contains("ratings"), "{policy}: {selects:?}");
        assert_eq!(mismatches.len(), usize::from(reported.is_some()), "{mismatches:?}");
        assert!(reported.is_none_or(|reported| mismatches[0].contains(reported)), "{mismatches:?}");
    }
}

#[test]
fn the_narrowest_peer_authentication_applies() {
    let peers = |name, spec: &str| security("PeerAuthentication", name, spec);
    let strict = peers("istio-system/default", "mtls: {mode: STRICT}");
    assert!(selected(&strict).0[0].contains("istio-system/mtls/default: [All]"));
    let open = peers("shop/reviews", "selector: {matchLabels: {app: reviews}}, mtls: {mode: PERMISSIVE}");
    let ignored = peers("istio-system/reviews", "selector: {matchLabels: {app: reviews}}, mtls: {mode: PERMISSIVE}");
    assert_eq!(selected(&format!("{strict}{ignored}")).0.len(), 1, "a selector has no effect there");
    for narrower in [open, peers("shop/default", "mtls: {mode: PERMISSIVE}")] {
        let (catalog, _) =
            build_text(&format!("{SERVICE}{strict}{narrower}").replace("ports:", "selector: {app: reviews}\n  ports:"));
        let selects = &catalog.authorizations.values().next().expect("the mesh's").selects;
        assert!(matches!(&selects[..], [Selector::Without(wider, but)] if **wider == Selector::All && but.len() == 1));
    }
}

#[test]
fn policies_with_maximum_length_names_stay_distinct() {
    let first = format!("{}1", "a".repeat(252));
    let second = format!("{}2", "a".repeat(252));
    let deny = |name: &str| security("AuthorizationPolicy", &format!("shop/{name}"), "action: DENY, rules: [{}]");
    let strict = |name: &str| security("PeerAuthentication", &format!("shop/{name}"), "mtls: {mode: STRICT}");
    let text = [deny(&first), deny(&second), strict(&first), strict(&second)].concat();
    let (catalog, errors) = build_text(&format!("{SERVICE}{text}"));
    assert_eq!((catalog.authorizations.len(), errors), (4, vec![]));
    assert!(catalog.authorizations.keys().all(|name| name.name.len() <= 253), "sidecars refuse longer ones");
}
