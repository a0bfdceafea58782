//! A route applies to the callers in its own cluster, and the commands say so.

use isthmus_tests::harness::{wait_for, wait_until};

use crate::federation::{Cluster, port, start};
use crate::workload::{Mesh, Offer, Workload, answers_from, call};

fn canary_route(percent: u32) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: canary, namespace: shop}}\nspec:\n  \
         parentRefs: [{{group: '', kind: Service, name: reviews, port: 9080}}]\n  rules:\n  - backendRefs:\n    \
         - {{name: reviews, port: 9080, weight: {}}}\n    - {{name: next, port: 9080, weight: {percent}}}\n",
        100 - percent
    )
}

/// Returns how many of ten calls from the cluster the canary answers.
async fn canary_calls(cluster: &Cluster) -> usize {
    let mut count = 0;
    for _ in 0..10 {
        count += usize::from(call(cluster.at(port::EGRESS), "reviews").await.is_ok_and(|one| one["service"] == "next"));
    }
    count
}

/// Waits until both `explain` and `service show` have `words`, or until neither has them.
async fn wait_for_note(cluster: &Cluster, words: &str, is_expected: bool) {
    for command in ["explain shop/web shop/reviews:9080", "service show shop/reviews"] {
        wait_until(command, async || cluster.cli_output(command).await.contains(words) == is_expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn canary_route_of_the_exporting_cluster_is_reported_to_callers_that_bypass_it() {
    // The caller is no administrator.
    let [east, west] = start(["us-east", "us-west"]).await;
    let run = |name, number| Workload::run(&east, name, number, Mesh::None, Offer::Exported);
    let _instances = tokio::join!(run("reviews", 20), run("next", 21));
    answers_from(west.at(port::EGRESS), "reviews", "us-east").await;

    east.write("canary.yaml", &canary_route(100));
    wait_until("the canary", async || canary_calls(&east).await == 10).await;
    assert_eq!(canary_calls(&west).await, 0);
    wait_for_note(&west, "HTTPRoute shop/canary in us-east does not apply to calls from us-west: apply it", true).await;
    let own = "route: HTTPRoute shop/canary applies only to calls from us-east";
    wait_for(own, async || east.cli_output("service show shop/reviews").await.find(own)).await;

    west.write("canary.yaml", &canary_route(0));
    wait_for_note(&west, "which has other backends or weights", true).await;

    west.write("canary.yaml", &canary_route(100));
    wait_until("the canary", async || canary_calls(&west).await == 10).await;
    wait_for_note(&west, "does not apply", false).await;
}
