//! Routes of a service and their rate limits, from a manifest to a workload's calls and back.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use isthmus_tests::harness::{http, wait_until};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpListener;

use crate::federation::{host, port, start};
use crate::workload::{Client, HTTP, Workload, answers_from};

/// Consecutive requests that show the routing: the chance that all miss a backend with a 20% share is about one in a
/// million.
const SAMPLE_SIZE: usize = 60;

/// Returns the second example of docs/how-to/canary.md.
fn canary_example() -> &'static str {
    let text = include_str!("../../docs/how-to/canary.md");
    text.split("```yaml\n").nth(2).and_then(|rest| rest.split("```").next()).expect("it has a manifest")
}

/// The service that answers a call of `reviews`, or the status.
async fn asked(proxy: SocketAddr, path: &str) -> String {
    let response = http::get_via_proxy(proxy, &format!("http://{}:{HTTP}{path}", host("reviews"))).await;
    let response = response.expect("an answer");
    let story = response.json().unwrap_or_default();
    story["service"].as_str().map_or_else(|| response.status.to_string(), str::to_owned)
}

/// Returns the set of services that answer a series of calls.
async fn several(proxy: std::net::SocketAddr) -> BTreeSet<String> {
    let mut all = BTreeSet::new();
    for _ in 0..SAMPLE_SIZE {
        all.insert(asked(proxy, "/").await);
    }
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn route_file_redirects_calls_until_it_is_removed() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _now = Workload::exported(&east, "reviews", 20).await;
    // The next version is in another cluster.
    let _next = Workload::exported(&west, "reviews-next", 21).await;
    let client = Client::run(&east, "productpage", 30).await;
    east.sees("reviews-next", "us-west", 1).await;
    let ways = [client.outbound(), east.at(port::EGRESS)];
    for way in ways {
        answers_from(way, "reviews", "us-east").await;
        assert_eq!(several(way).await, BTreeSet::from(["reviews".to_owned()]));
    }
    east.write("route.yaml", canary_example());
    for way in ways {
        wait_until("the route", async || asked(way, "/next/").await == "reviews-next").await;
        assert_eq!(several(way).await, BTreeSet::from(["reviews".to_owned(), "reviews-next".to_owned()]));
    }
    // Calls from the other cluster follow that cluster's routes.
    let far = several(west.at(port::EGRESS)).await;
    assert_eq!(far, BTreeSet::from(["reviews".to_owned()]));
    east.remove("route.yaml");
    for way in ways {
        wait_until("the route to be gone", async || several(way).await.len() == 1).await;
    }
}

