//! A standby gets no call while the active site, `us-east`, is healthy.

use std::time::Duration;

use isthmus_tests::harness::HANG_GUARD;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;
use tokio::time::{interval, timeout};

use super::*;
use crate::federation::start_with;
use crate::workload::TCP;

const ACTIVE: &str = "isthmus.dev/priority: '1'";
const STANDBY: &str = "isthmus.dev/priority: '2'";
const DRAINING: &str = "accepting connections while the open ones drain";

/// Waits until calls fail with `reason`, and asserts that the standby in `us-west` answers none meanwhile.
async fn wait_for_refusal(proxy: SocketAddr, reason: &str) {
    let ask = async || {
        let answer = call(proxy, "reviews").await;
        assert!(!answer.as_ref().is_ok_and(|story| story["cluster"] == "us-west"), "the standby has answered");
        answer
    };
    wait_and_confirm(reason, ask, |answer| answer.as_ref().is_err_and(|why| why.contains(reason))).await;
}

async fn open_tunnel(proxy: SocketAddr, service: &str) -> TcpStream {
    let mut tunnel = http::connect_via_proxy(proxy, &format!("{}:{TCP}", host(service))).await.expect("a tunnel");
    tunnel.read_u8().await.expect("a greeting");
    tunnel
}

async fn assert_write_reaches_active_site(proxy: SocketAddr) {
    let authority = format!("{}:{HTTP}", host("reviews"));
    let response = http::request(proxy, "POST", &format!("http://{authority}/"), &authority, "1").await;
    let response = response.expect("a response");
    assert_eq!(response.status, 200, "{}", response.body);
    assert_eq!(response.json().expect("JSON")["cluster"], "us-east");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn lone_gateway_accepts_and_applies_a_fence_while_it_drains() {
    let [west, mut east, eu] = start_with(["us-west", "us-east", "eu-central"], "drain: 10m").await;
    let (_active, _standby, _ratings, client) = tokio::join!(
        east.run_reviews(ACTIVE),
        west.run_reviews(STANDBY),
        Workload::run(&east, "ratings", 21, Mesh::None, Offer::Exported),
        Client::run(&west, "web", 30),
    );
    tokio::join!(west.sees("reviews", "us-east", 1), eu.sees("ratings", "us-east", 1));
    answers_from(client.outbound(), "reviews", "us-east").await;
    let held = open_tunnel(client.outbound(), "reviews").await;
    let mut revoked = open_tunnel(eu.at(port::EGRESS), "ratings").await;

    // New sessions are served, for instances with and without a sidecar, and so are the cluster's own clients.
    east.process().terminate().expect("it runs");
    east.process().wait_for_output(DRAINING).await;
    for proxy in [client.outbound(), west.at(port::EGRESS), east.at(port::EGRESS)] {
        assert_write_reaches_active_site(proxy).await;
        call(proxy, "ratings").await.expect("an answer");
    }

    west.ask(["cluster", "fence", "eu-central", "--reason", "stolen"]).await;
    timeout(HANG_GUARD, revoked.read_to_end(&mut Vec::new())).await.expect("the fence ends the connection").ok();
    assert_write_reaches_active_site(client.outbound()).await;

    // The gateway stops with its last connection, and stays away.
    drop(held);
    east.wait_until_drained().await;
    answers_from(client.outbound(), "reviews", "us-west").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine, a full run"]
async fn calls_wait_for_a_lone_gateway_that_finishes_for_longer_than_the_delay() {
    let [west, mut east] = start_with(["us-west", "us-east"], "drain: 10s").await;
    let active = format!("{ACTIVE}, isthmus.dev/standby-after: 7s");
    let (_active, _standby, client) =
        tokio::join!(east.run_reviews(&active), west.run_reviews(STANDBY), Client::run(&west, "web", 30));
    west.sees("reviews", "us-east", 1).await;
    answers_from(client.outbound(), "reviews", "us-east").await;

    // Connections that keep coming fill both phases of the drain.
    let mut held = vec![open_tunnel(client.outbound(), "reviews").await];
    let is_back = std::cell::Cell::new(false);
    let restarting = async {
        east.restart().await;
        is_back.set(true);
    };
    let calling = async {
        let mut turn = interval(Duration::from_millis(200));
        while !is_back.get() {
            turn.tick().await;
            tokio::join!(
                assert_write_reaches_active_site(client.outbound()),
                assert_write_reaches_active_site(west.at(port::EGRESS)),
                async { held.push(open_tunnel(client.outbound(), "reviews").await) },
            );
        }
    };
    tokio::join!(restarting, calling);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn gateways_that_stop_together_go_on_accepting() {
    let [west, mut east] = start_with(["us-west", "us-east"], "drain: 10m").await;
    let mut second = east.add_gateway("gw-2").await;
    crate::federation::settled(&second, 2).await;

    for gateway in [&mut east, &mut second] {
        gateway.process().terminate().expect("it runs");
    }
    // On a slow machine, one may have left before the other announces its shutdown.
    for gateway in [&mut east, &mut second] {
        gateway.wait_until_drained().await;
    }
    assert!([east, second].iter_mut().any(|gateway| gateway.process().stderr().contains(DRAINING)));
    drop(west);
}

#[tokio::test(flavor = "multi_thread")]
async fn standby_stays_closed_for_a_cluster_that_the_active_site_leaves_out() {
    const RULE: &str = "the export-to of us-east leaves this cluster out";
    let [east, west] = start(["us-east", "us-west"]).await;
    let (mut active, _standby, client) =
        tokio::join!(east.run_reviews(ACTIVE), west.run_reviews(STANDBY), Client::run(&west, "web", 30));
    west.sees("reviews", "us-east", 1).await;
    answers_from(client.outbound(), "reviews", "us-east").await;

    east.annotate_export(&format!("{ACTIVE}, isthmus.dev/export-to: eu-central"));
    tokio::join!(wait_for_refusal(client.outbound(), RULE), wait_for_refusal(west.at(port::EGRESS), RULE));
    for cluster in [&east, &west] {
        cluster.wait_for_problem("the export-to of us-east leaves out us-west").await;
    }
    let explained = west.cli_output("explain shop/web shop/reviews:9080").await;
    assert!(explained.contains(RULE) && explained.contains("in us-east, add this cluster"), "{explained}");

    active.crash_sidecar().await;
    answers_from(client.outbound(), "reviews", "us-west").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a full run"]
async fn standby_opens_for_a_cluster_that_is_left_out_when_the_active_site_is_lost() {
    let [west, mut east] = start(["us-west", "us-east"]).await;
    let _instances = tokio::join!(east.run_reviews(ACTIVE), west.run_reviews(STANDBY));
    tokio::join!(east.sees("reviews", "us-east", 1), west.sees("reviews", "us-east", 1));
    answers_from(west.at(port::EGRESS), "reviews", "us-east").await;
    east.annotate_export(&format!("{ACTIVE}, isthmus.dev/export-to: eu-central"));
    wait_for_refusal(west.at(port::EGRESS), "the export-to of us-east").await;

    east.crash().await;
    answers_from(west.at(port::EGRESS), "reviews", "us-west").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn fenced_cluster_keeps_its_own_standby_closed() {
    const REASON: &str = "this cluster is fenced, so it cannot tell whether us-east is down";
    let [east, west] = start(["us-east", "us-west"]).await;
    let (_active, _standby, client) =
        tokio::join!(east.run_reviews(ACTIVE), west.run_reviews(STANDBY), Client::run(&west, "web", 30));
    west.sees("reviews", "us-east", 1).await;
    answers_from(client.outbound(), "reviews", "us-east").await;

    east.ask(["cluster", "fence", "us-west", "--reason", "stolen"]).await;
    tokio::join!(wait_for_refusal(client.outbound(), REASON), wait_for_refusal(west.at(port::EGRESS), REASON));

    east.ask(["cluster", "fence", "us-west", "--undo"]).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
}
