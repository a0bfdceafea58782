//! Takeovers: when a majority of voters is lost, one gateway promotes its replica to be the new registry.
//!
//! The registry gets a new lineage, as in a restore, so that its log never mixes with the former one. It records the
//! takeover with the root's signature, by which other gateways decide whether to follow.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Registry;
use super::audit::AuditEvent;
use super::exporters::ExportRules;
use super::node::NodeId;
use super::outcome::Refusal;
use super::restoration::Lineage;
use super::roles::Roles;
use super::terms::TermsByCluster;
use super::token::ClusterRole;
use crate::name::{ClusterName, FederationDomain};
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// The maximum number of recorded takeovers. A gateway that has missed more takeovers must discard its registry.
pub const FORKS_MAX: usize = 8;

/// The statement that the root signs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Takeover {
    /// The federation.
    pub federation: FederationDomain,
    /// The cluster that takes over.
    pub cluster: ClusterName,
    /// The gateway that takes over. No other one can use the signature.
    pub node: NodeId,
    /// The lineage of the registry that is replaced.
    pub replaces: Option<Lineage>,
    /// The last revision of the replaced registry that the gateway knows to be committed.
    pub revision: u64,
    /// The lineage of the new registry.
    pub lineage: Lineage,
    /// The digest of the signing root's key.
    pub root: Digest,
}

/// A takeover with the root's signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SignedTakeover {
    /// The statement.
    pub takeover: Takeover,
    /// The root's public key (SubjectPublicKeyInfo, DER).
    pub key: Blob,
    /// The ECDSA signature.
    pub signature: Blob,
}

/// The rights that a registry grants to clusters. Rights can be both granted and revoked, so a merge needs their state
/// at the takeover to determine which registry changed them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rights {
    pub(super) administrators: BTreeSet<ClusterName>,
    /// The members' roles.
    pub(super) roles: Roles,
    pub(super) export_rules: ExportRules,
    /// The time of each cluster's last departure.
    pub(super) departures: BTreeMap<ClusterName, UnixMillis>,
    /// The clusters' terms.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) terms: Option<TermsByCluster>,
}

/// The point at which a takeover forked this registry from the replaced registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The takeover.
    pub signed: SignedTakeover,
    pub(super) rights: Rights,
    /// The highest node id at the time of the takeover.
    pub(super) last_node: NodeId,
    /// The replaced registry's revision up to which its changes are merged into this registry.
    pub(super) merged: u64,
}

/// The reason why a gateway does not accept a takeover automatically.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TakeoverRejection {
    /// The other registry does not descend from this one.
    #[error("the registries have diverged: both sides were taken over or restored")]
    Diverged,
    /// The cluster that took over is not a keeper in the local registry.
    #[error("cluster {0} is not a keeper in this gateway's registry")]
    NotKeeper(ClusterName),
    /// The takeover is not signed by the local registry's signing root.
    #[error("the takeover is not signed by the current root CA of this gateway's registry")]
    OtherRoot,
}

impl Registry {
    /// The takeovers that led to this registry since its last restore, oldest first.
    #[must_use]
    pub fn forks(&self) -> &[Fork] {
        self.federation().map_or(&[], |federation| &federation.forks)
    }

    pub(super) fn rights(&self) -> Rights {
        Rights {
            administrators: self.federation().map(|federation| federation.administrators.clone()).unwrap_or_default(),
            roles: self.nodes.values().map(|node| (node.cluster.clone(), self.role_of(&node.cluster))).collect(),
            export_rules: self.export_rules.clone(),
            terms: self.terms().cloned(),
            departures: self.departed.iter().map(|(cluster, gone)| (cluster.clone(), gone.at)).collect(),
        }
    }

    /// The statement with which gateway `node` would take this registry over.
    ///
    /// # Errors
    /// If the gateway is not a member, or its cluster not a keeper.
    pub fn prepare_takeover(&self, node: NodeId, lineage: Lineage) -> Result<Takeover, Refusal> {
        let federation = self.federation().ok_or(Refusal::NotFounded)?;
        let cluster = self.nodes.get(&node).ok_or(Refusal::NodeUnknown { node })?.cluster.clone();
        if self.role_of(&cluster) != ClusterRole::Keeper {
            return Err(Refusal::NotKeeper { origin: cluster });
        }
        let replaces = federation.lineage;
        let revision = self.revision;
        let root = federation.trust.issuer().key;
        Ok(Takeover { federation: federation.domain.clone(), cluster, node, replaces, revision, lineage, root })
    }

