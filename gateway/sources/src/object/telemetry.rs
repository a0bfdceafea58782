//! Telemetry (`telemetry.istio.io`): the access logs, traces and metrics of data planes.

mod metrics;

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::telemetry::{Expression, LogFilter, MetricRule, PerSide, SpanRules, TAGS_MAX, Tag};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::istio::Percent;
use super::target::{LabelSelector, PolicySelector, TargetRef};
use super::{FieldError, ReadOptions};

/// The manifest.
pub(crate) type Manifest = super::Manifest<Option<Spec>>;

/// Istio's provider names for access logs on standard output.
const STANDARD_OUTPUT: [&str; 2] = ["envoy", "envoy-json"];

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Spec {
    selector: Option<LabelSelector>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    target_refs: Vec<TargetRef>,
    target_ref: Option<TargetRef>,
    #[serde(default)]
    access_logging: Vec<AccessLogging>,
    #[serde(default)]
    tracing: Vec<TracingSpec>,
    #[serde(default)]
    metrics: Vec<metrics::MetricsSpec>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct TracingSpec {
    #[serde(rename = "match")]
    selects: Option<ModeMatch>,
    /// Ignored: spans go to the collector in the gateway's configuration.
    #[serde(default)]
    providers: Vec<TelemetryProviderRef>,
    random_sampling_percentage: Option<f64>,
    disable_span_reporting: Option<bool>,
    #[serde(default)]
    custom_tags: BTreeMap<String, CustomTag>,
}

/// The source of a tag's value. One of the fields is set.
#[derive(Deserialize, Serialize)]
struct CustomTag {
    literal: Option<Literal>,
    header: Option<HeaderTagSpec>,
    environment: Option<Value>,
}

#[derive(Deserialize, Serialize)]
struct Literal {
    value: String,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct HeaderTagSpec {
    name: String,
    #[serde(default)]
    default_value: String,
}

#[derive(Deserialize, Serialize)]
struct AccessLogging {
    #[serde(rename = "match")]
    selects: Option<ModeMatch>,
    #[serde(default)]
    providers: Vec<TelemetryProviderRef>,
    disabled: Option<bool>,
    filter: Option<LogFilterSpec>,
}

#[derive(Deserialize, Serialize)]
struct ModeMatch {
    mode: Option<TelemetryMode>,
}

#[derive(Clone, Copy, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum TelemetryMode {
    Client,
    Server,
    ClientAndServer,
}

#[derive(Deserialize, Serialize)]
struct TelemetryProviderRef {
    name: String,
}

#[derive(Deserialize, Serialize)]
struct LogFilterSpec {
    expression: String,
}

/// A Telemetry object as read from its manifest, before its target is resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct TelemetryRecord {
    pub(crate) target: PolicySelector,
    pub(crate) logged: PerSide<Option<LogFilter>>,
    pub(crate) traced: PerSide<SpanRules>,
    pub(crate) measured: PerSide<Vec<MetricRule>>,
}

/// Returns the sides (client, server or both) that an entry applies to.
fn selected_sides<T>(mode: Option<TelemetryMode>, values: &mut PerSide<T>) -> impl Iterator<Item = &mut T> {
    let mode = mode.unwrap_or(TelemetryMode::ClientAndServer);
    let client = (!matches!(mode, TelemetryMode::Server)).then_some(&mut values.client);
    client.into_iter().chain((!matches!(mode, TelemetryMode::Client)).then_some(&mut values.server))
}

/// Reads a Telemetry object.
///
/// # Errors
/// If a filter, sampling percentage, tag or target is invalid.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    options: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<TelemetryRecord, FieldError> {
    let Spec { selector, target_refs, target_ref, access_logging, tracing, metrics } =
        manifest.spec.unwrap_or_default();
    let target =
        PolicySelector::read(selector, target_refs.into_iter().chain(target_ref), namespace, options, warnings)?;
    let mut logged = PerSide::default();
    for AccessLogging { selects, providers, disabled, filter } in access_logging {
        for TelemetryProviderRef { name } in
            providers.into_iter().filter(|provider| !STANDARD_OUTPUT.contains(&&*provider.name))
        {
            let reason = format!("accessLogging: provider {name} is not supported: lines go to standard output");
            warnings.push(FieldError::about(name, reason));
        }
        let filter = match filter {
            _ if disabled == Some(true) => LogFilter::Off,
            None => LogFilter::All,
            Some(LogFilterSpec { expression }) => {
                let read = expression.parse::<Expression>();
                let read =
                    read.map_err(|error| FieldError::about(&expression, format!("accessLogging.filter: {error}")));
                LogFilter::Matching(Arc::new(read?))
            }
        };
        selected_sides(selects.and_then(|selects| selects.mode), &mut logged)
            .for_each(|side| *side = Some(filter.clone()));
    }
    let mut traced = PerSide::default();
    for spec in tracing {
        let rules = span_rules(&spec, warnings)?;
        for side in selected_sides(spec.selects.as_ref().and_then(|selects| selects.mode), &mut traced) {
            let before = std::mem::replace(side, rules.clone());
            side.sample = side.sample.or(before.sample);
            side.reports = side.reports.or(before.reports);
            side.tags = side.tags.take().or(before.tags);
        }
    }
    Ok(TelemetryRecord { target, logged, traced, measured: metrics::read(metrics, warnings) })
}

