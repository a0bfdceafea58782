//! Metrics of calls between workloads. Checked with promtool, if it is installed.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::process::Stdio;

use isthmus_tests::harness::{http, wait_until};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::edge::run;
use crate::federation::{Cluster, federate, host, metric, resident};
use crate::workload::{Client, TCP, Workload, answers_from, converse};

/// The labels by which Kiali distinguishes calls. Both ends must agree on them, or Kiali draws the call twice.
const KIALIS: [&str; 17] = [
    "source_cluster",
    "source_workload_namespace",
    "source_workload",
    "source_canonical_service",
    "source_canonical_revision",
    "destination_cluster",
    "destination_service_namespace",
    "destination_service",
    "destination_service_name",
    "destination_workload_namespace",
    "destination_workload",
    "destination_canonical_service",
    "destination_canonical_revision",
    "request_protocol",
    "response_code",
    "grpc_response_status",
    "response_flags",
];

type Labels = BTreeMap<String, String>;

/// The series of a metric, with their values.
async fn series(address: SocketAddr, name: &str) -> Vec<(Labels, String)> {
    let text = http::get(address, "/metrics").await.expect("metrics").body;
    let read = |line: &str| {
        let (labels, value) = line.strip_prefix(name)?.strip_prefix('{')?.rsplit_once("} ")?;
        let labels = labels.split("\",").filter_map(|label| label.trim_end_matches('"').split_once("=\""));
        Some((labels.map(|(name, value)| (name.to_owned(), value.to_owned())).collect(), value.to_owned()))
    };
    text.lines().filter_map(read).collect()
}

/// Returns one reporter's series, reduced to the labels that Kiali reads.
async fn kialis(address: SocketAddr, reporter: &str, name: &str) -> BTreeSet<(Vec<Option<String>>, String)> {
    let all = series(address, name).await.into_iter();
    let reported = all.filter(|(labels, _)| labels["reporter"] == reporter);
    reported.map(|(labels, value)| (KIALIS.map(|name| labels.get(name).cloned()).to_vec(), value)).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, promtool"]
async fn both_ends_report_a_call_with_the_same_labels() {
    let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
    federate(&mut clusters).await;
    let [east, west] = &clusters;
    let client = Client::run_with(east, "productpage", 9, "about: productpage-v1/productpage/v1\n").await;
    let reviews = Workload::exported(west, "reviews", 9).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    // Client-supplied values create no series.
    client.send_many("reviews", 0..500).await;
    for number in 0..200 {
        let odd = format!("odd-{number}.localhost");
        http::request(client.outbound(), "GET", "/", &odd, "").await.expect("answered");
    }
    let stream = http::connect_via_proxy(client.outbound(), &format!("{}:{TCP}", host("reviews"))).await;
    converse(stream.expect("connected")).await.expect("a greeting and an echo");

    let theirs = reviews.at(client.status().port());
    for (name, least) in [("istio_requests_total", 200), ("istio_tcp_received_bytes_total", 1)] {
        let served = |series: BTreeSet<(Vec<Option<String>>, String)>| -> BTreeSet<_> {
            // Calls that failed before the service was known everywhere reached nobody.
            let is_meant = |labels: &[Option<String>]| {
                labels.contains(&Some("reviews.shop.svc.cluster.local".to_owned()))
                    && labels.contains(&Some("-".to_owned()))
            };
            series.into_iter().filter(|(labels, _)| is_meant(labels)).collect()
        };
        wait_until("both ends to tell the same", async || {
            let caller = served(kialis(client.status(), "source", name).await);
            !caller.is_empty() && caller == served(kialis(theirs, "destination", name).await)
        })
        .await;
        let found = series(client.status(), name).await;
        let (labels, count) = found
            .iter()
            .find(|(labels, _)| labels["destination_workload"] == "reviews" && labels["response_flags"] == "-")
            .expect("one");
        let expected = [
            ("source_workload", "productpage-v1"),
            ("source_app", "productpage"),
            ("source_principal", "spiffe://us-east.acme.mesh/ns/shop/sa/productpage"),
            ("destination_cluster", "us-west"),
            ("destination_version", "latest"),
            ("destination_service", "reviews.shop.svc.cluster.local"),
            ("connection_security_policy", "mutual_tls"),
            ("response_flags", "-"),
        ];
        for (name, value) in expected {
            assert_eq!(labels[name], value, "{name}");
        }
        assert!(count.parse::<u64>().expect("a number") >= least, "{count}");
        let services: BTreeSet<_> = found.iter().map(|(labels, _)| &labels["destination_service"]).collect();
        assert!(services.len() <= 2, "{services:?}");
    }
    assert!(metric(client.status(), "isthmus_requests_total", "").await >= Some(400.0), "what was there before stays");
    for address in [client.status(), east.at(crate::federation::port::METRICS)] {
        lint(address).await;
        assert_documented(address).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a full run"]
async fn values_from_clients_take_no_memory() {
    let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
    federate(&mut clusters).await;
    let [east, west] = &clusters;
    let client = Client::run(east, "productpage", 9).await;
    let _reviews = Workload::exported(west, "reviews", 9).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    client.send_many("reviews", 0..500).await;

    let before = resident(client.pid());
    client.send_many("reviews", 500..10_500).await;
    let more = resident(client.pid()).saturating_sub(before);
    assert!(more < 2 << 20, "{more} bytes for 10,000 requests");
}

async fn assert_documented(address: SocketAddr) {
    let manual =
        [include_str!("../../../docs/reference/metrics.md"), include_str!("../../../docs/how-to/monitoring.md")];
    let text = http::get(address, "/metrics").await.expect("metrics").body;
    let names = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next());
    let is_documented =
        |name: &&str| ["`", "_total`"].iter().any(|end| manual.concat().contains(&format!("`{name}{end}")));
    assert!(names.clone().count() > 10, "{text}");
    assert_eq!(names.filter(|name| !is_documented(name)).collect::<Vec<_>>(), [""; 0]);
}

/// Lints the metrics with promtool, which wants seconds where Istio has milliseconds.
async fn lint(address: SocketAddr) {
    let scraped = run("curl", &["-s", &format!("http://{address}/metrics")]).await.expect("curl is installed");
    let mut promtool = Command::new("promtool");
    promtool.args(["check", "metrics"]).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut running = promtool.spawn().expect("promtool is installed");
    let mut stdin = running.stdin.take().expect("piped");
    stdin.write_all(&scraped.stdout).await.expect("written");
    drop(stdin);
    let output = running.wait_with_output().await.expect("it ran");
    let printed = String::from_utf8_lossy(&output.stderr).into_owned() + &String::from_utf8_lossy(&output.stdout);
    let complaints = printed.lines().filter(|line| !line.contains("istio_request_duration_milliseconds"));
    assert_eq!(complaints.collect::<Vec<_>>(), [""; 0], "{printed}");
}
