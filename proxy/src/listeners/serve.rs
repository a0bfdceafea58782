//! Connection handling for each kind of listener, until requests enter the pipeline.

use std::net::SocketAddr;
use std::sync::Arc;

use http::{Request, StatusCode};
use isthmus_model::access::membership::services_at;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::Extent;
use isthmus_model::view::Lookup;
use isthmus_settings::sidecar::INBOUND_PORT;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio_rustls::server::TlsStream;
use tokio_util::sync::CancellationToken;

use super::istio;
use crate::agent::ANSWER_WITHIN;
use crate::data_plane::DataPlane;
use crate::http::h2::signals::{MOVE_ALPN, Signals};
use crate::http::h2::successor::SuccessorAcceptor;
use crate::http::server::{Answering, PeerKind, REMOTE_LIVENESS_TIMEOUT, SHARED_RECORDS_MAX};
use crate::http::{RequestBody, h2, reply};
use crate::lifecycle::drain::belongs_elsewhere;
use crate::lifecycle::moves::{InboundMoves, InboundSocket};
use crate::metrics::{FailureReason, LastCount, ReasonLabels};
use crate::net::accept::{AcceptedConnection, Lifetime, Tasks};
use crate::net::limits::ConnectionPermit;
use crate::net::movable::Movable;
use crate::net::socket::{BoxedStream, cut_when_revoked, original_destination, set_user_timeout};
use crate::net::{handshake, send_queue};
use crate::observe::pairs::LastPair;
use crate::on_wake::OnWake;
use crate::pipeline::context::{
    ApplicationPort, Connection, ConnectionScope, DownstreamPeer, Inbound, InboundTarget, LastDestination, Listener,
    ListenerRole, PeerSession, ServiceDestination, UNREAD_PEER_MAX, Workload,
};
use crate::pipeline::resolve::destination_from_lookup;
use crate::pipeline::serve::ServeFuture;
use crate::pipeline::{plaintext, run, tunnel};
use crate::upstream::private::PrivateUpstream;

impl Listener {
    pub(super) fn new_connection(
        self: Arc<Self>,
        plane: DataPlane,
        peer: DownstreamPeer,
        scope: ConnectionScope,
        life: Lifetime,
        permit: impl Into<Option<Arc<ConnectionPermit>>>,
    ) -> Connection {
        Connection {
            plane,
            listener: self,
            peer,
            scope,
            last_destination: LastDestination::default(),
            last_count: LastCount::default(),
            last_pair: LastPair::default(),
            is_within_connect: false,
            named_instance: None,
            private: PrivateUpstream::default(),
            life,
            permit: permit.into(),
        }
    }

    /// Serves a connection. Each branch is boxed separately, so that a connection allocates only for its own: idle
    /// connections are most of a data plane's memory.
    pub(super) fn serve_connection(
        self: Arc<Self>,
        plane: DataPlane,
        is_ready: bool,
        accepted: AcceptedConnection,
    ) -> ServeFuture {
        set_user_timeout(&accepted.stream, self.role.unread_max());
        let client = DownstreamPeer::Address(accepted.peer.ip().to_canonical());
        if let ListenerRole::Outbound { sources, .. } | ListenerRole::ForwardProxy { sources, .. } = &self.role
            && !sources.admits_peer(accepted.peer, &accepted.stream)
        {
            plane.metrics().refused.get_or_create(&ReasonLabels { reason: FailureReason::Unlisted }).inc();
            return Box::pin(std::future::ready(()));
        }
        match &self.role {
            ListenerRole::Outbound { .. } => match original_destination(&accepted.stream) {
                Some(original) => Box::pin(self.serve_redirected(plane, original, accepted)),
                None => {
                    let AcceptedConnection { stream, life, permit, .. } = accepted;
                    let connection = self.new_connection(
                        plane,
                        DownstreamPeer::OwnWorkload,
                        ConnectionScope::Authority,
                        life,
                        Arc::new(permit),
                    );
                    connection.serve_http(Box::new(stream))
                }
            },
            ListenerRole::ForwardProxy { .. } => {
                let AcceptedConnection { stream, life, permit, .. } = accepted;
                let connection = self.new_connection(plane, client, ConnectionScope::Authority, life, Arc::new(permit));
                connection.serve_http(Box::new(stream))
            }
            ListenerRole::Service { name, port, extent } => {
                let name = name.clone();
                let port = *port;
                let extent = *extent;
                Box::pin(async move {
                    let found = match extent {
                        Extent::Instance(address) => {
                            plane.view().find_remote_instance(&name, SocketAddr::new(address, port))
                        }
                        _ => plane.find_service(&name, port).await,
                    };
                    match destination_from_lookup(&plane, found, &|| name.host(), port) {
                        Ok(found) => self.for_service(plane, client, found.for_extent(extent), accepted).await,
                        Err(error) => tracing::debug!(%error, peer = %accepted.peer, "connection closed"),
                    }
                })
            }
            ListenerRole::Inbound(workload) => {
                let workload = *workload;
                // Data planes connect to this port directly. A redirected connection was meant for the application.
                if workload.inbound == Inbound::Permissive
                    && let Some(original) = original_destination(&accepted.stream)
                {
                    if plane.view().generation == 0 {
                        tracing::debug!(peer = %accepted.peer, "the policies are not known yet: connection closed");
                        return Box::pin(std::future::ready(()));
                    }
                    return self.serve_plaintext(plane, workload, original, accepted);
                }
                // Until the sidecar is ready, the connection is closed: the peer's handshake fails, and it retries
                // elsewhere.
                if is_ready {
                    Box::pin(self.serve_peer(plane, workload, accepted))
                } else {
                    Box::pin(std::future::ready(()))
                }
            }
            ListenerRole::Ingress { .. } => Box::pin(self.serve_ingress(plane, accepted)),
        }
    }

