mod policies;
mod rules;

use isthmus_model::rules::http::{RouteAction, RouteBackend};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::tenancy::TrustedNamespaces;
use isthmus_model::service::{ConcurrencyLimit, ENDPOINTS_PER_SERVICE_MAX, LocalService};

use super::*;
use crate::document;
use crate::object::ReadOptions;

/// Reads manifests and joins them.
fn build_text(text: &str) -> (LocalCatalog, Vec<String>) {
    let ingress = Some("public".to_owned());
    let options =
        ReadOptions { allow_loopback: true, ingress, trusted: TrustedNamespaces::All, ..ReadOptions::default() };
    let reading = document::read("shop.yaml", text.as_bytes(), &options);
    assert!(reading.problems.list.is_empty(), "{:?}", reading.problems);
    let (catalog, mismatches) = build(reading.accepted.iter().map(|accepted| (&accepted.key, &*accepted.object)));
    let mismatches = mismatches.into_iter().map(|mismatch| format!("{}: {}", mismatch.key, mismatch.reason));
    (catalog, mismatches.collect())
}

fn reviews(catalog: &LocalCatalog) -> &LocalService {
    catalog.services.get(&"shop/reviews".parse::<ServiceName>().expect("valid")).expect("in the catalog")
}

const SERVICE: &str = "---
apiVersion: v1
kind: Service
metadata: {name: reviews, namespace: shop}
spec:
  ports:
  - {name: http, port: 9080, targetPort: web}
  - {name: tcp-admin, port: 9000}
";
const EXPORT: &str = "---
apiVersion: multicluster.x-k8s.io/v1beta1
kind: ServiceExport
metadata: {name: reviews, namespace: shop}
";

/// A slice of `reviews` whose ports and endpoints are given as flow YAML.
fn slice(name: &str, annotations: &str, ports: &str, endpoints: &str) -> String {
    format!(
        "---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: {name}
  namespace: shop
  labels: {{kubernetes.io/service-name: reviews}}
  annotations: {{{annotations}}}
addressType: IPv4
ports: [{ports}]
endpoints: [{endpoints}]
"
    )
}

const HTTP: &str = "{name: http, port: 8080}";

#[test]
fn short_form_manifest_defines_a_service() {
    let text = "service: shop/reviews\nport: 9080\ninstances: [10.0.7.21, 'fd00::7']\nhealth: {path: /healthz, every: 5s}\nsidecar: true\n";
    let (catalog, mismatches) = build_text(text);
    let reviews = reviews(&catalog);
    let workload = "shop/reviews".parse().expect("valid");
    assert!(mismatches.is_empty() && reviews.exported && reviews.endpoints.len() == 2, "{mismatches:?}");
    assert!(reviews.endpoints.iter().all(|one| one.sidecar_port == Some(15_006) && one.workload == workload));
    assert_eq!(reviews.health.as_ref().and_then(|check| check.protocol.path.as_deref()), Some("/healthz"));
    let (catalog, _) =
        build_text("service: reviews\nports: {http: 80, grpc: 90}\ninstances: [10.0.7.21]\nexport: false\n");
    let (name, service) = catalog.services.iter().next().expect("one");
    assert_eq!((name.to_string().as_str(), service.exported, service.ports.len()), ("default/reviews", false, 2));
}

#[test]
fn a_service_its_slices_and_its_export_are_joined() {
    let first = slice(
        "reviews-1",
        "isthmus.dev/sidecar-port: '15006', isthmus.dev/service-account: reviews",
        "{name: http, port: 8080}, {name: tcp-admin, port: 9000}",
        "{addresses: [10.0.0.2]}, {addresses: [10.0.0.1], conditions: {ready: false}}",
    );
    let (catalog, mismatches) = build_text(&format!("{EXPORT}{first}{SERVICE}"));
    assert!(mismatches.is_empty(), "{mismatches:?}");
    let service = reviews(&catalog);
    assert!(service.exported);
    assert_eq!(service.ports[0].port, 9000);
    assert_eq!(service.ports[1].protocol, AppProtocol::Http);
    let addresses: Vec<String> = service.endpoints.iter().map(|endpoint| endpoint.address.to_string()).collect();
    assert_eq!(addresses, ["10.0.0.1", "10.0.0.2"]);
    let endpoint = &service.endpoints[1];
    assert_eq!(endpoint.ports, BTreeMap::from([(9080, 8080), (9000, 9000)]));
    assert_eq!(endpoint.sidecar_port, Some(15006));
    assert_eq!(endpoint.workload.to_string(), "shop/reviews");
    assert!(endpoint.ready && !service.endpoints[0].ready);
}

