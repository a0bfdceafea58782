//! Starts path discovery and relaying between clusters.

use std::net::SocketAddr;

use isthmus_federation::Handle;
use isthmus_federation::member::Member;
use isthmus_model::health::PeerTable;
use tokio::sync::watch;

use super::GatewayContext;
use super::inputs::Watched;
use crate::kube::InPod;
use crate::paths::advertise::{self, Advertised};
use crate::paths::{Attacher, Connector, DialedBack, Finder, Inputs, Outbound, Relay, Settings, roles};

/// The relay and forwarding components that the east-west and control listeners need.
pub(super) struct Detours {
    pub(super) relay: Relay,
    pub(super) dialed: DialedBack,
    pub(super) outbound: Outbound,
}

impl GatewayContext {
    /// Starts path discovery. `east_west` and `control` are the bound addresses of those ports.
    pub(super) fn find_paths(
        &self,
        (member, handle): (&Member, &Handle),
        peers: &Watched<PeerTable>,
        connector: Connector,
        [east_west, control]: [SocketAddr; 2],
        pod: Option<&InPod>,
    ) -> anyhow::Result<Detours> {
        let (config, paths, metrics) = (&self.config, &self.paths, self.plane.metrics());
        let settings = Settings::new(config, member.data.is_new_installation()?, control);
        let connector = if settings.is_new { connector } else { connector.without_environment() };
        let relay = Relay::new(config.east_west.relay, handle.registry(), peers.clone(), metrics);
        let (attacher, dialed) =
            Attacher::new(handle.dialer().clone(), connector.clone(), self.plane.identity(), self.shutdown.clone());
        let advertised = Advertised {
            hosts: pod.map_or_else(|| watch::channel(Some(config.advertised(east_west))).1, |pod| pod.outside.clone()),
            is_configured: config.advertise.is_some(),
            allows_loopback: connector.allows_loopback,
        };
        let parts = (connector.clone(), relay.clone(), attacher);
        let inputs = Inputs {
            own: member.node,
            cluster: member.name.cluster.clone(),
            data: member.data.clone(),
            dialer: handle.dialer().clone(),
            registry: handle.registry(),
            status: handle.status(),
            health: peers.clone(),
            sources: self.sources.clone(),
        };
        self.spawn(Finder::new(inputs, settings.clone(), parts, paths.clone()).run());
        self.spawn(advertise::follow(advertised, (handle.clone(), member.node), peers.clone(), paths.clone()));
        self.spawn(roles::confirm(handle.clone(), peers.clone(), paths.clone()));
        self.spawn(relay.clone().expel_former_members());
        let known = (peers.clone(), paths.clone());
        let outbound = Outbound::new(&settings, self.sources.clone(), known, (connector, relay.clone()), metrics);
        Ok(Detours { relay, dialed, outbound })
    }
}