    /// Turns this state into the new registry. The state includes the whole log of the gateway that takes over, because
    /// the last entries may have been committed without that gateway's knowledge.
    ///
    /// # Errors
    /// As [`prepare_takeover`](Self::prepare_takeover).
    pub fn into_taken_over(mut self, signed: SignedTakeover, now: UnixMillis) -> Result<Self, Refusal> {
        let Takeover { cluster, node, lineage, .. } =
            self.prepare_takeover(signed.takeover.node, signed.takeover.lineage)?;
        // Keep the timestamp after the previous takeover's, even with clock skew: sidecars order registries by this
        // time.
        let at = now.max(UnixMillis(self.now.0 + 1));
        let revision = signed.takeover.revision;
        let fork = Fork { signed, rights: self.rights(), last_node: self.next_node, merged: revision };
        self.enable_roles();
        self.begin_lineage(lineage, at)?;
        let federation = self.federation_mut().ok_or(Refusal::NotFounded)?;
        federation.administrators.insert(cluster.clone());
        federation.forks.drain(..federation.forks.len().saturating_sub(FORKS_MAX - 1));
        federation.forks.push(fork);
        self.record_audit_event(at, &cluster, AuditEvent::TakenOver { node, revision });
        Ok(self)
    }

    /// Checks that the chain of `takeovers` validly replaces this registry. Their signatures must already be verified.
    /// Returns the cluster that took over last.
    ///
    /// # Errors
    /// The [`TakeoverRejection`].
    pub fn check_takeovers<'a>(&self, takeovers: &'a [Takeover]) -> Result<&'a ClusterName, TakeoverRejection> {
        self.follow_takeover_chain(takeovers, None)
    }

    /// Like [`check_takeovers`](Self::check_takeovers), for a guest that cannot reach a quorum. Allows for changes of
    /// keepers and roots that the guest has missed. `successors` are the key digests of the later roots.
    ///
    /// # Errors
    /// The [`TakeoverRejection`].
    pub fn check_takeovers_after_absence<'a>(
        &self,
        takeovers: &'a [Takeover],
        successors: &[Digest],
    ) -> Result<&'a ClusterName, TakeoverRejection> {
        self.follow_takeover_chain(takeovers, Some(successors))
    }

    fn follow_takeover_chain<'a>(
        &self,
        takeovers: &'a [Takeover],
        successors: Option<&[Digest]>,
    ) -> Result<&'a ClusterName, TakeoverRejection> {
        let federation = self.federation().ok_or(TakeoverRejection::Diverged)?;
        let mut lineage = federation.lineage;
        let mut taker = None;
        for takeover in takeovers.iter().skip_while(|takeover| takeover.replaces != federation.lineage) {
            if takeover.replaces != lineage {
                return Err(TakeoverRejection::Diverged);
            }
            let missed = successors.filter(|_| taker.is_some() || takeover.revision > self.revision);
            let is_next = federation.trust.roots().last().is_some_and(|next| next.key == takeover.root);
            let is_later_root = missed.is_some_and(|later| is_next || later.contains(&takeover.root));
            if !(takeover.root == federation.trust.issuer().key || is_later_root)
                || takeover.federation != federation.domain
            {
                return Err(TakeoverRejection::OtherRoot);
            }
            let may_be_promoted =
                missed.is_some() && !self.was_fenced(&takeover.cluster) && !self.is_untrusted(&takeover.cluster);
            if !self.keeper_clusters().contains(&takeover.cluster) && !may_be_promoted {
                return Err(TakeoverRejection::NotKeeper(takeover.cluster.clone()));
            }
            lineage = Some(takeover.lineage);
            taker = Some(&takeover.cluster);
        }
        taker.ok_or(TakeoverRejection::Diverged)
    }
}
