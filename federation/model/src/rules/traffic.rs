//! Traffic policy: a data plane's handling of requests to a service.
//!
//! The default applies to services without a rule: it is resilient, and avoids adding load to failing destinations. A
//! rule changes only these values, not the code that uses them. [`TrafficPolicy::check`] validates values from outside
//! sources: beyond its bounds, they would be meaningless or overflow.

use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::Label;
use crate::name::locality::Locality;
use crate::rules::server_tls::ServerTls;

/// Maximum for consecutive-failure thresholds and concurrency limits: more than any one process can reach.
pub const COUNT_MAX: u64 = 1_000_000;
/// Maximum rate at which requests and seconds earn retries. A higher rate would not limit anything.
pub const EARNED_MAX: u64 = 100_000;
/// Maximum ejection time. An operator will investigate within a day.
/// Envoy ejects for 300 s at most by default (`max_ejection_time`).
pub const EJECTED_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Minimum ejection time. A shorter ejection would end before the next request.
pub const EJECTED_MIN: Duration = Duration::from_millis(1);
/// Maximum backoff before a retry. The client would not wait longer.
pub const PAUSE_MAX: Duration = Duration::from_secs(60);
/// Maximum duration of slow start and of failback.
pub const WARMUP_MAX: Duration = Duration::from_secs(60 * 60);
/// Maximum number of locality shares of a service, and of ports with their own policy.
pub const PARTS_MAX: usize = 64;
/// 100 %, in per mille.
pub const WHOLE_PERMILLE: u32 = 1_000;

/// The traffic policy of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TrafficPolicy {
    /// Outlier detection: the conditions for ejecting a destination.
    pub outliers: OutlierDetection,
    /// The concurrency limits of one data plane.
    pub limits: CircuitBreaker,
    /// The retry budget.
    pub retries: RetryBudget,
    /// Slow start and failback.
    #[serde(rename = "arrival")]
    pub warmup: Warmup,
    /// The session affinity key: requests with the same value go to one instance.
    #[serde(default)]
    pub affinity: Option<Affinity>,
    /// The first region to fail over to when the local one cannot serve; `None` for any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_region: Option<Label>,
    /// The distribution of requests among localities; unlisted localities get none. If empty, the nearest take as much
    /// as they can.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shares: Vec<LocalityShare>,
    /// TLS origination to instances without a sidecar; `None` for plaintext.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<Arc<ServerTls>>,
    /// How long an idle HTTP/1 connection to an instance is kept; `None` for the data plane's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub idle_timeout: Option<Duration>,
    /// The settings of TCP connections.
    #[serde(default, skip_serializing_if = "TcpSettings::is_default")]
    pub tcp: TcpSettings,
    /// Per-port policies, which cannot have per-port policies themselves.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub ports: BTreeMap<u16, Arc<Self>>,
}

/// The settings of the TCP connections to a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TcpSettings {
    /// TCP keepalive for connections to instances without a sidecar. Sessions between data planes use pings instead.
    pub keepalive: Keepalive,
    /// The idle timeout of opaque TCP connections; `None` for no limit.
    pub idle_timeout: Option<Duration>,
}

impl TcpSettings {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

/// TCP keepalive (RFC 9293 §3.8.4).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Keepalive {
    /// The idle time before the first probe.
    pub time_secs: u16,
    /// The time between unanswered probes.
    pub interval_secs: u16,
    /// The number of unanswered probes after which the connection is closed.
    pub probes: u8,
}

impl Keepalive {
    /// The default probes well before cloud networks drop an idle flow (240 s or more). It detects a dead peer after
    /// 80 s, and tolerates a few lost probes.
    pub const DEFAULT: Self = Self { time_secs: 20, interval_secs: 5, probes: 12 };

    /// Creates the settings, clamped to Linux's limits (tcp(7)). A value of 0 selects the default.
    #[must_use]
    pub fn new(time_secs: u64, interval_secs: u64, probes: u64) -> Self {
        let seconds =
            |value: u64, default| u16::try_from(value.min(32_767)).ok().filter(|_| value > 0).unwrap_or(default);
        Self {
            time_secs: seconds(time_secs, Self::DEFAULT.time_secs),
            interval_secs: seconds(interval_secs, Self::DEFAULT.interval_secs),
            probes: u8::try_from(probes.min(127)).ok().filter(|_| probes > 0).unwrap_or(Self::DEFAULT.probes),
        }
    }
}

