//! The arguments of `isthmus-proxy redirect`, from a pod's annotations: the own ones, Istio's and Linkerd's.

use std::collections::BTreeSet;

use isthmus_config::kube::{INCLUDED_NETWORKS, SKIPPED};
use isthmus_sources::INCLUDED_PORTS;
use serde_json::Value;

/// Returns the arguments of `isthmus redirect` for a pod. That command rejects invalid values, so the pod cannot start
/// with less protection.
pub(in crate::kube) fn arguments(annotations: &Value, user: u32) -> Vec<String> {
    let list = |name: &str| {
        let entries = annotations[name].as_str().filter(|text| text.trim() != "*")?.split(',').map(str::trim);
        Some(entries.filter(|entry| !entry.is_empty()).collect::<Vec<_>>())
    };
    let mut arguments = vec!["redirect".to_owned(), "--all".to_owned(), format!("--uid={user}")];
    arguments.extend(list(INCLUDED_NETWORKS).map(|networks| match networks.join(",") {
        networks if networks.is_empty() => format!("--skip-to-port=1-{}", u16::MAX),
        networks => format!("--to={networks}"),
    }));
    for (flag, names) in SKIPPED {
        let entries: Vec<&str> = names.into_iter().filter_map(list).flatten().collect();
        arguments.extend((!entries.is_empty()).then(|| format!("{flag}={}", entries.join(","))));
    }
    let included = list(INCLUDED_PORTS).and_then(|ports| ports.iter().map(|port| port.parse().ok()).collect());
    arguments.extend(included.map(|ports| format!("--skip-port={}", all_but(&ports))));
    arguments
}

/// Returns the ranges of all other ports.
fn all_but(ports: &BTreeSet<u16>) -> String {
    let bounds: Vec<u32> = [0].into_iter().chain(ports.iter().copied().map(u32::from)).chain([1 << 16]).collect();
    let gaps = bounds.windows(2).filter(|two| two[0] + 1 < two[1]);
    gaps.map(|two| format!("{}-{}", two[0] + 1, two[1] - 1)).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn istio_and_linkerd_annotations_become_redirect_arguments() {
        for (annotations, expected) in [
            (json!({"traffic.sidecar.istio.io/excludeOutboundPorts": "5432, 6379"}), "--skip-to-port=5432,6379"),
            (
                json!({"config.linkerd.io/skip-inbound-ports": "4000-4010", "isthmus.dev/skip-inbound-ports": "22"}),
                "--skip-port=22,4000-4010",
            ),
            (json!({INCLUDED_NETWORKS: "10.0.0.0/8,fd00::/8", INCLUDED_PORTS: "*"}), "--to=10.0.0.0/8,fd00::/8"),
            (json!({INCLUDED_NETWORKS: "", INCLUDED_PORTS: ""}), "--skip-to-port=1-65535 --skip-port=1-65535"),
            (json!({INCLUDED_PORTS: "81,80,443"}), "--skip-port=1-79,82-442,444-65535"),
        ] {
            assert_eq!(arguments(&annotations, 7)[3..].join(" "), expected);
        }
    }
}
