//! The ingress stages: routes and authorizes an external request.

use std::sync::Arc;

use http::header::{CACHE_CONTROL, Entry, HOST};
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode};
use isthmus_decision::plan::has_healthy_instance;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http as rules;
use isthmus_model::rules::http::{RouteAction, RouteRule, RouteTable};
use isthmus_model::rules::plugin::PluginPhase;
use isthmus_model::view::{Extent, ISTIO_PORT_OFFSET, View};

use super::authorize::{AccessChanges, ExtAuthzDecision, OpenCall};
use super::context::{
    Connection, Error, Exchange, IngressHandshake, IngressSecurity, Listener, RequestRecord, is_grpc,
};
use super::ext_authz::finish_authorization;
use super::filter::OriginalUrl;
use super::route::{CalledPort, MatchedHead, RequestClaims};
use super::rule::{apply_rule, evaluate_match};
use super::{authorize, cors, ext_authz, extend, route};
use crate::http::fields::set_called;
use crate::http::{Body, reply};

/// The reason for refusing a request that policies or plug-ins moved to another Gateway's route.
const OTHER_GATEWAY: &str = "the request matches a route of another Gateway after its policies were applied";

/// Serves an external request. Leaves the call in `open_call`, so that its response can be ended.
pub(super) async fn serve_ingress(
    connection: &Arc<Connection>,
    ingress: &IngressHandshake,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
    open_call: &mut Option<Arc<OpenCall>>,
) -> Result<Response<Body>, Error> {
    let changes = AccessChanges::subscribe(connection);
    let listener = &connection.listener;
    let server_name = ingress.server_name.as_deref();
    if exchange.is_connect {
        return Err(Error::new(StatusCode::METHOD_NOT_ALLOWED, "the ingress does not accept CONNECT"));
    }
    // Only HTTP/1.0 requests can lack `Host` here. The default health checks of HAProxy and F5 send such requests.
    if let Entry::Vacant(host) = exchange.request.headers_mut().entry(HOST) {
        host.insert(HeaderValue::from_str(server_name.unwrap_or("localhost")).map_err(Error::bad_request)?);
    }
    let scheme = listener.scheme();
    let called = exchange.authority(scheme)?;
    let security = listener.role.security().ok_or_else(route::no_match)?;
    let routes = security.routes_for_host(&connection.plane.view(), ingress, &called.host)?;
    // Health checkers have no credentials, so this comes before policies.
    if matches!(*exchange.request.method(), Method::GET | Method::HEAD)
        && let Some(rules) = routes.health_checked_rules(scheme, &called.host, exchange.request.uri().path())
    {
        return Ok(Box::pin(answer_health_check(connection, &rules)).await);
    }
    // Policies and external services must see the headers that the application gets.
    exchange.write_caller_headers(connection);
    set_called(exchange.request.headers_mut(), &called.host, called.port);
    // The Gateways whose policies and plug-ins were applied to the request.
    let mut judged = None;
    if connection.plane.plugins().current().is_some() {
        let gateways = route_at_ingress(connection, &called.host, &routes, exchange, RequestClaims::Unchecked)?.1;
        extend::begin_for_gateways(connection, exchange, gateways);
        judged = Some(gateways);
    }
    let has_policies = |view: &View| !view.authorizations.is_empty() || !view.authentications.is_empty();
    let mut added = HeaderMap::new();
    for phase in [PluginPhase::Authorization, PluginPhase::Last] {
        if let Some(reply) = extend::run_plugins(connection, exchange, phase).await? {
            return Ok(reply);
        }
        let is_first = phase == PluginPhase::Authorization;
        // The application must get the request as it was authorized.
        let is_other = exchange.extensions.as_ref().is_some_and(|extensions| extensions.is_target_changed);
        if (is_first || is_other) && has_policies(&connection.plane.view()) {
            let record_call = |gateways: &_, exchange: &_| {
                *open_call =
                    Some(Arc::new(OpenCall::at_ingress(connection, changes.clone(), gateways, Some(exchange))));
            };
            let authorizing =
                authorize_route(connection, server_name, &called.host, &routes, exchange, is_first, record_call);
            let (verdict, gateways) = Box::pin(authorizing).await?;
            match verdict {
                ExtAuthzDecision::Admitted(headers) => added = headers,
                ExtAuthzDecision::Refused(response) => return Ok(record.record_denial(*response)),
            }
            if judged.replace(gateways).is_some_and(|judged| judged != gateways) {
                return Err(Error::denied(OTHER_GATEWAY));
            }
        }
    }
    let head =
        MatchedHead::new(&exchange.request, matched_ports(listener), routes.has_path_match(scheme, &called.host))?;
    let head = head.at_ingress(scheme, RequestClaims::Of(exchange.token.as_deref()));
    let found = routes.match_request(scheme, &called.host, &head);
    // JWT rules and external authorizers change headers, so another rule may match now.
    if judged.is_some_and(|judged| found.is_some_and(|(_, gateways)| gateways != judged)) {
        return Err(Error::denied(OTHER_GATEWAY));
    }
    let gateways = found.map(|(_, gateways)| gateways).unwrap_or_default();
    let call = &*open_call
        .get_or_insert_with(|| Arc::new(OpenCall::at_ingress(connection, changes, gateways, Some(exchange))));
    exchange.ingress = found.map(|(_, gateways)| authorize::ingress::peer_header(&connection.plane.view(), gateways));
    let found = found.map(|(matched, _)| matched);
    // The port that the client called says nothing about the backend's port.
    let matched = {
        // A `gateway.yaml` listener on a non-default port may be behind a port mapping, so take the public port from
        // the `Host` header.
        let is_known = listener.port() == scheme.default_port() || matches!(security, IngressSecurity::Gateway { .. });
        let port = if is_known { listener.port() } else { called.port };
        let called = OriginalUrl { scheme, host: &|| called.host.clone(), port };
        evaluate_match(connection, found, &exchange.request, &head, &called, record)?
    };
    exchange.external_host = Some(called.host.into_boxed_str());
    // The client's HTTP version says nothing about the application's.
    exchange.prefers_http2 = is_grpc(exchange.request.headers());
    let called = CalledPort { extent: Extent::Clusterset, port: listener.port() };
    call.watch_upload(exchange.request.body_mut());
    let followed = call.await_response(Box::pin(apply_rule(connection, matched, called, None, exchange, record))).await;
    let mut response = followed.map_err(Error::redacted)?;
    ext_authz::append_headers(response.headers_mut(), &added);
    Ok(response)
}

