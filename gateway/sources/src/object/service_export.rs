//! ServiceExports: a service is exported while its ServiceExport exists. An export may also set labels and annotations
//! for the imports in other clusters. Its own annotations steer the calls of all clusters.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_model::service::{EXPORT_TO_MAX, ExportTo, ExportedOptions, TrafficClaim};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::FieldError;
use super::istio::unbounded_duration;

/// The percentage of the service's calls that this cluster should receive.
pub(super) const SHARE_ANNOTATION: &str = "isthmus.dev/share";
/// The cluster's failover priority: the lowest number is the active site, and higher numbers are standby sites.
pub(super) const PRIORITY_ANNOTATION: &str = "isthmus.dev/priority";
/// If `true`, this cluster's instances also get a cluster-specific DNS name.
pub(super) const CLUSTER_NAME_ANNOTATION: &str = "isthmus.dev/cluster-name";
/// The other clusters that may call the instances, separated by commas.
pub(super) const EXPORT_TO_ANNOTATION: &str = "isthmus.dev/export-to";

/// The manifest, defined here because k8s-openapi has only built-in kinds.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ServiceExport {
    api_version: String,
    kind: String,
    metadata: Map<String, Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    spec: Option<ExportSpec>,
    /// Written by MCS controllers; meaningless in a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Value>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(rename_all = "camelCase", default)]
struct ExportSpec {
    exported_labels: Map<String, Value>,
    exported_annotations: Map<String, Value>,
}

/// The settings that an export adds to those of its Service.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExportRecord {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) claim: Option<TrafficClaim>,
    pub(crate) has_cluster_name: bool,
    pub(crate) export_to: Option<Arc<ExportTo>>,
    /// Whether `export_to` lacks entries of the manifest.
    pub(crate) has_broken_export_to: bool,
}

impl ExportRecord {
    /// Returns a restrictive fallback for an invalid export that sets a share, a priority or `export-to`. Without it, a
    /// namespace label could export a standby site's service to all clusters.
    pub(super) fn fallback(manifest: &Value) -> Option<Self> {
        let stated = |name: &str| manifest["metadata"]["annotations"].get(name);
        let claim = stated(SHARE_ANNOTATION).or(stated(PRIORITY_ANNOTATION)).map(|_| TrafficClaim::Share(0));
        let callers = stated(EXPORT_TO_ANNOTATION).map(|value| read_export_to(value, &mut Vec::new()));
        Some(Self { claim, ..callers.unwrap_or_default() }).filter(|record| *record != Self::default())
    }
}

/// Reads a ServiceExport.
///
/// # Errors
/// If a share or priority cannot be read. Ignoring it would make a standby site active.
pub(crate) fn convert(export: ServiceExport, warnings: &mut Vec<FieldError>) -> Result<ExportRecord, FieldError> {
    let own = export.metadata.get("annotations").and_then(Value::as_object).cloned().unwrap_or_default();
    let text = |name| own.get(name).map(|value| value.as_str().map_or_else(|| value.to_string(), str::to_owned));
    let claim = match (text(SHARE_ANNOTATION), text(PRIORITY_ANNOTATION)) {
        (None, None) => None,
        (Some(text), None) => Some(parse_share(&text)?),
        (None, Some(text)) => Some(parse_priority(&text)?),
        (Some(_), Some(_)) => return Err(FieldError::about("priority", "set either a share or a priority, not both")),
    };
    let has_cluster_name = text(CLUSTER_NAME_ANNOTATION).is_some_and(|text| {
        let reason = format!("{CLUSTER_NAME_ANNOTATION}: {text:?} is not supported: write \"true\" or \"false\"");
        text.parse().inspect_err(|_| warnings.push(FieldError::about(CLUSTER_NAME_ANNOTATION, reason))).unwrap_or(false)
    });
    let callers = own.get(EXPORT_TO_ANNOTATION).map(|value| read_export_to(value, warnings));
    let standby_after = text(ExportedOptions::STANDBY_AFTER).and_then(|text| read_standby_after(&text, warnings));
    let keeps = text(ExportedOptions::KEEP_STANDBY_CONNECTIONS).and_then(|text| read_keep_connections(&text, warnings));
    let annotations = standby_after.into_iter().chain(keeps).collect();
    let steering = ExportRecord { annotations, claim, has_cluster_name, ..callers.unwrap_or_default() };
    let ExportSpec { exported_labels, exported_annotations } = export.spec.unwrap_or_default();
    let labels = texts("exportedLabels", exported_labels, warnings);
    let mut annotations = texts("exportedAnnotations", exported_annotations, warnings);
    annotations.extend(steering.annotations.clone());
    let settings = ExportedOptions { labels, annotations, ..ExportedOptions::default() };
    if let Err((what, max)) = settings.check_limits() {
        let reason = format!("the exported labels and annotations are not used: {max} {what} are allowed");
        warnings.push(FieldError::about("spec", reason));
        return Ok(steering);
    }
    Ok(ExportRecord { labels: settings.labels, annotations: settings.annotations, ..steering })
}

