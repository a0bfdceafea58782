//! The operator's settings for paths.

use std::net::SocketAddr;

use isthmus_config::GatewayConfig;
use isthmus_model::links::paths::SidecarPath;
use isthmus_model::name::host::HostPort;

/// The settings for indirect paths, with their defaults filled in.
#[derive(Clone)]
pub(crate) struct PathSettings {
    pub(crate) acts_as_relay: bool,
    pub(crate) may_use_relays: bool,
    pub(crate) has_no_address: bool,
    pub(crate) sidecars: SidecarPath,
    /// The address at which the cluster's data planes reach the control port. The IP is unspecified if it must be
    /// derived from their connections.
    pub(crate) control: SocketAddr,
    /// The addresses of `join.peers`.
    pub(crate) join_peers: Vec<HostPort>,
}

impl PathSettings {
    /// `control` is the bound address of the control port.
    pub(crate) fn new(config: &GatewayConfig, control: SocketAddr) -> Self {
        Self {
            acts_as_relay: config.east_west.relay,
            may_use_relays: config.east_west.relayed.unwrap_or(true),
            has_no_address: config.has_no_address(),
            sidecars: config.east_west.sidecars.unwrap_or(SidecarPath::Auto),
            control: config.control_contact().unwrap_or(control),
            join_peers: config.join.peers.clone(),
        }
    }
}
