//! The sections `read_raft` and `join`, which are mostly timeouts.

use std::num::NonZeroU64;
use std::time::Duration;

use isthmus_identity::{CONTACTS_MAX, ROOT_LIFETIME};
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::voters::VOTERS_MAX;
use isthmus_settings::section::ConfigSection;
use isthmus_settings::tree::Located;

use super::east_west::EAST_WEST_PORT;
use super::read::within;
use super::{Join, RaftConfig, duration, size};

/// The shortest heartbeat interval; a shorter one is useless even on loopback.
const HEARTBEAT_MIN: Duration = Duration::from_millis(10);
/// The longest election timeout: the registry accepts no writes during an election.
const ELECTION_MAX: Duration = Duration::from_secs(60);
/// The election timeout must tolerate one or two lost heartbeats.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 3;
/// The shortest delay before a voter is replaced. A restart must not exceed it: each change of voters reseals the
/// root's key.
const VOTER_REPLACE_MIN: Duration = Duration::from_secs(5);
/// The longest delay before a voter is replaced; beyond it, an operator would act first.
const VOTER_REPLACE_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The lowest snapshot rate: ten megabytes take three minutes. Any slower, and the log would get too far ahead.
const SNAPSHOT_RATE_MIN: NonZeroU64 = NonZeroU64::new(64 << 10).expect("not zero");
/// The highest snapshot rate: no link between clusters is faster.
const SNAPSHOT_RATE_MAX: NonZeroU64 = NonZeroU64::new(10 << 30).expect("not zero");
/// A bound on the other timeouts, to catch a wrong unit.
const TIMEOUT_MAX: Duration = Duration::from_secs(3600);

pub(super) fn read_raft(section: &mut ConfigSection<'_>) -> RaftConfig {
    let default = RaftConfig::default();
    let line = section.line();
    let mut timing =
        |name, min, max, default| section.scalar(name, within(min, max)).unwrap_or(Located { line, value: default });
    let heartbeat = timing("heartbeat", HEARTBEAT_MIN, ELECTION_MAX, default.heartbeat);
    let election_min = timing("election_min", HEARTBEAT_MIN, ELECTION_MAX, default.election_min);
    let election_max = timing("election_max", HEARTBEAT_MIN, ELECTION_MAX, default.election_max);
    if election_min.value < heartbeat.value * HEARTBEATS_PER_ELECTION_MIN {
        let least = duration::format(heartbeat.value * HEARTBEATS_PER_ELECTION_MIN);
        let message = format!(
            "`raft.election_min` is less than {HEARTBEATS_PER_ELECTION_MIN} heartbeats ({least}): one lost heartbeat would start an election"
        );
        section.report(election_min.line, message);
    }
    if election_max.value <= election_min.value {
        let message =
            "`raft.election_max` is not more than `raft.election_min`: followers would stand for election together";
        section.report(election_max.line, message.to_owned());
    }
    let voters = section.scalar("voters", |text| match text.parse() {
        Ok(voters) if voters <= VOTERS_MAX && voters % 2 == 1 => Ok(voters),
        _ => Err("write 1, 3, 5 or 7: an even number tolerates no more failures than one less"),
    });
    let replace_after = section.scalar("voter_replace_after", within(VOTER_REPLACE_MIN, VOTER_REPLACE_MAX));
    let snapshot_rate = section.scalar("snapshot_rate", rate);
    RaftConfig {
        heartbeat: heartbeat.value,
        election_min: election_min.value,
        election_max: election_max.value,
        voters: voters.map_or(default.voters, |voters| voters.value),
        voter_replace_after: replace_after.map_or(default.voter_replace_after, |after| after.value),
        snapshot_rate: snapshot_rate.map_or(default.snapshot_rate, |rate| rate.value),
    }
}

pub(super) fn read_join(section: &mut ConfigSection<'_>) -> Join {
    let default = Join::default();
    let peers = section.list("peers", CONTACTS_MAX, |text| HostPort::with_default_port(text, EAST_WEST_PORT));
    let peers = peers.into_iter().flatten().map(|peer| peer.value).collect();
    let return_within =
        section.value("return_within", within(Duration::ZERO, ROOT_LIFETIME)).unwrap_or(default.return_within);
    let mut timeout = |name, default| {
        section.scalar(name, within(Duration::from_millis(100), TIMEOUT_MAX)).map_or(default, |found| found.value)
    };
    let join = Join {
        peers,
        return_within,
        attempt: timeout("attempt", default.attempt),
        deadline: timeout("deadline", default.deadline),
    };
    if join.attempt > join.deadline {
        section.report(section.line(), "`join.attempt` is longer than `join.deadline`".to_owned());
    }
    join
}

/// Parses `snapshot_rate`, in bytes a second.
fn rate(text: &str) -> Result<NonZeroU64, String> {
    let found = size::parse(text).map_err(|error| error.to_string())?;
    if (SNAPSHOT_RATE_MIN..=SNAPSHOT_RATE_MAX).contains(&found) {
        return Ok(found);
    }
    let min = size::format(SNAPSHOT_RATE_MIN);
    let max = size::format(SNAPSHOT_RATE_MAX);
    Err(format!("{text} is out of bounds: from {min} to {max} a second is allowed"))
}
