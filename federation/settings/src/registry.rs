//! The settings of a gateway as a member of the registry.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::Duration;

use isthmus_model::name::host::HostPort;
use isthmus_model::name::locality::Locality;
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::NO_ADDRESS;
use isthmus_model::registry::voters;

/// By default, a gateway is readmitted automatically for this long after its certificate expires. Sidecars have the
/// same default.
pub const READMISSION_WINDOW_DEFAULT: Duration = Duration::from_secs(90 * 24 * 3600);
/// The default snapshot transfer rate, in bytes per second: two thirds of a 100 Mbit/s link. A registry of 50,000
/// exports takes a few seconds.
pub const SNAPSHOT_RATE_DEFAULT: NonZeroU64 = NonZeroU64::new(8 << 20).expect("not zero");

/// A gateway's names and addresses, from its configuration.
#[derive(Clone, Debug)]
pub struct GatewayName {
    /// The federation.
    pub federation: FederationDomain,
    /// The cluster.
    pub cluster: ClusterName,
    /// Its name within the cluster.
    pub gateway: Label,
    /// The cluster's locality.
    pub locality: Locality,
    /// The east-west address, for other gateways.
    pub east_west: SocketAddr,
    /// All advertised host names and addresses of the east-west port; empty if `east_west` is the only one.
    pub advertised: Vec<HostPort>,
    /// The control address for the cluster's sidecars, if it is known.
    pub control: Option<SocketAddr>,
}

/// The timeouts of a join.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct JoinTimeouts {
    /// The timeout for a join attempt at one gateway, including the time that the registry takes to commit.
    pub attempt: Duration,
    /// How long a join keeps retrying unresponsive gateways.
    pub deadline: Duration,
}

/// A gateway's addresses, as recorded in the registry.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GatewayAddresses {
    /// The one address that gateways of every version dial.
    pub east_west: SocketAddr,
    /// All names and addresses; empty if `east_west` is the only one.
    pub advertised: Vec<HostPort>,
}

impl GatewayAddresses {
    /// Creates the addresses of a gateway that advertises `hosts`. `east_west`, if set, is one of `hosts`.
    #[must_use]
    pub fn new(east_west: Option<SocketAddr>, mut hosts: Vec<HostPort>) -> Self {
        if matches!(hosts.as_slice(), [HostPort::Address(_)]) {
            hosts.clear();
        }
        Self { east_west: east_west.unwrap_or(NO_ADDRESS), advertised: hosts }
    }
}

/// Raft's timeouts on a fast network. They are scaled up when the round-trip time exceeds half of `heartbeat`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The time within which a replica should respond. Heartbeats are sent every 1.5 times this duration.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout.
    pub election_max: Duration,
}

impl Default for Timing {
    /// With these defaults, a failed leader is replaced within four seconds.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1_500),
            election_max: Duration::from_millis(3_000),
        }
    }
}

/// The operator's settings for voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voting {
    /// The maximum number of voters: 1, 3, 5 or 7.
    pub voters_max: usize,
    /// How long a voter may be unresponsive before it is replaced, which restores the registry's fault tolerance.
    pub replace_after: Duration,
}

impl Default for Voting {
    /// Ten minutes suffice for a gateway to return from an upgrade or a move.
    fn default() -> Self {
        Self { voters_max: voters::VOTERS_DEFAULT, replace_after: Duration::from_secs(600) }
    }
}
