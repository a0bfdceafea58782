use isthmus_model::rules::tenancy::TrustedNamespaces;
use serde_json::json;

use super::*;

fn key_of(manifest: &Value) -> ObjectKey {
    match classify_manifest(manifest).expect("readable") {
        ManifestClass::Known(key) => key,
        other => unreachable!("expected a known kind, got {other:?}"),
    }
}

#[test]
fn an_object_without_a_namespace_is_in_the_default_one() {
    let key = key_of(&json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "reviews"}}));
    assert_eq!(key.to_string(), "Service default/reviews");
}

#[test]
fn names_are_checked_by_kind() {
    let named = |kind: &str, api: &str, name: &str| {
        classify_manifest(&json!({"apiVersion": api, "kind": kind, "metadata": {"name": name, "namespace": "shop"}}))
    };
    assert!(named("EndpointSlice", "discovery.k8s.io/v1", "reviews.v1-x2").is_ok());
    assert!(named("EndpointSlice", "discovery.k8s.io/v1", "reviews..v1").is_err());
    assert!(named("Service", "v1", "reviews.v1").is_err());
    for (len, is_taken) in [(64, true), (253, true), (254, false)] {
        for (kind, api) in [
            ("AuthorizationPolicy", "security.istio.io/v1"),
            ("PeerAuthentication", "security.istio.io/v1"),
            ("RequestAuthentication", "security.istio.io/v1"),
            ("WasmPlugin", "extensions.istio.io/v1alpha1"),
            ("BackendTLSPolicy", "gateway.networking.k8s.io/v1"),
            ("BackendTrafficPolicy", "gateway.envoyproxy.io/v1alpha1"),
            ("EnvoyExtensionPolicy", "gateway.envoyproxy.io/v1alpha1"),
        ] {
            assert_eq!(named(kind, api, &"a".repeat(len)).is_ok(), is_taken, "{kind}, {len} characters");
        }
    }
    assert!(named("Service", "v1", "../../etc").is_err());
}

#[test]
fn document_that_is_not_a_kubernetes_object_is_rejected() {
    for manifest in [
        json!("text"),
        json!([1, 2]),
        json!({"kind": "Service"}),
        json!({"apiVersion": "v1", "kind": "Service"}),
        json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": 7}}),
    ] {
        assert!(classify_manifest(&manifest).is_err(), "{manifest}");
    }
}

#[test]
fn misspelt_fields_are_reported_with_their_path() {
    let manifest = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"name": "reviews", "labels": {"any": "thing"}},
        "spec": {"ports": [{"port": 80, "targtPort": 8080}], "selectr": {"app": "x"}},
    });
    let mut warnings = Vec::new();
    check(&key_of(&manifest), &manifest, &ReadOptions::default(), &mut warnings).expect("still usable");
    let reasons: String = warnings.iter().map(|warning| warning.reason.as_str()).collect();
    assert!(reasons.contains("spec.ports[0].targtPort") && reasons.contains("spec.selectr"), "{reasons}");
    assert_eq!(warnings.len(), 2);
}

#[test]
fn exported_labels_are_read_and_unknown_fields_are_reported() {
    let manifest = json!({
        "apiVersion": "multicluster.x-k8s.io/v1alpha1", "kind": "ServiceExport",
        "metadata": {"name": "reviews", "namespace": "shop"}, "spec": {"exportedLabels": {"team": "a", "tier": 1}, "other": 1},
    });
    let mut warnings = Vec::new();
    let object = check(&key_of(&manifest), &manifest, &ReadOptions::default(), &mut warnings).expect("valid");
    let labels = [("team".to_owned(), "a".to_owned())].into();
    assert_eq!(object, Object::ServiceExport(ExportRecord { labels, ..ExportRecord::default() }));
    let reasons: Vec<&str> = warnings.iter().map(|warning| warning.reason.as_str()).collect();
    assert!(
        reasons[0].contains("field spec.other is not known") && reasons[1].contains("spec.exportedLabels.tier"),
        "{reasons:?}"
    );
}

#[test]
fn only_trusted_namespaces_can_target_a_gateway_class_or_shared_gateway() {
    let security = "security.istio.io/v1";
    let envoy = "gateway.envoyproxy.io/v1alpha1";
    let of_kinds = [
        ("AuthorizationPolicy", security, json!({"action": "DENY", "rules": [{}]})),
        ("RequestAuthentication", security, json!({})),
        ("Telemetry", "telemetry.istio.io/v1", json!({})),
        ("WasmPlugin", "extensions.istio.io/v1alpha1", json!({"url": "https://plugins.example/a.wasm"})),
        ("BackendTrafficPolicy", envoy, json!({})),
        ("EnvoyExtensionPolicy", envoy, json!({"extProc": [{"backendRefs": [{"name": "labels", "port": 9000}]}]})),
    ];
    let gateways = ReadOptions { has_gateways: true, ..ReadOptions::default() };
    let one = ReadOptions { ingress: Some("public".to_owned()), ..ReadOptions::default() };
    for (kind, api, mut spec) in of_kinds {
        for (target, name, options) in [("GatewayClass", "isthmus", &gateways), ("Gateway", "public", &one)] {
            if api == envoy && target == "GatewayClass" {
                continue;
            }
            spec["targetRefs"] = json!([{"group": "gateway.networking.k8s.io", "kind": target, "name": name}]);
            let trusting = ReadOptions { trusted: TrustedNamespaces::All, ..options.clone() };
            for (namespace, options, is_allowed) in
                [("other", options, false), ("isthmus-system", options, true), ("other", &trusting, true)]
            {
                let metadata = json!({"name": "a", "namespace": namespace});
                let manifest = json!({"apiVersion": api, "kind": kind, "metadata": metadata, "spec": spec});
                let key = key_of(&manifest);
                let read = check(&key, &manifest, options, &mut Vec::new());
                assert_eq!(read.is_ok(), is_allowed, "{manifest}: {read:?}");
                let Err(refused) = read else { continue };
                assert!(refused.reason.contains("`trusted_namespaces`"), "{refused:?}");
                // The fallback applies to no workload.
                let stand_in = format!("{:?}", crate::object::fallback::of(&key, &manifest, options));
                assert!(!stand_in.contains("Ingress") && !stand_in.contains("Pods"), "{stand_in}");
                assert!(!stand_in.contains("public"), "{stand_in}");
            }
        }
    }
}
