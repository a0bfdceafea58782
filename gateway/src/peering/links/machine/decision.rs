//! The decision over all peers: from the hubs' reports to probes, from probes to paths, and from paths to watches.
//!
//! Watches in turn select the hubs and the probes. So the steps are repeated until a pass changes nothing. Only then do
//! watches end, so that an intermediate result closes no stream. The rules themselves are in [`isthmus_model::links::paths`] and
//! [`isthmus_model::links::watches`].

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_federation::timers::ROUND_TRIPS_PER_CALL;
use isthmus_model::health::{PeerHealth, PeerReachability, PeerTable, Reach, WatchTerms};
use isthmus_model::links::paths::{Hop, PathObservations, Paths, Probe, SidecarPath};
use isthmus_model::links::watches::{HubCoverage, WatchCandidate, WatchInputs};
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::registry::node::{NO_ADDRESS, NodeId};
use tokio::time::Instant;

use super::deadlines::Deadlines;
use super::hops::ProbeContext;
use super::hub_reports::grace_period;
use super::liveness::TableChange;
use super::peer::LinkedPeer;
use super::relay_need::InboundStatus;
use super::state::PeerLinkState;
use super::{LinkInputs, LinkMachine, MemberContacts, replace_if_changed};
use crate::peering::timers::{
    DIRECT_TRIAL_TIMEOUT, IDLE_LOOKUP_INTERVAL, QUIET_HEARTBEAT_MIN, RELAYED_ROUND_TRIP_DEFAULT,
    SIBLING_LOSS_ALERT_DURATION, URGENT_LOOKUP_INTERVAL,
};

/// The most passes of one decision. A new watch takes three: it is chosen, gets a path, and is confirmed.
const PASSES_MAX: usize = 4;

/// The terms on which a gateway without a registry probes its seeds.
const SEED_TERMS: WatchTerms = WatchTerms { is_fast: true, is_hub: true, is_calling: false, is_first_hub: false };

/// The evidence of one pass, which the model's rules read.
pub(super) struct PathEvidence {
    members: MemberContacts,
    table: PeerTable,
    probes: BTreeMap<NodeId, Vec<Probe>>,
    avoided: BTreeSet<(NodeId, NodeId)>,
}

impl PathEvidence {
    pub(super) fn observations<'a>(
        &'a self,
        own: NodeId,
        cluster: &'a ClusterName,
        inputs: &'a LinkInputs,
    ) -> PathObservations<'a> {
        let Self { members, table, probes, avoided } = self;
        PathObservations { own, cluster, members, peers: table, probes, attached: &inputs.attached, avoided }
    }
}

/// The result of the last pass.
pub(super) struct LinkDecision {
    pub(super) evidence: PathEvidence,
    /// Whether calls or votes reach this gateway through its relays.
    pub(super) depends_on_relays: bool,
    /// Whether another pass would change nothing.
    pub(super) is_settled: bool,
}

impl LinkMachine {
    pub(super) fn settle(&mut self, inputs: &LinkInputs, deadlines: &mut Deadlines) -> LinkDecision {
        self.apply_inputs(inputs);
        let mut decision = self.run_pass(inputs, deadlines);
        for _ in 1..PASSES_MAX {
            if decision.is_settled {
                break;
            }
            decision = self.run_pass(inputs, deadlines);
        }

        if self.has_registry(inputs) {
            decision.is_settled &= !self.leave_unwatched_peers_to_hubs();
        }
        self.adapt_to_forgetful_nat();
        decision
    }

    /// Shortens all quiet heartbeats once one watch has shown that this gateway's NAT forgets idle flows. Otherwise
    /// each new watch, in either direction, would call its peer down twice before it adapts.
    fn adapt_to_forgetful_nat(&mut self) {
        let has_lost_flows = self.has_forgetful_nat || self.peers.values().any(LinkedPeer::has_lost_dialed_flows);
        let is_forgetful = self.relay_need.is_needed && has_lost_flows;
        if replace_if_changed(&mut self.has_forgetful_nat, is_forgetful) && is_forgetful {
            tracing::info!(
                "this gateway's NAT forgets idle connections; heartbeats come every {QUIET_HEARTBEAT_MIN:?}"
            );
        }

        if is_forgetful {
            for watch in self.peers.values_mut().filter_map(|peer| peer.watch.as_mut()) {
                watch.quiet_heartbeat = QUIET_HEARTBEAT_MIN;
            }
        }
    }

    pub(super) fn has_registry(&self, inputs: &LinkInputs) -> bool {
        !inputs.registry.predates_node(self.own.id)
    }

