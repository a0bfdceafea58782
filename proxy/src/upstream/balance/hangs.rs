//! Distinguishes a hung destination from one whose calls wait by design, such as long polls.
//!
//! Clients abandon calls in both cases, so abandoned calls only make a destination suspect. One call of the same kind
//! then goes to another destination as a probe. If the probe is answered sooner than the clients gave up, the suspect
//! is ejected.
//!
//! That ejection opens no standby, because a busy destination is slower than others too. A standby needs the stronger
//! evidence of [`isthmus_decision::progress`].

use std::time::Duration;

use http::{Method, Uri};
use isthmus_decision::progress::CallProfile;
use tokio::time::Instant;

/// A destination is suspected of hanging after this many abandoned calls, if it has sent no response for
/// [`UNRESPONSIVE_TIME_MIN`].
const ABANDONED_CALLS_MIN: u32 = 3;
const UNRESPONSIVE_TIME_MIN: Duration = Duration::from_secs(3);
/// Once calls of this many kinds were abandoned, a call of any kind may be the probe, because URL paths that contain
/// object names never repeat.
const ANY_PROBE_KINDS_MIN: u32 = 4;
/// The initial interval between probes, which are calls diverted to another destination to detect a hang. It doubles
/// each time, so that few long polls are diverted to other clusters.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// For this long after its last abandoned call, a destination receives no probes, because it would respond no sooner
/// than the suspect.
const PROBE_TARGET_COOLDOWN: Duration = Duration::from_secs(30);

/// The last segments of the paths that are taken for health checks, whoever sends them.
const HEALTH_CHECK_NAMES: [&str; 4] = ["health", "healthz", "healthcheck", "ping"];
/// Further such segments, only for reads: a POST to `/v1/metrics` is work.
const HEALTH_READ_NAMES: [&str; 7] = ["live", "livez", "liveness", "ready", "readyz", "readiness", "metrics"];
/// The beginning of the paths of gRPC's health protocol.
const GRPC_HEALTH_PREFIX: &str = "/grpc.health.";

/// The profile of every TCP connection.
pub(crate) const CONNECTION_PROFILE: CallProfile = CallProfile { kind: 0, is_write: true };

/// Returns the profile of a request, which is the same at both of its proxies. `None` for a health check: a deadlocked
/// application may still answer those.
pub(crate) fn request_profile(method: &Method, uri: &Uri, is_write: bool) -> Option<CallProfile> {
    let path = uri.path().trim_end_matches('/');
    let name = path.rsplit('/').next().unwrap_or_default();
    let is_among = |names: &[&str]| names.iter().any(|known| name.eq_ignore_ascii_case(known));
    let is_health_check = path.starts_with(GRPC_HEALTH_PREFIX)
        || is_among(&HEALTH_CHECK_NAMES)
        || (method.is_safe() && is_among(&HEALTH_READ_NAMES));
    (!is_health_check).then(|| CallProfile { kind: CallKind::from_call(0, Some((method, uri))).number(), is_write })
}

/// One of 64 hash buckets of similar calls, so that fast calls are not compared with long polls to the same service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CallKind(u8);

impl CallKind {
    /// Returns the kind of a `request`, or of a TCP connection. Query values and path segments that look like IDs are
    /// ignored.
    pub(crate) fn from_call(port: u16, request: Option<(&Method, &Uri)>) -> Self {
        let mut hash = u64::from(port);
        if let Some((method, uri)) = request {
            hash = mix(hash, method.as_str().as_bytes());
            for segment in uri.path().as_bytes().split(|byte| *byte == b'/') {
                if !segment.iter().any(u8::is_ascii_digit) {
                    hash = mix(hash, segment);
                }
            }
            for pair in uri.query().into_iter().flat_map(|query| query.as_bytes().split(|byte| *byte == b'&')) {
                hash = mix(hash, pair.split(|byte| *byte == b'=').next().unwrap_or_default());
            }
        }

        // The highest bits of a product depend on all of its input.
        Self(mix(hash, b"").to_be_bytes()[0] >> 2)
    }

    pub(crate) fn number(self) -> u8 {
        self.0
    }

    pub(super) fn bit(self) -> u64 {
        1 << self.0
    }
}