#[test]
fn concurrency_limit_is_read_quoted_or_not_and_in_the_short_form() {
    let fixed = |requests| ConcurrencyLimit::fixed(requests).expect("within bounds");
    for (text, expected) in [
        ("auto", ConcurrencyLimit::Adaptive),
        ("off", ConcurrencyLimit::Off),
        ("false", ConcurrencyLimit::Off),
        ("'false'", ConcurrencyLimit::Off),
        ("1", fixed(1)),
        ("'4096'", fixed(4096)),
    ] {
        let annotated = format!("shop, annotations: {{isthmus.dev/concurrency-limit: {text}}}}}");
        let short = format!("service: shop/reviews\nport: 80\ninstances: [10.0.0.1]\nconcurrency_limit: {text}\n");
        for manifest in [SERVICE.replace("shop}", &annotated), short] {
            let (catalog, _) = build_text(&manifest);
            assert_eq!(reviews(&catalog).options.concurrency_limit, expected, "{manifest}");
        }
    }
}

#[test]
fn invalid_concurrency_limit_is_reported_and_keeps_the_service() {
    for text in ["0", "4097", "-1", "1.5", "many"] {
        let annotated = format!("shop, annotations: {{isthmus.dev/concurrency-limit: {text}}}}}");
        let manifest = SERVICE.replace("shop}", &annotated);
        let reading = document::read("shop.yaml", manifest.as_bytes(), &ReadOptions::default());
        assert!(format!("{:?}", reading.problems.list).contains("from 1 to 4096"), "{:?}", reading.problems);
        assert_eq!(reading.accepted.len(), 1);
    }
}

#[test]
fn brownout_annotation_over_export_metadata_limit_is_reported() {
    let service = SERVICE.replace("shop}", "shop, annotations: {isthmus.dev/brownout-failover: 'false'}}");
    for (count, fits) in [(63, true), (64, false)] {
        let labels: Vec<String> = (0..count).map(|number| format!("key{number}: a")).collect();
        let (catalog, mismatches) =
            build_text(&format!("{service}{EXPORT}spec: {{exportedLabels: {{{}}}}}", labels.join(", ")));
        assert_eq!(reviews(&catalog).settings.as_ref().expect("some").disables_brownout_failover(), fits);
        assert_eq!(mismatches.concat().contains("brownout-failover has no effect"), !fits, "{mismatches:?}");
    }
}

#[test]
fn export_takes_effect_only_when_its_service_exists() {
    let (catalog, mismatches) = build_text(EXPORT);
    assert!(catalog.services.is_empty());
    assert!(mismatches[0].starts_with("ServiceExport shop/reviews: no Service of this name"), "{mismatches:?}");
    let (catalog, mismatches) = build_text(SERVICE);
    assert!(!reviews(&catalog).exported && mismatches.is_empty());
}

#[test]
fn a_name_in_another_namespace_is_another_service() {
    let (catalog, mismatches) = build_text(&format!("{SERVICE}{}", EXPORT.replace("shop", "store")));
    assert!(!reviews(&catalog).exported);
    assert_eq!(mismatches.len(), 1);
}

#[test]
fn slice_ports_match_service_ports_by_name_or_if_both_are_unnamed() {
    let service =
        "apiVersion: v1\nkind: Service\nmetadata: {name: reviews, namespace: shop}\nspec: {ports: [{port: 80}]}\n";
    for (ports, expected) in
        [("{port: 8080}", Some(8080)), ("{name: '', port: 8080}", Some(8080)), ("{}", Some(80)), (HTTP, None)]
    {
        let (catalog, mismatches) =
            build_text(&format!("{service}{}", slice("s", "", ports, "{addresses: [10.0.0.1]}")));
        assert_eq!(reviews(&catalog).endpoints[0].ports.get(&80).copied(), expected, "{ports}");
        assert_eq!(mismatches.is_empty(), expected.is_some(), "{mismatches:?}");
    }
}

