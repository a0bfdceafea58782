//! Sidecars and what they run.

use std::net::IpAddr;

use isthmus_model::name::Label;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// The sidecars that are attached to gateways of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxies {
    /// The sidecars, sorted by workload and address.
    pub proxies: Vec<Proxy>,
    /// The cluster's gateways that did not report, as `cluster/gateway`.
    #[serde(default)]
    pub silent_gateways: Vec<String>,
}

/// A sidecar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proxy {
    /// `namespace/name` of the workload's identity.
    pub workload: String,
    /// The workload's address.
    pub address: IpAddr,
    /// For how long it has been attached.
    pub attached_for_ms: u64,
    /// The time for which it has not acknowledged a newer view, in milliseconds. Null if it has the latest.
    pub behind_for_ms: Option<u64>,
    /// An upper bound on its certificate's expiry.
    pub certificate_ends: Option<UnixMillis>,
    /// The gateway that it is attached to.
    #[serde(default)]
    pub gateway: Option<Label>,
    /// The version of its software. Null until it has reported.
    #[serde(default)]
    pub version: Option<String>,
    /// The time since its last message, in milliseconds. Null unless a message is overdue.
    #[serde(default)]
    pub silent_for_ms: Option<u64>,
    /// How far its machine's clock is ahead of the gateway's. Negative: behind.
    #[serde(default)]
    pub clock_ahead_ms: Option<i64>,
    /// Its plug-ins.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub plugins: Vec<RunningPlugin>,
}

/// A plug-in of a sidecar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RunningPlugin {
    /// `namespace/name` of its WasmPlugin.
    pub name: String,
    /// The URL of its program.
    pub url: String,
    /// The SHA-256 of the program that runs. Missing if none does.
    pub digest: Option<Digest>,
    /// The reason the configured program does not run.
    pub problem: Option<String>,
}

/// The plaintext clients of workloads in the last hour, as the sidecars attached to this gateway report them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaintextCalls {
    /// The workloads, sorted by name.
    pub workloads: Vec<PlaintextCall>,
}

/// Plaintext clients of a workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlaintextCall {
    /// `namespace/name` of the workload's identity.
    pub workload: String,
    /// The clients' addresses.
    pub clients: Vec<IpAddr>,
}
