//! Header fields that a proxy removes or adds.

use std::net::IpAddr;

use http::header::{CONNECTION, CONTENT_LENGTH, FORWARDED, HOST, TE, TRANSFER_ENCODING};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Response, StatusCode, uri};
use isthmus_decision::balancer::RequestRank;
use isthmus_decision::overload::Criticality;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::http::Scheme;
use smallvec::SmallVec;

use super::head::{BadRequest, check_authority};

/// The caller's identity, as the receiving side verified it (Envoy's format: `By=<own id>;URI=<peer id>`).
pub const CLIENT_CERTIFICATE: HeaderName = HeaderName::from_static("x-forwarded-client-cert");
/// The origin of a response, between two data planes; see [`DeliveryStatus`].
const OUTCOME: HeaderName = HeaderName::from_static("x-isthmus-outcome");
/// The reason for the outcome, for the operator on the caller's side.
const REASON: HeaderName = HeaderName::from_static("x-isthmus-reason");
/// Marks a response with which an authorizer or a plug-in denies a request. The client gets that response as it is.
const DENIAL: HeaderName = HeaderName::from_static("x-isthmus-denial");
/// See [`PeerFields`].
const AUTHORITY: HeaderName = HeaderName::from_static("x-isthmus-authority");
const METHOD: HeaderName = HeaderName::from_static("x-isthmus-method");
const VERSION: HeaderName = HeaderName::from_static("x-isthmus-http");
/// A data plane's workload metadata ([`WorkloadNames`](crate::observe::peer::WorkloadNames)), on requests and
/// responses.
const PEER: HeaderName = HeaderName::from_static("x-isthmus-peer");
const CLIENT_ADDRESS: HeaderName = HeaderName::from_static("x-isthmus-client");
const INGRESS: HeaderName = HeaderName::from_static("x-isthmus-ingress");
const CERTIFICATE: HeaderName = HeaderName::from_static("x-isthmus-client-cert");
const CONNECTION_SCOPE: HeaderName = HeaderName::from_static("x-isthmus-connection");
const ATTEMPTS: HeaderName = HeaderName::from_static("x-isthmus-attempts");
const SCHEME: HeaderName = HeaderName::from_static("x-isthmus-scheme");
const CONTENT: HeaderName = HeaderName::from_static("x-isthmus-content");
const CRITICALITY: HeaderName = HeaderName::from_static("x-isthmus-criticality");
const REFUSED: HeaderName = HeaderName::from_static("x-isthmus-refused");
const TLS: HeaderValue = HeaderValue::from_static("tls");
const INSPECTED: HeaderValue = HeaderValue::from_static("inspected");
const PRIVATE: HeaderValue = HeaderValue::from_static("private");
const TRAILERS: HeaderValue = HeaderValue::from_static("trailers");
/// Fields that only data planes write.
const OWN_PREFIX: &str = "x-isthmus-";
/// Fields in which proxies state the origin of a request.
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_HOST: HeaderName = HeaderName::from_static("x-forwarded-host");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const FORWARDED_PORT: HeaderName = HeaderName::from_static("x-forwarded-port");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");
/// W3C Trace Context.
const TRACE_PARENT: HeaderName = HeaderName::from_static("traceparent");
const TRACE_STATE: HeaderName = HeaderName::from_static("tracestate");
/// The status that a data plane sends to the calling one with a response that is its own and not the application's. It
/// is trusted only from an authenticated session, is stripped from all that applications and clients send, and never
/// reaches a client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryStatus {
    /// The application has not seen the request, so any request can be retried elsewhere.
    NotSent,
    /// As `NotSent`, but without a fault: there is no capacity at the moment.
    Busy,
    /// The application may have seen the request, and no answer came.
    Broken,
    /// As `Broken`, and the application itself has closed the connection.
    Closed,
    /// The session is not trusted any more. The application has not seen the request, and another session to the same
    /// destination may work.
    SessionOver,
    /// The caller is not authorized. No other destination is tried.
    Denied,
    /// The application's response could not be forwarded, and this one replaces it.
    InPlace,
}

