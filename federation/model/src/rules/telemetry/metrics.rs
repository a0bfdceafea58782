//! Overrides that disable call metrics or remove their labels.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The call metrics, by their names in `Telemetry` objects and in Prometheus.
pub const METRICS: [(&str, &str); 8] = [
    ("REQUEST_COUNT", "istio_requests"),
    ("REQUEST_DURATION", "istio_request_duration_milliseconds"),
    ("REQUEST_SIZE", "istio_request_bytes"),
    ("RESPONSE_SIZE", "istio_response_bytes"),
    ("TCP_OPENED_CONNECTIONS", "istio_tcp_connections_opened"),
    ("TCP_CLOSED_CONNECTIONS", "istio_tcp_connections_closed"),
    ("TCP_SENT_BYTES", "istio_tcp_sent_bytes"),
    ("TCP_RECEIVED_BYTES", "istio_tcp_received_bytes"),
];
/// Maximum number of labels removed from one metric: more than any metric has.
pub const REMOVED_LABELS_MAX: usize = 32;

/// The overrides for one metric.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MetricRule {
    /// The metric's name in Prometheus, without the `_total` suffix of counters.
    pub metric: String,
    /// Whether the metric is disabled. `None` if unspecified.
    pub is_disabled: Option<bool>,
    /// The labels to remove.
    pub removed: BTreeSet<String>,
}

/// Merges the overrides of another object, which take precedence.
pub(super) fn follow(rules: &mut Vec<MetricRule>, further: &[MetricRule]) {
    for rule in further {
        match rules.iter_mut().find(|known| known.metric == rule.metric) {
            Some(known) => {
                known.is_disabled = rule.is_disabled.or(known.is_disabled);
                known.removed.extend(rule.removed.iter().cloned());
            }
            None => rules.push(rule.clone()),
        }
    }
}
