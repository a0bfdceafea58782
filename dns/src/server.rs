//! The DNS server's configuration and limits, and the binding and serving of its sockets.

use std::net::{IpAddr, SocketAddr, UdpSocket as StdUdpSocket};
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::view::View;
use isthmus_settings::limits::private_networks;
use tokio::net::{TcpListener, UdpSocket};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::info;

use crate::forward::Forwarder;
use crate::metrics::DnsMetrics;
use crate::render::Zone;
use crate::responder::Responder;
use crate::tcp::{Connections, TcpService};
use crate::udp;

/// The time for which clients may cache an answer, positive or negative. Addresses are stable, so this matters only for
/// services that come and go. CoreDNS uses 5 seconds for Kubernetes services too.
pub const TTL: Duration = Duration::from_secs(5);
/// The maximum number of queries that wait for an upstream server, each with a socket. Kubernetes sets CoreDNS to
/// 1,000.
pub const FORWARDS_MAX: usize = 1_024;
/// The timeout for one try at one upstream server, including the fallback from UDP to TCP. CoreDNS waits as long.
pub const TRY_TIMEOUT: Duration = Duration::from_secs(2);
/// The timeout for all tries together. Stub resolvers give up, or try another server, after 5 seconds.
pub const FORWARD_TIMEOUT: Duration = Duration::from_secs(4);
/// The maximum number of TCP connections. At 4 KiB per message, their buffers stay well below 2 MiB.
pub const TCP_CONNECTIONS_MAX: usize = 256;
/// The maximum number of TCP connections from one address, so that one client cannot take them all.
pub const TCP_CONNECTIONS_PER_SOURCE_MAX: usize = 64;
/// The timeout for reading a whole query, or writing a response, over TCP. RFC 7766 §6.2.3 asks for a few seconds.
/// CoreDNS closes an idle connection after 8 s.
pub const TCP_IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum number of upstream servers. A `resolv.conf` has at most three.
pub const UPSTREAMS_MAX: usize = 8;
/// The maximum number of attempts to find a port that is free for both UDP and TCP, when port 0 is configured.
const BIND_TRIES_MAX: usize = 16;

/// The server's resource limits. The defaults are this module's constants.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsLimits {
    /// The maximum number of queries that wait for an upstream server; more get SERVFAIL.
    pub forwards: usize,
    /// The timeout for one try at one upstream server.
    pub try_timeout: Duration,
    /// The timeout for all tries together.
    pub forward_timeout: Duration,
    /// The maximum number of TCP connections; more are closed at once.
    pub tcp_connections: usize,
    /// The maximum number of TCP connections from one address.
    pub tcp_connections_per_source: usize,
    /// The timeout for reading a whole query, or writing a response, over TCP.
    pub tcp_idle_timeout: Duration,
}

impl Default for DnsLimits {
    fn default() -> Self {
        Self {
            forwards: FORWARDS_MAX,
            try_timeout: TRY_TIMEOUT,
            forward_timeout: FORWARD_TIMEOUT,
            tcp_connections: TCP_CONNECTIONS_MAX,
            tcp_connections_per_source: TCP_CONNECTIONS_PER_SOURCE_MAX,
            tcp_idle_timeout: TCP_IDLE_TIMEOUT,
        }
    }
}

/// The DNS server's configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DnsConfig {
    /// The addresses to listen on, for both UDP and TCP. Port 0 takes any port that is free for both. If the machine
    /// has several addresses, list them: with a wildcard, a UDP response may have a source address other than the one
    /// queried, and the client ignores it.
    pub listen: Vec<SocketAddr>,
    /// The addresses at which clients reach the server, for its NS record.
    pub servers: Vec<IpAddr>,
    /// Recursive servers for every name that is not ours, in order of preference. Without any, such names are
    /// refused.
    pub upstreams: Vec<SocketAddr>,
    /// The clients whose queries are forwarded. Others are refused: an open resolver gets abused against third parties.
    pub forward_for: Vec<IpNet>,
    /// The time for which clients may cache positive and negative answers, rounded down to seconds.
    pub ttl: Duration,
    /// The resource limits.
    pub limits: DnsLimits,
}

