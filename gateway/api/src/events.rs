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

/// An event: a change, or a condition that has persisted for some time. Repetitions within an hour are merged.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// The start of the first occurrence, by the gateway's clock.
    pub at: UnixMillis,
    /// The fields that identify the event across its occurrences.
    #[serde(flatten)]
    pub key: EventKey,
    /// The severity.
    pub severity: Severity,
    /// The description, with duration, count and cause. It has each of the `states`.
    pub text: String,
    /// The cause of the present state, or of the worst one once the event has ended, if it is known.
    pub cause: Option<String>,
    /// The states of an event that has had more than one: the present one first, and then the worst.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub states: Vec<EventState>,
    /// The number of occurrences.
    pub count: u32,
    /// The total duration of all occurrences; null for an instantaneous change.
    pub duration_ms: Option<u64>,
    /// The start of the latest occurrence that followed a gap of at least two minutes.
    pub last_at: UnixMillis,
    /// The end of the event; null while the event is ongoing.
    pub ended_at: Option<UnixMillis>,
}

/// One state of an event, such as a partial or a complete loss of instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventState {
    /// The description, with duration and cause.
    pub text: String,
    /// The cause, if it is known.
    pub cause: Option<String>,
    /// The total time in this state.
    pub duration_ms: Option<u64>,
}

/// The identity of an event.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EventKey {
    /// The affected service, if any.
    pub service: Option<ServiceName>,
    /// The kind.
    pub kind: EventKind,
    /// The affected cluster. For a failover, the cluster that the calls moved away from.
    pub cluster: Option<ClusterName>,
    /// Detail that distinguishes similar events, such as the calling cluster in a failover, or an export's new traffic
    /// share.
    pub detail: String,
}

/// The kinds of events.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventKind {
    /// Calls of a service go to another cluster than usual.
    Failover,
    /// An exported service has no available instance, either in any cluster, or in one cluster whose calls no other
    /// cluster takes over.
    Unavailable,
    /// Instances of a service in the gateway's cluster get more calls than they can answer, and some are shed.
    Overload,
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
    /// The registry's leader has moved to another cluster.
    LeaderChanged,
    /// Sidecars of a workload do not answer.
    SidecarSilent,
    /// The event history has overflowed, or the kind comes from a later release.
    #[serde(other)]
    Other,
}

impl Event {
    /// Whether the event is an ongoing failover, overload, evacuation or outage.
    #[must_use]
    pub fn affects_calls(&self) -> bool {
        use EventKind::{ClusterDown, Evacuation, Failover, Overload, Unavailable};
        self.ended_at.is_none()
            && self.severity != Severity::Good
            && matches!(self.key.kind, ClusterDown | Failover | Unavailable | Overload | Evacuation)
    }
}
