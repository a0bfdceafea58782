//! Applies the chosen paths: to this gateway's channels, to data planes, and to the reports for peers and operators.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_federation::route::{Connect, DialRoute};
use isthmus_model::decision::paths::{GatewayPath, PathObservations};
use isthmus_model::health::{Reach, WatchTerms};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{Contact, NodeId};

use super::PathFinder;
use crate::paths::peer::ChannelPath;
use crate::paths::{PathReport, PathSettings, PeerPaths, publish_if_changed};

/// How long a newly joined gateway waits for its first copy of the registry before it reports a problem.
const REGISTRY_OVERDUE_AFTER: Duration = Duration::from_secs(8);

impl PathFinder {
    pub(super) fn publish_paths(
        &self,
        seen: &PathObservations<'_>,
        registry: &Registry,
        watchers: &BTreeMap<NodeId, WatchTerms>,
    ) {
        let PathSettings { acts_as_relay, may_use_relays, sidecars, mut control, .. } = self.settings;
        if control.ip().is_unspecified() {
            control.set_ip(self.inputs.sources.own_address());
        }
        let is_up = |id: &NodeId| seen.peers.get(id).is_some_and(|peer| peer.reach == Reach::Up);
        let witnesses = seen.reporters();
        let peers = self.peers.iter().map(|(id, peer)| {
            let (contact, paths, failures) = (peer.contact.clone(), peer.paths.clone(), peer.failures.clone());
            let reachable_from = if is_up(id) { None } else { witnesses.get(id).copied() };
            (
                *id,
                PeerPaths {
                    contact,
                    paths,
                    current: peer.current_path(),
                    is_dialed: peer.is_dialed(),
                    failures,
                    reachable_from,
                },
            )
        });
        let is_registry_overdue =
            registry.predates_node(self.inputs.own) && self.started_at.elapsed() >= REGISTRY_OVERDUE_AFTER;
        if is_registry_overdue && !self.state.report().is_registry_overdue {
            tracing::warn!("this gateway has not received the registry since joining: see `isthmus problem list`");
        }
        let report = PathReport {
            peers: peers.collect(),
            attachments: self.attachments.status_by_relay(),
            may_use_relays,
            is_registry_overdue,
            one_way_clusters: self.one_way_clusters.overdue.clone(),
        };
        publish_if_changed(&self.state.0.report, report);
        let (is_client, last) =
            (|id| watchers.get(&id).is_some_and(|watch| watch.is_hub), self.state.0.links.borrow().clone());
        publish_if_changed(
            &self.state.0.links,
            seen.reachability_report(acts_as_relay && !registry.is_untrusted(seen.cluster), is_client, &last),
        );

        let own = (!*self.state.0.is_withdrawn.borrow()).then_some((self.inputs.own, control));
        let siblings = registry.members().filter(|(id, node)| **id != self.inputs.own && node.cluster == *seen.cluster);
        let controls: Vec<_> =
            own.into_iter().chain(siblings.filter_map(|(id, node)| Some((*id, node.control?)))).collect();
        let targets = self.peers.iter().filter(|(_, peer)| peer.contact.cluster != *seen.cluster).map(|(id, peer)| {
            // If no path works, requests still try the channel's current path.
            let mut targets = seen.dial_targets(*id, &peer.paths_or_current(), sidecars, &controls);
            // An unprobed direct path may fail and fall back to a relay, so mark it as indirect.
            targets.is_indirect |= !seen.probes.contains_key(id) && !peer.paths.standby.is_empty();
            (*id, targets)
        });
        publish_if_changed(
            &self.state.0.targets,
            targets.filter(|(_, targets)| !targets.addresses.is_empty()).collect(),
        );
    }

    pub(super) fn reroute_channel(&self, id: NodeId, ChannelPath { path, is_default }: &ChannelPath) {
        let Some(peer) = self.peers.get(&id) else { return };
        let route = match path {
            GatewayPath::Dial(_) if *is_default => None,
            GatewayPath::Dial(hop) => {
                let (connect, host) = self.prober.connector.for_hop(hop);
                Some(DialRoute::new(connect, host))
            }
            GatewayPath::Relay(_, hop) => {
                let (connect, host) = self.prober.connector.for_hop(hop);
                Some(DialRoute::relayed(connect, host))
            }
            GatewayPath::DialBack => {
                let relay = self.relay.clone();
                let connect = Connect::from_fn(move |_, _| {
                    let relay = relay.clone();
                    async move { relay.connect_to_gateway(id).await }
                });
                Some(DialRoute::relayed(connect, self.settings.control))
            }
        };
        if route.is_some() && self.watched.contains_key(&id) {
            let (Contact { cluster, gateway, .. }, path) = (&*peer.contact, self.state.report().describe(path));
            tracing::info!(%cluster, %gateway, path, "the path to a gateway has changed");
        }
        self.prober.dialer.set_route(&peer.address(), route);
    }
}
