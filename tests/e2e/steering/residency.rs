//! Data residency with real gateways and sidecars. The callers are in `eu-west`.

use isthmus_tests::harness::HANG_GUARD;
use tokio::io::AsyncReadExt;
use tokio::time::timeout;

use super::*;
use crate::workload::TCP;

const RULE: &str = "data_residency: [{name: eu-only, services: [shop/reviews, shop/cart], regions: [eu-*]}]";
const EXCLUSION: &str = "the data_residency rule eu-only excludes";
const TO_RATINGS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: cart, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: cart}]
  rules: [{backendRefs: [{name: ratings, port: 9080}]}]
";

/// Waits until calls to `service` fail because of the rule.
async fn wait_for_refusal(proxy: SocketAddr, service: &str) {
    let is_refused = |answer: &Result<_, String>| {
        answer.as_ref().is_err_and(|why| why.starts_with("503") && why.contains(EXCLUSION))
    };
    wait_and_confirm(&format!("the rule to stop calls to {service}"), async || call(proxy, service).await, is_refused)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn covered_calls_reach_only_clusters_in_a_bound_region() {
    let mut clusters = [
        Cluster::new("eu-west", &format!("found: true\n{RULE}")),
        Cluster::new("eu-north", ""),
        Cluster::new("us-east", ""),
    ];
    federate(&mut clusters).await;
    let [home, north, abroad] = &clusters;
    let (mut near, _far, _ratings, _cart, client) = tokio::join!(
        Workload::exported(north, "reviews", 20),
        Workload::exported(abroad, "reviews", 20),
        Workload::run(abroad, "ratings", 21, Mesh::None, Offer::Exported),
        Workload::run(home, "cart", 22, Mesh::None, Offer::Exported),
        Client::run(home, "web", 30),
    );
    let sidecar = client.outbound();
    let gateway = home.at(port::EGRESS);

    // The region that a cluster states for itself does not count.
    tokio::join!(wait_for_refusal(sidecar, "reviews"), wait_for_refusal(gateway, "reviews"));
    home.wait_for_problem("it leaves out eu-north, whose region is not bound").await;
    home.ask(["cluster", "set-region", "eu-north", "eu-north-1"]).await;
    tokio::join!(answers_from(sidecar, "reviews", "eu-north"), answers_from(gateway, "reviews", "eu-north"));

    // The rule concerns neither other services nor callers from abroad.
    answers_from(sidecar, "ratings", "us-east").await;
    answers_from(abroad.at(port::EGRESS), "cart", "eu-west").await;

    // The commands predict that the calls would not fail over.
    let losses = "not the loss of eu-north: shop/reviews is ready only there within the rule eu-only";
    let status =
        wait_for(losses, async || Some(home.cli_output("status").await).filter(|all| all.contains(losses))).await;
    assert!(status.contains("go only to this cluster, eu-north; not to us-east"), "{status}");
    let explained = home.cli_output("explain shop/web shop/reviews:9080").await;
    assert!(explained.contains(&format!("{EXCLUSION} us-east")), "{explained}");
    let predicted = format!("without eu-north, no instance may take the call: {EXCLUSION} us-east");
    wait_until(&predicted, async || home.cli_output("cluster test-failover eu-north").await.contains(&predicted)).await;

    // A route does not lead the calls out, while the other calls to its backend go on.
    home.write("route.yaml", TO_RATINGS);
    tokio::join!(wait_for_refusal(sidecar, "cart"), wait_for_refusal(gateway, "cart"));
    assert_eq!(call(sidecar, "ratings").await.expect("an answer")["cluster"], "us-east");
    let explained = home.cli_output("explain shop/web shop/cart:9080").await;
    assert!(explained.contains("HTTPRoute shop/cart leads to") && explained.contains(EXCLUSION), "{explained}");

    // An open connection is reset when its cluster is excluded.
    let mut open = http::connect_via_proxy(sidecar, &format!("{}:{TCP}", host("reviews"))).await.expect("a tunnel");
    open.read_u8().await.expect("a greeting");
    home.ask(["cluster", "set-region", "eu-north", "--undo"]).await;
    let ended = timeout(HANG_GUARD, open.read_to_end(&mut Vec::new())).await.expect("the connection ends");
    assert!(ended.is_err(), "{ended:?}");
    home.ask(["cluster", "set-region", "eu-north", "eu-north-1"]).await;
    answers_from(sidecar, "reviews", "eu-north").await;

    // The loss of the last allowed instance fails the calls.
    near.app.kill9().await.expect("it ran");
    tokio::join!(wait_for_refusal(sidecar, "reviews"), wait_for_refusal(gateway, "reviews"));
}

#[tokio::test(flavor = "multi_thread")]
async fn local_standby_of_an_excluded_site_opens_only_when_that_site_has_no_instance() {
    let mut clusters = [Cluster::new("eu-west", &format!("found: true\n{RULE}")), Cluster::new("us-east", "")];
    federate(&mut clusters).await;
    let [home, abroad] = &clusters;
    let (_standby, mut active, client) = tokio::join!(
        home.run_reviews("isthmus.dev/priority: '2'"),
        abroad.run_reviews("isthmus.dev/priority: '1'"),
        Client::run(home, "web", 30),
    );
    wait_for_refusal(client.outbound(), "reviews").await;

    active.crash_sidecar().await;
    answers_from(client.outbound(), "reviews", "eu-west").await;
    answers_from(abroad.at(port::EGRESS), "reviews", "eu-west").await;

    active.revive_sidecar(abroad).await;
    wait_for_refusal(client.outbound(), "reviews").await;
}
