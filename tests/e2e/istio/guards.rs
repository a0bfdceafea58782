//! Attempts to bypass policies: by forwarded client addresses, by other ports and namespaces, and by requests hidden in
//! tunnels.

use std::net::{Ipv4Addr, SocketAddr};

use isthmus_tests::harness::http;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::From::{Far, Near, Outside};
use super::policies::{ECHO, policy};
use super::{Shop, app, certify_app, curl, object, until};
use crate::federation::{host, port};
use crate::workload::{HTTP, Mesh, Offer, TCP, manifests};

fn extra_service((account, address, mesh): (&str, Ipv4Addr, Mesh), service: &str, name: &str, port: u16) -> String {
    let all = manifests(service, &[address], mesh, Offer::Exported);
    let all = all.replace(&format!("name: http, port: {HTTP}"), &format!("name: {name}, port: {port}"));
    format!("---\n{}", all.replace(&format!("service-account: {service}"), &format!("service-account: {account}")))
}

impl Shop {
    /// Returns the manifests of an exported Service for `port` on the instance of `echo`. `name` is the port's name.
    fn service_on_echo(&self, service: &str, name: &str, port: u16) -> String {
        extra_service(("echo", self.echo, Mesh::Sidecar), service, name, port)
    }

    /// Like [`Self::service_on_echo`], for the instance of `other`, which has no sidecar.
    fn service_on_other(&self, service: &str, name: &str, port: u16) -> String {
        extra_service(("other", self.east.host(21), Mesh::None), service, name, port)
    }