impl Default for DnsConfig {
    /// Returns a configuration without listen addresses or upstream servers.
    fn default() -> Self {
        Self {
            listen: Vec::new(),
            servers: Vec::new(),
            upstreams: Vec::new(),
            forward_for: private_networks(),
            ttl: TTL,
            limits: DnsLimits::default(),
        }
    }
}

/// Why the server cannot start.
#[derive(Debug, thiserror::Error)]
pub enum DnsError {
    /// The configuration names no address.
    #[error("no DNS address to listen on: set at least one")]
    NowhereToListen,
    /// An address cannot be listened on.
    #[error(
        "cannot listen for DNS on {address} ({transport}): {source}; check that the address is this machine's, the port is free, and ports below 1024 are allowed"
    )]
    Bind {
        /// The address.
        address: SocketAddr,
        /// `UDP` or `TCP`.
        transport: &'static str,
        /// The system's error.
        source: std::io::Error,
    },
    /// Too many upstream servers.
    #[error("{0} upstream DNS servers: set {UPSTREAMS_MAX} at most")]
    TooManyUpstreams(usize),
    /// An upstream server without an address or port.
    #[error("{0} is not an upstream DNS server's address: give an IP address and a port")]
    UpstreamInvalid(SocketAddr),
    /// An upstream server is this server itself, so queries would loop.
    #[error("upstream DNS server {upstream} is this server itself (it listens on {listen}): name another one")]
    UpstreamIsSelf {
        /// The upstream server.
        upstream: SocketAddr,
        /// The listening address that it matches.
        listen: SocketAddr,
    },
}

/// The DNS server.
#[derive(Debug)]
pub struct DnsServer;

impl DnsServer {
    /// Binds every address. Queries queue in the kernel until [`Bound::serve`].
    ///
    /// # Errors
    /// [`DnsError`], if there is no listen address, an address cannot be bound, or the upstream servers are invalid.
    pub async fn bind(
        config: DnsConfig,
        view: watch::Receiver<Arc<View>>,
        metrics: Arc<DnsMetrics>,
    ) -> Result<Bound, DnsError> {
        check_upstreams(&config.upstreams)?;
        if config.listen.is_empty() {
            return Err(DnsError::NowhereToListen);
        }
        let mut sockets = Vec::with_capacity(config.listen.len());
        for address in &config.listen {
            sockets.push(Sockets::bind(*address).await?);
        }
        for Sockets { address: listen, .. } in &sockets {
            if let Some(upstream) = config.upstreams.iter().find(|upstream| is_self(**upstream, *listen)) {
                return Err(DnsError::UpstreamIsSelf { upstream: *upstream, listen: *listen });
            }
        }
        let forwarder = Forwarder::new(config.upstreams, config.forward_for, config.limits.clone(), metrics.clone());
        // RFC 2181 §8: a TTL has 31 bits.
        let ttl_secs = u32::try_from(config.ttl.as_secs()).unwrap_or(u32::MAX).min(i32::MAX.unsigned_abs());
        let responder = Responder::new(view, Zone::new(config.servers, ttl_secs), forwarder, metrics);
        Ok(Bound { sockets, responder: Arc::new(responder), limits: config.limits })
    }
}

/// A server whose sockets are bound, and that does not serve yet.
pub struct Bound {
    sockets: Vec<Sockets>,
    responder: Arc<Responder>,
    limits: DnsLimits,
}

impl Bound {
    /// The bound addresses, in the order of the configuration. Each serves UDP and TCP.
    #[must_use]
    pub fn local_addrs(&self) -> Vec<SocketAddr> {
        self.sockets.iter().map(|sockets| sockets.address).collect()
    }

