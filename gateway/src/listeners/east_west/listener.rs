//! The east-west listener.

use std::cmp::Reverse;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{FutureExt, StreamExt};
use ipnet::IpNet;
use isthmus_federation::dial::Siblings;
use isthmus_federation::serve::{BLOCKED_WRITE_TIMEOUT, PeerStream};
use isthmus_identity::{ClientAuth, TlsPeer};
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::service::affinity::{group_score, score};
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Service, View};
use isthmus_proxy::data_plane::{GatewayDrain, SessionAdmission};
use isthmus_proxy::http::h2::SESSION_ALPN;
use isthmus_proxy::http::server::SESSION_LIVENESS_TIMEOUT;
use isthmus_proxy::listeners::serve_terminated;
use isthmus_proxy::metrics::{Direction, FailureReason};
use isthmus_proxy::net::accept::{AcceptedConnection, BindError, LimitedListener, Tasks};
use isthmus_proxy::net::handshake;
use isthmus_proxy::net::limits::{ConnectionLimit, ConnectionPermit, ListenerLimits, PendingConnection};
use isthmus_proxy::net::open_connections::OpenConnections;
use isthmus_proxy::net::preface::{ClientHello, LoadBalancers, Preface, ok_or_count_failure};
use isthmus_proxy::net::send_queue::TunableStream;
use isthmus_proxy::net::socket::{self, Prefixed, set_user_timeout};
use isthmus_proxy::net::splice::relay;
use isthmus_proxy::net::tcp::TcpStream;
use isthmus_proxy::{DataPlane, Metrics};
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::load::{Landing, SessionCounts};
use super::sni::SniTarget;
use crate::peering::links::DialBackReceiver;
use crate::peering::paths::{Relay, RelayHop};

/// The timeout for the PROXY header and the ClientHello together. They are a few TCP segments, even on a slow WAN.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for connecting to a sidecar or gateway of this cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The most sidecars that are tried for one session.
const ATTEMPTS_MAX: usize = 3;
/// How often a stopping gateway asks sidecars to end its sessions. A sidecar may not have answered, or its caller may
/// have reconnected.
const RETIRE_EVERY: Duration = Duration::from_secs(1);
/// The maximum number of sidecars that are asked concurrently to end their sessions.
const RETIRE_CONCURRENCY_MAX: usize = 64;
/// How long a session stays open after its instance leaves a service with `close-connections`. The gateway cannot
/// distinguish TCP connections from HTTP requests in a session, so requests get this time to finish.
const REMOVED_INSTANCE_GRACE: Duration = Duration::from_secs(1);
/// The ALPN protocol of gRPC, and of sessions between data planes.
const ALPN_H2: &[u8] = b"h2";
/// A TLS record with the fatal alert `unrecognized_name` (RFC 6066 §3).
const UNRECOGNIZED_NAME_ALERT: [u8; 7] = [21, 3, 3, 0, 2, 2, 112];

/// A connection whose TLS this gateway terminates.
type TerminatedStream = PeerStream<Prefixed<TcpStream>>;

/// The targets of connections, besides the cluster's instances.
pub(crate) struct EastWestTargets {
    /// This gateway's name.
    pub(crate) gateway: Label,
    /// The other gateways' addresses, if they share a load balancer with this one.
    pub(crate) siblings: Option<Siblings>,
    pub(crate) gateway_server: mpsc::Sender<TerminatedStream>,
    pub(crate) newcomer_server: mpsc::Sender<TerminatedStream>,
    pub(crate) relay: Relay,
}

/// The east-west port, bound.
pub(crate) struct EastWestListener {
    accepting: LimitedListener,
    load_balancers: LoadBalancers,
}

/// A connection whose client address is known.
struct AdmittedConnection {
    stream: TcpStream,
    /// The client that the PROXY header names, or else the TCP peer.
    peer: SocketAddr,
    /// The permit that counts the connection against that client's limit until dropped.
    entry: ConnectionPermit,
    /// `Some` if the connection came through a relay; cancelled when its session should move to another path. `peer` is
    /// then reported by the relay, and is trusted only for limits and logs.
    relayed: Option<CancellationToken>,
}

