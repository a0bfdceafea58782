//! Finds labels and annotations under `isthmus.dev/` that have no effect: misspelt, misplaced, or with a wrong value.
//!
//! docs/reference/annotations.md lists the same keys.

use std::net::IpAddr;

use ipnet::IpNet;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde_json::Value;
use strsim::{damerau_levenshtein, jaro_winkler};

use crate::object::FieldError;
use AllowedValues::{Networks, OneOf, Parsed, Ports, Quantity};
use MetadataKind::{Annotation, Label};

/// The prefix of all keys, before the slash.
pub(crate) const PREFIX: &str = "isthmus.dev";
/// The maximum edit distance at which a prefix is treated as a misspelling of `isthmus.dev`. `isthmus.io` has distance
/// 3.
const PREFIX_TYPOS_MAX: usize = 3;
/// The most findings for one object.
const FINDINGS_MAX: usize = 8;
/// The longest key that Kubernetes accepts.
const KEY_LEN_MAX: usize = 253 + 1 + 63;
/// JSON pointers to the pod template's metadata in workloads and CronJobs.
const POD_TEMPLATES: [&str; 2] = ["/spec/template/metadata", "/spec/jobTemplate/spec/template/metadata"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum MetadataKind {
    Label,
    Annotation,
}

/// The valid values of a key.
#[derive(Clone, Copy)]
enum AllowedValues {
    /// The parser of the object checks the value.
    Parsed,
    OneOf(&'static [&'static str]),
    Ports,
    Networks,
    Quantity,
}

const BOOLEAN: AllowedValues = OneOf(&["true", "false"]);
const ENABLED: AllowedValues = OneOf(&["enabled", "disabled"]);
const INSTANCE_KINDS: &[&str] = &["EndpointSlice", "Endpoints", "WorkloadEntry"];

