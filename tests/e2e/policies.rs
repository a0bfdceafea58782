//! Access policies, from a manifest to the calls that they deny.

use isthmus_tests::harness::{http, wait_and_confirm};

use crate::federation::{host, port, start};
use crate::workload::{Client, HTTP, Workload, answers_from};

/// A policy for `reviews`, with rules in flow YAML.
fn policy(action: &str, rules: &str) -> String {
    format!(
        "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {{name: reviews, namespace: shop}}\n\
         spec:\n  targetRefs: [{{group: \"\", kind: Service, name: reviews}}]\n  action: {action}\n  rules: [{rules}]\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
async fn a_policy_in_a_file_applies_to_callers_from_every_cluster() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&east, "reviews", 20).await;
    let near = Client::run(&east, "productpage", 30).await;
    let far = Client::run(&west, "productpage", 30).await;
    west.sees("reviews", "us-east", 1).await;
    let ways = [near.outbound(), far.outbound(), east.at(port::EGRESS)];
    for way in ways {
        answers_from(way, "reviews", "us-east").await;
    }
    let status = async |way: usize, path: &str| {
        let url = format!("http://{}:{HTTP}{path}", host("reviews"));
        http::get_via_proxy(ways[way], &url).await.expect("an answer").status
    };
    // Consecutive rows expect different statuses, so that a match proves that the new policy is in effect.
    for (policy, path, expected) in [
        (policy("DENY", "{to: [{operation: {paths: [/admin/*]}}]}"), "/admin/x", [403, 403, 403]),
        // Near and far productpage; the gateway has no namespace.
        (policy("ALLOW", "{from: [{source: {namespaces: [shop]}}]}"), "/", [200, 200, 403]),
        (
            policy("ALLOW", "{from: [{source: {principals: [cluster.local/ns/shop/sa/productpage]}}]}"),
            "/",
            [200, 403, 403],
        ),
        // Any identity. Clients of the gateway have none, and are admitted only if a rule names the gateway.
        (policy("ALLOW", "{from: [{source: {principals: ['*']}}]}"), "/", [200, 200, 403]),
        (policy("ALLOW", "{from: [{source: {principals: [us-east.acme.mesh/gateway/*]}}]}"), "/", [403, 403, 200]),
        // The federation is on loopback. Addresses of callers in other clusters are not known.
        (policy("ALLOW", "{from: [{source: {ipBlocks: [127.0.0.0/8]}}]}"), "/", [200, 403, 200]),
        // Istio's example: the header is missing.
        (policy("DENY", "{when: [{key: 'request.headers[x-token]', notValues: [admin]}]}"), "/", [403, 403, 403]),
        (
            policy("ALLOW", "{to: [{operation: {hosts: ['reviews.shop.svc.clusterset.local:*']}}]}"),
            "/",
            [200, 200, 200],
        ),
        // An unsupported condition matches no caller in ALLOW, and every caller in DENY.
        (policy("ALLOW", "{when: [{key: experimental.x, values: [a]}]}"), "/", [403, 403, 403]),
        (policy("ALLOW", "{}"), "/", [200, 200, 200]),
        (policy("DENY", "{when: [{key: experimental.x, values: [a]}]}"), "/", [403, 403, 403]),
    ] {
        let statuses = async || [status(0, path).await, status(1, path).await, status(2, path).await];
        east.write("policy.yaml", &policy);
        wait_and_confirm(&format!("{expected:?} with {policy}"), statuses, |seen| *seen == expected).await;
    }
    assert_eq!(east.status().await["problems"], 1, "the condition is reported");
    east.remove("policy.yaml");
    for way in ways {
        answers_from(way, "reviews", "us-east").await;
    }
}