    /// Serves an outbound connection that was redirected here from `original`.
    async fn serve_redirected(self: Arc<Self>, plane: DataPlane, original: SocketAddr, accepted: AcceptedConnection) {
        let mut found = plane.find_address(original, self.role.answer_within(original.ip())).await;
        let mut is_in_mesh = self.role.has_services_at(original.ip());
        if matches!(found, Lookup::NotFound) {
            plane.neighbours().record_departure(original.ip());
        }
        let inbound = SocketAddr::new(original.ip(), INBOUND_PORT);
        if matches!(found, Lookup::NotRequested(_))
            && !is_in_mesh
            && Box::pin(plane.neighbours().may_have_sidecar(&plane.view(), inbound, accepted.peer.ip())).await
        {
            found = plane.find_address(original, ANSWER_WITHIN).await;
            is_in_mesh = true;
        }
        match found {
            Lookup::Service(service, port) => {
                let extent = service.extent_of(original.ip());
                let destination = ServiceDestination {
                    service,
                    port,
                    extent,
                    external: None,
                    is_pinned: false,
                    routed_services: None,
                }
                .for_extent(extent);
                self.for_service(plane, DownstreamPeer::OwnWorkload, destination, accepted).await;
            }
            Lookup::NotRequested(_) if is_in_mesh => {
                tracing::warn!(%original, "no gateway answered the lookup of this service: connection closed");
            }
            // Treat an unanswered lookup as egress too, so that an unresponsive gateway does not cut the workload off
            // from destinations outside the mesh.
            Lookup::NotFound | Lookup::NotOurs | Lookup::NotRequested(_) => {
                Box::pin(self.serve_egress(plane, original, accepted)).await;
            }
            Lookup::NoSuchPort(service) => {
                tracing::debug!(service = %service.name, port = original.port(), "no such port: connection closed");
            }
        }
    }

    /// Serves a connection for one port of one service.
    fn for_service(
        self: Arc<Self>,
        plane: DataPlane,
        peer: DownstreamPeer,
        destination: ServiceDestination,
        accepted: AcceptedConnection,
    ) -> ServeFuture {
        let AcceptedConnection { stream, life, permit, .. } = accepted;
        let scope = ConnectionScope::Port(destination.service.name.clone(), destination.port.port, destination.extent);
        let connection = self.new_connection(plane, peer, scope, life, Arc::new(permit));
        tunnel::serve(connection, destination, Box::new(stream))
    }