impl DeliveryStatus {
    const ALL: [Self; 6] = [Self::NotSent, Self::Busy, Self::Broken, Self::SessionOver, Self::Denied, Self::InPlace];

    fn text(self) -> &'static str {
        match self {
            Self::NotSent => "not-sent",
            Self::Busy => "busy",
            Self::Broken | Self::Closed => "broken",
            Self::SessionOver => "session-over",
            Self::Denied => "denied",
            Self::InPlace => "in-place",
        }
    }
}

/// The second header value, which marks [`DeliveryStatus::Closed`].
const CLOSED: HeaderValue = HeaderValue::from_static("closed");

/// Writes the outcome and its reason.
pub fn set_delivery_status(headers: &mut HeaderMap, outcome: DeliveryStatus, reason: &str) {
    headers.insert(OUTCOME, HeaderValue::from_static(outcome.text()));
    if outcome == DeliveryStatus::Closed {
        headers.append(OUTCOME, CLOSED);
    }
    if let Ok(reason) = HeaderValue::from_str(reason) {
        headers.insert(REASON, reason);
    }
}

/// Removes and returns the outcome and its reason.
pub fn take_delivery_status(headers: &mut HeaderMap) -> Option<(DeliveryStatus, String)> {
    let is_closed = headers.get_all(OUTCOME).iter().next_back()? == CLOSED;
    let value = headers.remove(OUTCOME)?;
    let outcome = DeliveryStatus::ALL.into_iter().find(|outcome| value == outcome.text())?;
    let outcome = if is_closed { DeliveryStatus::Closed } else { outcome };
    let reason = headers.remove(REASON).and_then(|reason| reason.to_str().ok().map(str::to_owned));
    Some((outcome, reason.unwrap_or_else(|| "no reason given".to_owned())))
}

/// The extension of a response that the other data plane has marked as its own denial.
#[derive(Clone, Copy)]
pub(crate) struct PeerDenial;

/// Marks a response to another data plane as a denial by the mesh, and not by the application.
pub(crate) fn set_denial(headers: &mut HeaderMap) {
    headers.insert(DENIAL, HeaderValue::from_static("true"));
}

/// Replaces the header of [`set_denial`] with [`PeerDenial`].
pub(crate) fn take_denial<B>(response: &mut Response<B>) {
    if response.status() != StatusCode::OK && response.headers_mut().remove(DENIAL).is_some() {
        response.extensions_mut().insert(PeerDenial);
    }
}

/// Request metadata that one data plane sends to the other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerFields {
    /// The authority as the client wrote it, if it is not the service's.
    pub authority: Option<HeaderValue>,
    /// The method of a request for another protocol, if it is not GET.
    pub method: Option<Method>,
    /// The scheme of a target that the application gets in absolute form.
    pub scheme: Option<uri::Scheme>,
    /// Whether a tunnel's client began with a ClientHello, on a port that declares HTTP.
    pub is_tls: bool,
    /// Whether the caller's side applies routes or plug-ins, which requests tunnelled in a CONNECT to the application
    /// would bypass.
    pub is_inspected: bool,
    /// Whether the client speaks HTTP/2, if the port's protocol does not decide alone.
    pub is_http2: Option<bool>,
    /// Whether the session carries the requests of one client connection only, so that the client may authenticate per
    /// connection.
    pub is_private: bool,
    /// Whether the caller's route counts the attempts, so that the application must get this one only once.
    pub is_counted: bool,
    /// The request's rank. It is left out where the called side would assume the same.
    pub rank: Option<RequestRank>,
    /// The client on whose behalf a gateway calls.
    pub client: Option<IpAddr>,
    /// Set if a gateway got the request at its ingress: the Gateway objects of its route, separated by commas.
    pub ingress: Option<HeaderValue>,
    /// The certificate that the ingress verified, as an element of [`CLIENT_CERTIFICATE`].
    pub certificate: Option<HeaderValue>,
    /// The caller's workload metadata.
    pub peer: Option<HeaderValue>,
}

