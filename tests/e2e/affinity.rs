//! Session affinity, as callers in different clusters see it.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use isthmus_tests::harness::{http, wait_until};

use crate::federation::{host, port, start};
use crate::virtual_services::reviews;
use crate::workload::{Client, HTTP, Mesh, Offer, TCP, Workload, converse};

/// Enough that each of three instances gets one.
const USERS: usize = 60;

const RULE: &str = "
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: reviews, namespace: shop}
spec:
  host: reviews
  trafficPolicy:
    loadBalancer: {consistentHash: {httpQueryParameterName: user}}
    portLevelSettings:
    - {port: {number: 7000}, loadBalancer: {consistentHash: {useSourceIp: true}}}
";

/// Returns each user's instance; `None` if a call fails.
async fn instances_of_users(proxy: SocketAddr) -> Option<Vec<String>> {
    let mut instances = Vec::new();
    for user in 0..USERS {
        let url = format!("http://{}:{HTTP}/?user={user}", host("reviews"));
        let answer = http::get_via_proxy(proxy, &url).await.ok()?.json().ok()?;
        instances.push(answer["service"].as_str()?.to_owned());
    }
    Some(instances)
}

/// Returns the greetings of a series of TCP connections.
async fn greetings(proxy: SocketAddr) -> BTreeSet<String> {
    let mut greetings = BTreeSet::new();
    for _ in 0..20 {
        let stream = http::connect_via_proxy(proxy, &format!("{}:{TCP}", host("reviews"))).await.expect("a tunnel");
        greetings.insert(converse(stream).await.expect("a greeting"));
    }
    greetings
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn hash_key_maps_to_the_same_instance_from_all_clusters() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let instances = [("one", 21), ("two", 22), ("three", 23)].map(|(name, number)| (name, number, Mesh::Sidecar, "v1"));
    let mut running = Vec::new();
    for (name, number, mesh, _) in instances {
        running.push(Workload::run(&west, name, number, mesh, Offer::Private).await);
    }
    west.write("reviews.yaml", &reviews(&west, &instances));
    west.write("rule.yaml", RULE);
    east.write("rule.yaml", RULE);
    let remote = Client::run(&east, "productpage", 30).await;
    let local = Client::run(&west, "productpage", 30).await;

    for proxy in [remote.outbound(), local.outbound(), east.at(port::EGRESS)] {
        wait_until("the caller to agree with the instances' gateway", async || {
            let Some(expected) = instances_of_users(west.at(port::EGRESS)).await else { return false };
            BTreeSet::from_iter(&expected).len() == instances.len() && instances_of_users(proxy).await == Some(expected)
        })
        .await;
        wait_until("a client's connections to reach one instance", async || greetings(proxy).await.len() == 1).await;
    }
}
