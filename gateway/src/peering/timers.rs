//! The timers of the links' state machine, and of the health streams, probes, paths and relays that it runs.
//!
//! Timeouts are those of a fast network. Their users add round trips, as each comment says. The assertions at the end
//! state which timers depend on each other.

use std::time::Duration;

use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_model::value::backoff::Backoff;

// Heartbeats

/// The heartbeat interval of a health stream that calls or votes depend on.
pub(crate) const FAST_HEARTBEAT: Duration = Duration::from_millis(400);
/// The quiet heartbeat interval behind a NAT that drops an idle flow after seconds.
pub(crate) const QUIET_HEARTBEAT_MIN: Duration = Duration::from_secs(3);
/// The time without a report after which a gateway is down: three fast heartbeats may be late. The link's hedge delay
/// is added, for a total of 1.4 s on a fast link. A quiet stream gets its interval and this time twice.
pub(crate) const HEARTBEAT_TIMEOUT: Duration = Duration::from_millis(1_100);
/// How long all heartbeats are fast after another gateway of the own cluster has gone down.
pub(crate) const SIBLING_LOSS_ALERT_DURATION: Duration = Duration::from_secs(10);
/// How long a call keeps its destination watched: as long as an idle session stays open.
pub(crate) const DEMAND_TTL: Duration = Duration::from_secs(60);

// Health streams

/// The pause between the attempts to reopen a stream that has just broken.
pub(crate) const REOPEN_DELAY: Duration = Duration::from_millis(20);
/// The time without a message after which a stream is abandoned, even if its connection is alive. A large update on a
/// slow link takes long.
pub(crate) const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The extra delay before a stream is reopened after an invalid update. The next stream is likely to begin with the
/// same update, of up to 32 MiB.
pub(crate) const INVALID_UPDATE_DELAY: Duration = Duration::from_secs(2);
/// How long a cluster may take to open its health stream to this gateway before a problem is reported.
pub(crate) const INBOUND_STREAM_TIMEOUT: Duration = Duration::from_secs(30);

// Round trips

/// The interval between round-trip measurements of a link that calls or votes depend on.
pub(crate) const MEASURE_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between round-trip measurements of a quiet link, from twice the time for which it has been quiet.
pub(crate) const QUIET_MEASURE_INTERVAL: Backoff =
    Backoff { min: MEASURE_INTERVAL, max: Duration::from_secs(300), divisor: 1 };
/// The shorter interval after an unusually fast sample, which suggests that the usual time was measured under load.
pub(crate) const REMEASURE_INTERVAL: Backoff =
    Backoff { min: MEASURE_INTERVAL, max: Duration::from_secs(60), divisor: 8 };
/// The round trip that is assumed for a path through a relay until it is measured. A dial-back has half of it.
pub(crate) const RELAYED_ROUND_TRIP_DEFAULT: Duration = Duration::from_secs(3);

// Probes and lookups

/// The ping interval of a probe on a link that calls or votes depend on.
pub(crate) const PROBE_INTERVAL: Duration = Duration::from_millis(300);
/// The timeout of a probe's ping, to which the hedge delay is added.
pub(crate) const PROBE_TIMEOUT: Duration = Duration::from_millis(400);
/// The extra timeout of a ping that has to open its connection.
pub(crate) const PROBE_CONNECT_ALLOWANCE: Duration = Duration::from_secs(1);
/// The least time between failed probes while no path to the gateway works.
pub(crate) const URGENT_PROBE_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The least time between failed probes while another path works. It bounds the time to discover a direct path.
pub(crate) const PROBE_RETRY_DELAY: Duration = Duration::from_secs(10);
/// The interval between DNS lookups for a gateway that calls or votes depend on. It is the maximum while a path works.
pub(crate) const URGENT_LOOKUP_INTERVAL: Backoff =
    Backoff { min: Duration::from_secs(1), max: Duration::from_secs(10), divisor: 8 };
/// The interval between DNS lookups for a gateway that nothing depends on.
pub(crate) const IDLE_LOOKUP_INTERVAL: Backoff = Backoff { max: Duration::from_secs(60), ..URGENT_LOOKUP_INTERVAL };

// Paths

