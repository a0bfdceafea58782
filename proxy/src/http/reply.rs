//! Responses that the data plane itself writes: a status, a line that says what to check.

use bytes::Bytes;
use http::header::{CONNECTION, CONTENT_TYPE};
use http::{HeaderValue, Response, StatusCode, Version};

use super::body::Body;

/// A response with a line of text.
#[must_use]
pub fn text(status: StatusCode, text: &str) -> Response<Body> {
    let mut response = Response::new(Body::whole(Bytes::from(format!("{text}\n"))));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

/// Closes an HTTP/1 connection after `response`, for when the following bytes may not be the start of a request. Does
/// nothing for HTTP/2.
pub fn close_after(response: &mut Response<Body>, version: Version) {
    if version < Version::HTTP_2 {
        response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    }
}

/// An empty response.
#[must_use]
pub fn empty(status: StatusCode) -> Response<Body> {
    let mut response = Response::new(Body::empty());
    *response.status_mut() = status;
    response
}
