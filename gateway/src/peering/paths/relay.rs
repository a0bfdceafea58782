//! The relay: forwards connections only to members that have registered (attached) with this gateway.
//!
//! The relay reads only the server name. TLS runs between the caller and the attached cluster, so the relay cannot tell
//! who calls: its limits are by target and source address.
//!
//! A connection passes one relay at most. The source address that a relay reports serves only limits and logs.

mod attachment;
mod service;

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use attachment::RelayAttachment;
use bytes::Bytes;
use isthmus_federation::timers::DEPARTURE_GRACE;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::rules::tenancy::ElasticLimit;
use isthmus_proxy::Metrics;
use isthmus_proxy::http::server::SESSION_LIVENESS_TIMEOUT;
use isthmus_proxy::metrics::{Direction, FailureReason};
use isthmus_proxy::net::limits::{ConnectionLimit, ConnectionPermit, ListenerLimits};
use isthmus_proxy::net::socket::set_user_timeout;
use isthmus_proxy::net::splice;
use isthmus_proxy::net::tcp::TcpStream;
use parking_lot::Mutex;
use rustix::process::{Resource, getrlimit};
pub(crate) use service::RelayService;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The limits on relayed connections, separate from the limits for the gateway's own cluster.
const LIMITS: ListenerLimits = ListenerLimits { total: 32_768, ..ListenerLimits::PUBLIC };
/// The connection limits per target cluster, and per pair of source address and target cluster.
const PER_TARGET_LIMIT: ElasticLimit = ElasticLimit { per_user_max: 16_384, total_max: LIMITS.total };
const PER_SOURCE_AND_TARGET_LIMIT: ElasticLimit = ElasticLimit { per_user_max: 8_192, total_max: LIMITS.total };

/// The ticket by which a draining relay asks an attached gateway to end its sessions. A real ticket is longer.
pub(crate) const RETIRE_TICKET: &str = "retire";

pub(crate) type AttachedGateways = BTreeMap<NodeId, Arc<RelayAttachment>>;

/// Forwards connections to the gateways that are attached to this gateway. Clones share the state.
#[derive(Clone)]
pub(crate) struct Relay(Arc<RelayState>);

struct RelayState {
    /// Whether connections from other clusters are forwarded. Connections from this cluster always are.
    serves_other_clusters: bool,
    registry: watch::Receiver<Arc<Registry>>,
    peers: watch::Receiver<Arc<PeerTable>>,
    metrics: Metrics,
    limit: ConnectionLimit,
    attachments: watch::Sender<AttachedGateways>,
    /// A token for each member that has ever attached, cancelled when its membership ends. Relayed connections outlive
    /// an attachment.
    removal_tokens: Mutex<HashMap<NodeId, CancellationToken>>,
    /// The round-robin counter among a cluster's gateways.
    round_robin: AtomicUsize,
}

/// The next hop of a connection to another cluster.
pub(crate) enum RelayHop {
    Attached(Arc<RelayAttachment>),
    /// The target is attached to the named gateway of the local cluster, which may share a load balancer with this
    /// gateway.
    Sibling(Label),
}

impl Relay {
    pub(crate) fn new(
        serves_other_clusters: bool,
        registry: watch::Receiver<Arc<Registry>>,
        peers: watch::Receiver<Arc<PeerTable>>,
        metrics: &Metrics,
    ) -> Self {
        // Each relayed connection uses two file descriptors. A sixteenth of the descriptor limit is reserved for the
        // gateway's own work.
        let files = getrlimit(Resource::Nofile).maximum.and_then(|files| usize::try_from(files).ok());
        let total = files.map_or(LIMITS.total, |files| LIMITS.total.min(files / 32 * 15));
        let limit = ConnectionLimit::with_gauge(ListenerLimits { total, ..LIMITS }, Direction::Relay, metrics);
        Self(Arc::new(RelayState {
            serves_other_clusters,
            registry,
            peers,
            metrics: metrics.clone(),
            limit,
            attachments: watch::Sender::default(),
            removal_tokens: Mutex::default(),
            round_robin: AtomicUsize::new(0),
        }))
    }

    /// Returns a receiver that is notified when a gateway attaches or detaches.
    pub(crate) fn watch_attachments(&self) -> watch::Receiver<AttachedGateways> {
        self.0.attachments.subscribe()
    }

    /// Returns a connection to an attached gateway, for this gateway or a sidecar of its cluster.
    pub(crate) async fn connect_to_gateway(&self, node: NodeId) -> io::Result<TcpStream> {
        let attachment = self.0.attachments.borrow().get(&node).cloned();
        attachment
            .ok_or_else(|| io::Error::other("the target gateway is not attached to this relay"))?
            .take_connection(None)
            .await
    }

