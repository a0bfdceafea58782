//! The ports of Gateways, each with the routes and TLS settings that exist behind it, and no others.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use crate::catalog::LocalCatalog;
use crate::name::NamespacedName;
use crate::rules::http::{AttachedRoute, HostPattern, HttpRoute, Parent, RouteTable, Scheme};
use crate::rules::ingress::{ClientValidation, IngressListener, ListenerProtocol};
use crate::rules::{RouteKind, RouteName};

/// The difference between the ports 80 and 443 of Istio's ingress and those of its pods. Objects name either.
pub const ISTIO_PORT_OFFSET: u16 = 8000;

/// A port that clients from outside call.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IngressPortName {
    /// The gateway whose own address has the port; `None` for the address that gateways share.
    pub gateway: Option<NamespacedName>,
    /// Its number.
    pub port: u16,
}

/// All such ports. Cheap to clone.
pub type IngressPorts = Arc<BTreeMap<IngressPortName, IngressPort>>;

/// The listeners of a port.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct IngressPort {
    /// The port of the gateways' pods that stands for it, once a Service has one.
    pub target: Option<u16>,
    /// Whether its clients begin with a TLS handshake.
    pub is_tls: bool,
    /// The chains by their host: `a.example.com`, `.example.com` for a wildcard, and the empty text for all hosts.
    chains: HashMap<Arc<str>, FilterChain>,
}

/// The listeners of a port that have the same host. It is one, except at the shared address.
#[derive(Debug, PartialEq, Eq)]
pub struct FilterChain {
    /// Its name within the port.
    pub name: Arc<str>,
    /// Its protocol. With `Https`, routes may also pass TLS on.
    pub protocol: ListenerProtocol,
    /// The settings of its TLS.
    pub tls: Arc<ChainTls>,
    /// Its routes.
    pub routes: RouteTable,
}

/// The settings with which a chain terminates TLS.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChainTls {
    /// Secrets with certificates and keys.
    pub secrets: Vec<NamespacedName>,
    /// The check of clients' certificates.
    pub clients: Option<ClientValidation>,
    /// Whether TLS 1.2 is refused.
    pub is_tls13_only: bool,
    /// Whether HTTP is offered in the handshake.
    pub is_http: bool,
}

impl IngressPort {
    /// Returns the chain with the most specific host that matches `host`, which is in lower case. Its routes decide
    /// alone ("listener isolation" in the Gateway API).
    #[must_use]
    pub fn chain_for_host(&self, host: &str) -> Option<&FilterChain> {
        let wildcards = host.match_indices('.').filter(|(at, _)| *at > 0).map(|(at, _)| &host[at..]);
        let exact = Some(host).filter(|host| !host.starts_with('.'));
        exact.into_iter().chain(wildcards).chain([""]).find_map(|name| self.chains.get(name))
    }

    /// Returns all chains.
    pub fn chains(&self) -> impl Iterator<Item = &FilterChain> {
        self.chains.values()
    }
}

/// A listener that is served, with its routes.
struct Served<'a> {
    listener: &'a IngressListener,
    protocol: ListenerProtocol,
    routes: &'a [(&'a RouteName, &'a HttpRoute)],
    health_path: Option<&'a Arc<str>>,
}

/// Builds the ports of a catalog's gateways.
pub(super) fn ingress_ports(catalog: &LocalCatalog) -> IngressPorts {
    let mut by_listener: HashMap<&str, Vec<(&RouteName, &HttpRoute)>> = HashMap::new();
    for (name, route) in catalog.routes.iter().filter(|_| !catalog.gateways.is_empty()) {
        for parent in &route.parents {
            if let Parent::Gateway { gateway, .. } = parent {
                by_listener.entry(gateway).or_default().push((name, route));
            }
        }
    }
    let mut grouped: BTreeMap<(IngressPortName, String), Vec<Served<'_>>> = BTreeMap::new();
    for (name, gateway) in &catalog.gateways {
        let owner = gateway.parent.as_ref().unwrap_or(name);
        let has_service = catalog.gateways.get(owner).is_some_and(|owner| owner.infrastructure.is_some());
        let health_path = gateway.health_path.as_ref().or_else(|| catalog.gateways.get(owner)?.health_path.as_ref());
        let health_path = health_path.and_then(|path| path.as_ref().ok());
        for (index, listener) in gateway.listeners.iter().enumerate() {
            let Ok(protocol) = listener.protocol else { continue };
            let routes = by_listener.get(&*IngressListener::key(name, index)).map_or(&[][..], Vec::as_slice);
            let host = match listener.distinct_host() {
                Some(HostPattern::Exact(name)) => name.clone(),
                Some(HostPattern::Below(name)) => format!(".{name}"),
                None => String::new(),
            };
            for gateway in
                has_service.then(|| Some(owner.clone())).into_iter().chain(listener.is_shared.then_some(None))
            {
                let place = (IngressPortName { gateway, port: listener.port }, host.clone());
                grouped.entry(place).or_default().push(Served { listener, protocol, routes, health_path });
            }
        }
    }
    let services: BTreeMap<_, _> = catalog.ingress_services.iter().map(|one| (&one.gateway, &one.ports)).collect();
    let mut ports: BTreeMap<IngressPortName, IngressPort> = BTreeMap::new();
    for ((name, host), served) in grouped {
        let target = services.get(&name.gateway).and_then(|ports| ports.get(&name.port));
        let chain = merge_listeners(host, &served);
        let port = ports.entry(name).or_default();
        port.target = target.copied();
        port.is_tls = chain.protocol.is_tls();
        port.chains.insert(chain.name.clone(), chain);
    }
    Arc::new(ports)
}

/// Merges non-conflicting listeners into one filter chain. All listeners that terminate TLS have the same client
/// certificate settings.
fn merge_listeners(name: String, served: &[Served<'_>]) -> FilterChain {
    let terminating = || served.iter().filter(|one| one.protocol.is_terminated());
    let protocol = terminating().chain(served).next().map_or(ListenerProtocol::Passthrough, |one| one.protocol);
    let tls = ChainTls {
        secrets: terminating().flat_map(|one| one.listener.secrets.clone()).collect(),
        clients: terminating().find_map(|one| one.listener.clients.clone()),
        is_tls13_only: terminating().any(|one| one.listener.is_tls13_only),
        is_http: protocol == ListenerProtocol::Https,
    };
    let attached = served.iter().flat_map(|Served { listener, protocol, routes, health_path }| {
        routes.iter().map(move |(name, route)| {
            let is_usual = name.kind == RouteKind::Virtual && [80, 443].contains(&listener.port);
            let ports =
                [listener.port].into_iter().chain(is_usual.then(|| listener.port + ISTIO_PORT_OFFSET)).collect();
            let (schemes, has_names, has_streams) = match protocol {
                ListenerProtocol::Http => (vec![Scheme::Http], false, false),
                ListenerProtocol::Https => (vec![Scheme::Https], false, false),
                ListenerProtocol::Passthrough => (Vec::new(), true, false),
                ListenerProtocol::Tls => (Vec::new(), true, true),
                ListenerProtocol::Tcp => (Vec::new(), false, true),
            };
            AttachedRoute { name, route, schemes, has_names, has_streams, ports, health_path: *health_path }
        })
    });
    FilterChain { name: name.into(), protocol, tls: Arc::new(tls), routes: RouteTable::build(attached.collect()) }
}
