//! The failure of an attempt that got no response, as retries and outlier detection see it.

use http::StatusCode;
use isthmus_wire::observe::Cause;

use crate::upstream::balance::ending::Ending;
use crate::upstream::dial::DialError;
use crate::upstream::session::SendError;

/// How far a request has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// No application has it, or can still get it.
    NotDelivered,
    /// The same, because the upstream has no capacity, and is unlikely to have any soon.
    NoCapacity,
    /// The same, because neither this upstream nor any other opened a session in time.
    TimedOut,
    /// The application itself has closed the connection or the stream, perhaps after reading it.
    Ended,
    /// It may still be on its way, or in progress. A timeout or a reset proves nothing.
    Unknown,
}

impl Delivery {
    /// Whether an application may have seen the request, or still may.
    pub(crate) fn may_be_seen(self) -> bool {
        matches!(self, Self::Ended | Self::Unknown)
    }
}

/// An attempt has failed, and another may succeed.
#[derive(Clone, Debug)]
pub(crate) struct AttemptFailure {
    pub(crate) delivery: Delivery,
    /// The client's status if this is the last attempt.
    pub(crate) status: StatusCode,
    pub(crate) ending: Ending,
    pub(crate) reason: String,
    /// The step that failed.
    pub(crate) cause: Cause,
    /// The session was closing. That is not the upstream's fault, and its next session may take the call.
    pub(crate) is_session_over: bool,
}

impl AttemptFailure {
    pub(crate) fn not_delivered(cause: Cause, reason: impl ToString) -> Self {
        let (delivery, status) = (Delivery::NotDelivered, StatusCode::SERVICE_UNAVAILABLE);
        Self {
            delivery,
            status,
            ending: Ending::Unreachable,
            reason: reason.to_string(),
            cause,
            is_session_over: false,
        }
    }

    pub(crate) fn no_capacity(reason: impl ToString) -> Self {
        Self {
            delivery: Delivery::NoCapacity,
            ending: Ending::NoCapacity,
            ..Self::not_delivered(Cause::Connection, reason)
        }
    }

    pub(crate) fn no_response(delivery: Delivery, reason: impl ToString) -> Self {
        let (status, ending) = (StatusCode::BAD_GATEWAY, Ending::BrokeOff);
        Self { delivery, status, ending, ..Self::not_delivered(Cause::Instance, reason) }
    }
}

impl From<DialError> for AttemptFailure {
    fn from(error: DialError) -> Self {
        let (delivery, ending, cause) = match error {
            DialError::PoolFull | DialError::Abandoned => return Self::no_capacity(error),
            DialError::Tls(..) | DialError::Identity(_) => {
                (Delivery::NotDelivered, Ending::Unreachable, Cause::Identity)
            }
            DialError::Closed(_) => (Delivery::NotDelivered, Ending::Unreachable, Cause::Connection),
            DialError::Connect(..) => (Delivery::NotDelivered, Ending::AddressSilent, Cause::Connection),
            DialError::Silent(..) => (Delivery::TimedOut, Ending::AddressSilent, Cause::Connection),
            DialError::SilentInstance(_) => (Delivery::TimedOut, Ending::Unreachable, Cause::Connection),
        };
        Self { delivery, ending, ..Self::not_delivered(cause, error) }
    }
}

impl From<SendError> for AttemptFailure {
    fn from(error: SendError) -> Self {
        match error {
            SendError::Broken(_) => Self::no_response(Delivery::Unknown, error),
            SendError::NotSent(_) => Self::not_delivered(Cause::Connection, error),
            SendError::Refused => Self::not_delivered(Cause::Identity, error),
        }
    }
}
