//! A workload's redirected connections to addresses that are no service's.
//!
//! With the policy `allow_any`, a connection passes untouched unless an entry has its host, with rules or as HTTP,
//! whose requests are counted. With `registry_only`, it is closed unless an entry has its host. The host is the one in
//! the first request or in the ClientHello. A connection that names none is recognized by its address.

mod by_address;

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use by_address::find_external_host;
use bytes::{Bytes, BytesMut};
use isthmus_model::service::OPAQUE_PORTS;
use isthmus_model::view::{Service, View};
use tokio::io::AsyncReadExt;
use tokio::time::{Instant, timeout};

use crate::data_plane::DataPlane;
use crate::http::head::{Authority, HTTP_PORT};
use crate::http::server::{DownstreamProtocol, HEAD_BYTES_MAX, HEAD_WITHIN};
use crate::metrics::{FailureReason, ReasonLabels};
use crate::net::accept::AcceptedConnection;
use crate::net::copy::IDLE_MAX;
use crate::net::preface::Preface;
use crate::net::socket::{BoxedStream, Prefixed};
use crate::net::tcp::TcpStream;
use crate::observe::pairs::CalledDestination;
use crate::pipeline::classify::{Detected, Detector, is_tls};
use crate::pipeline::context::{Connection, ConnectionScope, DownstreamPeer, Error, Listener};
use crate::pipeline::external::ExternalCall;
use crate::pipeline::{abort_of_passthrough, resolve, route, tunnel};
use crate::upstream::passthrough::FlowTuple;

/// The timeout for the rest of a ClientHello. It also delays other clients whose first bytes look like one.
const HELLO_WITHIN: Duration = Duration::from_secs(5);
/// The maximum number of distinct refusals to log. Each is logged once, because refused applications usually retry.
const REFUSALS_LOGGED_MAX: usize = 256;
/// The age at which a logged refusal makes room for others.
const REFUSAL_LOGGED_FOR: Duration = Duration::from_secs(24 * 3600);

/// A connection, with the bytes that were read from it put back.
struct SniffedConnection {
    protocol: DownstreamProtocol,
    is_tls: bool,
    /// The host that the client names.
    named: Option<Authority>,
    /// The entry at the connection's address, if it had to be searched because the server may speak first.
    found: Option<ExternalCall>,
    stream: BoxedStream,
}

impl Listener {
    /// Serves a connection that was redirected from `original`.
    pub(super) async fn serve_egress(
        self: Arc<Self>,
        plane: DataPlane,
        original: SocketAddr,
        accepted: AcceptedConnection,
    ) {
        let AcceptedConnection { stream, peer, life, permit } = accepted;
        let abort = abort_of_passthrough(&plane, original);
        let view = plane.view();
        let flow = FlowTuple::new(peer, original);
        let is_restricted = self.is_restricted(&view);
        let rules = view.outside.rules_at(original.port());
        let called = |call: Option<ExternalCall>| {
            call.map_or(CalledDestination::Passthrough, |call| CalledDestination::External(call.name()))
        };
        // Without rules, a connection is read only for the host's name in metrics. That must not delay a server that
        // speaks first.
        let is_listed = view.outside.has_port(original.port());
        let is_free = !is_restricted && rules.is_none();
        let may_pass = (is_restricted && self.is_instance(&plane, &view, original))
            || (is_free && (!is_listed || OPAQUE_PORTS.contains(&original.port())));
        let at_address =
            (may_pass && is_listed).then(|| ExternalCall::by_original_address(&view.outside, original)).flatten();
        // A long connection must not keep this view in memory.
        drop(view);
        if may_pass {
            self.passthrough.forward(plane.observer(), flow, called(at_address), stream, abort).await;
            return drop(permit);
        }
        let scope = ConnectionScope::Redirected(original);
        let connection =
            self.clone().new_connection(plane.clone(), DownstreamPeer::OwnWorkload, scope, life, Arc::new(permit));
        let opening = open(&plane, stream, original, is_restricted, rules);
        let Some(Ok(opening)) = connection.while_detecting(opening).await else { return };
        let SniffedConnection { protocol, is_tls, named, found, stream } = opening;
        let is_for_proxy = named.is_none() && protocol == DownstreamProtocol::Http1;
        let is_nameless = named.is_none() && protocol == DownstreamProtocol::Bytes;
        let mut call =
            found.map_or_else(|| resolve::resolve_redirected(&plane.view(), named, original, is_restricted), Ok);
        if call.is_err() && is_nameless && !is_free {
            match find_external_host(&plane, original, is_restricted).await {
                Ok(found) => call = found.map_or(call, Ok),
                Err(error) if !is_tls => return self.log_refusal(&error),
                Err(_) => {}
            }
        }
        let has_rules = call.as_ref().is_ok_and(|call| call.entry.has_rules(&call.port));
        let is_counted = protocol != DownstreamProtocol::Bytes && !is_for_proxy;
        let is_counted = is_counted && call.as_ref().is_ok_and(|call| call.port.protocol.is_http());
        // Only the requests of an HTTP/2 connection show their hosts.
        let may_be_listed =
            protocol == DownstreamProtocol::Http2 && (rules == Some(true) || has_http(&plane.view(), original.port()));
        if !(is_restricted || has_rules || is_counted || may_be_listed) {
            return self.passthrough.forward(plane.observer(), flow, called(call.ok()), stream, abort).await;
        }
        let is_opaque =
            call.as_ref().is_ok_and(|call| call.original.is_some() && (is_for_proxy || !call.port.protocol.is_http()));
        if protocol != DownstreamProtocol::Bytes && !is_opaque {
            return connection.serve_http(stream).await;
        }
        let forwarded = async { self.forward(&connection, flow, call?, is_tls, stream).await };
        if let Err(error) = forwarded.await {
            plane.metrics().refused.get_or_create(&ReasonLabels { reason: FailureReason::Policy }).inc();
            self.log_refusal(&error);
        }
    }