fn span_rules(spec: &TracingSpec, warnings: &mut Vec<FieldError>) -> Result<SpanRules, FieldError> {
    const TAG_LEN_MAX: usize = 256;
    let sample =
        spec.random_sampling_percentage.map(|value| Percent { value }.share("tracing.randomSamplingPercentage"));
    let mut tags = Vec::new();
    for (name, tag) in &spec.custom_tags {
        let tag = match tag {
            CustomTag { literal: Some(Literal { value }), .. } => (None, value),
            CustomTag { header: Some(HeaderTagSpec { name, default_value }), .. } => {
                (Some(name.to_lowercase()), default_value)
            }
            _ => {
                let reason = format!("tracing.customTags: {name} has no effect: use a literal or a header");
                warnings.push(FieldError::about(name, reason));
                continue;
            }
        };
        let header = tag.0;
        let value = tag.1.clone();
        let longest = [Some(name), header.as_ref(), Some(&value)].into_iter().flatten().map(String::len).max();
        if tags.len() >= TAGS_MAX || longest > Some(TAG_LEN_MAX) {
            let reason = format!("tracing.customTags: {TAGS_MAX} tags with texts of {TAG_LEN_MAX} bytes are possible");
            return Err(FieldError::about(name, reason));
        }
        tags.push(Tag { name: name.clone(), header, value });
    }
    let tags = (!tags.is_empty()).then(|| tags.into());
    Ok(SpanRules { sample: sample.transpose()?, reports: spec.disable_span_reporting.map(|disabled| !disabled), tags })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn read(spec: &Value) -> (Result<[Option<String>; 2], String>, Vec<String>) {
        let manifest =
            json!({"apiVersion": "telemetry.istio.io/v1", "kind": "Telemetry", "metadata": {}, "spec": spec});
        let mut warnings = Vec::new();
        let manifest = super::super::typed(&manifest, &mut warnings).expect("a manifest");
        let namespace = "shop".parse().expect("valid");
        let record = convert(manifest, &namespace, &ReadOptions::default(), &mut warnings);
        let logged = record.map(|record| [record.logged.client, record.logged.server]);
        let logged = logged.map(|logged| logged.map(|filter| filter.map(|filter| filter.to_string())));
        (logged.map_err(|error| error.reason), warnings.into_iter().map(|warning| warning.reason).collect())
    }

    #[test]
    fn last_access_logging_entry_per_mode_wins() {
        let filter = "response.code >= 400";
        let spec = json!({"accessLogging": [
            {"providers": [{"name": "envoy"}]},
            {"match": {"mode": "CLIENT"}, "disabled": true},
            {"match": {"mode": "SERVER"}, "filter": {"expression": filter}},
        ]});
        let expected = ["off", filter].map(|filter| Some(filter.to_owned()));
        assert_eq!(read(&spec), (Ok(expected), Vec::new()));
        assert_eq!(read(&json!({})), (Ok([None, None]), Vec::new()));
    }

    #[test]
    fn tracing_is_configured_separately_for_client_and_server() {
        let manifest = json!({"apiVersion": "telemetry.istio.io/v1", "kind": "Telemetry", "metadata": {}, "spec": {"tracing": [
            {"randomSamplingPercentage": 12.5, "customTags": {
                "team": {"literal": {"value": "shop"}}, "user": {"header": {"name": "X-User", "defaultValue": "nobody"}},
            }},
            {"match": {"mode": "SERVER"}, "disableSpanReporting": true},
        ]}});
        let manifest = super::super::typed(&manifest, &mut Vec::new()).expect("a manifest");
        let namespace = "shop".parse().expect("valid");
        let record = convert(manifest, &namespace, &ReadOptions::default(), &mut Vec::new()).expect("valid");
        let PerSide { client, server } = record.traced;
        assert_eq!(
            (client.sample, client.reports, server.sample, server.reports),
            (Some(125_000), None, Some(125_000), Some(false))
        );
        let tags = server.tags.expect("some");
        assert_eq!((tags.len(), tags[1].header.as_deref(), &*tags[1].value), (2, Some("x-user"), "nobody"));
    }

    #[test]
    fn metric_overrides_disable_metrics_and_remove_labels() {
        let tags = json!({"source_principal": {"operation": "REMOVE"}});
        let manifest = json!({"apiVersion": "telemetry.istio.io/v1", "kind": "Telemetry", "metadata": {}, "spec": {"metrics": [
            {"providers": [{"name": "prometheus"}], "overrides": [
                {"match": {"metric": "REQUEST_SIZE", "mode": "CLIENT"}, "disabled": true},
                {"match": {"mode": "SERVER"}, "tagOverrides": tags},
            ]},
        ]}});
        let mut warnings = Vec::new();
        let namespace = "shop".parse().expect("valid");
        let manifest = super::super::typed(&manifest, &mut warnings).expect("a manifest");
        let record = convert(manifest, &namespace, &ReadOptions::default(), &mut warnings).expect("valid");
        assert!(warnings.is_empty(), "{warnings:?}");
        let PerSide { client, server } = record.measured;
        assert_eq!((client.len(), &*client[0].metric, client[0].is_disabled), (1, "istio_request_bytes", Some(true)));
        assert!(server.len() == 8 && server.iter().all(|rule| rule.removed.contains("source_principal")));
    }

    #[test]
    fn unsupported_fields_cause_warnings_and_invalid_filter_is_rejected() {
        let (_, warnings) = read(&json!({
            "accessLogging": [{"providers": [{"name": "otel"}]}], "metrcs": [],
            "metrics": [{"overrides": [
                {"match": {"metric": "GRPC_REQUEST_MESSAGES"}, "disabled": true},
                {"tagOverrides": {"pod": {"value": "node.metadata"}}},
            ]}],
            "tracing": [{"customTags": {"a": {"environment": {"name": "HOME"}}}}],
        }));
        assert!(warnings.len() == 5 && warnings.iter().any(|warning| warning.contains("otel")), "{warnings:?}");
        let (refused, _) = read(&json!({"accessLogging": [{"filter": {"expression": "response.flags == 'DC'"}}]}));
        assert!(refused.expect_err("unknown").contains("response.flags"));
    }
}
