//! The rules of the mesh: routes, access policies, traffic policies, plug-ins and telemetry. A gateway builds them from
//! its cluster's objects, and data planes apply them. They stay in their cluster, so the registry knows none of them.
//!
//! They are not a crate of their own: the view contains them, so nearly every crate would still wait for both to
//! compile.
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `path`, `selector`, `server_tls`, `tenancy`, `text` | values that rules are made of; the trusted namespaces |
//! | `pattern`, `quota`, `traffic` | string matchers; the division of rate limits; traffic policies |
//! | `http`, `subsets` | routes and their destinations |
//! | `authentication`, `external`, `ingress`, `residency` | JWTs, external hosts, ingress listeners, data residency |
//! | `authorization`, `plugin`, `telemetry` | access policies, plug-ins, and settings of logs and traces |

pub mod authentication;
pub mod authorization;
pub mod external;
pub mod http;
pub mod ingress;
pub mod path;
pub mod pattern;
pub mod plugin;
pub mod quota;
pub mod residency;
pub mod selector;
pub mod server_tls;
pub mod subsets;
pub mod telemetry;
pub mod tenancy;
pub mod text;
pub mod traffic;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::name::{NameError, NamespacedName};
use crate::service::AppProtocol;

/// The latest version ("form") of the format of routing and authorization rules. A sidecar reports the version that it
/// supports, and gets only rules that this version can express. Otherwise it would ignore unknown conditions, and admit
/// more than a policy allows.
pub const FORM: u32 = 9;
/// The form of the [last release](crate::LAST_RELEASE). Gateways and sidecars refuse a peer with an earlier one.
pub const EARLIEST_FORM: u32 = 8;

/// Route kinds in order of precedence: the Gateway API's, then Istio's.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RouteKind {
    /// `GRPCRoute`.
    Grpc,
    /// `HTTPRoute`.
    Http,
    /// `TLSRoute`: connections, by TLS server name (SNI).
    Tls,
    /// `TCPRoute`: connections.
    Tcp,
    /// Istio's `VirtualService`. Its rules have a different order of precedence, so it applies only where no other kind
    /// does.
    Virtual,
}

impl RouteKind {
    /// All kinds.
    pub const ALL: [Self; 5] = [Self::Grpc, Self::Http, Self::Tls, Self::Tcp, Self::Virtual];
    /// The Gateway API's kinds.
    pub const GATEWAY_API: [Self; 4] = [Self::Grpc, Self::Http, Self::Tls, Self::Tcp];

    /// Returns the kind's name in manifests.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Grpc => "GRPCRoute",
            Self::Http => "HTTPRoute",
            Self::Tls => "TLSRoute",
            Self::Tcp => "TCPRoute",
            Self::Virtual => "VirtualService",
        }
    }

    /// Whether this kind routes opaque connections rather than requests.
    #[must_use]
    pub fn is_for_connections(self) -> bool {
        matches!(self, Self::Tls | Self::Tcp)
    }

    /// Whether its routes apply to ports of this protocol.
    #[must_use]
    pub fn applies_to(self, protocol: AppProtocol) -> bool {
        applies(self.is_for_connections(), protocol)
    }
}

/// Whether connection routes (if `for_connections`) or request routes apply to ports of this protocol.
fn applies(for_connections: bool, protocol: AppProtocol) -> bool {
    match protocol {
        AppProtocol::Tcp => for_connections,
        AppProtocol::Http | AppProtocol::Http2 => !for_connections,
        AppProtocol::Detect => true,
    }
}

/// The key of a route. Routes of different kinds can have the same name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct RouteName {
    /// Its kind.
    pub kind: RouteKind,
    /// Its namespace and name.
    pub name: NamespacedName,
}

impl TryFrom<String> for RouteName {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        let (kind, name) = text.split_once(' ').unwrap_or_default();
        let kind = RouteKind::ALL.into_iter().find(|known| known.text() == kind);
        let kind = kind.ok_or_else(|| NameError::Service(text.clone()))?;
        Ok(Self { kind, name: name.to_owned().try_into()? })
    }
}

impl From<RouteName> for String {
    fn from(name: RouteName) -> Self {
        name.to_string()
    }
}

impl fmt::Display for RouteName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind.text(), self.name)
    }
}
