//! Mutual TLS between our data planes and the sidecars of Istio. Envoy stands for those, with Istio's settings.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use data_encoding::BASE64URL_NOPAD;
use isthmus_tests::harness::{Netns, Process, Spawn, http, wait_for, wait_until};

use super::{INGRESS, add_ingress, app, app_arguments, configure, curl, front_door, object, until};
use crate::edge::run;
use crate::federation::{Cluster, federate, host, port, text};
use crate::interop::{FROM_PYPI, installed};
use crate::redirect::application;
use crate::workload::{Client, HTTP, INBOUND, Mesh, Offer, SIDECAR_STATUS, TCP, converse, manifests, sidecar};

const CALLERS: [&str; 4] = ["details", "productpage", "ratings", "other.example_productpage"];

/// The parts of Istio in a cluster.
struct Istio {
    istiod: Process,
    address: SocketAddr,
    envoy: PathBuf,
    directory: PathBuf,
    netns: Option<String>,
}

impl Istio {
    async fn start(cluster: &Cluster, netns: Option<&Netns>) -> Self {
        let [envoy] = installed(["envoy"]);
        let address = SocketAddr::from((cluster.host(9), 15_012));
        let directory = cluster.directory().to_owned();
        let script = beside("istiod.py");
        let netns = netns.map(|netns| netns.name().to_owned());
        let istiod = within(netns.as_deref(), "istiod", &FROM_PYPI.join("python")).args([script]);
        let istiod = istiod.args([address.ip().to_string(), address.port().to_string()]).args(CALLERS);
        let istiod = istiod.start(&directory).expect("python runs");
        istiod.wait_for_output("serving").await;
        Self { istiod, address, envoy, directory, netns }
    }

