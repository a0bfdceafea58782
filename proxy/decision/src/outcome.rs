//! The ways in which a call can end, and the meaning of each for the health of its destination.

use http::StatusCode;

use crate::call_kind::CallKind;
use crate::comparison::CallOutcome;

/// The outcome of one attempt, in any protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AttemptOutcome {
    /// An HTTP response that completed, or that the client stopped reading.
    Status(StatusCode),
    /// A gRPC status, in headers or trailers.
    Grpc(u8),
    /// The destination's data plane refused the call, as any other destination would.
    Refused,
    /// The address does not accept a connection.
    ConnectFailed,
    /// No session opens, or the application does not accept a connection.
    Unreachable,
    /// The connection broke before or during the response.
    ConnectionBroken,
    /// The server closed a TCP connection gracefully, without sending a byte.
    Closed,
    /// No response began within the route's timeout.
    TimedOut,
    /// The client gave up before any response.
    Abandoned(CallKind),
    /// The call was cancelled or timed out, and the request or response may have been lost in transit.
    Unconfirmed,
    /// The client's own request broke off, or was still being sent at the timeout.
    ClientFailed,
    /// A limit of a data plane was reached.
    NoCapacity,
    /// The instance is overloaded, and its data plane has refused the call.
    Busy,
}

/// The effect of an [`AttemptOutcome`] on the destination's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HealthOutcome {
    /// The destination has served the call.
    Healthy,
    /// The destination is alive but rejected the call. The client may be the cause, so this causes no ejection.
    Declined,
    /// The destination is alive, but should get fewer calls. An ejection would overload the others.
    Overloaded,
    /// The destination has failed the call.
    Failed(FailureKind),
    /// Either the destination hangs, or the call waits by design, like a long poll.
    Unanswered(CallKind),
    /// The outcome says nothing about the destination.
    Unknown,
}

/// The kind of a request's failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// The address does not respond. If it is a gateway's, that affects all destinations behind it.
    Address,
    /// The destination is unreachable or does not respond.
    Connect,
    /// The session broke during a request.
    Reset,
    /// The application's own 502, 503 or 504.
    GatewayError,
    /// Any other 5xx of the application.
    ServerError,
}

impl FailureKind {
    /// Whether further requests would certainly fail.
    #[must_use]
    pub fn is_certain(self) -> bool {
        matches!(self, Self::Address | Self::Connect)
    }
}

impl AttemptOutcome {
    /// Returns the sample for the comparison of clusters. `took` is the time to the response and `waited` the time
    /// waited without one, in seconds. An unreachable destination yields `None`, because it is ejected and its calls
    /// are retried.
    pub(crate) fn comparison_outcome(self, took: Option<f64>, waited: f64) -> Option<CallOutcome> {
        match self.health_outcome() {
            HealthOutcome::Healthy => Some(CallOutcome::Answered(took)),
            HealthOutcome::Declined if self == Self::Closed => Some(CallOutcome::Closed),
            HealthOutcome::Declined => Some(CallOutcome::Refused),
            HealthOutcome::Overloaded => Some(CallOutcome::Failed),
            HealthOutcome::Failed(failure) => (!failure.is_certain()).then_some(CallOutcome::Failed),
            HealthOutcome::Unanswered(_) => Some(CallOutcome::Abandoned(waited)),
            HealthOutcome::Unknown => None,
        }
    }

    /// Returns the effect of this outcome on the destination's health.
    #[must_use]
    pub fn health_outcome(self) -> HealthOutcome {
        match self {
            Self::Status(status) => match status.as_u16() {
                502..=504 => HealthOutcome::Failed(FailureKind::GatewayError),
                500 | 505..=599 => HealthOutcome::Failed(FailureKind::ServerError),
                400..=499 | 501 => HealthOutcome::Declined,
                _ => HealthOutcome::Healthy,
            },
            // Classify gRPC codes by their HTTP equivalents in `google/rpc/code.proto`: DEADLINE_EXCEEDED is 504, and
            // UNAVAILABLE is 503.
            Self::Grpc(4 | 14) => HealthOutcome::Failed(FailureKind::GatewayError),
            // UNKNOWN, INTERNAL and DATA_LOSS are 500.
            Self::Grpc(2 | 13 | 15) => HealthOutcome::Failed(FailureKind::ServerError),
            Self::Grpc(0) => HealthOutcome::Healthy,
            Self::Grpc(_) | Self::Refused | Self::Closed => HealthOutcome::Declined,
            Self::ConnectFailed => HealthOutcome::Failed(FailureKind::Address),
            Self::Unreachable => HealthOutcome::Failed(FailureKind::Connect),
            Self::ConnectionBroken | Self::TimedOut => HealthOutcome::Failed(FailureKind::Reset),
            Self::Busy => HealthOutcome::Overloaded,
            Self::Abandoned(kind) => HealthOutcome::Unanswered(kind),
            Self::Unconfirmed | Self::ClientFailed | Self::NoCapacity => HealthOutcome::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use FailureKind::{Address, Connect, GatewayError, Reset, ServerError};
    use HealthOutcome::{Declined, Failed, Healthy, Overloaded, Unanswered, Unknown};

    use super::*;

    fn status(code: u16) -> AttemptOutcome {
        AttemptOutcome::Status(StatusCode::from_u16(code).expect("a status"))
    }

    #[test]
    fn attempt_outcomes_map_to_expected_health_verdicts() {
        let kind = CallKind::from_call(80, None);
        for (endings, verdict) in [
            (&[101, 200, 304].map(status)[..], Healthy),
            (&[404, 429, 501].map(status), Declined),
            (&[AttemptOutcome::Refused, AttemptOutcome::Closed], Declined),
            (&[500, 507].map(status), Failed(ServerError)),
            (&[502, 503, 504].map(status), Failed(GatewayError)),
            (&[AttemptOutcome::ConnectFailed], Failed(Address)),
            (&[AttemptOutcome::Unreachable], Failed(Connect)),
            (&[AttemptOutcome::ConnectionBroken, AttemptOutcome::TimedOut], Failed(Reset)),
            (&[AttemptOutcome::Busy], Overloaded),
            (&[AttemptOutcome::Abandoned(kind)], Unanswered(kind)),
            (&[AttemptOutcome::Unconfirmed, AttemptOutcome::ClientFailed, AttemptOutcome::NoCapacity], Unknown),
        ] {
            endings.iter().for_each(|ending| assert_eq!(ending.health_outcome(), verdict, "{ending:?}"));
        }
    }

    #[test]
    fn grpc_status_gets_same_verdict_as_equivalent_http_status() {
        let counterparts = [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
        for (grpc, http) in (0..).zip(counterparts) {
            assert_eq!(AttemptOutcome::Grpc(grpc).health_outcome(), status(http).health_outcome(), "{grpc}");
        }
    }
}
