use serde_json::json;

use super::*;

/// A pod of the Deployment `name`, with a container of a mesh.
fn pod(namespace: &str, name: &str, sidecar: &Value) -> Value {
    let owner = json!({ "kind": "ReplicaSet", "name": format!("{name}-5d8f"), "controller": true });
    json!({
        "kind": "Pod",
        "metadata": { "namespace": namespace, "labels": { "pod-template-hash": "5d8f" }, "ownerReferences": [owner] },
        "spec": { "containers": [{ "name": name }, sidecar] },
    })
}

fn istio(namespace: &str, name: &str) -> Value {
    let user = json!({ "runAsUser": 1337 });
    pod(namespace, name, &json!({ "name": "istio-proxy", "args": ["proxy", "sidecar"], "securityContext": user }))
}

fn object(api_version: &str, kind: &str, namespace: &str, spec: &Value) -> Value {
    json!({ "apiVersion": api_version, "kind": kind, "metadata": { "namespace": namespace, "name": "a" }, "spec": spec })
}

fn plan(objects: Vec<Value>, is_installed: bool) -> MigrationPlan {
    let installed = is_installed.then(|| json!({}));
    let mut inventory = Inventory { installed, secrets: Some(BTreeMap::new()), ..Inventory::default() };
    for object in objects {
        inventory.add(object);
    }
    let translation = MeshConfigTranslation::new(&Value::Null, None).expect("valid");
    MigrationPlan::new("it's", &inventory, &translation, &ClusterSurvey::default(), None)
}

#[test]
fn namespaces_with_the_fewest_changes_move_first() {
    let mut tuned = istio("books", "shelf");
    tuned["metadata"]["annotations"] = json!({
        "sidecar.istio.io/proxyCPU": "1",
        "sidecar.istio.io/status": "{}",
        "traffic.sidecar.istio.io/excludeInboundPorts": "22",
    });
    let objects = vec![
        istio("auth", "login"),
        object("networking.istio.io/v1alpha3", "EnvoyFilter", "auth", &json!({})),
        tuned,
        istio("shop", "reviews"),
        istio("shop", "reviews"),
        object("networking.istio.io/v1", "VirtualService", "shop", &json!({})),
        pod("istio-system", "ingress", &json!({ "name": "istio-proxy", "args": ["proxy", "router"] })),
        pod("kube-system", "dns", &json!({ "name": "other" })),
    ];
    let expected = r"Cluster it's
  no control plane of Istio or Linkerd runs in it

1. Namespace shop
  Workloads:
    Deployment reviews: 2 with Istio's sidecar
  Works unchanged:
    VirtualService a

2. Namespace books
  Workloads:
    Deployment shelf: 1 with Istio's sidecar
  Works differently:
    Deployment shelf
      the annotation sidecar.istio.io/proxyCPU has no effect

3. Namespace auth
  Workloads:
    Deployment login: 1 with Istio's sidecar
  Replace:
    EnvoyFilter a
      kind EnvoyFilter (networking.istio.io/v1alpha3) is not supported: a is not used; there is no Envoy to configure; a WasmPlugin can change requests and responses

Namespace istio-system: no pod to move
  Workloads:
    Deployment ingress: 1 of the other mesh itself

Next:
  kubectl --context 'it'\''s' label namespace shop --overwrite isthmus.dev/inject=enabled
  kubectl --context 'it'\''s' -n shop rollout restart deployment,statefulset,daemonset
  # To move back, restart them again after: kubectl --context 'it'\''s' label namespace shop isthmus.dev/inject-
";
    assert_eq!(plan(objects, true).to_string(), expected);
}

#[test]
fn the_first_step_is_the_installation() {
    assert!(plan(vec![istio("shop", "reviews")], false).next[1].starts_with("isthmus install"));
}

