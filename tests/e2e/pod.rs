//! Tests a sidecar with the injected configuration, in a network namespace that simulates a dual-stack pod.

use std::fs;
use std::net::SocketAddr;

use isthmus_tests::harness::{Netns, Process, http, wait_for, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::federation::{Cluster, binary, host, port, start, text};
use crate::redirect::application;
use crate::workload::{Client, HTTP, Mesh, Offer, manifests};

/// The addresses of the pod and of its node, in both families.
const POD: [&str; 2] = ["10.9.0.2", "fd09::2"];
const NODE: [&str; 2] = ["10.9.0.1", "fd09::1"];
const SERVICE: &str = "10.96.0.12";

/// A pod with a gateway in it, and its node.
struct Pod {
    cluster: Cluster,
    own: Netns,
    node: Netns,
}

impl Pod {
    async fn new() -> Self {
        let own = Netns::new("pod").expect("a network namespace");
        let node = Netns::new("node").expect("a network namespace");
        let run = |netns: &Netns, script: String| netns.run("sh", &["-ec", &script]).expect("a network");
        let link = |[v4, v6]: [&str; 2]| {
            format!("ip addr add {v4}/24 dev eth0; ip addr add {v6}/64 dev eth0 nodad; ip link set eth0 up")
        };
        run(&own, format!("ip link add eth0 type veth peer name eth0 netns {}", node.name()));
        run(&node, link(NODE));
        run(&own, format!("{}; ip route add default via {}", link(POD), NODE[0]));
        let mut cluster = Cluster::new("us-east", "found: true").within(own.name());
        cluster.start(None);
        cluster.process().wait_for_output("founded the federation").await;
        Self { cluster, own, node }
    }

    /// Starts a sidecar that waits for its node's agent.
    async fn sidecar(&self) -> Process {
        let create = async || self.cluster.cli(["token", "create", "--workload", "shop/reviews"]).await;
        wait_until("the admin socket", async || create().await.status.success()).await;
        let token = text(&self.cluster.token("--workload", "shop/reviews", "1h").await["token"]);
        let config = format!(
            "token: {token}\ngateways: [\"{}\"]\nworkload_address: {}\nworkload_addresses: \"{}\"\n\
             outbound: 127.0.0.1:15001\noutbound_policy: registry_only\ninbound_mode: permissive\n\
             redirect_test: {{to: \"{SERVICE}:15012\", required: true}}\n",
            self.cluster.at(port::CONTROL),
            POD[0],
            POD.join(","),
        );
        fs::write(self.cluster.path("sidecar.yaml"), config).expect("written");
        self.cluster.spawn("sidecar", ["proxy", "--config", "sidecar.yaml"])
    }

    fn redirect(&self) {
        self.own.run(binary(), &["proxy", "redirect", "--all", "--uid", "0"]).expect("rules");
    }

    fn is_ready(&self) -> bool {
        self.node.run("bash", &["-c", &get(POD[0], 15022, "/readyz")]).is_ok_and(|answer| answer.contains(" 200 "))
    }
}

/// A script that prints the response to a request.
fn get(address: &str, port: u16, target: &str) -> String {
    let request =
        format!("GET {target} HTTP/1.1\\r\\nHost: {}:{HTTP}\\r\\nConnection: close\\r\\n\\r\\n", host("reviews"));
    format!("exec 3<>/dev/tcp/{address}/{port}; printf '{request}' >&3; timeout 10 cat <&3")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, iptables, nft, curl, IPv6"]
async fn sidecar_waits_for_redirect_rules_and_detects_socket_load_balancing() {
    let pod = Pod::new().await;
    let mut sidecar = pod.sidecar().await;
    sidecar.wait_for_output("waiting until the node's agent").await;
    assert!(!pod.is_ready());
    pod.redirect();
    wait_until("the sidecar to start", async || pod.is_ready()).await;
    assert!(!sidecar.stderr().contains("hostNamespaceOnly"));
    sidecar.kill9().await.expect("it ran");

    // Simulate Cilium, which translates a Service's address to a pod's before the redirect rules see it.
    let translation = format!(
        "table ip cilium {{
           chain there {{ type filter hook output priority -300; ip daddr {SERVICE} ip daddr set 10.9.0.77; }}
           chain back {{ type filter hook input priority 300; ip saddr 10.9.0.77 ip saddr set {SERVICE}; }}
         }}"
    );
    pod.own.run("nft", &[&translation]).expect("rules");
    pod.sidecar().await.wait_for_output("socketLB.hostNamespaceOnly=true").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root, ip, iptables, nft, curl, IPv6"]
async fn ipv4_and_ipv6_traffic_is_redirected_through_the_sidecar() {
    let pod @ Pod { cluster, own, node } = &Pod::new().await;
    // The Service lists only the pod's second address.
    let service = manifests("reviews", &[POD[0].parse().expect("valid")], Mesh::Sidecar, Offer::Exported);
    cluster.write("reviews.yaml", &service.replace("IPv4", "IPv6").replace(POD[0], POD[1]));
    let serve = |netns: &Netns, address: &str| {
        let listen = SocketAddr::new(address.parse().expect("valid"), HTTP).to_string();
        let serve = ["sample-app", "--service", "reviews", "--cluster", "us-east", "--listen", &listen];
        cluster.spawn_by(&["ip", "netns", "exec", netns.name()], address, serve)
    };
    let _servers = (POD.map(|address| serve(own, address)), NODE.map(|address| serve(node, address)));
    pod.redirect();
    let _sidecar = pod.sidecar().await;
    let answers = async |netns: &Netns, script: String, status: &str| {
        let has_status = |answer: &String| answer.starts_with(&format!("HTTP/1.1 {status}"));
        wait_for(&script, async || netns.run("bash", &["-c", &script]).ok().filter(has_status)).await
    };

    let gateway = cluster.at(port::EGRESS);
    let url = format!("http://{}:{HTTP}/", host("reviews"));
    let answer = answers(own, get(&gateway.ip().to_string(), gateway.port(), &url), "200").await;
    assert!(answer.contains("spiffe://us-east.acme.mesh/gateway/"), "{answer}");
    for (inside, outside) in POD.into_iter().zip(NODE) {
        answers(node, get(inside, HTTP, "/"), "200").await;
        // The sidecar's UID can reach the outside host, while the sidecar blocks the application's call to it.
        answers(own, get(outside, HTTP, "/"), "200").await;
        let refused = application(own, &get(outside, HTTP, "/").replace(&host("reviews"), "example.com"));
        assert!(!refused.unwrap_or_default().contains(" 200 "), "{outside}");
    }

    // A policy for the Service also applies at the pod address that the Service does not list.
    let deny = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: closed, namespace: shop}\n\
                spec: {targetRefs: [{group: '', kind: Service, name: reviews}], action: DENY, rules: [{}]}\n";
    cluster.write("closed.yaml", deny);
    for inside in POD {
        answers(node, get(inside, HTTP, "/"), "403").await;
    }
}

