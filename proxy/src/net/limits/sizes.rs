//! The sizes of the limits, for each kind of listener.

use isthmus_model::rules::tenancy::ElasticLimit;
use isthmus_settings::limits::{ClientLimits, PUBLIC_CONNECTIONS_MAX};

use crate::metrics::Direction;

/// The connections, and likewise the requests, of a Gateway. The rest is a reserve for the others while it is flooded.
pub(super) const OF_GATEWAY: ElasticLimit = ElasticLimit { each: 16_384, all: 20_480 };
/// The limit for all Gateways of a namespace, which would otherwise use up the reserve by having many.
pub(super) const OF_NAMESPACE: ElasticLimit = ElasticLimit { each: 18_432, ..OF_GATEWAY };

/// Bounds of one listener.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    /// Connections in all. Each costs some tens of kilobytes when busy.
    pub total: usize,
    /// Connections of one source. A gateway's address stands for all of its callers, so this is
    /// not much lower than `total`; it keeps one source from taking all.
    pub per_source: usize,
    /// Pending connections.
    pub pending: usize,
    /// Pending connections of one source. Above it, the source's oldest is closed.
    pub pending_per_source: usize,
}

impl Limits {
    /// One source can take half of the pending connections. That suffices for a whole cluster's sidecars that reconnect through one
    /// translated address: a handshake takes two round trips.
    pub const PUBLIC: Self =
        Self { total: PUBLIC_CONNECTIONS_MAX, per_source: 12_288, pending: 1_024, pending_per_source: 512 };
    /// A sidecar's only source is the workload beside it, which may open thousands of connections before it sends on the
    /// first. Silent ones evict each other only when they leave little room for others.
    const OF_WORKLOAD: Self = {
        let pending = Self::PUBLIC.per_source - Self::PUBLIC.pending;
        Self { pending, pending_per_source: pending, ..Self::PUBLIC }
    };

    /// Connections of clients from outside.
    #[must_use]
    pub const fn for_ingress(clients: ClientLimits) -> Self {
        Self { per_source: clients.connections, pending_per_source: 128, ..Self::PUBLIC }
    }

    /// Concurrent requests of clients from outside.
    #[must_use]
    pub const fn ingress_requests(clients: ClientLimits) -> Self {
        Self { total: 16_384, per_source: clients.requests, pending: 0, pending_per_source: 0 }
    }

    /// Returns the limits for all Gateways together, each of which has [a share](super::ConnectionLimit::for_gateway).
    #[must_use]
    pub const fn for_all_gateways(self) -> Self {
        Self { total: OF_GATEWAY.all, ..self }
    }

    /// TCP connections of clients without a sidecar to one service, which may have `connections` in total.
    #[must_use]
    pub const fn of_service(connections: usize, clients: ClientLimits) -> Self {
        Self { total: connections, per_source: clients.connections, pending: 0, pending_per_source: 0 }
    }

    /// For a port whose connections are pending as long as they last: above `connections`, the newest evicts the oldest, which
    /// takes a moment to close. [`wait_for_permit`](super::ConnectionLimit::wait_for_permit) waits for that.
    #[must_use]
    pub const fn by_age(connections: usize) -> Self {
        let total = 2 * connections;
        Self { total, per_source: total, pending: connections, pending_per_source: connections }
    }

    /// For a listener of the data plane.
    #[must_use]
    pub const fn for_direction(direction: Direction) -> Self {
        match direction {
            Direction::EastWest | Direction::Relay | Direction::Control | Direction::Inbound => Self::PUBLIC,
            Direction::Ingress => Self::for_ingress(ClientLimits::DEFAULT),
            Direction::Outbound => Self::OF_WORKLOAD,
        }
    }
}
