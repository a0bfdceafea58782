//! The path of every connection and request, stage by stage. Read this file first; each stage has a file of its own.
//!
//! ```text
//!  connection   accept ─▶ identify ─▶ classify ─┬─ bytes: resolve ─▶ authorize ─▶ tunnel
//!                                        ▲      └─ HTTP:  read ─▶ resolve ─▶ extend ─▶ route ─▶ limit ─▶ filter ─▶ forward ─▶ observe
//!                                        │                     └▶ authenticate ─▶ authorize ─▶ forward ─▶ observe    (landing side)
//!                                        └── a CONNECT's content, once           any error ─▶ respond ─▶ observe
//! ```
//!
//! The caller's side (outbound) resolves a service, follows its routes and forwards to an upstream. The landing side
//! (inbound) authorizes the caller and forwards to the application. [`listeners`](crate::listeners) accept the
//! connections.

mod affinity;
mod authenticate;
pub(crate) mod authorize;
mod changes;
pub mod classify;
mod connection;
mod cors;
mod departure;
pub(crate) mod drain;
pub mod dry_run;
mod egress;
mod export;
mod ext_proc;
mod extend;
pub(crate) mod external;
mod filter;
mod forward;
pub(crate) mod identify;
mod ingress;
pub(crate) mod ingress_port;
mod limit;
pub(crate) mod listener;
pub(crate) mod moves;
mod observe;
pub(crate) mod passthrough;
pub(crate) mod plaintext;
mod read;
pub(crate) mod resolve;
pub(crate) mod respond;
pub(crate) mod route;
pub(crate) mod tunnel;

use std::sync::Arc;

use authorize::LocalEndpoints;
use authorize::ext_authz::{self, Verdict};
pub(crate) use connection::{Connection, Scope};
use filter::{Called, Variables};
use forward::Servers;
use http::header::ORIGIN;
use http::uri::PathAndQuery;
use http::{HeaderMap, Request, Response, Uri};
use isthmus_model::rules::authorization::Permitted;
use isthmus_model::rules::http::{self as rules, Rule, Scheme};
use isthmus_model::rules::plugin::Phase;
use isthmus_model::rules::traffic::TcpSettings;
use isthmus_model::service::AppProtocol;
use observe::{Record, Underway};
use read::{Exchange, is_grpc};
use resolve::Destination;
use respond::Error;
use route::{CalledPort, MatchedHead, RouteMatch};

use crate::http::idle::IdleTimer;
use crate::http::server::Answering;
use crate::http::upgrade::is_accepted;
use crate::http::{Body, Received};
use crate::net::copy::Until;

/// Answers one request.
///
/// The stages borrow the exchange instead of moving it, because memory for the whole future is allocated and copied for
/// each request. Futures are boxed on rare paths, and where one would grow beyond 1 KiB, the size that allocators
/// cache.
pub(crate) fn run(connection: Arc<Connection>, mut request: Request<Received>) -> Answering {
    let record = Record::new(connection.clone(), &mut request);
    let mut underway = Underway { exchange: Exchange::new(request), record };
    let read = read::read(&connection, &mut underway.exchange, &mut underway.record);
    Box::pin(async move {
        // The idle timer belongs to the stream's task. With HTTP/2, that task only begins here.
        let idle = IdleTimer::current();
        if let Err(error) = read {
            return underway.finish(&connection, idle.as_ref(), Err(error));
        }
        let Underway { exchange, record } = &mut underway;
        exchange.start_span(&connection);
        if let Some(idle) = &idle {
            exchange.request.body_mut().watch(idle);
        }
        let mut serving = Box::pin(run_stages(&connection, exchange, record));
        let served = match &idle {
            None => serving.await,
            Some(idle) => {
                let _part = idle.part();
                let served = tokio::select! {
                    biased;
                    () = idle.expired() => Err(Error::idle_timeout(idle.has_whole_request())),
                    served = serving.as_mut() => served,
                };
                drop(serving);
                record.ends_connection |= idle.is_expired();
                served
            }
        };
        underway.finish(&connection, idle.as_ref(), served)
    })
}

