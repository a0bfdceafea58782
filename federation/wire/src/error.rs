//! Validation errors of messages.

use isthmus_model::name::{ClusterName, NameError, ServiceName};
use isthmus_model::rules::http::RoutesTooLarge;
use isthmus_model::rules::http::valid::Invalid;
use isthmus_model::rules::pattern::PatternError;
use isthmus_model::rules::traffic::OutOfBounds;

/// The reason why a message was refused. A refused message changes nothing.
///
/// Peers of a federation send only values from their own model, so each of these errors means that the peer runs
/// another version or is broken. `field` names the field to look for in its log.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WireError {
    /// A text is longer than any valid one.
    #[error("{field} has {length} characters, {limit} at most are allowed: check the peer's version")]
    TooLong {
        /// Path of the field within the message.
        field: &'static str,
        /// The actual length in bytes.
        length: usize,
        /// The maximum length in bytes.
        limit: usize,
    },
    /// A list is longer than its bound.
    #[error("{field} has {count} entries, {limit} at most are allowed: check the peer's version and configuration")]
    TooMany {
        /// Path of the field within the message.
        field: &'static str,
        /// The number of entries, including those that this message would add.
        count: usize,
        /// The maximum number of entries.
        limit: usize,
    },
    /// A key digest that is not 32 bytes long.
    #[error("{field} has an entry that is not 32 bytes long: check the peer's version")]
    Key {
        /// Path of the field within the message.
        field: &'static str,
    },
    /// An invalid name.
    #[error("{field}: {source}")]
    Name {
        /// Path of the field within the message.
        field: &'static str,
        /// The parse error.
        source: NameError,
    },
    /// An invalid IP address, socket address or network.
    #[error("{field} is {text:?}, expected {expected}: check the peer's version")]
    Address {
        /// Path of the field within the message.
        field: &'static str,
        /// The received text.
        text: String,
        /// A description of the expected form.
        expected: &'static str,
    },
    /// A number outside of its range, or an enum value that this version does not know.
    #[error("{field} is {value}, {limit} is the largest known value: check the peer's version")]
    OutOfRange {
        /// Path of the field within the message.
        field: &'static str,
        /// The received value.
        value: i64,
        /// The largest valid value.
        limit: i64,
    },
    /// An invalid pattern in an authorization policy.
    #[error("{field}: {source}")]
    Pattern {
        /// Path of the field within the message.
        field: &'static str,
        /// The parse error.
        source: PatternError,
    },
    /// A value of a traffic policy is out of bounds.
    #[error("services.traffic.{0}: check the peer's version")]
    Traffic(#[from] OutOfBounds),
    /// An invalid value in a route.
    #[error("{field}: {source}: check the peer's version")]
    Route {
        /// Path of the field within the message.
        field: &'static str,
        /// The validation error.
        source: Invalid,
    },
    /// More routes than a service can have.
    #[error("services.routes: {0}: check the peer's version")]
    Routes(#[from] RoutesTooLarge),
    /// The bytes are not a valid protobuf message.
    #[error("{field} is not a valid protobuf message: check the peer's version")]
    Malformed {
        /// The name of the malformed message.
        field: &'static str,
    },
    /// A required field is missing.
    #[error("{field} is missing: check the peer's version")]
    Missing {
        /// Path of the field within the message.
        field: &'static str,
    },
    /// A value that must be unique occurs twice.
    #[error("{field} has {value} twice: check the peer's version")]
    Duplicate {
        /// Path of the field within the message.
        field: &'static str,
        /// The duplicate value.
        value: String,
    },
    /// A service has a backend in a cluster that the view does not have.
    #[error("service {service} has a backend in cluster {cluster}, which is not a member: check the peer's version")]
    UnknownCluster {
        /// The service.
        service: ServiceName,
        /// The cluster.
        cluster: ClusterName,
    },
}