    /// Serves a plaintext connection redirected from `original`, where the application listens. It can reach the ports
    /// that it could reach without the sidecar, and none of the sidecar's own.
    fn serve_plaintext(
        self: Arc<Self>,
        plane: DataPlane,
        workload: Workload,
        original: SocketAddr,
        accepted: AcceptedConnection,
    ) -> ServeFuture {
        let AcceptedConnection { stream, peer, life, permit } = accepted;
        let view = plane.view();
        let known = workload.addresses().find_map(|address| services_at(&view, address, original.port()));
        if !workload.allows_plaintext(original.port(), known.is_some()) {
            tracing::debug!(%peer, port = original.port(), "no port for plaintext clients: closed");
            return Box::pin(std::future::ready(()));
        }
        let (services, protocol) = known.unwrap_or((Vec::new(), AppProtocol::Detect));
        // No namespace filter is needed: a sidecar's view omits other namespaces' claims to its address.
        let promised = workload
            .addresses()
            .find_map(|address| view.declared_http_protocol(SocketAddr::new(address, original.port()), None));
        let application = SocketAddr::new(workload.application, original.port());
        let protocol = promised.unwrap_or(protocol);
        let Workload { address, other_address, .. } = workload;
        let target = Arc::new(ApplicationPort { services, address, other_address, application, protocol });
        let peer = DownstreamPeer::Address(peer.ip().to_canonical());
        let scope = ConnectionScope::Application(target.clone());
        let connection = self.new_connection(plane, peer, scope, life, Arc::new(permit));
        match connection.plane.istiod().cloned() {
            Some(istiod) => Box::pin(istio::serve(istiod, connection, target, stream)),
            None => Box::pin(plaintext::serve(connection, target, Box::new(stream))),
        }
    }

    /// Serves another data plane's connection: the TLS handshake, then the session.
    async fn serve_peer(self: Arc<Self>, plane: DataPlane, workload: Workload, accepted: AcceptedConnection) {
        let Some(tls) = self.tls.clone() else { return };
        let AcceptedConnection { stream, peer, life, permit } = accepted;
        let stream = Movable::new(InboundSocket::new(stream));
        // A completed handshake allows a graceful close, which shows the client that none of its requests was read.
        let handshake = tokio::select! {
            handshake = handshake::accept_new(&tls, stream, handshake::HANDSHAKE_WITHIN, permit.mark_pending(), plane.metrics()) => handshake,
            () = life.close_pending.cancelled() => return,
        };
        let Some(tls) = handshake else { return };
        let site = InboundTarget::Workload(workload);
        let permit = Some(Arc::new(permit));
        let source = peer.ip().to_canonical();
        let serving = async move {
            let tune = |tls: &TlsStream<Movable<InboundSocket>>| {
                let socket = tls.get_ref().0.get_ref().get_ref();
                set_user_timeout(socket, REMOTE_LIVENESS_TIMEOUT);
                socket.kernel_socket().into_iter().for_each(send_queue::tune_send_queue);
            };
            if tls.get_ref().1.alpn_protocol() == Some(MOVE_ALPN) {
                tune(&tls);
                return Box::pin(self.offers.accept_moved_connection(&plane, tls, source)).await;
            }
            let Some((mut tls, session)) = authenticate(tls, &plane, peer).await else { return };
            if !is_from_other_cluster(&session, &plane) {
                return self
                    .serve_session((with_revocation_check(tls, &session), session), plane, site, life, permit, peer)
                    .await;
            }
            tune(&tls);
            let switch = tls.get_mut().0.enable_migration();
            let (stream, signals) = Signals::wrap_stream(with_revocation_check(tls, &session), true);
            let moves = InboundMoves {
                drain: &self.drain,
                offers: &self.offers,
                plane: &plane,
                caller: session.peer.id(),
                service: &session.service,
                own: SocketAddr::new(workload.address, self.port()),
                signals,
                switch,
            };
            tokio::select! {
                biased;
                () = self.clone().serve_session((stream, session.clone()), plane.clone(), site, life, permit, peer) => {}
                never = OnWake::new(moves.run(source)) => never,
            }
        };
        // Boxed, so that an unauthenticated connection costs no more than its handshake.
        Box::pin(serving).await;
    }

