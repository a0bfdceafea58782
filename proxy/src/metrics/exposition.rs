//! `/metrics`: the series of workload pairs, and the two exposition formats.
//!
//! These series are written here and not by `prometheus-client`, which does not accept exemplars that are stored
//! elsewhere.

use std::borrow::Cow;
use std::collections::HashMap;
use std::fmt::{self, Write};
use std::ops::AddAssign;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::SystemTime;

use http::{HeaderMap, header};
use isthmus_model::rules::telemetry::{DURATION_BOUNDS, MetricRule, PASSTHROUGH, TelemetrySettings};
use prometheus_client::encoding::text::{encode_eof, encode_registry};
use prometheus_client::registry::Registry;

use super::Metrics;
use crate::observe::flow::NONE;
use crate::observe::pairs::{
    CallProtocol, CalledDestination, Distribution, Exemplar, LENGTH_BOUNDS, Pair, PairEnd, PairKey, ReporterSide,
};
use crate::observe::peer::GATEWAY_NAMESPACE;

/// The media type of OpenMetrics.
pub(crate) const OPENMETRICS: &str = "application/openmetrics-text";
/// The label value for unknown data: Prometheus drops empty labels, and Kiali skips series that lack one.
const UNKNOWN: &str = "unknown";

type Label<'a> = (&'static str, Cow<'a, str>);
type MetricLabels<'a> = Vec<Label<'a>>;

/// Returns the content type and the metrics, in the format that the scraper accepts: OpenMetrics, or Prometheus' text
/// format 0.0.4.
///
/// # Errors
/// Never for metrics whose names are valid.
pub fn expose(registry: &Registry, metrics: &Metrics, asked: &HeaderMap) -> Result<(&'static str, String), fmt::Error> {
    let mut accepted = asked.get_all(header::ACCEPT).iter().filter_map(|accept| accept.to_str().ok());
    // Version 0.1 always served OpenMetrics, and some tools that read it send no `Accept`.
    let is_asked_for = accepted.any(|accept| accept.contains(OPENMETRICS));
    let is_open = !asked.contains_key(header::ACCEPT) || is_asked_for;
    let mut text = String::new();
    encode_registry(&mut text, registry)?;
    // Such tools do not support exemplars.
    pairs(metrics, is_asked_for, &mut text)?;
    metrics.plugins.metrics().write(&mut text)?;
    if is_open {
        encode_eof(&mut text)?;
        return Ok(("application/openmetrics-text; version=1.0.0; charset=utf-8", text));
    }
    Ok(("text/plain; version=0.0.4; charset=utf-8", classic(&text)?))
}

/// Converts OpenMetrics to Prometheus' text format 0.0.4, where a counter's metadata has the suffix `_total` and there
/// are no units.
fn classic(text: &str) -> Result<String, fmt::Error> {
    let mut written = String::with_capacity(text.len());
    let mut help = "";
    for line in text.lines() {
        if let Some(about) = line.strip_prefix("# HELP ") {
            help = about.split_once(' ').map_or("", |(_, help)| help);
        } else if let Some((name, kind)) = line.strip_prefix("# TYPE ").and_then(|about| about.split_once(' ')) {
            let suffix = if kind == "counter" { "_total" } else { "" };
            let kind = if kind == "unknown" { "untyped" } else { kind };
            write!(written, "# HELP {name}{suffix} {help}\n# TYPE {name}{suffix} {kind}\n")?;
        } else if !line.starts_with("# ") {
            writeln!(written, "{line}")?;
        }
    }
    Ok(written)
}

/// Writes the series of all pairs, without the metrics and labels that the telemetry settings remove.
fn pairs(metrics: &Metrics, has_exemplars: bool, text: &mut String) -> fmt::Result {
    let pairs = metrics.pairs.current();
    let settings = metrics.telemetry.settings();
    let (connections, requests): (Vec<_>, Vec<_>) =
        pairs.iter().partition(|pair| pair.key.protocol == CallProtocol::Tcp);
    if !requests.is_empty() {
        write_request_metrics(&requests, &settings, has_exemplars, text)?;
    }
    if !connections.is_empty() {
        write_connection_metrics(&connections, &settings, text)?;
    }
    Ok(())
}

