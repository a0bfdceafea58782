//! Reduces the admin API's lists to the rows of one namespace.
//!
//! Each function takes its answer apart completely, so that a new field does not compile until somebody has decided
//! whether other namespaces may see it.

use axum::Json;
use isthmus_api::{Calls, Events, Problems, Proxies, Services, TrafficReport};
use isthmus_model::name::Label;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Reduces the JSON of an answer to the rows of a namespace.
pub(super) type RowFilter = fn(&[u8], &Label) -> serde_json::Result<Json<Value>>;

/// Returns the filter for the list at `path`. `None` if the answer cannot be divided by namespace.
pub(super) fn filter_for(path: &str) -> Option<RowFilter> {
    Some(match path {
        "/v1/traffic" => |json, namespace| apply(traffic, json, namespace),
        "/v1/services" => |json, namespace| apply(services, json, namespace),
        "/v1/events" => |json, namespace| apply(events, json, namespace),
        "/v1/problems" => |json, namespace| apply(problems, json, namespace),
        "/v1/proxies" => |json, namespace| apply(proxies, json, namespace),
        _ => return None,
    })
}

fn apply<T: Serialize + DeserializeOwned>(
    reduce: fn(T, &Label) -> T,
    json: &[u8],
    namespace: &Label,
) -> serde_json::Result<Json<Value>> {
    serde_json::to_value(reduce(serde_json::from_slice(json)?, namespace)).map(Json)
}

/// Whether `name` has the form `NAMESPACE/NAME`, with this namespace.
fn is_in(name: &str, namespace: &Label) -> bool {
    name.split_once('/').is_some_and(|(first, _)| first == namespace.as_str())
}

/// Keeps the calls that the namespace makes or gets.
fn traffic(all: TrafficReport, namespace: &Label) -> TrafficReport {
    let TrafficReport { step_seconds, mut calls, mut operations, silent_gateways } = all;
    let is_own = |row: &Calls| row.source.iter().chain(&row.service).any(|end| is_in(end, namespace));
    calls.retain(is_own);
    operations.retain(is_own);
    TrafficReport { step_seconds, calls, operations, silent_gateways }
}

fn services(Services { mut services }: Services, namespace: &Label) -> Services {
    services.retain(|service| service.name.namespace == *namespace);
    Services { services }
}

fn events(Events { mut events }: Events, namespace: &Label) -> Events {
    events.retain(|event| event.key.service.as_ref().is_some_and(|service| service.namespace == *namespace));
    Events { events }
}

fn problems(all: Problems, namespace: &Label) -> Problems {
    all.of_namespace(namespace)
}

fn proxies(Proxies { mut proxies, silent_gateways }: Proxies, namespace: &Label) -> Proxies {
    proxies.retain(|proxy| is_in(&proxy.workload, namespace));
    Proxies { proxies, silent_gateways }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns `field` of each row of the list `name` that the namespace `shop` gets.
    fn kept(name: &str, all: &Value, field: &str) -> Vec<Value> {
        let filter = filter_for(&format!("/v1/{name}")).expect("a filter");
        let Json(rows) = filter(all.to_string().as_bytes(), &"shop".parse().expect("valid")).expect("valid");
        rows[name].as_array().expect("a list").iter().map(|row| row[field].clone()).collect()
    }

    #[test]
    fn events_and_problems_of_other_namespaces_and_of_clusters_are_removed() {
        let events = [Some("shop/web"), Some("shops/web"), Some("bank/shop"), None].map(|service| {
            json!({
                "service": service, "kind": "failover", "severity": "notice", "text": "", "detail": "",
                "count": 1, "at": 0, "last_at": 0,
            })
        });
        assert_eq!(kept("events", &json!({ "events": events }), "service"), ["shop/web"]);

        let subjects = ["service shop/web", "service bank/shop", "cluster shop", "gateway shop/gw-1", "CRDs"];
        let problems = subjects.map(|about| json!({ "about": about, "severity": "error", "reason": "" }));
        let problems = json!({ "problems": problems, "suppressed": 0 });
        assert_eq!(kept("problems", &problems, "about"), ["service shop/web", "CRDs"]);
    }
}