/// How long a new watch tries a direct path that was only assumed, before it moves to a relay.
pub(crate) const DIRECT_TRIAL_TIMEOUT: Duration = Duration::from_secs(1);
/// The extra time for the first report of a gateway that a hub reports as up. A firewall may block only the direct
/// path.
pub(crate) const RELAY_FALLBACK_ALLOWANCE: Duration = Duration::from_secs(2);
/// How long the last paths stay in use after all have failed. A saturated link makes all paths fail briefly.
pub(crate) const FAILED_PATHS_RETENTION: Duration = Duration::from_secs(10);
/// How long a relay may fail to deliver a gateway that it claims to reach. Probes only show that a relay answers, not
/// that it forwards connections.
pub(crate) const RELAY_STALL_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a relay is avoided after such a stall.
pub(crate) const RELAY_AVOID_DURATION: Duration = Duration::from_secs(60);

// Hubs

/// How long to wait for a hub's report before watching a gateway directly. The wait grows with the member count,
/// because every member would connect to that gateway.
pub(crate) const HUB_GRACE_PER_MEMBER: Duration = Duration::from_millis(100);
/// The longest such wait.
pub(crate) const HUB_GRACE_MAX: Duration = Duration::from_secs(30);
/// The longest such wait right after a start, when there is no earlier report to rely on.
pub(crate) const STARTUP_HUB_GRACE_MAX: Duration = Duration::from_secs(1);
/// The wait for a gateway that has never reported, in a large federation. A newcomer must receive the registry before
/// it selects hubs, and a handshake with every member would slow it down.
pub(crate) const NEWCOMER_GRACE_PER_MEMBER: Duration = Duration::from_secs(3);
/// The longest wait for a newcomer.
pub(crate) const NEWCOMER_GRACE_MAX: Duration = Duration::from_secs(300);

// Relays

/// How long a peer must be unable to dial this gateway before it attaches to relays. Peers need this long to find a
/// gateway that has just started, or to detect a dead one.
pub(crate) const ATTACH_DELAY: Duration = Duration::from_secs(2);
/// That time when a working path has just failed. With [`HEARTBEAT_TIMEOUT`], it lets a relay carry the calls before a
/// standby opens, after 3 s. If the peer has died, the other gateways have noticed that by then too.
pub(crate) const ATTACH_DELAY_AFTER_LOSS: Duration = Duration::from_millis(800);
/// How long a gateway stays attached once all peers can dial it again, so that a flapping path does not make the
/// attachments flap.
pub(crate) const DETACH_DELAY: Duration = Duration::from_secs(30);
/// The heartbeat interval to a relay that calls depend on, or that seems down.
pub(crate) const ATTACHMENT_HEARTBEAT: Duration = Duration::from_secs(1);
/// An attachment ends if its heartbeat is this much later than announced.
pub(crate) const ATTACHMENT_TIMEOUT: Duration = Duration::from_secs(5);
/// The delays after which a waiting caller requests another dial-back. The relay cannot detect a failed dial-back, such
/// as at a load balancer or an overloaded port, and its ticket stays outstanding until it expires.
pub(crate) const DIAL_BACK_HEDGE_DELAYS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// The age at which a spare connection is replaced. Load balancers and proxies close connections that are idle for a
/// minute.
pub(crate) const SPARE_AGE_MAX: Duration = Duration::from_secs(30);

// Decisions

/// The least time between two decisions, so that a burst of changes causes only one. Its cost grows with the members.
pub(crate) const DECISION_DELAY_PER_MEMBER: Duration = Duration::from_millis(1);
/// The bounds of that time.
pub(crate) const DECISION_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_millis(10), Duration::from_millis(250));
/// The time between two readings of the links' round trips, failed dials and announced addresses, in decision delays.
pub(crate) const SAMPLE_INTERVAL_FACTOR: u32 = 25;
/// The age at which a decision is repeated, because round trips drift and summaries expire without an event.
pub(crate) const DECISION_AGE_MAX: Duration = Duration::from_secs(5);
/// How long a newly joined gateway waits for its first copy of the registry before it reports a problem.
pub(crate) const REGISTRY_OVERDUE_AFTER: Duration = Duration::from_secs(8);

const _: () = {
    let probe_verdict = PROBE_INTERVAL.as_millis() + PROBE_TIMEOUT.as_millis();
    assert!(probe_verdict < HEARTBEAT_TIMEOUT.as_millis(), "another address takes over before a gateway is down");
    assert!(DIRECT_TRIAL_TIMEOUT.as_millis() < RELAY_FALLBACK_ALLOWANCE.as_millis(), "a relay is tried before that");
    let first_hedge = DIAL_BACK_HEDGE_DELAYS[0].as_millis();
    assert!(first_hedge < RELAY_STALL_TIMEOUT.as_millis(), "one lost dial-back is no reason to avoid a relay");
    assert!(QUIET_HEARTBEAT.as_millis() < SPARE_AGE_MAX.as_millis(), "heartbeats drive the replacement of spares");
};
