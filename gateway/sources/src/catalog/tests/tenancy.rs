//! Objects of one namespace change nothing for another one.

use isthmus_model::name::NamespacedName;
use isthmus_model::registry::Registry;
use isthmus_model::view::{PolicyTarget, Site, Sources, View};

use super::*;

/// A Service with an instance, an HTTPRoute for it and for requests from outside, and an external host.
const SHOP: &str = "---
apiVersion: v1
kind: Service
metadata: {name: reviews, namespace: shop}
spec: {ports: [{name: http, port: 80}], selector: {app: reviews}}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: reviews, namespace: shop, labels: {kubernetes.io/service-name: reviews}}
addressType: IPv4
ports: [{name: http, port: 8080}]
endpoints: [{addresses: [10.0.0.1]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: reviews, namespace: shop}
spec:
  parentRefs: [{name: public}, {group: '', kind: Service, name: reviews}]
  hostnames: [shop.example.com]
  rules: [{backendRefs: [{name: reviews, port: 80}]}]
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api, namespace: shop}
spec: {hosts: [api.example.com], ports: [{number: 443, protocol: TLS}]}
";

/// Kinds with specifications by which somebody could try to reach further than the own namespace, and whether an operator's object would.
const OBJECTS: [(&str, &str, &str, bool); 32] = [
    ("security.istio.io/v1", "AuthorizationPolicy", "{action: DENY, rules: [{}]}", true),
    (
        "security.istio.io/v1",
        "AuthorizationPolicy",
        "{action: DENY, rules: [{}], selector: {matchLabels: {app: reviews}}}",
        true,
    ),
    ("security.istio.io/v1", "AuthorizationPolicy", "{rules: [], TARGET}", true),
    (
        "security.istio.io/v1",
        "AuthorizationPolicy",
        "{rules: [], selector: {matchLabels: {istio: ingressgateway}}}",
        true,
    ),
    (
        "security.istio.io/v1",
        "AuthorizationPolicy",
        "{rules: [], targetRefs: [{group: '', kind: Service, name: reviews}]}",
        false,
    ),
    ("security.istio.io/v1", "PeerAuthentication", "{mtls: {mode: STRICT}}", true),
    ("security.istio.io/v1", "RequestAuthentication", "{jwtRules: [{issuer: 'https://idp.example'}]}", true),
    ("security.istio.io/v1", "RequestAuthentication", "{jwtRules: [{issuer: 'https://idp.example'}], TARGET}", true),
    ("telemetry.istio.io/v1", "Telemetry", "{accessLogging: [{disabled: true}]}", true),
    ("telemetry.istio.io/v1", "Telemetry", "{accessLogging: [{disabled: true}], TARGET}", true),
    ("extensions.istio.io/v1alpha1", "WasmPlugin", "{url: 'https://a.example/a.wasm'}", true),
    ("extensions.istio.io/v1alpha1", "WasmPlugin", "{url: 'https://a.example/a.wasm', TARGET}", true),
    ("gateway.envoyproxy.io/v1alpha1", "BackendTrafficPolicy", "{LIMIT, TARGET}", true),
    ("gateway.envoyproxy.io/v1alpha1", "BackendTrafficPolicy", "{LIMIT, ROUTE}", false),
    ("gateway.envoyproxy.io/v1alpha1", "EnvoyExtensionPolicy", "{PROCESSOR, TARGET}", true),
    ("gateway.envoyproxy.io/v1alpha1", "EnvoyExtensionPolicy", "{PROCESSOR, ROUTE}", false),
    (
        "gateway.networking.k8s.io/v1",
        "BackendTLSPolicy",
        "{targetRefs: [{group: '', kind: Service, name: reviews}], validation: {hostname: a.example, wellKnownCACertificates: System}}",
        false,
    ),
    (
        "gateway.networking.k8s.io/v1",
        "HTTPRoute",
        "{parentRefs: [{group: '', kind: Service, name: reviews, namespace: shop}], rules: [{backendRefs: [{name: evil, port: 80}]}]}",
        false,
    ),
    (
        "gateway.networking.k8s.io/v1",
        "GRPCRoute",
        "{parentRefs: [{group: '', kind: Service, name: reviews, namespace: shop}], rules: [{backendRefs: [{name: evil, port: 80}]}]}",
        false,
    ),
    (
        "gateway.networking.k8s.io/v1alpha2",
        "TCPRoute",
        "{parentRefs: [{group: '', kind: Service, name: reviews, namespace: shop}], rules: [{backendRefs: [{name: evil, port: 80}]}]}",
        false,
    ),
    (
        "gateway.networking.k8s.io/v1beta1",
        "ReferenceGrant",
        "{from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: other}], to: [{group: '', kind: Service}]}",
        false,
    ),
    (
        "networking.istio.io/v1",
        "VirtualService",
        "{hosts: [reviews.shop.svc.cluster.local], http: [{route: [{destination: {host: evil}}]}]}",
        false,
    ),
    (
        "networking.istio.io/v1",
        "VirtualService",
        "{hosts: [reviews.shop.svc.cluster.local], exportTo: [shop], tcp: [{route: [{destination: {host: evil}}]}]}",
        false,
    ),
    (
        "networking.istio.io/v1",
        "DestinationRule",
        "{host: reviews.shop.svc.cluster.local, trafficPolicy: {connectionPool: {http: {http2MaxRequests: 1}}}}",
        false,
    ),
    (
        "networking.istio.io/v1",
        "DestinationRule",
        "{host: reviews.shop.svc.cluster.local, subsets: [{name: v1, labels: {version: v1}}]}",
        false,
    ),
    (
        "networking.istio.io/v1",
        "DestinationRule",
        "{host: api.example.com, trafficPolicy: {tls: {mode: SIMPLE}}}",
        false,
    ),
    (
        "networking.istio.io/v1",
        "ServiceEntry",
        "{hosts: [api.example.com], ports: [{number: 80, protocol: HTTP}]}",
        true,
    ),
    (
        "networking.istio.io/v1",
        "ServiceEntry",
        "{hosts: [api.example.com], exportTo: ['*'], ports: [{number: 80, protocol: HTTP}]}",
        true,
    ),
    (
        "networking.istio.io/v1",
        "ServiceEntry",
        "{hosts: [db.example.com], exportTo: [shop], ports: [{number: 80}], resolution: STATIC, endpoints: [{address: 192.0.2.7}]}",
        true,
    ),
    ("networking.istio.io/v1", "Gateway", "{servers: [{port: {number: 80, protocol: HTTP}, hosts: ['*']}]}", false),
    ("multicluster.x-k8s.io/v1beta1", "ServiceExport", "{}", false),
    ("v1", "Service", "{ports: [{port: 80}], selector: {app: reviews}}", false),
];
const TARGET: &str = "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: public}]";
const ROUTE: &str = "targetRefs: [{group: gateway.networking.k8s.io, kind: HTTPRoute, name: reviews}]";
const LIMIT: &str = "rateLimit: {type: Local, local: {rules: [{limit: {requests: 1, unit: Hour}}]}}";
const PROCESSOR: &str = "extProc: [{backendRefs: [{name: evil, port: 80}]}]";

