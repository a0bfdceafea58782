//! The east-west listener.

use std::cmp::Reverse;
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use isthmus_federation::dial::Siblings;
use isthmus_federation::serve::{PeerStream, UNREAD_MAX};
use isthmus_identity::ClientAuth;
use isthmus_model::decision::affinity::score;
use isthmus_model::name::Label;
use isthmus_model::view::Service;
use isthmus_proxy::http::server::SESSION_SILENCE_MAX;
use isthmus_proxy::listeners::serve_terminated;
use isthmus_proxy::metrics::{Direction, Reason};
use isthmus_proxy::net::accept::{Accepted, Accepting, BindError};
use isthmus_proxy::net::handshake;
use isthmus_proxy::net::limits::{ConnectionPermit, PendingConnection};
use isthmus_proxy::net::preface::{ClientHello, LoadBalancers, Preface, usable};
use isthmus_proxy::net::send_queue::Refilled;
use isthmus_proxy::net::socket::{Prefixed, set_user_timeout};
use isthmus_proxy::net::splice::relay;
use isthmus_proxy::{DataPlane, Metrics};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::load::{Landing, Load};
use super::sni::SniTarget;

/// The timeout for the PROXY header and the ClientHello together. They are a few TCP segments, even on a slow WAN.
const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// The timeout for connecting to a sidecar or gateway of this cluster.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);
/// The most sidecars that are tried for one session.
const ATTEMPTS_MAX: usize = 3;
/// How often a stopping gateway asks sidecars to end its sessions. A sidecar may not have answered, or its caller may
/// have reconnected.
const RETIRE_EVERY: Duration = Duration::from_secs(1);
/// The most sidecars that are asked concurrently.
const RETIRED_AT_ONCE: usize = 64;
/// The ALPN protocol of gRPC, and of sessions between data planes.
const ALPN_H2: &[u8] = b"h2";

/// A connection whose TLS this gateway terminates.
type Opened = PeerStream<Prefixed<TcpStream>>;

/// This gateway's name, and the addresses of the other gateways of its cluster.
pub struct Named {
    /// This gateway's name.
    pub gateway: Label,
    /// The other gateways' addresses, if they share a load balancer with this one.
    pub siblings: Option<Siblings>,
}

/// The east-west port, bound.
pub struct EastWestListener {
    accepting: Accepting,
    load_balancers: LoadBalancers,
}

/// A connection whose client address is known.
struct Admitted {
    stream: TcpStream,
    /// The client that the PROXY header names, or else the TCP peer.
    peer: SocketAddr,
    /// The permit that counts the connection against that client's limit until dropped.
    entry: ConnectionPermit,
}

/// The state that all connections share.
struct ListenerState {
    plane: DataPlane,
    named: Named,
    load_balancers: LoadBalancers,
    load: Load,
    /// TLS that requires a client certificate: for other gateways, and for sessions that are terminated here.
    known: TlsAcceptor,
    /// TLS for joining gateways, which have no certificate yet.
    newcomers: TlsAcceptor,
    gateway_server: mpsc::Sender<Opened>,
    newcomer_server: mpsc::Sender<Opened>,
    shutdown: CancellationToken,
}

impl EastWestListener {
    /// Binds the port. Connections from `load_balancers` must begin with a PROXY header.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn bind(address: SocketAddr, load_balancers: LoadBalancers) -> Result<Self, BindError> {
        Ok(Self { accepting: Accepting::bind(address, Direction::EastWest)?, load_balancers })
    }

    /// The port's address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.accepting.local_addr()
    }

    /// Serves until `shutdown`, then drains sessions for a while.
    pub async fn serve(
        self,
        plane: DataPlane,
        named: Named,
        gateway_server: mpsc::Sender<PeerStream<Prefixed<TcpStream>>>,
        newcomer_server: mpsc::Sender<PeerStream<Prefixed<TcpStream>>>,
        shutdown: CancellationToken,
    ) {
        let identity = plane.identity();
        let shared = Arc::new(ListenerState {
            known: TlsAcceptor::from(identity.server_config(ClientAuth::Required, &[ALPN_H2])),
            newcomers: TlsAcceptor::from(identity.server_config(ClientAuth::None, &[ALPN_H2])),
            load: Load::default(),
            load_balancers: self.load_balancers,
            plane,
            named,
            gateway_server,
            newcomer_server,
            shutdown: shutdown.clone(),
        });
        let metrics = shared.plane.metrics().clone();
        let handle = |accepted: Accepted| {
            let shared = shared.clone();
            async move { shared.serve_connection(accepted).await }
        };
        let retiring = async {
            shutdown.cancelled().await;
            loop {
                shared.retire_sessions().await;
                sleep(RETIRE_EVERY).await;
            }
        };
        tokio::select! {
            () = self.accepting.run(&metrics, shutdown.clone(), handle) => {}
            () = retiring => {}
        }
    }
}

