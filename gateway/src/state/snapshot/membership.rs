//! Membership problems: this cluster's region differs from its registered region, or outdated gateways block an
//! upgrade.

use std::collections::BTreeSet;

use isthmus_api::Problem;
use isthmus_federation::protocol::{self, LATEST};
use isthmus_model::health::Reach;
use isthmus_model::registry::node::{Node, NodeId};

use super::GatewaySnapshot;

/// The most gateways that one problem names.
const NAMED_MAX: usize = 20;

impl GatewaySnapshot {
    /// Whether every gateway supports this protocol version.
    pub(crate) fn is_spoken(&self, protocol: u32) -> bool {
        protocol::is_spoken(protocol, &self.registry, self.status.node, &self.peers)
    }

    /// Whether a gateway is down, and its cluster is allowed to be switched off.
    pub(crate) fn is_off(&self, id: NodeId) -> bool {
        let may_be_off = |node: &Node| self.registry.terms_of(&node.cluster).may_be_off;
        self.reach_of(id) == Reach::Down && self.registry.nodes().get(&id).is_some_and(may_be_off)
    }

    pub(super) fn membership_problems(&self) -> impl Iterator<Item = Problem> {
        [self.other_region(), self.held_upgrade()].into_iter().flatten()
    }

    fn other_region(&self) -> Option<Problem> {
        let (cluster, stated) = (&self.config.cluster, &self.config.locality.region);
        let bound = self.registry.terms_of(cluster).region.filter(|bound| bound != stated)?;
        let why = format!(
            "this cluster is registered in region {bound}, but configured for {stated}: correct `locality`, or have an administrator \
             run `{} cluster set-region {cluster} {stated}`",
            self.isthmus_of_administrator()
        );
        Some(Problem::about("locality".to_owned(), "warning", &why))
    }

    fn held_upgrade(&self) -> Option<Problem> {
        let mut ids = protocol::held_back_by(LATEST, &self.registry, self.status.node, &self.peers);
        ids.retain(|id| self.reach_of(*id) != Reach::Unknown);
        let late: Vec<&Node> = ids.iter().filter_map(|id| self.registry.nodes().get(id)).take(NAMED_MAX).collect();
        let names =
            |nodes: &[&Node]| Vec::from_iter(nodes.iter().map(|node| format!("{}/{}", node.cluster, node.gateway)));
        let has_sibling = |node: &&Node| {
            self.registry.members().any(|(id, other)| other.cluster == node.cluster && !ids.contains(id))
        };
        let (single, whole): (Vec<&Node>, Vec<&Node>) = late.iter().copied().partition(has_sibling);
        let isthmus = self.isthmus_of_administrator();
        let leaves: BTreeSet<_> =
            whole.iter().map(|node| format!("{isthmus} cluster leave {} --now", node.cluster)).collect();
        let removal =
            (!single.is_empty()).then(|| format!("{isthmus} cluster remove-gateway {}", names(&single).join(" ")));
        let commands = leaves.into_iter().chain(removal);
        let why = format!(
            "the new features of this version wait for {}: upgrade and start them. To go on without them: {}",
            names(&late).join(", "),
            Vec::from_iter(commands).join("; ")
        );
        (!late.is_empty()).then(|| Problem::about("upgrade".to_owned(), "notice", &why))
    }
}
