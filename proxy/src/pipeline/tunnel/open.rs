//! Opens a byte stream to the first upstream of a service that accepts it.

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::{Method, Request, StatusCode, Uri};
use isthmus_decision::balancer::{AttemptObservation, CallProperties};
use isthmus_decision::failure::AttemptFailure;
use isthmus_decision::failure::FailedStep;
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_model::view::{Extent, Site};
use tokio::io::AsyncRead;
use tokio::time::Instant;

use super::watch::WatchedClient;
use crate::data_plane::DataPlane;
use crate::http::Body;
use crate::http::fields::{PeerFields, take_peer};
use crate::http::server::DownstreamProtocol;
use crate::http::upgrade::Switched;
use crate::memory;
use crate::metrics::FailureReason;
use crate::net::copy::{CloseConditions, copy};
use crate::net::limits::ConnectionPermit;
use crate::net::ports::PortsExhausted;
use crate::net::socket::{BoxedStream, ByteStream, Prefixed, connect_with_keepalive};
use crate::net::tcp::TcpStream;
use crate::observe::flow::{ConnectionEnds, DENIED};
use crate::observe::pairs::{CallProtocol, Pair, PairEnd};
use crate::pipeline::affinity::connection_key;
use crate::pipeline::authorize::{DirectCall, DirectWatch, opaque};
use crate::pipeline::classify::Detector;
use crate::pipeline::context::{Connection, Error, ServiceDestination};
use crate::pipeline::forward::{
    AttemptError, OutboundCall, TrackedClient, TurnTracker, check_delivery, no_response_error,
};
use crate::upstream::application::{ApplicationPool, CONNECT_WITHIN};
use crate::upstream::balance::Pick;
use crate::upstream::balance::attempts::{AttemptStart, Attempts, Destinations, HedgeState};
use crate::upstream::balance::circuit_breaker::{BreakerPermit, ResourceKind};
use crate::upstream::balance::outcome::no_local_port;
use crate::upstream::session::{Lease, SessionTarget};
use crate::upstream::stall::StallSignal;

/// A byte stream to an instance of a service.
pub(super) struct UpstreamTunnel {
    transport: TunnelTransport,
    /// The source and destination for the connection's metrics, which start when copying begins.
    ends: ConnectionEnds,
    /// Set if the instance has no Isthmus sidecar and another Service's `appProtocol` restricts this port to HTTP. The
    /// stream is then used only to detect whether the server speaks first.
    http_only_port: Option<u16>,
    close_conditions: CloseConditions,
    /// Set if the connection may have to end in a pause, because it may be at a standby.
    turns: Option<TurnTracker>,
    pick: Pick,
    _permit: BreakerPermit,
    _client_permit: Option<ConnectionPermit>,
}

/// The caller's wishes for an instance without a sidecar.
#[derive(Clone, Copy)]
pub(super) struct TunnelOptions {
    /// The instance to try first, unless it is ejected.
    pub(super) preferred: Option<SocketAddr>,
    pub(super) connect_timeout: Duration,
}

impl TunnelOptions {
    pub(super) const DEFAULT: Self = Self { preferred: None, connect_timeout: CONNECT_WITHIN };
}

enum TunnelTransport {
    /// A stream of a session, which stays leased, or a connection with TLS to a sidecar of Istio or an external host.
    Secured(BoxedStream, Option<Lease>),
    /// A connection to an instance without a sidecar.
    Direct(TcpStream),
}

/// The result of an attempt.
struct OpenedTransport {
    transport: TunnelTransport,
    pair: Arc<Pair>,
    /// Completes when the policies that this data plane applies for the instance end the connection.
    forbidden: Option<BoxFuture<'static, ()>>,
}

impl UpstreamTunnel {
    /// Detects the protocol from the first bytes of `client` and of the instance.
    pub(super) async fn detect_protocol<S: AsyncRead + Unpin>(
        &mut self,
        detector: &mut Detector,
        client: &mut S,
    ) -> io::Result<()> {
        let Self { transport, close_conditions: CloseConditions { abort, .. }, .. } = self;
        let detecting = async {
            match transport {
                TunnelTransport::Secured(stream, _) => detector.read_client_and_server(client, stream).await,
                TunnelTransport::Direct(stream) => detector.read_client_and_server(client, stream).await,
            }
        };
        // A pool's unused connection stays here, and would take its first calls to a place that must not get them.
        let aborted = async { if let Some(abort) = abort { abort.await } else { pending().await } };
        tokio::select! {
            biased;
            detected = detecting => detected,
            () = aborted => Err(io::Error::other("the connection's destination must not get it any more")),
        }
    }