/// Reads the time until a standby opens, and returns it as an exported annotation. An invalid time is only a warning,
/// because an error would cost the active site its priority.
fn read_standby_after(text: &str, warnings: &mut Vec<FieldError>) -> Option<(String, String)> {
    const FIELD: &str = "standby-after";
    match unbounded_duration(FIELD, text.trim()) {
        Ok(after) if ExportedOptions::STANDBY_AFTER_RANGE.contains(&after) => {
            Some((ExportedOptions::STANDBY_AFTER.to_owned(), format!("{}ms", after.as_millis())))
        }
        _ => {
            let (least, most) = ExportedOptions::STANDBY_AFTER_RANGE.into_inner();
            let reason = format!("{FIELD}: {text:?} is not used: write a duration from {least:?} to {most:?}");
            warnings.push(FieldError { path: vec!["standby_after".to_owned()], ..FieldError::about(FIELD, reason) });
            None
        }
    }
}

/// Reads whether connections stay at a standby, and returns that as an exported annotation.
fn read_keep_connections(text: &str, warnings: &mut Vec<FieldError>) -> Option<(String, String)> {
    const NAME: &str = ExportedOptions::KEEP_STANDBY_CONNECTIONS;
    let Ok(keeps) = text.parse::<bool>() else {
        warnings
            .push(FieldError::about(NAME, format!("{NAME}: {text:?} is not supported: write \"true\" or \"false\"")));
        return None;
    };
    Some((NAME.to_owned(), keeps.to_string()))
}

/// Parses the `export-to` list of clusters into a record that has nothing else. An invalid entry is skipped with a
/// warning, because an error would keep the previous, wider list in effect.
fn read_export_to(value: &Value, warnings: &mut Vec<FieldError>) -> ExportRecord {
    let mut warn = |reason: String| {
        // `path` locates the field in a short-form service.
        let path = vec!["export_to".to_owned()];
        warnings.push(FieldError { path, ..FieldError::about("export-to", format!("export-to: {reason}")) });
    };
    let items =
        value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice).iter().filter(|item| !item.is_null());
    let texts: Vec<String> = items.map(|item| item.as_str().map_or_else(|| item.to_string(), str::to_owned)).collect();
    let mut entries = texts.iter().flat_map(|text| text.split(',')).flat_map(str::split_whitespace);
    let mut list = ExportTo::default();
    let mut is_broken = false;
    for entry in entries.by_ref().take(EXPORT_TO_MAX) {
        match entry.parse() {
            Ok(pattern) => drop(list.0.insert(pattern)),
            Err(_) => {
                is_broken = true;
                warn(format!("{entry:?} matches no cluster: write a cluster name, or a prefix such as shop-*"));
            }
        }
    }
    if entries.next().is_some() {
        is_broken = true;
        warn(format!("only the first {EXPORT_TO_MAX} entries are used: use prefixes"));
    } else if list.0.is_empty() {
        warn("no other cluster may call the service: list some, or write * for all".to_owned());
    }
    ExportRecord { export_to: Some(Arc::new(list)), has_broken_export_to: is_broken, ..ExportRecord::default() }
}

/// Reads a percentage with one decimal at most: `10`, `10%`, `0.5`.
fn parse_share(text: &str) -> Result<TrafficClaim, FieldError> {
    let number = text.strip_suffix('%').unwrap_or(text).trim();
    let (whole, tenth) = number.split_once('.').unwrap_or((number, "0"));
    let digits = (!whole.is_empty() && tenth.len() == 1).then(|| format!("{whole}{tenth}"));
    let permille =
        digits.and_then(|digits| digits.parse().ok()).filter(|permille| *permille <= TrafficClaim::SHARE_MAX);
    let reason = || format!("share: {text:?} is not a percentage: write 0 to 100, with one decimal at most");
    permille.map(TrafficClaim::Share).ok_or_else(|| FieldError::about("share", reason()))
}

