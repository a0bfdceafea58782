//! Opaque bytes: ports that do not speak HTTP, and CONNECT tunnels.
//!
//! On the caller's side, bytes go through one CONNECT stream to the first upstream that accepts it.

mod external;
mod open;
mod watch;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
pub(super) use external::connect_to_host;
pub(crate) use external::forward_to_host;
use http::{Response, StatusCode, Version};
use isthmus_model::rules::http::{RouteBackend, RouteRule, RouteTable, Scheme};
use isthmus_model::rules::traffic::TcpSettings;
use isthmus_model::service::{AppProtocol, ServicePort};
use isthmus_model::view::Extent;
use open::{TunnelOptions, UpstreamTunnel, open, open_with};

use super::authorize::{AccessChanges, OpenCall};
use super::classify::{Detected, Detector, deny_client_bytes, guard_routed, guard_stream, is_tls, only_tls};
use super::context::{Connection, ConnectionScope, Error, Exchange, InboundTarget, ServiceDestination};
use super::route::CalledPort;
use super::serve::ServeFuture;
use super::{authorize, route};
use crate::http::fields::{DeliveryStatus, PeerFields};
use crate::http::server::{DownstreamProtocol, HEAD_WITHIN};
use crate::http::upgrade::Switched;
use crate::http::{Body, reply};
use crate::net::copy::{CloseConditions, copy};
use crate::net::limits::ConnectionPermit;
use crate::net::ports::PortsExhausted;
use crate::net::preface::Preface;
use crate::net::socket::{BoxedStream, Prefixed, reset_on_close};
use crate::observe::pairs::{CallProtocol, Pair, PairEnd};
use crate::upstream::application::{ApplicationPool, CONNECT_WITHIN};

/// Serves a client's connection for a service's port, by the protocol that the port declares.
pub(crate) fn serve(connection: Connection, destination: ServiceDestination, stream: BoxedStream) -> ServeFuture {
    if let Err(error) = connection.listener.outbound_policy().check_service(
        &connection.plane,
        &destination.service.name,
        destination.port.port,
    ) {
        // Requests get the reason as their response.
        if destination.port.protocol != AppProtocol::Tcp {
            return connection.serve_http(stream);
        }
        log_end(&destination, Err(io::Error::other(error)));
        return Box::pin(std::future::ready(()));
    }
    if let Some(by_name) = follows_routes(&destination) {
        return Box::pin(serve_routed(connection, destination, by_name, stream));
    }
    match destination.port.protocol {
        AppProtocol::Http | AppProtocol::Http2 => Box::pin(serve_declared_http(connection, destination, stream)),
        AppProtocol::Detect => detect_and_serve(connection, destination, None, stream),
        AppProtocol::Tcp => Box::pin(async move {
            // Signal a failure with a reset: the client's connection is already accepted, so it cannot be refused.
            reset_on_close(stream.socket());
            let copied = match open(&connection, &destination).await {
                Ok(opened) => opened.copy(Bytes::new(), stream).await.map_err(io::Error::other),
                Err(error) => Err(record_failed_open(&connection, &destination, error)),
            };
            log_end(&destination, copied);
            drop(connection);
        }),
    }
}

/// Serves a connection for a port that declares HTTP: as requests, unless the client begins with a ClientHello. Charts
/// call a port `http` whether or not its server is set up for TLS.
async fn serve_declared_http(connection: Connection, destination: ServiceDestination, mut stream: BoxedStream) {
    let Some(Detected { protocol, read, .. }) = connection.detect_http_version(&mut stream).await else { return };
    let is_tls = is_tls(&read);
    let stream = Prefixed::new(read, stream);
    if !is_tls {
        // A long connection must not keep an old version of the service in memory.
        drop(destination);
        return connection.serve(protocol, stream).await;
    }
    let copied = async {
        let port = destination.port.port;
        connection.check_tls_passthrough(port).map_err(io::Error::other)?;
        if destination.service.traffic_policy(port).tls.is_some() {
            return Err(io::Error::other("the client speaks TLS, which the data plane begins for this port"));
        }
        let fields = PeerFields { client: connection.peer.unauthenticated_address(), is_tls, ..PeerFields::default() };
        let opened = open_with(&connection.plane, &destination, &fields, TunnelOptions::DEFAULT)
            .await
            .map_err(io::Error::other)?;
        opened.copy(Bytes::new(), only_tls(Box::new(stream))).await
    };
    log_end(&destination, Box::pin(copied).await);
}

