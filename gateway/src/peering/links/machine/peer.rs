//! One peer: applies stream events and deadlines to its [`PeerLinkState`], and updates its entry in the table.

use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::raft::types::PeerAddress;
use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_model::health::{PeerHealth, Reach, WatchTerms};
use isthmus_model::registry::node::{Contact, NodeId};
use isthmus_model::service::affinity::score;
use isthmus_model::value::round_trip::RoundTrip;
use tokio::time::Instant;

use super::deadlines::Deadlines;
use super::hops::{Dialability, Hops};
use super::hub_reports::{HubReports, HubSummary};
use super::liveness::{HealthRecords, StreamWatch, TableChange};
use super::route::PeerRoute;
use super::state::{PeerLinkState, PeerSignal};
use super::{LinkSample, StreamEvent, StreamKey, replace_if_changed};
use crate::peering::timers::{RELAY_FALLBACK_ALLOWANCE, RELAYED_ROUND_TRIP_DEFAULT};

pub(super) struct LinkedPeer {
    pub(super) id: NodeId,
    pub(super) contact: Arc<Contact>,
    pub(super) state: PeerLinkState,
    /// Present in the watched states.
    pub(super) watch: Option<StreamWatch>,
    /// The summary that the table has, in the state `Reported`.
    summary: Option<HubSummary>,
    /// The time of the stream's last report.
    pub(super) heard_at: Option<Instant>,
    /// The number of the health stream that the peer has open to this gateway.
    pub(super) inbound_stream: Option<u64>,
    pub(super) round_trip: RoundTrip,
    refuses_connections: bool,
    pub(super) refuses_votes: bool,
    /// A factor between 7/8 and 1 for intervals, so that the timers of many gateways do not fire together.
    pub(super) jitter: f64,
    pub(super) hub_reports: HubReports,
    pub(super) hops: Hops,
    pub(super) dialability: Dialability,
    pub(super) route: PeerRoute,
}

impl LinkedPeer {
    pub(super) fn new(own: NodeId, id: NodeId, contact: &Contact, now: Instant) -> Self {
        Self {
            id,
            contact: Arc::new(contact.clone()),
            state: PeerLinkState::Unknown,
            watch: None,
            summary: None,
            heard_at: None,
            inbound_stream: None,
            round_trip: RoundTrip::default(),
            refuses_connections: false,
            refuses_votes: false,
            jitter: 1.0 - (score(own, id) % 1_000) as f64 / 8_000.0,
            hub_reports: HubReports::default(),
            hops: Hops::default(),
            dialability: Dialability::default(),
            route: PeerRoute::new(contact.east_west, now),
        }
    }

    pub(super) fn address(&self) -> PeerAddress {
        PeerAddress::from(&*self.contact)
    }

    pub(super) fn stream_key(&self) -> Option<StreamKey> {
        Some(StreamKey { peer: self.id, address: self.address(), since: self.watch.as_ref()?.since })
    }

    /// Applies the peer's registry record. A change resets its hints and probes, and a new address its stream too.
    pub(super) fn update_contact(&mut self, contact: &Contact, records: &mut HealthRecords, now: Instant) {
        if *self.contact == *contact {
            return;
        }
        let has_moved = self.address() != PeerAddress::from(contact);
        self.contact = Arc::new(contact.clone());
        self.hops = Hops::default();
        self.dialability.forget_own_failures();
        records.wake(self.id);

        if let Some(watch) = self.watch.take_if(|_| has_moved) {
            self.state = self.state.after(PeerSignal::Interruption);
            self.start_watching(watch.terms, now);
        }
    }

    /// Returns whether the sample calls for a decision.
    pub(super) fn apply_sample(&mut self, sample: LinkSample, records: &mut HealthRecords) -> bool {
        self.round_trip = sample.round_trip;
        let median = sample.round_trip.median();
        if self.state.has_health_stream() && records.table.get(&self.id).is_some_and(|known| known.round_trip != median)
        {
            let health = PeerHealth { round_trip: median, ..records.health_of(self.id) };
            records.insert(self.id, health, TableChange::Refreshed);
        }

        let mut is_news = sample.has_dial_failed && self.dialability.record_failed_dial();
        is_news |= replace_if_changed(&mut self.refuses_connections, sample.refuses_connections);
        is_news |= replace_if_changed(&mut self.refuses_votes, sample.refuses_votes);
        is_news |= self.route.set_default_address(sample.default_address);
        is_news
    }

    /// Whether the peer keeps refusing this gateway's connections or its health stream, and no path works.
    pub(super) fn is_refusing(&self, records: &HealthRecords) -> bool {
        self.state.reach() != Reach::Up && (self.refuses_connections || records.is_foreign(self.id))
    }

    /// Whether the stream delivers again after this gateway's own connections to the peer were lost while idle.
    pub(super) fn has_lost_dialed_flows(&self) -> bool {
        self.state == PeerLinkState::Streaming
            && self.route.is_dialed()
            && self.watch.as_ref().is_some_and(StreamWatch::has_lost_idle_flows)
    }

    /// Starts the watch, or changes its terms.
    pub(super) fn start_watching(&mut self, terms: WatchTerms, now: Instant) {
        self.state = self.state.after(PeerSignal::Watch);
        self.summary = None;
        match &mut self.watch {
            Some(watch) => watch.terms = terms,
            None => self.watch = Some(StreamWatch::new(terms, QUIET_HEARTBEAT.mul_f64(self.jitter), now)),
        }
    }