/// Writes this data plane's workload metadata into a response.
pub(crate) fn set_peer(headers: &mut HeaderMap, peer: HeaderValue) {
    headers.insert(PEER, peer);
}

/// Removes and returns the other data plane's workload metadata from a response.
pub(crate) fn take_peer(headers: &mut HeaderMap) -> Option<HeaderValue> {
    headers.remove(PEER)
}

impl PeerFields {
    /// Writes the fields into `headers`.
    pub fn write(self, headers: &mut HeaderMap) {
        if let Some(authority) = self.authority {
            headers.insert(AUTHORITY, authority);
        }
        if let Some(method) = self.method.and_then(|method| HeaderValue::from_str(method.as_str()).ok()) {
            headers.insert(METHOD, method);
        }
        if let Some(scheme) = self.scheme.and_then(|scheme| HeaderValue::from_str(scheme.as_str()).ok()) {
            headers.insert(SCHEME, scheme);
        }
        if self.is_tls {
            headers.insert(CONTENT, TLS);
        } else if self.is_inspected {
            headers.insert(CONTENT, INSPECTED);
        }
        if let Some(is_http2) = self.is_http2 {
            headers.insert(VERSION, HeaderValue::from_static(if is_http2 { "2" } else { "1" }));
        }
        if self.is_private {
            headers.insert(CONNECTION_SCOPE, PRIVATE);
        }
        if self.is_counted {
            headers.insert(ATTEMPTS, HeaderValue::from_static("counted"));
        }
        if let Some(RequestRank { criticality, was_refused }) = self.rank {
            headers.insert(CRITICALITY, HeaderValue::from_static(criticality.name()));
            if was_refused {
                headers.insert(REFUSED, HeaderValue::from_static("true"));
            }
        }
        if let Some(client) = self.client.and_then(|client| HeaderValue::try_from(client.to_string()).ok()) {
            headers.insert(CLIENT_ADDRESS, client);
        }
        if let Some(gateways) = self.ingress {
            headers.insert(INGRESS, gateways);
        }
        if let Some(certificate) = self.certificate {
            headers.insert(CERTIFICATE, certificate);
        }
        if let Some(peer) = self.peer {
            headers.insert(PEER, peer);
        }
    }

    /// Removes the fields from `headers` and returns them.
    ///
    /// # Errors
    /// When a field occurs twice, or its value is invalid.
    pub fn take(headers: &mut HeaderMap) -> Result<Self, BadRequest> {
        // Most requests have one or two, and a pass over the names costs less than hashing each possible one.
        let present = headers.keys().filter(|name| name.as_str().starts_with(OWN_PREFIX));
        let present: SmallVec<HeaderName, 4> = present.cloned().collect();
        let mut take = |name: &HeaderName| {
            if !present.contains(name) {
                return Ok(None);
            }
            if headers.get_all(name).iter().count() > 1 { Err(BadRequest::Malformed) } else { Ok(headers.remove(name)) }
        };
        let authority = take(&AUTHORITY)?;
        if let Some(authority) = &authority {
            authority.to_str().map_err(|_| BadRequest::Malformed).and_then(check_authority)?;
        }
        let method = take(&METHOD)?.map(|method| Method::from_bytes(method.as_bytes())).transpose();
        let client = take(&CLIENT_ADDRESS)?;
        let client =
            client.map(|client| client.to_str().ok().and_then(|text| text.parse().ok()).ok_or(BadRequest::Malformed));
        let content = take(&CONTENT)?;
        let rank = match take(&CRITICALITY)? {
            Some(name) => {
                let known = Criticality::ALL.into_iter().find(|criticality| name == criticality.name());
                Some(RequestRank { criticality: known.unwrap_or_default(), was_refused: take(&REFUSED)?.is_some() })
            }
            None => None,
        };
        Ok(Self {
            authority,
            method: method.map_err(|_| BadRequest::Malformed)?,
            scheme: take(&SCHEME)?
                .map(|scheme| scheme.as_bytes().try_into())
                .transpose()
                .map_err(|_| BadRequest::Malformed)?,
            is_tls: content == Some(TLS),
            is_inspected: content == Some(INSPECTED),
            is_http2: take(&VERSION)?.map(|version| version == "2"),
            is_private: take(&CONNECTION_SCOPE)?.is_some_and(|scope| scope == PRIVATE),
            is_counted: take(&ATTEMPTS)?.is_some(),
            rank,
            client: client.transpose()?,
            ingress: take(&INGRESS)?,
            certificate: take(&CERTIFICATE)?,
            peer: take(&PEER)?,
        })
    }
}

