//! Connects to the application from its caller's address, without privileges.
//!
//! For the caller `a.b.c.d`, the sidecar binds to `127.b.c.d` and sets the time to live to `a`. A rule of
//! `isthmus-proxy redirect` puts the first byte back. Without that rule the application would take the caller for
//! localhost, so a datagram tests it before each connection, and again before the caller's first byte passes.

use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::pin::pin;
use std::time::Duration;

use futures_util::FutureExt;
use isthmus_model::rules::traffic::Keepalive;
use nix::sys::socket::setsockopt;
use nix::sys::socket::sockopt::IpBindAddressNoPort;
use parking_lot::Mutex;
use socket2::SockRef;
use tokio::net::{TcpSocket, UdpSocket};
use tokio::time::{Instant, timeout};

use super::ports::{is_out_of_ports, report_exhaustion};
use super::socket::{connect_with_keepalive, new_socket, reset_on_close};
use super::tcp::TcpStream;

/// The first octets of the private address ranges (RFC 1918) and of the shared address space (RFC 6598).
pub(crate) const PRIVATE_FIRST_OCTETS: [u8; 4] = [10, 100, 172, 192];
/// The first and last loopback address that can encode a caller. Excludes localhost and the network and broadcast
/// addresses.
pub(crate) const CALLER_LOOPBACK_RANGE: [Ipv4Addr; 2] =
    [Ipv4Addr::new(127, 0, 0, 2), Ipv4Addr::new(127, 255, 255, 254)];
/// The delay before a failed test of the source NAT rule is repeated.
const TEST_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A firewall may drop the test's datagrams, so the test has a timeout. It is split into steps of this length, so that
/// a pause of the process uses up only one step.
const TEST_TIMEOUT_STEP: Duration = Duration::from_millis(20);
const TEST_TIMEOUT_STEP_COUNT: usize = 10;

/// A caller's address, encoded as a loopback address and a TTL.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct EncodedCaller {
    caller: IpAddr,
    address: Ipv4Addr,
    ttl: u8,
}

impl EncodedCaller {
    fn new(caller: IpAddr, application: IpAddr) -> Option<Self> {
        let (IpAddr::V4(four), IpAddr::V4(to)) = (caller, application) else { return None };
        let [ttl, b, c, d] = four.octets();
        let address = Ipv4Addr::new(127, b, c, d);
        let is_mapped = PRIVATE_FIRST_OCTETS.contains(&ttl)
            && (CALLER_LOOPBACK_RANGE[0]..=CALLER_LOOPBACK_RANGE[1]).contains(&address);
        (is_mapped && !to.is_loopback() && to != four).then_some(Self { caller, address, ttl })
    }

    /// Whether a datagram reaches `application` with the caller's source address, and the reply comes back.
    async fn is_translated(self, application: IpAddr) -> io::Result<bool> {
        let own = UdpSocket::bind((self.address, 0)).await?;
        let other = UdpSocket::bind((application, 0)).await?;
        own.set_ttl(self.ttl.into())?;
        own.connect(other.local_addr()?).await?;
        own.send(&[0]).await?;
        let (_, seen) = other.recv_from(&mut [0]).await?;
        if seen.ip() != self.caller {
            return Ok(false);
        }
        other.send_to(&[0], seen).await?;
        own.recv(&mut [0]).await.map(|_| true)
    }
}

/// Connects to a sidecar's application from its callers' addresses. Holds the time and result of the last test of the
/// source NAT rule.
#[derive(Debug, Default)]
pub(crate) struct OriginalSourceConnector(Mutex<Option<(Instant, bool)>>);

impl OriginalSourceConnector {
    /// Connects to `application` from the address of `caller` if possible, and otherwise from the sidecar's own
    /// address.
    pub(crate) async fn connect(
        &self,
        caller: Option<IpAddr>,
        application: SocketAddr,
        keepalive: Keepalive,
        within: Duration,
    ) -> io::Result<TcpStream> {
        if let Some(stand_in) = caller.and_then(|caller| EncodedCaller::new(caller, application.ip()))
            && let Some(stream) = Box::pin(self.connect_as(stand_in, application, within)).await?
        {
            return Ok(stream);
        }
        connect_with_keepalive(application, keepalive, within).await
    }

