//! Reads what it can of a document that is not valid YAML: enough to tell whether it is a policy, and for whom.

use serde_json::{Value, json};

use super::{Chunk, parse};

/// Returns a manifest with the document's kind, name, namespace and target, as far as they can be found.
pub(super) fn salvage_manifest(chunk: &Chunk<'_>) -> Value {
    let lines: Vec<String> = chunk.content_lines().map(|(_, line)| line.replace(['\u{a0}', '\t'], " ")).collect();
    let text = |field: &str| {
        // The object's own fields are indented less than those of its references.
        let found = lines.iter().filter_map(|line| Some((indentation(line), value_after(line, field)?)));
        let (_, value) = found.min_by_key(|(indentation, _)| *indentation)?;
        Some(value.split([',', '}', '#']).next()?.trim().trim_matches(['"', '\'']).to_owned())
    };
    let mut manifest = json!({
        "apiVersion": text("apiVersion"),
        "kind": text("kind"),
        "metadata": { "name": text("name"), "namespace": text("namespace") },
        "spec": {},
    });
    for field in
        ["selector", "workloadSelector", "targetRef", "targetRefs", "action", "failStrategy", "outboundTrafficPolicy"]
    {
        if let Some(value) = parse_field(&lines, field) {
            manifest["spec"][field] = value;
        }
    }
    manifest
}

/// Salvages a document that is valid YAML but not a valid object. `metadata.name` and `metadata.namespace` take
/// precedence over a name or namespace found elsewhere in the text.
pub(super) fn salvage_parsed(parsed: &Value, chunk: &Chunk<'_>) -> Value {
    let mut manifest = salvage_manifest(chunk);
    if has_names_only_in_spec(parsed) {
        manifest["metadata"]["name"] = Value::Null;
    }
    for field in ["name", "namespace"] {
        if let Some(word) = parsed["metadata"][field].as_str().and_then(|text| text.split_whitespace().next()) {
            manifest["metadata"][field] = word.into();
        }
    }
    manifest
}

/// Whether every `name` in a document is that of a port, a target or the like. Another object may have such a name.
fn has_names_only_in_spec(parsed: &Value) -> bool {
    let has_name = |(key, value): (&String, &Value)| key == "name" || value_after(&value.to_string(), "name").is_some();
    parsed.as_object().is_some_and(|fields| !fields.iter().filter(|(key, _)| *key != "spec").any(has_name))
}

/// Returns the line and description of a common mistake, such as a merge conflict marker, that the parser's message
/// would not name.
pub(super) fn find_common_mistake(chunk: &Chunk<'_>) -> Option<(u32, &'static str)> {
    let find = |is_it: fn(&str) -> bool, cause| Some((chunk.content_lines().find(|(_, line)| is_it(line))?.0, cause));
    let is_conflict = |line: &str| line.starts_with("<<<<<<<") || line.starts_with(">>>>>>>");
    let is_template = |line: &str| line.split_once("{{").is_some_and(|(_, rest)| rest.contains("}}"));
    find(is_conflict, "this is an unresolved merge conflict: keep one side, and remove the markers")
        .or_else(|| find(is_template, "this is a Helm template: render it first, with `helm template`"))
        .or_else(|| {
            let cause = "this line has a non-breaking space (U+00A0), as text from web pages often does: replace it with a space";
            find(|line| line.contains('\u{a0}'), cause)
        })
}

fn indentation(line: &str) -> usize {
    line.len() - line.trim_start_matches([' ', '-']).len()
}

/// Returns the text after `field:` in a line.
fn value_after<'a>(line: &'a str, field: &str) -> Option<&'a str> {
    line.match_indices(field).find_map(|(at, _)| {
        let begins = line[..at].ends_with([' ', '{', ',', '"']) || at == 0;
        line[at + field.len()..].trim_start_matches('"').strip_prefix(':').filter(|_| begins)
    })
}

/// Parses the value of `field` by itself: the rest of its line, and the lines that are indented further.
fn parse_field(lines: &[String], field: &str) -> Option<Value> {
    let at = lines.iter().position(|line| line.trim_start().starts_with(&format!("{field}:")))?;
    let depth = indentation(&lines[at]);
    let inner = lines[at + 1..].iter().take_while(|line| indentation(line) > depth).count();
    let text = lines[at..=at + inner].join("\n");
    parse::<Value>(&Chunk { line: 1, text: &text }).ok()?.get(field).cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn salvage_prefers_metadata_namespace_over_top_level_namespace() {
        let chunk =
            Chunk { line: 1, text: "kind: AuthorizationPolicy\nnamespace: other\nmetadata:\n  namespace: shop\n" };
        assert_eq!(salvage_parsed(&parse(&chunk).expect("YAML"), &chunk)["metadata"]["namespace"], "shop");
    }

    #[test]
    fn misplaced_name_is_salvaged_but_a_target_name_is_not() {
        for (head, name) in [
            ("metadata: {nane: own}", None),
            ("metadata:\nname: own", Some("own")),
            ("metadata:\n  name:own\n  namespace:shop", Some("own")),
            ("metadata:\n  labels:\n    name: own", Some("own")),
        ] {
            let text = format!("kind: AuthorizationPolicy\n{head}\nspec:\n  targetRef:\n    name: reviews\n");
            let chunk = Chunk { line: 1, text: &text };
            let salvaged = salvage_parsed(&parse(&chunk).expect("YAML"), &chunk);
            assert_eq!(salvaged["metadata"]["name"].as_str(), name, "{head}");
        }
    }
}
