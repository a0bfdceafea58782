//! The task that selects the gateways to watch, finds paths to all gateways, and applies the paths to channels and data
//! planes.

mod publish;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::RegistryStatus;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::dial::Dialer;
use isthmus_model::decision::paths::{Hop, PathObservations, Probe, SidecarPath};
use isthmus_model::decision::watches::{HubCoverage, WatchCandidate, WatchInputs};
use isthmus_model::health::{PeerHealth, PeerReachability, PeerTable, Reach, WatchTerms};
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{Contact, NodeId};
use isthmus_model::value::time::UnixMillis;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::attachments::Attachments;
use super::peer::{ChannelPath, ProbedPeer, Prober};
use super::resolver::GatewayResolver;
use super::watchers::{OneWayClusters, WatcherStreams, requested_terms};
use super::{
    Attacher, GatewayConnector, HealthSource, PathSettings, PathTable, Relay, hub_reports, publish_if_changed,
};
use crate::sidecars::SidecarSources;

/// The delay between two rounds of path selection, so that a burst of changes causes only one round. A round takes
/// about 15 µs per member.
const ROUND_DELAY_PER_MEMBER: Duration = Duration::from_millis(1);
const ROUND_DELAY_MIN: Duration = Duration::from_millis(10);
const ROUND_DELAY_MAX: Duration = Duration::from_millis(250);

/// The polling interval, as a multiple of the round delay, for inputs without change notifications: round-trip times,
/// announced addresses and timers.
const POLL_INTERVAL_FACTOR: u32 = 25;

/// The maximum polling interval while calls, votes or a relay attachment depend on the polled inputs.
const URGENT_POLL_INTERVAL_MAX: Duration = Duration::from_secs(1);

/// How long all health watches use fast heartbeats after another gateway of this cluster goes down.
const SIBLING_LOSS_ALERT_DURATION: Duration = Duration::from_secs(10);

/// The round-trip time assumed for a dial-back path until it is measured.
const DIAL_BACK_RTT_DEFAULT: Duration = Duration::from_millis(1_500);

/// The identity and state of the local gateway, as the path finder needs them.
pub(crate) struct FinderInputs {
    pub(crate) own: NodeId,
    pub(crate) cluster: ClusterName,
    pub(crate) data: DataDir,
    pub(crate) dialer: Dialer,
    pub(crate) registry: watch::Receiver<Arc<Registry>>,
    pub(crate) status: watch::Receiver<RegistryStatus>,
    pub(crate) health: watch::Receiver<Arc<PeerTable>>,
    pub(crate) sources: SidecarSources,
}

pub(crate) struct PathFinder {
    inputs: FinderInputs,
    settings: PathSettings,
    relay: Relay,
    prober: Prober,
    attachments: Attachments,
    one_way_clusters: OneWayClusters,
    state: PathTable,
    started_at: Instant,
    /// The other gateways, and the registry that they were read from.
    members: Arc<BTreeMap<NodeId, Contact>>,
    last_registry: Option<Arc<Registry>>,
    /// The gateway contacts stored in the data directory, used until the registry is available.
    seeds: BTreeMap<NodeId, Contact>,
    peers: BTreeMap<NodeId, ProbedPeer>,
    watched: BTreeMap<NodeId, WatchTerms>,
    /// The health streams that other gateways had open to this gateway in the last round.
    streams: WatcherStreams,
}

