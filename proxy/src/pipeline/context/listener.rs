//! A listener as the stages see it: its role, and the state that its connections share.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use isthmus_identity::tls::ClientAuth;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::rules::http::Scheme;
use isthmus_model::view::{Extent, View};
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use super::{ClientSources, DownstreamPeer, Error, IngressSecurity, Workload};
use crate::agent::ANSWER_WITHIN;
use crate::data_plane::DataPlane;
use crate::http::h2::SESSION_ALPN;
use crate::http::h2::signals::MOVE_ALPN;
use crate::lifecycle::drain::SessionDrain;
use crate::lifecycle::moves::MoveOffers;
use crate::metrics::{Direction, DirectionLabels};
use crate::net::copy::IDLE_MAX;
use crate::net::limits::{ConnectionLimit, ConnectionPermit, ListenerLimits};
use crate::net::original_source::OriginalSourceConnector;
use crate::net::preface::LoadBalancers;
use crate::upstream::passthrough::Passthrough;

/// How long a workload or a client without a sidecar may leave its response unread: Envoy's stream idle timeout.
const UNREAD_MAX: Duration = Duration::from_secs(300);
/// How long an external client may leave its response unread: nginx's `send_timeout`.
const UNREAD_PUBLIC_MAX: Duration = Duration::from_secs(60);
/// How long another data plane may leave data unread. Its session carries the responses of many clients.
pub(crate) const UNREAD_PEER_MAX: Duration = Duration::from_secs(30);
/// The timeout for looking up an address outside `service_cidrs`. The gateway answers within milliseconds.
const OTHERS_WAIT_MAX: Duration = Duration::from_millis(250);

/// Which hosts outside the federation a workload's redirected connections may reach.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum OutboundPolicy {
    /// Any host.
    #[default]
    AllowAny,
    /// Only the hosts that a ServiceEntry lists.
    RegistryOnly,
}

impl OutboundPolicy {
    fn is_registry_only(self, view: &View) -> bool {
        self == Self::RegistryOnly || view.egress.as_ref().is_some_and(|egress| egress.registry_only)
    }

    /// Checks a call against the egress hosts of the workload's Istio `Sidecar` resource. `hosts` returns the
    /// destination's host names.
    pub(crate) fn check_egress(
        self,
        plane: &DataPlane,
        namespace: Option<&Label>,
        hosts: impl FnOnce() -> Vec<String>,
        port: u16,
    ) -> Result<(), Error> {
        let view = plane.view();
        let Some(egress) = view.egress.as_ref().filter(|_| self.is_registry_only(&view)) else { return Ok(()) };
        let own = plane.identity().id();
        let hosts = hosts();
        let own = own.as_ref().and_then(SpiffeId::as_workload).map(|workload| &workload.namespace);
        if hosts.iter().any(|host| egress.lists(own, namespace, host, port)) {
            return Ok(());
        }
        Err(Error::denied(format!("the Sidecar object of this workload does not list {} in egress.hosts", hosts[0])))
    }

    /// Checks a call of a service, like [`check_egress`](Self::check_egress).
    pub(crate) fn check_service(self, plane: &DataPlane, service: &ServiceName, port: u16) -> Result<(), Error> {
        self.check_egress(plane, Some(&service.namespace), || vec![service.cluster_host(), service.host()], port)
    }
}

/// The purpose of a listener's connections.
#[derive(Clone, Debug)]
pub enum ListenerRole {
    /// Any service of the federation, for the workload beside it: by original destination, or as a forward proxy.
    Outbound {
        /// The clients that may call with the workload's identity.
        sources: Arc<ClientSources>,
        /// The networks of service addresses. Connections to them never fall back to plaintext when the gateway does
        /// not answer.
        service_cidrs: Arc<[IpNet]>,
        /// The external hosts that the workload may call.
        policy: OutboundPolicy,
    },
    /// Any service of the federation, and permitted external hosts, as a forward proxy for clients without a sidecar.
    ForwardProxy {
        /// The clients that may use the proxy.
        sources: Arc<ClientSources>,
    },
    /// One port of one service, at a gateway's virtual address, for clients without a sidecar.
    Service {
        /// The service.
        name: ServiceName,
        /// The service's port, or the instance's port with [`Extent::Instance`].
        port: u16,
        /// The instances that the address selects.
        extent: Extent,
    },
    /// The sidecar's workload, for peers, and in permissive mode for plaintext clients.
    Inbound(Workload),
    /// The ingress: external clients, whose traffic follows the Gateways' routes.
    Ingress {
        /// The source of its protocol, certificates and routes.
        security: IngressSecurity,
        /// The load balancers in front of the listener.
        load_balancers: Arc<LoadBalancers>,
        /// The idle timeout of a request and its response.
        idle_timeout: Duration,
    },
}

impl ListenerRole {
    pub(crate) fn direction(&self) -> Direction {
        match self {
            Self::Outbound { .. } | Self::ForwardProxy { .. } | Self::Service { .. } => Direction::Outbound,
            Self::Inbound(_) => Direction::Inbound,
            Self::Ingress { .. } => Direction::Ingress,
        }
    }

    pub(crate) fn security(&self) -> Option<&IngressSecurity> {
        if let Self::Ingress { security, .. } = self { Some(security) } else { None }
    }

