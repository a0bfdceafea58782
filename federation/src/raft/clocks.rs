//! Compares this replica's clock with those of the others.
//!
//! A leader stamps every entry with its clock, and tokens, denials and records expire by these stamps. A leader whose
//! clock ran ahead would expire valid tokens and drop denials permanently, because the registry's time never goes back.
//! Every Raft request and response therefore carries its sender's clock. A leader whose clock disagrees with the
//! voters' refuses writes, and yields to a voter whose clock agrees.
//!
//! Only voters' clocks are compared, and the voters of one cluster count as one clock, because they share a time
//! source. The system clock may jump at any moment: samples are extrapolated with the monotonic clock, so that a jump
//! is detected at the next entry.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use isthmus_identity::CLOCK_SKEW;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_runtime::grid::sleep_about;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::types::Raft;

/// How long a reading is valid. Running replicas exchange messages several times a second.
const FRESH: Duration = Duration::from_secs(60);
/// How often a replica checks whether its clock allows it to lead. Each entry is also checked when it is stamped.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// The clocks of the replicas that this one talks with. Clones share them.
#[derive(Clone)]
pub struct Clocks {
    own: Arc<dyn Fn() -> SystemTime + Send + Sync>,
    others: Arc<Mutex<BTreeMap<NodeId, ClockSample>>>,
    /// Whether the local clock was in sync at the last check.
    in_sync: Arc<AtomicBool>,
    /// When this replica became leader. Only a leader receives responses from all replicas.
    leading_since: Arc<Mutex<Option<Instant>>>,
}

/// Another replica's clock at an instant of the local monotonic clock.
#[derive(Clone, Copy, Debug)]
struct ClockSample {
    clock: UnixMillis,
    at: Instant,
    /// The last time that the replica responded, or that the leader deliberately skipped its heartbeat.
    presumed_alive_at: Instant,
    /// The round-trip time of the last request that the replica answered.
    round_trip: Option<Duration>,
}

impl ClockSample {
    /// Extrapolates the reading to `now`, unless it is too old.
    fn extrapolate_to(&self, now: Instant) -> Option<UnixMillis> {
        let age = now.saturating_duration_since(self.at);
        (age <= FRESH).then(|| self.clock.saturating_add(age))
    }
}

/// This replica's clock disagrees with the voters'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outvoted {
    own: UnixMillis,
    voters: UnixMillis,
}

impl fmt::Display for Outvoted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ahead = self.own.since(self.voters).as_secs();
        let behind = self.voters.since(self.own).as_secs();
        let (seconds, way) = if ahead > 0 { (ahead, "ahead of") } else { (behind, "behind") };
        write!(f, "its clock is {seconds} s {way} that of the gateways that vote: check that it is synchronized (NTP)")
    }
}

/// The result of comparing the local clock with the voters'.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ClockStatus {
    InSync,
    Outvoted(Outvoted),
    /// Too few voters were heard, so the previous verdict holds.
    Open,
}

fn clocks_agree(one: UnixMillis, other: UnixMillis) -> bool {
    one.since(other).max(other.since(one)) <= CLOCK_SKEW
}

/// Compares a voter's clock with the median. `others` are the available samples, and `voters` is the total number of
/// voters.
fn compare_with_median(own: UnixMillis, others: &[UnixMillis], voters: usize) -> ClockStatus {
    let mut clocks: Vec<UnixMillis> = others.iter().copied().chain([own]).collect();
    if voters <= 1 {
        // A single voter is always in sync, because no other replica could lead.
        return ClockStatus::InSync;
    }
    if clocks.len() * 2 <= voters {
        return ClockStatus::Open;
    }
    clocks.sort_unstable();
    let lower = clocks[(clocks.len() - 1) / 2];
    let upper = clocks[clocks.len() / 2];
    match (clocks_agree(own, lower), clocks_agree(own, upper)) {
        (true, true) => ClockStatus::InSync,
        (false, false) => ClockStatus::Outvoted(Outvoted { own, voters: lower }),
        // The voters are split. A slow clock is harmless, because the registry's time never goes back.
        (true, false) => ClockStatus::InSync,
        (false, true) => ClockStatus::Outvoted(Outvoted { own, voters: lower }),
    }
}

