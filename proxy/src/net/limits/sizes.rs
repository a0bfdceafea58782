//! The sizes of the limits, for each kind of listener.

use isthmus_model::rules::tenancy::ElasticLimit;
use isthmus_settings::limits::{ClientLimits, PUBLIC_CONNECTIONS_MAX};

use crate::metrics::Direction;

/// The limit on one Gateway's connections, and separately on its requests. The gap between `per_user_max` and
/// `total_max` is reserved for other Gateways during a flood.
pub(super) const GATEWAY_LIMIT: ElasticLimit = ElasticLimit { per_user_max: 16_384, total_max: 20_480 };
/// The limit for all Gateways of a namespace, so that a namespace cannot use up the reserve by creating many Gateways.
pub(super) const NAMESPACE_LIMIT: ElasticLimit = ElasticLimit { per_user_max: 18_432, ..GATEWAY_LIMIT };

/// The connection limits of one listener.
#[derive(Clone, Copy, Debug)]
pub struct ListenerLimits {
    /// The maximum number of connections. Each costs some tens of kilobytes when busy.
    pub total: usize,
    /// The maximum number of connections from one source, so that no source takes them all. It is close to `total`,
    /// because all callers behind a gateway share the gateway's address.
    pub per_source: usize,
    /// The maximum number of connections that are waiting for their handshake or first data.
    pub pending: usize,
    /// The maximum number of pending connections from one source. Above it, the source's oldest is closed.
    pub pending_per_source: usize,
}

impl ListenerLimits {
    /// The limits of a public listener. One source can take half of the pending slots. That suffices when all sidecars
    /// of a cluster reconnect through one NAT address, because a handshake takes only two round trips.
    pub const PUBLIC: Self =
        Self { total: PUBLIC_CONNECTIONS_MAX, per_source: 12_288, pending: 1_024, pending_per_source: 512 };
    /// The limits of a sidecar's outbound listener. Its only source is the local workload, which may open thousands of
    /// connections before it sends any data. Pending connections are therefore evicted only near the per-source limit.
    const OUTBOUND: Self = {
        let pending = Self::PUBLIC.per_source - Self::PUBLIC.pending;
        Self { pending, pending_per_source: pending, ..Self::PUBLIC }
    };

    /// Returns the limits on connections of external clients.
    #[must_use]
    pub const fn for_ingress(clients: ClientLimits) -> Self {
        Self { per_source: clients.connections, pending_per_source: 128, ..Self::PUBLIC }
    }

    /// Returns the limits on concurrent requests of external clients.
    #[must_use]
    pub const fn ingress_requests(clients: ClientLimits) -> Self {
        Self { total: 16_384, per_source: clients.requests, pending: 0, pending_per_source: 0 }
    }

    /// Returns the limits for all Gateways together, each of which has [a share](super::ConnectionLimit::for_gateway).
    #[must_use]
    pub const fn for_all_gateways(self) -> Self {
        Self { total: GATEWAY_LIMIT.total_max, ..self }
    }

    /// Returns the limits on TCP connections to one service from clients without a sidecar. `connections` is the total.
    #[must_use]
    pub const fn for_service(connections: usize, clients: ClientLimits) -> Self {
        Self { total: connections, per_source: clients.connections, pending: 0, pending_per_source: 0 }
    }

    /// Returns the limits for a port whose connections always stay pending: above `connections`, a new connection
    /// evicts the oldest. [`wait_for_permit`](super::ConnectionLimit::wait_for_permit) waits until the evicted
    /// connection has closed.
    #[must_use]
    pub const fn evicting_oldest(connections: usize) -> Self {
        let total = 2 * connections;
        Self { total, per_source: total, pending: connections, pending_per_source: connections }
    }

    /// Returns the limits for a data plane's listener in `direction`.
    #[must_use]
    pub const fn for_direction(direction: Direction) -> Self {
        match direction {
            Direction::EastWest | Direction::Relay | Direction::Control | Direction::Inbound => Self::PUBLIC,
            Direction::Ingress => Self::for_ingress(ClientLimits::DEFAULT),
            Direction::Outbound => Self::OUTBOUND,
        }
    }
}
