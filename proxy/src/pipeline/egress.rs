//! The stages of a request that leaves the mesh, for an external host.

use std::sync::Arc;

use http::Response;
use isthmus_model::rules::http::Scheme;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::Extent;

use super::context::{Connection, Error, Exchange, RequestRecord};
use super::ext_authz::CALL_AUTHORIZERS;
use super::external::ExternalCall;
use super::filter::OriginalUrl;
use super::forward::ForwardTarget;
use super::resolve::RequestDestination;
use super::route::{CalledPort, MatchedHead};
use super::rule::{apply_rule, evaluate_match};
use super::{forward, route, tunnel};
use crate::http::Body;

pub(super) async fn serve_egress(
    connection: &Arc<Connection>,
    destination: &RequestDestination,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    let call = match destination {
        RequestDestination::External(call) => call,
        RequestDestination::Original(address, name) => {
            record.set_external(name.clone(), address.port());
            record.set_application(*address);
            let host = || address.to_string();
            let addresses = [*address];
            return forward::to_application(
                connection,
                &ForwardTarget::in_plaintext(&addresses, AppProtocol::Detect),
                exchange,
                &host,
            )
            .await;
        }
        RequestDestination::Service(_) => return Err(Error::unavailable("no external host")),
    };
    let plane = &connection.plane;
    let port = call.port.number;
    let host = || call.host.clone();
    record.set_external(Some(call.name()), port);
    if exchange.is_connect {
        return connect(connection, ExternalCall::clone(call), exchange, record).await;
    }
    if let Some(routes) = call.entry.routes.for_port(port) {
        let head = MatchedHead::new(&exchange.request, [port; 2], routes.has_path_match())?;
        let matched = evaluate_match(
            connection,
            routes.match_request(&head),
            &exchange.request,
            &head,
            &OriginalUrl { scheme: Scheme::Http, host: &host, port },
            record,
        )?;
        let called = CalledPort { extent: Extent::Clusterset, port };
        return apply_rule(connection, matched, called, Some(destination), exchange, record).await;
    }
    // A request for one endpoint's address, such as a scrape of its metrics, is balanced only if a rule says so.
    let chosen = call.for_chosen_endpoint().filter(|_| call.port.traffic.is_none());
    let destination = chosen.as_ref().unwrap_or(call).as_service(plane, None).await?;
    forward::to_service(connection, &destination, exchange, None, CALL_AUTHORIZERS, record).await
}

/// Answers a CONNECT for an external host, by its routes for connections and with its TLS.
async fn connect(
    connection: &Arc<Connection>,
    mut call: ExternalCall,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
) -> Result<Response<Body>, Error> {
    let plane = &connection.plane;
    let entry = call.entry.clone();
    let port = call.port.number;
    let mut routed_services = None;
    if let Some(rule) = entry.routes.find_connection_rule(port, Some(&call.host)) {
        let backend = route::pick_backend(plane, rule)?;
        if backend.external.is_none() {
            let destination =
                route::backend_for_bytes(plane, None, rule, backend, CalledPort { extent: Extent::Clusterset, port })
                    .await?;
            return tunnel::connect_to_service(connection, destination, exchange).await;
        }
        routed_services = route::routed_services(None, rule, backend);
        call = route::resolve_external(plane, backend, port, Some(&call))?.for_subset(backend.subset.as_ref())?;
    }
    tunnel::connect_to_host(connection, &call, routed_services, exchange, record).await
}
