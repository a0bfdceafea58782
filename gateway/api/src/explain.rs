//! Explanations of why a workload can or cannot reach a service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::rules::http::Scheme;
use serde::{Deserialize, Serialize};

/// The name of the first step in the explanation of an [`ExternalRequest`].
pub const INGRESS_STEP: &str = "ingress";

/// The call to explain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExplainRequest {
    /// The caller, in the gateway's cluster: its service account, or a service that selects it.
    pub from: WorkloadName,
    /// The service that it calls.
    pub to: ServiceName,
    /// The called host name, if the user gave one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub host: Option<String>,
    /// The port; by default, the service's first.
    pub port: Option<u16>,
    /// The method that routes and policies are evaluated against.
    pub method: String,
    /// The path that they are evaluated against.
    pub path: String,
    /// Whether the application gets the request, too.
    pub send: bool,
    /// Whether the call uses the service's cluster-local name, which reaches only this cluster's instances.
    pub local: bool,
    /// A cluster that is assumed to be lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub without: Option<ClusterName>,
    /// The caller's cluster, if it differs from the gateway's. Only a gateway of an administrator may query another
    /// cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster: Option<ClusterName>,
    /// The data plane at which the call enters the mesh, if known. `from` is then only the caller's name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub entry: Option<EntryPoint>,
}

/// The data plane at which a call enters the mesh.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EntryPoint {
    /// The sidecar at this address.
    Sidecar(IpAddr),
    /// A gateway, for the client at this address.
    Gateway(Option<IpAddr>),
    /// The ingress.
    Ingress {
        /// The Gateway objects of the route.
        gateways: String,
        /// The subset of the service.
        subset: Option<Label>,
        /// The client's request. With it, the ingress's routes and policies decide where the call goes. Without it, the
        /// call begins after a route has chosen the service.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        request: Option<ExternalRequest>,
    },
}

/// A request of a client from outside, as it arrives at an ingress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalRequest {
    /// The scheme of the listener.
    pub scheme: Scheme,
    /// The called host, in lower case.
    pub host: String,
    /// The port of a Gateway's listener, or else the scheme's default port.
    pub port: u16,
    /// The path before any rewrite, without the query.
    pub path: String,
    /// The address of a client that made this request.
    pub client: Option<IpAddr>,
}

impl ExplainRequest {
    /// Returns the client's request, for a call that is followed through the ingress.
    #[must_use]
    pub fn external_request(&self) -> Option<&ExternalRequest> {
        if let Some(EntryPoint::Ingress { request, .. }) = &self.entry { request.as_ref() } else { None }
    }
}

/// Examples of the calls of the last hour.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallExamples {
    /// The calls, each with its cluster.
    pub calls: Vec<ExplainRequest>,
    /// The clusters in which each workload runs.
    pub workloads: BTreeMap<WorkloadName, BTreeSet<ClusterName>>,
    /// The clusters whose ingress leads to each service.
    pub ingresses: BTreeMap<ServiceName, BTreeSet<ClusterName>>,
    /// The clusters that have an ingress, whatever its routes.
    #[serde(default)]
    pub ingress_clusters: BTreeSet<ClusterName>,
    /// Descriptions of the calls that are missing from `calls`, each with the reason.
    pub gaps: BTreeSet<String>,
}

/// The result of an [`ExplainRequest`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// Whether the call works.
    pub works: bool,
    /// The steps that were checked, in the order of the request path.
    pub steps: Vec<Step>,
    /// The remedy, if the call fails.
    pub remedy: Option<String>,
    /// The clusters that get a share of calls like the explained call. Empty for calls that never leave the caller's
    /// cluster.
    #[serde(default)]
    pub clusters: BTreeSet<ClusterName>,
    /// The clusters that are the only relay to one of `clusters`.
    #[serde(default)]
    pub relays: BTreeSet<ClusterName>,
}

/// One step of the request path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Its name: [`INGRESS_STEP`], `name`, `catalog`, `route`, `gateway`, `identity`, `policy` or `instance`.
    pub name: String,
    /// Its result.
    pub state: StepState,
    /// The finding.
    pub text: String,
}

/// The result of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// The step passed.
    Good,
    /// The call ends here.
    Bad,
    /// The step was not tried.
    Untried,
}
