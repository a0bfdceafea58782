//! Applies the rule of a route to a request: its limits, checks, filters and backend.

use http::header::ORIGIN;
use http::{Request, Response, Uri};
use isthmus_model::rules::http as rules;
use isthmus_model::rules::http::RouteRule;

use super::authorize::ExtAuthzDecision;
use super::context::{Connection, Error, Exchange, RequestRecord};
use super::ext_authz::CALL_AUTHORIZERS;
use super::filter::{OriginalUrl, Variables};
use super::resolve::RequestDestination;
use super::route::{CalledPort, MatchedHead, RouteMatch};
use super::{cors, ext_authz, ext_proc, filter, forward, limit, route};
use crate::http::idle::IdleTimer;
use crate::http::{Body, RequestBody};

/// The action of a matched rule.
pub(super) enum MatchedAction<'a> {
    Answer(Box<Response<Body>>),
    /// Forwards the request, with a new target if the rule rewrites it.
    Forward(&'a RouteRule, Option<Box<Uri>>),
}

pub(super) fn evaluate_match<'a, 'h>(
    connection: &Connection,
    found: Option<rules::MatchedRule<'a>>,
    request: &Request<RequestBody>,
    head: &'h MatchedHead<'h>,
    called: &OriginalUrl<'_>,
    record: &mut RequestRecord,
) -> Result<MatchedAction<'a>, Error> {
    let rules::MatchedRule { rule, path: matched } = found.ok_or_else(route::no_match)?;
    record.route.clone_from(&rule.name);
    if let Some(answer) = rule.cors.as_ref().and_then(|cors| cors::preflight_response(cors, request)) {
        return Ok(MatchedAction::Answer(Box::new(answer)));
    }
    if !rule.limits.is_empty() {
        limit::check_rate_limits(connection, &rule.limits, request, head)?;
    }
    let route = RouteMatch { rule, matched, head };
    match filter::direct_response(connection, &route, called) {
        Some(responded) => responded.map(|mut response| {
            cors::write_cors_headers(rule.cors.as_deref(), request.headers().get(ORIGIN), response.headers_mut());
            MatchedAction::Answer(Box::new(response))
        }),
        None => Ok(MatchedAction::Forward(rule, filter::rewritten_target(&route)?.map(Box::new))),
    }
}

pub(super) async fn apply_rule(
    connection: &Connection,
    matched: MatchedAction<'_>,
    called: CalledPort,
    origin: Option<&RequestDestination>,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    let (rule, target) = match matched {
        MatchedAction::Answer(response) => return Ok(*response),
        MatchedAction::Forward(rule, target) => (rule, target),
    };
    let mut added = None;
    if let Some(authorizer) = &rule.authorizer {
        match Box::pin(ext_authz::call_authorizers(connection, std::slice::from_ref(authorizer), exchange)).await? {
            ExtAuthzDecision::Admitted(headers) => added = Some(Box::new(headers)),
            ExtAuthzDecision::Refused(response) => return Ok(record.record_denial(*response)),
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
    if matches!(origin, Some(RequestDestination::External(_))) && destination.external.is_none() {
        exchange.write_caller_headers(connection);
    }
    match &destination.external {
        Some(host) => record.set_external(Some(host.clone()), destination.port.port),
        None => record.set_service(&destination.service.name, destination.port.port),
    }
    let origin = rule.cors.as_ref().and_then(|_| exchange.request.headers().get(ORIGIN).cloned());
    exchange.mirror_headers = filter::modify_request(Some(connection), rule, backend, &mut exchange.request);
    if let Some(target) = target {
        exchange.original_target = Some(Box::new(std::mem::replace(exchange.request.uri_mut(), *target)));
    }
    if exchange.ingress.is_some() {
        connection.record_example(&destination, Some(exchange), record.started);
    }
    // A rule's timeout replaces the idle timeout until the response begins.
    let paused = rule.timeout.and_then(|_| IdleTimer::current()).map(|idle| idle.pause());
    let forwarding = forward::to_service(connection, &destination, exchange, Some(rule), CALL_AUTHORIZERS, record);
    let mut response = Box::pin(forwarding).await?;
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
