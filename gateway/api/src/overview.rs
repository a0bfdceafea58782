//! The dashboard's data.

use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, FederationDomain, ServiceName};
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

use super::Endpoints;
use crate::Event;

/// The severity of a verdict or an event.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// All is well.
    Good,
    /// Worth a look.
    Notice,
    /// Callers are affected, or will be.
    Bad,
}

/// The first page: whether anything fails, where, since when, and what to do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Overview {
    /// The federation.
    pub federation: FederationDomain,
    /// The cluster of the gateway that was asked.
    pub cluster: ClusterName,
    /// The path of its admin socket.
    #[serde(default)]
    pub socket: String,
    /// The most severe finding, in one sentence.
    pub verdict: Verdict,
    /// The clusters by name.
    pub clusters: Vec<ClusterTraffic>,
    /// Calls from one cluster to another.
    pub links: Vec<Link>,
    /// The calls that fail most often, then the slowest.
    pub worst: Vec<WorstCalls>,
    /// Events, the latest first.
    pub events: Vec<Event>,
}

/// A one-sentence summary of the federation's health.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Verdict {
    /// The severity.
    pub severity: Severity,
    /// The sentence.
    pub text: String,
    /// A command that shows details.
    pub command: Option<String>,
}

/// A cluster and the calls that it gets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ClusterTraffic {
    /// Its name.
    pub name: ClusterName,
    /// Its region.
    pub region: String,
    /// Whether it answers.
    pub reach: Reach,
    /// The time of its last answer, if it is unreachable.
    pub heard_at: Option<UnixMillis>,
    /// The round-trip time to the cluster, in microseconds; null if the cluster is local or unreachable.
    pub round_trip_us: Option<u64>,
    /// The paths to the cluster, such as `direct` or `through us-east`; null if the cluster is local or unreachable.
    pub path: Option<String>,
    /// Services that it exports.
    pub exports: usize,
    /// Services of it that get calls, exported or not.
    #[serde(default)]
    pub called: usize,
    /// Calls that its instances get each second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
}

/// Calls between clusters.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Link {
    /// The source cluster.
    pub from: String,
    /// The destination cluster.
    pub to: String,
    /// Calls a second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
}

/// Calls that fail, or are slow.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct WorstCalls {
    /// The caller.
    pub source: String,
    /// Its cluster.
    pub source_cluster: Option<String>,
    /// The service.
    pub service: String,
    /// The responding cluster; null if none responds.
    pub cluster: Option<String>,
    /// Calls a second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
    /// The 99th percentile of the durations, in milliseconds.
    pub p99_ms: Option<f64>,
    /// A command that shows details.
    #[serde(default)]
    pub command: String,
}

/// A page of services, the worst first.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServiceRows {
    /// The number of services that match the search.
    pub total: usize,
    /// The services on this page.
    pub services: Vec<ServiceRow>,
}

/// A service and the calls that it gets.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServiceRow {
    /// Its name.
    pub name: ServiceName,
    /// Its instances, by cluster.
    pub clusters: Vec<Instances>,
    /// Calls a second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
    /// Calls a second that the mesh denies.
    #[serde(default)]
    pub denied_per_second: f64,
    /// The 99th percentile of the durations, in milliseconds.
    pub p99_ms: Option<f64>,
    /// Calls in each step of the last 15 minutes, oldest first.
    pub history: Vec<u32>,
}

/// The instances of a service in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Instances {
    /// The cluster.
    pub cluster: ClusterName,
    /// Ready instances.
    pub ready: u32,
    /// All instances.
    pub total: u32,
    /// Whether the cluster answers.
    pub reach: Reach,
}

