//! The gRPC server behind a gateway's TLS listeners.
//!
//! A listener decides by SNI and handshake what a connection may reach, and then hands it to the server of
//! those services. The limits against HTTP/2 floods are here, once.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use isthmus_identity::clock;
use isthmus_identity::tls::AbortableStream;
use isthmus_identity::{CLOCK_SKEW, LiveIdentity, TlsPeer};
use isthmus_runtime::delegate_write;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::server::TlsStream;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;
use tonic::transport::Server;
use tonic::transport::server::Connected;

use super::caller::{CLIENT_PING_INTERVAL, CallerState, RpcCaller};

/// Connections queued for the server. It takes them at once, so the queue is usually empty.
const ACCEPT_QUEUE_MAX: usize = 64;
/// The HTTP/2 receive window between gateways, in bytes. It equals a session's maximum window, for the throughput
/// measurement of `isthmus cluster test`. Every call's data is read at once.
pub(super) const GATEWAY_WINDOW: u32 = 16 << 20;
/// Header bytes of one call, decoded.
const HEADERS_LEN_MAX: u32 = 16 << 10;
/// The maximum number of streams that the peer has reset before the server accepted them (rapid reset, CVE-2023-44487).
const RESETS_PENDING_MAX: usize = 20;
/// How long a write may block before the connection is dropped; longer than the ping timeout. A peer that does not read
/// would never see a graceful close, and would keep its connection slot.
pub const BLOCKED_WRITE_TIMEOUT: Duration = Duration::from_secs(30);

/// The limits of a server's connections.
#[derive(Clone, Copy, Debug)]
pub struct RpcLimits {
    /// Concurrent calls.
    calls: u32,
    /// The receive window, in bytes; `None` for the library's 1 MiB.
    window: Option<u32>,
    /// The idle time after which an HTTP/2 ping is sent.
    ping_after: Duration,
    /// The timeout for the acknowledgement of a ping.
    ping_timeout: Duration,
}

impl RpcLimits {
    /// The limits for other gateways. Raft pipelines a few calls, and the health stream uses one. The ping timeout is
    /// long, because a ping can queue behind a snapshot chunk on a slow link. Pings are rare: they only free the slots
    /// of dead callers, and a relay forwards thousands.
    pub const GATEWAYS: Self = Self {
        calls: 64,
        window: Some(GATEWAY_WINDOW),
        ping_after: Duration::from_secs(60),
        ping_timeout: Duration::from_secs(20),
    };
    /// The limits for gateways that are joining the federation.
    pub const JOINING_GATEWAYS: Self = Self::for_unauthenticated(Self::GATEWAYS.calls);

    /// Returns the settings for clients without a certificate, which may make at most `calls` concurrent calls.
    #[must_use]
    pub const fn for_unauthenticated(calls: u32) -> Self {
        Self { calls, window: None, ping_after: CLIENT_PING_INTERVAL, ping_timeout: CLIENT_PING_INTERVAL }
    }
}

/// Serves `routes` on every connection sent to the returned channel. At shutdown, connections get a GOAWAY and their
/// calls may finish.
pub fn start<S>(
    routes: Routes,
    limits: RpcLimits,
    tasks: &TaskTracker,
    shutdown: CancellationToken,
) -> mpsc::Sender<PeerStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (connections, incoming) = mpsc::channel(ACCEPT_QUEUE_MAX);
    let incoming = ReceiverStream::new(incoming).map(Ok::<_, io::Error>);
    let server = Server::builder()
        .max_concurrent_streams(limits.calls)
        .initial_stream_window_size(limits.window)
        .initial_connection_window_size(limits.window)
        .http2_max_header_list_size(HEADERS_LEN_MAX)
        .http2_max_pending_accept_reset_streams(Some(RESETS_PENDING_MAX))
        .http2_keepalive_interval(Some(limits.ping_after))
        .http2_keepalive_timeout(Some(limits.ping_timeout))
        .add_routes(routes);
    tasks.spawn(async move {
        let stopped = shutdown.cancelled_owned();
        if let Err(error) = server.serve_with_incoming_shutdown(incoming, stopped).await {
            tracing::error!(%error, "a gRPC server ended");
        }
    });
    connections
}

/// A TLS connection with its peer's identity, as input for the gRPC server.
pub struct PeerStream<S = TcpStream> {
    /// Fails when the peer loses its trust, or makes no authorized call in time.
    tls: AbortableStream<TlsStream<S>>,
    caller: RpcCaller,
    /// A guard that lives as long as the connection.
    _held: Option<Box<dyn Send>>,
}

impl<S: AsyncRead + AsyncWrite + Unpin> PeerStream<S> {
    /// Wraps a connection whose handshake is done. `from` is its source address.
    pub fn new(tls: TlsStream<S>, identity: &LiveIdentity, from: Option<IpAddr>) -> Self {
        let peer = identity.peer(tls.get_ref().1).map(Arc::new);
        let former = if peer.is_none() { LiveIdentity::former(tls.get_ref().1).map(Arc::new) } else { None };
        let proof = CallerState::default();
        let tls = AbortableStream::new(tls, wait_for_close(peer.clone(), proof.clone()));
        Self { tls, caller: RpcCaller { peer, former, from, proof }, _held: None }
    }