impl PathFinder {
    pub(crate) fn new(
        inputs: FinderInputs,
        settings: PathSettings,
        (connector, relay, attacher): (GatewayConnector, Relay, Attacher),
        state: PathTable,
    ) -> Self {
        let seeds = inputs.data.read_json(&inputs.data.seeds_path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the seeds file; it will be rewritten from the registry");
            None
        });
        let (cluster, wake_finder) = (inputs.cluster.clone(), state.0.wake_finder.clone());
        let resolver = GatewayResolver::new(connector.allows_loopback, wake_finder.clone());
        let prober = Prober { cluster, dialer: inputs.dialer.clone(), connector, resolver, wake_finder };
        let attachments = Attachments::new(attacher, &inputs.data);
        let (one_way_clusters, members, last_registry, peers, watched, streams) = Default::default();
        Self {
            inputs,
            settings,
            relay,
            prober,
            attachments,
            one_way_clusters,
            state,
            started_at: Instant::now(),
            members,
            last_registry,
            seeds: seeds.unwrap_or_default(),
            peers,
            watched,
            streams,
        }
    }

    /// Repeats path selection whenever an input changes or the polling interval ends. Never returns.
    pub(crate) async fn run(mut self) {
        let (mut attached, mut demand, mut watchers) =
            (self.relay.watch_attachments(), self.state.0.demand.subscribe(), self.state.watchers().0.subscribe());
        loop {
            let RegistryStatus { leader, voters, .. } = self.inputs.status.borrow().clone();
            let known = self.inputs.registry.borrow().clone();
            watchers.mark_unchanged();
            self.run_round(leader, &voters);
            let pause = (ROUND_DELAY_PER_MEMBER * self.members.len() as u32).clamp(ROUND_DELAY_MIN, ROUND_DELAY_MAX);
            let is_urgent =
                self.attachments.is_attach_pending() || self.peers.values().any(|peer| peer.link.is_urgent());
            let interval =
                (pause * POLL_INTERVAL_FACTOR).min(if is_urgent { URGENT_POLL_INTERVAL_MAX } else { Duration::MAX });
            sleep(pause).await;
            let FinderInputs { registry, health, status, .. } = &mut self.inputs;
            tokio::select! {
                Ok(_) = registry.wait_for(|now| !now.nodes().ptr_eq(known.nodes()) || now.roles() != known.roles()) => {}
                Ok(()) = health.changed() => {}
                Ok(_) = status.wait_for(|status| status.leader != leader || status.voters != voters) => {}
                Ok(()) = attached.changed() => {}
                Ok(()) = demand.changed() => {}
                Ok(()) = watchers.changed() => {}
                () = self.state.0.wake_finder.notified() => {}
                () = sleep(interval) => {}
            }
        }
    }

    fn run_round(&mut self, leader: Option<NodeId>, voters: &[NodeId]) {
        let (registry, health) =
            (self.inputs.registry.borrow().clone(), self.inputs.health.borrow_and_update().clone());
        let (own, attached) = (self.inputs.own, &self.relay.attached_gateways());
        let has_registry = !registry.predates_node(own);
        self.refresh_members(&registry);
        self.apply_hub_reports(&registry, &health);
        let watchers = self.refresh_watchers();
        let probes = &self.probe_peers(&health, |id| !has_registry || attached.contains(&id));
        let (cluster, members, avoided) =
            (&self.inputs.cluster.clone(), &*self.members.clone(), &self.avoided_relays(&health));
        let seen = PathObservations { own, cluster, members, peers: &health, probes, attached, avoided };
        let moves = self.update_paths(&seen);
        let is_missed = !has_registry || seen.needs_dial_back(self.attachments.needs_relays());
        self.attachments.record_dialability(self.settings.may_use_relays && is_missed, self.settings.has_no_address);
        let (watched, depends_on_relays) =
            self.choose_watches(&seen, &registry, (leader, voters), &watchers).unwrap_or_else(|| {
                (
                    members
                        .keys()
                        .map(|id| (*id, WatchTerms { is_fast: true, is_hub: true, ..WatchTerms::default() }))
                        .collect(),
                    false,
                )
            });
        if std::mem::replace(&mut self.watched, watched) != self.watched {
            // Trigger another round, which starts and stops probes for the changed set of watched gateways.
            self.state.0.wake_finder.notify_one();
        }
        let owes_stream = |(id, watch): (&NodeId, &WatchTerms)| {
            let peer = health.get(id).filter(|peer| peer.has_health_stream())?;
            let tries = watch.is_hub || peer.is_outdated() || peer.links.as_ref()?.undialable.contains(&own);
            members.get(id).map(|member| &member.cluster).filter(|other| tries && *other != cluster)
        };
        self.one_way_clusters.update(self.watched.iter().filter_map(owes_stream).collect(), &self.streams);
        // Publish before rerouting channels and attaching to relays, because both read the report.
        self.publish_paths(&seen, &registry, &watchers);
        let may_attach = self.settings.may_use_relays || self.settings.has_no_address;
        let relays = seen
            .peers_to_attach_to(self.attachments.needs_relays(), &self.watched, |id| Some(&self.peers.get(&id)?.paths));
        let relays =
            relays.into_iter().filter(|_| may_attach).filter_map(|id| Some((id, self.peers.get(&id)?.address())));
        // Fast heartbeats make the relay request spare connections, so wait for its first health report before sending
        // them: all guests may start at once.
        let needs_haste = |relay: &PeerHealth| relay.reach == Reach::Down || relay.is_outdated();
        let is_quiet = |id| has_registry && !depends_on_relays && !health.get(&id).is_some_and(needs_haste);
        self.attachments.reconcile(relays.collect(), is_quiet, &self.state);
        moves.into_iter().for_each(|(id, way)| self.reroute_channel(id, &way));
        self.publish_sources(has_registry);
    }

    fn apply_hub_reports(&mut self, registry: &Registry, health: &PeerTable) {
        let (mut reports, now) = (Vec::<(NodeId, (NodeId, &PeerReachability))>::new(), SystemTime::now().into());
        for (witness, peer) in self
            .watched
            .iter()
            .filter(|(_, watch)| watch.is_hub)
            .filter_map(|(id, _)| health.get_key_value(id))
            .filter(|(_, peer)| peer.has_health_stream())
        {
            reports.extend(
                peer.links.iter().flat_map(|links| &links.connected).map(|(id, heard)| (*id, (*witness, heard))),
            );
        }
        reports.sort_by_key(|(id, _)| *id);
        let (ids, reports): (Vec<_>, Vec<_>) = reports.into_iter().unzip();
        for (id, peer) in &mut self.peers {
            let own = ids.partition_point(|other| other < id)..ids.partition_point(|other| other <= id);
            if peer.hub_reports.update(*id, &reports[own], registry, now) {
                peer.link.wake();
            }
        }
    }

    /// Returns the other gateways' watches of this gateway. Wakes the link to a peer that opened a new stream, because
    /// the peer may have restarted or regained its network.
    fn refresh_watchers(&mut self) -> BTreeMap<NodeId, WatchTerms> {
        let before = std::mem::replace(&mut self.streams, self.state.watchers().0.borrow().clone());
        let watch = |(id, peer): (&NodeId, &ProbedPeer)| {
            let name = (peer.contact.cluster.clone(), peer.contact.gateway.clone());
            let terms = self.streams.get(&name)?;
            if before.get(&name).is_none_or(|known| !known.same_channel(terms)) {
                peer.link.wake();
            }
            Some((*id, requested_terms(terms)))
        };
        self.peers.iter().filter_map(watch).collect()
    }

    /// Probes the watched gateways, and returns the results. `may_be_behind_nat` is used for gateways about which no
    /// hub reports.
    fn probe_peers(
        &mut self,
        health: &PeerTable,
        may_be_behind_nat: impl Fn(NodeId) -> bool,
    ) -> BTreeMap<NodeId, Vec<Probe>> {
        let mut probes = BTreeMap::new();
        for (id, peer) in &mut self.peers {
            if !self.watched.contains_key(id) {
                peer.stop_probes(&self.prober.dialer);
                continue;
            }
            let reach = match (health.get(id), peer.trial_time_left()) {
                (Some(known), _) if known.heard_through.is_none() => known.reach,
                (Some(_), Some(Duration::ZERO)) => Reach::Down,
                // Keep the fallback paths until a health stream has confirmed that the direct path works.
                (Some(_), Some(_)) => continue,
                _ => Reach::Unknown,
            };
            let is_doubted = peer.hub_reports.is_dialed.map_or_else(|| may_be_behind_nat(*id), |is_dialed| !is_dialed);
            probes.insert(*id, peer.probe(&mut self.prober, reach, is_doubted));
        }
        self.prober.resolver.evict_unused();
        probes
    }

    fn avoided_relays(&mut self, health: &PeerTable) -> BTreeSet<(NodeId, NodeId)> {
        let (own, mut avoided) = (self.inputs.own, BTreeSet::new());
        for (id, peer) in &mut self.peers {
            let last = peer.link.round_trip().median().unwrap_or(DIAL_BACK_RTT_DEFAULT);
            let beyond = |relay: &PeerHealth| relay.links.as_ref()?.relay_round_trip(*id);
            let through = |relay| {
                health.get(&relay).map_or(last, |relay| relay.round_trip.into_iter().chain(beyond(relay)).sum())
            };
            let is_awaited =
                self.watched.contains_key(id) && !health.get(id).is_some_and(PeerHealth::has_health_stream);
            avoided.extend(peer.avoided_relays(own, is_awaited, &through).map(|relay| (*id, relay)));
        }
        avoided
    }

    /// Stores the selected paths of each gateway, and returns the channels that must be rerouted.
    fn update_paths(&mut self, seen: &PathObservations<'_>) -> Vec<(NodeId, ChannelPath)> {
        // Do not assume unprobed direct paths if this gateway forwards sidecars' sessions, because forwarding tries one
        // path at a time.
        let dials_freely = self.settings.sidecars != SidecarPath::Gateway
            && !self.peers.values().any(|peer| matches!(peer.paths.first_dial_hop(), Some(Hop::Proxy(_))));
        let (chosen, relayed) = (seen.choose_paths(|id| Some(&self.peers.get(&id)?.paths)), seen.reachable_via_relay());
        let adopt = |(id, paths)| {
            let (peer, is_probed) = (self.peers.get_mut(&id)?, seen.probes.contains_key(&id));
            let is_heard = is_probed && seen.peers.get(&id).is_some_and(PeerHealth::has_health_stream);
            peer.record_dialability(is_heard.then(|| seen.all_probes_failed(id)));
            let is_direct = dials_freely && peer.is_likely_dialable();
            peer.needs_no_probe = is_direct || relayed.contains(&id);
            Some((id, peer.set_paths(if is_probed { paths } else { peer.unprobed_paths(paths, is_direct) })?))
        };
        chosen.into_iter().filter_map(adopt).collect()
    }

    /// Returns the gateways whose health to monitor, and whether inbound calls arrive through relays. `None` until this
    /// gateway has received the registry.
    fn choose_watches(
        &mut self,
        seen: &PathObservations<'_>,
        registry: &Registry,
        (leader, voters): (Option<NodeId>, &[NodeId]),
        watchers: &BTreeMap<NodeId, WatchTerms>,
    ) -> Option<(BTreeMap<NodeId, WatchTerms>, bool)> {
        let locality =
            (!registry.predates_node(seen.own)).then(|| registry.nodes().get(&seen.own).map(|node| &node.locality))?;
        let (unknown, size, started_at) = (PeerHealth::default(), self.peers.len(), self.started_at);
        let has_hub = self.peers.values().any(|peer| peer.hub_reports.latest.is_some());
        let member = |id, cluster, proximity| WatchCandidate {
            id,
            cluster,
            proximity,
            role: registry.role_of(cluster),
            is_voter: voters.contains(&id),
            health: seen.peers.get(&id).unwrap_or(&unknown),
            hub_coverage: HubCoverage::Sufficient,
            is_dialable: None,
            all_probes_failed: seen.all_probes_failed(id),
            inbound_watch: watchers.get(&id).copied(),
            is_attached: seen.attached.contains(&id),
            was_watched: self.watched.contains_key(&id),
        };
        let other = |(id, peer): (&NodeId, &mut ProbedPeer)| {
            let node = registry.nodes().get(id)?;
            let known = member(
                *id,
                &node.cluster,
                locality.map_or(Proximity::OtherRegion, |own| own.proximity(&node.locality)),
            );
            let is_newcomer = has_hub && known.health.heard_at.is_none();
            let grace = |since| peer.link.jitter(hub_reports::grace_period(size, since - started_at, is_newcomer));
            let hearsay = peer.hub_reports.evaluate(peer.needs_no_probe, known.was_watched, grace);
            Some(WatchCandidate {
                hub_coverage: if peer.hints.is_empty() { hearsay } else { HubCoverage::Insufficient },
                is_dialable: peer.is_dialable,
                ..known
            })
        };
        let (others, now) =
            (&Vec::from_iter(self.peers.iter_mut().filter_map(other)), UnixMillis::from(SystemTime::now()));
        let is_lost = |health: &PeerHealth| {
            health.reach == Reach::Down && health.heard_at.is_some_and(|at| now.since(at) < SIBLING_LOSS_ALERT_DURATION)
        };
        let demand = self.state.0.demand.borrow().clone();
        let situation = WatchInputs {
            own: &member(seen.own, seen.cluster, Proximity::SameCluster),
            others,
            leader,
            demand: &demand,
            needs_dial_back: self.attachments.needs_relays(),
            has_lost_sibling: others.iter().any(|other| other.cluster == seen.cluster && is_lost(other.health)),
        };
        Some((situation.choose_watches(), situation.depends_on_relays()))
    }

    fn publish_sources(&self, has_registry: bool) {
        let source = |(id, peer): (&NodeId, &ProbedPeer)| {
            let watch = self.watched.get(id).copied();
            peer.link.set_urgent(watch.is_some_and(|watch| watch.is_fast));
            let hub = || {
                peer.hub_reports
                    .latest
                    .clone()
                    .map_or(HealthSource::None, |(hub, summary)| HealthSource::Hub(hub, summary))
            };
            has_registry.then(|| (*id, watch.map_or_else(hub, HealthSource::Stream)))
        };
        publish_if_changed(&self.state.0.sources, self.peers.iter().filter_map(source).collect());
    }

    /// Updates the members from the registry, or from the seeds until the registry is available. Also applies the
    /// operator's address hints.
    fn refresh_members(&mut self, registry: &Arc<Registry>) {
        let last = self.last_registry.replace(registry.clone());
        if last.is_none_or(|last| !last.nodes().ptr_eq(registry.nodes())) {
            let mut members = match registry.predates_node(self.inputs.own) {
                true => self.seeds_with_join_peers(),
                false => registry.members().map(|(id, node)| (*id, node.contact())).collect(),
            };
            members.remove(&self.inputs.own);
            self.members = Arc::new(members);
            self.peers.retain(|id, _| self.members.contains_key(id));
            for (id, contact) in &*self.members {
                let peer = self
                    .peers
                    .entry(*id)
                    .or_insert_with(|| ProbedPeer::new(Arc::new(contact.clone()), &self.inputs.dialer));
                if *peer.contact != *contact {
                    peer.update_contact(contact.clone(), &self.inputs.dialer);
                }
            }
            let is_member = |cluster: &_| self.members.values().any(|member| member.cluster == *cluster);
            self.attachments.attacher().retain_clusters(is_member);
            self.save_seeds(registry);
        }
        for (cluster, hosts) in self.state.take_hints() {
            let meant = self.peers.values_mut().filter(|peer| peer.contact.cluster == cluster);
            meant.for_each(|peer| peer.hints.clone_from(&hosts));
        }
    }

    /// Returns the seeds, extended by the `join.peers` addresses that no seed advertises. A load balancer can forward a
    /// join before the gateways behind it know its address. The TLS handshake shows which seed an address belongs to.
    fn seeds_with_join_peers(&self) -> BTreeMap<NodeId, Contact> {
        let unknown =
            self.settings.join_peers.iter().filter(|host| self.seeds.values().all(|seed| !seed.hosts.contains(host)));
        let mut seeds = self.seeds.clone();
        for seed in seeds.values_mut().filter(|seed| seed.cluster != self.inputs.cluster) {
            seed.hosts.extend(unknown.clone().cloned());
        }
        seeds
    }

    /// Saves the seeds to disk, for a start after `isthmus registry discard`.
    fn save_seeds(&mut self, registry: &Registry) {
        let seeds = registry.seed_contacts(self.inputs.own);
        if !registry.predates_node(self.inputs.own) && seeds != self.seeds {
            if let Err(error) = self.inputs.data.write_json(&self.inputs.data.seeds_path(), &seeds) {
                tracing::warn!(%error, "cannot save the other gateways' addresses to the seeds file");
            }
            self.seeds = seeds;
        }
    }
}