impl Default for Keepalive {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// The share of requests that some localities get.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalityShare {
    /// The region; `None` for all.
    pub region: Option<Label>,
    /// The zone; `None` for all of the region.
    pub zone: Option<Label>,
    /// Whether the share includes the local cluster.
    pub own: bool,
    /// The share of all requests, in per mille.
    pub permille: u32,
}

impl LocalityShare {
    /// Returns how specifically the share matches another cluster's locality; `None` if it does not match.
    #[must_use]
    pub fn rank(&self, locality: &Locality) -> Option<u8> {
        match (&self.region, &self.zone) {
            (None, _) => Some(0),
            (Some(region), None) => (*region == locality.region).then_some(1),
            (Some(region), zone) => (*region == locality.region && *zone == locality.zone).then_some(2),
        }
    }

    /// Returns the index of the most specific share that matches `locality`.
    #[must_use]
    pub fn of(shares: &[Self], locality: &Locality) -> Option<usize> {
        let ranked = shares.iter().enumerate().filter_map(|(index, share)| Some((share.rank(locality)?, index)));
        ranked.max().map(|(_, index)| index)
    }
}

/// The request attribute that is the key for session affinity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Affinity {
    /// A header, by its lower-case name.
    Header(String),
    /// A query parameter.
    Query(String),
    /// A cookie.
    Cookie {
        /// Its name.
        name: String,
        /// The path and lifetime of the cookie that is set for clients without one. A zero lifetime makes it a session
        /// cookie.
        given: Option<(String, Duration)>,
    },
    /// The client's address.
    Address,
}

/// A policy value that is out of bounds.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{value}: {least} to {most} is possible")]
pub struct OutOfBounds {
    /// The field's path in [`TrafficPolicy`].
    pub value: &'static str,
    /// The minimum.
    pub least: u128,
    /// The maximum.
    pub most: u128,
}

impl TrafficPolicy {
    /// The default, which most services share.
    #[must_use]
    pub fn shared_default() -> Arc<Self> {
        static USUAL: LazyLock<Arc<TrafficPolicy>> = LazyLock::new(Arc::default);
        USUAL.clone()
    }

    /// Checks that every value is within its bounds.
    ///
    /// # Errors
    /// The first value that is out of bounds. Durations are reported in milliseconds.
    pub fn check(&self) -> Result<(), OutOfBounds> {
        let Self {
            outliers,
            limits,
            retries,
            warmup,
            affinity: _,
            next_region: _,
            tls: _,
            shares,
            ports,
            idle_timeout: _,
            tcp: _,
        } = self;
        let parts = (0, PARTS_MAX as u128);
        let whole = if shares.is_empty() { 0 } else { WHOLE_PERMILLE.into() };
        let shared = shares.iter().map(|share| u128::from(share.permille)).sum();
        let some = (1, u128::from(COUNT_MAX));
        let any = (0, u128::from(COUNT_MAX));
        let earned = (0, u128::from(EARNED_MAX));
        let arriving = (0, WARMUP_MAX.as_millis());
        let longest = (outliers.first.max(EJECTED_MIN).as_millis(), EJECTED_MAX.as_millis());
        for (value, is, (least, most)) in [
            ("outliers.connect_failures", outliers.connect_failures.into(), some),
            ("outliers.resets", outliers.resets.into(), some),
            ("outliers.server_errors", outliers.server_errors.into(), some),
            ("outliers.gateway_errors", outliers.gateway_errors.into(), any),
            ("outliers.first", outliers.first.as_millis(), (EJECTED_MIN.as_millis(), EJECTED_MAX.as_millis())),
            ("outliers.longest", outliers.longest.as_millis(), longest),
            ("outliers.share_max_permille", outliers.share_max_permille.into(), (0, WHOLE_PERMILLE.into())),
            ("limits.requests", limits.requests as u128, some),
            ("limits.connections", limits.connections as u128, some),
            ("limits.pending", limits.pending as u128, some),
            ("limits.retries", limits.retries as u128, any),
            ("retries.per_request_permille", retries.per_request_permille.into(), earned),
            ("retries.per_second", retries.per_second.into(), earned),
            ("retries.saved_max", retries.saved_max.into(), any),
            ("retries.pause", retries.pause.as_millis(), (0, retries.pause_max.as_millis())),
            ("retries.pause_max", retries.pause_max.as_millis(), (0, PAUSE_MAX.as_millis())),
            ("arrival.slow_start", warmup.slow_start.as_millis(), arriving),
            ("arrival.failback_after", warmup.failback_after.as_millis(), arriving),
            ("arrival.failback_within", warmup.failback_within.as_millis(), arriving),
            ("shares", shares.len() as u128, parts),
            ("shares.permille", shared, (whole, whole)),
            ("ports", ports.len() as u128, parts),
            ("ports.ports", ports.values().map(|port| port.ports.len() as u128).sum(), (0, 0)),
        ] {
            if is < least || is > most {
                return Err(OutOfBounds { value, least, most });
            }
        }
        ports.values().try_for_each(|port| port.check())
    }
}

