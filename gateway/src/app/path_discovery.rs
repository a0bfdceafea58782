//! Starts the links to other gateways, and relaying between clusters.

use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_federation::Handle;
use isthmus_federation::member::EnrolledGateway;
use isthmus_model::health::PeerTable;
use tokio::sync::watch;

use super::GatewayContext;
use crate::kube::InPod;
use crate::peering::links::{Attacher, DialBackReceiver, InputChannels, LinkDriver, LinkDriverParts};
use crate::peering::paths::advertise::{self, AdvertisedHosts};
use crate::peering::paths::{GatewayConnector, Outbound, PathSettings, Relay, roles};

/// The relay and forwarding components that the east-west and control listeners need.
pub(super) struct PathComponents {
    pub(super) relay: Relay,
    pub(super) dialed: DialBackReceiver,
    pub(super) outbound: Outbound,
}

impl GatewayContext {
    /// Starts the links, whose driver writes `table`. `east_west` and `control` are the bound addresses of those ports.
    pub(super) fn start_path_discovery(
        &self,
        (member, handle): (&EnrolledGateway, &Handle),
        table: watch::Sender<Arc<PeerTable>>,
        connector: GatewayConnector,
        [east_west, control]: [SocketAddr; 2],
        pod: Option<&InPod>,
    ) -> PathComponents {
        let Self { config, paths, .. } = self;
        let metrics = self.plane.metrics();
        let peers = table.subscribe();
        let settings = PathSettings::new(config, control);
        let relay = Relay::new(config.east_west.relay, handle.registry(), peers.clone(), metrics);
        let (attacher, dialed) =
            Attacher::new(handle.dialer().clone(), connector.clone(), self.plane.identity(), self.shutdown.clone());
        let advertised = AdvertisedHosts {
            hosts: pod.map_or_else(
                || watch::channel(Some(config.advertised_hosts(east_west))).1,
                |pod| pod.external_addresses.clone(),
            ),
            allows_loopback: connector.allows_loopback,
        };

        let protocols = handle.peer_protocols().clone();
        let driver = LinkDriver::new(LinkDriverParts {
            own: member.node,
            cluster: member.name.cluster.clone(),
            settings: settings.clone(),
            data: member.data.clone(),
            inputs: InputChannels::new(
                handle.registry(),
                handle.status(),
                protocols,
                self.sources.clone(),
                &relay,
                paths,
            ),
            dialer: handle.dialer().clone(),
            connector: connector.clone(),
            relay: relay.clone(),
            attacher,
            quotas: self.quotas.clone(),
            paths: paths.clone(),
            table,
        });
        self.spawn(driver.run());
        self.spawn(advertise::publish_addresses(advertised, (handle.clone(), member.node), paths.clone()));
        self.spawn(roles::confirm_pending_roles(handle.clone(), peers.clone(), paths.clone()));
        self.spawn(relay.clone().disconnect_former_members());
        let known = (peers, paths.clone());
        let outbound = Outbound::new(&settings, self.sources.clone(), known, (connector, relay.clone()), metrics);
        PathComponents { relay, dialed, outbound }
    }
}
