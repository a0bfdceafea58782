//! The admin API's JSON, under `/v1`. The command line reads the same types.
//!
//! Field names are stable: a release may add fields, it does not rename or remove them. Points in time are
//! milliseconds since the Unix epoch by the gateway's clock, spans of time milliseconds, shares per mille.
//!
//! | route | answer |
//! | --- | --- |
//! | `GET /v1/status?services=true` | [`Status`] |
//! | `GET /v1/events?within_ms=N` | [`Events`] |
//! | `POST /v1/calls` | [`CallExamples`] |
//! | `GET /v1/snapshot` | [`SnapshotAge`] |
//! | `GET /v1/clusters` | [`Clusters`] |
//! | `GET /v1/services` | [`Services`] |
//! | `GET /v1/endpoints/{namespace}/{name}?port=N` | [`Endpoints`] |
//! | `GET /v1/problems` | [`Problems`] |
//! | `GET /v1/plaintext` | [`PlaintextCalls`] |
//! | `GET /v1/proxies` | [`Proxies`] |
//! | `GET /v1/traffic?history=true` | [`TrafficReport`] |
//! | `GET /v1/overview` | [`Overview`] |
//! | `GET /v1/overview/services?search=TEXT&page=N` | [`ServiceRows`] |
//! | `GET /v1/overview/services/{namespace}/{name}?hours=N` | [`ServicePage`] |
//! | `GET /v1/graph?open=ID,ID` | [`Graph`] |
//! | `GET /v1/certificates` | [`Certificates`] |
//! | `GET /v1/diagnosis` | an object with most of these answers |
//! | `POST /v1/view` with [`ViewRequest`] | [`Views`] |
//! | `POST /v1/tap` with [`TapRequest`] | [`Tapped`] |
//! | `POST /v1/log` with [`LogRequest`] | [`Logging`] |
//! | `POST /v1/explain` with [`ExplainRequest`] | [`Explanation`] |
//! | `GET /v1/config` | the gateway's configuration |
//! | `GET /v1/audit` | [`Audit`] |
//! | `POST /v1/clusters/{name}` with [`MembershipChange`] | [`MembershipChanged`] |
//! | `GET /v1/clusters/{name}/evacuation` | [`EvacuationPlan`] |
//! | `POST /v1/clusters/{name}/test` | [`LinkTest`] |
//! | `GET /v1/tokens` | [`Tokens`] |
//! | `POST /v1/tokens` with [`TokenRequest`] | [`TokenCreated`] |
//! | `DELETE /v1/tokens/{id}` | [`TokenRevoked`] |
//! | `GET /v1/registry` | [`RegistryView`] |
//! | `POST /v1/registry/takeover/plan` with [`TakeoverRequest`] | [`TakeoverPlan`] |
//! | `POST /v1/registry/takeover` with [`TakeoverRequest`] | [`RegistryChoice`] |
//! | `POST /v1/registry/follow` with [`RegistryChoice`] | [`RegistryChoice`] |
//! | `GET /v1/names` | [`NameLookup`] |
//! | `GET /v1/exporters` | [`ExportRules`] |
//! | `POST /v1/exporters` with [`ExportRule`] | [`ExportRuleSet`] |
//! | `POST /v1/sidecar` with a pod | [`WithSidecar`] |
//! | `POST /v1/backup` with [`BackupRequest`] | the backup, as bytes |
//! | `GET /v1/ca` | [`Ca`](ca::Ca) |
//! | `GET /v1/ca/keepers` | [`Keepers`](ca::Keepers) |
//! | `POST /v1/ca/keepers` with [`KeepersRequest`](ca::KeepersRequest) | [`KeepersSet`](ca::KeepersSet) |
//! | `POST /v1/ca/rotation` | [`RotationStarted`](ca::RotationStarted) |
//! | `POST /v1/ca/rotation/advance` with [`Advance`](ca::Advance) | [`RotationChanged`](ca::RotationChanged) |
//! | `DELETE /v1/ca/rotation` | [`RotationChanged`](ca::RotationChanged) |
//! | `GET /v1/ca/requests` | [`CaRequests`] |
//! | `GET /v1/ca/issued` | [`CaCertificates`] |
//! | `POST /v1/ca/certificates` with [`Signed`](ca_files::Signed) | [`CaIssued`] |
//!
//! Any other answer is a [`Failure`] with a status of 4xx or 5xx. A request may have an [`ActorClaim`] in a header.