async fn run_stages(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    record: &mut Record,
) -> Result<Response<Body>, Error> {
    let served = match &connection.scope {
        Scope::Authority | Scope::Redirected(_) | Scope::Port(..) => serve_outbound(connection, exchange, record).await,
        Scope::Routes(ingress) => Box::pin(ingress::serve_ingress(connection, ingress, exchange, record)).await,
        Scope::Session(..) | Scope::Application(_) => serve_inbound(connection, exchange, record).await,
    };
    let mut response = match exchange.extensions.take() {
        Some(extensions) => Box::pin(extensions.process_response(exchange, served)).await?,
        None => served?,
    };
    let permit = exchange.permit.take();
    if let Some(upgrade) = exchange.upgrade.take() {
        record.is_upgraded = is_accepted(&response);
        let held = (connection.permit.clone(), permit.clone());
        let until = Until { idle: connection.listener.bytes_idle_max(), cut: record.departure() };
        response = upgrade.answer(response, &connection.life, until, held);
    }
    Ok(match permit {
        Some(permit) => response.map(|body| body.holding(permit)),
        None => response,
    })
}

/// The caller's side: a request of a workload, or of a client without a sidecar.
async fn serve_outbound(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    record: &mut Record,
) -> Result<Response<Body>, Error> {
    connection.plane.count_call();
    let destination = resolve::resolve(connection, exchange).await?;
    extend::begin_for_workload(connection, exchange, || destination.port());
    if let Some(reply) = extend::run_plugins(connection, exchange, Phase::Last).await? {
        return Ok(reply);
    }
    let Destination::Service(called) = &destination else {
        return Box::pin(egress::serve_egress(connection, &destination, exchange, record)).await;
    };
    record.set_service(&called.service.name, called.port.port);
    if exchange.is_connect {
        return Box::pin(tunnel::connect_to_service(connection, called.clone(), exchange)).await;
    }
    exchange.write_caller_headers(connection);
    let port = called.port.port;
    let Some(routes) = called.service.routes.for_port(port) else {
        return Box::pin(forward::to_service(connection, called, exchange, None, record)).await;
    };
    let head = MatchedHead::new(&exchange.request, [port; 2], routes.compare_paths())?;
    let matched = {
        // An HTTP/1.0 request may have no `Host`.
        let written = || exchange.authority(Scheme::Http).map(|authority| authority.host);
        let host = || written().unwrap_or_else(|_| called.service.name.host());
        let called = Called { scheme: Scheme::Http, host: &host, port };
        apply(connection, routes.match_request(&head), &exchange.request, &head, &called)?
    };
    // A client uses HTTP/1 on a port declared so. Its version then says nothing about the port of the rule's backend.
    exchange.prefers_http2 &= called.port.protocol != AppProtocol::Http || is_grpc(exchange.request.headers());
    let port = CalledPort { extent: called.extent, port };
    apply_rule(connection, matched, port, Some(&destination), exchange, record).await
}

/// Sets the path to the form that was authorized, and runs the external authorization checks.
async fn finish_authorization(
    connection: &Connection,
    permitted: Permitted,
    exchange: &mut Exchange,
) -> Result<Verdict, Error> {
    let checks = permitted.checks().to_vec();
    connection.plane.metrics().count_dry_run(&permitted);
    exchange.audited = permitted.audited().cloned();
    if let Some(path) = permitted.into_path() {
        *exchange.request.uri_mut() = with_path(&path, exchange.request.uri())?;
    }
    match checks.as_slice() {
        [] => Ok(Verdict::Admitted(HeaderMap::new())),
        checks => Box::pin(ext_authz::call_authorizers(connection, checks, exchange)).await,
    }
}

/// The action of a matched rule.
enum Matched<'a> {
    Answer(Box<Response<Body>>),
    /// Forwards the request, with a new target if the rule rewrites it.
    Forward(&'a Rule, Option<Box<Uri>>),
}

