//! Forwards a request: outbound to an upstream of the service, or inbound to the application. [`Attempts`] decides
//! whether another attempt follows.

mod admit;
mod attempt;
mod direct;
mod mirror;
mod outbound_call;
mod outgoing;
mod own_request;
mod watch;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use admit::ProtectedCall;
use attempt::{Attempt, AttemptState};
pub(super) use attempt::{AttemptError, check_delivery};
pub(super) use direct::CallAuthorizers;
use http::{Response, StatusCode};
use http_body::Body as _;
use isthmus_decision::failure::{AttemptFailure, Delivery};
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_decision::overload::instances_asked_max;
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_model::name::ClusterName;
use isthmus_model::rules::http::RouteRule;
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::{Service, Site};
use mirror::MirrorContext;
pub(super) use outbound_call::{OutboundCall, TrackedClient, TurnTracker};
use outgoing::UpstreamRequest;
pub(crate) use own_request::OwnRequest;
use tokio::time::{Instant, sleep};
use watch::RespondingAttempt;

use super::affinity;
use super::authorize::{OpenCall, opaque};
use super::context::{
    Connection, ConnectionScope, Error, Exchange, InboundTarget, NO_CAPACITY, RequestPeer, RequestRecord,
    ServiceDestination, original_client_ip,
};
use super::route::CalledPort;
use crate::data_plane::DataPlane;
use crate::http::Body;
use crate::http::absolute_form::strip_response;
use crate::http::deadline::BodyDeadline;
use crate::http::fields::DeliveryStatus;
use crate::http::grpc_web::is_grpc_web;
use crate::http::replay::Replay;
use crate::observe::pairs::CallProtocol;
use crate::upstream::application::{AppError, ApplicationPool, PoolSettings};
use crate::upstream::balance::attempts::{AttemptStart, Attempts, Destinations, HedgeState};
use crate::upstream::balance::circuit_breaker::ResourceKind;
use crate::upstream::istio::IstioServer;
use crate::upstream::private::PrivateUpstream;

/// The pause between the rounds of attempts of a detached request. It allows five rounds at most.
const REDELIVERY_PAUSE: Duration = Duration::from_millis(200);

/// Sends a request to a service, with the timeouts and retries of the `rule` that sends it there.
pub(super) async fn to_service(
    connection: &Connection,
    destination: &ServiceDestination,
    exchange: &mut Exchange,
    rule: Option<&RouteRule>,
    call_authorizers: CallAuthorizers,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    opaque::check_outbound_connect(connection, destination, rule.is_some(), exchange)?;
    let plane = &connection.plane;
    let service = &destination.service;
    let port = destination.port.port;
    let host =
        &|| format!("{}:{port}", destination.external.as_deref().map_or_else(|| service.name.host(), Into::into));
    let client = connection.peer.unauthenticated_address();
    let client_address = original_client_ip(connection, exchange.request.headers());
    let speaks_http2 = exchange.prefers_http2;
    let headers = exchange.mirror_headers.take();
    let (mut outgoing, mut received) = UpstreamRequest::new(connection, exchange, destination.port.protocol, host);
    outgoing.watched_upload = OutboundCall::watch_upload(plane, destination, &mut received);
    outgoing.client_address = client_address;
    outgoing.authorizers = Some((connection, call_authorizers));
    outgoing.apply_rule(rule);
    // Dropped here, so that it takes no memory while the request is in flight.
    if received.is_end_stream() {
        drop(received);
    } else {
        Box::pin(outgoing.buffer_body(received)).await?;
    }
    if let Some(rule) = rule.filter(|rule| !rule.mirrors.is_empty()) {
        let called = CalledPort { extent: destination.extent, port };
        mirror::send(plane, rule, &MirrorContext { client, speaks_http2, headers, called }, &outgoing);
    }
    let kept = service.traffic_policy(port).affinity.as_ref().and_then(|affinity| {
        affinity::AffinityKey::from_request(affinity, outgoing.head, service, client_address, plane.balancer())
    });
    outgoing.client = kept.as_ref().map(|client| client.key);
    let protocol = Some(record.protocol());
    let sent = loop {
        match send_with_retries(plane, client, destination, &outgoing, protocol, &mut record.other).await {
            Err(error) if may_redeliver(&outgoing, &error) => {}
            sent => break sent,
        }
        Box::pin(sleep(REDELIVERY_PAUSE)).await;
    };
    let upload = outgoing.watched_upload.as_ref();
    let response = sent.map_err(|error| upload.and_then(|call| call.ending_error()).unwrap_or(error))?;
    let mut response =
        OutboundCall::watch_response(plane, destination, upload, record.other.cluster.as_ref(), response);
    if let Some(client) = kept {
        client.set_cookie(&mut response);
    }
    Ok(match outgoing.deadline.zip(rule.and_then(|rule| rule.timeout)).filter(|_| !response.body().is_end_stream()) {
        Some((deadline, timeout)) => {
            response.map(|body| body.until(BodyDeadline::new(deadline, timeout, outgoing.body.upload())))
        }
        None => response,
    })
}

