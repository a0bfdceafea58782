//! The application at which a call lands.

use std::net::{IpAddr, SocketAddr};

use isthmus_model::name::ServiceName;
use isthmus_model::service::AppProtocol;

/// Which callers a sidecar admits.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Inbound {
    /// Peers of the federation, over mutual TLS.
    #[default]
    Strict,
    /// Also plaintext connections to the application's ports, while clients migrate into the mesh. They are redirected
    /// here; the original destination gives their port, and distinguishes them from peers.
    Permissive,
}

/// The workload of a sidecar.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Workload {
    /// The workload's address in the cluster's endpoints.
    pub address: IpAddr,
    /// Its address of the other family, if it has both.
    pub other_address: Option<IpAddr>,
    /// The address to connect to the application at: `address`, or a loopback address if it listens only there. It then
    /// sees its callers as loopback too.
    pub application: IpAddr,
    /// Which callers it admits.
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

    /// Returns this workload with its two addresses swapped, for the listener of the other family.
    pub(crate) fn in_other_family(self) -> Option<Self> {
        let address = self.other_address?;
        let application = if self.application == self.address { address } else { self.application };
        Some(Self { address, other_address: Some(self.address), application, ..self })
    }

    /// Its addresses, the called one first. A Service may list only one of them, and a pod answers at both.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        [self.address].into_iter().chain(self.other_address)
    }

    /// Whether plaintext clients may reach `port`. If the application listens on loopback only, the port must be a
    /// service's (`is_known`); otherwise the sidecar would expose private ports to the network.
    pub(crate) fn takes_plaintext(&self, port: u16, is_known: bool) -> bool {
        !self.own_ports.contains(&port) && (is_known || self.application == self.address)
    }
}

/// The destination of a session's requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LandingSite {
    /// The sidecar's workload.
    Workload(Workload),
    /// Any ready instance of the own cluster that has no sidecar.
    Gateway,
}

/// The port of the application beside this sidecar, from which a connection was redirected.
pub(crate) struct ApplicationPort {
    /// The services that are known to be on the port.
    pub(crate) services: Vec<ServiceName>,
    /// The address by which the cluster knows the workload.
    pub(crate) address: IpAddr,
    /// Its address of the other family, if it has both.
    pub(crate) other_address: Option<IpAddr>,
    /// The application's listening address.
    pub(crate) application: SocketAddr,
    pub(crate) protocol: AppProtocol,
}
