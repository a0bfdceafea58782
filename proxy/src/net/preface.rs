//! Reads the first bytes of a connection and keeps them: the client's address, from a load balancer's header
//! ([`proxy_protocol`](super::proxy_protocol)), and the server name, from the ClientHello
//! ([`client_hello`](super::client_hello)).

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use ipnet::IpNet;
use tokio::io::{AsyncRead, AsyncReadExt};
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::client_hello::{self, CLIENT_HELLO_MAX, parse_sni};
use super::proxy_protocol;
use super::tcp::TcpStream;
use crate::metrics::{FailureReason, Metrics};
use crate::net::limits::ConnectionPermit;

/// Size of the first read: the common ClientHello fits, including a key share for X25519MLKEM768.
const FIRST_READ: usize = 2048;

/// A client's TLS ClientHello.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientHello {
    /// The requested server name, in lower case.
    pub sni: String,
    /// Everything read so far: to be passed on, or put back with [`Prefixed`](crate::net::socket::Prefixed).
    pub bytes: Bytes,
}

/// Why a connection cannot be routed.
#[derive(Debug, thiserror::Error)]
pub enum OpeningError {
    /// The PROXY header or ClientHello did not arrive completely in time.
    #[error("the client did not complete its PROXY header or ClientHello in time")]
    Timeout,
    /// Closed before the first byte, as TCP health checks do.
    #[error("the connection closed before its first byte")]
    Nothing,
    /// The connection closed in the middle of the PROXY header or ClientHello.
    #[error("the connection closed in the middle of its PROXY header or ClientHello")]
    Closed,
    /// The ClientHello is complete, but has no server name.
    #[error("the ClientHello names no server")]
    NoSni,
    /// The ClientHello is malformed.
    #[error(transparent)]
    ClientHello(#[from] client_hello::ClientHelloError),
    /// The PROXY header is malformed.
    #[error(transparent)]
    ProxyHeader(#[from] proxy_protocol::ProxyHeaderError),
    /// The connection failed.
    #[error("the connection failed: {0}")]
    Io(io::Error),
}

impl OpeningError {
    /// The metric label of a failed handshake, if it is one: `default` when the bytes read are at fault.
    fn failure_reason(&self, default: FailureReason) -> Option<FailureReason> {
        match self {
            Self::Nothing => None,
            Self::Timeout => Some(FailureReason::Timeout),
            _ => Some(default),
        }
    }
}

/// The value read, or `None` after counting the failure: as `default` when the bytes read are at fault.
pub fn ok_or_count_failure<T>(
    read: Result<T, OpeningError>,
    default: FailureReason,
    peer: SocketAddr,
    metrics: &Metrics,
) -> Option<T> {
    read.inspect_err(|error| {
        if let Some(reason) = error.failure_reason(default) {
            tracing::debug!(%peer, %error, "a connection that cannot be routed");
            metrics.count_failed_handshake(reason);
        }
    })
    .ok()
}

/// The first bytes of a connection, with a deadline.
pub struct Preface<'s, S> {
    stream: &'s mut S,
    deadline: Instant,
    /// Bytes read and not consumed.
    bytes: BytesMut,
}

/// A parser's result.
enum ParseStep<T> {
    /// At least this many bytes are needed.
    NeedMore(usize),
    Done(T),
}

impl<'s, S: AsyncRead + Unpin> Preface<'s, S> {
    /// For a new connection. All reads must complete within `within` from now.
    pub fn new(stream: &'s mut S, within: Duration) -> Self {
        Self { stream, deadline: Instant::now() + within, bytes: BytesMut::new() }
    }

    /// Consumes a load balancer's PROXY header and returns the client's address, if the header has one.
    ///
    /// # Errors
    /// See [`OpeningError`]; the connection must then be closed.
    pub async fn proxy_header(&mut self) -> Result<Option<SocketAddr>, OpeningError> {
        let header = |bytes: &[u8]| match proxy_protocol::parse_header(bytes)? {
            proxy_protocol::ProxyHeaderProgress::NeedMore(total) => Ok(ParseStep::NeedMore(total)),
            proxy_protocol::ProxyHeaderProgress::Header(header) => Ok(ParseStep::Done(header)),
        };
        let header = self.read(header).await?;
        self.bytes.advance(header.len);
        Ok(header.source)
    }