/// Whether a request that has reached no instance gets another round of attempts. A detached one does, because its
/// client will not repeat it. One that was refused for overload does not.
fn may_redeliver(outgoing: &UpstreamRequest<'_>, error: &Error) -> bool {
    error.delivery == DeliveryStatus::NotSent
        && error.flag != NO_CAPACITY
        && outgoing.body.is_intact()
        && outgoing.detached_until().is_some_and(|until| Instant::now() + REDELIVERY_PAUSE < until)
}

/// Sends a prepared request, with retries, and returns the response.
async fn send_with_retries(
    plane: &DataPlane,
    client: Option<IpAddr>,
    destination: &ServiceDestination,
    outgoing: &UpstreamRequest<'_>,
    protocol: Option<CallProtocol>,
    other: &mut RequestPeer,
) -> Result<Response<Body>, Error> {
    let view = plane.view();
    let refreshed = destination.refreshed(&view);
    let destination = refreshed.as_ref().unwrap_or(destination);
    let site = view.site.clone();
    drop(view);
    let service = &destination.service;
    let port = destination.port.port;
    let traffic = &plane.balancer().port_balancer(service, port);
    let authority = &traffic.authority(port);
    let permit = traffic.permits().try_acquire(ResourceKind::Requests, &service.traffic_policy(port).limits);
    let permit = permit.map_err(|overflow| Error::busy(format!("{destination}: {overflow}")))?;
    let refresh = &|| Some(destination.refreshed(&plane.view())?.service);
    let mut attempts = {
        let balancer = plane.balancer();
        let sessions = plane.sessions();
        let body = Some(&outgoing.body);
        let destinations = Destinations { balancer, traffic, sessions, site: &site, service, refresh, port, body };
        Attempts::new(destinations, outgoing.call_properties(service, port, &site, client))
    };
    // `rejection` holds a response with a retriable status, which is returned if no further attempt begins.
    let mut rejection = None;
    let mut is_first = true;
    let stall_signals = Default::default();
    let mut hedged = HedgeState::new(&stall_signals);
    loop {
        let start = |start, stall_signal| {
            let state = match start {
                AttemptStart::Resend(state) => state,
                AttemptStart::New(pick) => {
                    if !std::mem::take(&mut is_first) {
                        rejection = None;
                        outgoing.record_retry(plane, destination, other);
                    }
                    other.record_attempt(cluster_of(destination, pick.destination(), &site), pick.key());
                    AttemptState::begin(pick, outgoing)
                }
            };
            Attempt { plane, destination, authority, site: &site, outgoing, protocol, stall_signal }.run(state)
        };
        let Some((AttemptState { mut pick, pair, .. }, result)) = attempts.next_result(&mut hedged, start).await else {
            break;
        };
        other.record_attempt_end(cluster_of(destination, pick.destination(), &site), pick.key(), pair);
        match result {
            Ok(response) => {
                let responding = RespondingAttempt::new(pick, &response, outgoing);
                if !outgoing.is_retried(&response) || !attempts.may_retry_response(&responding.pick) {
                    let permit =
                        traffic.permits().for_response(permit, &response, &service.traffic_policy(port).limits);
                    return Ok(response.map(|body| outgoing.body.attach_guards(body, responding, permit)));
                }
                outgoing.note_failure(response.status().as_u16(), "");
                rejection = Some(Box::new((response, responding)));
                hedged = HedgeState::new(&stall_signals);
            }
            Err(AttemptError::Refused(error)) => {
                pick.record_ending(AttemptOutcome::Refused);
                return Err(error);
            }
            Err(AttemptError::Failed(failure)) => {
                other.failed_step = failure.step.into();
                outgoing.note_failure(0, &failure.reason);
                if outgoing.body.has_client_failed() {
                    return Err(Error::bad_request(format!("cannot read the request body: {}", failure.reason)));
                }
                let is_last = failure.delivery.may_be_delivered() && outgoing.is_detached();
                let last_error = is_last.then(|| no_response_error(plane, destination, Some(&failure)));
                attempts.record_failure(&mut pick, failure);
                if outgoing.is_past_deadline() {
                    return Err(timeout_error(destination));
                }
                if let Some(error) = last_error {
                    return Err(error);
                }
            }
        }
    }
    let (response, responding) = *rejection.ok_or_else(|| no_response_error(plane, destination, attempts.failure()))?;
    Ok(response.map(|body| outgoing.body.attach_guards(body, responding, permit)))
}