    /// Whether an address is known to be a service's.
    pub(crate) fn has_services_at(&self, address: IpAddr) -> bool {
        let Self::Outbound { service_cidrs, .. } = self else { return false };
        service_cidrs.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// The timeout for the gateway's lookup of `address`. It is short for an address outside known `service_cidrs`: a
    /// connection to a database, for example, must not depend on a gateway.
    pub(crate) fn answer_within(&self, address: IpAddr) -> Duration {
        let knows_networks = matches!(self, Self::Outbound { service_cidrs, .. } if !service_cidrs.is_empty());
        if knows_networks && !self.has_services_at(address) { OTHERS_WAIT_MAX } else { ANSWER_WITHIN }
    }

    pub(crate) fn unread_max(&self) -> Duration {
        match self {
            Self::Outbound { .. } | Self::ForwardProxy { .. } | Self::Service { .. } => UNREAD_MAX,
            Self::Inbound(_) => UNREAD_PEER_MAX,
            Self::Ingress { .. } => UNREAD_PUBLIC_MAX,
        }
    }
}

/// A listener, as its connections see it.
pub(crate) struct Listener {
    pub(crate) role: ListenerRole,
    port: u16,
    trusted_proxies: Vec<IpNet>,
    pub(crate) tls: Option<TlsAcceptor>,
    /// The limit on concurrent external requests.
    requests: Option<ConnectionLimit>,
    /// The reasons for refusing connections to external hosts that were logged, and when.
    pub(crate) logged: Mutex<HashMap<String, Instant>>,
    pub(crate) passthrough: Passthrough,
    /// The services that the sidecar's workload has left.
    pub(crate) drain: SessionDrain,
    /// The sessions that may move to another connection at present.
    pub(crate) offers: MoveOffers,
    pub(crate) callers: OriginalSourceConnector,
    /// Time from a request to its response headers.
    pub(crate) latency: Histogram,
}

impl Listener {
    pub(crate) fn new(plane: &DataPlane, role: ListenerRole, trusted_proxies: Vec<IpNet>, port: u16) -> Self {
        let is_inbound = matches!(role, ListenerRole::Inbound(_));
        let tls =
            is_inbound.then(|| plane.identity().server_config(ClientAuth::Required, &[SESSION_ALPN, b"h2", MOVE_ALPN]));
        let requests = role.security().map(|security| match security {
            IngressSecurity::Gateway { shared, port, .. } => shared.requests.for_gateway(port.gateway.as_ref()),
            _ => ConnectionLimit::new(ListenerLimits::ingress_requests(plane.client_limits()), Gauge::default()),
        });
        let tls = tls.map(TlsAcceptor::from);
        let latency = plane.metrics().latency.get_or_create(&DirectionLabels { direction: role.direction() }).clone();
        Self {
            role,
            port,
            trusted_proxies,
            tls,
            requests,
            logged: Default::default(),
            passthrough: Passthrough::default(),
            drain: SessionDrain::default(),
            offers: Default::default(),
            callers: Default::default(),
            latency,
        }
    }

    pub(crate) fn direction(&self) -> Direction {
        self.role.direction()
    }

    pub(crate) fn port(&self) -> u16 {
        self.port
    }

    /// The stream idle timeout. Only the ingress has one: as in Istio, streams within the mesh may be idle for hours.
    pub(crate) fn idle_timeout(&self) -> Option<Duration> {
        match &self.role {
            ListenerRole::Ingress { idle_timeout, .. } => Some(*idle_timeout),
            _ => None,
        }
    }

    /// Returns the idle timeout of opaque TCP connections. Only the ingress has one: within the mesh, TCP keepalive
    /// detects dead connections.
    pub(crate) fn tcp_idle_timeout(&self) -> Option<Duration> {
        matches!(self.role, ListenerRole::Ingress { .. }).then_some(IDLE_MAX)
    }

    /// The scheme that its clients use.
    pub(crate) fn scheme(&self) -> Scheme {
        self.role.security().map_or(Scheme::Http, IngressSecurity::scheme)
    }

    /// Whether the listener's clients may call only services and listed hosts. A `Sidecar` object can add this
    /// restriction, but not lift it.
    pub(crate) fn is_restricted(&self, view: &View) -> bool {
        self.outbound_policy().is_registry_only(view)
    }

    pub(crate) fn outbound_policy(&self) -> OutboundPolicy {
        if let ListenerRole::Outbound { policy, .. } = self.role { policy } else { OutboundPolicy::RegistryOnly }
    }

    /// Whether to trust the `X-Forwarded-*` fields from a proxy at `address`.
    pub(crate) fn trusts_proxy(&self, address: IpAddr) -> bool {
        self.trusted_proxies.iter().any(|network| network.contains(&address))
    }

    /// Takes a permit for an external request, if those are limited.
    pub(crate) fn request_permit(&self, peer: &DownstreamPeer) -> Result<Option<Arc<ConnectionPermit>>, Error> {
        let (Some(requests), DownstreamPeer::Address(source)) = (&self.requests, peer) else { return Ok(None) };
        let permit = requests.try_admit(*source);
        permit.map(|permit| Some(Arc::new(permit))).map_err(|_| Error::too_many_requests())
    }
}
