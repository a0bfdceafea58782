//! The `Gateway` objects of Istio and the Gateway API: the listeners that accept clients from outside.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::{Label, NamespacedName};
use crate::rules::RouteKind;
use crate::rules::http::HostPattern;

/// The longest path of a health check, as in Route 53.
const HEALTH_PATH_MAX: usize = 255;

/// A gateway, or a ListenerSet that adds listeners to one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IngressGateway {
    /// The creation time, in seconds since the Unix epoch.
    pub since: i64,
    /// Its listeners, in the object's order.
    pub listeners: Vec<IngressListener>,
    /// The gateway of a ListenerSet.
    pub parent: Option<NamespacedName>,
    /// The reason why none of its listeners is served.
    pub refused: Option<StatusReason>,
    /// The settings of the gateway's dedicated Service. `None` if it uses only the shared address.
    pub infrastructure: Option<Infrastructure>,
    /// The health check path, at which listeners report whether this cluster should receive a host's traffic. `Err`
    /// says why the configured path is invalid.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub health_path: Option<Result<Arc<str>, String>>,
}

/// Reads the path of a gateway's health check.
///
/// # Errors
/// If `text` is not a plain path, or is `/`, which would shadow every host's front page.
pub fn read_health_path(text: &str) -> Result<Arc<str>, String> {
    let is_plain = |c: char| c.is_ascii_alphanumeric() || "/-._~".contains(c);
    let is_path = text.starts_with('/') && (2..=HEALTH_PATH_MAX).contains(&text.len()) && text.chars().all(is_plain);
    is_path.then(|| text.into()).ok_or_else(|| {
        format!("{text:?} is not a valid health check path: use a path like /region-health, with up to {HEALTH_PATH_MAX} letters, digits and /-._~")
    })
}

/// The settings of a gateway's own Service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Infrastructure {
    /// The addresses that the gateway asks for.
    pub addresses: Vec<IpAddr>,
    /// Labels of the Service.
    pub labels: BTreeMap<String, String>,
    /// Annotations of the Service.
    pub annotations: BTreeMap<String, String>,
    /// The ConfigMap with the settings of the gateway's GatewayClass.
    #[serde(default)]
    pub class_parameters: Option<NamespacedName>,
    /// The gateway's own ConfigMaps with further settings.
    pub parameters: Vec<NamespacedName>,
}

/// A Service through which clients from outside reach the gateways' pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressService {
    /// The gateway that it belongs to; `None` if gateways share it.
    pub gateway: Option<NamespacedName>,
    /// The port that clients call → the port of the pods.
    pub ports: BTreeMap<u16, u16>,
    /// Its addresses or host names.
    pub addresses: Vec<String>,
    /// Whether the Service is reached at node addresses (`NodePort`).
    pub is_node_port: bool,
    /// The [claims](IngressListener::claim_key) of the listeners behind the Service, as last recorded by the gateways'
    /// leader.
    #[serde(default)]
    pub claims: BTreeSet<String>,
}

/// The protocol of a listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ListenerProtocol {
    /// Requests in plaintext.
    Http,
    /// Requests over TLS.
    Https,
    /// Any bytes over TLS, which ends at the gateway.
    Tls,
    /// TLS that is passed on unopened.
    Passthrough,
    /// Any bytes.
    Tcp,
}

impl ListenerProtocol {
    /// Whether clients begin with a TLS handshake.
    #[must_use]
    pub fn is_tls(self) -> bool {
        matches!(self, Self::Https | Self::Tls | Self::Passthrough)
    }

    /// Whether the gateway presents a certificate.
    #[must_use]
    pub fn is_terminated(self) -> bool {
        matches!(self, Self::Https | Self::Tls)
    }
}

/// The check of clients' certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientValidation {
    /// The objects with the authorities' certificates. Without a usable one, no client is admitted.
    pub authorities: Vec<CaBundleRef>,
    /// The clients that are admitted.
    pub mode: ClientMode,
}

/// An object with the certificates of authorities.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CaBundleRef {
    /// A ConfigMap.
    ConfigMap(NamespacedName),
    /// A Secret.
    Secret(NamespacedName),
    /// The Secret `NAME-cacert` beside this one, or this one if there is none, as in Istio. Never both: the `ca.crt` of
    /// a certificate's Secret often is the authority of servers.
    BesideSecret(NamespacedName),
}

