//! Conversion of telemetry settings, and of the call statistics that data planes and gateways report.

use std::sync::Arc;

use isthmus_model::name::ClusterName;
use isthmus_model::rules::telemetry::{
    AccessLogFormat, CallCounts, Collector, DURATION_BUCKETS, Edge, ExpressionError, LogFilter, METRICS, MetricRule,
    OTHER_OPERATIONS, PerSide, REMOVED_LABELS_MAX, TAGS_MAX, Tag, TelemetrySettings, Tracing, is_operation_name,
};

use crate::error::WireError;
use crate::field;
use crate::observe::{
    Calls, MetricRule as MetricMessage, Settings as SettingsMessage, SpanSettings, Tag as TagMessage,
    Tracing as TracingMessage,
};

/// The most pairs of caller and destination in one report: as many as a sidecar counts. Also the most operations.
pub const CALLS_PER_REPORT_MAX: usize = 1_000;
/// The most such pairs that one gateway sends to another.
pub const CALLS_PER_GATEWAY_MAX: usize = 10_000;

/// Encodes telemetry settings.
#[must_use]
pub fn encode_settings(settings: &TelemetrySettings) -> SettingsMessage {
    let TelemetrySettings { logged, format, with_query, tracing, measured } = settings;
    let rules = |rules: &[MetricRule]| rules.iter().map(encode_rule).collect();
    SettingsMessage {
        logged_client: logged.client.to_string(),
        logged_server: logged.server.to_string(),
        is_text: *format == AccessLogFormat::Text,
        with_query: *with_query,
        tracing: tracing.as_ref().map(encode_tracing),
        measured_client: rules(&measured.client),
        measured_server: rules(&measured.server),
    }
}

fn encode_rule(MetricRule { metric, is_disabled, removed }: &MetricRule) -> MetricMessage {
    MetricMessage {
        metric: metric.clone(),
        is_disabled: is_disabled.unwrap_or_default(),
        removed: removed.iter().cloned().collect(),
    }
}

fn decode_rule(MetricMessage { metric, is_disabled, removed }: MetricMessage) -> MetricRule {
    MetricRule {
        metric,
        is_disabled: Some(is_disabled),
        removed: removed.into_iter().take(REMOVED_LABELS_MAX).collect(),
    }
}

fn encode_tracing(tracing: &Tracing) -> TracingMessage {
    let Tracing { collector, sample, reports, tags } = tracing;
    let spans = |sample: u32, reports: bool, tags: &[Tag]| SpanSettings {
        sample,
        reports,
        tags: tags
            .iter()
            .map(|Tag { name, header, value }| TagMessage {
                name: name.clone(),
                header: header.clone().unwrap_or_default(),
                value: value.clone(),
            })
            .collect(),
    };
    TracingMessage {
        host: collector.host.clone(),
        port: collector.port.into(),
        is_grpc: collector.is_grpc,
        client: Some(spans(sample.client, reports.client, &tags.client)),
        server: Some(spans(sample.server, reports.server, &tags.server)),
    }
}

fn decode_tracing(message: TracingMessage) -> Option<Tracing> {
    let TracingMessage { host, port, is_grpc, client, server } = message;
    let tag = |TagMessage { name, header, value }| Tag { name, header: (!header.is_empty()).then_some(header), value };
    let tags = |spans: SpanSettings| -> Arc<[Tag]> { spans.tags.into_iter().take(TAGS_MAX).map(tag).collect() };
    let client = client.unwrap_or_default();
    let server = server.unwrap_or_default();
    Some(Tracing {
        collector: Arc::new(Collector { host, port: port.try_into().ok()?, is_grpc }),
        sample: PerSide { client: client.sample, server: server.sample },
        reports: PerSide { client: client.reports, server: server.reports },
        tags: PerSide { client: tags(client), server: tags(server) },
    })
}

/// Decodes telemetry settings.
///
/// # Errors
/// When a log filter is an expression that this version does not understand.
pub fn decode_settings(message: SettingsMessage) -> Result<TelemetrySettings, ExpressionError> {
    let filter = |text: &str| -> Result<LogFilter, ExpressionError> { text.parse() };
    let rules = |rules: Vec<MetricMessage>| rules.into_iter().take(METRICS.len()).map(decode_rule).collect();
    Ok(TelemetrySettings {
        logged: PerSide { client: filter(&message.logged_client)?, server: filter(&message.logged_server)? },
        format: if message.is_text { AccessLogFormat::Text } else { AccessLogFormat::Json },
        with_query: message.with_query,
        tracing: message.tracing.and_then(decode_tracing),
        measured: PerSide { client: rules(message.measured_client), server: rules(message.measured_server) },
    })
}

