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
//!
//! Each module uses only those of earlier rows:
//!
//! | layer | contents |
//! | --- | --- |
//! | `context` | the types that all stages share |
//! | `authenticate`, `changes`, `cors`, `external`, `read`, `respond` | steps on one message; `respond` has all errors |
//! | `affinity`, `authorize`, `observe`, `progress`, `resolve` | the destination, and the caller's right to call it |
//! | `classify`, `route` | the protocol, and the route's rule |
//! | `filter`, `forward`, `limit`, `serve` | changing, limiting and sending a request |
//! | `dry_run`, `ext_authz`, `ext_proc`, `extend`, `plaintext`, `tunnel` | trial calls, extensions, and TCP |
//! | `rule` | the order in which the steps of a rule apply |
//! | `egress`, `ingress` | requests to external hosts, and from external clients |

mod affinity;
mod authenticate;
mod authorize;
mod changes;
pub mod classify;
pub(crate) mod context;
mod cors;
pub mod dry_run;
mod egress;
mod ext_authz;
mod ext_proc;
mod extend;
pub(crate) mod external;
mod filter;
pub(crate) mod forward;
mod ingress;
mod limit;
mod observe;
pub(crate) mod plaintext;
mod progress;
mod read;
pub(crate) mod resolve;
mod respond;
pub(crate) mod route;
mod rule;
pub(crate) mod serve;
pub(crate) mod tunnel;

use std::sync::Arc;

pub(crate) use authorize::abort_of_passthrough;
use authorize::{AccessChanges, ExtAuthzDecision, LocalEndpoints, OpenCall};
use context::{Connection, ConnectionScope, Error, Exchange, RequestRecord, is_grpc};
use ext_authz::{CALL_AUTHORIZERS, finish_authorization};
use filter::OriginalUrl;
use forward::{ForwardTarget, OutboundCall};
use http::{Request, Response};
use isthmus_model::rules::http::Scheme;
use isthmus_model::rules::plugin::PluginPhase;
use isthmus_model::rules::traffic::TcpSettings;
use isthmus_model::service::AppProtocol;
use observe::Underway;
use resolve::RequestDestination;
use route::{CalledPort, MatchedHead};
use rule::{apply_rule, evaluate_match};

use crate::http::idle::IdleTimer;
use crate::http::server::Answering;
use crate::http::upgrade::is_accepted;
use crate::http::{Body, RequestBody};
use crate::net::copy::CloseConditions;