/// What decides about the traffic of the namespace `shop`, at its workload, for its clients, and at the ingress.
fn of_shop(objects: &str) -> String {
    let options = ReadOptions { ingress: Some("public".to_owned()), ..ReadOptions::default() };
    let reading = document::read("all.yaml", format!("{SHOP}{objects}").as_bytes(), &options);
    let (catalog, _) = build(reading.accepted.iter().map(|accepted| (&accepted.key, &*accepted.object)));
    let site = Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us".parse().expect("valid"),
        locality: "us".parse().expect("valid"),
    };
    let sources = Sources {
        site: Arc::new(site),
        registry: Arc::new(Registry::default()),
        catalog: Arc::new(catalog.clone()),
        peers: Arc::default(),
        failed: Arc::default(),
        vip_range: None,
        ingress: Some("public".into()),
        pod_networks: Arc::default(),
        agreement: Default::default(),
    };
    let view = sources.build(1);
    let (workload, gateways) = ("shop/reviews".parse().expect("valid"), [] as [NamespacedName; 0]);
    let policies = |target: PolicyTarget<'_>| {
        let rules: Vec<_> = view.rules_about(target).collect();
        let (tokens, telemetry): (Vec<_>, Vec<_>) =
            (view.tokens_about(target).collect(), view.telemetry_about(target).collect());
        format!("{rules:?} {tokens:?} {telemetry:?} {:?}", view.plugins_about(target))
    };
    let at_workload = policies(PolicyTarget::Workload(Some(&workload), [10, 0, 0, 1].into()));
    let at_ingress = policies(PolicyTarget::Ingress(&gateways));
    let shop: Label = "shop".parse().expect("valid");
    let route = RouteName::try_from("HTTPRoute shop/reviews".to_owned()).expect("valid");
    let hosts = view.outside_by_namespace.get(&shop).unwrap_or(&view.outside);
    let outside = ["api.example.com", "db.example.com"].map(|host| [80, 443].map(|port| hosts.permits(host, port)));
    format!("{at_workload}\n{at_ingress}\n{outside:?}\n{}\n{:?}", service(&view, &shop), catalog.routes.get(&route))
}

/// The Service as clients of a namespace see it.
fn service(view: &View, client: &Label) -> String {
    let service = view.service("shop", "reviews").expect("it is there");
    let routes = service.consumer_routes.get(client).unwrap_or(&service.routes).routes();
    format!("{routes:?} {:?} {:?} {:?}", service.traffic, service.known_subsets(), service.endpoints)
}

#[test]
fn objects_of_another_namespace_change_nothing() {
    let alone = of_shop("");
    for (api, kind, spec, reaches) in OBJECTS {
        let spec = spec.replace("TARGET", TARGET).replace("ROUTE", ROUTE).replace("LIMIT", LIMIT);
        let spec = spec.replace("PROCESSOR", PROCESSOR);
        let object = |namespace: &str| {
            format!(
                "---\napiVersion: {api}\nkind: {kind}\nmetadata: {{name: reviews, namespace: {namespace}}}\nspec: {spec}\n"
            )
        };
        assert_eq!(of_shop(&object("other")), alone, "{kind} {spec}");
        // Otherwise, nothing could be noticed.
        assert_eq!(of_shop(&object("isthmus-system")) != alone, reaches, "{kind} {spec}");
    }
}
