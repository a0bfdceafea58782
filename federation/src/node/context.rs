//! The state that a gateway's replica keeps when Raft is stopped and started again within the process.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt;
use isthmus_identity::{LiveIdentity, OpeningKey};
use isthmus_model::registry::Registry;
use isthmus_model::registry::exposure::KeyHolders;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_settings::registry::{GatewayAddresses, GatewayName};
use isthmus_wire::peer::{Choice, Greeting};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::member::EnrolledGateway;
use crate::member::data_dir::DataDir;
use crate::raft::config::ReplicaOptions;
use crate::raft::protocol::PeerProtocols;
use crate::raft::resignations::Resignations;
use crate::raft::status::RegistryStatus;
use crate::rpc::dial::Dialer;
use crate::rpc::greet::{GreetingResult, send_greeting};
use crate::rpc::peer::PeerAddress;

/// Maximum number of concurrent `Greet` calls. One round covers the design target of 200 gateways.
const CONCURRENT_GREETINGS_MAX: usize = 256;

pub(super) struct NodeContext {
    pub(super) node: NodeId,
    pub(super) name: GatewayName,
    pub(super) data: DataDir,
    pub(super) opening_key: OpeningKey,
    pub(super) identity: LiveIdentity,
    pub(super) options: ReplicaOptions,
    pub(super) dialer: Dialer,
    pub(super) registry: watch::Sender<Arc<Registry>>,
    pub(super) status: watch::Sender<RegistryStatus>,
    pub(super) resignations: Resignations,
    pub(super) peer_protocols: PeerProtocols,
    pub(super) key_holders: Mutex<KeyHolders>,
    pub(super) is_stopping: AtomicBool,
    /// The operator's last choice of a registry to follow (`isthmus registry follow`) at this gateway.
    pub(super) choice: watch::Sender<Option<Choice>>,
    pub(super) shutdown: CancellationToken,
}

/// A member and its response to a `Greet` call.
pub(super) struct GreetedPeer {
    pub(super) node: NodeId,
    pub(super) peer: PeerAddress,
    pub(super) answer: GreetingResult,
}

impl NodeContext {
    pub(super) fn new(
        member: &EnrolledGateway,
        identity: LiveIdentity,
        options: ReplicaOptions,
        shutdown: CancellationToken,
    ) -> Self {
        let dialer = Dialer::new(member.name.federation.clone(), identity.clone(), options.connect.clone());
        // Ignore a damaged file: it is rewritten later.
        let last_spoken = member.data.read_json(&member.data.protocols_path()).ok().flatten().unwrap_or_default();
        let spoken_at = member.data.read_json(&member.data.protocol_times_path()).ok().flatten().unwrap_or_default();
        let key_holders = member.data.read_json(&member.data.key_holders_path()).ok().flatten().unwrap_or_default();
        Self {
            node: member.node,
            name: member.name.clone(),
            data: member.data.clone(),
            opening_key: member.opening_key.clone(),
            dialer: dialer.with_siblings(member.name.cluster.clone(), options.siblings.clone()),
            identity,
            options,
            registry: watch::Sender::default(),
            status: watch::Sender::default(),
            resignations: Resignations::default(),
            peer_protocols: PeerProtocols::restore(last_spoken, &spoken_at),
            key_holders: Mutex::new(key_holders),
            is_stopping: AtomicBool::default(),
            choice: watch::Sender::default(),
            shutdown,
        }
    }

    pub(super) fn committed_registry(&self) -> Arc<Registry> {
        self.registry.borrow().clone()
    }

    /// Returns this gateway's name as `cluster/gateway`.
    pub(super) fn own_name(&self) -> String {
        format!("{}/{}", self.name.cluster, self.name.gateway)
    }

    /// This gateway's addresses, if they are known.
    pub(super) fn addresses(&self) -> Option<GatewayAddresses> {
        match &self.options.discovered_addresses {
            Some(outside) => outside.borrow().clone(),
            None => Some(GatewayAddresses { east_west: self.name.east_west, advertised: self.name.advertised.clone() }),
        }
    }

    /// Returns this gateway's current address, if it differs from the address in the registry.
    pub(super) fn changed_address(&self) -> Option<SocketAddr> {
        let recorded = self.committed_registry().nodes().get(&self.node)?.east_west;
        self.addresses().map(|present| present.east_west).filter(|present| *present != recorded)
    }

    /// Sends a `Greeting` to each other member that matches `is_selected`, and returns the responses.
    pub(super) async fn greet_members(&self, is_selected: impl Fn(NodeId, &NodeRecord) -> bool) -> Vec<GreetedPeer> {
        let moved_to = self.changed_address().map(|address| address.to_string()).unwrap_or_default();
        let registry = self.committed_registry();
        let stopping = self.is_stopping.load(Ordering::Relaxed);
        let founded_at = registry.founded_at().map(|at| at.0);
        let greeting = &Greeting { moved_to, stopping, founded_at };
        let others: Vec<(NodeId, PeerAddress)> = registry
            .members()
            .filter(|(id, node)| **id != self.node && is_selected(**id, node))
            .map(|(id, node)| (*id, node.into()))
            .collect();
        let greetings = others.into_iter().map(|(node, peer)| async move {
            GreetedPeer { node, answer: send_greeting(&self.dialer, &peer, greeting.clone()).await, peer }
        });
        futures_util::stream::iter(greetings).buffered(CONCURRENT_GREETINGS_MAX).collect().await
    }
}
