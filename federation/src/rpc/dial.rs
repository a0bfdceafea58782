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
pub use isthmus_identity::tls::race::Segments;
use isthmus_identity::tls::race::{OPEN_WITHIN, Progress, race};
use isthmus_identity::{Expected, LiveIdentity, VerifyError};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::value::round_trip::RoundTrip;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::{Channel, Endpoint, Uri};

use super::peer::PeerAddress;
use super::serve::GATEWAY_WINDOW;
use super::silence::Watched;

/// The interval of HTTP/2 keep-alive pings.
pub(super) const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(1);
/// How long the answer may take while other bytes arrive. A silent connection ends much sooner ([`Watched`]).
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(60);
/// The round trips that a call may need: TCP, TLS, the call itself, and a lost packet.
const ROUND_TRIPS_PER_CALL: u32 = 4;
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
pub struct Connect(Arc<dyn Fn(SocketAddr, Segments) -> Connecting + Send + Sync>);

impl Connect {
    /// Connects by one plain TCP connection, with `TCP_NODELAY` and full segments.
    #[must_use]
    pub fn tcp() -> Self {
        Self::from_fn(|address, _| {
            Box::pin(async move {
                let stream = TcpStream::connect(address).await?;
                stream.set_nodelay(true)?;
                Ok(Box::new(stream) as Box<dyn Wire>)
            })
        })
    }

    /// Connects by calling `open`.
    pub fn from_fn(open: impl Fn(SocketAddr, Segments) -> Connecting + Send + Sync + 'static) -> Self {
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

/// The measured round trips to one gateway. Clones share them.
#[derive(Clone, Default)]
pub struct Path(Arc<Mutex<RoundTrip>>);

impl Path {
    /// Adds a measurement.
    pub fn record(&self, round_trip: Duration) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).record(round_trip);
    }

    /// The latest measurements.
    #[must_use]
    pub fn round_trip(&self) -> RoundTrip {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The timeout of a call that may take `near` on a fast network.
    #[must_use]
    pub fn allow(&self, near: Duration) -> Duration {
        near + self.round_trip().usual().unwrap_or_default() * ROUND_TRIPS_PER_CALL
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
    channels: Arc<Mutex<HashMap<PeerAddress, (Channel, Path)>>>,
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
        self.with_entry(peer, |channel, _| channel.clone())
    }

    /// The round trips to a gateway. Its channel records those of its connects, and callers may add theirs.
    #[must_use]
    pub fn path(&self, peer: &PeerAddress) -> Path {
        self.with_entry(peer, |_, path| path.clone())
    }

    /// A channel to a gateway that no other caller shares, with windows for bulk data.
    #[must_use]
    pub fn own_channel(&self, peer: &PeerAddress) -> Channel {
        let endpoint = endpoint().initial_stream_window_size(GATEWAY_WINDOW);
        self.open(&endpoint.initial_connection_window_size(GATEWAY_WINDOW), peer, self.path(peer))
    }

    fn with_entry<T>(&self, peer: &PeerAddress, read: impl Fn(&Channel, &Path) -> T) -> T {
        let mut channels = self.channels.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some((channel, path)) = channels.get(peer) {
            return read(channel, path);
        }
        if channels.len() >= CHANNELS_MAX {
            channels.clear();
        }
        let path = Path::default();
        let (channel, path) =
            channels.entry(peer.clone()).or_insert((self.open(&endpoint(), peer, path.clone()), path));
        read(channel, path)
    }

    fn open(&self, endpoint: &Endpoint, peer: &PeerAddress, path: Path) -> Channel {
        let domain = self.federation.trust_domain(&peer.cluster);
        let meant = SpiffeId::gateway(domain.clone(), peer.gateway.clone());
        let expected: Expected = Arc::new(move |id: &SpiffeId| *id == meant);
        let tls = self.identity.client_config(expected, &[ALPN_H2]);
        let (shared, named) = (domain.gateway_sni(), domain.gateway_sni_of(&peer.gateway));
        let (peer, siblings, announced) = (peer.clone(), self.siblings.clone(), self.announced.clone());
        let address = Box::new(move || {
            let own = siblings.as_ref().filter(|(cluster, _)| *cluster == peer.cluster);
            let direct = own.and_then(|(_, siblings)| siblings.borrow().get(&peer.gateway).copied());
            direct.or_else(|| announced.address_of(&peer)).unwrap_or(peer.east_west)
        });
        let opener = Arc::new(Opener { connect: self.connect.clone(), address, tls, path });
        let shares_address = Arc::new(AtomicBool::new(false));
        lazy_channel(endpoint, move || {
            let (opener, shares_address) = (opener.clone(), shares_address.clone());
            let (shared, named) = (shared.clone(), named.clone());
            async move {
                if !shares_address.load(Ordering::Relaxed) {
                    let opened = opener.open(shared).await;
                    let verdict = opened.as_ref().err().and_then(|error| VerifyError::find_in(error));
                    if !matches!(verdict, Some(VerifyError::Unexpected(_))) {
                        return opened;
                    }
                }
                let opened = opener.open(named).await;
                shares_address.store(opened.is_ok(), Ordering::Relaxed);
                opened
            }
        })
    }
}

/// A channel to `address` over TLS with the given SNI. Connects on first use.
#[must_use]
pub fn tls_channel(connect: &Connect, address: SocketAddr, sni: String, tls: Arc<ClientConfig>) -> Channel {
    let opener =
        Arc::new(Opener { connect: connect.clone(), address: Box::new(move || address), tls, path: Path::default() });
    lazy_channel(&endpoint(), move || {
        let (opener, sni) = (opener.clone(), sni.clone());
        async move { opener.open(sni).await }
    })
}

/// Opens the connections of one channel.
struct Opener {
    connect: Connect,
    /// Asked for each attempt, because a gateway may announce another address meanwhile.
    address: Box<dyn Fn() -> SocketAddr + Send + Sync>,
    tls: Arc<ClientConfig>,
    path: Path,
}

impl Opener {
    async fn open(&self, sni: String) -> io::Result<Watched> {
        let server = ServerName::try_from(sni).map_err(io::Error::other)?;
        let connect = |segments| async move {
            let began = Instant::now();
            let wire = (self.connect.0)((self.address)(), segments).await?;
            self.path.record(began.elapsed());
            Ok(wire)
        };
        let handshake = |wire| TlsConnector::from(self.tls.clone()).connect(server.clone(), wire);
        let progress = Progress::default();
        let opened = timeout(OPEN_WITHIN, race((self.address)(), connect, handshake, Duration::ZERO, &progress)).await;
        let tls = opened.map_err(|_| io::Error::new(io::ErrorKind::TimedOut, progress.describe_timeout()))??;
        Ok(Watched::new(Box::new(tls), self.path.clone()))
    }
}

fn endpoint() -> Endpoint {
    Endpoint::from_static("http://gateway")
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
}

/// A channel that calls `open` on first use and after every connection failure.
fn lazy_channel<F>(endpoint: &Endpoint, open: impl Fn() -> F + Send + 'static) -> Channel
where
    F: Future<Output = io::Result<Watched>> + Send + 'static,
{
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let opening = open();
        async move { opening.await.map(TokioIo::new) }
    }))
}
