//! The task that finds the paths to all other gateways, and puts them to use.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_config::GatewayConfig;
use isthmus_federation::Handle;
use isthmus_federation::data_dir::{DataDir, DataDirError};
use isthmus_federation::member::Member;
use isthmus_federation::route::{Connect, Route};
use isthmus_model::decision::paths::{Observations, Path, Probe, SidecarPath};
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{Contact, NodeId};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::attachments::Attachments;
use super::peer::{Peer, Prober, Way};
use super::resolver::Resolver;
use super::{Attacher, Connector, PathState, PeerPaths, Relay, Report, publish};
use crate::sidecars::SidecarSources;

/// The least pause between two rounds, so that a burst of changes costs one, and the further time after which round trips,
/// announced addresses and timers are read, which have no event of their own.
const PAUSES: [Duration; 2] = [Duration::from_millis(10), Duration::from_millis(250)];
/// The pauses in a large federation, where a round costs more.
const LARGE_PAUSES: [Duration; 2] = [Duration::from_millis(200), Duration::from_secs(1)];
/// The most gateways of a federation whose paths through relays are not quiet. Their heartbeats grow with the square of their
/// number, and all pass the relays.
const QUIET_ABOVE: usize = 12;
/// How long a gateway that has joined waits for the registry before that is a problem.
const STRANDED_AFTER: Duration = Duration::from_secs(8);

/// The settings for indirect paths, with their defaults filled in.
#[derive(Clone, Copy)]
pub(crate) struct Settings {
    relays: bool,
    is_relayed: bool,
    has_no_address: bool,
    pub(super) sidecars: SidecarPath,
    /// Whether the cluster has joined with version 0.3.0 or later. An upgrade opens no way past a firewall.
    pub(crate) is_new: bool,
    /// The address at which the cluster's data planes reach the control port. Unspecified if only their connections tell.
    control: SocketAddr,
}

impl Settings {
    /// `control` is the bound address of the control port.
    pub(crate) fn new(config: &GatewayConfig, data: &DataDir, control: SocketAddr) -> Result<Self, DataDirError> {
        let is_new = data.is_new_installation()?;
        Ok(Self {
            relays: config.east_west.relay,
            is_relayed: config.east_west.relayed.unwrap_or(is_new),
            has_no_address: config.has_no_address(),
            sidecars: config.east_west.sidecars.unwrap_or(if is_new { SidecarPath::Auto } else { SidecarPath::Direct }),
            is_new,
            control: config.control_contact().unwrap_or(control),
        })
    }
}

pub(crate) struct Finder {
    own: NodeId,
    settings: Settings,
    data: DataDir,
    registry: watch::Receiver<Arc<Registry>>,
    health: watch::Receiver<Arc<PeerTable>>,
    sources: SidecarSources,
    relay: Relay,
    prober: Prober,
    attachments: Attachments,
    state: PathState,
    started_at: Instant,
    /// The other gateways, and the registry that they were read from.
    members: BTreeMap<NodeId, Contact>,
    read_from: Option<Arc<Registry>>,
    /// The seeds in the data directory.
    seeds: BTreeMap<NodeId, Contact>,
    peers: BTreeMap<NodeId, Peer>,
}

