//! ServiceExports: a service is exported while its ServiceExport exists. An export may also set labels and annotations
//! for the imports in other clusters.

use std::collections::BTreeMap;

use isthmus_model::service::ServiceSettings;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::FieldError;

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

/// The labels and annotations for the imports in other clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct ExportRecord {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
}

/// Reads a ServiceExport. Never fails: problems are only warnings.
pub(crate) fn convert(export: ServiceExport, warnings: &mut Vec<FieldError>) -> ExportRecord {
    let ExportSpec { exported_labels, exported_annotations } = export.spec.unwrap_or_default();
    let labels = texts("exportedLabels", exported_labels, warnings);
    let annotations = texts("exportedAnnotations", exported_annotations, warnings);
    let settings = ServiceSettings { labels, annotations, ..ServiceSettings::default() };
    if let Err((what, max)) = settings.check_limits() {
        let reason = format!("the exported labels and annotations are not used: {max} {what} are allowed");
        warnings.push(FieldError::about("spec", reason));
        return ExportRecord::default();
    }
    ExportRecord { labels: settings.labels, annotations: settings.annotations }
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
