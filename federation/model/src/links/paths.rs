//! Chooses the paths from a gateway to its peers, based on probe results and the peers' reachability reports.
//!
//! | preference | path | condition |
//! | --- | --- | --- |
//! | 1 | [`GatewayPath::Dial`] | An address answers, directly or through the HTTP proxy. The lowest rank wins. |
//! | 2 | [`GatewayPath::DialBack`] | The gateway has attached itself to this one. |
//! | 3 | [`GatewayPath::Relay`] | It has attached itself to a gateway that this one dials. The shortest round trip wins. |

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::SocketAddr;
use std::time::Duration;

use crate::health::{DialTargets, PeerReachability, PeerTable, Reach, ReachabilityReport, WatchTerms};
use crate::name::ClusterName;
use crate::name::host::HostPort;
use crate::registry::node::{Contact, NodeId};

/// The most peers that a gateway attaches itself to. Each attachment costs a few idle connections on both sides.
pub(super) const ATTACHMENTS_MAX: usize = 16;
/// The most paths across which the sessions to one gateway are spread.
const PREFERRED_PATHS_MAX: usize = 8;
/// The most standby paths to one gateway, and the most fallback addresses that a data plane gets.
pub const STANDBY_PATHS_MAX: usize = 4;
/// A round-trip time is similar to another if it is longer by at most 25 % plus this margin.
const ROUND_TRIP_MARGIN: Duration = Duration::from_millis(10);

/// A connection to a gateway's east-west port.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Hop {
    /// A TCP connection.
    Direct(SocketAddr),
    /// A tunnel through the HTTP proxy, which resolves names itself.
    Proxy(HostPort),
}

impl fmt::Display for Hop {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Direct(address) => address.fmt(f),
            Self::Proxy(host) => write!(f, "{host} by the proxy"),
        }
    }
}

/// A path to a gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum GatewayPath {
    /// A connection to the gateway.
    Dial(Hop),
    /// A connection that the target gateway has opened to the local gateway.
    DialBack,
    /// A connection to the relay with this id, which forwards it to the target gateway.
    Relay(NodeId, Hop),
}

impl GatewayPath {
    /// Returns the address that a sidecar dials to use this path, or `None` if only a gateway can use it.
    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        match self {
            Self::Dial(Hop::Direct(address)) | Self::Relay(_, Hop::Direct(address)) => Some(*address),
            Self::Dial(Hop::Proxy(_)) | Self::Relay(_, Hop::Proxy(_)) | Self::DialBack => None,
        }
    }

    /// Returns the gateway that the target is attached to: the relay, or the local gateway `own` for a dial-back.
    #[must_use]
    pub fn relay(&self, own: NodeId) -> Option<NodeId> {
        match self {
            Self::Dial(_) => None,
            Self::DialBack => Some(own),
            Self::Relay(relay, _) => Some(*relay),
        }
    }
}

/// The latest result of a probe.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum ProbeStatus {
    /// The first answer is not overdue yet.
    #[default]
    Pending,
    /// The intended gateway answers.
    Answers,
    /// The probe failed for this reason.
    Failed(String),
}

/// One hop to a gateway, and whether it works.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Probe {
    /// The hop.
    pub hop: Hop,
    /// The hop's preference, lowest first. All addresses of one host name have the same rank.
    pub rank: usize,
    /// The result.
    pub verdict: ProbeStatus,
}

/// The paths to one gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Paths {
    /// The best paths. Sessions to the gateway are spread across them.
    pub preferred: Vec<GatewayPath>,
    /// The next best paths, kept as fallbacks.
    pub standby: Vec<GatewayPath>,
}

impl Paths {
    /// Adds an unprobed direct `address` to these relayed paths. The address is preferred if it `is_likely` to work.
    #[must_use]
    pub fn with_unprobed_address(self, address: SocketAddr, is_likely: bool) -> Self {
        let Self { preferred, standby } = self;
        let direct = vec![GatewayPath::Dial(Hop::Direct(address))];
        let (preferred, next) =
            if is_likely || preferred.is_empty() { (direct, preferred) } else { (preferred, direct) };
        Self { preferred, standby: next.into_iter().chain(standby).take(STANDBY_PATHS_MAX).collect() }
    }

    /// The hop of the first preferred path that needs neither a relay nor a dial-back.
    #[must_use]
    pub fn first_dial_hop(&self) -> Option<&Hop> {
        self.preferred.iter().find_map(|path| if let GatewayPath::Dial(hop) = path { Some(hop) } else { None })
    }
}

