//! One record for each request: its attributes, its outcome, and its metrics.

use std::borrow::Cow;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use futures_util::future::BoxFuture;
use http::header::UPGRADE;
use http::{Method, Request, Response, Version};
use http_body::Body as _;
use isthmus_model::decision::plan::UpstreamKey;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::view::Extent;
use isthmus_wire::observe::Cause;

use super::authorize::LandingSite;
use super::read::Exchange;
use super::respond::{DENIED, Error, error_response, grpc_code};
use super::{Connection, Scope};
use crate::http::fields::set_peer;
use crate::http::idle::IdleTimer;
use crate::http::spelling::Spelling;
use crate::http::upgrade::{is_connect, original_method};
use crate::http::{Body, Received};
use crate::metrics::{CalledService, KnownCluster, RequestLabels, class};
use crate::observe::flow::{CLIENT_LEFT, ConnectionEnds, GRPC_CANCELLED, Length, NONE, RequestFlow, grpc_status};
use crate::observe::pairs::{Called, End, Outcome, Pair, Protocol};
use crate::observe::telemetry::Details;
use crate::observe::trace::SpanId;

/// A request with its record. If the client leaves before the response begins, the request is counted on drop.
pub(super) struct Underway {
    pub(super) exchange: Exchange,
    pub(super) record: Record,
}

impl Underway {
    /// Records the outcome and returns the response, which for an error is generated here.
    pub(super) fn finish(
        &mut self,
        connection: &Connection,
        idle: Option<&IdleTimer>,
        served: Result<Response<Body>, Error>,
    ) -> Response<Body> {
        let Self { exchange, record } = self;
        let response = match served {
            Ok(response) => record.finish(exchange, None, response),
            Err(error) => {
                let response = error_response(connection, record, &error);
                record.finish(exchange, Some(&error), response)
            }
        };
        match idle {
            Some(idle) => response.map(|body| body.watched(idle)),
            None => response,
        }
    }
}

impl Drop for Underway {
    fn drop(&mut self) {
        if !self.record.is_finished {
            self.record.record_abandoned(&mut self.exchange);
        }
    }
}

/// The facts that the stages record about a request.
pub(crate) struct Record {
    connection: Arc<Connection>,
    started: Instant,
    /// The HTTP version that the client speaks.
    pub(super) version: Version,
    pub(super) is_grpc: bool,
    /// Whether an error response closes the HTTP/1 connection: after a CONNECT or an upgrade, the next bytes may not be
    /// a request.
    pub(super) ends_connection: bool,
    is_connect: bool,
    is_head: bool,
    received: Length,
    service: Called,
    /// The port that was called.
    port: u16,
    /// The responder, or on the landing side the caller.
    pub(super) other: OtherEnd,
    /// The response flag for a response that did not come from an [`Error`], such as an authorizer's denial.
    flag: &'static str,
    /// Whether the response accepts a protocol upgrade.
    pub(super) is_upgraded: bool,
    is_finished: bool,
    /// Whether it is a dry run. Only refused dry runs are counted.
    pub(super) is_dry_run: bool,
}

/// The other end of a request.
#[derive(Default)]
pub(super) struct OtherEnd {
    pub(super) cluster: Option<ClusterName>,
    /// The workload pair that the request is counted in, if the other end is a data plane.
    pub(super) pair: Option<Arc<Pair>>,
    /// The address that the request was last sent to.
    pub(super) upstream: Option<SocketAddr>,
    pub(super) attempts: u8,
    /// The span of the last attempt, if there were several.
    pub(super) span: Option<(SpanId, SystemTime)>,
    /// The step at which the last attempt failed.
    pub(super) failed_at: Cause,
}

impl OtherEnd {
    /// Notes an attempt at `upstream`, which is in `cluster`.
    pub(super) fn record_attempt(&mut self, cluster: &ClusterName, upstream: &UpstreamKey) {
        (self.cluster, self.pair, self.upstream) = (Some(cluster.clone()), None, Some(upstream.address()));
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Notes the end of an attempt, which need not be the one that began last.
    pub(super) fn record_end(&mut self, cluster: &ClusterName, upstream: &UpstreamKey, pair: Option<Arc<Pair>>) {
        if self.cluster.as_ref() != Some(cluster) {
            self.cluster = Some(cluster.clone());
        }
        (self.pair, self.upstream) = (pair, Some(upstream.address()));
    }
}

impl Connection {
    /// Returns the end under which the client of an application's own port is counted.
    pub(super) fn calling_end(&self) -> End {
        self.caller().map(|caller| End::of_peer(caller, None)).unwrap_or_default()
    }

