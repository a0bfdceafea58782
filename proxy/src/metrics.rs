//! The data plane's metrics.
//!
//! Labels are bounded: services and clusters are names that the registry admitted, codes are five classes,
//! reasons are enums. A peer can choose no label freely. Series with names in their labels expire.

mod expiring;
pub mod exposition;
mod memory;
mod operations;
pub mod scrape;

use std::fmt::{self, Write};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

pub use expiring::{ExpiringFamily, ExpiringSeries};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::authorization::Permitted;
use parking_lot::Mutex;
use prometheus_client::encoding::{EncodeLabelSet, EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::{Registry, Unit};
use scrape::Scrapes;
use tokio::time::Instant;

use crate::observe::operations::{OPERATIONS_OF_GATEWAY, OPERATIONS_OF_SIDECAR, Operations};
use crate::observe::overloads::Overloads;
use crate::observe::pairs::{PAIRS_OF_GATEWAY, PAIRS_OF_SIDECAR, Pairs};
use crate::observe::skip_notices::SkipNotices;
use crate::observe::telemetry::TelemetrySinks;
use crate::observe::unknown_keys::UnknownKeys;
use crate::plugins::Plugins;

/// Upper bounds of the latency histogram, in seconds. They range from loopback to a slow WAN and a slow application.
const LATENCY_BOUNDS: [f64; 10] = [0.001, 0.0025, 0.005, 0.01, 0.025, 0.1, 0.25, 1.0, 2.5, 10.0];

/// The kind of listener that traffic arrives at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Direction {
    /// From the application.
    Outbound,
    /// To the application.
    Inbound,
    /// Between clusters, at a gateway.
    EastWest,
    /// From one cluster to another, at a gateway of a third.
    Relay,
    /// From sidecars, at a gateway's control port.
    Control,
    /// From outside, at a gateway.
    Ingress,
}

impl EncodeLabelValue for Direction {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        let text = match self {
            Self::Outbound => "outbound",
            Self::Inbound => "inbound",
            Self::EastWest => "east_west",
            Self::Relay => "relay",
            Self::Control => "control",
            Self::Ingress => "ingress",
        };
        text.encode(encoder)
    }
}

/// Labels of a finished request.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct RequestLabels {
    /// The kind of listener.
    pub direction: Direction,
    /// The called service.
    pub service: CalledService,
    /// The cluster that answered (outbound) or called (inbound).
    pub cluster: KnownCluster,
    /// `1xx` to `5xx`.
    pub code: &'static str,
}

/// The destination of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub enum CalledService {
    /// No known service.
    #[default]
    Unknown,
    /// A service.
    Service(ServiceName),
    /// An external host. Its name is not a label, because a permitted wildcard allows any number of names.
    External,
}

impl EncodeLabelValue for CalledService {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        match self {
            Self::Unknown => Ok(()),
            Self::Service(ServiceName { namespace, name }) => write!(encoder, "{namespace}/{name}"),
            Self::External => encoder.write_str("outside"),
        }
    }
}

/// A cluster, if one is known.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct KnownCluster(pub Option<ClusterName>);

impl EncodeLabelValue for KnownCluster {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        self.0.as_ref().map_or(Ok(()), |cluster| encoder.write_str(cluster.as_str()))
    }
}

/// The labels of a count for each policy.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct PolicyLabels {
    /// `namespace/name`.
    policy: String,
}

/// Labels of a service's events.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ServiceLabels {
    /// `namespace/name`. The series with an empty name is always 0, and makes the metric exist before the first event.
    pub service: String,
}

/// Labels of a latency.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct DirectionLabels {
    /// The kind of listener.
    pub direction: Direction,
}

/// Labels of a refusal or failure.
#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
pub struct ReasonLabels {
    /// The cause.
    pub reason: FailureReason,
}

