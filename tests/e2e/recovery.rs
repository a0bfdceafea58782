//! The drill of docs/reference/recovery.md for a lost quorum without a backup: a surviving voter continues alone.

use std::fs;

use isthmus_tests::harness::wait_until;
use serde_json::Value;

use crate::federation::{Cluster, STEADY_LEADER, copy, settled, start, start_with, text};
use crate::workload::{Mesh, Offer, manifests};

/// Runs `isthmus registry recover`; its output is kept under `name`.
async fn recover(cluster: &Cluster, name: &str, flags: &[&str]) -> (Option<i32>, String, Value) {
    let args = ["-o", "json", "registry", "recover", "--config", "gateway.yaml"];
    let mut recover = cluster.spawn(name, args.into_iter().chain(flags.iter().copied()));
    let status = recover.wait().await;
    (status.code(), recover.stderr(), serde_json::from_str(&recover.stdout()).unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn registry_recovers_from_the_surviving_voter_after_quorum_loss() {
    let [mut east, mut west, mut eu] = start(["us-east", "us-west", "eu-central"]).await;
    west.write("reviews.yaml", &manifests("reviews", &[west.host(20)], Mesh::None, Offer::Exported));
    eu.sees("reviews", "us-west", 1).await;
    let known = west.revision().await;

    // us-east loses its disk and eu-central its registry. us-west is the only voter left.
    east.crash().await;
    eu.crash().await;
    fs::remove_dir_all(east.path("data")).expect("there");
    fs::remove_file(eu.path("data/registry.redb")).expect("there");
    let (code, why, _) = recover(&west, "early", &["--force"]).await;
    assert_eq!(code, Some(1));
    assert!(why.contains("another gateway uses this data directory. The gateway must not run"), "{why}");
    west.process().terminate().expect("it runs");
    assert!(west.process().wait().await.success());

    // The command prints its plan, and carries it out only with `--force`.
    let (code, why, printed) = recover(&west, "plan", &[]).await;
    assert_eq!(code, Some(1), "{why}");
    assert!(why.contains("nothing was done"), "{why}");
    assert_eq!(printed["voters"].as_array().map(Vec::len), Some(3), "{printed}");
    assert!(printed["revision"].as_u64() >= Some(known), "{printed}");
    let (code, why, printed) = recover(&west, "recover", &["--force"]).await;
    assert_eq!(code, Some(0), "{why}");
    let mut others: Vec<String> = printed["others"].as_array().expect("a list").iter().map(text).collect();
    others.sort_unstable();
    assert_eq!(others, ["eu-central/gw-1", "us-east/gw-1"]);

    // us-west leads alone and accepts writes.
    west.start(None);
    west.ready().await;
    let token = west.join_token("us-east").await;
    assert!(west.revision().await > known);
    let ca = west.ask(["ca", "show"]).await;
    let keepers = ca["roots"][0]["keepers"].as_array().expect("a list");
    assert!(keepers.iter().any(|keeper| keeper["cluster"] == "us-west"), "{ca}");

    // A gateway that kept its identity returns with it; one that lost everything joins again.
    eu.discard_registry().await;
    eu.start(None);
    eu.ready().await;
    east.start(Some(&token));
    for cluster in [&east, &west, &eu] {
        settled(cluster, 3).await;
    }
    east.vip("reviews").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn voter_that_discarded_its_registry_must_rejoin_with_a_new_token() {
    let [east, west, mut eu] = start(["us-east", "us-west", "eu-central"]).await;
    eu.crash().await;
    // A copy of another gateway's registry is refused.
    let own = eu.path("data/registry.redb");
    fs::rename(&own, eu.path("own.redb")).expect("there");
    fs::copy(west.path("data/registry.redb"), &own).expect("copied");
    eu.start(None);
    assert!(!eu.process().wait().await.success());
    assert!(eu.process().stderr().contains("does not match the id in node.json"), "{}", eu.process().stderr());
    fs::remove_file(&own).expect("there");

    // The federation was not restored, so this voter's vote could lose entries that it had acknowledged.
    eu.discard_registry().await;
    eu.start(None);
    wait_until("it to be told", async || eu.process().stderr().contains("join again with a new token")).await;
    east.join_token("ap-south").await;
    let registry = east.ask(["registry", "show"]).await;
    let lags = |replica: &&Value| replica["member"]["cluster"] == "eu-central" && replica["lag_entries"] != 0;
    assert!(registry["replicas"].as_array().expect("a list").iter().any(|replica| lags(&replica)), "{registry}");

    // The gateway therefore returns as a new replica.
    eu.crash().await;
    fs::remove_dir_all(eu.path("data")).expect("there");
    let token = east.join_token("eu-central").await;
    eu.start(Some(&token));
    for cluster in [&east, &west, &eu] {
        settled(cluster, 3).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_gateway_that_was_rolled_back_reports_it_and_joins_again() {
    // Only the leader that got the acknowledgement can notice the rollback.
    let [east, west, mut eu] = start_with(["us-east", "us-west", "eu-central"], STEADY_LEADER).await;
    forget_an_export(&mut eu, &east).await;
    // A membership change makes the leader reconnect to all replicas.
    let mut south = Cluster::new("ap-south", STEADY_LEADER);
    south.start(Some(&east.join_token("ap-south").await));
    south.ready().await;
    for start in ["at once", "and after a restart"] {
        eu.start(None);
        println!("{start}");
        wait_for_problem_text(&eu, "was rolled back to an earlier state").await;
        // The gateway still serves traffic, and the others can write.
        eu.ready().await;
        east.join_token("sa-east").await;
        eu.crash().await;
    }
    let mut discard = eu.spawn("discard", ["registry", "discard", "--config", "gateway.yaml"]);
    assert!(discard.wait().await.success(), "{}", discard.stderr());
    assert!(discard.stdout().contains("isthmus gateway --config gateway.yaml --join"), "{}", discard.stdout());
    let token = east.join_token("eu-central").await;
    eu.start(Some(&token));
    for cluster in [&east, &west, &eu, &south] {
        settled(cluster, 4).await;
    }
    eu.sees("reviews", "us-east", 1).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_gateway_that_was_rolled_back_catches_up_if_its_leader_has_restarted() {
    let [mut east, mut west, mut eu] = start(["us-east", "us-west", "eu-central"]).await;
    forget_an_export(&mut eu, &east).await;
    let agreed = east.revision().await;
    // A restart clears the leader's record of eu-central's acknowledgements. Either gateway may be the leader.
    for cluster in [&mut east, &mut west] {
        cluster.crash().await;
        cluster.start(None);
        cluster.ready().await;
    }

    eu.start(None);
    eu.sees("reviews", "us-east", 1).await;
    wait_until("eu-central to catch up", async || eu.revision().await >= agreed).await;

    // It still votes: without it, us-east alone could not write.
    west.crash().await;
    let create_token = ["token", "create", "--cluster", "ap-south"];
    wait_until("a write", async || east.cli(create_token).await.status.success()).await;
    assert!(!eu.process().stderr().contains("was rolled back"), "{}", eu.process().stderr());
}

/// Lets `voter` acknowledge an export of `exporter`, then kills it and rolls it back to before that export.
async fn forget_an_export(voter: &mut Cluster, exporter: &Cluster) {
    voter.crash().await;
    copy(&voter.path("data"), &voter.path("earlier"));
    voter.start(None);
    settled(voter, 3).await;

    exporter.write("reviews.yaml", &manifests("reviews", &[exporter.host(20)], Mesh::None, Offer::Exported));
    voter.sees("reviews", exporter.name, 1).await;
    roll_back(voter).await;
}

/// Kills the gateway and replaces its data directory with the copy in `earlier`.
async fn roll_back(cluster: &mut Cluster) {
    cluster.crash().await;
    fs::remove_dir_all(cluster.path("data")).expect("there");
    fs::rename(cluster.path("earlier"), cluster.path("data")).expect("there");
}

/// Waits until `isthmus problem list` of a gateway contains `text`.
pub(crate) async fn wait_for_problem_text(cluster: &Cluster, text: &str) {
    wait_until(&format!("{} to report: {text}", cluster.name), async || {
        let problems = cluster.admin("/v1/problems").await.unwrap_or_default()["problems"].take();
        let is_reported = |problem: &Value| problem["reason"].as_str().is_some_and(|reason| reason.contains(text));
        problems.as_array().is_some_and(|problems| problems.iter().any(is_reported))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn an_only_voter_that_was_rolled_back_stops_writing() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    east.crash().await;
    copy(&east.path("data"), &east.path("earlier"));
    east.start(None);
    settled(&east, 2).await;
    east.write("reviews.yaml", &manifests("reviews", &[east.host(20)], Mesh::None, Offer::Exported));
    west.sees("reviews", "us-east", 1).await;
    // More entries than it can write again before the other gateway notices.
    for _ in 0..100 {
        east.join_token("ap-south").await;
    }
    let agreed = east.revision().await;
    wait_until("west to have all of it", async || west.revision().await >= agreed).await;
    roll_back(&mut east).await;
    east.start(None);
    wait_for_problem_text(&east, "was rolled back to an earlier state").await;
    assert!(!east.cli(["token", "create", "--cluster", "ap-south", "--ttl", "1h"]).await.status.success());

    // us-east continues with the old state, and the other gateway adopts that.
    east.crash().await;
    let (code, why, _) = recover(&east, "recover", &["--force"]).await;
    assert_eq!(code, Some(0), "{why}");
    east.start(None);
    east.ready().await;
    west.crash().await;
    west.discard_registry().await;
    west.start(None);
    for cluster in [&east, &west] {
        settled(cluster, 2).await;
    }
}