/// Returns `Some` if TCPRoutes or TLSRoutes apply to the port, with whether any of them needs the SNI. HTTP ports have
/// request routes only.
fn follows_routes(destination: &ServiceDestination) -> Option<bool> {
    let routes = &destination.service.routes;
    let ServicePort { port, protocol, .. } = destination.port;
    routes.for_connections(port, protocol).filter(|_| !protocol.is_http())
}

/// Serves a connection that follows TCPRoutes or TLSRoutes. Its bytes pass unread, even if the port declares no
/// protocol.
async fn serve_routed(
    connection: Connection,
    called: ServiceDestination,
    routes_by_sni: bool,
    mut stream: BoxedStream,
) {
    let plane = connection.plane.clone();
    let mut preface = Preface::new(&mut stream, HEAD_WITHIN);
    let server_name = if routes_by_sni {
        let Some(name) = connection.while_pending(preface.server_name()).await else { return };
        name.inspect_err(|error| tracing::debug!(%error, service = %called.service.name, "no server name")).ok()
    } else {
        None
    };
    let stream = Prefixed::new(preface.rest(), stream);
    let copied = async {
        let destination = route::of_connection(&plane, &called, server_name.as_deref()).await?;
        let opened = open(&connection, &destination).await?;
        let stream = guard_routed(Box::new(stream), &connection, destination.port.protocol);
        Ok::<_, Error>(opened.copy(Bytes::new(), stream).await)
    };
    log_end(&called, copied.await.unwrap_or_else(|error| Err(io::Error::other(error))));
}

/// Serves a connection for an external host's `port`, whose `rule` leads to the service of `backend`.
pub(crate) async fn to_backend(
    connection: &Connection,
    rule: &RouteRule,
    backend: &RouteBackend,
    port: u16,
    stream: BoxedStream,
) -> Result<(), Error> {
    let called = CalledPort { extent: Extent::Clusterset, port };
    let destination = route::backend_for_bytes(&connection.plane, None, rule, backend, called).await?;
    let stream = guard_routed(stream, connection, destination.port.protocol);
    log_end(&destination, open(connection, &destination).await?.copy(Bytes::new(), stream).await);
    Ok(())
}

/// Serves an ingress connection whose bytes are passed on unread.
pub(crate) async fn serve_ingress_passthrough(connection: Connection, routes: RouteTable, stream: BoxedStream) {
    let connection = Arc::new(connection);
    let ConnectionScope::Routes(ingress) = &connection.scope else { return };
    let plane = &connection.plane;
    let server_name = ingress.server_name.as_deref();
    let copied = async {
        let named = server_name.and_then(|name| routes.find_passthrough_rule(name));
        let (rule, gateways) = named.or_else(|| routes.find_tcp_rule()).ok_or_else(route::no_match)?;
        let call = Arc::new(OpenCall::at_ingress(&connection, AccessChanges::subscribe(&connection), gateways, None));
        authorize::ingress::authorize_connection(&connection, server_name, gateways)?;
        let called = CalledPort { extent: Extent::Clusterset, port: connection.listener.port() };
        let destination = route::connection_backend(plane, None, rule, called).await?;
        let ingress = Some(authorize::ingress::peer_header(&plane.view(), gateways));
        let fields = PeerFields { client: connection.peer.unauthenticated_address(), ingress, ..PeerFields::default() };
        drop(routes);
        let opened = open_with(plane, &destination, &fields, TunnelOptions::DEFAULT)
            .await?
            .with_idle_timeout(connection.listener.tcp_idle_timeout());
        let stream = guard_routed(stream, &connection, destination.port.protocol);
        Ok::<_, Error>(opened.or_abort(call.into_abort()).copy(Bytes::new(), stream).await)
    };
    if let Err(error) = copied.await.unwrap_or_else(|error| Err(io::Error::other(error))) {
        tracing::debug!(%error, server_name, "a connection from outside ended");
    }
}

/// Counts a client's connection for which no upstream was opened.
fn record_failed_open(connection: &Connection, destination: &ServiceDestination, error: Error) -> io::Error {
    let end = PairEnd { cluster: error.denied_in.clone(), ..PairEnd::default() };
    let pair = connection.plane.observer().outbound_pair(CallProtocol::Tcp, destination.called(), end);
    connection.connection_ends(pair, None, destination.port.port).fail(error.flag);
    io::Error::other(error)
}

fn log_end(destination: &ServiceDestination, copied: io::Result<()>) {
    if let Err(error) = copied {
        tracing::debug!(%error, service = %destination, "TCP connection ended");
    }
}

