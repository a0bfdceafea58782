//! Computes the patch that injects a sidecar into a pod. Pure.
//!
//! The pod stays JSON throughout, because typed structs would drop unknown fields. The sidecar is a native one (an init
//! container that keeps running), so that the pod's other init containers are in the mesh and Jobs can complete.
//!
//! The sidecar's arguments contain the hash of the root. A ConfigMap in each namespace would need write access there.

pub(super) mod redirect;
pub(super) mod resources;
mod scraping;
pub(super) mod user;

use std::collections::BTreeMap;
use std::net::SocketAddr;

use isthmus_config::kube::{
    ISTIO_INJECT, LINKERD_INJECT, REDIRECTED_BY_NODE, SIDECAR_CONTAINER, container_index, declines_sidecar, other_mesh,
    unsuitable,
};
use isthmus_config::{PodOutboundPolicy, RedirectBy};
use isthmus_model::name::TrustDomain;
use isthmus_model::value::digest::Digest;
use isthmus_proxy::app_health::{AppHealthCheck, PATH};
use isthmus_proxy::config::{ALLOW_ANY, REGISTRY_ONLY};
use isthmus_proxy::net::redirect_check::RedirectTest;
use isthmus_proxy::net::socket::loopback;
use isthmus_proxy::observe::peer::WorkloadNames;
use isthmus_proxy::status::ApplicationMetrics;
use isthmus_settings::istio::{IstioConfig, TOKEN_FILE};
use isthmus_settings::sidecar::{INBOUND_PORT, METRICS_PORT, OUTBOUND_PORT};
use isthmus_sources::{ISTIO_TLS_LABEL, SIDECAR_LABEL};
use resources::Constraints;
use serde_json::{Value, json};

use crate::listeners::control::review::token_audience;

/// The init container that installs the redirection rules.
const REDIRECT: &str = "isthmus-redirect";
/// The program of both injected containers.
const PROGRAM: &str = "/usr/local/bin/isthmus-proxy";
const TOKEN_VOLUME: &str = "isthmus-token";
const TOKEN_DIRECTORY: &str = "/var/run/secrets/isthmus";
/// The sidecar's in-memory volume, which lasts until the pod ends or its node restarts. A restarted container keeps its
/// certificate, and any roots that have replaced the one in its arguments.
const STATE_VOLUME: &str = "isthmus-state";
const STATE_DIRECTORY: &str = "/var/run/isthmus";
/// The volume with the token for istiod, and istiod's roots.
const ISTIO_VOLUME: &str = "isthmus-istio";
/// The token's lifetime. The kubelet renews it after four fifths.
const TOKEN_SECONDS: u32 = 12 * 3600;
/// The address of the gateways' control Service.
const CONTROL: &str = "isthmus-control.isthmus-system.svc:15012";

/// The annotation by which Kiali recognizes pods with a sidecar.
const KIALI_MARK: &str = "sidecar.istio.io/status";
/// The annotations that disable injection by Istio and Linkerd. The API server calls webhooks in name order, so the
/// Isthmus webhook runs first. A namespace can therefore migrate by adding one label, without removing the other mesh's
/// label.
const OTHER_MESH_OPT_OUTS: [(&str, &str); 2] = [(ISTIO_INJECT, "false"), (LINKERD_INJECT, "disabled")];
/// The annotation whose value `none` omits the redirection.
const REDIRECT_ANNOTATION: &str = "isthmus.dev/redirect";

/// The fewest digits in the suffix that a CronJob gives its Jobs' names: minutes since 1970.
const CRON_DIGITS_MIN: usize = 8;

