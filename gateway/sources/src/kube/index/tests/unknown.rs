//! A field that the reader does not know fails closed in policies, filters and TLS settings, and is reported elsewhere.

use isthmus_model::rules::http::RouteAction;
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::view::IngressPortName;

use super::tenancy::{SHOP, view_of};
use super::*;
use crate::document;
use crate::kube::gateways::closed_reason;
use crate::object::{PluginRecord, TokenRecord};

const EXAMPLES: &str = include_str!("unknown.yaml");
const MADE_UP: &str = "madeUp";
/// The mappings whose keys the author chooses.
const MAPS: &str = "add customTags exportedLabels labels matchLabels options pluginConfig portLevelMtls ports \
    queryParams set tagOverrides withoutHeaders";

fn options() -> ReadOptions {
    ReadOptions { has_gateways: true, ..ReadOptions::default() }
}

/// Returns the JSON pointers of all mappings with fixed fields.
fn mappings(value: &Value, pointer: &str) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields.iter().map(|(name, inner)| (name.clone(), inner)).collect(),
        Value::Array(items) => items.iter().enumerate().map(|(index, item)| (index.to_string(), item)).collect(),
        _ => Vec::new(),
    };
    let is_map = MAPS.split(' ').any(|name| pointer.ends_with(&format!("/{name}")))
        || (pointer.contains("/match/") && pointer.ends_with("/headers"))
        || value.get("istio").is_some();
    let own = (value.is_object() && !is_map).then(|| pointer.to_owned());
    let children = children.into_iter().filter(|(name, _)| name != "metadata");
    own.into_iter().chain(children.flat_map(|(name, inner)| mappings(inner, &format!("{pointer}/{name}")))).collect()
}

/// Returns each copy of `example` that has a made-up field in one mapping, with that mapping's pointer.
fn variants(example: &Value) -> impl Iterator<Item = (String, Value)> {
    mappings(example, "").into_iter().map(|pointer| {
        let mut changed = example.clone();
        changed.pointer_mut(&pointer).expect("a mapping")[MADE_UP] = "a".into();
        (pointer, changed)
    })
}

/// The object that is in effect for a new manifest, and the manifest's problems.
type Outcome = (Option<Object>, Vec<String>);

fn from_file(manifest: &Value) -> Outcome {
    let parsed = document::read("shop.json", manifest.to_string().as_bytes(), &options());
    let valid = parsed.accepted.first().map(|valid| Object::clone(&valid.object));
    let object = valid.or(parsed.broken.into_values().flatten().next());
    (object, parsed.problems.list.into_iter().map(|problem| problem.reason).collect())
}

fn from_api_server(manifest: &Value) -> Outcome {
    let index = index([created(manifest, "shop", 1, &options())]);
    let object = index.objects.values().next().and_then(|known| known.object.as_deref().cloned());
    (object, index.problems().list.into_iter().map(|problem| problem.reason).collect())
}

/// Whether an unknown field in this mapping has to fail closed.
fn restricts(kind: ObjectKind, pointer: &str) -> bool {
    match kind {
        ObjectKind::HttpRoute | ObjectKind::GrpcRoute => pointer.contains("/filters/"),
        ObjectKind::DestinationRule | ObjectKind::IstioGateway => pointer.ends_with("/tls"),
        ObjectKind::ReferenceGrant => !pointer.is_empty(),
        _ => kind.is_policy(),
    }
}

