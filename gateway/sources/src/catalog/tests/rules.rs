//! Tests of rate limits, TLS and source matches in rules.

use isthmus_model::rules::external::ENTRIES_MAX;
use isthmus_model::rules::http::RouteRule;

use super::*;

fn limit(name: &str, kind: &str, target: &str, requests: u32) -> String {
    format!(
        "---
apiVersion: gateway.envoyproxy.io/v1alpha1
kind: BackendTrafficPolicy
metadata: {{name: {name}, namespace: shop}}
spec:
  targetRefs: [{{group: gateway.networking.k8s.io, kind: {kind}, name: {target}}}]
  rateLimit: {{type: Local, local: {{rules: [{{limit: {{requests: {requests}, unit: Second}}}}]}}}}
"
    )
}

#[test]
fn gateway_rate_limits_apply_only_to_ingress_requests() {
    let route = |name: &str| {
        format!(
            "---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: {name}, namespace: shop}}
spec:
  parentRefs: [{{name: public}}, {{group: '', kind: Service, name: reviews}}]
  rules: [{{backendRefs: [{{name: reviews, port: 9080}}]}}]
"
        )
    };
    let policies = limit("a", "Gateway", "public", 1) + &limit("b", "HTTPRoute", "own", 2);
    let manifests = format!("{SERVICE}{}{}{policies}{}", route("own"), route("plain"), limit("c", "Gateway", "x", 3));
    let (catalog, errors) = build_text(&manifests);
    let requests = |rules: &[RouteRule]| rules[0].limits.iter().map(|limit| limit.requests).collect::<Vec<_>>();
    let limits =
        catalog.routes.values().map(|route| (requests(&route.rules), route.ingress_rules.as_deref().map(requests)));
    assert_eq!(limits.collect::<Vec<_>>(), [(vec![2], None), (vec![], Some(vec![1]))]);
    assert_eq!(errors, ["BackendTrafficPolicy shop/c: Gateway shop/x does not exist, or has no routes"]);
}

#[test]
fn tls_origination_rule_applies_to_service_entries_of_its_namespace() {
    let rule = |namespace: &str| {
        format!(
            "---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: api, namespace: {namespace}}}
spec:
  host: api.example.com
  trafficPolicy: {{portLevelSettings: [{{port: {{number: 80}}, tls: {{mode: SIMPLE}}}}]}}
"
        )
    };
    let entry = "---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api, namespace: shop}
spec: {hosts: [api.example.com], ports: [{number: 80, protocol: HTTP, targetPort: 443}, {number: 443}]}
";
    let (catalog, errors) = build_text(&format!("{entry}{}{}", rule("shop"), rule("books")));
    let (_, entry) = catalog.outside.iter().next().expect("an entry");
    assert_eq!(entry.ports.iter().map(|port| port.tls.is_some()).collect::<Vec<_>>(), [true, false]);
    assert!(errors.is_empty() && catalog.outside.len() == 1, "the clients of books cannot call the host: {errors:?}");
}

#[test]
fn workloads_are_selected_by_their_labels() {
    let route = "---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: reviews, namespace: shop}
spec:
  hosts: [reviews]
  http:
  - match: [{sourceLabels: {version: v2}}]
    route: [{destination: {host: reviews}}]
";
    let slices = ["v1", "v2"].map(|version| {
        let address = format!("{{addresses: [10.0.0.{}]}}", &version[1..]);
        let slice = slice(version, "", HTTP, &address);
        slice.replace(
            "kubernetes.io/service-name: reviews",
            &format!("kubernetes.io/service-name: reviews, version: {version}"),
        )
    });
    let (catalog, errors) = build_text(&format!("{SERVICE}{}{route}", slices.concat()));
    assert!(errors.is_empty(), "{errors:?}");
    let (_, route) = catalog.routes.iter().next().expect("a route");
    let callers = route.rules[0].matches[0].callers.as_ref().expect("some");
    assert_eq!(callers.addresses, ["10.0.0.2".parse().expect("valid")].into());
}

#[test]
fn a_route_has_the_limits_of_the_oldest_policy() {
    let policy = |name: &str, target: &str, requests: u32| limit(name, "HTTPRoute", target, requests);
    let route = "---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: reviews, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews}]
  rules: [{backendRefs: [{name: reviews, port: 9080}]}]
";
    let policies = [policy("b", "reviews", 2), policy("a", "reviews", 1), policy("c", "ratings", 3)].concat();
    let (catalog, errors) = build_text(&format!("{SERVICE}{route}{policies}"));
    let (_, route) = catalog.routes.iter().next().expect("a route");
    assert_eq!(route.rules[0].limits[0].requests, 1);
    assert_eq!(
        errors,
        [
            "BackendTrafficPolicy shop/b: HTTPRoute shop/reviews has the limits of an older policy",
            "BackendTrafficPolicy shop/c: HTTPRoute shop/ratings does not exist, or is invalid",
        ]
    );
}

#[test]
fn a_host_keeps_its_tls_when_another_namespace_uses_up_the_entries() {
    let entry = |namespace: &str, number, hosts: &str| {
        format!(
            "---\napiVersion: networking.istio.io/v1\nkind: ServiceEntry\nmetadata: {{name: e{number}, namespace: {namespace}}}\n\
             spec: {{hosts: [{hosts}], ports: [{{number: 80, targetPort: 443, protocol: HTTP}}]}}\n"
        )
    };
    let rule = "---\napiVersion: networking.istio.io/v1\nkind: DestinationRule\nmetadata: {name: a, namespace: shop}\n\
                spec: {host: api.example.com, trafficPolicy: {tls: {mode: SIMPLE}}}\n";
    let floods = (0..ENTRIES_MAX).map(|number| entry("other", number, "flood.example.com"));
    let texts = floods.chain([entry("shop", 0, "api.example.com, www.example.com") + rule]);
    let readings: Vec<_> =
        texts.map(|text| document::read("a.yaml", text.as_bytes(), &ReadOptions::default())).collect();
    let objects = readings.iter().flat_map(|reading| &reading.accepted);
    let (catalog, errors) = build(objects.map(|accepted| (&accepted.key, &*accepted.object)));
    let of_shop = catalog.outside.iter().filter(|(name, _)| name.namespace.as_str() == "shop");
    let has_tls: Vec<_> =
        of_shop.map(|(_, entry)| (entry.hosts[0].to_string(), entry.ports[0].tls.is_some())).collect();
    assert_eq!(has_tls, [("www.example.com".to_owned(), false), ("api.example.com".to_owned(), true)]);
    assert_eq!((catalog.outside.len(), errors.len()), (ENTRIES_MAX, 2));
    assert!(errors.iter().all(|error| error.reason.contains("other has used its share")), "{errors:?}");
}
