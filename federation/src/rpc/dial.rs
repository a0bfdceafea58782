//! Channels to other gateways: TCP, mutual TLS with the SNI of the peer's gateways, gRPC.
//!
//! An open channel stays open when its peer is fenced or leaves. Only the registry's leader still calls that peer,
//! until it is removed as a replica, which is how the peer learns of the change. The peer cannot call back.
//!
//! A channel connects on first use, and reconnects after a failure. The server must authenticate as the intended
//! gateway; any other gateway, even of the same cluster, is rejected.
//!
//! The gateways of a cluster may share the address of a load balancer. If the wrong gateway answers, the dialer
//! connects again with an SNI that names the right one, and the gateway that accepts this connection forwards it.
//! Earlier versions do not know this SNI. They never share an address, so they never receive it.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use isthmus_identity::{Expected, LiveIdentity, VerifyError};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};

use super::peer::PeerAddress;

/// The timeout for TCP and TLS together: three round trips of the slowest WAN, with headroom.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// The interval of HTTP/2 keep-alive pings.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the answer may take before the channel counts as broken.
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum of cached channels: twice the gateways that a federation may have, to allow for changed addresses.
const CHANNELS_MAX: usize = 2 * isthmus_model::registry::NODES_MAX;

/// How long an announced address is used. The gateway repeats it until the registry has it.
const ANNOUNCED_FOR: Duration = Duration::from_secs(30);
/// The ALPN protocol of gRPC.
pub const ALPN_H2: &[u8] = b"h2";

/// The byte stream below TLS.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// A connection that is being opened.
pub type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Wire>>> + Send>>;

/// A connector: TCP, or a simulation's replacement for it. Cheap to clone.
#[derive(Clone)]
pub struct Connect(Arc<dyn Fn(SocketAddr) -> Connecting + Send + Sync>);

impl Connect {
    /// Connects by TCP, with `TCP_NODELAY`.
    #[must_use]
    pub fn tcp() -> Self {
        Self::from_fn(|address| {
            Box::pin(async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream) as Box<dyn Wire>)
            })
        })
    }

    /// Connects by calling `open`.
    pub fn from_fn(open: impl Fn(SocketAddr) -> Connecting + Send + Sync + 'static) -> Self {
        Self(Arc::new(open))
    }
}

/// Cluster-internal addresses of the local cluster's other gateways, by name. Some load balancers cannot be reached
/// from inside.
pub type Siblings = watch::Receiver<Arc<BTreeMap<Label, SocketAddr>>>;

/// The addresses that members have announced, by cluster and gateway. Clones share them.
#[derive(Clone, Default)]
struct Announced(Arc<Mutex<HashMap<(ClusterName, Label), Announcement>>>);

struct Announcement {
    address: SocketAddr,
    at: Instant,
}

impl Announced {
    fn address_of(&self, peer: &PeerAddress) -> Option<SocketAddr> {
        let all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let known = all.get(&(peer.cluster.clone(), peer.gateway.clone()))?;
        (known.at.elapsed() < ANNOUNCED_FOR && known.address != peer.east_west).then_some(known.address)
    }
}

/// Opens and keeps channels to gateways.
#[derive(Clone)]
pub struct Dialer {
    federation: FederationDomain,
    /// The local cluster, and the internal addresses of its gateways.
    siblings: Option<(ClusterName, Siblings)>,
    identity: LiveIdentity,
    connect: Connect,
    channels: Arc<Mutex<HashMap<PeerAddress, Channel>>>,
    announced: Announced,
}

impl Dialer {
    /// A dialer that presents `identity` to peers in `federation`.
    #[must_use]
    pub fn new(federation: FederationDomain, identity: LiveIdentity, connect: Connect) -> Self {
        Self {
            federation,
            siblings: None,
            identity,
            connect,
            channels: Arc::default(),
            announced: Announced::default(),
        }
    }

