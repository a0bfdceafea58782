//! Follows the address ranges of the cluster's Services and pods. Sidecars need them while no gateway answers.

use std::time::Duration;

use ipnet::IpNet;
use k8s_openapi::api::core::v1::Node;
use k8s_openapi::api::networking::v1::ServiceCIDR;
use kube::api::ListParams;
use kube::{Api, Client, Error};
use tokio::sync::watch;
use tokio::time::sleep;

/// The interval of polling, and the pause after a failure.
const INTERVAL: Duration = Duration::from_secs(600);
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// The nodes of one response. Each lists its images, in some 20 kB.
const NODES_PER_PAGE: u32 = 100;
/// The most ranges of pods, after adjacent ones are joined. They are written into every pod.
const POD_CIDRS_MAX: usize = 256;

/// The address ranges, as far as they are known.
#[derive(Clone, Debug, Default)]
pub(super) struct Networks {
    pub(super) services: Vec<String>,
    /// Empty if the network plug-in assigns addresses by itself, as on EKS.
    pub(super) pods: Vec<String>,
}

/// Publishes the ranges for ever.
pub(super) async fn follow(client: Client, publish: watch::Sender<Networks>) {
    let services = async {
        loop {
            pause_after(of_services(&client).await.map(|found| publish.send_modify(|all| all.services = found))).await;
        }
    };
    let pods = async {
        loop {
            pause_after(of_pods(&client).await.map(|found| publish.send_modify(|all| all.pods = found))).await;
        }
    };
    tokio::join!(services, pods);
}

async fn pause_after(listed: Result<(), Error>) {
    let listed = listed.inspect_err(|error| tracing::debug!(%error, "cannot list the cluster's address ranges"));
    sleep(if listed.is_ok() { INTERVAL } else { RETRY_PAUSE }).await;
}

async fn of_services(client: &Client) -> Result<Vec<String>, Error> {
    let list = Api::<ServiceCIDR>::all(client.clone()).list(&ListParams::default()).await?;
    Ok(list.items.into_iter().filter_map(|cidr| cidr.spec?.cidrs).flatten().collect())
}

async fn of_pods(client: &Client) -> Result<Vec<String>, Error> {
    let (mut page, mut networks) = (ListParams::default().limit(NODES_PER_PAGE), Vec::new());
    loop {
        let list = Api::<Node>::all(client.clone()).list(&page).await?;
        let written = list.items.into_iter().filter_map(|node| node.spec?.pod_cidrs).flatten();
        networks.extend(written.filter_map(|network| network.parse::<IpNet>().ok()));
        page.continue_token = list.metadata.continue_.filter(|token| !token.is_empty());
        if page.continue_token.is_none() {
            return Ok(IpNet::aggregate(&networks).iter().take(POD_CIDRS_MAX).map(IpNet::to_string).collect());
        }
    }
}
