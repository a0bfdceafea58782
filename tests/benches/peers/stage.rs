//! The setup that every benchmark needs: addresses, a directory, certificates.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use isthmus_tests::harness::{Loopback, http};
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::isthmus::{host, tls_sni};
use super::peer::Peer;
use super::trust::Trust;

/// The time limit for a path to start carrying requests: a registry is founded and a certificate issued meanwhile.
const OPEN_WITHIN: Duration = Duration::from_secs(60);
/// The interval between attempts.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// The host numbers in the address block.
pub(crate) mod hosts {
    /// Our gateway.
    pub(crate) const GATEWAY: u8 = 1;
    /// Another one, with another catalog or of another cluster.
    pub(crate) const OTHER_GATEWAY: u8 = 2;
    /// One whose catalog changes.
    pub(crate) const CHANGING_GATEWAY: u8 = 3;
    /// The caller's sidecar.
    pub(crate) const CLIENT: u8 = 10;
    /// The callee's sidecar and its application.
    pub(crate) const SERVER: u8 = 11;
    /// An application without a sidecar.
    pub(crate) const PLAIN: u8 = 12;
    /// The sidecar of a caller that runs a plug-in.
    pub(crate) const PLUGIN_CLIENT: u8 = 13;
    /// An instance that is not ready. Nothing listens there.
    pub(crate) const UNREADY: u8 = 14;
    /// The client-facing addresses of the other proxies.
    pub(crate) const ENVOY: u8 = 20;
    /// The second half of a pair.
    pub(crate) const ENVOY_SERVER: u8 = 21;
    pub(crate) const HAPROXY: u8 = 22;
    /// The same with `splice`.
    pub(crate) const HAPROXY_SPLICE: u8 = 23;
    pub(crate) const NGINX: u8 = 24;
    pub(crate) const KNOT: u8 = 25;
    /// The one that runs a plug-in.
    pub(crate) const PLUGIN_ENVOY: u8 = 26;
    /// The one between the halves of a pair, which passes TLS on.
    pub(crate) const ENVOY_GATEWAY: u8 = 27;
    /// The second half of a pair of HAProxys, and the one between the halves.
    pub(crate) const HAPROXY_SERVER: u8 = 28;
    pub(crate) const HAPROXY_GATEWAY: u8 = 29;
    /// Gateways, sidecars and Envoys with several threads, whose number is added.
    pub(crate) const THREADED: [u8; 3] = [30, 40, 50];
}

/// The applications' HTTP port.
pub(crate) const HTTP: u16 = 9080;
/// The applications' gRPC port.
pub(crate) const GRPC: u16 = 9090;
/// The port on which applications terminate TLS themselves.
pub(crate) const TLS: u16 = 8443;
/// The port of the echo application.
pub(crate) const ECHO: u16 = 7000;
/// The port of the application that sends as fast as its client reads.
pub(crate) const FLOOD: u16 = 7001;
/// The client port of the other proxies.
pub(crate) const PEER: u16 = 10_000;

/// Addresses that no other program uses, and a temporary directory. Processes that use them must end before this is
/// dropped.
pub(crate) struct Stage {
    block: Loopback,
    directory: TempDir,
    pub(crate) trust: Trust,
}

impl Stage {
    /// Takes addresses, and writes certificates for the others.
    pub(crate) fn new() -> io::Result<Self> {
        let block = Loopback::block();
        let directory = tempfile::tempdir()?;
        let trust = Trust::new(directory.path(), &tls_sni())?;
        Ok(Self { block, directory, trust })
    }

    /// Returns the processes' working directory.
    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// The address of one of [`hosts`].
    pub(crate) fn ip(&self, host: u8) -> Ipv4Addr {
        self.block.ip(host)
    }

    /// A port of one of [`hosts`].
    pub(crate) fn at(&self, host: u8, port: u16) -> SocketAddr {
        self.block.address(host, port)
    }
}

/// Waits until a GET of the service comes back through each of them.
///
/// # Errors
/// When it does not in time; with the last answer.
pub(crate) async fn open_to_http(peers: &[Peer], service: &str) -> io::Result<()> {
    let host = format!("{}:{HTTP}", host(service));
    open(peers, async |peer| match http::get_as(peer.at, &host, "/").await {
        Ok(response) if response.status == 200 => Ok(()),
        Ok(response) => Err(io::Error::other(format!("{}: {}", response.status, response.body))),
        Err(error) => Err(error),
    })
    .await
}

/// Waits until `probe` goes through each of them.
///
/// # Errors
/// When it does not in time; with the last answer.
pub(crate) async fn open(peers: &[Peer], probe: impl AsyncFn(&Peer) -> io::Result<()>) -> io::Result<()> {
    for peer in peers {
        let end = Instant::now() + OPEN_WITHIN;
        while let Err(error) = probe(peer).await {
            if Instant::now() > end {
                return Err(peer.blamed(&io::Error::other(format!("nothing comes through: {error}"))));
            }
            sleep(LOOK_EVERY).await;
        }
    }
    Ok(())
}
