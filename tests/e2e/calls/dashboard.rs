//! The dashboard in a real browser.

use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_tests::harness::{http, wait_until};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use super::operations::{ADD, GrpcClient, LIST, ROUTE, grpc_reviews};
use crate::edge::run;
use crate::federation::{Cluster, binary, host, port, start};
use crate::interop::FROM_PYPI;
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, call, manifests};

/// Text that a browser would execute if it were treated as HTML.
const HOSTILE: &str =
    "apiVersion: v1\nkind: Service\nmetadata: {name: \"<img src=x onerror=alert(1)>\", namespace: shop}\n";

fn looking(cluster: &Cluster, what: &[&str]) -> Command {
    let mut command = Command::new(FROM_PYPI.join("python"));
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/calls/dashboard.py"));
    command.arg(format!("http://{}/", cluster.at(port::ADMIN))).args(what);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit()).kill_on_drop(true);
    command
}

async fn seen(cluster: &Cluster, what: &str) -> Value {
    serde_json::from_slice(&looking(cluster, &[what]).output().await.expect("python runs").stdout).expect("JSON")
}

/// Runs every command that the pages offer, in a shell.
async fn commands_work(cluster: &Cluster) {
    let commands: Vec<String> = serde_json::from_value(seen(cluster, "commands").await).expect("texts");
    for kind in ["explain shop/productpage shop/reviews", "top shop/productpage", "service show shop/reviews"] {
        assert!(commands.iter().any(|command| command.contains(kind)), "{kind}: {commands:?}");
    }
    for command in commands {
        let ended = run("sh", &["-c", &command.replacen("isthmus", binary(), 1)]).await.expect("a shell");
        // `problem list` fails because of the problems that it lists.
        assert!(ended.status.success() || command.contains("problem list"), "{command}: {ended:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromedriver, Python packages, a full run"]
async fn dashboard_graph_is_readable_with_few_and_with_1000_services() {
    let [east] = start(["us-east"]).await;
    // One application serves them all.
    let app = Workload::run(&east, "reviews", 20, Mesh::None, Offer::Exported).await;
    let IpAddr::V4(address) = app.at(HTTP).ip() else { unreachable!("loopback here is IPv4") };
    let names: Vec<String> = (0..1_000).map(|number| format!("service-{number}")).collect();
    for (part, names) in names.chunks(500).enumerate() {
        let services = names.iter().map(|name| manifests(name, &[address], Mesh::None, Offer::Exported));
        east.write(&format!("part-{part}.yaml"), &services.collect::<Vec<_>>().join("---\n"));
    }
    let client = Client::run(&east, "productpage", 30).await;
    wait_until("the last service", async || call(client.outbound(), "service-999").await.is_ok()).await;
    assert_eq!(seen(&east, "tangled").await["wrong"], json!([]));
    // The caller and its services; above 50, their namespace, in which 50 and a box for the others appear.
    for (count, boxes) in [(3, [4, 4]), (29, [30, 30]), (1_000, [1, 51])] {
        let names = &names[1_000 - count..];
        let calling = async {
            loop {
                // Each first call waits for a view from the gateway, and calls at the same time share one.
                for some in names.chunks(20) {
                    join_all(some.iter().map(|name| client.send_many(name, 0..1))).await;
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        let looking_at_all = async {
            wait_until("all to be seen", async || {
                let calls = east.ask(["top"]).await["calls"].as_array().cloned().unwrap_or_default();
                calls.iter().filter(|calls| calls["per_second"] != 0.0 && calls["cluster"] == "us-east").count()
                    >= count.min(900)
            })
            .await;
            seen(&east, "large").await
        };
        let seen = tokio::select! {
            seen = looking_at_all => seen,
            () = calling => unreachable!("it goes on"),
        };
        // Calls from before a service was known are a box of their own, for a minute.
        let shown =
            ["boxes of graph", "boxes of graph?namespace=shop"].map(|page| seen[page].as_u64().unwrap_or_default());
        assert!(
            shown.iter().zip(boxes).all(|(shown, boxes)| (boxes..=boxes + 2).contains(shown)),
            "{count}: {shown:?}"
        );
        assert_eq!(seen["wrong"], json!([]), "{count}");
        assert!(seen["services"].as_str().is_some_and(|text| text.contains("1001 services next 100")), "{seen}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromedriver, Python packages, a full run"]
async fn page_of_a_service_shows_a_brownout_with_real_shares_routes_and_charts() {
    let [east, west] = start(["us-east", "us-west"]).await;
    east.write("route.yaml", ROUTE);
    let (_near, _far, client) =
        tokio::join!(grpc_reviews(&east, 13), grpc_reviews(&west, 0), Client::run(&east, "productpage", 30));
    tokio::join!(east.sees("reviews", "us-east", 1), east.sees("reviews", "us-west", 1));
    let grpc = GrpcClient::connect(&client).await;
    let looking_at_it = async {
        wait_until("the calls to move, and the history to have their failures", async || {
            let page = east.admin("/v1/overview/services/shop/reviews").await.unwrap_or_default();
            let steps = page["chart"].as_array().cloned().unwrap_or_default();
            page["endpoints"]["levels"][1]["share_permille"].as_u64() >= Some(900)
                && steps.iter().any(|step| step["failed"].as_u64() > Some(0))
                && steps.iter().filter(|step| step["p99_ms"].is_number()).count() >= 2
        })
        .await;
        seen(&east, "service").await
    };
    let seen = tokio::select! {
        seen = looking_at_it => seen,
        () = grpc.keep_calling() => unreachable!("it goes on"),
    };

    assert_eq!(seen["wrong"], json!([]), "{seen:#}");
    let rows =
        |table: &str| -> Vec<Vec<String>> { serde_json::from_value(seen["tables"][table].clone()).expect(table) };
    let mut operations: Vec<_> = rows("Routes and gRPC methods").iter().map(|row| row[..2].join(" ")).collect();
    operations.sort();
    assert_eq!(operations, [format!("shop/reviews#1 {LIST}"), format!("shop/reviews#writes {ADD}")]);
    let far = rows("Instances and gateways").into_iter().find(|row| row[0] == "us-west").expect("listed");
    let share: f64 = far[3].trim_end_matches(" %").parse().expect("a percentage");
    assert!(share >= 70.0 && far[4] == "0.0 %", "{far:?}");
    assert!(rows("Errors and latency").iter().any(|row| row[2] != "0 %"), "{seen:#}");
    // Errors, p99 and p50 are drawn above their baselines.
    let heights: Vec<f64> = serde_json::from_value(seen["heights"].clone()).expect("numbers");
    assert!(heights.len() == 3 && heights.iter().all(|height| *height > 0.0 && *height <= 100.0), "{heights:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs chromedriver, Python packages"]
async fn the_dashboard_shows_failures() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    let mut near = Workload::exported(&east, "reviews", 20).await;
    east.sees("reviews", "us-west", 1).await;
    east.sees("reviews", "us-east", 1).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    // An export that fails earlier counts as starting for two minutes.
    east.wait_for_journal().await;
    near.crash_sidecar().await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    wait_until("the failover", async || east.ask(["status"]).await["ongoing"][0]["kind"] == "failover").await;
    east.write("hostile.yaml", HOSTILE);
    wait_until("the problem", async || east.ask(["problem", "list"]).await.to_string().contains("onerror")).await;
    let url = format!("http://{}:{HTTP}/", host("reviews"));
    let calling = async {
        loop {
            let _ = http::get_via_proxy(client.outbound(), &url).await;
            let _ = http::get_via_proxy(client.outbound(), "http://unlisted.localhost/").await;
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let looking_at_all = async {
        let seen = seen(&east, "pages").await;
        assert_eq!(seen["wrong"], Value::Array(Vec::new()), "{:#}", seen["wrong"]);
        assert!(seen["problems"].as_str().is_some_and(|text| text.contains("<img src=x onerror=alert(1)>")), "{seen}");
        assert!(seen["graph"].as_str().is_some_and(|text| text.contains("/s mTLS")), "{seen}");
        for words in
            ["us-west shop/reviews none", "calls from us-east went to us-west for", "0 of 1 instances ready goes on"]
        {
            assert!(
                seen["failovers"].as_str().is_some_and(|text| text.replace('\n', " ").contains(words)),
                "{words}: {seen}"
            );
        }
        commands_work(&east).await;

        let mut running = looking(&east, &["sentence", "us-west does not answer"]).spawn().expect("python runs");
        let mut lines = BufReader::new(running.stdout.take().expect("piped")).lines();
        assert_eq!(lines.next_line().await.expect("a line").as_deref(), Some("looking"));
        west.crash().await;
        running.stdin.take().expect("piped").write_all(b"\n").await.expect("it reads");
        let reported = lines.next_line().await.expect("a line").expect("an answer");
        assert!(reported.contains("seconds"), "{reported}");
        // The script closes its browser.
        running.wait().await.expect("it ran");
    };
    tokio::select! {
        () = looking_at_all => {}
        () = calling => unreachable!("it goes on"),
    }
}
