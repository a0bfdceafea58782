//! Describes the differences between two versions of an object, for an operator. Pure.

use std::collections::BTreeSet;

use serde_json::{Map, Value};

/// The most lines for one object. The first ones suffice to show what changed.
const LINES_MAX: usize = 20;
/// The most characters shown of one value.
const VALUE_CHARS_MAX: usize = 80;

/// One line for each field that differs: `spec.replicas: 2 → 3`.
pub(super) fn describe(before: &Value, after: &Value) -> Vec<String> {
    let mut lines = Vec::new();
    compare("", before, after, &mut lines);
    if lines.len() > LINES_MAX {
        let more = lines.len() - LINES_MAX;
        lines.truncate(LINES_MAX);
        lines.push(format!("and {more} more"));
    }
    lines
}

fn compare(path: &str, before: &Value, after: &Value, lines: &mut Vec<String>) {
    match (before, after) {
        _ if before == after => {}
        (Value::Object(before), Value::Object(after)) => compare_fields(path, before, after, lines),
        (Value::Array(before), Value::Array(after)) if before.len() == after.len() => {
            for (at, (before, after)) in before.iter().zip(after).enumerate() {
                compare(&format!("{path}[{at}]"), before, after, lines);
            }
        }
        // The gateways' configuration is JSON inside a string.
        _ => match (parsed(before), parsed(after)) {
            (Some(before), Some(after)) => compare_fields(path, &before, &after, lines),
            _ => lines.push(format!("{path}: {} → {}", shown(before), shown(after))),
        },
    }
}

fn compare_fields(path: &str, before: &Map<String, Value>, after: &Map<String, Value>, lines: &mut Vec<String>) {
    let names: BTreeSet<&String> = before.keys().chain(after.keys()).collect();
    for name in names {
        let path = if path.is_empty() { name.clone() } else { format!("{path}.{name}") };
        let value = |fields: &Map<String, Value>| fields.get(name).cloned().unwrap_or_default();
        compare(&path, &value(before), &value(after), lines);
    }
}

fn parsed(value: &Value) -> Option<Map<String, Value>> {
    serde_json::from_str(value.as_str()?).ok()
}

fn shown(value: &Value) -> String {
    if value.is_null() {
        return "not set".to_owned();
    }
    let text = value.to_string();
    match text.char_indices().nth(VALUE_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_field_that_differs_has_a_line() {
        let object = |replicas: u8, images: &[&str], config: &str| json!({ "spec": { "replicas": replicas, "images": images }, "data": { "gateway.yaml": config } });
        let before = object(2, &["a", "b"], r#"{"cluster":"us-east","dns":{"configure":true}}"#);
        assert_eq!(describe(&before, &before), Vec::<String>::new());
        let after = object(3, &["a", "c"], r#"{"cluster":"us-east","found":true}"#);
        let expected = [
            r#"data.gateway.yaml.dns: {"configure":true} → not set"#,
            "data.gateway.yaml.found: not set → true",
            r#"spec.images[1]: "b" → "c""#,
            "spec.replicas: 2 → 3",
        ];
        assert_eq!(describe(&before, &after), expected);
    }

    #[test]
    fn long_diffs_are_truncated() {
        let many: Map<String, Value> = (0..30).map(|at| (format!("k{at}"), "ü".repeat(100).into())).collect();
        let lines = describe(&json!({}), &Value::Object(many));
        assert_eq!((lines.len(), lines[LINES_MAX].as_str()), (LINES_MAX + 1, "and 10 more"));
        assert!(lines[0].chars().count() < 120, "{}", lines[0]);
    }
}
