//! `cluster test-failover` and `status` predict whether a failover would work.

use isthmus_tests::harness::{http, wait_for, wait_until};
use serde_json::{Value, json};

use super::{INGRESS, ROUTE, with_ingresses};
use crate::advice::run_printed_commands;
use crate::federation::{Cluster, host, port, start, text};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, manifests};

const DENY: &str = "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: closed, namespace: shop}
spec: {action: DENY, rules: [{to: [{operation: {paths: [/orders/*], ports: ['9080']}}]}]}
";

const DENY_AT_INGRESS: &str = "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: closed, namespace: isthmus-system}
spec: {selector: {matchLabels: {istio: ingressgateway}}, action: DENY, rules: [{to: [{operation: {paths: [/shop/*]}}]}]}
";

impl Cluster {
    /// Waits until the failover test predicts that exactly the `expected` calls fail if us-east is lost. Each has the
    /// form `caller cluster service step`.
    async fn wait_for_failing_calls(&self, expected: &[&str]) -> Value {
        wait_for(&format!("{expected:?} to fail"), async || {
            let output = self.cli(["cluster", "test-failover", "us-east"]).await;
            let report: Value = serde_json::from_slice(&output.stdout).expect("JSON");
            let failed = report["trials"].as_array()?.iter().filter_map(|trial| {
                let call = &trial["call"];
                let step = trial["steps"].as_array()?.iter().find(|step| step["state"] == "bad")?;
                Some([&call["from"], &call["cluster"], &call["to"], &step["name"]].map(text).join(" "))
            });
            let failed: Vec<String> = failed.collect();
            println!("{failed:?}");
            assert_eq!(output.status.code(), Some(i32::from(!failed.is_empty())), "{report}");
            (failed == expected).then_some(report)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn failover_dry_run_reports_the_calls_that_would_fail() {
    let [east, mut west] = with_ingresses("").await;
    let (mut near, far, client, _stand_in) = tokio::join!(
        east.run_reviews(""),
        west.run_reviews(""),
        Client::run(&east, "web", 30),
        Client::run(&west, "web", 30)
    );
    tokio::join!(east.sees("reviews", "us-west", 1), west.sees("reviews", "us-east", 1));
    east.assert_cli_fails(["cluster", "test-failover", "--strict"], "not complete").await;
    east.assert_cli_fails(["cluster", "test-failover", "us-esat"], "is not a member").await;
    let url = format!("http://{}:{HTTP}/orders/1?secret", host("reviews"));
    let order = async || http::get_via_proxy(client.outbound(), &url).await.expect("an answer").status;
    wait_until("a first call", async || order().await == 200).await;
    answers_from(east.at(port::EGRESS), "reviews", "us-east").await;
    http::get(east.at(INGRESS[0]), "/").await.expect("an answer");
    let report = east.wait_for_failing_calls(&[]).await;
    assert_eq!(
        report["trials"].as_array().map(Vec::len),
        Some(5),
        "two sidecars, the gateway, two ingresses: {report}"
    );
    assert!(report["not_tried"] == json!([]) && !report.to_string().contains("secret"), "{report}");

    // Only an administrator may list another cluster's calls or request dry runs there.
    assert!(text(&west.wait_for_failing_calls(&[]).await["not_tried"][0]).starts_with("the calls from us-east"));
    let foreign = report["trials"][0]["call"].to_string();
    let refused = http::request_unix(&west.path("data/admin.sock"), "POST", "/v1/explain", &foreign).await;
    assert_eq!(refused.expect("an answer").status, 502);

    // Real calls hit this policy only after a failover, but the dry run finds it beforehand.
    west.write("deny.yaml", DENY);
    let denied = ["shop/web us-east shop/reviews policy", "shop/web us-west shop/reviews policy"];
    east.wait_for_failing_calls(&denied).await;
    assert_eq!(order().await, 200);
    near.app.kill9().await.expect("it ran");
    assert_eq!(order().await, 403);
    let log = || far.sidecar.as_ref().expect("it runs").stdout();
    wait_until("the standby to log the real call", async || log().contains("/orders/1")).await;
    assert_eq!(log().matches("/orders/1").count(), 1, "a dry run was logged: {}", log());
    near.revive_app(&east).await;
    east.annotate_export("isthmus.dev/share: '99'");
    east.wait_for_rule("us-east share 99").await;
    east.wait_for_failing_calls(&denied).await;
    west.remove("deny.yaml");

    // The workload calls `cache` by its cluster-local name, which would fail after a failover because us-west has no
    // such service.
    let _cache = Workload::run(&east, "cache", 21, Mesh::None, Offer::Private).await;
    let local = format!("http://cache.shop.svc.cluster.local:{HTTP}/");
    wait_until("the cache", async || {
        http::get_via_proxy(client.outbound(), &local).await.is_ok_and(|one| one.status == 200)
    })
    .await;
    assert_eq!(east.wait_for_failing_calls(&["shop/web us-west shop/cache name"]).await["staying"], 1);
    east.remove("cache.yaml");

    west.crash().await;
    let blocked = ["isthmus-system/gateway", "isthmus-system/ingress", "shop/web"]
        .map(|from| format!("{from} us-east shop/reviews gateway"));
    east.wait_for_failing_calls(&blocked.each_ref().map(String::as_str)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn failover_dry_run_judges_the_other_ingress_as_real_requests_find_it() {
    let [east, west] = with_ingresses("").await;
    let rewriting = ROUTE.replace(
        "[{backendRefs",
        "[{matches: [{path: {value: /shop}}], filters: [{type: URLRewrite, urlRewrite: {hostname: inner, \
         path: {type: ReplacePrefixMatch, replacePrefixMatch: /orders}}}], backendRefs",
    );
    let route = rewriting.replace("  rules:", "  hostnames: [example.com]\n  rules:");
    east.write("route.yaml", &route);
    let _instances = tokio::join!(east.run_reviews(""), west.run_reviews(""));
    tokio::join!(east.sees("reviews", "us-west", 1), west.sees("reviews", "us-east", 1));
    let wait_for_status = async |cluster: &Cluster, path, status| {
        let get = async || http::get_as(cluster.at(INGRESS[0]), "example.com", path).await.expect("an answer");
        wait_until(&format!("{status} in {}", cluster.name), async || get().await.status == status).await;
    };
    wait_for_status(&east, "/other", 404).await;
    wait_for_status(&east, "/shop/1", 200).await;

    let at_ingress = ["isthmus-system/ingress us-west shop/reviews ingress"];
    let at_backend =
        ["us-east", "us-west"].map(|cluster| format!("isthmus-system/ingress {cluster} shop/reviews policy"));
    for (manifests, status, failing) in [
        (route.replace("example.com", "example.org"), 404, &at_ingress[..]),
        (format!("{route}---{DENY_AT_INGRESS}"), 403, &at_ingress),
        (route.replace("/shop", "/store"), 404, &at_ingress),
        (format!("{route}---{DENY}"), 403, &at_backend.each_ref().map(String::as_str)),
        (String::new(), 404, &at_ingress),
        (route.clone(), 200, &[]),
    ] {
        west.write("route.yaml", &manifests);
        wait_for_status(&west, "/shop/1", status).await;
        east.wait_for_failing_calls(failing).await;
    }
    east.ask(["cluster", "test-failover", "--strict"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn status_lists_services_that_a_cluster_loss_would_take_down_or_overload() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let hosts = [east.host(20), east.host(21), east.host(22), west.host(20)];
    let _listeners = hosts.map(|host| std::net::TcpListener::bind((host, HTTP)).expect("bound"));
    for (cluster, service, instances) in [(&east, "db", 0..1), (&east, "reviews", 0..3), (&west, "reviews", 3..4)] {
        cluster.write(&format!("{service}.yaml"), &manifests(service, &hosts[instances], Mesh::None, Offer::Exported));
    }
    let expected =
        "exports: not the loss of us-east: shop/db is ready only there; shop/reviews would carry 4.0 times its load\n";
    let status =
        wait_for(expected, async || Some(west.cli_output("status").await).filter(|all| all.contains(expected))).await;
    assert_eq!(run_printed_commands(&status, west.directory(), &[]).await, 1);
}
