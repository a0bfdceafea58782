//! Finds the pods that match a name given by an operator.

use std::net::IpAddr;
use std::time::Duration;

use isthmus_model::name::spiffe::WorkloadName;
use isthmus_sources::{ISTIO_TLS_LABEL, SIDECAR_LABEL};
use k8s_openapi::api::core::v1::Pod;
use kube::api::ListParams;
use kube::{Api, ResourceExt};
use tokio::time::timeout;

use super::InPod;

/// The maximum number of pods listed in a namespace, and the timeout of the list request.
const PODS_MAX: u32 = 1_000;
const LIST_TIMEOUT: Duration = Duration::from_secs(3);

/// A pod or machine of a caller.
pub(crate) struct CallerInstance {
    pub(crate) address: IpAddr,
    /// Whether the instance is configured to have an Isthmus sidecar.
    pub(crate) has_sidecar: bool,
    /// The instance's identity, if it has an Istio sidecar.
    pub(crate) istio: Option<WorkloadName>,
}

impl InPod {
    /// Returns the running pods with this name, service account or `app` label, or of the workload with this name.
    /// Empty if the API server does not answer.
    pub(crate) async fn pods_named(&self, name: &WorkloadName) -> Vec<CallerInstance> {
        let pods: Api<Pod> = Api::namespaced(self.client.clone(), name.namespace.as_str());
        let running = ListParams::default().fields("status.phase=Running").limit(PODS_MAX);
        let pods = timeout(LIST_TIMEOUT, pods.list(&running)).await.into_iter().flatten().flatten();
        let instance = |pod: Pod| {
            let account = pod.spec.as_ref()?.service_account_name.as_ref()?;
            let labels = pod.labels();
            // A ReplicaSet's name is its Deployment's name followed by the pod template hash.
            let hash = labels.get("pod-template-hash").map(|hash| format!("-{hash}")).unwrap_or_default();
            let owners = pod.owner_references().iter().filter_map(|owner| owner.name.strip_suffix(&hash));
            let own = [pod.metadata.name.as_ref(), Some(account), labels.get("app")].into_iter().flatten();
            own.map(String::as_str).chain(owners).find(|known| *known == name.service_account.as_str())?;
            let istio = account.parse().ok().filter(|_| labels.contains_key(ISTIO_TLS_LABEL.0));
            Some(CallerInstance {
                address: pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?,
                has_sidecar: labels.contains_key(SIDECAR_LABEL),
                istio: istio.map(|service_account| WorkloadName { service_account, ..name.clone() }),
            })
        };
        pods.filter_map(instance).collect()
    }
}