/// The state that all connections share.
struct ListenerState {
    plane: DataPlane,
    targets: EastWestTargets,
    load_balancers: LoadBalancers,
    /// The PROXY protocol settings for relayed connections, which always start with a PROXY header.
    relays: LoadBalancers,
    load: SessionCounts,
    /// The sessions whose TLS this gateway terminates.
    terminated: OpenConnections,
    /// TLS that requires a client certificate: for other gateways, and for sessions that are terminated here.
    known: TlsAcceptor,
    /// TLS for joining gateways, which have no certificate yet.
    newcomers: TlsAcceptor,
    shutdown: CancellationToken,
}

impl EastWestListener {
    /// Binds the port. Connections from `load_balancers` must begin with a PROXY header.
    ///
    /// # Errors
    /// [`BindError`].
    pub(crate) fn bind(address: SocketAddr, load_balancers: LoadBalancers) -> Result<Self, BindError> {
        Ok(Self { accepting: LimitedListener::bind(address, Direction::EastWest)?, load_balancers })
    }

    /// Closes the port. Only connections that this gateway opens to relays are served.
    pub(crate) fn with_port_closed(self) -> Self {
        Self { accepting: self.accepting.only_while(watch::channel(false).1), ..self }
    }

    /// The port's address.
    pub(crate) fn local_addr(&self) -> SocketAddr {
        self.accepting.local_addr()
    }

    /// Serves the port, and the connections that this gateway has opened to relays, until `shutdown`. Then drains
    /// sessions.
    pub(crate) async fn serve(
        self,
        plane: DataPlane,
        targets: EastWestTargets,
        dialed: DialBackReceiver,
        shutdown: CancellationToken,
    ) {
        let identity = plane.identity();
        let metrics = plane.metrics().clone();
        let limit = ConnectionLimit::with_gauge(ListenerLimits::PUBLIC, Direction::EastWest, &metrics);
        let shared = Arc::new(ListenerState {
            known: TlsAcceptor::from(identity.server_config(ClientAuth::Required, &[SESSION_ALPN, ALPN_H2])),
            newcomers: TlsAcceptor::from(identity.server_config(ClientAuth::None, &[ALPN_H2])),
            load: SessionCounts::default(),
            terminated: OpenConnections::default(),
            load_balancers: self.load_balancers,
            relays: LoadBalancers::new(&[IpNet::V4(Default::default()), IpNet::V6(Default::default())], "relayed"),
            plane,
            targets,
            shutdown: shutdown.clone(),
        });
        let handle = |AcceptedConnection { stream, peer, permit, .. }| {
            let shared = shared.clone();
            async move { shared.serve_connection(AdmittedConnection { stream, peer, entry: permit, relayed: None }).await }
        };
        let DialBackReceiver { connections, mut relay_stopped } = dialed;
        let retiring = async {
            while let Some(Ok(())) = shutdown.run_until_cancelled(relay_stopped.changed()).await {
                shared.retire_sessions().await;
                shutdown.run_until_cancelled(sleep(RETIRE_EVERY)).await;
            }
            shutdown.cancelled().await;
            loop {
                shared.retire_sessions().await;
                sleep(RETIRE_EVERY).await;
            }
        };
        let accepting = self.accepting.with_connection_limit(limit.clone()).run(&metrics, shutdown.clone(), handle);
        tokio::select! {
            _ = async { tokio::join!(accepting, shared.clone().serve_relayed(connections, limit)) } => {}
            () = retiring => {}
            () = shared.follow_drain() => {}
        }
    }
}

impl ListenerState {
    /// Serves the connections that arrive through relays, within the port's `limit`. After shutdown, waits for them to
    /// end.
    async fn serve_relayed(
        self: Arc<Self>,
        mut used: mpsc::Receiver<(TcpStream, CancellationToken)>,
        limit: ConnectionLimit,
    ) {
        let tasks = Tasks::new(self.shutdown.clone());
        while let Some(Some((stream, moves))) = self.shutdown.run_until_cancelled(used.recv()).await {
            let (Ok(peer), shared) = (stream.peer_addr(), self.clone()) else { continue };
            match limit.try_admit(peer.ip()) {
                Ok(entry) => {
                    let admitted = AdmittedConnection { stream, peer, entry, relayed: Some(moves) };
                    tasks.life().spawn(async move { shared.serve_connection(admitted).await });
                }
                Err(reason) => self.metrics().count_refusal(reason),
            }
        }
        tasks.wait_for_tasks().await;
    }

