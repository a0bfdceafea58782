//! Tests traffic steering by operators: shares, standby sites, evacuations, and per-cluster host names.

mod brownout;
mod canary;
mod events;
mod external;
mod history;
mod overload;
mod promotion;
mod rehearsal;
mod residency;
mod standby;

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use isthmus_tests::harness::dns::RecordType;
use isthmus_tests::harness::{http, wait_and_confirm, wait_for, wait_until};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::edge::certify_in;
use crate::federation::{Cluster, DOMAIN, federate, host, port, start, text};
use crate::load::Load;
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, call, call_vip, manifests, service_export};

/// The number of calls over which a share is measured, and the tolerated deviation in percentage points (4.5 sigma).
const CALLS: u32 = 200;
const NOISE_PERCENT: u32 = 16;
const INGRESS: [u16; 2] = [8080, 8443];
const HEALTH: &str = "/region-health";
const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web, namespace: shop}
spec:
  parentRefs: [{name: public}]
  rules: [{backendRefs: [{name: reviews, port: 9080}]}]
";

impl Cluster {
    /// Runs an instance of `reviews`, and exports it with these annotations.
    async fn run_reviews(&self, annotations: &str) -> Workload {
        self.annotate_export(annotations);
        Workload::run(self, "reviews", 20, Mesh::Sidecar, Offer::Private).await
    }

    fn annotate_export(&self, annotations: &str) {
        let annotated = format!("shop, annotations: {{{annotations}}}");
        self.write("export.yaml", &service_export("reviews").replace("shop", &annotated));
    }

    /// Waits until the output of `service show` contains `rule`.
    async fn wait_for_rule(&self, rule: &str) {
        let says = async || {
            let shown = self.cli(["service", "show", "shop/reviews"]).await;
            String::from_utf8_lossy(&shown.stdout).contains(rule)
        };
        wait_until(&format!("{} to follow {rule:?}", self.name), says).await;
    }

    async fn wait_for_problem(&self, problem: &str) {
        wait_until(problem, async || self.ask(["problem", "list"]).await.to_string().contains(problem)).await;
    }
}

/// Starts two clusters whose ingresses route to `reviews`. `west_settings` is added to the configuration of us-west.
async fn with_ingresses(west_settings: &str) -> [Cluster; 2] {
    let mut clusters = ["us-east", "us-west"].map(|name| Cluster::new(name, ""));
    for (cluster, own) in clusters.iter().zip(["found: true", west_settings]) {
        let [http, https] = INGRESS.map(|port| cluster.at(port));
        let settings = format!(
            "{own}\ningress: {{gateway: public, http: '{http}', https: '{https}', certificates: tls, health_path: {HEALTH}}}"
        );
        fs::write(cluster.path("gateway.yaml"), cluster.config(DOMAIN, cluster.name, &settings)).expect("written");
        fs::create_dir(cluster.path("tls")).expect("made");
        certify_in(cluster, "web", "DNS:example.com").await;
        cluster.write("route.yaml", ROUTE);
    }
    federate(&mut clusters).await;
    clusters
}