#[test]
fn an_endpoint_in_two_slices_is_one_endpoint() {
    let unready = slice("a", "", HTTP, "{addresses: [10.0.0.1], conditions: {ready: false}}");
    let admin = slice("b", "", "{name: tcp-admin, port: 9000}", "{addresses: [10.0.0.1]}");
    let (catalog, _) = build_text(&format!("{SERVICE}{unready}{admin}"));
    let endpoints = &reviews(&catalog).endpoints;
    assert_eq!(endpoints.len(), 1);
    assert!(endpoints[0].ready);
    assert_eq!(endpoints[0].ports, BTreeMap::from([(9080, 8080), (9000, 9000)]));
}

#[test]
fn legacy_endpoints_count_where_there_is_no_slice() {
    let legacy = "---\napiVersion: v1\nkind: Endpoints\nmetadata: {name: reviews, namespace: shop}\nsubsets:\n- addresses: [{ip: 10.0.0.1}, {ip: 'fd00::1'}]\n  notReadyAddresses: [{ip: 10.0.0.2}]\n  ports: [{name: http, port: 8080}]\n";
    let (catalog, mismatches) = build_text(&format!("{SERVICE}{legacy}"));
    let endpoints = reviews(&catalog).endpoints.iter().map(|endpoint| (endpoint.address.to_string(), endpoint.ready));
    let expected = [("10.0.0.1".to_owned(), true), ("10.0.0.2".to_owned(), false), ("fd00::1".to_owned(), true)];
    assert_eq!(endpoints.collect::<Vec<_>>(), expected);
    assert!(mismatches.is_empty(), "{mismatches:?}");
    let (catalog, _) = build_text(&format!("{SERVICE}{legacy}{}", slice("a", "", HTTP, "{addresses: [10.0.0.9]}")));
    assert_eq!(reviews(&catalog).endpoints.len(), 1);
}

#[test]
fn dual_stack_addresses_of_one_pod_are_linked() {
    let pod = "targetRef: {kind: Pod, name: reviews-1}";
    let four = slice("a", "", HTTP, &format!("{{addresses: [10.0.0.1], {pod}}}"));
    let six = slice("b", "", HTTP, &format!("{{addresses: ['fd00::1'], {pod}}}")).replace("IPv4", "IPv6");
    let (catalog, _) = build_text(&format!("{SERVICE}{four}{six}"));
    let address = |text: &str| text.parse::<IpAddr>().expect("valid");
    assert_eq!(reviews(&catalog).dual_stack, BTreeMap::from([(address("fd00::1"), address("10.0.0.1"))]));
}

#[test]
fn two_processes_at_one_address_are_two_endpoints() {
    let first = slice("a", "", HTTP, "{addresses: [127.0.0.1]}");
    let second = slice("b", "", "{name: http, port: 8081}", "{addresses: [127.0.0.1]}");
    let (catalog, _) = build_text(&format!("{SERVICE}{first}{second}"));
    assert_eq!(reviews(&catalog).endpoints.len(), 2);
}

#[test]
fn draining_endpoints_serve_only_when_nothing_else_does() {
    let draining = "{addresses: [10.0.0.1], conditions: {ready: false, serving: true, terminating: true}}";
    let (catalog, _) = build_text(&format!("{SERVICE}{}", slice("a", "", HTTP, draining)));
    assert!(reviews(&catalog).endpoints[0].ready);
    let both = format!("{draining}, {{addresses: [10.0.0.2]}}");
    let (catalog, _) = build_text(&format!("{SERVICE}{}", slice("a", "", HTTP, &both)));
    let ready: Vec<bool> = reviews(&catalog).endpoints.iter().map(|endpoint| endpoint.ready).collect();
    assert_eq!(ready, [false, true]);
}

#[test]
fn endpoints_of_a_service_are_bounded() {
    let slices: String = (0..11)
        .map(|part| {
            let endpoints: Vec<String> =
                (0..1_000).map(|n| format!("{{addresses: [10.{part}.{}.{}]}}", n / 250, n % 250)).collect();
            slice(&format!("s{part}"), "", HTTP, &endpoints.join(","))
        })
        .collect();
    let (catalog, mismatches) = build_text(&format!("{SERVICE}{slices}"));
    assert_eq!(reviews(&catalog).endpoints.len(), ENDPOINTS_PER_SERVICE_MAX);
    assert!(mismatches[0].contains("11000 endpoints"), "{mismatches:?}");
}