    /// Writes a pod volume with a token for `account` (`NAMESPACE/ACCOUNT`), and returns the `istio` configuration
    /// section that uses it.
    fn section(&self, account: &str) -> String {
        let volume = self.directory.join(account.replace('/', "-"));
        let claims = format!(r#"{{"sub":"system:serviceaccount:{}"}}"#, account.replace('/', ":"));
        let token =
            [r#"{"alg":"RS256"}"#, &claims, "unsigned"].map(|part| BASE64URL_NOPAD.encode(part.as_bytes())).join(".");
        fs::create_dir(&volume).expect("a directory");
        fs::write(volume.join("token"), token).expect("written");
        fs::copy(self.directory.join("root-cert.pem"), volume.join("root-cert.pem")).expect("copied");
        format!("istio: {{address: \"{}\", directory: {volume:?}}}\n", self.address)
    }

    /// Starts one side of a sidecar at `at`, in front of `app`.
    fn sidecar(&self, file: &str, caller: &str, at: Ipv4Addr, app: Ipv4Addr) -> Process {
        let config = fs::read_to_string(beside(file)).expect("it is there").replace("$CALLER", caller);
        let config = config.replace("$SIDECAR", &at.to_string()).replace("$APP", &app.to_string());
        let args = ["--config-yaml", &config, "--concurrency", "1", "--disable-hot-restart", "-l", "error"];
        within(self.netns.as_deref(), &format!("envoy-{at}"), &self.envoy)
            .args(args)
            .start(&self.directory)
            .expect("it runs")
    }
}

fn beside(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/istio").join(name)
}

fn within(netns: Option<&str>, name: &str, program: &Path) -> Spawn {
    match netns {
        Some(netns) => Spawn::new(name, Path::new("ip")).args(["netns", "exec", netns]).args([program]),
        None => Spawn::new(name, program),
    }
}

/// Returns the manifests of the exported service `details`, whose instance has Istio's sidecar.
fn details(pod: Ipv4Addr) -> String {
    let plain = manifests("details", &[pod], Mesh::None, Offer::Exported);
    plain.replace("labels: {", "labels: {security.istio.io/tlsMode: istio, ")
}

/// Starts an application that greets on its TCP port.
fn greeter(cluster: &Cluster, service: &str, ip: Ipv4Addr) -> Process {
    let http = format!("{ip}:1{HTTP}");
    let tcp = format!("{ip}:{TCP}");
    let args = ["sample-app", "--service", service, "--cluster", cluster.name, "--listen", &http, "--tcp-echo", &tcp];
    cluster.spawn("greeter", args)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3, envoy, Python packages"]
async fn sidecars_and_gateways_call_istio_with_its_certificates() {
    let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
    let istio = Istio::start(&clusters[0], None).await;
    configure(&clusters[0], &istio.section("isthmus-system/isthmus"));
    federate(&mut clusters).await;
    let [east, west] = &clusters;
    let pod = east.host(20);
    let behind = east.host(21);
    let details = details(pod);
    east.write("details.yaml", &details);
    let _apps = [app(east.directory(), "details", (behind, HTTP).into(), &[]), greeter(east, "details", behind)];
    let _envoy = istio.sidecar("sidecar_in.yaml", "", pod, behind);
    let near = Client::run_with(east, "productpage", 30, &istio.section("shop/productpage")).await;
    let far = Client::run(west, "productpage", 30).await;
    let url = format!("http://{}:{HTTP}/", host("details"));
    let call = async |proxy: SocketAddr| curl(&["-x", &proxy.to_string(), &url]).await;

    // A sidecar calls under its workload's name. Other clusters are not Istio's: the gateway calls for them.
    let sni = "outbound_.9080_._.details.shop.svc.cluster.local";
    let own = "URI=spiffe://cluster.local/ns/shop/sa/productpage";
    until("a sidecar", &["200 OK", own, sni], async || call(near.outbound()).await).await;
    let gateway = "URI=spiffe://cluster.local/ns/isthmus-system/sa/isthmus";
    let remote = "URI=spiffe://us-west.acme.mesh/ns/shop/sa/productpage";
    until("another cluster", &["200 OK", remote, gateway], async || call(far.outbound()).await).await;
    for proxy in [east, west].map(|cluster| cluster.at(port::EGRESS)) {
        until("a client without an identity gets none", &["HTTP/1.1 50"], async || call(proxy).await).await;
    }
    for client in [&near, &far] {
        let tunnel = http::connect_via_proxy(client.outbound(), &format!("{}:{TCP}", host("details"))).await;
        assert_eq!(converse(tunnel.expect("a tunnel")).await.expect("a greeting"), "hello from us-east/details");
    }
    let metrics = curl(&[&format!("http://{}/metrics", near.status())]).await;
    let is_secured = |line: &str| line.starts_with("istio_requests_total") && line.contains("sa/details");
    assert!(metrics.lines().any(is_secured), "{metrics}");
    east.write("details.yaml", &details.replace("name: http,", "name: http2,"));
    until("HTTP/2", &["200 OK", "x-seen: HTTP/2"], async || call(near.outbound()).await).await;

    // The server must be the workload that the endpoint names.
    east.write("details.yaml", &details.replace("service-account: details", "service-account: ledger"));
    let refused = "the peer is shop/details, but shop/ledger was expected";
    until("another workload", &["503", refused], async || call(near.outbound()).await).await;

    // A new root brings a new certificate.
    let roots = east.path("shop-productpage/root-cert.pem");
    fs::write(&roots, fs::read_to_string(&roots).expect("written").repeat(2)).expect("written");
    let is_renewed = async || istio.istiod.stdout().matches("shop/productpage").count() == 2;
    wait_until("a renewal", is_renewed).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3, envoy, Python packages"]
async fn gateways_apply_the_policies_of_istios_workloads_and_pass_tokens_on() {
    let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
    let istio = Istio::start(&clusters[0], None).await;
    let ingress = clusters[0].at(INGRESS);
    add_ingress(&clusters[0]).await;
    configure(&clusters[0], &istio.section("isthmus-system/isthmus"));
    federate(&mut clusters).await;
    let [east, west] = &clusters;
    let pod = east.host(20);
    let behind = east.host(21);
    run("openssl", &["genrsa", "-out", &east.path("issuer.key").display().to_string()]).await.expect("installed");
    let _app = app(east.directory(), "details", (behind, HTTP).into(), &[]);
    let _envoy = istio.sidecar("sidecar_in.yaml", "", pod, behind);
    let issuer = format!("http://{behind}:{HTTP}/token");
    until("the issuer", &[" 200 "], async || curl(&["-x", "", &issuer]).await).await;
    let token = curl(&["-x", "", &issuer]).await.lines().rev().nth(1).expect("a body").to_owned();
    let denied = "from: [{source: {namespaces: [istio-system]}}], to: [{operation: {paths: [/admin]}}]";
    let keys = "http://idp.shop.svc.cluster.local:9080/keys";
    let objects = [
        details(pod),
        manifests("idp", &[behind], Mesh::None, Offer::Private),
        front_door().replace("echo", "details"),
        object("RequestAuthentication", "shop/a", &format!("jwtRules: [{{issuer: idp, jwksUri: '{keys}'}}]")),
        object("AuthorizationPolicy", "shop/a", "rules: [{from: [{source: {requestPrincipals: ['*']}}]}]"),
        object("AuthorizationPolicy", "shop/b", &format!("action: DENY, rules: [{{{denied}}}]")),
    ];
    east.write("details.yaml", &objects.join("\n---\n"));
    let far = Client::run(west, "productpage", 30).await;
    let login = format!("Authorization: Bearer {token}");
    let call = async |proxy: &str, url: String| curl(&["-x", proxy, "-H", &login, &url]).await;

    // Istio's sidecar needs the token for its own check.
    until("the ingress", &["200 OK", &token], async || call("", format!("{ingress}/")).await).await;
    let remote = async || call(&far.outbound().to_string(), format!("{}:{HTTP}/admin", host("details"))).await;
    until("another cluster", &["200 OK", &token], remote).await;
    // It cannot tell these two callers apart.
    assert!(call("", format!("{ingress}/admin")).await.starts_with("HTTP/1.1 403"));

    // Calls that will fail are reported beforehand.
    let entry = "hosts: [vm.example.com], location: MESH_INTERNAL, resolution: STATIC, ports: [{number: 80}], \
                 workloadSelector: {labels: {app: vm}}";
    east.write("vm.yaml", &object("ServiceEntry", "shop/vm", entry));
    fs::remove_file(east.path("isthmus-system-isthmus/root-cert.pem")).expect("removed");
    wait_until("both problems", async || {
        let problems = east.ask(["problem", "list"]).await.to_string();
        problems.contains("called in plaintext") && problems.contains("gets no certificate")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3, envoy, Python packages"]
async fn a_sidecar_waits_for_istiod_unless_istio_is_gone() {
    let mut clusters = [Cluster::new("us-east", "found: true")];
    let istio = Istio::start(&clusters[0], None).await;
    federate(&mut clusters).await;
    let [east] = &clusters;
    let token = text(&east.token("--workload", "shop/reviews", "1h").await["token"]);
    let ip = east.host(20);
    let control = east.at(port::CONTROL);
    let section = istio.section("unknown");
    let status = format!("{ip}:{SIDECAR_STATUS}");
    let config =
        format!("token: {token}\ngateways: [\"{control}\"]\nworkload_address: {ip}\nmetrics: \"{status}\"\n{section}");
    fs::write(east.path("reviews.yaml"), config).expect("written");
    let _sidecar = east.spawn("reviews", ["proxy", "--config", "reviews.yaml"]);
    let ready = async || curl(&[&format!("http://{status}/readyz")]).await;
    until("a refusal", &["503", "no certificate from istiod", "request authenticate failure"], ready).await;
    fs::remove_file(east.path("unknown/root-cert.pem")).expect("removed");
    until("Istio is gone", &["200 OK"], ready).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, iptables, curl, openssl, python3, envoy, Python packages"]
async fn istio_callers_reach_a_strict_workload_and_policies_match_their_identity() {
    let netns = Netns::new("istio").expect("a network namespace");
    let mut east = Cluster::new("us-east", "found: true").within(netns.name());
    let istio = Istio::start(&east, Some(&netns)).await;
    east.start(None);
    east.process().wait_for_output("founded the federation").await;
    let pod = east.host(20);
    let [allowed, denied, foreign] = [31, 32, 33].map(|number| east.host(number));
    let strict = object("PeerAuthentication", "shop/default", "mtls: {mode: STRICT}");
    let rules = "rules: [{from: [{source: {principals: [cluster.local/ns/shop/sa/productpage]}}]}]";
    let objects = strict + &object("AuthorizationPolicy", "shop/reviews", rules);
    east.write("reviews.yaml", &(manifests("reviews", &[pod], Mesh::Sidecar, Offer::Exported) + &objects));
    let python = within(Some(netns.name()), "reviews", Path::new("/usr/bin/python3"));
    let python = python.args(app_arguments("reviews", (pod, HTTP).into(), &[])).start(east.directory());
    let _apps = [python.expect("python runs"), greeter(&east, "reviews", pod)];
    let settings =
        format!("inbound: \"0.0.0.0:{INBOUND}\"\ninbound_mode: permissive\n{}", istio.section("shop/reviews"));
    let mut ours = sidecar(&east, "reviews", pod, &settings).await;
    let _envoys = [(allowed, CALLERS[1]), (denied, CALLERS[2]), (foreign, CALLERS[3])].map(|(at, caller)| {
        let rule = format!("-t nat -A OUTPUT -p tcp -s {at} -d {pod} -j REDIRECT --to-ports {INBOUND}");
        netns.run("iptables", &rule.split(' ').collect::<Vec<_>>()).expect("a rule");
        istio.sidecar("sidecar_out.yaml", caller, at, pod)
    });
    let shell = |script: String| application(&netns, &format!("{script} 2>&1; true")).expect("bash runs");
    let get = |target: &str| shell(format!("curl -si -m 10 --noproxy '*' -H 'X-Forwarded-Proto: https' {target}"));
    let greeting = |at| shell(format!("exec 3<>/dev/tcp/{at}/{TCP}; read -t 10 line <&3; echo $line"));

    // The application sees the caller as it will once that has moved too.
    let caller = "URI=spiffe://us-east.acme.mesh/ns/shop/sa/productpage";
    for path in ["h1", "h2"] {
        let target = format!("{allowed}:{HTTP}/{path}");
        until(path, &["200 OK", caller, "x-forwarded-proto: https"], async || get(&target)).await;
        assert!(!get(&target).contains("peer-metadata"));
    }
    assert_eq!(greeting(allowed), "hello from us-east/reviews\n");
    until("another account", &["403", "no authorization policy"], async || get(&format!("{denied}:{HTTP}"))).await;
    until("another trust domain", &["503"], async || get(&format!("{foreign}:{HTTP}"))).await;
    assert!(!greeting(denied).contains("hello") && !greeting(foreign).contains("hello"));
    let plaintext = format!("--interface {allowed} {pod}:{HTTP}");
    assert!(get(&plaintext).contains("demands mutual TLS"));

    // A workload's forwarding headers are not trusted: the client address becomes unknown, and the forwarded
    // certificate is dropped.
    let forged = format!("-H 'X-Forwarded-For: 192.0.2.7' -H 'X-Forwarded-Client-Cert: forged' {allowed}:{HTTP}");
    assert!(get(&forged).contains(caller) && !get(&forged).contains("forged"));
    let blocked = "action: DENY, rules: [{from: [{source: {remoteIpBlocks: [198.51.100.0/24]}}]}]";
    east.write("blocked.yaml", &object("AuthorizationPolicy", "shop/blocked", blocked));
    until("an unknown client", &["403", "shop/blocked"], async || get(&forged)).await;
    assert!(get(&format!("{allowed}:{HTTP}")).contains("200 OK"));

    // The server never chooses the protocol that puts Istio's metadata before the data.
    let client = |to: SocketAddr, alpn: &str| {
        let [key, certificate] =
            ["key", "crt"].map(|end| east.path(&format!("productpage.{end}")).display().to_string());
        let own = format!("-bind {allowed}:0 -cert {certificate} -key {key} -servername a");
        format!("openssl s_client -connect {to} -alpn {alpn} {own}")
    };
    let output = |command: &str| netns.run("sh", &["-c", &format!("{command} 2>&1; true")]).expect("it runs");
    // The client ends with its input, which can be before the greeting has arrived.
    let greeted = format!("sleep 1 | {}", client((pod, TCP).into(), "istio-peer-exchange,istio"));
    let said = wait_for("a greeting", async || Some(output(&greeted)).filter(|said| said.contains("hello from"))).await;
    assert!(said.contains("No ALPN negotiated"), "{said}");
    // Istio's root counts for nothing on the port of the federation.
    let said = output(&format!("timeout 60 {} -ign_eof </dev/null", client((allowed, INBOUND).into(), "h2")));
    assert!(said.contains("alert"), "{said}");

    // A sidecar that starts without its gateway does not know the policies, and admits nobody.
    east.crash().await;
    ours.kill9().await.expect("it ran");
    let again = east.spawn("again", ["proxy", "--config", "reviews.sidecar.yaml"]);
    again.wait_for_output("got a certificate from istiod").await;
    assert!(!get(&plaintext).contains("200 OK") && !get(&format!("{denied}:{HTTP}")).contains("200 OK"));
}
