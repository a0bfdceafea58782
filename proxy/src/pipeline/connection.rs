//! A connection as the stages see it, and its handling up to the first request.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use isthmus_model::decision::caller::{Credential, Statement, identify};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authorization::Caller;
use isthmus_model::view::{Extent, View};
use tokio::time::timeout;

use super::authorize::{self, ApplicationPort, LandingSite};
use super::classify::{DETECT_WITHIN, Detected, Detector};
use super::identify::{Peer, PeerSession};
use super::ingress_port::IngressHandshake;
use super::listener::Listener;
use super::read::Exchange;
use super::resolve::LastDestination;
use super::tunnel::Serving;
use super::{extend, run};
use crate::data_plane::DataPlane;
use crate::http::head::Authority;
use crate::http::server::{HEAD_WITHIN, PING_EVERY, PONG_WITHIN, Protocol, serve_client};
use crate::metrics::LastCount;
use crate::net::accept::Lifetime;
use crate::net::limits::ConnectionPermit;
use crate::net::socket::{ByteStream, Prefixed, Stream, set_user_timeout};
use crate::observe::pairs::LastPair;
use crate::upstream::private::PrivateUpstream;

/// How long an HTTP/2 client may leave its connection unread. A client reads its connection even while its streams wait, and it has as much
/// time to answer a ping.
const UNREAD_HTTP2_MAX: Duration = Duration::from_secs(PING_EVERY.as_secs() + PONG_WITHIN.as_secs());

/// The destinations that a connection's requests can have.
#[derive(Clone)]
pub(crate) enum Scope {
    /// Any service or permitted external host, by the authority of each request.
    Authority,
    /// One port of one service, whatever authority a request has.
    Port(ServiceName, u16, Extent),
    /// External hosts by the authority of each request, on a connection that was redirected from this address.
    Redirected(SocketAddr),
    /// The ingress routes, with the result of the client's handshake.
    Routes(Arc<IngressHandshake>),
    /// The service for which a data plane opened the session.
    Session(Arc<PeerSession>, LandingSite),
    /// The application beside this sidecar, called at its own port.
    Application(Arc<ApplicationPort>),
}

/// A client's connection, or a data plane's session, as its requests see it.
pub(crate) struct Connection {
    pub(crate) plane: DataPlane,
    pub(crate) listener: Arc<Listener>,
    pub(crate) peer: Peer,
    pub(crate) scope: Scope,
    pub(crate) last: LastDestination,
    pub(crate) counted: LastCount,
    pub(crate) paired: LastPair,
    /// Whether a CONNECT opened it. Such a connection takes no further CONNECT.
    pub(crate) is_within_connect: bool,
    /// The instance that this CONNECT has named. Each request looks it up, because a name may move to another address.
    pub(crate) named_instance: Option<Box<Authority>>,
    pub(crate) private: PrivateUpstream,
    pub(crate) life: Lifetime,
    /// Its permit from the listener's connection limit; also held by tunnels that outlive it. `None` if it is counted
    /// elsewhere.
    pub(crate) permit: Option<Arc<ConnectionPermit>>,
}

impl Connection {
    /// Creates the inner connection of a CONNECT tunnel on this one.
    pub(super) fn inner_connection(&self, scope: Scope, permit: Option<Arc<ConnectionPermit>>) -> Self {
        Self {
            plane: self.plane.clone(),
            listener: self.listener.clone(),
            peer: self.peer.clone(),
            scope,
            last: LastDestination::default(),
            counted: LastCount::default(),
            paired: LastPair::default(),
            is_within_connect: true,
            named_instance: None,
            private: PrivateUpstream::default(),
            life: self.life.clone(),
            permit,
        }
    }

    /// Returns the verified certificate of a client from outside.
    pub(super) fn client_certificate(&self) -> Option<&HeaderValue> {
        if let Scope::Routes(ingress) = &self.scope { ingress.certificate.as_ref() } else { None }
    }

    /// Returns the verified identity of the caller, on the landing side.
    pub(super) fn caller(&self) -> Option<&SpiffeId> {
        match (&self.scope, &self.peer) {
            (Scope::Session(session, _), _) => Some(session.peer.id()),
            (_, Peer::Istio(_, id)) => Some(id),
            _ => None,
        }
    }

