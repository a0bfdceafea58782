//! Gateways as their objects describe them, alone and beside each other.

use isthmus_model::rules::ingress::{ClientMode, IngressGateway};
use serde_json::json;

use super::*;
use crate::kube::attachment::Gateways;
use crate::object::{GrantRecord, reference_grant};

pub(in crate::kube) fn named(text: &str) -> NamespacedName {
    text.to_owned().try_into().expect("valid")
}

fn object(kind: &str, name: &str, mut spec: Value) -> Value {
    let NamespacedName { namespace, name } = named(name);
    if kind == "Gateway" && spec["gatewayClassName"].is_null() {
        spec["gatewayClassName"] = INGRESS.into();
    }
    json!({ "apiVersion": format!("{GROUP}/v1"), "kind": kind, "metadata": { "name": name, "namespace": namespace }, "spec": spec })
}

fn listener(port: u16, protocol: &str, host: &str) -> Value {
    json!({ "name": format!("{protocol}-{port}-{host}"), "port": port, "protocol": protocol, "hostname": host })
}

fn records(objects: &[Value], sharing: Option<IngressSharing>) -> Records {
    let all = objects.iter().zip(1..).filter_map(|(object, day)| {
        let part = IngressKind::ALL.into_iter().find(|part| object["kind"] == format!("{part:?}"))?;
        let mut object = object.clone();
        object["metadata"]["creationTimestamp"] = format!("2026-01-0{day}T00:00:00Z").into();
        let object = serde_json::from_value(object).expect("an object");
        let name = part.name(&object)?;
        Some(((part, name.clone()), part.read_record(&name, &object)?))
    });
    Records { sharing, all: all.collect() }
}

/// Resolves objects, the oldest first, in a cluster whose namespace `shop` has a label.
fn resolved(objects: &[Value], sharing: IngressSharing, grants: &[(&Label, &GrantRecord)]) -> Gateways {
    let namespaces = [("shop".parse().expect("valid"), [("team".to_owned(), "web".to_owned())].into())].into();
    records(objects, Some(sharing)).gateways(
        std::iter::empty(),
        &namespaces,
        grants,
        &Default::default(),
        &Gateways::new(),
    )
}

/// A gateway with these listeners.
pub(in crate::kube) fn served(name: &NamespacedName, listeners: Value) -> IngressGateway {
    let gateway = object("Gateway", &name.to_string(), json!({ "listeners": listeners }));
    IngressGateway::clone(&resolved(&[gateway], IngressSharing::Separate, &[])[name])
}

/// Returns for each listener, by the name of its object, `ok` or the reason why it is not served or resolved.
fn reasons(gateways: &Gateways) -> Vec<&str> {
    let listeners = gateways.values().flat_map(|gateway| &gateway.listeners);
    listeners
        .map(|one| one.protocol.as_ref().err().or(one.unresolved.as_ref()).map_or("ok", |refusal| &refusal.reason))
        .collect()
}

#[test]
fn gateways_in_files_are_checked_only_for_this_controllers_class() {
    let problems = |kind, class| {
        let spec =
            json!({ "gatewayClassName": class, "listeners": [listener(8080, "HTTP", ""), listener(53, "UDP", "")] });
        check(&object(kind, "shop/public", spec)).map(|problems| problems.len())
    };
    let all = [("Gateway", INGRESS), ("ListenerSet", ""), ("Gateway", "other"), ("GatewayClass", ""), ("TCPRoute", "")];
    assert_eq!(all.map(|(kind, class)| problems(kind, class)), [Some(1), Some(1), Some(0), Some(0), None]);
}

#[test]
fn hosts_belong_to_the_oldest_namespace_only_where_gateways_share_an_address() {
    let gateway = |name, listeners: &[Value]| object("Gateway", name, json!({ "listeners": listeners }));
    let all = [
        gateway("edge/first", &[listener(80, "HTTP", "*.example.com"), listener(5432, "TCP", "")]),
        gateway(
            "shop/late",
            &[listener(81, "HTTP", "www.example.com"), listener(80, "HTTP", "example.org"), listener(5432, "TCP", "")],
        ),
        gateway("edge/other", &[listener(80, "HTTP", "*.example.com")]),
    ];
    let shared = resolved(&all, IngressSharing::Shared, &[]);
    assert_eq!(reasons(&shared), ["ok", "ok", "ok", HOSTNAME_CONFLICT, "ok", HOSTNAME_CONFLICT]);
    assert_eq!(reasons(&resolved(&all, IngressSharing::Separate, &[])), ["ok"; 6]);
    let both = resolved(&all, IngressSharing::Both, &[]);
    let at_shared: Vec<bool> = both.values().flat_map(|gateway| &gateway.listeners).map(|one| one.is_shared).collect();
    assert_eq!((reasons(&both), at_shared), (vec!["ok"; 6], vec![true, true, true, false, true, false]));
}

fn gateway_for(name: &str, listeners: &[Value]) -> Value {
    object("Gateway", name, json!({ "allowedListeners": { "namespaces": { "from": "All" } }, "listeners": listeners }))
}

