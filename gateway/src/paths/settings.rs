//! The operator's settings for paths.

use std::net::SocketAddr;

use isthmus_config::GatewayConfig;
use isthmus_model::decision::paths::SidecarPath;
use isthmus_model::name::host::HostPort;

/// The settings for indirect paths, with their defaults filled in.
#[derive(Clone)]
pub(crate) struct Settings {
    pub(super) relays: bool,
    pub(super) is_relayed: bool,
    pub(super) has_no_address: bool,
    pub(super) sidecars: SidecarPath,
    /// Whether the cluster joined with version 0.3.0 or later. Only then are indirect paths on by default, so that an
    /// upgrade never bypasses a firewall.
    pub(crate) is_new: bool,
    /// The address at which the cluster's data planes reach the control port. The IP is unspecified if it must be
    /// derived from their connections.
    pub(super) control: SocketAddr,
    /// The addresses of `join.peers`.
    pub(super) join_peers: Vec<HostPort>,
}

impl Settings {
    /// `control` is the bound address of the control port.
    pub(crate) fn new(config: &GatewayConfig, is_new: bool, control: SocketAddr) -> Self {
        Self {
            relays: config.east_west.relay,
            is_relayed: config.east_west.relayed.unwrap_or(is_new),
            has_no_address: config.has_no_address(),
            sidecars: config.east_west.sidecars.unwrap_or(if is_new { SidecarPath::Auto } else { SidecarPath::Direct }),
            is_new,
            control: config.control_contact().unwrap_or(control),
            join_peers: config.join.peers.clone(),
        }
    }
}
