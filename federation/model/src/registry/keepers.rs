//! The gateways that keep the roots' keys.

use std::collections::{BTreeMap, BTreeSet};

use super::audit::AuditEvent;
use super::node::{NodeId, NodeRecord};
use super::outcome::{Outcome, Refusal};
use super::token::ClusterRole;
use super::trust::{Custody, ENVELOPES_MAX, Envelopes};
use super::{Registry, limit_reached};
use crate::name::ClusterName;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

impl Registry {
    /// Returns the gateways to seal a root's key to: the gateways of the keeper clusters. If there are too many, each
    /// cluster's oldest gateway is chosen first.
    #[must_use]
    pub fn keepers(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        if self.roles().is_none() {
            return self.keepers_without_roles(voters);
        }
        let allowed = self.members().filter(|(_, node)| self.role_of(&node.cluster) == ClusterRole::Keeper);
        let mut counts: BTreeMap<&ClusterName, usize> = BTreeMap::new();
        let ranked =
            allowed.map(|(id, node)| (*counts.entry(&node.cluster).and_modify(|rank| *rank += 1).or_default(), *id));
        ranked.collect::<BTreeSet<_>>().into_iter().map(|(_, id)| id).take(ENVELOPES_MAX).collect()
    }

    /// Sets the clusters that keep the roots' keys. With an empty set, the cluster roles determine the keepers.
    pub(super) fn set_keepers(
        &mut self,
        origin: &ClusterName,
        clusters: &BTreeSet<ClusterName>,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator_and_members(origin, clusters)?;
        clusters.iter().try_for_each(|cluster| self.check_trusted(cluster))?;
        let trust = &mut self.federation_mut().ok_or(Refusal::NotFounded)?.trust;
        let keepers = Some(clusters.clone()).filter(|clusters| !clusters.is_empty());
        if trust.keepers() == keepers.as_ref() {
            return Ok(Outcome::Unchanged);
        }
        let named = trust.keepers().cloned().unwrap_or_default();
        trust.set_keepers(keepers);
        // If all clusters with the keeper role have left, give that role to the previously named keepers.
        if self.keeper_clusters().is_empty() {
            named.iter().for_each(|cluster| self.record_role(cluster, Some(ClusterRole::Keeper)));
        }
        self.record_audit_event(at, origin, AuditEvent::KeepersSet { clusters: clusters.clone() });
        Ok(Outcome::Changed)
    }

    /// Checks a reseal: only a cluster that can decrypt the key may seal it to others.
    pub(super) fn check_reseal(
        &self,
        origin: &ClusterName,
        root: &Digest,
        envelopes: &Envelopes,
    ) -> Result<(), Refusal> {
        let trust = self.trust().ok_or(Refusal::NotFounded)?;
        let keeps = |(id, node): (&NodeId, &NodeRecord)| node.cluster == *origin && trust.is_keeper(root, *id);
        if !self.members().any(keeps) {
            return Err(Refusal::NotKeeper { origin: origin.clone() });
        }
        self.check_envelopes(&Custody::Sealed { envelopes: envelopes.clone() })
    }

    pub(super) fn check_envelopes(&self, custody: &Custody) -> Result<(), Refusal> {
        let Custody::Sealed { envelopes } = custody else { return Ok(()) };
        if envelopes.0.is_empty() || envelopes.0.len() > ENVELOPES_MAX {
            return Err(limit_reached("gateways that keep the root's key", ENVELOPES_MAX));
        }
        for id in envelopes.0.keys() {
            let node = self.nodes.get(id).filter(|node| node.is_certified());
            let cluster = &node.ok_or(Refusal::NodeUnknown { node: *id })?.cluster;
            if self.role_of(cluster) != ClusterRole::Keeper && !self.seals_to_any_member() {
                return Err(Refusal::NotKeeper { origin: cluster.clone() });
            }
        }
        Ok(())
    }
}