/// Compares the clock of a gateway in `cluster` with the other `voters`, given as their cluster and sampled time, if
/// any. Each cluster is represented by its slowest clock. Voters of the same cluster are used only if no other cluster
/// has a sample.
fn compare_with_clusters<C: Ord>(own: UnixMillis, cluster: &C, voters: &[(C, Option<UnixMillis>)]) -> ClockStatus {
    let mut others: BTreeMap<&C, Option<UnixMillis>> = BTreeMap::new();
    for (other, time) in voters.iter().filter(|(other, _)| other != cluster) {
        let slowest = others.entry(other).or_default();
        *slowest = slowest.iter().chain(time).min().copied();
    }
    let times: Vec<Option<UnixMillis>> = if others.values().all(Option::is_none) {
        voters.iter().map(|(_, time)| *time).collect()
    } else {
        others.into_values().collect()
    };
    compare_with_median(own, &Vec::from_iter(times.iter().flatten().copied()), times.len() + 1)
}

/// The reason why the leader's clock must not timestamp a log entry.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UntrustedClock {
    #[error("{0}")]
    Outvoted(Outvoted),
    #[error("the leader's clock differed from the voters' clocks at the last comparison")]
    Unconfirmed,
}

impl Clocks {
    /// Starts without samples. `own` is this replica's clock.
    #[must_use]
    pub fn new(own: impl Fn() -> SystemTime + Send + Sync + 'static) -> Self {
        let in_sync = Arc::new(AtomicBool::new(true));
        Self { own: Arc::new(own), others: Arc::default(), in_sync, leading_since: Arc::default() }
    }

    /// Returns this replica's time, as sent to other replicas.
    #[must_use]
    pub fn local_time(&self) -> UnixMillis {
        (self.own)().into()
    }

    /// Records a member's clock from a response (with its `round_trip`) or from a request. Messages of other versions
    /// may carry no clock.
    pub(crate) fn record_sample(&self, replica: NodeId, clock: Option<u64>, round_trip: Option<Duration>) {
        let (Some(clock), now) = (clock, Instant::now()) else { return };
        let clock = UnixMillis(clock).saturating_add(round_trip.unwrap_or_default() / 2);
        let mut others = self.others.lock();
        // Samples of former members accumulate, so prune stale samples when the map is full.
        if others.len() >= NODES_MAX && !others.contains_key(&replica) {
            others.retain(|_, sample| sample.extrapolate_to(now).is_some());
            if others.len() >= NODES_MAX {
                return;
            }
        }
        let round_trip = round_trip.or_else(|| others.get(&replica)?.round_trip);
        others.insert(replica, ClockSample { clock, at: now, presumed_alive_at: now, round_trip });
    }

    /// Returns the age of a replica's last clock sample, if there is one.
    pub(crate) fn since_last_contact(&self, replica: NodeId) -> Option<Duration> {
        self.others.lock().get(&replica).map(|sample| sample.at.elapsed())
    }

    /// Records that the leader skipped a heartbeat to a learner, so that the learner is not considered unresponsive.
    pub(crate) fn record_skipped_heartbeat(&self, replica: NodeId) {
        self.others.lock().entry(replica).and_modify(|sample| sample.presumed_alive_at = Instant::now());
    }

    /// Returns how long a replica has left heartbeats unanswered; `None` if it has never responded.
    pub(crate) fn unanswered_for(&self, replica: NodeId) -> Option<Duration> {
        self.others.lock().get(&replica).map(|sample| sample.presumed_alive_at.elapsed())
    }

    /// Records whether this replica leads.
    pub(crate) fn record_leading(&self, leads: bool) {
        let mut since = self.leading_since.lock();
        *since = leads.then(|| since.unwrap_or_else(Instant::now));
    }

