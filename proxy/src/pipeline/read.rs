//! Reads a request's head, once: its kind, its authority as the client wrote it, and its framing. Removes hop-by-hop
//! fields and those that only data planes may write, and adds the fields that identify the caller to the application.

use std::net::IpAddr;
use std::sync::Arc;

use h2::ext::Protocol;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderValue, Request, Uri, Version, uri};
use isthmus_model::name::ServiceName;
use isthmus_model::rules::authentication::Token;
use isthmus_model::rules::authorization::Audited;
use isthmus_model::rules::http::Scheme;

use super::extend::Extensions;
use super::identify::Peer;
use super::observe::Record;
use super::respond::Error;
use super::{Connection, Scope};
use crate::http::Received;
use crate::http::fields::{CLIENT_CERTIFICATE, PeerFields, client_address, client_certificate, set_forwarded_fields};
use crate::http::for_others::{self, AbsoluteForm, Inspected, strip_request};
use crate::http::head::{Authority, BadRequest, requested};
use crate::http::spelling::Spelling;
use crate::http::upgrade::{OriginalMethod, PendingUpgrade, is_connect, may_pass};
use crate::net::limits::ConnectionPermit;
use crate::observe::trace::{Position, Trace};

/// The fields that one sidecar of Istio writes for the other. Applications do not get them.
const ISTIO_METADATA: [&str; 3] = ["x-envoy-peer-metadata", "x-envoy-peer-metadata-id", "x-envoy-decorator-operation"];

/// A request, with the state that the stages attach to it.
pub(crate) struct Exchange {
    /// The request. `Host` has the authority as the client wrote it, in any version and form; HTTP/1.0 may have none.
    pub(crate) request: Request<Received>,
    pub(crate) is_connect: bool,
    /// See [`PeerFields::is_tls`].
    pub(super) is_tls: bool,
    /// The permit of an external request, held until the response has ended.
    pub(super) permit: Option<Arc<ConnectionPermit>>,
    /// The upgrade that the client is waiting for, if any.
    pub(crate) upgrade: Option<PendingUpgrade>,
    /// Whether the request must use the client's private upstream connection (NTLM, Negotiate).
    pub(crate) is_private: bool,
    /// See [`PeerFields::is_counted`].
    pub(super) is_counted: bool,
    /// Whether the client speaks HTTP/2, so that the application may too.
    pub(crate) prefers_http2: bool,
    /// The headers for mirrored requests, if they differ from the request's.
    pub(super) headers_of_copies: Option<Box<HeaderMap>>,
    /// The claims of its token, if it has a valid one.
    pub(super) token: Option<Box<Token>>,
    /// The client for which the caller says that it calls. [`Connection::identify_caller`] decides whether that counts.
    pub(super) client_address: Option<IpAddr>,
    /// Set if it came through the ingress, of this gateway or of the calling one ([`PeerFields::ingress`]).
    pub(super) ingress: Option<HeaderValue>,
    /// The certificate that the caller says its client has shown.
    certificate: Option<Box<HeaderValue>>,
    /// Its trace, if that is sampled.
    pub(super) trace: Option<Box<Trace>>,
    /// The target before a rule rewrote it.
    pub(super) original_target: Option<Box<Uri>>,
    /// The plug-ins that see it, if there are any.
    pub(super) extensions: Option<Box<Extensions>>,
    /// The policy because of which it is logged.
    pub(super) audited: Option<Audited>,
}

impl Exchange {
    /// Wraps a request that is still to be [read].
    pub(super) fn new(request: Request<Received>) -> Self {
        Self {
            request,
            is_connect: false,
            is_tls: false,
            permit: None,
            upgrade: None,
            is_private: false,
            is_counted: false,
            prefers_http2: false,
            headers_of_copies: None,
            token: None,
            client_address: None,
            ingress: None,
            certificate: None,
            trace: None,
            original_target: None,
            extensions: None,
            audited: None,
        }
    }

    /// Starts this data plane's span, if the trace is sampled. The ingress ignores the client's sampling decision.
    pub(super) fn start_span(&mut self, connection: &Connection) {
        if !self.is_connect {
            let (plane, trusts) = (&connection.plane, !matches!(connection.scope, Scope::Routes(_)));
            let side = Position { is_client: connection.is_for_callers(), trusts_sampling: trusts };
            self.trace = plane.telemetry().trace(self.request.headers_mut(), side, || plane.balancer().random());
        }
    }

