//! The state that gateways exchange outside Raft: liveness, capacity, and the paths between them.
//!
//! A cluster's own report may add identities to its committed export, but never an export. Health belongs to an
//! instance within one service, and a check that has not run has not passed.

pub mod drain;
pub mod export_writer;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, ServiceName};
use crate::registry::Epoch;
use crate::registry::node::NodeId;
use crate::service::headless::NamedInstances;
use crate::service::selection::{SidecarGroups, Variants};
use crate::service::{Capacity, CheckKey, ReportedServers};
use crate::value::freshness::CatalogFreshness;
use crate::value::time::UnixMillis;

/// Whether a remote gateway answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reach {
    /// Not yet watched directly or reported by a hub; assumed to be reachable until proven otherwise.
    #[default]
    Unknown,
    /// Its health stream is live, to this gateway or to a hub.
    Up,
    /// Its health stream broke or fell silent, and it has not answered since.
    Down,
}

/// The last known state of one remote gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PeerHealth {
    /// Whether the gateway is reachable.
    pub reach: Reach,
    /// The time of its last message.
    pub heard_at: Option<UnixMillis>,
    /// Whether it last reported that it cannot write exports: it has no quorum, or its catalog is not current.
    #[serde(default)]
    pub stale: bool,
    /// The freshness of the catalog from which it reports.
    #[serde(default)]
    pub catalog: CatalogFreshness,
    /// The state of its registry when its last health stream began. A starting gateway compares its own with it.
    #[serde(skip)]
    pub registry: Epoch,
    /// Whether the gateway at the peer's address belongs to a separately founded federation.
    #[serde(default)]
    pub is_foreign: bool,
    /// The capacity of the services that its cluster exports. Retained while the gateway is down.
    pub services: OrdMap<ServiceName, Capacity>,
    /// The instances of the headless services that its cluster exports.
    #[serde(default)]
    pub instances: OrdMap<ServiceName, NamedInstances>,
    /// The variants of the services that its cluster exports.
    #[serde(default)]
    pub variants: OrdMap<ServiceName, Variants>,
    /// The sidecars of the services that its cluster exports. Omitted from JSON, because their IDs are hashes that mean
    /// nothing to a reader.
    #[serde(skip)]
    pub sidecars: OrdMap<ServiceName, SidecarGroups>,
    /// The identities that answer for the services that its cluster exports.
    #[serde(skip)]
    pub servers: OrdMap<ServiceName, ReportedServers>,
    /// The latest gateway-to-gateway protocol version that it supports; 0 if it has not reported one.
    #[serde(default)]
    pub protocol: u32,
    /// The protocol versions that it knows of other gateways. Only voters send them.
    #[serde(skip)]
    pub protocol_reports: OrdMap<NodeId, ProtocolReport>,
    /// The milliseconds by which its clock was ahead at its last message, if it reports its time.
    #[serde(default)]
    pub clock_ahead: Option<i64>,
    /// The typical round-trip time to the peer, as of its last message.
    #[serde(skip)]
    pub round_trip: Option<Duration>,
    /// The peer's reachability report; `None` unless it has sent one on its own stream.
    #[serde(skip)]
    pub links: Option<Arc<ReachabilityReport>>,
    /// The source addresses of the peer's sidecars, if the peer is in the local cluster.
    #[serde(skip)]
    pub sidecar_sources: Arc<BTreeSet<IpAddr>>,
    /// The peer's activity flags; `None` until it has reported.
    #[serde(skip)]
    pub activity: Option<Activity>,
    /// The peer's latest signed health summary.
    #[serde(skip)]
    pub summary: Option<SignedSummary>,
    /// The hub that reports the peer's health, if this gateway does not watch the peer directly.
    #[serde(skip)]
    pub heard_through: Option<NodeId>,
}

impl PeerHealth {
    /// Whether the peer has a live health stream directly to this gateway.
    #[must_use]
    pub fn has_health_stream(&self) -> bool {
        self.reach == Reach::Up && self.heard_through.is_none()
    }
}

/// The protocol version that a gateway last reported of itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProtocolReport {
    /// The latest version that the gateway supports.
    pub protocol: u32,
    /// When its first receiver got the report. The newest report counts, not the highest: a gateway can be downgraded.
    pub at: UnixMillis,
}

/// A gateway's encoded and signed health report, which hubs forward without decoding.
pub type SignedSummary = Arc<[u8]>;

