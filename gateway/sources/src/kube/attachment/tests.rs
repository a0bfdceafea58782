use serde_json::json;

use super::*;
use crate::kube::gateways::tests::{named, served};

/// Returns the result of attaching a route of `shop` with these hosts.
fn attached(listeners: Value, parent: Value, hostnames: &[&str]) -> Vec<String> {
    let public = named("edge/public");
    let gateways = OrdMap::unit(public.clone(), Arc::new(served(&public, listeners)));
    let route = json!({
        "metadata": { "name": "web", "namespace": "shop" },
        "spec": { "parentRefs": [parent] },
    });
    let parents = parents(&serde_json::from_value(route).expect("an object"));
    let hostnames = hostnames.iter().map(|host| host.parse().expect("a host")).collect();
    let route = HttpRoute { hostnames, ..HttpRoute::default() };
    let attached = attach(&"HTTPRoute shop/web".to_owned().try_into().expect("valid"), &route, &parents, &gateways);
    let described = |(name, route): (RouteName, HttpRoute)| {
        let indexes = route.parents.iter().map(|parent| match parent {
            Parent::Gateway { gateway, .. } => gateway.trim_start_matches("edge/public#"),
            _ => "?",
        });
        let indexes: Vec<&str> = indexes.collect();
        format!("{} {indexes:?} {:?}", name.name.name, route.hostnames)
    };
    attached.into_iter().map(described).collect()
}

#[test]
fn routes_attach_only_to_listeners_that_allow_them() {
    let all = json!({ "namespaces": { "from": "All" } });
    let http = json!({ "name": "web", "port": 80, "protocol": "HTTP", "allowedRoutes": all });
    let https =
        json!({ "name": "tls", "port": 443, "protocol": "HTTPS", "hostname": "*.example.com", "allowedRoutes": all });
    let closed = json!({ "name": "web", "port": 80, "protocol": "HTTP" });
    let public = json!({ "name": "public", "namespace": "edge" });
    let section = json!({ "name": "public", "namespace": "edge", "sectionName": "tls" });
    for (listeners, parent, hostnames, expected) in [
        (json!([http]), &public, &[][..], vec!["web [\"0\"] []"]),
        (json!([closed]), &public, &[], vec!["web [] []"]),
        (json!([http]), &json!({ "name": "public" }), &[], vec!["web [] []"]),
        (json!([https]), &public, &[], vec!["web [\"0\"] [Below(\"example.com\")]"]),
        (json!([http, https]), &section, &["a.example.com", "b.org"], vec!["web [\"1\"] [Exact(\"a.example.com\")]"]),
        (json!([https]), &public, &["b.org"], vec!["web [] [Exact(\"b.org\")]"]),
        (json!([http, https]), &public, &[], vec!["web [\"0\"] []", "web#1 [\"1\"] [Below(\"example.com\")]"]),
    ] {
        assert_eq!(attached(listeners.clone(), parent.clone(), hostnames), expected, "{listeners} {parent}");
    }
}

#[test]
fn unattached_route_gets_the_reason() {
    let public = named("shop/public");
    let listener = json!({ "name": "web", "port": 80, "protocol": "HTTP", "hostname": "a.example.com" });
    let gateways = OrdMap::unit(public.clone(), Arc::new(served(&public, json!([listener]))));
    let route = |namespace: &str| format!("HTTPRoute {namespace}/web").try_into().expect("valid");
    let why = |namespace: &str, section: &str, host: &str| {
        let parent = json!({ "name": "public", "namespace": "shop", "sectionName": section });
        detached(&route(namespace), &json!({ "spec": { "hostnames": [host] } }), &parent, &gateways)
    };
    assert_eq!(why("shop", "web", "a.example.com"), None);
    assert_eq!(why("shop", "other", "a.example.com"), Some(Detached::Unknown));
    assert_eq!(why("books", "web", "a.example.com"), Some(Detached::NotAllowed));
    assert_eq!(why("shop", "web", "b.example.com"), Some(Detached::OtherHosts));
}