/// The settings that all sidecars of the cluster share.
#[derive(Clone, Debug)]
pub(super) struct InjectionSettings {
    /// The image.
    pub(super) image: String,
    /// The image pull Secrets.
    pub(super) pull_secrets: Value,
    /// Which external hosts their workloads can call.
    pub(super) outbound_policy: PodOutboundPolicy,
    /// The cluster's trust domain.
    pub(super) domain: TrustDomain,
    /// The key digest of the root by which sidecars verify the gateways.
    pub(super) root: Digest,
    /// Whether the pods' primary address is IPv6.
    pub(super) ipv6: bool,
    pub(super) networks: super::networks::Networks,
    /// Whether pods are marked for Kiali.
    pub(super) kiali_mark: bool,
    /// The component that installs the traffic redirection rules.
    pub(super) redirect_by: RedirectBy,
    /// Whether sidecars merge their application's metrics into their own metrics endpoint.
    pub(super) merges_metrics: bool,
    /// The settings for connecting to istiod, if the cluster also runs Istio.
    pub(super) istio: Option<IstioConfig>,
}

/// The settings of one pod's sidecar.
struct InjectedSidecar {
    user: u32,
    /// `None` if the pod is not redirected.
    redirect_by: Option<RedirectBy>,
    probes: BTreeMap<String, AppHealthCheck>,
    names: Option<WorkloadNames>,
    application_metrics: Option<ApplicationMetrics>,
}

/// The result for one pod.
#[derive(Debug, PartialEq)]
pub(super) enum Injection {
    /// A JSON Patch (RFC 6902).
    Patch(Value),
    /// The pod already has a sidecar, or declines one.
    Done,
    /// The pod gets no sidecar, for this reason.
    Left(String),
    /// The pod cannot be created with its sidecar, for this reason.
    Refused(String),
}

impl InjectionSettings {
    /// The changes for `pod`.
    pub(super) fn inject(&self, pod: &Value, constraints: &Constraints) -> Injection {
        let spec = &pod["spec"];
        if let Some(at) = container_index(&spec["initContainers"], SIDECAR_CONTAINER) {
            // Webhooks that do not know `restartPolicy` drop it, and the pod would wait for the sidecar to exit.
            let path = format!("/spec/initContainers/{at}/restartPolicy");
            let is_whole = spec["initContainers"][at]["restartPolicy"] == "Always";
            let repair = json!([{ "op": "add", "path": path, "value": "Always" }]);
            return match other_mesh(spec) {
                _ if !is_whole => Injection::Patch(repair),
                // The other mesh's webhook ran after this one.
                Some(other) => Injection::Left(format!(
                    "{other} was added beside {SIDECAR_CONTAINER}, and the two break each other's connections: remove the label {ISTIO_INJECT} from the pod, or label the namespace for one mesh only"
                )),
                None => Injection::Done,
            };
        }
        if declines_sidecar(&pod["metadata"]) {
            return Injection::Done;
        }
        if let Some(reason) = unsuitable(spec) {
            return Injection::Left(format!("no sidecar was added: {reason}"));
        }
        // Istio obeys this label before any annotation. It cannot be changed, because a workload's selector may contain
        // it.
        if self.istio.is_some() && pod["metadata"]["labels"][ISTIO_INJECT] == "true" {
            return Injection::Left(format!(
                "no sidecar was added: the label {ISTIO_INJECT} asks for Istio's; remove it"
            ));
        }
        match constraints.resources(pod) {
            Ok(resources) => Injection::Patch(self.build_patch(pod, constraints, &resources).into()),
            Err(reason) => Injection::Refused(reason),
        }
    }

