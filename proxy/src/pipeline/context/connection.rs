//! The per-connection state that the pipeline stages use.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use http::{HeaderMap, HeaderValue};
use isthmus_model::access::caller::{ForwardedClient, PeerCredential, identify};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authorization::Caller;
use isthmus_model::view::{Extent, View};

use super::{
    ApplicationPort, DownstreamPeer, Exchange, InboundTarget, IngressHandshake, LastDestination, Listener, PeerSession,
};
use crate::data_plane::DataPlane;
use crate::http::fields::client_address;
use crate::http::head::Authority;
use crate::metrics::LastCount;
use crate::net::accept::Lifetime;
use crate::net::limits::ConnectionPermit;
use crate::observe::pairs::LastPair;
use crate::upstream::private::PrivateUpstream;

/// The destinations that a connection's requests can have.
#[derive(Clone)]
pub(crate) enum ConnectionScope {
    /// Each request's authority selects the destination: any service, or a permitted external host.
    Authority,
    /// All requests go to one port of one service, regardless of their authority.
    Port(ServiceName, u16, Extent),
    /// Each request's authority selects an external host. Holds the redirected connection's original destination.
    Redirected(SocketAddr),
    /// The ingress routes select the destination. Holds the result of the client's handshake.
    Routes(Arc<IngressHandshake>),
    /// The service for which a data plane opened the session.
    Session(Arc<PeerSession>, InboundTarget),
    /// The application beside this sidecar, called at its own port.
    Application(Arc<ApplicationPort>),
}

/// The state that all requests on a client's connection, or on a data plane's session, share.
pub(crate) struct Connection {
    pub(crate) plane: DataPlane,
    pub(crate) listener: Arc<Listener>,
    pub(crate) peer: DownstreamPeer,
    pub(crate) scope: ConnectionScope,
    pub(crate) last_destination: LastDestination,
    pub(crate) last_count: LastCount,
    pub(crate) last_pair: LastPair,
    /// Whether this connection runs inside a CONNECT tunnel. A nested CONNECT is refused.
    pub(crate) is_within_connect: bool,
    /// The instance named by the enclosing CONNECT. It is resolved for each request, because its address may change.
    pub(crate) named_instance: Option<Box<Authority>>,
    pub(crate) private: PrivateUpstream,
    pub(crate) life: Lifetime,
    /// The permit from the listener's connection limit, shared with tunnels that outlive the connection. `None` if the
    /// connection is counted elsewhere.
    pub(crate) permit: Option<Arc<ConnectionPermit>>,
}

impl Connection {
    /// Creates the inner connection of a CONNECT tunnel on this one.
    pub(crate) fn inner_connection(&self, scope: ConnectionScope, permit: Option<Arc<ConnectionPermit>>) -> Self {
        Self {
            plane: self.plane.clone(),
            listener: self.listener.clone(),
            peer: self.peer.clone(),
            scope,
            last_destination: LastDestination::default(),
            last_count: LastCount::default(),
            last_pair: LastPair::default(),
            is_within_connect: true,
            named_instance: None,
            private: PrivateUpstream::default(),
            life: self.life.clone(),
            permit,
        }
    }

    /// Returns the verified certificate of a client from outside.
    pub(crate) fn client_certificate(&self) -> Option<&HeaderValue> {
        if let ConnectionScope::Routes(ingress) = &self.scope { ingress.certificate.as_ref() } else { None }
    }

    /// Returns the verified identity of the caller of an inbound connection.
    pub(crate) fn caller(&self) -> Option<&SpiffeId> {
        match (&self.scope, &self.peer) {
            (ConnectionScope::Session(session, _), _) => Some(session.peer.id()),
            (_, DownstreamPeer::Istio(_, id)) => Some(id),
            _ => None,
        }
    }

    /// Returns the caller as authorization policies see it. `exchange` is `None` for an opaque connection.
    pub(crate) fn identify_caller<'a>(&'a self, view: &'a View, exchange: Option<&'a Exchange>) -> Caller<'a> {
        let forwarded = exchange.map(|exchange| ForwardedClient {
            client: self.forwarded_client(exchange),
            ingress: exchange.ingress.as_ref().map(|objects| objects.to_str().unwrap_or_default()),
        });
        self.identify_forwarder(view, forwarded.unwrap_or_default())
    }

    /// Returns the address of the original client that a request claims to have.
    pub(crate) fn forwarded_client(&self, exchange: &Exchange) -> Option<IpAddr> {
        exchange.client_address.or_else(|| original_client_ip(self, exchange.request.headers()))
    }

    /// Like [`identify_caller`](Self::identify_caller), with the caller's claims about the original client.
    pub(crate) fn identify_forwarder<'a>(&'a self, view: &'a View, forwarded: ForwardedClient<'a>) -> Caller<'a> {
        let credential = match (&self.scope, &self.peer) {
            (ConnectionScope::Session(session, _), _) => PeerCredential::Federation(session.peer.id()),
            (_, DownstreamPeer::Istio(_, id)) => PeerCredential::Istio(id),
            _ => PeerCredential::None,
        };
        identify(view, credential, self.peer.remote_address(), forwarded)
    }

    /// Whether this is an outbound or ingress connection, rather than an inbound one.
    pub(crate) fn is_caller_side(&self) -> bool {
        matches!(
            self.scope,
            ConnectionScope::Authority
                | ConnectionScope::Redirected(_)
                | ConnectionScope::Port(..)
                | ConnectionScope::Routes(_)
        )
    }

    /// Reports to the gateway that this client calls the workload in plaintext.
    pub(crate) fn report_plaintext_client(&self) {
        if let Some(client) = self.peer.unauthenticated_address() {
            self.plane.note_plaintext(client);
        }
    }

    /// Awaits `waiting` with the connection marked as pending. Returns `None` if the connection is evicted or its
    /// listener has stopped waiting for new connections to begin.
    pub(crate) async fn while_pending<T>(&self, waiting: impl Future<Output = T>) -> Option<T> {
        match &self.permit {
            Some(permit) => {
                permit.mark_pending().wait_pending(waiting, &self.life.close_pending, self.plane.metrics()).await
            }
            None => Some(waiting.await),
        }
    }
}

/// The address of an unauthenticated client, also behind trusted proxies.
pub(crate) fn original_client_ip(connection: &Connection, headers: &HeaderMap) -> Option<IpAddr> {
    let trusts = |proxy| connection.listener.trusts_proxy(proxy);
    connection.peer.unauthenticated_address().map(|peer| client_address(headers, peer, trusts))
}
