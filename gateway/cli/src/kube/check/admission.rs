//! Uses dry runs to find objects that the cluster's admission control rejects. Talos and AKS Automatic enforce rules
//! that no label shows.
//!
//! A dry run can also fail for other reasons, such as a quota or the user's permissions, so a rejection is reported
//! only if its message names the tested field.

use std::fmt::Debug;

use isthmus_config::kube::{INJECT_LABEL, NAMESPACE};
use k8s_openapi::NamespaceResourceScope;
use k8s_openapi::api::core::v1::{Pod, Service};
use kube::api::{ListParams, PostParams};
use kube::{Api, Client, Resource};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{CheckFinding, warning_finding};
use crate::kube::chart;

/// Creates an object with `spec` as a dry run. Returns the API server's rejection message if it mentions one of
/// `causes`.
async fn dry_run_rejection<K>(client: &Client, namespace: &str, spec: Value, causes: &[&str]) -> Option<String>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()> + Clone + Debug + DeserializeOwned + Serialize,
{
    let metadata = json!({ "name": "isthmus-check", "labels": { INJECT_LABEL: "disabled" } });
    let trial: K = serde_json::from_value(json!({ "metadata": metadata, "spec": spec })).ok()?;
    let dry_run = PostParams { dry_run: true, ..PostParams::default() };
    let created = Api::namespaced(client.clone(), namespace).create(&dry_run, &trial).await;
    let Err(kube::Error::Api(status)) = created else { return None };
    causes.iter().any(|cause| status.message.to_lowercase().contains(cause)).then_some(status.message)
}

/// Returns a pod spec that meets the Pod Security level `restricted`, except that it adds `capabilities`.
fn restricted_pod_spec(capabilities: &[&str]) -> Value {
    let security = json!({
        "runAsNonRoot": true,
        "allowPrivilegeEscalation": false,
        "seccompProfile": { "type": "RuntimeDefault" },
        "capabilities": { "drop": ["ALL"], "add": capabilities },
    });
    json!({ "containers": [{ "name": "check", "image": chart::release_image(), "securityContext": security }] })
}

/// Whether admission control in `namespace` rejects the init container that sets up traffic redirection.
pub(super) async fn refuses_redirection(client: &Client, namespace: &str) -> bool {
    dry_run_rejection::<Pod>(
        client,
        namespace,
        restricted_pod_spec(&["NET_ADMIN"]),
        &["capabilit", "net_admin", "baseline"],
    )
    .await
    .is_some()
}

/// Returns the warning for a namespace that forbids the redirecting init container. `install` is the command that
/// applies the chart.
pub(super) fn node_agents_warning(namespace: &str, install: &str) -> CheckFinding {
    let what = format!("pod security of namespace {namespace} forbids the redirection, which needs NET_ADMIN");
    warning_finding(what, format!("{install} --set inject.redirectBy=node"))
}

/// Returns a warning if the cluster rejects pods that tolerate every taint, as the node agents do by default.
pub(super) async fn check_tolerations(client: &Client, namespace: &str) -> Option<CheckFinding> {
    let mut spec = restricted_pod_spec(&[]);
    spec["tolerations"] = json!([{ "operator": "Exists" }]);
    let said = dry_run_rejection::<Pod>(client, namespace, spec, &["tolerat", "taint"]).await?;
    let what = format!("the cluster refuses pods that tolerate every taint, as the node agents do: {said}");
    Some(warning_finding(what, "list your nodes' taints in inject.agentTolerations: see docs/how-to/platforms.md"))
}

/// Returns a warning if the cluster rejects a Service with the same selector as an existing Service in `namespace`. The
/// Services of the chart and of Gateways all select the gateways' pods.
pub(super) async fn check_duplicate_selectors(client: &Client, namespace: &str) -> Option<CheckFinding> {
    const SERVICES_LISTED_MAX: u32 = 20;
    let services = Api::<Service>::namespaced(client.clone(), namespace)
        .list(&ListParams::default().limit(SERVICES_LISTED_MAX))
        .await;
    let specs = services.ok()?.into_iter().filter_map(|service| service.spec);
    let model = specs.max_by_key(|spec| spec.selector.is_some())?;
    let spec = json!({ "selector": model.selector, "ports": [{ "port": model.ports?.first()?.port }] });
    let said = dry_run_rejection::<Service>(client, namespace, spec, &["selector"]).await?;
    let what = format!("the cluster refuses Services with equal selectors, which the gateways need: {said}");
    Some(warning_finding(what, format!("exempt {NAMESPACE} from that policy: see docs/how-to/platforms.md")))
}
