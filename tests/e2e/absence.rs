//! Gateways that are removed, switched off for months, or rebuilt.

use std::fs;

use isthmus_tests::harness::wait_until;

use crate::clock::{environment, faketime_library, set_clock};
use crate::federation::{Cluster, federate, is_ok, metric, port, start};
use crate::recovery::wait_for_problem_text;
use crate::takeover::{take_over, wait_for_keepers};
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, call};

/// Returns a running founder and a cluster that has not joined. The founder's `offset` file sets the fake clock of
/// both.
async fn with_clock(offset: &str, extra: &str) -> [Cluster; 2] {
    let mut clusters = [Cluster::new("us-east", &format!("found: true\n{extra}")), Cluster::new("shop", "")];
    let file = clusters[0].path("offset");
    fs::write(&file, offset).expect("written");
    clusters.iter_mut().for_each(|cluster| cluster.environment = environment(&faketime_library(), &file));
    federate(&mut clusters[..1]).await;
    clusters
}

/// Waits until `cluster` has the same registry revision as `other`, and checks that it can write.
async fn wait_until_synced(cluster: &Cluster, other: &Cluster) {
    wait_until(&format!("{} to take part", cluster.name), async || {
        let Some(status) = cluster.admin("/v1/status").await else { return false };
        status["registry"]["revision"] == other.revision().await && status["registry"]["stale_since"].is_null()
    })
    .await;
    cluster.join_token(cluster.name).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn expired_gateway_rejoins_without_a_token_only_within_the_return_window() {
    let [east, mut shop] = with_clock("+0", "join: {return_within: 10d}").await;
    east.admit(&mut shop, &["--cluster", "shop", "--may-be-off"]).await;
    let _reviews = Workload::run(&east, "reviews", 10, Mesh::None, Offer::Exported).await;
    set_clock(&east, "+59d").await;
    let mut client = Client::run(&shop, "client", 11).await;
    client.stop().await;
    shop.crash().await;
    let down = async || metric(east.at(port::METRICS), "isthmus_peers_down", "").await;
    wait_until("the site to be off", async || east.status().await["clusters"]["down"] == 1).await;
    assert_eq!((down().await, &east.status().await["problems"]), (Some(0.0), &0.into()));
    east.ask(["cluster", "may-be-off", "shop", "--undo"]).await;
    assert_eq!(down().await, Some(1.0));

    set_clock(&east, "+91d").await;
    shop.start(None);
    client.start(&shop);
    wait_until_synced(&shop, &east).await;
    answers_from(client.outbound(), "reviews", "us-east").await;

    shop.crash().await;
    set_clock(&east, "+195d").await;
    shop.start(None);
    wait_for_problem_text(&shop, "join.return_within").await;
    assert!(!is_ok(shop.at(port::READINESS)).await);
    shop.crash().await;
    east.admit(&mut shop, &["--cluster", "shop"]).await;
    answers_from(shop.at(port::EGRESS), "reviews", "us-east").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_cluster_joins_after_the_founders_clock_was_corrected() {
    let [east, mut shop] = with_clock("+2h", "").await;
    set_clock(&east, "+0").await;
    wait_for_problem_text(&east, "set all by NTP").await;
    east.admit(&mut shop, &["--cluster", "shop"]).await;
    wait_until_synced(&shop, &east).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn offline_guest_catches_up_on_takeover_fence_and_root_rotation() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    let mut shop = Cluster::new("shop", "advertise: []");
    wait_for_keepers(&west, 2).await;
    east.admit(&mut shop, &["--cluster", "shop", "--role", "guest"]).await;
    let _reviews = Workload::run(&west, "reviews", 10, Mesh::None, Offer::Exported).await;
    let mut client = Client::run(&shop, "client", 11).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    wait_until("all to be heard", async || west.status().await["clusters"]["up"] == 3).await;
    client.stop().await;
    shop.crash().await;
    east.crash().await;
    take_over(&west).await;
    west.ask(["cluster", "fence", "us-east", "--reason", "lost"]).await;
    let rotated = west.cli(["ca", "rotate"]).await;
    let said = String::from_utf8_lossy(&rotated.stderr);
    assert!(rotated.status.success() && said.contains("skipped shop"), "{said}");

    shop.start(None);
    client.start(&shop);
    wait_until_synced(&shop, &west).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    east.start(None);
    wait_for_problem_text(&east, "does not take this gateway back").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn removing_a_gateway_fails_no_calls_and_it_can_rejoin_with_a_token() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let mut second = east.add_gateway("gw-2").await;
    let _reviews = Workload::exported(&west, "reviews", 10).await;
    let client = Client::run_at_site(&second, &[&second, &east], "client", "").await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let remove = ["cluster", "remove-gateway", "us-east/gw-2"];
    east.assert_cli_fails(remove, "stop it first").await;
    second.crash().await;
    wait_for_problem_text(&east, &remove.join(" ")).await;
    // Until it has noticed the crash too, us-west refuses for that reason.
    wait_until("us-west to be refused", async || {
        String::from_utf8_lossy(&west.cli(remove).await.stderr).contains("may do this only to itself")
    })
    .await;
    east.ask(remove).await;
    wait_for_keepers(&east, 2).await;
    let removed = east.revision().await;
    wait_until("its intermediate to be denied", async || {
        call(client.outbound(), "reviews").await.expect("the sidecar has a new certificate in time");
        west.revision().await > removed
    })
    .await;
    client.send_many("reviews", 0..50).await;

    second.start(None);
    wait_for_problem_text(&second, "was removed, replaced or fenced").await;
    second.crash().await;
    second.start(Some(&east.join_token("us-east").await));
    wait_for_keepers(&east, 3).await;
    wait_until_synced(&second, &east).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn calls_avoid_a_wiped_founder_that_started_a_new_registry() {
    let mut clusters = [Cluster::new("us-east", ""), Cluster::new("us-west", ""), Cluster::new("eu", "")];
    let run = async |cluster: &Cluster, line: &str| {
        let mut process = cluster.spawn("command", line.split(' '));
        assert!(process.wait().await.success(), "{}", process.stderr());
    };
    let init = "init --config gateway.yaml --root-cert root/root.crt --root-key root/root.key";
    run(&clusters[0], "ca create --federation acme.mesh --out root").await;
    run(&clusters[0], init).await;
    federate(&mut clusters).await;
    let [mut east, west, eu] = clusters;
    let _near = Workload::run(&east, "reviews", 10, Mesh::None, Offer::Exported).await;
    let _far = Workload::run(&west, "reviews", 10, Mesh::None, Offer::Exported).await;
    for cluster in ["us-east", "us-west"] {
        eu.sees("reviews", cluster, 1).await;
    }
    east.crash().await;
    fs::remove_dir_all(east.path("data")).expect("removed");
    run(&east, init).await;
    east.start(None);
    for cluster in [&east, &west, &eu] {
        wait_for_problem_text(cluster, "us-east/gw-1 has founded the federation again").await;
    }
    for _ in 0..60 {
        assert_eq!(call(eu.at(port::EGRESS), "reviews").await.expect("an answer")["cluster"], "us-west");
    }
}
