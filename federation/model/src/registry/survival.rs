//! Describes which gateway and cluster failures the registry can currently tolerate.

use std::collections::BTreeSet;

use super::voters::is_majority;
use crate::name::ClusterName;
use crate::registry::Registry;
use crate::registry::node::NodeId;

/// The most clusters that the description lists by name.
const LISTED_CLUSTERS_MAX: usize = 3;

/// The registry's voters, and the gateways that are up.
pub struct FaultTolerance<'a> {
    /// The registry, which lists the members.
    pub registry: &'a Registry,
    /// The voters.
    pub voters: BTreeSet<NodeId>,
    /// The gateways that are reachable.
    pub up: BTreeSet<NodeId>,
}

impl FaultTolerance<'_> {
    fn is_in_cluster(&self, node: &NodeId, cluster: &ClusterName) -> bool {
        self.registry.nodes().get(node).is_some_and(|node| node.cluster == *cluster)
    }

    fn has_quorum_without(&self, is_lost: impl Fn(&NodeId) -> bool) -> bool {
        is_majority(&self.voters, |voter| self.up.contains(voter) && !is_lost(voter))
    }

    /// Returns the clusters that could take over the registry: keepers with a reachable gateway.
    pub fn takeover_candidates(&self) -> impl Iterator<Item = &ClusterName> {
        self.registry
            .keeper_clusters()
            .into_iter()
            .filter(|cluster| self.up.iter().any(|node| self.is_in_cluster(node, cluster)))
    }

    /// Describes the tolerated failures in one line, such as "any one gateway, and us-west; if us-east is lost, take
    /// over in us-west".
    #[must_use]
    pub fn describe(&self) -> String {
        if !self.has_quorum_without(|_| false) {
            return "nothing: most voters do not answer".to_owned();
        }
        let remedy = |lost: &ClusterName| match self.takeover_candidates().find(|taker| *taker != lost) {
            Some(taker) => format!("if {lost} is lost, take over in {taker}"),
            None => format!("if {lost} is lost, only a backup helps"),
        };
        let is_spare = |cluster: &&ClusterName| {
            self.has_quorum_without(|voter| self.is_in_cluster(voter, cluster))
                && !self.registry.keeper_clusters().into_iter().eq([*cluster])
        };
        let (spare, needed): (Vec<_>, Vec<_>) = self.registry.clusters().into_iter().partition(is_spare);
        if needed.is_empty() {
            return "any one gateway, and any one cluster".to_owned();
        }
        let is_any_spare = self.voters.iter().all(|lost| self.has_quorum_without(|voter| voter == lost));
        let gateways = if is_any_spare { "any one gateway" } else { "only gateways without a vote" };
        let clusters = match spare.len() {
            0 => String::new(),
            1..=LISTED_CLUSTERS_MAX => {
                format!(", and {}", spare.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(" or "))
            }
            count => format!(", and any of {count} clusters"),
        };
        format!("{gateways}{clusters}; {}", needed.into_iter().map(remedy).collect::<Vec<_>>().join("; "))
    }
}