    /// Answers queries until `shutdown`, or until this future is dropped. Queries that are still waiting for an
    /// upstream server are abandoned.
    pub async fn serve(self, shutdown: CancellationToken) {
        let shutdown = shutdown.child_token();
        let _stop_when_dropped = shutdown.clone().drop_guard();
        let tasks = TaskTracker::new();
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(self.responder.clone().track_withdrawn_names()));
        let tcp = TcpService {
            responder: self.responder.clone(),
            connections: Arc::new(Connections::default()),
            limits: self.limits,
            tasks: tasks.clone(),
            shutdown: shutdown.clone(),
        };
        for Sockets { address, udp, tcp: listener } in self.sockets {
            info!(%address, "serving DNS");
            tasks.spawn(udp::serve(udp, self.responder.clone(), tasks.clone(), shutdown.clone()));
            tasks.spawn(tcp.clone().serve(listener));
        }
        shutdown.cancelled().await;
        tasks.close();
        tasks.wait().await;
    }
}

/// The sockets of one address.
struct Sockets {
    address: SocketAddr,
    udp: UdpSocket,
    tcp: TcpListener,
}

impl Sockets {
    /// Binds both transports to one port. With port 0 the system picks a TCP port that may be taken for UDP; binding is
    /// then retried.
    async fn bind(address: SocketAddr) -> Result<Self, DnsError> {
        let mut tries_left = if address.port() == 0 { BIND_TRIES_MAX } else { 1 };
        loop {
            tries_left -= 1;
            let failed = |transport| move |source| DnsError::Bind { address, transport, source };
            let tcp = TcpListener::bind(address).await.map_err(failed("TCP"))?;
            let bound = tcp.local_addr().map_err(failed("TCP"))?;
            match UdpSocket::bind(bound).await {
                Ok(udp) => return Ok(Self { address: bound, udp, tcp }),
                Err(_) if tries_left > 0 => {}
                Err(source) => return Err(failed("UDP")(source)),
            }
        }
    }
}

fn check_upstreams(upstreams: &[SocketAddr]) -> Result<(), DnsError> {
    if upstreams.len() > UPSTREAMS_MAX {
        return Err(DnsError::TooManyUpstreams(upstreams.len()));
    }
    let invalid = upstreams.iter().find(|upstream| upstream.ip().is_unspecified() || upstream.port() == 0);
    invalid.map_or(Ok(()), |upstream| Err(DnsError::UpstreamInvalid(*upstream)))
}

/// Whether a question to `upstream` would arrive at `listen`. A wildcard listens on every local address, and an address
/// is local if it can be bound.
fn is_self(upstream: SocketAddr, listen: SocketAddr) -> bool {
    let is_of_machine = || StdUdpSocket::bind((upstream.ip(), 0)).is_ok();
    upstream.port() == listen.port()
        && (upstream.ip() == listen.ip() || listen.ip().is_unspecified() && is_of_machine())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(address: &str) -> SocketAddr {
        address.parse().expect("an address")
    }

    #[test]
    fn a_server_is_recognised_as_its_own_upstream() {
        assert!(is_self(at("127.0.0.1:53"), at("127.0.0.1:53")));
        assert!(is_self(at("127.0.0.1:53"), at("0.0.0.0:53")), "a wildcard listens there too");
        assert!(is_self(at("127.0.0.1:53"), at("[::]:53")), "also over the other family");
        assert!(!is_self(at("127.0.0.1:53"), at("127.0.0.1:15053")));
        assert!(!is_self(at("192.0.2.1:53"), at("0.0.0.0:53")), "a documentation address is not this machine's");
    }

    #[test]
    fn invalid_or_too_many_upstreams_are_rejected() {
        assert!(check_upstreams(&[at("192.0.2.1:53"), at("[2001:db8::1]:53")]).is_ok());
        for bad in ["0.0.0.0:53", "192.0.2.1:0"] {
            assert!(matches!(check_upstreams(&[at(bad)]), Err(DnsError::UpstreamInvalid(_))), "{bad}");
        }
        let many = vec![at("192.0.2.1:53"); UPSTREAMS_MAX + 1];
        assert!(matches!(check_upstreams(&many), Err(DnsError::TooManyUpstreams(_))));
    }
}
