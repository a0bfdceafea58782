//! A takeover: one gateway goes on with its copy of the registry, when most voters are lost.
//!
//! The registry gets a new lineage, as in a restore, so that its log never mixes with the former one. It records the
//! takeover with the root's signature, by which other gateways decide whether to follow.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Registry;
use super::audit::Event;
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

/// The takeovers on record. A gateway that was away for more has to discard its registry.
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
    /// The last revision of that registry that the gateway knows to be committed.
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

/// The rights that a registry grants. They can be given as well as taken, so only a comparison with the state at the
/// takeover shows which side has changed them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rights {
    pub(super) administrators: BTreeSet<ClusterName>,
    /// The members' roles.
    pub(super) roles: Roles,
    pub(super) export_rules: ExportRules,
    /// The time of each cluster's last departure.
    pub(super) departures: BTreeMap<ClusterName, UnixMillis>,
    /// Since protocol 6.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) terms: Option<TermsByCluster>,
}

/// The point at which a takeover parted a registry from the former one.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fork {
    /// The takeover.
    pub signed: SignedTakeover,
    pub(super) rights: Rights,
    /// The highest node id at that point.
    pub(super) last_node: NodeId,
    /// The revision up to which this registry has the former one's changes.
    pub(super) merged: u64,
}

/// The reason why a gateway does not follow a takeover by itself.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Objection {
    /// The other registry does not descend from this one.
    #[error("the registries have diverged: both sides were taken over or restored")]
    Diverged,
    /// The taker is not trusted with the key here.
    #[error("cluster {0} is not a keeper in this gateway's registry")]
    NotKeeper(ClusterName),
    /// Another root signs here.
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
    pub fn takeover_by(&self, node: NodeId, lineage: Lineage) -> Result<Takeover, Refusal> {
        let federation = self.federation().ok_or(Refusal::NotFounded)?;
        let cluster = self.nodes.get(&node).ok_or(Refusal::NodeUnknown { node })?.cluster.clone();
        if self.role_of(&cluster) != ClusterRole::Keeper {
            return Err(Refusal::NotKeeper { origin: cluster });
        }
        let (replaces, revision, root) = (federation.lineage, self.revision, federation.trust.issuer().key);
        Ok(Takeover { federation: federation.domain.clone(), cluster, node, replaces, revision, lineage, root })
    }

    /// Turns this state into the new registry. It has the taker's whole log, whose last entries may have been committed
    /// without its knowledge.
    ///
    /// # Errors
    /// As [`takeover_by`](Self::takeover_by).
    pub fn into_taken_over(mut self, signed: SignedTakeover, now: UnixMillis) -> Result<Self, Refusal> {
        let Takeover { cluster, node, lineage, .. } =
            self.takeover_by(signed.takeover.node, signed.takeover.lineage)?;
        // Later than the last takeover, whatever the clocks say: sidecars order registries by this time.
        let (at, revision) = (now.max(UnixMillis(self.now.0 + 1)), signed.takeover.revision);
        let fork = Fork { signed, rights: self.rights(), last_node: self.next_node, merged: revision };
        self.begin_roles();
        self.begin_lineage(lineage, at)?;
        let federation = self.federation_mut().ok_or(Refusal::NotFounded)?;
        federation.administrators.insert(cluster.clone());
        federation.forks.drain(..federation.forks.len().saturating_sub(FORKS_MAX - 1));
        federation.forks.push(fork);
        self.record(at, &cluster, Event::TakenOver { node, revision });
        Ok(self)
    }

    /// Checks whether this registry yields to the one that `takeovers` led to, whose signatures are verified. Returns the
    /// cluster that took over last.
    ///
    /// # Errors
    /// The [`Objection`].
    pub fn yields_to<'a>(&self, takeovers: &'a [Takeover]) -> Result<&'a ClusterName, Objection> {
        self.follow_chain(takeovers, None)
    }

    /// Like [`yields_to`](Self::yields_to), for a guest that hears no quorum. Keepers and roots may have changed between this
    /// state and a takeover. `successors` are the keys of the later roots.
    ///
    /// # Errors
    /// The [`Objection`].
    pub fn yields_after_absence<'a>(
        &self,
        takeovers: &'a [Takeover],
        successors: &[Digest],
    ) -> Result<&'a ClusterName, Objection> {
        self.follow_chain(takeovers, Some(successors))
    }

    fn follow_chain<'a>(
        &self,
        takeovers: &'a [Takeover],
        successors: Option<&[Digest]>,
    ) -> Result<&'a ClusterName, Objection> {
        let federation = self.federation().ok_or(Objection::Diverged)?;
        let (mut lineage, mut taker) = (federation.lineage, None);
        for takeover in takeovers.iter().skip_while(|takeover| takeover.replaces != federation.lineage) {
            if takeover.replaces != lineage {
                return Err(Objection::Diverged);
            }
            let missed = successors.filter(|_| taker.is_some() || takeover.revision > self.revision);
            let is_next = federation.trust.roots().last().is_some_and(|next| next.key == takeover.root);
            let is_later_root = missed.is_some_and(|later| is_next || later.contains(&takeover.root));
            if !(takeover.root == federation.trust.issuer().key || is_later_root)
                || takeover.federation != federation.domain
            {
                return Err(Objection::OtherRoot);
            }
            let may_be_promoted =
                missed.is_some() && !self.was_fenced(&takeover.cluster) && !self.is_untrusted(&takeover.cluster);
            if !self.keeper_clusters().contains(&takeover.cluster) && !may_be_promoted {
                return Err(Objection::NotKeeper(takeover.cluster.clone()));
            }
            (lineage, taker) = (Some(takeover.lineage), Some(&takeover.cluster));
        }
        taker.ok_or(Objection::Diverged)
    }
}
