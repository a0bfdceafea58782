//! Draining, removing and fencing a cluster, and its return.

use isthmus_tests::harness::dns::RecordType;
use isthmus_tests::harness::{HANG_GUARD, http, wait_and_confirm, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::federation::{Cluster, host, port, settled, start, text};
use crate::load::Load;
use crate::workload::{Client, TCP, Workload, answers_from, call};

/// Opens a TCP connection through the federation, and completes the greeting and one echo.
async fn connected(proxy: std::net::SocketAddr, service: &str) -> TcpStream {
    let mut stream = http::connect_via_proxy(proxy, &format!("{}:{TCP}", host(service))).await.expect("a tunnel");
    let mut greeting = [0; 256];
    assert!(stream.read(&mut greeting).await.expect("a greeting") > 0);
    stream.write_all(b"still there?\n").await.expect("open");
    assert!(stream.read(&mut greeting).await.expect("an echo") > 0);
    stream
}

/// Waits until an idle connection is closed.
async fn wait_until_closed(mut stream: TcpStream) {
    let mut byte = [0];
    let read = timeout(HANG_GUARD, stream.read(&mut byte)).await.expect("it ends");
    assert!(matches!(read, Ok(0) | Err(_)), "something was said: {byte:?}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn fenced_cluster_loses_its_sessions_and_rejoins_if_unfenced_or_with_new_keys() {
    let [east, mut west, eu] = start(["us-east", "us-west", "eu-central"]).await;
    let _here = Workload::exported(&east, "reviews", 20).await;
    let _there = Workload::exported(&west, "details", 20).await;
    let of_east = Client::run(&east, "productpage", 30).await;
    let of_west = Client::run(&west, "productpage", 30).await;
    answers_from(of_east.outbound(), "details", "us-west").await;
    answers_from(of_west.outbound(), "reviews", "us-east").await;

    // Idle connections in both directions, through sidecars and through gateways.
    let open = [
        connected(of_east.outbound(), "details").await,
        connected(of_west.outbound(), "reviews").await,
        connected(east.at(port::EGRESS), "details").await,
        connected(west.at(port::EGRESS), "reviews").await,
    ];
    east.ask(["cluster", "fence", "us-west", "--reason", "its machine was stolen"]).await;
    for stream in open {
        wait_until_closed(stream).await;
    }

    // The fenced cluster is excluded: no names, no calls in either direction, no part in the registry.
    for cluster in [&east, &eu] {
        wait_until("the export to be gone", async || cluster.dig(&host("details"), RecordType::A).await.code == 3)
            .await;
    }
    assert!(call(of_east.outbound(), "details").await.is_err());
    assert!(call(of_west.outbound(), "reviews").await.is_err());
    let clusters = east.ask(["cluster", "list"]).await;
    assert_eq!(clusters["departed"][0]["fenced_because"], "its machine was stolen", "{clusters}");
    let refused = west.cli(["token", "create", "--cluster", "ap-south"]).await;
    assert_eq!(refused.status.code(), Some(1), "{refused:?}");
    // Others are not disturbed.
    settled_without(&east, "us-west").await;

    // Unfencing restores everything without a restart.
    east.ask(["cluster", "fence", "--undo", "us-west"]).await;
    for cluster in [&east, &west, &eu] {
        settled(cluster, 3).await;
    }
    answers_from(of_east.outbound(), "details", "us-west").await;
    answers_from(of_west.outbound(), "reviews", "us-east").await;

    // Fenced permanently: its old data directory is refused, but a new token with new keys is accepted.
    east.ask(["cluster", "fence", "us-west", "--reason", "again"]).await;
    west.crash().await;
    let token = east.join_token("us-west").await;
    west.start(None);
    wait_until("the fenced gateway to run", async || west.admin("/v1/status").await.is_some()).await;
    wait_and_confirm("the old data to be refused", async || call(of_west.outbound(), "reviews").await, Result::is_err)
        .await;
    west.crash().await;
    std::fs::remove_dir_all(west.path("data")).expect("emptied");
    west.start(Some(&token));
    for cluster in [&east, &west, &eu] {
        settled(cluster, 3).await;
    }
    let refused = east.cli(["cluster", "fence", "--undo", "us-west"]).await;
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(stderr.contains("is not fenced, or has joined anew since"), "{stderr}");
    let audit = east.ask(["audit", "list"]).await;
    let events: Vec<String> =
        audit["records"].as_array().expect("a list").iter().map(|record| text(&record["event"])).collect();
    for event in ["founded", "token_minted", "token_redeemed", "certified", "fenced", "unfenced"] {
        assert!(events.iter().any(|known| known == event), "{event}: {events:?}");
    }
}

/// Waits until a gateway sees two clusters, both up, with a leader among them.
async fn settled_without(cluster: &Cluster, gone: &str) {
    wait_until("the others to be well", async || {
        let status = cluster.status().await;
        let voters = status["registry"]["voters"].as_array().cloned().unwrap_or_default();
        status["clusters"]["up"] == 2
            && status["registry"]["stale_since"].is_null()
            && voters.iter().all(|voter| voter["cluster"] != gone)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_cluster_is_drained_without_a_lost_request_and_leaves() {
    let [east, west, eu] = start(["us-east", "us-west", "eu-central"]).await;
    let _there = Workload::exported(&west, "reviews", 20).await;
    let _elsewhere = Workload::exported(&eu, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    east.sees("reviews", "us-west", 1).await;
    east.sees("reviews", "eu-central", 1).await;
    let load = Load::start(client.outbound(), "reviews", 80);
    load.reaches("us-west").await;

    // Operators of other clusters may not drain it; its own and those of an administrator cluster may.
    let refused = eu.cli(["cluster", "drain", "us-west"]).await;
    let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(refused.status.code() == Some(1) && stderr.contains("may do this only to itself"), "{stderr}");
    let leaving = west.cli(["cluster", "leave", "us-west"]);
    let (left, ()) = tokio::join!(leaving, load.leaves("us-west", 60));
    let stderr = String::from_utf8_lossy(&left.stderr).into_owned();
    assert!(left.status.success(), "{stderr}");
    assert!(stderr.contains("waiting for us-west to drain: 1 services on offer"), "progress is told: {stderr}");
    settled_without(&east, "us-west").await;
    load.wait_for_requests(80).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
    let clusters = east.ask(["cluster", "list"]).await;
    assert!(clusters["departed"][0]["fenced_because"].is_null(), "{clusters}");
}
