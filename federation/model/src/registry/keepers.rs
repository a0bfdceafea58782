//! The keepers of the roots' keys: the voters, or the gateways of the clusters that administrators named.

use std::collections::BTreeSet;

use super::audit::Event;
use super::node::{Node, NodeId};
use super::token::Digest;
use super::trust::{Custody, ENVELOPES_MAX, Envelopes};
use super::{Registry, limit};
use crate::command::{Outcome, Refusal};
use crate::name::ClusterName;
use crate::time::UnixMillis;

impl Registry {
    /// The gateways to seal a root's key to: the voters, or all gateways of the named clusters, voters first.
    /// Non-voters are included because a cluster has at most one voter, and losing that one would lose the key.
    #[must_use]
    pub fn keepers(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let Some(trust) = self.trust() else { return BTreeSet::new() };
        let allowed = self.members().filter(|(_, node)| trust.may_keep(&node.cluster)).map(|(id, _)| *id);
        let (voting, others): (Vec<NodeId>, Vec<NodeId>) = allowed.partition(|id| voters.contains(id));
        let others = others.into_iter().filter(|_| trust.keepers().is_some());
        voting.into_iter().chain(others).take(ENVELOPES_MAX).collect()
    }

    /// Sets the clusters that keep the keys. An empty set restores the default, the voters.
    pub(super) fn set_keepers(
        &mut self,
        origin: &ClusterName,
        clusters: &BTreeSet<ClusterName>,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_named(origin, clusters)?;
        let trust = &mut self.federation_mut().ok_or(Refusal::NotFounded)?.trust;
        let keepers = Some(clusters.clone()).filter(|clusters| !clusters.is_empty());
        if trust.keepers() == keepers.as_ref() {
            return Ok(Outcome::Unchanged);
        }
        trust.set_keepers(keepers);
        self.record(at, origin, Event::KeepersSet { clusters: clusters.clone() });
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
        let keeps = |(id, node): (&NodeId, &Node)| node.cluster == *origin && trust.is_keeper(root, *id);
        if !self.members().any(keeps) {
            return Err(Refusal::NotKeeper { origin: origin.clone() });
        }
        self.check_envelopes(&Custody::Sealed { envelopes: envelopes.clone() })
    }

    pub(super) fn check_envelopes(&self, custody: &Custody) -> Result<(), Refusal> {
        let Custody::Sealed { envelopes } = custody else { return Ok(()) };
        if envelopes.0.is_empty() || envelopes.0.len() > ENVELOPES_MAX {
            return Err(limit("gateways that keep the root's key", ENVELOPES_MAX));
        }
        for id in envelopes.0.keys() {
            let node = self.nodes.get(id).filter(|node| node.is_certified());
            let cluster = &node.ok_or(Refusal::NodeUnknown { node: *id })?.cluster;
            if self.trust().is_some_and(|trust| !trust.may_keep(cluster)) {
                return Err(Refusal::NotKeeper { origin: cluster.clone() });
            }
        }
        Ok(())
    }
}
