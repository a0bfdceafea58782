//! Connections to the east-west ports of other gateways: direct, or through an HTTP proxy.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_config::{GatewayConfig, is_loopback};
use isthmus_federation::route::{Connect, DialRoute, Segments};
use isthmus_identity::tls::dial::{DialCandidate, dial_tcp};
use isthmus_model::links::paths::Hop;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::admission::is_dialable;
use isthmus_model::rules::external::is_metadata_service;
use isthmus_proxy::net::socket::connect_with;
use isthmus_proxy::net::tcp::TcpStream;
use tokio::net::lookup_host;
use tokio::sync::Semaphore;

use super::http_proxy::HttpProxy;

/// The maximum number of addresses used per DNS name. Each address is probed.
const ADDRESSES_PER_NAME_MAX: usize = 8;
/// Limits concurrent DNS lookups. Each occupies a blocking thread, which disk I/O also needs, for seconds while DNS is
/// down.
static DNS_LOOKUP_PERMITS: Semaphore = Semaphore::const_new(32);

/// Opens connections to other gateways. Cheap to clone.
#[derive(Clone)]
pub(crate) struct GatewayConnector {
    proxy: Option<Arc<HttpProxy>>,
    /// Whether DNS names may resolve to loopback addresses. True if the gateway itself listens on loopback.
    pub(crate) allows_loopback: bool,
}

impl GatewayConnector {
    /// Uses the proxy of the configuration, or else that of the environment.
    pub(crate) fn new(config: &GatewayConfig) -> Self {
        let proxy = HttpProxy::from_config(&config.east_west).or_else(HttpProxy::from_environment);
        Self { proxy: proxy.map(Arc::new), allows_loopback: is_loopback(config.listen.east_west.ip()) }
    }

    /// Returns this connector without its proxy, if the proxy comes only from environment variables.
    pub(crate) fn without_environment_proxy(self) -> Self {
        Self { proxy: self.proxy.filter(|proxy| proxy.is_configured()), ..self }
    }

    /// Whether the proxy is tried before a direct connection.
    pub(crate) fn prefers_proxy(&self) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.is_configured())
    }

    pub(crate) fn has_proxy_for(&self, host: &HostPort) -> bool {
        self.proxy.as_ref().is_some_and(|proxy| proxy.applies_to(host))
    }

    /// Opens a connection through `hop`. Like data planes, it assumes that any gateway address may be a load balancer.
    pub(crate) async fn open(&self, hop: &Hop, segments: Segments) -> io::Result<TcpStream> {
        match (hop, &self.proxy) {
            (Hop::Direct(address), _) => {
                dial_tcp(vec![DialCandidate::new(*address, true)], |to| connect_with(to, segments)).await
            }
            (Hop::Proxy(host), Some(proxy)) => proxy.open_tunnel(host, segments).await,
            (Hop::Proxy(_), None) => Err(io::Error::other("the path needs an HTTP proxy, but none is configured")),
        }
    }

    /// Returns a connector that bypasses the proxy, and uses the first resolved address that accepts the connection.
    pub(crate) fn direct_connector(&self) -> Connect {
        let allows_loopback = self.allows_loopback;
        address_connector().with_resolver(move |host| async move { resolve(&host, allows_loopback).await })
    }

    fn proxy_connector(&self) -> Connect {
        let connector = self.clone();
        Connect::from_fn(move |host, segments| {
            let connector = connector.clone();
            async move { connector.open(&Hop::Proxy(host), segments).await }
        })
    }

    /// The connectors of a join, in the order in which they are tried.
    pub(crate) fn join_connectors(&self) -> Vec<Connect> {
        match self.proxy {
            None => vec![self.direct_connector()],
            Some(_) if self.prefers_proxy() => vec![self.proxy_connector(), self.direct_connector()],
            Some(_) => vec![self.direct_connector(), self.proxy_connector()],
        }
    }

    /// The connector and the host of a hop.
    pub(crate) fn for_hop(&self, hop: &Hop) -> (Connect, HostPort) {
        match hop {
            Hop::Direct(address) => (self.direct_connector(), (*address).into()),
            Hop::Proxy(host) => (self.proxy_connector(), host.clone()),
        }
    }

    /// The route of a probe. It opens one connection at a time, because most probes go to addresses that never answer.
    pub(crate) fn probe_route(&self, hop: &Hop) -> DialRoute {
        match *hop {
            Hop::Direct(address) => DialRoute::new(address_connector(), address),
            Hop::Proxy(ref host) => DialRoute::new(self.proxy_connector(), host.clone()),
        }
    }
}

fn address_connector() -> Connect {
    Connect::from_fn(|host, segments| async move {
        connect_with(host.address().ok_or(io::ErrorKind::AddrNotAvailable)?, segments).await
    })
}

/// Resolves a host to at least one address. DNS results are validated like addresses in the registry, because the
/// name's owner can change them at any time.
pub(crate) async fn resolve(host: &HostPort, allows_loopback: bool) -> io::Result<Vec<SocketAddr>> {
    let (name, port) = match host {
        HostPort::Address(address) => return Ok(vec![*address]),
        HostPort::Name(name, port) => (&**name, *port),
    };
    let _turn = DNS_LOOKUP_PERMITS.acquire().await;
    let mut found: Vec<SocketAddr> = lookup_host((name, port)).await?.collect();
    found.sort_unstable();
    found.dedup();
    let refused = found.first().map(|address| format!("{} is not an allowed gateway address", address.ip()));
    found.retain(|address| is_dialable(address, allows_loopback) && !is_metadata_service(address.ip()));
    found.truncate(ADDRESSES_PER_NAME_MAX);
    if found.is_empty() {
        return Err(io::Error::new(io::ErrorKind::PermissionDenied, refused.unwrap_or_default()));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn name_resolving_to_loopback_is_refused_unless_loopback_is_allowed() {
        let host = "localhost:15443".parse().expect("valid");
        assert!(resolve(&host, true).await.expect("known").iter().all(|address| address.ip().is_loopback()));
        let refused = resolve(&host, false).await.expect_err("loopback").to_string();
        assert!(refused.ends_with("is not an allowed gateway address"), "{refused}");
    }
}
