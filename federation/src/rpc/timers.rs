//! The timers of the connections between gateways.
//!
//! Timeouts are those of a fast network. Their users add round trips, as each comment says.

use std::time::Duration;

use isthmus_model::value::backoff::Backoff;

const fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

const fn secs(count: u64) -> Duration {
    Duration::from_secs(count)
}

// Connections

/// The round trips that a call may need: TCP, TLS, the call itself, and a lost packet.
pub const ROUND_TRIPS_PER_CALL: u32 = 4;
/// How long a caller waits without receiving any bytes before the peer is pinged.
pub(crate) const PING_DELAY: Duration = secs(1);
/// The minimum timeout of that ping. It can be short, because reconnecting is cheap and failed calls are retried.
pub(crate) const PING_TIMEOUT_MIN: Duration = secs(2);
/// The ping timeout as a multiple of the link's hedge delay, which is twice its slowest measured round trip.
pub(crate) const PING_TIMEOUT_FACTOR: u32 = 4;
/// The timeout of a dedicated channel's HTTP/2 ping while other bytes still arrive.
pub(crate) const KEEP_ALIVE_TIMEOUT: Duration = secs(60);
/// The time after which an unused connection is closed.
pub(crate) const IDLE_TIMEOUT: Duration = QUIET_HEARTBEAT.saturating_mul(2);
/// How long calls in flight may continue after that. The slowest call waits for a snapshot to be installed.
pub(crate) const DRAIN_TIMEOUT: Duration = secs(45);
/// How long a peer's announced address is used. The peer repeats the announcement until the registry has the address.
pub(crate) const ANNOUNCEMENT_TTL: Duration = secs(30);
/// The heartbeat interval while nothing depends on a link. Many NATs and load balancers drop an idle flow after 30 or
/// 60 s.
pub const QUIET_HEARTBEAT: Duration = secs(15);
/// How long relayed connections to a removed member stay open, so that the registry's leader can notify it.
pub const DEPARTURE_GRACE: Duration = secs(1);

// Retries

/// The minimum delay before a failed attempt is retried.
pub(crate) const RETRY_DELAY_MIN: Duration = millis(250);
/// The backoff of a link that calls or votes depend on: the pause is a 32nd of the outage.
pub(crate) const URGENT_BACKOFF: Backoff = Backoff { min: RETRY_DELAY_MIN, max: secs(10), divisor: 32 };
/// The backoff of any other link: the pause is a quarter of the outage.
pub(crate) const IDLE_BACKOFF: Backoff = Backoff { min: RETRY_DELAY_MIN, max: secs(300), divisor: 4 };
/// How long a refusal counts as passing. A renewal, a step of a root rotation, or a replica that catches up takes
/// seconds.
pub(crate) const REFUSAL_GRACE: Duration = secs(30);
/// The time between two attempts, for all lasting refusals together.
pub(crate) const REFUSED_ATTEMPT_INTERVAL: Duration = secs(60);
/// That time for the peers of an excluded gateway, whose membership check retries in their place.
pub(crate) const EXCLUDED_ATTEMPT_INTERVAL: Duration = secs(300);
/// The pause for a single target that refuses. It grows, because every member that watches a foreign address adds to
/// the traffic there.
pub(crate) const REFUSED_TARGET_BACKOFF: Backoff =
    Backoff { min: REFUSED_ATTEMPT_INTERVAL, max: secs(300), divisor: 2 };
/// The time after which a refusal is forgotten if no loop has asked for its target.
pub(crate) const REFUSAL_TTL: Duration = IDLE_BACKOFF.max.saturating_mul(2);
/// The backoff for a call that a peer refuses on an open connection, because of its version or its registry. It costs
/// no handshake: the maximum keeps the connection open, and the problem listed at both gateways.
pub(crate) const REFUSED_CALL_BACKOFF: Backoff = Backoff { min: RETRY_DELAY_MIN, max: secs(12), divisor: 4 };

const _: () =
    assert!(REFUSED_CALL_BACKOFF.max.as_millis() < IDLE_TIMEOUT.as_millis(), "a refused call needs no handshake");
