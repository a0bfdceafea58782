//! The result of a decision: the tasks that should run, the routes of the channels, and the reports for data planes,
//! peers and operators.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_federation::raft::types::PeerAddress;
use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_model::health::{DialTargets, Reach, ReachabilityReport, WatchTerms};
use isthmus_model::links::paths::{GatewayPath, Hop, PathObservations};
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::NodeId;
use tokio::time::Instant;

use super::deadlines::Deadlines;
use super::decision::LinkDecision;
use super::hops::NO_ANSWER;
use super::{LinkInputs, LinkMachine};
use crate::peering::paths::{PathReport, PeerPaths};
use crate::peering::timers::{
    ATTACHMENT_HEARTBEAT, PROBE_RETRY_DELAY, REGISTRY_OVERDUE_AFTER, URGENT_PROBE_RETRY_DELAY,
};

/// The name of a stream's task. `since` tells its events from the late ones of a predecessor.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StreamKey {
    pub(crate) peer: NodeId,
    pub(crate) address: PeerAddress,
    pub(super) since: Instant,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StreamTerms {
    pub(crate) watch: WatchTerms,
    pub(crate) quiet_heartbeat: Duration,
}

/// The name of a probe's task, with `since` as in [`StreamKey`].
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ProbeKey {
    pub(crate) peer: NodeId,
    pub(crate) address: PeerAddress,
    pub(crate) hop: Hop,
    pub(super) since: Instant,
}