/// The way in which a cluster's sidecars reach other clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum SidecarPath {
    /// Sidecars dial directly, and fall back to their own cluster's gateways.
    Auto,
    /// Sidecars dial directly, unless only their own cluster's gateways have a path.
    Direct,
    /// Sidecars always go through their own cluster's gateways.
    Gateway,
}

/// A gateway's knowledge of the network.
pub struct PathObservations<'a> {
    /// The gateway's id.
    pub own: NodeId,
    /// The gateway's cluster.
    pub cluster: &'a ClusterName,
    /// The other gateways.
    pub members: &'a BTreeMap<NodeId, Contact>,
    /// The health and reports of the other gateways.
    pub peers: &'a PeerTable,
    /// The probe results for each watched gateway.
    pub probes: &'a BTreeMap<NodeId, Vec<Probe>>,
    /// The gateways that have attached themselves to this one.
    pub attached: &'a BTreeSet<NodeId>,
    /// `(target, relay)` pairs where the relay advertised the target but failed to reach it. For a dial-back, the relay
    /// is this gateway.
    pub avoided: &'a BTreeSet<(NodeId, NodeId)>,
}

fn is_similar(round_trip: Duration, to: Duration) -> bool {
    round_trip <= similar_round_trip_max(to)
}

fn similar_round_trip_max(round_trip: Duration) -> Duration {
    round_trip + round_trip / 4 + ROUND_TRIP_MARGIN
}

