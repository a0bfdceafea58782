//! Turns responses and the errors of dials and sessions into the outcomes that the balancer knows.

use http::{Response, StatusCode};
use isthmus_decision::call_kind::CallKind;
use isthmus_decision::failure::{AttemptFailure, Delivery, FailedStep};
use isthmus_decision::outcome::AttemptOutcome;
use tokio::time::Instant;

use crate::net::ports::PortsExhausted;
use crate::observe::flow::grpc_status;
use crate::upstream::dial::DialError;
use crate::upstream::session::{SessionLiveness, SessionSendError};

/// Returns the outcome according to a response's status and headers.
pub(crate) fn head_outcome<B>(response: &Response<B>) -> AttemptOutcome {
    if response.status() == StatusCode::OK
        && let Some(code) = grpc_status(response.headers())
    {
        return AttemptOutcome::Grpc(code);
    }
    AttemptOutcome::Status(response.status())
}

/// Returns the outcome of a call that was cancelled before any response. A call through a `session` is blamed on
/// the instance only if its delivery is confirmed. Unresponsive sessions are detected by pings
/// ([`stall`](crate::upstream::stall)).
pub(crate) fn abandoned_outcome(kind: CallKind, sent: Instant, session: Option<&SessionLiveness>) -> AttemptOutcome {
    if session.is_none_or(|liveness| liveness.confirms_delivery(sent)) {
        AttemptOutcome::Abandoned(kind)
    } else {
        AttemptOutcome::Unconfirmed
    }
}

/// Returns the failure of an attempt for which this proxy has no port left.
pub(crate) fn no_local_port(exhausted: PortsExhausted) -> AttemptFailure {
    AttemptFailure { delivery: Delivery::NoLocalPort, ..AttemptFailure::no_capacity(exhausted) }
}

impl From<DialError> for AttemptFailure {
    fn from(error: DialError) -> Self {
        let (delivery, ending, step) = match error {
            DialError::PoolFull | DialError::Abandoned => return Self::no_capacity(error),
            DialError::Connect(_, ref cause) if let Some(exhausted) = PortsExhausted::find_in(cause) => {
                return no_local_port(exhausted);
            }
            DialError::Tls(..) | DialError::Identity(..) | DialError::Suspended(_) => {
                (Delivery::NotDelivered, AttemptOutcome::Unreachable, FailedStep::Identity)
            }
            DialError::Closed(_) => (Delivery::NotDelivered, AttemptOutcome::Unreachable, FailedStep::Connection),
            DialError::Connect(..) | DialError::Restarting(_) => {
                (Delivery::NotDelivered, AttemptOutcome::ConnectFailed, FailedStep::Connection)
            }
            DialError::TimedOut(..) => (Delivery::TimedOut, AttemptOutcome::ConnectFailed, FailedStep::Connection),
            DialError::InstanceTimedOut(_) => (Delivery::TimedOut, AttemptOutcome::Unreachable, FailedStep::Connection),
        };
        Self { delivery, ending, ..Self::not_delivered(step, error) }
    }
}

impl From<SessionSendError> for AttemptFailure {
    fn from(error: SessionSendError) -> Self {
        match error {
            SessionSendError::Broken(_) => Self::no_response(Delivery::Unknown, error),
            SessionSendError::NotSent(_) => Self::not_delivered(FailedStep::Connection, error),
            SessionSendError::Refused => Self::not_delivered(FailedStep::Identity, error),
        }
    }
}