/// Answers a health check for a host with these `rules`: 200 if this cluster should receive its traffic, otherwise 503.
/// The response is public, so it gives no reason.
async fn answer_health_check(connection: &Connection, rules: &[&RouteRule]) -> Response<Body> {
    let plane = &connection.plane;
    let called = CalledPort { extent: Extent::Clusterset, port: connection.listener.port() };
    let mut backends = Vec::new();
    for rule in rules {
        if let RouteAction::Forward(all) = &rule.action {
            backends.extend(all.iter().filter(|backend| backend.weight > 0));
        }
    }
    let mut is_served = rules.iter().all(|rule| match &rule.action {
        RouteAction::Forward(_) => false,
        RouteAction::Redirect(_) => true,
        RouteAction::Respond(response) => response.status < 500,
    });
    while !is_served && let Some(backend) = backends.pop() {
        let found = route::for_requests(plane, backend, called).await;
        is_served = found.is_ok_and(|found| has_healthy_instance(&found.service, found.port.port));
    }
    let view = plane.view();
    let is_healthy = is_served && !view.is_evacuated && view.draining.is_none();
    let mut response = reply::empty(if is_healthy { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE });
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns the ports that a rule's condition may name for a listener.
fn matched_ports(listener: &Listener) -> [u16; 2] {
    match (listener.role.security(), listener.port()) {
        (Some(IngressSecurity::Gateway { .. }), usual @ (80 | 443)) => [usual, usual + ISTIO_PORT_OFFSET],
        (Some(IngressSecurity::Gateway { .. }), port) => [port, port],
        (_, port) => [port, listener.scheme().default_port()],
    }
}

/// Finds the rule for an external request, and the Gateways that its route is attached to.
fn route_at_ingress<'r>(
    connection: &Connection,
    host: &str,
    routes: &'r RouteTable,
    exchange: &Exchange,
    claims: RequestClaims<'_>,
) -> Result<(rules::MatchedRule<'r>, &'r [NamespacedName]), Error> {
    let scheme = connection.listener.scheme();
    let ports = matched_ports(&connection.listener);
    let head = MatchedHead::new(&exchange.request, ports, routes.has_path_match(scheme, host))?;
    routes.match_request(scheme, host, &head.at_ingress(scheme, claims)).ok_or_else(route::no_match)
}

/// Authorizes an external request by the policies of its route's Gateways, and returns those Gateways. CORS preflights
/// carry no credentials, so the route answers them. `is_first` is true if the JWT has not been validated yet.
/// `on_permitted` gets the request as the policies saw it, before external authorizers change it.
async fn authorize_route<'r>(
    connection: &Connection,
    server_name: Option<&str>,
    host: &str,
    routes: &'r RouteTable,
    exchange: &mut Exchange,
    is_first: bool,
    on_permitted: impl FnOnce(&[NamespacedName], &Exchange),
) -> Result<(ExtAuthzDecision, &'r [NamespacedName]), Error> {
    if exchange.request.method() == Method::OPTIONS
        && let Ok((matched, gateways)) = route_at_ingress(connection, host, routes, exchange, RequestClaims::Of(None))
        && matched.rule.cors.as_ref().is_some_and(|cors| cors::preflight_response(cors, &exchange.request).is_some())
        && exchange.token.is_none()
    {
        return Ok((ExtAuthzDecision::Admitted(HeaderMap::new()), gateways));
    }
    let (_, gateways) = route_at_ingress(connection, host, routes, exchange, RequestClaims::Unchecked)?;
    if is_first {
        authorize::ingress::check_token(connection, gateways, exchange).map_err(Error::redacted)?;
    }
    let permitted =
        authorize::ingress::authorize_request(connection, server_name, gateways, exchange).map_err(Error::redacted)?;
    on_permitted(gateways, exchange);
    Ok((finish_authorization(connection, permitted, exchange).await.map_err(Error::redacted)?, gateways))
}