fn set_for(name: &str, listeners: &[Value]) -> Value {
    object(
        "ListenerSet",
        name,
        json!({ "parentRef": { "name": "public", "namespace": "edge" }, "listeners": listeners }),
    )
}

#[test]
fn host_conflicts_use_each_objects_namespace_and_trusted_namespaces_win() {
    let www = |port| listener(port, "HTTP", "www.example.com");
    let parent = gateway_for("edge/public", &[listener(80, "HTTP", "*.example.org")]);
    let at_shared = |objects: &[Value]| resolved(objects, IngressSharing::Shared, &[]);
    let beside_parent = [parent.clone(), gateway_for("edge/second", &[www(80)]), set_for("shop/a", &[www(80)])];
    assert_eq!(reasons(&at_shared(&beside_parent)), ["ok", "ok", HOSTNAME_CONFLICT]);
    let below = listener(80, "HTTP", "a.example.org");
    let siblings = [parent, set_for("shop/a", &[www(80), below]), set_for("team/a", &[www(81)])];
    assert_eq!(reasons(&resolved(&siblings, IngressSharing::Separate, &[])), ["ok", "ok", "ok", HOSTNAME_CONFLICT]);
    for (namespace, expected) in [("team", HOSTNAME_CONFLICT), ("isthmus-system", "ok"), ("edge", "ok")] {
        let all_hosts = set_for(&format!("{namespace}/all"), &[listener(81, "HTTP", "")]);
        let gateways = resolved(&[siblings[0].clone(), siblings[1].clone(), all_hosts], IngressSharing::Separate, &[]);
        assert_eq!(reasons(&gateways).into_iter().min(), Some(expected), "{namespace}");
    }
    let operator_is_late = [gateway_for("shop/a", &[www(80)]), gateway_for("isthmus-system/a", &[www(80)])];
    assert_eq!(reasons(&at_shared(&operator_is_late)), ["ok", HOSTNAME_CONFLICT]);
}

#[test]
fn editing_older_gateway_cannot_take_host_or_port_of_another_namespace() {
    let own = listener(81, "HTTP", "old.example.org");
    let www = listener(80, "HTTP", "www.example.com");
    let settled = |objects: &[Value], before: &Gateways| {
        let records = records(objects, Some(IngressSharing::Shared));
        records.gateways(std::iter::empty(), &NamespaceLabels::new(), &[], &Default::default(), before)
    };
    for more in [www.clone(), listener(82, "HTTP", "*.example.com"), listener(80, "HTTP", ""), listener(80, "TCP", "")]
    {
        for kind in [gateway_for, set_for] {
            let with = |old: &[Value]| {
                vec![gateway_for("edge/public", &[]), kind("old/a", old), kind("young/a", std::slice::from_ref(&www))]
            };
            let before = settled(&with(std::slice::from_ref(&own)), &Gateways::new());
            let mut edited = with(&[own.clone(), more.clone()]);
            let after = settled(&edited, &before);
            assert_eq!([reasons(&after)[0], reasons(&after)[2]], ["ok"; 2], "{more}");
            // A restarted gateway has no previous state, and reads the claims from the Services' annotations.
            for (gateway, claims) in listener_claims(&after) {
                let name = gateway.as_ref().map_or(SHARED_SERVICE.to_owned(), |gateway| gateway.namespace.to_string());
                let mut service = object("Service", &format!("isthmus-system/{name}"), json!({}));
                let serves = gateway.map_or("all".to_owned(), |gateway| gateway.to_string());
                service["metadata"]["annotations"] =
                    json!({ SERVES_ANNOTATION: serves, CLAIMS_ANNOTATION: Vec::from_iter(claims).join(" ") });
                edited.push(service);
            }
            assert_eq!(settled(&edited, &Gateways::new()), after, "{more}");
        }
    }
}

#[test]
fn existing_installation_keeps_its_shared_ingress_address() {
    let sharing = |annotations: Value| {
        let mut service = object("Service", "isthmus-system/isthmus-ingress", json!({}));
        service["metadata"]["annotations"] = annotations;
        records(&[service], None).sharing()
    };
    assert_eq!(sharing(Value::Null), IngressSharing::Shared);
    assert_eq!(sharing(json!({ SERVES_ANNOTATION: ISTIO_ONLY })), IngressSharing::Separate);
    assert_eq!(records(&[], None).sharing(), IngressSharing::Separate);
}

