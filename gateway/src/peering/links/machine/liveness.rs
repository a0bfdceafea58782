//! The table of the peers' health, and the expectations of one health stream: when its next report is due, and how
//! often a quiet one must have a heartbeat.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_federation::timers::ROUND_TRIPS_PER_CALL;
use isthmus_model::health::{PeerHealth, PeerTable, ProtocolReport, WatchTerms};
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::round_trip::RoundTrip;
use tokio::time::Instant;

use crate::peering::timers::{HEARTBEAT_TIMEOUT, QUIET_HEARTBEAT_MIN};

/// After a stream breaks while idle, a second such break within this many heartbeat intervals shortens the interval. A
/// NAT with a short timeout does not drop the flow in every interval, because other heartbeats share the connection.
const PROBATION_INTERVALS: u32 = 20;

/// How the table has changed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum TableChange {
    #[default]
    None,
    /// Only times and round trips differ, so readers need no notification.
    Refreshed,
    News,
}

/// The effects that the machine leaves to its shell, besides the plan.
#[derive(Debug, Default)]
pub(crate) struct LinkChanges {
    pub(crate) table: TableChange,
    /// The peers that may have gone down or recovered. Their connections are checked, and their backoffs end.
    pub(crate) wakes: BTreeSet<NodeId>,
    /// The protocol versions that summaries have reported.
    pub(crate) protocols: Vec<(NodeId, u32)>,
}

#[derive(Default)]
pub(super) struct HealthRecords {
    pub(super) table: PeerTable,
    pub(super) changes: LinkChanges,
    /// The last known protocol versions, also from before a restart and from the voters.
    pub(super) protocols: OrdMap<NodeId, ProtocolReport>,
}

impl HealthRecords {
    pub(super) fn health_of(&self, id: NodeId) -> PeerHealth {
        self.table.get(&id).cloned().unwrap_or_default()
    }

    pub(super) fn is_foreign(&self, id: NodeId) -> bool {
        self.table.get(&id).is_some_and(|health| health.is_foreign)
    }

    pub(super) fn protocol_of(&self, id: NodeId) -> u32 {
        self.protocols.get(&id).map_or(0, |report| report.protocol)
    }

    pub(super) fn insert(&mut self, id: NodeId, health: PeerHealth, change: TableChange) {
        self.table.insert(id, health);
        self.changes.table = self.changes.table.max(change);
    }

    pub(super) fn remove(&mut self, id: NodeId) {
        if self.table.remove(&id).is_some() {
            self.changes.table = TableChange::News;
        }
    }

    pub(super) fn wake(&mut self, id: NodeId) {
        self.changes.wakes.insert(id);
    }
}

/// A report that is expected after `pause` and `round_trips`, counted from `since`.
#[derive(Clone, Copy)]
struct ExpectedReport {
    since: Instant,
    pause: Duration,
    round_trips: u32,
}

/// The watch of one peer. It outlasts the reconnects of its stream.
pub(super) struct StreamWatch {
    pub(super) since: Instant,
    pub(super) terms: WatchTerms,
    pub(super) quiet_heartbeat: Duration,
    /// How many of the [`PROBATION_INTERVALS`] remain.
    probation_left: u32,
    /// Whether the stream has failed to open in time since the probation began. That shows an outage, because a NAT
    /// that has forgotten a flow accepts a new one at once.
    has_failed_on_probation: bool,
    /// The time of the stream's last report, if the stream was quiet then.
    idle_since: Option<Instant>,
    expected: ExpectedReport,
}

impl StreamWatch {
    pub(super) fn new(terms: WatchTerms, quiet_heartbeat: Duration, now: Instant) -> Self {
        let expected = ExpectedReport { since: now, pause: Duration::ZERO, round_trips: ROUND_TRIPS_PER_CALL };
        Self {
            since: now,
            terms,
            quiet_heartbeat,
            probation_left: 0,
            has_failed_on_probation: false,
            idle_since: None,
            expected,
        }
    }

    pub(super) fn record_tuning(&mut self, now: Instant) {
        self.expect_after_round_trips(1, now);
    }

    pub(super) fn record_reopening(&mut self, now: Instant) {
        self.idle_since = None;
        self.expect_after_round_trips(ROUND_TRIPS_PER_CALL, now);
    }

