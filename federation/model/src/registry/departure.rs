//! Leaving and fencing. The keys of a departed cluster stay denied until their last certificate expires, so
//! that none of its gateways can return with old data.
//!
//! Fences, denied keys, former roles and records against replay stay while they protect anything.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::outcome::{Outcome, Refusal};
use crate::name::ClusterName;
use crate::value::time::UnixMillis;

use super::admission::PENDING_DENIED;
use super::audit::AuditEvent;
use super::node::{NodeId, NodeRecord};
use super::token::{Grant, Token, TokenId};
use super::trust::{Custody, Root, Trust};
use super::{Registry, limit_reached, retain};
use crate::value::digest::Digest;

/// Maximum size of the deny list: enough for the recorded keys of every gateway of the largest federation.
pub const DENIED_MAX: usize = 10_000;
/// Maximum number of denied keys that a cluster may cause itself, by superseding pending certificate requests or by
/// rejoining without its data. Without this bound it could evict its own or other clusters' keys from the list.
pub const DENIED_BY_ITSELF_MAX: usize = 1_000;
/// Time for which a key stays denied after its last certificate expires, to allow for clock skew.
pub const DENIED_MARGIN: Duration = Duration::from_secs(3_600);
/// Maximum number of records of clusters that left or were fenced.
pub const DEPARTED_MAX: usize = 1_000;
/// Maximum length of the reason for a fence or another command, in bytes.
pub const WHY_LEN_MAX: usize = 256;

/// An entry of the deny list.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Denied {
    /// The cluster that owned the key.
    pub cluster: ClusterName,
    /// The expiry of the key's last certificate plus [`DENIED_MARGIN`]. The entry may be dropped after it.
    pub until: UnixMillis,
}

/// The kind of a cluster's departure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum DepartureKind {
    /// The cluster left gracefully.
    Left,
    /// An operator fenced the cluster.
    Fenced {
        /// The operator's reason.
        why: String,
    },
}

/// The record of a cluster that left or was fenced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departure {
    /// The kind of departure.
    pub manner: DepartureKind,
    /// The cluster whose operator requested the departure.
    pub by: ClusterName,
    /// The time of the departure.
    pub at: UnixMillis,
    /// The cluster's gateways, kept in case the fence is lifted.
    pub nodes: BTreeMap<NodeId, NodeRecord>,
}

/// The time of each cluster's latest departure. The cluster may have joined again since.
pub type DepartureTimes = BTreeMap<ClusterName, UnixMillis>;

impl Departure {
    fn is_fence(&self) -> bool {
        matches!(self.manner, DepartureKind::Fenced { .. })
    }
}

impl Registry {
    /// The departures that end sessions at the data planes of `cluster`: all but its own.
    #[must_use]
    pub fn departures_seen_by(&self, cluster: &ClusterName) -> DepartureTimes {
        let others = self.departed.iter().filter(|(name, _)| *name != cluster);
        others.map(|(name, departure)| (name.clone(), departure.at)).collect()
    }

    pub(super) fn check_member_cluster(&self, cluster: &ClusterName) -> Result<(), Refusal> {
        if self.is_member(cluster) { Ok(()) } else { Err(Refusal::ClusterUnknown { cluster: cluster.clone() }) }
    }

    pub(super) fn check_own_or_administrator(
        &self,
        origin: &ClusterName,
        cluster: &ClusterName,
    ) -> Result<(), Refusal> {
        if origin == cluster { Ok(()) } else { self.check_administrator(origin) }
    }

    /// Whether a cluster left gracefully and has not rejoined.
    pub(super) fn has_left(&self, cluster: &ClusterName) -> bool {
        !self.is_member(cluster) && self.departed.get(cluster).is_some_and(|gone| gone.manner == DepartureKind::Left)
    }

    /// Whether the cluster was last removed by a fence that has not been lifted. The cluster may have rejoined since.
    pub(super) fn was_fenced(&self, cluster: &ClusterName) -> bool {
        self.departed.get(cluster).is_some_and(Departure::is_fence)
    }

    pub(super) fn leave_federation(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_own_or_administrator(origin, cluster)?;
        if self.has_left(cluster) {
            return Ok(Outcome::Unchanged);
        }
        self.remove_cluster(origin, cluster, DepartureKind::Left, at)?;
        self.record_audit_event(at, origin, AuditEvent::Left { cluster: cluster.clone() });
        Ok(Outcome::Changed)
    }

