//! The channels from the rest of the gateway that a decision reads.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_federation::RegistryStatus;
use isthmus_federation::protocol::PeerProtocols;
use isthmus_model::health::PeerTable;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use tokio::sync::watch;

use super::machine::LinkInputs;
use crate::peering::paths::{AttachedGateways, InboundStreams, PathRequests, PathTable, Relay, WatcherStreams};
use crate::sidecars::SidecarSources;

pub(crate) struct InputChannels {
    pub(super) registry: watch::Receiver<Arc<Registry>>,
    status: watch::Receiver<RegistryStatus>,
    pub(super) protocols: PeerProtocols,
    sidecars: SidecarSources,
    attached: watch::Receiver<AttachedGateways>,
    watchers: watch::Receiver<WatcherStreams>,
    requests: watch::Receiver<PathRequests>,
    paths: PathTable,
    /// The registry, its leader and its voters at the last decision. Most of their changes concern no link.
    decided_on: (Arc<Registry>, Option<NodeId>, Vec<NodeId>),
}

impl InputChannels {
    pub(crate) fn new(
        registry: watch::Receiver<Arc<Registry>>,
        status: watch::Receiver<RegistryStatus>,
        protocols: PeerProtocols,
        sidecars: SidecarSources,
        relay: &Relay,
        paths: &PathTable,
    ) -> Self {
        Self {
            registry,
            status,
            protocols,
            sidecars,
            attached: relay.watch_attachments(),
            watchers: paths.watchers().subscribe(),
            requests: paths.watch_requests(),
            paths: paths.clone(),
            decided_on: Default::default(),
        }
    }

    /// Completes when an input differs from the last [`read`](Self::read).
    pub(super) async fn changed(&mut self) {
        let (registry, leader, voters) = &self.decided_on;
        let have_members_changed =
            |now: &Arc<Registry>| !now.nodes().ptr_eq(registry.nodes()) || now.roles() != registry.roles();
        tokio::select! {
            Ok(_) = self.registry.wait_for(have_members_changed) => {}
            Ok(_) = self.status.wait_for(|now| now.leader != *leader || now.voters != *voters) => {}
            Ok(()) = self.attached.changed() => {}
            Ok(()) = self.watchers.changed() => {}
            Ok(()) = self.requests.changed() => {}
        }
    }

    /// Returns the inputs of a decision. `control` is the control port's address, whose IP may be unspecified.
    pub(super) fn read(&mut self, registry: Arc<Registry>, table: &PeerTable, mut control: SocketAddr) -> LinkInputs {
        let date = SystemTime::now().into();
        let RegistryStatus { node, leader, mut voters, is_rolled_back, .. } = self.status.borrow().clone();
        self.decided_on = (registry.clone(), leader, voters.clone());
        voters.retain(|voter| !is_rolled_back || *voter != node);
        // Every gateway watches the leader, and the voters watch each other. So the version of an absent gateway
        // reaches all gateways if any voter has it.
        self.protocols.adopt_from_voters(&voters, &registry, table, date);

        self.requests.mark_unchanged();
        let PathRequests { demand, hints, is_withdrawn } = self.paths.take_requests();
        if control.ip().is_unspecified() {
            control.set_ip(self.sidecars.own_address());
        }
        let attached = self.attached.borrow_and_update().keys().copied().collect();
        let streams = self.watchers.borrow_and_update().clone();

        LinkInputs {
            date,
            registry,
            leader,
            voters,
            protocols: self.protocols.reports(),
            demand,
            attached,
            inbound_streams: InboundStreams::from(&streams),
            hints,
            control: (!is_withdrawn).then_some(control),
        }
    }
}