#[test]
fn the_gateways_get_the_authority_that_most_proxies_use() {
    let setting = |addresses: &[&str], installed: Option<&str>| {
        let installed = Some(json!({ "istio": installed.map(|address| json!({ "address": address })) }));
        let mut inventory = Inventory { installed, ..Inventory::default() };
        for address in addresses {
            let env =
                json!([{ "name": "CA_ADDR", "value": address }, { "name": "ISTIO_META_CLUSTER_ID", "value": "one" }]);
            inventory.add(pod("shop", "reviews", &json!({ "name": "istio-proxy", "env": env })));
        }
        inventory.istio_setting()
    };
    let usual = Some(json!({ "address": "a:15012", "cluster_id": "one" }));
    assert_eq!(setting(&["a:15012", "b:15012", "a:15012"], None), usual);
    assert_eq!(setting(&["a:15012"], Some("gone:15012")), usual);
    assert_eq!(setting(&["a:15012", "b:15012", "a:15012"], Some("b:15012")), None);
    assert_eq!(setting(&[], Some("a:15012")), Some(Value::Null));
    assert_eq!(setting(&[], None), None);
}

#[test]
fn sidecars_follow_the_installed_istiod_until_it_is_removed() {
    let ours = |namespace, istio: Value| {
        let args = json!(["--config-text", json!({ "istio": istio }).to_string()]);
        pod(namespace, "app", &json!({ "name": isthmus_config::kube::SIDECAR_CONTAINER, "args": args }))
    };
    let [old, new] = ["old:15012", "new:15012"].map(|address| json!({ "address": address }));
    let mut inventory = Inventory { installed: Some(json!({ "istio": new })), ..Inventory::default() };
    let mut istiod = pod("istio-system", "istiod", &json!({ "name": "discovery", "image": "pilot:1.30.3" }));
    istiod["metadata"]["labels"]["app"] = json!("istiod");
    for pod in [istiod, ours("current", new), ours("early", Value::Null), ours("stale", old)] {
        inventory.add(pod);
    }
    assert_eq!(inventory.istio_setting(), None);
    let translation = MeshConfigTranslation::new(&Value::Null, None).expect("valid");
    let plan = MigrationPlan::new("a", &inventory, &translation, &ClusterSurvey::default(), None);
    assert_eq!(plan.next[1..], ["early", "stale"].map(|namespace| restart_command("a", namespace)));
}

#[test]
fn policies_that_need_mutual_tls_are_named_where_calls_will_be_in_plaintext() {
    let source = |field: &str| json!({ "rules": [{ "from": [{ "source": { field: ["a"] } }] }] });
    for (kind, spec, is_named) in [
        ("PeerAuthentication", json!({ "mtls": { "mode": "STRICT" } }), true),
        ("PeerAuthentication", json!({ "mtls": { "mode": "PERMISSIVE" } }), false),
        ("DestinationRule", json!({ "trafficPolicy": { "tls": { "mode": "ISTIO_MUTUAL" } } }), true),
        ("AuthorizationPolicy", source("principals"), true),
        ("AuthorizationPolicy", source("requestPrincipals"), false),
    ] {
        let version = if kind == "DestinationRule" { "networking.istio.io/v1" } else { "security.istio.io/v1" };
        let beside = |pod| plan(vec![pod, object(version, kind, "books", &spec)], true);
        let with_sidecars = beside(istio("shop", "reviews"));
        assert!(
            with_sidecars.next[0].starts_with("kubectl") && with_sidecars.namespaces[1].findings.different.is_empty()
        );
        let plan = beside(pod("shop", "reviews", &json!({ "name": "linkerd-proxy" })));
        assert_eq!(plan.next[0].starts_with("# First relax"), is_named, "{spec}");
        assert_eq!(plan.namespaces[1].findings.different.len(), usize::from(is_named), "{spec}");
    }
}

#[test]
fn an_ambient_namespace_leaves_ambient_mode() {
    let mut ambient = pod("shop", "reviews", &json!({ "name": "other" }));
    ambient["metadata"]["annotations"] = json!({ "ambient.istio.io/redirection": "enabled" });
    let plan = plan(vec![ambient], true);
    assert!(plan.namespaces[0].findings.different[0].reasons[0].contains("ambient mode"));
    assert!(plan.next[0].ends_with("isthmus.dev/inject=enabled istio.io/dataplane-mode-"), "{plan}");
}

