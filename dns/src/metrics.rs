//! Counters and latencies of the DNS server.

use std::fmt;

use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

/// The outcome of a query.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum QueryOutcome {
    /// Answered with records from the view.
    Answered,
    /// The name exists, but has no records of the queried type.
    Nodata,
    /// The name does not exist.
    Nxdomain,
    /// Answered by an upstream server.
    Forwarded,
    /// An unsupported kind of query, or a name outside the zone that is not forwarded for this query or client.
    Refused,
    /// The message is not a valid query.
    Malformed,
    /// SERVFAIL: no upstream server answered, too many queries were waiting for one, or an exported service has no
    /// virtual address.
    Failed,
}

impl QueryOutcome {
    const ALL: [Self; 7] =
        [Self::Answered, Self::Nodata, Self::Nxdomain, Self::Forwarded, Self::Refused, Self::Malformed, Self::Failed];

    /// The value of the metric's `outcome` label.
    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Answered => "answered",
            Self::Nodata => "nodata",
            Self::Nxdomain => "nxdomain",
            Self::Forwarded => "forwarded",
            Self::Refused => "refused",
            Self::Malformed => "malformed",
            Self::Failed => "failed",
        }
    }
}

impl EncodeLabelValue for QueryOutcome {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> Result<(), fmt::Error> {
        self.as_str().encode(encoder)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct OutcomeLabels {
    outcome: QueryOutcome,
}

/// The server's metrics.
#[derive(Clone, Debug)]
pub struct DnsMetrics {
    queries: Family<OutcomeLabels, Counter>,
    /// The counters of `queries`, cached to avoid a lookup.
    by_outcome: [Counter; QueryOutcome::ALL.len()],
    forward_seconds: Histogram,
    limited: Counter,
}

impl Default for DnsMetrics {
    fn default() -> Self {
        // From 0.5 ms (an upstream on the same node) to 4 s (the timeout for all tries).
        let forward_seconds = Histogram::new(exponential_buckets(0.0005, 2.0, 14));
        let queries = Family::<OutcomeLabels, Counter>::default();
        let by_outcome = QueryOutcome::ALL.map(|outcome| queries.get_or_create_owned(&OutcomeLabels { outcome }));
        Self { queries, by_outcome, forward_seconds, limited: Counter::default() }
    }
}

impl DnsMetrics {
    /// Adds the metrics to `registry`, whose prefix they take: `dns_queries_total{outcome}`,
    /// `dns_forward_duration_seconds` and `dns_responses_limited_total`.
    pub fn register(&self, registry: &mut Registry) {
        registry.register("dns_queries", "DNS queries by outcome", self.queries.clone());
        registry.register(
            "dns_forward_duration_seconds",
            "Time to an upstream DNS server's answer, all tries included",
            self.forward_seconds.clone(),
        );
        let help = "DNS responses truncated because their client's network was sent too much over UDP";
        registry.register("dns_responses_limited", help, self.limited.clone());
    }

    /// Returns the number of queries with this outcome.
    #[must_use]
    pub fn count(&self, outcome: QueryOutcome) -> u64 {
        self.by_outcome[outcome as usize].get()
    }

    pub(crate) fn record(&self, outcome: QueryOutcome) {
        self.by_outcome[outcome as usize].inc();
    }

    /// Returns the number of responses that the rate limit truncated.
    #[must_use]
    pub fn limited(&self) -> u64 {
        self.limited.get()
    }

    pub(crate) fn record_limited(&self) {
        self.limited.inc();
    }

    pub(crate) fn record_forward(&self, seconds: f64) {
        self.forward_seconds.observe(seconds);
    }
}