fn apply<'a, 'h>(
    connection: &Connection,
    found: Option<rules::Matched<'a>>,
    request: &Request<Received>,
    head: &'h MatchedHead<'h>,
    called: &Called<'_>,
) -> Result<Matched<'a>, Error> {
    let rules::Matched { rule, path: matched } = found.ok_or_else(route::no_match)?;
    if let Some(answer) = rule.cors.as_ref().and_then(|cors| cors::preflight_response(cors, request)) {
        return Ok(Matched::Answer(Box::new(answer)));
    }
    if !rule.limits.is_empty() {
        limit::check_rate_limits(connection, &rule.limits, request, head)?;
    }
    let route = RouteMatch { rule, matched, head };
    match filter::direct_response(connection, &route, called) {
        Some(responded) => responded.map(|mut response| {
            cors::write_cors_headers(rule.cors.as_deref(), request.headers().get(ORIGIN), response.headers_mut());
            Matched::Answer(Box::new(response))
        }),
        None => Ok(Matched::Forward(rule, filter::rewritten_target(&route)?.map(Box::new))),
    }
}

async fn apply_rule(
    connection: &Connection,
    matched: Matched<'_>,
    called: CalledPort,
    origin: Option<&Destination>,
    exchange: &mut Exchange,
    record: &mut Record,
) -> Result<Response<Body>, Error> {
    let (rule, target) = match matched {
        Matched::Answer(response) => return Ok(*response),
        Matched::Forward(rule, target) => (rule, target),
    };
    let mut added = None;
    if let Some(authorizer) = &rule.authorizer {
        match Box::pin(ext_authz::call_authorizers(connection, std::slice::from_ref(authorizer), exchange)).await? {
            Verdict::Admitted(headers) => added = Some(Box::new(headers)),
            Verdict::Refused(response) => return Ok(record.record_denial(*response)),
        }
    }
    let mut processing = None;
    if !rule.processors.is_empty() {
        let (begun, reply) = Box::pin(ext_proc::process_request(connection, &rule.processors, exchange)).await?;
        if let Some(reply) = reply {
            return Box::pin(begun.process_response(reply)).await;
        }
        processing = Some(begun);
    }
    if let Some(fault) = &rule.fault {
        Box::pin(filter::inject_fault(fault, connection.plane.balancer())).await?;
    }
    let (destination, backend) = route::resolve_rule(&connection.plane, rule, called, origin).await?;
    if matches!(origin, Some(Destination::External(_))) && destination.external.is_none() {
        exchange.write_caller_headers(connection);
    }
    match &destination.external {
        Some(host) => record.set_external(Some(host.clone()), destination.port.port),
        None => record.set_service(&destination.service.name, destination.port.port),
    }
    let origin = rule.cors.as_ref().and_then(|_| exchange.request.headers().get(ORIGIN).cloned());
    exchange.headers_of_copies = filter::modify_request(Some(connection), rule, backend, &mut exchange.request);
    if let Some(target) = target {
        exchange.original_target = Some(Box::new(std::mem::replace(exchange.request.uri_mut(), *target)));
    }
    // A rule's timeout replaces the idle timeout until the response begins.
    let paused = rule.timeout.and_then(|_| IdleTimer::current()).map(|idle| idle.pause());
    let mut response = Box::pin(forward::to_service(connection, &destination, exchange, Some(rule), record)).await?;
    drop(paused);
    let variables =
        Variables { connection: Some(connection), request: &exchange.request, upstream: record.other.upstream };
    filter::modify_response(rule, backend, variables, &mut response);
    cors::write_cors_headers(rule.cors.as_deref(), origin.as_ref(), response.headers_mut());
    if let Some(processing) = processing {
        response = Box::pin(processing.process_response(response)).await?;
    }
    if let Some(added) = added {
        ext_authz::append_headers(response.headers_mut(), &added);
    }
    Ok(response)
}

