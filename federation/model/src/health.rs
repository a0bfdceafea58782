//! The state that gateways exchange outside Raft: liveness, capacity, and the paths between them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, ServiceName};
use crate::registry::node::NodeId;
use crate::service::headless::Instances;
use crate::service::selection::{Sidecars, Variants};
use crate::service::{Capacity, CheckKey};
use crate::value::time::UnixMillis;

/// Whether a remote gateway answers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Reach {
    /// Neither watched nor heard by a hub so far; assumed to be reachable until proven otherwise.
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
    /// Whether it last reported that it has no contact with a registry quorum, and so cannot write to the registry.
    #[serde(default)]
    pub stale: bool,
    /// Whether the gateway at its address belongs to another founding of the federation.
    #[serde(default)]
    pub is_foreign: bool,
    /// The capacity of the services that its cluster exports. Retained while the gateway is down.
    pub services: OrdMap<ServiceName, Capacity>,
    /// The instances of the headless services that its cluster exports.
    #[serde(default)]
    pub instances: OrdMap<ServiceName, Instances>,
    /// The variants of the services that its cluster exports.
    #[serde(default)]
    pub variants: OrdMap<ServiceName, Variants>,
    /// The sidecars of the services that its cluster exports. Omitted from JSON, because their IDs are hashes that mean
    /// nothing to a reader.
    #[serde(skip)]
    pub sidecars: OrdMap<ServiceName, Sidecars>,
    /// Whether it supports session affinity: it sends all sessions of a client group to one instance.
    #[serde(default)]
    pub keeps_clients: bool,
    /// Whether it forwards a session to the sidecar that the session names.
    #[serde(default)]
    pub knows_sidecars: bool,
    /// The latest gateway-to-gateway protocol version that it supports; 0 if it has not reported one.
    #[serde(default)]
    pub protocol: u32,
    /// The milliseconds by which its clock was ahead at its last message, if it reports its time.
    #[serde(default)]
    pub clock_ahead: Option<i64>,
    /// The usual round trip to it, at its last message.
    #[serde(skip)]
    pub round_trip: Option<Duration>,
    /// Its report on the other gateways; `None` from version 0.2.0.
    #[serde(skip)]
    pub links: Option<Arc<Links>>,
    /// The source addresses of its sidecars, if it is a gateway of the local cluster.
    #[serde(skip)]
    pub sidecar_sources: Arc<BTreeSet<IpAddr>>,
    /// The reasons that others have to contact it; `None` before version 0.4.0.
    #[serde(skip)]
    pub activity: Option<Activity>,
    /// Its latest summary.
    #[serde(skip)]
    pub summary: Option<SignedSummary>,
    /// The hub that hears it, while this gateway does not watch it.
    #[serde(skip)]
    pub heard_through: Option<NodeId>,
}

impl PeerHealth {
    /// Whether its health stream to this gateway is live.
    #[must_use]
    pub fn is_heard(&self) -> bool {
        self.reach == Reach::Up && self.heard_through.is_none()
    }

    /// Whether it has a version that watches all gateways, and knows no hubs.
    #[must_use]
    pub fn is_outdated(&self) -> bool {
        self.heard_at.is_some() && self.activity.is_none()
    }
}

/// A gateway's encoded report with its signature, which hubs pass on unread.
pub type SignedSummary = Arc<[u8]>;

/// The reasons to contact a gateway that one does not call.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Activity {
    /// It is the first hub of some member, so that all members have to know it.
    pub is_rendezvous: bool,
    /// It has calls to show.
    pub has_calls: bool,
    /// It counts requests against a rate limit of the whole federation.
    pub uses_limits: bool,
}

/// The terms on which one gateway watches another.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Watch {
    /// Whether heartbeats are frequent.
    pub is_close: bool,
    /// Whether the watcher's cluster calls the other, or would next.
    pub is_calling: bool,
    /// Whether the other is to watch back, and to pass summaries on.
    pub is_hub: bool,
    /// Whether it is the first hub that the watcher can use.
    pub is_first_hub: bool,
}

/// A gateway's report on the other gateways, from which they find relays and learn that they need one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Links {
    /// Whether it passes connections on to the gateways that attach to it.
    pub relays: bool,
    /// The gateways whose health streams to it are live.
    pub heard: OrdMap<NodeId, Heard>,
    /// The members that it cannot dial.
    pub undialed: BTreeSet<NodeId>,
    /// The members that are not up there. Only its siblings and earlier versions get these.
    pub absent: BTreeSet<NodeId>,
}

/// A gateway, as another one hears it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Heard {
    /// The round trip to it, if the reporter passes connections on to it.
    pub attached: Option<Duration>,
    /// Whether the reporter dials it.
    pub is_dialed: bool,
    /// Whether the reporter is its hub.
    pub is_client: bool,
    /// Whether one of the two has a version without summaries.
    pub is_outdated: bool,
    /// The summary of a client.
    pub summary: Option<SignedSummary>,
}

impl Links {
    /// The round trip to a gateway to which it passes connections on.
    #[must_use]
    pub fn attached(&self, id: NodeId) -> Option<Duration> {
        self.heard.get(&id)?.attached
    }

    /// The part of an untrusted gateway's report that is believed: the gateways that it cannot dial.
    #[must_use]
    pub fn about_itself(&self) -> Self {
        Self { undialed: self.undialed.clone(), ..Self::default() }
    }
}

/// The addresses at which the local cluster's data planes reach one gateway of another cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DialTargets {
    /// The addresses that share the sessions. Not empty.
    pub addresses: Vec<SocketAddr>,
    /// The addresses to try if one of those does not accept a connection.
    pub fallbacks: Vec<SocketAddr>,
    /// Whether sessions may pass a relay or a local gateway. True also for an untried direct address with such a fallback.
    pub is_indirect: bool,
}

/// The last known state of every remote gateway. Cheap to clone.
pub type PeerTable = OrdMap<NodeId, PeerHealth>;

/// A gateway's findings about the instances of its own cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalHealth {
    /// The addresses that fail their probes.
    pub silent: BTreeSet<SocketAddr>,
    /// The health checks that pass. A check that has not run is not among them. `None` if the gateway runs no checks,
    /// because its source reports readiness.
    pub passed: Option<OrdMap<CheckKey, ()>>,
}

/// The freshness of this gateway's replica of the registry.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Agreement {
    /// The cluster whose gateway leads the registry, if one is known.
    pub leader: Option<ClusterName>,
    /// The last time that this gateway knew a quorum to back its state; `None` while a quorum does.
    pub stale_since: Option<UnixMillis>,
}