    /// Bytes read and not consumed: to be put back with [`Prefixed`](crate::net::socket::Prefixed).
    #[must_use]
    pub fn rest(self) -> Bytes {
        // Freezing an empty buffer would keep its memory.
        if self.bytes.is_empty() { Bytes::new() } else { self.bytes.freeze() }
    }

    /// Reads the ClientHello.
    ///
    /// # Errors
    /// See [`OpeningError`]; the connection must then be closed.
    pub async fn client_hello(mut self) -> Result<ClientHello, OpeningError> {
        let sni = self.server_name().await?;
        Ok(ClientHello { sni, bytes: self.bytes.freeze() })
    }

    /// Reads the ClientHello's server name, in lower case, and consumes nothing.
    ///
    /// # Errors
    /// See [`OpeningError`].
    pub async fn server_name(&mut self) -> Result<String, OpeningError> {
        let name = |bytes: &[u8]| match parse_sni(bytes)? {
            client_hello::ClientHelloProgress::NeedMore(total) => Ok(ParseStep::NeedMore(total)),
            client_hello::ClientHelloProgress::Sni(sni) => Ok(ParseStep::Done(sni)),
            client_hello::ClientHelloProgress::NoSni => Err(OpeningError::NoSni),
        };
        self.read(name).await
    }

    async fn read<T>(
        &mut self,
        parse: impl Fn(&[u8]) -> Result<ParseStep<T>, OpeningError>,
    ) -> Result<T, OpeningError> {
        let deadline = self.deadline;
        let read = async {
            let mut needed = 1;
            loop {
                self.fill(needed).await?;
                match parse(&self.bytes)? {
                    ParseStep::NeedMore(total) => needed = total,
                    ParseStep::Done(parsed) => return Ok(parsed),
                }
            }
        };
        timeout_at(deadline, read).await.unwrap_or(Err(OpeningError::Timeout))
    }

    /// Reads until `needed` bytes are buffered. They are parsed only when they can be complete, so that single bytes
    /// cost only their reads.
    async fn fill(&mut self, needed: usize) -> Result<(), OpeningError> {
        while self.bytes.len() < needed {
            if self.bytes.capacity() == self.bytes.len() {
                let missing = (needed - self.bytes.len()).min(CLIENT_HELLO_MAX);
                self.bytes.reserve(if self.bytes.is_empty() { FIRST_READ } else { missing });
            }
            match self.stream.read_buf(&mut self.bytes).await {
                Ok(1..) => {}
                Ok(0) | Err(_) if self.bytes.is_empty() => return Err(OpeningError::Nothing),
                Ok(0) => return Err(OpeningError::Closed),
                Err(error) => return Err(OpeningError::Io(error)),
            }
        }
        Ok(())
    }
}

/// The load balancers of one listener. They must send a PROXY header; other peers must not. The header is not
/// auto-detected (§2 of its specification): a client that could add or omit it would choose its own address.
#[derive(Debug)]
pub struct LoadBalancers {
    networks: Vec<IpNet>,
    /// The setting that lists them.
    setting: &'static str,
    /// Whether a missing header was logged, with no valid one since.
    is_logged: AtomicBool,
}

impl LoadBalancers {
    /// The load balancers with an address in `networks`, which the configuration lists as `setting`.
    #[must_use]
    pub fn new(networks: &[IpNet], setting: &'static str) -> Self {
        Self { networks: networks.to_vec(), setting, is_logged: AtomicBool::new(false) }
    }

    /// The client's address: from a listed load balancer's header, else `peer`. The connection counts against it from
    /// then on. `None`, counted by reason, when the header is invalid or a limit is reached.
    pub async fn client(
        &self,
        opening: &mut Preface<'_, TcpStream>,
        peer: SocketAddr,
        entry: &mut ConnectionPermit,
        stop: &CancellationToken,
        metrics: &Metrics,
    ) -> Option<SocketAddr> {
        if !self.contain(peer.ip()) {
            return Some(peer);
        }
        let pending = entry.mark_pending_proxied();
        let parsed_header = pending.unless_evicted(opening.proxy_header(), stop, metrics).await?;
        drop(pending);
        self.note(peer, &parsed_header);
        // A load balancer's own health check keeps its address.
        let Some(client) = ok_or_count_failure(parsed_header, FailureReason::ProxyHeader, peer, metrics)? else {
            return Some(peer);
        };
        if let Err(reason) = entry.move_to(client.ip()) {
            metrics.count_refusal(reason);
            return None;
        }
        Some(client)
    }