/// Serves a connection for a port without a declared protocol: as requests if it turns out to be HTTP, else as bytes.
/// `opened` is the stream to the instance, if it was opened already; otherwise it is opened when the client waits for
/// the server to speak.
fn detect_and_serve(
    connection: Connection,
    destination: ServiceDestination,
    opened: Option<UpstreamTunnel>,
    mut stream: BoxedStream,
) -> ServeFuture {
    Box::pin(async move {
        let mut detector = Detector::default();
        let detecting = async {
            let opened = match opened {
                Some(opened) => Some(opened),
                None => open_unless_http(&connection, &destination, &mut detector, &mut stream).await?,
            };
            let Some(mut opened) = opened else { return Ok(None) };
            opened.detect_protocol(&mut detector, &mut stream).await?;
            io::Result::Ok(Some(opened))
        };
        let opened = match connection.while_detecting(detecting).await {
            Some(Ok(opened)) => opened,
            Some(Err(error)) => {
                reset_on_close(stream.socket());
                return log_end(&destination, Err(error));
            }
            None => return,
        };
        let Detected { protocol, read, said } = detector.into_detected();
        let stream = Prefixed::new(read, stream);
        match opened {
            Some(opened) if protocol == DownstreamProtocol::Bytes => {
                let connection = Arc::new(connection);
                let stream = guard_stream(Box::new(stream), &connection, destination.port.port);
                log_end(&destination, opened.copy(said, stream).await);
                drop(connection);
            }
            // Requests choose their own upstreams; this stream was opened in case the server speaks first.
            opened => {
                drop(opened);
                connection.serve(protocol, stream).await;
            }
        }
    })
}

/// Opens the stream to an instance, unless `client` sends a request first.
async fn open_unless_http(
    connection: &Connection,
    destination: &ServiceDestination,
    detector: &mut Detector,
    client: &mut BoxedStream,
) -> io::Result<Option<UpstreamTunnel>> {
    detector.client_first(client).await?;
    if detector.is_http() {
        return Ok(None);
    }
    let opened = open(connection, destination).await;
    // A cluster that declares the port as HTTP refuses opaque tunnels. Keep waiting then, because a client may connect
    // long before its first request.
    let is_refused = opened.as_ref().is_err_and(|error| error.delivery == DeliveryStatus::Denied);
    if is_refused && destination.service.has_protocol_conflict(destination.port.port) {
        detector.read_client(client, HEAD_WITHIN).await?;
    }
    if detector.is_http() { Ok(None) } else { opened.map(Some).map_err(io::Error::other) }
}

/// Counts a tunnel as a connection of its own, unless it takes over the connection that it came on. An HTTP/2
/// connection can carry hundreds, each of which may hold as much as a client's connection.
fn own_permit(connection: &Connection, exchange: &Exchange) -> Result<Option<Arc<ConnectionPermit>>, Error> {
    match &connection.permit {
        Some(permit) if exchange.request.version() >= Version::HTTP_2 => {
            let another = permit.admit_same_source().map_err(|reason| {
                connection.plane.metrics().count_refusal(reason);
                Error::busy("too many connections are open here; close those that are not needed")
            })?;
            Ok(Some(Arc::new(another)))
        }
        permit => Ok(permit.clone()),
    }
}

/// Answers a client's CONNECT for a service. A tunnel to an HTTP port is served as requests, because opaque bytes could
/// forge the caller's identity. For other ports the stream is opened first, so that the client gets 200 only when bytes
/// can flow.
pub(super) async fn connect_to_service(
    connection: &Arc<Connection>,
    destination: ServiceDestination,
    exchange: &mut Exchange,
) -> Result<Response<Body>, Error> {
    let scope = ConnectionScope::Port(destination.service.name.clone(), destination.port.port, destination.extent);
    let mut within = connection.inner_connection(scope, own_permit(connection, exchange)?);
    if matches!((&connection.scope, destination.extent), (ConnectionScope::Authority, Extent::Instance(_))) {
        within.named_instance = Some(Box::new(exchange.authority(Scheme::Http)?));
    }
    let mut protocol = destination.port.protocol;
    let plane = &connection.plane;
    let routed = follows_routes(&destination);
    let opened = match routed {
        // The route needs the SNI, which the client sends only after the CONNECT's response.
        Some(true) => None,
        Some(false) => {
            let backend = route::of_connection(plane, &destination, None).await?;
            protocol = backend.port.protocol;
            Some(open(connection, &backend).await?)
        }
        None if protocol.is_http() || destination.service.has_protocol_conflict(destination.port.port) => None,
        None => Some(open(connection, &destination).await?),
    };
    let client = Switched::of(exchange.request.extensions_mut());
    connection.life.spawn(async move {
        let client = match client.into_stream().await {
            Ok(client) => client,
            Err(error) => return tracing::debug!(%error, "a CONNECT ended before it began"),
        };
        match opened {
            None => serve(within, destination, client).await,
            Some(opened) if protocol == AppProtocol::Detect && routed.is_none() => {
                detect_and_serve(within, destination, Some(opened), client).await;
            }
            Some(opened) => {
                let client = guard_routed(client, &within, protocol);
                log_end(&destination, opened.copy(Bytes::new(), client).await);
                drop(within);
            }
        }
    });
    Ok(reply::empty(StatusCode::OK))
}

