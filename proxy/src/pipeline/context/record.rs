//! The facts that the stages record about a request. `observe` turns them into metrics, logs and spans.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use futures_util::future::BoxFuture;
use http::header::UPGRADE;
use http::{Method, Request, Response, Version};
use isthmus_decision::plan::UpstreamKey;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::view::Extent;
use isthmus_wire::observe::Cause;
use tokio::time::Instant;

use super::{Connection, ConnectionScope, DRY_RUN_HOST, Exchange, IngressSecurity, ServiceDestination, is_grpc};
use crate::http::upgrade::is_connect;
use crate::http::{Body, RequestBody};
use crate::observe::examples::{ClientCall, IngressArrival};
use crate::observe::flow::{ConnectionEnds, DENIED, Length, NONE};
use crate::observe::pairs::{CallProtocol, CalledDestination, Pair, PairEnd};
use crate::observe::trace::SpanId;

/// The facts that the stages record about a request.
pub(crate) struct RequestRecord {
    pub(crate) connection: Arc<Connection>,
    pub(crate) started: Instant,
    /// The HTTP version that the client speaks.
    pub(crate) version: Version,
    pub(crate) is_grpc: bool,
    /// Whether an error response closes the HTTP/1 connection: after a CONNECT or an upgrade, the next bytes may not be
    /// a request.
    pub(crate) ends_connection: bool,
    pub(crate) is_connect: bool,
    pub(crate) is_head: bool,
    pub(crate) received: Length,
    pub(crate) service: CalledDestination,
    /// The name of the route's rule that the request matches.
    pub(crate) route: Option<Arc<str>>,
    /// The port that was called.
    pub(crate) port: u16,
    /// The upstream of an outbound request, or the caller of an inbound request.
    pub(crate) other: RequestPeer,
    /// The response flag for a response that did not come from an [`Error`](super::Error), such as an authorizer's
    /// denial.
    pub(crate) flag: &'static str,
    /// Whether the response accepts a protocol upgrade.
    pub(crate) is_upgraded: bool,
    pub(crate) is_finished: bool,
    /// Whether the request is a dry run. Metrics count only refused dry runs, and no log, tap or span has any.
    pub(crate) is_dry_run: bool,
}

/// The peer of a request: its upstream if outbound, or its caller if inbound.
#[derive(Default)]
pub(crate) struct RequestPeer {
    pub(crate) cluster: Option<ClusterName>,
    /// The metrics of the request's source and destination workloads, if the peer is a data plane.
    pub(crate) pair: Option<Arc<Pair>>,
    /// The address that the request was last sent to.
    pub(crate) upstream: Option<SocketAddr>,
    pub(crate) attempts: u8,
    /// The span of the last attempt, if there were several.
    pub(crate) span: Option<(SpanId, SystemTime)>,
    /// The step at which the last attempt failed.
    pub(crate) failed_step: Cause,
}

impl RequestPeer {
    /// Notes an attempt at `upstream`, which is in `cluster`.
    pub(crate) fn record_attempt(&mut self, cluster: Option<&ClusterName>, upstream: &UpstreamKey) {
        self.cluster = cluster.cloned();
        self.pair = None;
        self.upstream = Some(upstream.address());
        self.attempts = self.attempts.saturating_add(1);
    }

    /// Notes the end of an attempt, which need not be the one that began last.
    pub(crate) fn record_attempt_end(
        &mut self,
        cluster: Option<&ClusterName>,
        upstream: &UpstreamKey,
        pair: Option<Arc<Pair>>,
    ) {
        if self.cluster.as_ref() != cluster {
            self.cluster = cluster.cloned();
        }
        self.pair = pair;
        self.upstream = Some(upstream.address());
    }
}

impl Connection {
    /// Returns the source labels for the metrics of a client that calls the application's port directly.
    pub(crate) fn caller_labels(&self) -> PairEnd {
        self.caller().map(|caller| PairEnd::of_peer(caller, None)).unwrap_or_default()
    }

    /// Records an example of the calls to `destination`: the request in `exchange`, or a TCP connection if that is
    /// `None`.
    pub(crate) fn record_example(&self, destination: &ServiceDestination, exchange: Option<&Exchange>, now: Instant) {
        if destination.external.is_some() {
            return;
        }
        let ServiceDestination { service, port, extent, .. } = destination;
        let (method, path) =
            exchange.map_or(("GET", "/"), |one| (one.request.method().as_str(), one.request.uri().path()));
        let ingress = exchange.and_then(|exchange| exchange.ingress.as_ref());
        let client = self.peer.unauthenticated_address().filter(|_| ingress.is_none());
        let arrival = exchange.and_then(|exchange| self.ingress_arrival(exchange));
        let call = ClientCall { service, port: port.port, extent: *extent, client, ingress, method, path, arrival };
        self.plane.observer().examples.record(call, now);
    }

