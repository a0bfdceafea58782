//! Tests, without privileges, that connections are redirected: in a pod at its start, and on a machine all the time.
//!
//! The sidecar's own connections are exempt from the redirection. In a pod, one rule precedes that exemption: it
//! redirects connections with a hop limit of 1 to [`PORT`]. All rules are installed in one transaction, so a redirected
//! test connection proves that they all exist. Without the rules, the first router drops the connection's packets.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use isthmus_model::rules::traffic::Keepalive;
use prometheus_client::metrics::gauge::Gauge;
use serde::Serialize;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpStream, lookup_host};
use tokio::time::{Instant, sleep, timeout};

use super::socket::{loopback, new_socket, original_destination};

/// The loopback port for the test connection. It is open only during a test.
pub(crate) const PORT: u16 = 15_002;
/// The timeout of the test connection, which stays within the pod if the rules are installed.
const TEST_CONNECT_TIMEOUT: Duration = Duration::from_millis(100);
/// The pause between two tests.
const RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long the sidecar waits for its rules before it logs a warning. Installing them usually takes a fraction of this
/// time.
const WARNING_DELAY: Duration = Duration::from_secs(2);
/// The pause between two tests on a machine.
const RULE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The test's settings.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RedirectTest {
    /// The host and port of a Service.
    pub to: String,
    /// Whether the sidecar waits for the rules, because the node's agent installs them.
    pub required: bool,
}

impl RedirectTest {
    /// Runs the test in a pod with the address `own`: once, or if it is `required`, until it passes.
    pub async fn run(&self, own: IpAddr) {
        let mut quiet_until = Some(Instant::now() + WARNING_DELAY);
        let service = self.probe_destination(own).await;
        while let Err(error) = probe_redirection(service).await {
            if !self.required {
                return tracing::debug!(%error, "the redirection was not tested");
            }
            if quiet_until.take_if(|until| *until < Instant::now()).is_some() {
                tracing::warn!(
                    %error,
                    "waiting until the node's agent has redirected this pod; see `kubectl -n isthmus-node logs` of its pod on this node"
                );
            }
            sleep(RETRY_DELAY).await;
        }
    }

    /// Resolves the Service's address. If DNS fails, returns a documentation address (RFC 5737, RFC 3849), which tests
    /// the rules equally well.
    async fn probe_destination(&self, own: IpAddr) -> SocketAddr {
        let found = timeout(WARNING_DELAY, lookup_host(&self.to)).await.ok().and_then(|found| found.ok()?.next());
        found.unwrap_or(match own {
            IpAddr::V4(_) => (Ipv4Addr::new(192, 0, 2, 1), PORT).into(),
            IpAddr::V6(_) => (Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1), PORT).into(),
        })
    }
}

async fn probe_redirection(service: SocketAddr) -> io::Result<()> {
    let listener = match TcpListener::bind((loopback(service.is_ipv6()), PORT)).await {
        // The application has bound the port. Since it is running, an earlier sidecar in this network namespace has
        // passed the test.
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
        listener => listener?,
    };
    let arrived_for = timeout(TEST_CONNECT_TIMEOUT, connect_and_accept(&listener, service)).await??;
    if let Some(other) = arrived_for.filter(|other| other.ip() != service.ip()) {
        tracing::warn!(
            %service,
            pod = %other,
            "the node translates the addresses of Services before the sidecar sees them, so routes and failover do not \
             apply to calls; with Cilium, set socketLB.hostNamespaceOnly=true"
        );
    }
    Ok(())
}

/// Connects to `service`, accepts the redirected connection at `listener`, and returns its original destination.
async fn connect_and_accept(listener: &TcpListener, service: SocketAddr) -> io::Result<Option<SocketAddr>> {
    let _sent = connect_one_hop(service).await?;
    Ok(original_destination(&listener.accept().await?.0.into()))
}

/// Connects with a hop limit of 1.
pub(super) async fn connect_one_hop(service: SocketAddr) -> io::Result<TcpStream> {
    let socket = new_socket(service, Keepalive::DEFAULT)?;
    let options = SockRef::from(&socket);
    if service.is_ipv4() { options.set_ttl_v4(1) } else { options.set_unicast_hops_v6(1) }?;
    socket.connect(service).await
}

/// Sets `lost` while a machine's redirect rules for the application's ports are missing after they were present. Many
/// sidecars run without rules, so rules that were never present cause only a warning, and only if strict mode
/// `needs_rules`.
pub(crate) async fn watch_rules(lost: Gauge, needs_rules: bool) {
    let mut quiet_until = needs_rules.then(|| Instant::now() + WARNING_DELAY);
    let mut had_rules = false;
    loop {
        match has_port_rules() {
            Ok(true) if lost.set(0) == 1 => tracing::info!("the application's ports are redirected again"),
            Ok(true) => had_rules = true,
            Ok(false) if had_rules && lost.set(1) == 0 => tracing::error!(
                "the redirection's rules are gone, so clients bypass this sidecar and its policies; was the firewall \
                 reloaded? Run `isthmus setup sidecar` again, or `isthmus-proxy redirect` with --hold"
            ),
            Ok(false) if !had_rules && quiet_until.take_if(|until| *until < Instant::now()).is_some() => {
                tracing::warn!(
                    "clients can bypass this strict sidecar, because it finds no rules from `redirect --port`"
                );
            }
            Ok(false) | Err(_) => {}
        }
        sleep(RULE_CHECK_INTERVAL).await;
    }
}

/// Whether the redirect rules for the application's ports are installed. One of them drops empty loopback datagrams
/// with a hop limit of 1, and Linux reports the drop to the sender.
fn has_port_rules() -> io::Result<bool> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.set_ttl(1)?;
    match socket.send_to(&[], socket.local_addr()?) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => Ok(true),
        sent => sent.map(|_| false),
    }
}
