//! The forms that requests to applications, and their responses, have in each version of HTTP.

use std::net::SocketAddr;

use h2::ext::Protocol;
use http::header::{CONTENT_LENGTH, COOKIE, HOST};
use http::uri::Scheme;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};

use super::AppError;
use crate::http::absolute_form::is_tunnel;
use crate::http::head::{absolute, check_framing};
use crate::http::{Body, upgrade};

/// Checks that a response can be forwarded. `protocol` is the requested upgrade, with whether that is a CONNECT.
pub(super) fn check_response(
    address: SocketAddr,
    protocol: Option<&(Protocol, bool)>,
    mut response: Response<Body>,
) -> Result<Response<Body>, AppError> {
    let refuse = |status, reason: String| Err(AppError::Response(address, status, reason));
    let status = response.status();
    let has_switched =
        protocol.is_some_and(|(protocol, is_tunnel)| *is_tunnel || upgrade::has_switched(&response, protocol));
    if status.is_informational() && !has_switched {
        return refuse(StatusCode::BAD_GATEWAY, "switched to a protocol that it was not asked for".to_owned());
    }
    if check_framing(response.headers()).is_err() {
        return refuse(StatusCode::BAD_GATEWAY, "uses a transfer coding other than chunked".to_owned());
    }
    // Repeated lengths were checked to be equal, and must not be forwarded as a list (RFC 9110 §8.6).
    let lengths = response.headers().get_all(CONTENT_LENGTH);
    if lengths.iter().count() > 1 || lengths.iter().any(|length| length.as_bytes().contains(&b',')) {
        response.headers_mut().remove(CONTENT_LENGTH);
    }
    *response.version_mut() = Version::HTTP_11;
    Ok(response)
}

/// Converts a request to HTTP/1.1 where HTTP/2 expresses it differently.
pub(super) fn http1_form(mut request: Request<Body>) -> Request<Body> {
    if upgrade::is_upgrade(&request) {
        upgrade::to_http1(&mut request);
    }
    // HTTP/1.1 needs the cookies in one field (RFC 9113 §8.2.3).
    let mut cookies = request.headers().get_all(COOKIE).iter().map(HeaderValue::as_bytes);
    if let (Some(first), Some(second)) = (cookies.next(), cookies.next()) {
        let all: Vec<&[u8]> = [first, second].into_iter().chain(cookies).collect();
        if let Ok(joined) = HeaderValue::from_bytes(&all.join(&b"; "[..])) {
            request.headers_mut().insert(COOKIE, joined);
        }
    }
    if let Some(target) = request.uri().path_and_query().cloned() {
        *request.uri_mut() = Uri::from(target);
    }
    *request.version_mut() = Version::HTTP_11;
    request
}

/// Converts a request to HTTP/2: the scheme and the authority are in the target.
pub(super) fn http2_form(mut request: Request<Body>, is_over_tls: bool) -> Request<Body> {
    let host = request.headers_mut().remove(HOST);
    let authority = host.and_then(|host| http::uri::Authority::try_from(host.as_bytes()).ok());
    if is_tunnel(&request) {
        request.extensions_mut().clear();
        *request.uri_mut() = authority.map(Uri::from).unwrap_or_default();
    } else if let Some(authority) = authority
        && let Ok(target) = absolute(authority, request.uri().clone())
    {
        let mut parts = target.into_parts();
        if is_over_tls {
            parts.scheme = Some(Scheme::HTTPS);
        }
        *request.uri_mut() = Uri::from_parts(parts).unwrap_or_default();
    }
    request
}
