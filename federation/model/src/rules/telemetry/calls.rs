//! The live call graph: totals per caller and destination over a few seconds, without status codes or addresses.

use serde::{Deserialize, Serialize};

/// Upper bounds of durations, in milliseconds: the buckets of `istio_request_duration_milliseconds`.
pub const DURATION_BOUNDS: [f64; 15] =
    [0.5, 1.0, 2.5, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1_000.0, 2_500.0, 5_000.0, 10_000.0, 30_000.0];
/// The number of buckets, including the one above the last bound.
pub const DURATION_BUCKETS: usize = DURATION_BOUNDS.len() + 1;

/// Istio's name for all external hosts that no ServiceEntry lists.
pub const PASSTHROUGH: &str = "PassthroughCluster";

/// The longest name of a route's rule or of a gRPC method, in bytes.
pub const OPERATION_LEN_MAX: usize = 128;
/// The name of all routes or gRPC methods that are not listed. Real names have a slash.
pub const OTHER_OPERATIONS: &str = "other";

/// Whether `text` can name a route's rule or a gRPC method. Such names need no escapes in labels, logs and terminals.
#[must_use]
pub fn is_operation_name(text: &str) -> bool {
    text.len() <= OPERATION_LEN_MAX && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_./#".contains(&byte))
}

/// The reason why the mesh itself denied a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Denial {
    /// An access policy, an external authorizer, a plug-in or a route forbids the call.
    Policy,
    /// The call's token is refused.
    Token,
    /// A rate limit is reached.
    RateLimit,
}

impl Denial {
    /// All reasons, in the order of [`CallCounts::denied`].
    pub const ALL: [Self; 3] = [Self::Policy, Self::Token, Self::RateLimit];

    /// Returns the reason in words.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Policy => "policy",
            Self::Token => "token",
            Self::RateLimit => "rate limit",
        }
    }
}

/// A caller and a destination.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Edge {
    /// The caller as `namespace/app`; empty if it is unauthenticated.
    pub source: Box<str>,
    /// The caller's cluster.
    pub source_cluster: Box<str>,
    /// The service as `namespace/name`, or an external host.
    pub service: Box<str>,
    /// The cluster of the instance that responded; empty if none did.
    pub cluster: Box<str>,
    /// The version of that instance.
    pub version: Box<str>,
    /// Whether these are connections, and not requests.
    pub is_tcp: bool,
    /// Whether both ends had a certificate.
    pub is_mutual_tls: bool,
    /// The rule of a route that the calls matched. Empty except in the division of calls by operation.
    pub route: Box<str>,
    /// The gRPC method. Empty except in the division of calls by operation.
    pub grpc_method: Box<str>,
}

impl Edge {
    /// Whether this is the part of an edge that has one route or gRPC method. Its calls also count in the whole edge.
    #[must_use]
    pub fn is_operation(&self) -> bool {
        !self.route.is_empty() || !self.grpc_method.is_empty()
    }
}

/// Counts of calls, failures and durations.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CallCounts {
    /// All calls.
    pub count: u32,
    /// Failed calls: a 5xx status, an equivalent gRPC status, or no response.
    pub failed: u32,
    /// Calls that the mesh denied, for each of [`Denial::ALL`]. They are no failures: the service may be healthy.
    pub denied: [u32; Denial::ALL.len()],
    /// A histogram of all calls by duration, in the buckets of [`DURATION_BOUNDS`].
    pub durations: [u32; DURATION_BUCKETS],
}

impl CallCounts {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &Self) {
        self.count = self.count.saturating_add(other.count);
        self.failed = self.failed.saturating_add(other.failed);
        let denied = self.denied.iter_mut().zip(other.denied);
        for (sum, more) in self.durations.iter_mut().zip(other.durations).chain(denied) {
            *sum = sum.saturating_add(more);
        }
    }

    /// Returns the number of denied calls.
    #[must_use]
    pub fn all_denied(&self) -> u32 {
        self.denied.into_iter().fold(0, u32::saturating_add).min(self.count)
    }

    /// Lists the reasons for which calls were denied.
    pub fn denials(&self) -> impl Iterator<Item = Denial> + use<> {
        Denial::ALL.into_iter().zip(self.denied).filter(|(_, count)| *count > 0).map(|(denial, _)| denial)
    }

    /// The `part`-th of `parts` equal parts, whose sum is the whole.
    #[must_use]
    pub fn part(&self, part: u32, parts: u32) -> Self {
        let share = |number: u32| {
            let up_to = |part: u32| u64::from(number) * u64::from(part) / u64::from(parts.max(1));
            u32::try_from(up_to(part + 1) - up_to(part)).unwrap_or(u32::MAX)
        };
        Self {
            count: share(self.count),
            failed: share(self.failed),
            denied: self.denied.map(share),
            durations: self.durations.map(share),
        }
    }

    /// Returns the quantile `share` of the durations in milliseconds, interpolated within its bucket as in Prometheus.
    /// `None` if no call has a duration.
    #[must_use]
    pub fn quantile(&self, share: f64) -> Option<f64> {
        let total: u64 = self.durations.iter().map(|count| u64::from(*count)).sum();
        if total == 0 {
            return None;
        }
        #[expect(clippy::cast_precision_loss, reason = "it is an estimate")]
        let mut wanted = share * total as f64;
        let mut lower = 0.0;
        for (count, upper) in self.durations.iter().zip(DURATION_BOUNDS) {
            let count = f64::from(*count);
            if wanted <= count && count > 0.0 {
                return Some(lower + (upper - lower) * wanted / count);
            }
            wanted -= count;
            lower = upper;
        }
        Some(lower)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_call_counts_sum_to_the_original() {
        let whole = CallCounts {
            count: 17,
            failed: 3,
            denied: [5, 0, 1],
            durations: std::array::from_fn(|bucket| bucket as u32 * 7),
        };
        for parts in 1..20 {
            let mut sum = CallCounts::default();
            (0..parts).for_each(|part| sum.add(&whole.part(part, parts)));
            assert_eq!(sum, whole, "{parts}");
        }
    }

    #[test]
    fn quantiles_are_interpolated_within_their_bucket() {
        let mut tally = CallCounts::default();
        assert_eq!(tally.quantile(0.5), None);
        // 90 between 2.5 and 5 ms, 10 above 30 s.
        tally.durations[3] = 90;
        tally.durations[15] = 10;
        assert_eq!(tally.quantile(0.45), Some(3.75));
        assert_eq!(tally.quantile(0.99), Some(30_000.0));
    }
}