impl ListenerState {
    async fn serve_connection(&self, accepted: Accepted) {
        let Some((admitted, hello, pending)) = self.open(accepted).await else { return };
        let ClientHello { sni, bytes } = hello;
        let view = self.plane.view();
        // The futures are boxed, so that a connection that has sent nothing yet costs only its ClientHello buffer.
        match SniTarget::from_server_name(&sni, &view) {
            SniTarget::Gateway => {
                Box::pin(self.hand_over(admitted, bytes, &self.known, &self.gateway_server, pending)).await;
            }
            SniTarget::GatewayNamed(gateway) if gateway == self.named.gateway => {
                Box::pin(self.hand_over(admitted, bytes, &self.known, &self.gateway_server, pending)).await;
            }
            SniTarget::GatewayNamed(gateway) => {
                drop(pending);
                Box::pin(self.pass_on(&gateway, admitted, bytes)).await;
            }
            SniTarget::Newcomer => {
                Box::pin(self.hand_over(admitted, bytes, &self.newcomers, &self.newcomer_server, pending)).await;
            }
            SniTarget::Service { service, clients } => {
                Box::pin(self.route_session(&service, clients, admitted, bytes, pending)).await;
            }
            SniTarget::Unknown => {
                tracing::debug!(peer = %admitted.peer, %sni, "a name that nothing is offered under");
                self.metrics().handshake_failed(Reason::Name);
            }
        }
    }

    /// Reads the PROXY header, if expected, and the ClientHello, and counts the connection against its client. Returns
    /// `None` on failure, which the metrics count.
    async fn open(&self, accepted: Accepted) -> Option<(Admitted, ClientHello, PendingConnection)> {
        let Accepted { mut stream, peer, permit: mut entry, .. } = accepted;
        let (stop, metrics) = (&self.shutdown, self.metrics());
        let mut opening = Preface::new(&mut stream, HELLO_TIMEOUT);
        let peer = self.load_balancers.client(&mut opening, peer, &mut entry, stop, metrics).await?;
        let pending = entry.mark_pending();
        let hello = pending.unless_cut(opening.client_hello(), stop, metrics).await?;
        let hello = usable(hello, Reason::Tls, peer, metrics)?;
        Some((Admitted { stream, peer, entry }, hello, pending))
    }

    fn metrics(&self) -> &Metrics {
        self.plane.metrics()
    }

    /// Asks this cluster's sidecars to end the sessions that pass through this gateway. Remote callers cannot detect
    /// that this gateway stops if another gateway shares its address.
    async fn retire_sessions(&self) {
        let sidecars = self.load.addresses().into_iter().filter(|address| address.port() != 0);
        let retire = |sidecar| self.plane.retire_sessions(sidecar);
        futures_util::stream::iter(sidecars).for_each_concurrent(RETIRED_AT_ONCE, retire).await;
    }

    async fn hand_over(
        &self,
        admitted: Admitted,
        read: Bytes,
        tls: &TlsAcceptor,
        server: &mpsc::Sender<Opened>,
        pending: PendingConnection,
    ) {
        let Admitted { stream, entry, peer } = admitted;
        set_user_timeout(&stream, UNREAD_MAX);
        let stream = Prefixed::new(read, stream);
        if let Some(tls) = handshake::accept(tls, stream, pending, self.metrics()).await {
            // Sending fails only when the gateway stops.
            let _ = server.send(PeerStream::new(tls, self.plane.identity(), Some(peer.ip())).with_guard(entry)).await;
        }
    }

