//! The pods of a workload, and what changes for them. Pure.

use std::collections::BTreeMap;

use isthmus_config::kube::{
    INCLUDED_NETWORKS, ISTIO_INJECT, OTHER_MESHES, SIDECAR_CONTAINER, SKIPPED, declines_sidecar, other_mesh, unsuitable,
};
use isthmus_sources::{INCLUDED_PORTS, Remark, SIDECAR_LABEL};
use serde::Serialize;
use serde_json::Value;

use super::linkerd;

/// The beginnings of the annotations that configure another mesh's sidecar.
const SIDECAR_SETTINGS: [&str; 5] = [
    "sidecar.istio.io/",
    "traffic.sidecar.istio.io/",
    "proxy.istio.io/",
    "config.linkerd.io/",
    "config.alpha.linkerd.io/",
];
/// Annotations among them that an injector writes for itself.
const INJECTED: [&str; 3] = ["sidecar.istio.io/status", "sidecar.istio.io/interceptionMode", OVERRIDES];
/// The annotation in which Istio's injector records a manifest's overrides of Istio's containers.
const OVERRIDES: &str = "proxy.istio.io/overrides";

/// The proxy that carries a pod's traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum DataPlaneKind {
    Istio,
    Ambient,
    Linkerd,
    Isthmus,
    /// The pod is a gateway, a waypoint or a controller of another mesh, and goes away with it.
    PartOfMesh,
    None,
}

impl DataPlaneKind {
    fn of(pod: &Value) -> Self {
        let labels = &pod["metadata"]["labels"];
        let annotations = &pod["metadata"]["annotations"];
        let is_proxy = |one: &Value| ["router", "waypoint", "ztunnel"].iter().any(|role| one["args"][1] == *role);
        let is_part = labels["app"] == "istiod" || linkerd::is_part(pod);
        match other_mesh(&pod["spec"]) {
            _ if is_part || sidecar(pod).is_some_and(is_proxy) => Self::PartOfMesh,
            Some("linkerd-proxy") => Self::Linkerd,
            Some(_) => Self::Istio,
            None if annotations["ambient.istio.io/redirection"] == "enabled" => Self::Ambient,
            None if labels[SIDECAR_LABEL].is_string() => Self::Isthmus,
            None => Self::None,
        }
    }

    /// Whether the pod has yet to move.
    pub(super) fn is_other_mesh(self) -> bool {
        matches!(self, Self::Istio | Self::Ambient | Self::Linkerd)
    }
}

/// The pods of a Deployment or another owner.
#[derive(Debug, Default)]
pub(super) struct MigrationWorkload {
    /// The number of pods by their data plane.
    pub(super) pods: BTreeMap<DataPlaneKind, usize>,
    /// Each once, because pods are alike.
    pub(super) remarks: Vec<Remark>,
    /// Whether Linkerd's default policy for a pod demands an identity.
    pub(super) refuses_plaintext: bool,
}

impl MigrationWorkload {
    /// Returns the kind and name of a pod's workload.
    pub(super) fn name(pod: &Value) -> String {
        let metadata = &pod["metadata"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let mut owners = metadata["ownerReferences"].as_array().into_iter().flatten();
        let Some(owner) = owners.find(|owner| owner["controller"] == true) else {
            return format!("Pod {}", text(&metadata["name"]));
        };
        let kind = text(&owner["kind"]);
        let name = text(&owner["name"]);
        match name.strip_suffix(&format!("-{}", text(&metadata["labels"]["pod-template-hash"]))) {
            Some(name) if kind == "ReplicaSet" => format!("Deployment {name}"),
            _ => format!("{kind} {name}"),
        }
    }

    pub(super) fn add(&mut self, pod: &Value) {
        let plane = DataPlaneKind::of(pod);
        *self.pods.entry(plane).or_default() += 1;
        self.refuses_plaintext |= plane == DataPlaneKind::Linkerd && linkerd::refuses_plaintext(pod);
        let remarks = match plane {
            DataPlaneKind::Istio | DataPlaneKind::Ambient | DataPlaneKind::Linkerd => changes(pod),
            DataPlaneKind::None if !declines_sidecar(&pod["metadata"]) && unsuitable(&pod["spec"]).is_none() => {
                vec![Remark::warning(
                    "it gets a sidecar too, unless its pods have the label isthmus.dev/inject: disabled",
                )]
            }
            DataPlaneKind::None | DataPlaneKind::Isthmus | DataPlaneKind::PartOfMesh => Vec::new(),
        };
        for remark in remarks {
            if !self.remarks.contains(&remark) {
                self.remarks.push(remark);
            }
        }
    }
}

/// The names and values of labels or annotations.
pub(super) fn entries(map: &Value) -> impl Iterator<Item = (&str, &str)> {
    map.as_object().into_iter().flatten().map(|(name, value)| (name.as_str(), value.as_str().unwrap_or_default()))
}

fn is_sidecar(container: &Value) -> bool {
    OTHER_MESHES.iter().any(|name| container["name"] == *name)
}

/// A pod's containers and init containers.
pub(super) fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    ["containers", "initContainers"].into_iter().filter_map(|list| pod["spec"][list].as_array()).flatten()
}

