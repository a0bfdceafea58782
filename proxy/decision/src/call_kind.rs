//! Sorts calls into kinds, so that a call is compared only with similar ones.

use http::{Method, Uri};

use crate::progress::CallProfile;

/// The last segments of the paths that are taken for health checks, whoever sends them.
const HEALTH_CHECK_NAMES: [&str; 4] = ["health", "healthz", "healthcheck", "ping"];
/// Further such segments, only for reads: a POST to `/v1/metrics` is work.
const HEALTH_READ_NAMES: [&str; 7] = ["live", "livez", "liveness", "ready", "readyz", "readiness", "metrics"];
/// The beginning of the paths of gRPC's health protocol.
const GRPC_HEALTH_PREFIX: &str = "/grpc.health.";

/// The profile of every TCP connection.
pub const CONNECTION_PROFILE: CallProfile = CallProfile { kind: 0, is_write: true };

/// Returns the profile of a request, which is the same at both of its proxies. `None` for a health check: a deadlocked
/// application may still answer those.
#[must_use]
pub fn request_profile(method: &Method, uri: &Uri, is_write: bool) -> Option<CallProfile> {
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
pub struct CallKind(pub(crate) u8);

impl CallKind {
    /// Returns the kind of a `request`, or of a TCP connection. Query values and path segments that look like IDs are
    /// ignored.
    #[must_use]
    pub fn from_call(port: u16, request: Option<(&Method, &Uri)>) -> Self {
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

    /// The number of the bucket.
    #[must_use]
    pub fn number(self) -> u8 {
        self.0
    }

    pub(crate) fn bit(self) -> u64 {
        1 << self.0
    }
}

/// Adds a word to a multiplicative hash. Both sides hash each request, and SipHash would cost several times as much. A
/// client gains nothing by choosing its bucket.
fn mix(hash: u64, word: &[u8]) -> u64 {
    let sum = word.iter().fold(hash, |sum, byte| sum.rotate_left(7) ^ u64::from(*byte));
    (sum ^ 1).wrapping_mul(0x9E37_79B9_7F4A_7C15)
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
}
