//! Events say where the calls went: they keep the worst state, and take no replica for a failure.

use isthmus_tests::harness::wait_for;

use crate::federation::{Cluster, start_with, text};
use crate::workload::{HTTP, TCP, application};

/// Lists the cluster's instances of a service, by their host numbers.
fn export(cluster: &Cluster, service: &str, hosts: &[u8], more: &str) {
    let instances: Vec<String> = hosts.iter().map(|host| cluster.host(*host).to_string()).collect();
    let ports = format!("{{http: {HTTP}, postgresql: {TCP}}}");
    let manifest = format!("service: shop/{service}\nports: {ports}\ninstances: {instances:?}\n{more}\n");
    cluster.write(&format!("{service}.yaml"), &manifest);
}

/// Waits for an ended failover of `service` whose text has `words`, and returns the text.
async fn past_failover(cluster: &Cluster, service: &str, words: &str) -> String {
    wait_for(&format!("{words:?} in {}", cluster.name), async || {
        let listed = cluster.admin("/v1/events").await?;
        let events = listed["events"].as_array()?.iter();
        let ended = events.filter(|one| one["kind"] == "failover" && one["ended_at"].is_u64());
        ended.filter(|one| one["service"] == service).map(|one| text(&one["text"])).find(|text| text.contains(words))
    })
    .await
}

async fn lose_some_and_then_all_instances(east: &Cluster, west: &Cluster) {
    let (mut first, mut second, _far) = tokio::join!(
        application(east, "reviews", east.host(20)),
        application(east, "reviews", east.host(21)),
        application(west, "reviews", west.host(20)),
    );
    export(east, "reviews", &[20, 21], "");
    export(west, "reviews", &[20], "");
    tokio::join!(east.sees("reviews", "us-east", 2), east.sees("reviews", "us-west", 1));
    east.wait_for_journal().await;
    let wait_for_calls_in = async |serving| east.wait_for_true_reports("reviews", &["us-east"], serving).await;

    first.kill9().await.expect("it ran");
    wait_for_calls_in(&["us-east", "us-west"]).await;
    second.kill9().await.expect("it ran");
    wait_for("the outage", async || east.cli_output("status").await.find("0 of 2 instances ready")).await;
    wait_for_calls_in(&["us-west"]).await;
    let _revived =
        tokio::join!(application(east, "reviews", east.host(20)), application(east, "reviews", east.host(21)));
    wait_for_calls_in(&["us-east"]).await;

    let told = past_failover(east, "shop/reviews", "0 of 2 instances ready").await;
    assert!(told.starts_with("calls from us-east went to us-west for "), "{told}");
    assert!(told.contains("; also 30 % of the calls") && told.contains("1 of 2 instances ready"), "{told}");
}

async fn lose_the_primary_and_promote_the_replica(east: &Cluster, west: &Cluster, caller: &Cluster) {
    const RECIPE: &str = "health: {path: /, every: 1s}\nclose_connections: true";
    let (mut primary, _replica) =
        tokio::join!(application(east, "db", east.host(22)), application(west, "db", west.host(22)));
    // The primary begins in us-west, so that no export is still in its grace period when it has no instance.
    export(west, "db", &[22], RECIPE);
    export(east, "db", &[], RECIPE);
    tokio::join!(caller.sees("db", "us-west", 1), caller.sees("db", "us-east", 0));
    tokio::join!(west.wait_for_journal(), caller.wait_for_journal());
    let wait_for_calls_in = async |serving: &[&str]| {
        let [one, other, third] = [east, west, caller].map(|one| one.wait_for_true_reports("db", serving, serving));
        tokio::join!(one, other, third);
    };

    // A switchover, with two primaries for a moment.
    export(east, "db", &[22], RECIPE);
    tokio::join!(west.sees("db", "us-east", 1), caller.sees("db", "us-east", 1));
    export(west, "db", &[], RECIPE);
    for cluster in [west, caller] {
        past_failover(cluster, "shop/db", "calls went to us-east instead of us-west").await;
    }
    wait_for_calls_in(&["us-east"]).await;

    primary.kill9().await.expect("it ran");
    wait_for_calls_in(&[]).await;
    export(west, "db", &[22], RECIPE);
    wait_for_calls_in(&["us-west"]).await;
    for cluster in [east, west, caller] {
        past_failover(cluster, "shop/db", "calls went to us-west instead of us-east").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn events_status_and_shares_agree_with_the_calls() {
    // On a busy machine, latencies would move calls too.
    let [east, west, caller] = start_with(["us-east", "us-west", "eu-central"], "brownout_failover: false").await;
    tokio::join!(
        Box::pin(lose_some_and_then_all_instances(&east, &west)),
        Box::pin(lose_the_primary_and_promote_the_replica(&east, &west, &caller)),
    );
}