/// The container of the other mesh.
fn sidecar(pod: &Value) -> Option<&Value> {
    containers(pod).find(|container| is_sidecar(container))
}

/// Returns an environment variable of the other mesh's container.
pub(super) fn variable<'a>(pod: &'a Value, name: &str) -> Option<&'a str> {
    sidecar(pod)?["env"].as_array()?.iter().find(|variable| variable["name"] == name)?["value"].as_str()
}

/// Returns the configuration in the arguments of our sidecar, if a pod has one.
pub(super) fn own_sidecar_config(pod: &Value) -> Option<Value> {
    let sidecar = containers(pod).find(|container| container["name"] == SIDECAR_CONTAINER)?;
    serde_json::from_str(sidecar["args"][1].as_str()?).ok()
}

/// Returns what changes for a pod of another mesh.
fn changes(pod: &Value) -> Vec<Remark> {
    let metadata = &pod["metadata"];
    let mut spec = pod["spec"].clone();
    let mut remarks = Vec::new();
    for list in ["containers", "initContainers"] {
        if let Some(containers) = spec.get_mut(list).and_then(Value::as_array_mut) {
            containers.retain(|container| !is_sidecar(container));
        }
    }
    remarks.extend(unsuitable(&spec).map(|reason| Remark::error(format!("it cannot have a sidecar: {reason}"))));
    if metadata["labels"][ISTIO_INJECT] == "true" {
        let reason = format!("with the label {ISTIO_INJECT} its pods keep Istio's sidecar: use the annotation");
        remarks.push(Remark::error(reason));
    }
    if metadata["annotations"][OVERRIDES].as_str().is_some_and(|containers| containers.contains("\"istio-proxy\"")) {
        remarks
            .push(Remark::error("its manifest has a container istio-proxy, so it keeps Istio's sidecar: remove that"));
    }
    remarks.extend(linkerd::of_pod(pod));
    let is_followed = |name: &&str| {
        [ISTIO_INJECT, INCLUDED_PORTS, INCLUDED_NETWORKS].contains(name)
            || SKIPPED.iter().any(|(_, names)| names.contains(name))
    };
    let settings = sidecar_settings(metadata).filter(|name| !is_followed(name) && !INJECTED.contains(name));
    remarks.extend(settings.map(|name| Remark::warning(format!("the annotation {name} has no effect"))));
    if MigrationWorkload::name(pod).starts_with("Pod ") {
        remarks.push(Remark::warning("a rolling restart does not replace it: delete it and create it again"));
    }
    remarks
}

/// The annotations of an object that configure another mesh's sidecar.
pub(super) fn sidecar_settings(metadata: &Value) -> impl Iterator<Item = &str> {
    let names = entries(&metadata["annotations"]).filter(|entry| !linkerd::is_default(*entry)).map(|(name, _)| name);
    names.filter(|name| SIDECAR_SETTINGS.iter().any(|prefix| name.starts_with(prefix)))
}
