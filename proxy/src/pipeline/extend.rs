//! Passes requests and responses through plug-ins, and applies their decisions.
//!
//! A request passes the plug-ins in the order of their phases, and its response in reverse. A plug-in that responds
//! itself sees that response too. This data plane's own responses, such as 503, skip the plug-ins because they are not
//! the application's. Body bytes stay in this process until a plug-in asks to read them.

mod body;
mod call;
mod head;

use std::collections::VecDeque;
use std::sync::Arc;

use body::{Changed, PluginAbort};
use head::PluginMutations;
use http::{Response, StatusCode};
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::plugin::PluginPhase;
use isthmus_model::view::PolicyTarget;
use isthmus_wire::plugin::Reply;

use super::changes::final_status;
use super::context::{
    Connection, Error, Exchange, Extensions, PluginStream, PluginStreamState, is_grpc, is_sent_by_workload,
};
use super::respond::{by_grpc, grpc_code};
use crate::http::{Body, RequestBody};
use crate::plugins::PluginProcess;

/// Selects the running plug-ins that match `is_selected` for a request. CONNECT requests get none.
fn select_plugins(connection: &Connection, exchange: &mut Exchange, is_selected: impl Fn(&PluginProcess) -> bool) {
    let Some(running) = connection.plane.plugins().current().filter(|_| !exchange.is_connect) else { return };
    let remaining: VecDeque<_> = running.iter().filter(|running| is_selected(running)).cloned().collect();
    if !remaining.is_empty() {
        exchange.extensions = Some(Box::new(Extensions { passed: Vec::new(), remaining, is_target_changed: false }));
    }
}

/// Selects the plug-ins at a sidecar, where all are for its workload. `port` returns the called port.
pub(super) fn begin_for_workload(connection: &Connection, exchange: &mut Exchange, port: impl Fn() -> u16) {
    if let Some(is_sent) = is_sent_by_workload(connection) {
        select_plugins(connection, exchange, |running| running.plugin.sees(is_sent, port()));
    }
}

/// Selects the plug-ins at the ingress, for the Gateways that the request's route is attached to.
pub(super) fn begin_for_gateways(connection: &Connection, exchange: &mut Exchange, gateways: &[NamespacedName]) {
    let view = connection.plane.view();
    let about = view.plugins_for(PolicyTarget::Ingress(gateways));
    let port = connection.listener.port();
    select_plugins(connection, exchange, |running| {
        about.iter().any(|(name, _)| **name == running.name) && running.plugin.sees(true, port)
    });
}

/// Runs the request through the remaining plug-ins up to and including `phase`. Returns a plug-in's local response, if
/// there is one.
pub(super) async fn run_plugins(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    phase: PluginPhase,
) -> Result<Option<Response<Body>>, Error> {
    match exchange.extensions.take() {
        Some(extensions) => Box::pin(run_phase(connection, exchange, extensions, phase)).await,
        None => Ok(None),
    }
}

