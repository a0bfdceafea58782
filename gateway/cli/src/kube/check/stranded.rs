//! Finds gateway pods that are tied to a failed node, which may never recover.

use isthmus_config::kube::{GATEWAY_PODS, NAMESPACE};
use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod};
use kube::api::ListParams;
use kube::{Api, Client, ResourceExt};

use super::{CheckFinding, error_finding};

/// Returns a finding, with the replacement command, for each gateway that is tied to a failed node. Another gateway of
/// the cluster invites the replacement, which keeps the name.
pub(super) async fn check_gateways(client: &Client, context: &str) -> Vec<CheckFinding> {
    let pods =
        Api::<Pod>::namespaced(client.clone(), NAMESPACE).list(&ListParams::default().labels(GATEWAY_PODS)).await;
    let mut findings = Vec::new();
    for pod in pods.map(|pods| pods.items).unwrap_or_default() {
        let Some(why) = stranded_reason(client, &pod).await else { continue };
        let name = pod.name_any();
        let kubectl = format!("kubectl --context {context} -n {NAMESPACE}");
        findings.push(error_finding(
            format!("gateway {name} {why}. Start that node. If it is gone for good, and another gateway here has a quorum, replace it:"),
            format!("{kubectl} delete pvc/data-{name} pod/{name} --force --wait=false"),
        ));
    }
    findings
}

async fn stranded_reason(client: &Client, pod: &Pod) -> Option<String> {
    let conditions = pod.status.as_ref()?.conditions.as_deref()?;
    let has_reason =
        |reason| conditions.iter().any(|one| one.status == "False" && one.reason.as_deref() == Some(reason));
    let Some(node) = &pod.spec.as_ref()?.node_name else {
        let claims = Api::<PersistentVolumeClaim>::namespaced(client.clone(), NAMESPACE);
        let volume = claims.get(&format!("data-{}", pod.name_any())).await.ok()?.spec?.volume_name?;
        return has_reason("Unschedulable").then(|| format!("is Pending, and needs the node of its volume {volume}"));
    };
    let is_down = |node: Node| {
        let conditions = node.status.and_then(|status| status.conditions).unwrap_or_default();
        conditions.iter().any(|one| one.type_ == "Ready" && one.status != "True")
    };
    // Check the pod's `Unreachable` condition first: another gateway detects a lost node long before Kubernetes does.
    let is_lost =
        has_reason("Unreachable") || Api::<Node>::all(client.clone()).get_opt(node).await.ok()?.is_none_or(is_down);
    is_lost.then(|| format!("is on node {node}, which does not answer"))
}