    pub(super) fn record_opened(&mut self, round_trip: RoundTrip, now: Instant) {
        self.has_failed_on_probation |= now > self.overdue_at(round_trip, Duration::ZERO);
        self.expect_after_round_trips(0, now);
    }

    fn expect_after_round_trips(&mut self, round_trips: u32, now: Instant) {
        self.expected = ExpectedReport { since: now, pause: Duration::ZERO, round_trips };
    }

    /// Records a report, or the answer to new terms.
    pub(super) fn record_answer(&mut self, now: Instant) {
        let interval = self.quiet_heartbeat;
        if self.idle_since.is_some_and(|since| now - since >= interval * 3 / 4) {
            self.probation_left = self.probation_left.saturating_sub(1);
        }

        self.idle_since = (!self.terms.is_fast).then_some(now);
        let pause = if self.terms.is_fast { Duration::ZERO } else { interval + HEARTBEAT_TIMEOUT };
        self.expected = ExpectedReport { since: now, pause, round_trips: 0 };
    }

    /// Records that the connection broke. The second time that an idle one does, a NAT is assumed to forget it.
    pub(super) fn record_break(&mut self, now: Instant) {
        if self.idle_since.is_some_and(|since| now - since > QUIET_HEARTBEAT_MIN) {
            if self.probation_left > 0 {
                self.quiet_heartbeat = QUIET_HEARTBEAT_MIN;
            } else if self.quiet_heartbeat > QUIET_HEARTBEAT_MIN {
                self.has_failed_on_probation = false;
            }
            self.probation_left = PROBATION_INTERVALS;
        }
    }

    pub(super) fn record_failure(&mut self) {
        self.has_failed_on_probation = true;
    }

    /// Whether the heartbeat was shortened, and no outage explains the breaks.
    pub(super) fn has_lost_idle_flows(&self) -> bool {
        self.quiet_heartbeat == QUIET_HEARTBEAT_MIN && !self.has_failed_on_probation
    }

    /// Returns the time at which the next report is overdue. `unmeasured` is the round trip to assume without samples.
    pub(super) fn overdue_at(&self, round_trip: RoundTrip, unmeasured: Duration) -> Instant {
        let ExpectedReport { since, pause, round_trips } = self.expected;
        let travel = round_trip.median().unwrap_or(unmeasured) * round_trips;
        since + pause + travel + HEARTBEAT_TIMEOUT + round_trip.hedge_delay()
    }
}

#[cfg(test)]
mod tests {
    use isthmus_federation::timers::QUIET_HEARTBEAT;

    use super::*;

    /// Returns the quiet heartbeat after two breaks, each `idle` after a report, with `heartbeats` between them.
    fn heartbeat_after_two_breaks(terms: WatchTerms, idle: Duration, heartbeats: u32) -> Duration {
        let mut now = Instant::now();
        let mut watch = StreamWatch::new(terms, QUIET_HEARTBEAT, now);
        for heartbeats in [0, heartbeats] {
            watch.record_answer(now);
            for _ in 0..heartbeats {
                now += QUIET_HEARTBEAT;
                watch.record_answer(now);
            }
            now += idle;
            watch.record_break(now);
            watch.record_reopening(now);
        }
        watch.quiet_heartbeat
    }

    #[test]
    fn heartbeat_interval_shortens_only_if_an_idle_stream_breaks_twice_in_probation() {
        let quiet = WatchTerms::default();
        let fast = WatchTerms { is_fast: true, ..quiet };
        for (terms, idle, heartbeats, expected) in [
            (quiet, QUIET_HEARTBEAT, PROBATION_INTERVALS - 1, QUIET_HEARTBEAT_MIN),
            (quiet, QUIET_HEARTBEAT, PROBATION_INTERVALS, QUIET_HEARTBEAT),
            (quiet, QUIET_HEARTBEAT_MIN, 0, QUIET_HEARTBEAT),
            (fast, QUIET_HEARTBEAT, 0, QUIET_HEARTBEAT),
        ] {
            assert_eq!(heartbeat_after_two_breaks(terms, idle, heartbeats), expected, "{idle:?}, {heartbeats}");
        }
    }
}
