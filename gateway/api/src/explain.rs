//! Explanations of why a workload can or cannot reach a service.

use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::WorkloadName;
use serde::{Deserialize, Serialize};

/// The call to explain.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExplainRequest {
    /// The caller, in the gateway's cluster: its service account, or a service that selects it.
    pub from: WorkloadName,
    /// The service that it calls.
    pub to: ServiceName,
    /// The host name that it calls, if that means one instance or one cluster of the service.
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
}

/// The result of an [`ExplainRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// Whether the call works.
    pub works: bool,
    /// The steps that were checked, in the order of the request path.
    pub steps: Vec<Step>,
    /// The remedy, if the call fails.
    pub remedy: Option<String>,
}

/// One step of the request path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Its name: `name`, `catalog`, `route`, `gateway`, `identity`, `policy` or `instance`.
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
    /// The step was not tried, or a data plane of an earlier version does not report it.
    Untried,
}
