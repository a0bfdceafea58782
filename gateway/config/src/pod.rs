//! The pod that a gateway runs in.

use std::net::IpAddr;

use clap::ValueEnum;
use isthmus_model::name::Label;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The pod, as the kubelet describes it on the command line.
#[derive(Clone, Debug)]
pub struct GatewayPod {
    /// Its name, which is the gateway's too.
    pub name: Label,
    /// Its address.
    pub ip: IpAddr,
    /// Its node's address.
    pub node_ip: IpAddr,
    /// The webhook's port.
    pub webhook_port: u16,
    /// The image of sidecars for new pods.
    pub sidecar_image: Option<String>,
    /// The Secrets for its registry, as in a pod's `imagePullSecrets`.
    pub sidecar_pull_secrets: Value,
    /// Which external hosts pods with a sidecar can call.
    pub sidecar_outbound_policy: PodOutboundPolicy,
    /// Whether pods with a sidecar are marked for Kiali.
    pub sidecar_kiali_mark: bool,
    /// The component that installs the redirection rules of pods with a sidecar.
    pub sidecar_redirect_by: RedirectBy,
    /// Whether sidecars merge their application's metrics into their own.
    pub sidecar_merges_metrics: bool,
}

/// The installer of a pod's redirection rules.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "camelCase")]
#[value(rename_all = "camelCase")]
pub enum RedirectBy {
    /// An init container with the capability NET_ADMIN
    #[default]
    InitContainer,
    /// The agent on the pod's node
    Node,
}

/// Which external hosts pods with a sidecar can call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize, ValueEnum)]
#[serde(rename_all = "camelCase")]
#[value(rename_all = "camelCase")]
pub enum PodOutboundPolicy {
    /// Any
    #[default]
    AllowAny,
    /// Only hosts that a ServiceEntry lists
    RegistryOnly,
}