    /// Serves a peer's HTTP/2 session after the TLS handshake.
    async fn serve_session(
        self: Arc<Self>,
        (stream, session): (BoxedStream, Arc<PeerSession>),
        plane: DataPlane,
        site: InboundTarget,
        life: Lifetime,
        permit: Option<Arc<ConnectionPermit>>,
        address: SocketAddr,
    ) {
        let drain = life.drain.clone();
        let ending = session.clone();
        let source = address.ip().to_canonical();
        let is_elsewhere = is_from_other_cluster(&session, &plane);
        let listener = self.clone();
        let own = plane.identity().id();
        let view_of = plane.clone();
        let successors = session.key.filter(|_| is_elsewhere).map(|key| {
            Box::new(SuccessorAcceptor::new(plane.served_sessions().clone(), key, session.peer.id().clone()))
        });
        let ends = async move {
            let leaving = async {
                match site {
                    InboundTarget::Workload(workload) if is_elsewhere => {
                        let service = &ending.service;
                        let selection = ending.selection.as_ref();
                        tokio::select! {
                            () = listener.drain.wait_for_drain(service, selection, source) => {}
                            () = belongs_elsewhere(&view_of, service, selection, workload.address) => {}
                        }
                    }
                    _ => std::future::pending().await,
                }
            };
            tokio::select! {
                () = drain.cancelled() => {}
                () = ending.trust_ended() => {}
                () = leaving => {}
            }
        };
        let listener = self.clone();
        let peer = session.clone();
        let connection = Arc::new(self.new_connection(
            plane,
            DownstreamPeer::Mesh(source),
            ConnectionScope::Session(session, site),
            life,
            permit,
        ));
        let handle = move |request: Request<RequestBody>| -> Answering {
            if listener.drain.take_notice(&request, peer.peer.id(), own.as_ref(), source) {
                return Box::pin(std::future::ready(reply::empty(StatusCode::OK)));
            }
            Box::pin(run(connection.clone(), request))
        };
        let carries = if is_elsewhere { PeerKind::OtherCluster } else { PeerKind::SameCluster };
        h2::server::serve(stream, carries, successors, ends, Arc::new(handle)).await;
    }
}

/// Authenticates a session's peer and SNI. On failure, closes the connection and returns `None`.
async fn authenticate<S>(
    mut tls: TlsStream<S>,
    plane: &DataPlane,
    address: SocketAddr,
) -> Option<(TlsStream<S>, Arc<PeerSession>)>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let error = match PeerSession::authenticate(plane, tls.get_ref().1) {
        Ok(session) => return Some((tls, Arc::new(session))),
        Err(error) => error,
    };
    tracing::debug!(%error, peer = %address, "session refused");
    plane.metrics().count_failed_handshake(error.reason());
    // A clean close shows the peer that none of its requests was read, so it may retry them elsewhere.
    if let Err(error) = tls.shutdown().await {
        tracing::debug!(%error, peer = %address, "cannot close a refused session cleanly");
    }
    None
}

/// Wraps a session's TLS stream so that it fails when the peer's key is revoked.
fn with_revocation_check<S: AsyncRead + AsyncWrite + Unpin + Send + 'static>(
    mut tls: TlsStream<S>,
    session: &PeerSession,
) -> BoxedStream {
    tls.get_mut().1.set_buffer_limit(Some(SHARED_RECORDS_MAX));
    Box::new(cut_when_revoked(tls, session.peer.clone()))
}

fn is_from_other_cluster(session: &PeerSession, plane: &DataPlane) -> bool {
    session.peer.id().trust_domain.cluster != plane.view().site.cluster
}

/// Serves a session that a gateway terminates, for instances without a sidecar. `tls` has completed its handshake:
/// mutual TLS with ALPN `h2`, and an SNI that names a service of this cluster. `peer` is the remote address. The caller
/// of this function enforces connection limits.
pub async fn serve_terminated<S>(tls: TlsStream<S>, plane: DataPlane, peer: SocketAddr, shutdown: CancellationToken)
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let Some((tls, session)) = authenticate(tls, &plane, peer).await else { return };
    let session = (with_revocation_check(tls, &session), session);
    let role = ListenerRole::Inbound(Workload::at_address(peer.ip()));
    let listener = Arc::new(Listener::new(&plane, role, Vec::new(), 0));
    let tasks = Tasks::new(shutdown);
    listener.serve_session(session, plane, InboundTarget::Gateway, tasks.life().clone(), None, peer).await;
    // Tunnels outlive the session.
    tasks.wait_for_tasks().await;
}

/// Serves an accepted plaintext connection that was redirected from `original`, where the application of `workload`
/// listens.
pub async fn serve_plaintext(plane: DataPlane, workload: Workload, original: SocketAddr, accepted: AcceptedConnection) {
    let listener = Arc::new(Listener::new(&plane, ListenerRole::Inbound(workload), Vec::new(), original.port()));
    set_user_timeout(&accepted.stream, UNREAD_PEER_MAX);
    listener.serve_plaintext(plane, workload, original, accepted).await;
}
