//! A rate limit on failed joins: one leaky bucket for each source address.
//!
//! Guessing a 256-bit secret is hopeless at any rate; the limit keeps guesses from slowing down other callers.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use tokio::time::Instant;

/// Failures allowed in a burst: enough for an operator who tries a few wrong tokens.
const BURST: u32 = 10;
/// After this long, one failure is forgiven.
const FORGIVEN_EVERY: Duration = Duration::from_secs(6);
/// Sources remembered. When there are more, those that failed longest ago are forgotten.
const SOURCES_MAX: usize = 4_096;

/// The sources with recent failures.
#[derive(Debug, Default)]
pub(crate) struct FailureLimiter {
    failures: HashMap<IpAddr, SourceFailures>,
}

#[derive(Clone, Copy, Debug)]
struct SourceFailures {
    count: u32,
    /// The time up to which failures have been forgiven.
    since: Instant,
}

impl SourceFailures {
    /// Returns the failure count after its decay up to `now`.
    fn decayed_at(self, now: Instant) -> Self {
        let forgiven = now.saturating_duration_since(self.since).as_secs() / FORGIVEN_EVERY.as_secs();
        match u32::try_from(forgiven) {
            Ok(forgiven) if forgiven < self.count => {
                Self { count: self.count - forgiven, since: self.since + FORGIVEN_EVERY * forgiven }
            }
            _ => Self { count: 0, since: now },
        }
    }
}

/// Returns the rate limit key of a client: its IPv4 address, or its IPv6 /64, which one host can own (RFC 6177).
fn source_key(from: IpAddr) -> IpAddr {
    match from.to_canonical() {
        IpAddr::V6(six) => Ipv6Addr::from(u128::from(six) & !u128::from(u64::MAX)).into(),
        four => four,
    }
}

impl FailureLimiter {
    /// Whether `from` may try again. An unknown source is not limited.
    pub(crate) fn may_try(&self, from: Option<IpAddr>, now: Instant) -> bool {
        let known = from.and_then(|from| self.failures.get(&source_key(from)));
        known.is_none_or(|failures| failures.decayed_at(now).count < BURST)
    }

    /// Records a failure of `from`.
    pub(crate) fn record_failure(&mut self, from: Option<IpAddr>, now: Instant) {
        let Some(from) = from.map(source_key) else { return };
        if self.failures.len() >= SOURCES_MAX && !self.failures.contains_key(&from) {
            self.failures.retain(|_, failures| failures.decayed_at(now).count > 0);
            if self.failures.len() >= SOURCES_MAX {
                let oldest = self.failures.iter().min_by_key(|(_, failures)| failures.since).map(|(ip, _)| *ip);
                oldest.map(|ip| self.failures.remove(&ip));
            }
        }
        let failures = self.failures.entry(from).or_insert(SourceFailures { count: 0, since: now });
        *failures = failures.decayed_at(now);
        failures.count = (failures.count + 1).min(BURST);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repeated_failures_are_rate_limited_per_source() {
        let mut attempts = FailureLimiter::default();
        let now = Instant::now();
        let bad = Some([10, 0, 0, 1].into());
        let good = Some([10, 0, 0, 2].into());
        for _ in 0..BURST {
            assert!(attempts.may_try(bad, now));
            attempts.record_failure(bad, now);
        }
        assert!(!attempts.may_try(bad, now) && attempts.may_try(good, now) && attempts.may_try(None, now));
        assert!(!attempts.may_try(bad, now + FORGIVEN_EVERY / 2));
        assert!(attempts.may_try(bad, now + FORGIVEN_EVERY));
        attempts.record_failure(bad, now + FORGIVEN_EVERY);
        assert!(!attempts.may_try(bad, now + FORGIVEN_EVERY));
        assert!(attempts.may_try(bad, now + FORGIVEN_EVERY * BURST * 2));
    }

    #[test]
    fn addresses_in_one_ipv6_network_share_a_rate_limit() {
        let mut attempts = FailureLimiter::default();
        let now = Instant::now();
        let address = |last: u16| Some(IpAddr::from([0x2001, 0xdb8, 0, 7, 0, 0, 0, last]));
        (0..BURST).for_each(|last| attempts.record_failure(address(u16::try_from(last).expect("small")), now));
        assert!(!attempts.may_try(address(999), now));
    }

    #[test]
    fn sources_are_bounded() {
        let mut attempts = FailureLimiter::default();
        let now = Instant::now();
        for number in 0..=SOURCES_MAX as u32 {
            attempts.record_failure(Some(std::net::Ipv4Addr::from(number).into()), now);
        }
        assert!(attempts.failures.len() <= SOURCES_MAX);
    }
}