    fn build_patch(&self, pod: &Value, constraints: &Constraints, resources: &Value) -> Vec<Value> {
        let spec = &pod["spec"];
        let metadata = &pod["metadata"];
        let (probes, mut patch) = take_over_probes(spec);
        let sidecar = InjectedSidecar {
            user: user::choose_uid(spec, constraints.uid_range.as_deref()),
            redirect_by: (metadata["annotations"][REDIRECT_ANNOTATION] != "none").then_some(self.redirect_by),
            probes,
            names: names(pod),
            application_metrics: scraping::mergeable_endpoint(&metadata["annotations"]).filter(|_| self.merges_metrics),
        };
        let mut containers = vec![self.proxy_container(&sidecar)];
        if sidecar.redirect_by == Some(RedirectBy::InitContainer) {
            containers.insert(0, self.redirect_container(&metadata["annotations"], sidecar.user));
        }
        let mut labels = vec![(SIDECAR_LABEL, INBOUND_PORT.to_string())];
        // Advertise Istio mTLS only for redirected pods: Istio clients dial the application's port, so their TLS
        // reaches the sidecar only through redirection.
        let (name, value) = ISTIO_TLS_LABEL;
        if self.istio.is_some() && sidecar.redirect_by.is_some() && metadata["labels"][name].is_null() {
            labels.push((name, value.to_owned()));
        }
        // The first container ends before the second starts, so a quota counts these resources once.
        containers.iter_mut().for_each(|container| container["resources"] = resources.clone());
        put_first(&mut patch, "/spec/initContainers", &spec["initContainers"], containers);
        put_first(&mut patch, "/spec/volumes", &spec["volumes"], self.volumes());
        let known = &spec["imagePullSecrets"];
        let secrets = self.pull_secrets.as_array().into_iter().flatten();
        let secrets: Vec<Value> =
            secrets.filter(|secret| known.as_array().is_none_or(|known| !known.contains(secret))).cloned().collect();
        if !secrets.is_empty() {
            put_first(&mut patch, "/spec/imagePullSecrets", known, secrets);
        }
        put_entries(&mut patch, "/metadata/labels", &metadata["labels"], labels);
        let annotations = self.annotations(&metadata["annotations"], &sidecar);
        put_entries(&mut patch, "/metadata/annotations", &metadata["annotations"], annotations);
        patch
    }

    /// Returns the annotations for Prometheus, Kiali, the node's agent and other meshes.
    fn annotations(&self, known: &Value, sidecar: &InjectedSidecar) -> Vec<(&'static str, String)> {
        let mut annotations = scraping::annotations(known, sidecar.application_metrics.is_some());
        annotations
            .extend(self.kiali_mark.then(|| (KIALI_MARK, json!({ "containers": [SIDECAR_CONTAINER] }).to_string())));
        let by_node = (sidecar.redirect_by == Some(RedirectBy::Node)).then_some(REDIRECTED_BY_NODE);
        annotations
            .extend(by_node.into_iter().chain(OTHER_MESH_OPT_OUTS).map(|(name, value)| (name, value.to_owned())));
        annotations
    }

    fn redirect_container(&self, annotations: &Value, user: u32) -> Value {
        let args = redirect::arguments(annotations, user);
        json!({
            "name": REDIRECT,
            "image": self.image,
            "command": [PROGRAM],
            "args": args,
            "securityContext": {
                "runAsUser": 0,
                "runAsGroup": 0,
                "runAsNonRoot": false,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"], "add": ["NET_ADMIN"] },
            },
        })
    }

    /// Returns the sidecar's configuration. The kubelet fills in the values that only the pod knows.
    fn sidecar_config(
        &self,
        InjectedSidecar { redirect_by, probes, names, application_metrics, .. }: &InjectedSidecar,
    ) -> Value {
        let token_file = format!("{TOKEN_DIRECTORY}/token");
        let test = redirect_by.map(|by| RedirectTest { to: CONTROL.to_owned(), required: by == RedirectBy::Node });
        json!({
            "service_account": { "token_file": token_file, "root": self.root, "gateway": CONTROL },
            "federation": self.domain.federation,
            "cluster": self.domain.cluster,
            "workload_address": "$(POD_IP)",
            "workload_addresses": "$(POD_IPS)",
            "state_dir": STATE_DIRECTORY,
            "outbound": SocketAddr::new(loopback(self.ipv6), OUTBOUND_PORT),
            "service_cidrs": self.networks.services,
            "pod_cidrs": self.networks.pods,
            "outbound_policy": match self.outbound_policy {
                PodOutboundPolicy::AllowAny => ALLOW_ANY,
                PodOutboundPolicy::RegistryOnly => REGISTRY_ONLY,
            },
            "zone": "$(ZONE)",
            "node": "$(NODE)",
            "about": names.as_ref().map(ToString::to_string),
            "inbound_mode": "permissive",
            "probes": probes,
            "application_metrics": application_metrics,
            "redirect_test": test,
            "istio": self.istio,
        })
    }