impl PathObservations<'_> {
    fn is_up(&self, id: NodeId) -> bool {
        self.peers.get(&id).is_some_and(|peer| peer.reach == Reach::Up)
    }

    fn round_trip(&self, id: NodeId) -> Duration {
        self.peers.get(&id).and_then(|peer| peer.round_trip).unwrap_or_default()
    }

    /// Returns a gateway's last reachability report, even if the gateway is down.
    fn last_report(&self, id: NodeId) -> Option<&ReachabilityReport> {
        self.peers.get(&id)?.links.as_deref()
    }

    /// The reports of the gateways that are up.
    fn live_reports(&self) -> impl Iterator<Item = (NodeId, &ReachabilityReport)> {
        let up = self
            .probes
            .keys()
            .filter_map(|id| self.peers.get_key_value(id))
            .filter(|(_, peer)| peer.has_health_stream());
        up.filter_map(|(id, peer)| Some((*id, peer.links.as_deref()?)))
    }

    /// Returns the best-ranked hops to a gateway among those whose probe succeeded.
    fn best_hops(&self, id: NodeId) -> impl Iterator<Item = &Hop> {
        let answering =
            self.probes.get(&id).into_iter().flatten().filter(|probe| probe.verdict == ProbeStatus::Answers);
        let best = answering.clone().map(|probe| probe.rank).min();
        answering.filter(move |probe| Some(probe.rank) == best).map(|probe| &probe.hop)
    }

    /// Returns the paths to every other gateway. `last` is the previous result.
    #[must_use]
    pub fn choose_paths<'l>(&self, last: impl Fn(NodeId) -> Option<&'l Paths>) -> BTreeMap<NodeId, Paths> {
        let relays: Vec<_> = self
            .live_reports()
            .filter(|(_, links)| links.connected.values().any(|heard| heard.relay_round_trip.is_some()))
            .collect();
        self.members.keys().map(|id| (*id, self.paths_to(*id, &relays, last(*id)))).collect()
    }

    fn paths_to(&self, id: NodeId, relays: &[(NodeId, &ReachabilityReport)], last: Option<&Paths>) -> Paths {
        let dialed: Vec<GatewayPath> =
            self.best_hops(id).cloned().map(GatewayPath::Dial).take(PREFERRED_PATHS_MAX).collect();
        if !dialed.is_empty() {
            return Paths { preferred: dialed, standby: Vec::new() };
        }
        let mut relayed: Vec<(Duration, GatewayPath)> = Vec::new();
        for (relay, links) in relays {
            let Some(beyond) = links.relay_round_trip(id) else { continue };
            let round_trip = self.round_trip(*relay) + beyond;
            relayed.extend(self.best_hops(*relay).map(|hop| (round_trip, GatewayPath::Relay(*relay, hop.clone()))));
        }
        let is_avoided =
            |path: &GatewayPath| path.relay(self.own).is_some_and(|relay| self.avoided.contains(&(id, relay)));
        let mut is_attached = self.attached.contains(&id);
        if (is_attached && !is_avoided(&GatewayPath::DialBack)) || relayed.iter().any(|(_, path)| !is_avoided(path)) {
            relayed.retain(|(_, path)| !is_avoided(path));
            is_attached &= !is_avoided(&GatewayPath::DialBack);
        }
        // Prefer the paths whose RTT is close to the lowest. A path in use gets twice the tolerance, so that
        // measurement noise does not move sessions.
        let nearest = relayed.iter().map(|(round_trip, _)| *round_trip).min().unwrap_or_default();
        let is_used = |path: &GatewayPath| last.is_some_and(|last| last.preferred.contains(path));
        let (near, far): (Vec<_>, Vec<_>) = relayed.into_iter().partition(|(round_trip, path)| {
            !is_attached
                && is_similar(*round_trip, if is_used(path) { similar_round_trip_max(nearest) } else { nearest })
        });
        let near =
            is_attached.then_some(GatewayPath::DialBack).into_iter().chain(near.into_iter().map(|(_, path)| path));
        let standby = far.into_iter().map(|(_, path)| path).take(STANDBY_PATHS_MAX).collect();
        Paths { preferred: near.take(PREFERRED_PATHS_MAX).collect(), standby }
    }

    /// Returns this gateway's reachability report. Round-trip times keep their value from `last` unless they differ
    /// significantly, so that reports rarely change.
    #[must_use]
    pub fn reachability_report(
        &self,
        is_relay: bool,
        is_client: impl Fn(NodeId) -> bool,
        last: &ReachabilityReport,
    ) -> ReachabilityReport {
        let round_trip = |id: NodeId| {
            let now = self.round_trip(id);
            last.relay_round_trip(id).filter(|last| is_similar(now, *last) && is_similar(*last, now)).unwrap_or(now)
        };
        // Unchanged entries share memory with `last`, so that each stream can diff the two reports cheaply.
        let mut connected = last.connected.clone();
        for id in last.connected.keys().chain(self.probes.keys()).copied() {
            let next = self.peers.get(&id).filter(|peer| peer.has_health_stream()).map(|peer| PeerReachability {
                relay_round_trip: (is_relay && self.attached.contains(&id)).then(|| round_trip(id)),
                is_dialed: self.best_hops(id).next().is_some(),
                is_hub_client: is_client(id),
                summary: peer.summary.clone().filter(|_| is_client(id)),
            });
            match next {
                _ if connected.get(&id) == next.as_ref() => {}
                Some(next) => drop(connected.insert(id, next)),
                None => drop(connected.remove(&id)),
            }
        }
        let undialable = self.probes.keys().copied().filter(|id| self.all_probes_failed(*id)).collect();
        ReachabilityReport {
            is_relay,
            connected,
            undialable,
            absent: self.members.keys().copied().filter(|id| !self.is_up(*id)).collect(),
        }
    }

    /// Whether a gateway is probed, and answers at none of its addresses.
    #[must_use]
    pub fn all_probes_failed(&self, id: NodeId) -> bool {
        self.probes
            .get(&id)
            .is_some_and(|probes| probes.iter().all(|probe| matches!(probe.verdict, ProbeStatus::Failed(_))))
    }

    /// Whether a live gateway of another cluster cannot dial this gateway: the peer reports so, or is connected only to
    /// other gateways. While this gateway `is_attached`, reports of peers that are down also apply, so that a peer's
    /// restart changes nothing.
    #[must_use]
    pub fn needs_dial_back(&self, is_attached: bool) -> bool {
        let witnesses = self.reporters();
        self.probed_remote_gateways().any(|id| {
            let says_so = self.last_report(*id).is_some_and(|links| links.undialable.contains(&self.own));
            match self.is_up(*id) {
                true => says_so,
                false => (says_so && is_attached) || (self.all_probes_failed(*id) && witnesses.contains_key(id)),
            }
        })
    }

    fn probed_remote_gateways(&self) -> impl Iterator<Item = &NodeId> {
        self.probes.keys().filter(|id| self.members.get(id).is_some_and(|member| member.cluster != *self.cluster))
    }

    /// Returns the gateways that are attached to a relay which this gateway can dial.
    #[must_use]
    pub fn reachable_via_relay(&self) -> BTreeSet<NodeId> {
        let dialed = self.live_reports().filter(|(relay, _)| self.best_hops(*relay).next().is_some());
        dialed
            .flat_map(|(_, links)| &links.connected)
            .filter_map(|(id, heard)| heard.relay_round_trip.map(|_| *id))
            .collect()
    }

    /// Maps each gateway that a peer reports as connected to the oldest peer that reports it.
    #[must_use]
    pub fn reporters(&self) -> BTreeMap<NodeId, NodeId> {
        let mut all = BTreeMap::new();
        for (witness, links) in self.live_reports() {
            for id in links.connected.keys() {
                all.entry(*id).or_insert(witness);
            }
        }
        all
    }

    /// Returns the gateways of other clusters that this gateway attaches itself to, hubs first. An attachment to a peer
    /// that does not relay serves only that peer's own calls.
    ///
    /// An unwatched member cannot report that it fails to dial this gateway, yet its first call must succeed. So this
    /// gateway also attaches to the hubs whenever such a member exists.
    #[must_use]
    pub fn peers_to_attach_to<'p>(
        &self,
        needs_dial_back: bool,
        watched: &BTreeMap<NodeId, WatchTerms>,
        paths: impl Fn(NodeId) -> Option<&'p Paths>,
    ) -> BTreeSet<NodeId> {
        let is_hub = |id: &NodeId| watched.get(id).is_some_and(|watch| watch.is_hub);
        let is_mutual =
            |id: &NodeId| self.last_report(*id).is_some_and(|links| links.connected.contains_key(&self.own));
        let dials_this = |id: &NodeId| {
            self.last_report(*id).and_then(|links| links.connected.get(&self.own)).is_some_and(|own| own.is_dialed)
        };
        let has_strangers = self.members.keys().any(|id| !is_hub(id) && !dials_this(id));
        let is_useful = |id: &NodeId| match self.last_report(*id) {
            Some(links) if needs_dial_back => (links.is_relay && is_hub(id)) || links.undialable.contains(&self.own),
            Some(links) => has_strangers && links.is_relay && is_hub(id) && is_mutual(id),
            None => needs_dial_back && is_hub(id) && !self.is_up(*id),
        };
        let dialed = self
            .probed_remote_gateways()
            .copied()
            .filter(|id| paths(*id).is_some_and(|paths| paths.first_dial_hop().is_some()));
        let (hubs, others): (Vec<_>, Vec<_>) = dialed.filter(is_useful).partition(is_hub);
        hubs.into_iter().chain(others).take(ATTACHMENTS_MAX).collect()
    }

    /// Returns the addresses at which the local cluster's data planes reach gateway `id`. `controls` are the control
    /// ports of the local gateways, which can forward sessions to it.
    #[must_use]
    pub fn dial_targets(
        &self,
        id: NodeId,
        paths: &Paths,
        sidecars: SidecarPath,
        controls: &[(NodeId, SocketAddr)],
    ) -> DialTargets {
        let hears = |sibling: NodeId| {
            self.is_up(sibling) && self.last_report(sibling).is_some_and(|links| !links.absent.contains(&id))
        };
        let own = controls.iter().filter(|(gateway, _)| *gateway == self.own || hears(*gateway));
        let own = distinct_addresses(own.map(|(_, control)| *control), STANDBY_PATHS_MAX);
        let by_itself = |paths: &[GatewayPath]| {
            distinct_addresses(
                paths.iter().filter_map(GatewayPath::address).filter(|_| sidecars != SidecarPath::Gateway),
                PREFERRED_PATHS_MAX,
            )
        };
        let addresses = by_itself(&paths.preferred);
        let standby = by_itself(&paths.standby);
        if addresses.is_empty() {
            let (addresses, fallbacks) = if own.is_empty() { (standby, own) } else { (own, standby) };
            return DialTargets { addresses, fallbacks, is_indirect: true, is_refusing: false };
        }
        let own = own.into_iter().filter(|_| sidecars == SidecarPath::Auto);
        let standby = standby.into_iter().filter(|address| !addresses.contains(address)).take(STANDBY_PATHS_MAX / 2);
        let fallbacks = distinct_addresses(standby.chain(own), STANDBY_PATHS_MAX);
        DialTargets { addresses, fallbacks, is_indirect: paths.first_dial_hop().is_none(), is_refusing: false }
    }
}

/// Returns the first `limit` distinct addresses.
fn distinct_addresses(addresses: impl Iterator<Item = SocketAddr>, limit: usize) -> Vec<SocketAddr> {
    let mut seen = BTreeSet::new();
    addresses.filter(|address| seen.insert(*address)).take(limit).collect()
}

#[cfg(test)]
mod tests;