    /// Returns the ends under which the connection's opaque bytes are counted.
    pub(super) fn connection_ends(&self, pair: Arc<Pair>, upstream: Option<SocketAddr>, port: u16) -> ConnectionEnds {
        ConnectionEnds {
            pair,
            telemetry: self.plane.telemetry().clone(),
            client: self.peer.other_end(),
            upstream,
            port,
        }
    }
}

impl Record {
    pub(super) fn new(connection: Arc<Connection>, request: &mut Request<Received>) -> Self {
        let is_connect = is_connect(request);
        Self {
            connection,
            started: Instant::now(),
            version: request.version(),
            is_grpc: request.version() == Version::HTTP_2 && !is_connect && super::read::is_grpc(request.headers()),
            ends_connection: is_connect || request.headers().contains_key(UPGRADE),
            is_connect,
            is_head: request.method() == Method::HEAD,
            received: request.body_mut().length(),
            service: Called::default(),
            port: 0,
            other: OtherEnd::default(),
            flag: NONE,
            is_upgraded: false,
            is_finished: false,
            is_dry_run: false,
        }
    }

    /// Records the called service and port.
    pub(super) fn set_service(&mut self, service: &ServiceName, port: u16) {
        (self.service, self.port) = (Called::Service(service.clone()), port);
    }

    /// Records the address of the application that gets the request.
    pub(super) fn set_application(&mut self, address: SocketAddr) {
        (self.other.upstream, self.port, self.other.attempts) = (Some(address), address.port(), 1);
    }

    /// The [departure](crate::data_plane::DataPlane::departure) of the local instance that has answered.
    pub(super) fn departure(&self) -> Option<BoxFuture<'static, ()>> {
        let (Called::Service(service), plane) = (&self.service, &self.connection.plane) else { return None };
        let is_landing = matches!(self.connection.scope, Scope::Session(..) | Scope::Application(_));
        let is_local = is_landing || self.other.cluster.as_ref() == Some(&plane.view().site.cluster);
        let is_balanced = matches!(
            self.connection.scope,
            Scope::Authority | Scope::Routes(_) | Scope::Port(.., Extent::Cluster | Extent::Clusterset)
        );
        plane.departure(service, self.other.upstream.filter(|_| is_local)?.ip(), is_balanced)
    }

    /// Records the called external host, by its name in the ServiceEntry if it has one.
    pub(super) fn set_external(&mut self, name: Option<Arc<str>>, port: u16) {
        (self.service, self.port) = (name.map_or(Called::Passthrough, Called::External), port);
    }

    pub(super) fn protocol(&self) -> Protocol {
        match self.is_grpc {
            _ if self.is_connect => Protocol::Tcp,
            true => Protocol::Grpc,
            false => Protocol::Http,
        }
    }

    /// Returns the workload pair that the request is counted in.
    pub(super) fn workload_pair(&self) -> Arc<Pair> {
        if let Some(pair) = &self.other.pair {
            return pair.clone();
        }
        let observer = self.connection.plane.observer();
        match &self.connection.scope {
            Scope::Session(session, site) => {
                session.workload_pair(&self.connection.plane, *site, None, self.protocol())
            }
            Scope::Application(_) => {
                observer.incoming(self.protocol(), self.service.clone(), self.connection.calling_end(), false)
            }
            Scope::Authority | Scope::Redirected(_) | Scope::Port(..) | Scope::Routes(_) => {
                let destination = End { cluster: self.other.cluster.clone(), ..End::default() };
                let find = || observer.outgoing(self.protocol(), self.service.clone(), destination.clone());
                self.connection.paired.get(self.protocol(), &self.service, &destination, find)
            }
        }
    }

    /// Records that an external authorizer denied the request with `response`.
    pub(super) fn record_denial(&mut self, response: Response<Body>) -> Response<Body> {
        self.flag = DENIED;
        response
    }

