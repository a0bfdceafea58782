//! The telemetry of data planes: access logs, traces, and call statistics.
//!
//! The gateway's configuration sets the defaults for logging and tracing, and Istio's `Telemetry` objects override them
//! for selected workloads. The most specific object wins: a workload selector overrides a namespace-wide object, which
//! overrides one for all namespaces. Among equally specific objects, the last by name wins.

mod calls;
mod expression;
mod grpc;
mod metrics;
mod tracing;

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::NamespacedName;
use crate::rules::selector::Selector;

pub use calls::{
    CallCounts, DURATION_BOUNDS, DURATION_BUCKETS, Denial, Edge, OPERATION_LEN_MAX, OTHER_OPERATIONS, PASSTHROUGH,
    is_operation_name,
};
pub use expression::{EXPRESSION_LEN_MAX, Expression, ExpressionError, RequestAttribute};
pub use grpc::{GRPC_SERVER_ERRORS, GRPC_STATUSES, grpc_method};
pub use metrics::{METRICS, MetricRule, REMOVED_LABELS_MAX};
pub use tracing::{Collector, SHARE_MAX, SpanRules, TAGS_MAX, Tag, Tracing};

/// A value for each side of a workload's calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PerSide<T> {
    /// The value for outbound calls.
    pub client: T,
    /// The value for inbound calls.
    pub server: T,
}

impl<T: Clone> PerSide<T> {
    /// Uses the same value for both sides.
    pub fn both(value: T) -> Self {
        Self { client: value.clone(), server: value }
    }
}

/// A `Telemetry` object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Telemetry {
    /// The object applies to workloads that match any of these selectors.
    pub selects: Vec<Selector>,
    /// The access log filter. `None` leaves it unchanged.
    pub logged: PerSide<Option<LogFilter>>,
    /// The tracing overrides.
    #[serde(default)]
    pub traced: PerSide<SpanRules>,
    /// The metric overrides.
    #[serde(default)]
    pub measured: PerSide<Vec<MetricRule>>,
}

impl Telemetry {
    /// Returns the object's specificity; higher is more specific.
    fn rank(&self) -> u8 {
        match self.selects.first() {
            Some(Selector::All) => 0,
            Some(Selector::Namespace(_)) => 1,
            _ => 2,
        }
    }
}

/// Selects the requests that are written to the access log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum LogFilter {
    /// Failed requests: a 5xx status or its gRPC counterpart, no response, or a response flag.
    #[default]
    Errors,
    /// All requests.
    All,
    /// No requests.
    Off,
    /// Requests that match this expression.
    Matching(Arc<Expression>),
}

impl fmt::Display for LogFilter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Errors => f.write_str("errors"),
            Self::All => f.write_str("all"),
            Self::Off => f.write_str("off"),
            Self::Matching(expression) => expression.fmt(f),
        }
    }
}

impl FromStr for LogFilter {
    type Err = ExpressionError;

    fn from_str(text: &str) -> Result<Self, ExpressionError> {
        match text {
            "errors" => Ok(Self::Errors),
            "all" => Ok(Self::All),
            "off" => Ok(Self::Off),
            expression => expression.parse().map(|expression| Self::Matching(Arc::new(expression))),
        }
    }
}

impl Serialize for LogFilter {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for LogFilter {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}

/// The format of access log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AccessLogFormat {
    /// A JSON object with Istio's keys.
    #[default]
    Json,
    /// Istio's default line.
    Text,
}

impl FromStr for AccessLogFormat {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, &'static str> {
        match text {
            "json" => Ok(Self::Json),
            "text" => Ok(Self::Text),
            _ => Err("write json or text"),
        }
    }
}

/// The telemetry settings of one data plane.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TelemetrySettings {
    /// The filter for each side.
    pub logged: PerSide<LogFilter>,
    /// The format of the lines.
    pub format: AccessLogFormat,
    /// Whether logged paths include the query. Queries often contain tokens.
    pub with_query: bool,
    /// The tracing settings. `None` disables tracing.
    pub tracing: Option<Tracing>,
    /// The overrides for call metrics.
    pub measured: PerSide<Vec<MetricRule>>,
}