/// The series of one metric.
struct MetricSeries<'a, V> {
    metric: &'static str,
    settings: &'a TelemetrySettings,
    series: Vec<(MetricLabels<'a>, V)>,
    /// Whether labels were removed from some series, which may then be duplicates.
    has_removed: bool,
}

impl<'a, V: AddAssign> MetricSeries<'a, V> {
    fn new(metric: &'static str, settings: &'a TelemetrySettings) -> Self {
        Self { metric, settings, series: Vec::new(), has_removed: false }
    }

    fn add(&mut self, key: &'a PairKey, further: impl IntoIterator<Item = Label<'a>>, value: V) {
        let is_source = key.reporter == ReporterSide::Source;
        let rules = if is_source { &self.settings.measured.client } else { &self.settings.measured.server };
        let rule = rules.iter().find(|rule| rule.metric == self.metric);
        let mut labels = labels(key);
        labels.extend(further);
        if let Some(MetricRule { is_disabled, removed, .. }) = rule {
            if *is_disabled == Some(true) {
                return;
            }
            labels.retain(|(name, _)| !removed.contains(*name));
            self.has_removed |= !removed.is_empty();
        }
        self.series.push((labels, value));
    }

    /// Writes the series; `line` writes one, given the metric's name and its labels. Series with equal labels are
    /// merged, because scrapers reject duplicates.
    fn write(
        self,
        help: &str,
        kind: &str,
        text: &mut String,
        line: impl Fn(&V, &str, &str, &mut String) -> fmt::Result,
    ) -> fmt::Result {
        let mut series = self.series;
        if self.has_removed {
            let mut places = HashMap::new();
            let mut sums: Vec<(MetricLabels<'_>, V)> = Vec::new();
            for (labels, value) in series {
                let place = *places.entry(labels.clone()).or_insert(sums.len());
                match sums.get_mut(place) {
                    Some((_, sum)) => *sum += value,
                    None => sums.push((labels, value)),
                }
            }
            series = sums;
        }
        if series.is_empty() {
            return Ok(());
        }
        let metric = self.metric;
        write!(text, "# HELP {metric} {help}\n# TYPE {metric} {kind}\n")?;
        let mut written = String::new();
        for (labels, value) in &series {
            written.clear();
            labels.iter().for_each(|label| write_label(label, &mut written));
            line(value, metric, &written, text)?;
        }
        Ok(())
    }
}

impl<const BOUNDS: usize> MetricSeries<'_, Distribution<BOUNDS>> {
    /// Writes histograms.
    fn histograms(self, help: &str, bounds: &[f64; BOUNDS], has_exemplars: bool, text: &mut String) -> fmt::Result {
        self.write(help, "histogram", text, |distribution, metric, labels, text| {
            let Distribution { within, above, sum, exemplar } = distribution;
            let mut exemplar = exemplar.as_ref().filter(|_| has_exemplars);
            let mut count = 0;
            let comma = if labels.is_empty() { "" } else { "," };
            for (bound, number) in bounds.iter().chain([&f64::INFINITY]).zip(within.iter().chain([above])) {
                count += number;
                match bound.is_finite() {
                    true => write!(text, "{metric}_bucket{{{labels}{comma}le=\"{bound:?}\"}} {count}")?,
                    false => write!(text, "{metric}_bucket{{{labels}{comma}le=\"+Inf\"}} {count}")?,
                }
                if let Some(Exemplar { trace, value, at }) = exemplar.take_if(|exemplar| exemplar.value <= *bound) {
                    let at = at.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_secs_f64();
                    write!(text, " # {{trace_id=\"{trace:032x}\"}} {value} {at:.3}")?;
                }
                text.push('\n');
            }
            write!(text, "{metric}_sum{{{labels}}} {sum:?}\n{metric}_count{{{labels}}} {count}\n")
        })
    }
}

impl MetricSeries<'_, u64> {
    /// Writes counters.
    fn counters(self, help: &str, text: &mut String) -> fmt::Result {
        self.write(help, "counter", text, |count, metric, labels, text| {
            writeln!(text, "{metric}_total{{{labels}}} {count}")
        })
    }
}

