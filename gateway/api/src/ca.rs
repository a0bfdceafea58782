//! The JSON of the routes about roots of trust.

use std::collections::BTreeSet;

use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::{NodeId, SealingKey};
use isthmus_model::registry::trust::{Envelopes, RotationPhase};
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::Member;

/// The federation's roots, and the change from one to the next.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ca {
    /// The oldest first. There are two during a rotation.
    pub roots: Vec<Root>,
    /// The rotation that is under way.
    pub rotation: Option<Rotation>,
    /// The number of open tokens that pin a root which has stopped signing. They must be created again.
    pub outdated_tokens: usize,
    /// The clusters that can unseal the root's key but are not administrators. Empty if administrators named the
    /// keepers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub exposed_to: Vec<ClusterName>,
    /// The clusters that administer the federation.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub administrators: Vec<ClusterName>,
}

/// The place where a root's private key is kept.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Custody {
    /// In the registry, sealed to the keepers.
    Sealed,
    /// With the operator.
    Offline,
}

/// A root of trust.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// The SHA-256 of its public key (SPKI), which tokens pin.
    pub key: Digest,
    /// The subject of its certificate.
    pub subject: String,
    /// The expiry of its certificate.
    pub not_after: Option<UnixMillis>,
    /// Whether it signs at present.
    pub signs: bool,
    /// The place where its private key is kept.
    pub custody: Custody,
    /// The gateways that can open its sealed key.
    pub keepers: Vec<Member>,
}

/// A change of root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The new root, by its key.
    pub root: Digest,
    /// The current phase.
    pub phase: RotationPhase,
    /// The start time.
    pub started_at: UnixMillis,
    /// Each cluster's progress in the phase.
    pub clusters: Vec<ClusterProgress>,
}

impl Rotation {
    /// Returns the clusters that have not finished the phase.
    pub fn waits_for(&self) -> impl Iterator<Item = &ClusterProgress> {
        self.clusters.iter().filter(|cluster| !cluster.done)
    }
}

/// A cluster's progress in a phase.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterProgress {
    /// The cluster.
    pub name: ClusterName,
    /// Whether this gateway can reach it.
    pub reach: Reach,
    /// Whether all of its gateways have finished the phase.
    pub done: bool,
    /// Whether the unfinished gateways only wait for an offline root.
    pub unsigned: bool,
    /// Whether the rotation may skip this cluster: the cluster is a guest, and its unfinished gateways are unreachable.
    #[serde(default)]
    pub skippable: bool,
    /// Whether the rotation skips any of this cluster's gateways.
    #[serde(default)]
    pub skipped: bool,
    /// Its gateways.
    pub gateways: Vec<GatewayProgress>,
}

/// A gateway's progress in a phase, including its sidecars'.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayProgress {
    /// Its node id.
    pub node: NodeId,
    /// Its name.
    pub name: Label,
    /// Whether the gateway is reachable.
    pub reach: Reach,
    /// Whether it has reported that it is done.
    pub done: bool,
    /// The root that signed its present certificates, by its key.
    pub certified_by: Option<Digest>,
}

/// Asks to begin a rotation: `{}`, or `{"next":{"kind":"offline","certificate":"…"}}`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RotationRequest {
    /// The next root. If omitted, a new root with the same custody as the current one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<NextRoot>,
}

/// The next root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "lowercase", deny_unknown_fields)]
pub enum NextRoot {
    /// A new root. The gateway that gets the request generates its key and seals it to the voters.
    Sealed,
    /// A root whose key the operator keeps.
    Offline {
        /// Its certificate, DER.
        certificate: Blob,
    },
    /// An operator's own root. The operator's tool sealed its key, so that it is never sent in the clear.
    Own {
        /// Its certificate, DER.
        certificate: Blob,
        /// Its key, sealed to each of the [`Keepers`].
        envelopes: Envelopes,
    },
}

/// The gateways that a root's key is to be sealed to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keepers {
    /// The federation.
    pub federation: FederationDomain,
    /// The gateways.
    pub keepers: Vec<Keeper>,
}

/// A gateway that a root's key is to be sealed to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keeper {
    /// Its node id.
    pub node: NodeId,
    /// The key to seal to.
    pub sealing_key: SealingKey,
}

/// Names the clusters that keep the roots' keys: `{"clusters":["us-east"]}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeepersRequest {
    /// The clusters.
    pub clusters: BTreeSet<ClusterName>,
}

/// The response to a [`KeepersRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeepersSet {
    /// False if nothing changed.
    pub changed: bool,
}

/// A rotation that was begun, or was under way already.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationStarted {
    /// The new root, by its key.
    pub root: Digest,
    /// False when it was under way already.
    pub changed: bool,
}

/// Asks to advance to the next phase: `{"root":"…","from":"distribute"}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Advance {
    /// The new root, by its key.
    pub root: Digest,
    /// The phase to finish.
    pub from: RotationPhase,
    /// The clusters to fence if they have not finished the phase.
    #[serde(default)]
    pub fence: Vec<ClusterName>,
}

/// The result of advancing or aborting a rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationChanged {
    /// False if nothing changed.
    pub changed: bool,
    /// The clusters that were fenced for it.
    pub fenced: Vec<ClusterName>,
    /// The unreachable guest clusters that the rotation skipped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub skipped: Vec<ClusterName>,
}
