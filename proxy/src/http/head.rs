//! The head of a request: its authority, its target and its framing.
//!
//! The codecs accept ambiguous messages (RFC 9112 §3.2, RFC 9113 §8.3.1): no host, two hosts, user information. They
//! are errors here. The authority is forwarded as the client wrote it; its canonical form is only used to look up a
//! service.

use std::borrow::Cow;
use std::net::Ipv6Addr;

use http::header::{CONTENT_LENGTH, HOST, TRANSFER_ENCODING};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};

use super::upgrade::{is_connect, is_upgrade};

/// The default port of an `http` authority.
pub const HTTP_PORT: u16 = 80;
/// The longest host name (RFC 1035 §2.3.4, in presentation form, with the root's dot).
const HOST_LEN_MAX: usize = 254;

/// A host and a port, in canonical form: lower case, no trailing dot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Authority {
    /// The host; an IPv6 literal keeps its brackets.
    pub host: String,
    /// The port, explicit or implied.
    pub port: u16,
}

/// Why a request gets a 400. The text is sent to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRequest {
    /// Neither a target with an authority nor `Host`.
    #[error("the request names no host: send a Host header or an absolute target")]
    NoHost,
    /// More than one `Host`.
    #[error("the request has more than one Host header")]
    TwoHosts,
    /// `:authority` and `host` of an HTTP/2 request disagree.
    #[error("the request's :authority and its host header disagree")]
    HostMismatch,
    /// `user@`.
    #[error("the request's authority carries user information")]
    UserInfo,
    /// Not a host and port.
    #[error("the request's authority is not host:port")]
    Malformed,
    /// CONNECT with a body.
    #[error("CONNECT has no body: send no Content-Length and no Transfer-Encoding")]
    ConnectBody,
    /// CONNECT without a port.
    #[error("CONNECT needs host:port")]
    NoPort,
    /// `https://` in plaintext.
    #[error("only http:// targets can be proxied: for anything else use CONNECT")]
    Scheme,
    /// A path that does not start with a slash.
    #[error("the request's path does not start with a slash")]
    Path,
    /// A transfer coding other than one `chunked`.
    #[error("the only transfer coding understood is a single chunked")]
    TransferCoding,
    /// Not one decimal `Content-Length`.
    #[error("the request's Content-Length is not one number")]
    Length,
}

impl Authority {
    /// Reads `host[:port]`.
    ///
    /// # Errors
    /// [`BadRequest::UserInfo`], [`BadRequest::Malformed`], or [`BadRequest::NoPort`] where there is no default.
    pub fn parse(text: &str, default_port: Option<u16>) -> Result<Self, BadRequest> {
        let (host, port) = host_and_port(text, default_port)?;
        Ok(Self { host: host.into_owned(), port })
    }
}

/// Returns the parts of an [`Authority`]. A name that is canonical already is not copied.
pub(crate) fn host_and_port(text: &str, default_port: Option<u16>) -> Result<(Cow<'_, str>, u16), BadRequest> {
    let (host, port) = split(text)?;
    let port = port.or(default_port).ok_or(BadRequest::NoPort)?;
    Ok((canonical_host(host).ok_or(BadRequest::Malformed)?, port))
}

/// The host of an authority, and its port if it has one.
fn split(text: &str) -> Result<(&str, Option<u16>), BadRequest> {
    if text.contains('@') {
        return Err(BadRequest::UserInfo);
    }
    // A colon before a closing bracket belongs to an IPv6 address.
    let last = text.bytes().rposition(|byte| matches!(byte, b':' | b']'));
    Ok(match last.filter(|last| text.as_bytes()[*last] == b':') {
        Some(colon) => (&text[..colon], Some(parse_port(&text[colon + 1..])?)),
        None => (text, None),
    })
}

/// The canonical host: a name in lower case, or an IPv6 address as in RFC 5952, with its brackets.
fn canonical_host(host: &str) -> Option<Cow<'_, str>> {
    if let Some(address) = ipv6(host) {
        return Some(format!("[{}]", address?).into());
    }
    let name = is_name(host).then(|| host.strip_suffix('.').unwrap_or(host))?;
    let has_upper_case = name.bytes().any(|byte| byte.is_ascii_uppercase());
    Some(if has_upper_case { name.to_ascii_lowercase().into() } else { name.into() })
}

/// The address, if `host` is in brackets; `Some(None)` if it is invalid.
fn ipv6(host: &str) -> Option<Option<Ipv6Addr>> {
    let literal = host.strip_prefix('[')?;
    Some(literal.strip_suffix(']').and_then(|literal| literal.parse().ok()))
}

fn is_name(host: &str) -> bool {
    let name = host.strip_suffix('.').unwrap_or(host);
    let is_allowed = |byte: &u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
    let is_label = |label: &[u8]| !label.is_empty() && label.iter().all(is_allowed);
    name.len() <= HOST_LEN_MAX && name.as_bytes().split(|byte| *byte == b'.').all(is_label)
}

