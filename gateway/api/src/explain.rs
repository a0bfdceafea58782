//! Why a workload reaches a service, or does not.

use isthmus_model::name::ServiceName;
use isthmus_model::spiffe::WorkloadName;
use serde::{Deserialize, Serialize};

/// The question.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExplainRequest {
    /// The caller, in the gateway's cluster: its service account, or a service that it is behind.
    pub from: WorkloadName,
    /// The service that it calls.
    pub to: ServiceName,
    /// The port. Missing: the first one.
    pub port: Option<u16>,
    /// The method that routes and policies judge.
    pub method: String,
    /// The path that they judge.
    pub path: String,
    /// Whether the application gets the request, too.
    pub send: bool,
    /// Whether it is called by its name within the cluster, which means the instances there.
    pub local: bool,
}

/// The answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Explanation {
    /// Whether the call works.
    pub works: bool,
    /// What was looked at, in the order of the way.
    pub steps: Vec<Step>,
    /// What to do, if it does not work.
    pub remedy: Option<String>,
}

/// One step of the way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// Its name: `name`, `catalog`, `route`, `gateway`, `identity`, `policy` or `instance`.
    pub name: String,
    /// How it stands.
    pub state: StepState,
    /// What was found.
    pub text: String,
}

/// How a step stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum StepState {
    /// It is fine.
    Good,
    /// The call ends here.
    Bad,
    /// It was not tried, or a data plane of an earlier version does not report it.
    Untried,
}