use std::net::SocketAddr;

use isthmus_model::health::Reach;
use isthmus_model::name::host::HostPort;
use isthmus_model::name::locality::{Locality, Proximity};
use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::terms::MembershipTerms;
use isthmus_model::registry::token::ClusterRole;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};
use serde_json::Value;

mod actor;
pub mod ca;
pub mod ca_files;
mod ca_requests;
mod events;
mod explain;
mod exporters;
mod known;
mod membership;
mod orders;
mod overview;
pub mod page;
mod proxies;
mod registry;
mod services;
mod takeover;
pub mod time;
mod tokens;
mod traffic;

pub use actor::{ACTOR_HEADER, ActorClaim, ClaimedUser};
pub use ca_requests::{CaCertificates, CaIssued, CaRequest, CaRequests, Issuance};
pub use events::{Event, EventKey, EventKind, EventState, Events};
pub use explain::{
    CallExamples, EntryPoint, ExplainRequest, Explanation, ExternalRequest, INGRESS_STEP, Step, StepState,
};
pub use exporters::{ExportRule, ExportRuleSet, ExportRules};
pub use known::{KnownDestination, KnownService, SidecarView, ViewRequest, Views};
pub use membership::{
    AddressFound, AddressHint, Audit, ClusterLoss, Departed, EvacuatedService, EvacuationPlan, GatewayRemoval,
    LinkTest, MembershipChange, MembershipChanged, ResidencyRule,
};
pub use orders::{LogRequest, Logging, TapRequest, Tapped};
pub use overview::{
    Certificate, Certificates, ChartStep, ClusterTraffic, Graph, GraphEdge, Instances, Link, Node, OperationRow,
    Overview, Part, RuleRow, ServicePage, ServiceRow, ServiceRows, Severity, Verdict, WorstCalls,
};
pub use proxies::{PlaintextCall, PlaintextCalls, Proxies, Proxy, RunningPlugin};
pub use registry::{RegistryView, Replica, Role};
pub use services::{Backend, ClusterResults, Destination, Endpoints, Level, MovedCalls, Overload, Service, Services};
pub use takeover::{RegistryChoice, TakeoverPlan, TakeoverRequest};
pub use tokens::{Grant, Invitation, Redemption, Token, TokenCreated, TokenRequest, TokenRevoked, TokenState, Tokens};
pub use traffic::{Calls, DeniedCalls, Sum, TrafficReport};

/// The prefix of `CONTEXT_OF_<cluster>`, the placeholder for a cluster's kubeconfig context in suggested commands. Only
/// the user's kubeconfig has the real name.
pub const CONTEXT_OF: &str = "CONTEXT_OF_";

/// The body of an error response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The error and what to check.
    pub error: String,
}

/// Whether pods of the cluster can look up names of the federation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameLookup {
    /// The reason the lookup fails.
    pub failure: Option<String>,
}

/// A pod or pod template after sidecar injection.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithSidecar {
    /// The pod.
    pub pod: Value,
    /// The reason it has no sidecar.
    pub warning: Option<String>,
}

/// The status of a gateway and its federation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Status {
    /// The gateway's release.
    pub version: String,
    /// The federation.
    pub federation: FederationDomain,
    /// The gateway's cluster.
    pub cluster: ClusterName,
    /// The gateway's name.
    pub gateway: Label,
    /// The cluster's locality.
    pub locality: Locality,
    /// The registry, as this gateway sees it.
    pub registry: RegistryState,
    /// The clusters, the own one included.
    pub clusters: ClusterCounts,
    /// Services that the own cluster exports.
    pub exports: usize,
    /// Services that any cluster exports.
    pub services: usize,
    /// The number of errors and warnings among the [`Problems`].
    pub problems: usize,
    /// The registry's current fault tolerance, as a line of text.
    #[serde(default)]
    pub survives: String,
    /// The effect of losing each cluster that exports services. Only with `?services=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub losses: Option<Vec<ClusterLoss>>,
    /// The ongoing failovers, evacuations and outages. Only with `?services=true`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ongoing: Option<Vec<Event>>,
    /// The calls that the mesh has lately denied, the most denials first. Only with `?services=true`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denied: Vec<DeniedCalls>,
    /// For how long the Kubernetes API has not answered, in milliseconds; null while it does. The last known services
    /// stay in use.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services_stale_for_ms: Option<u64>,
    /// The virtual addresses of services, as this gateway listens on them.
    #[serde(default)]
    pub vips: Vips,
    /// The state of the gateways' certificates.
    #[serde(default)]
    pub issuance: Issuance,
    /// Data planes that run plug-ins on a kernel without Landlock.
    #[serde(default)]
    pub without_landlock: WithoutLandlock,
    /// The rules that confine this cluster's calls.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub data_residency: Vec<ResidencyRule>,
    /// Whether this cluster is fenced.
    #[serde(default)]
    pub is_fenced: bool,
    /// The five other clusters that were fenced last.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub fenced: Vec<Departed>,
    /// The CustomResourceDefinitions that have disappeared, each as a sentence with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missing_definitions: Vec<String>,
    /// Whether policies bind the own cluster's calls to instances without a sidecar. `isthmus check` names the callers
    /// that an upgrade will bind.
    #[serde(default)]
    pub applies_direct_policies: bool,
}

