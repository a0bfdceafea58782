//! The failure of an attempt that got no response, as retries and outlier detection see it.

use http::StatusCode;

use crate::outcome::AttemptOutcome;

/// Whether a failed request has reached an application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Delivery {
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
    #[must_use]
    pub fn may_be_delivered(self) -> bool {
        matches!(self, Self::Ended | Self::Unknown)
    }
}

/// The step of an attempt that has failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailedStep {
    /// Opening or using a connection.
    Connection,
    /// Authenticating the peer, or being authenticated by it.
    Identity,
    /// Getting an answer from the instance.
    Instance,
}

/// The failure of one attempt, after which a retry may succeed.
#[derive(Clone, Debug)]
pub struct AttemptFailure {
    /// How far the request has got.
    pub delivery: Delivery,
    /// The status returned to the client if this is the last attempt.
    pub status: StatusCode,
    /// The outcome for the destination's health.
    pub ending: AttemptOutcome,
    /// The explanation for the client and the log.
    pub reason: String,
    /// The step that failed.
    pub step: FailedStep,
    /// Whether the session was closing. That is not the upstream's fault, and the call may succeed on its next session.
    pub is_session_over: bool,
}

impl AttemptFailure {
    /// The failure of a request that its destination did not take.
    pub fn not_delivered(step: FailedStep, reason: impl ToString) -> Self {
        Self {
            delivery: Delivery::NotDelivered,
            status: StatusCode::SERVICE_UNAVAILABLE,
            ending: AttemptOutcome::Unreachable,
            reason: reason.to_string(),
            step,
            is_session_over: false,
        }
    }

    /// The failure of a call whose timeout ends while it waits for a cluster's health report.
    pub(crate) fn no_current_report() -> Self {
        Self::not_delivered(
            FailedStep::Connection,
            "a cluster that had no healthy instance has not sent a current report yet",
        )
    }

    /// The failure of a request that has met a limit of a data plane.
    pub fn no_capacity(reason: impl ToString) -> Self {
        Self {
            delivery: Delivery::NoCapacity,
            ending: AttemptOutcome::NoCapacity,
            ..Self::not_delivered(FailedStep::Connection, reason)
        }
    }

    /// The refusal of a request by an overloaded instance.
    pub fn busy(reason: impl ToString) -> Self {
        Self {
            delivery: Delivery::Busy,
            ending: AttemptOutcome::Busy,
            ..Self::not_delivered(FailedStep::Instance, reason)
        }
    }

    /// The failure of a request that was sent, and whose connection broke.
    pub fn no_response(delivery: Delivery, reason: impl ToString) -> Self {
        Self {
            delivery,
            status: StatusCode::BAD_GATEWAY,
            ending: AttemptOutcome::ConnectionBroken,
            ..Self::not_delivered(FailedStep::Instance, reason)
        }
    }
}
