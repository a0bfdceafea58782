//! The data plane's listeners: the clients of each, and the purpose of its connections.
//!
//! | role | peer | destination from | `X-Forwarded-*` |
//! | --- | --- | --- | --- |
//! | outbound port of a sidecar | own workload | original address, or authority | passed on |
//! | forward proxy of a gateway | address | authority | written anew |
//! | virtual address of a service | address | the address | written anew |
//! | ingress | address | the backend of a route | written anew |
//! | inbound port of a sidecar | SPIFFE ID | server name and `:authority` | passed on, with `X-Forwarded-Client-Cert` |
//! | inbound port, in plaintext | address | original port | written anew |
//! | inbound port, from a sidecar of Istio | SPIFFE ID | original port | as inbound |
//! | east-west port, for instances without a sidecar | SPIFFE ID | server name and `:authority` | as inbound |
//!
//! The `X-Forwarded-*` fields from a proxy that the operator trusts are kept.

mod external;
mod ingress;
mod istio;
mod serve;

use std::net::SocketAddr;
use std::sync::Arc;

use ipnet::IpNet;
pub use serve::{serve_plaintext, serve_terminated};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::data_plane::DataPlane;
use crate::net::accept::{AcceptedConnection, AddressKind, BindError, LimitedListener};
use crate::net::limits::{ConnectionLimit, ListenerLimits};
use crate::pipeline::context::Listener;
pub use crate::pipeline::context::{
    ChainCertificates, ClientSources, GatewayPorts, Inbound, InboundTarget, IngressSecurity, ListenerRole,
    OutboundPolicy, Workload,
};

/// A bound listener.
pub struct BoundListener {
    accepting: LimitedListener,
    plane: DataPlane,
    role: ListenerRole,
    trusted_proxies: Vec<IpNet>,
    /// The port that clients call.
    port: u16,
    /// Whether the sidecar is ready; `None` if it always is.
    ready: Option<watch::Receiver<bool>>,
}

impl BoundListener {
    /// Binds. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// When the address cannot be listened on.
    pub fn bind(address: SocketAddr, plane: DataPlane, role: ListenerRole) -> Result<Self, BindError> {
        // A service's address is virtual: it is routed to the machine, and no interface has it.
        let owner =
            if matches!(role, ListenerRole::Service { .. }) { AddressKind::RoutedRange } else { AddressKind::Machine };
        Ok(Self::new(LimitedListener::bind_with_kind(address, owner, role.direction())?, plane, role))
    }

    /// Serves the connections of `accepting`.
    #[must_use]
    pub fn new(accepting: LimitedListener, plane: DataPlane, role: ListenerRole) -> Self {
        let port = accepting.local_addr().port();
        Self { accepting, plane, role, trusted_proxies: Vec::new(), port, ready: None }
    }

    /// Counts this listener's connections against `limit`, which other listeners share.
    #[must_use]
    pub fn with_shared_limit(self, limit: ConnectionLimit) -> Self {
        Self { accepting: self.accepting.with_connection_limit(limit), ..self }
    }

    /// Keeps the `X-Forwarded-*` fields of requests that come from these networks.
    #[must_use]
    pub fn with_trusted_proxies(self, trusted_proxies: Vec<IpNet>) -> Self {
        Self { trusted_proxies, ..self }
    }

    /// Sets the port that clients call, where it differs from the bound one.
    #[must_use]
    pub fn called_at(self, port: u16) -> Self {
        Self { port, ..self }
    }

    /// Refuses peers while the sidecar is not `ready`. In strict mode the port is closed, so that the gateway's probe
    /// fails and the instance gets no requests. In permissive mode it stays open for plaintext clients, once the
    /// policies are known.
    #[must_use]
    pub fn while_ready(self, ready: watch::Receiver<bool>) -> Self {
        let is_strict = matches!(&self.role, ListenerRole::Inbound(workload) if workload.inbound == Inbound::Strict);
        let accepting = if is_strict { self.accepting.only_while(ready.clone()) } else { self.accepting };
        Self { accepting, ready: Some(ready), ..self }
    }

    /// The bound address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.accepting.local_addr()
    }

    /// Serves until `shutdown`, then lets requests in flight finish.
    pub async fn serve(self, shutdown: CancellationToken) {
        let Self { mut accepting, plane, role, trusted_proxies, port, ready } = self;
        let metrics = plane.metrics().clone();
        let own = |limits| Some(ConnectionLimit::with_gauge(limits, role.direction(), &metrics));
        let limit = match &role {
            ListenerRole::ForwardProxy { .. } => own(ListenerLimits::PUBLIC),
            ListenerRole::Ingress { security: IngressSecurity::Gateway { shared, port, .. }, .. } => {
                Some(shared.connections.for_gateway(port.gateway.as_ref()))
            }
            ListenerRole::Ingress { .. } => own(ListenerLimits::for_ingress(plane.client_limits())),
            _ => None,
        };
        if let Some(limit) = limit {
            accepting = accepting.with_connection_limit(limit);
        }
        let workload = if let ListenerRole::Inbound(workload) = &role { Some(workload.address) } else { None };
        let listener = Arc::new(Listener::new(&plane, role, trusted_proxies, port));
        let handle = |mut accepted: AcceptedConnection| {
            if let Some(drain) = plane.gateway_drain() {
                accepted.life = accepted.life.listed_in(drain.connections());
            }
            let is_ready = ready.as_ref().is_none_or(|ready| *ready.borrow());
            listener.clone().serve_connection(plane.clone(), is_ready, accepted)
        };
        let following = async {
            match workload {
                Some(address) => listener.drain.track_services(plane.watch_view(), address).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            () = accepting.run(&metrics, shutdown, handle) => {}
            () = following => {}
        }
    }
}
