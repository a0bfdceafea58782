//! Carries revoked keys and rights over from a replaced registry to the new one, when gateways rejoin after a takeover.
//!
//! Logs are never mixed. A returning gateway sends a [`MergeReport`], `plan` compares it with the new registry, and the
//! differences are committed as commands of the cluster that took over.

mod plan;

use std::collections::{BTreeMap, BTreeSet};

pub use plan::{MergeConflict, RejoinMode};
use serde::{Deserialize, Serialize};

use super::admission::PENDING_DENIED;
use super::audit::AuditEvent;
use super::command::CarriedChange;
use super::departure::{Denied, DepartureKind};
use super::node::{NodeId, NodeRecord};
use super::outcome::{Outcome, Refusal};
use super::removal::LOST_GATEWAY_GRACE;
use super::restoration::Lineage;
use super::takeover::Rights;
use super::token::TokenId;
use super::vip::VipNumber;
use super::{NODES_MAX, Registry, limit_reached};
use crate::name::{ClusterName, ServiceName};
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// The state of a replaced registry that must survive a takeover. It omits exports, which each cluster publishes again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MergeReport {
    /// The registry's lineage, followed by the lineages that it replaced, latest first.
    ancestry: Vec<Option<Lineage>>,
    restored_at: UnixMillis,
    revision: u64,
    /// The revision up to which its entries are known to be committed. Other replicas may differ after it.
    committed: u64,
    roots: BTreeSet<Digest>,
    rights: Rights,
    departed: BTreeMap<ClusterName, DepartureKind>,
    nodes: BTreeMap<NodeId, NodeRecord>,
    /// The token with which each gateway joined, if the registry still has the token's record.
    joined_with: BTreeMap<NodeId, TokenId>,
    denied: BTreeMap<Digest, Denied>,
    revoked: BTreeMap<ClusterName, BTreeSet<TokenId>>,
    addresses: BTreeMap<ServiceName, VipNumber>,
}

impl Registry {
    /// Builds the report that a gateway sends before it discards this registry. `committed` is the last revision known
    /// to be committed.
    #[must_use]
    pub fn merge_report(&self, committed: u64) -> MergeReport {
        let replaced = self.forks().iter().rev().map(|fork| fork.signed.takeover.replaces);
        let redeemed =
            self.tokens.iter().flat_map(|(id, token)| token.redemptions.iter().map(|used| (used.node, id.clone())));
        let until = self.now.saturating_add(PENDING_DENIED);
        let retiring = self
            .retiring
            .iter()
            .filter(|(_, one)| one.is_removed)
            .map(|(key, one)| (*key, Denied { cluster: one.cluster.clone(), until }));
        MergeReport {
            ancestry: [self.lineage().copied()].into_iter().chain(replaced).collect(),
            restored_at: self.epoch().restored_at,
            revision: self.revision,
            committed,
            roots: self.root_keys(),
            rights: self.rights(),
            departed: self.departed.iter().map(|(cluster, gone)| (cluster.clone(), gone.manner.clone())).collect(),
            nodes: self.members().map(|(id, node)| (*id, node.clone())).collect(),
            joined_with: redeemed.collect(),
            denied: self.denied.clone().into_iter().chain(retiring).collect(),
            revoked: self
                .withdrawn
                .iter()
                .map(|(cluster, all)| (cluster.clone(), all.keys().cloned().collect()))
                .collect(),
            addresses: self.vips.services().map(|(service, number)| (service.clone(), number)).collect(),
        }
    }

    fn root_keys(&self) -> BTreeSet<Digest> {
        self.trust().iter().flat_map(|trust| trust.roots()).map(|root| root.key).collect()
    }