    /// Ends the watch, if there is one, and takes the peer's health from the hubs. Its last report is kept. Returns
    /// whether the change bears on the choice of watches.
    pub(super) fn leave_to_hubs(&mut self, records: &mut HealthRecords) -> bool {
        let was_watched = self.watch.take().is_some();
        let latest = self.hub_reports.latest.clone();
        if !was_watched && self.summary == latest && records.table.contains_key(&self.id) {
            return false;
        }

        self.state = self.state.after(if latest.is_some() { PeerSignal::Summary } else { PeerSignal::NoSummary });
        let known = PeerHealth { links: None, clock_ahead: None, round_trip: None, ..records.health_of(self.id) };
        let before = (known.reach, known.activity);
        let health = match &latest {
            Some(HubSummary { hub, summary }) => {
                records.changes.protocols.push((self.id, summary.health.protocol));
                // Keep the known state if the summary is unchanged, because a stream may have delivered newer data.
                let newest = if known.summary == summary.health.summary { known } else { summary.health.clone() };
                PeerHealth { heard_through: Some(*hub), is_foreign: false, protocol: summary.health.protocol, ..newest }
            }
            None => PeerHealth { heard_through: None, protocol: self.last_protocol(records), ..known },
        };
        let after = (self.state.reach(), health.activity);
        records.insert(self.id, PeerHealth { reach: self.state.reach(), ..health }, TableChange::News);
        self.summary = latest;
        was_watched || before != after
    }

    /// Returns the protocol version of a peer that stops being up: the one that it last reported, or else the saved one.
    fn last_protocol(&self, records: &HealthRecords) -> u32 {
        let up = records.table.get(&self.id).filter(|known| known.reach == Reach::Up);
        up.map_or_else(|| records.protocol_of(self.id), |known| known.protocol)
    }

    /// Returns whether the event calls for a decision.
    pub(super) fn handle_stream_event(
        &mut self,
        event: StreamEvent,
        records: &mut HealthRecords,
        now: Instant,
    ) -> bool {
        let Some(watch) = &mut self.watch else { return false };
        match event {
            StreamEvent::Opened => {
                watch.record_opened(self.round_trip, now);
                false
            }
            StreamEvent::Report(health) => {
                watch.record_answer(now);
                self.heard_at = Some(now);
                self.record_report(*health, records)
            }
            StreamEvent::Tuning => {
                watch.record_tuning(now);
                false
            }
            StreamEvent::Tuned => {
                watch.record_answer(now);
                false
            }
            StreamEvent::Broken | StreamEvent::Replaced => {
                let heartbeat = watch.quiet_heartbeat;
                if matches!(event, StreamEvent::Broken) {
                    watch.record_break(now);
                }
                watch.record_reopening(now);
                self.state = self.state.after(PeerSignal::Interruption);
                watch.quiet_heartbeat != heartbeat
            }
            StreamEvent::Failed { why, is_foreign } => {
                watch.record_failure();
                let is_early = now < watch.since + RELAY_FALLBACK_ALLOWANCE;
                if is_early {
                    watch.record_reopening(now);
                }
                let signal = if is_early { PeerSignal::EarlyFailure } else { PeerSignal::Failure };
                self.record_failure(signal, &why, is_foreign, records)
            }
        }
    }

    fn record_report(&mut self, health: PeerHealth, records: &mut HealthRecords) -> bool {
        if self.state.reach() != Reach::Up {
            tracing::info!(cluster = %self.contact.cluster, gateway = %self.contact.gateway, "a gateway is up");
            records.wake(self.id);
        }
        self.state = self.state.after(PeerSignal::Report);

        let PeerHealth { heard_at, clock_ahead, round_trip, .. } = health;
        let is_news = PeerHealth { heard_at, clock_ahead, round_trip, ..records.health_of(self.id) } != health;
        records.insert(self.id, health, if is_news { TableChange::News } else { TableChange::Refreshed });
        is_news
    }

    fn record_failure(&mut self, signal: PeerSignal, why: &str, is_foreign: bool, records: &mut HealthRecords) -> bool {
        self.state = self.state.after(signal);
        let known = records.health_of(self.id);
        if self.state.reach() != Reach::Down || (known.reach == Reach::Down && known.is_foreign == is_foreign) {
            return false;
        }

        tracing::warn!(cluster = %self.contact.cluster, gateway = %self.contact.gateway, why, "a gateway is down");
        let protocol = self.last_protocol(records);
        let health = PeerHealth { reach: Reach::Down, heard_through: None, is_foreign, protocol, ..known };
        records.insert(self.id, health, TableChange::News);
        records.wake(self.id);
        true
    }

    /// Returns the time at which the peer is down unless it reports. Its stream stays open then.
    pub(super) fn overdue_at(&self) -> Option<Instant> {
        let watch = self.watch.as_ref()?;
        match self.state {
            PeerLinkState::Retrying => None,
            PeerLinkState::Verifying => {
                let unmeasured = if self.route.is_relayed() { RELAYED_ROUND_TRIP_DEFAULT } else { Duration::ZERO };
                Some(watch.overdue_at(self.round_trip, unmeasured) + RELAY_FALLBACK_ALLOWANCE)
            }
            _ => Some(watch.overdue_at(self.round_trip, Duration::ZERO)),
        }
    }

    /// Marks the peer down if its report is overdue, and returns whether it did.
    pub(super) fn check_deadline(&mut self, records: &mut HealthRecords, deadlines: &mut Deadlines) -> bool {
        let why = match self.state {
            PeerLinkState::Streaming => "the peer's health reports stopped",
            _ => "health request timed out",
        };
        self.overdue_at().is_some_and(|at| deadlines.has_passed(at))
            && self.record_failure(PeerSignal::Failure, why, false, records)
    }
}
