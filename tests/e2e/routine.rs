//! Routine work fails no call, and moves none to another cluster.

use std::net::SocketAddr;

use isthmus_tests::harness::wait_until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::federation::{Cluster, host, port, start};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, application, call, manifests};

const READY: &str = "ready: true";
const UNREADY: &str = "ready: false";
const TERMINATING: &str = "ready: false, serving: true, terminating: true";
/// Enough calls that a spill of a third cannot go unnoticed.
const CALLS: usize = 40;

/// Lists one healthy instance of `reviews`, and three more from host number `first` on, with these conditions.
async fn list_instances(cluster: &Cluster, first: u8, conditions: &str) {
    let endpoint = |number| format!("  - {{addresses: [{}], conditions: {{{conditions}}}}}\n", cluster.host(number));
    let others: String = (first..first + 3).map(endpoint).collect();
    let manifest = manifests("reviews", &[cluster.host(20)], Mesh::None, Offer::Exported)
        .replace("endpoints:\n", &format!("endpoints:\n{others}"))
        .replacen("shop", "shop, annotations: {isthmus.dev/health-check: '{path: /, every: 1s}', isthmus.dev/brownout-failover: 'false'}", 1);
    cluster.write("reviews.yaml", &manifest);
    wait_until("the gateway to list the instances", async || {
        let shown = cluster.cli(["service", "show", "shop/reviews"]).await;
        String::from_utf8_lossy(&shown.stdout).contains(&format!("{}:", cluster.host(first)))
    })
    .await;
}

/// Waits until us-east reports this capacity to `observer`.
async fn wait_for_capacity(observer: &Cluster, ready: u32, total: u32) {
    wait_until(&format!("a report of {ready} of {total} instances"), async || {
        let services = observer.admin("/v1/services").await.expect("the gateway answers");
        let remote = &services["services"][0]["backends"][1];
        remote["reach"] == "up" && remote["ready"] == ready && remote["total"] == total
    })
    .await;
}

async fn assert_calls_stay(proxies: [SocketAddr; 2]) {
    for proxy in proxies.repeat(CALLS) {
        assert_eq!(call(proxy, "reviews").await.expect("no call fails")["cluster"], "us-east");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn instance_loss_causes_failover_but_scaling_does_not_even_across_restarts() {
    let [west, mut east] = start(["us-west", "us-east"]).await;
    let run = |number| application(&east, "reviews", east.host(number));
    let (_near, _far, client) = tokio::join!(
        futures_util::future::join_all([20, 40, 41, 42].map(run)),
        Workload::run(&west, "reviews", 20, Mesh::None, Offer::Exported),
        Client::run(&east, "productpage", 30),
    );
    let proxies = [client.outbound(), east.at(port::EGRESS)];
    list_instances(&east, 50, TERMINATING).await;
    east.sees("reviews", "us-west", 1).await;
    assert_calls_stay(proxies).await;

    // The service grows by pods that are not ready, and then by machines that fail their health check.
    for (first, conditions) in [(60, UNREADY), (70, READY)] {
        list_instances(&east, first, conditions).await;
        assert_calls_stay(proxies).await;
    }
    east.restart().await;
    tokio::join!(east.sees("reviews", "us-west", 1), wait_for_capacity(&west, 1, 1));
    assert_calls_stay(proxies).await;

    // Three of four healthy instances are replaced by ones that are not ready.
    list_instances(&east, 40, READY).await;
    wait_for_capacity(&west, 4, 4).await;
    list_instances(&east, 80, UNREADY).await;
    wait_for_capacity(&west, 1, 4).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    east.restart().await;
    answers_from(east.at(port::EGRESS), "reviews", "us-west").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine"]
async fn a_stopping_gateway_passes_a_last_request_to_another_cluster() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    let _instance = Workload::exported(&west, "reviews", 20).await;
    let proxy = east.at(port::EGRESS);
    answers_from(proxy, "reviews", "us-west").await;
    let request = format!("HEAD / HTTP/1.1\r\nHost: {}:{HTTP}\r\n\r\n", host("reviews"));
    let mut client = TcpStream::connect(proxy).await.expect("connected");
    client.write_all(request.as_bytes()).await.expect("written");
    client.peek(&mut [0]).await.expect("a response");

    east.process().terminate().expect("it ran");
    east.process().wait_for_output("while the open ones drain").await;
    TcpStream::connect(east.at(port::EAST_WEST)).await.expect("other clusters still reach the only gateway");
    client.write_all(request.as_bytes()).await.expect("written");

    let mut responses = String::new();
    client.read_to_string(&mut responses).await.expect("an orderly end");
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
    assert_eq!(responses.matches("connection: close").count(), 1, "{responses}");
    east.wait_until_drained().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_first_call_waits_for_a_gateway_that_catches_up() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let (_far, _near, client) = tokio::join!(
        Workload::run(&west, "reviews", 20, Mesh::None, Offer::Exported),
        Workload::run(&east, "details", 20, Mesh::None, Offer::Exported),
        Client::run(&east, "productpage", 30),
    );
    east.sees("reviews", "us-west", 1).await;

    // The gateway holds the sidecar's view back for the longest time, because an exporting cluster is down.
    west.crash().await;
    east.restart().await;
    let attachments = || client.log().matches(": attached to gateway").count();
    wait_until("the sidecar to attach again", async || attachments() > 1).await;
    call(client.outbound(), "details").await.expect("the call waits");
}