/// One service: its callers, and the destinations of their calls.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ServicePage {
    /// Its row in the list of services.
    pub service: ServiceRow,
    /// Its callers, the busiest first.
    pub callers: Vec<Part>,
    /// The services that it calls.
    pub calls: Vec<Part>,
    /// The versions that respond.
    pub versions: Vec<Part>,
    /// The clusters that respond, each with its history.
    pub clusters: Vec<Part>,
    /// Its calls by route and gRPC method, the worst first.
    #[serde(default)]
    pub operations: Vec<OperationRow>,
    /// The length of a step of `chart`, in seconds.
    #[serde(default)]
    pub step_seconds: u64,
    /// Its errors and latency in the last 15 minutes, oldest first.
    #[serde(default)]
    pub chart: Vec<ChartStep>,
    /// Its routes and policies in this gateway's cluster.
    #[serde(default)]
    pub rules: Vec<RuleRow>,
    /// Its events, the latest first.
    pub events: Vec<Event>,
    /// The destinations of requests for a port whose calls depart from the planned shares, or else for its first.
    pub endpoints: Endpoints,
    /// The values offered for `?hours=N`, which reads the clusters' histories from Prometheus. Empty without a
    /// Prometheus server.
    pub ranges: Vec<u32>,
}

/// The calls to a service with one route and one gRPC method.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct OperationRow {
    /// The rule of a route, as `namespace/route#rule`.
    pub route: Option<String>,
    /// The gRPC method.
    pub grpc_method: Option<String>,
    /// Calls a second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
    /// Calls a second that the mesh denies.
    pub denied_per_second: f64,
    /// The 99th percentile of the durations, in milliseconds.
    pub p99_ms: Option<f64>,
}

/// The calls to a service in one step of its history.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ChartStep {
    /// All calls.
    pub calls: u32,
    /// The failed calls.
    pub failed: u32,
    /// The median duration in milliseconds; null without requests.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the durations, in milliseconds.
    pub p99_ms: Option<f64>,
}

/// A rule of a route, or a policy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleRow {
    /// Its object.
    pub object: String,
    /// The name of a route's rule in [`OperationRow`].
    #[serde(default)]
    pub route: Option<String>,
    /// The requests that it matches.
    pub requests: String,
    /// The effect on those requests.
    pub outcome: String,
}

/// A part of a service's calls.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Part {
    /// The caller, callee, version or cluster that the calls share.
    pub name: String,
    /// Calls a second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
    /// Calls a second that the mesh denies.
    #[serde(default)]
    pub denied_per_second: f64,
    /// Calls in each step of the last 15 minutes or of the hours that were asked for, oldest first.
    pub history: Vec<u32>,
}

/// The service dependency graph.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Graph {
    /// Services, or groups of them.
    pub nodes: Vec<Node>,
    /// Calls between them.
    pub edges: Vec<GraphEdge>,
    /// The number of edges that are omitted because they have fewer failures and calls.
    #[serde(default)]
    pub left_out: usize,
    /// The namespaces that have calls, also outside the filter.
    #[serde(default)]
    pub namespaces: Vec<String>,
}

/// A node of the graph.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Node {
    /// Its unique name.
    pub id: String,
    /// The text to display.
    pub label: String,
    /// The cluster that it is in, if it is in one.
    pub cluster: Option<String>,
    /// The number of services that it represents. If there are several, `label` is their namespace.
    pub services: usize,
    /// The versions that respond, the busiest first.
    #[serde(default)]
    pub versions: Vec<String>,
    /// Calls that it gets each second.
    #[serde(default)]
    pub per_second: f64,
    /// Failed calls a second.
    #[serde(default)]
    pub failed_per_second: f64,
}

/// Calls between two nodes.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GraphEdge {
    /// The calling node.
    pub from: String,
    /// The called node.
    pub to: String,
    /// How many calls, each second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
    /// Whether all calls had mutual TLS.
    #[serde(default)]
    pub mutual_tls: bool,
}

/// The certificates of the federation, as far as they are known here.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificates {
    /// The certificates, the earliest expiry first.
    pub certificates: Vec<Certificate>,
}

/// A certificate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    /// Its kind: a root, an intermediate, a gateway's or a workload's.
    pub what: String,
    /// Its owner.
    pub whose: String,
    /// Its expiry.
    pub ends: UnixMillis,
    /// The party that renews it.
    pub renewed: String,
    /// Whether its renewal is overdue, or must be planned now.
    pub due: bool,
}
