//! Polls the cluster's Service and pod CIDRs, and the addresses of its nodes. Sidecars need the CIDRs while no gateway
//! is reachable.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use http::StatusCode;
use ipnet::IpNet;
use isthmus_config::kube::NAMESPACE;
use k8s_openapi::api::core::v1::{Node, Service};
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::{ListParams, PostParams};
use kube::{Api, Client, Error};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::sleep;

/// The interval of polling, and the pause after a failure.
const POLL_INTERVAL: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The page size for listing nodes. A Node takes about 20 kB, because it lists its images.
const NODES_PER_PAGE: u32 = 100;
/// The maximum number of pod CIDRs after aggregation. The list is written into every injected pod.
const POD_CIDRS_MAX: usize = 256;

/// The address ranges, as far as they are known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Networks {
    pub(crate) services: Vec<IpNet>,
    /// Empty if the network plug-in assigns addresses by itself, as on EKS.
    pub(crate) pods: Vec<IpNet>,
    /// The internal and external addresses of the nodes.
    pub(crate) nodes: BTreeSet<IpAddr>,
}

/// Polls and publishes the CIDRs. Never returns.
pub(super) async fn poll(client: Client, publish: watch::Sender<Networks>) {
    let services = async {
        loop {
            wait_for_next_poll(
                service_cidrs(&client).await.map(|found| publish.send_modify(|all| all.services = found)),
            )
            .await;
        }
    };
    let pods = async {
        loop {
            let listed = list_nodes(&client).await;
            wait_for_next_poll(listed.map(|found| publish.send_modify(|all| (all.pods, all.nodes) = found))).await;
        }
    };
    tokio::join!(services, pods);
}

async fn wait_for_next_poll(listed: Result<(), Error>) {
    let listed = listed.inspect_err(|error| tracing::debug!(%error, "cannot list the cluster's address ranges"));
    sleep(if listed.is_ok() { POLL_INTERVAL } else { RETRY_PAUSE }).await;
}

async fn service_cidrs(client: &Client) -> Result<Vec<IpNet>, Error> {
    match Api::<ServiceCIDR>::all(client.clone()).list(&ListParams::default()).await {
        Err(Error::Api(status)) if status.code == StatusCode::NOT_FOUND => probe_service_cidrs(client).await,
        list => {
            let written = list?.items.into_iter().filter_map(|cidr| cidr.spec?.cidrs).flatten();
            Ok(written.filter_map(|network| network.parse().ok()).collect())
        }
    }
}

/// Finds the Service CIDRs on Kubernetes before 1.33, which has no ServiceCIDR API. Dry-runs a Service with an
/// out-of-range ClusterIP, and reads the valid range from the error (`pkg/registry/core/service/ipallocator`).
async fn probe_service_cidrs(client: &Client) -> Result<Vec<IpNet>, Error> {
    let services = Api::<Service>::namespaced(client.clone(), NAMESPACE);
    let mut ranges = Vec::new();
    // Addresses for documentation (RFC 5737, RFC 3849).
    for address in ["192.0.2.1", "2001:db8:ffff::1"] {
        let trial = json!({ "metadata": { "name": "isthmus-range" }, "spec": { "clusterIP": address, "ports": [{ "port": 1 }] } });
        let trial = serde_json::from_value(trial).map_err(Error::SerdeError)?;
        match services.create(&PostParams { dry_run: true, ..PostParams::default() }, &trial).await {
            Err(Error::Api(status)) if status.is_invalid() => ranges.extend(cidr_from_error(&status.message)),
            created => drop(created?),
        }
    }
    Ok(ranges)
}

fn cidr_from_error(refusal: &str) -> Option<IpNet> {
    refusal.rsplit_once("The range of valid IPs is ")?.1.parse().ok()
}

/// Returns the pod CIDRs and the addresses of all nodes.
async fn list_nodes(client: &Client) -> Result<(Vec<IpNet>, BTreeSet<IpAddr>), Error> {
    let mut page = ListParams::default().limit(NODES_PER_PAGE);
    let mut networks = Vec::new();
    let mut addresses = BTreeSet::new();
    loop {
        let list = Api::<Node>::all(client.clone()).list(&page).await?;
        for node in list.items {
            let written = node.spec.and_then(|spec| spec.pod_cidrs).unwrap_or_default();
            networks.extend(written.iter().filter_map(|network| network.parse::<IpNet>().ok()));
            let own = node.status.and_then(|status| status.addresses).unwrap_or_default();
            addresses.extend(own.iter().filter_map(|own| own.address.parse::<IpAddr>().ok()));
        }
        page.continue_token = list.metadata.continue_.filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            return Ok((IpNet::aggregate(&networks).into_iter().take(POD_CIDRS_MAX).collect(), addresses));
        }
    }
}

#[cfg(test)]
mod tests {
    use http::{Method, Request, Response};
    use kube::client::Body;

    use super::*;

    /// Mocks the API server of an IPv4-only Kubernetes 1.30 cluster.
    async fn old_server(request: Request<Body>) -> Result<Response<Body>, http::Error> {
        if request.method() == Method::GET {
            return Response::builder().status(404).body(Body::empty());
        }
        assert!(request.uri().to_string().contains("dryRun=All"));
        let sent = request.into_body().collect_bytes().await.expect("a body");
        let message = match String::from_utf8_lossy(&sent).contains("192.0.2.1") {
            true => "the provided IP (192.0.2.1) is not in the valid range. The range of valid IPs is 10.96.0.0/16",
            false => "may not use IPv6 on a cluster which is not configured for it",
        };
        let status = json!({ "status": "Failure", "reason": "Invalid", "code": 422, "message": message });
        Response::builder().status(422).body(status.to_string().into_bytes().into())
    }

    #[tokio::test]
    async fn service_range_is_read_from_dry_run_error_without_service_cidr_api() {
        let client = Client::new(tower::service_fn(old_server), "default");
        assert_eq!(
            service_cidrs(&client).await.expect("answered"),
            ["10.96.0.0/16".parse::<IpNet>().expect("a network")]
        );
    }
}
