//! A request, with the state that the stages attach to it.

use std::net::IpAddr;
use std::sync::Arc;

use http::header::{CONTENT_TYPE, HOST};
use http::{HeaderMap, HeaderValue, Request, StatusCode, Uri, uri};
use isthmus_decision::balancer::RequestRank;
use isthmus_model::rules::authentication::VerifiedJwt;
use isthmus_model::rules::authorization::Audited;
use isthmus_model::rules::http::Scheme;

use super::{Connection, ConnectionScope, DownstreamPeer, Extensions};
use crate::http::RequestBody;
use crate::http::fields::{CLIENT_CERTIFICATE, client_certificate, set_forwarded_fields};
use crate::http::head::{Authority, BadRequest};
use crate::http::upgrade::PendingUpgrade;
use crate::net::limits::ConnectionPermit;
use crate::observe::trace::{SpanPosition, Trace};

/// The headers that Istio sidecars exchange with each other. Applications do not get them.
const ISTIO_METADATA: [&str; 3] = ["x-envoy-peer-metadata", "x-envoy-peer-metadata-id", "x-envoy-decorator-operation"];

/// A request, with the state that the stages attach to it.
pub(crate) struct Exchange {
    /// The request. `Host` holds the authority that the client sent, regardless of HTTP version and request-target
    /// form. It may be absent in HTTP/1.0.
    pub(crate) request: Request<RequestBody>,
    pub(crate) is_connect: bool,
    /// See [`PeerFields::is_tls`].
    pub(crate) is_tls: bool,
    /// The permit of an external request, held until the response has ended.
    pub(crate) permit: Option<Arc<ConnectionPermit>>,
    /// The upgrade that the client is waiting for, if any.
    pub(crate) upgrade: Option<PendingUpgrade>,
    /// Whether the request must use the client's private upstream connection (NTLM, Negotiate).
    pub(crate) is_private: bool,
    /// See [`PeerFields::is_counted`].
    pub(crate) is_counted: bool,
    /// See [`PeerFields::rank`].
    pub(crate) rank: Option<RequestRank>,
    /// Whether the client speaks HTTP/2, so that the application may too.
    pub(crate) prefers_http2: bool,
    /// The headers for mirrored requests, if they differ from the request's.
    pub(crate) mirror_headers: Option<Box<HeaderMap>>,
    /// The claims of the request's JWT, if it has a valid one.
    pub(crate) token: Option<Arc<VerifiedJwt>>,
    /// The original client's address, as claimed by the caller. [`Connection::identify_caller`] decides whether to
    /// trust it.
    pub(crate) client_address: Option<IpAddr>,
    /// Set if the request came through the ingress of this gateway or of the calling gateway ([`PeerFields::ingress`]).
    pub(crate) ingress: Option<HeaderValue>,
    /// The host that a client from outside has called, before any rewrite.
    pub(crate) external_host: Option<Box<str>>,
    /// The original client's certificate, as claimed by the caller.
    pub(crate) certificate: Option<Box<HeaderValue>>,
    /// The request's trace, if it is sampled.
    pub(crate) trace: Option<Box<Trace>>,
    /// The target before a rule rewrote it.
    pub(crate) original_target: Option<Box<Uri>>,
    /// The plug-ins that process the request, if any.
    pub(crate) extensions: Option<Box<Extensions>>,
    /// The audit policy that causes the request to be logged.
    pub(crate) audited: Option<Audited>,
}

impl Exchange {
    /// Wraps a request that is still to be read.
    pub(crate) fn new(request: Request<RequestBody>) -> Self {
        Self {
            request,
            is_connect: false,
            is_tls: false,
            permit: None,
            upgrade: None,
            is_private: false,
            is_counted: false,
            rank: None,
            prefers_http2: false,
            mirror_headers: None,
            token: None,
            client_address: None,
            ingress: None,
            external_host: None,
            certificate: None,
            trace: None,
            original_target: None,
            extensions: None,
            audited: None,
        }
    }

    /// Starts this data plane's span, if the trace is sampled. The ingress ignores the client's sampling decision.
    pub(crate) fn start_span(&mut self, connection: &Connection) {
        if !self.is_connect {
            let plane = &connection.plane;
            let trusts = !matches!(connection.scope, ConnectionScope::Routes(_));
            let side = SpanPosition { is_client: connection.is_caller_side(), trusts_sampling: trusts };
            self.trace = plane.telemetry().trace(self.request.headers_mut(), side, || plane.balancer().random());
        }
    }

    /// Writes the headers that identify the caller to the application. A workload's `X-Forwarded-*` fields are kept,
    /// because it may have received them from an edge proxy. For clients without a sidecar they are replaced, as Envoy
    /// does at the edge.
    pub(crate) fn write_caller_headers(&mut self, connection: &Connection) {
        if self.certificate.is_some()
            && !connection.identify_caller(&connection.plane.view(), Some(self)).is_trusted_forwarder
        {
            self.certificate = None;
        }
        let headers = self.request.headers_mut();
        let caller = match (&connection.scope, &connection.peer) {
            (ConnectionScope::Session(session, _), _) => Some(session.xfcc_header(&connection.plane)),
            (_, DownstreamPeer::Istio(_, id)) => {
                Some(client_certificate(connection.plane.identity().id().as_ref(), id))
            }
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
            DownstreamPeer::OwnWorkload | DownstreamPeer::Mesh(_) => {}
            DownstreamPeer::Istio(..) => ISTIO_METADATA.iter().for_each(|name| drop(headers.remove(*name))),
            DownstreamPeer::Address(from) => {
                let listener = &connection.listener;
                set_forwarded_fields(headers, *from, listener.scheme(), listener.trusts_proxy(*from));
            }
        }
    }

    /// The canonical authority, for a client that speaks HTTP over `scheme`.
    pub(crate) fn authority(&self, scheme: Scheme) -> Result<Authority, BadRequest> {
        let host = self.request.headers().get(HOST).and_then(|host| host.to_str().ok()).ok_or(BadRequest::NoHost)?;
        Authority::parse(host, (!self.is_connect).then(|| scheme.default_port()))
    }
}

/// Whether the content type is gRPC, which needs HTTP/2. False for gRPC-Web.
pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(CONTENT_TYPE).map(HeaderValue::as_bytes).unwrap_or_default();
    kind.starts_with(b"application/grpc") && !kind.starts_with(b"application/grpc-web")
}

/// The host of a dry run between data planes.
pub(crate) const DRY_RUN_HOST: &str = "probe.isthmus";

/// The status for a dry run whose call depends on external authorization. A dry run does not ask that service.
pub(crate) const EXTERNAL_CHECK_STATUS: StatusCode = StatusCode::ACCEPTED;

/// The extension that marks a request as a dry run.
#[derive(Clone, Copy)]
pub(crate) struct IsDryRun;

/// Whether an outgoing request is a dry run.
pub(crate) fn is_dry_run<B>(request: &Request<B>) -> bool {
    request.extensions().get::<IsDryRun>().is_some()
}

/// Returns the authority that marks a request between data planes as a dry run. It keeps only the port of `service`.
pub(crate) fn dry_run_authority(service: &uri::Authority) -> Result<uri::Authority, http::uri::InvalidUri> {
    format!("{DRY_RUN_HOST}:{}", service.port_u16().unwrap_or_default()).parse()
}