    /// Connects from the caller's address. Returns `None` if the source NAT rule is missing, or the port is forwarded
    /// to a container.
    async fn connect_as(
        &self,
        encoded_caller: EncodedCaller,
        application: SocketAddr,
        within: Duration,
    ) -> io::Result<Option<TcpStream>> {
        let last = *self.0.lock();
        let has_just_failed = last.is_some_and(|(at, was_in_force)| !was_in_force && at.elapsed() < TEST_RETRY_DELAY);
        if has_just_failed || !self.test_snat_rule(encoded_caller, application.ip()).await {
            return Ok(None);
        }
        let socket = new_socket(application, Keepalive::DEFAULT)?;
        SockRef::from(&socket).set_ttl_v4(encoded_caller.ttl.into())?;
        // Defer the choice of the source port. Otherwise each connection would reserve a port for the whole pod, until
        // a minute after it closes.
        setsockopt(&socket, IpBindAddressNoPort, &true)?;
        socket.bind((encoded_caller.address, 0).into())?;
        // By default, Linux itself reuses the ports of a loopback address that are in TIME_WAIT.
        let stream = match timeout(within, connect_unless_dropped(socket, application)).await? {
            Ok(Some(stream)) => stream,
            Err(error) if is_out_of_ports(&error, application) => return Err(report_exhaustion(application)),
            unconnected => return unconnected,
        };
        if self.test_snat_rule(encoded_caller, application.ip()).await {
            return Ok(Some(stream));
        }
        reset_on_close(Some(&stream));
        Ok(None)
    }

    async fn test_snat_rule(&self, stand_in: EncodedCaller, application: IpAddr) -> bool {
        let mut works = pin!(stand_in.is_translated(application));
        let mut is_in_force = false;
        for _ in 0..TEST_TIMEOUT_STEP_COUNT {
            if let Ok(works) = timeout(TEST_TIMEOUT_STEP, &mut works).await {
                is_in_force = works.unwrap_or(false);
                break;
            }
        }
        let last = self.0.lock().replace((Instant::now(), is_in_force));
        if !is_in_force && last.is_some_and(|(_, was_in_force)| was_in_force) {
            tracing::warn!("the nftables rules of `redirect` are gone, so the application cannot see caller addresses");
        }
        is_in_force
    }
}

/// Connects, or returns `None` if the kernel drops the SYN. That happens when a container engine has published the
/// port, because a loopback address cannot leave the machine. Unlike a full backlog, such a drop leaves no conntrack
/// entry.
async fn connect_unless_dropped(socket: TcpSocket, application: SocketAddr) -> io::Result<Option<TcpStream>> {
    let same = SockRef::from(&socket).try_clone()?;
    let mut connecting = pin!(socket.connect(application));
    let connected = match connecting.as_mut().now_or_never() {
        Some(connected) => connected,
        None if same.original_dst_v4().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) => {
            // A refused connection has no conntrack entry either, so check the socket's error.
            return same.take_error()?.map_or(Ok(None), Err);
        }
        None => connecting.await,
    };
    Ok(Some(connected?.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn private_caller_maps_to_loopback_address_other_than_localhost() {
        let of = |caller: &str, application: &str| {
            let found = EncodedCaller::new(caller.parse().expect("valid"), application.parse().expect("valid"));
            found.map(|found| format!("{} {}", found.address, found.ttl)).unwrap_or_default()
        };
        for (caller, expected) in [
            ("10.1.2.3", "127.1.2.3 10"),
            ("100.64.0.1", "127.64.0.1 100"),
            ("172.31.255.255", "127.31.255.255 172"),
            ("192.168.0.1", "127.168.0.1 192"),
            ("10.0.0.1", ""),
            ("10.255.255.255", ""),
            ("10.9.9.9", ""),
            ("203.0.113.1", ""),
            ("fd00::1", ""),
        ] {
            assert_eq!(of(caller, "10.9.9.9"), expected, "{caller}");
        }
        assert_eq!(of("10.1.2.3", "127.0.0.1"), "", "an application on loopback sees its callers there");
    }
}