/// Digits only: `u16::from_str` would take a sign.
fn parse_port(text: &str) -> Result<u16, BadRequest> {
    let digits = !text.is_empty() && text.bytes().all(|b| b.is_ascii_digit());
    let port = text.parse().ok().filter(|port| digits && *port != 0);
    port.ok_or(BadRequest::Malformed)
}

/// Whether `text` is a valid authority.
///
/// # Errors
/// [`BadRequest::UserInfo`] or [`BadRequest::Malformed`].
pub fn check_authority(text: &str) -> Result<(), BadRequest> {
    let (host, _) = split(text)?;
    let is_host = ipv6(host).map_or_else(|| is_name(host), |address| address.is_some());
    if is_host { Ok(()) } else { Err(BadRequest::Malformed) }
}

/// An absolute target. An empty path becomes `/` (RFC 9110 §4.2.3).
///
/// # Errors
/// When the path is invalid.
pub fn absolute(authority: http::uri::Authority, target: Uri) -> Result<Uri, http::Error> {
    let path = match target.into_parts().path_and_query {
        Some(path) if path.as_str().starts_with('?') => PathAndQuery::try_from(format!("/{}", path.as_str()))?,
        Some(path) => path,
        None => PathAndQuery::from_static("/"),
    };
    Uri::builder().scheme(Scheme::HTTP).authority(authority).path_and_query(path).build()
}

/// The authority of a request, as the client wrote it. An absolute target overrides `Host` (RFC 9112 §3.2.2).
/// `None` for an HTTP/1.0 request without one.
///
/// # Errors
/// The reason for a 400.
pub fn requested<B>(request: &Request<B>) -> Result<Option<&str>, BadRequest> {
    check_framing(request.headers())?;
    check_length(request.headers())?;
    let is_connect = is_connect(request);
    if (is_connect || is_upgrade(request)) && has_body(request.headers()) {
        return Err(BadRequest::ConnectBody);
    }
    check_target(request, is_connect)?;
    let target = request.uri().authority().map(http::uri::Authority::as_str);
    let host = host(request)?;
    if let (Some(target), Some(host)) = (target, host)
        && request.version() >= Version::HTTP_2
        && !is_connect
        && Authority::parse(target, Some(HTTP_PORT))? != Authority::parse(host, Some(HTTP_PORT))?
    {
        return Err(BadRequest::HostMismatch);
    }
    let authority = target.or(host);
    if authority.is_none() && request.version() != Version::HTTP_10 {
        return Err(BadRequest::NoHost);
    }
    authority.map(check_authority).transpose()?;
    Ok(authority)
}

fn check_target<B>(request: &Request<B>, is_connect: bool) -> Result<(), BadRequest> {
    if request.uri().scheme().is_some_and(|scheme| *scheme != Scheme::HTTP) {
        return Err(BadRequest::Scheme);
    }
    let path = request.uri().path();
    let is_asterisk = request.method() == Method::OPTIONS && path == "*";
    if is_connect || is_asterisk || path.starts_with('/') { Ok(()) } else { Err(BadRequest::Path) }
}

/// Whether a request's headers announce a body.
pub fn has_body(headers: &HeaderMap) -> bool {
    headers.contains_key(TRANSFER_ENCODING)
        || headers.get_all(CONTENT_LENGTH).iter().any(|length| length.as_bytes() != b"0")
}

/// RFC 9112 §6.1: codings before `chunked` would be lost here.
///
/// # Errors
/// [`BadRequest::TransferCoding`].
pub fn check_framing(headers: &HeaderMap) -> Result<(), BadRequest> {
    let mut codings = headers.get_all(TRANSFER_ENCODING).iter();
    let chunked = codings.next().is_none_or(|coding| coding.as_bytes().eq_ignore_ascii_case(b"chunked"));
    if chunked && codings.next().is_none() { Ok(()) } else { Err(BadRequest::TransferCoding) }
}

/// Whether a request's length is one number, possibly repeated (RFC 9110 §8.6).
fn check_length(headers: &HeaderMap) -> Result<(), BadRequest> {
    let mut lengths = headers.get_all(CONTENT_LENGTH).iter().map(HeaderValue::as_bytes);
    let Some(first) = lengths.next() else { return Ok(()) };
    let is_number = !first.is_empty() && first.iter().all(u8::is_ascii_digit);
    if is_number && lengths.all(|other| other == first) { Ok(()) } else { Err(BadRequest::Length) }
}

fn host<B>(request: &Request<B>) -> Result<Option<&str>, BadRequest> {
    let mut hosts = request.headers().get_all(HOST).iter();
    let Some(host) = hosts.next() else {
        let needed = request.version() == Version::HTTP_11 && !is_connect(request);
        return if needed { Err(BadRequest::NoHost) } else { Ok(None) };
    };
    if hosts.next().is_some() {
        return Err(BadRequest::TwoHosts);
    }
    host.to_str().map(Some).map_err(|_| BadRequest::Malformed)
}

