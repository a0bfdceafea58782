//! Starts path discovery and relaying between clusters.

use std::net::SocketAddr;

use isthmus_federation::Handle;
use isthmus_federation::member::EnrolledGateway;
use isthmus_model::health::PeerTable;
use tokio::sync::watch;

use super::GatewayContext;
use super::inputs::SharedWatch;
use crate::kube::InPod;
use crate::paths::advertise::{self, AdvertisedHosts};
use crate::paths::{
    Attacher, DialBackReceiver, FinderInputs, GatewayConnector, Outbound, PathFinder, PathSettings, Relay, roles,
};

/// The relay and forwarding components that the east-west and control listeners need.
pub(super) struct PathComponents {
    pub(super) relay: Relay,
    pub(super) dialed: DialBackReceiver,
    pub(super) outbound: Outbound,
}

impl GatewayContext {
    /// Starts path discovery. `east_west` and `control` are the bound addresses of those ports.
    pub(super) fn start_path_discovery(
        &self,
        (member, handle): (&EnrolledGateway, &Handle),
        peers: &SharedWatch<PeerTable>,
        connector: GatewayConnector,
        [east_west, control]: [SocketAddr; 2],
        pod: Option<&InPod>,
    ) -> anyhow::Result<PathComponents> {
        let (config, paths, metrics) = (&self.config, &self.paths, self.plane.metrics());
        let settings = PathSettings::new(config, member.data.is_new_installation()?, control);
        let connector = if settings.indirect_by_default { connector } else { connector.without_environment_proxy() };
        let relay = Relay::new(config.east_west.relay, handle.registry(), peers.clone(), metrics);
        let (attacher, dialed) =
            Attacher::new(handle.dialer().clone(), connector.clone(), self.plane.identity(), self.shutdown.clone());
        let advertised = AdvertisedHosts {
            hosts: pod.map_or_else(
                || watch::channel(Some(config.advertised_hosts(east_west))).1,
                |pod| pod.external_addresses.clone(),
            ),
            is_configured: config.advertise.is_some(),
            allows_loopback: connector.allows_loopback,
        };
        let parts = (connector.clone(), relay.clone(), attacher);
        let inputs = FinderInputs {
            own: member.node,
            cluster: member.name.cluster.clone(),
            data: member.data.clone(),
            dialer: handle.dialer().clone(),
            registry: handle.registry(),
            status: handle.status(),
            health: peers.clone(),
            sources: self.sources.clone(),
        };
        self.spawn(PathFinder::new(inputs, settings.clone(), parts, paths.clone()).run());
        self.spawn(advertise::publish_addresses(
            advertised,
            (handle.clone(), member.node),
            peers.clone(),
            paths.clone(),
        ));
        self.spawn(roles::confirm_pending_roles(handle.clone(), peers.clone(), paths.clone()));
        self.spawn(relay.clone().disconnect_former_members());
        let known = (peers.clone(), paths.clone());
        let outbound = Outbound::new(&settings, self.sources.clone(), known, (connector, relay.clone()), metrics);
        Ok(PathComponents { relay, dialed, outbound })
    }
}
