//! Outbound forwarding: passes the sessions of this cluster's data planes to other clusters, without terminating TLS.
//!
//! Forwarding uses the control port, which sidecars already reach. It serves only this machine and the addresses from
//! which sidecars have authenticated at a gateway of the cluster.
//!
//! No load balancer leads to that port.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use isthmus_federation::route::Segments;
use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::links::paths::{GatewayPath, SidecarPath};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::NodeId;
use isthmus_proxy::Metrics;
use isthmus_proxy::http::server::SESSION_LIVENESS_TIMEOUT;
use isthmus_proxy::metrics::FailureReason;
use isthmus_proxy::net::limits::PendingConnection;
use isthmus_proxy::net::socket::set_user_timeout;
use isthmus_proxy::net::splice;
use isthmus_proxy::net::tcp::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{GatewayConnector, PathSettings, PathTable, Relay};
use crate::sidecars::SidecarSources;

/// How long a session from an unknown address waits for another gateway of the cluster to report a sidecar at that
/// address: more than two heartbeats.
const SOURCE_REPORT_TIMEOUT: Duration = Duration::from_secs(1);
const SOURCE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The most paths that one session tries.
const ATTEMPTS_MAX: usize = 3;
/// The time for a view to reach the sidecars.
const VIEW_PROPAGATION_DELAY: Duration = Duration::from_millis(200);

/// Forwards the sessions of local data planes to other clusters. Clones share the state.
#[derive(Clone)]
pub(crate) struct Outbound(Arc<OutboundState>);

struct OutboundState {
    sidecars: SidecarPath,
    sources: SidecarSources,
    peers: watch::Receiver<Arc<PeerTable>>,
    paths: PathTable,
    connector: GatewayConnector,
    relay: Relay,
    metrics: Metrics,
    /// The number of sessions so far, also used as the round-robin counter over paths.
    sessions: AtomicUsize,
}

impl Outbound {
    pub(crate) fn new(
        settings: &PathSettings,
        sources: SidecarSources,
        (peers, paths): (watch::Receiver<Arc<PeerTable>>, PathTable),
        (connector, relay): (GatewayConnector, Relay),
        metrics: &Metrics,
    ) -> Self {
        let sidecars = settings.sidecars;
        let metrics = metrics.clone();
        let sessions = AtomicUsize::new(0);
        Self(Arc::new(OutboundState { sidecars, sources, peers, paths, connector, relay, metrics, sessions }))
    }

    /// Removes this gateway's address from the views, so that data planes close the sessions that it forwards.
    pub(crate) async fn withdraw_address(&self) {
        if self.0.sessions.load(Ordering::Relaxed) > 0 {
            self.0.paths.0.requests.send_modify(|requests| requests.is_withdrawn = true);
            sleep(VIEW_PROPAGATION_DELAY).await;
        }
    }

    /// Forwards the session of `client` to `cluster`. `read` holds the bytes already read from `client`.
    pub(crate) async fn forward(
        &self,
        cluster: &ClusterName,
        (client, peer): (TcpStream, SocketAddr),
        read: Bytes,
        pending: PendingConnection,
    ) {
        let metrics = &self.0.metrics;
        let is_admitted = tokio::select! {
            biased;
            known = timeout(SOURCE_REPORT_TIMEOUT, self.wait_until_source_is_known(&client, peer)) => known.is_ok(),
            () = pending.evicted() => false,
        };
        drop(pending);
        if !is_admitted {
            tracing::debug!(%peer, %cluster, "refused a session for another cluster: no sidecar is attached from there");
            return metrics.count_failed_handshake(FailureReason::Name);
        }
        let Ok(Some(upstream)) = timeout(DIAL_TIMEOUT, self.connect_to_cluster(cluster)).await else {
            return metrics.count_failed_handshake(FailureReason::Connect);
        };
        set_user_timeout(&upstream, SESSION_LIVENESS_TIMEOUT);
        if let Err(error) = splice::relay(client, read, upstream, metrics).await {
            tracing::debug!(%cluster, %peer, %error, "a session to another cluster ended");
        }
    }

    async fn wait_until_source_is_known(&self, client: &TcpStream, peer: SocketAddr) {
        let source = peer.ip().to_canonical();
        let is_this_machine = client.local_addr().is_ok_and(|own| own.ip().to_canonical() == source);
        let is_at_sibling = || self.0.peers.borrow().values().any(|sibling| sibling.sidecar_sources.contains(&source));
        while !(is_this_machine || source.is_loopback() || self.0.sources.contains(source) || is_at_sibling()) {
            sleep(SOURCE_POLL_INTERVAL).await;
        }
    }

    /// Returns the paths to the gateways of `cluster` in round-robin order. Gateways that are down are omitted unless
    /// all are down.
    fn paths_to(&self, cluster: &ClusterName) -> Vec<(NodeId, GatewayPath)> {
        let report = self.0.paths.report();
        let peers = self.0.peers.borrow().clone();
        let gateways = report.peers.iter().filter(|(_, peer)| peer.contact.cluster == *cluster);
        let paths = gateways.flat_map(|(id, peer)| peer.paths.preferred.iter().map(|path| (*id, path.clone())));
        // If sidecars are configured to dial directly, omit the paths that they could dial themselves: forwarding must
        // not bypass a firewall.
        let is_offered = |path: &GatewayPath| self.0.sidecars != SidecarPath::Direct || path.address().is_none();
        let mut paths: Vec<_> = paths.filter(|(_, path)| is_offered(path)).collect();
        let is_down = |id: &NodeId| peers.get(id).is_some_and(|peer| peer.reach == Reach::Down);
        if paths.iter().any(|(id, _)| !is_down(id)) {
            paths.retain(|(id, _)| !is_down(id));
        }
        let turn = self.0.sessions.fetch_add(1, Ordering::Relaxed) % paths.len().max(1);
        paths.rotate_left(turn);
        paths
    }

    async fn connect_to_cluster(&self, cluster: &ClusterName) -> Option<TcpStream> {
        for (id, path) in self.paths_to(cluster).into_iter().take(ATTEMPTS_MAX) {
            let opened: io::Result<TcpStream> = match &path {
                // Always use small TCP segments, because a data plane can request them only for its own leg.
                GatewayPath::Dial(hop) | GatewayPath::Relay(_, hop) => {
                    self.0.connector.open(hop, Segments::Small).await
                }
                GatewayPath::DialBack => self.0.relay.connect_to_gateway(id).await,
            };
            match opened {
                Ok(stream) => return Some(stream),
                Err(error) => tracing::debug!(%cluster, ?path, %error, "a path to another cluster has failed"),
            }
        }
        None
    }
}

#[cfg(test)]
impl Outbound {
    /// Returns a forwarder that has no path to any cluster.
    pub(crate) fn without_paths(metrics: &Metrics) -> Self {
        let config = "federation: acme.mesh\ncluster: us-east\nlocality: r1\ndata_dir: data\nmanifests: manifests\n";
        let config = isthmus_config::GatewayConfig::parse(config, std::path::Path::new("")).expect("valid");
        let peers = watch::Sender::default().subscribe();
        Self(Arc::new(OutboundState {
            sidecars: SidecarPath::Auto,
            sources: SidecarSources::default(),
            relay: Relay::new(true, watch::Sender::default().subscribe(), peers.clone(), metrics),
            peers,
            paths: PathTable::default(),
            connector: GatewayConnector::new(&config),
            metrics: metrics.clone(),
            sessions: AtomicUsize::new(0),
        }))
    }
}