/// Whether `object` refuses calls in place of the `valid` one, and for the same target.
fn is_closed(valid: &Object, object: Option<&Object>) -> bool {
    let Some(object) = object else { return matches!(valid, Object::ReferenceGrant(_)) };
    match (valid, object) {
        (Object::AuthorizationPolicy(valid), Object::AuthorizationPolicy(policy)) => {
            policy.is_broken && policy.target == valid.target
        }
        (Object::PeerAuthentication(valid), Object::PeerAuthentication(policy)) => {
            policy.is_broken && policy.selector == valid.selector
        }
        (Object::RequestAuthentication(valid), Object::RequestAuthentication(policy)) => {
            *policy == TokenRecord::fail_closed(valid.target.clone())
        }
        (Object::WasmPlugin(valid), Object::WasmPlugin(plugin)) => {
            *plugin == PluginRecord::fail_closed(valid.target.clone())
        }
        (Object::Sidecar(valid), Object::Sidecar(sidecar)) => {
            let has_same_mode = sidecar.egress.registry_only == valid.egress.registry_only;
            has_same_mode && sidecar.egress.hosts.is_empty() && sidecar.labels == valid.labels
        }
        (Object::BackendTrafficPolicy(valid), Object::BackendTrafficPolicy(policy)) => {
            policy.is_broken && policy.targets.routes == valid.targets.routes
        }
        (Object::ExtensionPolicy(valid), Object::ExtensionPolicy(policy)) => {
            policy.processors.is_none() && policy.targets.gateways == valid.targets.gateways
        }
        (Object::BackendTlsPolicy(valid), Object::BackendTlsPolicy(policy)) => {
            policy.tls == ServerTls::closed() && policy.targets == valid.targets
        }
        (_, Object::DestinationRule(rule)) => {
            let of_ports = rule.traffic.ports.values().map(|port| &port.tls);
            let mut all = of_ports.chain(rule.subsets.iter().map(|one| &one.traffic.tls)).chain([&rule.traffic.tls]);
            all.any(|tls| tls.as_deref() == Some(&ServerTls::closed()))
        }
        (Object::HttpRoute(valid), Object::HttpRoute(route)) => {
            let closed = route.rules.iter().filter(|rule| responds_with_500(&rule.action));
            closed.count() == 1 && route.parents == valid.parents
        }
        (_, Object::IstioGateway(gateway)) => gateway.listeners.iter().any(|one| closed_reason(one).is_some()),
        _ => false,
    }
}

fn responds_with_500(action: &RouteAction) -> bool {
    matches!(action, RouteAction::Respond(response) if response.status == 500)
}

fn is_named(problems: &[String]) -> bool {
    problems.iter().any(|problem| problem.contains(MADE_UP))
}

#[test]
fn every_custom_kind_has_an_example() {
    let tried: BTreeSet<ObjectKind> = objects(EXAMPLES).iter().filter_map(kind_of).collect();
    assert_eq!(tried, crate::kube::watch::CUSTOM.into(), "add the kind to unknown.yaml");
}