/// Waits until `cluster` answers this percentage of the calls through `proxy`. No call may fail.
async fn wait_for_share(proxy: SocketAddr, cluster: &str, percent: u32) {
    let noise = if percent.is_multiple_of(100) { 0 } else { NOISE_PERCENT };
    wait_until(&format!("{cluster} to get {percent} %"), async || {
        let mut answered = 0;
        for _ in 0..CALLS {
            answered += u32::from(call(proxy, "reviews").await.expect("no call fails")["cluster"] == cluster);
        }
        (100 * answered / CALLS).abs_diff(percent) <= noise
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn export_shares_split_calls_but_move_local_calls_only_with_consent() {
    let [east, west, eu] = start(["us-east", "us-west", "eu-central"]).await;
    let (_blue, mut green) = tokio::join!(east.run_reviews(""), west.run_reviews("isthmus.dev/share: '100'"));
    let (own, other) = tokio::join!(Client::run(&east, "productpage", 30), Client::run(&eu, "productpage", 30));
    let own = own.outbound();
    let other = other.outbound();
    for (cluster, exporter) in [(&east, "us-west"), (&eu, "us-west"), (&eu, "us-east")] {
        cluster.sees("reviews", exporter, 1).await;
    }
    let loads = [own, other].map(|proxy| Load::start(proxy, "reviews", 40));

    // While us-east sets no share, the share of us-west applies only to callers in clusters without instances.
    east.wait_for_rule("the instances of us-east first").await;
    tokio::join!(wait_for_share(other, "us-west", 100), wait_for_share(own, "us-west", 0));

    east.annotate_export("isthmus.dev/share: '70'");
    west.annotate_export("isthmus.dev/share: '30'");
    tokio::join!(east.wait_for_rule("us-west share 30"), eu.wait_for_rule("us-east share 70"));
    tokio::join!(wait_for_share(own, "us-west", 30), wait_for_share(other, "us-west", 30));
    wait_for_share(west.at(port::EGRESS), "us-west", 30).await;
    let explained = east.ask(["explain", "shop/productpage", "shop/reviews:9080"]).await.to_string();
    assert!(explained.contains("shares: the exports (us-east share 70"), "{explained}");

    // A standby site gets calls only while the active one has no instance.
    east.annotate_export("isthmus.dev/priority: '2'");
    west.annotate_export("isthmus.dev/priority: '1'");
    tokio::join!(wait_for_share(own, "us-west", 100), wait_for_share(other, "us-west", 100));
    green.app.kill9().await.expect("it ran");
    tokio::join!(wait_for_share(own, "us-east", 100), wait_for_share(other, "us-east", 100));
    green.revive_app(&west).await;
    wait_for_share(own, "us-west", 100).await;

    let rule = |to: &str| {
        format!(
            "apiVersion: networking.istio.io/v1\nkind: DestinationRule\nmetadata: {{name: reviews, namespace: shop}}\nspec:\n  \
             host: reviews\n  trafficPolicy: {{loadBalancer: {{localityLbSetting: {{distribute: [{{from: '*', to: {to}}}]}}}}}}\n"
        )
    };
    east.write("rule.yaml", &rule("{us-east-1/*: 99, us-esat-2/*: 1}"));
    east.wait_for_rule("DestinationRule; it overrules the exports").await;
    wait_for_share(own, "us-east", 100).await;
    east.wait_for_problem("names us-esat-2, where the federation has no cluster").await;
    for load in loads {
        let report = load.stop().await;
        assert!(report.failed.is_empty(), "{:#?}", report.failed);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn evacuation_moves_all_calls_except_to_services_with_no_other_cluster() {
    let [east, west] = with_ingresses("").await;
    let ingress = west.at(INGRESS[0]);
    let _instances = tokio::join!(east.run_reviews(""), west.run_reviews(""), Workload::exported(&west, "db", 21));
    let client = Client::run(&west, "productpage", 30).await;
    tokio::join!(east.sees("reviews", "us-west", 1), east.sees("db", "us-west", 1), west.sees("reviews", "us-east", 1));
    let from_outside =
        async || http::get(ingress, "/").await.expect("a response").json().expect("JSON")["cluster"].clone();
    assert_eq!(from_outside().await, "us-west");
    let loads = ["reviews", "db"].map(|service| Load::start(client.outbound(), service, 40));

    let plan = east.ask(["cluster", "evacuate", "us-west", "--dry-run"]).await;
    assert!(plan["services"][0]["service"] == "shop/db" && plan["services"][0]["ready_elsewhere"] == 0, "{plan}");
    east.ask(["cluster", "evacuate", "us-west", "--percent", "40", "--step", "40", "--interval", "1s"]).await;
    wait_for_share(client.outbound(), "us-east", 40).await;
    let done = east.cli(["cluster", "evacuate", "us-west", "--step", "30", "--interval", "1s"]).await;
    let progress = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success() && progress.contains(" 70 % evacuated: "), "{progress}");
    let (_, arrivals) = progress.split_once("still arrive").expect(&progress);
    assert!(arrivals.contains("shop/productpage  us-west  shop/db") && !arrivals.contains("reviews"), "{progress}");
    wait_for_share(client.outbound(), "us-east", 100).await;
    assert_eq!(from_outside().await, "us-east");
    west.wait_for_rule("us-west is evacuated by 100 %").await;
    east.ask(["cluster", "evacuate", "us-west", "--undo"]).await;
    wait_for_share(client.outbound(), "us-west", 100).await;

    // A drain withdraws the cluster's exports, but their names keep working for callers in that cluster.
    let address = west.vip("db").await;
    west.ask(["cluster", "drain", "us-west"]).await;
    wait_and_confirm("the withdrawal", async || call(east.at(port::EGRESS), "db").await, Result::is_err).await;
    loads[1].wait_for_requests(40).await;
    assert_eq!(west.vip("db").await, address);
    call_vip(address, "db").await.expect("the address works");
    for load in loads {
        let report = load.stop().await;
        assert!(report.failed.is_empty(), "{:#?}", report.failed);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn an_evacuation_reports_calls_that_begin_after_its_last_step() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (_db, client) = tokio::join!(Workload::exported(&west, "db", 21), Client::run(&east, "productpage", 30));
    east.sees("db", "us-west", 1).await;
    let command = "--admin unix:data/admin.sock cluster evacuate us-west --step 100 --interval 1s";
    let mut evacuation = east.spawn("evacuation", command.split(' '));
    evacuation.wait_for_output("set to 100 % evacuated: ").await;
    let _load = Load::start(client.outbound(), "db", 10);
    evacuation.wait().await;
    assert!(evacuation.stderr().contains("shop/productpage  us-east  shop/db"), "{}", evacuation.stderr());
}

/// Starts an application that answers one in `one_of` requests with 500, and the rest with 204.
async fn failing_app(address: SocketAddr, one_of: u32) {
    let requests = Arc::new(AtomicU32::new(0));
    let listener = TcpListener::bind(address).await.expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let requests = requests.clone();
            tokio::spawn(async move {
                let mut lines = BufReader::new(stream).lines();
                while let Some(line) = lines.next_line().await? {
                    if line.is_empty() {
                        let status =
                            if requests.fetch_add(1, Ordering::Relaxed).is_multiple_of(one_of) { 500 } else { 204 };
                        lines
                            .get_mut()
                            .write_all(format!("HTTP/1.1 {status} \r\ncontent-length: 0\r\n\r\n").as_bytes())
                            .await?;
                    }
                }
                std::io::Result::Ok(())
            });
        }
    });
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn evacuation_rolls_back_automatically_if_errors_rise() {
    let [east, west] = start(["us-east", "us-west"]).await;
    failing_app((east.host(20), HTTP).into(), 1).await;
    east.write("reviews.yaml", &manifests("reviews", &[east.host(20)], Mesh::None, Offer::Exported));
    let (_instance, client) = tokio::join!(west.run_reviews(""), Client::run(&west, "productpage", 30));
    tokio::join!(west.sees("reviews", "us-east", 1), east.sees("reviews", "us-west", 1));
    let load = Load::start(client.outbound(), "reviews", 80);
    load.wait_for_requests(80).await;
    let args = ["cluster", "evacuate", "us-west", "--interval", "30s"];
    east.assert_cli_fails(args, "fail in other clusters, and 0.0 % did before; us-west is back at 0 % evacuated").await;
    load.leaves("us-east", 200).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn cluster_specific_dns_name_reaches_only_that_cluster() {
    const NAME: &str = "reviews.shop.us-west.cluster.clusterset.local";
    let [east, west] = start(["us-east", "us-west"]).await;
    let (_near, mut far) = tokio::join!(east.run_reviews(""), west.run_reviews(""));
    let short = format!("service: shop/reviews\nport: {HTTP}\ninstances: [{}]\ncluster_name: true\n", west.host(20));
    west.remove("export.yaml");
    west.write("reviews.yaml", &short);
    let client = Client::run(&east, "productpage", 30).await;
    let address = wait_for("an address", async || east.dig(NAME, RecordType::A).await.addresses().pop()).await;
    assert_ne!(address, east.vip("reviews").await);
    let by_name = async |name: &str| {
        http::get_via_proxy(client.outbound(), &format!("http://{name}:{HTTP}/")).await.expect("a response")
    };
    let is_from_west = async || call_vip(address, "reviews").await.is_ok_and(|story| story["cluster"] == "us-west");
    wait_until("the address to lead there", is_from_west).await;
    assert_eq!(text(&by_name(NAME).await.json().expect("JSON")["cluster"]), "us-west");
    answers_from(client.outbound(), "reviews", "us-east").await;

    let unnamed = NAME.replace("us-west", "us-east");
    assert_eq!(east.dig(&unnamed, RecordType::A).await.code, 3);
    assert!(by_name(&unnamed).await.body.contains("its export needs isthmus.dev/cluster-name"));
    far.app.kill9().await.expect("it ran");
    assert_eq!(by_name(NAME).await.status, 503, "the name never leads elsewhere");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_port_that_is_tcp_in_one_cluster_and_http_in_another_fails_over() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let mut opaque = Workload::run(&east, "reviews", 20, Mesh::Sidecar, Offer::Private).await;
    let exported = manifests("reviews", &[east.host(20)], Mesh::Sidecar, Offer::Exported);
    east.write("reviews.yaml", &exported.replace("name: http", "name: tcp-web"));
    let address = east.vip("reviews").await;
    let _far = Workload::exported(&west, "reviews", 20).await;
    tokio::join!(east.sees("reviews", "us-west", 1), west.sees("reviews", "us-east", 1));
    tokio::join!(
        east.wait_for_problem("port 9080 is TCP in us-east and HTTP in us-west"),
        west.wait_for_problem("its exports conflict")
    );
    assert_eq!(call_vip(address, "reviews").await.expect("it works")["cluster"], "us-east");
    assert_eq!(call(west.at(port::EGRESS), "reviews").await.expect("it works")["cluster"], "us-west");
    opaque.app.kill9().await.expect("it ran");
    for _ in 0..10 {
        assert_eq!(call_vip(address, "reviews").await.expect("it fails over")["cluster"], "us-west");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_label_on_the_namespace_exports_its_services() {
    let [east] = start(["us-east"]).await;
    for (name, label) in [("asks", "true"), ("declines", "false"), ("silent", "")] {
        let labels = if label.is_empty() { String::new() } else { format!("isthmus.dev/export: '{label}'") };
        let service = manifests(name, &[east.host(20)], Mesh::None, Offer::Private);
        east.write(&format!("{name}.yaml"), &service.replacen("shop", &format!("shop, labels: {{{labels}}}"), 1));
    }
    for (labels, expected) in [
        ("isthmus.dev/export: labeled", &["asks"][..]),
        ("", &[]),
        ("isthmus.dev/export: all", &["asks", "silent"]),
        ("isthmus.dev/export: everything", &[]),
    ] {
        east.write(
            "shop.yaml",
            &format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: shop, labels: {{{labels}}}}}\n"),
        );
        wait_until(labels, async || {
            let mut exported = Vec::new();
            for name in ["asks", "declines", "silent"] {
                let answer = east.dig(&host(name), RecordType::A).await;
                exported.extend((answer.code == 0).then_some(name));
            }
            exported == expected
        })
        .await;
    }
    east.wait_for_problem("write `all` or `labeled`").await;
}