/// A key without its prefix, and the kinds of objects on which it has an effect.
type AnnotationKey = (&'static str, MetadataKind, &'static [&'static str], AllowedValues);

/// The keys that users write.
const KEYS: &[AnnotationKey] = &[
    ("inject", Label, &["Namespace", "Pod"], ENABLED),
    ("divert", Label, &["Namespace"], ENABLED),
    ("export", Label, &["Namespace"], Parsed),
    ("export", Label, &["Service"], BOOLEAN),
    ("skip-inbound-ports", Annotation, &["Pod"], Ports),
    ("skip-outbound-ports", Annotation, &["Pod"], Ports),
    ("skip-outbound-cidrs", Annotation, &["Pod"], Networks),
    ("redirect", Annotation, &["Pod"], OneOf(&["none"])),
    ("merge-metrics", Annotation, &["Pod"], BOOLEAN),
    ("sidecar-cpu", Annotation, &["Pod"], Quantity),
    ("sidecar-cpu-limit", Annotation, &["Pod"], Quantity),
    ("sidecar-memory", Annotation, &["Pod"], Quantity),
    ("sidecar-memory-limit", Annotation, &["Pod"], Quantity),
    ("failover", Annotation, &["Service"], Parsed),
    ("brownout-failover", Annotation, &["Service"], Parsed),
    ("concurrency-limit", Annotation, &["Service"], Parsed),
    ("close-connections", Annotation, &["Service"], Parsed),
    ("subset-labels", Annotation, &["Service"], Parsed),
    ("forward-proxy", Annotation, &["Service"], Parsed),
    ("health-check", Annotation, &["Service"], Parsed),
    ("instance-hosts", Annotation, &["Service"], Parsed),
    ("share", Annotation, &["ServiceExport"], Parsed),
    ("priority", Annotation, &["ServiceExport"], Parsed),
    ("export-to", Annotation, &["ServiceExport"], Parsed),
    ("standby-after", Annotation, &["ServiceExport"], Parsed),
    ("keep-standby-connections", Annotation, &["ServiceExport"], Parsed),
    ("cluster-name", Annotation, &["ServiceExport"], Parsed),
    ("sidecar-port", Annotation, INSTANCE_KINDS, Parsed),
    ("service-account", Annotation, &["Service"], Parsed),
    ("service-account", Annotation, INSTANCE_KINDS, Parsed),
    ("health-path", Annotation, &["Gateway", "ListenerSet"], Parsed),
];

/// The keys that Isthmus itself writes, as (object kinds, key names).
const MANAGED_KEYS: [(&[&str], &[&str]); 4] = [
    (&["Pod"], &["sidecar", "redirected-by", "config"]),
    (&["Service"], &["import-name", "import-namespace", "alias-of", "alias-cluster", "alias-host", "serves", "hosts"]),
    (&["ServiceImport"], &["brownout-failover", "standby-after", "keep-standby-connections"]),
    (&["ConfigMap", "Secret", "Lease"], &["unproven", "join-request", "unreachable"]),
];

impl MetadataKind {
    fn name(self) -> &'static str {
        match self {
            Label => "label",
            Annotation => "annotation",
        }
    }
}

impl AllowedValues {
    /// Describes the valid values, unless `value` is one of them.
    fn expected_values_if_invalid(self, value: &str) -> Option<String> {
        let mut entries = value.split(',').map(str::trim).filter(|entry| !entry.is_empty());
        let (is_valid, expected) = match self {
            Parsed => return None,
            OneOf(values) => {
                // `inject: "false"` must not get the advice to write `enabled`.
                let is_off = ["false", "no", "off", "disable"].contains(&value.to_lowercase().as_str());
                let meant = if is_off && values.len() > 1 { &values[1..] } else { values };
                (values.contains(&value), &*format!("\"{}\"", meant.join("\" or \"")))
            }
            Ports => (
                entries.flat_map(|range| range.splitn(2, '-')).all(|port| port.parse::<u16>().is_ok()),
                "ports, such as \"22,9100-9110\"",
            ),
            Networks => (
                entries.all(|entry| entry.parse::<IpNet>().is_ok() || entry.parse::<IpAddr>().is_ok()),
                "networks, such as \"10.0.0.0/8,fd00::/8\"",
            ),
            Quantity => {
                let mut numbers = " n u m k M G T Ki Mi Gi Ti".split(' ').filter_map(|unit| value.strip_suffix(unit));
                (numbers.any(|number| number.parse::<f64>().is_ok()), "a quantity, such as 100m or 64Mi")
            }
        };
        (!is_valid).then(|| expected.to_owned())
    }
}

/// Checks the metadata of an object of the API server.
pub(crate) fn check_object(kind: &str, metadata: &ObjectMeta) -> Vec<String> {
    let fields = [(Label, &metadata.labels), (Annotation, &metadata.annotations)].into_iter();
    let found = fields.flat_map(|(field, all)| {
        all.iter().flatten().filter_map(move |(key, value)| check_entry(kind, field, key, value))
    });
    found.take(FINDINGS_MAX).collect()
}

/// Checks the metadata of a manifest, and of its pod template.
pub(crate) fn check_manifest(manifest: &Value) -> Vec<FieldError> {
    let template = POD_TEMPLATES.into_iter().find(|place| manifest.pointer(place).is_some());
    let places = manifest["kind"]
        .as_str()
        .map(|kind| (kind, "/metadata"))
        .into_iter()
        .chain(template.map(|place| ("Pod", place)));
    let mut found = Vec::new();
    for ((kind, place), field) in places.flat_map(|place| [(place, Label), (place, Annotation)]) {
        let pointer = |place: &str| format!("{place}/{}s", field.name());
        // Skip keys that the pod template also has: charts often copy the pod's labels and annotations to the workload.
        let of_pods = template.filter(|_| kind != "Pod").and_then(|place| manifest.pointer(&pointer(place)));
        let entries = manifest.pointer(&pointer(place)).and_then(Value::as_object).into_iter().flatten();
        let entries = entries.filter(|(key, _)| of_pods.is_none_or(|all| all.get(key).is_none()));
        let errors = entries.filter_map(|(key, value)| {
            let reason =
                check_entry(kind, field, key, &value.as_str().map_or_else(|| value.to_string(), str::to_owned))?;
            let path = pointer(place).split('/').skip(1).chain([key.as_str()]).map(str::to_owned).collect();
            Some(FieldError { path, ..FieldError::about(key, reason) })
        });
        found.extend(errors.take(FINDINGS_MAX - found.len()));
    }
    found
}

/// Returns a message on why a label or annotation has no effect and how to correct it, or `None` if there is no
/// mistake.
fn check_entry(kind: &str, field: MetadataKind, key: &str, value: &str) -> Option<String> {
    let (prefix, name) = key.split_once('/').filter(|_| key.len() <= KEY_LEN_MAX)?;
    let is_near = || {
        prefix.len().abs_diff(PREFIX.len()) <= PREFIX_TYPOS_MAX
            && damerau_levenshtein(prefix, PREFIX) <= PREFIX_TYPOS_MAX
    };
    let is_ours = prefix == PREFIX || (KEYS.iter().any(|(known, ..)| *known == name) && is_near());
    let is_written = |(kinds, names): &(&[&str], &[&str])| kinds.contains(&kind) && names.contains(&name);
    // Kubernetes copies the labels of a Service to its endpoints.
    let is_copy = field == Label && name == "export" && kind.starts_with("Endpoint");
    if !is_ours || is_copy || MANAGED_KEYS.iter().any(is_written) {
        return None;
    }
    let subject = format!("{} {key}", field.name());
    if name == "min-version" {
        return Some(format!("{subject} has no effect here: it belongs in tls.options of a Gateway's listener"));
    }
    let likeness = |(known, _, kinds, _): &&AnnotationKey| {
        (jaro_winkler(known, &name.to_lowercase()).to_bits(), kinds.contains(&kind))
    };
    let (nearest, its_field, kinds, values) = KEYS.iter().max_by_key(likeness)?;
    let is_in_place = *its_field == field && kinds.contains(&kind);
    let home = format!("the {}s of the {}", its_field.name(), kinds.join(" or ").replace("Pod", "pod template"));
    Some(match (prefix == PREFIX && *nearest == name, is_in_place) {
        (true, true) => {
            format!("{subject}: {value:?} is not supported: write {}", values.expected_values_if_invalid(value)?)
        }
        (true, false) => format!("{subject} has no effect here: it belongs in {home}"),
        (false, true) => format!("{subject} is not known and has no effect: did you mean {PREFIX}/{nearest}?"),
        (false, false) => {
            format!("{subject} is not known and has no effect: did you mean {PREFIX}/{nearest}, in {home}?")
        }
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn invalid_label_or_annotation_gets_a_suggested_key_location_or_value() {
        for (kind, field, key, value, advice) in [
            ("Service", Annotation, "isthmus.dev/fail-over", "clusterset", "mean isthmus.dev/failover?"),
            ("Service", Annotation, "isthmus.dev/close-connection", "true", "mean isthmus.dev/close-connections?"),
            ("Service", Annotation, "isthmus.io/failover", "clusterset", "mean isthmus.dev/failover?"),
            ("Service", Annotation, "isthmus.dev/share", "10", "annotations of the ServiceExport"),
            ("Service", Annotation, "isthmus.dev/Shares", "10", "share, in the annotations of the ServiceExport?"),
            ("EndpointSlice", Annotation, "isthmus.dev/sidecar-prot", "15006", "mean isthmus.dev/sidecar-port?"),
            ("Service", Label, "isthmus.dev/failover", "clusterset", "annotations of the Service"),
            ("Service", Label, "isthmus.dev/export", "all", r#"write "true" or "false""#),
            ("Namespace", Label, "isthmus.dev/inject", "true", r#"write "enabled" or "disabled""#),
            ("Pod", Label, "isthmus.dev/inject", "false", r#"write "disabled""#),
            ("Namespace", Annotation, "isthmus.dev/inject", "enabled", "labels of the Namespace or pod template"),
            ("Pod", Annotation, "isthmus.dev/skip-inbound-ports", "22 23", "9100-9110\""),
            ("Pod", Annotation, "isthmus.dev/skip-outbound-cidrs", "10.0/8", "fd00::/8\""),
            ("Pod", Annotation, "isthmus.dev/sidecar-memory", "64MB", "64Mi"),
        ] {
            let found = check_entry(kind, field, key, value).unwrap_or_default();
            assert!(found.ends_with(advice), "{key}: {found}");
        }
    }

    #[test]
    fn pod_keys_on_a_deployment_are_reported_unless_also_in_its_pod_template() {
        let annotations =
            json!({"isthmus.dev/sidecar-cpu": 1, "isthmus.dev/skip-inbound-ports": "1, 3-4", "linkerd.io/inject": "x"});
        let metadata = json!({"labels": {"isthmus.dev/inject": "enabled"}, "annotations": annotations});
        let deployment =
            |pod: &Value| json!({"kind": "Deployment", "metadata": metadata, "spec": {"template": {"metadata": pod}}});
        assert_eq!(check_manifest(&deployment(&metadata)), []);
        let found = check_manifest(&deployment(&json!({})));
        assert_eq!((found.len(), found[0].path.join(" ")), (3, "metadata labels isthmus.dev/inject".to_owned()));
    }

    #[test]
    fn annotation_reference_lists_exactly_the_known_keys() {
        let manual = include_str!("../../../docs/reference/annotations.md");
        let (for_users, _) = manual.split_once("## Written by Isthmus").expect("a heading");
        let listed = for_users.split("`isthmus.dev/").skip(1).filter_map(|rest| rest.split(['`', ':']).next());
        let listed: std::collections::BTreeSet<&str> =
            listed.filter(|name| !["", "min-version"].contains(name)).collect();
        assert_eq!(listed, KEYS.iter().map(|(name, ..)| *name).collect());
    }
}