/// Appends a label to a comma-separated list, escaping its value.
fn write_label((name, value): &Label<'_>, text: &mut String) {
    if !text.is_empty() {
        text.push(',');
    }
    text.push_str(name);
    text.push_str("=\"");
    for c in value.chars() {
        match c {
            '\\' => text.push_str("\\\\"),
            '"' => text.push_str("\\\""),
            '\n' => text.push_str("\\n"),
            c => text.push(c),
        }
    }
    text.push('"');
}

fn write_request_metrics(
    pairs: &[&Arc<Pair>],
    settings: &TelemetrySettings,
    has_exemplars: bool,
    text: &mut String,
) -> fmt::Result {
    let mut requests = MetricSeries::new("istio_requests", settings);
    for pair in pairs {
        for (outcome, count) in &pair.lock_counts().outcomes {
            let code = ("response_code", outcome.code.to_string().into());
            let status = outcome.grpc_status.map(|status| ("grpc_response_status", status.to_string().into()));
            requests.add(&pair.key, [code, ("response_flags", outcome.flag.into())].into_iter().chain(status), *count);
        }
    }
    requests.counters("Finished requests", text)?;
    let mut durations = MetricSeries::new("istio_request_duration_milliseconds", settings);
    let mut lengths = ["istio_request_bytes", "istio_response_bytes"].map(|name| MetricSeries::new(name, settings));
    for pair in pairs {
        let counts = pair.lock_counts();
        durations.add(&pair.key, None, counts.milliseconds.clone());
        lengths.iter_mut().zip(&counts.lengths).for_each(|(series, sizes)| series.add(&pair.key, None, sizes.clone()));
    }
    let help = "Time from a request to the last byte of its response";
    durations.histograms(help, &DURATION_BOUNDS, has_exemplars, text)?;
    let [received, sent] = lengths;
    received.histograms("Lengths of the bodies of requests", &LENGTH_BOUNDS, false, text)?;
    sent.histograms("Lengths of the bodies of responses", &LENGTH_BOUNDS, false, text)
}

fn write_connection_metrics(pairs: &[&Arc<Pair>], settings: &TelemetrySettings, text: &mut String) -> fmt::Result {
    let mut sum = |name, help, read: fn(&Pair) -> u64| {
        let mut series = MetricSeries::new(name, settings);
        pairs.iter().for_each(|pair| series.add(&pair.key, [("response_flags", NONE.into())], read(pair)));
        series.counters(help, text)
    };
    sum("istio_tcp_connections_opened", "Connections that began", |pair| pair.lock_counts().opened)?;
    sum("istio_tcp_received_bytes", "Bytes that clients sent", |pair| pair.bytes[0].load(Ordering::Relaxed))?;
    sum("istio_tcp_sent_bytes", "Bytes that clients got", |pair| pair.bytes[1].load(Ordering::Relaxed))?;
    let mut closed = MetricSeries::new("istio_tcp_connections_closed", settings);
    for pair in pairs {
        for (outcome, count) in &pair.lock_counts().outcomes {
            closed.add(&pair.key, [("response_flags", outcome.flag.into())], *count);
        }
    }
    closed.counters("Connections that ended", text)
}

