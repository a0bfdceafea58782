//! Channels to other gateways: TCP, mutual TLS with the SNI of the peer's gateways, gRPC.
//!
//! An open channel stays open when its peer is fenced or leaves. Only the registry's leader still calls that peer,
//! until it is removed as a replica, which is how the peer learns of the change. The peer cannot call back.
//!
//! A channel connects on first use, and reconnects after a failure. The server must authenticate as the intended
//! gateway; any other gateway, even of the same cluster, is rejected. While a peer keeps refusing, most calls fail
//! without a connection (`refusal`).
//!
//! The gateways of a cluster may share the address of a load balancer. If the wrong gateway answers, the dialer
//! connects again with an SNI that names the right one, and the gateway that accepts this connection forwards it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use hyper_util::rt::TokioIo;
use isthmus_identity::tls::AbortableStream;
use isthmus_identity::tls::dial::{ConnectRtt, dial};
use isthmus_identity::{Expected, LiveIdentity, VerifyError};
use isthmus_model::name::host::HostPort;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_model::service::affinity::score;
use isthmus_model::value::round_trip::RoundTrip;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::Status;
use tonic::transport::{Channel, Endpoint, Uri};

use super::link::{Monitor, MonitoredConnection, PeerLink};
use super::peer::{GatewayKey, PeerAddress};
use super::refusal::{Refusals, Target, UnconfirmedStream};
use super::route::{Connect, DialRoute, Wire};
use super::serve::GATEWAY_WINDOW;
use super::timers::{ANNOUNCEMENT_TTL, KEEP_ALIVE_TIMEOUT, PING_DELAY};

/// The maximum of cached channels: twice the gateways that a federation may have, to allow for changed addresses.
const CHANNELS_MAX: usize = 2 * isthmus_model::registry::NODES_MAX;

/// The ALPN protocol of gRPC.
pub const ALPN_H2: &[u8] = b"h2";

/// Cluster-internal addresses of the local cluster's other gateways, by name. Some load balancers cannot be reached
/// from inside.
pub type Siblings = watch::Receiver<Arc<BTreeMap<Label, SocketAddr>>>;

/// Overrides for the gateway addresses in the registry. Clones share the overrides.
#[derive(Clone, Default)]
struct AddressOverrides {
    /// The local cluster, and the internal addresses of its gateways.
    siblings: Option<(ClusterName, Siblings)>,
    announced: Arc<Mutex<HashMap<GatewayKey, Announcement>>>,
}

struct Announcement {
    address: SocketAddr,
    at: Instant,
}

impl AddressOverrides {
    fn address_of(&self, peer: &PeerAddress) -> SocketAddr {
        let own = self.siblings.as_ref().filter(|(cluster, _)| *cluster == peer.cluster);
        let internal = own.and_then(|(_, siblings)| siblings.borrow().get(&peer.gateway).copied());
        let all = self.announced.lock();
        let known = all.get(&peer.key());
        let announced = known.filter(|known| known.at.elapsed() < ANNOUNCEMENT_TTL).map(|known| known.address);
        internal.or(announced).unwrap_or(peer.east_west)
    }
}

const ORIGIN: &str = "http://gateway";

/// Returns the endpoint settings, with HTTP/2 keep-alive, for a channel that is dedicated to one caller.
fn keep_alive_endpoint() -> Endpoint {
    Endpoint::from_static(ORIGIN)
        .http2_keep_alive_interval(PING_DELAY)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
}

/// Opens gRPC channels to other gateways over mutual TLS.
#[derive(Clone)]
struct ChannelConnector {
    federation: FederationDomain,
    identity: LiveIdentity,
    connect: Connect,
    addresses: AddressOverrides,
    refusals: Refusals,
}

/// Opens and keeps channels to gateways.
#[derive(Clone)]
pub struct Dialer {
    connector: ChannelConnector,
    links: Arc<Mutex<HashMap<PeerAddress, PeerLink>>>,
    routes: Arc<Mutex<HashMap<GatewayKey, watch::Sender<Option<DialRoute>>>>>,
}

impl Dialer {
    /// A dialer that presents `identity` to peers in `federation`.
    #[must_use]
    pub fn new(federation: FederationDomain, identity: LiveIdentity, connect: Connect) -> Self {
        let connector = ChannelConnector {
            federation,
            identity,
            connect,
            addresses: AddressOverrides::default(),
            refusals: Refusals::default(),
        };
        Self { connector, links: Arc::default(), routes: Arc::default() }
    }