/// Adds a word to a multiplicative hash. Both sides hash each request, and SipHash would cost several times as much. A
/// client gains nothing by choosing its bucket.
fn mix(hash: u64, word: &[u8]) -> u64 {
    let sum = word.iter().fold(hash, |sum, byte| sum.rotate_left(7) ^ u64::from(*byte));
    (sum ^ 1).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

/// The calls that clients have abandoned since a destination last answered.
#[derive(Debug)]
pub(super) struct AbandonedCalls {
    last_abandoned_at: Instant,
    abandoned: u32,
    /// A bit for each [`CallKind`].
    kinds: u64,
    longest_wait: Duration,
    next_probe: Instant,
    pause: Duration,
    /// Whether a response to the current probe can prove a hang. False for a first probe whose kind differs from the
    /// abandoned calls.
    is_decisive: bool,
}

impl AbandonedCalls {
    /// Creates an empty record for a destination that stopped responding at `since`.
    pub(super) fn new(since: Instant) -> Self {
        Self {
            last_abandoned_at: since,
            abandoned: 0,
            kinds: 0,
            longest_wait: Duration::ZERO,
            next_probe: since + UNRESPONSIVE_TIME_MIN,
            pause: PROBE_PAUSE,
            is_decisive: false,
        }
    }

    pub(super) fn record_abandoned(&mut self, kind: CallKind, waited: Duration, now: Instant) {
        self.last_abandoned_at = now;
        self.abandoned = self.abandoned.saturating_add(1);
        self.kinds |= kind.bit();
        self.longest_wait = self.longest_wait.max(waited);
    }

    /// Whether the destination has lately left a call unanswered.
    pub(super) fn is_recent(&self, now: Instant) -> bool {
        now < self.last_abandoned_at + PROBE_TARGET_COOLDOWN
    }

    /// Whether a call of this kind should go elsewhere as a probe.
    pub(super) fn wants_probe(&self, kind: CallKind, now: Instant) -> bool {
        let is_comparable = self.kinds & kind.bit() != 0 || self.kinds.count_ones() >= ANY_PROBE_KINDS_MIN;
        self.abandoned >= ABANDONED_CALLS_MIN && now >= self.next_probe && is_comparable
    }

    pub(super) fn begin_probe(&mut self, kind: CallKind, now: Instant) {
        self.is_decisive = self.kinds & kind.bit() != 0 || self.pause > PROBE_PAUSE;
        self.next_probe = now + self.pause;
        self.pause = (2 * self.pause).min(PROBE_PAUSE_MAX);
    }

    /// Whether the destination is proven to hang, given that another destination answered a probe call in `took`.
    pub(super) fn is_hang_proven(&self, took: Duration) -> bool {
        self.is_decisive && took < self.longest_wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kind(method: &str, target: &str) -> CallKind {
        CallKind::from_call(80, Some((&method.parse().expect("valid"), &target.parse().expect("valid"))))
    }

    #[test]
    fn call_kind_ignores_path_ids_and_query_values() {
        assert_eq!(kind("GET", "/poll/17?after=3"), kind("GET", "/poll/9f2c?after=x"));
        for other in [kind("POST", "/messages?wait=30"), kind("GET", "/messages"), kind("GET", "/health?wait=30")] {
            assert_ne!(kind("GET", "/messages?wait=30"), other);
        }
    }

    #[test]
    fn health_checks_have_no_profile() {
        let has_profile = |path: &str| request_profile(&Method::POST, &path.parse().expect("valid"), true).is_some();
        let checks = ["/healthz", "/actuator/health/?full", "/shop.Orders/Ping", "/grpc.health.v1.Health/Check"];
        assert!(!checks.into_iter().any(has_profile));
        assert!(["/", "/orders", "/health/records", "/v1/metrics"].into_iter().all(has_profile));
        assert_eq!(request_profile(&Method::GET, &Uri::from_static("/metrics"), false), None);
    }

    #[test]
    fn probe_of_different_call_kind_proves_a_hang_only_when_repeated() {
        let start = Instant::now();
        let waited = Duration::from_secs(1);
        let quickly = Duration::from_millis(5);
        for (probe, proofs) in [(CallKind(0), [true, true]), (CallKind(9), [false, true])] {
            let mut calls = AbandonedCalls::new(start);
            (0..3).for_each(|kind| calls.record_abandoned(CallKind(kind), waited, start));
            assert!(
                !calls.wants_probe(CallKind(0), start)
                    && !calls.wants_probe(CallKind(9), start + UNRESPONSIVE_TIME_MIN)
            );
            calls.record_abandoned(CallKind(3), waited, start);
            for (now, is_proof) in [UNRESPONSIVE_TIME_MIN, UNRESPONSIVE_TIME_MIN + PROBE_PAUSE]
                .map(|after| start + after)
                .into_iter()
                .zip(proofs)
            {
                assert!(calls.wants_probe(probe, now));
                calls.begin_probe(probe, now);
                assert!(!calls.wants_probe(probe, now) && !calls.is_hang_proven(waited));
                assert_eq!(calls.is_hang_proven(quickly), is_proof);
            }
        }
    }
}
