//! The ways in which a call can end, and the meaning of each for the health of its destination.

use http::{Response, StatusCode};
use isthmus_model::decision::comparison::Outcome;
use tokio::time::Instant;

use super::outliers::Failure;
use super::silence::CallKind;
use crate::observe::flow::grpc_status;
use crate::upstream::session::Pulse;

/// The outcome of one attempt, in any protocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// An HTTP response that completed, or that the client stopped reading.
    Status(StatusCode),
    /// A gRPC status, in headers or trailers.
    Grpc(u8),
    /// The destination's data plane refused the call, as any other destination would.
    Refused,
    /// The address does not accept a connection.
    AddressSilent,
    /// No session opens, or the application does not accept a connection.
    Unreachable,
    /// The connection broke before or during the response.
    BrokeOff,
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
}

/// The effect of an [`AttemptOutcome`] on the destination's health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Healthy,
    /// The destination is alive but rejected the call. The client may be the cause, so this causes no ejection.
    Declined,
    Failed(Failure),
    /// Either the destination hangs, or the call waits by design, like a long poll ([`silence`](super::silence)).
    Unanswered(CallKind),
    Unknown,
}

impl Ending {
    /// Returns the outcome according to a response's status and headers.
    pub(crate) fn of_head<B>(response: &Response<B>) -> Self {
        let grpc = (response.status() == StatusCode::OK).then(|| grpc_status(response.headers())).flatten();
        grpc.map_or(Self::Status(response.status()), Self::Grpc)
    }

    /// Returns the outcome of a call that was cancelled before any response. A call through a `session` is blamed on
    /// the instance only if its delivery is confirmed. Unresponsive sessions are detected by pings
    /// ([`suspicion`](crate::upstream::suspicion)).
    pub(crate) fn of_abandoned(kind: CallKind, sent: Instant, session: Option<&Pulse>) -> Self {
        if session.is_none_or(|pulse| pulse.confirms_delivery(sent)) {
            Self::Abandoned(kind)
        } else {
            Self::Unconfirmed
        }
    }

    /// Returns the sample for the comparison of clusters. `took` is the time to the response and `waited` the time
    /// waited without one, in seconds. An unreachable destination yields `None`, because it is ejected and its calls
    /// are retried.
    pub(super) fn outcome(self, took: Option<f64>, waited: f64) -> Option<Outcome> {
        match self.verdict() {
            Verdict::Healthy => Some(Outcome::Answered(took)),
            Verdict::Declined => Some(if self == Self::Closed { Outcome::Closed } else { Outcome::Refused }),
            Verdict::Failed(failure) => (!failure.is_certain()).then_some(Outcome::Failed),
            Verdict::Unanswered(_) => Some(Outcome::Abandoned(waited)),
            Verdict::Unknown => None,
        }
    }

    /// Returns the effect of this outcome on the destination's health.
    pub(crate) fn verdict(self) -> Verdict {
        match self {
            Self::Status(status) => match status.as_u16() {
                502..=504 => Verdict::Failed(Failure::GatewayError),
                500 | 505..=599 => Verdict::Failed(Failure::ServerError),
                400..=499 | 501 => Verdict::Declined,
                _ => Verdict::Healthy,
            },
            // By their HTTP counterparts in `google/rpc/code.proto`: DEADLINE_EXCEEDED and UNAVAILABLE are 504 and 503.
            Self::Grpc(4 | 14) => Verdict::Failed(Failure::GatewayError),
            // UNKNOWN, INTERNAL and DATA_LOSS are 500.
            Self::Grpc(2 | 13 | 15) => Verdict::Failed(Failure::ServerError),
            Self::Grpc(0) => Verdict::Healthy,
            Self::Grpc(_) | Self::Refused | Self::Closed => Verdict::Declined,
            Self::AddressSilent => Verdict::Failed(Failure::Address),
            Self::Unreachable => Verdict::Failed(Failure::Connect),
            Self::BrokeOff | Self::TimedOut => Verdict::Failed(Failure::Reset),
            Self::Abandoned(kind) => Verdict::Unanswered(kind),
            Self::Unconfirmed | Self::ClientFailed | Self::NoCapacity => Verdict::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use Failure::{Address, Connect, GatewayError, Reset, ServerError};
    use Verdict::{Declined, Failed, Healthy, Unanswered, Unknown};

    use super::*;

    fn status(code: u16) -> Ending {
        Ending::Status(StatusCode::from_u16(code).expect("a status"))
    }

    #[test]
    fn every_ending_has_its_verdict() {
        let kind = CallKind::of(80, None);
        for (endings, verdict) in [
            (&[101, 200, 304].map(status)[..], Healthy),
            (&[404, 429, 501].map(status), Declined),
            (&[Ending::Refused, Ending::Closed], Declined),
            (&[500, 507].map(status), Failed(ServerError)),
            (&[502, 503, 504].map(status), Failed(GatewayError)),
            (&[Ending::AddressSilent], Failed(Address)),
            (&[Ending::Unreachable], Failed(Connect)),
            (&[Ending::BrokeOff, Ending::TimedOut], Failed(Reset)),
            (&[Ending::Abandoned(kind)], Unanswered(kind)),
            (&[Ending::Unconfirmed, Ending::ClientFailed, Ending::NoCapacity], Unknown),
        ] {
            endings.iter().for_each(|ending| assert_eq!(ending.verdict(), verdict, "{ending:?}"));
        }
    }

    #[test]
    fn grpc_statuses_count_as_their_http_counterparts() {
        let counterparts = [200, 499, 500, 400, 504, 404, 409, 403, 429, 400, 409, 400, 501, 500, 503, 500, 401];
        for (grpc, http) in (0..).zip(counterparts) {
            assert_eq!(Ending::Grpc(grpc).verdict(), status(http).verdict(), "{grpc}");
        }
    }
}
