//! The federation's roots of trust, the custody of their keys, and root rotation.
//!
//! A root's key is either sealed to its keepers, so that each can sign and no other gateway can read it, or kept
//! offline by the operator. This module only stores the envelopes; they are sealed and opened elsewhere.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::RETIRED_ROOT_KEPT;
use super::node::NodeId;
use super::outcome::Refusal;
use crate::name::ClusterName;
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// Maximum number of encrypted copies of a root key, one per gateway: enough for five clusters with three gateways
/// each.
pub const ENVELOPES_MAX: usize = 16;

/// Maximum number of stored proofs of a root rotation, and thus of rotations that an offline guest can catch up on.
pub const SUCCESSIONS_MAX: usize = 16;

/// A secret, sealed to one gateway with HPKE (RFC 9180).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Envelope {
    /// The encapsulated key.
    pub encapsulated: Blob,
    /// The encrypted secret.
    pub ciphertext: Blob,
}

/// A secret, sealed to several gateways. Serialized as a list of pairs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Vec<(NodeId, Envelope)>", into = "Vec<(NodeId, Envelope)>")]
pub struct Envelopes(pub BTreeMap<NodeId, Envelope>);

impl From<Vec<(NodeId, Envelope)>> for Envelopes {
    fn from(pairs: Vec<(NodeId, Envelope)>) -> Self {
        Self(pairs.into_iter().collect())
    }
}

impl From<Envelopes> for Vec<(NodeId, Envelope)> {
    fn from(envelopes: Envelopes) -> Self {
        envelopes.0.into_iter().collect()
    }
}

/// The location of a root's private key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Custody {
    /// In the registry, sealed to several gateways.
    Sealed {
        /// The envelopes, by gateway.
        envelopes: Envelopes,
    },
    /// With the operator.
    Offline,
}

/// A root of trust.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Root {
    /// Its certificate, DER.
    pub certificate: Blob,
    /// SHA-256 of its key (SPKI).
    pub key: Digest,
    /// The location of its private key.
    pub custody: Custody,
}

/// The phase of a root rotation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RotationPhase {
    /// The new root is distributed; the old one still signs.
    Distribute,
    /// The new root signs; everything signed by the old one is replaced.
    Reissue,
}

/// A root rotation in progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotation {
    /// The current phase.
    pub phase: RotationPhase,
    /// The time at which the rotation started.
    pub started_at: UnixMillis,
    /// The gateways that have completed the phase, together with their sidecars.
    pub done: BTreeSet<NodeId>,
    /// The unreachable guest gateways that the rotation does not wait for.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub skipped: BTreeSet<NodeId>,
}

/// A signed statement that a new root replaces the previous root, for gateways that missed the rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Succession {
    /// The new root's certificate, DER.
    pub root: Blob,
    /// The signer's certificate, DER: the old root or, if that root's key is offline, an administrator's gateway that
    /// the root certified.
    pub signer: Blob,
    /// The ECDSA signature, made with the key of `signer`.
    pub signature: Blob,
}

/// The roots of trust and the state of their rotation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Trust {
    /// One root, or two while the second replaces the first.
    roots: Vec<Root>,
    rotation: Option<Rotation>,
    /// The key digests of replaced roots, with the time of their retirement.
    retired: BTreeMap<Digest, UnixMillis>,
    /// The clusters that may keep the roots' keys. If `None`, the cluster roles determine the keepers.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    keepers: Option<BTreeSet<ClusterName>>,
    /// Signed proofs of the root rotations that guests have missed, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    successions: Vec<Succession>,
}

impl Trust {
    /// Trust in one root.
    #[must_use]
    pub fn new(root: Root) -> Self {
        Self { roots: vec![root], rotation: None, retired: BTreeMap::new(), keepers: None, successions: Vec::new() }
    }

    /// The roots, the oldest first.
    #[must_use]
    pub fn roots(&self) -> &[Root] {
        &self.roots
    }

    /// The rotation in progress.
    #[must_use]
    pub fn rotation(&self) -> Option<&Rotation> {
        self.rotation.as_ref()
    }