    fn apply_inputs(&mut self, inputs: &LinkInputs) {
        self.records.protocols = inputs.protocols.clone();
        for (id, peer) in &mut self.peers {
            if let Some(hosts) = inputs.hints.get(&peer.contact.cluster) {
                peer.hops.hints.clone_from(hosts);
            }

            // A peer that opens a new stream may have restarted, or regained its network.
            let inbound_stream = inputs.inbound_streams.of(&peer.contact).map(|stream| stream.number);
            if replace_if_changed(&mut peer.inbound_stream, inbound_stream) && inbound_stream.is_some() {
                self.records.wake(*id);
            }

            // A peer that is up reports its own version. The voters know the versions of the others.
            let protocol = self.records.protocol_of(*id);
            if self.records.table.get(id).is_some_and(|known| known.reach != Reach::Up && known.protocol != protocol) {
                self.records.insert(*id, PeerHealth { protocol, ..self.records.health_of(*id) }, TableChange::News);
            }
        }
    }

    fn run_pass(&mut self, inputs: &LinkInputs, deadlines: &mut Deadlines) -> LinkDecision {
        self.read_hub_reports(inputs);
        let evidence = PathEvidence {
            members: self.members.clone(),
            table: self.records.table.clone(),
            probes: self.probe_watched_peers(inputs, deadlines),
            avoided: self.avoided_relays(deadlines),
        };
        let cluster = self.own.cluster.clone();
        let seen = evidence.observations(self.own.id, &cluster, inputs);
        let have_paths_changed = self.choose_paths(&seen, deadlines);

        let has_registry = self.has_registry(inputs);
        let is_missed = !has_registry || seen.needs_dial_back(self.relay_need.is_needed);
        let status = self.inbound_status(is_missed, deadlines.now());
        self.relay_need.update(status, self.own.settings.has_no_address, deadlines);

        let (watched, depends_on_relays) = match has_registry {
            true => self.choose_watches(&seen, inputs, deadlines),
            false => (self.peers.keys().map(|id| (*id, SEED_TERMS)).collect(), false),
        };
        let have_watches_changed = replace_if_changed(&mut self.watched, watched);
        let have_states_changed = has_registry && self.start_watches(deadlines);

        let is_settled = !have_paths_changed && !have_watches_changed && !have_states_changed;
        LinkDecision { evidence, depends_on_relays, is_settled }
    }

    /// Gives each peer the reports of this gateway's hubs about it.
    fn read_hub_reports(&mut self, inputs: &LinkInputs) {
        let table = self.records.table.clone();
        let mut reports: Vec<(NodeId, (NodeId, &PeerReachability))> = Vec::new();
        for (hub, _) in self.watched.iter().filter(|(_, terms)| terms.is_hub) {
            let links = table.get(hub).filter(|hub| hub.has_health_stream()).and_then(|hub| hub.links.as_ref());
            let connected = links.into_iter().flat_map(|links| &links.connected);
            reports.extend(connected.map(|(id, report)| (*id, (*hub, report))));
        }
        reports.sort_by_key(|(id, _)| *id);
        let (subjects, reports): (Vec<_>, Vec<_>) = reports.into_iter().unzip();

        for (id, peer) in &mut self.peers {
            let first = subjects.partition_point(|subject| subject < id);
            let end = subjects.partition_point(|subject| subject <= id);
            if peer.hub_reports.update(*id, &reports[first..end], &inputs.registry, inputs.date) {
                self.records.wake(*id);
            }
            peer.dialability.record_hub_reports(peer.hub_reports.is_dialed);
        }
    }

    /// Starts and stops probes, and returns their results.
    fn probe_watched_peers(&mut self, inputs: &LinkInputs, deadlines: &mut Deadlines) -> BTreeMap<NodeId, Vec<Probe>> {
        let has_registry = self.has_registry(inputs);
        let mut results = BTreeMap::new();
        for (id, peer) in &mut self.peers {
            let Some((terms, reach)) =
                self.watched.get(id).and_then(|terms| Some((terms, path_verdict(peer, deadlines)?)))
            else {
                peer.hops.probes.clear();
                continue;
            };

            let lookups = if terms.is_fast { URGENT_LOOKUP_INTERVAL } else { IDLE_LOOKUP_INTERVAL };
            let may_be_behind_nat = match peer.hub_reports.is_dialed {
                Some(is_dialed) => !is_dialed,
                None => !has_registry || inputs.attached.contains(id),
            };
            let context = ProbeContext {
                own: &self.own,
                contact: &peer.contact,
                route: &peer.route,
                reach,
                may_be_behind_nat,
                lookup_interval: peer.route.outage(deadlines.now()).map_or(lookups.max, |outage| lookups.delay(outage)),
                now: deadlines.now(),
            };
            results.insert(*id, peer.hops.probe(&context, &mut self.lookups));
        }
        results
    }

