//! The Helm chart, embedded in the binary, and a renderer for it.
//!
//! The templates use only three constructs: `{{ .Values.a.b | toJson }}`, with one or two `toJson`; a file, as in `{{
//! .Files.Get "F" | fromYaml | toJson }}`; and the whole lines `{{- if CONDITION }}` and `{{- end }}`, with the
//! conditions of [`evaluate_condition`]. JSON is valid YAML, so the result equals Helm's.

use serde_json::Value;

/// The CRDs, which Helm installs before the templates.
pub(super) const CRDS: &str = concat!(
    include_str!("../../../../deploy/chart/crds/serviceexports.yaml"),
    "---\n",
    include_str!("../../../../deploy/chart/crds/serviceimports.yaml")
);
pub(super) const VALUES: &str = include_str!("../../../../deploy/chart/values.yaml");

const TEMPLATES: [&str; 9] = [
    include_str!("../../../../deploy/chart/templates/access.yaml"),
    include_str!("../../../../deploy/chart/templates/alerts.yaml"),
    include_str!("../../../../deploy/chart/templates/dashboards.yaml"),
    include_str!("../../../../deploy/chart/templates/gateway.yaml"),
    include_str!("../../../../deploy/chart/templates/node.yaml"),
    include_str!("../../../../deploy/chart/templates/readers.yaml"),
    include_str!("../../../../deploy/chart/templates/scraping.yaml"),
    include_str!("../../../../deploy/chart/templates/services.yaml"),
    include_str!("../../../../deploy/chart/templates/webhook.yaml"),
];

/// The files that templates include verbatim, by their path in the chart.
const FILES: [(&str, &str); 4] = [
    ("files/grafana/federation.json", include_str!("../../../../deploy/chart/files/grafana/federation.json")),
    ("files/grafana/gateways.json", include_str!("../../../../deploy/chart/files/grafana/gateways.json")),
    ("files/grafana/service.json", include_str!("../../../../deploy/chart/files/grafana/service.json")),
    ("files/prometheus/rules.yaml", include_str!("../../../../deploy/chart/files/prometheus/rules.yaml")),
];

/// The version of this release, and of its image and chart.
pub(super) const VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the container image of this release. `just release` sets the image registry at compile time.
pub(super) fn release_image() -> String {
    match option_env!("ISTHMUS_REGISTRY").unwrap_or_default() {
        "" => format!("isthmus:{VERSION}"),
        registry => format!("{registry}/isthmus:{VERSION}"),
    }
}

/// Returns the command that upgrades a Helm release to the packaged chart of this version.
pub(super) fn helm_upgrade_command(release: &str) -> String {
    format!("helm upgrade {release} isthmus-{VERSION}.tgz")
}

/// A template construct that is not one of the three supported ones.
#[derive(Debug, thiserror::Error)]
#[error("the chart has a template that cannot be rendered: {0}")]
pub(super) struct UnknownTemplate(String);

/// The objects of the chart, as YAML documents.
pub(super) fn render(values: &Value) -> Result<String, UnknownTemplate> {
    let rendered: Result<Vec<String>, UnknownTemplate> =
        TEMPLATES.iter().map(|template| render_template(template, values)).collect();
    let documents: Vec<String> = rendered?.into_iter().filter(|text| !text.is_empty()).collect();
    Ok(documents.join("---\n"))
}

fn render_template(template: &str, values: &Value) -> Result<String, UnknownTemplate> {
    let mut text = String::with_capacity(template.len());
    // The condition's value for each open `if`.
    let mut open: Vec<bool> = Vec::new();
    for line in template.lines() {
        let unknown = || UnknownTemplate(line.to_owned());
        if let Some(condition) = line.strip_prefix("{{- if ").and_then(|rest| rest.strip_suffix(" }}")) {
            open.push(evaluate_condition(condition, values).ok_or_else(unknown)?);
        } else if line == "{{- end }}" {
            open.pop().ok_or_else(unknown)?;
        } else if open.iter().all(|wanted| *wanted) {
            text.push_str(&fill_in(line, values).ok_or_else(unknown)?);
            text.push('\n');
        }
    }
    if open.is_empty() { Ok(text) } else { Err(UnknownTemplate("`if` without `end`".to_owned())) }
}

/// Evaluates a template's `if` condition. Returns `None` if its syntax is not supported.
fn evaluate_condition(condition: &str, values: &Value) -> Option<bool> {
    // The fields of `config` are optional. Any other value has a default.
    let value = |path: &str| find(values, path).or(path.starts_with(".Values.config.").then_some(&Value::Null));
    let text = |quoted| serde_json::from_str::<&str>(quoted).ok();
    match condition.split(' ').collect::<Vec<_>>()[..] {
        [path] => Some(is_true(value(path)?)),
        ["not", path] => Some(!is_true(value(path)?)),
        ["eq", path, other] => Some(value(path)? == text(other)?),
        ["dig", section, field, "true", path] => {
            Some(value(path)?[text(section)?].get(text(field)?).is_none_or(is_true))
        }
        _ => None,
    }
}

