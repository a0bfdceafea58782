//! Revoked workload tokens.
//!
//! A certificate names the token that vouched for it, and is renewed on that basis long after the token has expired and
//! its record is gone. Revocations are therefore stored apart from the records, and by cluster: every member knows a
//! token's id, and none may revoke another cluster's workloads with it.

use std::time::Duration;

use super::node::NodeRecord;
use super::token::TokenId;
use super::{Registry, retain};
use crate::name::ClusterName;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// Maximum number of revocations per cluster. Beyond it, the earliest are dropped.
pub const WITHDRAWN_PER_CLUSTER_MAX: usize = 2_500;
/// Retention of a revocation. It exceeds the time for which a gateway without contact to the registry can keep running
/// and renewing its sidecars: its certificates expire after 90 days.
pub const WITHDRAWN_KEPT: Duration = Duration::from_secs(100 * 24 * 3600);

impl Registry {
    /// Whether the token is revoked in `cluster`, so that the certificates it vouched for are not renewed.
    #[must_use]
    pub fn is_withdrawn(&self, cluster: &ClusterName, token: &TokenId) -> bool {
        self.withdrawn.get(cluster).is_some_and(|withdrawn| withdrawn.contains_key(token))
    }

    /// Whether `key` is, or was, a signing key of one of the cluster's gateways. Records are kept until the key's
    /// certificate has expired, which is 30 days after its usual renewal.
    #[must_use]
    pub fn has_signed_for(&self, cluster: &ClusterName, key: &Digest) -> bool {
        let own = self.nodes.values().filter(|node| node.cluster == *cluster);
        own.flat_map(NodeRecord::authority_keys).any(|known| known == *key)
            || self.retiring.get(key).is_some_and(|retiring| retiring.cluster == *cluster)
    }

    /// The time of the earliest revocation on record, if the cluster's list is full and earlier ones may have been
    /// dropped.
    #[must_use]
    pub fn forgets_withdrawn_before(&self, cluster: &ClusterName) -> Option<UnixMillis> {
        let withdrawn = self.withdrawn.get(cluster).filter(|withdrawn| withdrawn.len() >= WITHDRAWN_PER_CLUSTER_MAX)?;
        withdrawn.values().min().copied()
    }

    /// Records the revocation of a token in `cluster`. Returns `false` if it was already recorded.
    pub(super) fn withdraw_voucher(&mut self, cluster: &ClusterName, token: &TokenId, at: UnixMillis) -> bool {
        let clusters: Vec<ClusterName> = self.withdrawn.keys().cloned().collect();
        for cluster in &clusters {
            if let Some(withdrawn) = self.withdrawn.get_mut(cluster) {
                retain(withdrawn, |since| since.saturating_add(WITHDRAWN_KEPT) > at);
            }
        }
        retain(&mut self.withdrawn, |withdrawn| !withdrawn.is_empty());
        let withdrawn = self.withdrawn.entry(cluster.clone()).or_default();
        if withdrawn.contains_key(token) {
            return false;
        }
        if withdrawn.len() >= WITHDRAWN_PER_CLUSTER_MAX {
            let earliest = withdrawn.iter().min_by_key(|(_, since)| **since).map(|(token, _)| token.clone());
            earliest.map(|token| withdrawn.remove(&token));
        }
        withdrawn.insert(token.clone(), at);
        true
    }
}