#[test]
fn made_up_field_at_every_level_is_reported_and_closes_what_restricts() {
    let mut wrong = Vec::new();
    for (source, read) in [("a file", from_file as fn(&Value) -> Outcome), ("the API server", from_api_server)] {
        for example in objects(EXAMPLES) {
            let Some(kind) = kind_of(&example) else { continue };
            let (valid, problems) = read(&example);
            let Some(valid) = valid.filter(|valid| problems.is_empty() && !is_closed(valid, Some(valid))) else {
                wrong.push(format!("{kind:?} from {source} is no good example: {problems:?}"));
                continue;
            };
            for (pointer, changed) in variants(&example) {
                let (object, problems) = read(&changed);
                if !is_named(&problems) {
                    wrong.push(format!("{kind:?} {pointer} from {source} is not reported: {problems:?}"));
                }
                if restricts(kind, &pointer) && !is_closed(&valid, object.as_ref()) {
                    wrong.push(format!("{kind:?} {pointer} from {source} fails open"));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Returns a cluster whose namespace `shop` has a label and these objects. A later one replaces its namesake.
fn cluster(objects: &[Value]) -> KubeIndex {
    let labels = [("a".to_owned(), "a".to_owned())].into();
    let namespace = IndexUpdate::Namespace("shop".parse().expect("valid"), labels);
    let mut index = index(objects.iter().map(|object| created(object, "shop", 1, &options())).chain([namespace]));
    index.catalog();
    index
}

fn reasons(index: &KubeIndex) -> Vec<String> {
    index.problems().list.into_iter().map(|problem| problem.reason).collect()
}

#[test]
fn made_up_field_at_every_level_of_a_gateway_is_reported_and_closes_the_listeners_that_it_concerns() {
    let examples: Vec<Value> = objects(EXAMPLES).into_iter().filter(|example| kind_of(example).is_none()).collect();
    let open_listeners = |index: &KubeIndex| {
        let listeners = index.catalog.gateways.values().flat_map(|gateway| &gateway.listeners);
        listeners.filter(|one| one.protocol.is_ok() && one.namespaces != Some(BTreeSet::new())).count()
    };
    let valid = cluster(&examples);
    assert_eq!((open_listeners(&valid), reasons(&valid)), (2, Vec::new()));

    for (pointer, changed) in examples.iter().flat_map(variants) {
        let expected = match pointer.split('/').nth(2).unwrap_or_default() {
            "addresses" | "infrastructure" | "tls" => 0,
            "allowedListeners" | "listeners" => 1,
            _ => 2,
        };
        let index = cluster(&[&examples[..], std::slice::from_ref(&changed)].concat());
        let place = format!("{} {pointer}", changed["kind"]);
        assert_eq!(open_listeners(&index), expected, "{place}");
        assert!(is_named(&reasons(&index)) && is_named(&from_file(&changed).1), "{place}");
    }
}

/// Returns the Gateway of [`SHOP`] with further fields in its `spec`.
fn gateway(mut spec: Value) -> Value {
    spec["gatewayClassName"] = "isthmus".into();
    let metadata = json!({"name": "public"});
    json!({"apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "metadata": metadata, "spec": spec})
}

#[test]
fn listener_with_filters_serves_nothing_and_leaves_its_host_to_no_other() {
    let check =
        json!({"type": "ExternalAuth", "externalAuth": {"protocol": "GRPC", "backendRef": {"name": "a", "port": 1}}});
    for (requests, is_served) in [(json!([]), true), (json!([check]), false)] {
        let listeners = json!([
            {"name": "all", "port": 80, "protocol": "HTTP"},
            {"name": "checked", "port": 80, "protocol": "HTTP", "hostname": "shop.example.com",
             "filters": {"requests": requests}},
        ]);
        let index = cluster(&[objects(SHOP), vec![gateway(json!({"listeners": listeners}))]].concat());

        let view = view_of(&index.catalog, true);
        let port =
            &view.ingress_ports[&IngressPortName { gateway: "shop/public".to_owned().try_into().ok(), port: 80 }];
        let has_routes = |host| port.chain_for_host(host).is_some_and(|chain| !chain.routes.is_empty());
        assert_eq!((has_routes("shop.example.com"), has_routes("other.example.com")), (is_served, true));
        let errors = index.problems().list.into_iter().filter(|problem| problem.severity == ProblemSeverity::Error);
        let expected = "Gateway shop/public: listener checked serves nothing: filters are not supported";
        assert_eq!(errors.filter(|error| error.reason.starts_with(expected)).count(), usize::from(!is_served));
    }
}

#[test]
fn gateway_with_routability_is_refused_and_keeps_a_service_only_for_its_other_addresses() {
    let internal = json!({"routability": "Cluster"});
    for (addresses, has_service) in [
        (json!([internal]), false),
        (json!([{"routability": "example.com/vpc"}]), false),
        (json!([internal, {"value": "192.0.2.1"}]), true),
    ] {
        let listeners = json!([{"name": "a", "port": 80, "protocol": "HTTP"}]);
        let index = cluster(&[gateway(json!({"addresses": addresses, "listeners": listeners}))]);

        let served = index.catalog.gateways.values().next().expect("a gateway");
        assert_eq!(served.refused.as_ref().map(|refusal| refusal.reason.as_str()), Some("UnsupportedAddress"));
        assert_eq!(served.infrastructure.is_some(), has_service, "{addresses}");
        assert!(view_of(&index.catalog, true).ingress_ports.is_empty());
        assert!(reasons(&index).iter().any(|reason| reason.contains("routability")));
    }
}

#[test]
fn route_is_not_served_without_a_filter_or_policy_that_cannot_be_read() {
    let mut route = objects(SHOP).into_iter().find(|object| object["kind"] == "HTTPRoute").expect("a route");
    route["spec"]["rules"][0]["filters"] = json!([{"type": "ExtensionRef", "extensionRef": {}}]);
    let policy = |kind: &str, field: &str| {
        let target = json!({"group": "gateway.networking.k8s.io", "kind": "HTTPRoute", "name": "reviews"});
        let spec = json!({"targetRef": target, field: {}});
        json!({"apiVersion": "gateway.envoyproxy.io/v1alpha1", "kind": kind, "metadata": {"name": "a"}, "spec": spec})
    };
    for (object, is_closed) in [
        (route, true),
        (policy("BackendTrafficPolicy", "ratelimit"), true),
        (policy("BackendTrafficPolicy", "retry"), false),
        (policy("EnvoyExtensionPolicy", "lua"), true),
    ] {
        // The route was valid before.
        let index = cluster(&[objects(SHOP), vec![object.clone()]].concat());
        let route = index.catalog.routes.values().next().expect("a route");
        assert_eq!(responds_with_500(&route.rules[0].action), is_closed, "{object}");
        let has_error = index.problems().list.iter().any(|problem| problem.severity == ProblemSeverity::Error);
        assert_eq!(has_error, is_closed, "{object}");
    }
}