#[test]
fn protections_and_settings_of_linkerd_must_be_replaced() {
    let policy = json!({ "name": "LINKERD2_PROXY_INBOUND_DEFAULT_POLICY", "value": "deny" });
    let mut service = object("v1", "Service", "shop", &json!({}));
    service["metadata"]["annotations"] = json!({ "retry.linkerd.io/http": "5xx" });
    let objects = vec![
        pod("shop", "reviews", &json!({ "name": "linkerd-proxy", "env": [policy] })),
        service,
        object("policy.linkerd.io/v1beta3", "Server", "shop", &json!({})),
        object("policy.linkerd.io/v1alpha1", "MeshTLSAuthentication", "shop", &json!({})),
    ];
    let plan = plan(objects, true);
    let replaced: Vec<&str> = plan.namespaces[0].findings.replace.iter().map(|one| one.object.as_str()).collect();
    assert_eq!(replaced, ["Deployment reviews", "Service a", "Server a", "MeshTLSAuthentication a"]);
    assert_eq!(plan.next[0], "# First replace: Deployment reviews.");
}

#[test]
fn namespaces_where_linkerd_refuses_moved_callers_are_named_before_every_move() {
    let linkerd = |namespace, policy: &str| {
        let policy = json!({ "name": "LINKERD2_PROXY_INBOUND_DEFAULT_POLICY", "value": policy });
        pod(namespace, "app", &json!({ "name": "linkerd-proxy", "env": [policy] }))
    };
    let server = |namespace, spec| object("policy.linkerd.io/v1beta3", "Server", namespace, &spec);
    let objects = vec![
        linkerd("open", "all-unauthenticated"),
        linkerd("local", "cluster-unauthenticated"),
        linkerd("strict", "all-authenticated"),
        linkerd("served", "all-unauthenticated"),
        server("served", json!({})),
        linkerd("audited", "audit"),
        server("audited", json!({ "accessPolicy": "audit" })),
        pod("gone", "app", &json!({ "name": "other" })),
        server("gone", json!({})),
    ];
    let plan = plan(objects, true);
    assert_eq!(
        plan.next[0],
        "# First let Linkerd admit clients without an identity, where moved pods call: served, strict."
    );
    assert!(plan.next[1].contains("label namespace open "), "{plan}");
}

#[test]
fn workloads_that_a_label_cannot_move_are_named() {
    let annotated = |mut pod: Value, annotations| {
        pod["metadata"]["annotations"] = annotations;
        pod
    };
    let linkerd = || pod("shop", "app", &json!({ "name": "linkerd-proxy", "args": ["linkerd-await"] }));
    let mut awaiting = linkerd();
    awaiting["spec"]["containers"][0]["command"] = json!(["/linkerd-await", "--shutdown", "--", "/job"]);
    let overrides = json!({ "proxy.istio.io/overrides": r#"{"containers":[{"name":"istio-proxy"}]}"# });
    for (pod, reason) in [
        (awaiting, "linkerd-await"),
        (annotated(linkerd(), json!({ "linkerd.io/created-by": "linkerd/cli edge-26.6.3" })), "uninject"),
        (annotated(istio("shop", "app"), overrides), "container istio-proxy"),
    ] {
        let plan = plan(vec![pod], true);
        let reasons = &plan.namespaces[0].findings.replace[0].reasons;
        assert!(matches!(reasons.as_slice(), [only] if only.contains(reason)), "{plan}");
    }
}

#[test]
fn objects_and_annotations_generated_by_linkerd_need_no_replacement() {
    let mut database = pod("shop", "mysql", &json!({ "name": "linkerd-proxy" }));
    database["metadata"]["annotations"] = json!({ "config.linkerd.io/opaque-ports": "3306,6379" });
    let mut own = object("policy.linkerd.io/v1beta3", "Server", "linkerd-viz", &json!({}));
    own["metadata"]["labels"] = json!({ "linkerd.io/extension": "viz" });
    let plan = plan(vec![database, own], true);
    let [NamespacePlan { findings, .. }] = plan.namespaces.as_slice() else { panic!("{plan}") };
    assert!(findings.different.is_empty() && findings.replace.is_empty(), "{plan}");
}