impl Finder {
    pub(crate) fn new(
        (member, handle): (&Member, &Handle),
        settings: Settings,
        (health, sources): (watch::Receiver<Arc<PeerTable>>, SidecarSources),
        (connector, relay, attacher): (Connector, Relay, Attacher),
        state: PathState,
    ) -> Self {
        let seeds = member.data.read_json(&member.data.seeds_path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "the file is left out, and written again from the registry");
            None
        });
        let (cluster, news) = (member.name.cluster.clone(), state.0.news.clone());
        let resolver = Resolver::new(connector.allows_loopback, news.clone());
        Self {
            own: member.node,
            settings,
            data: member.data.clone(),
            registry: handle.registry(),
            health,
            sources,
            relay,
            prober: Prober { cluster, dialer: handle.dialer().clone(), connector, resolver, news },
            attachments: Attachments::new(attacher),
            state,
            started_at: Instant::now(),
            members: BTreeMap::new(),
            read_from: None,
            seeds: seeds.unwrap_or_default(),
            peers: BTreeMap::new(),
        }
    }

    /// Runs for ever.
    pub(crate) async fn run(mut self) {
        loop {
            self.round();
            let [pause, interval] = if self.is_large() { LARGE_PAUSES } else { PAUSES };
            sleep(pause).await;
            tokio::select! {
                Ok(()) = self.registry.changed() => {}
                Ok(()) = self.health.changed() => {}
                () = self.state.0.news.notified() => {}
                () = sleep(interval) => {}
            }
        }
    }

    fn is_large(&self) -> bool {
        self.members.len() >= QUIET_ABOVE
    }

    fn round(&mut self) {
        let (registry, health) = (self.registry.borrow_and_update().clone(), self.health.borrow_and_update().clone());
        let (attached, has_registry) = (self.relay.attached(), !registry.predates(self.own));
        self.follow_members(&registry);
        let reach = |id: &NodeId| health.get(id).map(|peer| peer.reach).unwrap_or_default();
        let is_doubted = |id: &NodeId| {
            let mut links = health.values().filter_map(|peer| peer.links.as_ref());
            !has_registry || attached.contains(id) || links.any(|links| links.attached.contains_key(id))
        };
        let probe = |(id, peer): (&NodeId, &mut Peer)| {
            (*id, peer.probe(&mut self.prober, reach(id), reach(id) == Reach::Unknown && is_doubted(id)))
        };
        let probes: BTreeMap<NodeId, Vec<Probe>> = self.peers.iter_mut().map(probe).collect();
        self.prober.resolver.sweep();
        let (own, cluster, members) = (self.own, &self.prober.cluster, &self.members);
        let peers = self.peers.iter_mut();
        let avoided = peers.flat_map(|(id, peer)| peer.avoided_relays(own, reach(id)).map(|relay| (*id, relay)));
        let (probes, attached, avoided) = (&probes, &attached, &avoided.collect());
        let seen = Observations { own, cluster, members, peers: &health, probes, attached, avoided };
        let chosen = seen.choose(|id| Some(&self.peers.get(&id)?.paths));
        let is_large = self.is_large();
        let moves =
            chosen.into_iter().filter_map(|(id, paths)| Some((id, self.peers.get_mut(&id)?.adopt(paths, is_large)?)));
        let moves: Vec<_> = moves.collect();
        let is_missed = !has_registry || seen.is_missed(self.attachments.is_attached());
        self.attachments.note(self.settings.is_relayed && is_missed, self.settings.has_no_address);
        // Before the channels move and attach: both read the report.
        self.publish(&seen, &registry);
        let relays = seen.attachments(|id| Some(&self.peers.get(&id)?.paths));
        let relays = relays.into_iter().filter_map(|id| Some((id, self.peers.get(&id)?.address())));
        self.attachments.keep(relays.collect(), &self.state);
        moves.into_iter().for_each(|(id, way)| self.move_channel(id, &way));
    }

    /// Takes the members from the registry, or from the seeds until there is one, and an operator's hints.
    fn follow_members(&mut self, registry: &Arc<Registry>) {
        let last = self.read_from.replace(registry.clone());
        if last.is_none_or(|last| !last.nodes().ptr_eq(registry.nodes())) {
            self.members = match registry.predates(self.own) {
                true => self.seeds.clone(),
                false => registry.members().map(|(id, node)| (*id, node.contact())).collect(),
            };
            self.members.remove(&self.own);
            self.peers.retain(|id, _| self.members.contains_key(id));
            for (id, contact) in &self.members {
                let peer = self.peers.entry(*id).or_insert_with(|| Peer::new(Arc::new(contact.clone())));
                if *peer.contact != *contact {
                    (peer.contact, peer.hints) = (Arc::new(contact.clone()), Vec::new());
                }
            }
            let is_member = |cluster: &_| self.members.values().any(|member| member.cluster == *cluster);
            self.attachments.attacher().retain_clusters(is_member);
            self.keep_seeds(registry);
        }
        for (cluster, hosts) in self.state.take_hints() {
            let meant = self.peers.values_mut().filter(|peer| peer.contact.cluster == cluster);
            meant.for_each(|peer| peer.hints.clone_from(&hosts));
        }
    }

    /// Writes the seeds down, for a start after `isthmus registry discard`.
    fn keep_seeds(&mut self, registry: &Registry) {
        let seeds = registry.seeds(self.own);
        if !registry.predates(self.own) && seeds != self.seeds {
            if let Err(error) = self.data.write_json(&self.data.seeds_path(), &seeds) {
                tracing::warn!(%error, "the other gateways' addresses could not be written down");
            }
            self.seeds = seeds;
        }
    }

    fn publish(&self, seen: &Observations<'_>, registry: &Registry) {
        let Settings { relays, is_relayed, sidecars, mut control, .. } = self.settings;
        if control.ip().is_unspecified() {
            control.set_ip(self.sources.own_address());
        }
        let is_up = |id: &NodeId| seen.peers.get(id).is_some_and(|peer| peer.reach == Reach::Up);
        let peers = self.peers.iter().map(|(id, peer)| {
            let (contact, paths, failures) = (peer.contact.clone(), peer.paths.clone(), peer.failures.clone());
            let heard_by = if is_up(id) { None } else { seen.heard_by(*id) };
            (
                *id,
                PeerPaths { contact, paths, current: peer.current(), is_dialed: peer.is_dialed(), failures, heard_by },
            )
        });
        let is_stranded = registry.predates(self.own) && self.started_at.elapsed() >= STRANDED_AFTER;
        if is_stranded && !self.state.report().is_stranded {
            tracing::warn!("the registry has not reached this gateway: `isthmus problem list` says why");
        }
        let report = Report { peers: peers.collect(), attachments: self.attachments.report(), is_relayed, is_stranded };
        publish(&self.state.0.report, report);
        publish(&self.state.0.links, seen.links(relays && !registry.is_untrusted(seen.cluster), &self.state.links()));

        let own = (!*self.state.0.is_withdrawn.borrow()).then_some((self.own, control));
        let siblings = registry.members().filter(|(id, node)| **id != self.own && node.cluster == *seen.cluster);
        let controls: Vec<_> =
            own.into_iter().chain(siblings.filter_map(|(id, node)| Some((*id, node.control?)))).collect();
        let targets = self.peers.iter().filter(|(_, peer)| peer.contact.cluster != *seen.cluster).map(|(id, peer)| {
            // Without a path, requests still try the one that the channel tries.
            (*id, seen.dial_targets(*id, &peer.paths_or_current(), sidecars, &controls))
        });
        publish(&self.state.0.targets, targets.filter(|(_, targets)| !targets.addresses.is_empty()).collect());
    }

    fn move_channel(&self, id: NodeId, Way { path, is_usual, is_quiet }: &Way) {
        let Some(peer) = self.peers.get(&id) else { return };
        let route = match path {
            Path::Dial(_) if *is_usual => None,
            Path::Dial(hop) => {
                let (connect, host) = self.prober.connector.of_hop(hop);
                Some(Route::new(connect, host))
            }
            Path::Relay(_, hop) => {
                let (connect, host) = self.prober.connector.of_hop(hop);
                Some(Route::relayed(connect, host).quiet(*is_quiet))
            }
            Path::DialBack => {
                let relay = self.relay.clone();
                let connect = Connect::from_fn(move |_, _| {
                    let relay = relay.clone();
                    async move { relay.open(id).await }
                });
                Some(Route::relayed(connect, self.settings.control))
            }
        };
        if route.is_some() {
            let (Contact { cluster, gateway, .. }, path) = (&*peer.contact, self.state.report().describe(path));
            tracing::info!(%cluster, %gateway, path, "the path to a gateway has changed");
        }
        self.prober.dialer.set_route(&peer.address(), route);
    }
}