/// Why a connection or handshake failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum FailureReason {
    /// A timeout expired.
    Timeout,
    /// The TLS handshake failed: wrong protocol or certificate.
    Tls,
    /// The server name is unknown here.
    Name,
    /// A load balancer sent no valid PROXY header.
    ProxyHeader,
    /// TLS succeeded, but the peer has no identity of this federation, or the wrong one.
    Identity,
    /// The connection was closed to make room for newer ones.
    Displaced,
    /// The limit of all connections was reached.
    Total,
    /// The limit of connections from one source address was reached.
    Source,
    /// The client is on another machine that is not listed.
    Unlisted,
    /// Connecting to the peer failed.
    Connect,
    /// A policy forbids the connection, which is plaintext and not HTTP.
    Policy,
    /// The container's memory is nearly used up.
    Memory,
}

impl FailureReason {
    /// Handshake failures.
    const OF_HANDSHAKES: [Self; 8] = [
        Self::Timeout,
        Self::Tls,
        Self::Name,
        Self::ProxyHeader,
        Self::Identity,
        Self::Displaced,
        Self::Total,
        Self::Connect,
    ];
    /// Refusals of connections.
    const OF_REFUSALS: [Self; 6] =
        [Self::Displaced, Self::Total, Self::Source, Self::Unlisted, Self::Policy, Self::Memory];
}

impl EncodeLabelValue for FailureReason {
    fn encode(&self, encoder: &mut LabelValueEncoder<'_>) -> fmt::Result {
        let text = match self {
            Self::Timeout => "timeout",
            Self::Tls => "tls",
            Self::Name => "name",
            Self::ProxyHeader => "proxy_header",
            Self::Identity => "identity",
            Self::Displaced => "displaced",
            Self::Policy => "policy",
            Self::Memory => "memory",
            Self::Total => "total",
            Self::Source => "source",
            Self::Unlisted => "unlisted",
            Self::Connect => "connect",
        };
        text.encode(encoder)
    }
}

/// The metrics. One per process; shared by all listeners.
#[derive(Clone, Debug)]
pub struct Metrics {
    /// Finished requests.
    pub requests: ExpiringFamily<RequestLabels, Counter>,
    /// Time from request to response headers.
    pub latency: Family<DirectionLabels, Histogram>,
    /// Retried requests.
    pub retries: ExpiringFamily<ServiceLabels, Counter>,
    /// Ejected destinations.
    pub ejections: ExpiringFamily<ServiceLabels, Counter>,
    /// The sum of the ejections' lengths. It tells a lasting fault from the short ejections of restarts.
    ejection_seconds: ExpiringFamily<ServiceLabels, Counter<f64, AtomicU64>>,
    /// Requests and connections that a policy in a dry run would have denied.
    dry_run_denials: ExpiringFamily<PolicyLabels, Counter>,
    /// Open tunnel sessions to other proxies.
    pub tunnels: Gauge,
    /// 1 if the rules that redirected a machine's ports to the sidecar are gone.
    pub redirection_lost: Gauge,
    /// Sessions to other clusters that have moved to another gateway.
    pub sessions_moved: Counter,
    /// Bulk transfers that have moved from a shared session to one of their own.
    pub transfers_moved: Counter,
    /// Handshakes that failed, in either direction.
    pub handshakes_failed: Family<ReasonLabels, Counter>,
    /// Open connections and streams that were ended because the rules no longer allow them.
    pub forbidden_calls_ended: Counter,
    /// Connections refused before any byte was read.
    pub refused: Family<ReasonLabels, Counter>,
    /// Open connections of the listeners.
    pub connections: Family<DirectionLabels, Gauge>,
    /// Bytes passed through without terminating TLS.
    pub passthrough: Counter,
    /// Access log and spans.
    pub telemetry: TelemetrySinks,
    /// The plug-ins, with their own metrics.
    pub plugins: Plugins,
    /// The clusters that calls skip, for the gateway.
    pub skip_notices: Arc<SkipNotices>,
    /// The issuers of JWTs with an unknown key, for the gateway.
    pub unknown_keys: Arc<UnknownKeys>,
    /// The instances for which requests are shed.
    pub overloads: Arc<Overloads>,
    /// The limit on concurrent scrapes.
    pub scrapes: Scrapes,
    /// Requests and connections for each pair of workloads.
    pub(crate) pairs: Arc<Pairs>,
    /// Requests by route and gRPC method.
    pub(crate) operations: Arc<Operations>,
}