fn labels(key: &PairKey) -> MetricLabels<'_> {
    const SOURCE: [&str; 8] = [
        "source_workload",
        "source_app",
        "source_version",
        "source_canonical_service",
        "source_canonical_revision",
        "source_workload_namespace",
        "source_principal",
        "source_cluster",
    ];
    const DESTINATION: [&str; 8] = [
        "destination_workload",
        "destination_app",
        "destination_version",
        "destination_canonical_service",
        "destination_canonical_revision",
        "destination_workload_namespace",
        "destination_principal",
        "destination_cluster",
    ];
    let PairKey { reporter, protocol, source, destination, service } = key;
    let (host, name, namespace): (Cow<'_, str>, &str, &str) = match service {
        CalledDestination::Unknown => (UNKNOWN.into(), UNKNOWN, UNKNOWN),
        CalledDestination::Service(service) => {
            let name = service.name.as_str();
            let namespace = service.namespace.as_str();
            (format!("{name}.{namespace}.svc.cluster.local").into(), name, namespace)
        }
        CalledDestination::External(host) => (host.as_ref().into(), host, UNKNOWN),
        CalledDestination::Passthrough => (PASSTHROUGH.into(), PASSTHROUGH, UNKNOWN),
    };
    let mut labels: MetricLabels<'_> = vec![
        ("reporter", if *reporter == ReporterSide::Source { "source" } else { "destination" }.into()),
        (
            "request_protocol",
            match protocol {
                CallProtocol::Http => "http",
                CallProtocol::Grpc => "grpc",
                CallProtocol::Tcp => "tcp",
            }
            .into(),
        ),
        ("connection_security_policy", if key.is_mutual_tls() { "mutual_tls" } else { "none" }.into()),
        ("destination_service", host),
        ("destination_service_name", name.into()),
        ("destination_service_namespace", namespace.into()),
    ];
    for (names, end) in [(SOURCE, source), (DESTINATION, destination)] {
        labels.extend(names.into_iter().zip(end.values()));
    }
    labels
}

impl PairEnd {
    /// Returns the label values: workload, app, version, canonical service (the app), canonical revision (the version),
    /// namespace, principal and cluster.
    fn values(&self) -> [Cow<'_, str>; 8] {
        let mut parts = self.names.iter().flat_map(|names| names.parts());
        let [workload, app, version] = std::array::from_fn(|_| parts.next().unwrap_or(UNKNOWN));
        let namespace = self.id.as_ref().map_or(UNKNOWN, |id| match id.as_workload() {
            Some(workload) => workload.namespace.as_str(),
            None if self.names.is_some() => GATEWAY_NAMESPACE,
            // The gateway stands in for an instance without a sidecar.
            None => UNKNOWN,
        });
        let principal = self.id.as_ref().map_or(UNKNOWN.into(), |id| Cow::from(id.to_string()));
        let cluster = self.cluster.as_ref().map_or(UNKNOWN, |cluster| cluster.as_str());
        [
            workload.into(),
            app.into(),
            version.into(),
            app.into(),
            version.into(),
            namespace.into(),
            principal,
            cluster.into(),
        ]
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;
    use tokio::time::Instant;

    use super::*;
    use crate::observe::pairs::PairOutcome;

    fn metrics() -> (Registry, Metrics) {
        let mut registry = Registry::default();
        let metrics = Metrics::register(&mut registry);
        (registry, metrics)
    }

    fn text(exposed: &(Registry, Metrics), accept: Option<&str>) -> String {
        let (registry, metrics) = exposed;
        let asked = accept.map(|accept| (header::ACCEPT, accept.parse().expect("valid")));
        expose(registry, metrics, &asked.into_iter().collect()).expect("valid").1
    }

    #[test]
    fn series_have_all_istio_labels_with_non_empty_values() {
        let metrics = metrics();
        let pairs = &metrics.1.pairs;
        let id = "spiffe://us-east.acme.mesh/ns/shop/sa/reviews";
        let id: isthmus_model::name::spiffe::SpiffeId = id.parse().expect("valid");
        let source =
            PairEnd { cluster: Some(id.trust_domain.cluster.clone()), id: Some(id), names: "r-v1/r/v1".parse().ok() };
        let service = CalledDestination::Service("shop/ratings".parse().expect("valid"));
        let key = |protocol| PairKey {
            reporter: ReporterSide::Source,
            protocol,
            source: source.clone(),
            destination: PairEnd::default(),
            service: service.clone(),
        };
        let outcome = PairOutcome { code: 200, grpc_status: Some(0), flag: NONE };
        let took = Duration::from_millis(2);
        pairs.get(key(CallProtocol::Grpc)).count_request(Instant::now(), took, outcome, [5, 0]);
        pairs.get(key(CallProtocol::Grpc)).note_trace(0xabc, took);
        pairs.get(key(CallProtocol::Tcp)).count_opened();
        let open = text(&metrics, Some(OPENMETRICS));
        assert!(!text(&metrics, None).contains("trace_id"));
        let exemplar = format!(" 1 # {{trace_id=\"{:032x}\"}} 2 ", 0xabc);
        let traced: Vec<&str> = open.lines().filter(|line| line.contains(&exemplar)).collect();
        assert!(
            traced.len() == 1 && traced[0].contains("milliseconds_bucket{") && traced[0].contains("le=\"2.5\"}"),
            "{open}"
        );
        let text = text(&metrics, Some("*/*"));
        let expected = "istio_requests_total{reporter=\"source\",request_protocol=\"grpc\",connection_security_policy=\"none\",\
            destination_service=\"ratings.shop.svc.cluster.local\",destination_service_name=\"ratings\",\
            destination_service_namespace=\"shop\",source_workload=\"r-v1\",source_app=\"r\",source_version=\"v1\",\
            source_canonical_service=\"r\",source_canonical_revision=\"v1\",source_workload_namespace=\"shop\",\
            source_principal=\"spiffe://us-east.acme.mesh/ns/shop/sa/reviews\",source_cluster=\"us-east\",\
            destination_workload=\"unknown\",destination_app=\"unknown\",destination_version=\"unknown\",\
            destination_canonical_service=\"unknown\",destination_canonical_revision=\"unknown\",\
            destination_workload_namespace=\"unknown\",destination_principal=\"unknown\",destination_cluster=\"unknown\",\
            response_code=\"200\",response_flags=\"-\",grpc_response_status=\"0\"} 1\n";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("# TYPE istio_requests_total counter\n") && !text.contains("# EOF"), "{text}");
        assert!(text.lines().all(|line| !line.starts_with("istio_") || !line.contains("\"\"")), "{text}");
        assert!(text.contains("istio_tcp_connections_opened_total{") && !text.contains("trace_id"), "{text}");
    }

