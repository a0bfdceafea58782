//! The failure of an attempt that got no response, as retries and outlier detection see it.

use http::StatusCode;
use isthmus_wire::observe::Cause;

use crate::net::ports::PortsExhausted;
use crate::upstream::balance::outcome::AttemptOutcome;
use crate::upstream::dial::DialError;
use crate::upstream::session::SessionSendError;

/// Whether a failed request has reached an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The request has not reached an application, and no longer can.
    NotDelivered,
    /// Not delivered, because the upstream has no capacity and is unlikely to have any soon.
    NoCapacity,
    /// Not delivered, because the data plane in front of the instance has refused the request as one too many.
    Busy,
    /// Not delivered, because this proxy has no port left. Its own trouble is no reason to fail over, so the call ends.
    NoLocalPort,
    /// Not delivered, because neither this upstream nor any other opened a session in time.
    TimedOut,
    /// The application itself has closed the connection or the stream, perhaps after reading the request.
    Ended,
    /// The request may still be in transit or being processed. A timeout or a reset does not rule that out.
    Unknown,
}

impl Delivery {
    /// Whether an application may have seen the request, or still may.
    pub(crate) fn may_be_delivered(self) -> bool {
        matches!(self, Self::Ended | Self::Unknown)
    }
}

/// The failure of one attempt, after which a retry may succeed.
#[derive(Clone, Debug)]
pub(crate) struct AttemptFailure {
    pub(crate) delivery: Delivery,
    /// The status returned to the client if this is the last attempt.
    pub(crate) status: StatusCode,
    pub(crate) ending: AttemptOutcome,
    pub(crate) reason: String,
    /// The step that failed.
    pub(crate) cause: Cause,
    /// Whether the session was closing. That is not the upstream's fault, and the call may succeed on its next session.
    pub(crate) is_session_over: bool,
}

impl AttemptFailure {
    pub(crate) fn not_delivered(cause: Cause, reason: impl ToString) -> Self {
        Self {
            delivery: Delivery::NotDelivered,
            status: StatusCode::SERVICE_UNAVAILABLE,
            ending: AttemptOutcome::Unreachable,
            reason: reason.to_string(),
            cause,
            is_session_over: false,
        }
    }

    /// The failure of a call whose timeout ends while it waits for a cluster's health report.
    pub(super) fn no_current_report() -> Self {
        Self::not_delivered(
            Cause::Connection,
            "a cluster that had no healthy instance has not sent a current report yet",
        )
    }

    pub(crate) fn no_capacity(reason: impl ToString) -> Self {
        Self {
            delivery: Delivery::NoCapacity,
            ending: AttemptOutcome::NoCapacity,
            ..Self::not_delivered(Cause::Connection, reason)
        }
    }

    pub(crate) fn no_local_port(exhausted: PortsExhausted) -> Self {
        Self { delivery: Delivery::NoLocalPort, ..Self::no_capacity(exhausted) }
    }

    pub(crate) fn busy(reason: impl ToString) -> Self {
        Self { delivery: Delivery::Busy, ending: AttemptOutcome::Busy, ..Self::not_delivered(Cause::Instance, reason) }
    }

    pub(crate) fn no_response(delivery: Delivery, reason: impl ToString) -> Self {
        Self {
            delivery,
            status: StatusCode::BAD_GATEWAY,
            ending: AttemptOutcome::ConnectionBroken,
            ..Self::not_delivered(Cause::Instance, reason)
        }
    }
}

impl From<DialError> for AttemptFailure {
    fn from(error: DialError) -> Self {
        let (delivery, ending, cause) = match error {
            DialError::PoolFull | DialError::Abandoned => return Self::no_capacity(error),
            DialError::Connect(_, ref cause) if let Some(exhausted) = PortsExhausted::find_in(cause) => {
                return Self::no_local_port(exhausted);
            }
            DialError::Tls(..) | DialError::Identity(..) | DialError::Suspended(_) => {
                (Delivery::NotDelivered, AttemptOutcome::Unreachable, Cause::Identity)
            }
            DialError::Closed(_) => (Delivery::NotDelivered, AttemptOutcome::Unreachable, Cause::Connection),
            DialError::Connect(..) | DialError::Restarting(_) => {
                (Delivery::NotDelivered, AttemptOutcome::ConnectFailed, Cause::Connection)
            }
            DialError::TimedOut(..) => (Delivery::TimedOut, AttemptOutcome::ConnectFailed, Cause::Connection),
            DialError::InstanceTimedOut(_) => (Delivery::TimedOut, AttemptOutcome::Unreachable, Cause::Connection),
        };
        Self { delivery, ending, ..Self::not_delivered(cause, error) }
    }
}

impl From<SessionSendError> for AttemptFailure {
    fn from(error: SessionSendError) -> Self {
        match error {
            SessionSendError::Broken(_) => Self::no_response(Delivery::Unknown, error),
            SessionSendError::NotSent(_) => Self::not_delivered(Cause::Connection, error),
            SessionSendError::Refused => Self::not_delivered(Cause::Identity, error),
        }
    }
}
