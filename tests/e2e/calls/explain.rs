//! `isthmus explain` finds the cause of a failing call.

use isthmus_tests::harness::wait_for;
use serde_json::Value;

use crate::federation::{Cluster, start};
use crate::workload::{Client, HTTP, Workload, answers_from};

const DENY: &str = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: closed, namespace: shop}\n\
                    spec: {action: DENY, rules: [{to: [{operation: {methods: [GET]}}]}]}\n";
const ASTRAY: &str = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: astray, namespace: shop}\n\
                      spec: {parentRefs: [{group: \"\", kind: Service, name: reviews}], rules: [{backendRefs: [{name: none, port: 80}]}]}\n";

async fn explain(cluster: &Cluster, from: &str, to: &str) -> Value {
    let output = cluster.cli(["explain", from, to]).await;
    let answer: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.success(), answer["works"] == true, "{answer}");
    answer
}

/// Waits until the call fails at this step. Returns the text of the step and the remedy.
async fn failing(cluster: &Cluster, [from, to, step]: [&str; 3]) -> String {
    wait_for(&format!("{from} to {to} to fail at {step}"), async || {
        let answer = explain(cluster, from, to).await;
        let steps = answer["steps"].as_array().expect("a list").clone();
        let bad = steps.into_iter().find(|found| found["state"] == "bad")?;
        (bad["name"] == step).then(|| format!("{}; {}", bad["text"], answer["remedy"]))
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_cause_is_named_with_its_remedy() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let mut reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let (from, to) = ("shop/productpage", format!("shop/reviews:{HTTP}"));
    let works = async || (explain(&east, from, &to).await["works"] == true).then_some(());
    wait_for("a whole way", works).await;

    for (expected, way) in [
        ("ServiceExport", [from, "shop/none", "name"]),
        ("it has", [from, "shop/reviews:81", "name"]),
        ("isthmus sidecar list", ["shop/nobody", &to, "catalog"]),
    ] {
        let explanation = failing(&east, way).await;
        assert!(explanation.contains(expected), "{explanation}");
    }

    west.write("deny.yaml", DENY);
    let explanation = failing(&east, [from, &to, "policy"]).await;
    assert!(
        explanation.contains("shop/closed") && explanation.contains("us-east.acme.mesh/ns/shop/sa/productpage"),
        "{explanation}"
    );
    west.remove("deny.yaml");
    wait_for("the way to be open again", works).await;

    east.write("route.yaml", ASTRAY);
    assert!(failing(&east, [from, &to, "route"]).await.contains("shop/none"));
    east.remove("route.yaml");
    wait_for("the route to be gone", works).await;

    west.process().pause().expect("it runs");
    assert!(failing(&east, [from, &to, "gateway"]).await.contains("us-west"));
    west.process().resume().expect("it runs");
    wait_for("the gateway to answer again", works).await;

    reviews.app.kill9().await.expect("it ran");
    failing(&east, [from, &to, "instance"]).await;

    client.pause();
    failing(&east, [from, &to, "catalog"]).await;
}