    /// Keeps `held`, such as the listener's connection permit, until the connection ends.
    #[must_use]
    pub fn with_guard(self, held: impl Send + 'static) -> Self {
        Self { _held: Some(Box::new(held)), ..self }
    }
}

/// Completes when the connection must be closed.
async fn wait_for_close(peer: Option<Arc<TlsPeer>>, proof: CallerState) {
    let distrusted = async {
        match peer {
            Some(peer) => {
                wait_for_distrust(peer).await;
                proof.last_word().await;
            }
            None => std::future::pending().await,
        }
    };
    tokio::select! {
        () = distrusted => {}
        () = proof.clone().wait_for_auth_timeout() => {}
    }
}

/// Completes when the peer loses its trust: its key or root was revoked, or its certificate expired. A legitimate peer
/// reconnects with its current certificate.
pub(crate) async fn wait_for_distrust(peer: Arc<TlsPeer>) {
    let end = peer.not_after() + CLOCK_SKEW;
    tokio::select! {
        () = peer.distrusted() => tracing::info!(peer = %peer.id(), "a connection is cut: its peer is no longer trusted"),
        () = clock::sleep_until(end) => tracing::debug!(peer = %peer.id(), "a connection ends with its certificate"),
    }
}

impl<S> Connected for PeerStream<S> {
    type ConnectInfo = RpcCaller;

    fn connect_info(&self) -> RpcCaller {
        self.caller.clone()
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PeerStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let filled = buffer.filled().len();
        let read = Pin::new(&mut self.tls).poll_read(context, buffer);
        if matches!(&read, Poll::Ready(Err(_))) || (read.is_ready() && buffer.filled().len() == filled) {
            self.caller.proof.note_close();
        }
        if read.is_ready() {
            self.caller.proof.record_heard();
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for PeerStream<S> {
    delegate_write!(tls: poll_write, poll_flush, poll_shutdown);
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use isthmus_identity::{ClientAuth, PrivateKey, RootAuthority, TrustBundle};
    use isthmus_model::name::FederationDomain;
    use isthmus_model::name::spiffe::SpiffeId;
    use tokio::io::AsyncReadExt;
    use tokio::time::Instant;
    use tokio_rustls::rustls::pki_types::ServerName;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::rpc::caller::PROOF_WITHIN;

    /// Gateways of one federation.
    fn gateways() -> [LiveIdentity; 2] {
        let domain = "acme.mesh".parse::<FederationDomain>().expect("valid");
        let now = SystemTime::now();
        let root = RootAuthority::create(&domain, now).expect("a root");
        ["us-east", "us-west"].map(|cluster| {
            let trust_domain = domain.trust_domain(&cluster.parse().expect("valid"));
            let id = SpiffeId::gateway(trust_domain, "gw-1".parse().expect("valid"));
            let key = PrivateKey::generate().expect("a key");
            let csr = key.csr().expect("a request");
            let leaf = root.sign_gateway(&csr, &id, Duration::from_secs(3600), now).expect("signed");
            let identity = LiveIdentity::new();
            identity.set_trust(TrustBundle::new(domain.clone(), vec![root.certificate().to_vec()]).expect("a bundle"));
            identity.set_credentials(vec![leaf], key).expect("credentials");
            identity
        })
    }

    /// Returns the server's end of a connection between two gateways, the client's end, and the server's identity.
    async fn connection() -> (PeerStream<tokio::io::DuplexStream>, impl AsyncRead, LiveIdentity) {
        let [east, west] = gateways();
        let (here, there) = tokio::io::duplex(1 << 16);
        let acceptor = TlsAcceptor::from(west.server_config(ClientAuth::Required, &[b"h2"]));
        let connector = TlsConnector::from(east.client_config(Arc::new(|_: &SpiffeId| true), &[b"h2"]));
        let name = ServerName::try_from("gateway.us-west.acme.mesh").expect("a name");
        let (accepted, connected) = tokio::join!(acceptor.accept(there), connector.connect(name, here));
        (PeerStream::new(accepted.expect("a peer"), &west, None), connected.expect("open"), west)
    }

    #[tokio::test(start_paused = true)]
    async fn connection_with_valid_certificate_but_no_authorized_call_is_closed() {
        let (mut stream, _silent, _server) = connection().await;
        assert!(stream.caller.peer.is_some(), "it shows a certificate");
        let began = Instant::now();
        stream.read_u8().await.expect_err("cut");
        assert_eq!(began.elapsed(), PROOF_WITHIN);
    }

    #[tokio::test(start_paused = true)]
    async fn connection_is_closed_when_the_root_of_its_certificate_is_retired() {
        let (mut stream, _silent, server) = connection().await;
        let domain = "acme.mesh".parse::<FederationDomain>().expect("valid");
        let next = RootAuthority::create(&domain, SystemTime::now()).expect("a root");
        server.set_trust(TrustBundle::new(domain, vec![next.certificate().to_vec()]).expect("a bundle"));
        let began = Instant::now();
        stream.read_u8().await.expect_err("cut");
        assert!(began.elapsed() < PROOF_WITHIN);
    }
}
