//! The conditions under which a pod can have a sidecar, and the annotations that it follows.

use isthmus_sources::EXCLUDED_PORTS;
use serde_json::Value;

use super::INJECT_LABEL;

/// The sidecar's container.
pub const SIDECAR_CONTAINER: &str = "isthmus-proxy";
/// The annotation, as key and value, that marks pods whose traffic the node agent redirects.
pub const REDIRECTED_BY_NODE: (&str, &str) = ("isthmus.dev/redirected-by", "node");
/// The namespace of the nodes' agents, and the name of their DaemonSet.
pub const NODE_AGENT: &str = "isthmus-node";
/// Istio's label, and annotation, for pods.
pub const ISTIO_INJECT: &str = "sidecar.istio.io/inject";
/// Linkerd's annotation for pods and namespaces.
pub const LINKERD_INJECT: &str = "linkerd.io/inject";
/// Sidecars of other meshes. Two in one pod would redirect each other.
pub const OTHER_MESHES: [&str; 2] = ["istio-proxy", "linkerd-proxy"];

/// Each flag of `isthmus-proxy redirect`, with the annotations whose lists it gets.
pub const SKIPPED: [(&str, [&str; 3]); 3] = [
    ("--skip-port", ["isthmus.dev/skip-inbound-ports", EXCLUDED_PORTS, "config.linkerd.io/skip-inbound-ports"]),
    (
        "--skip-to-port",
        [
            "isthmus.dev/skip-outbound-ports",
            "traffic.sidecar.istio.io/excludeOutboundPorts",
            "config.linkerd.io/skip-outbound-ports",
        ],
    ),
    (
        "--skip-to",
        [
            "isthmus.dev/skip-outbound-cidrs",
            "traffic.sidecar.istio.io/excludeOutboundIPRanges",
            "config.linkerd.io/skip-subnets",
        ],
    ),
];
/// Istio's list of the networks that are redirected: `*` means all, and an empty one none.
pub const INCLUDED_NETWORKS: &str = "traffic.sidecar.istio.io/includeOutboundIPRanges";

/// The index of the container `name` in a list of a pod's specification.
#[must_use]
pub fn container_index(containers: &Value, name: &str) -> Option<usize> {
    containers.as_array()?.iter().position(|container| container["name"] == name)
}

/// The sidecar of another mesh.
#[must_use]
pub fn other_mesh(spec: &Value) -> Option<&'static str> {
    let is_there =
        |name: &&str| ["containers", "initContainers"].iter().any(|list| container_index(&spec[*list], name).is_some());
    OTHER_MESHES.into_iter().find(is_there)
}

/// Whether a pod's `metadata` declines a sidecar, also in the words of Istio or Linkerd. The own label has precedence,
/// then Istio's label (`pkg/kube/inject/inject.go`, `injectRequired`).
#[must_use]
pub fn declines_sidecar(metadata: &Value) -> bool {
    let labels = &metadata["labels"];
    let annotations = &metadata["annotations"];
    let istio = labels[ISTIO_INJECT].as_str().or(annotations[ISTIO_INJECT].as_str());
    match labels[INJECT_LABEL].as_str() {
        Some("enabled") => false,
        Some("disabled") => true,
        _ => {
            istio.is_some_and(|wanted| wanted.eq_ignore_ascii_case("false"))
                || annotations[LINKERD_INJECT] == "disabled"
        }
    }
}

/// Why a pod cannot have a sidecar.
#[must_use]
pub fn unsuitable(spec: &Value) -> Option<String> {
    if spec["os"]["name"] == "windows" || spec["nodeSelector"]["kubernetes.io/os"] == "windows" {
        return Some("the pod is for Windows".to_owned());
    }
    if spec["hostNetwork"] == true {
        return Some("the pod uses its node's network (hostNetwork)".to_owned());
    }
    other_mesh(spec).map(|other| format!("the pod has another mesh's sidecar, {other}"))
}
