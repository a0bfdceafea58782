//! Checks the settings that Isthmus needs on clusters with Cilium, including GKE's Dataplane V2.

use std::collections::BTreeMap;

use isthmus_config::kube::NAMESPACE;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::ConfigMap;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kube::api::ListParams;
use kube::{Api, Client};

use super::preflight::parse_minor_version;
use super::{CheckFinding, installed_config, warning_finding};

/// The first Cilium minor versions that let a terminating endpoint become ready again, and that reliably enforce a
/// NetworkPolicy's `endPort`.
const REVIVES_ENDPOINTS_SINCE: u32 = 18;
const PORT_RANGES_SINCE: u32 = 17;
/// The names of the Cilium agent's DaemonSet, upstream and on GKE. Google builds its own agent, whose version says
/// little about its features.
const AGENT_DAEMON_SET: &str = "cilium";
const GKE_AGENT_DAEMON_SET: &str = "anetd";

/// Returns a finding for each missing setting that a cluster with Cilium needs. `install_command` is the command that
/// applies the chart.
pub(super) async fn check(client: &Client, install_command: &str) -> Vec<CheckFinding> {
    let mut findings = Vec::from_iter(check_socket_lb(client).await);
    let Some(version) = agent_minor_version(client).await else { return findings };
    let config = installed_config(client).await;
    if version < REVIVES_ENDPOINTS_SINCE && config.as_ref().is_none_or(|config| config["standby_endpoints"] != false) {
        let what = "this Cilium may keep an endpoint terminating, so that shares and evacuations do not apply when pods without a sidecar call a local name";
        findings.push(warning_finding(what, format!("{install_command} --set config.standby_endpoints=false")));
    }
    let policy = Api::<NetworkPolicy>::namespaced(client.clone(), NAMESPACE).get_metadata("isthmus").await;
    if version < PORT_RANGES_SINCE && (config.is_none() || policy.is_ok()) {
        let what =
            "this Cilium may ignore `endPort`, so that the chart's NetworkPolicy blocks imported services and Gateways";
        findings.push(warning_finding(what, format!("{install_command} --set networkPolicy=false")));
    }
    findings
}

fn select_by_name(name: &str) -> ListParams {
    ListParams::default().fields(&format!("metadata.name={name}"))
}

/// Returns the agents' minor version, which is 0 if it is unknown; `None` without Cilium.
async fn agent_minor_version(client: &Client) -> Option<u32> {
    let find = async |name| Api::<DaemonSet>::all(client.clone()).list(&select_by_name(name)).await.ok()?.items.pop();
    let Some(agents) = find(AGENT_DAEMON_SET).await else { return find(GKE_AGENT_DAEMON_SET).await.map(|_| 0) };
    let image = agents.spec?.template.spec?.containers.into_iter().next()?.image?;
    Some(image.split(':').find_map(parse_minor_version).unwrap_or(0))
}

/// Returns a warning if Cilium's socket load balancer translates Service addresses in `connect()`, before sidecars see
/// them.
async fn check_socket_lb(client: &Client) -> Option<CheckFinding> {
    let maps = Api::<ConfigMap>::all(client.clone()).list(&select_by_name("cilium-config")).await.ok()?;
    let what = "Cilium translates the addresses of Services before sidecars see them, so routes and failover do not apply to calls";
    let remedy = "set Cilium's Helm value socketLB.hostNamespaceOnly=true, and restart its agents";
    maps.into_iter()
        .filter_map(|map| map.data)
        .any(|data| has_socket_lb_in_pods(&data))
        .then(|| warning_finding(what, remedy))
}

/// Whether Cilium's socket load balancer is active in pods. The kube-proxy replacement enables it regardless of
/// `bpf-lb-sock` (`pkg/kpr/kpr.go`).
fn has_socket_lb_in_pods(config: &BTreeMap<String, String>) -> bool {
    let is_on = |key: &str| config.get(key).is_some_and(|value| ["true", "strict"].contains(&value.as_str()));
    (is_on("kube-proxy-replacement") || is_on("bpf-lb-sock")) && !is_on("bpf-lb-sock-hostns-only")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kube_proxy_replacement_enables_socket_lb_in_pods_unless_host_namespace_only() {
        let translates = |entries: &[(&str, &str)]| {
            has_socket_lb_in_pods(&entries.iter().map(|(key, value)| (key.to_string(), value.to_string())).collect())
        };
        assert!(translates(&[("kube-proxy-replacement", "true"), ("bpf-lb-sock", "false")]));
        assert!(!translates(&[("kube-proxy-replacement", "true"), ("bpf-lb-sock-hostns-only", "true")]));
        assert!(!translates(&[("kube-proxy-replacement", "false")]));
    }
}
