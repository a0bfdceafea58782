//! The paths from this gateway to other gateways: direct, through an HTTP proxy, over a connection that the peer has
//! opened (dial-back), or through a relay.
//!
//! `finder` collects the results of `probe` and `resolver` and the reports of other gateways, and
//! [`isthmus_model::decision::paths`] selects the paths. The selection routes this gateway's gRPC channels, and gives
//! data planes the addresses to dial. The finder also selects the gateways to watch
//! ([`isthmus_model::decision::watches`]), because hubs are relays too. `watchers` tracks the gateways that watch this
//! one, and `hub_reports` holds the hubs' reports about all other gateways.
//!
//! `attachments` keeps this gateway attached (`attach`) to the `relay` of other gateways. `outbound` forwards sidecars'
//! sessions, `advertise` finds this gateway's own addresses, and `roles` confirms the roles of clusters that can be
//! dialed.
//!
//! Raft and the health streams are unaware of paths. A relayed connection is made in three steps:
//!
//! 1. The relay reads the caller's server name, and sends a ticket to an attached gateway of that cluster.
//! 2. That gateway connects to the relay, with the ticket as the server name of a ClientHello. No handshake follows, so
//!    the connection passes load balancers and proxies, and no TLS runs inside TLS.
//! 3. The relay joins the two connections, and the attached gateway's listener accepts its end like any other.
//!
//! A gateway that has just joined cannot get the registry before it is attached. The response to its join therefore
//! names gateways to dial.

pub(crate) mod advertise;
mod attach;
mod attachments;
mod connect;
mod finder;
mod http_proxy;
mod hub_reports;
mod outbound;
mod peer;
mod probe;
mod relay;
mod resolver;
pub(crate) mod roles;
mod settings;
mod task;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use attach::{Attacher, DialBackReceiver};
pub(crate) use connect::GatewayConnector;
pub(crate) use finder::{FinderInputs, PathFinder};
use isthmus_model::decision::paths::{GatewayPath, Hop, Paths};
use isthmus_model::decision::watches::WatchDemand;
use isthmus_model::health::{DialTargets, ReachabilityReport, WatchTerms};
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::{Contact, NodeId};
use isthmus_settings::registry::GatewayAddresses;
use isthmus_wire::health::summary::VerifiedSummary;
pub(crate) use outbound::Outbound;
use parking_lot::Mutex;
pub(crate) use relay::{Relay, RelayHop, RelayService};
pub(crate) use settings::PathSettings;
use tokio::sync::{Notify, watch};
pub(crate) use watchers::Watchers;

/// The results of path discovery, and the operator's address hints. Clones share the state.
#[derive(Clone, Default)]
pub struct PathTable(Arc<PathChannels>);

#[derive(Default)]
struct PathChannels {
    report: watch::Sender<Arc<PathReport>>,
    targets: watch::Sender<Arc<BTreeMap<NodeId, DialTargets>>>,
    links: watch::Sender<Arc<ReachabilityReport>>,
    sources: watch::Sender<Arc<BTreeMap<NodeId, HealthSource>>>,
    demand: watch::Sender<Arc<WatchDemand>>,
    watchers: Watchers,
    addresses: watch::Sender<Option<GatewayAddresses>>,
    /// Addresses supplied by an operator, queued for the path finder.
    hints: Mutex<BTreeMap<ClusterName, Vec<HostPort>>>,
    /// Whether this gateway is shutting down, so that sidecars must not reach other clusters through it.
    is_withdrawn: watch::Sender<bool>,
    /// Wakes the finder.
    wake_finder: Arc<Notify>,
}

/// The source of another gateway's health: a direct stream, a hub's summary, or none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum HealthSource {
    Stream(WatchTerms),
    Hub(NodeId, Arc<VerifiedSummary>),
    None,
}

