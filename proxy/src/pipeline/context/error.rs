//! The errors for requests that are not served. The `respond` module lists their statuses and response flags.

use std::borrow::Cow;
use std::time::Duration;

use http::StatusCode;
use isthmus_model::name::ClusterName;

use crate::http::body::BodyError;
use crate::http::fields::DeliveryStatus;
use crate::http::head::BadRequest;
use crate::memory::MemoryShortage;
use crate::observe::flow::{BROKEN, DENIED, NONE, RATE_LIMITED, TIMED_OUT};

/// The response flag of requests that overflow a circuit breaker or a connection limit.
pub(crate) const NO_CAPACITY: &str = "UO";

/// The response flag of requests that fault injection aborts.
pub(crate) const FAULT_INJECTED: &str = "FI";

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
    /// The cluster that denied a TCP connection. A request's record has its cluster.
    pub(crate) denied_in: Option<ClusterName>,
}

impl Error {
    /// Creates an error that is not retried, because no other upstream would serve the request either.
    pub(crate) fn new(status: StatusCode, reason: impl Into<Cow<'static, str>>) -> Self {
        let flag = match status {
            StatusCode::BAD_REQUEST => "DPE",
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => DENIED,
            StatusCode::REQUEST_TIMEOUT => "SI",
            StatusCode::TOO_MANY_REQUESTS => RATE_LIMITED,
            StatusCode::INTERNAL_SERVER_ERROR => "NC",
            StatusCode::BAD_GATEWAY => BROKEN,
            StatusCode::SERVICE_UNAVAILABLE => "UF",
            StatusCode::GATEWAY_TIMEOUT => TIMED_OUT,
            StatusCode::NOT_FOUND | StatusCode::MISDIRECTED_REQUEST => "NR",
            _ => NONE,
        };
        Self {
            status,
            delivery: DeliveryStatus::Denied,
            reason: reason.into(),
            retry_after: None,
            flag,
            denied_in: None,
        }
    }

    pub(crate) fn denied(reason: impl ToString) -> Self {
        Self::new(StatusCode::FORBIDDEN, reason.to_string())
    }

    pub(crate) fn bad_request(reason: impl ToString) -> Self {
        Self::new(StatusCode::BAD_REQUEST, reason.to_string())
    }

    /// Creates a 503 for a request that did not reach the application.
    pub(crate) fn unavailable(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { delivery: DeliveryStatus::NotSent, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, reason) }
    }

    /// The request was not delivered for lack of capacity, which is not the upstream's fault.
    pub(crate) fn busy(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { delivery: DeliveryStatus::Busy, flag: NO_CAPACITY, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, reason) }
    }

    /// This proxy has no port for a connection to the application. The caller ejects no instance, and tries no other.
    pub(crate) fn no_local_port(reason: impl ToString) -> Self {
        Self { flag: NO_CAPACITY, ..Self::new(StatusCode::SERVICE_UNAVAILABLE, reason.to_string()) }
    }

    /// There is no instance that could get the request.
    pub(crate) fn no_instance(reason: String) -> Self {
        Self { flag: "UH", ..Self::unavailable(reason) }
    }

    /// Creates a 502 for a request that got no response, but may have reached the application.
    pub(crate) fn no_response(reason: impl Into<Cow<'static, str>>) -> Self {
        Self { delivery: DeliveryStatus::Broken, ..Self::new(StatusCode::BAD_GATEWAY, reason) }
    }

    /// The client has too many requests in flight.
    pub(crate) fn too_many_requests() -> Self {
        Self::new(StatusCode::TOO_MANY_REQUESTS, "this client address has reached its limit of concurrent requests")
    }

    /// A rate limit is reached, and admits requests again after `wait`.
    pub(crate) fn rate_limited(wait: Duration) -> Self {
        let retry_after = Some(wait.as_secs() + u64::from(wait.subsec_nanos() > 0));
        Self { retry_after, ..Self::new(StatusCode::TOO_MANY_REQUESTS, "a rate limit of the route is reached") }
    }

    /// The stream's idle timeout has expired.
    pub(crate) fn idle_timeout(has_whole_request: bool) -> Self {
        if has_whole_request {
            Self::new(StatusCode::GATEWAY_TIMEOUT, "the service does not answer")
        } else {
            Self::new(StatusCode::REQUEST_TIMEOUT, "the client sent no more of the request within the idle timeout")
        }
    }

    /// Hides the internal cause from an external client.
    pub(crate) fn redacted(self) -> Self {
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

impl From<MemoryShortage> for Error {
    fn from(error: MemoryShortage) -> Self {
        Self::busy(error.to_string())
    }
}

impl From<BodyError> for Error {
    fn from(error: BodyError) -> Self {
        let status = match error {
            BodyError::Idle => StatusCode::REQUEST_TIMEOUT,
            BodyError::Broken(_) => StatusCode::BAD_REQUEST,
            BodyError::Forbidden => StatusCode::FORBIDDEN,
        };
        Self::new(status, format!("cannot read the request body: {error}"))
    }
}
