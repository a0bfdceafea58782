//! The resources of the injected containers, within what their namespace admits. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::LimitRangeItem;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

/// The sidecar's CPU limit at most, where a quota demands one.
const CPU_LIMIT_MAX: f64 = 1.0;
const MEBIBYTE: f64 = 1024.0 * 1024.0;
/// The suffixes of quantities, with their factors.
const SUFFIXES: [(&str, f64); 9] = [
    ("m", 1e-3),
    ("k", 1e3),
    ("M", 1e6),
    ("G", 1e9),
    ("T", 1e12),
    ("Ki", 1024.0),
    ("Mi", MEBIBYTE),
    ("Gi", 1024.0 * MEBIBYTE),
    ("Ti", MEBIBYTE * MEBIBYTE),
];

/// The demands of a namespace on each container. The default is for a namespace that is not known.
#[derive(Default)]
pub(in crate::kube) struct Constraints {
    /// Whether no ResourceQuota counts `limits.cpu`.
    pub(in crate::kube) is_cpu_unlimited: bool,
    /// The namespace's LimitRange items for containers.
    pub(in crate::kube) ranges: Vec<LimitRangeItem>,
    /// The UID range that OpenShift has assigned to the namespace.
    pub(in crate::kube) uid_range: Option<String>,
}

fn amount(quantity: &str) -> Option<f64> {
    let scaled = |(suffix, factor): &(&str, f64)| Some(quantity.strip_suffix(suffix)?.parse::<f64>().ok()? * factor);
    SUFFIXES.iter().find_map(scaled).or_else(|| quantity.parse().ok())
}

fn quantity(resource: &str, amount: f64) -> String {
    match resource {
        "cpu" => format!("{}m", (amount * 1e6).round().div_euclid(1e3)),
        _ if amount % MEBIBYTE == 0.0 => format!("{}Mi", amount / MEBIBYTE),
        _ => amount.ceil().to_string(),
    }
}

impl Constraints {
    /// Returns the `resources` of the containers that are added to `pod`. Its annotations have the last word.
    pub(super) fn resources(&self, pod: &Value) -> Value {
        // A limit throttles the sidecar, so it gets one only if it must: that of the pod's largest container.
        let containers = pod["spec"]["containers"].as_array().into_iter().flatten();
        let limits = containers.map(|container| amount(container["resources"]["limits"]["cpu"].as_str()?));
        let largest = limits.collect::<Option<Vec<_>>>().and_then(|limits| limits.into_iter().reduce(f64::max));
        let needs_limit = !self.is_cpu_unlimited || !self.ranges.is_empty();
        let cpu_limit = largest.filter(|_| needs_limit).map(|largest| largest.min(CPU_LIMIT_MAX));
        let mut resources = json!({});
        for (resource, request, limit) in
            [("cpu", 0.01, cpu_limit), ("memory", 24.0 * MEBIBYTE, Some(256.0 * MEBIBYTE))]
        {
            let (request, limit) = self.fit(resource, request, limit);
            for (kind, suffix, fitted) in [("requests", "", Some(request)), ("limits", "-limit", limit)] {
                let annotated =
                    pod["metadata"]["annotations"][format!("isthmus.dev/sidecar-{resource}{suffix}")].as_str();
                if let Some(value) = annotated.map(str::to_owned).or(fitted.map(|amount| quantity(resource, amount))) {
                    resources[kind][resource] = value.into();
                }
            }
        }
        resources
    }

    /// Moves a request and a limit into the LimitRanges.
    fn fit(&self, resource: &str, request: f64, limit: Option<f64>) -> (f64, Option<f64>) {
        let all = |field: fn(&LimitRangeItem) -> &Option<BTreeMap<String, Quantity>>| {
            self.ranges.iter().filter_map(move |range| amount(&field(range).as_ref()?.get(resource)?.0))
        };
        let min = all(|range| &range.min).fold(0.0, f64::max);
        let max = all(|range| &range.max).fold(f64::MAX, f64::min);
        let ratio = all(|range| &range.max_limit_request_ratio).fold(f64::MAX, f64::min);
        let limit = limit.map(|limit| limit.max(request).max(min).min(max));
        // Rounded up, so that the ratio holds for the quantity too.
        let by_ratio = limit.map_or(0.0, |limit| (limit / ratio * 1e3).ceil() / 1e3);
        (request.max(min).max(by_ratio).min(max), limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn resources(is_cpu_unlimited: bool, ranges: Value, limits: &[Value]) -> Value {
        let containers: Vec<Value> =
            limits.iter().map(|cpu| json!({ "resources": { "limits": { "cpu": cpu } } })).collect();
        let ranges = serde_json::from_value(ranges).expect("valid");
        Constraints { is_cpu_unlimited, ranges, uid_range: None }
            .resources(&json!({ "spec": { "containers": containers } }))
    }

    #[test]
    fn sidecar_has_a_cpu_limit_only_where_one_is_required() {
        let limit =
            |is_unlimited, limits: &[Value]| resources(is_unlimited, json!([]), limits)["limits"]["cpu"].clone();
        assert_eq!(limit(true, &[json!("200m")]), Value::Null);
        assert_eq!(limit(false, &[json!("200m"), json!("0.5")]), "500m");
        assert_eq!(limit(false, &[json!("8")]), "1000m");
        assert_eq!(limit(false, &[json!("8"), Value::Null]), Value::Null, "a quota would refuse the pod anyway");
    }

    #[test]
    fn requests_and_limits_fit_into_limit_ranges() {
        let ranges = json!([
            { "type": "Container", "min": { "cpu": "50m", "memory": "64Mi" }, "max": { "memory": "200M" } },
            { "type": "Container", "maxLimitRequestRatio": { "cpu": "3" } },
        ]);
        let expected = json!({ "requests": { "cpu": "167m", "memory": "64Mi" }, "limits": { "cpu": "500m", "memory": "200000000" } });
        assert_eq!(resources(true, ranges, &[json!("500m")]), expected);
    }
}