    /// Copies to and from `client` until both sides have ended, starting with `said`, the bytes already read from the
    /// instance.
    pub(super) async fn copy(mut self, said: Bytes, client: impl ByteStream) -> io::Result<()> {
        if let Some(port) = self.http_only_port {
            return Err(io::Error::other(opaque::http_only_reason(port)));
        }
        let (stream, lease): (BoxedStream, _) = match self.transport {
            TunnelTransport::Secured(stream, lease) => (stream, lease),
            TunnelTransport::Direct(stream) => (Box::new(stream), None),
        };
        let session = lease.as_ref().map(|lease| &**lease.liveness());
        let mut client =
            WatchedClient::new(TrackedClient::new(client, self.turns), &mut self.pick, session, self.ends.port);
        let flow = self.ends.begin();
        copy(&mut client, &mut Prefixed::new(said, stream), self.close_conditions, Some(flow.bytes())).await
    }

    /// Returns the address that was dialed.
    pub(super) fn upstream(&self) -> SocketAddr {
        self.pick.key().address()
    }

    /// Returns the source address of a plaintext connection.
    pub(super) fn source(&self) -> Option<SocketAddr> {
        match &self.transport {
            TunnelTransport::Direct(stream) => stream.local_addr().ok(),
            TunnelTransport::Secured(..) => None,
        }
    }

    /// Begins TLS on a plaintext connection. A failed handshake counts against the upstream.
    pub(super) async fn start_tls(mut self, tls: Option<ApplicationPool>) -> io::Result<Self> {
        self.transport = match (self.transport, tls) {
            (TunnelTransport::Direct(stream), Some(tls)) => {
                let secured = tls.start_tls(stream, DownstreamProtocol::Bytes).await;
                let record = |_: &_| self.pick.record_ending(AttemptOutcome::ConnectionBroken);
                TunnelTransport::Secured(secured.inspect_err(record)?, None)
            }
            (unchanged, _) => unchanged,
        };
        Ok(self)
    }

    /// Also aborts the connection when `abort` completes.
    pub(super) fn or_abort(self, abort: BoxFuture<'static, ()>) -> Self {
        Self { close_conditions: self.close_conditions.or_abort(Some(abort)), ..self }
    }

    /// Sets the idle timeout to `limit`, unless the traffic policy has a shorter one.
    pub(super) fn with_idle_timeout(mut self, limit: Option<Duration>) -> Self {
        self.close_conditions.idle = self.close_conditions.idle.into_iter().chain(limit).min();
        self
    }
}

/// Returns a retriable failure. No client bytes have been sent yet, so a retry is safe after any error.
fn undelivered_failure(error: impl ToString) -> AttemptFailure {
    AttemptFailure::not_delivered(FailedStep::Connection, error)
}

fn connect_failure(error: io::Error) -> AttemptFailure {
    PortsExhausted::find_in(&error).map_or_else(|| undelivered_failure(error), no_local_port)
}

/// Opens a byte stream to `destination`, for the client of `connection`.
pub(super) async fn open(connection: &Connection, destination: &ServiceDestination) -> Result<UpstreamTunnel, Error> {
    connection.record_example(destination, None, Instant::now());
    let fields = PeerFields { client: connection.peer.unauthenticated_address(), ..PeerFields::default() };
    open_with(&connection.plane, destination, &fields, TunnelOptions::DEFAULT).await
}

