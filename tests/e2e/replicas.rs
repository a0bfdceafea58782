//! Graceful shutdown of gateways, and clusters with several gateways.

use std::time::Duration;

use isthmus_tests::harness::{http, wait_until};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::time::interval;

use crate::federation::{Cluster, host, metric, port, settled, start};
use crate::load::Load;
use crate::workload::{Client, Mesh, Offer, TCP, Workload, answers_from, manifests};

/// The messages, ten a second, that a tunnel carries while its gateway is stopping.
const MESSAGES: usize = 50;

/// A second gateway of a cluster.
async fn second(first: &Cluster, clusters: usize) -> Cluster {
    let mut second = Cluster::replica(first, "gw-2");
    let token = first.join_token(first.name).await;
    second.start(Some(&token));
    second.ready().await;
    second.wait_for_own_address().await;
    settled(&second, clusters).await;
    second
}

/// Stops a gateway gracefully and starts it again.
async fn restart(gateway: &mut Cluster) {
    gateway.process().terminate().expect("it runs");
    gateway.wait_until_drained().await;
    gateway.start(None);
    gateway.ready().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_rolling_restart_of_every_gateway_loses_no_request() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let second_east = second(&east, 2).await;
    let second_west = second(&west, 2).await;
    let mut east = [east, second_east];
    let mut west = [west, second_west];
    let _reviews = Workload::exported(&west[0], "reviews", 20).await;
    let _ratings = Workload::run(&west[0], "ratings", 21, Mesh::None, Offer::Exported).await;
    let client = Client::run(&east[0], "productpage", 30).await;
    for service in ["reviews", "ratings"] {
        answers_from(client.outbound(), service, "us-west").await;
    }
    let loads = ["reviews", "ratings"].map(|service| Load::start(client.outbound(), service, 64));
    for gateway in west.iter_mut().chain(&mut east) {
        restart(gateway).await;
        // Wait until all see the gateway again before restarting the next one.
        settled(gateway, 2).await;
        for load in &loads {
            load.wait_for_requests(64).await;
        }
    }
    for load in loads {
        let report = load.stop().await;
        assert!(report.failed.is_empty(), "{:#?}", report.failed);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn stopping_gateway_waits_until_its_sibling_knows_the_instances() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let mut late = Cluster::new(west.name, "gateway: gw-2");
    late.start(Some(&west.join_token(west.name).await));
    late.ready().await;
    for gateway in [&east, &west, &late] {
        settled(gateway, 2).await;
    }
    let _ratings = Workload::run(&west, "ratings", 21, Mesh::None, Offer::Exported).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "ratings", "us-west").await;
    let load = Load::start(client.outbound(), "ratings", 64);

    // The second gateway gets the manifest only while the first is stopping.
    west.process().terminate().expect("it runs");
    load.wait_for_requests(16).await;
    late.write("ratings.yaml", &manifests("ratings", &[west.host(21)], Mesh::None, Offer::Exported));
    assert!(west.process().wait().await.success(), "{}", west.process().stderr());
    load.wait_for_requests(32).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn draining_gateway_exits_when_its_last_tunnel_closes() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let tunnel = http::connect_via_proxy(client.outbound(), &format!("{}:{TCP}", host("reviews"))).await;
    let mut lines = BufReader::new(tunnel.expect("a tunnel")).lines();
    lines.next_line().await.expect("it is open").expect("a greeting");

    // The tunnel outlasts anything else that could delay the shutdown.
    west.process().terminate().expect("it runs");
    west.process().wait_for_output("while the open ones drain").await;
    let mut turn = interval(Duration::from_millis(100));
    for _ in 0..MESSAGES {
        turn.tick().await;
        lines.get_mut().write_all(b"again\n").await.expect("the tunnel is open");
        assert_eq!(lines.next_line().await.expect("the tunnel is open").as_deref(), Some("again"));
    }
    assert!(west.process().ended().expect("a child").is_none(), "it waits");

    // The gateway exits when the tunnel closes.
    drop(lines);
    west.wait_until_drained().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn one_gateway_writes_the_clusters_exports_and_a_sibling_replaces_it_if_down() {
    let [mut first, west, _eu] = start(["us-east", "us-west", "eu-central"]).await;
    let second = second(&first, 3).await;
    let _reviews = Workload::exported(&first, "reviews", 20).await;
    west.sees("reviews", "us-east", 1).await;
    // The sidecar is configured with the first gateway only, and learns of the second from it.
    let client = Client::run(&first, "productpage", 30).await;
    let revision = west.revision().await;
    // With the first gateway down, the second publishes changes.
    first.crash().await;
    let _details = Workload::exported(&second, "details", 21).await;
    west.sees("details", "us-east", 1).await;
    west.sees("reviews", "us-east", 1).await;
    let attached = async || metric(client.status(), "isthmus_agent_attached", "").await == Some(1.0);
    wait_until("the sidecar to be attached to the second", attached).await;
    assert!(client.log().contains(&format!("gateway={}", second.at(port::CONTROL))), "{}", client.log());
    // The first gateway returns and has nothing to revert.
    let after = west.revision().await;
    first.start(None);
    first.ready().await;
    let what = "the first to know what the second has told";
    wait_until(what, async || first.revision().await >= after).await;
    settled(&first, 3).await;
    west.sees("details", "us-east", 1).await;
    assert!(after > revision && west.revision().await == after, "nobody took anything back");
}
