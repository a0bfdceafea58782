//! Finds the clusters that the loss of a relay would cut off from each other.
//!
//! A gateway knows its own paths. Of other callers it knows only if its own cluster is their relay: they report to it
//! whom they can dial.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::health::ReachabilityReport;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::NodeId;

use crate::observe::state::GatewaySnapshot;

/// The dependencies on relays, as one gateway knows them.
pub(in crate::observe::state::snapshot) struct RelayDependencies<'a> {
    now: &'a GatewaySnapshot,
    /// The clusters that this gateway reaches only through one other, each with that relay.
    sole_relays: BTreeMap<&'a ClusterName, &'a ClusterName>,
    /// The clusters that some gateway cannot dial, and to which no other cluster than this one relays.
    relayed_only_here: BTreeSet<&'a ClusterName>,
}

impl<'a> RelayDependencies<'a> {
    pub(in crate::observe::state::snapshot) fn of(now: &'a GatewaySnapshot) -> Self {
        let others = || now.snapshot.clusters.keys();
        let sole_relays = others().filter_map(|cluster| Some((cluster, now.sole_relay_to(cluster)?))).collect();

        let dialed: BTreeSet<_> =
            now.paths.peers.values().filter(|peer| peer.is_dialed).map(|peer| &peer.contact.cluster).collect();
        let reports = || others().flat_map(|cluster| reports_of(now, cluster).map(move |report| (cluster, report)));
        let undialable = reports().flat_map(|(_, report)| &report.undialable).filter_map(|id| now.cluster_of(*id));
        let mut relayed_only_here: BTreeSet<_> =
            others().filter(|one| !dialed.contains(one)).chain(undialable).collect();
        for (relay, report) in reports() {
            let relayed = report.connected.iter().filter(|(_, heard)| heard.relay_round_trip.is_some());
            for cluster in relayed.filter_map(|(id, _)| now.cluster_of(*id)).filter(|cluster| *cluster != relay) {
                relayed_only_here.remove(cluster);
            }
        }
        relayed_only_here.retain(|cluster| now.config.east_west.relay && **cluster != now.config.cluster);
        Self { now, sole_relays, relayed_only_here }
    }

    /// Returns the clusters that some caller may reach only through `lost`.
    pub(in crate::observe::state::snapshot) fn clusters_behind(&self, lost: &ClusterName) -> Vec<&'a ClusterName> {
        if *lost == self.now.config.cluster {
            return self.relayed_only_here.iter().copied().collect();
        }
        self.sole_relays.iter().filter(|(_, relay)| **relay == lost).map(|(cluster, _)| *cluster).collect()
    }

    /// Returns the clusters of which this gateway knows whether they need the relays of `lost`.
    pub(in crate::observe::state::snapshot) fn known_callers(&self, lost: &ClusterName) -> Vec<&'a ClusterName> {
        let now = self.now;
        if *lost != now.config.cluster {
            return vec![&now.config.cluster];
        }
        now.snapshot.clusters.keys().filter(|cluster| reports_of(now, cluster).next().is_some()).collect()
    }

    /// Whether `caller` is known to reach `server` only through the relays of `lost`.
    pub(in crate::observe::state::snapshot) fn is_cut_off(
        &self,
        lost: &ClusterName,
        caller: &ClusterName,
        server: &ClusterName,
    ) -> bool {
        let own = &self.now.config.cluster;
        if caller == own {
            return self.sole_relays.get(server) == Some(&lost);
        }
        lost == own
            && caller != server
            && self.relayed_only_here.contains(server)
            && !self.can_dial(caller, server)
            && !self.can_dial(server, caller)
    }

    /// Whether a gateway of one cluster can dial one of another. If it has not tried, it is assumed to fare as this one.
    fn can_dial(&self, from: &ClusterName, to: &ClusterName) -> bool {
        let is_dialed_from_here = |id: &NodeId| self.now.paths.peers.get(id).is_some_and(|peer| peer.is_dialed);
        reports_of(self.now, from).any(|report| {
            gateways_of(self.now, to).any(|id| {
                let is_dialed = report.connected.get(id).is_some_and(|heard| heard.is_dialed);
                is_dialed || (!report.undialable.contains(id) && is_dialed_from_here(id))
            })
        })
    }
}

fn gateways_of<'a>(now: &'a GatewaySnapshot, cluster: &ClusterName) -> impl Iterator<Item = &'a NodeId> + use<'a> {
    now.snapshot.clusters.get(cluster).into_iter().flat_map(|known| known.gateways.keys())
}

/// Returns the current reports of another cluster's gateways.
fn reports_of<'a>(
    now: &'a GatewaySnapshot,
    cluster: &ClusterName,
) -> impl Iterator<Item = &'a ReachabilityReport> + use<'a> {
    let peers = gateways_of(now, cluster).filter_map(|id| now.peers.get(id));
    peers.filter(|peer| peer.has_health_stream()).filter_map(|peer| peer.links.as_deref())
}
