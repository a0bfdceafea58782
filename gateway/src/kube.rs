//! A gateway in a pod of the cluster that it serves.
//!
//! `external_address` finds the address at which other clusters reach the gateway, `siblings` finds the cluster's other
//! gateways, and `enroll` joins the federation or has `found` start it. `mcs` gives the federation's services addresses
//! in the cluster, and `dns` makes their names resolve. These modules use the objects of `deploy/chart`.
//!
//! The gateways share one load balancer, and each forwards the connections that are meant for another. Every gateway
//! injects sidecars (`webhook`, `inject`), answers readers (`queries`) and opens the ports of Gateways (`ingress`). Only
//! the holder of a Lease (`leader`) runs `mcs`, `dns`, `gateways`, `routes`, `policies`, `scale` and `unreachable`,
//! which write the cluster's objects.
//!
//! A pod without a sidecar connects to the ClusterIP of an imported service, which leads to a gateway port that
//! identifies the service. In a pod with a sidecar, nftables rules redirect every connection, and the sidecar asks the
//! gateway which service has that address. An init container installs these rules, or `node_agent` does.

mod admission;
mod dns;
mod enroll;
mod events;
mod external_address;
mod found;
mod gateways;
mod ingress;
mod inject;
mod invite;
mod leader;
mod lease;
mod mcs;
mod networks;
pub mod node_agent;
mod pods;
mod policies;
mod properties;
mod queries;
mod routes;
mod scale;
mod siblings;
mod status;
mod unreachable;
mod webhook;

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

pub use admission::POD_BYTES_MAX;
use anyhow::Context;
pub use dns::look_up;
pub(crate) use enroll::{CREDENTIAL_RETRY_DELAY, EnrollMethods};
pub use external_address::SERVICE as EAST_WEST_SERVICE;
pub use ingress::UnusableSecrets;
pub use invite::CreateToken;
use isthmus_config::{GatewayConfig, GatewayPod};
use isthmus_federation::dial::Siblings;
use isthmus_kubeconfig::KubeCluster;
use isthmus_model::name::TrustDomain;
use isthmus_model::name::host::HostPort;
use kube::Client;
pub use leader::LeaderInputs;
use leader::{BATCH_DELAY, FailureBackoff};
pub(crate) use networks::Networks;
pub(crate) use pods::CallerInstance;
pub(crate) use queries::KubernetesReader;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
pub use webhook::Injector;
pub(crate) use webhook::NOT_JOINED;

use crate::io::state_file::StateFile;
use crate::listeners::control::review::Reviewer;

/// How long a gateway accepts new connections after SIGTERM. Nodes and load balancers learn only at that moment that
/// its pod is terminating, and need most of this time to stop sending it connections. Without open requests, the
/// gateway exits a second later.
pub const LEAVE_AFTER: Duration = Duration::from_secs(28);
/// The read timeout for the API server's responses. It exceeds the interval of watch bookmarks, one minute.
const READ_WITHIN: Duration = Duration::from_secs(90);

/// The gateway's pod, a Kubernetes client, and watches of the cluster's state. Cheap to clone.
#[derive(Clone)]
pub struct InPod {
    pod: GatewayPod,
    client: Client,
    /// The names and addresses at which other clusters reach this gateway, once known.
    pub external_addresses: watch::Receiver<Option<Vec<HostPort>>>,
    /// The addresses of this cluster's other gateways.
    pub siblings: Siblings,
    /// The siblings that accept new connections.
    pub ready_siblings: watch::Receiver<Arc<BTreeSet<SocketAddr>>>,
    pub(crate) networks: watch::Receiver<Networks>,
    /// The setting `standby_endpoints`.
    has_standby_endpoints: bool,
}

/// The last failure's reason, so that each is logged once.
#[derive(Default)]
struct LastFailure(String);

impl LastFailure {
    /// Whether this reason is new.
    fn is_new(&mut self, reason: &str) -> bool {
        let is_new = self.0 != reason;
        if is_new {
            reason.clone_into(&mut self.0);
        }
        is_new
    }
}

/// A client with the pod's service account.
async fn client() -> anyhow::Result<Client> {
    let cluster = KubeCluster::for_controller(READ_WITHIN)
        .context("cannot find the Kubernetes API: check that the pod has a service account")?;
    cluster.client().await.context("cannot use the Kubernetes API")
}

impl InPod {
    /// Returns a reviewer that verifies service account tokens with the API server.
    #[must_use]
    pub fn reviewer(&self, domain: &TrustDomain) -> Reviewer {
        Reviewer::new(self.client.clone(), domain)
    }

    /// Starts to watch the external address, the other gateways and the address ranges, until `shutdown`.
    ///
    /// # Errors
    /// When the pod has no service account.
    pub async fn watch(pod: GatewayPod, config: &GatewayConfig, shutdown: &CancellationToken) -> anyhow::Result<Self> {
        let client = client().await?;
        let (publish, external_addresses) = watch::channel(config.advertise.clone().map(|advertise| advertise.0));
        if config.advertise.is_none() {
            let following = external_address::poll_external_hosts(client.clone(), pod.node_ip, publish);
            tokio::spawn(shutdown.clone().run_until_cancelled_owned(following));
        }
        let file = StateFile::new(&config.data_dir, siblings::FILE);
        let (addresses, siblings) = watch::channel(Arc::new(file.load()));
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(file.save_changes(siblings.clone())));
        let (ready, ready_siblings) = watch::channel(Arc::default());
        let port = config.listen.east_west.port();
        let following = siblings::follow(client.clone(), pod.name.clone(), port, addresses, ready);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(following));
        let (cidrs, networks) = watch::channel(Networks::default());
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(networks::poll(client.clone(), cidrs)));
        Ok(Self {
            pod,
            client,
            external_addresses,
            siblings,
            ready_siblings,
            networks,
            has_standby_endpoints: config.objects.standby_endpoints,
        })
    }
}
