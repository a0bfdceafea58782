//! The state machine that decides whom this gateway watches, by which path, and whether a peer is up. It has no I/O,
//! clock or randomness.
//!
//! | call | when | effect |
//! | --- | --- | --- |
//! | [`handle`](LinkMachine::handle) | a task reports | changes one peer at once |
//! | [`tick`](LinkMachine::tick) | at [`wake_at`](LinkMachine::wake_at) | marks the peers down whose reports are overdue |
//! | [`decide`](LinkMachine::decide) | after a tick, if anything has changed | returns a [`LinkPlan`] |
//!
//! A report or a verdict reaches the table without delay. Decisions read all members, so they are batched.
//!
//! `state` has a peer's states and transitions, and `liveness` applies them. `hops` and `route` find and remember the
//! paths to a peer, `hub_reports` checks the hubs' reports about it, and `decision` and `plan` combine all peers.

mod deadlines;
mod decision;
mod hops;
mod hub_reports;
mod liveness;
mod peer;
mod plan;
mod relay_need;
mod route;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use deadlines::Deadlines;
use hops::Lookups;
use isthmus_model::health::{PeerHealth, PeerTable, ProtocolReport, ReachabilityReport, WatchTerms};
use isthmus_model::links::watches::WatchDemand;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{Contact, NodeId};
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::round_trip::RoundTrip;
use isthmus_model::value::time::UnixMillis;
use liveness::HealthRecords;
pub(super) use liveness::{LinkChanges, TableChange};
use peer::LinkedPeer;
pub(super) use plan::{
    AttachmentTerms, ChannelPlan, ChannelRoute, LinkPlan, ProbeKey, RelayKey, StreamKey, StreamTerms,
};
use relay_need::{OneWayClusters, RelayNeed};
use tokio::time::Instant;

use crate::peering::paths::{GatewayConnector, InboundStreams, PathSettings};
use crate::peering::timers::{
    DECISION_AGE_MAX, DECISION_DELAY_BOUNDS, DECISION_DELAY_PER_MEMBER, SAMPLE_INTERVAL_FACTOR,
};

/// The other gateways.
pub(super) type MemberContacts = Arc<BTreeMap<NodeId, Contact>>;

/// The local gateway, and its operator's settings.
pub(super) struct LocalGateway {
    pub(super) id: NodeId,
    pub(super) cluster: ClusterName,
    pub(super) settings: PathSettings,
    /// Asked only which hosts use the HTTP proxy.
    pub(super) connector: GatewayConnector,
}

/// A task's report.
pub(super) enum LinkEvent {
    Stream(StreamKey, StreamEvent),
    Probe(ProbeKey, ProbeEvent),
    Lookup(HostPort, Result<Vec<SocketAddr>, (ErrorKind, String)>),
    /// The gateway has attached itself to this relay, or has failed to for this reason.
    Attachment(RelayKey, Option<String>),
}

pub(super) enum StreamEvent {
    /// The peer has accepted the request. Its first report follows.
    Opened,
    /// The peer's whole state after an update or a heartbeat.
    Report(Box<PeerHealth>),
    /// The task is sending the plan's new terms.
    Tuning,
    /// The peer has accepted them.
    Tuned,
    /// The connection broke after a report. The task is opening another stream.
    Broken,
    /// The task is replacing a working stream, because certificates or the peer's trust have changed.
    Replaced,
    /// The stream cannot be opened, or has ended for good. The task tries again after a backoff.
    Failed { why: String, is_foreign: bool },
}

pub(super) enum ProbeEvent {
    Answered,
    Stalled,
    Failed(String),
}

/// The state of the connection to a peer, which Raft and other callers share.
#[derive(Clone, Copy)]
pub(super) struct LinkSample {
    pub(super) round_trip: RoundTrip,
    /// The address that the channel dials unless a route overrides it.
    pub(super) default_address: SocketAddr,
    /// Whether a dial has failed since the last sample.
    pub(super) has_dial_failed: bool,
    /// Whether the peer keeps refusing this gateway on some route.
    pub(super) refuses_connections: bool,
    /// Whether the peer keeps refusing this gateway's pre-votes.
    pub(super) refuses_votes: bool,
}

/// The state of the rest of the gateway at the time of a decision.
#[derive(Default)]
pub(super) struct LinkInputs {
    pub(super) date: UnixMillis,
    pub(super) registry: Arc<Registry>,
    pub(super) leader: Option<NodeId>,
    pub(super) voters: Vec<NodeId>,
    pub(super) protocols: OrdMap<NodeId, ProtocolReport>,
    pub(super) demand: Arc<WatchDemand>,
    /// The gateways that have attached themselves to this one.
    pub(super) attached: BTreeSet<NodeId>,
    pub(super) inbound_streams: InboundStreams,
    /// The addresses that an operator has named since the last decision.
    pub(super) hints: BTreeMap<ClusterName, Vec<HostPort>>,
    /// The address at which this gateway forwards sidecars' sessions. `None` once it is stopping.
    pub(super) control: Option<SocketAddr>,
}

pub(super) struct LinkMachine {
    own: LocalGateway,
    started_at: Instant,
    members: MemberContacts,
    peers: BTreeMap<NodeId, LinkedPeer>,
    records: HealthRecords,
    watched: BTreeMap<NodeId, WatchTerms>,
    lookups: Lookups,
    relay_need: RelayNeed,
    has_forgetful_nat: bool,
    /// The relays that this gateway attaches to, each with the error if that fails.
    attachments: BTreeMap<RelayKey, Option<String>>,
    one_way_clusters: OneWayClusters,
    /// The last report for other gateways.
    reachability: ReachabilityReport,
    is_registry_overdue: bool,
    /// The time of the next tick, unless a decision is due earlier.
    tick_at: Instant,
    /// The time of the next decision, and the earliest time to which a change can advance it.
    decide_at: Instant,
    may_decide_at: Instant,
}