impl Metrics {
    /// Registers a sidecar's metrics.
    #[must_use]
    pub fn register(registry: &mut Registry) -> Self {
        let metrics = Self::with(registry, Pairs::new(PAIRS_OF_SIDECAR), Operations::new(OPERATIONS_OF_SIDECAR));
        let help = "Whether the rules that redirected the application's ports are gone";
        registry.register("isthmus_redirection_lost", help, metrics.redirection_lost.clone());
        metrics
    }

    /// Registers a gateway's metrics, which have room for more pairs.
    #[must_use]
    pub fn register_at_gateway(registry: &mut Registry) -> Self {
        Self::with(registry, Pairs::new(PAIRS_OF_GATEWAY), Operations::new(OPERATIONS_OF_GATEWAY))
    }

    fn with(registry: &mut Registry, pairs: Pairs, operations: Operations) -> Self {
        let pairs = Arc::new(pairs);
        let constructor: fn() -> Histogram = || Histogram::new(LATENCY_BOUNDS);
        let latency = Family::new_with_constructor(constructor);
        let lines_dropped = Counter::default();
        let spans_dropped = Counter::default();
        let telemetry = TelemetrySinks::new(lines_dropped.clone(), spans_dropped.clone());
        let metrics = Self {
            requests: ExpiringFamily::default(),
            latency,
            retries: ExpiringFamily::default(),
            ejections: ExpiringFamily::default(),
            ejection_seconds: ExpiringFamily::default(),
            dry_run_denials: ExpiringFamily::default(),
            tunnels: Gauge::default(),
            redirection_lost: Gauge::default(),
            sessions_moved: Counter::default(),
            transfers_moved: Counter::default(),
            handshakes_failed: Family::default(),
            forbidden_calls_ended: Counter::default(),
            refused: Family::default(),
            connections: Family::default(),
            passthrough: Counter::default(),
            telemetry,
            plugins: Plugins::default(),
            skip_notices: Arc::default(),
            unknown_keys: Arc::default(),
            overloads: Arc::default(),
            scrapes: Scrapes::default(),
            pairs,
            operations: Arc::new(operations),
        };
        let registry = registry.sub_registry_with_prefix("isthmus");
        registry.register("requests", "Finished requests", metrics.requests.clone());
        let help = "Time from a request to its response headers";
        registry.register_with_unit("request_latency", help, Unit::Seconds, metrics.latency.clone());
        registry.register(
            "retries",
            "Requests sent again, elsewhere or where they were refused",
            metrics.retries.clone(),
        );
        registry.register("ejections", "Destinations taken out after failures", metrics.ejections.clone());
        let help = "Length of all ejections, counted when each begins";
        registry.register_with_unit("ejection", help, Unit::Seconds, metrics.ejection_seconds.clone());
        let help = "Requests and connections that a policy in a dry run would have denied";
        registry.register("dry_run_denials", help, metrics.dry_run_denials.clone());
        registry.register("tunnel_sessions", "Open tunnel sessions", metrics.tunnels.clone());
        let help = "Sessions to other clusters that have moved to another gateway";
        registry.register("sessions_moved", help, metrics.sessions_moved.clone());
        let help = "Bulk transfers that have moved from a shared session to one of their own";
        registry.register("transfers_moved", help, metrics.transfers_moved.clone());
        let help = "TLS handshakes that failed";
        registry.register("handshakes_failed", help, metrics.handshakes_failed.clone());
        let help = "Open connections and streams that were ended because the rules no longer allow them";
        registry.register("forbidden_calls_ended", help, metrics.forbidden_calls_ended.clone());
        registry.register("connections_refused", "Connections refused", metrics.refused.clone());
        registry.register("connections", "Open connections", metrics.connections.clone());
        let help = "Bytes passed through unopened";
        registry.register_with_unit("passthrough", help, Unit::Bytes, metrics.passthrough.clone());
        let help = "Lines of the access log that were dropped, because standard output was not read";
        registry.register("access_log_lines_dropped", help, lines_dropped);
        registry.register("spans_dropped", "Spans that the collector did not take", spans_dropped);
        let help = "Lookups of pairs of workloads that found the table full";
        registry.register("pairs_unlisted", help, metrics.pairs.unlisted.clone());
        registry.register_collector(Box::new(memory::MemoryMetrics));
        registry.register_collector(Box::new(operations::OperationMetrics(metrics.operations.clone())));
        metrics.overloads.register(registry);
        metrics.begin();
        metrics
    }

