//! Reads a request's head, once: its kind, its authority as the client wrote it, and its framing. Removes hop-by-hop
//! fields and those that only data planes may write, and adds the fields that identify the caller to the application.

use h2::ext::Protocol;
use http::header::{CONTENT_LENGTH, HOST};
use http::{HeaderValue, Request, Version, uri};
use isthmus_model::name::ServiceName;
use isthmus_model::rules::http::Scheme;

use super::context::{Connection, ConnectionScope, DownstreamPeer, Error, Exchange, RequestRecord};
use crate::http::absolute_form::{AbsoluteForm, Inspected, strip_request};
use crate::http::fields::{CLIENT_CERTIFICATE, PeerFields, client_address};
use crate::http::head::{BadRequest, requested};
use crate::http::spelling::HeaderCase;
use crate::http::upgrade::{OriginalMethod, PendingUpgrade, is_connect, may_pass};
use crate::http::{RequestBody, absolute_form};
use crate::memory;

/// Validates and normalizes the head of a new request, and fills in `exchange`.
pub(super) fn read_request_head(
    connection: &Connection,
    exchange: &mut Exchange,
    record: &mut RequestRecord,
) -> Result<(), Error> {
    // The connection of a refused client takes memory too.
    memory::admit_stream().inspect_err(|_| record.ends_connection = true)?;
    let request = &mut exchange.request;
    exchange.permit = connection.listener.request_permit(&connection.peer)?;
    if let Some(permit) = &exchange.permit {
        request.body_mut().hold_until_end(permit.clone());
    }
    if is_for_others(&connection.scope, request) {
        absolute_form::mark(request)?;
    }
    // In HTTP/2, Istio's ingress passes on the scheme that its client used.
    let scheme =
        if matches!(connection.peer, DownstreamPeer::Istio(..)) { Scheme::Https } else { connection.listener.scheme() };
    if request.uri().scheme().is_some_and(|given| given.as_str() == scheme.text() && *given != uri::Scheme::HTTP) {
        let target = uri::Builder::from(std::mem::take(request.uri_mut())).scheme(uri::Scheme::HTTP).build();
        *request.uri_mut() = target.map_err(Error::bad_request)?;
    }
    let requested = requested(request)?;
    let is_absolute = request.uri().authority().is_some();
    let absolute = requested.filter(|_| is_absolute).map(HeaderValue::from_str).transpose();
    let absolute = absolute.map_err(|_| BadRequest::Malformed)?;
    exchange.is_connect = is_connect(request);
    if exchange.is_connect && connection.is_within_connect {
        return Err(Error::bad_request("a CONNECT within a CONNECT tunnel is not supported"));
    }
    if request.extensions().get::<Protocol>().is_some_and(|protocol| !may_pass(protocol.as_ref())) {
        return Err(Error::bad_request("the requested protocol carries requests: send them as they are"));
    }
    // Only a data plane's peer fields are trusted.
    let is_session = matches!(connection.scope, ConnectionScope::Session(..));
    let mut peer_fields = if is_session { PeerFields::take(request.headers_mut())? } else { PeerFields::default() };
    if let ConnectionScope::Session(session, site) = &connection.scope {
        let pair = session.workload_pair(&connection.plane, *site, peer_fields.peer.take(), record.protocol());
        record.other.pair = Some(pair);
    }
    if let DownstreamPeer::Istio(from, _) = connection.peer {
        // Istio's ingress puts its client's address in the last entry of `X-Forwarded-For`.
        let client = client_address(request.headers(), from, |hop| hop == from);
        peer_fields.client = Some(client).filter(|client| *client != from);
        peer_fields.certificate = request.headers().get(CLIENT_CERTIFICATE).cloned();
    }
    exchange.prefers_http2 =
        if is_session { peer_fields.is_http2 == Some(true) } else { request.version() == Version::HTTP_2 };
    exchange.is_counted = peer_fields.is_counted;
    exchange.rank = peer_fields.rank;
    exchange.is_private = peer_fields.is_private || connection.private.is_needed(request);
    if let Some(method) = peer_fields.method {
        request.extensions_mut().insert(OriginalMethod(method));
    }
    if is_session {
        peer_fields.scheme.map(|scheme| request.extensions_mut().insert(AbsoluteForm(scheme)));
        peer_fields.is_inspected.then(|| request.extensions_mut().insert(Inspected));
        HeaderCase::take(request.headers_mut()).map(|spelling| request.extensions_mut().insert(spelling));
    }
    exchange.upgrade = if exchange.is_connect { None } else { PendingUpgrade::take(request, is_session) };
    strip_request(request);
    let headers = request.headers_mut();
    if let Some(host) = peer_fields.authority.or(absolute) {
        headers.insert(HOST, host);
    }
    if let Some(length) = headers.remove(CONTENT_LENGTH) {
        headers.insert(CONTENT_LENGTH, length);
    }
    exchange.client_address = peer_fields.client;
    exchange.ingress = peer_fields.ingress;
    exchange.certificate = peer_fields.certificate.map(Box::new);
    exchange.is_tls = peer_fields.is_tls;
    Ok(())
}

/// Whether a request that was sent to a service's own address names another host in its target. The service is a
/// forward proxy then.
fn is_for_others(scope: &ConnectionScope, request: &Request<RequestBody>) -> bool {
    // Every request of HTTP/2 has an authority.
    let named = request.uri().authority().filter(|_| request.version() < Version::HTTP_2 || is_connect(request));
    let Some(named) = named else { return false };
    if request.uri().scheme_str().is_some_and(|scheme| !["http", "https", "ftp"].contains(&scheme)) {
        return false;
    }
    let is_own = |service: &ServiceName| {
        let (name, rest) = named.host().split_once('.').unwrap_or((named.host(), ""));
        name.eq_ignore_ascii_case(service.name.as_str())
            && (rest.is_empty() || rest.split('.').next() == Some(service.namespace.as_str()))
    };
    match scope {
        // The data plane itself answers a CONNECT for a service of the federation.
        ConnectionScope::Port(..) if is_connect(request) && ServiceName::from_host(named.host()).is_some() => false,
        ConnectionScope::Port(service, port, _) => {
            !is_own(service) || (is_connect(request) && named.port_u16() != Some(*port))
        }
        ConnectionScope::Application(application) => is_connect(request) || !application.services.iter().any(is_own),
        _ => false,
    }
}
