//! The port and TLS settings at which an external client connected, and the routes that exist there.

use std::collections::BTreeMap;
use std::sync::Arc;

use http::{HeaderValue, StatusCode};
use isthmus_identity::IngressTls;
use isthmus_model::rules::http::{RouteTable, Scheme};
use isthmus_model::view::{ChainTls, FilterChain, IngressPortName, View};
use parking_lot::RwLock;
use prometheus_client::metrics::gauge::Gauge;

use super::Error;
use crate::data_plane::DataPlane;
use crate::metrics::Direction;
use crate::net::limits::{ConnectionLimit, ListenerLimits};

/// The source of an ingress listener's protocol, certificates and routes.
#[derive(Clone, Debug)]
pub enum IngressSecurity {
    /// The ingress of `gateway.yaml`, over TLS.
    Tls {
        /// For clients, which have to ask for the name of a certificate.
        tls: IngressTls,
        /// For trusted proxies: the load balancers of AWS and Google send no server name.
        for_proxies: IngressTls,
    },
    /// The ingress of `gateway.yaml`, in plaintext.
    None,
    /// A port of Gateway objects.
    Gateway {
        /// The port.
        port: IngressPortName,
        /// Whether its clients begin with a TLS handshake.
        is_tls: bool,
        /// The state of all such ports.
        shared: Arc<GatewayPorts>,
    },
}

/// The TLS of each chain that has a usable one, with the settings from which it was made.
pub type ChainCertificates = BTreeMap<IngressPortName, BTreeMap<Arc<str>, (Arc<ChainTls>, IngressTls)>>;

/// The state that the ports of Gateway objects share. The limits do not grow with the number of ports.
#[derive(Debug)]
pub struct GatewayPorts {
    pub(crate) connections: ConnectionLimit,
    pub(crate) requests: ConnectionLimit,
    certificates: RwLock<ChainCertificates>,
}

impl GatewayPorts {
    /// Creates the state, without certificates.
    #[must_use]
    pub fn new(plane: &DataPlane) -> Self {
        Self {
            connections: ConnectionLimit::with_gauge(
                ListenerLimits::for_ingress(plane.client_limits()).for_all_gateways(),
                Direction::Ingress,
                plane.metrics(),
            ),
            requests: ConnectionLimit::new(
                ListenerLimits::ingress_requests(plane.client_limits()).for_all_gateways(),
                Gauge::default(),
            ),
            certificates: RwLock::default(),
        }
    }

    /// Replaces the certificates.
    pub fn set_certificates(&self, certificates: ChainCertificates) {
        *self.certificates.write() = certificates;
    }

    /// Returns a filter chain's TLS configuration. Old certificates are served until the new ones are loaded, but
    /// outdated client validation settings yield `None`.
    pub(crate) fn tls_for(&self, port: &IngressPortName, chain: &FilterChain) -> Option<IngressTls> {
        let all = self.certificates.read();
        let (made_from, tls) = all.get(port)?.get(&chain.name)?;
        (made_from.clients == chain.tls.clients).then(|| tls.clone())
    }
}

/// The result of an external client's handshake.
#[derive(Default)]
pub(crate) struct IngressHandshake {
    /// The SNI, in lower case.
    pub(crate) server_name: Option<String>,
    /// The name and the TLS settings of the chain that the SNI chose.
    pub(crate) chain: Option<(Arc<str>, Arc<ChainTls>)>,
    /// The client's verified certificate, as an element of `X-Forwarded-Client-Cert`.
    pub(crate) certificate: Option<HeaderValue>,
}

impl IngressSecurity {
    pub(crate) fn scheme(&self) -> Scheme {
        match self {
            Self::Tls { .. } | Self::Gateway { is_tls: true, .. } => Scheme::Https,
            Self::None | Self::Gateway { .. } => Scheme::Http,
        }
    }

    /// Returns the routes for a request to `host`.
    ///
    /// # Errors
    /// 421 if the host needs a new handshake: it has a different certificate or listener, or the client validation
    /// settings changed.
    pub(crate) fn routes_for_host(
        &self,
        view: &View,
        ingress: &IngressHandshake,
        host: &str,
    ) -> Result<RouteTable, Error> {
        let (is_covered, routes) = match self {
            Self::None => (true, view.routes.clone()),
            Self::Tls { tls, .. } => {
                let covers = |name: &str| name == host || tls.certificates.covers(name, host);
                (ingress.server_name.as_deref().is_none_or(covers), view.routes.clone())
            }
            Self::Gateway { port, .. } => {
                let Some(chain) = view.ingress_ports.get(port).and_then(|port| port.chain_for_host(host)) else {
                    return Ok(RouteTable::default());
                };
                let is_same =
                    |(name, tls): &(Arc<str>, Arc<ChainTls>)| *name == chain.name && tls.clients == chain.tls.clients;
                (ingress.chain.as_ref().is_none_or(is_same), chain.routes.clone())
            }
        };
        let misdirected = || Error::new(StatusCode::MISDIRECTED_REQUEST, "this connection is for another host");
        is_covered.then_some(routes).ok_or_else(misdirected)
    }
}