/// Outlier detection: the conditions and durations of ejections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutlierDetection {
    /// The consecutive connection failures that eject a destination.
    pub connect_failures: u32,
    /// The consecutive sessions broken during a request that eject a destination.
    pub resets: u32,
    /// The consecutive 5xx responses that eject a destination; [`COUNT_MAX`] for never.
    pub server_errors: u32,
    /// The consecutive responses with 502, 503 or 504 that eject a destination; 0 if they count like other 5xx.
    #[serde(default)]
    pub gateway_errors: u32,
    /// The duration of the first ejection. Each further ejection lasts twice as long.
    pub first: Duration,
    /// The maximum duration of an ejection, so that recovery is noticed.
    pub longest: Duration,
    /// The maximum share of a service's destinations that may be ejected for their responses, in per mille. Ejections
    /// of unreachable destinations have no such limit.
    pub share_max_permille: u32,
    /// Whether a rule configures outlier detection explicitly. If so, these settings alone decide which destinations
    /// are unhealthy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_stated: bool,
}

impl Default for OutlierDetection {
    /// A connection failure is conclusive, but one broken session may be a restart. Application errors may be caused by
    /// the requests, and if most instances return them, ejecting those leaves too few (Envoy's `consecutive_5xx` is 5
    /// too). The first ejection is short, because a restart looks like a failure.
    fn default() -> Self {
        Self {
            connect_failures: 1,
            resets: 2,
            server_errors: 5,
            gateway_errors: 0,
            first: Duration::from_secs(1),
            longest: Duration::from_secs(30),
            share_max_permille: 500,
            is_stated: false,
        }
    }
}

/// Circuit breaking: one data plane's concurrency limits for a service. The excess is refused at once, because queueing
/// would make a slow service slower.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CircuitBreaker {
    /// Maximum number of requests in flight.
    pub requests: usize,
    /// Maximum number of TCP connections, and of established streams unless the limit of requests is stated.
    pub connections: usize,
    /// Maximum number of requests and connections that wait for a session.
    pub pending: usize,
    /// Maximum number of retries in flight.
    pub retries: usize,
    /// Whether a rule states the limit of requests.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_requests_stated: bool,
}

impl CircuitBreaker {
    /// Whether an established stream goes on counting as a request, as it does in Istio. That holds for a stated limit.
    #[must_use]
    pub fn counts_streams_as_requests(&self) -> bool {
        self.is_requests_stated || self.requests != Self::default().requests
    }
}

impl Default for CircuitBreaker {
    /// Four times Envoy's limits for a cluster (1,024 each), because a service here may span many clusters. The
    /// connection limit is higher: connections idle in the pools of clients, and a gateway serves many clients, so it
    /// allows four clients their per-client maximum.
    fn default() -> Self {
        Self { requests: 4_096, connections: 16_384, pending: 4_096, retries: 512, is_requests_stated: false }
    }
}

