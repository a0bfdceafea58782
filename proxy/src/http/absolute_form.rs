//! Requests to a forward proxy that is a service, such as Squid: they name another host, in an absolute target or in a
//! CONNECT, and must arrive so (RFC 9112 §3.2.2, §3.2.3).
//!
//! The stages see them like all requests, with that host in `Host`. A CONNECT has the form of an
//! [`upgrade`](super::upgrade), because the application answers it, and not a data plane.

use h2::ext::Protocol;
use http::header::{PROXY_AUTHENTICATE, PROXY_AUTHORIZATION};
use http::uri::{PathAndQuery, Scheme};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};

use super::fields::strip;
use super::head::{BadRequest, has_body};
use super::upgrade::{OriginalMethod, is_connect, original_method};

/// Marks a request whose target the application gets in absolute form, with this scheme.
#[derive(Clone, Debug)]
pub(crate) struct AbsoluteForm(pub(crate) Scheme);

/// Marks a CONNECT from a client whose requests are subject to client-side routes or plug-ins.
#[derive(Clone, Debug)]
pub(crate) struct Inspected;

/// Marks a request whose target has an authority as meant for another host.
///
/// # Errors
/// If it is a CONNECT with a body, or without a port.
pub(crate) fn mark<B>(request: &mut Request<B>) -> Result<(), BadRequest> {
    let mut target = std::mem::take(request.uri_mut()).into_parts();
    if is_connect(request) {
        if has_body(request.headers()) {
            return Err(BadRequest::ConnectBody);
        }
        target.authority.as_ref().and_then(|authority| authority.port()).ok_or(BadRequest::NoPort)?;
        target.path_and_query = Some(PathAndQuery::from_static("/"));
        request.extensions_mut().insert(Protocol::from_static("tunnel"));
        request.extensions_mut().insert(OriginalMethod(Method::CONNECT));
    }
    if let Some(scheme) = target.scheme.replace(Scheme::HTTP) {
        request.extensions_mut().insert(AbsoluteForm(scheme));
    }
    *request.uri_mut() = Uri::from_parts(target).map_err(|_| BadRequest::Malformed)?;
    Ok(())
}

/// Whether a request is a CONNECT that the application answers.
pub(crate) fn is_tunnel<B>(request: &Request<B>) -> bool {
    request.extensions().get::<OriginalMethod>().is_some() && original_method(request) == Method::CONNECT
}

/// Like [`strip`], but a request for another host keeps the client's login at the proxy.
pub(crate) fn strip_request<B>(request: &mut Request<B>) {
    let is_for_others = || request.extensions().get::<AbsoluteForm>().is_some() || is_tunnel(request);
    let keeps = request.headers().contains_key(PROXY_AUTHORIZATION) && is_for_others();
    strip_but(request.headers_mut(), keeps.then_some(PROXY_AUTHORIZATION));
}

/// Like [`strip`], but a proxy's demand for a login keeps its challenge.
pub(crate) fn strip_response<B>(response: &mut Response<B>) {
    let keeps = response.status() == StatusCode::PROXY_AUTHENTICATION_REQUIRED;
    strip_but(response.headers_mut(), keeps.then_some(PROXY_AUTHENTICATE));
}

fn strip_but(headers: &mut HeaderMap, kept: Option<HeaderName>) {
    let Some(name) = kept else { return strip(headers) };
    let values: Vec<HeaderValue> = headers.get_all(&name).iter().cloned().collect();
    strip(headers);
    headers.extend(values.into_iter().map(|value| (name.clone(), value)));
}