    /// Dials gateways of the local `cluster` at the addresses in `siblings`, if there are any.
    #[must_use]
    pub fn with_siblings(mut self, cluster: ClusterName, siblings: Option<Siblings>) -> Self {
        self.connector.addresses.siblings = siblings.map(|siblings| (cluster, siblings));
        self
    }

    /// The federation that the peers are in.
    #[must_use]
    pub fn federation(&self) -> &FederationDomain {
        &self.connector.federation
    }

    /// Records the new address that `peer` has announced. It overrides the registry's address for `ANNOUNCEMENT_TTL`.
    pub(crate) fn record_announced_address(&self, peer: PeerAddress) {
        let mut all = self.connector.addresses.announced.lock();
        all.retain(|_, known| known.at.elapsed() < ANNOUNCEMENT_TTL);
        all.insert((peer.cluster, peer.gateway), Announcement { address: peer.east_west, at: Instant::now() });
    }

    pub(crate) fn refusals(&self) -> &Refusals {
        &self.connector.refusals
    }

    /// Returns the `peers` that keep refusing this gateway's connections.
    pub fn refusing_peers<'a>(&self, peers: impl Iterator<Item = (NodeId, &'a PeerAddress)>) -> BTreeSet<NodeId> {
        self.refusals().refusing(peers)
    }

    /// Forgets all refusals, and retries the peers that were waiting for their turn.
    pub(crate) fn retry_refused_peers(&self) {
        let peers = self.refusals().forget();
        let links = self.links.lock();
        // Sorted, so that a simulation replays.
        let waiting: BTreeMap<_, _> = links.iter().filter(|(peer, _)| peers.contains(&peer.key())).collect();
        for link in waiting.values() {
            link.interrupt_backoffs();
        }
    }

    /// Returns the address to dial while no route is set. In order of preference: the gateway's cluster-internal
    /// address, its announced address, or the address in `peer`.
    #[must_use]
    pub fn default_address(&self, peer: &PeerAddress) -> SocketAddr {
        self.connector.addresses.address_of(peer)
    }

    /// Switches all channels to `peer` over to `route`, or back to the default address for `None`. Calls in flight on
    /// these channels fail.
    pub fn set_route(&self, peer: &PeerAddress, route: Option<DialRoute>) {
        if self.route_of(peer).send_if_modified(|known| std::mem::replace(known, route).is_some() || known.is_some()) {
            self.link(peer).interrupt_backoffs();
        }
    }

    /// Returns a new, uncached link to `peer` that always uses `route`.
    #[must_use]
    pub fn link_with_route(&self, peer: &PeerAddress, route: DialRoute) -> PeerLink {
        self.new_link(peer, watch::channel(Some(route)).1)
    }

    /// The channel for one call to a gateway.
    #[must_use]
    pub fn channel(&self, peer: &PeerAddress) -> Channel {
        self.link(peer).channel()
    }

    /// The link to a gateway. It connects when its channel is used.
    #[must_use]
    pub fn link(&self, peer: &PeerAddress) -> PeerLink {
        let mut links = self.links.lock();
        if links.len() >= CHANNELS_MAX {
            links.retain(|_, link| link.is_in_use());
        }
        links.entry(peer.clone()).or_insert_with(|| self.new_link(peer, self.route_of(peer).subscribe())).clone()
    }

    /// Drops the links that nothing else holds, such as those to former members and former addresses, and their routes.
    pub fn drop_unused_links(&self) {
        self.links.lock().retain(|_, link| link.is_in_use());
        self.routes.lock().retain(|_, route| !route.is_closed());
    }

    /// Returns an unshared channel to a gateway, with flow-control windows sized for bulk transfers. It dials even a
    /// peer that keeps refusing, because an operator waits for the result.
    #[must_use]
    pub fn dedicated_channel(&self, peer: &PeerAddress) -> Channel {
        let endpoint = keep_alive_endpoint().initial_stream_window_size(GATEWAY_WINDOW);
        let endpoint = endpoint.initial_connection_window_size(GATEWAY_WINDOW);
        let monitor = Monitor::for_dedicated_channel(self.link(peer).round_trip());
        let connector = ChannelConnector { refusals: Refusals::default(), ..self.connector.clone() };
        connector.open_channel(&endpoint, peer, monitor, self.route_of(peer).subscribe())
    }

    fn new_link(&self, peer: &PeerAddress, route: watch::Receiver<Option<DialRoute>>) -> PeerLink {
        let seed = score(self.connector.identity.id(), peer);
        let connector = self.connector.clone();
        let peer = peer.clone();
        PeerLink::new(seed, self.connector.identity.clone(), peer.key(), self.refusals().clone(), move |monitor| {
            connector.open_channel(&Endpoint::from_static(ORIGIN), &peer, monitor, route.clone())
        })
    }

    /// The route to a gateway, once one is [set](Self::set_route).
    fn route_of(&self, peer: &PeerAddress) -> watch::Sender<Option<DialRoute>> {
        let mut routes = self.routes.lock();
        if routes.len() >= CHANNELS_MAX {
            routes.retain(|_, route| !route.is_closed());
        }
        routes.entry(peer.key()).or_default().clone()
    }
}