    /// Returns the forward proxies of a workload in each cluster.
    fn proxies(&self) -> [SocketAddr; 2] {
        [self.near.outbound(), self.far.outbound()]
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn client_address_from_remote_gateway_is_used_only_for_trusted_clusters() {
    for (settings, [allowed, not_denied]) in [("", [" 403 "; 2]), ("trusted_clusters: [us-west]", [" 200 "; 2])] {
        let shop = Shop::open(settings).await;
        let proxy = shop.west.at(port::EGRESS).to_string();
        let url = format!("http://{}:{HTTP}/", host("echo"));
        for (action, network, expected) in [("ALLOW", "127.0.0.0/8", allowed), ("DENY", "192.0.2.0/24", not_denied)] {
            let rules =
                format!("{ECHO}, action: {action}, rules: [{{from: [{{source: {{remoteIpBlocks: [{network}]}}}}]}}]");
            // The second policy shows that the first has arrived.
            let marker =
                policy("shop/b", &format!("action: DENY, rules: [{{to: [{{operation: {{paths: [/{action}]}}}}]}}]"));
            shop.apply(&(policy("shop/a", &rules) + &marker));
            shop.expect(Near, &format!("/{action}"), &[], &[" 403 ", "shop/b"]).await;
            until(&rules, &[expected], async || curl(&["-x", &proxy, &url]).await).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn a_virtual_service_publishes_another_namespaces_service_only_with_a_grant() {
    let shop = Shop::open("trusted_namespaces: [platform]").await;
    let route = |namespace: &str| {
        let spec = format!(
            "hosts: [www.example.com], gateways: [public], http: [{{match: [{{uri: {{prefix: /{namespace}A/}}, ignoreUriCase: true}}], \
             rewrite: {{uri: /}}, route: [{{destination: {{host: echo.shop.svc.cluster.local, port: {{number: {HTTP}}}}}}}]}}]"
        );
        object("VirtualService", &format!("{namespace}/a"), &spec)
    };
    shop.apply(&route("platform"));
    shop.expect(Outside, "/PLATFORMa/books/New", &[], &[" 200 ", "GET /books/New "]).await;
    shop.apply(&route("team"));
    shop.expect(Outside, "/teamA/", &[], &[" 500 "]).await;
    until("the reason", &["no ReferenceGrant in namespace shop"], async || {
        shop.east.ask(["problem", "list"]).await.to_string()
    })
    .await;
    let grant = "from: [{group: networking.istio.io, kind: VirtualService, namespace: team}], to: [{group: '', kind: Service, name: echo}]";
    shop.apply(&(route("team") + &object("ReferenceGrant", "shop/a", grant)));
    shop.expect(Outside, "/teamA/", &[], &[" 200 "]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn service_policies_apply_per_port_and_waypoint_policies_apply_in_addition() {
    let shop = Shop::open("").await;
    let _admin = app(shop.east.directory(), "admin", (shop.echo, 9081).into(), &[]);
    shop.east.write("admin.yaml", &shop.service_on_echo("admin", "http", 9081));
    let proxy = shop.near.outbound().to_string();
    let url = format!("http://{}:9081/", host("admin"));
    let of = |service: &str, rules: &str| {
        policy(
            &format!("shop/{service}"),
            &format!("targetRefs: [{{kind: Service, name: {service}}}], rules: [{rules}]"),
        )
    };
    shop.apply(&of("echo", ""));
    shop.expect(Near, "/", &[], &[" 403 "]).await;
    until("a port without a policy", &[" 200 "], async || curl(&["-x", &proxy, &url]).await).await;
    shop.apply(&(of("echo", "{}") + &policy("shop/nobody", "")));
    shop.expect(Near, "/", &[], &[" 200 "]).await;
    assert!(curl(&["-x", &proxy, &url]).await.contains(" 403 "));

    let waypoint = "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: waypoint}]";
    let only_get = policy("shop/get", &format!("{waypoint}, rules: [{{to: [{{operation: {{methods: [GET]}}}}]}}]"));
    let of_workload = |account: &str| {
        policy(
            "shop/own",
            &format!("{ECHO}, rules: [{{from: [{{source: {{principals: [cluster.local/ns/shop/sa/{account}]}}}}]}}]"),
        )
    };
    for (account, from_afar) in [("productpage", " 403 "), ("waypoint", " 200 ")] {
        shop.apply(&(only_get.clone() + &of_workload(account)));
        shop.expect(Far, "/", &[], &[from_afar]).await;
        shop.expect(Near, "/", &[], &[" 200 "]).await;
        shop.expect(Near, "/", &["-d", "a"], &[" 403 "]).await;
    }
}

/// Sends a CONNECT for another host to `echo`, and then a request. Returns the answers.
async fn connect_and_get(proxy: SocketAddr) -> String {
    let Ok(mut stream) = http::connect_via_proxy(proxy, &format!("{}:{HTTP}", host("echo"))).await else {
        return String::new();
    };
    stream.write_all(b"CONNECT other.localhost:9 HTTP/1.1\r\nHost: other.localhost:9\r\n\r\n").await.expect("written");
    let mut answers = vec![0; "HTTP/1.1 200".len()];
    stream.read_exact(&mut answers).await.expect("an answer");
    // After a refusal, the connection may be closed already.
    let _ = stream.write_all(b"GET /admin HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n").await;
    let _ = stream.read_to_end(&mut answers).await;
    String::from_utf8_lossy(&answers).into_owned()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn connect_is_allowed_only_to_forward_proxies_or_ports_without_http_rules() {
    let shop = Shop::open("").await;
    let plain = manifests("echo", &[shop.echo], Mesh::Sidecar, Offer::Exported);
    let declared = plain.replacen("{name: http,", "{name: http, appProtocol: http,", 1);
    let marked =
        declared.replacen("namespace: shop}", "namespace: shop, annotations: {isthmus.dev/forward-proxy: 'true'}}", 1);
    let deny_admin = policy("shop/a", "action: DENY, rules: [{to: [{operation: {paths: [/admin]}}]}]");
    let tokens = object(
        "RequestAuthentication",
        "shop/a",
        "jwtRules: [{issuer: idp, jwksUri: 'http://other.shop.svc.cluster.local:9080/'}]",
    );
    let strict = object("PeerAuthentication", "shop/a", "mtls: {mode: STRICT}");
    let passes = "GET /admin HTTP/1.1";
    let refused = "HTTP/1.1 403";
    for (objects, expected) in [
        (plain.clone() + &deny_admin, refused),
        (plain.clone() + &strict, passes),
        (plain.clone() + &tokens, refused),
        (marked + &deny_admin, passes),
        (declared, refused),
        (plain.clone(), passes),
    ] {
        shop.east.write("echo.yaml", &objects);
        for proxy in shop.proxies() {
            until(&objects, &[expected], async || connect_and_get(proxy).await).await;
        }
    }
    // A route in the caller's cluster also blocks CONNECT, because requests inside the tunnel would bypass the route.
    let routes = "hosts: [echo.shop.svc.clusterset.local], http: [{route: [{destination: {host: echo}}]}]";
    shop.west.write("routes.yaml", &object("VirtualService", "shop/a", routes));
    until("a route", &[refused], async || connect_and_get(shop.far.outbound()).await).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn tls_to_a_port_with_app_protocol_http_is_refused_through_every_service() {
    let shop = Shop::open("").await;
    certify_app(shop.east.directory(), "DNS:localhost").await;
    let _secure = app(shop.east.directory(), "secure", (shop.echo, 8443).into(), &["tls"]);
    let services = [("named", "http"), ("opaque", "tls"), ("undeclared", "web")];
    let by_name: String = services.map(|(service, name)| shop.service_on_echo(service, name, 8443)).concat();
    let declared = by_name.replacen("{name: http,", "{name: http, appProtocol: http,", 1);
    for (objects, expected) in [(by_name, "secure over TLS"), (declared, "\nexit ")] {
        shop.apply(&objects);
        for (proxy, (service, _)) in shop.proxies().into_iter().flat_map(|proxy| services.map(|one| (proxy, one))) {
            let proxy = proxy.to_string();
            let url = format!("https://{}:8443/", host(service));
            until(&url, &[expected], async || curl(&["-k", "-x", &proxy, &url]).await.replace("\nexit 0", "")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn gateway_refuses_tls_to_an_http_port_of_an_instance_without_sidecar() {
    let shop = Shop::open("").await;
    certify_app(shop.east.directory(), "DNS:localhost").await;
    let _secure = app(shop.east.directory(), "secure", (shop.east.host(21), 8443).into(), &["tls"]);
    let services = [("named", "http"), ("opaque", "tls"), ("undeclared", "web")];
    let by_name: String = services.map(|(service, name)| shop.service_on_other(service, name, 8443)).concat();
    let declared = by_name.replacen("{name: http,", "{name: http, appProtocol: http,", 1);
    for (objects, expected) in [(by_name, "secure over TLS"), (declared, "\nexit ")] {
        shop.apply(&objects);
        let proxies = [shop.east.at(port::EGRESS), shop.far.outbound()];
        for (proxy, (service, _)) in proxies.into_iter().flat_map(|proxy| services.map(|one| (proxy, one))) {
            let proxy = proxy.to_string();
            let url = format!("https://{}:8443/", host(service));
            until(&url, &[expected], async || curl(&["-k", "-x", &proxy, &url]).await.replace("\nexit 0", "")).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn a_gateway_applies_the_token_rules_of_the_called_port_only() {
    let shop = Shop::open("").await;
    let _admin = app(shop.east.directory(), "admin", (shop.east.host(21), 9081).into(), &[]);
    let both =
        shop.service_on_other("both", "http", HTTP).replace(&format!("tcp, port: {TCP}"), "http-admin, port: 9081");
    let rules = "targetRefs: [{kind: Service, name: admin}], \
                 jwtRules: [{issuer: idp, jwksUri: 'http://other.shop.svc.cluster.local:9080/keys'}]";
    shop.apply(
        &(both + &shop.service_on_other("admin", "http", 9081) + &object("RequestAuthentication", "shop/a", rules)),
    );
    let proxy = shop.far.outbound().to_string();
    for (port, expected) in [(9081, " 401 "), (HTTP, " 200 ")] {
        let url = format!("http://{}:{port}/", host("both"));
        until(&url, &[expected], async || curl(&["-x", &proxy, "-H", "Authorization: Bearer a.b.c", &url]).await).await;
    }
}