/// Removes the fields that must not be forwarded: hop-by-hop fields, and those that claim an identity.
pub fn strip(headers: &mut HeaderMap) {
    // Most messages have one such field or none.
    while let Some(name) = headers.keys().find(|name| must_strip(headers, name)).cloned() {
        if name == CONNECTION {
            strip_nominated(headers);
        } else if name == TRANSFER_ENCODING {
            // `Transfer-Encoding` overrides `Content-Length` (RFC 9112 §6.3).
            headers.remove(CONTENT_LENGTH);
        }
        let keeps_trailers = name == TE && takes_trailers(headers);
        headers.remove(name);
        if keeps_trailers {
            headers.insert(TE, TRAILERS);
        }
    }
}

fn must_strip(headers: &HeaderMap, name: &HeaderName) -> bool {
    match name.as_str() {
        // `TE: trailers` stays, because gRPC checks it.
        "te" => !headers.get_all(TE).iter().eq([&TRAILERS]),
        other => is_hop_by_hop(other) || is_claim(other),
    }
}

/// Whether a field is hop-by-hop even if `Connection` does not list it (RFC 9110 §7.6.1). Includes `Upgrade`, and
/// `Expect`, which is answered on each connection.
fn is_hop_by_hop(name: &str) -> bool {
    matches!(
        name,
        "connection"
            | "expect"
            | "keep-alive"
            | "proxy-authenticate"
            | "proxy-authorization"
            | "proxy-connection"
            | "te"
            | "transfer-encoding"
            | "upgrade"
    )
}

/// Removes the fields that `Connection` lists, except `Host`, which a request always needs.
fn strip_nominated(headers: &mut HeaderMap) {
    let options = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let options = options.flat_map(|value| value.split(',').map(str::trim));
    // `strip` removes hop-by-hop fields itself, and `Content-Length` together with `Transfer-Encoding`.
    let stays = |name: &HeaderName| *name == HOST || is_hop_by_hop(name.as_str());
    let is_common = |option: &str| ["keep-alive", "close"].iter().any(|common| common.eq_ignore_ascii_case(option));
    let nominated = options.filter(|option| !is_common(option)).filter_map(|option| option.parse().ok());
    for name in nominated.filter(|name| !stays(name)).collect::<Vec<HeaderName>>() {
        headers.remove(name);
    }
}

fn takes_trailers(headers: &HeaderMap) -> bool {
    let codings = headers.get_all(TE).iter().filter_map(|te| te.to_str().ok()).flat_map(|te| te.split(','));
    codings.into_iter().any(|coding| coding.trim().eq_ignore_ascii_case("trailers"))
}

/// Whether a field with this lower-case name claims an identity or is reserved for data planes.
fn is_claim(name: &str) -> bool {
    if !name.starts_with(['x', 'f']) {
        return false;
    }
    let own = name.get(..OWN_PREFIX.len()).is_some_and(|start| reads_alike(start, OWN_PREFIX));
    own || reads_alike(name, CLIENT_CERTIFICATE.as_str()) || reads_alike(name, FORWARDED.as_str())
}

/// Compares field names with an underscore counting as a hyphen: applications that get fields as environment variables
/// cannot distinguish them.
pub fn reads_alike(text: &str, other: &str) -> bool {
    let hyphen = |byte: u8| if byte == b'_' { b'-' } else { byte };
    text.len() == other.len() && text.bytes().map(hyphen).eq(other.bytes())
}

