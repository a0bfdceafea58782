//! Failover under load: the caller notices no crash, and recovered instances are used again. The benchmark
//! `region_loss` measures what a failover costs.

use crate::federation::{settled, start};
use crate::load::{Load, Report};
use crate::workload::{Client, Workload, answers_from};

/// Requests per second.
const RATE: u32 = 130;
/// The number of consecutive requests sampled to see where traffic goes.
const SAMPLE_SIZE: usize = 60;

fn assert_no_failures(report: &Report, what: &str) {
    assert!(report.failed.is_empty(), "{what}: {:#?}", report.failed);
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_fail_over_when_the_local_instance_dies_and_return_with_it() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let mut reviews = Workload::exported(&east, "reviews", 20).await;
    let _far = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    east.sees("reviews", "us-west", 1).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    let load = Load::start(client.outbound(), "reviews", RATE);
    load.reaches("us-east").await;

    // The application dies; its sidecar has to report that.
    let forecast = east.forecast("us-east", "reviews").await;
    reviews.app.kill9().await.expect("it ran");
    load.leaves("us-east", SAMPLE_SIZE).await;
    forecast.assert_came_true(&east.wait_for_true_shares(client.outbound(), "reviews").await);
    reviews.revive_app(&east).await;
    load.reaches("us-east").await;
    east.sees("reviews", "us-east", 1).await;

    // The sidecar dies, so nothing is left to report the failure.
    reviews.crash_sidecar().await;
    load.leaves("us-east", SAMPLE_SIZE).await;
    reviews.revive_sidecar(&east).await;
    load.reaches("us-east").await;
    assert_no_failures(&load.stop().await, "own instance killed");
}

/// The service is in two other regions; the client's own cluster has none of it.
#[tokio::test(flavor = "multi_thread")]
async fn calls_fail_over_from_a_frozen_remote_gateway_or_a_killed_region() {
    let [east, mut west, mut eu] = start(["us-east", "us-west", "eu-central"]).await;
    let mut in_west = Workload::exported(&west, "details", 20).await;
    let _in_eu = Workload::exported(&eu, "details", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    east.sees("details", "us-west", 1).await;
    east.sees("details", "eu-central", 1).await;
    for cluster in ["us-west", "eu-central"] {
        answers_from(client.outbound(), "details", cluster).await;
    }

    // Frozen: its sockets stay open and nobody answers.
    let load = Load::start(client.outbound(), "details", RATE);
    load.reaches("eu-central").await;
    eu.process().pause().expect("it runs");
    load.leaves("eu-central", SAMPLE_SIZE).await;
    eu.process().resume().expect("it is stopped");
    load.reaches("eu-central").await;
    assert_no_failures(&load.stop().await, "remote gateway frozen");

    // A region: gateway, sidecar and application at once.
    settled(&east, 3).await;
    let load = Load::start(client.outbound(), "details", RATE);
    load.reaches("us-west").await;
    let forecast = east.forecast("us-west", "details").await;
    let (_, app) = tokio::join!(west.crash(), in_west.app.kill9());
    app.expect("it ran");
    in_west.crash_sidecar().await;
    load.leaves("us-west", SAMPLE_SIZE).await;
    forecast.assert_came_true(&east.wait_for_true_shares(client.outbound(), "details").await);
    in_west.revive_app(&west).await;
    west.start(None);
    west.ready().await;
    in_west.revive_sidecar(&west).await;
    load.reaches("us-west").await;
    assert_no_failures(&load.stop().await, "region killed");
}