async fn run_phase(
    connection: &Arc<Connection>,
    exchange: &mut Exchange,
    mut extensions: Box<Extensions>,
    phase: PluginPhase,
) -> Result<Option<Response<Body>>, Error> {
    let mut replied = None;
    extensions.is_target_changed = false;
    while extensions.remaining.front().is_some_and(|running| running.plugin.phase <= phase)
        && let Some(running) = extensions.remaining.pop_front()
    {
        let Some(link) = running.wait_for_link().await else {
            if running.plugin.fails_open {
                continue;
            }
            return Err(plugin_error(&running, "its process is not running"));
        };
        let (stream_id, [of_request, of_response]) = link.begin(connection.clone());
        let visit = Arc::new(PluginStreamState {
            link,
            stream_id,
            running,
            is_response_complete: Default::default(),
            outcome: Default::default(),
        });
        let session = PluginStream { visit: visit.clone(), response: of_response };
        // The bytes after an upgrade request are not a body.
        let is_bare = exchange.upgrade.is_some();
        let body = if is_bare { RequestBody::empty() } else { take_body(exchange) };
        let interims = body.interims();
        let may_be_read = !body.expects_continue();
        let mut changed = Changed::new(visit, of_request, false, body);
        let head = head::encode_request_headers(&exchange.request, connection.listener.scheme());
        match changed.send_headers(head, may_be_read).await {
            Ok(changes) => {
                let changes = PluginMutations::read(changes, changed.is_resized());
                extensions.is_target_changed |= changes.apply_to_request(&mut exchange.request);
                if !is_bare {
                    *exchange.request.body_mut() = changed.into_request_body(interims, changes.keeps_length);
                }
                extensions.passed.push(session);
            }
            Err(PluginAbort::Reply(reply)) => {
                extensions.passed.push(session);
                replied = Some(response_of(exchange, reply)?);
                break;
            }
            Err(fault) => {
                let changed = changed.bypass(fault)?;
                if !is_bare {
                    *exchange.request.body_mut() = changed.into_request_body(interims, true);
                }
            }
        }
    }
    exchange.extensions = Some(extensions);
    Ok(replied)
}

fn take_body(exchange: &mut Exchange) -> RequestBody {
    std::mem::replace(exchange.request.body_mut(), RequestBody::empty())
}

impl Extensions {
    /// Runs the response through the plug-ins that saw the request, in reverse order.
    pub(super) async fn process_response(
        mut self,
        exchange: &Exchange,
        served: Result<Response<Body>, Error>,
    ) -> Result<Response<Body>, Error> {
        let outcome = |session: &PluginStream| session.visit.outcome.lock().take();
        let mut response = match self.passed.iter().rev().find_map(outcome) {
            Some(settled) => response_of(exchange, settled?)?,
            None => served?,
        };
        let is_bare = exchange.upgrade.is_some();
        while let Some(PluginStream { visit, response: inbox }) = self.passed.pop() {
            let (mut parts, mut body) = response.into_parts();
            let kept = is_bare.then(|| std::mem::replace(&mut body, Body::empty()));
            let mut changed = Changed::new(visit, inbox, true, body);
            response = match changed.send_headers(head::of_response(&parts), true).await {
                Ok(changes) => {
                    let changes = PluginMutations::read(changes, changed.is_resized());
                    changes.apply_to_response(&mut parts);
                    Response::from_parts(parts, kept.unwrap_or_else(|| changed.into_body(changes.keeps_length)))
                }
                Err(PluginAbort::Reply(reply)) => response_of(exchange, reply)?,
                Err(fault) => {
                    let changed = changed.bypass(fault)?;
                    Response::from_parts(parts, kept.unwrap_or_else(|| changed.into_body(true)))
                }
            };
        }
        Ok(response)
    }
}

/// Returns the error for a request whose plug-in failed and does not fail open.
fn plugin_error(running: &PluginProcess, reason: &str) -> Error {
    let name = &running.name;
    tracing::debug!(plugin = %name, reason, "a plug-in failed while processing a request");
    Error::new(StatusCode::SERVICE_UNAVAILABLE, format!("the plug-in {name} failed: {reason}"))
}

/// Converts a plug-in's local response to HTTP, or to a gRPC status for gRPC clients.
fn response_of(exchange: &Exchange, reply: Reply) -> Result<Response<Body>, Error> {
    let Reply { status, headers, body, grpc_status, .. } = reply;
    if status == 0 {
        return Err(Error::no_response("a plug-in broke the request off"));
    }
    let status = u16::try_from(status).ok().and_then(final_status);
    let status = status.unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut response = if grpc_status >= 0 || is_grpc(exchange.request.headers()) {
        let code = u8::try_from(grpc_status).unwrap_or_else(|_| grpc_code(status));
        by_grpc(code, &String::from_utf8_lossy(&body))
    } else {
        let mut response = Response::new(Body::whole(body));
        *response.status_mut() = status;
        response
    };
    head::add_headers(response.headers_mut(), &headers);
    Ok(response)
}