    /// Returns the pairs of a peer and a relay that does not deliver it.
    fn avoided_relays(&mut self, deadlines: &mut Deadlines) -> BTreeSet<(NodeId, NodeId)> {
        let mut avoided = BTreeSet::new();
        for (id, peer) in &mut self.peers {
            let is_awaited = self.watched.contains_key(id) && !peer.state.has_health_stream();
            let relay = peer.route.current().and_then(|path| path.relay(self.own.id)).filter(|_| is_awaited);
            let awaited = relay.map(|relay| (relay, round_trip_through(self.records.table.get(&relay), peer)));
            avoided.extend(peer.route.avoided_relays(awaited, deadlines).map(|relay| (*id, relay)));
        }
        avoided
    }

    fn inbound_status(&self, is_missed: bool, now: Instant) -> InboundStatus {
        if !is_missed || !self.own.settings.may_use_relays {
            InboundStatus::Dialable
        } else if self.peers.values().any(|peer| peer.route.has_just_lost_direct_path(now)) {
            InboundStatus::JustLost
        } else {
            InboundStatus::Undialable
        }
    }

    /// Stores each peer's paths, and returns whether any have changed.
    fn choose_paths(&mut self, seen: &PathObservations<'_>, deadlines: &mut Deadlines) -> bool {
        let may_assume_paths = self.may_assume_direct_paths();
        let mut have_changed = false;
        for (id, paths) in seen.choose_paths(|id| Some(&self.peers.get(&id)?.route.paths)) {
            let Some(peer) = self.peers.get_mut(&id) else { continue };
            let is_probed = seen.probes.contains_key(&id);
            let paths = if is_probed { paths } else { with_assumed_address(paths, peer, may_assume_paths) };

            if peer.state == PeerLinkState::Streaming {
                peer.route.record_report();
            }
            let had_path = peer.route.has_path();
            have_changed |= peer.route.set_paths(paths, deadlines);
            if peer.route.has_path() && !had_path {
                self.records.wake(id);
            }
            if is_probed && peer.state.has_health_stream() {
                peer.dialability.record_probes(seen.all_probes_failed(id), peer.route.is_dialed());
            }
        }
        have_changed
    }

    /// Whether a direct path may be used without a probe. Not if this gateway forwards sidecars' sessions, because
    /// forwarding tries one path at a time.
    fn may_assume_direct_paths(&self) -> bool {
        let uses_proxy = |peer: &LinkedPeer| matches!(peer.route.paths.first_dial_hop(), Some(Hop::Proxy(_)));
        self.own.settings.sidecars != SidecarPath::Gateway && !self.peers.values().any(uses_proxy)
    }

    /// Returns how far the hubs' reports can replace a watch of each peer.
    fn hub_coverage(
        &mut self,
        seen: &PathObservations<'_>,
        deadlines: &mut Deadlines,
    ) -> BTreeMap<NodeId, HubCoverage> {
        let members = self.peers.len();
        let has_hub = self.peers.values().any(|peer| peer.hub_reports.latest.is_some());
        let may_assume_paths = self.may_assume_direct_paths();
        let relayed = seen.reachable_via_relay();

        let mut coverage = BTreeMap::new();
        for (id, peer) in &mut self.peers {
            let has_path = relayed.contains(id) || (may_assume_paths && peer.dialability.is_likely(&peer.contact));
            let is_newcomer = has_hub && seen.peers.get(id).is_none_or(|health| health.heard_at.is_none());
            let grace = |since| grace_period(members, since - self.started_at, is_newcomer).mul_f64(peer.jitter);
            let by_hubs = peer.hub_reports.evaluate(has_path, self.watched.contains_key(id), grace, deadlines);
            coverage.insert(*id, if peer.hops.hints.is_empty() { by_hubs } else { HubCoverage::Insufficient });
        }
        coverage
    }

