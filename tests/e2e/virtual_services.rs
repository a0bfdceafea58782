//! Istio's rules for traffic, from a manifest to a workload's calls.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use isthmus_tests::harness::{http, wait_until};

use crate::federation::{Cluster, host, port, start};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, manifests};

/// Two subsets of `reviews`, as a beginner's guide has them.
const SUBSETS: &str = "
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: reviews, namespace: shop}
spec:
  host: reviews
  subsets:
  - {name: v1, labels: {version: v1}}
  - {name: v2, labels: {version: v2}}
";

/// A VirtualService for `reviews`, with rules in flow YAML.
fn rules(http: &str) -> String {
    format!(
        "apiVersion: networking.istio.io/v1\nkind: VirtualService\nmetadata: {{name: reviews, namespace: shop}}\n\
         spec: {{hosts: [reviews], http: [{http}]}}\n"
    )
}

/// Returns a rule's weighted destination.
fn to(subset: &str, weight: u32) -> String {
    format!("{{destination: {{host: reviews, subset: {subset}}}, weight: {weight}}}")
}

/// An instance of `reviews`: its name, the end of its address, and its version.
pub(crate) type Instance = (&'static str, u8, Mesh, &'static str);

/// The manifests of `reviews` in a cluster that has these instances.
pub(crate) fn reviews(cluster: &Cluster, instances: &[Instance]) -> String {
    let slice = |(name, number, mesh, version): &Instance| {
        let one = manifests(name, &[cluster.host(*number)], *mesh, Offer::Exported);
        let slice = one.split("---\n").nth(1).expect("a slice").to_owned();
        let labels = |rest: &str| format!("labels: {{kubernetes.io/service-name: {rest}}}");
        let slice = slice.replace(&format!("name: {name}-1"), &format!("name: {name}-2"));
        slice.replace(&labels(name), &labels(&format!("reviews, version: {version}")))
    };
    let service = manifests("reviews", &[], Mesh::Sidecar, Offer::Exported);
    let mut parts = service.split("---\n");
    let service = parts.next().expect("a service");
    let export = parts.nth(1).expect("an export");
    let slices = instances.iter().map(slice);
    [service.to_owned(), export.to_owned()].into_iter().chain(slices).collect::<Vec<_>>().join("---\n")
}

/// Counts the responses by version, and by status if that is not 200.
async fn answers(proxy: SocketAddr, path: &str, calls: usize) -> BTreeMap<String, usize> {
    let mut answers = BTreeMap::new();
    for _ in 0..calls {
        let response = http::get_via_proxy(proxy, &format!("http://{}:{HTTP}{path}", host("reviews"))).await;
        let response = response.expect("an answer");
        let story = response.json().unwrap_or_default();
        let answer = story["service"].as_str().map_or_else(|| response.status.to_string(), str::to_owned);
        *answers.entry(answer).or_default() += 1;
    }
    answers
}