    /// Whether `address` is that of an instance of a service that the workload may call.
    fn is_instance(&self, plane: &DataPlane, view: &View, address: SocketAddr) -> bool {
        view.services.values().any(|service: &Arc<Service>| {
            let there = service.endpoints.iter().filter(|instance| instance.address == address.ip());
            let mut ports = there.flat_map(|instance| &instance.ports).filter(|(_, own)| **own == address.port());
            ports.any(|(port, _)| self.outbound_policy().check_service(plane, &service.name, *port).is_ok())
        })
    }

    /// Forwards a connection's bytes as the entry of `call` says.
    async fn forward(
        &self,
        connection: &Connection,
        flow: FlowTuple,
        mut call: ExternalCall,
        is_tls: bool,
        stream: BoxedStream,
    ) -> Result<(), Error> {
        let plane = &connection.plane;
        let entry = call.entry.clone();
        let port = call.port.number;
        self.outbound_policy().check_egress(plane, entry.namespace.as_ref(), || vec![call.host.clone()], port)?;
        let mut routed_services = None;
        if let Some(rule) = entry.routes.find_connection_rule(port, is_tls.then_some(call.host.as_str())) {
            let backend = route::pick_backend(plane, rule)?;
            if backend.external.is_none() {
                return tunnel::to_backend(connection, rule, backend, port, stream).await;
            }
            routed_services = route::routed_services(None, rule, backend);
            call = route::resolve_external(plane, backend, port, Some(&call))?.for_subset(backend.subset.as_ref())?;
        }
        tunnel::forward_to_host(connection, &call, routed_services, flow, is_tls, stream).await
    }

    /// Logs why a connection was closed, once for each reason.
    fn log_refusal(&self, error: &Error) {
        let reason = error.to_string();
        let mut logged = self.logged.lock();
        let now = Instant::now();
        if logged.len() >= REFUSALS_LOGGED_MAX {
            logged.retain(|_, at| now - *at < REFUSAL_LOGGED_FOR);
        }
        if logged.len() < REFUSALS_LOGGED_MAX && !logged.contains_key(&reason) {
            tracing::warn!(reason, "closed a connection of the workload to an external host");
            logged.insert(reason, now);
        }
    }
}

/// Whether an entry declares `port` as HTTP.
fn has_http(view: &View, port: u16) -> bool {
    view.outside.entries().filter_map(|(_, entry)| entry.port(port)).any(|port| port.protocol.is_http())
}

/// Reads until the client has named its host, or will not. If an entry takes requests at the port, a silent client may
/// be one that connects ahead of time, and is awaited: its requests must not pass without their TLS.
async fn open(
    plane: &DataPlane,
    mut stream: TcpStream,
    original: SocketAddr,
    is_restricted: bool,
    rules: Option<bool>,
) -> io::Result<SniffedConnection> {
    // If only metrics need the host, the connection waits neither for DNS nor for a slow client.
    let needs_host = is_restricted || rules.is_some();
    let takes_requests = rules == Some(true);
    let mut detector = Detector::default();
    detector.client_first(&mut stream).await?;
    let mut found = None;
    if detector.is_silent() && needs_host {
        found = find_external_host(plane, original, is_restricted)
            .await
            .ok()
            .flatten()
            .filter(|call| !(call.port.protocol.is_http() && takes_requests));
        if found.is_none() && takes_requests {
            timeout(IDLE_MAX, stream.has_data()).await??;
        }
    }
    let may_speak_first = detector.is_silent() && (found.is_some() || !(is_restricted || takes_requests));
    if needs_host && !may_speak_first {
        detector.client_only(&mut stream).await?;
    }
    let Detected { protocol, read, .. } = detector.into_detected();
    let is_tls = is_tls(&read);
    let port = original.port();
    if protocol == DownstreamProtocol::Http1 {
        let (read, named) = timeout(HEAD_WITHIN, first_host(read, &mut stream)).await??;
        return Ok(SniffedConnection { protocol, is_tls, named, found, stream: Box::new(Prefixed::new(read, stream)) });
    }
    let mut stream = Prefixed::new(read, stream);
    let mut preface = Preface::new(&mut stream, HELLO_WITHIN);
    let named = if is_tls { preface.server_name().await.ok().map(|host| Authority { host, port }) } else { None };
    Ok(SniffedConnection { protocol, is_tls, named, found, stream: Box::new(Prefixed::new(preface.rest(), stream)) })
}

/// Reads the head of the first request. Returns the bytes, and its `Host`, unless it is meant for a proxy at that
/// address.
async fn first_host(read: Bytes, stream: &mut TcpStream) -> io::Result<(Bytes, Option<Authority>)> {
    let mut head = BytesMut::from(read);
    let mut searched = 0_usize;
    while !head[searched.saturating_sub(2)..].windows(2).any(|two| two == b"\n\r" || two == b"\n\n") {
        searched = head.len();
        if searched > HEAD_BYTES_MAX || stream.read_buf(&mut head).await? == 0 {
            break;
        }
    }
    let text = String::from_utf8_lossy(&head);
    let mut lines = text.trim_start().lines().take_while(|line| !line.is_empty());
    let is_direct =
        lines.next().and_then(|line| line.split(' ').nth(1)).is_some_and(|target| target.starts_with(['/', '*']));
    let host = lines.filter_map(|line| line.split_once(':')).find(|(name, _)| name.eq_ignore_ascii_case("host"));
    let named = host.filter(|_| is_direct).and_then(|(_, host)| Authority::parse(host.trim(), Some(HTTP_PORT)).ok());
    Ok((head.freeze(), named))
}