    /// Counts the request, and has its response counted when that ends. `error` is why it was not served.
    fn finish(
        &mut self,
        exchange: &mut Exchange,
        error: Option<&Error>,
        mut response: Response<Body>,
    ) -> Response<Body> {
        self.is_finished = true;
        if self.is_dry_run && error.is_none() {
            return response;
        }
        let connection = &self.connection;
        let (listener, metrics) = (&connection.listener, connection.plane.metrics());
        listener.latency.observe(self.started.elapsed().as_secs_f64());
        let service = match &self.service {
            Called::Service(service) => CalledService::Service(service.clone()),
            Called::External(_) | Called::Passthrough => CalledService::External,
            Called::Unknown => CalledService::Unknown,
        };
        let (cluster, status) = (KnownCluster(self.other.cluster.clone()), response.status());
        let code = class(error.map_or(status, |error| error.status));
        connection.counted.count(metrics, RequestLabels { direction: listener.direction(), service, cluster, code });
        if let Scope::Session(session, LandingSite::Workload(_)) = &connection.scope
            && let Some(own) = session.describe_own(&connection.plane)
        {
            set_peer(response.headers_mut(), own);
        }
        if matches!(connection.scope, Scope::Session(..)) {
            let spelling = response.extensions_mut().remove();
            Spelling::send(spelling, response.headers_mut());
        }
        let flag = error.map_or(self.flag, |error| error.flag);
        if self.is_connect {
            // The tunnel is counted as a connection.
            if !status.is_success() {
                self.connection.connection_ends(self.workload_pair(), self.other.upstream, self.port).fail(flag);
            }
            return response;
        }
        let outcome = match error.filter(|_| self.is_grpc) {
            // The outcome that the gRPC client sees, even if the landing side reports the error as an HTTP status.
            Some(error) => Outcome { code: 200, grpc_status: Some(grpc_code(error.status)), flag },
            None => {
                let grpc_status = if self.is_grpc { grpc_status(response.headers()) } else { None };
                // HTTP/2 accepts an upgrade with 200, which is recorded as 101.
                Outcome { code: if self.is_upgraded { 101 } else { status.as_u16() }, grpc_status, flag }
            }
        };
        let reason = error.map(|error| error.reason.clone());
        let flow = self.request_flow(outcome, self.collect_details(exchange, reason));
        response.map(|body| {
            let mut flow = flow;
            flow.is_whole = self.is_head || body.is_end_stream();
            body.counted(flow)
        })
    }

    /// Collects the request's details for the access log and for traces.
    fn collect_details(&self, exchange: &mut Exchange, reason: Option<Cow<'static, str>>) -> Option<Details> {
        let telemetry = self.connection.plane.telemetry();
        let (audited, mut trace) = (exchange.audited.take(), exchange.trace.take());
        if audited.is_none() && trace.is_none() && !telemetry.keeps(self.connection.is_for_callers()) {
            return None;
        }
        if let (Some(trace), Some(last)) = (&mut trace, self.other.span) {
            (trace.span, trace.began) = last;
        }
        let (request, original) = (&mut exchange.request, exchange.original_target.take());
        Some(Details {
            telemetry: telemetry.clone(),
            method: original_method(request).clone(),
            uri: original.map_or_else(|| std::mem::take(request.uri_mut()), |original| *original),
            headers: std::mem::take(request.headers_mut()),
            version: self.version,
            client: self.connection.peer.other_end(),
            upstream: self.other.upstream,
            port: self.port,
            attempts: self.other.attempts,
            reason,
            audited,
            trace,
        })
    }

    fn request_flow(&self, outcome: Outcome, details: Option<Details>) -> RequestFlow {
        RequestFlow {
            pair: self.workload_pair(),
            started: self.started,
            outcome,
            is_grpc: self.is_grpc,
            received: self.received.clone(),
            sent: 0,
            is_whole: false,
            details,
        }
    }

    /// Counts a request whose client left before the response began.
    fn record_abandoned(&mut self, exchange: &mut Exchange) {
        if self.is_dry_run {
            return;
        }
        if self.is_connect {
            return self
                .connection
                .connection_ends(self.workload_pair(), self.other.upstream, self.port)
                .fail(CLIENT_LEFT);
        }
        let grpc_status = self.is_grpc.then_some(GRPC_CANCELLED);
        let outcome = Outcome { code: 0, grpc_status, flag: CLIENT_LEFT };
        drop(self.request_flow(outcome, self.collect_details(exchange, None)));
    }
}