/// Answers one request.
///
/// The stages borrow the exchange instead of moving it, because memory for the whole future is allocated and copied for
/// each request. Futures are boxed on rare paths, and where one would grow beyond 1 KiB, the size that allocators
/// cache.
pub(crate) fn run(connection: Arc<Connection>, mut request: Request<RequestBody>) -> Answering {
    let record = RequestRecord::new(connection.clone(), &mut request);
    let mut underway = Underway { exchange: Exchange::new(request), record };
    let read = read::read_request_head(&connection, &mut underway.exchange, &mut underway.record);
    Box::pin(async move {
        // The idle timer belongs to the stream's task. With HTTP/2, that task only begins here.
        let idle = IdleTimer::current();
        if let Err(error) = read {
            return underway.finish(&connection, idle.as_ref(), Err(error));
        }
        let Underway { exchange, record } = &mut underway;
        exchange.start_span(&connection);
        if let Some(idle) = &idle {
            exchange.request.body_mut().set_idle_timer(idle);
        }
        let mut serving = Box::pin(run_stages(&connection, exchange, record));
        let served = match &idle {
            None => serving.await,
            Some(idle) => {
                let _part = idle.begin_transfer();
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
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    let mut call = None;
    let served = match &connection.scope {
        ConnectionScope::Authority | ConnectionScope::Redirected(_) | ConnectionScope::Port(..) => {
            serve_outbound(connection, exchange, record).await
        }
        ConnectionScope::Routes(ingress) => {
            Box::pin(ingress::serve_ingress(connection, ingress, exchange, record, &mut call)).await
        }
        ConnectionScope::Session(..) | ConnectionScope::Application(_) => {
            serve_inbound(connection, exchange, record, &mut call).await
        }
    };
    let mut response = match exchange.extensions.take() {
        Some(extensions) => Box::pin(extensions.process_response(exchange, served)).await?,
        None => served?,
    };
    let permit = exchange.permit.take();
    if let Some(upgrade) = exchange.upgrade.take() {
        record.is_upgraded = is_accepted(&response);
        let held = (connection.permit.clone(), permit.clone());
        let until =
            CloseConditions { idle: connection.listener.tcp_idle_timeout(), abort: record.wait_for_departure() };
        let until = until.or_abort(call.take_if(|_| record.is_upgraded).map(OpenCall::into_abort));
        let until = until.or_abort(authorize::abort_of_upgrade(&mut response));
        let until = until.or_abort(OutboundCall::abort_of_upgrade(&mut response));
        response = upgrade.respond_and_tunnel(response, &connection.life, until, held);
    }
    if let Some(call) = call {
        response = response.map(|body| call.watch_response(body));
    }
    Ok(match permit {
        Some(permit) => response.map(|body| body.hold_until_end(permit)),
        None => response,
    })
}

/// Serves an outbound request from a workload, or from a client without a sidecar.
async fn serve_outbound(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    connection.plane.count_call();
    let destination = resolve::resolve(connection, exchange).await?;
    extend::begin_for_workload(connection, exchange, || destination.port());
    if let Some(reply) = extend::run_plugins(connection, exchange, PluginPhase::Last).await? {
        return Ok(reply);
    }
    let RequestDestination::Service(called) = &destination else {
        return Box::pin(egress::serve_egress(connection, &destination, exchange, record)).await;
    };
    record.set_service(&called.service.name, called.port.port);
    if exchange.is_connect {
        return Box::pin(tunnel::connect_to_service(connection, called.clone(), exchange)).await;
    }
    connection.record_example(called, Some(exchange), record.started);
    exchange.write_caller_headers(connection);
    let port = called.port.port;
    let Some(routes) = called.service.routes.for_port(port) else {
        return Box::pin(forward::to_service(connection, called, exchange, None, CALL_AUTHORIZERS, record)).await;
    };
    let head = MatchedHead::new(&exchange.request, [port; 2], routes.has_path_match())?;
    let matched = {
        // An HTTP/1.0 request may have no `Host`.
        let written = || exchange.authority(Scheme::Http).map(|authority| authority.host);
        let host = || written().unwrap_or_else(|_| called.service.name.host());
        let called = OriginalUrl { scheme: Scheme::Http, host: &host, port };
        evaluate_match(connection, routes.match_request(&head), &exchange.request, &head, &called, record)?
    };
    // If the called port is declared as HTTP/1, ignore the client's version: it says nothing about the protocol of the
    // rule's backend.
    exchange.prefers_http2 &= called.port.protocol != AppProtocol::Http || is_grpc(exchange.request.headers());
    let port = CalledPort { extent: called.extent, port };
    apply_rule(connection, matched, port, Some(&destination), exchange, record).await
}

/// Authorizes an inbound request and forwards it to the local application. Leaves the call in `open_call`, so that its
/// response can be ended.
async fn serve_inbound(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
    open_call: &mut Option<Arc<OpenCall>>,
) -> Result<Response<Body>, Error> {
    if record.is_dry_run {
        if let Some(report) = progress::answer_if_asked(connection, &exchange.request)? {
            return Ok(report);
        }
        dry_run::restore_authority(&connection.scope, &mut exchange.request)?;
    } else {
        let port = authorize::application_port(connection, &exchange.request);
        extend::begin_for_workload(connection, exchange, port);
    }
    if let Some(reply) = extend::run_plugins(connection, exchange, PluginPhase::Authentication).await? {
        return Ok(reply);
    }
    authorize::check_tokens(connection, exchange)?;
    if let Some(reply) = extend::run_plugins(connection, exchange, PluginPhase::Authorization).await? {
        return Ok(reply);
    }
    let changes = AccessChanges::subscribe(connection);
    let endpoints = authorize_landing(connection, exchange, record)?;
    if record.is_dry_run {
        return Box::pin(dry_run::answer_dry_run(&connection.plane, &endpoints)).await;
    }
    let call = open_call.insert(Arc::new(OpenCall::of_inbound_request(connection, changes, &endpoints, exchange)));
    call.watch_upload(exchange.request.body_mut());
    let LocalEndpoints { addresses, protocol, tls, pooling, istio, service, permitted } = endpoints;
    let servers = ForwardTarget {
        addresses: &addresses,
        protocol,
        tls: tls.as_ref(),
        pooling,
        istio: Some(&istio),
        service: service.as_deref(),
        call: None,
    };
    if exchange.is_connect {
        let istio = |address| servers.istio_pool(&connection.plane, address);
        let tcp = TcpSettings { keepalive: pooling.keepalive, idle_timeout: None };
        let server = tunnel::TunnelTarget { addresses: &addresses, protocol, tls: &istio, tcp, call: open_call.take() };
        return Box::pin(tunnel::connect_to_address(connection, server, exchange, record.workload_pair())).await;
    }
    record.set_application(addresses[0]);
    exchange.write_caller_headers(connection);
    let mut added = match finish_authorization(connection, permitted, exchange).await? {
        ExtAuthzDecision::Admitted(added) => added,
        ExtAuthzDecision::Refused(response) => return Ok(record.record_denial(*response)),
    };
    if let Some(reply) = extend::run_plugins(connection, exchange, PluginPhase::Last).await? {
        record.other.attempts = 0;
        return Ok(reply);
    }
    if exchange.extensions.as_mut().is_some_and(|extensions| extensions.is_target_changed) {
        // A plug-in changed the target, so authorize again: the application must get exactly the authorized request.
        let permitted = authorize_landing(connection, exchange, record)?.permitted;
        match finish_authorization(connection, permitted, exchange).await? {
            ExtAuthzDecision::Admitted(headers) => added = headers,
            ExtAuthzDecision::Refused(response) => return Ok(record.record_denial(*response)),
        }
    }
    let host = || match &connection.scope {
        ConnectionScope::Session(session, _) => session.host.clone(),
        _ => addresses[0].to_string(),
    };
    let servers = ForwardTarget { call: Some(call), ..servers };
    let responding = Box::pin(forward::to_application(connection, &servers, exchange, &host));
    let mut response = call.await_response(responding).await?;
    ext_authz::append_headers(response.headers_mut(), &added);
    Ok(response)
}

/// Authorizes a request on the landing side, and returns the application's endpoints.
fn authorize_landing(
    connection: &Connection,
    exchange: &Exchange,
    record: &mut RequestRecord,
) -> Result<LocalEndpoints, Error> {
    match &connection.scope {
        ConnectionScope::Session(session, site) => {
            record.set_service(&session.service, 0);
            record.other.cluster = Some(session.peer.id().trust_domain.cluster.clone());
            authorize::of_session(connection, session, *site, exchange)
        }
        ConnectionScope::Application(target) => {
            target.services.first().inspect(|service| record.set_service(service, 0));
            let endpoints = target.authorize(connection, Some(exchange))?;
            connection.report_plaintext_client();
            Ok(endpoints)
        }
        ConnectionScope::Authority
        | ConnectionScope::Redirected(_)
        | ConnectionScope::Port(..)
        | ConnectionScope::Routes(_) => Err(Error::unavailable("no application")),
    }
}