impl LinkMachine {
    /// `needed_relays` is the plan's [`needs_relays`](LinkPlan::needs_relays) from before a restart.
    pub(super) fn new(own: LocalGateway, needed_relays: bool, now: Instant) -> Self {
        Self {
            own,
            started_at: now,
            members: MemberContacts::default(),
            peers: BTreeMap::new(),
            records: HealthRecords::default(),
            watched: BTreeMap::new(),
            lookups: Lookups::default(),
            relay_need: RelayNeed::new(needed_relays, now),
            has_forgetful_nat: false,
            attachments: BTreeMap::new(),
            one_way_clusters: OneWayClusters::default(),
            reachability: ReachabilityReport::default(),
            is_registry_overdue: false,
            tick_at: now,
            decide_at: now,
            may_decide_at: now,
        }
    }

    pub(super) fn table(&self) -> &PeerTable {
        &self.records.table
    }

    /// Returns the effects of the calls since the last time.
    pub(super) fn take_changes(&mut self) -> LinkChanges {
        std::mem::take(&mut self.records.changes)
    }

    pub(super) fn wake_at(&self) -> Instant {
        self.tick_at.min(self.decide_at)
    }

    pub(super) fn is_decision_due(&self, now: Instant) -> bool {
        self.decide_at <= now
    }

    pub(super) fn is_decision_requested(&self) -> bool {
        self.decide_at == self.may_decide_at
    }

    /// Asks for a decision as soon as the last one is old enough.
    pub(super) fn request_decision(&mut self) {
        self.decide_at = self.may_decide_at;
    }

    /// Applies a task's event. Late events from a stopped task are ignored.
    pub(super) fn handle(&mut self, event: LinkEvent, now: Instant) {
        let is_news = match event {
            LinkEvent::Stream(key, event) => self.handle_stream_event(&key, event, now),
            LinkEvent::Probe(key, event) => {
                self.peers.get_mut(&key.peer).is_some_and(|peer| peer.hops.record_probe(&key, event))
            }
            LinkEvent::Lookup(host, result) => self.lookups.record(&host, result),
            LinkEvent::Attachment(relay, error) => {
                self.attachments.get_mut(&relay).is_some_and(|known| replace_if_changed(known, error))
            }
        };
        if is_news {
            self.request_decision();
        }
    }

    fn handle_stream_event(&mut self, key: &StreamKey, event: StreamEvent, now: Instant) -> bool {
        let Some(peer) = self.peers.get_mut(&key.peer) else { return false };
        if peer.stream_key().as_ref() != Some(key) {
            return false;
        }

        let is_news = peer.handle_stream_event(event, &mut self.records, now);
        self.tick_at = self.tick_at.min(peer.overdue_at().unwrap_or(self.tick_at));
        is_news
    }

    /// Applies the present `members` and a sample of each one's link, and marks overdue peers down.
    pub(super) fn tick(&mut self, members: &MemberContacts, samples: &BTreeMap<NodeId, LinkSample>, now: Instant) {
        let mut is_news = !Arc::ptr_eq(&self.members, members);
        if is_news {
            self.set_members(members.clone(), now);
        }

        let mut deadlines = Deadlines::new(now, self.decision_delay() * SAMPLE_INTERVAL_FACTOR);
        for (id, peer) in &mut self.peers {
            if let Some(sample) = samples.get(id) {
                is_news |= peer.apply_sample(*sample, &mut self.records);
            }
            is_news |= peer.check_deadline(&mut self.records, &mut deadlines);
        }
        self.tick_at = deadlines.next();
        if is_news {
            self.request_decision();
        }
    }

    fn set_members(&mut self, members: MemberContacts, now: Instant) {
        for (id, _) in self.peers.extract_if(.., |id, _| !members.contains_key(id)) {
            self.records.remove(id);
        }
        for (id, contact) in members.iter() {
            let peer = self.peers.entry(*id).or_insert_with(|| LinkedPeer::new(self.own.id, *id, contact, now));
            peer.update_contact(contact, &mut self.records, now);
        }
        self.members = members;
    }

    /// Decides the watches, paths and attachments. The result replaces the last plan.
    pub(super) fn decide(&mut self, inputs: &LinkInputs, now: Instant) -> LinkPlan {
        let mut deadlines = Deadlines::new(now, DECISION_AGE_MAX);
        let decision = self.settle(inputs, &mut deadlines);
        let plan = self.make_plan(&decision, inputs, &mut deadlines);

        self.may_decide_at = now + self.decision_delay();
        self.decide_at =
            if decision.is_settled { deadlines.next().max(self.may_decide_at) } else { self.may_decide_at };
        self.tick_at = self.peers.values().filter_map(LinkedPeer::overdue_at).fold(self.tick_at, Instant::min);
        plan
    }

    fn decision_delay(&self) -> Duration {
        let (least, most) = DECISION_DELAY_BOUNDS;
        (DECISION_DELAY_PER_MEMBER * self.peers.len() as u32).clamp(least, most)
    }
}

/// Stores `next`, and returns whether it differs from the value that it replaces.
fn replace_if_changed<T: PartialEq>(known: &mut T, next: T) -> bool {
    let is_changed = *known != next;
    *known = next;
    is_changed
}

#[cfg(test)]
mod tests;