/// The target of an inbound tunnel: a local application.
pub(super) struct TunnelTarget<'a> {
    /// The server's addresses, in order of preference.
    pub(super) addresses: &'a [SocketAddr],
    pub(super) protocol: AppProtocol,
    /// Returns the TLS connector for an address, or `None` for plaintext.
    pub(super) tls: &'a (dyn Fn(SocketAddr) -> Option<ApplicationPool> + Sync),
    pub(super) tcp: TcpSettings,
    /// The inbound call, whose revocation ends the tunnel.
    pub(super) call: Option<Arc<OpenCall>>,
}

/// Serves a CONNECT by connecting to the first reachable one of `addresses`. Records the connection's metrics in
/// `pair`.
pub(super) async fn connect_to_address(
    connection: &Arc<Connection>,
    TunnelTarget { addresses, protocol, tls, tcp, call }: TunnelTarget<'_>,
    exchange: &mut Exchange,
    pair: Arc<Pair>,
) -> Result<Response<Body>, Error> {
    let permit = own_permit(connection, exchange)?;
    // Only a gateway watches here for the instance leaving its service. A sidecar's workload is watched by its callers,
    // and by the gateway that forwards their sessions.
    let (caller, watched) = match &connection.scope {
        ConnectionScope::Session(_, InboundTarget::Workload(_)) => (connection.peer.remote_address(), None),
        ConnectionScope::Session(session, InboundTarget::Gateway) => (None, Some(&session.service)),
        _ => (None, None),
    };
    let mut last = Error::unavailable("the destination has no address to connect to");
    for address in addresses {
        let stream = match connection.listener.callers.connect(caller, *address, tcp.keepalive, CONNECT_WITHIN).await {
            Ok(stream) => stream,
            Err(error) => {
                last = match PortsExhausted::find_in(&error) {
                    Some(exhausted) => Error::no_local_port(exhausted),
                    None => Error::unavailable(format!("cannot connect to {address}: {error}")),
                };
                continue;
            }
        };
        let address = *address;
        let client = Switched::of(exchange.request.extensions_mut());
        let ends = connection.connection_ends(pair, Some(address), address.port());
        let abort =
            watched.and_then(|service| connection.plane.wait_for_instance_departure(service, address.ip(), true));
        let tls = tls(address);
        if let Some(call) = &call {
            call.set_application(address);
        }
        let until = CloseConditions { idle: tcp.idle_timeout, abort }.or_abort(call.map(OpenCall::into_abort));
        let undeclared = (protocol == AppProtocol::Detect).then(|| connection.clone());
        let progress = watch::instance_progress(connection, address);
        connection.life.spawn(async move {
            let flow = ends.begin();
            let copying = async {
                let client = client.into_stream().await?;
                let mut client = match undeclared {
                    Some(connection) if connection.is_http_only(address) => deny_client_bytes(client, address.port()),
                    Some(connection) => guard_stream(client, &connection, address.port()),
                    None if protocol.is_http() => only_tls(client),
                    None => client,
                };
                let stream: BoxedStream = match tls {
                    None => Box::new(stream),
                    Some(tls) => tls.start_tls(stream, DownstreamProtocol::Bytes).await?,
                };
                copy(&mut client, &mut watch::watch_server(stream, progress), until, Some(flow.bytes())).await
            };
            if let Err(error) = copying.await {
                tracing::debug!(%address, %error, "a tunnel ended");
            }
            drop(permit);
        });
        return Ok(reply::empty(StatusCode::OK));
    }
    Err(last)
}