    /// Whether `peer` has to send a header.
    fn contain(&self, peer: IpAddr) -> bool {
        // A socket for IPv6 shows IPv4 peers as `::ffff:a.b.c.d`.
        let peer = peer.to_canonical();
        self.networks.iter().any(|network| network.contains(&peer))
    }

    /// Logs a load balancer that sends no valid header: every connection through it fails. Logged once, because the
    /// next ones fail alike.
    fn note<T>(&self, peer: SocketAddr, parsed_header: &Result<T, OpeningError>) {
        match parsed_header {
            Ok(_) => self.is_logged.store(false, Ordering::Relaxed),
            Err(OpeningError::ProxyHeader(error)) if !self.is_logged.swap(true, Ordering::Relaxed) => {
                tracing::warn!(
                    load_balancer = %peer, %error,
                    "a connection is closed: have the load balancer send the PROXY protocol, or take its address out of `{}`",
                    self.setting
                );
            }
            Err(_) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt;

    use super::*;

    const WITHIN: Duration = Duration::from_secs(5);
    const HEADER: &[u8] = b"PROXY TCP4 192.0.2.1 198.51.100.1 56324 443\r\n";

    #[tokio::test]
    async fn an_empty_connection_is_distinguished_from_a_truncated_one() {
        let read = async |mut bytes: &[u8]| Preface::new(&mut bytes, WITHIN).client_hello().await;
        assert!(matches!(read(b"").await, Err(OpeningError::Nothing)));
        assert!(matches!(read(&[22, 3, 1]).await, Err(OpeningError::Closed)));
    }

    #[tokio::test]
    async fn bytes_after_a_header_are_kept_for_the_client_hello() {
        let read = async |mut bytes: &[u8]| {
            let mut opening = Preface::new(&mut bytes, WITHIN);
            let source = opening.proxy_header().await.expect("a header");
            assert_eq!(source, Some("192.0.2.1:56324".parse().expect("valid")));
            opening.client_hello().await
        };
        assert!(matches!(read(HEADER).await, Err(OpeningError::Nothing)), "a client that only looks, behind it");
        assert!(matches!(read(&[HEADER, &[22, 3, 1]].concat()).await, Err(OpeningError::Closed)));
        let twice = read(&[HEADER, HEADER].concat()).await;
        assert!(matches!(twice, Err(OpeningError::ClientHello(client_hello::ClientHelloError::NotTls))), "one header");
    }

    #[tokio::test(start_paused = true)]
    async fn header_and_client_hello_share_one_deadline() {
        let (mut theirs, mut ours) = tokio::io::duplex(64);
        let begun = Instant::now();
        let dribble = tokio::spawn(async move {
            for byte in HEADER.iter().chain(&[22, 3, 1, 1, 0, 1, 0, 0, 252]).chain(std::iter::repeat(&0)) {
                tokio::time::sleep(Duration::from_millis(100)).await;
                if theirs.write_all(&[*byte]).await.is_err() {
                    return;
                }
            }
        });
        let mut opening = Preface::new(&mut ours, WITHIN);
        opening.proxy_header().await.expect("in time");
        assert!(matches!(opening.client_hello().await, Err(OpeningError::Timeout)));
        assert_eq!(begun.elapsed(), WITHIN);
        drop(ours);
        dribble.await.expect("it ends with the connection");
    }

    #[test]
    fn ipv4_mapped_addresses_match_ipv4_load_balancer_networks() {
        let networks = ["10.0.0.0/24", "2001:db8::/64"].map(|network| network.parse().expect("valid"));
        let load_balancers = LoadBalancers::new(&networks, "here");
        for (peer, expected) in [
            ("10.0.0.7", true),
            ("::ffff:10.0.0.7", true),
            ("10.0.1.7", false),
            ("2001:db8::1", true),
            ("2001:db8:0:1::1", false),
            ("::10.0.0.7", false),
        ] {
            assert_eq!(load_balancers.contain(peer.parse().expect("valid")), expected, "{peer}");
        }
        assert!(!LoadBalancers::new(&[], "here").contain([10, 0, 0, 7].into()));
    }
}
