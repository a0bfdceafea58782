//! Identifies the other end of a connection: the own workload, a peer of the federation, or a client known only by its
//! address.
//!
//! A sidecar's outbound port serves its own machine or pod. Requests that come in there leave with the workload's
//! identity, so the operator must list clients on other machines.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use http::HeaderValue;
use ipnet::IpNet;
use isthmus_identity::clock;
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::service::affinity::score;
use isthmus_model::service::selection::Selection;
use isthmus_model::value::digest::Digest;
use tokio_rustls::rustls::ServerConnection;
use tokio_util::sync::CancellationToken;

use super::InboundTarget;
use crate::data_plane::DataPlane;
use crate::http::fields::client_certificate;
use crate::http::h2::successor::session_key;
use crate::metrics::FailureReason;
use crate::net::tcp::TcpStream;
use crate::observe::pairs::{CallProtocol, CalledDestination, Pair, PairEnd};
use crate::observe::peer::SessionPair;

/// The minimum lifetime of a session whose peer's certificate is about to expire, so that slight clock skew does not
/// close every session at once.
const LIFETIME_MIN: Duration = Duration::from_secs(1);

/// The clients of a forward proxy: its own machine or pod, and the networks that the operator listed.
#[derive(Debug, Default)]
pub struct ClientSources {
    listed: Vec<IpNet>,
    is_gateway: bool,
    /// Whether a refusal was logged: a client that is refused usually tries again.
    is_logged: AtomicBool,
}

impl ClientSources {
    /// Serves this machine's own addresses and those in `listed`.
    #[must_use]
    pub fn new(listed: Vec<IpNet>) -> Self {
        Self { listed, is_gateway: false, is_logged: AtomicBool::new(false) }
    }

    /// Like [`new`](Self::new), for a gateway. Only the log message of a refusal differs.
    #[must_use]
    pub fn of_gateway(listed: Vec<IpNet>) -> Self {
        Self { is_gateway: true, ..Self::new(listed) }
    }

    /// Whether to serve `peer`, which connected by `stream`. Logs the first refusal.
    pub(crate) fn admits_peer(&self, peer: SocketAddr, stream: &TcpStream) -> bool {
        let arrived_at = stream.local_addr().map(|address| address.ip());
        let admitted = self.contains(peer.ip())
            // Cheaper than a routing table lookup, and true of most local clients that are not on loopback.
            || arrived_at.is_ok_and(|own| own.to_canonical() == peer.ip().to_canonical())
            || is_own(peer);
        if !admitted && !self.is_logged.swap(true, Ordering::Relaxed) {
            if self.is_gateway {
                tracing::warn!(%peer, "refused a connection to the forward proxy: list the client's network in `egress_sources`");
                return false;
            }
            tracing::warn!(
                %peer,
                "refused a connection to the outbound port: requests from there would carry this workload's identity; \
                 if that client may have it, list its network in `outbound_sources`"
            );
        }
        admitted
    }

    fn contains(&self, peer: IpAddr) -> bool {
        // A socket for IPv6 shows IPv4 peers as `::ffff:a.b.c.d`.
        let peer = peer.to_canonical();
        peer.is_loopback() || self.listed.iter().any(|network| network.contains(&peer))
    }
}

/// Whether `peer` has an address of this machine. To reach an address of its own, the kernel chooses that address as
/// the source; connecting a UDP socket asks for the choice and sends nothing. Trying to bind the address would not do:
/// with `net.ipv4.ip_nonlocal_bind`, every address can be bound.
fn is_own(peer: SocketAddr) -> bool {
    let any: IpAddr = if peer.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let chosen = UdpSocket::bind((any, 0)).and_then(|socket| {
        socket.connect(peer)?;
        socket.local_addr()
    });
    chosen.is_ok_and(|chosen| chosen.ip() == peer.ip())
}

/// The other end of a connection.
#[derive(Clone, Debug)]
pub(crate) enum DownstreamPeer {
    /// The workload beside this sidecar.
    OwnWorkload,
    /// A workload or gateway of the federation, whose identity is in its [`PeerSession`]. The address is that of the
    /// TCP peer, which may be a gateway in between.
    Mesh(IpAddr),
    /// A workload of the own cluster with a sidecar of Istio, under its name in the federation.
    Istio(IpAddr, Arc<SpiffeId>),
    /// A client of which only the address is known.
    Address(IpAddr),
}

impl DownstreamPeer {
    /// The address of the connection's other end; `None` for the sidecar's own workload.
    pub(crate) fn remote_address(&self) -> Option<IpAddr> {
        match self {
            Self::Mesh(address) | Self::Istio(address, _) | Self::Address(address) => Some(*address),
            Self::OwnWorkload => None,
        }
    }

    /// The address of an unauthenticated client.
    pub(crate) fn unauthenticated_address(&self) -> Option<IpAddr> {
        match self {
            Self::Address(address) => Some(*address),
            Self::OwnWorkload | Self::Mesh(_) | Self::Istio(..) => None,
        }
    }
}

/// Why a session is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum SessionRefusal {
    #[error("the peer does not speak HTTP/2 inside TLS")]
    NotHttp2,
    #[error("the peer's certificate is not of this federation's current roots")]
    NoIdentity,
    #[error("the peer asks for {0:?}, which is no service of this cluster")]
    Misdirected(String),
}

