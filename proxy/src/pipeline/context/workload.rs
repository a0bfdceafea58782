//! The workload and application that receive an inbound call.

use std::net::{IpAddr, SocketAddr};

use isthmus_model::name::ServiceName;
use isthmus_model::service::AppProtocol;

/// Which callers a sidecar admits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Inbound {
    /// Peers of the federation, over mutual TLS.
    #[default]
    Strict,
    /// Also accepts plaintext connections to the application's ports, while clients migrate into the mesh. These are
    /// redirected to the inbound listener; their original destination gives the port, and distinguishes them from mesh
    /// connections.
    Permissive,
}

/// The workload of a sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The workload's address in the cluster's endpoints.
    pub address: IpAddr,
    /// The workload's address in the other IP family, if it is dual-stack.
    pub other_address: Option<IpAddr>,
    /// The address at which the sidecar connects to the application: `address`, or loopback if the application listens
    /// only there. In that case the application also sees loopback as its callers' address.
    pub application: IpAddr,
    /// Which callers the sidecar admits.
    pub inbound: Inbound,
    /// The sidecar's own ports, which cannot be reached through the sidecar.
    pub own_ports: [u16; 4],
}

impl Workload {
    /// A workload that is known by `address`, listens there, and admits only peers of the federation.
    #[must_use]
    pub fn at_address(address: IpAddr) -> Self {
        Self { address, other_address: None, application: address, inbound: Inbound::Strict, own_ports: [0; 4] }
    }

    /// Returns this dual-stack workload with its IPv4 and IPv6 addresses swapped, for the other address family's
    /// listener.
    pub(crate) fn in_other_family(self) -> Option<Self> {
        let address = self.other_address?;
        let application = if self.application == self.address { address } else { self.application };
        Some(Self { address, other_address: Some(self.address), application, ..self })
    }

    /// Returns the workload's addresses, the called address first. A dual-stack pod serves both, even if a Service
    /// lists only one.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        [self.address].into_iter().chain(self.other_address)
    }

    /// Whether plaintext clients may reach `port`. If the application listens on loopback only, the port must be a
    /// service's (`is_known`); otherwise the sidecar would expose private ports to the network.
    pub(crate) fn allows_plaintext(&self, port: u16, is_known: bool) -> bool {
        !self.own_ports.contains(&port) && (is_known || self.application == self.address)
    }
}

/// The destination of a session's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InboundTarget {
    /// The sidecar's workload.
    Workload(Workload),
    /// Any ready instance of the own cluster that has no sidecar.
    Gateway,
}

/// The local application port that was the original destination of a redirected connection.
pub(crate) struct ApplicationPort {
    /// The services that are known to be on the port.
    pub(crate) services: Vec<ServiceName>,
    /// The address by which the cluster knows the workload.
    pub(crate) address: IpAddr,
    /// The workload's address in the other IP family, if it is dual-stack.
    pub(crate) other_address: Option<IpAddr>,
    /// The application's listening address.
    pub(crate) application: SocketAddr,
    pub(crate) protocol: AppProtocol,
}