fn fill_in(line: &str, values: &Value) -> Option<String> {
    let Some((before, rest)) = line.split_once("{{") else { return Some(line.to_owned()) };
    let (expression, after) = rest.split_once("}}")?;
    let mut steps = expression.trim().split(" | ");
    let source = steps.next()?;
    let value = match source.strip_prefix(".Files.Get ") {
        Some(name) => {
            let (_, text) = FILES.iter().find(|(known, _)| format!("\"{known}\"") == name)?;
            Value::from(*text)
        }
        None => find(values, source)?.clone(),
    };
    let filters: Vec<&str> = steps.collect();
    let json = match filters.as_slice() {
        ["toJson"] => to_json(&value),
        ["toJson", "toJson"] => to_json(&Value::String(to_json(&value))),
        ["fromYaml", "toJson"] => to_json(&serde_saphyr::from_str(value.as_str()?).ok()?),
        _ => return None,
    };
    Some(format!("{before}{json}{}", fill_in(after, values)?))
}

fn find<'a>(values: &'a Value, path: &str) -> Option<&'a Value> {
    path.strip_prefix(".Values.")?.split('.').try_fold(values, |value, name| value.get(name))
}

/// Whether Go templates treat the value as true.
fn is_true(value: &Value) -> bool {
    match value {
        Value::Null => false,
        Value::Bool(is_true) => *is_true,
        Value::Number(number) => number.as_f64() != Some(0.0),
        Value::String(text) => !text.is_empty(),
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
    }
}

/// Formats JSON as Go does, with HTML escapes. The difference matters when JSON is nested in a JSON string.
fn to_json(value: &Value) -> String {
    let escapes =
        [('<', "\\u003c"), ('>', "\\u003e"), ('&', "\\u0026"), ('\u{2028}', "\\u2028"), ('\u{2029}', "\\u2029")];
    escapes.iter().fold(value.to_string(), |json, (character, escape)| json.replace(*character, escape))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn values_are_filled_in_as_json() {
        let values = json!({ "a": { "b": "x<y" }, "on": true, "off": "", "list": [1] });
        for (template, rendered) in [
            ("k: {{ .Values.a | toJson }}\n", "k: {\"b\":\"x\\u003cy\"}\n"),
            ("k: {{ .Values.list | toJson | toJson }}\n", "k: \"[1]\"\n"),
            ("{a: {{ .Values.on | toJson }}, b: {{ .Values.list | toJson }}}\n", "{a: true, b: [1]}\n"),
            ("{{- if .Values.on }}\nyes: 1\n{{- end }}\n{{- if .Values.off }}\nno: 1\n{{- end }}\n", "yes: 1\n"),
        ] {
            assert_eq!(render_template(template, &values).expect("known"), rendered);
        }
    }

    #[test]
    fn unsupported_template_syntax_is_rejected() {
        for template in [
            "{{ .Values.a }}",
            "{{ .Values.missing | toJson }}",
            "{{ .Release.Name | toJson }}",
            "{{ .Values.a | quote }}",
            "{{ .Files.Get \"none\" | toJson }}",
            "{{ include \"x\" . }}",
            "{{- if .Values.a }}",
            "{{- end }}",
            "{{- range .Values.a }}",
        ] {
            assert!(render_template(template, &json!({ "a": 1 })).is_err(), "{template}");
        }
    }

    #[test]
    fn chart_version_and_image_tag_match_the_crate_version() {
        let about = include_str!("../../../../deploy/chart/Chart.yaml");
        assert!(about.contains(&format!("\nversion: {VERSION}\nappVersion: {VERSION}\n")), "{about}");
        assert!(VALUES.contains(&format!("\nimage: isthmus:{VERSION}\n")));
    }

    #[test]
    fn the_binary_has_every_template() {
        let directory = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart/templates");
        assert_eq!(std::fs::read_dir(directory).expect("there").count(), TEMPLATES.len() + 1, "and one for Helm");
        let hook = include_str!("../../../../deploy/chart/templates/uninstall.yaml");
        assert!(hook.contains("helm.sh/hook: pre-delete"), "`isthmus uninstall` does it without");
    }

    #[test]
    fn chart_renders_kube_system_objects_only_if_dns_configure_is_enabled() {
        let mut values: Value = serde_saphyr::from_str(VALUES).expect("YAML");
        let has_role = |values: &Value| render(values).expect("known").contains("namespace: kube-system");
        assert!(has_role(&values));
        values["config"]["dns"] = json!({ "configure": false });
        assert!(!has_role(&values));
    }
}