    /// Creates the series at 0, because an alert would miss the rise of a counter that first appears with an event.
    fn begin(&self) {
        for reason in FailureReason::OF_HANDSHAKES {
            drop(self.handshakes_failed.get_or_create(&ReasonLabels { reason }));
        }
        for reason in FailureReason::OF_REFUSALS {
            drop(self.refused.get_or_create(&ReasonLabels { reason }));
        }
        self.begin_service(String::new());
    }

    /// Returns a service's series, and creates them at 0 when the service is first used.
    pub(crate) fn begin_service(&self, service: String) -> ServiceSeries {
        let labels = ServiceLabels { service };
        ServiceSeries {
            _retries: self.retries.get_or_create(&labels),
            ejections: self.ejections.get_or_create(&labels),
            ejection_seconds: self.ejection_seconds.get_or_create(&labels),
        }
    }

    /// Removes the series that have expired.
    pub(crate) fn remove_expired(&self, now: Instant) {
        // This renews the series with an empty name, which must always exist.
        self.begin_service(String::new());

        self.pairs.remove_expired(now);
        self.operations.remove_expired(now);
        self.requests.remove_expired(now);
        self.retries.remove_expired(now);
        self.ejections.remove_expired(now);
        self.ejection_seconds.remove_expired(now);
        self.dry_run_denials.remove_expired(now);
    }

    /// Counts a request or connection if a policy in a dry run would have denied it.
    pub(crate) fn count_dry_run(&self, permitted: &Permitted) {
        if let Some(audited) = permitted.audit_match().filter(|audited| audited.would_deny) {
            self.dry_run_denials.get_or_create(&PolicyLabels { policy: audited.policy.to_string() }).inc();
        }
    }

    /// Counts a failed handshake.
    pub fn count_failed_handshake(&self, reason: FailureReason) {
        self.handshakes_failed.get_or_create(&ReasonLabels { reason }).inc();
    }

    /// Counts a connection that a limit has refused.
    pub fn count_refusal(&self, reason: FailureReason) {
        self.refused.get_or_create(&ReasonLabels { reason }).inc();
    }
}

/// The series of one service. Its balancer holds them, so that they exist while they are 0.
#[derive(Debug)]
pub(crate) struct ServiceSeries {
    _retries: Arc<ExpiringSeries<Counter>>,
    ejections: Arc<ExpiringSeries<Counter>>,
    ejection_seconds: Arc<ExpiringSeries<Counter<f64, AtomicU64>>>,
}

impl ServiceSeries {
    /// Counts an ejection that begins.
    pub(crate) fn count_ejection(&self, length: Duration) {
        self.ejections.inc();
        self.ejection_seconds.inc_by(length.as_secs_f64());
    }
}

/// A cache of the counter of a connection's last request. Most connections call one service, so one lookup suffices.
#[derive(Default)]
pub(crate) struct LastCount(Mutex<Option<(RequestLabels, Arc<ExpiringSeries<Counter>>)>>);

impl LastCount {
    /// Counts a finished request.
    pub(crate) fn count(&self, metrics: &Metrics, labels: RequestLabels) {
        let mut last = self.0.lock();
        if let Some((known, counter)) = &*last
            && *known == labels
        {
            counter.inc();
            return;
        }
        let counter = metrics.requests.get_or_create(&labels);
        counter.inc();
        *last = Some((labels, counter));
    }
}

/// Returns the class of a status, such as `2xx`.
pub(crate) fn class(code: http::StatusCode) -> &'static str {
    match code.as_u16() / 100 {
        1 => "1xx",
        2 => "2xx",
        3 => "3xx",
        4 => "4xx",
        _ => "5xx",
    }
}

#[cfg(test)]
mod tests;
