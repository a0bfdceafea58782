//! Services, and the destinations of their calls.

use std::fmt;
use std::net::{IpAddr, SocketAddr};

use isthmus_model::health::Reach;
use isthmus_model::name::locality::Proximity;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::service::ServicePort;
use serde::{Deserialize, Serialize};

/// Every service that the gateway knows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Services {
    /// The services, sorted by name.
    pub services: Vec<Service>,
}

/// A service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    /// `namespace/name`.
    pub name: ServiceName,
    /// Its global host name; resolves only while `federated`.
    pub host: String,
    /// Whether any cluster exports it.
    pub federated: bool,
    /// The service's virtual address in the local cluster.
    pub vip: Option<IpAddr>,
    /// Its ports.
    pub ports: Vec<ServicePort>,
    /// The clusters that can serve the service: the local cluster first, then by proximity.
    pub backends: Vec<Backend>,
}

/// A cluster's instances of a service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// The cluster.
    pub cluster: ClusterName,
    /// Its proximity to this gateway.
    pub proximity: Proximity,
    /// Whether it exports the service.
    pub exported: bool,
    /// Whether the cluster is reachable.
    pub reach: Reach,
    /// Ready instances.
    pub ready: u32,
    /// All instances.
    pub total: u32,
}

/// The destinations of requests for a service port.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Endpoints {
    /// The service.
    pub service: ServiceName,
    /// Its global host name.
    pub host: String,
    /// Its virtual address.
    pub vip: Option<IpAddr>,
    /// The service port that these destinations apply to; null if the service has no ports.
    pub port: Option<u16>,
    /// The rule that decides the shares, in words.
    pub rule: Option<String>,
    /// The fence that may keep calls from instances in other clusters, in words.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fence: Option<String>,
    /// The cluster-specific host names, each of which reaches only one cluster's instances.
    #[serde(default)]
    pub cluster_names: Vec<String>,
    /// Sentences about the service's routes that calls between clusters bypass.
    #[serde(default)]
    pub route_notes: Vec<String>,
    /// The destinations grouped by proximity, nearest first.
    pub levels: Vec<Level>,
    /// The number of this cluster's calls in the last ten seconds, if the shares in `levels` are measured from them.
    /// They are when data planes depart from the planned shares, as in a brownout.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured_calls: Option<u32>,
    /// The calls that brownout failover shifts to a better-performing cluster.
    #[serde(default)]
    pub moved: Vec<MovedCalls>,
    /// The clusters in which instances are overloaded, on any port.
    #[serde(default)]
    pub overloads: Vec<Overload>,
    /// The gateways that did not respond, as `cluster/gateway`. `moved` omits the calls of their proxies.
    #[serde(default)]
    pub silent_gateways: Vec<String>,
}

/// The overloaded instances of a service in one cluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Overload {
    /// The service.
    pub service: ServiceName,
    /// The cluster.
    pub cluster: ClusterName,
    /// The number of overloaded instances.
    pub instances: usize,
    /// The number of requests that they get at once, together.
    pub limit: u64,
    /// The requests a second that they get.
    pub admitted_per_second: f64,
    /// The requests a second that are refused, or whose callers give up while they wait. A request counts at each
    /// instance that refuses it.
    pub shed_per_second: f64,
}

impl Overload {
    /// The share of the requests that is shed, from 0 to 1.
    #[must_use]
    pub fn shed_share(&self) -> f64 {
        self.shed_per_second / (self.shed_per_second + self.admitted_per_second).max(f64::MIN_POSITIVE)
    }
}

impl fmt::Display for Overload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, instances, limit, admitted_per_second, .. } = self;
        let (noun, verb, whose) =
            if *instances == 1 { ("instance", "gets", "its") } else { ("instances", "get", "their") };
        let decimals = usize::from(*admitted_per_second < 10.0);
        let shed_percent = 100.0 * self.shed_share();
        write!(
            f,
            "{instances} {noun} in {cluster} {verb} {admitted_per_second:.decimals$} calls/s, {limit} at once; "
        )?;
        write!(f, "{shed_percent:.0} % of {whose} calls are shed")
    }
}

/// Calls that data planes move from one cluster to another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MovedCalls {
    /// The number of data planes that move calls.
    pub proxies: u32,
    /// The percentage of the calls to `from` that are moved, averaged over the data planes that move calls.
    pub percent: u32,
    /// The cluster that the calls leave.
    pub from: ClusterResults,
    /// The cluster that receives the moved calls.
    pub to: ClusterResults,
}

/// The results of recent calls to one cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterResults {
    /// The cluster.
    pub cluster: ClusterName,
    /// The percentage of calls that failed.
    pub failed_percent: u32,
    /// The percentage of calls that took much longer than usual.
    pub late_percent: u32,
    /// The mean latency of successful calls; null if all calls failed.
    pub mean_ms: Option<u32>,
}

impl fmt::Display for MovedCalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { proxies, percent, from, to } = self;
        let send = if *proxies == 1 { "proxy sends" } else { "proxies send" };
        write!(f, "{proxies} {send} {percent} % of the calls for {from} to {to}")
    }
}

impl fmt::Display for ClusterResults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { cluster, failed_percent, late_percent, mean_ms } = self;
        let mean = mean_ms.map(|mean| format!(", mean {mean} ms")).unwrap_or_default();
        write!(f, "{cluster} ({failed_percent} % failed, {late_percent} % late{mean})")
    }
}

/// A group of destinations with the same proximity to the caller.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Level {
    /// The proximity.
    pub proximity: Proximity,
    /// Its share of all requests, per mille.
    pub share_permille: u32,
    /// All destinations, including those that get no requests at present.
    pub destinations: Vec<Destination>,
}

/// An instance in the local cluster, or another cluster's gateway with the instances behind it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Destination {
    /// The cluster.
    pub cluster: ClusterName,
    /// The gateway; null for an instance in the local cluster.
    pub gateway: Option<Label>,
    /// The address that is dialed.
    pub address: SocketAddr,
    /// Whether requests are sent to it.
    pub used: bool,
    /// The destination's share of all requests, per mille; 0 if unused. A priority level's share is split among its
    /// destinations in proportion to capacity.
    #[serde(default)]
    pub share_permille: u32,
    /// The share that the rules give it, if `share_permille` is [measured](Endpoints::measured_calls).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub planned_permille: Option<u32>,
    /// Whether the gateway is reachable; null for an instance in the local cluster.
    pub reach: Option<Reach>,
    /// Ready instances behind the address.
    pub ready: u32,
    /// All instances behind the address.
    pub total: u32,
    /// Whether mutual TLS ends at the instance's sidecar. Otherwise it ends at a gateway, or is not used.
    pub sidecar: bool,
    /// The SPIFFE IDs that the server at this address may present.
    pub identities: Vec<SpiffeId>,
    /// The reason the gateway refuses the instance's sidecar.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub problem: Option<String>,
}