    pub(super) fn fence_cluster(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        why: &str,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator(origin)?;
        if origin == cluster {
            return Err(Refusal::FencesItself);
        }
        if why.len() > WHY_LEN_MAX {
            return Err(limit_reached("bytes in a fence reason", WHY_LEN_MAX));
        }
        if !self.is_member(cluster) && self.was_fenced(cluster) {
            return Ok(Outcome::Unchanged);
        }
        let manner = DepartureKind::Fenced { why: why.to_owned() };
        // Also fence a departed cluster that has a credential: it could otherwise leave before the fence, and rejoin at
        // any time.
        if self.is_member(cluster) || self.credentials_of(cluster).is_empty() {
            self.remove_cluster(origin, cluster, manner, at)?;
        } else {
            self.record_departure(cluster, Departure { manner, by: origin.clone(), at, nodes: BTreeMap::new() });
        }
        self.revoke_credentials(cluster, at);
        self.record_audit_event(at, origin, AuditEvent::Fenced { cluster: cluster.clone(), why: why.to_owned() });
        Ok(Outcome::Changed)
    }

    pub(super) fn unfence_cluster(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator(origin)?;
        if self.is_member(cluster) || !self.was_fenced(cluster) {
            return Err(Refusal::NotFenced { cluster: cluster.clone() });
        }
        if self.departed.get(cluster).is_some_and(|gone| self.missed_rotation(gone)) {
            return Err(Refusal::MissedRotation { cluster: cluster.clone() });
        }
        if let Some(gone) = self.departed.remove(cluster) {
            for key in gone.nodes.values().flat_map(NodeRecord::keys) {
                self.denied.remove(&key);
            }
            self.nodes.extend(gone.nodes);
        }
        self.record_audit_event(at, origin, AuditEvent::Unfenced { cluster: cluster.clone() });
        Ok(Outcome::Changed)
    }

    /// Revokes the join tokens that match `which` and are not used up.
    pub(super) fn revoke_joins(&mut self, at: UnixMillis, which: impl Fn(&Token) -> bool) {
        let open = |token: &Token| {
            matches!(token.grant, Grant::Join(_)) && token.revoked_at.is_none() && !token.is_used_up() && which(token)
        };
        let revoked: Vec<TokenId> =
            self.tokens.iter().filter(|(_, token)| open(token)).map(|(id, _)| id.clone()).collect();
        for id in &revoked {
            if let Some(token) = self.tokens.get_mut(id) {
                token.revoked_at = Some(at);
            }
        }
    }

    /// Whether the current issuer differs from the root that certified the departed gateways. If they were reinstated,
    /// they would count towards the registry's quorum although no gateway could connect to them.
    fn missed_rotation(&self, gone: &Departure) -> bool {
        let signs = self.trust().map(|trust| trust.issuer().key);
        gone.nodes.values().filter_map(NodeRecord::latest).any(|issued| Some(issued.certificates.root) != signs)
    }

    /// Removes a cluster with its gateways, exports, roles and join tokens, and denies its keys.
    fn remove_cluster(
        &mut self,
        by: &ClusterName,
        cluster: &ClusterName,
        manner: DepartureKind,
        at: UnixMillis,
    ) -> Result<(), Refusal> {
        self.check_member_cluster(cluster)?;
        if self.is_last_administrator(cluster) {
            return Err(Refusal::LastAdministrator { cluster: cluster.clone() });
        }
        if !self.is_key_kept_without(cluster) || (self.roles().is_some() && self.is_last_keeper(cluster)) {
            return Err(Refusal::LastKeeper { cluster: cluster.clone() });
        }
        let nodes = self.remove_gateways(cluster, at);
        self.withdraw_all(cluster);
        self.draining.remove(cluster);
        self.evacuated.remove(cluster);
        // Remember a fenced cluster's role without keeper rights, so that lifting the fence does not give it the root's
        // key.
        let role = (manner != DepartureKind::Left).then(|| self.role_of(cluster).without_root_key());
        self.record_role(cluster, role);
        if let Some(federation) = self.federation_mut() {
            federation.administrators.remove(cluster);
            federation.trust.forget_cluster(cluster);
        }
        // Workload tokens stay valid: the cluster manages them itself, even after its departure. Credentials that it
        // declared for other clusters work only once an administrator declares them again.
        self.revoke_joins(at, |token| token.credential().is_none() && token.is_of(cluster));
        // Keep the gateway records only for a fenced cluster, in case the fence is lifted. Leaving cannot be undone.
        let nodes = if manner == DepartureKind::Left { BTreeMap::new() } else { nodes };
        self.record_departure(cluster, Departure { manner, by: by.clone(), at, nodes });
        Ok(())
    }

    fn record_departure(&mut self, cluster: &ClusterName, departure: Departure) {
        if self.departed.len() >= DEPARTED_MAX {
            let oldest = self.departed.iter().min_by_key(|(_, gone)| gone.at).map(|(name, _)| name.clone());
            if let Some(name) = oldest {
                self.departed.remove(&name);
                if !self.is_member(&name) {
                    self.record_role(&name, None);
                }
            }
        }
        self.departed.insert(cluster.clone(), departure);
    }

