//! Membership problems: this cluster's region differs from its registered region, or outdated gateways block an
//! upgrade.

use std::collections::BTreeSet;

use isthmus_api::Problem;
use isthmus_federation::protocol::{self, LATEST};
use isthmus_model::health::Reach;
use isthmus_model::registry::node::{NodeId, NodeRecord};

use super::GatewaySnapshot;

/// The most gateways that one problem names.
const GATEWAYS_PER_PROBLEM_MAX: usize = 20;

impl GatewaySnapshot {
    /// Whether every gateway supports this protocol version.
    pub(crate) fn all_gateways_support(&self, protocol: u32) -> bool {
        protocol::is_supported_by_all(protocol, &self.registry, self.status.node, &self.peers)
    }

    /// Whether a gateway is down, and its cluster is allowed to be switched off.
    pub(crate) fn is_switched_off(&self, id: NodeId) -> bool {
        let may_be_off = |node: &NodeRecord| self.registry.terms_of(&node.cluster).may_be_off;
        self.reach_of(id) == Reach::Down && self.registry.nodes().get(&id).is_some_and(may_be_off)
    }

    pub(super) fn membership_problems(&self) -> impl Iterator<Item = Problem> {
        [self.region_mismatch(), self.blocked_upgrade()].into_iter().flatten()
    }

    fn region_mismatch(&self) -> Option<Problem> {
        let cluster = &self.config.cluster;
        let stated = &self.config.locality.region;
        let bound = self.registry.terms_of(cluster).region.filter(|bound| bound != stated)?;
        let why = format!(
            "this cluster is registered in region {bound}, but configured for {stated}: correct `locality`, or have an administrator \
             run `{} cluster set-region {cluster} {stated}`",
            self.administrator_command()
        );
        Some(Problem::about("locality".to_owned(), "warning", &why))
    }

    fn blocked_upgrade(&self) -> Option<Problem> {
        let mut ids = protocol::blocking_gateways(LATEST, &self.registry, self.status.node, &self.peers);
        ids.retain(|id| self.reach_of(*id) != Reach::Unknown);
        let late: Vec<&NodeRecord> =
            ids.iter().filter_map(|id| self.registry.nodes().get(id)).take(GATEWAYS_PER_PROBLEM_MAX).collect();
        let names = |nodes: &[&NodeRecord]| {
            Vec::from_iter(nodes.iter().map(|node| format!("{}/{}", node.cluster, node.gateway)))
        };
        let has_sibling = |node: &&NodeRecord| {
            self.registry.members().any(|(id, other)| other.cluster == node.cluster && !ids.contains(id))
        };
        let (single, whole): (Vec<&NodeRecord>, Vec<&NodeRecord>) = late.iter().copied().partition(has_sibling);
        let isthmus = self.administrator_command();
        let leaves: BTreeSet<_> =
            whole.iter().map(|node| format!("{isthmus} cluster leave {} --now", node.cluster)).collect();
        let removal =
            (!single.is_empty()).then(|| format!("{isthmus} cluster remove-gateway {}", names(&single).join(" ")));
        let commands = leaves.into_iter().chain(removal);
        let why = format!(
            "the new features of this version wait for {}: start them with this version. To go on without them: {}",
            names(&late).join(", "),
            Vec::from_iter(commands).join("; ")
        );
        (!late.is_empty()).then(|| Problem::about("upgrade".to_owned(), "notice", &why))
    }
}