    /// Asks the attached gateways to end their sessions, which this relay cannot read. They stay attached.
    pub(crate) fn retire_sessions(&self) {
        let attachments = self.0.attachments.borrow().clone();
        for attachment in attachments.values() {
            attachment.retire_sessions();
        }
    }

    /// Ends the connections to gateways that are fenced, have left, or were replaced. Runs for ever.
    pub(crate) async fn disconnect_former_members(self) {
        let mut registry = self.0.registry.clone();
        while registry.changed().await.is_ok() {
            let registry = registry.borrow_and_update().clone();
            let is_gone = |node: &NodeId| !registry.nodes().contains_key(node);
            let gone: Vec<_> = self.0.removal_tokens.lock().extract_if(|node, _| is_gone(node)).collect();
            for (node, expelled) in gone {
                self.0.attachments.send_if_modified(|all| all.remove(&node).inspect(|one| one.close()).is_some());
                tokio::spawn(async move {
                    sleep(DEPARTURE_GRACE).await;
                    expelled.cancel();
                });
            }
        }
    }

    /// Accepts a reverse connection that an attached gateway has opened with `ticket`. Returns whether the ticket was
    /// valid.
    pub(crate) fn accept_dial_back(&self, ticket: &Label, stream: TcpStream, permit: ConnectionPermit) -> bool {
        let attachment = attachment::node_of(ticket).and_then(|node| self.0.attachments.borrow().get(&node).cloned());
        attachment.is_some_and(|attachment| attachment.redeem_ticket(ticket, stream, permit))
    }

    /// Returns the next hop from this gateway, in cluster `own`, to any gateway of `cluster` or to the given `gateway`.
    pub(crate) fn next_hop(
        &self,
        own: &ClusterName,
        cluster: &ClusterName,
        gateway: Option<&Label>,
    ) -> Option<RelayHop> {
        let registry = self.0.registry.borrow().clone();
        let peers = self.0.peers.borrow().clone();
        let targets = registry.members().filter(|(_, node)| {
            self.0.serves_other_clusters
                && node.cluster == *cluster
                && !registry.is_untrusted(own)
                && gateway.is_none_or(|gateway| node.gateway == *gateway)
        });
        let targets: Vec<NodeId> = targets.map(|(id, _)| *id).collect();
        let mut here: Vec<_> = targets.iter().filter_map(|id| self.0.attachments.borrow().get(id).cloned()).collect();
        let turn = self.0.round_robin.fetch_add(1, Ordering::Relaxed) % here.len().max(1);
        here.rotate_left(turn);
        let is_up = |id: &NodeId| peers.get(id).is_some_and(|peer| peer.reach == Reach::Up);
        if let Some(attachment) = here.into_iter().min_by_key(|attachment| !is_up(&attachment.node)) {
            return Some(RelayHop::Attached(attachment));
        }
        let has_target = |id: &NodeId| {
            let links = peers.get(id).and_then(|peer| peer.links.as_ref());
            links.is_some_and(|links| targets.iter().any(|target| links.relay_round_trip(*target).is_some()))
        };
        let sibling = registry.members().find(|(id, node)| node.cluster == *own && is_up(id) && has_target(id));
        sibling.map(|(_, node)| RelayHop::Sibling(node.gateway.clone()))
    }

    /// Counts a connection from `source` to `target` against the relay's limits.
    pub(crate) fn admit(&self, target: &ClusterName, source: IpAddr) -> Result<ConnectionPermit, FailureReason> {
        let shares = [
            (target.as_str().into(), PER_TARGET_LIMIT),
            (format!("{source} to {target}").into(), PER_SOURCE_AND_TARGET_LIMIT),
        ];
        self.0.limit.with_shares(shares).try_admit(source)
    }

    /// Splices `client` to a connection from the attached gateway. `read` holds the bytes already read from `client`.
    pub(crate) async fn forward(
        &self,
        attachment: Arc<RelayAttachment>,
        (client, peer, permit): (TcpStream, SocketAddr, ConnectionPermit),
        read: Bytes,
        shutdown: &CancellationToken,
    ) {
        let metrics = &self.0.metrics;
        let target = attachment.cluster.clone();
        let expelled = attachment.removal_token.clone();
        let taken =
            permit.mark_pending().unless_evicted(attachment.take_connection(Some(peer)), shutdown, metrics).await;
        drop(attachment);
        let Some(taken) = taken else { return };
        let Ok(upstream) = taken else { return metrics.count_failed_handshake(FailureReason::Connect) };
        set_user_timeout(&client, SESSION_LIVENESS_TIMEOUT);
        if let Some(Err(error)) = expelled.run_until_cancelled(splice::relay(client, read, upstream, metrics)).await {
            tracing::debug!(%target, %peer, %error, "a relayed connection ended");
        }
    }
}