/// Responds with the request's head, and with the headers `X-User` and `X-Hop`. `Connection` names the second.
async fn echo_heads(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tokio::spawn(async move {
            let mut stream = BufReader::new(stream);
            let mut head = String::new();
            while stream.read_line(&mut head).await? > "\r\n".len() {}
            let head = head.to_lowercase();
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            stream.read_exact(&mut vec![0; length.unwrap_or(0)]).await?;
            let fields =
                format!("X-User: ann\r\nX-Hop: 1\r\nConnection: close, x-hop\r\nContent-Length: {}", head.len());
            stream.write_all(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{head}").as_bytes()).await
        });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn external_auth_refuses_long_bodies_and_copies_only_listed_end_to_end_headers() {
    let [east] = start(["us-east"]).await;
    let address = east.host(20);
    let server = tokio::spawn(echo_heads(TcpListener::bind((address, HTTP)).await.expect("bound")));
    let backend = format!("{{name: reviews, port: {HTTP}}}");
    let rule = |path: &str, copied: &str| {
        format!(
            "  - matches: [{{path: {{value: {path}}}}}]\n    backendRefs: [{backend}]\n    filters:\n    \
             - {{type: ExternalAuth, externalAuth: {{protocol: HTTP, backendRef: {backend}, forwardBody: {{maxSize: 4}}, \
             http: {{allowedResponseHeaders: [{copied}]}}}}}}\n"
        )
    };
    let rules = [rule("/none", ""), rule("/listed", "x-user, x-hop"), rule("/control", "upgrade")].concat();
    let manifests = format!(
        "service: shop/reviews\nports: {{http: {HTTP}}}\ninstances: [\"{address}\"]\n---\n\
         apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: reviews, namespace: shop}}\n\
         spec:\n  parentRefs: [{{group: \"\", kind: Service, name: reviews}}]\n  rules:\n{rules}"
    );
    east.write("reviews.yaml", &manifests);
    let authority = format!("{}:{HTTP}", host("reviews"));
    let post = async |path: &str, body: &str| {
        let target = format!("http://{authority}{path}");
        http::request(east.at(port::EGRESS), "POST", &target, &authority, body).await.expect("a response")
    };
    wait_until("the service", async || post("/none", "").await.status == 200).await;

    for (path, has_user) in [("/none", false), ("/listed", true)] {
        let admitted = post(path, "1234").await;
        assert_eq!((admitted.status, admitted.body.contains("x-user: ann")), (200, has_user), "{}", admitted.body);
        assert!(!admitted.body.contains("x-hop"), "{}", admitted.body);
        assert_eq!(post(path, "12345").await.status, 413);
    }
    assert_eq!(post("/control", "").await.status, 500);
    server.abort();
}

/// A route for `reviews` that marks its responses, and a limit for it.
fn limited(requests: u32, unit: &str) -> String {
    format!(
        "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {{name: reviews, namespace: shop}}\nspec:\n  \
         parentRefs: [{{group: \"\", kind: Service, name: reviews}}]\n  rules:\n  \
         - filters: [{{type: ResponseHeaderModifier, responseHeaderModifier: {{set: [{{name: x-unit, value: {unit}}}]}}}}]\n    \
         backendRefs: [{{name: reviews, port: {HTTP}}}]\n---\n\
         apiVersion: gateway.envoyproxy.io/v1alpha1\nkind: BackendTrafficPolicy\nmetadata: {{name: reviews, namespace: shop}}\n\
         spec:\n  targetRefs: [{{group: gateway.networking.k8s.io, kind: HTTPRoute, name: reviews}}]\n  \
         rateLimit: {{type: Global, global: {{rules: [{{limit: {{requests: {requests}, unit: {unit}}}}}]}}}}\n"
    )
}

/// Whether the limit of that unit lets a call through. `None` if it does not apply yet.
async fn passes(proxy: SocketAddr, unit: &str) -> Option<bool> {
    let response =
        http::get_via_proxy(proxy, &format!("http://{}:{HTTP}/", host("reviews"))).await.expect("a response");
    if response.status == 429 {
        return Some(false);
    }
    assert_eq!(response.status, 200, "{}", response.body);
    (response.field("x-unit") == Some(unit)).then_some(true)
}

/// Returns the number of calls that pass, one per `pause`, until several in a row are refused.
async fn until_refused(proxy: SocketAddr, unit: &str, pause: Duration) -> usize {
    let mut passed = 0;
    let mut refused = 0;
    while refused < 20 {
        tokio::time::sleep(pause).await;
        match passes(proxy, unit).await {
            Some(true) => {
                passed += 1;
                refused = 0;
            }
            Some(false) => refused += 1,
            None => {}
        }
    }
    passed
}

/// Returns the calls that pass per second, after a warm-up. Seconds are aligned to the clock, as the limits' windows
/// are.
async fn rate(proxy: SocketAddr, unit: &str) -> usize {
    const SKIPPED: u64 = 3;
    const COUNTED: u64 = 3;
    let second = || SystemTime::now().duration_since(UNIX_EPOCH).expect("later").as_secs();
    let first = second() + SKIPPED;
    let mut passed = 0;
    while second() < first + COUNTED {
        let began = second();
        if passes(proxy, unit).await == Some(true) && began >= first {
            passed += 1;
        }
    }
    passed / usize::try_from(COUNTED).expect("few")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine"]
async fn a_global_limit_counts_the_calls_of_all_clusters() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    let _instances = [Workload::exported(&east, "reviews", 20).await, Workload::exported(&west, "reviews", 20).await];
    let clients = [Client::run(&east, "productpage", 30).await, Client::run(&west, "productpage", 30).await];
    let [in_east, in_west] = clients.each_ref().map(Client::outbound);

    // Quota that one cluster has used is unavailable to the other.
    for cluster in [&east, &west] {
        cluster.write("limit.yaml", &limited(300, "Day"));
    }
    let first = until_refused(in_east, "Day", Duration::ZERO).await;
    // The other cluster learns of the usage within half a second.
    let second = until_refused(in_west, "Day", Duration::from_millis(50)).await;
    assert!((295..=300).contains(&first) && second <= 40, "{first} and {second}");

    // Both get a share of each new window, even when the registry has no quorum: us-east has its only voter.
    for cluster in [&east, &west] {
        cluster.write("limit.yaml", &limited(100, "Second"));
    }
    for crashes in [false, true] {
        if crashes {
            east.crash().await;
        }
        let (first, second) = tokio::join!(rate(in_east, "Second"), rate(in_west, "Second"));
        assert!((25..=75).contains(&first) && (70..=110).contains(&(first + second)), "{first} and {second}");
    }
}
