//! The secrets that a cluster still has after it has lost its rights: a root's key, and join tokens with uses left.
//!
//! The registry has only the present holders of a root's key, and its audit log drops old records. Each gateway
//! therefore remembers the holders that it has seen. A record in the registry would prevent a rollback of the upgrade.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Registry;
use super::audit::AuditEvent;
use super::former_role::FormerRole;
use super::node::NodeId;
use super::token::{ClusterRole, Grant, Invitation, Token, TokenId};
use super::trust::{Custody, Root, Trust};
use crate::name::ClusterName;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// Maximum number of roots whose holders are remembered. A root is not forgotten as soon as the registry lacks it,
/// because a starting gateway replays earlier states.
const ROOTS_MAX: usize = 8;

/// The clusters to which each root's key was ever sealed, with the earliest known time.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyHolders(BTreeMap<Digest, BTreeMap<ClusterName, UnixMillis>>);

/// The way in which a cluster lost its right to the root's key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeeperLoss {
    /// The cluster was fenced.
    Fenced,
    /// The cluster was made untrusted.
    Untrusted,
    /// The cluster got another role, or has left.
    Orderly,
}

impl KeyHolders {
    /// Adds the holders that the envelopes and the audit log of `registry` show, and returns whether any were new.
    pub fn update(&mut self, registry: &Registry) -> bool {
        let before = self.clone();
        let roots = roots_of(registry);
        let is_trusted = |key: &Digest| roots.iter().any(|root| root.key == *key);
        let clusters = registry.clusters_by_node();

        let mut sealings: Vec<(Digest, NodeId, UnixMillis)> = Vec::new();
        for root in roots {
            if let Custody::Sealed { envelopes } = &root.custody {
                sealings.extend(envelopes.0.keys().map(|node| (root.key, *node, registry.now)));
            }
        }
        for record in &registry.audit {
            if let AuditEvent::Resealed { root, keepers } = &record.event
                && is_trusted(root)
            {
                sealings.extend(keepers.iter().map(|node| (*root, *node, record.at)));
            }
        }

        for (root, node, at) in sealings {
            let Some(cluster) = clusters.get(&node).copied() else { continue };
            let since = self.0.entry(root).or_default().entry(cluster.clone()).or_insert(at);
            *since = at.min(*since);
        }
        while self.0.len() > ROOTS_MAX {
            let replaced = self.0.iter().filter(|(root, _)| !is_trusted(root));
            let oldest = replaced.min_by_key(|(_, holders)| holders.values().min().copied()).map(|(root, _)| *root);
            let Some(oldest) = oldest else { break };
            self.0.remove(&oldest);
        }
        *self != before
    }

    /// Whether `cluster` has had the key of a root that `registry` trusts.
    #[must_use]
    pub fn includes(&self, cluster: &ClusterName, registry: &Registry) -> bool {
        self.of_trusted_roots(registry).any(|(holder, _)| holder == cluster)
    }

    /// Returns the clusters that have had the key of a trusted root, and have lost their right to it.
    #[must_use]
    pub fn former_keepers(&self, registry: &Registry) -> BTreeSet<(KeeperLoss, ClusterName)> {
        let holders = self.of_trusted_roots(registry);
        holders.filter_map(|(cluster, since)| Some((registry.keeper_loss(cluster, *since)?, cluster.clone()))).collect()
    }

    fn of_trusted_roots<'a>(
        &'a self,
        registry: &'a Registry,
    ) -> impl Iterator<Item = (&'a ClusterName, &'a UnixMillis)> {
        roots_of(registry).iter().filter_map(|root| self.0.get(&root.key)).flatten()
    }
}

fn roots_of(registry: &Registry) -> &[Root] {
    registry.trust().map(Trust::roots).unwrap_or_default()
}

impl Registry {
    /// Returns how `cluster`, which got a root's key at `since`, has lost its right to it.
    fn keeper_loss(&self, cluster: &ClusterName, since: UnixMillis) -> Option<KeeperLoss> {
        // The fenced machines have the key even if new ones have joined under their name.
        if self.is_fenced_since(cluster, since) {
            return Some(KeeperLoss::Fenced);
        }
        if self.is_untrusted(cluster) || self.former_role(cluster) == Some(FormerRole::Known(ClusterRole::Untrusted)) {
            return Some(KeeperLoss::Untrusted);
        }
        (!self.is_member(cluster) || self.role_of(cluster) != ClusterRole::Keeper).then_some(KeeperLoss::Orderly)
    }

    /// Whether `cluster` was fenced at `since` or later, and the fence was not lifted.
    #[must_use]
    pub fn is_fenced_since(&self, cluster: &ClusterName, since: UnixMillis) -> bool {
        self.was_fenced(cluster) && self.departed.get(cluster).is_some_and(|gone| gone.at >= since)
    }

    /// Returns the open tokens that admit new clusters under any name, with each cluster that has used one. Tokens
    /// that name their cluster need no advice: a fence revokes them, and otherwise they only add gateways.
    #[must_use]
    pub fn users_of_open_tokens(&self, now: UnixMillis) -> BTreeSet<(&ClusterName, &TokenId)> {
        let is_open = |token: &Token| {
            matches!(token.grant, Grant::Join(Invitation { cluster: None, .. })) && token.is_usable(now)
        };
        let open: Vec<_> = self.tokens.iter().filter(|(_, token)| is_open(token)).collect();
        if open.is_empty() {
            return BTreeSet::new();
        }

        let clusters = self.clusters_by_node();
        let mut users = BTreeSet::new();
        for (id, token) in open {
            for used in &token.redemptions {
                // A cluster can replace its gateway and flood the audit log, but the gateway's key stays denied.
                let denied = self.denied.get(&used.key).map(|denied| &denied.cluster);
                users.extend(clusters.get(&used.node).copied().or(denied).map(|cluster| (cluster, id)));
            }
        }
        users
    }

    /// Returns the cluster of each present or former gateway that is still on record.
    fn clusters_by_node(&self) -> BTreeMap<NodeId, &ClusterName> {
        let audited = self.audit.iter().filter_map(|record| match &record.event {
            AuditEvent::TokenRedeemed { node, cluster, .. } | AuditEvent::Certified { node, cluster, .. } => {
                Some((*node, cluster))
            }
            _ => None,
        });
        let fenced = self.departed.values().flat_map(|gone| &gone.nodes);
        audited.chain(fenced.chain(&self.nodes).map(|(id, node)| (*id, &node.cluster))).collect()
    }
}

impl Token {
    /// Whether a new cluster that joins with this token is trusted with traffic.
    #[must_use]
    pub fn admits_trusted_clusters(&self) -> bool {
        matches!(&self.grant, Grant::Join(invitation) if invitation.role != Some(ClusterRole::Untrusted))
    }
}
