//! Sidecar (`networking.istio.io`): the hosts that workloads may call.
//!
//! Most of these objects only spare Istio's sidecars the configuration of services that they never call. Sidecars here
//! ask for what they need, so such an object changes nothing.

use std::sync::Arc;

use isthmus_model::rules::external::{EGRESS_HOSTS_MAX, Egress, EgressHost};
use isthmus_model::service::selection::Labels;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::istio::{WorkloadSelector, hosts};
use super::{FieldError, label};

/// The manifest.
pub(crate) type Manifest = super::Manifest<Option<Spec>>;

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    workload_selector: Option<WorkloadSelector>,
    #[serde(default)]
    egress: Vec<ListenerSpec>,
    outbound_traffic_policy: Option<PolicySpec>,
    ingress: Option<Value>,
    inbound_connection_pool: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ListenerSpec {
    hosts: Vec<String>,
    port: Option<PortSpec>,
    bind: Option<Value>,
    capture_mode: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortSpec {
    number: u16,
    name: Option<String>,
    protocol: Option<String>,
    target_port: Option<Value>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PolicySpec {
    #[serde(default)]
    mode: OutboundMode,
    egress_proxy: Option<Value>,
}

#[derive(Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum OutboundMode {
    /// The default, because it has the number 0 in Istio's schema.
    #[default]
    RegistryOnly,
    AllowAny,
}

/// A Sidecar.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SidecarRecord {
    pub(crate) labels: Labels,
    pub(crate) created: i64,
    pub(crate) egress: Arc<Egress>,
    /// Whether the Sidecar sets `outboundTrafficPolicy`.
    pub(crate) has_outbound_policy: bool,
}

impl SidecarRecord {
    /// Returns the fallback for an invalid Sidecar that may restrict its workloads: they can call nothing.
    pub(super) fn closed(manifest: &Value, labels: Labels) -> Option<Self> {
        let mut fields = manifest["spec"].as_object().into_iter().chain(manifest.as_object()).flatten();
        let restricts = fields
            .any(|(name, policy)| name.to_ascii_lowercase().starts_with("outbound") && policy["mode"] != "ALLOW_ANY");
        // A list of hosts restricts only under a wider scope's `REGISTRY_ONLY`. Its fallback inherits that mode, and so
        // must not displace the Sidecar that sets it.
        let spec = &manifest["spec"];
        let has_scope = !labels.is_empty() || spec["workloadSelector"].is_null();
        let lists_hosts = has_scope && !spec["egress"].is_null();
        (restricts || lists_hosts).then(|| Self {
            labels,
            created: if restricts { i64::MIN } else { i64::MAX },
            has_outbound_policy: restricts,
            egress: Arc::new(Egress { registry_only: restricts, hosts: Vec::new() }),
        })
    }
}

/// Reads a Sidecar.
///
/// # Errors
/// If a host is invalid, or there are too many.
pub(crate) fn convert(manifest: Manifest, warnings: &mut Vec<FieldError>) -> Result<SidecarRecord, FieldError> {
    let created = manifest.created();
    let Spec { workload_selector, egress, outbound_traffic_policy: policy, ingress, inbound_connection_pool } =
        manifest.spec.unwrap_or_default();
    for (field, is_there) in [
        ("ingress", ingress.is_some()),
        ("inboundConnectionPool", inbound_connection_pool.is_some()),
        ("egressProxy", policy.as_ref().is_some_and(|policy| policy.egress_proxy.is_some())),
        ("bind", egress.iter().any(|listener| listener.bind.is_some())),
        ("captureMode", egress.iter().any(|listener| listener.capture_mode.is_some())),
    ] {
        warnings.extend(
            is_there
                .then(|| FieldError::about(field, format!("{field} has no effect: a sidecar's listeners are fixed"))),
        );
    }
    // Without listeners, all hosts are visible.
    let mut hosts = Vec::from_iter(egress.is_empty().then(EgressHost::default));
    for ListenerSpec { hosts: written, port, .. } in &egress {
        for text in written.iter().filter(|text| !text.starts_with("~/")) {
            hosts.push(EgressHost {
                port: port.as_ref().map(|port| port.number).filter(|port| *port > 0),
                ..host(text)?
            });
        }
    }
    if hosts.len() > EGRESS_HOSTS_MAX {
        return Err(FieldError::about("egress", format!("egress.hosts: {EGRESS_HOSTS_MAX} at most are possible")));
    }
    let has_outbound_policy = policy.is_some();
    let registry_only = policy.is_some_and(|policy| policy.mode == OutboundMode::RegistryOnly);
    let labels = workload_selector.map(|selector| selector.labels).unwrap_or_default();
    Ok(SidecarRecord { labels, created, has_outbound_policy, egress: Arc::new(Egress { registry_only, hosts }) })
}

fn host(text: &str) -> Result<EgressHost, FieldError> {
    let wrong =
        || FieldError::about(text, format!("egress.hosts: {text:?}: write namespace/host, such as ./* or shop/*"));
    let (namespace, host) = text.split_once('/').ok_or_else(wrong)?;
    let named = Some(namespace).filter(|namespace| !["*", "."].contains(namespace));
    Ok(EgressHost {
        namespace: named.map(|namespace| label("egress.hosts", namespace)).transpose()?,
        is_own: namespace == ".",
        host: hosts("egress.hosts", host)?,
        port: None,
    })
}
