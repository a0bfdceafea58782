//! Every report names a fence, on both of its sides.

use isthmus_tests::harness::{wait_for, wait_until};

use crate::federation::{Cluster, settled, start};
use crate::workload::{Client, Workload, answers_from};

/// Waits until the output of `command` contains `text`, and returns it.
async fn wait_for_output(cluster: &Cluster, command: &str, text: &str) -> String {
    let what = format!("`{command}` in {} to say: {text}", cluster.name);
    wait_for(&what, async || Some(cluster.cli_output(command).await).filter(|output| output.contains(text))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn all_reports_name_a_fence_on_both_sides_until_it_is_lifted() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&east, "reviews", 20).await;
    let _details = Workload::exported(&west, "details", 20).await;
    let of_east = Client::run(&east, "productpage", 30).await;
    let of_west = Client::run(&west, "productpage", 30).await;
    answers_from(of_east.outbound(), "details", "us-west").await;
    answers_from(of_west.outbound(), "reviews", "us-east").await;
    east.ask(["cluster", "fence", "us-west", "--reason", "stolen"]).await;

    // The side that has ordered the fence.
    wait_for_output(&east, "status", "fenced      us-west, by us-east at").await;
    wait_for_output(&east, "problem list", "cluster us-west: notice: us-east fenced it at").await;
    wait_for_output(&east, "service show shop/details", "us-west is fenced").await;
    wait_for_output(&east, "service show shop/reviews", "fence: us-west is fenced").await;
    let explained = wait_for_output(&east, "explain shop/productpage shop/details", "us-west is fenced").await;
    assert!(!explained.contains("ServiceExport"), "the export exists: {explained}");
    let unrelated = east.cli_output("explain shop/productpage shop/ledger").await;
    assert!(unrelated.contains("ServiceExport") && !unrelated.contains("fence"), "never exported: {unrelated}");

    // The fenced side.
    wait_for_output(&west, "status", "fenced      this cluster").await;
    let problems = wait_for_output(&west, "problem list", "cluster us-west is fenced").await;
    assert!(!problems.contains("cluster leave") && !problems.contains("takeover"), "{problems}");
    wait_for_output(&west, "explain shop/productpage shop/reviews", "us-west is fenced").await;
    wait_for_output(&west, "service show shop/reviews", "us-west is fenced").await;
    wait_for_output(&west, "event list", "this cluster is fenced").await;

    east.ask(["cluster", "fence", "us-west", "--undo"]).await;
    for cluster in [&east, &west] {
        settled(cluster, 2).await;
        for command in ["status", "problem list"] {
            wait_until("the fence to be gone", async || !cluster.cli_output(command).await.contains("fenced")).await;
        }
    }
}