    fn ingress_arrival<'a>(&self, exchange: &'a Exchange) -> Option<IngressArrival<&'a str>> {
        let host = exchange.external_host.as_deref()?;
        let scheme = self.listener.scheme();
        let is_of_gateway_object = matches!(self.listener.role.security(), Some(IngressSecurity::Gateway { .. }));
        let port = if is_of_gateway_object { self.listener.port() } else { scheme.default_port() };
        let path = exchange.original_target.as_deref().unwrap_or(exchange.request.uri()).path();
        Some(IngressArrival { scheme, host, port, path, client: self.forwarded_client(exchange) })
    }

    /// Returns the source and destination for the metrics and logs of an opaque TCP connection.
    pub(crate) fn connection_ends(&self, pair: Arc<Pair>, upstream: Option<SocketAddr>, port: u16) -> ConnectionEnds {
        ConnectionEnds {
            pair,
            telemetry: self.plane.telemetry().clone(),
            client: self.peer.remote_address(),
            upstream,
            port,
        }
    }
}

impl RequestRecord {
    pub(crate) fn new(connection: Arc<Connection>, request: &mut Request<RequestBody>) -> Self {
        let is_connect = is_connect(request);
        // A prefix check, because this runs for every request and parsing the authority costs more.
        let is_dry_run = matches!(connection.scope, ConnectionScope::Session(..))
            && request.uri().authority().is_some_and(|authority| authority.as_str().starts_with(DRY_RUN_HOST));
        Self {
            connection,
            started: Instant::now(),
            version: request.version(),
            is_grpc: request.version() == Version::HTTP_2 && !is_connect && is_grpc(request.headers()),
            ends_connection: is_connect || request.headers().contains_key(UPGRADE),
            is_connect,
            is_head: request.method() == Method::HEAD,
            received: request.body_mut().length(),
            service: CalledDestination::default(),
            route: None,
            port: 0,
            other: RequestPeer::default(),
            flag: NONE,
            is_upgraded: false,
            is_finished: false,
            is_dry_run,
        }
    }

    /// Records the called service and port.
    pub(crate) fn set_service(&mut self, service: &ServiceName, port: u16) {
        self.service = CalledDestination::Service(service.clone());
        self.port = port;
    }

    /// Records the address of the application that gets the request.
    pub(crate) fn set_application(&mut self, address: SocketAddr) {
        self.other.upstream = Some(address);
        self.port = address.port();
        self.other.attempts = 1;
    }

    /// Returns a future that completes when the local instance that responded [leaves its
    /// service](crate::data_plane::DataPlane::wait_for_departure).
    pub(crate) fn wait_for_departure(&self) -> Option<BoxFuture<'static, ()>> {
        let (CalledDestination::Service(service), plane) = (&self.service, &self.connection.plane) else { return None };
        let is_landing =
            matches!(self.connection.scope, ConnectionScope::Session(..) | ConnectionScope::Application(_));
        let is_local = is_landing || self.other.cluster.as_ref() == Some(&plane.view().site.cluster);
        let is_balanced = matches!(
            self.connection.scope,
            ConnectionScope::Authority
                | ConnectionScope::Routes(_)
                | ConnectionScope::Port(.., Extent::Cluster | Extent::Clusterset)
        );
        plane.wait_for_instance_departure(service, self.other.upstream.filter(|_| is_local)?.ip(), is_balanced)
    }

    /// Records the called external host, by its name in the ServiceEntry if it has one.
    pub(crate) fn set_external(&mut self, name: Option<Arc<str>>, port: u16) {
        self.service = name.map_or(CalledDestination::Passthrough, CalledDestination::External);
        self.port = port;
    }

    pub(crate) fn protocol(&self) -> CallProtocol {
        match self.is_grpc {
            _ if self.is_connect => CallProtocol::Tcp,
            true => CallProtocol::Grpc,
            false => CallProtocol::Http,
        }
    }

    /// Returns the workload pair that the request is counted in.
    pub(crate) fn workload_pair(&self) -> Arc<Pair> {
        if let Some(pair) = &self.other.pair {
            return pair.clone();
        }
        let observer = self.connection.plane.observer();
        match &self.connection.scope {
            ConnectionScope::Session(session, site) => {
                session.workload_pair(&self.connection.plane, *site, None, self.protocol())
            }
            ConnectionScope::Application(_) => {
                observer.inbound_pair(self.protocol(), self.service.clone(), self.connection.caller_labels(), false)
            }
            ConnectionScope::Authority
            | ConnectionScope::Redirected(_)
            | ConnectionScope::Port(..)
            | ConnectionScope::Routes(_) => {
                let destination = PairEnd { cluster: self.other.cluster.clone(), ..PairEnd::default() };
                let find = || observer.outbound_pair(self.protocol(), self.service.clone(), destination.clone());
                self.connection.last_pair.get(self.protocol(), &self.service, &destination, find)
            }
        }
    }

    /// Records that an external authorizer denied the request with `response`.
    pub(crate) fn record_denial(&mut self, response: Response<Body>) -> Response<Body> {
        self.flag = DENIED;
        response
    }
}