fn timeout_error(destination: &ServiceDestination) -> Error {
    Error::new(StatusCode::GATEWAY_TIMEOUT, format!("{destination} did not answer in time"))
}

/// The error for the client when no attempt got a response.
pub(super) fn no_response_error(
    plane: &DataPlane,
    destination: &ServiceDestination,
    failure: Option<&AttemptFailure>,
) -> Error {
    let service = &destination.service;
    match failure {
        None => Error::no_instance(plane.no_instance(service)),
        Some(AttemptFailure { status: StatusCode::GATEWAY_TIMEOUT, .. }) => timeout_error(destination),
        Some(AttemptFailure { delivery, reason, .. }) if delivery.may_be_delivered() => {
            Error::no_response(format!("{destination} did not answer: {reason}"))
        }
        Some(AttemptFailure { delivery: Delivery::NoLocalPort, reason, .. }) => {
            Error::no_local_port(format!("{destination}: {reason}"))
        }
        Some(AttemptFailure { delivery: Delivery::Busy, reason, .. }) => {
            Error::busy(format!("{destination} has no capacity: {reason}"))
        }
        Some(AttemptFailure { delivery, reason, .. }) => {
            let rule = service.confinement.as_ref().map(|confinement| format!("; {confinement}")).unwrap_or_default();
            let error =
                Error::unavailable(format!("{destination} cannot be reached: {}{rule}", plane.failure_reason(reason)));
            if *delivery == Delivery::NoCapacity { Error { flag: NO_CAPACITY, ..error } } else { error }
        }
    }
}

/// Returns the cluster that has `upstream`. An external host is in none.
fn cluster_of<'a>(destination: &ServiceDestination, upstream: &'a Upstream, site: &'a Site) -> Option<&'a ClusterName> {
    match upstream {
        Upstream::Local(_) => destination.external.is_none().then_some(&site.cluster),
        Upstream::Remote { backend, .. } => Some(&backend.cluster.name),
    }
}

/// The addresses of an application or of an unlisted host, and the way to call them.
pub(super) struct ForwardTarget<'a> {
    /// Best first.
    pub(super) addresses: &'a [SocketAddr],
    pub(super) protocol: AppProtocol,
    pub(super) tls: Option<&'a Arc<ServerTls>>,
    pub(super) pooling: PoolSettings,
    /// The addresses that have a sidecar of Istio.
    pub(super) istio: Option<&'a BTreeMap<SocketAddr, IstioServer>>,
    /// The service whose instances they are, if any. Those are protected from overload.
    pub(super) service: Option<&'a Service>,
    /// The inbound call, which is told the address that gets it.
    pub(super) call: Option<&'a OpenCall>,
}

impl<'a> ForwardTarget<'a> {
    /// Servers that are called in plaintext.
    pub(super) fn in_plaintext(addresses: &'a [SocketAddr], protocol: AppProtocol) -> Self {
        Self {
            addresses,
            protocol,
            tls: None,
            pooling: PoolSettings::default(),
            istio: None,
            service: None,
            call: None,
        }
    }

    /// Returns the connections to `address`, if it has a sidecar of Istio.
    pub(super) fn istio_pool(&self, plane: &DataPlane, address: SocketAddr) -> Option<ApplicationPool> {
        plane.istio_pool(self.istio?.get(&address))
    }
}

