//! A replica's options: the operator's settings, and the Raft library's configuration derived from them.

use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::time::{Duration, SystemTime};

use isthmus_model::decision::voters;
use isthmus_model::name::FederationDomain;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::NO_ADDRESS;
use openraft::{Config, ConfigError, SnapshotPolicy};
use tokio::sync::watch;

use super::clocks::Clocks;
use super::pace::ROUND_TRIP_MAX;
use super::snapshot::RATE_DEFAULT;
use super::store::Disk;
use crate::rpc::dial::Siblings;
use crate::rpc::route::Connect;

/// Entries after which the log is compacted into a snapshot.
const ENTRIES_PER_SNAPSHOT: NonZeroU64 = NonZeroU64::new(5_000).expect("not zero");

/// The default time after the expiry of its certificate in which a gateway returns by itself. Sidecars have the same.
pub const RETURN_WITHIN_DEFAULT: Duration = Duration::from_secs(90 * 24 * 3600);

/// The operator's settings for voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voting {
    /// The maximum number of voters: 1, 3, 5 or 7.
    pub voters_max: usize,
    /// How long a voter may be unresponsive before it is replaced. With the new voter, the registry survives the next
    /// loss too.
    pub replace_after: Duration,
}

impl Default for Voting {
    /// Ten minutes suffice for a gateway to return from an upgrade or a move.
    fn default() -> Self {
        Self { voters_max: voters::VOTERS_DEFAULT, replace_after: Duration::from_secs(600) }
    }
}

/// Raft's timeouts on a fast network. They grow with round trips of more than half a heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The time within which a replica should respond. Heartbeats are sent every 1.5 times this duration.
    pub heartbeat: Duration,
    /// The minimum election timeout.
    pub election_min: Duration,
    /// The maximum election timeout.
    pub election_max: Duration,
}

impl Default for Timing {
    /// A lost leader is replaced within four seconds.
    fn default() -> Self {
        Self {
            heartbeat: Duration::from_millis(500),
            election_min: Duration::from_millis(1_500),
            election_max: Duration::from_millis(3_000),
        }
    }
}

/// A gateway's addresses, as its record in the registry has them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Addresses {
    /// The one address that gateways of every version dial.
    pub east_west: SocketAddr,
    /// All names and addresses; empty if `east_west` is the only one.
    pub advertised: Vec<HostPort>,
}

impl Addresses {
    /// The addresses of a gateway that advertises `hosts`, among which is `east_west` unless there is none.
    #[must_use]
    pub fn new(east_west: Option<SocketAddr>, mut hosts: Vec<HostPort>) -> Self {
        if matches!(hosts.as_slice(), [HostPort::Address(_)]) {
            hosts.clear();
        }
        Self { east_west: east_west.unwrap_or(NO_ADDRESS), advertised: hosts }
    }
}

/// The options of a replica.
#[derive(Clone)]
pub struct Options {
    /// Raft's timeouts.
    pub timing: Timing,
    /// The voter settings that apply while this replica leads.
    pub voting: Voting,
    /// The time after the expiry of its certificate in which a gateway is readmitted, while this replica leads.
    pub return_within: Duration,
    /// The local clock, and readings of other replicas' clocks.
    pub clocks: Clocks,
    /// The connector to other gateways.
    pub connect: Connect,
    /// Addresses of the local cluster's other gateways, if they differ from those in the registry.
    pub siblings: Option<Siblings>,
    /// The gateway's addresses, if they are found at run time. While they are unknown, the registry keeps the last ones.
    /// `None`: those in the member's name.
    pub outside: Option<watch::Receiver<Option<Addresses>>>,
    /// The disk that holds the registry file.
    pub disk: Disk,
    /// The rate limit for all outgoing snapshots together, in bytes per second.
    pub snapshot_rate: NonZeroU64,
    /// Entries after which the log is compacted into a snapshot. As many are retained behind the snapshot, so that a
    /// briefly absent replica needs no snapshot, and a replica that receives one can continue from it although newer
    /// ones are built meanwhile.
    pub entries_per_snapshot: NonZeroU64,
}

impl Default for Options {
    /// Uses the real clock, network and disk.
    fn default() -> Self {
        Self {
            timing: Timing::default(),
            voting: Voting::default(),
            return_within: RETURN_WITHIN_DEFAULT,
            clocks: Clocks::new(SystemTime::now),
            connect: Connect::tcp(),
            siblings: None,
            outside: None,
            disk: Disk::default(),
            snapshot_rate: RATE_DEFAULT,
            entries_per_snapshot: ENTRIES_PER_SNAPSHOT,
        }
    }
}

/// The interval of a leader's heartbeats.
pub(crate) fn heartbeat_interval(timing: Timing) -> Duration {
    timing.heartbeat * 3 / 2
}

/// The leader lease: how long a replica refuses other candidates after hearing from a leader. It exceeds the heartbeat
/// interval. [`crate::raft::election`] makes voters stay with a leader for longer. The library also waits this long for
/// a vote, so elections need a shorter round trip.
pub(crate) fn leader_lease(timing: Timing) -> Duration {
    timing.heartbeat * 2
}

/// The Raft library's configuration. It leaves elections and heartbeats to [`crate::raft::election`].
///
/// # Errors
/// If `timing` is inconsistent.
pub(crate) fn raft_config(
    federation: &FederationDomain,
    timing: Timing,
    entries_per_snapshot: NonZeroU64,
) -> Result<Config, Box<ConfigError>> {
    let config = Config {
        cluster_name: federation.to_string(),
        heartbeat_interval: millis(timing.heartbeat),
        election_timeout_min: millis(timing.election_min),
        election_timeout_max: millis(timing.election_max),
        // The state machine decides when a snapshot is due.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: entries_per_snapshot.get(),
        ..Config::default()
    };
    let lease = millis(leader_lease(timing));
    Ok(Config {
        election_timeout_min: lease - 1,
        election_timeout_max: lease,
        enable_elect: false,
        // Without its heartbeats, this is how long the library waits for the answer to entries.
        heartbeat_interval: millis(timing.heartbeat.max(ROUND_TRIP_MAX)),
        enable_heartbeat: false,
        ..config.validate()?
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