impl TelemetrySettings {
    /// Returns these settings overridden by `objects`, all of which must apply to the workload.
    #[must_use]
    pub fn with<'a>(&self, objects: impl IntoIterator<Item = (&'a NamespacedName, &'a Telemetry)>) -> Self {
        let mut objects: Vec<_> = objects.into_iter().collect();
        objects.sort_by_key(|(name, object)| (object.rank(), *name));
        let mut settings = self.clone();
        for (_, Telemetry { logged, traced, measured, .. }) in objects {
            metrics::follow(&mut settings.measured.client, &measured.client);
            metrics::follow(&mut settings.measured.server, &measured.server);
            if let Some(filter) = &logged.client {
                settings.logged.client = filter.clone();
            }
            if let Some(filter) = &logged.server {
                settings.logged.server = filter.clone();
            }
            if let Some(tracing) = &mut settings.tracing {
                tracing.follow(traced);
            }
        }
        settings
    }
}

/// The attributes of a finished request that filters can test.
#[derive(Clone, Copy, Debug)]
pub struct LoggedRequest<'a> {
    /// The status of its response; 0 if none began.
    pub code: u16,
    /// Its gRPC status, if it is a gRPC call.
    pub grpc_status: Option<u8>,
    /// The duration in milliseconds.
    pub milliseconds: u64,
    /// Its method.
    pub method: &'a str,
    /// The host that was called, with its port if the client wrote one.
    pub host: &'a str,
    /// The path without its query.
    pub path: &'a str,
    /// Whether the connection used mutual TLS.
    pub is_mutual_tls: bool,
}

impl LogFilter {
    /// Whether a request or connection is logged. `request` is called only for expression filters.
    #[must_use]
    pub fn takes<'a>(&self, has_failed: bool, request: impl FnOnce() -> LoggedRequest<'a>) -> bool {
        match self {
            Self::Errors => has_failed,
            Self::All => true,
            Self::Off => false,
            Self::Matching(expression) => expression.matches(&request()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn about(selector: Selector, filter: &str) -> Telemetry {
        Telemetry {
            selects: vec![selector],
            logged: PerSide::both(Some(filter.parse().expect("valid"))),
            traced: PerSide::default(),
            measured: PerSide::default(),
        }
    }

    #[test]
    fn most_specific_telemetry_object_wins() {
        let name = |text: &str| NamespacedName::try_from(text.to_owned()).expect("valid");
        let names = ["istio-system/z", "shop/a", "shop/b", "shop/c"];
        let service = "shop/reviews".parse();
        let objects = [
            about(Selector::All, "all"),
            about(Selector::Service(service.expect("valid")), "response.code == 404"),
            about(Selector::Namespace("shop".parse().expect("valid")), "off"),
            Telemetry {
                logged: PerSide { client: Some(LogFilter::Errors), server: None },
                ..about(Selector::All, "off")
            },
        ];
        let names = names.map(name);
        let logged = |count: usize| {
            let settings = TelemetrySettings::default().with(names.iter().zip(&objects).take(count));
            [settings.logged.client.to_string(), settings.logged.server.to_string()]
        };
        assert_eq!(logged(0), ["errors", "errors"]);
        assert_eq!(logged(1), ["all", "all"]);
        assert_eq!(logged(3), ["response.code == 404", "response.code == 404"]);
        let rule =
            |is_disabled| MetricRule { metric: "istio_requests".to_owned(), is_disabled, ..MetricRule::default() };
        let measured = |is_disabled| Telemetry {
            measured: PerSide { client: vec![rule(is_disabled)], server: Vec::new() },
            ..about(Selector::All, "all")
        };
        let objects_about_metrics = [measured(Some(true)), measured(None)];
        let settings = TelemetrySettings::default().with(names.iter().zip(&objects_about_metrics));
        assert_eq!(settings.measured, PerSide { client: vec![rule(Some(true))], server: Vec::new() });
        let for_all = [(&names[0], &objects[0]), (&names[3], &objects[3])];
        let settings = TelemetrySettings::default().with(for_all);
        assert_eq!((settings.logged.client, settings.logged.server), (LogFilter::Errors, LogFilter::All));
    }
}