/// Answers in OpenMetrics if the request accepts that.
async fn serve_metrics(listener: TcpListener) {
    while let Ok((mut stream, _)) = listener.accept().await {
        let mut request = [0; 1024];
        let len = stream.read(&mut request).await.expect("a request");
        let (kind, text) = match String::from_utf8_lossy(&request[..len]).contains("openmetrics") {
            true => ("application/openmetrics-text; version=1.0.0", "# TYPE sales counter\nsales_total 7\n# EOF\n"),
            false => ("text/plain", "sales_total 7"),
        };
        let response =
            format!("HTTP/1.1 200 OK\r\ncontent-type: {kind}\r\ncontent-length: {}\r\n\r\n{text}", text.len());
        stream.write_all(response.as_bytes()).await.expect("written");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_scrape_has_the_metrics_of_the_sidecar_and_of_the_application() {
    let [east] = start(["us-east"]).await;
    let client = Client::run_with(&east, "shop", 30, "application_metrics: {port: 9090, path: /stats}").await;
    let scrape = async || http::get(client.status(), "/metrics/merged").await.expect("an answer").body;
    let alone = scrape().await;
    assert!(
        alone.contains("isthmus_agent_attached 1\n") && alone.ends_with("isthmus_application_metrics_up 0\n"),
        "{alone}"
    );

    tokio::spawn(serve_metrics(TcpListener::bind((east.host(30), 9090)).await.expect("the test's own address")));
    let classic = scrape().await;
    assert!(
        classic.ends_with("isthmus_application_metrics_up 1\nsales_total 7\n") && !classic.contains("# EOF"),
        "{classic}"
    );
    let mut stream = TcpStream::connect(client.status()).await.expect("listening");
    let mut open = String::new();
    let request = "GET /metrics/merged HTTP/1.1\r\nhost: a\r\naccept: application/openmetrics-text\r\n\r\n";
    stream.write_all(request.as_bytes()).await.expect("written");
    stream.read_to_string(&mut open).await.expect("text");
    assert!(open.contains("application/openmetrics-text") && open.contains("isthmus_agent_attached 1\n"), "{open}");
    assert!(open.ends_with("sales_total 7\n# EOF\n") && open.matches("# EOF").count() == 1, "{open}");
}
