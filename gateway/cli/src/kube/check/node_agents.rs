//! Checks that node agents are running if pods depend on them for traffic redirection.

use isthmus_config::kube::{NODE_AGENT, REDIRECTED_BY_NODE};
use isthmus_sources::SIDECAR_LABEL;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::{CheckFinding, Installation, error_finding};

impl Installation {
    /// The agents' DaemonSet, if it is installed.
    pub(super) async fn agent_daemon_set(&self) -> Result<Option<DaemonSet>, kube::Error> {
        Api::namespaced(self.client.clone(), NODE_AGENT).get_opt(NODE_AGENT).await
    }

    /// Returns an error finding if some node agents are not ready, or if pods need a node agent and none is installed.
    pub(super) async fn check_node_agents(&self) -> Option<CheckFinding> {
        if let Some(agents) = self.agent_daemon_set().await.ok()? {
            let status = agents.status.unwrap_or_default();
            let ready = status.number_ready;
            let all = status.desired_number_scheduled;
            let what = format!("{ready} of {all} node agents run; new pods with a sidecar wait on the other nodes");
            let remedy = format!("kubectl --context {} -n {NODE_AGENT} describe daemonsets,pods", self.context);
            return (ready < all || all == 0).then(|| error_finding(what, remedy));
        }
        let with_sidecar = ListParams::default().labels(SIDECAR_LABEL);
        let pods = Api::<Pod>::all(self.client.clone()).list_metadata(&with_sidecar).await.ok()?;
        let left = pods.iter().find(|pod| pod.annotations().contains_key(REDIRECTED_BY_NODE.0))?;
        let what = format!(
            "there is no node agent, and pods such as {}/{} cannot start again without one",
            left.namespace().unwrap_or_default(),
            left.name_any()
        );
        Some(error_finding(
            what,
            format!("create these pods again, or: {} --set inject.redirectBy=node", self.install()),
        ))
    }
}