    /// Returns how long a replica has been unresponsive, at most the time since this replica became leader.
    pub(crate) fn unresponsive_for(&self, replica: NodeId) -> Duration {
        let since = *self.leading_since.lock();
        let led_for = since.map(|since| since.elapsed()).unwrap_or_default();
        self.unanswered_for(replica).unwrap_or(led_for).min(led_for)
    }

    /// The last round-trip time to a replica, if it ever answered.
    pub(crate) fn round_trip(&self, replica: NodeId) -> Option<Duration> {
        self.others.lock().get(&replica)?.round_trip
    }

    /// Returns the current time by a replica's clock, if there is a recent sample.
    fn replica_time(&self, replica: NodeId) -> Option<UnixMillis> {
        self.others.lock().get(&replica)?.extrapolate_to(Instant::now())
    }

    /// Compares a leader's clock with the voters' clocks, and a follower's with the leader's. A follower is also in
    /// sync if it agrees with the sampled voters, because there may be no leader until it becomes a candidate.
    fn check_clock(&self, raft: &Raft) -> ClockStatus {
        let metrics = raft.metrics().borrow().clone();
        let own = self.local_time();
        let leads = metrics.state.is_leader();
        let membership = metrics.membership_config.membership();
        let cluster_of = |id| Some(&membership.get_node(&id)?.0.as_ref()?.cluster);
        let others = membership.voter_ids().filter(|voter| *voter != metrics.id);
        let others: Vec<_> = others.map(|voter| (cluster_of(voter), self.replica_time(voter))).collect();
        let by_voters = compare_with_clusters(own, &cluster_of(metrics.id), &others);
        if leads {
            return by_voters;
        }
        let leader = metrics.current_leader.filter(|leader| *leader != metrics.id).and_then(|id| self.replica_time(id));
        let in_sync = by_voters == ClockStatus::InSync || leader.is_some_and(|leader| clocks_agree(own, leader));
        if in_sync { ClockStatus::InSync } else { ClockStatus::Open }
    }

    /// Whether this replica's clock allowed it to lead at the last check.
    pub(crate) fn is_in_sync(&self) -> bool {
        self.in_sync.load(Ordering::Relaxed)
    }

    /// The time for a leader to stamp an entry with.
    ///
    /// # Errors
    /// The reason that its clock is not trusted.
    pub(crate) fn entry_timestamp(&self, raft: &Raft) -> Result<UnixMillis, UntrustedClock> {
        match self.check_clock(raft) {
            ClockStatus::Outvoted(outvoted) => Err(UntrustedClock::Outvoted(outvoted)),
            ClockStatus::Open if !self.is_in_sync() => Err(UntrustedClock::Unconfirmed),
            ClockStatus::InSync | ClockStatus::Open => Ok(self.local_time()),
        }
    }
}

