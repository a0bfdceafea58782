//! A request on its way through a limiter: its properties, its admission and its end.

use super::detector::Snapshot;

/// The order in which an overloaded instance serves requests, first to last.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Criticality {
    /// The call would have come to this cluster anyway.
    #[default]
    Regular,
    /// The call comes because another cluster is down, degraded, overloaded or evacuated.
    Failover,
    /// The call is a copy, whose response is dropped.
    Mirror,
}

impl Criticality {
    /// All values, in order.
    pub const ALL: [Self; 3] = [Self::Regular, Self::Failover, Self::Mirror];

    /// The name in headers and metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Regular => "regular",
            Self::Failover => "failover",
            Self::Mirror => "mirror",
        }
    }

    /// Returns the part of its caller's patience for which a request may wait. A regular request that waits at three
    /// instances still has a third left. Failover calls leave sooner, to find a cluster that has room.
    pub(super) fn wait_share(self) -> f64 {
        match self {
            Self::Regular => 1.0 / 3.0,
            Self::Failover => 1.0 / 8.0,
            Self::Mirror => 0.0,
        }
    }
}

/// Identifies a calling workload. Its instances are assumed to have the same timeouts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ClientKey(pub u64);

/// The properties of a request that decide its admission.
#[derive(Clone, Copy, Debug, Default)]
pub struct Arrival {
    /// The request's rank.
    pub criticality: Criticality,
    /// One of 64 classes of similar requests.
    pub kind: u8,
    /// The caller.
    pub client: ClientKey,
    /// Whether another instance has refused the request, which has used up a part of its caller's patience.
    pub was_refused: bool,
    /// The bytes of its connection's window that the request's unread body takes, scaled to a window of 4 MiB. `None`
    /// if the body's length is unknown.
    pub body_len: Option<u64>,
}

/// The fate of a request that has just arrived.
#[derive(Debug)]
pub enum Admission {
    /// It goes to the instance.
    Admitted(AdmissionTicket),
    /// It waits for a [verdict](super::Limiter::next_verdict).
    Queued(WaiterId),
    /// It is refused.
    Refused,
}

/// Identifies a waiting request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WaiterId(pub(super) u64);

/// The proof that a request was admitted. It must be returned to [`Limiter::finish`](super::Limiter::finish).
#[derive(Debug)]
pub struct AdmissionTicket {
    pub(super) id: u64,
    pub(super) arrival: Arrival,
    pub(super) arrived_at: f64,
    pub(super) admitted_at: f64,
    pub(super) at_admission: Snapshot,
}

/// How an admitted request has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// A response began, and it is no server error.
    Answered,
    /// The caller gave up, or its deadline passed.
    Abandoned,
    /// The request says nothing about the instance's queue: it failed, or its client was still sending it.
    Inconclusive,
}