/// Opens a byte stream to `destination`, for the client that `fields` describe.
pub(super) async fn open_with(
    plane: &DataPlane,
    destination: &ServiceDestination,
    fields: &PeerFields,
    options: TunnelOptions,
) -> Result<UpstreamTunnel, Error> {
    memory::admit_stream()?;
    let source = fields.client;
    // Refresh the destination, because the client may have been idle for a long time since it was resolved.
    let refreshed = destination.refreshed(&plane.view());
    let destination = refreshed.as_ref().unwrap_or(destination);
    let service = &destination.service;
    let port = destination.port.port;
    if service.is_http_only(port) {
        plane.metrics().count_refusal(FailureReason::Policy);
        return Err(Error::denied(opaque::http_only_reason(port)));
    }
    let name = &service.name;
    let limits = &service.traffic_policy(port).limits;
    let traffic = plane.balancer().port_balancer(service, port);
    let crowded = |reason| {
        plane.metrics().count_refusal(reason);
        Error::busy(format!(
            "{destination}: this client has as many connections to it as one client may have, or there are too many; close some"
        ))
    };
    let _client_permit = source
        .map(|source| traffic.permits().admit_connection(source, limits, plane.client_limits()))
        .transpose()
        .map_err(crowded)?;
    let take = |kind| {
        traffic
            .permits()
            .try_acquire(kind, limits)
            .map_err(|overflow| Error::busy(format!("{destination}: {overflow}")))
    };
    let _permit = take(ResourceKind::Connections)?;
    let _pending = take(ResourceKind::Pending)?;
    let site = &plane.view().site.clone();
    let refresh = &|| Some(destination.refreshed(&plane.view())?.service);
    let balancer = plane.balancer();
    let sessions = plane.sessions();
    let destinations = Destinations { balancer, traffic: &traffic, sessions, site, service, refresh, port, body: None };
    let affinity = connection_key(service, port, source, balancer);
    let is_usable = |key: &UpstreamKey| !traffic.decide(|state, now| state.is_ejected(key, now));
    let preferred = options.preferred.map(UpstreamKey::Local).filter(is_usable);
    let plain = CallProperties::new(service.clone(), port, &site.cluster, None);
    let mut attempts = Attempts::new(destinations, CallProperties { client: source, affinity, preferred, ..plain });
    let stall_signals = Default::default();
    let mut hedged = HedgeState::new(&stall_signals);
    let start = |start, stall_signal| {
        let (AttemptStart::New(mut pick) | AttemptStart::Resend(mut pick)) = start;
        async move {
            let opened = open_at(plane, destination, fields, options, site, &mut pick, stall_signal).await;
            (pick, opened)
        }
    };
    while let Some((mut pick, opened)) = attempts.next_result(&mut hedged, start).await {
        match opened {
            Ok(OpenedTransport { transport, pair, forbidden }) => {
                pick.record(AttemptObservation::Opened);
                let telemetry = plane.telemetry().clone();
                let upstream = Some(pick.key().address());
                let ends = ConnectionEnds { pair, telemetry, client: source, upstream, port };
                let is_direct = !matches!(transport, TunnelTransport::Secured(_, Some(_)));
                let is_promised =
                    |to: &SocketAddr| plane.view().declared_http_protocol(*to, Some(&name.namespace)).is_some();
                let http_only_port = upstream.filter(|to| is_direct && is_promised(to)).map(|to| to.port());
                let (close_conditions, turns) = close_conditions(plane, destination, &pick);
                let close_conditions = close_conditions.or_abort(forbidden);
                let tunnel = UpstreamTunnel {
                    transport,
                    ends,
                    http_only_port,
                    close_conditions,
                    turns,
                    pick,
                    _permit,
                    _client_permit,
                };
                return Ok(tunnel);
            }
            Err(AttemptError::Refused(reason)) => {
                pick.record_ending(AttemptOutcome::Refused);
                let message = format!("{destination} refuses this caller: {reason}");
                let error = Error::new(StatusCode::SERVICE_UNAVAILABLE, message);
                let denied_in = Some(pick.key().cluster().unwrap_or(&site.cluster).clone());
                return Err(if reason.flag == DENIED { Error { flag: DENIED, denied_in, ..error } } else { error });
            }
            Err(AttemptError::Failed(failure)) => attempts.record_failure(&mut pick, failure),
        }
    }
    Err(no_response_error(plane, destination, attempts.failure()))
}

/// Returns the conditions that close a connection to the instance of `pick`: the idle timeout, the end of its
/// [`OutboundCall`], and a local instance leaving its service. Other clusters watch their own instances.
fn close_conditions(
    plane: &DataPlane,
    destination: &ServiceDestination,
    pick: &Pick,
) -> (CloseConditions, Option<TurnTracker>) {
    let ServiceDestination { service, port, extent, .. } = destination;
    // A call to a pod's address is attributed to an arbitrary service of the pod, so leaving that service closes the
    // connection only if the service is headless.
    let is_balanced = !matches!(extent, Extent::Instance(_));
    let is_meant = is_balanced || service.headless.is_some();
    let abort = match pick.key() {
        UpstreamKey::Local(address) if is_meant => {
            plane.wait_for_instance_departure(&service.name, address.ip(), is_balanced)
        }
        _ => None,
    };
    let conditions = CloseConditions { idle: service.traffic_policy(port.port).tcp.idle_timeout, abort };

    let Some(call) = OutboundCall::new(plane, destination) else { return (conditions, None) };
    call.set_cluster(pick.key().cluster());
    let (ended, turns) = call.watch_connection();
    (conditions.or_abort(Some(ended)), turns)
}