/// Checks the local clock periodically, so that this replica leads only while it agrees with the voters'. Otherwise a
/// leader stops its heartbeats so that the voters elect another, and is not a candidate again until its clock agrees
/// with the leader's ([`crate::raft::election`]).
pub(crate) async fn monitor_clock(raft: Raft, clocks: Clocks, shutdown: CancellationToken) {
    loop {
        let in_sync = match clocks.check_clock(&raft) {
            ClockStatus::InSync => true,
            ClockStatus::Outvoted(_) => false,
            ClockStatus::Open => clocks.is_in_sync(),
        };
        if clocks.in_sync.swap(in_sync, Ordering::Relaxed) != in_sync {
            match clocks.check_clock(&raft) {
                ClockStatus::Outvoted(outvoted) => {
                    tracing::error!("this gateway can no longer lead the registry: {outvoted}")
                }
                _ => tracing::info!(fit = in_sync, "this gateway's clock sync status changed"),
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = sleep_about(LOOK_INTERVAL) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u64 = 3_600_000;

    const NOW: u64 = 1_000 * HOUR;

    #[test]
    fn clock_skew_is_measured_against_the_median_of_the_voters() {
        let near = NOW + 299_000;
        let behind = NOW - HOUR;
        let ahead = NOW + HOUR;
        let in_sync = None;
        let open = Some(None);
        type Expected = Option<Option<u64>>;
        let cases: [(&[u64], usize, Expected); 14] = [
            (&[], 1, in_sync),
            (&[], 3, open),
            (&[behind], 2, Some(Some(behind))),
            (&[behind], 3, Some(Some(behind))),
            (&[ahead], 3, in_sync),
            (&[near], 3, in_sync),
            (&[behind, behind], 3, Some(Some(behind))),
            (&[near, behind], 3, in_sync),
            (&[ahead, behind], 3, in_sync),
            (&[near, near], 5, in_sync),
            (&[ahead], 5, open),
            (&[near, ahead, ahead], 5, in_sync),
            (&[near, ahead, ahead, ahead], 5, Some(Some(ahead))),
            (&[0, u64::MAX, u64::MAX, u64::MAX], 5, Some(Some(u64::MAX))),
        ];
        for (others, voters, expected) in cases {
            let others: Vec<_> = others.iter().copied().map(UnixMillis).collect();
            let found = match compare_with_median(UnixMillis(NOW), &others, voters) {
                ClockStatus::InSync => None,
                ClockStatus::Open => Some(None),
                ClockStatus::Outvoted(outvoted) => Some(Some(outvoted.voters.0)),
            };
            assert_eq!(found, expected, "{others:?} of {voters}");
        }
        let text = Outvoted { own: UnixMillis(NOW), voters: UnixMillis(behind) }.to_string();
        assert!(text.starts_with("its clock is 3600 s ahead of that of the gateways that vote"), "{text}");
    }

    #[test]
    fn voters_of_one_cluster_count_as_one_clock_in_the_skew_check() {
        let right = Some(UnixMillis(NOW));
        let ahead = Some(UnixMillis(NOW + HOUR));
        let outvoted = ClockStatus::Outvoted(Outvoted { own: UnixMillis(NOW + HOUR), voters: UnixMillis(NOW) });
        for (own, others, expected) in [
            (ahead, [("own", ahead), ("other", right)], outvoted),
            (right, [("other", ahead), ("other", ahead)], ClockStatus::InSync),
            (ahead, [("other", ahead), ("other", right)], outvoted),
            (ahead, [("own", right), ("own", right)], outvoted),
            // While the other cluster is down, only the local cluster's voters are compared.
            (right, [("own", right), ("other", None)], ClockStatus::InSync),
            (ahead, [("own", right), ("other", None)], outvoted),
        ] {
            assert_eq!(compare_with_clusters(own.expect("set"), &"own", &others), expected, "{own:?} {others:?}");
        }
    }

    #[test]
    fn clock_samples_are_extrapolated_until_stale_and_limited_in_number() {
        let at = Instant::now();
        let sample = ClockSample { clock: UnixMillis(NOW), at, presumed_alive_at: at, round_trip: None };
        assert_eq!(sample.extrapolate_to(at + Duration::from_secs(7)), Some(UnixMillis(NOW + 7_000)));
        assert_eq!(sample.extrapolate_to(at + FRESH + Duration::from_secs(1)), None);
        let clocks = Clocks::new(SystemTime::now);
        for replica in 0..2 * NODES_MAX as u64 {
            clocks.record_sample(replica, Some(NOW), None);
        }
        clocks.record_sample(1, None, None);
        clocks.record_sample(2, Some(NOW), Some(Duration::from_millis(7)));
        clocks.record_sample(2, Some(NOW), None);
        assert_eq!((clocks.round_trip(1), clocks.round_trip(2)), (None, Some(Duration::from_millis(7))));
        assert!(clocks.replica_time(1).is_some() && clocks.replica_time(NODES_MAX as u64 + 1).is_none());
    }
}
