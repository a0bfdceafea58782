//! Selects the JWT rules for inbound requests.

use std::sync::Arc;

use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authentication::JwtRule;
use isthmus_model::view::{PolicyTarget, View};

use super::application_port_in;
use crate::http::head::HTTP_PORT;
use crate::pipeline::authenticate::authenticator;
use crate::pipeline::context::{Connection, ConnectionScope, Error, Exchange, InboundTarget};

/// Validates the JWTs of an inbound request, before access policies evaluate their claims.
pub(in crate::pipeline) fn check_tokens(connection: &Connection, exchange: &mut Exchange) -> Result<(), Error> {
    if exchange.is_connect {
        return Ok(());
    }
    let authenticate = authenticator(&connection.plane);
    let port = RequestPort::Called(exchange.request.uri().port_u16().unwrap_or(HTTP_PORT));
    let token = with_token_rules(connection, port, |rules| authenticate(rules, &mut exchange.request));
    exchange.token = token.transpose()?.flatten().map(Arc::new);
    Ok(())
}

/// Whether JWT rules apply to a connection's requests for the application's `port`.
pub(in crate::pipeline) fn has_jwt_rules(connection: &Connection, port: u16) -> bool {
    with_token_rules(connection, RequestPort::Application(port), |_| ()).is_some()
}

/// The port of a request.
#[derive(Clone, Copy)]
enum RequestPort {
    /// The Service's port, which each instance may map to a different target port.
    Called(u16),
    Application(u16),
}

/// Calls `apply` with the JWT rules for a connection's requests to `port`, if there are any.
fn with_token_rules<T>(connection: &Connection, port: RequestPort, apply: impl FnOnce(&[&JwtRule]) -> T) -> Option<T> {
    let view = connection.plane.view();
    // The rules of a service that the workload has just left still apply for a moment.
    let last = match &connection.scope {
        ConnectionScope::Session(session, InboundTarget::Workload(_)) => {
            connection.listener.drain.last_view(&session.service)
        }
        _ => None,
    };
    let has_none = |view: &Arc<View>| view.authentications.is_empty();
    if has_none(&view) && last.as_ref().is_none_or(has_none) {
        return None;
    }
    let own = connection.plane.identity().id();
    let own = own.as_ref().and_then(SpiffeId::as_workload);
    let forwarding: Vec<JwtRule>;
    let mut rules: Vec<&JwtRule> = Vec::new();
    let own_port = match port {
        RequestPort::Called(called) => application_port_in(last.as_ref().unwrap_or(&view), connection, called),
        RequestPort::Application(port) => port,
    };
    match &connection.scope {
        ConnectionScope::Session(_, InboundTarget::Workload(workload)) => {
            let target = PolicyTarget::Workload(own, workload.address);
            rules.extend([&view].into_iter().chain(&last).flat_map(|view| view.jwt_rules_for(target, own_port)));
        }
        ConnectionScope::Session(session, InboundTarget::Gateway) => {
            // Apply the rules of all instances, because any of them may get the request.
            let service = view.services.get(&session.service);
            for endpoint in service.iter().flat_map(|service| service.endpoints.iter()) {
                let target = PolicyTarget::Workload(Some(&endpoint.workload), endpoint.address);
                let port = match port {
                    RequestPort::Called(called) => endpoint.ports.get(&called).copied().unwrap_or(called),
                    RequestPort::Application(port) => port,
                };
                for rule in view.jwt_rules_for(target, port) {
                    if !rules.contains(&rule) {
                        rules.push(rule);
                    }
                }
            }
            // Forward the tokens: an Istio sidecar checks them again, and removes them itself.
            if service.is_some_and(|service| service.endpoints.iter().any(|one| !one.istio_ports.is_empty())) {
                forwarding = rules.iter().map(|rule| JwtRule { forwards: true, ..JwtRule::clone(rule) }).collect();
                rules = forwarding.iter().collect();
            }
        }
        ConnectionScope::Application(target) => {
            rules.extend(view.jwt_rules_for(PolicyTarget::Workload(own, target.address), own_port))
        }
        ConnectionScope::Authority
        | ConnectionScope::Redirected(_)
        | ConnectionScope::Port(..)
        | ConnectionScope::Routes(_) => {}
    }
    (!rules.is_empty()).then(|| apply(&rules))
}