/// The paths to all other gateways, and this gateway's relay attachments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathReport {
    pub(crate) peers: BTreeMap<NodeId, PeerPaths>,
    /// The relays that this gateway attaches to, each with the error if attaching fails.
    pub(crate) attachments: BTreeMap<NodeId, Option<String>>,
    /// Whether this gateway may attach to relays.
    pub(crate) may_use_relays: bool,
    /// Whether this gateway has joined, but its first copy of the registry is overdue.
    pub(crate) is_registry_overdue: bool,
    /// The clusters that this gateway reaches, but that cannot connect back to it.
    pub(crate) one_way_clusters: BTreeSet<ClusterName>,
}

/// The paths to one gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PeerPaths {
    pub(crate) contact: Arc<Contact>,
    pub(crate) paths: Paths,
    /// The path that this gateway's gRPC channel to the peer uses.
    pub(crate) current: GatewayPath,
    /// Whether one of the peer's addresses answers.
    pub(crate) is_dialed: bool,
    /// The addresses that fail, each with its error.
    pub(crate) failures: Vec<String>,
    /// A third gateway that receives the peer's health reports while this gateway does not.
    pub(crate) reachable_from: Option<NodeId>,
}

impl PathReport {
    /// Describes a path for operators, such as "direct" or "through us-east".
    pub(crate) fn describe(&self, path: &GatewayPath) -> String {
        let (way, hop) = match path {
            GatewayPath::DialBack => return "direct (dial-back)".to_owned(),
            GatewayPath::Dial(hop) => ("direct".to_owned(), hop),
            GatewayPath::Relay(relay, hop) => {
                let cluster = self.peers.get(relay).map_or("a relay", |relay| relay.contact.cluster.as_str());
                (format!("through {cluster}"), hop)
            }
        };
        if matches!(hop, Hop::Proxy(_)) { format!("{way} (proxy)") } else { way }
    }
}

impl PathTable {
    pub(crate) fn report(&self) -> Arc<PathReport> {
        self.0.report.borrow().clone()
    }

    /// Subscribes to the reachability report that this gateway sends to other gateways.
    pub(crate) fn watch_reachability(&self) -> watch::Receiver<Arc<ReachabilityReport>> {
        self.0.links.subscribe()
    }

    /// Subscribes to the source of each other gateway's health: a stream or a hub.
    pub(crate) fn sources(&self) -> watch::Receiver<Arc<BTreeMap<NodeId, HealthSource>>> {
        self.0.sources.subscribe()
    }

    pub(crate) fn watchers(&self) -> &Watchers {
        &self.0.watchers
    }

    pub(crate) fn set_demand(&self, demand: WatchDemand) {
        publish_if_changed(&self.0.demand, demand);
    }

    /// Watches the addresses at which data planes reach other gateways.
    pub(crate) fn watch_dial_targets(&self) -> watch::Receiver<Arc<BTreeMap<NodeId, DialTargets>>> {
        self.0.targets.subscribe()
    }

    /// Watches this gateway's own addresses.
    pub(crate) fn watch_own_addresses(&self) -> watch::Receiver<Option<GatewayAddresses>> {
        self.0.addresses.subscribe()
    }

    /// Adds `hosts` to the addresses tried for each gateway of `cluster`, until that gateway's registry record changes.
    pub(crate) fn set_address_hints(&self, cluster: ClusterName, hosts: Vec<HostPort>) {
        self.0.hints.lock().insert(cluster, hosts);
        self.0.wake_finder.notify_one();
    }

    fn take_hints(&self) -> BTreeMap<ClusterName, Vec<HostPort>> {
        std::mem::take(&mut self.0.hints.lock())
    }
}

/// Publishes `next` unless it equals the last value.
pub(crate) fn publish_if_changed<T: PartialEq>(sender: &watch::Sender<Arc<T>>, next: T) {
    sender.send_if_modified(|last| {
        **last != next && {
            *last = Arc::new(next);
            true
        }
    });
}
