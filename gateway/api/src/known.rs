//! The views of sidecars.

use std::net::IpAddr;

use isthmus_model::name::spiffe::WorkloadName;
use serde::{Deserialize, Serialize};

/// Asks for the views of a workload's sidecars.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ViewRequest {
    /// The workload: `namespace/service-account`.
    pub workload: WorkloadName,
}

/// The views of a workload's sidecars.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Views {
    /// The sidecars, sorted by address.
    pub sidecars: Vec<SidecarView>,
}

/// One sidecar's view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SidecarView {
    /// Its workload's address.
    pub address: IpAddr,
    /// The services that it has asked for; null if it does not answer.
    pub services: Option<Vec<KnownService>>,
}

/// A service as a sidecar knows it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownService {
    /// `namespace/name`
    pub name: String,
    /// The destinations of its requests.
    pub destinations: Vec<KnownDestination>,
}

/// An instance of the own cluster, or another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownDestination {
    /// The address, or the cluster's name.
    pub name: String,
    /// Ready instances there.
    pub ready: u32,
    /// All instances there.
    pub total: u32,
    /// The time for which it is ejected after failures, in milliseconds.
    pub ejected_for_ms: Option<u64>,
}
