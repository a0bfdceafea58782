//! One entry of the external hosts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::name::Label;
use crate::rules::http::{HostPattern, ServiceRoutes};
use crate::rules::server_tls::ServerTls;
use crate::rules::traffic::TrafficPolicy;
use crate::service::AppProtocol;

/// An entry: external hosts, their ports, and the rules for calls to them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ExternalHost {
    /// The hosts.
    pub hosts: Vec<HostPattern>,
    /// The ports, by number.
    pub ports: Vec<ExternalPort>,
    /// The servers of the hosts. If empty, DNS resolves the hosts' names.
    #[serde(alias = "addresses")]
    pub endpoints: Vec<ExternalEndpoint>,
    /// The addresses by which clients call the hosts, beside their names.
    pub virtual_addresses: Vec<IpNet>,
    /// Whether a redirected connection goes to the address that the client chose, if it may call any (`resolution:
    /// NONE`).
    pub keeps_address: bool,
    /// Whether the hosts may be on loopback addresses, as in a federation on one machine.
    pub allow_loopback: bool,
    /// The namespace of the ServiceEntry.
    pub namespace: Option<Label>,
    /// The namespaces whose clients may use this entry; `None` for all.
    pub clients: Option<Arc<[Label]>>,
    /// The routes of a VirtualService for the hosts.
    pub routes: ServiceRoutes,
    /// The ports and endpoints of each subset. A subset has no subsets.
    pub subsets: BTreeMap<Label, Arc<Self>>,
}

impl ExternalHost {
    /// Whether calls to `port` are not the same as they would be without a mesh.
    #[must_use]
    pub fn has_rules(&self, port: &ExternalPort) -> bool {
        port.tls.is_some()
            || port.traffic.is_some()
            || port.target != port.number
            || !self.routes.routes().is_empty()
            || !self.is_resolved()
    }

    /// Whether clients reach the hosts' own addresses, as DNS gives them.
    fn is_resolved(&self) -> bool {
        self.endpoints.is_empty() && (self.virtual_addresses.is_empty() || self.keeps_address)
    }

    /// Returns the port that clients call as `number`.
    #[must_use]
    pub fn port(&self, number: u16) -> Option<&ExternalPort> {
        self.ports.iter().find(|port| port.number == number)
    }

    /// Whether `address` is one of its virtual addresses or endpoints.
    #[must_use]
    pub fn is_at(&self, address: IpAddr) -> bool {
        self.virtual_addresses.iter().any(|network| network.contains(&address))
            || self.endpoints.iter().any(|endpoint| endpoint.address.parse() == Ok(address))
    }
}

/// A port of an external host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalPort {
    /// The port that clients call.
    pub number: u16,
    /// The port that the data plane connects to, unless the endpoint has its own.
    pub target: u16,
    /// The protocol: plaintext HTTP, or opaque TCP.
    pub protocol: AppProtocol,
    /// TLS origination for plaintext; `None` forwards it as it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Arc<ServerTls>>,
    /// The other settings of a DestinationRule.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traffic: Option<Arc<TrafficPolicy>>,
}

/// A server of an external host.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "StoredEndpoint")]
pub struct ExternalEndpoint {
    /// Its address, or a name that DNS resolves.
    pub address: String,
    /// Its own port for a port that clients call.
    pub ports: Vec<(u16, u16)>,
}

impl ExternalEndpoint {
    /// Returns the port to connect to.
    #[must_use]
    pub fn target(&self, port: &ExternalPort) -> u16 {
        self.ports.iter().find(|(called, _)| *called == port.number).map_or(port.target, |(_, own)| *own)
    }
}

impl From<String> for ExternalEndpoint {
    fn from(address: String) -> Self {
        Self { address, ports: Vec::new() }
    }
}

/// An endpoint in a saved catalog. Earlier releases saved only its address.
#[derive(Deserialize)]
#[serde(untagged)]
enum StoredEndpoint {
    Address(String),
    Whole { address: String, ports: Vec<(u16, u16)> },
}

impl From<StoredEndpoint> for ExternalEndpoint {
    fn from(stored: StoredEndpoint) -> Self {
        match stored {
            StoredEndpoint::Address(address) => address.into(),
            StoredEndpoint::Whole { address, ports } => Self { address, ports },
        }
    }
}
