//! The local ports of outgoing TCP connections.
//!
//! The side that closes first keeps its port in TIME_WAIT for 60 s. A proxy passes on its clients' closes, so Linux's
//! 28,232 ephemeral ports allow it only 470 new connections a second to one address. A reset would avoid that state,
//! but the peer could not tell it from a failure. The sysctl `tcp_tw_reuse` is not the proxy's to set.
//!
//! When the kernel finds no port, the proxy therefore binds one itself. Linux lets a bound socket take over a
//! connection in TIME_WAIT if both have `SO_REUSEADDR`, and if TCP timestamps keep old segments out of the new
//! connection (RFC 7323 §5). It never takes over an open one.
//!
//! A proxy's own shortage of local ports ejects no instance. A probe or health check without a port keeps its last
//! result.

use std::collections::BTreeMap;
use std::fs::read_to_string;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::Instant;

/// One in this many ephemeral ports may be bound. The kernel gives a bound port to no other connection of the machine,
/// whatever its destination.
const BOUND_PORTS_DIVISOR: u16 = 4;
/// The most ports that one connection tries to bind. Each costs a few system calls.
const BINDS_MAX: usize = 64;
/// How long connections bind a port first after the kernel has found none. Its search of a full range blocks the thread
/// for several milliseconds.
const SEARCH_PAUSE: Duration = Duration::from_secs(1);
/// The most destinations with such a pause. Each has used up a whole range within a minute.
const PAUSES_MAX: usize = 64;
/// How long an exhaustion is reported after the last connection that failed, and how often it is logged.
const REPORTED_FOR: Duration = Duration::from_secs(300);

/// The cause of an exhaustion and its remedies.
pub const EXHAUSTION_ADVICE: &str = "all its ports are in use or in TIME_WAIT; widen the sysctl \
    net.ipv4.ip_local_port_range (in a pod's securityContext.sysctls, or the chart's `sysctls`), add instances, or \
    turn on TCP timestamps at both ends";

/// Ports belong to the network namespace, so all data planes of a process share this state.
static SHORTAGES: Mutex<PortShortages> = Mutex::new(PortShortages::new());
/// Counts the binds. The ports take turns, so that each rests as long as possible.
static BIND_COUNT: AtomicUsize = AtomicUsize::new(0);

/// No local port is left for a connection to this address. That says nothing about the destination's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the proxy has no local port left for a connection to {0}: {EXHAUSTION_ADVICE}")]
pub struct PortsExhausted(pub SocketAddr);

impl PortsExhausted {
    /// Returns the exhaustion that has caused a failed connect, if any.
    #[must_use]
    pub fn find_in(error: &io::Error) -> Option<Self> {
        error.get_ref()?.downcast_ref().copied()
    }

    /// Returns this process's last exhaustion, if it is recent.
    #[must_use]
    pub fn recent() -> Option<Self> {
        SHORTAGES.lock().recent_exhaustion(Instant::now())
    }
}

impl From<PortsExhausted> for io::Error {
    fn from(exhausted: PortsExhausted) -> Self {
        Self::new(io::ErrorKind::AddrNotAvailable, exhausted)
    }
}

/// The recent failures to get a port.
struct PortShortages {
    /// The destinations for which the kernel has found no port, with the end of their [`SEARCH_PAUSE`].
    pauses: BTreeMap<SocketAddr, Instant>,
    /// The last connection that could not bind a port either.
    exhaustion: Option<(PortsExhausted, Instant)>,
    logged_at: Option<Instant>,
}

impl PortShortages {
    const fn new() -> Self {
        Self { pauses: BTreeMap::new(), exhaustion: None, logged_at: None }
    }

    fn is_search_paused(&self, destination: SocketAddr, now: Instant) -> bool {
        self.pauses.get(&destination).is_some_and(|until| now < *until)
    }

    fn pause_search(&mut self, destination: SocketAddr, now: Instant) {
        self.pauses.retain(|_, until| now < *until);
        if self.pauses.len() < PAUSES_MAX {
            self.pauses.insert(destination, now + SEARCH_PAUSE);
        }
    }

    /// Returns whether the exhaustion is to be logged.
    fn record_exhaustion(&mut self, exhausted: PortsExhausted, now: Instant) -> bool {
        self.exhaustion = Some((exhausted, now));
        let is_due = self.logged_at.is_none_or(|at| now - at >= REPORTED_FOR);
        if is_due {
            self.logged_at = Some(now);
        }
        is_due
    }

