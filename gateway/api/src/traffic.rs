//! Traffic between callers and services.

use std::cmp::Ordering;
use std::collections::BTreeSet;

use isthmus_model::rules::telemetry::{CallCounts, DURATION_BUCKETS, Denial};
use serde::{Deserialize, Serialize};

/// The recent calls from or to the gateway's cluster, and those that other clusters' gateways report.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct TrafficReport {
    /// The length of a step of the histories, in seconds.
    pub step_seconds: u64,
    /// By caller and destination, the busiest first.
    pub calls: Vec<Calls>,
    /// The calls that have a route or a gRPC method, divided by both. These rows have no version and no history.
    #[serde(default)]
    pub operations: Vec<Calls>,
    /// Gateways that did not report, as `cluster/gateway`.
    pub silent_gateways: Vec<String>,
}

/// Calls with one caller and one destination.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Calls {
    /// The caller as `namespace/app`; null if it is not authenticated.
    pub source: Option<String>,
    /// Its cluster.
    pub source_cluster: Option<String>,
    /// The service as `namespace/name`, an external host, or null for addresses that are not known.
    pub service: Option<String>,
    /// The cluster of the instance that responded; null if none did.
    pub cluster: Option<String>,
    /// The version of that instance.
    pub version: Option<String>,
    /// The rule of a route that the calls match, as `namespace/route#rule`. Only in `operations`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub route: Option<String>,
    /// The gRPC method as `package.Service/Method`, or `other`. Only in `operations`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grpc_method: Option<String>,
    /// Whether these are connections, and not requests.
    pub tcp: bool,
    /// Whether both ends had a certificate.
    #[serde(default)]
    pub mutual_tls: bool,
    /// Calls a second, in the last ten seconds.
    pub per_second: f64,
    /// Failed calls a second: 5xx, its gRPC counterpart, or no response.
    pub failed_per_second: f64,
    /// Calls a second that the mesh denies. They do not count as failed.
    #[serde(default)]
    pub denied_per_second: f64,
    /// The reasons for these denials.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub denied_by: Vec<Denial>,
    /// The median duration in milliseconds.
    pub p50_ms: Option<f64>,
    /// The 99th percentile of the durations, in milliseconds.
    pub p99_ms: Option<f64>,
    /// The number of calls in the last ten seconds for each bucket of `istio_request_duration_milliseconds`.
    pub durations: Vec<u32>,
    /// Calls in each step of the last 15 minutes, oldest first. Only with `?history=true`.
    pub history: Vec<u32>,
    /// Failed calls in each of those steps.
    pub failed_history: Vec<u32>,
    /// The histogram of durations in each of those steps. The gateway computes a service's chart from it.
    #[serde(skip)]
    pub duration_history: Vec<[u32; DURATION_BUCKETS]>,
}

/// Calls of the last 20 seconds with one caller and one destination, of which the mesh has denied some.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeniedCalls {
    /// The caller as `namespace/app`; null if it is not authenticated.
    pub source: Option<String>,
    /// Its cluster.
    pub source_cluster: Option<String>,
    /// The service as `namespace/name`, or an external host; null if the denial came before it was known.
    pub service: Option<String>,
    /// The cluster that got the calls; null if the caller's own proxy denied them.
    pub cluster: Option<String>,
    /// All calls.
    pub calls: u32,
    /// The denied calls.
    pub denied: u32,
    /// The reasons.
    pub denied_by: Vec<Denial>,
}

/// The sum of several rows of [`Calls`].
#[derive(Clone, Debug, Default)]
pub struct Sum {
    /// Calls a second.
    pub per_second: f64,
    /// Failed calls a second.
    pub failed_per_second: f64,
    /// Denied calls a second.
    pub denied_per_second: f64,
    /// The reasons for the denials.
    pub denied_by: BTreeSet<Denial>,
    /// The histogram of their durations.
    pub durations: CallCounts,
    /// The calls of each step of the history.
    pub history: Vec<u32>,
}

impl Sum {
    /// Adds one row of calls.
    pub fn add(&mut self, calls: &Calls) {
        self.per_second += calls.per_second;
        self.failed_per_second += calls.failed_per_second;
        self.denied_per_second += calls.denied_per_second;
        self.denied_by.extend(&calls.denied_by);
        let mut more = CallCounts::default();
        more.durations.iter_mut().zip(&calls.durations).for_each(|(sum, count)| *sum = *count);
        self.durations.add(&more);
        self.history.resize(self.history.len().max(calls.history.len()), 0);
        self.history.iter_mut().zip(&calls.history).for_each(|(sum, count)| *sum = sum.saturating_add(*count));
    }

    /// The share of failed calls.
    #[must_use]
    pub fn failures(&self) -> f64 {
        if self.per_second > 0.0 { self.failed_per_second / self.per_second } else { 0.0 }
    }

    /// The share of denied calls.
    #[must_use]
    pub fn denials(&self) -> f64 {
        if self.per_second > 0.0 { self.denied_per_second / self.per_second } else { 0.0 }
    }

    /// Orders sums by their failures, then by their denials, then by their calls, the most first.
    #[must_use]
    pub fn worst_first(&self, other: &Self) -> Ordering {
        let failures = other.failed_per_second.total_cmp(&self.failed_per_second);
        let denials = other.denied_per_second.total_cmp(&self.denied_per_second);
        failures.then(denials).then(other.per_second.total_cmp(&self.per_second))
    }

    /// Formats the calls a second, with one decimal below 10.
    #[must_use]
    pub fn rate(&self) -> String {
        if self.per_second < 10.0 { format!("{:.1}", self.per_second) } else { format!("{:.0}", self.per_second) }
    }

    /// Formats the share of failed calls as a percentage.
    #[must_use]
    pub fn errors(&self) -> String {
        let share = self.failures() * 100.0;
        if share == 0.0 { "0 %".to_owned() } else { format!("{share:.1} %") }
    }

    /// The 99th percentile of the durations.
    #[must_use]
    pub fn p99_ms(&self) -> Option<f64> {
        self.durations.quantile(0.99)
    }
}