    /// The root that signs.
    #[must_use]
    pub fn issuer(&self) -> &Root {
        let newest = self.rotation.as_ref().is_some_and(|rotation| rotation.phase == RotationPhase::Reissue);
        let issuer = if newest { self.roots.last() } else { self.roots.first() };
        issuer.expect("there is a root from the founding on")
    }

    /// The clusters that administrators named to keep the roots' keys, if they did.
    #[must_use]
    pub fn keepers(&self) -> Option<&BTreeSet<ClusterName>> {
        self.keepers.as_ref()
    }

    pub(super) fn set_keepers(&mut self, clusters: Option<BTreeSet<ClusterName>>) {
        self.keepers = clusters;
    }

    /// Removes a cluster from the keepers, so that it is not trusted with the key if it rejoins under the same name.
    pub(super) fn forget_cluster(&mut self, cluster: &ClusterName) {
        if let Some(keepers) = &mut self.keepers {
            keepers.remove(cluster);
        }
    }

    /// Adds a cluster to the explicit list of keepers, if there is such a list.
    pub(super) fn add_keeper(&mut self, cluster: &ClusterName) {
        if let Some(keepers) = &mut self.keepers {
            keepers.insert(cluster.clone());
        }
    }

    fn root_mut(&mut self, key: &Digest) -> Result<&mut Root, Refusal> {
        self.roots.iter_mut().find(|root| root.key == *key).ok_or(Refusal::RootUnknown)
    }

    /// Whether `node` can open the key of the root `key`.
    #[must_use]
    pub fn is_keeper(&self, key: &Digest, node: NodeId) -> bool {
        let root = self.roots.iter().find(|root| root.key == *key);
        root.is_some_and(
            |root| matches!(&root.custody, Custody::Sealed { envelopes } if envelopes.0.contains_key(&node)),
        )
    }

    /// Replaces the envelopes of a root's key. Returns `false` if they are unchanged.
    pub(super) fn reseal(&mut self, key: &Digest, envelopes: &Envelopes) -> Result<bool, Refusal> {
        let root = self.root_mut(key)?;
        match &mut root.custody {
            Custody::Offline => Err(Refusal::RootOffline),
            Custody::Sealed { envelopes: known } if known == envelopes => Ok(false),
            Custody::Sealed { envelopes: known } => {
                known.clone_from(envelopes);
                Ok(true)
            }
        }
    }

    /// Starts a rotation by adding the new root.
    pub(super) fn start(&mut self, root: &Root, at: UnixMillis) -> Result<bool, Refusal> {
        match (&self.rotation, self.roots.last()) {
            (Some(_), Some(last)) if last.key == root.key => return Ok(false),
            (Some(_), _) => return Err(Refusal::RotationUnderWay),
            (None, Some(last)) if last.key == root.key => return Err(Refusal::SameRoot),
            (None, _) => {}
        }
        self.retired.retain(|_, retired| retired.saturating_add(RETIRED_ROOT_KEPT) > at);
        if self.retired.contains_key(&root.key) {
            return Err(Refusal::RootRetired);
        }
        self.roots.push(root.clone());
        self.rotation = Some(Rotation {
            phase: RotationPhase::Distribute,
            started_at: at,
            done: BTreeSet::new(),
            skipped: BTreeSet::new(),
        });
        Ok(true)
    }

    /// Makes `root` the only root at once, and ends any rotation. It may have the key of a root that it replaces.
    pub(super) fn replace_roots(&mut self, root: Root, at: UnixMillis) -> Result<(), Refusal> {
        if self.retired.get(&root.key).is_some_and(|retired| retired.saturating_add(RETIRED_ROOT_KEPT) > at) {
            return Err(Refusal::RootRetired);
        }
        let replaced = self.roots.drain(..).filter(|old| old.key != root.key);
        self.retired.extend(replaced.map(|old| (old.key, at)));
        self.roots.push(root);
        self.rotation = None;
        // A succession would lead a guest to a root that is gone.
        self.successions.clear();
        Ok(())
    }