    fn recent_exhaustion(&self, now: Instant) -> Option<PortsExhausted> {
        self.exhaustion.filter(|(_, at)| now - *at < REPORTED_FOR).map(|(exhausted, _)| exhausted)
    }
}

/// Connects a socket from `new_socket` to `destination`.
///
/// # Errors
/// The system's error, or [`PortsExhausted`].
pub(super) async fn connect(
    destination: SocketAddr,
    new_socket: impl Fn() -> io::Result<TcpSocket> + Sync,
) -> io::Result<TcpStream> {
    let new_socket = || {
        let socket = new_socket()?;
        socket.set_reuseaddr(true)?;
        Ok(socket)
    };
    let is_paused = SHORTAGES.lock().is_search_paused(destination, Instant::now());
    if is_paused && let Some(stream) = Box::pin(take_over_port(destination, &new_socket)).await? {
        return Ok(stream);
    }

    match new_socket()?.connect(destination).await {
        Err(error) if is_out_of_ports(&error, destination) => {}
        connected => return connected,
    }
    SHORTAGES.lock().pause_search(destination, Instant::now());

    if !is_paused && let Some(stream) = Box::pin(take_over_port(destination, &new_socket)).await? {
        return Ok(stream);
    }
    Err(report_exhaustion(destination))
}

/// Whether a connect has failed for lack of a port. Linux reports the same error if this machine has no address from
/// which it could reach `destination`, as when IPv6 is off.
pub(super) fn is_out_of_ports(error: &io::Error, destination: SocketAddr) -> bool {
    error.kind() == io::ErrorKind::AddrNotAvailable && source_address(destination).is_ok()
}

/// Records that a connection to `destination` got no port, and returns its error.
pub(super) fn report_exhaustion(destination: SocketAddr) -> io::Error {
    let exhausted = PortsExhausted(destination);
    if SHORTAGES.lock().record_exhaustion(exhausted, Instant::now()) {
        tracing::warn!("{exhausted}");
    }
    exhausted.into()
}

/// Returns the local address that the routes select for `destination`, with any port. No packet is sent.
fn source_address(destination: SocketAddr) -> io::Result<SocketAddr> {
    let any: IpAddr = if destination.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0))?;
    socket.connect(destination)?;
    socket.local_addr()
}

/// Connects from one of the ports that may be bound. `None` if none of those that it tries is available.
async fn take_over_port(
    destination: SocketAddr,
    new_socket: &(dyn Fn() -> io::Result<TcpSocket> + Sync),
) -> io::Result<Option<TcpStream>> {
    let Some(ports) = BindablePorts::read() else { return Ok(None) };
    let mut source = source_address(destination)?;

    for _ in 0..BINDS_MAX {
        let Some(port) = ports.port_for_turn(BIND_COUNT.fetch_add(1, Ordering::Relaxed)) else { continue };
        source.set_port(port);
        if let Some(stream) = connect_from(new_socket()?, source, destination).await? {
            return Ok(Some(stream));
        }
    }
    Ok(None)
}

/// Connects from `source`. `None` if a listener, another program or an open connection has that port.
async fn connect_from(socket: TcpSocket, source: SocketAddr, destination: SocketAddr) -> io::Result<Option<TcpStream>> {
    if socket.bind(source).is_err() {
        return Ok(None);
    }
    match socket.connect(destination).await {
        Err(error) if error.kind() == io::ErrorKind::AddrNotAvailable => Ok(None),
        connected => connected.map(Some),
    }
}

/// The ports that the proxy may bind: the highest ephemeral ones, except those that are reserved for servers.
struct BindablePorts {
    range: RangeInclusive<u16>,
    reserved: Vec<RangeInclusive<u16>>,
}

impl BindablePorts {
    /// Reads the network namespace's settings, which hold for IPv6 too.
    fn read() -> Option<Self> {
        let ephemeral = read_to_string("/proc/sys/net/ipv4/ip_local_port_range").ok()?;
        let reserved = read_to_string("/proc/sys/net/ipv4/ip_local_reserved_ports").unwrap_or_default();
        Self::parse(&ephemeral, &reserved)
    }

    /// Parses a range like `32768 60999`, and a list like `8080,9000-9009`.
    fn parse(ephemeral: &str, reserved: &str) -> Option<Self> {
        let (first, last) = parse_range(ephemeral, '\t')?.into_inner();
        let range = last - last.checked_sub(first)? / BOUND_PORTS_DIVISOR..=last;
        let reserved = reserved.split(',').filter_map(|ports| parse_range(ports, '-')).collect();
        Some(Self { range, reserved })
    }