/// The name of an attachment's task.
pub(crate) type RelayKey = (NodeId, PeerAddress);

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AttachmentTerms {
    /// The way to the relay for dial-backs.
    pub(crate) hop: Hop,
    pub(crate) heartbeat: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ChannelRoute {
    /// The channel dials the peer's default address, and follows its announcements without a decision.
    Default,
    Path(GatewayPath),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ChannelPlan {
    pub(crate) route: ChannelRoute,
    /// The terms on which the peer is watched. With fast heartbeats, the link's retries are urgent.
    pub(crate) terms: Option<WatchTerms>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct LinkPlan {
    pub(crate) streams: BTreeMap<StreamKey, StreamTerms>,
    /// The probes, each with the least time between two failed attempts.
    pub(crate) probes: BTreeMap<ProbeKey, Duration>,
    /// The names to resolve, each with its interval.
    pub(crate) lookups: BTreeMap<HostPort, Duration>,
    pub(crate) attachments: BTreeMap<RelayKey, AttachmentTerms>,
    pub(crate) channels: BTreeMap<NodeId, ChannelPlan>,
    /// Whether some gateway cannot dial this one. It is saved, so that the gateway attaches at once after a restart:
    /// the usual delay would use up most of the time after which its standbys open.
    pub(crate) needs_relays: bool,
    /// For the data planes of this cluster.
    pub(crate) targets: BTreeMap<NodeId, DialTargets>,
    /// For other gateways.
    pub(crate) reachability: ReachabilityReport,
    /// For operators.
    pub(crate) report: PathReport,
}

impl LinkMachine {
    pub(super) fn make_plan(
        &mut self,
        decision: &LinkDecision,
        inputs: &LinkInputs,
        deadlines: &mut Deadlines,
    ) -> LinkPlan {
        let cluster = self.own.cluster.clone();
        let seen = decision.evidence.observations(self.own.id, &cluster, inputs);
        self.update_problems(inputs, deadlines);

        let attachments = self.attachment_terms(&seen, inputs, decision.depends_on_relays);
        let status = |relay| self.attachments.get(relay).cloned().unwrap_or_else(|| Some(NO_ANSWER.to_owned()));
        self.attachments = attachments.keys().map(|relay| (relay.clone(), status(relay))).collect();

        let is_relay = self.own.settings.acts_as_relay && !inputs.registry.is_untrusted(&cluster);
        let inbound_stream = |id| inputs.inbound_streams.of(&self.peers.get(&id)?.contact);
        let is_client = |id| inbound_stream(id).is_some_and(|stream| stream.terms.is_hub);
        self.reachability = seen.reachability_report(is_relay, is_client, &self.reachability);

        let mut plan = LinkPlan {
            streams: BTreeMap::new(),
            probes: BTreeMap::new(),
            lookups: self.lookups.take_requests(),
            attachments,
            channels: BTreeMap::new(),
            needs_relays: self.relay_need.is_needed,
            targets: self.dial_targets(&seen, inputs),
            reachability: self.reachability.clone(),
            report: self.path_report(&seen),
        };
        self.add_peers_to(&mut plan);
        plan
    }

    /// Adds each peer's stream, probes and channel.
    fn add_peers_to(&self, plan: &mut LinkPlan) {
        for (id, peer) in &self.peers {
            if let Some((key, watch)) = peer.stream_key().zip(peer.watch.as_ref()) {
                plan.streams.insert(key, StreamTerms { watch: watch.terms, quiet_heartbeat: watch.quiet_heartbeat });
            }

            let retry_delay = if peer.route.has_path() { PROBE_RETRY_DELAY } else { URGENT_PROBE_RETRY_DELAY };
            for (hop, probe) in &peer.hops.probes {
                let key = ProbeKey { peer: *id, address: peer.address(), hop: hop.clone(), since: probe.since };
                plan.probes.insert(key, retry_delay);
            }

            let terms = self.watched.get(id).copied();
            plan.channels.insert(*id, ChannelPlan { route: peer.route.channel_route(), terms });
        }
    }

    fn attachment_terms(
        &self,
        seen: &PathObservations<'_>,
        inputs: &LinkInputs,
        depends_on_relays: bool,
    ) -> BTreeMap<RelayKey, AttachmentTerms> {
        let mut attachments = BTreeMap::new();
        if !self.own.settings.may_use_relays && !self.own.settings.has_no_address {
            return attachments;
        }

        let is_idle = self.has_registry(inputs) && !depends_on_relays;
        let paths = |id| Some(&self.peers.get(&id)?.route.paths);
        for id in seen.peers_to_attach_to(self.relay_need.is_needed, &self.watched, paths) {
            let Some(relay) = self.peers.get(&id) else { continue };
            let Some(hop) = relay.route.paths.first_dial_hop().cloned() else { continue };
            // Fast heartbeats make a relay request spare connections. So a relay that has not reported yet gets slow
            // ones: all guests may start at once.
            let needs_fast_heartbeats = seen.peers.get(&id).is_some_and(|health| health.reach == Reach::Down);
            let heartbeat = if is_idle && !needs_fast_heartbeats { QUIET_HEARTBEAT } else { ATTACHMENT_HEARTBEAT };
            attachments.insert((id, relay.address()), AttachmentTerms { hop, heartbeat });
        }
        attachments
    }

    fn dial_targets(&self, seen: &PathObservations<'_>, inputs: &LinkInputs) -> BTreeMap<NodeId, DialTargets> {
        let own = inputs.control.map(|control| (self.own.id, control));
        let siblings = inputs.registry.members().filter(|(id, node)| **id != seen.own && node.cluster == *seen.cluster);
        let sibling_controls = siblings.filter_map(|(id, node)| Some((*id, node.control?)));
        let controls: Vec<_> = own.into_iter().chain(sibling_controls).collect();

        let mut all = BTreeMap::new();
        for (id, peer) in self.peers.iter().filter(|(_, peer)| peer.contact.cluster != *seen.cluster) {
            let paths = peer.route.paths_for_data_planes(peer.state.reach() == Reach::Down);
            let mut targets = seen.dial_targets(*id, &paths, self.own.settings.sidecars, &controls);
            // An unprobed direct path may fail and fall back to a relay, so mark it as indirect.
            targets.is_indirect |= !seen.probes.contains_key(id) && !paths.standby.is_empty();
            targets.is_refusing = peer.is_refusing(&self.records);
            if !targets.addresses.is_empty() {
                all.insert(*id, targets);
            }
        }
        all
    }

    fn update_problems(&mut self, inputs: &LinkInputs, deadlines: &mut Deadlines) {
        let is_overdue = !self.has_registry(inputs) && deadlines.has_passed(self.started_at + REGISTRY_OVERDUE_AFTER);
        if is_overdue && !self.is_registry_overdue {
            tracing::warn!("this gateway has not received the registry since joining: see `isthmus problem list`");
        }
        self.is_registry_overdue = is_overdue;

        let mut missing = BTreeSet::new();
        for (id, terms) in &self.watched {
            let Some(health) = self.records.table.get(id).filter(|health| health.has_health_stream()) else { continue };
            let has_tried = health.links.as_ref().is_some_and(|links| links.undialable.contains(&self.own.id));
            if terms.is_hub || has_tried {
                missing.extend(self.members.get(id).map(|member| &member.cluster));
            }
        }
        missing.remove(&self.own.cluster);
        for cluster in inputs.inbound_streams.clusters() {
            missing.remove(cluster);
        }
        self.one_way_clusters.update(&missing, deadlines);
    }

    fn path_report(&self, seen: &PathObservations<'_>) -> PathReport {
        let reporters = seen.reporters();
        let mut peers = BTreeMap::new();
        for (id, peer) in &self.peers {
            let paths = PeerPaths {
                contact: peer.contact.clone(),
                paths: peer.route.paths.clone(),
                current: peer.route.current_or_default(),
                is_dialed: peer.route.is_dialed(),
                failures: peer.hops.failures.clone(),
                reachable_from: reporters.get(id).copied().filter(|_| peer.state.reach() != Reach::Up),
            };
            peers.insert(*id, paths);
        }
        PathReport {
            peers,
            attachments: self.attachments.iter().map(|((id, _), error)| (*id, error.clone())).collect(),
            may_use_relays: self.own.settings.may_use_relays,
            has_forgetful_nat: self.has_forgetful_nat,
            is_registry_overdue: self.is_registry_overdue,
            one_way_clusters: self.one_way_clusters.overdue.clone(),
        }
    }
}