    /// Records that a gateway has completed `phase`.
    pub(super) fn acknowledge_phase(&mut self, node: NodeId, root: &Digest, phase: RotationPhase) -> bool {
        let newest = self.roots.last().is_some_and(|last| last.key == *root);
        match &mut self.rotation {
            Some(rotation) if newest && rotation.phase == phase => {
                rotation.skipped.remove(&node) | rotation.done.insert(node)
            }
            _ => false,
        }
    }

    /// The rotations that guests have missed, the oldest first.
    #[must_use]
    pub fn successions(&self) -> &[Succession] {
        &self.successions
    }

    /// Lets the rotation to `root` proceed without `nodes`, and returns whether anything changed. The `Distribute`
    /// phase requires a succession, because the gateways do not know the new root yet.
    pub(super) fn skip_gateways(
        &mut self,
        root: &Digest,
        nodes: &BTreeSet<NodeId>,
        succession: Option<&Succession>,
    ) -> Result<bool, Refusal> {
        let newest = self.roots.last().filter(|last| last.key == *root);
        let (rotation, newest) = self.rotation.as_mut().zip(newest).ok_or(Refusal::RootUnknown)?;
        let is_for_newest = |succession: &&Succession| succession.root == newest.certificate;
        if nodes.is_subset(&rotation.skipped) {
            return Ok(false);
        }
        if rotation.phase == RotationPhase::Distribute && self.successions.last().filter(is_for_newest).is_none() {
            let succession = succession.filter(is_for_newest).ok_or(Refusal::RotationUnderWay)?;
            self.successions.drain(..self.successions.len().saturating_sub(SUCCESSIONS_MAX - 1));
            self.successions.push(succession.clone());
        }
        rotation.skipped.extend(nodes);
        Ok(true)
    }

    /// Advances the rotation to `root` past the phase `from`. `missing` lists the gateways that have not completed the
    /// current phase.
    pub(super) fn advance_rotation(
        &mut self,
        root: &Digest,
        from: RotationPhase,
        missing: Vec<NodeId>,
        at: UnixMillis,
    ) -> Result<bool, Refusal> {
        let newest = self.roots.last().is_some_and(|last| last.key == *root);
        let Some(rotation) = self.rotation.as_mut().filter(|_| newest) else {
            // If `root` is the only root left, the rotation has already finished.
            return if newest { Ok(false) } else { Err(Refusal::RootUnknown) };
        };
        if rotation.phase > from {
            return Ok(false);
        }
        if rotation.phase < from {
            return Err(Refusal::RotationUnderWay);
        }
        if !missing.is_empty() {
            return Err(Refusal::RotationWaits { nodes: missing });
        }
        match from {
            RotationPhase::Distribute => {
                rotation.phase = RotationPhase::Reissue;
                rotation.done = BTreeSet::new();
            }
            RotationPhase::Reissue => {
                let retired = self.roots.drain(..self.roots.len() - 1).map(|root| (root.key, at));
                self.retired.extend(retired);
                self.rotation = None;
            }
        }
        Ok(true)
    }

    /// Aborts the rotation, unless the new root has signed a certificate. An offline root may never sign: its key may
    /// turn out to be lost.
    pub(super) fn abort_rotation(&mut self, has_signed: bool) -> Result<bool, Refusal> {
        match &self.rotation {
            None => Ok(false),
            Some(_) if has_signed => Err(Refusal::RotationUnderWay),
            Some(_) => {
                let aborted = self.roots.pop().map(|root| root.certificate);
                self.successions.retain(|known| Some(&known.root) != aborted.as_ref());
                self.rotation = None;
                Ok(true)
            }
        }
    }

    /// Drops the envelopes and the rotation acknowledgement of a removed gateway.
    pub(super) fn forget_gateway(&mut self, node: NodeId) {
        for root in &mut self.roots {
            if let Custody::Sealed { envelopes } = &mut root.custody {
                envelopes.0.remove(&node);
            }
        }
        if let Some(rotation) = &mut self.rotation {
            rotation.done.remove(&node);
        }
    }
}
