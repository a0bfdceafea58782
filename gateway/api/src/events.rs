//! The history of failovers and other changes.

use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::Severity;

/// The events of the last week.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Events {
    /// The events, by the time at which they began.
    pub events: Vec<Event>,
}

/// A change, or a state that has lasted for a while. Repetitions within an hour are one event.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The time at which it first began, by the gateway's clock.
    pub at: UnixMillis,
    /// The fields that its repetitions share.
    #[serde(flatten)]
    pub key: EventKey,
    /// The severity.
    pub severity: Severity,
    /// The description, with duration, count and cause.
    pub text: String,
    /// The cause, if it is known.
    pub cause: Option<String>,
    /// How often it has happened.
    pub count: u32,
    /// The time for which it has lasted in all; null for a change without a duration.
    pub duration_ms: Option<u64>,
    /// The time at which it last began, after a pause of two minutes or more.
    pub last_at: UnixMillis,
    /// The time at which it ended; null while it goes on.
    pub ended_at: Option<UnixMillis>,
}

/// The identity of an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventKey {
    /// The service that it is about, if it is one.
    pub service: Option<ServiceName>,
    /// The kind.
    pub kind: EventKind,
    /// The cluster that it is about. For a failover, it is the one that calls have left.
    pub cluster: Option<ClusterName>,
    /// Further identification, such as the callers' cluster of a failover, or a new share.
    pub detail: String,
}

/// The kinds of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// Calls of a service go to another cluster than usual.
    Failover,
    /// An exported service has no instance that takes calls, anywhere or in one cluster that is not replaced.
    Unavailable,
    /// A cluster has added or withdrawn its export, or changed its share or priority.
    ExportChanged,
    /// An operator has evacuated or drained a cluster.
    Evacuation,
    /// No gateway of a cluster answers.
    ClusterDown,
    /// One gateway of a cluster does not answer.
    GatewayDown,
    /// The path to a cluster has changed.
    PathChanged,
    /// A cluster has joined or left.
    MembershipChanged,
    /// The registry has no quorum.
    NoQuorum,
    /// Another cluster leads the registry.
    LeaderChanged,
    /// Sidecars of a workload do not answer.
    SidecarSilent,
    /// More has happened than the history takes, or a later release knows the kind.
    #[serde(other)]
    Other,
}

impl Event {
    /// Whether it is a failover, an evacuation or an outage, and goes on.
    #[must_use]
    pub fn affects_calls(&self) -> bool {
        use EventKind::{ClusterDown, Evacuation, Failover, Unavailable};
        self.ended_at.is_none()
            && self.severity != Severity::Good
            && matches!(self.key.kind, ClusterDown | Failover | Unavailable | Evacuation)
    }
}