impl SessionRefusal {
    pub(crate) fn reason(&self) -> FailureReason {
        match self {
            Self::NotHttp2 => FailureReason::Tls,
            Self::NoIdentity | Self::Misdirected(_) => FailureReason::Identity,
        }
    }
}

/// An authenticated session of another data plane.
pub(crate) struct PeerSession {
    /// The peer's identity, which is verified again whenever the roots of trust change.
    pub(crate) peer: Arc<isthmus_identity::TlsPeer>,
    /// The service named by the SNI: the only one that the session may call.
    pub(crate) service: ServiceName,
    /// The global name of that service, with which each request's host is compared.
    pub(crate) host: String,
    /// The instances that the SNI selects; `None` for all.
    pub(crate) selection: Option<Selection>,
    /// A hash of the peer's identity, by which overload protection tells clients apart.
    pub(crate) client_key: u64,
    /// The secret that names the session, if its streams can move to other sessions.
    pub(crate) key: Option<Digest>,
    /// The cached `X-Forwarded-Client-Cert` value for the application.
    client_certificate: OnceLock<HeaderValue>,
    last_pair: SessionPair,
    /// Ends the session, gracefully, when its peer is no longer trusted.
    expired: CancellationToken,
}

impl PeerSession {
    /// Reads the peer and the service from an accepted TLS connection.
    pub(crate) fn authenticate(plane: &DataPlane, tls: &ServerConnection) -> Result<Self, SessionRefusal> {
        let key = session_key(tls);
        if key.is_none() && tls.alpn_protocol() != Some(b"h2") {
            return Err(SessionRefusal::NotHttp2);
        }
        let peer = plane.identity().peer(tls).map(Arc::new).ok_or(SessionRefusal::NoIdentity)?;
        let sni = tls.server_name().unwrap_or_default();
        let own = plane.view().site.trust_domain();
        let (service, label) = own.service_of_sni(sni).ok_or_else(|| SessionRefusal::Misdirected(sni.to_owned()))?;
        let selection = label.map(Selection::from);
        let client_certificate = OnceLock::new();
        let expired = CancellationToken::new();
        let host = service.host();
        let client_key = score(peer.id(), ());
        let last_pair = SessionPair::default();
        Ok(Self { peer, service, host, selection, client_key, key, client_certificate, last_pair, expired })
    }

    /// The value of `X-Forwarded-Client-Cert`. It can be cached, because a process's SPIFFE ID never changes.
    pub(crate) fn xfcc_header(&self, plane: &DataPlane) -> HeaderValue {
        let written = || client_certificate(plane.identity().id().as_ref(), self.peer.id());
        self.client_certificate.get_or_init(written).clone()
    }

    /// Returns the description of the own workload to send with the next response.
    pub(crate) fn describe_own_workload(&self, plane: &DataPlane) -> Option<HeaderValue> {
        self.last_pair.describe_own(plane.observer())
    }

    /// Returns the workload pair that a request is counted in. `description` is the peer's description of its workload.
    pub(crate) fn workload_pair(
        &self,
        plane: &DataPlane,
        site: InboundTarget,
        description: Option<HeaderValue>,
        protocol: CallProtocol,
    ) -> Arc<Pair> {
        let stands_in = matches!(site, InboundTarget::Gateway);
        let find = |description: Option<&_>| {
            let called = CalledDestination::Service(self.service.clone());
            let caller = PairEnd::of_peer(self.peer.id(), description);
            plane.observer().inbound_pair(protocol, called, caller, stands_in)
        };
        self.last_pair.get(description, protocol, find)
    }

    /// Whether the peer's certificate is still trusted. If not, the session is ended gracefully: a legitimate peer
    /// reconnects with a newer certificate.
    pub(crate) fn is_trusted(&self) -> bool {
        let is_trusted = self.peer.verified().is_some();
        if !is_trusted {
            self.expired.cancel();
        }
        is_trusted
    }

    /// Resolves when trust in the peer ends.
    pub(crate) async fn trust_ended(&self) {
        let end = self.peer.not_after().max(SystemTime::now() + LIFETIME_MIN);
        tokio::select! {
            () = self.expired.cancelled() => {}
            () = clock::sleep_until(end) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_and_listed_networks_skip_the_route_lookup() {
        let sources = ClientSources::new(vec!["172.17.0.0/16".parse().expect("valid")]);
        for (peer, expected) in [
            ("127.0.0.9", true),
            ("::1", true),
            ("::ffff:127.0.0.1", true),
            ("172.17.3.4", true),
            ("::ffff:172.17.3.4", true),
            ("172.18.0.1", false),
            ("2001:db8::1", false),
        ] {
            assert_eq!(sources.contains(peer.parse().expect("an address")), expected, "{peer}");
        }
    }

    #[test]
    fn local_addresses_are_distinguished_from_others() {
        // RFC 5737 and RFC 3849: documentation, so no machine has them.
        for (peer, expected) in [("127.0.0.1:1", true), ("192.0.2.1:1", false), ("[2001:db8::1]:1", false)] {
            assert_eq!(is_own(peer.parse().expect("an address")), expected, "{peer}");
        }
    }
}
