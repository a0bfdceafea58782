//! A request on its way out, and its form for an application or another data plane.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use h2::ext::Protocol;
use http::header::{Entry, HOST};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, uri};
use isthmus_decision::balancer::CallProperties;
use isthmus_decision::balancer::RequestRank;
use isthmus_decision::failure::FailedStep;
use isthmus_decision::failure::{AttemptFailure, Delivery};
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_decision::retry::RetrySafety;
use isthmus_model::rules::http::{Retry, RouteRule};
use isthmus_model::rules::server_tls::ServerTls;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::{Service, Site};
use parking_lot::Mutex;
use tokio::time::{Instant as Deadline, timeout_at};

use super::mirror::IsMirror;
use super::{CallAuthorizers, OutboundCall};
use crate::data_plane::DataPlane;
use crate::http::absolute_form::{AbsoluteForm, Inspected};
use crate::http::body::BodyError;
use crate::http::fields::PeerFields;
use crate::http::head::{Authority, HTTP_PORT, absolute, with_body};
use crate::http::replay::Replay;
use crate::http::spelling::HeaderCase;
use crate::http::upgrade::{OriginalMethod, Switched};
use crate::http::{Body, Interims, RequestBody};
use crate::metrics::ServiceLabels;
use crate::observe::flow::{BROKEN, NONE};
use crate::observe::trace::{Finished, Trace};
use crate::pipeline::context::{
    Connection, Error, Exchange, RequestPeer, ServiceDestination, dry_run_authority, is_dry_run, is_grpc,
};
use crate::upstream::application::{ApplicationPool, PoolSettings, Reuse};
use crate::upstream::private::PrivateUpstream;

/// An outgoing request, which can be resent.
pub(super) struct UpstreamRequest<'a> {
    /// The head, with `Host` and without the body. An upgrade has the form of an extended CONNECT (RFC 8441).
    pub(super) head: &'a Request<RequestBody>,
    pub(super) body: Replay,
    /// The call, if this proxy may have to end its upload.
    pub(super) watched_upload: Option<Arc<OutboundCall>>,
    /// The receiver of interim responses.
    pub(super) interims: Option<Interims>,
    /// Whether the application gets it as HTTP/2.
    pub(super) is_http2: bool,
    /// Whether the client sent it as HTTP/2.
    pub(super) prefers_http2: bool,
    pub(super) private: Option<&'a PrivateUpstream>,
    /// The deadline for the response to begin.
    pub(super) deadline: Option<Deadline>,
    /// The timeout for the response to begin in each attempt.
    pub(super) attempt_timeout: Option<Duration>,
    /// The route's retry policy.
    pub(super) retry: Option<&'a Retry>,
    /// See [`PeerFields::is_counted`].
    pub(super) is_counted: bool,
    /// The client's hash key for session affinity.
    pub(super) client: Option<u64>,
    /// The address of an unauthenticated client.
    pub(super) client_address: Option<IpAddr>,
    /// See [`PeerFields::ingress`].
    pub(super) ingress: Option<HeaderValue>,
    /// See [`PeerFields::certificate`].
    pub(super) certificate: Option<&'a HeaderValue>,
    /// The means to ask external authorizers about a client's request, if it goes to an instance without a sidecar.
    pub(super) authorizers: Option<(&'a Connection, CallAuthorizers)>,
    /// Whether the present attempt has a connection, so that an upstream may have seen the request.
    pub(super) is_sent: AtomicBool,
    /// Its trace, if that is sampled.
    pub(super) trace: Option<&'a Trace>,
    /// The span ID of the current retry; 0 in the first attempt, whose span is in `head`.
    pub(super) span: AtomicU64,
    /// The time, status and reason of the last failed attempt, if requests are traced.
    pub(super) failure: Mutex<Option<(SystemTime, u16, String)>>,
}