/// Encodes the statistics of one pair of caller and destination.
#[must_use]
pub fn encode_calls(edge: &Edge, tally: &CallCounts) -> Calls {
    let Edge { source, source_cluster, service, cluster, version, is_tcp, is_mutual_tls, route, grpc_method } = edge;
    let CallCounts { count, failed, denied, durations } = tally;
    Calls {
        source: source.to_string(),
        source_cluster: source_cluster.to_string(),
        service: service.to_string(),
        cluster: cluster.to_string(),
        version: version.to_string(),
        is_tcp: *is_tcp,
        is_mutual_tls: *is_mutual_tls,
        count: *count,
        failed: *failed,
        denied: encode_counts(denied),
        durations: encode_counts(durations),
        route: route.to_string(),
        grpc_method: grpc_method.to_string(),
    }
}

/// Encodes a list of counts without the zeros at its end.
#[must_use]
pub fn encode_counts(counts: &[u32]) -> Vec<u32> {
    let used = counts.iter().rposition(|count| *count > 0).map_or(0, |last| last + 1);
    counts[..used].to_vec()
}

/// Decodes a list of counts. Further ones, of a later version, are left out.
#[must_use]
pub fn decode_counts<const LENGTH: usize>(counts: &[u32]) -> [u32; LENGTH] {
    std::array::from_fn(|place| counts.get(place).copied().unwrap_or(0))
}

/// Decodes the name of a route or a gRPC method. An invalid one is replaced, so that its calls stay an operation.
fn decode_operation(name: &str) -> Box<str> {
    if is_operation_name(name) { name } else { OTHER_OPERATIONS }.into()
}

/// Decodes the statistics of one pair of caller and destination.
///
/// # Errors
/// When a text or list is too long, or a cluster name is invalid.
pub fn decode_calls(message: &Calls) -> Result<(Edge, CallCounts), WireError> {
    // An external host can be longer than a service's name.
    const HOST_LEN_MAX: usize = 253;
    field::count("calls.durations", message.durations.len(), DURATION_BUCKETS)?;
    if message.service.len() > HOST_LEN_MAX {
        return Err(WireError::TooLong { field: "calls.service", length: message.service.len(), limit: HOST_LEN_MAX });
    }
    let cluster = |field: &'static str, cluster: &str| -> Result<Box<str>, WireError> {
        if !cluster.is_empty() {
            field::name::<ClusterName>(field, cluster)?;
        }
        Ok(cluster.into())
    };
    let edge = Edge {
        source: field::text("calls.source", &message.source)?.into(),
        source_cluster: cluster("calls.source_cluster", &message.source_cluster)?,
        service: message.service.as_str().into(),
        cluster: cluster("calls.cluster", &message.cluster)?,
        version: field::text("calls.version", &message.version)?.into(),
        is_tcp: message.is_tcp,
        is_mutual_tls: message.is_mutual_tls,
        route: decode_operation(&message.route),
        grpc_method: decode_operation(&message.grpc_method),
    };
    let tally = CallCounts {
        count: message.count,
        failed: message.failed.min(message.count),
        denied: decode_counts(&message.denied),
        durations: decode_counts(&message.durations),
    };
    Ok((edge, tally))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn telemetry_settings_and_call_counts_round_trip() {
        let filter = |text: &str| text.parse().expect("valid");
        let logged = PerSide { client: filter("off"), server: filter("response.code >= 400") };
        let collector = Collector { host: "otel".to_owned(), port: 4317, is_grpc: true };
        let mut tracing = Tracing::new(collector, 10_000);
        let tag = |header: Option<&str>| Tag {
            name: "a".to_owned(),
            header: header.map(str::to_owned),
            value: "b".to_owned(),
        };
        tracing.tags.client = Arc::from([tag(None), tag(Some("x-user"))]);
        tracing.reports.server = false;
        let removed = ["destination_version".to_owned()].into();
        let rule = MetricRule { metric: METRICS[0].1.to_owned(), is_disabled: Some(false), removed };
        let measured = PerSide { client: Vec::new(), server: vec![rule] };
        let settings = TelemetrySettings {
            logged,
            format: AccessLogFormat::Text,
            with_query: true,
            tracing: Some(tracing),
            measured,
        };
        assert_eq!(decode_settings(encode_settings(&settings)), Ok(settings));

        let edge = Edge {
            source: "shop/web".into(),
            service: "www.example.com".into(),
            route: "shop/out#0".into(),
            grpc_method: "a.B/C".into(),
            ..Edge::default()
        };
        let mut tally = CallCounts { count: 3, failed: 1, denied: [0, 2, 0], ..CallCounts::default() };
        tally.durations[4] = 3;
        let message = encode_calls(&edge, &tally);
        assert_eq!(message.durations.len(), 5);
        assert_eq!(decode_calls(&message), Ok((edge, tally)));
        let escaped = decode_calls(&Calls { grpc_method: "\u{1b}[2J".to_owned(), ..message.clone() });
        assert_eq!(&*escaped.expect("replaced").0.grpc_method, OTHER_OPERATIONS);
        decode_calls(&Calls { durations: vec![0; 17], ..message.clone() }).expect_err("too many");
        decode_calls(&Calls { source: "a".repeat(200), ..message.clone() }).expect_err("too long");
        decode_calls(&Calls { cluster: "\u{1b}[2J".to_owned(), ..message }).expect_err("no name");
    }
}
