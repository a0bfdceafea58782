//! Takeovers of the registry in the admin API.

use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::takeover::{SignedTakeover, Takeover};
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// The preview of a takeover by this gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverPlan {
    /// The statement for the root to sign.
    pub takeover: Takeover,
    /// The gateway's name.
    pub gateway: Label,
    /// Whether an operator has to sign, because the root's key is offline.
    pub offline: bool,
    /// The time since which this gateway may have missed registry changes.
    pub stale_since: Option<UnixMillis>,
    /// The gateways that do not answer, as `cluster/gateway`.
    pub silent: Vec<String>,
    /// The reachable gateways that have registry changes which this gateway has not received.
    pub ahead: Vec<String>,
}

/// Asks a gateway to take the registry over.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TakeoverRequest {
    /// The signature of an offline root.
    pub signed: Option<SignedTakeover>,
    /// Whether to take over even if a majority of voters is reachable, provided that no administrator is reachable.
    #[serde(default)]
    pub despite_quorum: bool,
}

/// The cluster whose registry a gateway is to follow, or follows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RegistryChoice {
    /// The cluster.
    pub cluster: ClusterName,
}
