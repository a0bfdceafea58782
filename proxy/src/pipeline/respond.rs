//! The error response to a request that is not served.
//!
//! | cause | HTTP | gRPC | flag |
//! | --- | --- | --- | --- |
//! | malformed, or readable in more than one way | 400 | 13 INTERNAL | `DPE` |
//! | an invalid token | 401 | 16 UNAUTHENTICATED | `UAEX` |
//! | denied | 403 | 7 PERMISSION_DENIED | `UAEX` |
//! | no rule or service for it | 404 | 12 UNIMPLEMENTED | `NR` |
//! | a rule or backend that is not valid | 500 | 13 INTERNAL | `NC` |
//! | too many requests of one client, or for a rate limit | 429 | 8 RESOURCE_EXHAUSTED | `RL` |
//! | delivered, without a response | 502 | 14 UNAVAILABLE | `UC` |
//! | not delivered: no instance, none reached, no capacity | 503 | 14 UNAVAILABLE | `UH`, `UF`, `UO` |
//! | client too slow / service too slow | 408 / 504 | 4 DEADLINE_EXCEEDED | `SI` / `UT` |
//!
//! gRPC clients get 200 with `grpc-status`, so that they see the reason. Clients outside the mesh do not
//! learn the internal cause. The calling data plane gets the cause in `x-isthmus-outcome`.

use http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Response, StatusCode};

use super::context::{Connection, ConnectionScope, Error, RequestRecord};
use crate::http::fields::set_delivery_status;
use crate::http::{Body, reply};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The response to a request that is not served.
pub(super) fn error_response(connection: &Connection, record: &RequestRecord, error: &Error) -> Response<Body> {
    let is_for_data_plane = matches!(connection.scope, ConnectionScope::Session(..));
    if record.is_grpc && !is_for_data_plane {
        return grpc_error_response(error);
    }
    let mut response = reply::text(error.status, &error.reason);
    if error.status == StatusCode::UNAUTHORIZED {
        // RFC 6750 §3.
        response.headers_mut().insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer error=\"invalid_token\""));
    }
    if let Some(seconds) = error.retry_after {
        response.headers_mut().insert(RETRY_AFTER, HeaderValue::from(seconds));
    }
    if is_for_data_plane {
        set_delivery_status(response.headers_mut(), error.delivery, &error.reason);
    }
    // The following bytes on the connection may not be a request.
    let is_broken_off = matches!(error.status, StatusCode::BAD_REQUEST | StatusCode::REQUEST_TIMEOUT);
    if is_broken_off || record.ends_connection {
        reply::close_after(&mut response, record.version);
    }
    response
}

/// Maps an HTTP status to a gRPC status.
pub(super) fn grpc_code(status: StatusCode) -> u8 {
    match status {
        StatusCode::UNAUTHORIZED => 16,
        StatusCode::FORBIDDEN => 7,
        StatusCode::NOT_FOUND | StatusCode::METHOD_NOT_ALLOWED | StatusCode::NOT_IMPLEMENTED => 12,
        StatusCode::TOO_MANY_REQUESTS => 8,
        StatusCode::BAD_GATEWAY | StatusCode::SERVICE_UNAVAILABLE | StatusCode::MISDIRECTED_REQUEST => 14,
        StatusCode::REQUEST_TIMEOUT | StatusCode::GATEWAY_TIMEOUT => 4,
        _ => 13,
    }
}

fn grpc_error_response(error: &Error) -> Response<Body> {
    by_grpc(grpc_code(error.status), &error.reason)
}

/// Builds a trailers-only gRPC response.
pub(super) fn by_grpc(code: u8, message: &str) -> Response<Body> {
    let mut response = reply::empty(StatusCode::OK);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    headers.insert(GRPC_STATUS, HeaderValue::from(u16::from(code)));
    if let Ok(message) = HeaderValue::try_from(percent_encoded(message)) {
        headers.insert(GRPC_MESSAGE, message);
    }
    response
}

/// Percent-encodes a `grpc-message`: every byte other than printable ASCII, and `%` itself.
fn percent_encoded(text: &str) -> String {
    let mut encoded = String::with_capacity(text.len());
    for byte in text.bytes() {
        if matches!(byte, b' '..=b'~') && byte != b'%' {
            encoded.push(char::from(byte));
        } else {
            encoded.push_str(&format!("%{byte:02X}"));
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_clients_get_a_status_and_a_message() {
        for (error, code, message) in [
            (Error::denied("a 100 % no"), "7", "a 100 %25 no"),
            (Error::unavailable("no ä"), "14", "no %C3%A4"),
            (Error::no_response("broke"), "14", "broke"),
            (Error::new(StatusCode::NOT_FOUND, "no route matches"), "12", "no route matches"),
            (Error::idle_timeout(true), "4", "the service does not answer"),
        ] {
            let response = grpc_error_response(&error);
            assert_eq!(response.status(), StatusCode::OK);
            let headers = response.headers();
            assert!(headers[GRPC_STATUS] == code && headers[GRPC_MESSAGE] == message, "{headers:?}");
        }
    }
}