/// Flags by which a gateway advertises that peers may need to contact it even if they send it no calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// Whether the gateway is some member's first hub, so that all members must watch it.
    pub is_rendezvous: bool,
    /// Whether the gateway has call statistics to report.
    pub has_calls: bool,
    /// Whether the gateway uses a federation-wide rate limit.
    pub uses_limits: bool,
}

/// The settings with which one gateway watches another gateway's health.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WatchTerms {
    /// Whether heartbeats are frequent.
    pub is_fast: bool,
    /// Whether the watcher's cluster calls the watched gateway's cluster, or would fail over to it next.
    pub is_calling: bool,
    /// Whether the watched gateway acts as a hub: it watches the watcher in return, and forwards summaries.
    pub is_hub: bool,
    /// Whether the watched gateway is the watcher's first working hub.
    pub is_first_hub: bool,
}

/// A gateway's report on which peers it can reach. Peers use it to find relays, and to learn that they need a relay.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReachabilityReport {
    /// Whether the reporter relays connections to the gateways that attach to it.
    pub is_relay: bool,
    /// The gateways that have a live health stream to the reporter.
    pub connected: OrdMap<NodeId, PeerReachability>,
    /// The members that the reporter cannot dial.
    pub undialable: BTreeSet<NodeId>,
    /// The members that the reporter does not see as up. Sent only to gateways of the same cluster.
    pub absent: BTreeSet<NodeId>,
}

/// A reachability report's entry for a peer that has a live health stream to the reporter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PeerReachability {
    /// The round-trip time from the reporter to the peer, if the reporter relays connections to the peer.
    pub relay_round_trip: Option<Duration>,
    /// Whether the reporter can dial the peer.
    pub is_dialed: bool,
    /// Whether the peer uses the reporter as a hub.
    pub is_hub_client: bool,
    /// The peer's summary, if the peer uses the reporter as a hub.
    pub summary: Option<SignedSummary>,
}

impl ReachabilityReport {
    /// Returns the reporter's round-trip time to gateway `id`, if the reporter relays connections to that gateway.
    #[must_use]
    pub fn relay_round_trip(&self, id: NodeId) -> Option<Duration> {
        self.connected.get(&id)?.relay_round_trip
    }

    /// Returns the only part of a report that is accepted from an untrusted gateway: the members that it cannot dial.
    #[must_use]
    pub fn only_undialable(&self) -> Self {
        Self { undialable: self.undialable.clone(), ..Self::default() }
    }
}

/// The addresses at which the local cluster's data planes reach one gateway of another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DialTargets {
    /// The addresses across which sessions are spread. Never empty.
    pub addresses: Vec<SocketAddr>,
    /// The addresses to try if one of `addresses` does not accept a connection.
    pub fallbacks: Vec<SocketAddr>,
    /// Whether sessions may go through a relay or a local gateway. Also true if the direct address is untested and has
    /// an indirect fallback.
    pub is_indirect: bool,
    /// Whether the gateway keeps refusing the local one on some path, and no other path works.
    pub is_refusing: bool,
}

/// The last known state of every remote gateway. Cheap to clone.
pub type PeerTable = OrdMap<NodeId, PeerHealth>;

/// A gateway's probe and health check results for the instances of its own cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalHealth {
    /// The addresses that fail their probes.
    pub unresponsive: BTreeSet<SocketAddr>,
    /// The health checks that have run and currently pass. `None` if the gateway runs no checks, because its service
    /// discovery source reports readiness.
    pub passed: Option<OrdMap<CheckKey, ()>>,
}

/// The freshness of this gateway's replica of the registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaFreshness {
    /// The cluster whose gateway leads the registry, if one is known.
    pub leader: Option<ClusterName>,
    /// The last time that this gateway knew a quorum to back its state; `None` while a quorum does.
    pub stale_since: Option<UnixMillis>,
}

/// The reason why no other cluster accepts this gateway. Their silence then says nothing about their health.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShutOut {
    /// Its cluster is fenced.
    Fenced,
    /// It was removed, or its cluster has left.
    Removed,
    /// Its certificates or their root have expired, or that root was replaced.
    Expired,
}

impl fmt::Display for ShutOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Fenced => "this cluster is fenced",
            Self::Removed => "this cluster's gateway is no member of the federation",
            Self::Expired => "the certificates of this cluster's gateway, or their root, are no longer valid",
        })
    }
}

/// The time for which no gateway has heard from each lost cluster.
pub type Silences = BTreeMap<ClusterName, Duration>;
