//! The member clusters and their gateways.

use std::collections::BTreeMap;

use isthmus_api as api;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::registry::departure::{Departure, DepartureKind};
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::value::map::OrdMap;

use super::GatewaySnapshot;

impl GatewaySnapshot {
    pub(crate) fn clusters(&self) -> api::Clusters {
        let mut by_cluster: BTreeMap<&ClusterName, Vec<(NodeId, &NodeRecord)>> = BTreeMap::new();
        for (id, node) in self.registry.members() {
            by_cluster.entry(&node.cluster).or_default().push((*id, node));
        }
        let clusters = by_cluster.into_iter().filter_map(|(name, nodes)| self.describe_cluster(name, &nodes));
        api::Clusters { clusters: clusters.collect(), departed: self.departed() }
    }

    /// Returns the clusters that left or were fenced, and have not joined again.
    pub(super) fn departed(&self) -> Vec<api::Departed> {
        let members = self.registry.clusters();
        let gone = self.registry.departed().iter().filter(|(name, _)| !members.contains(name));
        gone.map(|(name, departure)| departed(name, departure)).collect()
    }

    fn describe_cluster(&self, name: &ClusterName, nodes: &[(NodeId, &NodeRecord)]) -> Option<api::Cluster> {
        let locality = nodes.first()?.1.locality.clone();
        let own = *name == self.config.cluster;
        let gateways: Vec<api::Gateway> = nodes.iter().map(|(id, node)| self.describe_gateway(*id, node)).collect();
        Some(api::Cluster {
            name: name.clone(),
            proximity: if own { Proximity::SameCluster } else { self.config.locality.proximity(&locality) },
            locality,
            reach: reach(gateways.iter().map(|gateway| gateway.reach)),
            administrator: self.registry.is_administrator(name),
            role: self.registry.role_of(name),
            terms: self.registry.terms_of(name),
            draining_since: self.registry.draining_since(name),
            evacuated_percent: self.registry.evacuated_clusters().get(name).copied().unwrap_or(0),
            exports: self.exports_of(name),
            gateways,
        })
    }

    fn describe_gateway(&self, id: NodeId, node: &NodeRecord) -> api::Gateway {
        let heard = self.peers.get(&id);
        let heard_at =
            heard.and_then(|heard| heard.heard_through.map_or(Some(heard), |hub| self.peers.get(&hub))?.heard_at);
        let round_trip = heard.filter(|heard| heard.reach == Reach::Up).and_then(|heard| heard.round_trip);
        api::Gateway {
            node: id,
            name: node.gateway.clone(),
            east_west: node.east_west,
            advertised: node.contact().hosts,
            reach: self.reach_of(id),
            path: self.path_to(id),
            role: self.raft_role(id),
            heard_at,
            heard_ago_ms: self.millis_since(heard_at),
            round_trip_us: round_trip.map(|usual| u64::try_from(usual.as_micros()).unwrap_or(u64::MAX)),
        }
    }

    /// Returns a gateway's reachability as seen from this gateway, which counts itself as up.
    pub(crate) fn reach_of(&self, id: NodeId) -> Reach {
        if id == self.status.node { Reach::Up } else { self.peers.get(&id).map(|peer| peer.reach).unwrap_or_default() }
    }

    fn raft_role(&self, id: NodeId) -> api::RaftRole {
        if self.status.leader == Some(id) {
            api::RaftRole::Leader
        } else if self.status.voters.contains(&id) {
            api::RaftRole::Voter
        } else if self.status.learners.contains(&id) {
            api::RaftRole::Learner
        } else {
            api::RaftRole::Absent
        }
    }

    /// How many services a cluster exports.
    pub(crate) fn exports_of(&self, cluster: &ClusterName) -> usize {
        self.registry.exports().of_cluster(cluster).map_or(0, OrdMap::len)
    }
}

/// Returns a cluster's reachability: the best among its gateways.
pub(crate) fn reach(gateways: impl Iterator<Item = Reach>) -> Reach {
    let hope = |reach: &Reach| match reach {
        Reach::Down => 0,
        Reach::Unknown => 1,
        Reach::Up => 2,
    };
    gateways.max_by_key(hope).unwrap_or_default()
}

fn departed(name: &ClusterName, departure: &Departure) -> api::Departed {
    let fenced_because = match &departure.manner {
        DepartureKind::Left => None,
        DepartureKind::Fenced { why } => Some(why.clone()),
    };
    api::Departed { cluster: name.clone(), fenced_because, by: departure.by.clone(), at: departure.at }
}