    /// Writes the headers that identify the caller to the application. A workload's `X-Forwarded-*` fields are kept,
    /// because it may have received them from an edge proxy. For clients without a sidecar they are replaced, as Envoy
    /// does at the edge.
    pub(super) fn write_caller_headers(&mut self, connection: &Connection) {
        if self.certificate.is_some() && !connection.identify_caller(&connection.plane.view(), Some(self)).is_believed {
            self.certificate = None;
        }
        let headers = self.request.headers_mut();
        let caller = match (&connection.scope, &connection.peer) {
            (Scope::Session(session, _), _) => Some(session.client_certificate(&connection.plane)),
            (_, Peer::Istio(_, id)) => Some(client_certificate(connection.plane.identity().id().as_ref(), id)),
            _ => None,
        };
        if let Some(caller) = caller {
            // As in Envoy, each hop adds its element at the end.
            let both = self.certificate.as_ref().map(|first| [first.as_bytes(), b",", caller.as_bytes()].concat());
            headers
                .insert(CLIENT_CERTIFICATE, both.and_then(|both| HeaderValue::try_from(both).ok()).unwrap_or(caller));
        } else if let Some(certificate) = connection.client_certificate() {
            headers.insert(CLIENT_CERTIFICATE, certificate.clone());
        }
        match &connection.peer {
            Peer::OwnWorkload | Peer::Mesh(_) => {}
            Peer::Istio(..) => ISTIO_METADATA.iter().for_each(|name| drop(headers.remove(*name))),
            Peer::Address(from) => {
                let listener = &connection.listener;
                set_forwarded_fields(headers, *from, listener.scheme(), listener.trusts_proxy(*from));
            }
        }
    }

    /// The canonical authority, for a client that speaks HTTP over `scheme`.
    pub(super) fn authority(&self, scheme: Scheme) -> Result<Authority, BadRequest> {
        let host = self.request.headers().get(HOST).and_then(|host| host.to_str().ok()).ok_or(BadRequest::NoHost)?;
        Authority::parse(host, (!self.is_connect).then(|| scheme.default_port()))
    }
}

/// Validates and normalizes the head of a new request, and fills in `exchange`.
pub(super) fn read(connection: &Connection, exchange: &mut Exchange, record: &mut Record) -> Result<(), Error> {
    let request = &mut exchange.request;
    exchange.permit = connection.listener.request_permit(&connection.peer)?;
    if let Some(permit) = &exchange.permit {
        request.body_mut().hold(permit.clone());
    }
    if is_for_others(&connection.scope, request) {
        for_others::mark(request)?;
    }
    // In HTTP/2, Istio's ingress passes on the scheme that its client used.
    let scheme = if matches!(connection.peer, Peer::Istio(..)) { Scheme::Https } else { connection.listener.scheme() };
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
    let is_session = matches!(connection.scope, Scope::Session(..));
    let mut peer_fields = if is_session { PeerFields::take(request.headers_mut())? } else { PeerFields::default() };
    if let Scope::Session(session, site) = &connection.scope {
        let pair = session.workload_pair(&connection.plane, *site, peer_fields.peer.take(), record.protocol());
        record.other.pair = Some(pair);
    }
    if let Peer::Istio(from, _) = connection.peer {
        // Istio's ingress names its client in these headers, in the last entry of `X-Forwarded-For`.
        let client = client_address(request.headers(), from, |hop| hop == from);
        peer_fields.client = Some(client).filter(|client| *client != from);
        peer_fields.certificate = request.headers().get(CLIENT_CERTIFICATE).cloned();
    }
    exchange.prefers_http2 =
        if is_session { peer_fields.is_http2 == Some(true) } else { request.version() == Version::HTTP_2 };
    exchange.is_counted = peer_fields.is_counted;
    exchange.is_private = peer_fields.is_private || connection.private.is_needed(request);
    if let Some(method) = peer_fields.method {
        request.extensions_mut().insert(OriginalMethod(method));
    }
    if is_session {
        peer_fields.scheme.map(|scheme| request.extensions_mut().insert(AbsoluteForm(scheme)));
        peer_fields.is_inspected.then(|| request.extensions_mut().insert(Inspected));
        Spelling::take(request.headers_mut()).map(|spelling| request.extensions_mut().insert(spelling));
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
    (exchange.client_address, exchange.ingress) = (peer_fields.client, peer_fields.ingress);
    exchange.certificate = peer_fields.certificate.map(Box::new);
    exchange.is_tls = peer_fields.is_tls;
    Ok(())
}

/// Whether a request that was sent to a service's own address names another host in its target. The service is a forward
/// proxy then.
fn is_for_others(scope: &Scope, request: &Request<Received>) -> bool {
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
        Scope::Port(..) if is_connect(request) && ServiceName::from_host(named.host()).is_some() => false,
        Scope::Port(service, port, _) => !is_own(service) || (is_connect(request) && named.port_u16() != Some(*port)),
        Scope::Application(application) => is_connect(request) || !application.services.iter().any(is_own),
        _ => false,
    }
}

/// Whether the content type is gRPC, which needs HTTP/2. gRPC-Web does not count.
pub(super) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    kind.starts_with(b"application/grpc") && !kind.starts_with(b"application/grpc-web")
}
