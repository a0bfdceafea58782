//! Describes for operators the paths to other gateways, and why a gateway has no path.

mod relays;

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::Problem;
use isthmus_model::health::{PeerHealth, Reach};
use isthmus_model::links::paths::GatewayPath;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::NodeId;

pub(super) use self::relays::RelayDependencies;
use super::GatewaySnapshot;

/// The most addresses or relays that one problem lists.
const ITEMS_PER_PROBLEM_MAX: usize = 8;

fn format_list(all: impl Iterator<Item = String>) -> String {
    all.collect::<BTreeSet<_>>().into_iter().take(ITEMS_PER_PROBLEM_MAX).collect::<Vec<_>>().join(", ")
}

impl GatewaySnapshot {
    /// The path to a gateway that is up, such as "direct" or "through us-east".
    pub(super) fn path_to(&self, id: NodeId) -> Option<String> {
        let peer = self.paths.peers.get(&id).filter(|_| self.reach_of(id) == Reach::Up)?;
        Some(self.paths.describe(&peer.current))
    }

    /// The paths that requests take to a cluster.
    pub(crate) fn paths_to(&self, cluster: &str) -> Option<String> {
        let gateways = self.paths.peers.iter().filter(|(_, peer)| peer.contact.cluster.as_str() == cluster);
        let up = gateways.filter(|(id, _)| self.reach_of(**id) == Reach::Up);
        let paths = format_list(up.flat_map(|(_, peer)| &peer.paths.preferred).map(|path| self.paths.describe(path)));
        (!paths.is_empty()).then_some(paths)
    }

    /// The paths to each cluster whose health stream reaches this gateway.
    pub(crate) fn paths_in_use(&self) -> BTreeMap<&ClusterName, BTreeSet<String>> {
        let mut paths: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
        for (_, peer) in
            self.paths.peers.iter().filter(|(id, _)| self.peers.get(*id).is_some_and(PeerHealth::has_health_stream))
        {
            paths.entry(&peer.contact.cluster).or_default().insert(self.paths.describe(&peer.current));
        }
        paths
    }

    /// Whether this gateway dials none of the gateways of another cluster.
    pub(super) fn is_undialed(&self, cluster: &ClusterName) -> bool {
        let mut gateways = self.paths.peers.values().filter(|peer| peer.contact.cluster == *cluster).peekable();
        gateways.peek().is_some() && gateways.all(|peer| !peer.is_dialed)
    }

    /// Returns the third cluster whose relays are this gateway's only way to `cluster`, if there is one.
    pub(crate) fn sole_relay_to(&self, cluster: &ClusterName) -> Option<&ClusterName> {
        let gateways = self.snapshot.clusters.get(cluster)?.gateways.keys();
        let live = gateways.filter(|id| self.reach_of(**id) != Reach::Down).filter_map(|id| self.paths.peers.get(id));
        let mut relays = live
            .flat_map(|peer| peer.paths.preferred.iter().chain(&peer.paths.standby))
            .map(|path| if let GatewayPath::Relay(relay, _) = path { self.cluster_of(*relay) } else { None });
        let first = relays.next()??;
        let is_third = first != cluster && *first != self.config.cluster;
        (is_third && relays.all(|relay| relay == Some(first))).then_some(first)
    }

    fn cluster_of(&self, id: NodeId) -> Option<&ClusterName> {
        Some(&self.paths.peers.get(&id)?.contact.cluster)
    }

    /// Describes the failing addresses of `gateways` with their errors, and whether a third gateway reaches any of
    /// them. The result is empty, or consists of sentences that each begin with a space.
    pub(super) fn describe_dial_failures(&self, gateways: &[NodeId]) -> String {
        let peers = || gateways.iter().filter_map(|id| self.paths.peers.get(id));
        let tried = format_list(peers().flat_map(|peer| peer.failures.iter().cloned()));
        let mut text = if tried.is_empty() { tried } else { format!(" Tried: {tried}.") };
        if let Some(other) = peers().find_map(|peer| self.cluster_of(peer.reachable_from?)) {
            text += &format!(
                " {other} reaches the gateway, but no relay leads there: set `east_west.relayed: true` on it, and \
                 `east_west.relay: true` in a cluster that both can dial."
            );
        }
        text
    }

    /// Returns a problem if the registry's leader has not reached this gateway since it joined, and for each cluster
    /// that cannot connect to it.
    pub(super) fn inbound_reachability_problems(&self) -> Vec<Problem> {
        // Peers refuse an expired or fenced gateway, however good the network is.
        if self.standing.is_expired(self.now) || self.is_fenced() {
            return Vec::new();
        }
        if !self.paths.is_registry_overdue && self.paths.one_way_clusters.is_empty() {
            return Vec::new();
        }
        let hosts = match self.registry.nodes().get(&self.status.node) {
            Some(own) => own.contact().hosts,
            None => self.config.advertised_hosts(self.config.listen.east_west),
        };
        let own = if hosts.is_empty() {
            "any address".to_owned()
        } else {
            format_list(hosts.iter().map(ToString::to_string))
        };
        let remedy = format!("check the load balancer, firewalls and `advertise`. {}", self.relay_advice());
        let why = format!("its gateways are reachable, but cannot connect to this gateway at {own}: {remedy}");
        let unreaching = self.paths.one_way_clusters.iter().map(|name| {
            let is_minor = self.registry.is_untrusted(name) || self.registry.terms_of(name).may_be_off;
            Problem::about(format!("cluster {name}"), if is_minor { "warning" } else { "error" }, &why)
        });
        let stranded = self.paths.is_registry_overdue.then(|| {
            let tried = self.describe_dial_failures(&Vec::from_iter(self.paths.peers.keys().copied()));
            let why = format!("this gateway has joined, but the leader has not reached it at {own}: {remedy}{tried}");
            Problem::about("registry".to_owned(), "error", &why)
        });
        stranded.into_iter().chain(unreaching).collect()
    }

    /// Explains why this gateway is not reachable through a relay either.
    fn relay_advice(&self) -> String {
        if !self.paths.may_use_relays {
            return format!("Behind NAT, {}.", self.advise_setting("east_west.relayed", true));
        }
        let relays = self.paths.attachments.iter().filter_map(|(id, failure)| {
            Some(format!("{} ({})", self.cluster_of(*id)?, failure.as_deref().unwrap_or("attached")))
        });
        match format_list(relays).as_str() {
            "" => "This gateway cannot dial any relay.".to_owned(),
            relays => {
                format!("Its relays are {relays}. They need `east_west.relay: true`, and callers need a path to one.")
            }
        }
    }
}