/// Replaces the client's `X-Forwarded-*` fields with the observed origin, as Envoy does at the edge. With
/// `is_trusted_proxy`, the fields are kept, and the proxy's address is appended.
pub fn set_forwarded_fields(headers: &mut HeaderMap, from: IpAddr, scheme: Scheme, is_trusted_proxy: bool) {
    let Ok(address) = HeaderValue::try_from(from.to_string()) else { return };
    if is_trusted_proxy {
        headers.append(FORWARDED_FOR, address);
        headers.entry(FORWARDED_PROTO).or_insert(HeaderValue::from_static(scheme.text()));
    } else {
        let forwarding = [FORWARDED_FOR, FORWARDED_HOST, FORWARDED_PROTO, FORWARDED_PORT, REAL_IP];
        let forwarding = headers
            .keys()
            .filter(|name| forwarding.iter().any(|other| reads_alike(name.as_str(), other.as_str())))
            .cloned();
        for name in forwarding.collect::<Vec<_>>() {
            headers.remove(name);
        }
        headers.insert(FORWARDED_FOR, address);
        headers.insert(FORWARDED_PROTO, HeaderValue::from_static(scheme.text()));
    }
    let mut parents = headers.get_all(TRACE_PARENT).iter();
    let sole = parents.next().filter(|_| parents.next().is_none());
    if !sole.is_some_and(|parent| is_trace_parent(parent.as_bytes())) {
        headers.remove(TRACE_PARENT);
        headers.remove(TRACE_STATE);
    }
}

/// Returns the client's address from `X-Forwarded-For`, read from the right for as long as the hops are `trusted`.
/// `peer` is the connection's remote address.
pub fn client_address(headers: &HeaderMap, peer: IpAddr, trusted: impl Fn(IpAddr) -> bool) -> IpAddr {
    let fields = headers.get_all(FORWARDED_FOR).iter().rev().filter_map(|field| field.to_str().ok());
    let mut hops = fields.flat_map(|field| field.rsplit(','));
    let mut client = peer;
    while trusted(client) {
        let Some(before) = hops.next().and_then(|address| address.trim().parse::<IpAddr>().ok()) else { break };
        client = before.to_canonical();
    }
    client
}

/// Writes the host and port that a client from outside called, unless a trusted proxy has done so.
pub fn set_called(headers: &mut HeaderMap, host: &str, port: u16) {
    if let Ok(host) = HeaderValue::try_from(host) {
        headers.entry(FORWARDED_HOST).or_insert(host);
    }
    headers.entry(FORWARDED_PORT).or_insert(HeaderValue::from(port));
}

/// Whether `text` is `version-trace_id-parent_id-flags` in lower-case hexadecimal, with neither id zero (W3C Trace
/// Context §3.2). A later version may append more fields.
fn is_trace_parent(text: &[u8]) -> bool {
    let mut fields = text.split(|byte| *byte == b'-');
    let mut field = |length: usize| {
        let hex = |byte: &u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(byte);
        fields.next().filter(|field| field.len() == length && field.iter().all(hex))
    };
    let version = field(2);
    let trace = field(32);
    let parent = field(16);
    let flags = field(2);
    let named = |id: Option<&[u8]>| id.is_some_and(|id| id.iter().any(|digit| *digit != b'0'));
    let known = match version {
        Some(b"ff") | None => false,
        Some(b"00") => text.len() == 55,
        Some(_) => true,
    };
    known && named(trace) && named(parent) && flags.is_some()
}

/// Returns the caller's identity as a value of [`CLIENT_CERTIFICATE`].
///
/// # Panics
/// Never: SPIFFE IDs of the model are visible ASCII, and hold no character that needs quoting.
pub fn client_certificate(own: Option<&SpiffeId>, peer: &SpiffeId) -> HeaderValue {
    let text = match own {
        Some(own) => format!("By={own};URI={peer}"),
        None => format!("URI={peer}"),
    };
    HeaderValue::try_from(text).expect("SPIFFE IDs are visible ASCII")
}

#[cfg(test)]
mod tests;
