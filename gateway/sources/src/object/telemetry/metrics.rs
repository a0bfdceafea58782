//! The `metrics` of a Telemetry object: disabled metrics and removed labels.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::rules::telemetry::{METRICS, MetricRule, PerSide, REMOVED_LABELS_MAX};
use serde::{Deserialize, Serialize};

use super::{TelemetryMode, TelemetryProviderRef, selected_sides};
use crate::object::FieldError;

const ALL: &str = "ALL_METRICS";
/// The provider that scrapes `/metrics`.
const PROMETHEUS: &str = "prometheus";

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct MetricsSpec {
    #[serde(default)]
    providers: Vec<TelemetryProviderRef>,
    #[serde(default)]
    overrides: Vec<Override>,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct Override {
    #[serde(rename = "match")]
    selects: Option<MetricMatch>,
    disabled: Option<bool>,
    #[serde(default)]
    tag_overrides: BTreeMap<String, TagOverride>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
struct MetricMatch {
    metric: Option<String>,
    custom_metric: Option<String>,
    mode: Option<TelemetryMode>,
}

#[derive(Deserialize, Serialize)]
struct TagOverride {
    operation: Option<TagOperation>,
    value: Option<String>,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum TagOperation {
    #[default]
    Upsert,
    Remove,
}

/// Reads all overrides, preserving their order.
pub(super) fn read(specs: Vec<MetricsSpec>, warnings: &mut Vec<FieldError>) -> PerSide<Vec<MetricRule>> {
    let mut rules: PerSide<Vec<MetricRule>> = PerSide::default();
    for MetricsSpec { providers, overrides } in specs {
        for TelemetryProviderRef { name } in providers.into_iter().filter(|provider| provider.name != PROMETHEUS) {
            let reason = format!("metrics: provider {name} is not supported: the metrics are those at /metrics");
            warnings.push(FieldError::about(name, reason));
        }
        for Override { selects, disabled, tag_overrides } in overrides {
            let MetricMatch { metric, custom_metric, mode } = selects.unwrap_or_default();
            let named = metric.as_deref().unwrap_or(ALL);
            let is_meant = |name: &str| custom_metric.is_none() && (named == ALL || named == name);
            let meant: Vec<&str> =
                METRICS.iter().filter(|(name, _)| is_meant(name)).map(|(_, exposed)| *exposed).collect();
            if meant.is_empty() {
                let name = custom_metric.as_deref().unwrap_or(named);
                let reason = format!("metrics.overrides: {name} has no effect: there is no such metric here");
                warnings.push(FieldError::about(name, reason));
            }
            let removed = removed(tag_overrides, warnings);
            for side in selected_sides(mode, &mut rules) {
                let rule = |metric: &&str| MetricRule {
                    metric: (*metric).to_owned(),
                    is_disabled: disabled,
                    removed: removed.clone(),
                };
                side.extend(meant.iter().map(rule));
            }
        }
    }
    rules
}

fn removed(tags: BTreeMap<String, TagOverride>, warnings: &mut Vec<FieldError>) -> BTreeSet<String> {
    let mut removed = BTreeSet::new();
    for (name, TagOverride { operation, .. }) in tags {
        if operation == Some(TagOperation::Remove) && removed.len() < REMOVED_LABELS_MAX {
            removed.insert(name);
        } else {
            let reason =
                format!("metrics.overrides.tagOverrides: {name} has no effect: labels can only be removed (REMOVE)");
            warnings.push(FieldError::about(name, reason));
        }
    }
    removed
}