fn parse_priority(text: &str) -> Result<TrafficClaim, FieldError> {
    let reason =
        || format!("priority: {text:?} is not a number from 0 to 255: write 1 for the active site, 2 for its standby");
    text.trim().parse().map(TrafficClaim::Priority).map_err(|_| FieldError::about("priority", reason()))
}

fn texts(field: &str, given: Map<String, Value>, warnings: &mut Vec<FieldError>) -> BTreeMap<String, String> {
    let text = |(name, value): (String, Value)| match value {
        Value::String(text) => Some((name, text)),
        other => {
            let reason = format!("spec.{field}.{name} is not used: write {other} in quotation marks");
            warnings.push(FieldError::about(name, reason));
            None
        }
    };
    given.into_iter().filter_map(text).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn standby_delay_is_exported_and_an_invalid_one_keeps_the_priority() {
        for (text, millis) in [("10s", Some(10_000)), (" 1.5s", Some(1_500)), ("10", None), ("0s", None), ("2m", None)]
        {
            let annotations = json!({PRIORITY_ANNOTATION: "1", ExportedOptions::STANDBY_AFTER: text});
            let manifest = json!({"apiVersion": "", "kind": "", "metadata": {"annotations": annotations}});
            let mut warnings = Vec::new();
            let record =
                convert(ServiceExport::deserialize(&manifest).expect("an export"), &mut warnings).expect("valid");
            let settings = ExportedOptions { annotations: record.annotations, ..ExportedOptions::default() };
            assert_eq!(settings.standby_after().map(|after| after.as_millis()), millis, "{text}");
            assert_eq!(warnings.is_empty(), millis.is_some(), "{text}");
            assert_eq!(record.claim, Some(TrafficClaim::Priority(1)));
        }
    }

    #[test]
    fn wish_to_keep_standby_connections_is_exported() {
        for (text, keeps, is_valid) in [("true", true, true), ("false", false, true), ("yes", false, false)] {
            let annotations = json!({ExportedOptions::KEEP_STANDBY_CONNECTIONS: text});
            let manifest = json!({"apiVersion": "", "kind": "", "metadata": {"annotations": annotations}});
            let mut warnings = Vec::new();
            let record =
                convert(ServiceExport::deserialize(&manifest).expect("an export"), &mut warnings).expect("valid");
            let settings = ExportedOptions { annotations: record.annotations, ..ExportedOptions::default() };
            assert_eq!((settings.keeps_standby_connections(), warnings.is_empty()), (keeps, is_valid), "{text}");
        }
    }

    #[test]
    fn valid_share_or_priority_is_parsed_and_invalid_value_is_refused() {
        for (annotations, expected) in [
            (json!({}), Ok(None)),
            (json!({SHARE_ANNOTATION: "10"}), Ok(Some(TrafficClaim::Share(100)))),
            (json!({SHARE_ANNOTATION: "0.5 %"}), Ok(Some(TrafficClaim::Share(5)))),
            (json!({SHARE_ANNOTATION: 100}), Ok(Some(TrafficClaim::Share(1_000)))),
            (json!({PRIORITY_ANNOTATION: "2"}), Ok(Some(TrafficClaim::Priority(2)))),
            (json!({SHARE_ANNOTATION: "100.1"}), Err(())),
            (json!({SHARE_ANNOTATION: "0.25"}), Err(())),
            (json!({SHARE_ANNOTATION: "-1"}), Err(())),
            (json!({SHARE_ANNOTATION: ""}), Err(())),
            (json!({PRIORITY_ANNOTATION: "standby"}), Err(())),
            (json!({SHARE_ANNOTATION: "10", PRIORITY_ANNOTATION: "1"}), Err(())),
            (json!({CLUSTER_NAME_ANNOTATION: "us-west"}), Ok(None)),
        ] {
            let manifest = json!({"apiVersion": "", "kind": "", "metadata": {"annotations": annotations}});
            let read = convert(ServiceExport::deserialize(&manifest).expect("an export"), &mut Vec::new());
            assert!(read.is_ok() || ExportRecord::fallback(&manifest).is_some(), "{annotations}");
            assert_eq!(read.map(|record| record.claim).map_err(drop), expected, "{annotations}");
        }
    }
}
