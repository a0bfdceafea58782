//! External authorization services: Envoy's `ext_authz`.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::HeaderField;
use crate::name::ServiceName;
use crate::rules::pattern::Pattern;

/// Maximum number of headers or header patterns in each list of [`HttpCheck`].
pub const HEADERS_MAX: usize = 64;
/// Maximum timeout of a check. Envoy's default is 200 ms, and Istio's 600 s.
pub const TIMEOUT_MAX: Duration = Duration::from_secs(60);

/// Maximum number of request body bytes sent to an authorizer.
pub const BODY_MAX: u32 = 64 * 1024;

/// An external service that allows or denies requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExternalAuthorizer {
    /// The service.
    pub service: ServiceName,
    /// Its port.
    pub port: u16,
    /// The protocol.
    pub protocol: CheckProtocol,
    /// The timeout of a check.
    pub timeout: Duration,
    /// Whether requests are allowed when the authorizer does not answer.
    pub fail_open: bool,
    /// The status of requests that are denied because the authorizer does not answer.
    pub status_on_error: u16,
    /// Settings for sending the request body to the authorizer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub body: Option<BodyCheck>,
}

/// Settings for including the request body in a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BodyCheck {
    /// The size limit in bytes; at most [`BODY_MAX`].
    pub max_len: u32,
    /// Whether a longer body is sent truncated. Otherwise, such requests are refused.
    pub allow_partial: bool,
    /// Whether gRPC authorizers get the body as bytes rather than as a string.
    pub as_bytes: bool,
}

/// The protocol of a check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CheckProtocol {
    /// A call of `envoy.service.auth.v3.Authorization/Check`.
    Grpc,
    /// An HTTP request with the same method and path. Status 200 allows the original request.
    Http(HttpCheck),
}

/// The data copied between the original request and an HTTP check. Header names are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpCheck {
    /// The prefix added to the path.
    pub path_prefix: String,
    /// Additional request headers sent to the authorizer. `Host` and `Authorization` are always sent.
    pub from_request: Vec<Pattern>,
    /// Headers added to the check request.
    pub added: Vec<HeaderField>,
    /// Headers of the authorizer's response that are passed to the application.
    pub to_application: Vec<Pattern>,
    /// Headers of the authorizer's response that the client gets with a denial. Empty means all.
    pub to_refused: Vec<Pattern>,
    /// Headers of the authorizer's response that the client gets with the application's response.
    pub to_admitted: Vec<Pattern>,
}