    #[test]
    fn series_are_merged_when_a_distinguishing_label_is_removed() {
        let metrics = metrics();
        for version in ["v1", "v2"] {
            let names = format!("web-{version}/web/{version}").parse().ok();
            let source = PairEnd { names, ..PairEnd::default() };
            let key = PairKey {
                reporter: ReporterSide::Source,
                protocol: CallProtocol::Http,
                source,
                destination: PairEnd::default(),
                service: CalledDestination::Unknown,
            };
            let outcome = PairOutcome { code: 200, grpc_status: None, flag: NONE };
            metrics.1.pairs.get(key).count_request(Instant::now(), Duration::from_millis(2), outcome, [5, 0]);
        }
        let removed = ["source_workload", "source_version", "source_canonical_revision"].map(str::to_owned);
        let rule = |metric: &str, is_disabled| MetricRule {
            metric: metric.to_owned(),
            is_disabled: Some(is_disabled),
            removed: removed.clone().into(),
        };
        let mut settings = TelemetrySettings::default();
        settings.measured.client = vec![
            rule("istio_requests", false),
            rule("istio_request_bytes", true),
            rule("istio_request_duration_milliseconds", false),
        ];
        metrics.1.telemetry.set_settings(Arc::new(settings));
        let text = text(&metrics, None);
        let found = |name: &str| text.lines().filter(|line| line.starts_with(name)).collect::<Vec<_>>();
        let requests = found("istio_requests_total");
        assert!(
            requests.len() == 1 && requests[0].ends_with(" 2") && !requests[0].contains("source_version"),
            "{text}"
        );
        let durations = found("istio_request_duration_milliseconds_count");
        assert!(durations.len() == 1 && durations[0].ends_with(" 2"), "{text}");
        assert_eq!((found("istio_request_bytes").len(), found("istio_response_bytes_count").len()), (0, 2));
    }

    #[test]
    fn openmetrics_is_served_on_request_or_without_accept() {
        for accept in [Some("application/openmetrics-text;version=1.0.0,text/plain;q=0.5"), None] {
            let text = text(&metrics(), accept);
            assert!(text.contains("# TYPE isthmus_pairs_unlisted counter\n") && text.ends_with("# EOF\n"), "{text}");
        }
    }
}
