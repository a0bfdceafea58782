//! Rules for external hosts, for a workload whose connections are redirected and that may call any host.

use std::path::Path;

use isthmus_tests::harness::{Netns, Process, Spawn};

use super::{app_arguments, certify_app, object, until};
use crate::federation::{Cluster, host};
use crate::redirect::{application, redirect};
use crate::workload::{HTTP, INBOUND, Mesh, OUTBOUND, Offer, SIDECAR_STATUS, manifests, sidecar};

/// The address that DNS would give for the host. It serves plaintext on port 80, HTTP/2 on 82, and TLS on 443.
const PUBLIC: &str = "127.1.2.3";
/// A further server, with plaintext on port 81.
const SECOND: &str = "127.1.2.4";

fn serve(netns: &Netns, directory: &Path, name: &str, address: &str, more: &[&str]) -> Process {
    let spawn = Spawn::new(name, Path::new("ip")).args(["netns", "exec", netns.name(), "/usr/bin/python3"]);
    spawn.args(app_arguments(name, address.parse().expect("an address"), more)).start(directory).expect("python runs")
}

fn entry(spec: &str) -> String {
    object("ServiceEntry", "shop/api", &format!("hosts: [api.example.com], {spec}"))
}

/// Returns objects, a URL with options for curl, and a part of the result.
fn cases() -> Vec<(String, String, &'static str)> {
    let api = |path: &str| format!("http://api.example.com{path}");
    let plain = entry("ports: [{number: 80, name: http, protocol: http}, {number: 443, name: tls, protocol: TLS}]");
    let tls = |mode: &str| {
        object("DestinationRule", "shop/api", &format!("host: api.example.com, trafficPolicy: {{tls: {{{mode}}}}}"))
    };
    let to_443 = entry("ports: [{number: 80, protocol: HTTP, targetPort: 443}]");
    let rule = |more: &str| object("VirtualService", "shop/api", &format!("hosts: [api.example.com], {more}"));
    let second = format!(
        "ports: [{{number: 80, name: a, protocol: HTTP}}], resolution: STATIC, endpoints: [{{address: {SECOND}, ports: {{a: 81}}}}]"
    );
    let machine =
        object("WorkloadEntry", "shop/a", &format!("address: {SECOND}, labels: {{app: vm}}, ports: {{a: 81}}"));
    let by_gateway = "gateways: [mesh, egress], http: [\
        {match: [{gateways: [mesh], port: 80}], route: [{destination: {host: istio-egressgateway.istio-system.svc.cluster.local}}]},\
        {match: [{gateways: [egress], port: 80}], route: [{destination: {host: api.example.com, port: {number: 443}}}]}]";
    let only_listed = object("Sidecar", "shop/default", "outboundTrafficPolicy: {mode: REGISTRY_ONLY}");
    let only_books =
        object("Sidecar", "shop/default", "outboundTrafficPolicy: {mode: REGISTRY_ONLY}, egress: [{hosts: [books/*]}]");
    vec![
        (to_443.clone() + &tls("mode: SIMPLE"), api("/"), "secure over TLS"),
        (to_443.clone() + &tls("mode: SIMPLE, sni: [a]"), api("/"), " 502 "),
        (
            entry(&format!("addresses: [{PUBLIC}], ports: [{{number: 80, protocol: TCP, targetPort: 443}}]"))
                + &tls("mode: SIMPLE"),
            api("/"),
            "secure over TLS",
        ),
        (
            plain.clone() + &rule("http: [{timeout: 1s, route: [{destination: {host: api.example.com}}]}]"),
            api("/slow"),
            "exit 18",
        ),
        (
            plain.clone() + &rule("http: [{route: [{destination: {host: echo, port: {number: 9080}}}]}]"),
            api("/"),
            "echo\n",
        ),
        (plain.clone() + &rule(by_gateway) + &tls("mode: SIMPLE"), api("/"), "secure over TLS"),
        (entry(&second), api("/"), "second\n"),
        (
            entry(&format!("{second}, addresses: [127.1.2.9], location: MESH_INTERNAL")),
            "http://127.1.2.9/".to_owned(),
            "second\n",
        ),
        (
            entry(
                "ports: [{number: 80, name: a, protocol: HTTP}], resolution: STATIC, workloadSelector: {labels: {app: vm}}",
            ) + &machine,
            api("/"),
            "second\n",
        ),
        (only_listed.clone(), api("/"), " 403 "),
        (only_listed.clone(), "-k https://api.example.com/".to_owned(), "exit 35"),
        (only_listed + &entry(&second), api("/"), "second\n"),
        (only_books.clone() + &entry(&second), api("/"), "does not list api.example.com"),
        (only_books, format!("-x 127.0.0.1:{OUTBOUND} http://{}:{HTTP}/", host("echo")), "does not list echo.shop"),
    ]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, iptables, nft, curl, openssl, python3, nghttpd"]
async fn rules_for_external_hosts_apply_whatever_the_outbound_policy() {
    let netns = Netns::new("external").expect("a network namespace");
    let mut east = Cluster::new("us-east", "found: true").within(netns.name());
    certify_app(east.directory(), "DNS:api.example.com").await;
    east.start(None);
    east.process().wait_for_output("founded the federation").await;
    let echo = east.host(20);
    let client = east.host(30);
    east.write("echo.yaml", &manifests("echo", &[echo], Mesh::None, Offer::Exported));
    let http2 = Spawn::new("http2", Path::new("ip")).args(["netns", "exec", netns.name(), "nghttpd", "--no-tls"]);
    let _servers = [
        http2.args(["-a", PUBLIC, "82"]).start(east.directory()).expect("nghttpd runs"),
        serve(&netns, east.directory(), "public", &format!("{PUBLIC}:80"), &[]),
        serve(&netns, east.directory(), "secure", &format!("{PUBLIC}:443"), &["tls"]),
        serve(&netns, east.directory(), "second", &format!("{SECOND}:81"), &[]),
        serve(&netns, east.directory(), "echo", &format!("{echo}:{HTTP}"), &[]),
    ];
    // The sidecar is started again, so that it trusts the server's certificate.
    drop(
        sidecar(
            &east,
            "productpage",
            client,
            &format!("outbound: \"127.0.0.1:{OUTBOUND}\"\ninbound: \"{client}:{INBOUND}\"\n"),
        )
        .await,
    );
    let trusting = ["env", &format!("SSL_CERT_FILE={}", east.path("app.crt").display())];
    let sidecar = east.spawn_by(&trusting, "sidecar", ["proxy", "--config", "productpage.sidecar.yaml"]);
    sidecar.wait_for_output("certified").await;
    redirect(&netns, "127.1.2.0/24", "0");

    let curl = async |url: &str| {
        let named = format!("--resolve api.example.com:80:{PUBLIC} --resolve api.example.com:443:{PUBLIC}");
        let script = format!("env -i curl -si -m 10 -w '\\nexit %{{exitcode}}' {named} {url} || true");
        application(&netns, &script).expect("curl runs")
    };
    // A listed host has its name in metrics, also without rules.
    let ports = "{number: 80, protocol: HTTP}, {number: 82, protocol: GRPC}, {number: 443, protocol: TLS}";
    east.write("objects.yaml", &entry(&format!("resolution: DNS, ports: [{ports}]")));
    let http2 = format!("--http2-prior-knowledge -H Host:api.example.com:82 http://{PUBLIC}:82/none");
    for (url, series) in [
        ("http://api.example.com/", "requests_total.*200"),
        (&http2, "requests_total.*404"),
        ("-k https://api.example.com/", "tcp_connections_opened_total"),
    ] {
        until(series, &["destination_service=\"api.example.com\""], async || {
            curl(url).await;
            let script =
                format!("env -i curl -s http://{client}:{SIDECAR_STATUS}/metrics | grep '^istio_{series}' || true");
            application(&netns, &script).expect("curl runs")
        })
        .await;
    }
    for (objects, url, expected) in cases() {
        east.write("objects.yaml", "");
        until("no rules", &["public\n"], async || curl("http://api.example.com/").await).await;
        east.write("objects.yaml", &objects);
        until(&objects, &[expected], async || curl(&url).await).await;
        // Hosts without an entry are not affected.
        if !objects.contains("REGISTRY_ONLY") {
            until(&objects, &["second\n"], async || curl(&format!("http://{SECOND}:81/")).await).await;
        }
    }
}