#[test]
fn listener_sets_must_be_allowed_and_lose_conflicts_with_their_gateway() {
    let set = |name, listeners: &[Value]| {
        object(
            "ListenerSet",
            name,
            json!({ "parentRef": { "name": "public", "namespace": "edge" }, "listeners": listeners }),
        )
    };
    let allowed = json!({ "namespaces": { "from": "Selector", "selector": { "matchLabels": { "team": "web" } } } });
    let all = [
        set("shop/a", &[listener(80, "HTTP", "a.example.com"), listener(80, "HTTP", "b.example.com")]),
        object(
            "Gateway",
            "edge/public",
            json!({ "allowedListeners": allowed, "listeners": [listener(80, "HTTP", "a.example.com")] }),
        ),
        set("shop/b", &[listener(80, "TCP", ""), listener(80, "HTTP", "c.example.com")]),
        set("books/c", &[listener(82, "TCP", "")]),
    ];
    let gateways = resolved(&all, IngressSharing::Separate, &[]);
    assert_eq!(reasons(&gateways), ["NotAllowed", "ok", HOSTNAME_CONFLICT, "ok", PROTOCOL_CONFLICT, "ok"]);
}

#[test]
fn gateway_is_served_only_if_its_class_names_this_controller() {
    let class = |name: &str, controller| {
        object("GatewayClass", &format!("isthmus-system/{name}"), json!({ "controllerName": controller }))
    };
    let gateway = |name: &str| object("Gateway", &format!("shop/{name}"), json!({ "gatewayClassName": name }));
    let all = [
        class("own", CONTROLLER),
        class("other", "example.com/gateway"),
        gateway("own"),
        gateway("other"),
        gateway("none"),
    ];
    assert_eq!(records(&all, None).names().collect::<Vec<_>>(), [&named("shop/own")]);
}

#[test]
fn invalid_listeners_get_a_condition_reason() {
    let with = |protocol: &str, field: &str, value: Value| {
        let mut listener = listener(7443, protocol, "");
        listener[field] = value;
        json!({ "listeners": [listener] })
    };
    let secret = |kind: &str| json!({ "certificateRefs": [{ "kind": kind, "name": "tls" }] });
    let kinds = |kind: &str| json!({ "kinds": [{ "kind": kind }] });
    let plain = [listener(80, "HTTP", "")];
    for (spec, reason) in [
        (with("HTTPS", "tls", secret("Secret")), "ok"),
        (with("TLS", "tls", secret("Secret")), "ok"),
        (with("HTTP", "allowedRoutes", kinds("GRPCRoute")), "ok"),
        (with("UDP", "tls", json!({})), "UnsupportedProtocol"),
        (with("HTTPS", "tls", json!({ "mode": "Passthrough" })), "UnsupportedValue"),
        (with("HTTPS", "tls", json!({ "options": { "isthmus.dev/min-version": "1.1" } })), "UnsupportedValue"),
        (with("HTTPS", "tls", secret("ConfigMap")), "InvalidCertificateRef"),
        (with("HTTP", "allowedRoutes", kinds("TCPRoute")), "InvalidRouteKinds"),
        (json!({ "listeners": [listener(80, "HTTP", ""), listener(80, "TCP", "")] }), PROTOCOL_CONFLICT),
        (
            json!({ "listeners": plain, "infrastructure": { "parametersRef": { "kind": "Other", "name": "a" } } }),
            INVALID_PARAMETERS,
        ),
        (json!({ "listeners": plain, "addresses": [{ "type": "Hostname", "value": "a" }] }), "UnsupportedAddress"),
    ] {
        let gateways = resolved(&[object("Gateway", "shop/public", spec.clone())], IngressSharing::Separate, &[]);
        assert!(
            reasons(&gateways).iter().all(|found| *found == reason) && !gateways.is_empty(),
            "{spec}: {gateways:?}"
        );
    }
}

#[test]
fn cross_namespace_certificates_need_a_reference_grant() {
    let mut tls = listener(443, "HTTPS", "");
    tls["tls"] = json!({ "certificateRefs": [{ "name": "wildcard", "namespace": "certificates" }] });
    let authorities = json!([{ "group": "", "kind": "ConfigMap", "name": "clients", "namespace": "certificates" }]);
    let frontend = json!({ "default": {}, "perPort": [{ "port": 443, "tls": { "validation": { "caCertificateRefs": authorities } } }] });
    let gateway = [object("Gateway", "edge/public", json!({ "listeners": [tls], "tls": { "frontend": frontend } }))];
    let used = |from: &str, to: &str| {
        let spec = json!({ "from": [{ "group": GROUP, "kind": from, "namespace": "edge" }], "to": [{ "group": "", "kind": to }] });
        let grant =
            serde_json::from_value(object("ReferenceGrant", "certificates/all", spec)).expect("a ReferenceGrant");
        let grant = reference_grant::convert(grant).map_err(|error| error.reason).expect("valid");
        let gateways =
            resolved(&gateway, IngressSharing::Separate, &[(&"certificates".parse().expect("valid"), &grant)]);
        assert_eq!(reasons(&gateways), ["RefNotPermitted"]);
        let listener = &gateways[&named("edge/public")].listeners[0];
        let clients =
            listener.clients.as_ref().filter(|clients| clients.mode == ClientMode::Valid).expect("still checked");
        (listener.secrets.len(), clients.authorities.len())
    };
    assert_eq!(
        [used("Gateway", "Secret"), used("Gateway", "ConfigMap"), used("ListenerSet", "Secret")],
        [(1, 0), (0, 1), (0, 0)]
    );
}
