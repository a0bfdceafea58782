//! Any cluster can join: behind NAT, behind a proxy, with changing addresses.
//!
//! Each cluster is a network namespace attached to a router. The test's only thread runs in the router's namespace.

mod addresses;
mod connections;
mod hubs;
mod proxy;
mod relays;
mod standby;
mod way_out;

use std::fs;

use isthmus_tests::harness::{wait_for, wait_until};
use isthmus_tests::wan::RoutedWan;
use serde_json::Value;

use crate::federation::{Cluster, DOMAIN, port, text};
use crate::workload::{Client, Mesh, Offer, Workload, call};

/// Lets the test call a sidecar from the router.
pub(crate) const FROM_ROUTER: &str = "outbound_sources: [10.79.0.0/16]\n";

fn network(sites: u8) -> RoutedWan {
    RoutedWan::enter(sites).expect("network namespaces")
}

/// Starts the founder, `us-east`, at site 0.
pub(crate) async fn found(wan: &RoutedWan, extra: &str) -> Cluster {
    let mut east = Cluster::at_site("us-east", wan, 0, &format!("found: true\n{extra}"));
    east.start(None);
    east.ready().await;
    east
}

/// Starts a gateway with a token from `via`, and waits until it has the registry.
pub(crate) async fn join(mut cluster: Cluster, via: &Cluster) -> Cluster {
    cluster.start(Some(&via.join_token(cluster.name).await));
    wait_until(&format!("{} to have the registry", cluster.name), async || {
        cluster.admin("/v1/status").await.is_some_and(|status| status["clusters"]["up"].as_u64() >= Some(2))
    })
    .await;
    cluster
}

/// Changes a text in the configuration, for the next start.
fn reconfigure(cluster: &Cluster, from: &str, to: &str) {
    let config = fs::read_to_string(cluster.path("gateway.yaml")).expect("readable");
    assert!(config.contains(from), "{config}");
    fs::write(cluster.path("gateway.yaml"), config.replace(from, to)).expect("written");
}

/// The entry of `other` in the `cluster list` of `cluster`.
async fn listed(cluster: &Cluster, other: &str) -> Value {
    let all = cluster.admin("/v1/clusters").await.unwrap_or_default();
    all["clusters"].as_array().into_iter().flatten().find(|one| one["name"] == other).cloned().unwrap_or_default()
}

/// Waits until `cluster` reaches every gateway of `other` by `path`.
async fn wait_for_path(cluster: &Cluster, other: &str, path: &str) {
    wait_until(&format!("the path from {} to {other} to be {path}", cluster.name), async || {
        let gateways = listed(cluster, other).await["gateways"].clone();
        gateways.as_array().is_some_and(|all| all.iter().all(|gateway| gateway["path"] == path))
    })
    .await;
}

/// Waits for a problem that has all of `parts`, and returns it.
pub(crate) async fn wait_for_problem(cluster: &Cluster, parts: &[&str]) -> String {
    wait_for(&format!("{} to have a problem with {parts:?}", cluster.name), async || {
        let problems = cluster.admin("/v1/problems").await?;
        let mut reasons = problems["problems"].as_array()?.iter().map(|problem| text(&problem["reason"]));
        reasons.find(|reason| parts.iter().all(|part| reason.contains(part)))
    })
    .await
}

/// A cluster with a client, a service with a sidecar, and one without.
struct Site {
    cluster: Cluster,
    client: Client,
    services: [Workload; 2],
}

impl Site {
    async fn run(cluster: Cluster, [meshed, plain]: [&'static str; 2]) -> Self {
        let (meshed, plain, client) = tokio::join!(
            Workload::exported(&cluster, meshed, 20),
            Workload::run(&cluster, plain, 21, Mesh::None, Offer::Exported),
            Client::run_with(&cluster, "client", 30, FROM_ROUTER),
        );
        Self { cluster, client, services: [meshed, plain] }
    }

    /// Calls both services of `other`, from the sidecar and through the gateway. Each call arrives with its caller's
    /// identity.
    async fn assert_can_call(&self, other: &Self) {
        let own = format!("spiffe://{}.{DOMAIN}", self.cluster.name);
        let callers = [(self.client.outbound(), "ns/shop/sa/client"), (self.cluster.at(port::EGRESS), "gateway/gw-1")];
        for (proxy, caller) in callers {
            for Workload { service, .. } in &other.services {
                let what = format!("{service} to answer {own}/{caller}");
                let story = wait_for(&what, async || call(proxy, service).await.ok()).await;
                assert_eq!(story["caller"], format!("{own}/{caller}"), "{story}");
            }
        }
    }
}
