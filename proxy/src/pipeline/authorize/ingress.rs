//! Authorizes external clients at the ingress, by the policies of the Gateways that accept their route.

use std::sync::Arc;

use http::HeaderValue;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authorization::{AccessRequest, Permitted, evaluate_policies};
use isthmus_model::view::{PolicyTarget, View};

use super::judged_request::JudgedRequest;
use super::only_requests;
use crate::pipeline::authenticate::authenticator;
use crate::pipeline::context::{Connection, Error, Exchange};

/// Validates the JWTs of an external request, by the rules for the `gateways` that its route is attached to.
pub(in crate::pipeline) fn check_token(
    connection: &Connection,
    gateways: &[NamespacedName],
    exchange: &mut Exchange,
) -> Result<(), Error> {
    let authenticate = authenticator(&connection.plane);
    let view = connection.plane.view();
    let rules = view.jwt_rules_for(PolicyTarget::Ingress(gateways), connection.listener.port());
    exchange.token = authenticate(&rules.collect::<Vec<_>>(), &mut exchange.request)?.map(Arc::new);
    Ok(())
}

/// Authorizes an external request by the policies for the `gateways` that its route is attached to.
pub(in crate::pipeline) fn authorize_request(
    connection: &Connection,
    server_name: Option<&str>,
    gateways: &[NamespacedName],
    exchange: &Exchange,
) -> Result<Permitted, Error> {
    let view = connection.plane.view();
    let listener = &connection.listener;
    let request = AccessRequest {
        caller: connection.identify_caller(&view, Some(exchange)),
        destination: None,
        server_name,
        services: &[],
        port: listener.port(),
        http: Some(&JudgedRequest { exchange, scheme: listener.scheme() }),
    };
    Ok(evaluate_policies(view.access_rules_for(PolicyTarget::Ingress(gateways), request.port), &request)?)
}

/// Authorizes an external connection that is forwarded as opaque bytes, as [`authorize_request`] does for requests.
pub(in crate::pipeline) fn authorize_connection(
    connection: &Connection,
    server_name: Option<&str>,
    gateways: &[NamespacedName],
) -> Result<(), Error> {
    let view = connection.plane.view();
    let request = AccessRequest {
        caller: connection.identify_caller(&view, None),
        destination: None,
        server_name,
        services: &[],
        port: connection.listener.port(),
        http: None,
    };
    let permitted = evaluate_policies(view.access_rules_for(PolicyTarget::Ingress(gateways), request.port), &request)?;
    connection.plane.metrics().count_dry_run(&permitted);
    only_requests(&permitted)
}

/// Returns the header value that tells the destination's data plane that a request came through the ingress. Only the
/// local cluster's policies match on the names of `gateways`, so the names are omitted if it has no policies.
pub(in crate::pipeline) fn peer_header(view: &View, gateways: &[NamespacedName]) -> HeaderValue {
    const NO_NAMES: HeaderValue = HeaderValue::from_static("-");
    if gateways.is_empty() || view.authorizations.is_empty() {
        return NO_NAMES;
    }
    let names: Vec<String> = gateways.iter().map(ToString::to_string).collect();
    HeaderValue::try_from(names.join(",")).unwrap_or(NO_NAMES)
}
