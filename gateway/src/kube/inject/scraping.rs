//! Computes the Prometheus scrape annotations of a pod with a sidecar. Does no I/O.

use isthmus_proxy::status::{ApplicationMetrics, MERGED_PATH};
use isthmus_settings::sidecar::METRICS_PORT;
use serde_json::Value;

const PREFIX: &str = "prometheus.io/";
const SCRAPE: &str = "prometheus.io/scrape";
const SCHEME: &str = "prometheus.io/scheme";
const PORT: &str = "prometheus.io/port";
const PATH: &str = "prometheus.io/path";
const DEFAULT_PATH: &str = "/metrics";
/// The Isthmus and Istio annotations that disable metrics merging when set to `false`.
const MERGE_ANNOTATIONS: [&str; 2] = ["isthmus.dev/merge-metrics", "prometheus.istio.io/merge-metrics"];

fn prometheus_keys(annotations: &Value) -> impl Iterator<Item = &str> {
    let names = annotations.as_object().into_iter().flatten().map(|(name, _)| name.as_str());
    names.filter(|name| name.starts_with(PREFIX))
}

/// Returns the application's metrics endpoint, if merging is enabled and the sidecar can scrape it as Prometheus would.
pub(super) fn mergeable_endpoint(annotations: &Value) -> Option<ApplicationMetrics> {
    let is_plain = annotations[SCRAPE] == "true"
        && annotations[SCHEME].as_str().is_none_or(|scheme| scheme == "http")
        && prometheus_keys(annotations).all(|name| [SCRAPE, SCHEME, PORT, PATH].contains(&name));
    let is_wanted = MERGE_ANNOTATIONS.iter().all(|name| annotations[name] != "false");
    let port =
        annotations[PORT].as_str()?.parse().ok().filter(|port| *port != METRICS_PORT && is_plain && is_wanted)?;
    let path = annotations[PATH].as_str().filter(|path| !path.is_empty()).unwrap_or(DEFAULT_PATH);
    Some(ApplicationMetrics { port, path: format!("/{}", path.trim_start_matches('/')) })
}

/// Returns the scrape annotations to set. Empty if the pod has its own scrape annotations and its metrics are not
/// merged.
pub(super) fn annotations(known: &Value, is_merged: bool) -> Vec<(&'static str, String)> {
    if !is_merged && prometheus_keys(known).next().is_some() {
        return Vec::new();
    }
    let path = if is_merged { MERGED_PATH } else { DEFAULT_PATH };
    vec![(SCRAPE, "true".to_owned()), (PORT, METRICS_PORT.to_string()), (PATH, path.to_owned())]
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn metrics_are_merged_only_for_plain_http_scrape_annotations() {
        let with = |name: &str, value: &str| {
            let mut annotations = json!({ SCRAPE: "true", PORT: "9090" });
            annotations[name] = value.into();
            mergeable_endpoint(&annotations).map(|metrics| format!("{}{}", metrics.port, metrics.path))
        };
        assert_eq!(with(SCHEME, "http").as_deref(), Some("9090/metrics"));
        assert_eq!(with(PATH, "actuator/prometheus").as_deref(), Some("9090/actuator/prometheus"));
        let others =
            [(SCRAPE, "false"), (SCHEME, "https"), (PORT, "15022"), (PORT, "web"), ("prometheus.io/param_a", "b")];
        for (name, value) in others.into_iter().chain(MERGE_ANNOTATIONS.map(|name| (name, "false"))) {
            assert_eq!(with(name, value), None, "{name}");
        }
    }

    #[test]
    fn scrape_annotations_are_kept_when_metrics_are_not_merged() {
        let known = json!({ PORT: "9090" });
        assert!(annotations(&known, false).is_empty());
        assert_eq!(annotations(&known, true)[2], (PATH, MERGED_PATH.to_owned()));
    }
}