    /// Whether the key of every root remains available if `cluster` is removed.
    pub(super) fn is_key_kept_without(&self, cluster: &ClusterName) -> bool {
        let kept_by_others = |root: &Root| match &root.custody {
            Custody::Offline => true,
            Custody::Sealed { envelopes } => {
                envelopes.0.keys().any(|id| self.nodes.get(id).is_some_and(|node| node.cluster != *cluster))
            }
        };
        let is_named_alone =
            |trust: &Trust| trust.keepers().is_some_and(|named| named.iter().all(|one| one == cluster));
        self.trust().is_some_and(|trust| trust.roots().iter().all(kept_by_others) && !is_named_alone(trust))
    }

    /// Removes a cluster's gateways, and denies all their keys.
    pub(super) fn remove_gateways(&mut self, cluster: &ClusterName, at: UnixMillis) -> BTreeMap<NodeId, NodeRecord> {
        let ids: Vec<NodeId> =
            self.nodes.iter().filter(|(_, node)| node.cluster == *cluster).map(|(id, _)| *id).collect();
        let nodes: BTreeMap<NodeId, NodeRecord> =
            ids.into_iter().filter_map(|id| Some((id, self.remove_node(id)?))).collect();
        for node in nodes.values() {
            self.deny_keys(node, at);
        }
        self.deny_retired_keys(Some(cluster), at);
        nodes
    }

    pub(super) fn remove_node(&mut self, id: NodeId) -> Option<NodeRecord> {
        if let Some(federation) = self.federation_mut() {
            federation.trust.forget_gateway(id);
        }
        self.nodes.remove(&id)
    }

    /// Denies every key of a gateway until its certificates expire.
    fn deny_keys(&mut self, node: &NodeRecord, at: UnixMillis) {
        for issued in &node.issued {
            for key in [issued.gateway_key, issued.authority_key] {
                self.deny_key(key, &node.cluster, issued.certificates.not_after, at);
            }
        }
        if let Some(pending) = &node.pending {
            for key in [pending.requests.gateway_key, pending.requests.authority_key] {
                self.deny_key(key, &node.cluster, at.saturating_add(PENDING_DENIED), at);
            }
        }
        for inherited in &node.inherited {
            self.deny_key(inherited.authority_key, &node.cluster, inherited.not_after, at);
        }
    }

    /// Checks that a cluster is below [`DENIED_BY_ITSELF_MAX`] before an operation that denies more of its keys.
    pub(super) fn check_denied_by_itself(&self, cluster: &ClusterName) -> Result<(), Refusal> {
        let denied = self.denied.values().filter(|denied| denied.cluster == *cluster).count();
        if denied < DENIED_BY_ITSELF_MAX {
            return Ok(());
        }
        Err(limit_reached("denied keys per cluster", DENIED_BY_ITSELF_MAX))
    }

    /// Whether some cluster has reached [`DENIED_BY_ITSELF_MAX`], and has keys that need not be denied at `now`. Expired
    /// keys otherwise leave only when another key is denied, which that cluster cannot cause.
    #[must_use]
    pub fn is_limited_by_expired_keys(&self, now: UnixMillis) -> bool {
        let expired = self.denied.values().filter(|denied| denied.until <= now);
        let clusters: BTreeSet<&ClusterName> = expired.map(|denied| &denied.cluster).collect();
        clusters.into_iter().any(|cluster| self.check_denied_by_itself(cluster).is_err())
    }

    pub(super) fn forget_expired_keys(&mut self, at: UnixMillis) -> Outcome {
        let before = self.denied.len();
        retain(&mut self.denied, |denied| denied.until > at);
        let is_repeated = std::mem::replace(&mut self.has_forgotten_keys, true);
        if is_repeated && self.denied.len() == before { Outcome::Unchanged } else { Outcome::Changed }
    }

    /// Denies a key. The list is full only if clusters fill it deliberately; the cluster with the most entries then
    /// loses the one that expires first.
    pub(super) fn deny_key(&mut self, key: Digest, cluster: &ClusterName, not_after: UnixMillis, at: UnixMillis) {
        retain(&mut self.denied, |denied| denied.until > at);
        if self.denied.len() >= DENIED_MAX {
            let mut counts: BTreeMap<&ClusterName, usize> = BTreeMap::new();
            for denied in self.denied.values() {
                *counts.entry(&denied.cluster).or_default() += 1;
            }
            let most = counts.into_iter().max_by_key(|(_, count)| *count).map(|(cluster, _)| cluster);
            let of_most = self.denied.iter().filter(|(_, denied)| Some(&denied.cluster) == most);
            let soonest = of_most.min_by_key(|(_, denied)| denied.until).map(|(key, _)| *key);
            soonest.map(|key| self.denied.remove(&key));
        }
        let until = not_after.saturating_add(DENIED_MARGIN);
        self.denied.insert(key, Denied { cluster: cluster.clone(), until });
    }
}