/// Data planes whose plug-ins are restricted by seccomp alone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithoutLandlock {
    /// Whether this gateway is one.
    pub gateway: bool,
    /// How many of its sidecars are.
    pub sidecars: usize,
}

/// Counts of virtual addresses. Each pair of address and port counts once.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vips {
    /// How many this gateway listens on.
    pub bound: usize,
    /// The number that it cannot listen on.
    pub unbound: usize,
    /// The first unbound address, with its error.
    pub first_unbound: Option<UnboundVip>,
}

/// A virtual address that cannot be listened on.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnboundVip {
    /// The address and port.
    pub address: SocketAddr,
    /// The bind error.
    pub reason: String,
}

/// The registry, as one replica sees it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryState {
    /// This replica's node id.
    pub node: NodeId,
    /// Its Raft role.
    pub role: Role,
    /// The Raft term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<Member>,
    /// The voters.
    pub voters: Vec<Member>,
    /// The learners, which replicate without a vote.
    pub learners: Vec<Member>,
    /// Index of the last entry in this replica's log.
    pub last_log: u64,
    /// Index of the last entry that it applied.
    pub applied: u64,
    /// How many entries changed the agreed state.
    pub revision: u64,
    /// The time since which no quorum has confirmed the state; null while one does.
    pub stale_since: Option<UnixMillis>,
    /// The time since `stale_since`, in milliseconds.
    pub stale_for_ms: Option<u64>,
    /// Whether gateways sign their registry writes. Signing starts one day after a restore.
    #[serde(default)]
    pub signed: bool,
    /// Problems in replicating it with other gateways, each with its remedy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub problems: Vec<String>,
}

/// A replica's node id, and its names if the registry has them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// Its node id.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: Option<ClusterName>,
    /// Its name.
    pub gateway: Option<Label>,
}

/// How many clusters can be reached. A cluster is up while one of its gateways is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterCounts {
    /// Clusters that answer.
    pub up: usize,
    /// Clusters none of whose gateways answers.
    pub down: usize,
    /// Clusters from which no message has arrived since this gateway started.
    pub unknown: usize,
}

/// The age of the data planes' view.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotAge {
    /// A counter that increases with each view that this process publishes.
    pub generation: u64,
    /// Services in the view.
    pub services: usize,
    /// Other clusters in the view.
    pub clusters: usize,
    /// The cluster whose gateway leads the registry.
    pub leader: Option<ClusterName>,
    /// The time since which no quorum has confirmed the registry's state; null while one does.
    pub stale_since: Option<UnixMillis>,
    /// The time since `stale_since`, in milliseconds.
    pub stale_for_ms: Option<u64>,
}

/// Every member cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Clusters {
    /// The members, sorted by name.
    pub clusters: Vec<Cluster>,
    /// The clusters that left or were fenced, by name.
    pub departed: Vec<Departed>,
}

/// A member cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    /// Its name.
    pub name: ClusterName,
    /// Its locality.
    pub locality: Locality,
    /// Its proximity to this gateway.
    pub proximity: Proximity,
    /// Whether one of its gateways answers.
    pub reach: Reach,
    /// Whether its operators may act on other clusters.
    pub administrator: bool,
    /// The cluster's role.
    pub role: ClusterRole,
    /// The cluster's membership settings, such as its fixed region.
    #[serde(default)]
    pub terms: MembershipTerms,
    /// The start of its drain; null if it is not draining.
    pub draining_since: Option<UnixMillis>,
    /// The percentage of the cluster's calls that an evacuation moves to other clusters.
    #[serde(default)]
    pub evacuated_percent: u8,
    /// Services that it exports.
    pub exports: usize,
    /// Its gateways, sorted by node id.
    pub gateways: Vec<Gateway>,
}

