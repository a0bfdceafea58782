//! Requests that switch their connection to another protocol: WebSocket above all.
//!
//! HTTP/1.1 asks for it with `Upgrade` (RFC 9110 §7.8), HTTP/2 with an extended CONNECT (RFC 8441). Within and between
//! data planes such a request always has the latter form, and is accepted by a 101.
//!
//! An `Upgrade` to `h2c` or TLS is dropped, which RFC 9110 allows: further requests would pass unread. Some clients ask
//! for TLS with every request, and accept a plain response.

use std::hash::{BuildHasher, RandomState};
use std::io;
use std::sync::Arc;

use h2::ext::Protocol;
use http::header::{CONNECTION, CONTENT_LENGTH, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, UPGRADE};
use http::{Extensions, HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Version};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use super::Body;
use super::absolute_form::is_tunnel;
use super::head::has_body;
use super::spelling::HeaderCase;
use crate::net::accept::Lifetime;
use crate::net::copy::{CloseConditions, copy};
use crate::net::socket::BoxedStream;

/// The status of a success that did not switch protocols, where a success status would mean that it did.
const STATUS: HeaderName = HeaderName::from_static("x-isthmus-status");
const WEBSOCKET: &[u8] = b"websocket";
/// Protocols that carry further requests.
const HTTP_BY_OTHER_MEANS: [&str; 3] = ["h2c", "tls", "http"];

/// Hands over the stream once a response has switched its protocol.
pub(super) struct UpgradeSender(oneshot::Sender<BoxedStream>);

/// The other end of a [`UpgradeSender`], on the message.
#[derive(Clone)]
struct Switching(Arc<Mutex<Option<oneshot::Receiver<BoxedStream>>>>);

impl UpgradeSender {
    /// Stores the receiving end in a message's extensions.
    pub(super) fn new(extensions: &mut Extensions) -> Self {
        let (switch, switching) = oneshot::channel();
        extensions.insert(Switching(Arc::new(Mutex::new(Some(switching)))));
        Self(switch)
    }

    pub(super) fn complete(self, stream: BoxedStream) {
        // If the receiver is gone, the connection closes.
        let _ = self.0.send(stream);
    }
}

/// An HTTP/1 connection or HTTP/2 stream that may switch protocols after a response. `None`: no switch was requested.
pub struct Switched(Option<oneshot::Receiver<BoxedStream>>);

impl Switched {
    /// Takes it from a message's extensions.
    pub fn of(extensions: &mut Extensions) -> Self {
        let switching: Option<Switching> = extensions.remove();
        Self(switching.and_then(|Switching(switching)| switching.lock().take()))
    }

    /// Returns the stream, once the response was sent.
    ///
    /// # Errors
    /// When the connection ended first, or did not switch.
    pub async fn into_stream(self) -> io::Result<BoxedStream> {
        let switching = self.0.ok_or(io::ErrorKind::Unsupported)?;
        switching.await.map_err(|_| io::ErrorKind::ConnectionReset.into())
    }
}

/// Whether a request is a CONNECT for a tunnel, and not for a protocol.
#[must_use]
pub fn is_connect<B>(request: &Request<B>) -> bool {
    request.method() == Method::CONNECT && !is_upgrade(request)
}

/// Whether a request in this data plane's form asks for a protocol.
#[must_use]
pub fn is_upgrade<B>(request: &Request<B>) -> bool {
    request.extensions().get::<Protocol>().is_some()
}

/// The method of a request before it got this data plane's form.
#[derive(Clone, Debug)]
pub struct OriginalMethod(pub Method);

/// The method that rules and applications see.
#[must_use]
pub fn original_method<B>(request: &Request<B>) -> &Method {
    let original = request.extensions().get::<OriginalMethod>().map(|OriginalMethod(method)| method);
    if is_upgrade(request) { original.unwrap_or(&Method::GET) } else { request.method() }
}

/// Whether a response accepted the upgrade.
#[must_use]
pub fn is_accepted<B>(response: &Response<B>) -> bool {
    response.status() == StatusCode::SWITCHING_PROTOCOLS
}

/// A client's pending upgrade request.
pub struct PendingUpgrade {
    client: Switched,
    protocol: Protocol,
    is_http1: bool,
    is_data_plane: bool,
    /// Whether the client sent a plain CONNECT, for another host.
    is_tunnel: bool,
    /// The client verifies the response with it (RFC 6455 §4.1).
    has_key: bool,
}