    fn proxy_container(&self, sidecar: &InjectedSidecar) -> Value {
        let known = |name, field| json!({ "name": name, "valueFrom": { "fieldRef": { "fieldPath": field } } });
        let mut mounts = vec![
            json!({ "name": TOKEN_VOLUME, "mountPath": TOKEN_DIRECTORY, "readOnly": true }),
            json!({ "name": STATE_VOLUME, "mountPath": STATE_DIRECTORY }),
        ];
        if let Some(istio) = &self.istio {
            mounts.push(json!({ "name": ISTIO_VOLUME, "mountPath": istio.directory, "readOnly": true }));
        }
        json!({
            "name": SIDECAR_CONTAINER,
            "image": self.image,
            "command": [PROGRAM],
            "args": ["--config-text", self.sidecar_config(sidecar).to_string()],
            "restartPolicy": "Always",
            "env": [
                known("POD_IP", "status.podIP"),
                known("POD_IPS", "status.podIPs"),
                known("NODE", "spec.nodeName"),
                // Pods have this label since Kubernetes 1.35.
                known("ZONE", "metadata.labels['topology.kubernetes.io/zone']"),
            ],
            "ports": [{ "name": "isthmus-metrics", "containerPort": METRICS_PORT }],
            "startupProbe": {
                "httpGet": { "path": "/readyz", "port": METRICS_PORT },
                "periodSeconds": 1,
                "failureThreshold": 120,
            },
            "securityContext": {
                "runAsUser": sidecar.user,
                "runAsGroup": sidecar.user,
                "runAsNonRoot": true,
                "allowPrivilegeEscalation": false,
                "readOnlyRootFilesystem": true,
                "capabilities": { "drop": ["ALL"] },
                "seccompProfile": { "type": "RuntimeDefault" },
            },
            "volumeMounts": mounts,
        })
    }

    fn volumes(&self) -> Vec<Value> {
        let token =
            json!({ "path": "token", "expirationSeconds": TOKEN_SECONDS, "audience": token_audience(&self.domain) });
        let mut volumes = vec![
            json!({ "name": TOKEN_VOLUME, "projected": { "sources": [{ "serviceAccountToken": token }] } }),
            json!({ "name": STATE_VOLUME, "emptyDir": { "medium": "Memory", "sizeLimit": "1Mi" } }),
        ];
        if self.istio.is_some() {
            let token = json!({ "path": TOKEN_FILE, "expirationSeconds": TOKEN_SECONDS, "audience": "istio-ca" });
            // Optional, so that pods still start after Istio is removed.
            let roots = json!({ "name": "istio-ca-root-cert", "optional": true });
            let sources = json!([{ "serviceAccountToken": token }, { "configMap": roots }]);
            volumes.push(json!({ "name": ISTIO_VOLUME, "projected": { "sources": sources } }));
        }
        volumes
    }
}

/// Returns the workload's names for metrics: its owner's name, and the app and version from its labels, in Istio's
/// order.
fn names(pod: &Value) -> Option<WorkloadNames> {
    let metadata = &pod["metadata"];
    let owner = metadata["ownerReferences"].as_array().into_iter().flatten().find(|owner| owner["controller"] == true);
    let own = || metadata["name"].as_str().or_else(|| Some(metadata["generateName"].as_str()?.trim_end_matches('-')));
    let name = owner.and_then(|owner| owner["name"].as_str()).or_else(own)?;
    // Strip the suffix that Deployments give their ReplicaSets, and CronJobs their Jobs.
    let is_made = |ending: &str| {
        let is_job = owner.is_some_and(|owner| owner["kind"] == "Job");
        metadata["labels"]["pod-template-hash"] == ending
            || (is_job && ending.len() >= CRON_DIGITS_MIN && ending.bytes().all(|byte| byte.is_ascii_digit()))
    };
    let workload = name.rsplit_once('-').filter(|(_, ending)| is_made(ending)).map_or(name, |(name, _)| name);
    let label = |names: [&str; 3]| {
        let mut values = names.into_iter().filter_map(|name| metadata["labels"][name].as_str());
        values.find(|value| !value.is_empty())
    };
    let app = label(["service.istio.io/canonical-name", "app.kubernetes.io/name", "app"]).unwrap_or(workload);
    let version = label(["service.istio.io/canonical-revision", "app.kubernetes.io/version", "version"]);
    WorkloadNames::new(workload, app, version)
}