    /// Returns the peers to watch, and whether calls or votes reach this gateway through its relays.
    fn choose_watches(
        &mut self,
        seen: &PathObservations<'_>,
        inputs: &LinkInputs,
        deadlines: &mut Deadlines,
    ) -> (BTreeMap<NodeId, WatchTerms>, bool) {
        let coverage = self.hub_coverage(seen, deadlines);
        let nodes = inputs.registry.nodes();
        let unknown = PeerHealth::default();
        let own = WatchCandidate {
            id: seen.own,
            cluster: seen.cluster,
            proximity: Proximity::SameCluster,
            role: inputs.registry.role_of(seen.cluster),
            is_voter: inputs.voters.contains(&seen.own),
            refuses_votes: false,
            health: &unknown,
            hub_coverage: HubCoverage::Sufficient,
            is_dialable: None,
            all_probes_failed: false,
            inbound_watch: None,
            is_attached: false,
            was_watched: false,
        };

        let locality = nodes.get(&seen.own).map(|node| &node.locality);
        let mut others = Vec::new();
        for ((id, peer), hub_coverage) in self.peers.iter().zip(coverage.into_values()) {
            let Some(node) = nodes.get(id) else { continue };
            others.push(WatchCandidate {
                id: *id,
                cluster: &node.cluster,
                proximity: locality.map_or(Proximity::OtherRegion, |own| own.proximity(&node.locality)),
                role: inputs.registry.role_of(&node.cluster),
                is_voter: inputs.voters.contains(id),
                refuses_votes: peer.refuses_votes,
                health: seen.peers.get(id).unwrap_or(&unknown),
                hub_coverage,
                is_dialable: if peer.contact.hosts.is_empty() { Some(false) } else { peer.dialability.by_anyone },
                all_probes_failed: seen.all_probes_failed(*id),
                inbound_watch: inputs.inbound_streams.of(&peer.contact).map(|stream| stream.terms),
                is_attached: seen.attached.contains(id),
                was_watched: self.watched.contains_key(id),
            });
        }

        let situation = WatchInputs {
            own: &own,
            others: &others,
            leader: inputs.leader,
            demand: &inputs.demand,
            needs_dial_back: self.relay_need.is_needed,
            has_lost_sibling: self.has_lost_sibling(deadlines),
        };
        (situation.choose_watches(), situation.depends_on_relays())
    }

    fn has_lost_sibling(&self, deadlines: &mut Deadlines) -> bool {
        let siblings = self.peers.values().filter(|peer| peer.contact.cluster == self.own.cluster);
        let mut last_heard = siblings.filter(|peer| peer.state.reach() == Reach::Down).filter_map(|peer| peer.heard_at);
        last_heard.any(|at| !deadlines.has_passed(at + SIBLING_LOSS_ALERT_DURATION))
    }

    /// Returns whether a state has changed.
    fn start_watches(&mut self, deadlines: &Deadlines) -> bool {
        let mut have_changed = false;
        for (id, terms) in &self.watched {
            let Some(peer) = self.peers.get_mut(id) else { continue };
            let before = peer.state;
            peer.start_watching(*terms, deadlines.now());
            have_changed |= peer.state != before;
        }
        have_changed
    }

    /// Returns whether the changes call for another decision.
    fn leave_unwatched_peers_to_hubs(&mut self) -> bool {
        let mut have_changed = false;
        for (_, peer) in self.peers.iter_mut().filter(|(id, _)| !self.watched.contains_key(id)) {
            have_changed |= peer.leave_to_hubs(&mut self.records);
        }
        have_changed
    }
}

/// Returns the verdict of a watched peer's stream on its present path. `None` while an assumed direct path is on trial:
/// probes would replace its fallbacks.
fn path_verdict(peer: &LinkedPeer, deadlines: &mut Deadlines) -> Option<Reach> {
    match (peer.state, &peer.watch) {
        (PeerLinkState::Verifying, Some(watch)) if peer.route.is_assumed() => {
            let travel = peer.round_trip.median().unwrap_or_default() * ROUND_TRIPS_PER_CALL;
            deadlines.has_passed(watch.since + DIRECT_TRIAL_TIMEOUT + travel).then_some(Reach::Down)
        }
        (PeerLinkState::Verifying, _) => Some(Reach::Unknown),
        (state, _) => Some(state.reach()),
    }
}

/// Returns the round trip to `peer` through the gateway with the health `relay`, or by a dial-back for `None`.
fn round_trip_through(relay: Option<&PeerHealth>, peer: &LinkedPeer) -> Duration {
    let Some(relay) = relay else { return peer.round_trip.median().unwrap_or(RELAYED_ROUND_TRIP_DEFAULT / 2) };
    let beyond = relay.links.as_ref().and_then(|links| links.relay_round_trip(peer.id));
    relay.round_trip.unwrap_or_default() + beyond.unwrap_or_default()
}

/// Returns the paths to a peer without probes: the `relayed` ones, and its default address if a hub can dial it.
fn with_assumed_address(relayed: Paths, peer: &LinkedPeer, may_prefer: bool) -> Paths {
    let address = peer.route.default_address();
    if address == NO_ADDRESS || peer.hub_reports.is_dialed != Some(true) {
        return relayed;
    }
    relayed.with_unprobed_address(address, may_prefer && peer.dialability.is_likely(&peer.contact))
}