impl PendingUpgrade {
    /// Brings a request that asks for a protocol into this data plane's form. `None` for all others.
    pub fn take<B>(request: &mut Request<B>, is_data_plane: bool) -> Option<Self> {
        let is_http1 = request.version() < Version::HTTP_2;
        let is_tunnel = is_tunnel(request);
        if is_http1 && !is_tunnel {
            let protocol = http1_protocol(request)?;
            let method = std::mem::replace(request.method_mut(), Method::CONNECT);
            request.extensions_mut().insert(protocol);
            if method != Method::GET {
                request.extensions_mut().insert(OriginalMethod(method));
            }
        }
        let protocol = request.extensions().get::<Protocol>()?.clone();
        let has_key = request.headers().contains_key(SEC_WEBSOCKET_KEY);
        Some(Self {
            client: Switched::of(request.extensions_mut()),
            protocol,
            is_http1,
            is_data_plane,
            is_tunnel,
            has_key,
        })
    }

    /// Returns the response for the client. If the upstream accepted the upgrade, the two streams are spliced until
    /// both end or `until` ends the tunnel. `held` is dropped afterwards.
    pub(crate) fn respond_and_tunnel(
        self,
        mut response: Response<Body>,
        life: &Lifetime,
        until: CloseConditions,
        held: impl Send + 'static,
    ) -> Response<Body> {
        if !is_accepted(&response) {
            // Any success would tell the client that the tunnel is open.
            if self.is_tunnel && response.status().is_success() {
                *response.status_mut() = StatusCode::BAD_GATEWAY;
            }
            if self.is_http1 {
                // The client may already have sent non-HTTP data.
                response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
            } else if response.status().is_success() {
                let status = std::mem::replace(response.status_mut(), StatusCode::NOT_IMPLEMENTED);
                if self.is_data_plane
                    && let Ok(status) = HeaderValue::from_str(status.as_str())
                {
                    response.headers_mut().insert(STATUS, status);
                }
            }
            return response;
        }
        let upstream = Switched::of(response.extensions_mut());
        let (mut parts, body) = response.into_parts();
        life.spawn(async move {
            let joined = match tokio::try_join!(self.client.into_stream(), upstream.into_stream()) {
                Ok((mut client, mut upstream)) => copy(&mut client, &mut upstream, until, None).await,
                Err(error) => Err(error),
            };
            if let Err(error) = joined {
                tracing::debug!(%error, "an upgraded connection ended");
            }
            drop((body, held));
        });
        parts.headers.remove(CONTENT_LENGTH);
        if self.is_http1 && !self.is_tunnel {
            set_upgrade(&mut parts.headers, &self.protocol);
        } else {
            parts.status = StatusCode::OK;
            if !self.has_key {
                parts.headers.remove(SEC_WEBSOCKET_ACCEPT);
            }
        }
        let spelling = parts.extensions.remove::<HeaderCase>();
        parts.extensions.clear();
        spelling.map(|spelling| parts.extensions.insert(spelling));
        Response::from_parts(parts, Body::empty())
    }
}

/// Sets the upgrade fields of a request or response.
fn set_upgrade(headers: &mut HeaderMap, protocol: &Protocol) {
    headers.insert(CONNECTION, HeaderValue::from_static("upgrade"));
    if let Ok(protocol) = HeaderValue::from_bytes(protocol.as_ref()) {
        headers.insert(UPGRADE, protocol);
    }
}

/// The protocol that an HTTP/1.1 request asks for, if it may pass and the request has no body.
fn http1_protocol<B>(request: &Request<B>) -> Option<Protocol> {
    let headers = request.headers();
    let mut upgrades = headers.get_all(UPGRADE).iter();
    let upgrade = upgrades.next().filter(|_| upgrades.next().is_none())?.to_str().ok()?;
    let mut options = headers.get_all(CONNECTION).iter().filter_map(|value| value.to_str().ok());
    let is_of_connection =
        options.any(|value| value.split(',').any(|option| option.trim().eq_ignore_ascii_case("upgrade")));
    let is_websocket = is_same(upgrade.as_bytes(), WEBSOCKET);
    // RFC 6455 §4.1.
    let has_method = request.method() != Method::CONNECT && (!is_websocket || request.method() == Method::GET);
    let asks = request.version() == Version::HTTP_11 && has_method && !has_body(headers);
    (may_pass(upgrade.as_bytes()) && is_of_connection && asks).then(|| {
        // Servers may compare the registered spelling.
        if is_websocket { Protocol::from_static("websocket") } else { Protocol::from(upgrade) }
    })
}

/// Whether a connection may be upgraded to `protocol`. Requests must not pass unread in it.
#[must_use]
pub fn may_pass(protocol: &[u8]) -> bool {
    let starts_with = |other: &str| protocol.get(..other.len()).is_some_and(|start| is_same(start, other.as_bytes()));
    let is_one = !protocol.is_empty() && !protocol.iter().any(|byte| matches!(byte, b',' | b' '));
    is_one && !HTTP_BY_OTHER_MEANS.iter().any(|other| starts_with(other))
}