    async fn serve_connection(&self, mut admitted: AdmittedConnection) {
        let Some((ClientHello { sni, bytes }, pending)) = self.read_preface(&mut admitted).await else { return };
        let EastWestTargets { gateway: own, gateway_server, newcomer_server, relay, .. } = &self.targets;
        let admission = self.plane.admit_session(&sni, &mut admitted.stream).await;
        let SessionAdmission::Admitted(_listed) = admission else { return };
        let target = SniTarget::from_server_name(&sni, &self.plane.view());
        // The futures are boxed, so that a connection that has sent nothing yet costs only its ClientHello buffer.
        match target {
            SniTarget::Service { service, selection } => {
                Box::pin(self.route_session(&service, &selection, admitted, bytes, pending)).await;
            }
            SniTarget::GatewayNamed(gateway) if gateway == *own => {
                Box::pin(self.hand_over(admitted, bytes, &self.known, gateway_server, pending)).await;
            }
            // Refuse all other targets on a relayed connection: it may pass through only one relay, and joins are never
            // relayed.
            _ if admitted.relayed.is_some() => self.metrics().count_failed_handshake(FailureReason::Name),
            SniTarget::Gateway => Box::pin(self.hand_over(admitted, bytes, &self.known, gateway_server, pending)).await,
            SniTarget::Newcomer => {
                Box::pin(self.hand_over(admitted, bytes, &self.newcomers, newcomer_server, pending)).await;
            }
            SniTarget::DialBack(gateway, ticket) if gateway == *own => {
                if !relay.accept_dial_back(&ticket, admitted.stream, admitted.entry) {
                    self.metrics().count_failed_handshake(FailureReason::Name);
                }
            }
            SniTarget::GatewayNamed(gateway) | SniTarget::DialBack(gateway, _) => {
                drop(pending);
                Box::pin(self.forward_to_sibling(&gateway, admitted, bytes)).await;
            }
            SniTarget::OtherCluster(cluster, gateway) => {
                drop(pending);
                Box::pin(self.relay_to(&cluster, gateway.as_ref(), admitted, bytes)).await;
            }
            SniTarget::Unknown => {
                tracing::debug!(peer = %admitted.peer, %sni, "a name that nothing is offered under");
                self.metrics().count_failed_handshake(FailureReason::Name);
                // The alert tells a gateway that it has the wrong address, so that it backs off. After a plain close it
                // would assume a load balancer whose gateway restarts. A service of either name gets no alert.
                if (sni.starts_with("gateway.") || sni.starts_with("join.")) && !sni.contains(".svc.") {
                    let _ = admitted.stream.write_all(&UNRECOGNIZED_NAME_ALERT).await;
                }
            }
        }
    }

    /// Relays a connection to `cluster`, or to a specific `gateway` of it, if the target is attached to this relay.
    async fn relay_to(
        &self,
        cluster: &ClusterName,
        gateway: Option<&Label>,
        mut admitted: AdmittedConnection,
        read: Bytes,
    ) {
        let next = self.targets.relay.next_hop(&self.plane.view().site.cluster, cluster, gateway);
        // Only pods forward to their siblings.
        let next = next.filter(|hop| matches!(hop, RelayHop::Attached(_)) || self.targets.siblings.is_some());
        // This is no failed handshake: peers ask every relay for a gateway that restarts.
        let Some(next) = next else { return tracing::debug!(%cluster, "the target is not attached to this relay") };
        match self.targets.relay.admit(cluster, admitted.peer.ip()) {
            Ok(permit) => admitted.entry = permit,
            Err(reason) => return self.metrics().count_refusal(reason),
        }
        match next {
            RelayHop::Attached(attachment) => {
                let client = (admitted.stream, admitted.peer, admitted.entry);
                let passing = self.targets.relay.forward(attachment, client, read, &self.shutdown);
                // Close gateway-to-gateway channels at shutdown: they never end by themselves, and gateways reconnect.
                let stop = if gateway.is_some() { self.shutdown.clone() } else { CancellationToken::new() };
                stop.run_until_cancelled(passing).await;
            }
            RelayHop::Sibling(sibling) => self.forward_to_sibling(&sibling, admitted, read).await,
        }
    }