    /// Passes a session for a service through to a sidecar, or terminates it for instances without one. Sessions of one
    /// group of `clients` always go to the same instance.
    async fn route_session(
        &self,
        service: &Service,
        clients: Option<u8>,
        admitted: Admitted,
        read: Bytes,
        pending: PendingConnection,
    ) {
        let Admitted { stream: client, peer, entry } = admitted;
        // Only this end sees the link: the sidecar cannot tell a dead caller from a slow one.
        set_user_timeout(&client, SESSION_SILENCE_MAX);
        let mut landings = self.load.least_loaded_first(&service.endpoints);
        if let Some(clients) = clients {
            landings.sort_by_cached_key(|landing| Reverse(score(clients, landing.address)));
        } else if service.keeps_clients {
            landings.sort_by_cached_key(|landing| Reverse(score(peer.ip(), landing.address)));
        }
        for Landing { address, has_sidecar } in landings.iter().copied().take(ATTEMPTS_MAX) {
            let counted = self.load.count_session(address);
            if !has_sidecar {
                // Boxed, so that passthrough sessions do not pay for the size of this future.
                Box::pin(self.serve_terminated(client, read, peer, pending)).await;
                return drop((counted, entry));
            }
            let Some(upstream) = connect(address).await else { continue };
            // From here on, the sidecar's handshake limits apply.
            drop(pending);
            if let Err(error) = relay(client, read, upstream, self.metrics()).await {
                tracing::debug!(service = %service.name, %peer, %address, %error, "a session ended");
            }
            drop((counted, entry));
            return;
        }
        if landings.is_empty() {
            // Terminate TLS to respond that no instance is ready.
            return Box::pin(self.serve_terminated(client, read, peer, pending)).await;
        }
        self.metrics().handshake_failed(Reason::Connect);
    }

    /// Forwards a connection that the load balancer gave to this gateway instead of `gateway`.
    async fn pass_on(&self, gateway: &Label, admitted: Admitted, read: Bytes) {
        let Admitted { stream: client, peer, entry } = admitted;
        let siblings = self.named.siblings.as_ref().map(|siblings| siblings.borrow().clone()).unwrap_or_default();
        // Forward only once: gateways that mistake each other for a third would loop forever.
        let is_passed_on = siblings.values().any(|address| address.ip() == peer.ip());
        let address = siblings.get(gateway).filter(|_| !is_passed_on);
        let Some(address) = address else { return self.metrics().handshake_failed(Reason::Name) };
        let Some(upstream) = connect(*address).await else { return self.metrics().handshake_failed(Reason::Connect) };
        if let Err(error) = relay(client, read, upstream, self.metrics()).await {
            tracing::debug!(%gateway, %peer, %error, "a connection to another gateway of the cluster ended");
        }
        drop(entry);
    }

    /// Terminates a session's TLS and serves it.
    async fn serve_terminated(&self, client: TcpStream, read: Bytes, peer: SocketAddr, pending: PendingConnection) {
        let mut client = Refilled::new(client);
        client.tune();
        let stream = Prefixed::new(read, client);
        if let Some(tls) = handshake::accept(&self.known, stream, pending, self.metrics()).await {
            serve_terminated(tls, self.plane.clone(), peer, self.shutdown.clone()).await;
        }
    }
}

/// Connects to a sidecar or gateway of this cluster.
async fn connect(address: SocketAddr) -> Option<TcpStream> {
    let connected = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await;
    let stream = connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    let stream = stream.inspect_err(|error| tracing::debug!(%address, %error, "a data plane does not answer")).ok()?;
    if let Err(error) = stream.set_nodelay(true) {
        tracing::debug!(%error, "cannot set TCP_NODELAY");
    }
    Some(stream)
}

#[cfg(test)]
mod tests;
