//! Takes a gateway whose node has lost its power out of the cluster's Services, a minute before Kubernetes would.
//!
//! The holder of the Lease marks the pod as not ready, as the node controller does later. This affects every Service
//! that selects gateway pods, including the Services of the webhook and of Gateways, and a live kubelet reverts it.
//! Managing EndpointSlices directly would need Services without selectors, which have no endpoints while an earlier
//! version is upgraded or restored.
//!
//! A gateway that reaches no other gateway of its cluster (sibling) may itself be partitioned. It therefore runs a
//! liveness check through the Kubernetes API: it clears a condition of the sibling's pod, which a live sibling sets
//! again.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::Registry;
use isthmus_proxy::net::socket::connect;
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use kube::api::{ListParams, Patch, PatchParams};
use kube::{Api, Error, ResourceExt};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::InPod;
use super::siblings::{has_pending_liveness_check, is_ready, set_present};
use crate::peering::paths::publish_if_changed;

/// How often the health of the cluster's other gateways is read.
const HEALTH_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The timeout of a TCP probe: long enough for Linux to retransmit a lost SYN once.
const PROBE_TIMEOUT: Duration = Duration::from_millis(1_200);
/// The timeout of a liveness check, including its two requests to the API server.
const LIVENESS_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// The pause between two probes of a sibling that stays down.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The siblings whose nodes do not answer.
pub(super) type UnreachableSiblings = watch::Receiver<Arc<BTreeMap<Label, SocketAddr>>>;

impl InPod {
    /// Probes the siblings whose health stream has ended, until the returned receiver is dropped. A gateway that is
    /// only busy or restarting passes the probe, because its kernel accepts or refuses the connection.
    pub(super) fn find_unreachable(
        &self,
        cluster: ClusterName,
        registry: watch::Receiver<Arc<Registry>>,
        peers: watch::Receiver<Arc<PeerTable>>,
    ) -> UnreachableSiblings {
        let own = self.clone();
        let (sender, unreachable) = watch::channel(Arc::default());
        tokio::spawn(async move {
            while !sender.is_closed() {
                let siblings = own.siblings.borrow().clone();
                let registry = registry.borrow().clone();
                let peers = peers.borrow().clone();
                let reach = |name: &Label| Some(peers.get(&registry.member(&cluster, name)?.0)?.reach);
                let has_witness = siblings.keys().any(|name| reach(name) == Some(Reach::Up));
                let mut down = BTreeMap::clone(&siblings);
                down.retain(|name, _| reach(name) == Some(Reach::Down));
                let pause = if down.is_empty() { HEALTH_POLL_INTERVAL } else { PROBE_INTERVAL };
                let probes = down.into_iter().map(|sibling| own.confirm_unreachable(sibling, has_witness));
                let mut silent: BTreeMap<_, _> = join_all(probes).await.into_iter().flatten().collect();
                // Report nothing if most of the cluster is unreachable, or all of several peers are: this gateway is
                // then more likely partitioned itself.
                let is_alone = peers.len() > 1 && !peers.values().any(|peer| peer.has_health_stream());
                if is_alone || 2 * silent.len() > siblings.len() + 1 {
                    silent.clear();
                }
                publish_if_changed(&sender, silent);
                sleep(pause).await;
            }
        });
        unreachable
    }

    /// Returns `sibling` if its node does not answer a TCP probe. If no other sibling is up, it must also fail the
    /// liveness check.
    async fn confirm_unreachable(
        &self,
        sibling: (Label, SocketAddr),
        has_live_sibling: bool,
    ) -> Option<(Label, SocketAddr)> {
        let pods = self.pods();
        let name = sibling.0.as_str();
        let roll_call = async {
            set_present(&pods, name, false).await?;
            sleep(PROBE_TIMEOUT).await;
            let found = pods.list(&ListParams::default().fields(&format!("metadata.name={name}"))).await;
            found.map(|found| found.iter().any(has_pending_liveness_check))
        };
        let is_absent =
            async { has_live_sibling || matches!(timeout(LIVENESS_CHECK_TIMEOUT, roll_call).await, Ok(Ok(true))) };
        let (connected, is_absent) = tokio::join!(connect(sibling.1, PROBE_TIMEOUT), is_absent);
        let is_silent = matches!(
            connected.err()?.kind(),
            ErrorKind::TimedOut | ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable
        );
        (is_silent && is_absent).then_some(sibling)
    }

    /// Returns the pods in `unreachable` that are still marked ready. Empty if this gateway's own pod is not ready,
    /// because one ready pod must remain.
    pub(super) async fn pods_to_remove(&self, unreachable: &BTreeMap<Label, SocketAddr>) -> Result<Vec<Pod>, Error> {
        if unreachable.is_empty() {
            return Ok(Vec::new());
        }
        let mut pods = self.pods().list(&ListParams::default().labels(GATEWAY_PODS)).await?.items;
        pods.retain(is_ready);
        let is_own_ready = pods.iter().any(|pod| pod.name_any() == self.pod.name.as_str());
        let ip = |pod: &Pod| pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok();
        pods.retain(|pod| is_own_ready && unreachable.values().any(|address| Some(address.ip()) == ip(pod)));
        Ok(pods)
    }

    /// Marks a pod as not ready, unless it has changed since it was read.
    pub(super) async fn mark_unready(&self, pod: &Pod) {
        let condition = json!({
            "type": "Ready", "status": "False", "reason": "Unreachable", "lastTransitionTime": Time(Timestamp::now()),
            "message": format!("its node does not answer gateway {}", self.pod.name),
        });
        let patch = json!({ "metadata": { "resourceVersion": pod.resource_version() }, "status": { "conditions": [condition] } });
        let pod = pod.name_any();
        match self.pods().patch_status(&pod, &PatchParams::default(), &Patch::Strategic(patch)).await {
            Ok(_) => {
                tracing::warn!(pod, "took a gateway out of the cluster's Services, because its node does not answer")
            }
            Err(error) => {
                tracing::warn!(pod, %error, "cannot take an unreachable gateway out of the cluster's Services")
            }
        }
    }

    fn pods(&self) -> Api<Pod> {
        Api::namespaced(self.client.clone(), NAMESPACE)
    }
}