/// Returns a request with a copy of the head of `original`.
pub(crate) fn with_body<A, B>(original: &Request<A>, body: B) -> Request<B> {
    let mut request = Request::new(body);
    *request.method_mut() = original.method().clone();
    *request.uri_mut() = original.uri().clone();
    *request.version_mut() = original.version();
    *request.headers_mut() = original.headers().clone();
    *request.extensions_mut() = original.extensions().clone();
    request
}

#[cfg(test)]
mod tests {
    use http::Request;

    use super::*;

    fn read(method: &str, target: &str, hosts: &[&str]) -> Result<String, BadRequest> {
        let mut request = Request::builder().method(method).uri(target);
        for host in hosts {
            request = request.header(HOST, *host);
        }
        let request = request.body(()).expect("a request");
        let authority = requested(&request)?.expect("it is of HTTP/1.1");
        let default_port = if is_connect(&request) { None } else { Some(HTTP_PORT) };
        let authority = Authority::parse(authority, default_port)?;
        Ok(format!("{}:{}", authority.host, authority.port))
    }

    #[test]
    fn every_legal_form_has_one_canonical_authority() {
        for (method, target, hosts) in [
            ("GET", "/", &["A.b.SVC.clusterset.local.:9080"][..]),
            ("GET", "http://a.B.svc.clusterset.local:9080/x", &["a.b.svc.clusterset.local:9080"]),
            ("CONNECT", "a.b.svc.clusterset.local:9080", &["a.b.svc.clusterset.local"]),
            ("CONNECT", "a.b.svc.clusterset.local:9080", &[]),
        ] {
            let read = read(method, target, hosts);
            assert_eq!(read.as_deref(), Ok("a.b.svc.clusterset.local:9080"), "{method} {target}");
        }
        assert_eq!(read("GET", "http://a.b/x", &["a.b:80"]).as_deref(), Ok("a.b:80"));
        assert_eq!(read("OPTIONS", "*", &["a.b"]).as_deref(), Ok("a.b:80"));
    }

    #[test]
    fn ambiguous_authorities_are_refused() {
        assert_eq!(read("GET", "/", &[]), Err(BadRequest::NoHost));
        assert_eq!(read("GET", "http://a.b/", &[]), Err(BadRequest::NoHost), "RFC 9112 §3.2");
        assert_eq!(read("GET", "/", &["a.b", "a.b"]), Err(BadRequest::TwoHosts));
        assert_eq!(read("GET", "http://a.b/", &["c.d"]).as_deref(), Ok("a.b:80"), "RFC 9112 §3.2.2");
        assert_eq!(read("CONNECT", "a.b:81", &["a.b:82"]).as_deref(), Ok("a.b:81"));
        assert_eq!(read("GET", "http://x@a.b/", &["a.b"]), Err(BadRequest::UserInfo));
        assert_eq!(read("GET", "/", &["x@a.b"]), Err(BadRequest::UserInfo));
        assert_eq!(read("GET", "https://a.b/", &["a.b"]), Err(BadRequest::Scheme));
        for host in ["", "a.b:", "a.b:+80", "a.b:0", "a.b:65536", "a.b:80:80", "a b", "a,b", "a.b/c", "[::1", ":80"] {
            assert_eq!(read("GET", "/", &[host]), Err(BadRequest::Malformed), "{host:?}");
        }
    }

    #[test]
    fn empty_labels_are_refused_and_ipv6_literals_are_canonical() {
        for host in
            ["a.b..", ".", "..", ".a", "a..b", "[x]", "[a/../b]", "[::1].", "[::1]x", "[10.0.0.1]", "[fe80::1%1]"]
        {
            assert_eq!(read("GET", "/", &[host]), Err(BadRequest::Malformed), "{host:?}");
        }
        for host in ["[2001:DB8::1]", "[2001:0db8:0::01]:80"] {
            assert_eq!(read("GET", "/", &[host]).as_deref(), Ok("[2001:db8::1]:80"), "{host:?}");
        }
        assert_eq!(read("GET", "http://[0::1]/", &["[::1]:80"]).as_deref(), Ok("[::1]:80"));
    }

    #[test]
    fn transfer_encoding_must_be_a_single_chunked() {
        let framed = |codings: &[&'static str]| {
            let mut headers = HeaderMap::new();
            for coding in codings {
                headers.append(TRANSFER_ENCODING, http::HeaderValue::from_static(coding));
            }
            check_framing(&headers)
        };
        assert!(framed(&[]).is_ok());
        assert!(framed(&["Chunked"]).is_ok());
        for codings in [&["gzip, chunked"][..], &["chunked", "chunked"], &["chunked, chunked"], &["identity"]] {
            assert_eq!(framed(codings), Err(BadRequest::TransferCoding), "{codings:?}");
        }
    }
}