fn is_same(protocol: &[u8], other: &[u8]) -> bool {
    protocol.eq_ignore_ascii_case(other)
}

/// Converts a request from this data plane's form to HTTP/1.1.
pub fn to_http1<B>(request: &mut Request<B>) {
    let method = original_method(request).clone();
    let Some(protocol) = request.extensions_mut().remove::<Protocol>() else { return };
    if method == Method::CONNECT {
        return;
    }
    *request.method_mut() = method;
    let headers = request.headers_mut();
    set_upgrade(headers, &protocol);
    if is_same(protocol.as_ref(), WEBSOCKET)
        && !headers.contains_key(SEC_WEBSOCKET_KEY)
        && let Ok(key) = HeaderValue::try_from(key())
    {
        headers.insert(SEC_WEBSOCKET_KEY, key);
    }
}

/// Returns a key of sixteen bytes in base64 for an HTTP/2 client, which sends none. The key only distinguishes the
/// server's response from a cached one (RFC 6455 §1.3). Hexadecimal digits are valid base64; the last character holds
/// the last two bits.
fn key() -> String {
    let first = RandomState::new().hash_one(0);
    let rest = RandomState::new().hash_one(1) >> 44;
    format!("{first:016x}{rest:05x}A==")
}

/// Whether a response switches the connection to `protocol`.
#[must_use]
pub fn has_switched<B>(response: &Response<B>, protocol: &Protocol) -> bool {
    let upgrade = response.headers().get(UPGRADE);
    is_accepted(response) && upgrade.is_some_and(|to| is_same(to.as_bytes(), protocol.as_ref()))
}

/// Converts an HTTP/2 upstream's response to an upgrade to this data plane's form.
pub fn from_http2<B>(response: &mut Response<B>) {
    let ignored = response.headers().get(STATUS).and_then(|status| StatusCode::from_bytes(status.as_bytes()).ok());
    if response.status().is_success() {
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    } else if let Some(ignored) = ignored.filter(StatusCode::is_success) {
        *response.status_mut() = ignored;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(fields: &[(&str, &str)]) -> Request<()> {
        let fields = fields.iter().fold(Request::builder(), |request, (name, value)| request.header(*name, *value));
        fields.body(()).expect("a request")
    }

    fn asked(request: &Request<()>) -> Option<String> {
        http1_protocol(request).map(|protocol| protocol.as_str().to_owned())
    }

    #[test]
    fn upgrade_is_recognized_only_for_bodyless_requests_and_non_http_protocols() {
        let asking = [("connection", "keep-alive, Upgrade"), ("upgrade", "WebSocket")];
        assert_eq!(asked(&request(&asking)).as_deref(), Some("websocket"));
        assert_eq!(asked(&request(&[asking[0], ("upgrade", "tcp")])).as_deref(), Some("tcp"));
        assert!(asked(&request(&[&asking[..], &[("content-length", "0")]].concat())).is_some());
        for more in [("content-length", "1"), ("transfer-encoding", "chunked"), ("upgrade", "h2c")] {
            assert_eq!(asked(&request(&[&asking[..], &[more]].concat())), None, "{more:?}");
        }
        for other in ["h2c", "H2C", "websocket, h2c", "TLS/1.2", ""] {
            assert_eq!(asked(&request(&[asking[0], ("upgrade", other)])), None, "{other}");
        }
        assert_eq!(asked(&request(&asking[1..])), None, "not the connection's");
        let mut old = request(&asking);
        *old.version_mut() = Version::HTTP_10;
        assert_eq!(asked(&old), None);
    }

    #[test]
    fn upgrade_request_round_trips_through_extended_connect() {
        for (method, protocol, has_key) in [(Method::GET, "websocket", true), (Method::POST, "tcp", false)] {
            let mut request = request(&[("connection", "upgrade"), ("upgrade", protocol)]);
            *request.method_mut() = method.clone();
            assert!(PendingUpgrade::take(&mut request, false).is_some());
            assert!(is_upgrade(&request) && !is_connect(&request) && request.method() == Method::CONNECT);
            assert_eq!(original_method(&request), method);
            to_http1(&mut request);
            assert_eq!((request.method(), asked(&request).as_deref()), (&method, Some(protocol)));
            assert_eq!(request.headers().contains_key(SEC_WEBSOCKET_KEY), has_key);
        }
        let key = key();
        assert!(key.len() == 24 && key.ends_with("A=="), "{key:?}");
        let mut connect = request(&[]);
        *connect.version_mut() = Version::HTTP_2;
        *connect.method_mut() = Method::CONNECT;
        assert!(is_connect(&connect) && PendingUpgrade::take(&mut connect, false).is_none());
    }
}
