//! The data for a bug report. Its content is chosen by an allowlist, never by a denylist.

use axum::extract::State;
use axum::{Extension, Json};
use serde_json::{Value, json};

use super::traffic::{proxies, traffic};
use crate::observe::state::{AdminState, GatewaySnapshot};
use crate::observe::telemetry::Exposition;
use crate::observe::warnings;

/// The size limit of each section. A larger section is omitted, and listed in `left_out`.
const PART_BYTES_MAX: usize = 2 << 20;

/// The configuration keys that are included. `extensionProviders` is not, because it can contain credentials.
const CONFIGURATION: [&str; 19] = [
    "federation",
    "cluster",
    "gateway",
    "locality",
    "source",
    "manifests",
    "listen",
    "proxy_protocol",
    "advertise",
    "east_west",
    "vip_range",
    "vip_port",
    "ingress",
    "client_limits",
    "dns",
    "access_log",
    "tracing",
    "workload_certificate_ttl",
    "raft",
];

fn reported_config(now: &GatewaySnapshot) -> Value {
    let all = serde_json::to_value(&*now.config).unwrap_or_default();
    CONFIGURATION.into_iter().filter_map(|name| Some((name.to_owned(), all.get(name)?.clone()))).collect()
}

pub(super) async fn answer(
    State(state): State<AdminState>,
    State(now): State<GatewaySnapshot>,
    Extension(metrics): Extension<Exposition>,
) -> Json<Value> {
    let mut diagnosis = json!({
        "status": now.status(),
        "config": reported_config(&now),
        "clusters": now.clusters(),
        "registry": now.replicas(),
        "problems": now.problems(),
        "warnings": warnings::last(),
        "events": super::events::of_gateway(&state, u64::MAX),
        "proxies": proxies(&state).await,
        "services": now.services(),
        "traffic": traffic(&state, false).await,
        "metrics": metrics.text(PART_BYTES_MAX),
    });
    let mut left_out = Vec::new();
    for (name, part) in diagnosis.as_object_mut().into_iter().flatten() {
        if part.to_string().len() > PART_BYTES_MAX {
            *part = Value::Null;
            left_out.push(name.clone());
        }
    }
    diagnosis["left_out"] = left_out.into();
    Json(diagnosis)
}
