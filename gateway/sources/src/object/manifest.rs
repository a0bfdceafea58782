//! Manifest parsing: the fields that all kinds share, and the detection of unknown fields.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};
use serde_path_to_error::Segment;

use super::FieldError;

/// The most unknown fields reported per object; more would add no information.
const UNKNOWN_FIELDS_MAX: usize = 8;
/// The fields of Kubernetes' `ObjectMeta`, with spaces between them.
const METADATA_FIELDS: &str = "name namespace labels annotations creationTimestamp deletionGracePeriodSeconds \
    deletionTimestamp finalizers generateName generation managedFields ownerReferences resourceVersion selfLink uid";

/// A manifest of a kind that k8s-openapi lacks, with the specification `S`.
#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Manifest<S> {
    api_version: String,
    kind: String,
    metadata: Map<String, Value>,
    pub(crate) spec: S,
    /// Written by controllers; meaningless in a file.
    #[serde(skip_serializing_if = "Option::is_none")]
    status: Option<Value>,
}

impl<S> Manifest<S> {
    pub(super) fn labels(&self) -> &Value {
        self.metadata.get("labels").unwrap_or(&Value::Null)
    }

    pub(super) fn annotations(&self) -> &Value {
        self.metadata.get("annotations").unwrap_or(&Value::Null)
    }

    pub(super) fn created(&self) -> i64 {
        creation_time(self.metadata.get("creationTimestamp"))
    }
}

/// Returns a `creationTimestamp` in seconds since the Unix epoch. Only the API server sets it; objects without one
/// count as the newest.
pub(super) fn creation_time(timestamp: Option<&Value>) -> i64 {
    timestamp.and_then(|text| Time::deserialize(text).ok()).map_or(i64::MAX, |created| created.0.as_second())
}

/// Reads a manifest as `T`. Fields that `T` does not know are reported, as `kubectl --validate=strict` does: otherwise
/// a misspelt field would silently get its default.
pub(super) fn typed<T: DeserializeOwned + Serialize>(
    manifest: &Value,
    warnings: &mut Vec<FieldError>,
) -> Result<T, FieldError> {
    let object: T = serde_path_to_error::deserialize(manifest).map_err(type_error)?;
    let mut understood = serde_json::to_value(&object).map_err(|error| FieldError::new(error.to_string()))?;
    // This crate's types store metadata in a map that accepts any key. Remove unknown keys, so that they are reported
    // below.
    if let Some(Value::Object(metadata)) = understood.get_mut("metadata") {
        metadata.retain(|name, _| METADATA_FIELDS.split(' ').any(|known| known == name));
    }
    let mut unknown = Vec::new();
    unknown_fields(manifest, &understood, "", &mut unknown);
    warnings.extend(unknown.into_iter().map(|(path, field)| {
        FieldError::about(field, format!("field {path} is not known and has no effect; check its spelling and place"))
    }));
    Ok(object)
}

pub(super) fn type_error(error: serde_path_to_error::Error<serde_json::Error>) -> FieldError {
    let name = |segment: &Segment| match segment {
        Segment::Seq { index } => index.to_string(),
        other => other.to_string(),
    };
    FieldError { path: error.path().iter().map(name).collect(), ..FieldError::new(error.to_string()) }
}

/// Removes the fields without a value, as the API server does.
pub(crate) fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(drop_nulls);
        }
        Value::Array(values) => values.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// Collects (path, name) of the fields of `given` that are not in `understood`.
fn unknown_fields(given: &Value, understood: &Value, path: &str, unknown: &mut Vec<(String, String)>) {
    match (given, understood) {
        (Value::Object(given), Value::Object(understood)) => {
            for (name, value) in given {
                let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
                match understood.get(name) {
                    Some(inner) => unknown_fields(value, inner, &path, unknown),
                    None if unknown.len() < UNKNOWN_FIELDS_MAX => unknown.push((path, name.clone())),
                    None => return,
                }
            }
        }
        (Value::Array(given), Value::Array(understood)) => {
            for (index, (value, inner)) in given.iter().zip(understood).enumerate() {
                unknown_fields(value, inner, &format!("{path}[{index}]"), unknown);
            }
        }
        _ => {}
    }
}