    /// Returns the port whose turn it is, unless that is reserved.
    fn port_for_turn(&self, turn: usize) -> Option<u16> {
        let port = self.range.clone().nth(turn % self.range.len())?;
        self.reserved.iter().all(|reserved| !reserved.contains(&port)).then_some(port)
    }
}

/// Parses two ports around `separator`, or a single one.
fn parse_range(text: &str, separator: char) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once(separator).unwrap_or((text, text));
    Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    fn reusing_socket() -> TcpSocket {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_reuseaddr(true).expect("set");
        socket
    }

    #[tokio::test]
    async fn port_is_taken_over_in_time_wait_but_not_while_its_connection_is_open() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let destination = listener.local_addr().expect("bound");
        // On 127.0.0.1, another test's connection can share the port without `SO_REUSEADDR`, which prevents the bind.
        let at_own_address = || {
            let socket = TcpSocket::new_v4()?;
            socket.bind(([127, 0, 0, 77], 0).into())?;
            Ok(socket)
        };
        let mut client = connect(destination, at_own_address).await.expect("connected");
        let source = client.local_addr().expect("connected");
        let (mut server, _) = listener.accept().await.expect("accepted");
        let take_over = async || connect_from(reusing_socket(), source, destination).await.expect("no failure");
        assert!(take_over().await.is_none(), "open");

        // The client closes first, and still waits for its answer.
        client.shutdown().await.expect("half closed");
        assert_eq!(server.read(&mut [0]).await.expect("an orderly end"), 0);
        assert!(take_over().await.is_none(), "half closed");
        server.write_all(b"answer").await.expect("written");
        drop(server);
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("an orderly end");
        assert_eq!(answer, "answer");
        drop(client);

        let _client = take_over().await.expect("in TIME_WAIT");
        assert_eq!(listener.accept().await.expect("accepted").1, source);
        assert!(connect_from(reusing_socket(), destination, destination).await.expect("no failure").is_none());
    }

    #[tokio::test]
    async fn refused_connection_is_no_exhaustion() {
        let closed = TcpSocket::new_v4().expect("a socket");
        closed.bind((Ipv4Addr::LOCALHOST, 0).into()).expect("bound");
        let error = connect(closed.local_addr().expect("bound"), TcpSocket::new_v4).await.expect_err("refused");
        assert_eq!(PortsExhausted::find_in(&error), None);
        assert_eq!(PortsExhausted::find_in(&io::ErrorKind::AddrNotAvailable.into()), None);
    }

    #[test]
    fn only_the_highest_unreserved_ephemeral_ports_are_bound_in_turn() {
        let ports = BindablePorts::parse("40000\t40019\n", "8080,40016-40017,40019\n").expect("valid");
        let bound: Vec<u16> = (0..10).filter_map(|turn| ports.port_for_turn(turn)).collect();
        assert_eq!(bound, [40_015, 40_018, 40_015, 40_018]);
        assert!(BindablePorts::parse("32768\t60999\n", "\n").is_some_and(|ports| ports.reserved.is_empty()));
        assert!(BindablePorts::parse("", "").is_none());
    }

    #[test]
    fn pauses_and_reports_end_by_themselves() {
        let [full, other] = [1, 2].map(|port| SocketAddr::from(([10, 0, 0, 1], port)));
        let start = Instant::now();
        let mut shortages = PortShortages::new();
        shortages.pause_search(full, start);
        assert!(shortages.is_search_paused(full, start) && !shortages.is_search_paused(other, start));
        assert!(!shortages.is_search_paused(full, start + SEARCH_PAUSE));
        shortages.pause_search(other, start + SEARCH_PAUSE);
        assert_eq!(shortages.pauses.len(), 1);
        assert_eq!(shortages.recent_exhaustion(start), None, "a port that was taken over is no problem");

        let later = start + REPORTED_FOR / 2;
        assert!(shortages.record_exhaustion(PortsExhausted(full), start));
        assert!(!shortages.record_exhaustion(PortsExhausted(full), later), "logged once");
        assert_eq!(shortages.recent_exhaustion(start + REPORTED_FOR), Some(PortsExhausted(full)));
        assert_eq!(shortages.recent_exhaustion(later + REPORTED_FOR), None);
    }
}