    /// Returns the caller of `exchange`, or of opaque bytes, as policies see it.
    pub(super) fn identify_caller<'a>(&'a self, view: &'a View, exchange: Option<&'a Exchange>) -> Caller<'a> {
        let credential = match (&self.scope, &self.peer) {
            (Scope::Session(session, _), _) => Credential::Federation(session.peer.id()),
            (_, Peer::Istio(_, id)) => Credential::Istio(id),
            _ => Credential::None,
        };
        let statement = exchange.map(|exchange| Statement {
            client: exchange.client_address.or_else(|| authorize::client_of(self, exchange.request.headers())),
            ingress: exchange.ingress.as_ref().map(|objects| objects.to_str().unwrap_or_default()),
        });
        identify(view, credential, self.peer.other_end(), statement.unwrap_or_default())
    }

    /// Whether this is the caller's side.
    pub(super) fn is_for_callers(&self) -> bool {
        matches!(self.scope, Scope::Authority | Scope::Redirected(_) | Scope::Port(..) | Scope::Routes(_))
    }

    /// Reports to the gateway that this client calls the workload in plaintext.
    pub(super) fn note_plaintext(&self) {
        if let Some(client) = self.peer.address() {
            self.plane.note_plaintext(client);
        }
    }

    /// Awaits `waiting` while the connection counts as pending. `None` if newer connections displace it, or its
    /// listener drains.
    pub(crate) async fn while_pending<T>(&self, waiting: impl Future<Output = T>) -> Option<T> {
        match &self.permit {
            Some(permit) => permit.mark_pending().wait_pending(waiting, &self.life.drain, self.plane.metrics()).await,
            None => Some(waiting.await),
        }
    }

    /// Awaits `detecting`, which lasts while both sides are silent. The connection counts as pending only for
    /// [`DETECT_WITHIN`], because a client may open connections long before it uses them.
    pub(crate) async fn while_detecting<T>(&self, detecting: impl Future<Output = T>) -> Option<T> {
        let mut detecting = pin!(detecting);
        match self.while_pending(timeout(DETECT_WITHIN, detecting.as_mut())).await? {
            Ok(detected) => Some(detected),
            Err(_) => Some(detecting.await),
        }
    }

    /// Whether plug-ins, JWT rules or routes apply to this connection's requests for `port`. That is the service's port
    /// on the caller's side, and the application's on the landing side. Access policies are left out, because they also
    /// apply to opaque bytes.
    pub(super) fn inspects_requests(&self, port: u16) -> bool {
        let has_rules = match &self.scope {
            Scope::Port(name, ..) => {
                self.plane.view().services.get(name).is_some_and(|service| service.routes.for_port(port).is_some())
            }
            _ => authorize::checks_tokens(self, port),
        };
        has_rules || extend::has_plugins_for(self, port)
    }

    /// Serves a client that speaks HTTP, in whichever version.
    pub(crate) fn serve_http(self, stream: Stream) -> Serving {
        self.serve_negotiated(None, stream)
    }

    /// Serves an HTTP client. If ALPN `negotiated` a version, the client must speak it (RFC 7301 §3.2).
    pub(crate) fn serve_negotiated(self, negotiated: Option<Protocol>, mut stream: Stream) -> Serving {
        Box::pin(async move {
            let Some(Detected { protocol, read, .. }) = self.first_bytes(&mut stream).await else { return };
            if negotiated.is_none_or(|negotiated| negotiated == protocol) {
                self.serve(protocol, Prefixed::new(read, stream)).await;
            } else {
                tracing::debug!(?negotiated, ?protocol, "a client does not speak the protocol that it negotiated");
            }
        })
    }

    /// Reads from a client that is expected to speak HTTP, until its version is known. `None` if it sends nothing in time.
    pub(super) async fn first_bytes(&self, stream: &mut Stream) -> Option<Detected> {
        let mut detector = Detector::default();
        let read = self.while_pending(detector.read_http_version(stream, HEAD_WITHIN)).await?;
        read.inspect_err(|error| tracing::debug!(%error, "a connection closed before its first request")).ok()?;
        Some(detector.into_detected())
    }

    /// Serves the requests of a client that speaks `protocol`.
    pub(crate) fn serve(self, protocol: Protocol, stream: Prefixed<Stream>) -> Serving {
        Box::pin(async move {
            if let Some(socket) = stream.socket().filter(|_| protocol == Protocol::Http2) {
                set_user_timeout(socket, UNREAD_HTTP2_MAX);
            }
            let (drain, idle) = (self.life.drain.clone(), self.listener.idle_timeout());
            let connection = Arc::new(self);
            let handle = move |request| run(connection.clone(), request);
            serve_client(stream, protocol, idle, &drain, Arc::new(handle)).await;
        })
    }
}