/// A route for `reviews` with the given number of matches, rounded down to whole rules.
fn route(name: &str, matches: usize) -> String {
    let rules = "  - matches: [{}]\n".replace("{}", &vec!["{path: {value: /a}}"; 64].join(", ")).repeat(matches / 64);
    format!(
        "---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: {name}, namespace: shop}}
spec:
  parentRefs: [{{group: \"\", kind: Service, name: reviews, port: 9080}}]
  rules:
{rules}"
    )
}

#[test]
fn route_over_the_per_service_size_limit_is_reported_and_unused() {
    let text = format!("{SERVICE}{}{}{}", route("a", 512), route("b", 512), route("c", 64));
    let (catalog, mismatches) = build_text(&text);
    let names: Vec<&str> = catalog.routes.keys().map(|name| name.name.name.as_str()).collect();
    assert_eq!(names, ["a", "b", "c"]);
    let service: ServiceName = "shop/reviews".parse().expect("valid");
    let table = ByService::from_catalog(&catalog.routes).routes_for(&service, &[], None);
    assert_eq!(table.routes().len(), 2);
    assert!(table.for_port(9080).is_some() && table.for_port(9000).is_none());
    assert_eq!(mismatches.len(), 1, "{mismatches:?}");
    assert!(mismatches[0].starts_with("HttpRoute shop/c: it is not used for shop/reviews"), "{mismatches:?}");
}

#[test]
fn an_http_route_for_a_tcp_port_is_reported() {
    let at = |port| route("a", 64).replace("port: 9080", &format!("port: {port}"));
    for (port, expected) in [
        (9080, None),
        (9000, Some("port 9000 of shop/reviews takes no requests")),
        (8080, Some("port 8080 of shop/reviews is not there: check parentRefs.port")),
    ] {
        let (_, mismatches) = build_text(&format!("{SERVICE}{}", at(port)));
        assert_eq!(mismatches.len(), usize::from(expected.is_some()), "{mismatches:?}");
        assert!(expected.is_none_or(|expected| mismatches[0].contains(expected)), "{mismatches:?}");
    }
    let (_, mismatches) = build_text(&at(8080));
    assert!(mismatches.is_empty(), "another cluster's may have it: {mismatches:?}");
}

#[test]
fn cross_namespace_backend_needs_a_reference_grant() {
    let route = "---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews}]
  rules: [{backendRefs: [{name: ledger, namespace: books, port: 80, weight: 3}, {name: reviews, port: 9080}]}]
";
    let grant = |namespace: &str, from: &str, to: &str| {
        let group = "gateway.networking.k8s.io";
        format!(
            "---\napiVersion: {group}/v1beta1\nkind: ReferenceGrant\nmetadata: {{name: web, namespace: {namespace}}}\n\
             spec: {{from: [{{group: {group}, {from}}}], to: [{to}]}}\n"
        )
    };
    let of_shop = "kind: HTTPRoute, namespace: shop";
    let services = "{group: '', kind: Service}";
    for (grant, is_permitted) in [
        (String::new(), false),
        (grant("books", of_shop, services), true),
        (grant("books", of_shop, "{group: '', kind: Service, name: ledger}"), true),
        (grant("books", of_shop, "{group: multicluster.x-k8s.io, kind: ServiceImport}"), true),
        (grant("books", of_shop, "{group: '', kind: Service, name: other}"), false),
        (grant("books", of_shop, "{group: '', kind: Secret}"), false),
        (grant("books", "kind: HTTPRoute, namespace: other", services), false),
        (grant("books", "kind: GRPCRoute, namespace: shop", services), false),
        (grant("shop", of_shop, services), false),
    ] {
        let (catalog, errors) = build_text(&format!("{SERVICE}{route}{grant}"));
        let route = catalog.routes.values().next().expect("the route");
        let RouteAction::Forward(backends) = &route.rules[0].action else { panic!("it forwards") };
        let expected = if is_permitted { "books/ledger" } else { "isthmus-system/invalid-backend" };
        assert_eq!((backends[0].service.to_string().as_str(), backends[0].weight), (expected, 3), "{grant}");
        assert_eq!(backends[1].service.to_string(), "shop/reviews");
        assert_eq!(errors.iter().any(|error| error.contains("no ReferenceGrant")), !is_permitted, "{errors:?}");
    }
}

/// The parents of a route, as the catalog serializes them.
fn parents_of(catalog: &LocalCatalog, route: &str) -> String {
    let name = RouteName::try_from(route.to_owned()).expect("valid");
    serde_json::to_string(&catalog.routes[&name].parents).expect("JSON")
}

#[test]
fn only_one_kind_of_routes_applies_to_a_port_or_a_host() {
    let route = |kind: &str, created: u8, parent: &str, hosts: &str| {
        format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: {kind}\n\
             metadata: {{name: web, namespace: shop, creationTimestamp: \"2026-01-0{created}T00:00:00Z\"}}\n\
             spec: {{parentRefs: [{parent}], hostnames: [{hosts}], rules: [{{backendRefs: [{{name: reviews, port: 9080}}]}}]}}\n"
        )
    };
    let service = |port: &str| format!("{{group: '', kind: Service, name: reviews{port}}}");
    let all = service("");
    let one = service(", port: 9080");
    let other = service(", port: 9000");
    let gateway = "{name: public}".to_owned();
    for (http, grpc, expected) in [
        ((2, &all, ""), (1, &all, ""), ["[]", r#"[{"service":"shop/reviews","port":null}]"#]),
        ((1, &all, ""), (2, &one, ""), ["[]", r#"[{"service":"shop/reviews","port":9080}]"#]),
        (
            (1, &other, ""),
            (2, &one, ""),
            [r#"[{"service":"shop/reviews","port":9000}]"#, r#"[{"service":"shop/reviews","port":9080}]"#],
        ),
        ((1, &gateway, "a.example"), (2, &gateway, "'*.example'"), [r#"[{"gateway":"public","section":null}]"#, "[]"]),
        ((2, &gateway, ""), (1, &gateway, "a.example"), ["[]", r#"[{"gateway":"public","section":null}]"#]),
        ((2, &gateway, "b.example"), (1, &gateway, "a.example"), [r#"[{"gateway":"public","section":null}]"#; 2]),
    ] {
        let of = |kind, (created, parent, hosts): (u8, &String, &str)| route(kind, created, parent, hosts);
        let (catalog, errors) = build_text(&format!("{SERVICE}{}{}", of("HTTPRoute", http), of("GRPCRoute", grpc)));
        let parents = ["HTTPRoute shop/web", "GRPCRoute shop/web"].map(|route| parents_of(&catalog, route));
        assert_eq!(parents, expected, "{http:?} {grpc:?}");
        let is_told = errors.iter().any(|error| error.contains("routes of one kind"));
        assert_eq!(is_told, parents.contains(&"[]".to_owned()), "{errors:?}");
    }
    // Routes for TCP ports and routes for HTTP ports do not conflict.
    let (catalog, _) =
        build_text(&format!("{SERVICE}{}{}", route("HTTPRoute", 1, &all, ""), route("TLSRoute", 2, &other, "")));
    assert_eq!(parents_of(&catalog, "HTTPRoute shop/web"), r#"[{"service":"shop/reviews","port":null}]"#);
    assert_eq!(parents_of(&catalog, "TLSRoute shop/web"), r#"[{"service":"shop/reviews","port":9000}]"#);
    // Istio's objects have the lowest precedence, and the conflict is reported.
    let istio = "---\napiVersion: networking.istio.io/v1\nkind: VirtualService\nmetadata: {name: old, namespace: shop}\n\
                 spec: {hosts: [reviews], http: [{route: [{destination: {host: reviews}}]}]}\n";
    let (catalog, errors) = build_text(&format!("{SERVICE}{}{istio}", route("HTTPRoute", 1, &all, "")));
    assert_eq!(parents_of(&catalog, "VirtualService shop/old"), "[]");
    assert!(errors.iter().any(|error| error.contains("HTTPRoute shop/web has precedence")), "{errors:?}");
}

#[test]
fn only_consumer_routes_may_use_a_foreign_backend_without_a_reference_grant() {
    let service =
        |namespace: &str, name: &str| format!("{{group: '', kind: Service, name: {name}, namespace: {namespace}}}");
    let ledger = service("books", "ledger");
    let own = service("shop", "reviews");
    for (parents, is_permitted) in [
        (ledger.clone(), true),
        (format!("{ledger}, {own}"), false),
        (format!("{ledger}, {{name: public}}"), false),
        (own, false),
    ] {
        let route = format!(
            "---\napiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: web, namespace: shop}}\n\
             spec: {{parentRefs: [{parents}], rules: [{{backendRefs: [{{name: ledger, namespace: books, port: 80}}]}}]}}\n"
        );
        let (catalog, _) = build_text(&format!("{SERVICE}{route}"));
        let route = catalog.routes.values().next().expect("the route");
        let backend = route.rules[0].backends().next().expect("one");
        assert_eq!(*backend != RouteBackend::invalid(1), is_permitted, "{parents}");
    }
}

#[test]
fn a_sidecar_of_istio_expects_mutual_tls_unless_that_is_disabled() {
    let policy = |namespace: &str, name: &str, spec: &str| {
        format!(
            "---\napiVersion: security.istio.io/v1\nkind: PeerAuthentication\nmetadata: {{name: {name}, namespace: {namespace}}}\nspec: {{{spec}}}\n"
        )
    };
    let ports = "{name: http, port: 8080}, {name: tcp-admin, port: 9000}";
    let address = "{addresses: [10.0.0.1]}";
    let label = |slice: String| slice.replace("labels: {", "labels: {app: reviews, security.istio.io/tlsMode: istio, ");
    let istio = label(slice("a", "", ports, address));
    let machine = |more: &str| {
        let spec = format!("address: 10.0.0.1, labels: {{app: reviews}}{more}");
        format!(
            "---\n{{apiVersion: networking.istio.io/v1, kind: WorkloadEntry, metadata: {{name: a, namespace: shop}}, spec: {{{spec}}}}}"
        )
    };
    let mesh = policy("istio-system", "a", "mtls: {mode: DISABLE}");
    let of_port =
        |app| format!("selector: {{matchLabels: {{app: {app}}}}}, portLevelMtls: {{8080: {{mode: DISABLE}}}}");
    for (objects, expected) in [
        (slice("a", "", ports, address), &[][..]),
        (label(slice("a", "isthmus.dev/sidecar-port: '15006'", ports, address)), &[]),
        (istio.clone(), &[9000, 9080]),
        (label(slice("a", "traffic.sidecar.istio.io/excludeInboundPorts: '1, 8080'", ports, address)), &[9000]),
        (label(slice("a", "traffic.sidecar.istio.io/includeInboundPorts: '8080'", ports, address)), &[9080]),
        (machine(""), &[]),
        (machine(", serviceAccount: reviews"), &[9000, 9080]),
        (format!("{istio}{mesh}"), &[]),
        (format!("{istio}{mesh}{}", policy("shop", "a", "")), &[]),
        (format!("{istio}{mesh}{}", policy("shop", "a", "mtls: {mode: PERMISSIVE}")), &[9000, 9080]),
        (format!("{istio}{}", policy("books", "a", "mtls: {mode: DISABLE}")), &[9000, 9080]),
        (format!("{istio}{}", policy("shop", "a", &of_port("reviews"))), &[9000]),
        (format!("{istio}{}", policy("shop", "a", &of_port("ratings"))), &[9000, 9080]),
    ] {
        let options = ReadOptions { has_istio: true, ..ReadOptions::default() };
        let service = SERVICE.replace("  ports:", "  selector: {app: reviews}\n  ports:");
        let reading = document::read("shop.yaml", format!("{service}{objects}").as_bytes(), &options);
        let (catalog, _) = build(reading.accepted.iter().map(|accepted| (&accepted.key, &*accepted.object)));
        assert!(reviews(&catalog).endpoints[0].istio_ports.iter().eq(expected), "{objects}");
    }
    let (unaware, _) = build_text(&format!("{SERVICE}{istio}"));
    assert!(!reviews(&unaware).endpoints[0].is_in_mesh());
}