/// The retry budget. A request that was never sent goes to another destination regardless of the budget, because no
/// upstream saw it. When no other destination is left, the budget limits how often those that refused the request are
/// retried.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetryBudget {
    /// The retries that each request earns, in per mille.
    pub per_request_permille: u64,
    /// The retries earned per second, so that requests to a service with little traffic are retried too.
    pub per_second: u64,
    /// The maximum and initial balance of retries: when a busy session breaks, all of its requests are retried at once.
    pub saved_max: u64,
    /// The maximum backoff before the first retry. Each backoff is random between zero and this bound, which doubles
    /// with each retry.
    pub pause: Duration,
    /// The cap on that bound.
    pub pause_max: Duration,
}

impl Default for RetryBudget {
    /// A fifth of the requests plus ten per second, as in Linkerd; backoff as in Envoy (25 ms, at most 250 ms).
    fn default() -> Self {
        Self {
            per_request_permille: 200,
            per_second: 10,
            saved_max: 500,
            pause: Duration::from_millis(25),
            pause_max: Duration::from_millis(250),
        }
    }
}

/// The ramp-up of traffic to new or recovered destinations.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Warmup {
    /// The time until a new or recovered destination gets its full share (slow start).
    pub slow_start: Duration,
    /// The time for which a nearer priority level must be healthy before traffic returns to it.
    pub failback_after: Duration,
    /// The time over which all traffic then returns.
    pub failback_within: Duration,
}

impl Default for Warmup {
    /// Caches are cold and pools empty for some seconds. A destination that fails again right after its return has not
    /// yet received all traffic.
    fn default() -> Self {
        Self {
            slow_start: Duration::from_secs(10),
            failback_after: Duration::from_secs(2),
            failback_within: Duration::from_secs(10),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn refused(change: impl FnOnce(&mut TrafficPolicy)) -> Option<&'static str> {
        let mut policy = TrafficPolicy::default();
        change(&mut policy);
        policy.check().err().map(|error| error.value)
    }

    #[test]
    fn out_of_range_policy_values_are_rejected_with_their_field() {
        let second = Duration::from_secs(1);
        assert_eq!(refused(|_| ()), None);
        assert_eq!(refused(|policy| policy.limits.requests = 0), Some("limits.requests"));
        assert_eq!(refused(|policy| policy.limits.connections = usize::MAX), Some("limits.connections"));
        assert_eq!(refused(|policy| policy.limits.retries = 0), None, "nothing is sent again");
        assert_eq!(refused(|policy| policy.outliers.server_errors = 0), Some("outliers.server_errors"));
        assert_eq!(refused(|policy| policy.outliers.share_max_permille = 1_001), Some("outliers.share_max_permille"));
        assert_eq!(refused(|policy| policy.outliers.first = Duration::ZERO), Some("outliers.first"));
        assert_eq!(refused(|policy| policy.outliers.longest = second / 2), Some("outliers.longest"), "below the first");
        assert_eq!(refused(|policy| policy.outliers.longest = EJECTED_MAX + second), Some("outliers.longest"));
        assert_eq!(refused(|policy| policy.retries.saved_max = u64::MAX), Some("retries.saved_max"));
        assert_eq!(refused(|policy| policy.retries.pause = second), Some("retries.pause"), "above the longest");
        assert_eq!(refused(|policy| policy.warmup.slow_start = WARMUP_MAX + second), Some("arrival.slow_start"));
        let half = LocalityShare { region: None, zone: None, own: true, permille: 500 };
        assert_eq!(refused(|policy| policy.shares = vec![half.clone()]), Some("shares.permille"));
        assert_eq!(refused(|policy| policy.shares = vec![half.clone(), half]), None);
        let port = |policy: TrafficPolicy| BTreeMap::from([(80, Arc::new(policy))]);
        let within = TrafficPolicy { ports: port(TrafficPolicy::default()), ..TrafficPolicy::default() };
        assert_eq!(refused(|policy| policy.ports = port(within)), Some("ports.ports"));
        let error = TrafficPolicy {
            limits: CircuitBreaker { requests: 0, ..CircuitBreaker::default() },
            ..TrafficPolicy::default()
        };
        let text = error.check().map_err(|error| error.to_string());
        assert_eq!(text, Err("limits.requests: 1 to 1000000 is possible".to_owned()));
    }
}
