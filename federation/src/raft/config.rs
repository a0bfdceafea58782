//! A replica's options: the operator's settings, and the Raft library's configuration derived from them.

use std::num::NonZeroU64;
use std::time::{Duration, SystemTime};

use isthmus_model::name::FederationDomain;
use isthmus_settings::registry::{GatewayAddresses, READMISSION_WINDOW_DEFAULT, SNAPSHOT_RATE_DEFAULT, Timing, Voting};
use openraft::{Config, ConfigError, SnapshotPolicy};
use tokio::sync::watch;

use super::clocks::Clocks;
use super::pace::ROUND_TRIP_MAX;
use super::store::Disk;
use crate::rpc::dial::Siblings;
use crate::rpc::route::Connect;

/// Entries after which the log is compacted into a snapshot.
const ENTRIES_PER_SNAPSHOT: NonZeroU64 = NonZeroU64::new(5_000).expect("not zero");

/// The options of a replica.
#[derive(Clone)]
pub struct ReplicaOptions {
    /// Raft's timeouts.
    pub timing: Timing,
    /// The voter settings that apply while this replica leads.
    pub voting: Voting,
    /// How long after its certificate expires a gateway can be readmitted. Applies while this replica leads.
    pub return_within: Duration,
    /// The local clock, and readings of other replicas' clocks.
    pub clocks: Clocks,
    /// The connector to other gateways.
    pub connect: Connect,
    /// Addresses of the local cluster's other gateways, if they differ from those in the registry.
    pub siblings: Option<Siblings>,
    /// The gateway's addresses, if they are discovered at run time. While they are unknown, the registry keeps the
    /// previous addresses. With `None`, the addresses in `GatewayName` are used.
    pub discovered_addresses: Option<watch::Receiver<Option<GatewayAddresses>>>,
    /// The disk that holds the registry file.
    pub disk: Disk,
    /// The rate limit for all outgoing snapshots together, in bytes per second.
    pub snapshot_rate: NonZeroU64,
    /// Entries after which the log is compacted into a snapshot. As many are retained behind the snapshot, so that a
    /// briefly absent replica needs no snapshot, and a replica that receives one can continue from it although newer
    /// ones are built meanwhile.
    pub entries_per_snapshot: NonZeroU64,
}

impl Default for ReplicaOptions {
    /// Uses the real clock, network and disk.
    fn default() -> Self {
        Self {
            timing: Timing::default(),
            voting: Voting::default(),
            return_within: READMISSION_WINDOW_DEFAULT,
            clocks: Clocks::new(SystemTime::now),
            connect: Connect::tcp(),
            siblings: None,
            discovered_addresses: None,
            disk: Disk::default(),
            snapshot_rate: SNAPSHOT_RATE_DEFAULT,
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
        // With the library's heartbeats disabled, this value is only its AppendEntries timeout.
        heartbeat_interval: millis(timing.heartbeat.max(ROUND_TRIP_MAX)),
        enable_heartbeat: false,
        ..config.validate()?
    })
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
