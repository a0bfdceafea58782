//! Requests for taps, and for access logs with more lines.

use isthmus_model::name::ServiceName;
use isthmus_model::rules::telemetry::LogFilter;
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Starts a tap, or continues it. A tap ends ten seconds after the last of these requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TapRequest {
    /// A random number that the client chooses. Requests with the same number continue the same tap.
    pub id: u64,
    /// The service whose instances are watched.
    pub service: ServiceName,
    /// Only requests of this caller: `namespace/name`.
    pub from: Option<String>,
    /// The filter for requests.
    pub filter: LogFilter,
    /// The request headers to show.
    #[serde(default)]
    pub headers: Vec<String>,
}

/// The requests seen since the last poll.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Tapped {
    /// The requests, as in the access log.
    pub requests: Vec<Value>,
    /// The number of requests, including those that the filter drops.
    pub seen: u64,
    /// Sidecars of the service.
    pub sidecars: u32,
    /// The sidecars that have reported since the tap began.
    pub answered: u32,
}

/// Changes the access log's filter for a while.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LogRequest {
    /// The service whose sidecars use the filter.
    pub service: ServiceName,
    /// The filter for requests.
    pub filter: LogFilter,
    /// The duration, in milliseconds.
    pub lasts_ms: u64,
}

/// The sidecars that a [`LogRequest`] applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Logging {
    /// Sidecars of the service.
    pub sidecars: u32,
}