/// Waits until every response in a series is `expected`.
async fn only(proxy: SocketAddr, path: &str, expected: &str) {
    wait_until(&format!("only {expected}"), async || {
        answers(proxy, path, 20).await.into_keys().collect::<Vec<_>>() == [expected]
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_virtual_service_splits_calls_between_subsets() {
    let [east] = start(["us-east"]).await;
    let _versions = [
        Workload::run(&east, "reviews-v1", 20, Mesh::Sidecar, Offer::Private).await,
        Workload::run(&east, "reviews-v2", 21, Mesh::Sidecar, Offer::Private).await,
    ];
    let versions = [("reviews-v1", 20, Mesh::Sidecar, "v1"), ("reviews-v2", 21, Mesh::Sidecar, "v2")];
    east.write("reviews.yaml", &reviews(&east, &versions));
    let client = Client::run(&east, "productpage", 30).await;
    wait_until("both versions", async || answers(client.outbound(), "/", 40).await.len() == 2).await;

    let split = format!("{{route: [{}, {}]}}", to("v1", 90), to("v2", 10));
    east.write("rules.yaml", &format!("{}---\n{SUBSETS}", rules(&split)));
    for way in [client.outbound(), east.at(port::EGRESS)] {
        // The rule sends one call in ten; an even split between two instances would not give so few of 100 by chance.
        wait_until("the rule", async || answers(way, "/", 100).await.get("reviews-v2").is_some_and(|few| *few < 30))
            .await;
        let answers = answers(way, "/", 1_000).await;
        let few = answers.get("reviews-v2").copied().unwrap_or_default();
        // Four standard deviations.
        assert!((62..=138).contains(&few) && answers["reviews-v1"] + few == 1_000, "{answers:?}");
    }

    // The first matching rule applies, although the second is more specific.
    let first = format!("{{match: [{{uri: {{prefix: /n}}}}], route: [{}]}}", to("v2", 1));
    let second = format!("{{match: [{{uri: {{exact: /new}}}}], route: [{}]}}", to("v1", 1));
    let abort = "{match: [{uri: {prefix: /broken}}], fault: {abort: {httpStatus: 555, percentage: {value: 100}}}}";
    let slow = format!(
        "{{match: [{{uri: {{prefix: /slow}}}}], fault: {{delay: {{fixedDelay: 0.3s, percentage: {{value: 100}}}}}}, route: [{}]}}",
        to("v2", 1)
    );
    let lost = format!("{{match: [{{uri: {{prefix: /lost}}}}], route: [{}]}}", to("v9", 1));
    let own = "{match: [{uri: {prefix: /own}}], directResponse: {status: 418, body: {string: no}}}";
    east.write(
        "rules.yaml",
        &format!("{}---\n{SUBSETS}", rules(&[&*first, &second, abort, &slow, &lost, own].join(", "))),
    );
    let way = client.outbound();
    for (path, expected) in
        [("/new", "reviews-v2"), ("/broken", "555"), ("/lost", "500"), ("/own", "418"), ("/elsewhere", "404")]
    {
        only(way, path, expected).await;
    }
    let began = Instant::now();
    assert_eq!(answers(way, "/slow", 1).await.into_keys().collect::<Vec<_>>(), ["reviews-v2"]);
    assert!(began.elapsed() >= Duration::from_millis(300));
    assert_eq!(east.status().await["problems"], 1, "the subset v9");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_subset_may_run_in_another_cluster() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let first = [("reviews-v1", 20, Mesh::Sidecar, "v1")];
    let others = [
        ("reviews-v2a", 21, Mesh::Sidecar, "v2"),
        ("reviews-v2b", 22, Mesh::Sidecar, "v2"),
        ("reviews-v3a", 23, Mesh::None, "v3"),
        ("reviews-v3b", 24, Mesh::None, "v3"),
    ];
    let mut running = Vec::new();
    for (cluster, instances) in [(&east, &first[..]), (&west, &others)] {
        for (name, number, mesh, _) in instances {
            running.push(Workload::run(cluster, name, *number, *mesh, Offer::Private).await);
        }
        cluster.write("reviews.yaml", &reviews(cluster, instances));
    }
    let client = Client::run(&east, "productpage", 30).await;

    // The guide's example: nine in ten calls stay here.
    let split = format!("{{route: [{}, {}]}}", to("v1", 90), to("v2", 10));
    let third = format!("{{match: [{{uri: {{prefix: /third}}}}], route: [{}]}}", to("v3", 1));
    let second = format!("{{match: [{{uri: {{prefix: /second}}}}], route: [{}]}}", to("v2", 1));
    let subsets = SUBSETS.replace("  subsets:\n", "  subsets:\n  - {name: v3, labels: {version: v3}}\n");
    let rules = rules(&[second, third, split].join(", "));
    east.write("rules.yaml", &format!("{rules}---\n{subsets}"));
    for way in [client.outbound(), east.at(port::EGRESS)] {
        for (path, version) in [("/second", "reviews-v2"), ("/third", "reviews-v3")] {
            wait_until(&format!("only {version}"), async || {
                answers(way, path, 20).await.keys().all(|name| name.starts_with(version))
            })
            .await;
        }
        let answers = answers(way, "/", 1_000).await;
        // Four standard deviations.
        assert!((862..=938).contains(&answers["reviews-v1"]), "{answers:?}");
        assert_eq!(answers.keys().filter(|name| !name.starts_with("reviews-v2")).count(), 1, "{answers:?}");
    }

    // A user stays with an instance there, with and without a sidecar.
    let hash = "  trafficPolicy: {loadBalancer: {consistentHash: {httpQueryParameterName: user}}}\n  subsets:\n";
    east.write("rules.yaml", &format!("{rules}---\n{}", subsets.replace("  subsets:\n", hash)));
    for way in [client.outbound(), east.at(port::EGRESS)] {
        for path in ["/second", "/third"] {
            wait_until("each user to stay with an instance, and both to have users", async || {
                let mut used = BTreeMap::new();
                for user in 0..20 {
                    let answers = answers(way, &format!("{path}?user={user}"), 5).await;
                    if answers.len() > 1 {
                        return false;
                    }
                    used.extend(answers);
                }
                used.len() == 2
            })
            .await;
        }
    }
}