/// Opens the tunnel to one upstream. Reports stalls through `stall_signal`.
async fn open_at(
    plane: &DataPlane,
    destination: &ServiceDestination,
    fields: &PeerFields,
    options: TunnelOptions,
    site: &Arc<Site>,
    pick: &mut Pick,
    stall_signal: &StallSignal,
) -> Result<OpenedTransport, AttemptError> {
    let observer = plane.observer();
    let name = &destination.service.name;
    if let (Upstream::Local(endpoint), UpstreamKey::Local(address)) = (pick.destination(), pick.key())
        && endpoint.sidecar_port.is_none()
    {
        let ingress = fields.ingress.as_ref();
        let client = fields.client;
        let call = DirectCall { destination, endpoint, ingress, client, request: None };
        return open_direct(plane, call, *address, options.connect_timeout).await;
    }
    let authority =
        plane.balancer().port_balancer(&destination.service, destination.port.port).authority(destination.port.port);
    let callee = SessionTarget { destination: pick.destination(), key: pick.key(), service: name, site };
    let lease = plane.sessions().lease_stream(callee, stall_signal).await?;
    pick.restart_timer(Instant::now().into_std());
    let mut request = Request::new(Body::empty());
    *request.method_mut() = Method::CONNECT;
    *request.uri_mut() = Uri::from(authority);
    PeerFields { peer: lease.describe_own(observer), ..fields.clone() }.write(request.headers_mut());
    // No client bytes are sent before the response, so a lost CONNECT can be repeated elsewhere.
    let mut response = lease.send(request, Some(stall_signal)).await.map_err(|error| {
        let is_session_over = lease.may_try_another(&error);
        AttemptFailure { is_session_over, ..undelivered_failure(error) }
    })?;
    check_delivery(&mut response, &lease, AttemptFailure::no_capacity)?;
    if response.status() != StatusCode::OK {
        return Err(undelivered_failure(format!("CONNECT was answered with {}", response.status())).into());
    }
    let pair = lease.workload_pair(observer, take_peer(response.headers_mut()), CallProtocol::Tcp, name);
    let stream = Switched::of(response.extensions_mut()).into_stream().await.map_err(undelivered_failure)?;
    Ok(OpenedTransport { transport: TunnelTransport::Secured(stream, Some(lease)), pair, forbidden: None })
}

/// Opens the stream at an instance without our sidecar.
async fn open_direct(
    plane: &DataPlane,
    call: DirectCall<'_>,
    address: SocketAddr,
    connect_timeout: Duration,
) -> Result<OpenedTransport, AttemptError> {
    let observer = plane.observer();
    let DirectCall { destination, endpoint, .. } = &call;
    let istio = call.istio_pool(plane).map_err(AttemptError::Refused)?;
    let watch = DirectWatch::begin(plane, &call);
    if let Some(policies) = call.policies(plane) {
        call.authorize(plane, &policies).map_err(AttemptError::Refused)?;
    }
    let keepalive = destination.service.traffic_policy(destination.port.port).tcp.keepalive;
    let stream = connect_with_keepalive(address, keepalive, connect_timeout).await.map_err(connect_failure)?;
    let (transport, instance) = match istio {
        Some(istio) => {
            let stream = istio.start_tls(stream, DownstreamProtocol::Bytes).await.map_err(undelivered_failure)?;
            (TunnelTransport::Secured(stream, None), observer.istio_instance_end(&endpoint.workload))
        }
        None => (TunnelTransport::Direct(stream), observer.local_instance_end()),
    };
    let instance = if destination.external.is_some() { PairEnd::default() } else { instance };
    let pair = observer.outbound_pair(CallProtocol::Tcp, destination.called(), instance);
    Ok(OpenedTransport { transport, pair, forbidden: watch.into_abort() })
}