    /// Reads the PROXY header, if expected, and the ClientHello, and counts the connection against its client. Returns
    /// `None` on failure, which the metrics count.
    async fn read_preface(&self, admitted: &mut AdmittedConnection) -> Option<(ClientHello, PendingConnection)> {
        let AdmittedConnection { stream, peer, entry, relayed } = admitted;
        let stop = &self.shutdown;
        let metrics = self.metrics();
        let mut opening = Preface::new(stream, HELLO_TIMEOUT);
        let senders = if relayed.is_some() { &self.relays } else { &self.load_balancers };
        *peer = senders.client(&mut opening, *peer, entry, stop, metrics).await?;
        let pending = entry.mark_pending();
        let hello = pending.unless_evicted(opening.client_hello(), stop, metrics).await?;
        Some((ok_or_count_failure(hello, FailureReason::Tls, *peer, metrics)?, pending))
    }

    fn metrics(&self) -> &Metrics {
        self.plane.metrics()
    }

    /// Ends the open sessions, also relayed ones, in each round of a drain that goes on accepting. Never returns.
    async fn follow_drain(&self) {
        if let Some(mut rounds) = self.plane.gateway_drain().map(GatewayDrain::watch_retirements) {
            while rounds.changed().await.is_ok() {
                self.targets.relay.retire_sessions();
                self.retire_sessions().await;
            }
        }
        std::future::pending().await
    }

    /// Ends the sessions that this gateway terminates, and asks this cluster's sidecars to end those that pass through
    /// it. Remote callers cannot detect that this gateway stops if another gateway shares its address.
    async fn retire_sessions(&self) {
        self.terminated.retire();
        let sidecars = self.load.addresses().into_iter().filter(|address| address.port() != 0);
        let retire = |sidecar| self.plane.retire_sessions(sidecar).map(drop);
        futures_util::stream::iter(sidecars).for_each_concurrent(RETIRE_CONCURRENCY_MAX, retire).await;
    }

    async fn hand_over(
        &self,
        admitted: AdmittedConnection,
        read: Bytes,
        tls: &TlsAcceptor,
        server: &mpsc::Sender<TerminatedStream>,
        pending: PendingConnection,
    ) {
        let AdmittedConnection { stream, entry, peer, relayed } = admitted;
        set_user_timeout(&stream, BLOCKED_WRITE_TIMEOUT);
        let stream = Prefixed::new(read, stream);
        if let Some(tls) = handshake::accept(tls, stream, pending, self.metrics()).await {
            let from = relayed.is_none().then(|| peer.ip());
            // Sending fails only when the gateway stops.
            let _ = server.send(PeerStream::new(tls, self.plane.identity(), from).with_guard(entry)).await;
        }
    }

    /// Passes a session for a service through to a sidecar, or terminates it for instances without one. Sessions of one
    /// group of clients always go to the same instance.
    async fn route_session(
        &self,
        service: &Service,
        selection: &Selection,
        admitted: AdmittedConnection,
        read: Bytes,
        pending: PendingConnection,
    ) {
        let AdmittedConnection { stream: client, peer, entry, relayed } = admitted;
        // Detect dead callers here: the sidecar behind this gateway cannot distinguish a dead caller from a slow
        // caller.
        set_user_timeout(&client, SESSION_LIVENESS_TIMEOUT);
        let mut landings = self.load.least_loaded_first(&service.endpoints);
        if let Some(clients) = selection.clients() {
            landings.sort_by_cached_key(|landing| Reverse(group_score(clients, landing.address)));
        } else if service.options.has_session_affinity {
            landings.sort_by_cached_key(|landing| Reverse(score(peer.ip(), landing.address)));
        }
        for Landing { address, has_sidecar } in landings.iter().copied().take(ATTEMPTS_MAX) {
            let counted = self.load.count_session(address);
            if !has_sidecar {
                // Boxed, so that passthrough sessions do not pay for the size of this future.
                Box::pin(self.serve_terminated(client, read, peer, relayed, pending)).await;
                return drop((counted, entry));
            }
            let Some(upstream) = connect(address).await else { continue };
            // From here on, the sidecar's handshake limits apply.
            drop(pending);
            let departure = self.plane.wait_for_instance_departure(&service.name, address.ip(), true);
            let departed = async {
                let Some(departure) = departure else { return std::future::pending().await };
                departure.await;
                sleep(REMOVED_INSTANCE_GRACE).await;
            };
            let ended = tokio::select! {
                relayed = relay(client, read, upstream, self.metrics()) => relayed.map(drop),
                () = departed => Err(io::Error::other("the instance was removed from its service")),
                () = self.retire_when_outdated(&service.name, selection, address) => Err(io::Error::other("the instance no longer has the requested name or labels")),
            };
            if let Err(error) = ended {
                tracing::debug!(service = %service.name, %peer, %address, %error, "a session ended");
            }
            drop((counted, entry));
            return;
        }
        if landings.is_empty() {
            // Terminate TLS to respond that no instance is ready.
            return Box::pin(self.serve_terminated(client, read, peer, relayed, pending)).await;
        }
        self.metrics().count_failed_handshake(FailureReason::Connect);
    }

