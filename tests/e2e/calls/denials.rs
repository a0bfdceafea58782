//! The calls that the mesh itself denies, in `top`, `status` and the list of problems.

use std::time::Duration;

use isthmus_tests::harness::{wait_for, wait_until};

use super::operations::printed;
use crate::federation::{Cluster, start};
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, call, manifests};

/// A policy that admits only callers with the identity `principal`.
fn admitting(principal: &str) -> String {
    format!(
        "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: reviews, namespace: shop}}\n\
         spec: {{rules: [{{from: [{{source: {{principals: ['{principal}']}}}}]}}]}}\n"
    )
}

async fn keep_calling(client: &Client) {
    loop {
        let _ = call(client.outbound(), "reviews").await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until `top` and `status` show that all calls of `caller` to `denying` are denied, and that none fails.
async fn wait_for_denials(cluster: &Cluster, caller: &str, denying: &str) {
    wait_until("top to show the denials", async || {
        let text = printed(cluster, &["top"]).await;
        let row = format!("{caller} shop/reviews {denying} ");
        text.lines().any(|line| line.starts_with(&row) && line.contains(" 0 % ") && line.ends_with("100.0 % (policy)"))
    })
    .await;
    let line = format!("recent calls from {caller} in us-east to shop/reviews in {denying} (policy)");
    wait_until("status to show the denials", async || printed(cluster, &["status"]).await.contains(&line)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn denials_show_in_both_clusters_and_are_a_problem_only_after_a_failover() {
    let [east, west] = start(["us-east", "us-west"]).await;
    // The alias names each cluster's own productpage, so us-west denies the one of us-east.
    for cluster in [&east, &west] {
        cluster.write("policy.yaml", &admitting("cluster.local/ns/shop/sa/productpage"));
    }
    let (_near, client, stray) = tokio::join!(
        Workload::exported(&east, "reviews", 20),
        Client::run(&east, "productpage", 30),
        Client::run(&east, "stray", 31)
    );
    answers_from(client.outbound(), "reviews", "us-east").await;
    let problems = async || east.ask(["problem", "list"]).await["problems"].to_string();

    let phases = async {
        // A policy that does its job.
        wait_for_denials(&east, "shop/stray", "us-east").await;
        let status = east.ask(["status"]).await;
        assert!(
            !problems().await.contains("denies") && !status["denied"].to_string().contains("productpage"),
            "{status}"
        );
        assert_eq!(call(client.outbound(), "reviews").await.expect("admitted")["cluster"], "us-east");

        // The failover. us-west gets its instance only now, because calls fail over while one starts.
        let _far = Workload::exported(&west, "reviews", 20).await;
        east.sees("reviews", "us-west", 1).await;
        east.write(
            "reviews.yaml",
            &manifests("reviews", &[], Mesh::Sidecar, Offer::Exported).replace("endpoints:\n", "endpoints: []\n"),
        );
        tokio::join!(
            wait_for_denials(&east, "shop/productpage", "us-west"),
            wait_for_denials(&west, "shop/productpage", "us-west")
        );
        let found =
            wait_for("the problem", async || Some(problems().await).filter(|text| text.contains("denies"))).await;
        assert!(found.contains("from shop/productpage go to us-west instead of us-east"), "{found}");
        assert!(!found.contains("stray") && east.ask(["status"]).await["problems"].as_u64() > Some(0), "{found}");

        // The remedy.
        west.write("policy.yaml", &admitting("us-east.acme.mesh/ns/shop/sa/productpage"));
        wait_until("the problem to end", async || !problems().await.contains("denies")).await;
    };
    tokio::select! {
        () = phases => {}
        () = keep_calling(&client) => unreachable!("it goes on"),
        () = keep_calling(&stray) => unreachable!("it goes on"),
    }
}