impl CaBundleRef {
    /// Returns the object's name.
    #[must_use]
    pub fn name(&self) -> &NamespacedName {
        let (Self::ConfigMap(name) | Self::Secret(name) | Self::BesideSecret(name)) = self;
        name
    }
}

/// The clients that a listener admits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientMode {
    /// Clients with a valid certificate.
    Valid,
    /// Also those without a certificate: Istio's `OPTIONAL_MUTUAL`.
    ValidOrNone,
    /// All: the Gateway API's `AllowInsecureFallback`.
    Any,
}

/// A listener of a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressListener {
    /// Its name.
    pub name: String,
    /// Its port.
    pub port: u16,
    /// Its protocol, or the reason why the listener is not served.
    pub protocol: Result<ListenerProtocol, StatusReason>,
    /// The reason why one of its references cannot be resolved.
    pub unresolved: Option<StatusReason>,
    /// The hosts that it serves; `None` for all.
    pub host: Option<HostPattern>,
    /// The kinds of routes that it accepts.
    pub kinds: Vec<RouteKind>,
    /// The namespaces whose routes it accepts; `None` for all.
    pub namespaces: Option<BTreeSet<Label>>,
    /// Secrets with certificates and keys.
    pub secrets: Vec<NamespacedName>,
    /// The check of clients' certificates.
    #[serde(default)]
    pub clients: Option<ClientValidation>,
    /// Whether it refuses TLS 1.2.
    #[serde(default)]
    pub is_tls13_only: bool,
    /// Whether it is served at the address that gateways share.
    #[serde(default)]
    pub is_shared: bool,
    /// Whether it redirects every request to HTTPS.
    #[serde(default)]
    pub redirects: bool,
    /// The number of attached routes.
    pub routes: u32,
}

impl IngressListener {
    /// Returns a listener for all hosts and namespaces, without routes and certificates.
    #[must_use]
    pub fn new(name: String, port: u16, protocol: Result<ListenerProtocol, StatusReason>) -> Self {
        Self {
            name,
            port,
            protocol,
            unresolved: None,
            host: None,
            kinds: Vec::new(),
            namespaces: None,
            secrets: Vec::new(),
            clients: None,
            is_tls13_only: false,
            is_shared: false,
            redirects: false,
            routes: 0,
        }
    }

    /// Returns the name by which the routes of a catalog refer to a gateway's listener at `index`.
    #[must_use]
    pub fn key(gateway: &NamespacedName, index: usize) -> String {
        format!("{gateway}#{index}")
    }

    /// Returns the listener's claim to its host and port for `namespace`, such as `shop/www.example.com/443/Https`.
    /// `None` if it is not served.
    #[must_use]
    pub fn claim_key(&self, namespace: &Label) -> Option<String> {
        Some(format!("{}{}/{:?}", self.claim_prefix(namespace), self.port, self.protocol.as_ref().ok()?))
    }

    /// Returns the prefix that the listener's claim shares with claims to the same host on other ports.
    #[must_use]
    pub fn claim_prefix(&self, namespace: &Label) -> String {
        match (&self.host, &self.protocol) {
            (_, Ok(ListenerProtocol::Tcp)) => format!("{namespace}/:{}/", self.port),
            (Some(host), _) => format!("{namespace}/{host}/"),
            (None, _) => format!("{namespace}/*/"),
        }
    }

    /// Returns the hosts by which it is told apart from the other listeners of its port. Istio keeps plaintext servers
    /// apart by the hosts of their routes alone.
    #[must_use]
    pub fn distinct_host(&self) -> Option<&HostPattern> {
        self.host.as_ref().filter(|_| match self.protocol {
            Ok(ListenerProtocol::Tcp) => false,
            Ok(ListenerProtocol::Http) => self.kinds != [RouteKind::Virtual],
            _ => true,
        })
    }
}

/// The reason why something is not used, as reported in an object's status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StatusReason {
    /// The machine-readable reason, one word.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

impl StatusReason {
    /// A refusal with this reason.
    #[must_use]
    pub fn new(reason: &str, message: String) -> Self {
        Self { reason: reason.to_owned(), message }
    }
}

impl fmt::Display for StatusReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