impl Cluster {
    /// The shortest round trip to one of its gateways, in microseconds.
    #[must_use]
    pub fn round_trip_us(&self) -> Option<u64> {
        self.gateways.iter().filter_map(|gateway| gateway.round_trip_us).min()
    }
}

/// A replica's role in the registry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RaftRole {
    /// Leads and votes.
    Leader,
    /// Votes.
    Voter,
    /// Replicates without a vote.
    Learner,
    /// A member of the federation that does not replicate yet.
    Absent,
}

/// A gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gateway {
    /// Its node id.
    pub node: NodeId,
    /// Its name.
    pub name: Label,
    /// Its east-west address.
    pub east_west: SocketAddr,
    /// The gateway's advertised host names and addresses, possibly none.
    pub advertised: Vec<HostPort>,
    /// Whether it is reachable. The gateway that gives this response always is.
    pub reach: Reach,
    /// The path to the gateway, such as `direct` or `through us-east`; null for the responding gateway, and for a
    /// gateway that is not up.
    pub path: Option<String>,
    /// Its role in the registry.
    #[serde(rename = "seat")]
    pub role: RaftRole,
    /// The time of its last message; null for this gateway, and before the first message.
    pub heard_at: Option<UnixMillis>,
    /// The time since `heard_at`, in milliseconds.
    pub heard_ago_ms: Option<u64>,
    /// The typical round-trip time to the gateway, in microseconds; null for the responding gateway, and for a gateway
    /// that is not up.
    pub round_trip_us: Option<u64>,
}

/// Problems with the own cluster's manifests, its sidecars and the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problems {
    /// The problems, sorted by file and line.
    pub problems: Vec<Problem>,
    /// The number of further problems that are not listed.
    pub suppressed: usize,
}

impl Problems {
    /// Keeps the problems of a namespace's objects, services and workloads. A missing CRD concerns every namespace.
    #[must_use]
    pub fn of_namespace(mut self, namespace: &Label) -> Self {
        self.problems.retain(|problem| {
            problem.namespace() == Some(namespace.as_str()) || problem.about.as_deref() == Some(ABOUT_DEFINITIONS)
        });
        Self { problems: self.problems, suppressed: 0 }
    }
}

/// The [subject](Problem::about) of a missing CustomResourceDefinition.
pub const ABOUT_DEFINITIONS: &str = "CRDs";

/// One problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Problem {
    /// The subject, if it is not a manifest: `registry`, `cluster NAME`, or `sidecar of ADDRESS`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub about: Option<String>,
    /// The file, below the directory of manifests; null for the directory itself.
    pub file: Option<String>,
    /// The line, from 1.
    pub line: Option<u32>,
    /// `Kind namespace/name` of the object.
    pub object: Option<String>,
    /// `error`: rejected, the last good state stays. `warning`: accepted. `notice`: harmless if intended.
    pub severity: String,
    /// The problem and what to check.
    pub reason: String,
    /// The time at which the gateway first saw it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<UnixMillis>,
}

impl Problem {
    /// Creates a problem that is not about a manifest.
    #[must_use]
    pub fn about(about: String, severity: &str, reason: &str) -> Self {
        let severity = severity.to_owned();
        let reason = reason.to_owned();
        Self { about: Some(about), file: None, line: None, object: None, severity, reason, since: None }
    }

    /// Returns the namespace in the subject, which is `KIND NAMESPACE/NAME` for everything that has one.
    fn namespace(&self) -> Option<&str> {
        match self.object.as_deref().or(self.about.as_deref())?.rsplit_once(' ')? {
            ("Namespace", name) => Some(name),
            // These are named `CLUSTER/GATEWAY`.
            ("gateway", _) => None,
            (_, name) => Some(name.split_once('/')?.0),
        }
    }

    /// Whether the problem is an outage of the registry or of a whole cluster.
    #[must_use]
    pub fn is_outage(&self) -> bool {
        self.severity == "error"
            && self.about.as_deref().is_some_and(|about| about == "registry" || about.starts_with("cluster "))
    }
}

/// Asks for a backup of the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BackupRequest {
    /// The recipient to seal it to: `isthmus-recipient1...`.
    pub recipient: String,
}