impl ChannelConnector {
    fn open_channel(
        &self,
        endpoint: &Endpoint,
        peer: &PeerAddress,
        monitor: Monitor,
        route: watch::Receiver<Option<DialRoute>>,
    ) -> Channel {
        let domain = self.federation.trust_domain(&peer.cluster);
        let meant = SpiffeId::gateway(domain.clone(), peer.gateway.clone());
        let expected: Expected = Arc::new(move |id: &SpiffeId| *id == meant);
        let tls = self.identity.client_config(expected, &[ALPN_H2]);
        let shared_sni = domain.gateway_sni();
        let named_sni = domain.gateway_sni_of(&peer.gateway);
        let key = peer.key();

        let peer = peer.clone();
        let addresses = self.addresses.clone();
        let connect = self.connect.clone();
        let default_route = Box::new(move || DialRoute::new(connect.clone(), addresses.address_of(&peer)));
        let gateway = Arc::new(GatewayOpener {
            opener: Opener { default_route, route, relayed_sni: Some(named_sni.clone()), tls, monitor },
            peer: key,
            shared_sni,
            named_sni,
            shares_address: AtomicBool::new(false),
            refusals: self.refusals.clone(),
        });
        lazy_channel(endpoint, move || {
            let gateway = Arc::clone(&gateway);
            async move { gateway.open_unless_refused().await }
        })
    }
}

/// Opens the connections of a channel to one gateway.
struct GatewayOpener {
    opener: Opener,
    peer: GatewayKey,
    /// The SNI of all gateways of the peer's cluster.
    shared_sni: String,
    named_sni: String,
    /// Whether another gateway has answered at the peer's address, and has forwarded `named_sni`.
    shares_address: AtomicBool,
    refusals: Refusals,
}

impl GatewayOpener {
    async fn open_unless_refused(&self) -> io::Result<UnconfirmedStream<MonitoredConnection>> {
        let route = self.opener.route.borrow().clone();
        let DialRoute { host, is_relayed, .. } = route.unwrap_or_else(|| (self.opener.default_route)());
        let target = Target::Gateway { peer: self.peer.clone(), host, is_relayed };
        let opened = self.refusals.dial(target, Box::pin(self.open())).await;
        opened.inspect_err(|_| self.opener.monitor.record_failure())
    }

    async fn open(&self) -> io::Result<MonitoredConnection> {
        if !self.shares_address.load(Ordering::Relaxed) {
            let opened = self.opener.open_connection(self.shared_sni.clone()).await;
            let verdict = opened.as_ref().err().and_then(|error| VerifyError::find_in(error));
            if !matches!(verdict, Some(VerifyError::Unexpected(_))) {
                return opened;
            }
        }
        let opened = self.opener.open_connection(self.named_sni.clone()).await;
        self.shares_address.store(opened.is_ok(), Ordering::Relaxed);
        opened
    }
}

/// A channel to `host` over TLS with the given SNI. Connects on first use.
#[must_use]
pub fn tls_channel(connect: &Connect, host: impl Into<HostPort>, sni: String, tls: Arc<ClientConfig>) -> Channel {
    let only = DialRoute::new(connect.clone(), host);
    let route = watch::Sender::default().subscribe();
    let opener = Arc::new(Opener {
        default_route: Box::new(move || only.clone()),
        route,
        relayed_sni: None,
        tls,
        monitor: Monitor::for_dedicated_channel(RoundTrip::default()),
    });
    lazy_channel(&keep_alive_endpoint(), move || {
        let opener = opener.clone();
        let sni = sni.clone();
        async move { opener.open_connection(sni).await }
    })
}

