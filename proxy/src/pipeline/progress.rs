//! Answers another data plane's request for the [progress](crate::upstream::progress) of the instances behind its
//! session.

use std::net::SocketAddr;

use http::{Request, Response, StatusCode};
use isthmus_model::access::membership::{may_call, may_call_at};

use super::context::{Connection, ConnectionScope, Error, InboundTarget, PeerSession};
use crate::http::{Body, RequestBody, reply};
use crate::upstream::progress::{PROGRESS_HOST, write_report};

/// Returns the response if a dry run's `request` asks for a report. Like an instance's health, the report is for every
/// peer that may use the service: the request has no path or token that a policy could judge.
pub(super) fn answer_if_asked(
    connection: &Connection,
    request: &Request<RequestBody>,
) -> Result<Option<Response<Body>>, Error> {
    let ConnectionScope::Session(session, site) = &connection.scope else { return Ok(None) };
    if request.uri().host() != Some(PROGRESS_HOST) {
        return Ok(None);
    }
    if !session.is_trusted() {
        return Err(Error::unavailable("the certificate that opened this session is no longer valid here"));
    }

    let port = request.uri().path().trim_start_matches('/').parse().map_err(Error::bad_request)?;
    let addresses = instances_behind(connection, session, *site, port)?;
    let report = connection.plane.balancer().instances.report(&addresses, *site == InboundTarget::Gateway);

    let mut response = reply::empty(StatusCode::OK);
    write_report(response.headers_mut(), report);
    Ok(Some(response))
}

/// Returns the applications' addresses that calls of `session` to `port` may reach.
fn instances_behind(
    connection: &Connection,
    session: &PeerSession,
    site: InboundTarget,
    port: u16,
) -> Result<Vec<SocketAddr>, Error> {
    let view = connection.plane.view();
    let peer = session.peer.id();
    if let InboundTarget::Workload(workload) = site {
        let found = may_call_at(&view, peer, &session.service, port, workload.address)?;
        return Ok(vec![SocketAddr::new(workload.application, found.port())]);
    }

    let service = may_call(&view, peer, &session.service)?;
    let selected = session.selection.as_ref().map(|one| service.for_selection(&view.site.cluster, &one.widened()));
    let endpoints = selected.as_ref().map_or(&service.endpoints, |selected| &selected.endpoints);
    let bare = endpoints.iter().filter(|endpoint| endpoint.sidecar_port.is_none());
    Ok(bare.filter_map(|endpoint| Some(SocketAddr::new(endpoint.address, *endpoint.ports.get(&port)?))).collect())
}
