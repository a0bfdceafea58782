//! Removes gateways from the registry after their StatefulSet is scaled down.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use isthmus_model::health::Reach;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use k8s_openapi::api::apps::v1::StatefulSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use tokio::time::sleep;

use super::{InPod, LastFailure, LeaderInputs};

/// The chart's StatefulSet.
const STATEFUL_SET: &str = "isthmus";
/// How often the API server is polled while another gateway of this cluster is down.
const POLL_INTERVAL: Duration = Duration::from_secs(3);

fn ordinal(pod: &str) -> Option<i32> {
    pod.strip_prefix(STATEFUL_SET)?.strip_prefix('-')?.parse().ok()
}

impl InPod {
    /// Periodically removes scaled-down gateways from the registry, for as long as this gateway is the leader.
    pub(super) async fn reconcile_scale_down(&self, inputs: &LeaderInputs) {
        let mut last = LastFailure::default();
        loop {
            sleep(POLL_INTERVAL).await;
            if let Err(error) = self.remove_scaled_down_gateways(inputs).await
                && last.is_new(&error.to_string())
            {
                tracing::warn!(%error, "cannot remove scaled-down gateways from the registry; retrying");
            }
        }
    }

    async fn remove_scaled_down_gateways(&self, inputs: &LeaderInputs) -> anyhow::Result<()> {
        let registry = inputs.registry.borrow().clone();
        let peers = inputs.peers.borrow().clone();
        let is_up = |id: &NodeId| peers.get(id).is_some_and(|peer| peer.reach == Reach::Up);
        let down = registry
            .nodes()
            .iter()
            .filter(|(id, node)| node.cluster == inputs.cluster && node.gateway != self.pod.name && !is_up(id));
        let down: BTreeMap<i32, NodeId> =
            down.filter_map(|(id, node)| Some((ordinal(node.gateway.as_str())?, *id))).collect();
        if down.is_empty() {
            return Ok(());
        }
        let set = Api::<StatefulSet>::namespaced(self.client.clone(), NAMESPACE).get(STATEFUL_SET).await?;
        // Zero replicas mean that the cluster is switched off, so no gateway is removed.
        let Some(replicas) = set.spec.and_then(|spec| spec.replicas).filter(|replicas| *replicas > 0) else {
            return Ok(());
        };
        // Keep gateways whose pods still exist: a terminating pod still forwards sessions.
        let pods = Api::<Pod>::namespaced(self.client.clone(), NAMESPACE)
            .list(&ListParams::default().labels(GATEWAY_PODS))
            .await?;
        let present: BTreeSet<i32> = pods.iter().filter_map(|pod| ordinal(&pod.name_any())).collect();
        let nodes: BTreeSet<NodeId> =
            down.range(replicas..).filter(|(ordinal, _)| !present.contains(ordinal)).map(|(_, id)| *id).collect();
        if nodes.is_empty() {
            return Ok(());
        }
        // Check before proposing, because even a refused proposal adds an entry to the Raft log.
        registry.check_removal(&nodes)?;
        // The grace period is one certificate lifetime, so that the removal closes no sidecar connection early.
        let grace_secs = inputs.certificate_ttl.as_secs();
        inputs.replica.propose(Command::RemoveGateways { nodes, grace_secs }).await?;
        tracing::info!(replicas, "removed scaled-down gateways from the registry");
        Ok(())
    }
}
