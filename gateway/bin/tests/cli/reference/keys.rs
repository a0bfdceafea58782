//! Generates the reference pages for the configuration keys of the gateway, the sidecar and the chart from the shipped,
//! commented YAML files. Checks against the programs' parsers that these files have every key.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::path::Path;

use isthmus_config::GatewayConfig;
use isthmus_proxy::config::SidecarConfig;
use serde_json::Value;

use super::{ROOT, assert_is_current};

/// A configuration key in a commented YAML file.
struct Key {
    /// The last `# --- HEADING ---` before it.
    heading: String,
    /// The names of the parent keys, followed by the key's own name. The name of a list of sections ends in `[]`.
    path: Vec<String>,
    value: String,
    /// The comment above the key.
    meaning: String,
}

/// Splits a line of YAML into the column of its key, whether it begins an entry of a list, the key and the value.
fn split_key(line: &str) -> Option<(usize, bool, &str, &str)> {
    let entry = line.trim_start().strip_prefix("- ");
    let rest = entry.unwrap_or(line.trim_start());
    let (name, value) = rest.split_once(": ").or_else(|| Some((rest.strip_suffix(':')?, "")))?;
    let is_name = name.starts_with(char::is_lowercase) && name.chars().all(|c| c.is_alphanumeric() || c == '_');
    is_name.then_some((line.len() - rest.len(), entry.is_some(), name, value))
}

/// Reads a commented file: its first paragraph, and its keys, including the ones that are commented out.
fn read(file: &str) -> (String, Vec<Key>) {
    let text = std::fs::read_to_string(Path::new(ROOT).join(file)).expect("there");
    let (introduction, text) = text.split_once("\n\n").expect("a first paragraph");
    let mut keys = Vec::<Key>::new();
    let mut heading = "";
    let mut comment = Vec::new();
    let mut parents: Vec<(usize, String)> = Vec::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        if let Some(title) = line.strip_prefix("# --- ") {
            heading = title.trim_end_matches([' ', '-']);
            comment.clear();
            continue;
        }
        let enabled = if line.trim_start().starts_with('#') { line.replacen("# ", "", 1) } else { line.to_owned() };
        let Some((column, is_entry, name, value)) = split_key(&enabled) else {
            comment.push(enabled.trim_start_matches([' ', '#']).to_owned());
            continue;
        };
        parents.retain(|(other, _)| *other < column);
        if let Some((_, list)) = parents.last_mut().filter(|_| is_entry) {
            list.push_str("[]");
        }
        parents.push((column, name.to_owned()));
        assert!(!comment.is_empty(), "{file}: describe `{name}` in a comment above it");
        let path = parents.iter().map(|(_, name)| name.clone()).collect();
        let meaning = comment.join(" ");
        keys.push(Key { heading: heading.to_owned(), path, value: value.to_owned(), meaning });
        comment.clear();
    }
    (introduction.replace("# ", ""), keys)
}

/// Turns a `(docs/...)` path in a key's description into a Markdown link.
fn with_link(meaning: &str) -> String {
    let Some((before, rest)) = meaning.split_once("(docs/") else { return meaning.to_owned() };
    let (address, after) = rest.split_once(')').expect("a closing parenthesis");
    format!("{before}([more](../{address})){after}")
}

/// Renders the reference page for a commented YAML file. `column` is the heading of the value column.
fn render_page(title: &str, file: &str, column: &str) -> String {
    let (introduction, keys) = read(file);
    let mut page =
        format!("# {title}\n\n{introduction}\n\n`just reference` writes this page from [{file}](../../{file}).\n");
    for keys in keys.chunk_by(|one, next| one.heading == next.heading) {
        write!(page, "\n## {}\n\n| key | meaning | {column} |\n| --- | --- | --- |\n", keys[0].heading)
            .expect("a string");
        for Key { path, value, meaning, .. } in keys {
            let value = if value.is_empty() { String::new() } else { format!("`{value}`") };
            writeln!(page, "| `{}` | {} | {value} |", path.join("."), with_link(meaning)).expect("a string");
        }
    }
    page
}

/// Returns the paths of all keys that a parser accepts below `path`. Finds them by passing an unknown key, whose error
/// lists the section's valid keys.
fn parsed_keys(path: &[String], problems: &dyn Fn(&str) -> Vec<String>) -> BTreeSet<String> {
    let wrap = |inner: String, name: &String| match name.strip_suffix("[]") {
        Some(name) => format!("{{{name}: [{inner}]}}"),
        None => format!("{{{name}: {inner}}}"),
    };
    let found = problems(&path.iter().rfold("{unheard_of: 1}".to_owned(), wrap));
    let lists = found.iter().filter_map(|problem| problem.split_once("unheard_of` is not a field; there are "));
    let mut keys = BTreeSet::new();
    for name in lists.flat_map(|(_, list)| list.split(", ")) {
        let below = |name: String| [path, &[name]].concat();
        keys.insert(below(name.to_owned()).join("."));
        keys.extend(
            [name.to_owned(), format!("{name}[]")].into_iter().flat_map(|name| parsed_keys(&below(name), problems)),
        );
    }
    keys
}

fn assert_has_every_key(file: &str, known: &BTreeSet<String>) {
    let documented: BTreeSet<String> = read(file).1.iter().map(|key| key.path.join(".")).collect();
    let differing: Vec<&String> = known.symmetric_difference(&documented).collect();
    assert!(differing.is_empty(), "either the program or {file} lacks these keys: {differing:?}");
}

#[test]
fn the_reference_has_every_key_of_a_gateway() {
    let file = "deploy/examples/gateway.yaml";
    let problems = |text: &str| {
        let problems = GatewayConfig::parse(text, Path::new("/")).err().unwrap_or_default();
        problems.into_iter().map(|problem| problem.message).collect()
    };
    assert_has_every_key(file, &parsed_keys(&[], &problems));
    assert_is_current("gateway-yaml.md", &render_page("gateway.yaml", file, "example"));
}

#[test]
fn the_reference_has_every_key_of_a_sidecar() {
    let file = "deploy/examples/sidecar.yaml";
    let problems = |text: &str| {
        let problems = SidecarConfig::parse(Path::new(file), text).err().map(|error| error.problems);
        problems.unwrap_or_default().into_iter().map(|problem| problem.message).collect()
    };
    assert_has_every_key(file, &parsed_keys(&[], &problems));
    assert_is_current("sidecar-yaml.md", &render_page("sidecar.yaml", file, "example"));
}

#[test]
fn the_reference_has_every_value_of_the_chart() {
    let schema = std::fs::read_to_string(Path::new(ROOT).join("deploy/chart/values.schema.json")).expect("there");
    let schema: Value = serde_json::from_str(&schema).expect("JSON");
    let file = "deploy/chart/values.yaml";
    let documented: BTreeSet<String> = read(file).1.iter().map(|key| key.path.join(".")).collect();
    // Helm adds `global`, and the keys of `config` have their own page.
    let values = schema["properties"].as_object().expect("fields").iter().filter(|(name, _)| *name != "global");
    for (name, value) in values {
        let below = value["properties"].as_object().filter(|_| name != "config").into_iter().flatten();
        for key in below.map(|(inner, _)| format!("{name}.{inner}")).chain([name.clone()]) {
            assert!(documented.contains(&key), "{file} lacks {key}");
        }
    }
    assert_is_current("chart.md", &render_page("Chart values", file, "default"));
}
