//! Emits metrics, access logs and spans from each request's record, even if the client disconnects.

use std::borrow::Cow;

use http::{Response, StatusCode};
use http_body::Body as _;

use super::context::{Connection, ConnectionScope, Error, Exchange, InboundTarget, RequestRecord, is_grpc};
use super::respond::{error_response, grpc_code};
use crate::http::Body;
use crate::http::fields::{PeerDenial, set_denial, set_peer};
use crate::http::idle::IdleTimer;
use crate::http::spelling::HeaderCase;
use crate::http::upgrade::original_method;
use crate::metrics::{CalledService, KnownCluster, RequestLabels, class};
use crate::observe::flow::{CLIENT_LEFT, DENIED, GRPC_CANCELLED, NONE, RATE_LIMITED, RequestFlow, grpc_status};
use crate::observe::pairs::{CalledDestination, PairOutcome};
use crate::observe::telemetry::Details;

/// A request with its record. If the client leaves before the response begins, the request is counted on drop.
pub(super) struct Underway {
    pub(super) exchange: Exchange,
    pub(super) record: RequestRecord,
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
            Ok(mut response) => {
                if let Some(audited) = response.extensions_mut().remove() {
                    exchange.audited = Some(audited);
                }
                record.finish(exchange, None, response)
            }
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

impl RequestRecord {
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
        let listener = &connection.listener;
        let metrics = connection.plane.metrics();
        listener.latency.observe(self.started.elapsed().as_secs_f64());
        let service = match &self.service {
            CalledDestination::Service(service) => CalledService::Service(service.clone()),
            CalledDestination::External(_) | CalledDestination::Passthrough => CalledService::External,
            CalledDestination::Unknown => CalledService::Unknown,
        };
        let cluster = KnownCluster(self.other.cluster.clone());
        let status = response.status();
        let code = class(error.map_or(status, |error| error.status));
        connection.last_count.count(metrics, RequestLabels { direction: listener.direction(), service, cluster, code });
        if let ConnectionScope::Session(session, InboundTarget::Workload(_)) = &connection.scope
            && let Some(own) = session.describe_own_workload(&connection.plane)
        {
            set_peer(response.headers_mut(), own);
        }
        let flag = error.map_or_else(|| self.flag_of(&response), |error| error.flag);
        if matches!(connection.scope, ConnectionScope::Session(..)) {
            if error.is_none() && flag != NONE {
                set_denial(response.headers_mut());
            }
            let spelling = response.extensions_mut().remove();
            HeaderCase::send(spelling, response.headers_mut());
        }
        if self.is_connect {
            // The tunnel is counted as a connection.
            if !status.is_success() {
                if let Some(cluster) = error.and_then(|error| error.denied_in.clone()) {
                    self.other.cluster = Some(cluster);
                }
                self.connection.connection_ends(self.workload_pair(), self.other.upstream, self.port).fail(flag);
            }
            return response;
        }
        let outcome = match error.filter(|_| self.is_grpc) {
            // The outcome that the gRPC client sees, even if the landing side reports the error as an HTTP status.
            Some(error) => PairOutcome { code: 200, grpc_status: Some(grpc_code(error.status)), flag },
            None => {
                let grpc_status = if self.is_grpc { grpc_status(response.headers()) } else { None };
                // HTTP/2 accepts an upgrade with 200, which is recorded as 101.
                PairOutcome { code: if self.is_upgraded { 101 } else { status.as_u16() }, grpc_status, flag }
            }
        };
        let reason = error.map(|error| error.reason.clone());
        let mut flow = self.request_flow(outcome, exchange, reason);
        let is_forwarded = error.is_none() && self.other.attempts > 0;
        flow.is_from_grpc_server = self.is_grpc && is_forwarded && outcome.code == 200 && is_grpc(response.headers());
        response.map(|body| {
            flow.is_whole = self.is_head || body.is_end_stream();
            body.counted(flow)
        })
    }

    /// Returns the flag of a response that is no [`Error`]. An extension or a route may have denied the request with it,
    /// here or at the called data plane.
    fn flag_of(&self, response: &Response<Body>) -> &'static str {
        let is_own = self.other.attempts == 0;
        let is_denied_by_peer = || response.extensions().get::<PeerDenial>().is_some();
        match response.status() {
            StatusCode::OK => self.flag,
            _ if self.flag != NONE => self.flag,
            StatusCode::TOO_MANY_REQUESTS if is_own || is_denied_by_peer() => RATE_LIMITED,
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if is_own => DENIED,
            _ if is_denied_by_peer() => DENIED,
            _ => NONE,
        }
    }

    /// Collects the request's details for the access log and for traces.
    fn collect_details(&self, exchange: &mut Exchange, reason: Option<Cow<'static, str>>) -> Option<Details> {
        // The path of a dry run is that of a real call to another cluster, and may hold a secret.
        if self.is_dry_run {
            return None;
        }
        let telemetry = self.connection.plane.telemetry();
        let audited = exchange.audited.take();
        let mut trace = exchange.trace.take();
        if audited.is_none() && trace.is_none() && !telemetry.keeps(self.connection.is_caller_side()) {
            return None;
        }
        if let (Some(trace), Some(last)) = (&mut trace, self.other.span) {
            (trace.span, trace.began) = last;
        }
        let request = &mut exchange.request;
        let original = exchange.original_target.take();
        Some(Details {
            telemetry: telemetry.clone(),
            method: original_method(request).clone(),
            uri: original.map_or_else(|| std::mem::take(request.uri_mut()), |original| *original),
            headers: std::mem::take(request.headers_mut()),
            version: self.version,
            client: self.connection.peer.remote_address(),
            upstream: self.other.upstream,
            port: self.port,
            attempts: self.other.attempts,
            route: self.route.clone(),
            reason,
            audited,
            trace,
        })
    }

    fn request_flow(
        &self,
        outcome: PairOutcome,
        exchange: &mut Exchange,
        reason: Option<Cow<'static, str>>,
    ) -> RequestFlow {
        let pair = self.workload_pair();
        let target = exchange.original_target.as_deref().unwrap_or(exchange.request.uri());
        let grpc_target = target.path_and_query().filter(|_| self.is_grpc).cloned();
        let operation = self.connection.plane.metrics().operations.begin_call(&pair, self.route.clone(), grpc_target);
        RequestFlow {
            pair,
            operation,
            is_from_grpc_server: false,
            started: self.started,
            outcome,
            is_grpc: self.is_grpc,
            received: self.received.clone(),
            sent: 0,
            is_whole: false,
            details: self.collect_details(exchange, reason),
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
        let outcome = PairOutcome { code: 0, grpc_status, flag: CLIENT_LEFT };
        drop(self.request_flow(outcome, exchange, None));
    }
}