    /// Asks `sidecar` to end its sessions once its host name or labels stop matching `selection`. Otherwise the caller
    /// would keep using the session, because sidecars do not know their labels. Returns only if the sidecar cannot be
    /// notified.
    async fn retire_when_outdated(&self, service: &ServiceName, selection: &Selection, sidecar: SocketAddr) {
        let is_outdated = |view: &Arc<View>| {
            view.services
                .get(service)
                .is_some_and(|now| now.violates_selection(&view.site.cluster, selection, sidecar.ip()))
        };
        // Repeat the request until the handshake timeout has passed, because it does not affect a session that is still
        // in its handshake.
        let is_open_at = Instant::now() + handshake::HANDSHAKE_WITHIN + RETIRE_EVERY;
        let may_change = !matches!(selection.widened(), Selection::Any { variant: None, .. } | Selection::Exactly(_));
        if may_change && self.plane.watch_view().wait_for(is_outdated).await.is_ok() {
            while Box::pin(self.plane.retire_sessions(sidecar)).await {
                if Instant::now() >= is_open_at {
                    return std::future::pending().await;
                }
                sleep(RETIRE_EVERY).await;
            }
        } else {
            std::future::pending().await
        }
    }

    /// Forwards a connection that the load balancer gave to this gateway instead of `gateway`.
    async fn forward_to_sibling(&self, gateway: &Label, admitted: AdmittedConnection, read: Bytes) {
        let AdmittedConnection { stream: client, peer, entry, .. } = admitted;
        let siblings = self.targets.siblings.as_ref().map(|siblings| siblings.borrow().clone()).unwrap_or_default();
        // Forward only once: gateways that mistake each other for a third would loop forever.
        let is_passed_on = siblings.values().any(|address| address.ip() == peer.ip());
        let address = siblings.get(gateway).filter(|_| !is_passed_on);
        let Some(address) = address else { return self.metrics().count_failed_handshake(FailureReason::Name) };
        let Some(upstream) = connect(*address).await else {
            return self.metrics().count_failed_handshake(FailureReason::Connect);
        };
        if let Err(error) = relay(client, read, upstream, self.metrics()).await {
            tracing::debug!(%gateway, %peer, %error, "a connection to another gateway of the cluster ended");
        }
        drop(entry);
    }

    /// Terminates a session's TLS and serves it.
    async fn serve_terminated(
        &self,
        client: TcpStream,
        read: Bytes,
        peer: SocketAddr,
        relayed: Option<CancellationToken>,
        pending: PendingConnection,
    ) {
        // Use the socket's peer address, not the address that a relay reports: plug-ins and external authorizers rely
        // on it.
        let Ok(peer) = (if relayed.is_some() { client.peer_addr() } else { Ok(peer) }) else { return };
        let mut client = TunableStream::new(client);
        client.tune_for_wan();
        let stream = Prefixed::new(read, client);
        let Some(tls) = handshake::accept(&self.known, stream, pending, self.metrics()).await else { return };
        // Refuse relayed callers from the local cluster: policies rely on their source address, and they never need a
        // relay.
        let is_own = |caller: TlsPeer| caller.id().trust_domain.cluster == self.plane.view().site.cluster;
        if relayed.is_some() && self.plane.identity().peer(tls.get_ref().1).is_some_and(is_own) {
            return self.metrics().count_failed_handshake(FailureReason::Identity);
        }
        let session = self.terminated.register(relayed.as_ref().unwrap_or(&self.shutdown));
        serve_terminated(tls, self.plane.clone(), peer, session.drain().clone()).await;
    }
}

/// Connects to a sidecar or gateway of this cluster.
async fn connect(address: SocketAddr) -> Option<TcpStream> {
    let connected = socket::connect(address, CONNECT_TIMEOUT).await;
    connected.inspect_err(|error| tracing::debug!(%address, %error, "a data plane does not answer")).ok()
}

#[cfg(test)]
mod tests;