/// The landing side (inbound): authorizes a request and forwards it to the local application.
async fn serve_inbound(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    record: &mut Record,
) -> Result<Response<Body>, Error> {
    record.is_dry_run = dry_run::detect_dry_run(&connection.scope, &mut exchange.request)?;
    if !record.is_dry_run {
        let port = authorize::application_port(connection, &exchange.request);
        extend::begin_for_workload(connection, exchange, port);
    }
    if let Some(reply) = extend::run_plugins(connection, exchange, Phase::Authentication).await? {
        return Ok(reply);
    }
    authorize::check_tokens(connection, exchange)?;
    if let Some(reply) = extend::run_plugins(connection, exchange, Phase::Authorization).await? {
        return Ok(reply);
    }
    let endpoints = authorize_landing(connection, exchange, record)?;
    if record.is_dry_run {
        return Box::pin(dry_run::answer_dry_run(&connection.plane, &endpoints)).await;
    }
    let LocalEndpoints { addresses, protocol, tls, pooling, istio, permitted } = endpoints;
    let servers = Servers { addresses: &addresses, protocol, tls: tls.as_ref(), pooling, istio: Some(&istio) };
    if exchange.is_connect {
        let istio = |address| servers.istio_pool(&connection.plane, address);
        let tcp = TcpSettings { keepalive: pooling.keepalive, idle_timeout: None };
        let server = tunnel::Server { addresses: &addresses, protocol, tls: &istio, tcp };
        return Box::pin(tunnel::connect_to_address(connection, server, exchange, record.workload_pair())).await;
    }
    record.set_application(addresses[0]);
    exchange.write_caller_headers(connection);
    let mut added = match finish_authorization(connection, permitted, exchange).await? {
        Verdict::Admitted(added) => added,
        Verdict::Refused(response) => return Ok(record.record_denial(*response)),
    };
    if let Some(reply) = extend::run_plugins(connection, exchange, Phase::Last).await? {
        return Ok(reply);
    }
    if exchange.extensions.as_mut().is_some_and(|extensions| extensions.has_other_target()) {
        // The application must get the request as it was authorized.
        let permitted = authorize_landing(connection, exchange, record)?.permitted;
        match finish_authorization(connection, permitted, exchange).await? {
            Verdict::Admitted(headers) => added = headers,
            Verdict::Refused(response) => return Ok(record.record_denial(*response)),
        }
    }
    let host = || match &connection.scope {
        Scope::Session(session, _) => session.host.clone(),
        _ => addresses[0].to_string(),
    };
    let mut response = Box::pin(forward::to_application(connection, &servers, exchange, &host)).await?;
    ext_authz::append_headers(response.headers_mut(), &added);
    Ok(response)
}

/// Authorizes a request on the landing side, and returns the application's endpoints.
fn authorize_landing(
    connection: &Connection,
    exchange: &Exchange,
    record: &mut Record,
) -> Result<LocalEndpoints, Error> {
    match &connection.scope {
        Scope::Session(session, site) => {
            record.set_service(&session.service, 0);
            record.other.cluster = Some(session.peer.id().trust_domain.cluster.clone());
            authorize::of_session(connection, session, *site, exchange)
        }
        Scope::Application(target) => {
            target.services.first().inspect(|service| record.set_service(service, 0));
            let endpoints = target.authorize(connection, Some(exchange))?;
            connection.note_plaintext();
            Ok(endpoints)
        }
        Scope::Authority | Scope::Redirected(_) | Scope::Port(..) | Scope::Routes(_) => {
            Err(Error::unavailable("no application"))
        }
    }
}

/// Replaces the path of `target`, and keeps its query.
fn with_path(path: &str, target: &Uri) -> Result<Uri, Error> {
    let path = match target.query() {
        Some(query) => PathAndQuery::try_from(format!("{path}?{query}")),
        None => PathAndQuery::try_from(path),
    };
    let path = path.map_err(Error::bad_request)?;
    with_path_and_query(path, target.clone()).map_err(Error::bad_request)
}

/// Replaces the path and query of `target`, and keeps its authority.
fn with_path_and_query(path: PathAndQuery, target: Uri) -> Result<Uri, http::uri::InvalidUriParts> {
    let mut parts = target.into_parts();
    parts.path_and_query = Some(path);
    Uri::from_parts(parts)
}