    /// Dials gateways of the local `cluster` at the addresses in `siblings`, if there are any.
    #[must_use]
    pub fn with_siblings(self, cluster: ClusterName, siblings: Option<Siblings>) -> Self {
        Self { siblings: siblings.map(|siblings| (cluster, siblings)), ..self }
    }

    /// The federation that the peers are in.
    #[must_use]
    pub fn federation(&self) -> &FederationDomain {
        &self.federation
    }

    /// Dials a member at the address in `peer` for a while, whatever the registry says.
    pub(crate) fn record_move(&self, peer: PeerAddress) {
        let mut all = self.announced.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, known| known.at.elapsed() < ANNOUNCED_FOR);
        all.insert((peer.cluster, peer.gateway), Announcement { address: peer.east_west, at: Instant::now() });
    }

    /// The address that a gateway has announced instead of the one in `peer`.
    #[must_use]
    pub fn moved_to(&self, peer: &PeerAddress) -> Option<SocketAddr> {
        self.announced.address_of(peer)
    }

    /// The channel to a gateway.
    #[must_use]
    pub fn channel(&self, peer: &PeerAddress) -> Channel {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(channel) = channels.get(peer) {
            return channel.clone();
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let channel = self.open(peer);
        channels.insert(peer.clone(), channel.clone());
        channel
    }

    fn open(&self, peer: &PeerAddress) -> Channel {
        let domain = self.federation.trust_domain(&peer.cluster);
        let meant = SpiffeId::gateway(domain.clone(), peer.gateway.clone());
        let expected: Expected = Arc::new(move |id: &SpiffeId| *id == meant);
        let tls = self.identity.client_config(expected, &[ALPN_H2]);
        let (connect, peer, siblings) = (self.connect.clone(), peer.clone(), self.siblings.clone());
        let (shares_address, announced) = (Arc::new(AtomicBool::new(false)), self.announced.clone());
        lazy_channel(move || {
            let own = siblings.as_ref().filter(|(cluster, _)| *cluster == peer.cluster);
            let direct = own.and_then(|(_, siblings)| siblings.borrow().get(&peer.gateway).copied());
            let address = direct.or_else(|| announced.address_of(&peer)).unwrap_or(peer.east_west);
            let (connect, tls, shares_address) = (connect.clone(), tls.clone(), shares_address.clone());
            let (shared, named) = (domain.gateway_sni(), domain.gateway_sni_of(&peer.gateway));
            async move {
                if !shares_address.load(Ordering::Relaxed) {
                    let opened = open_tls((connect.0)(address), shared, tls.clone()).await;
                    let verdict = opened.as_ref().err().and_then(|error| VerifyError::find_in(error));
                    if !matches!(verdict, Some(VerifyError::Unexpected(_))) {
                        return opened;
                    }
                }
                let opened = open_tls((connect.0)(address), named, tls).await;
                shares_address.store(opened.is_ok(), Ordering::Relaxed);
                opened
            }
        })
    }
}

/// A channel to `address` over TLS with the given SNI. Connects on first use.
#[must_use]
pub fn tls_channel(connect: &Connect, address: SocketAddr, sni: String, tls: Arc<ClientConfig>) -> Channel {
    let connect = connect.clone();
    lazy_channel(move || open_tls((connect.0)(address), sni.clone(), tls.clone()))
}

async fn open_tls(wire: Connecting, sni: String, tls: Arc<ClientConfig>) -> io::Result<TlsStream<Box<dyn Wire>>> {
    let server = ServerName::try_from(sni).map_err(io::Error::other)?;
    TlsConnector::from(tls).connect(server, wire.await?).await
}

/// A channel that calls `open` on first use and after every connection failure.
fn lazy_channel<F>(open: impl Fn() -> F + Send + 'static) -> Channel
where
    F: Future<Output = io::Result<TlsStream<Box<dyn Wire>>>> + Send + 'static,
{
    let connect = tower::service_fn(move |_: Uri| {
        let opening = open();
        async move { opening.await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://gateway")
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .connect_with_connector_lazy(connect)
}