/// Opens the connections of one channel.
struct Opener {
    /// Returns the default route. Called for each connection attempt, because the peer may announce a new address.
    default_route: Box<dyn Fn() -> DialRoute + Send + Sync>,
    /// The route that overrides the default route. A change closes the connection.
    route: watch::Receiver<Option<DialRoute>>,
    /// The SNI for relayed routes. It names a single gateway, and relays forward no other SNI. A direct route to an
    /// address that happens to be a relay's therefore fails, instead of working only while the gateway is attached
    /// there.
    relayed_sni: Option<String>,
    tls: Arc<ClientConfig>,
    monitor: Monitor,
}

impl Opener {
    async fn open_connection(&self, sni: String) -> io::Result<MonitoredConnection> {
        loop {
            let mut routes = self.route.clone();
            let route = routes.borrow_and_update().clone();
            let is_relayed = route.as_ref().is_some_and(|route| route.is_relayed);
            let sni = self.relayed_sni.as_ref().filter(|_| is_relayed).unwrap_or(&sni);
            let server = ServerName::try_from(sni.clone()).map_err(io::Error::other)?;
            let mut rerouted = Box::pin(async move {
                if routes.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            });
            tokio::select! {
                biased;
                () = &mut rerouted => {}
                opened = self.open_via(route.as_ref(), &server) => {
                    let wire = opened.inspect_err(|_| self.monitor.record_failure())?;
                    return Ok(self.monitor.monitor_connection(Box::new(AbortableStream::new(wire, rerouted))));
                }
            }
        }
    }

    async fn open_via(&self, route: Option<&DialRoute>, server: &ServerName<'static>) -> io::Result<impl Wire + use<>> {
        let present = || route.cloned().unwrap_or_else(|| (self.default_route)());
        let route = &present();
        let resolved = route.resolve().await?;
        let ways = || match &resolved {
            Some(addresses) => addresses.iter().map(|address| route.dial_path((*address).into())).collect(),
            None => vec![route.dial_path(present().host)],
        };
        let connect = |host, segments| async move {
            let began = Instant::now();
            let wire = route.open(host, segments).await?;
            if !route.is_relayed {
                self.monitor.record_connect(began.elapsed());
            }
            Ok(wire)
        };
        let handshake = |wire| async move {
            let began = Instant::now();
            let tls = TlsConnector::from(self.tls.clone()).connect(server.clone(), wire).await;
            tls.inspect(|_| self.monitor.record_handshake(began.elapsed()))
        };
        Ok(dial(ways, connect, handshake, &ConnectRtt::new()).await?.0)
    }
}

/// Returns the message of the innermost cause of a failed call. The outer errors only repeat that message, or say
/// "transport error".
#[must_use]
pub fn root_cause(status: &Status) -> String {
    // rustls shows this error only in its debug format.
    if let Some(error) = VerifyError::find_in(status) {
        return error.to_string();
    }
    let causes = std::iter::successors(std::error::Error::source(status), |error| error.source());
    causes.last().map_or_else(|| status.message().to_owned(), ToString::to_string)
}

/// A channel that calls `open` on first use and after every connection failure.
fn lazy_channel<W, F>(endpoint: &Endpoint, open: impl Fn() -> F + Send + 'static) -> Channel
where
    W: Wire + 'static,
    F: Future<Output = io::Result<W>> + Send + 'static,
{
    endpoint.connect_with_connector_lazy(tower::service_fn(move |_: Uri| {
        let opening = open();
        async move { opening.await.map(TokioIo::new) }
    }))
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture;

    use super::*;

    #[tokio::test]
    async fn only_links_that_nothing_holds_are_dropped() {
        let dialer = Dialer::new("acme.mesh".parse().expect("valid"), LiveIdentity::new(), Connect::tcp());
        let member = PeerAddress::from(&fixture::member("us-east", "r1", 1).contact());
        let former = PeerAddress::from(&fixture::member("us-west", "r1", 2).contact());
        let _held = dialer.link(&member);
        drop(dialer.link(&former));
        dialer.drop_unused_links();
        assert!(dialer.links.lock().keys().eq([&member]));
        assert!(dialer.routes.lock().contains_key(&member.key()));
    }
}