/// Rewrites the kubelet's checks to go through the sidecar, as application health checks. HTTPS checks are not
/// rewritten, and pass through the sidecar unchanged.
fn take_over_probes(spec: &Value) -> (BTreeMap<String, AppHealthCheck>, Vec<Value>) {
    let mut probes = BTreeMap::new();
    let mut patch = Vec::new();
    // Among init containers, only native sidecars have health checks.
    let containers = ["containers", "initContainers"].into_iter().flat_map(|list| {
        let containers = spec[list].as_array().into_iter().flatten().enumerate();
        containers.map(move |(at, container)| (format!("/spec/{list}/{at}"), container))
    });
    for (place, container) in containers {
        for (kind, field) in
            [("liveness", "livenessProbe"), ("readiness", "readinessProbe"), ("startup", "startupProbe")]
        {
            let Some((probe, handler)) = original(container, &container[field]) else { continue };
            let name = format!("{}/{kind}", container["name"].as_str().unwrap_or_default());
            let path = format!("{place}/{field}");
            let asked = json!({ "path": format!("{PATH}{name}"), "port": METRICS_PORT });
            patch.push(json!({ "op": "remove", "path": format!("{path}/{handler}") }));
            patch.push(json!({ "op": "add", "path": format!("{path}/httpGet"), "value": asked }));
            probes.insert(name, probe);
        }
    }
    (probes, patch)
}

/// Converts a kubelet's check to an application health check, and returns it with its handler field. `None` if the
/// sidecar cannot perform it.
fn original(container: &Value, probe: &Value) -> Option<(AppHealthCheck, &'static str)> {
    let handler = ["httpGet", "tcpSocket", "grpc"].into_iter().find(|handler| probe[handler].is_object())?;
    let action = &probe[handler];
    // Checks of another host are not rewritten, nor are HTTPS checks, whose certificate the kubelet does not verify.
    if !action["host"].is_null() || action["scheme"] == "HTTPS" {
        return None;
    }
    let named = |name: &str| {
        let mut ports = container["ports"].as_array()?.iter();
        ports.find(|port| port["name"] == name)?["containerPort"].as_u64()
    };
    let port = action["port"].as_u64().or_else(|| named(action["port"].as_str()?))?;
    let text = |value: &Value| value.as_str().map(str::to_owned);
    let headers = action["httpHeaders"].as_array().into_iter().flatten();
    let headers = headers.filter_map(|header| Some((text(&header["name"])?, text(&header["value"])?))).collect();
    // The kubelet adds a missing leading slash.
    let path = || format!("/{}", action["path"].as_str().unwrap_or_default().trim_start_matches('/'));
    let path = (handler == "httpGet").then(path);
    let grpc = (handler == "grpc").then(|| text(&action["service"]).unwrap_or_default());
    Some((AppHealthCheck { port: u16::try_from(port).ok()?, path, grpc, headers }, handler))
}

/// Sets entries of an object that may be missing.
fn put_entries(patch: &mut Vec<Value>, path: &str, object: &Value, entries: Vec<(&str, String)>) {
    if object.is_object() {
        let place = |name: &str| format!("{path}/{}", name.replace('/', "~1"));
        let entries = entries.into_iter();
        patch.extend(entries.map(|(name, value)| json!({ "op": "add", "path": place(name), "value": value })));
    } else if !entries.is_empty() {
        let entries: BTreeMap<_, _> = entries.into_iter().collect();
        patch.push(json!({ "op": "add", "path": path, "value": entries }));
    }
}

/// Prepends items to a list that may not exist.
fn put_first(patch: &mut Vec<Value>, path: &str, list: &Value, items: Vec<Value>) {
    if list.as_array().is_some_and(|list| !list.is_empty()) {
        let items = items.into_iter().rev();
        patch.extend(items.map(|item| json!({ "op": "add", "path": format!("{path}/0"), "value": item })));
    } else {
        patch.push(json!({ "op": "add", "path": path, "value": items }));
    }
}

#[cfg(test)]
mod tests;
