//! Applies the flags of `isthmus service create` to a manifest that exists, and keeps everything else.

use std::fmt;

use serde::Serialize;
use serde_json::Value;

use crate::yaml_edit::{with_value, without_key};

/// The fields that the command's flags decide.
const FLAG_FIELDS: [&str; 6] = ["port", "ports", "instances", "health", "sidecar", "export"];

/// A manifest's new text, and how it differs from the former one.
#[derive(Debug)]
pub(super) struct ManifestUpdate {
    pub(super) text: String,
    pub(super) changes: Vec<FieldChange>,
}

/// The change of one field. Null stands for an absent field without a default.
#[derive(Debug, Serialize)]
pub(super) struct FieldChange {
    field: &'static str,
    from: Value,
    to: Value,
}

impl fmt::Display for FieldChange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shown = |value: &Value| if value.is_null() { "none".to_owned() } else { value.to_string() };
        write!(f, "{}: {} -> {}", self.field, shown(&self.from), shown(&self.to))
    }
}

/// Changes the `existing` manifest to the values in `stated`, which has `service` and the fields of the given flags.
/// Null removes a field. Returns `None` if `existing` has no document.
///
/// # Errors
/// If that would lose or change anything else in the file.
pub(super) fn update(existing: &str, mut stated: Value) -> Result<Option<ManifestUpdate>, String> {
    let mut documents: Vec<Value> =
        serde_saphyr::from_multiple(existing).map_err(|error| format!("it is not valid YAML: {error}"))?;
    let Some(first) = documents.first_mut() else { return Ok(None) };
    if first["health"].is_object()
        && let Some(request) = stated["health"].as_str()
    {
        stated["health"] = merge_health(first["health"].clone(), request);
    }
    let is_same_service = qualified_name(first) == qualified_name(&stated);
    let fields =
        first.as_object_mut().filter(|_| is_same_service).ok_or("it does not begin with this service's short form")?;

    let mut text = existing.to_owned();
    let mut changes = Vec::new();
    for field in FLAG_FIELDS {
        let from = fields.get(field).cloned().unwrap_or_else(|| default_of(field));
        let Some(to) = stated.get(field).filter(|to| **to != from).cloned() else { continue };
        if to == default_of(field) {
            text = without_key(&text, field);
            fields.remove(field);
        } else {
            text = with_value(&text, field, &to.to_string());
            fields.insert(field.to_owned(), to.clone());
        }
        changes.push(FieldChange { field, from, to });
    }

    // The edits know only the usual layout of YAML, so verify their result.
    if serde_saphyr::from_multiple::<Value>(&text).ok() != Some(documents) {
        return Err("its fields do not each begin a line".to_owned());
    }
    Ok(Some(ManifestUpdate { text, changes }))
}

fn qualified_name(manifest: &Value) -> Option<(&str, &str)> {
    let name = manifest["service"].as_str()?;
    Some(name.split_once('/').unwrap_or(("default", name)))
}

fn default_of(field: &str) -> Value {
    match field {
        "sidecar" => false.into(),
        "export" => true.into(),
        _ => Value::Null,
    }
}

/// Applies `--health` to a check in the long form. The flag chooses the request; the other settings stay.
fn merge_health(mut check: Value, request: &str) -> Value {
    let Some(fields) = check.as_object_mut() else { return check };
    fields.remove("path");
    let grpc = fields.remove("grpc").filter(Value::is_string);
    match request {
        "tcp" => drop(fields.remove("tls")),
        "tls" => drop(fields.insert("tls".to_owned(), true.into())),
        "grpc" => drop(fields.insert("grpc".to_owned(), grpc.unwrap_or(true.into()))),
        path if path.starts_with('/') => drop(fields.insert("path".to_owned(), path.into())),
        _ => return request.into(),
    }
    check
}

#[cfg(test)]
mod tests {
    use super::*;

    const STATED: &str = "service: shop/db\nport: 5432\ninstances: [\"10.0.0.1\"]\n";

    fn updated(existing: &str, stated: &str) -> Result<ManifestUpdate, String> {
        update(existing, serde_saphyr::from_str(stated).expect("YAML")).map(|update| update.expect("a document"))
    }

    fn changes(existing: &str, stated: &str) -> Vec<String> {
        updated(existing, stated).expect("updated").changes.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn update_keeps_fields_that_have_no_flag() {
        for own in [
            "# Only the shop.\nexport_to:\n- us-west\npriority: 1 # active\n",
            "export_to:\n",
            "health: {path: /primary, every: 1s}\n",
            "---\nservice: shop/other\nport: 1\ninstances: []\nsidecar: true\n",
        ] {
            let existing = format!("{STATED}{own}");
            let stated = STATED.replace("10.0.0.1", "10.0.0.2");
            assert_eq!(updated(&existing, &stated).expect(own).text, format!("{stated}{own}"));
            assert_eq!(changes(&existing, &stated), [r#"instances: ["10.0.0.1"] -> ["10.0.0.2"]"#]);
            assert!(changes(&existing, STATED).is_empty());
        }
    }

    #[test]
    fn the_health_flag_changes_only_the_request_of_a_detailed_check() {
        let existing = format!("{STATED}health:\n  every: 1s\n  path: /a\n");
        for (flag, check) in [
            ("/b", r#"{"every":"1s","path":"/b"}"#),
            ("tcp", r#"{"every":"1s"}"#),
            ("tls", r#"{"every":"1s","tls":true}"#),
            ("grpc", r#"{"every":"1s","grpc":true}"#),
        ] {
            let result = updated(&existing, &format!("{STATED}health: {flag}\n")).expect(flag);
            assert_eq!(result.text, format!("{STATED}health: {check}\n"));
        }
    }

    #[test]
    fn a_file_that_cannot_be_edited_safely_is_refused() {
        for (existing, why) in [
            ("service: shop/db\nexport_to: [us-west\n", "not valid YAML"),
            ("kind: Service\n", "short form"),
            ("service: shop/other\n", "short form"),
            ("{service: shop/db, port: 1, export_to: [us-west]}\n", "begin a line"),
        ] {
            assert!(updated(existing, STATED).expect_err(existing).contains(why), "{existing}");
        }
    }
}