/// Sends a request to the first of `servers` that accepts it. `host` supplies a missing `Host`.
pub(super) async fn to_application(
    connection: &Connection,
    servers: &ForwardTarget<'_>,
    exchange: &mut Exchange,
    host: &(dyn Fn() -> String + Sync),
) -> Result<Response<Body>, Error> {
    let ForwardTarget { addresses, protocol, tls, pooling, service, .. } = *servers;
    let protected = service.map(|service| ProtectedCall::inbound(service, connection, exchange));
    let (mut outgoing, received) = UpstreamRequest::new(connection, exchange, protocol, host);
    let over_tls = outgoing.tls_pool(&connection.plane, tls)?;
    let applications = over_tls.as_ref().unwrap_or_else(|| connection.plane.application_pool());
    // An HTTP/2 server may refuse a stream that was already sent, and one that is taken for HTTP/1 the whole request.
    // The body is buffered for resending.
    let may_be_http2 = || outgoing.is_http2 || outgoing.prefers_http2 || is_grpc_web(outgoing.head.headers());
    let is_kept = !received.is_end_stream() && may_be_http2();
    outgoing.body = if is_kept { Box::pin(Replay::prepare(received)).await? } else { Replay::unbuffered(received) };
    let UpstreamRequest { body, is_http2, private, .. } = &outgoing;
    // A client with an NTLM or Negotiate login must stay with the address that it used last.
    let last_used = private.and_then(PrivateUpstream::destination);
    let is_last_used = |address: &&SocketAddr| last_used == Some(UpstreamKey::Local(**address));
    let first = addresses.iter().find(is_last_used);
    let is_beside = matches!(
        connection.scope,
        ConnectionScope::Session(_, InboundTarget::Workload(_)) | ConnectionScope::Application(_)
    );
    let mut last = Error::unavailable("no instance");
    let mut refusal = None;
    let mut refusals = 0;
    for address in first.into_iter().chain(addresses.iter().filter(|address| !is_last_used(address))) {
        let istio = servers.istio_pool(&connection.plane, *address);
        let applications = istio.as_ref().unwrap_or(applications);
        let admitted = match &protected {
            Some(call) => match call.admit(&connection.plane, *address, &outgoing).await {
                Ok(admitted) => Some(admitted),
                Err(error) => {
                    refusals += 1;
                    refusal = Some(Error::busy(error.to_string()));
                    if refusals < instances_asked_max() && call.may_move_after(&error) {
                        continue;
                    }
                    break;
                }
            },
            None => None,
        };

        if let Some(call) = servers.call {
            call.set_application(*address);
        }
        let mut reuse = outgoing.reuse_conditions(pooling, is_beside);
        reuse.watched = admitted.as_ref().and_then(admit::AdmittedRequest::watched);
        let sent = applications.send(*address, *is_http2, reuse, body, &|| outgoing.build_request()).await;
        if let Some(admitted) = admitted {
            admitted.finish(&sent);
        }
        match sent {
            Ok(mut response) => {
                if let Some(private) = private {
                    private.set_destination(UpstreamKey::Local(*address));
                }
                strip_response(&mut response);
                return Ok(response);
            }
            Err(_) if body.has_client_failed() => return Err(Error::bad_request("cannot read the request body")),
            Err(error @ AppError::Response(_, status, _)) => {
                return Err(Error { delivery: DeliveryStatus::InPlace, ..Error::new(status, error.to_string()) });
            }
            Err(error) => {
                let reason = error.to_string();
                last = match error.delivery_state(is_beside) {
                    Delivery::Ended => {
                        return Err(Error { delivery: DeliveryStatus::Closed, ..Error::no_response(reason) });
                    }
                    Delivery::Unknown => return Err(Error::no_response(reason)),
                    Delivery::NoCapacity | Delivery::Busy => Error::busy(reason),
                    Delivery::NoLocalPort => Error::no_local_port(reason),
                    Delivery::NotDelivered | Delivery::TimedOut => Error::unavailable(reason),
                };
                if !body.is_intact() {
                    break;
                }
            }
        }
    }
    // A refusal shows that an instance is alive, whatever has happened to the next one.
    Err(refusal.unwrap_or(last))
}
