//! The paths from this gateway to other gateways: direct, through an HTTP proxy, over a connection that the peer has
//! opened (dial-back), or through a relay.
//!
//! The state machine in `links` chooses among them, and publishes its choice in the [`PathTable`]. This module has the
//! parts that carry connections: `connect` and `http_proxy` open them, `relay` joins them, and `outbound` forwards
//! sidecars' sessions. `watchers` tracks the gateways that watch this one, `advertise` finds this gateway's own
//! addresses, and `roles` confirms the roles of clusters that can be dialed.
//!
//! A relayed connection is made in three steps:
//!
//! 1. The relay reads the caller's server name, and sends a ticket to an attached gateway of that cluster.
//! 2. That gateway connects to the relay, with the ticket as the server name of a ClientHello. No handshake follows, so
//!    the connection passes load balancers and proxies, and no TLS runs inside TLS.
//! 3. The relay joins the two connections, and the attached gateway's listener accepts its end like any other.
//!
//! A gateway that has just joined cannot get the registry before it is attached. The response to its join therefore
//! names gateways to dial.

pub(crate) mod advertise;
mod connect;
mod http_proxy;
mod outbound;
mod relay;
pub(crate) mod roles;
mod settings;
mod watchers;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use connect::{GatewayConnector, resolve};
use isthmus_model::health::{DialTargets, ReachabilityReport};
use isthmus_model::links::paths::{GatewayPath, Hop, Paths};
use isthmus_model::links::watches::WatchDemand;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::{Contact, NodeId};
use isthmus_settings::registry::GatewayAddresses;
pub(crate) use outbound::Outbound;
pub(crate) use relay::{AttachedGateways, RETIRE_TICKET, Relay, RelayHop, RelayService};
pub(crate) use settings::PathSettings;
use tokio::sync::watch;
pub(crate) use watchers::{InboundStreams, WatcherStreams, Watchers};

/// The chosen paths, and the requests that bear on them. Clones share the state.
#[derive(Clone, Default)]
pub struct PathTable(Arc<PathChannels>);

#[derive(Default)]
struct PathChannels {
    report: watch::Sender<Arc<PathReport>>,
    targets: watch::Sender<Arc<BTreeMap<NodeId, DialTargets>>>,
    links: watch::Sender<Arc<ReachabilityReport>>,
    requests: watch::Sender<PathRequests>,
    watchers: Watchers,
    addresses: watch::Sender<Option<GatewayAddresses>>,
}

/// The needs of this gateway's data planes and operator.
#[derive(Clone, Default)]
pub(crate) struct PathRequests {
    pub(crate) demand: Arc<WatchDemand>,
    /// The addresses that an operator has named since the last decision.
    pub(crate) hints: BTreeMap<ClusterName, Vec<HostPort>>,
    /// Whether this gateway is shutting down, so that sidecars must not reach other clusters through it.
    pub(crate) is_withdrawn: bool,
}

/// The paths to all other gateways, and this gateway's relay attachments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct PathReport {
    pub(crate) peers: BTreeMap<NodeId, PeerPaths>,
    /// The relays that this gateway attaches to, each with the error if attaching fails.
    pub(crate) attachments: BTreeMap<NodeId, Option<String>>,
    /// Whether this gateway may attach to relays.
    pub(crate) may_use_relays: bool,
    /// Whether this gateway's NAT forgets a flow between two usual heartbeats.
    pub(crate) has_forgetful_nat: bool,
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

    pub(crate) fn publish(
        &self,
        report: PathReport,
        reachability: ReachabilityReport,
        targets: BTreeMap<NodeId, DialTargets>,
    ) {
        publish_if_changed(&self.0.report, report);
        publish_if_changed(&self.0.links, reachability);
        publish_if_changed(&self.0.targets, targets);
    }

    pub(crate) fn watchers(&self) -> &Watchers {
        &self.0.watchers
    }

    pub(crate) fn set_demand(&self, demand: WatchDemand) {
        self.0.requests.send_if_modified(|requests| {
            let is_changed = *requests.demand != demand;
            requests.demand = Arc::new(demand);
            is_changed
        });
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
        self.0.requests.send_modify(|requests| drop(requests.hints.insert(cluster, hosts)));
    }

    pub(crate) fn watch_requests(&self) -> watch::Receiver<PathRequests> {
        self.0.requests.subscribe()
    }

    /// Returns the requests, and removes the hints from them.
    pub(crate) fn take_requests(&self) -> PathRequests {
        let mut taken = PathRequests::default();
        self.0.requests.send_if_modified(|requests| {
            taken = PathRequests { hints: std::mem::take(&mut requests.hints), ..requests.clone() };
            false
        });
        taken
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
