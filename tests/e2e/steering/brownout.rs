//! Brownout failover from an instance that fails some calls, but never two in a row. `tests/calls/brownout.rs` checks
//! the exact rates.

use super::*;

/// Returns how many of 100 calls the instance of the other cluster answers.
async fn failed_over_percent(call: &impl AsyncFn() -> std::io::Result<http::Response>) -> u32 {
    let mut moved = 0;
    for _ in 0..100 {
        moved += u32::from(call().await.expect("a response").status == 200);
    }
    moved
}

impl Cluster {
    /// Exports the failing instance. `more` is appended to its short-form manifest.
    fn export_failing(&self, more: &str) {
        self.write(
            "reviews.yaml",
            &format!("service: shop/reviews\nport: {HTTP}\ninstances: [{}]\n{more}\n", self.host(20)),
        );
    }

    async fn start_brownout(&self, other: &Self, one_of: u32) -> (Workload, Client) {
        failing_app((self.host(20), HTTP).into(), one_of).await;
        self.export_failing("");
        let running = tokio::join!(other.run_reviews(""), Client::run(self, "productpage", 30));
        tokio::join!(self.sees("reviews", self.name, 1), self.sees("reviews", other.name, 1));
        running
    }
}

async fn call_through(client: &Client) -> std::io::Result<http::Response> {
    http::get_via_proxy(client.outbound(), &format!("http://{}:{HTTP}/", host("reviews"))).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn sidecar_and_ingress_calls_fail_over_in_a_brownout_and_cli_shows_why() {
    let [east, west] = with_ingresses("").await;
    let (_far, client) = east.start_brownout(&west, 2).await;
    let mut sibling = east.add_gateway("second").await;
    let show = async |at: &Cluster| at.ask(["service", "show", "shop/reviews", "--port", "9080"]).await;
    sibling.sees("reviews", west.name, 1).await;
    let inside = async || call_through(&client).await;
    let outside = async || http::get(east.at(INGRESS[0]), "/").await;
    let is_shown = async |at: &Cluster| {
        let shown = show(at).await;
        let moved = &shown["moved"][0];
        let far = &shown["levels"][1]["destinations"][0];
        moved["proxies"] == 2
            && far["share_permille"].as_u64() >= Some(700)
            && far["planned_permille"] == 0
            && moved["from"]["failed_percent"].as_u64() > Some(10)
            && moved["to"]["cluster"] == "us-west"
    };
    let is_explained = async || {
        let text = east.ask(["explain", "shop/productpage", "shop/reviews:9080"]).await.to_string();
        text.contains("moved: 1 proxy sends") && text.contains("to us-west (0 % failed")
    };
    wait_until("the calls to leave, with a reason", async || {
        failed_over_percent(&inside).await.min(failed_over_percent(&outside).await) >= 90
            && is_shown(&east).await
            && is_shown(&sibling).await
            && is_explained().await
    })
    .await;

    east.export_failing("brownout_failover: false");
    wait_and_confirm(
        "the calls to stay",
        async || failed_over_percent(&inside).await + failed_over_percent(&outside).await,
        |moved| *moved == 0,
    )
    .await;
    assert!(
        !east.ask(["problem", "list"]).await.to_string().to_lowercase().contains("annotations"),
        "one cluster may set it alone"
    );

    sibling.crash().await;
    assert_eq!(show(&east).await["silent_gateways"][0], "us-east/second");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs openssl"]
async fn calls_stay_local_without_brownout_failover_and_retries_skip_the_standby() {
    let [east, west] = with_ingresses("brownout_failover: false").await;
    let (_far, client) = west.start_brownout(&east, 2).await;
    let inside = async || call_through(&client).await;
    let outside = async || http::get(west.at(INGRESS[0]), "/").await;
    assert_eq!((failed_over_percent(&inside).await, failed_over_percent(&outside).await), (0, 0));

    east.annotate_export("isthmus.dev/priority: '2'");
    west.wait_for_rule("us-east priority 2").await;
    west.write("route.yaml", &ROUTE.replace("[{backendRefs", "[{retry: {attempts: 2, codes: [500]}, backendRefs"));
    let twice = async || [outside().await, outside().await].map(|response| response.expect("a response").status);
    wait_until("the route to retry", async || !twice().await.contains(&500)).await;
    assert_eq!(twice().await, [204; 2]);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a full run"]
async fn low_rate_callers_detect_a_brownout_from_shared_statistics() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (_far, first) = east.start_brownout(&west, 4).await;
    let mut clients = vec![first];
    for number in 31..60 {
        clients.push(Client::run(&east, format!("client-{number}").leak(), number).await);
    }
    let mut pace = tokio::time::interval(std::time::Duration::from_secs(1) / 30);
    let mut failed = [0; 6];
    for number in 0..1_800 {
        pace.tick().await;
        // Rotate the order, so that the failures do not always hit the same clients.
        let response = call_through(&clients[(number + number / 30) % 30]).await;
        failed[number / 300] += u32::from(response.expect("a response").status == 500);
    }
    println!("failed calls of 300: {failed:?}");
    assert!(failed[4] + failed[5] <= 18, "{failed:?}");
}