impl<'a> UpstreamRequest<'a> {
    /// Creates the outgoing request, and returns the body separately. `host` supplies a missing `Host`.
    pub(super) fn new(
        connection: &'a Connection,
        exchange: &'a mut Exchange,
        protocol: AppProtocol,
        host: &dyn Fn() -> String,
    ) -> (Self, RequestBody) {
        let Exchange { request, is_private, is_counted, prefers_http2, ingress, trace, .. } = exchange;
        let mut received = std::mem::replace(request.body_mut(), RequestBody::empty());
        if *is_private {
            // `100 Continue` at once: refusing an unread body would close the connection and lose its NTLM login.
            received.send_continue();
        }
        // A connection that the client may switch must not be kept open by the copies of this head.
        drop(Switched::of(request.extensions_mut()));
        if let Entry::Vacant(entry) = request.headers_mut().entry(HOST) {
            entry.insert(HeaderValue::try_from(host()).expect("an authority is visible ASCII"));
        }
        let is_http2 = speaks_http2(protocol, *prefers_http2, request.headers());
        let private = is_private.then_some(&connection.private);
        let body = Replay::Whole(Bytes::new(), None);
        let outgoing = Self {
            head: request,
            body,
            watched_upload: None,
            interims: received.interims(),
            is_http2,
            prefers_http2: *prefers_http2,
            private,
            deadline: None,
            attempt_timeout: None,
            retry: None,
            is_counted: *is_counted,
            client: None,
            client_address: None,
            ingress: ingress.take(),
            certificate: connection.client_certificate(),
            authorizers: None,
            is_sent: AtomicBool::new(false),
            trace: trace.as_deref(),
            span: AtomicU64::new(0),
            failure: Mutex::default(),
        };
        (outgoing, received)
    }

    /// Applies a rule's timeouts and retry policy. The timeout starts now.
    pub(super) fn apply_rule(&mut self, rule: Option<&'a RouteRule>) {
        let Some(rule) = rule else { return };
        self.deadline = rule.timeout.map(|timeout| Deadline::now() + timeout);
        self.attempt_timeout = rule.attempt_timeout;
        self.retry = rule.retry.as_ref();
        self.is_counted |= self.retry.is_some();
    }

    /// Whether the route's retry policy lists the status of `response`, or the gRPC status in its headers. A status in
    /// trailers comes too late: the client has a part of the response by then.
    pub(super) fn is_retried(&self, response: &Response<Body>) -> bool {
        let has_grpc_code = |retry: &Retry| {
            let code = response.headers().get("grpc-status").and_then(|code| code.to_str().ok()?.parse().ok());
            code.is_some_and(|code| retry.grpc_codes.contains(&code))
        };
        self.retry.is_some_and(|retry| retry.codes.contains(&response.status().as_u16()) || has_grpc_code(retry))
            && !self.is_detached()
    }

    /// Whether the client has [closed at once](crate::http::detached). The request is not repeated once it may have
    /// arrived, and its cancellation does not mean that a caller gave up.
    pub(super) fn is_detached(&self) -> bool {
        self.detached_until().is_some()
    }

    /// Returns the deadline of a detached request.
    pub(super) fn detached_until(&self) -> Option<Deadline> {
        self.interims.as_ref()?.detached_until()
    }

    /// Buffers the body, up to the limit for retries.
    pub(super) async fn buffer_body(&mut self, received: RequestBody) -> Result<(), BodyError> {
        let reading = Replay::prepare(received);
        self.body = match self.deadline {
            // A timeout here is the client's fault.
            Some(deadline) => timeout_at(deadline, reading).await.unwrap_or(Err(BodyError::Idle))?,
            None => reading.await?,
        };
        Ok(())
    }

