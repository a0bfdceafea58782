//! Failovers appear in the event history, the status and the metrics.

use isthmus_tests::harness::{http, wait_for, wait_until};
use serde_json::{Value, json};

use super::failing_app;
use crate::federation::{Cluster, metric, port, start, text};
use crate::load::Load;
use crate::workload::{Client, HTTP, Mesh, Offer, manifests};

const FAILOVER: &str = "calls from us-east went to us-west";

impl Cluster {
    /// Waits for an event that contains `words` and is finished if `has_ended`, or else ongoing. Returns the event.
    async fn event(&self, words: &str, has_ended: bool) -> Value {
        wait_for(&format!("{words:?} in {}", self.name), async || {
            let is_meant =
                |event: &&Value| text(&event["text"]).contains(words) && event["ended_at"].is_null() != has_ended;
            self.admin("/v1/events").await?["events"].as_array()?.iter().find(is_meant).cloned()
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn failover_events_survive_a_restart_without_quorum() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let (mut near, _far) = tokio::join!(east.run_reviews(""), west.run_reviews(""));
    tokio::join!(east.sees("reviews", "us-west", 1), west.sees("reviews", "us-east", 1));
    tokio::join!(east.wait_for_journal(), west.wait_for_journal());
    let watch = east.spawn("watch", ["--admin", "unix:data/admin.sock", "event", "list", "--watch", "-n", "shop"]);
    let seconds =
        async |at| metric(at, "isthmus_failover_seconds", r#"service="shop/reviews",failed_cluster="us-east""#).await;

    for count in 1..=2 {
        near.crash_sidecar().await;
        for cluster in [&east, &west] {
            let event = cluster.event(FAILOVER, false).await;
            assert_eq!((&event["count"], &event["cause"]), (&json!(count), &json!("0 of 1 instances ready")));
        }
        assert_eq!(east.ask(["status"]).await["ongoing"][0]["service"], "shop/reviews");
        wait_until("the metric", async || seconds(east.at(port::METRICS)).await >= Some(1.0)).await;
        east.wait_for_true_reports("reviews", &["us-east"], &["us-west"]).await;
        near.revive_sidecar(&east).await;
        tokio::join!(east.event(FAILOVER, true), west.event(FAILOVER, true));
    }
    assert_eq!(seconds(east.at(port::METRICS)).await, Some(0.0));
    east.process().wait_for_output(&format!("ended: {FAILOVER} 2 times")).await;
    wait_until("the watch", async || watch.stdout().contains("in all: 0 of 1 instances ready (ended ")).await;
    assert_eq!(east.ask(["event", "list", "-n", "other"]).await["events"], json!([]));
    assert!(!east.ask(["event", "list", "--since", "1ms"]).await.to_string().contains(FAILOVER));

    west.annotate_export("isthmus.dev/share: '30'");
    east.event("us-west set share 30 %", true).await;
    east.ask(["cluster", "evacuate", "us-west", "--percent", "20", "--interval", "1s", "--reason", "a drill"]).await;
    let cause = west.event("us-west was 20 % evacuated", false).await["cause"].to_string();
    assert!(cause.contains("a command in us-east by ") && cause.contains("): a drill"), "{cause}");
    assert_eq!(west.ask(["status"]).await["ongoing"][0]["kind"], "evacuation");

    // A new gateway has the history of its sibling.
    let mut sibling = east.add_gateway("gw-2").await;
    assert_eq!(sibling.event(FAILOVER, true).await["count"], 2);
    tokio::join!(east.crash(), sibling.crash());
    let lost = west.event("us-east was unreachable", false).await;
    west.event("no leader with a quorum", false).await;
    west.restart().await;
    assert_eq!(west.event("us-east was unreachable", false).await["at"], lost["at"]);
    assert_eq!(west.event(FAILOVER, true).await["count"], 2);
    let listed = http::get(west.at(port::ADMIN), "/v1/events").await.expect("an answer").body;
    assert_eq!(listed.matches(FAILOVER).count(), 1, "{listed}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time, a full run"]
async fn avoiding_a_ready_but_failing_instance_records_a_failover_event() {
    let [east, west] = start(["us-east", "us-west"]).await;
    failing_app((east.host(20), HTTP).into(), 1).await;
    let exported = manifests("reviews", &[east.host(20)], Mesh::None, Offer::Exported);
    east.write("reviews.yaml", &exported);
    let (_instance, client) = tokio::join!(west.run_reviews(""), Client::run(&east, "productpage", 30));
    let _load = Load::start(client.outbound(), "reviews", 20);
    east.event("the instances in us-east fail calls", false).await;
    // With brownout failover disabled, only outlier ejections move the calls.
    east.write(
        "reviews.yaml",
        &exported.replacen("shop", "shop, annotations: {isthmus.dev/brownout-failover: 'false'}", 1),
    );
    assert!(text(&east.event("callers avoid the instances in us-east", false).await["text"]).contains(FAILOVER));
}
