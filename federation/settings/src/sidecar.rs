//! A sidecar's listener settings. CLI commands also read them from the sidecar's configuration.

use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use ipnet::IpNet;

use crate::section::{self, ConfigError, ConfigSection, Dialect, read_text};

/// Default port for applications' connections.
pub const OUTBOUND_PORT: u16 = 15_001;
/// The port for `outbound_sources`, if the outbound listener is on loopback. A gateway on the same machine uses 15001.
const OUTBOUND_SOURCES_PORT: u16 = 15_004;
/// The default port on which a sidecar accepts sessions.
pub const INBOUND_PORT: u16 = 15_006;
/// Default port of `/metrics` and `/readyz`. Gateways, which may share the address, use 15020 and 15021.
pub const METRICS_PORT: u16 = 15_022;
/// Maximum number of networks in `outbound_sources`. Each is compared with the source of every new connection.
const OUTBOUND_SOURCES_MAX: usize = 64;

/// The addresses at which a sidecar listens, and the clients of its outbound listener.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SidecarListeners {
    /// The address for applications' connections.
    pub outbound: SocketAddr,
    /// The networks of containers and other machines that may use the outbound listener.
    pub outbound_sources: Vec<IpNet>,
    /// The address of the inbound listener, which accepts tunnels from other data planes.
    pub inbound: SocketAddr,
    /// The address of `/metrics` and `/readyz`.
    pub metrics: SocketAddr,
    /// Whether `metrics` has its default, in which case a failure to bind it is not fatal.
    pub metrics_optional: bool,
}

impl SidecarListeners {
    /// Reads the listener settings from the top level of a sidecar's configuration. `own` is its `workload_address`.
    pub fn read(top: &mut ConfigSection<'_>, workload_ip: Option<IpAddr>) -> Option<Self> {
        let metrics_optional = !top.has("metrics");
        let mut listen = |field, port| {
            let given = top.value(field, str::parse::<SocketAddr>);
            given.or(workload_ip.map(|own| SocketAddr::new(own, port)))
        };
        let outbound = listen("outbound", OUTBOUND_PORT);
        let inbound = listen("inbound", INBOUND_PORT);
        let metrics = listen("metrics", METRICS_PORT);
        let sources = top.list("outbound_sources", OUTBOUND_SOURCES_MAX, parse_network).unwrap_or_default();
        let outbound_sources = sources.into_iter().map(|network| network.value).collect();
        Some(Self { outbound: outbound?, outbound_sources, inbound: inbound?, metrics: metrics?, metrics_optional })
    }

    /// The address at which `outbound_sources` reach the sidecar, if there are any.
    #[must_use]
    pub fn outbound_sources_address(&self) -> Option<SocketAddr> {
        let is_hidden = self.outbound.ip().is_loopback() && !self.inbound.ip().is_loopback();
        let address = if is_hidden { SocketAddr::new(self.inbound.ip(), OUTBOUND_SOURCES_PORT) } else { self.outbound };
        (!self.outbound_sources.is_empty()).then_some(address)
    }

    /// Reads only the listener fields of a configuration file. The token is not needed, and other fields may be
    /// invalid.
    ///
    /// # Errors
    /// If the file cannot be read, or a listener field is invalid.
    pub fn load(file: &Path) -> Result<Self, ConfigError> {
        let read = |top: &mut ConfigSection<'_>| {
            let own = top.required("workload_address", str::parse);
            let found = Self::read(top, own);
            top.skip_rest();
            found
        };
        let text = read_text(file).map_err(|problem| vec![problem]);
        let found = text.and_then(|text| section::read(Dialect::Sidecar, &text, |_| {}, read));
        found.map_err(|problems| ConfigError { file: file.to_owned(), problems })
    }
}

/// Parses a network, or a single address.
///
/// # Errors
/// A message that shows the expected format.
pub fn parse_network(text: &str) -> Result<IpNet, &'static str> {
    let network = text.parse::<IpNet>().or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
    network.map_err(|_| "expected an IP address or a CIDR range, such as 172.17.0.0/16")
}
