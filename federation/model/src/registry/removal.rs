//! The removal of single gateways from a cluster that stays a member.
//!
//! A gateway's own keys are denied at once. Denying its intermediate CA would end the connections of running sidecars
//! whose certificates it signed, so that key *retires*: it is denied after a grace period.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::admission::PENDING_DENIED;
use super::audit::AuditEvent;
use super::node::NodeId;
use super::outcome::{Outcome, Refusal};
use super::trust::{Custody, Root};
use super::{Registry, retain};
use crate::name::ClusterName;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// The maximum grace period before a removed gateway's key is denied. It equals the time that the registry retains a
/// key after a normal renewal.
pub(super) const GRACE_MAX: Duration = Duration::from_secs(30 * 24 * 3600);
/// The grace period for a lost gateway. Its sidecars need half of this time to find another gateway and get new
/// certificates.
pub const LOST_GATEWAY_GRACE: Duration = Duration::from_secs(30);

/// An intermediate CA's key that no gateway holds any more, and that is denied after a grace period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetiringKey {
    pub(super) cluster: ClusterName,
    /// The end of the grace period.
    pub(super) due: UnixMillis,
    /// Whether the key's gateway was removed. If false, the key has merely expired, and need not be denied after a
    /// takeover.
    pub(super) is_removed: bool,
}

impl Registry {
    /// Whether sidecars of `cluster` may have certificates whose issuer is about to be denied.
    #[must_use]
    pub fn has_retiring_keys(&self, cluster: &ClusterName) -> bool {
        self.retiring.values().any(|key| key.cluster == *cluster)
    }

    /// Returns the earliest time at which a retiring key's grace period ends.
    #[must_use]
    pub fn next_retirement(&self) -> Option<UnixMillis> {
        self.retiring.values().map(|key| key.due).min()
    }

    /// Whether the gateways `ids` are the only holders of some root's key.
    #[must_use]
    pub fn are_last_key_holders(&self, ids: &BTreeSet<NodeId>) -> bool {
        let is_lost = |root: &Root| match &root.custody {
            Custody::Sealed { envelopes } => {
                !envelopes.0.is_empty() && envelopes.0.keys().all(|holder| ids.contains(holder))
            }
            Custody::Offline => false,
        };
        self.trust().is_some_and(|trust| trust.roots().iter().any(is_lost))
    }

    /// Checks that, after removing the gateways `ids`, each cluster still has a gateway and each root key still has a
    /// holder.
    ///
    /// # Errors
    /// [`Refusal::LastGateway`] or [`Refusal::LastKeeper`].
    pub fn check_removal(&self, ids: &BTreeSet<NodeId>) -> Result<(), Refusal> {
        for node in ids.iter().filter_map(|id| self.nodes.get(id)) {
            let cluster = node.cluster.clone();
            if !self.members().any(|(id, other)| other.cluster == cluster && !ids.contains(id)) {
                return Err(Refusal::LastGateway { cluster });
            }
            if self.are_last_key_holders(ids) {
                return Err(Refusal::LastKeeper { cluster });
            }
        }
        Ok(())
    }

    pub(super) fn remove_single_gateways(
        &mut self,
        origin: &ClusterName,
        ids: &BTreeSet<NodeId>,
        grace: Duration,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        for node in ids.iter().filter_map(|id| self.nodes.get(id)) {
            self.check_own_or_administrator(origin, &node.cluster)?;
            self.check_denied_by_itself(&node.cluster)?;
        }
        self.check_removal(ids)?;
        let mut outcome = Outcome::Unchanged;
        for id in ids {
            let Some(node) = self.remove_node(*id) else { continue };
            let signers: BTreeSet<Digest> = node.authority_keys().collect();
            // Deny expired keys too: both the gateway and a merge after a takeover detect the removal from the deny
            // list.
            for key in node.keys().filter(|key| !signers.contains(key)) {
                self.deny_key(key, &node.cluster, at.saturating_add(PENDING_DENIED), at);
            }
            let retiring = RetiringKey {
                cluster: node.cluster.clone(),
                due: at.saturating_add(grace.min(GRACE_MAX)),
                is_removed: true,
            };
            self.retiring.extend(signers.into_iter().map(|key| (key, retiring.clone())));
            self.record_audit_event(
                at,
                origin,
                AuditEvent::GatewayRemoved { cluster: node.cluster, gateway: node.gateway },
            );
            outcome = Outcome::Changed;
        }
        Ok(outcome)
    }

    /// Denies the keys whose grace period is over, and all retiring keys of a cluster that has `departed`.
    pub(super) fn deny_retired_keys(&mut self, departed: Option<&ClusterName>, at: UnixMillis) -> Outcome {
        let is_due = |key: &RetiringKey| key.due <= at || Some(&key.cluster) == departed;
        let before = self.retiring.clone();
        for (key, RetiringKey { cluster, .. }) in before.iter().filter(|(_, key)| is_due(key)) {
            self.deny_key(*key, cluster, at.saturating_add(PENDING_DENIED), at);
        }
        retain(&mut self.retiring, |key| !is_due(key));
        if self.retiring.len() == before.len() { Outcome::Unchanged } else { Outcome::Changed }
    }
}
