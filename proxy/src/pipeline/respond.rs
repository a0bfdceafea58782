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

use std::borrow::Cow;
use std::time::Duration;

use http::header::{CONTENT_TYPE, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Response, StatusCode};

use super::observe::Record;
use super::{Connection, Scope};
use crate::http::body::BodyError;
use crate::http::fields::{DeliveryStatus, set_delivery_status};
use crate::http::head::BadRequest;
use crate::http::{Body, reply};
use crate::observe::flow::{BROKEN, NONE, TIMED_OUT};

const GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");
const GRPC_MESSAGE: HeaderName = HeaderName::from_static("grpc-message");

/// The response flag of requests that a policy or an external authorizer denies.
pub(super) const DENIED: &str = "UAEX";
/// The response flag of requests that overflow a circuit breaker or a connection limit.
pub(super) const NO_CAPACITY: &str = "UO";
/// The response flag of requests that fault injection aborts.
pub(super) const FAULT_INJECTED: &str = "FI";

/// Why a request is not served.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{reason}")]
pub(crate) struct Error {
    pub(crate) status: StatusCode,
    /// The delivery status for the calling data plane.
    pub(crate) delivery: DeliveryStatus,
    /// The explanation, with what to check, for the response or log.
    pub(crate) reason: Cow<'static, str>,
    /// In how many seconds the client may try again, if that is known.
    pub(crate) retry_after: Option<u64>,
    /// Envoy's response flag for the cause, for metrics and logs.
    pub(crate) flag: &'static str,
}

impl Error {
    /// A request that no other upstream would serve either.
    pub(crate) fn new(status: StatusCode, reason: impl Into<Cow<'static, str>>) -> Self {
        let flag = match status {
            StatusCode::BAD_REQUEST => "DPE",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => DENIED,
            StatusCode::REQUEST_TIMEOUT => "SI",
            StatusCode::TOO_MANY_REQUESTS => "RL",
            StatusCode::INTERNAL_SERVER_ERROR => "NC",
            StatusCode::BAD_GATEWAY => BROKEN,
            StatusCode::SERVICE_UNAVAILABLE => "UF",
            StatusCode::GATEWAY_TIMEOUT => TIMED_OUT,
            StatusCode::NOT_FOUND | StatusCode::MISDIRECTED_REQUEST => "NR",
            _ => NONE,
        };
        Self { status, delivery: DeliveryStatus::Denied, reason: reason.into(), retry_after: None, flag }
    }

    pub(crate) fn denied(reason: impl ToString) -> Self {
        Self::new(StatusCode::FORBIDDEN, reason.to_string())
    }

    pub(crate) fn bad_request(reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason.to_string())
    }

    /// The application has not seen the request.
    pub(crate) fn unavailable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { delivery: DeliveryStatus::NotSent, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, reason) }
    }

    /// The request was not delivered for lack of capacity, which is not the upstream's fault.
    pub(crate) fn busy(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { delivery: DeliveryStatus::Busy, flag: NO_CAPACITY, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, reason) }
    }

    /// There is no instance that could get the request.
    pub(crate) fn no_instance(reason: String) -> Self {
        Self { flag: "UH", ..Self::unavailable(reason) }
    }

    /// The application may have seen the request.
    pub(crate) fn no_response(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { delivery: DeliveryStatus::Broken, ..Self::new(StatusCode::BAD_GATEWAY, reason) }
    }

    /// The client has too many requests in flight.
    pub(crate) fn too_many_requests() -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "this client address has reached its limit of concurrent requests")
    }

    /// A rate limit is reached, and admits requests again after `wait`.
    pub(super) fn over_limit(wait: Duration) -> Self {
        let retry_after = Some(wait.as_secs() + u64::from(wait.subsec_nanos() > 0));
        Self { retry_after, ..Self::new(StatusCode::TOO_MANY_REQUESTS, "a rate limit of the route is reached") }
    }

    /// The stream's idle timeout has expired.
    pub(super) fn idle_timeout(has_whole_request: bool) -> Self {
        if has_whole_request {
            Self::new(StatusCode::GATEWAY_TIMEOUT, "the service does not answer")
        } else {
            Self::new(StatusCode::REQUEST_TIMEOUT, "the client sent no more of the request within the idle timeout")
        }
    }

    /// Hides the internal cause from an external client.
    pub(super) fn for_public(self) -> Self {
        tracing::debug!(status = %self.status, reason = %self.reason, "a request from outside was not served");
        let reason = self.status.canonical_reason().unwrap_or("not served").to_lowercase();
        Self { reason: reason.into(), ..self }
    }
}

impl From<BadRequest> for Error {
    fn from(error: BadRequest) -> Self {
        Self::bad_request(error)
    }
}

impl From<BodyError> for Error {
    fn from(error: BodyError) -> Self {
        let status = match error {
            BodyError::Idle => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken(_) => StatusCode::BAD_REQUEST,
        };
        Self::new(status, format!("the request broke off: {error}"))
    }
}

/// The response to a request that is not served.
pub(super) fn error_response(connection: &Connection, record: &Record, error: &Error) -> Response<Body> {
    let is_for_data_plane = matches!(connection.scope, Scope::Session(..));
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
