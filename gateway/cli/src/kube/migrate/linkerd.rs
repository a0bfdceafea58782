//! The plan's remarks about Linkerd's pods, Services and policies. Pure.

use isthmus_model::service::OPAQUE_PORTS;
use isthmus_sources::{ClusterSurvey, Remark};
use serde_json::Value;

use super::workload::{containers, entries, variable};

/// Linkerd's injector also writes it by itself, on pods and Services with one of its default opaque ports.
const OPAQUE_ANNOTATION: &str = "config.linkerd.io/opaque-ports";
/// The labels of the pods and objects that belong to Linkerd itself.
const PARTS: [&str; 2] = ["linkerd.io/control-plane-component", "linkerd.io/extension"];
const DEFAULT_POLICY: &str = "LINKERD2_PROXY_INBOUND_DEFAULT_POLICY";
/// The default policies that admit the cluster's pods without an identity.
const ADMITTING: [&str; 3] = ["all-unauthenticated", "cluster-unauthenticated", "audit"];
const REFUSAL: &str = "until its pods move, they answer moved callers with 403, unless a policy of Linkerd admits clients \
                       without an identity";

/// Whether a pod or an object belongs to Linkerd itself, and so goes away with it.
pub(super) fn is_part(object: &Value) -> bool {
    PARTS.iter().any(|label| object["metadata"]["labels"][*label].is_string())
}

/// Whether a pod or a Server refuses callers without an identity, unless a policy admits them.
pub(super) fn refuses_plaintext(object: &Value) -> bool {
    let policy = match object["kind"].as_str() {
        Some("Server") => object["spec"]["accessPolicy"].as_str().or(Some("deny")),
        _ => variable(object, DEFAULT_POLICY),
    };
    policy.is_some_and(|policy| !ADMITTING.contains(&policy))
}

/// Returns what changes for a pod, apart from its annotations.
pub(super) fn of_pod(pod: &Value) -> Vec<Remark> {
    let mut remarks = Vec::new();
    if let Some(policy) =
        variable(pod, DEFAULT_POLICY).filter(|policy| !["all-unauthenticated", "audit"].contains(policy))
    {
        let instead = "write a PeerAuthentication or an AuthorizationPolicy";
        remarks.push(Remark::error(format!("Linkerd's default policy {policy} protects nothing here: {instead}")));
    }
    remarks.extend(refuses_plaintext(pod).then(|| Remark::warning(REFUSAL)));
    if pod["metadata"]["annotations"]["linkerd.io/created-by"].as_str().is_some_and(|by| by.starts_with("linkerd/cli"))
    {
        remarks.push(Remark::error("its manifest contains Linkerd's sidecar: remove that with `linkerd uninject`"));
    }
    let applications = containers(pod).filter(|container| container["name"] != "linkerd-proxy");
    let mut words = applications.flat_map(|container| [&container["command"], &container["args"]]);
    if words.any(|words| words.to_string().contains("linkerd-await")) {
        remarks
            .push(Remark::error("linkerd-await would wait for Linkerd's sidecar for ever: remove it from the command"));
    }
    remarks
}

/// Whether an annotation of a pod only names ports that are opaque here too.
pub(super) fn is_default((name, value): (&str, &str)) -> bool {
    name == OPAQUE_ANNOTATION
        && value.split(',').all(|port| port.trim().parse().is_ok_and(|port| OPAQUE_PORTS.contains(&port)))
}

/// Returns what changes because of Linkerd's settings on an object.
pub(super) fn remarks_for_object(object: &Value, survey: &ClusterSurvey) -> Vec<Remark> {
    let all = entries(&object["metadata"]["annotations"]).chain(entries(&object["metadata"]["labels"]));
    let remark = |(name, value): (&str, &str)| {
        let instead = match name.split_once(".linkerd.io/")? {
            ("retry" | "timeout", _) => "write `retry` and `timeouts` into an HTTPRoute".to_owned(),
            ("balancer", _) => "write `outlierDetection` into a DestinationRule".to_owned(),
            ("mirror", "exported" | "federated") => "create a ServiceExport".to_owned(),
            ("mirror", "mirrored-service") => "join the clusters, and call the service by its global name".to_owned(),
            ("config", "opaque-ports") => {
                let port = survey.inspected_ports(object).into_iter().find(|port| lists(value, *port))?;
                format!("give port {port} `appProtocol: tcp`")
            }
            _ => return None,
        };
        Some(Remark::error(format!("{name} has no effect: {instead}")))
    };
    all.filter_map(remark).chain(refuses_plaintext(object).then(|| Remark::warning(REFUSAL))).collect()
}

/// Whether a list of ports and ranges, such as `25,4000-4010`, has `port`.
fn lists(list: &str, port: u16) -> bool {
    list.split(',').any(|range| {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!((first.trim().parse(), last.trim().parse()), (Ok(first), Ok(last)) if (first..=last).contains(&port))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn port_lists_support_ranges() {
        assert!([25, 4000, 4005, 4010].iter().all(|port| lists("25, 4000-4010", *port)));
        assert!(![26, 3999, 4011].iter().any(|port| lists("25, 4000-4010,http", *port)));
    }
}