    /// Returns the conditions for reusing a pooled connection to an application.
    pub(super) fn reuse_conditions(&self, pooling: PoolSettings, is_own_app: bool) -> Reuse<'_> {
        // A connection that has been idle for long may end with a reset.
        let survives_reset =
            self.retry_safety().may_repeat(if is_own_app { Delivery::Ended } else { Delivery::Unknown });
        let is_repeatable = survives_reset && matches!(self.body, Replay::Whole(..)) && !self.is_counted;
        Reuse {
            private: self.private,
            pooling,
            is_repeatable,
            has_route_retries: self.is_counted,
            is_own_app,
            watched: None,
        }
    }

    /// Returns how safe it is to send the request twice. An upgrade in any form is treated as a GET, unless it carries
    /// its original method.
    pub(super) fn retry_safety(&self) -> RetrySafety {
        match self.head.extensions().get::<OriginalMethod>() {
            Some(OriginalMethod(method)) => RetrySafety::from_method(method),
            None if self.asks_for_protocol() => RetrySafety::Safe,
            None => RetrySafety::from_method(self.head.method()),
        }
    }

    /// Describes the request to the balancer of `port`.
    pub(super) fn call_properties<'c>(
        &'c self,
        service: &Arc<Service>,
        port: u16,
        site: &'c Site,
        client: Option<IpAddr>,
    ) -> CallProperties<'c> {
        CallProperties {
            service: service.clone(),
            port,
            own_cluster: &site.cluster,
            request: Some((self.head.method(), self.head.uri())),
            safety: self.retry_safety(),
            retry: self.retry,
            deadline: self.deadline.map(Into::into),
            client,
            affinity: self.client,
            preferred: self.private.and_then(PrivateUpstream::destination),
            is_dry_run: is_dry_run(self.head),
            is_mirror: self.head.extensions().get::<IsMirror>().is_some(),
        }
    }

    /// Returns the TLS connection pool for the request, if the application speaks TLS.
    pub(super) fn tls_pool(
        &self,
        plane: &DataPlane,
        tls: Option<&Arc<ServerTls>>,
    ) -> Result<Option<ApplicationPool>, Error> {
        let Some(tls) = tls else { return Ok(None) };
        let host = self.head.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
        let Authority { host, .. } = Authority::parse(host, Some(HTTP_PORT)).map_err(Error::bad_request)?;
        let pool = plane.tls_applications().pool_for_host(tls, host.trim_matches(['[', ']']));
        pool.map(Some).map_err(|error| Error::new(StatusCode::BAD_GATEWAY, error.to_string()))
    }

    pub(super) fn asks_for_protocol(&self) -> bool {
        self.head.extensions().get::<Protocol>().is_some()
    }

    /// Whether the request waits until the peer has accepted the session. A request that cannot be replayed does, and
    /// so does an upgrade, because the peer's settings say whether it supports one.
    pub(super) fn needs_settings(&self) -> bool {
        self.asks_for_protocol() || !matches!(self.body, Replay::Whole(..))
    }

    pub(super) fn is_past_deadline(&self) -> bool {
        self.deadline.is_some_and(|deadline| deadline <= Deadline::now())
    }

    /// Whether the upstream may be waiting for the rest of the request.
    pub(super) fn is_uploading(&self) -> bool {
        self.body.is_upload() || self.body.upload().is_open() || self.body.has_client_failed()
    }

    /// Returns the error for a timeout. The upstream is not blamed if the client may still be sending the body.
    pub(super) fn timeout_error(&self, is_unconfirmed: bool) -> AttemptFailure {
        let ending = if self.is_uploading() {
            AttemptOutcome::ClientFailed
        } else if is_unconfirmed {
            AttemptOutcome::Unconfirmed
        } else {
            AttemptOutcome::TimedOut
        };
        let delivery = if self.is_sent.load(Ordering::Relaxed) { Delivery::Unknown } else { Delivery::NotDelivered };
        AttemptFailure {
            delivery,
            status: StatusCode::GATEWAY_TIMEOUT,
            ending,
            reason: "the upstream did not answer in time".to_owned(),
            step: FailedStep::Connection,
            is_session_over: false,
        }
    }

    /// Builds the request for an application, and marks it as sent.
    pub(super) fn build_request(&self) -> Request<Body> {
        self.build_request_with(self.head)
    }

    /// Like [`build_request`](Self::build_request), with another `head`.
    pub(super) fn build_request_with(&self, head: &Request<RequestBody>) -> Request<Body> {
        self.is_sent.store(true, Ordering::Relaxed);
        let mut request = with_body(head, self.body.lend().reporting(self.interims.clone()));
        if let (Some(trace), span @ 1..) = (self.trace, self.span.load(Ordering::Relaxed)) {
            trace.write(request.headers_mut(), span);
        }
        request
    }

    /// Notes how an attempt failed: with the status of its response, or 0, and a reason.
    pub(super) fn note_failure(&self, code: u16, reason: &str) {
        if self.trace.is_some() {
            let failure = Some((SystemTime::now(), code, reason.to_owned()));
            *self.failure.lock() = failure;
        }
    }

    /// Records a retry in the trace and the metrics.
    pub(super) fn record_retry(
        &self,
        plane: &DataPlane,
        destination: &ServiceDestination,
        request_peer: &mut RequestPeer,
    ) {
        self.start_retry_span(plane, destination, request_peer);
        if !is_dry_run(self.head) {
            plane
                .metrics()
                .retries
                .get_or_create(&ServiceLabels { service: destination.service.name.to_string() })
                .inc();
        }
    }

    /// Ends the span of the attempt that failed, and begins that of the next one.
    fn start_retry_span(&self, plane: &DataPlane, destination: &ServiceDestination, request_peer: &mut RequestPeer) {
        let failure = self.failure.lock().take();
        let Some(trace) = self.trace else { return };
        // No failure is recorded if the previous attempt was only stalled.
        let (ended, code, reason) =
            failure.unwrap_or_else(|| (SystemTime::now(), 0, "the peer stopped responding".to_owned()));
        let (span, began) = request_peer.span.unwrap_or((trace.span, trace.began));
        plane.telemetry().add_span(&Finished {
            trace,
            span,
            is_client: true,
            began,
            ended,
            service: &destination.called(),
            port: destination.port.port,
            flag: if code == 0 { BROKEN } else { NONE },
            method: self.head.method().as_str(),
            uri: self.head.uri(),
            headers: self.head.headers(),
            version: None,
            code,
            grpc_status: None,
            reason: Some(&reason),
            upstream: request_peer.upstream,
            client: None,
            resent: request_peer.attempts.saturating_sub(1),
        });
        let next = plane.balancer().random().max(1);
        self.span.store(next, Ordering::Relaxed);
        request_peer.span = Some((next, SystemTime::now()));
    }

    /// Builds the request for another data plane, with the service's `authority`. The client's own authority goes in a
    /// peer field if it differs. `peer` describes this data plane's workload.
    pub(super) fn to_peer(
        &self,
        authority: &uri::Authority,
        port: AppProtocol,
        rank: Option<RequestRank>,
        peer: Option<HeaderValue>,
    ) -> Result<Request<Body>, http::Error> {
        let mut request = self.build_request();
        let is_dry_run = is_dry_run(self.head);
        let host = request.headers_mut().remove(HOST).filter(|host| is_dry_run || host != authority.as_str());
        let method = request.extensions_mut().remove::<OriginalMethod>().map(|OriginalMethod(method)| method);
        let scheme = request.extensions_mut().remove().map(|AbsoluteForm(scheme)| scheme);
        let is_http2 = (port == AppProtocol::Detect || (port == AppProtocol::Http && self.prefers_http2))
            .then_some(self.prefers_http2);
        HeaderCase::send(request.extensions_mut().remove(), request.headers_mut());
        let is_private = self.private.is_some();
        let client = self.client_address;
        let ingress = self.ingress.clone();
        let peer_fields = PeerFields {
            authority: host,
            method,
            scheme,
            is_tls: false,
            is_inspected: request.extensions_mut().remove::<Inspected>().is_some(),
            is_http2,
            is_private,
            is_counted: self.is_counted,
            rank,
            client,
            ingress,
            certificate: self.certificate.cloned(),
            peer,
        };
        peer_fields.write(request.headers_mut());
        let authority = if is_dry_run { dry_run_authority(authority)? } else { authority.clone() };
        *request.uri_mut() = absolute(authority, std::mem::take(request.uri_mut()))?;
        Ok(request)
    }
}

/// Whether an application at a port of this `protocol` gets HTTP/2. If the port declares none, the client's version
/// decides. So it does for gRPC, whatever the port's name: charts call such ports `http`.
pub(super) fn speaks_http2(protocol: AppProtocol, client_does: bool, headers: &HeaderMap) -> bool {
    match protocol {
        AppProtocol::Detect | AppProtocol::Tcp => client_does,
        AppProtocol::Http => client_does && is_grpc(headers),
        AppProtocol::Http2 => true,
    }
}