    /// Applies the changes atomically. Only a keeper may propose them, and only after a takeover: they can register
    /// keys for any cluster, which a keeper could sign anyway.
    pub(super) fn merge(
        &mut self,
        origin: &ClusterName,
        changes: &[CarriedChange],
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        if self.forks().is_empty() || !self.keeper_clusters().contains(origin) {
            return Err(Refusal::NotKeeper { origin: origin.clone() });
        }
        let mut merged = self.clone();
        changes.iter().try_for_each(|change| merged.apply_carried_change(origin, change, at))?;
        *self = merged;
        Ok(Outcome::Changed)
    }

    fn apply_carried_change(
        &mut self,
        origin: &ClusterName,
        change: &CarriedChange,
        at: UnixMillis,
    ) -> Result<(), Refusal> {
        if !matches!(change, CarriedChange::Return { .. }) {
            self.check_administrator(origin)?;
        }
        match change {
            CarriedChange::Fence(cluster, why) => _ = self.fence_cluster(origin, cluster, why, at)?,
            CarriedChange::Leave(cluster) => _ = self.leave_federation(origin, cluster, at)?,
            CarriedChange::Dismissal(cluster) => _ = self.set_administrator(origin, cluster, false, at)?,
            CarriedChange::Demotion(cluster, role) => _ = self.set_role(origin, cluster, *role, at)?,
            CarriedChange::Terms(cluster, terms) => {
                self.enable_terms();
                self.record_terms(cluster, terms.clone());
            }
            CarriedChange::Exporters(scope, clusters) => {
                self.export_rules.insert(scope.clone(), clusters.clone());
                self.enforce_rule(scope);
                self.record_audit_event(
                    at,
                    origin,
                    AuditEvent::ExportersSet { scope: scope.clone(), clusters: clusters.clone() },
                );
            }
            CarriedChange::Revocation(cluster, id) => {
                if let Some(token) = self.tokens.get_mut(id)
                    && token.cluster_if_durable() == Some(cluster)
                {
                    token.revoked_at.get_or_insert(at);
                }
                self.withdraw_voucher(cluster, id, at);
            }
            CarriedChange::Denial(cluster, key, not_after) => self.deny_key(*key, cluster, *not_after, at),
            CarriedChange::Gateway(id, ..) if self.nodes.contains_key(id) => {}
            CarriedChange::Gateway(..) if self.nodes.len() >= NODES_MAX => {
                return Err(limit_reached("gateways", NODES_MAX));
            }
            CarriedChange::Gateway(id, node, role) => {
                if !self.is_member(&node.cluster) {
                    self.record_role(&node.cluster, Some(*role));
                }
                self.insert_gateway(*id, NodeRecord::clone(node), at);
            }
            // Ignore a refusal: even if the gateway cannot be removed, its keys are still denied.
            CarriedChange::Removal(id) => {
                _ = self.remove_single_gateways(origin, &BTreeSet::from([*id]), LOST_GATEWAY_GRACE, at)
            }
            CarriedChange::Renewal(id, issued) => {
                let node = self.nodes.get_mut(id).ok_or(Refusal::NodeUnknown { node: *id })?;
                if !node.issued.contains(issued) {
                    node.pending.take_if(|pending| pending.requests.gateway_key == issued.gateway_key);
                    node.record_issued_certificates(issued.clone(), at);
                }
            }
            CarriedChange::Address(service, number) => self.vips.adopt_assignment(service, *number),
            CarriedChange::Return { node, merged, is_later } => {
                let NodeRecord { cluster, gateway, .. } =
                    self.nodes.get(node).ok_or(Refusal::NodeUnknown { node: *node })?.clone();
                let federation = self.federation_mut().ok_or(Refusal::NotFounded)?;
                if let Some((lineage, revision)) = merged
                    && let Some(fork) =
                        federation.forks.iter_mut().find(|fork| fork.signed.takeover.lineage == *lineage)
                {
                    fork.merged = fork.merged.max(*revision);
                }
                if *is_later {
                    federation.restored_at = Some(at);
                }
                self.record_audit_event(at, origin, AuditEvent::Returned { cluster, gateway });
            }
        }
        Ok(())
    }
}
