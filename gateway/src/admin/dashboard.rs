//! The routes of the dashboard.

use std::time::{Duration, SystemTime};

use axum::extract::rejection::{PathRejection, QueryRejection};
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::routing::get;
use axum::{Json, Router};
use isthmus_api as api;
use isthmus_identity::certificate_summary;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::value::time::UnixMillis;
use serde::Deserialize;

use super::failure::AdminError;
use super::traffic::{proxies, service_traffic, traffic};
use crate::observe::dashboard;
use crate::observe::state::{AdminState, GatewaySnapshot};
use crate::sidecars::live::prometheus::calls_by_cluster;

/// A root is shown as due this many days before it expires. A rotation waits for every cluster; a year is enough.
const ROOT_DUE_DAYS: u64 = 365;
/// A gateway's certificate is shown as due this many days before it expires. Renewal starts 30 days before expiry.
const GATEWAY_DUE_DAYS: u64 = 14;

/// The API routes that the dashboard reads.
pub(super) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/v1/overview", get(overview))
        .route("/v1/overview/services", get(services))
        .route("/v1/overview/services/{namespace}/{name}", get(service))
        .route("/v1/graph", get(graph))
        .route("/v1/certificates", get(certificates))
}

fn current_snapshot(state: &AdminState) -> GatewaySnapshot {
    state.read(SystemTime::now().into())
}

fn bad_request(text: String) -> AdminError {
    AdminError::new(StatusCode::BAD_REQUEST, text)
}

/// Returns the events of the last 24 hours: ongoing events first, then newest first.
async fn latest_events(state: &AdminState) -> Vec<api::Event> {
    let mut events = super::events::cluster_events(state, 86_400_000).await;
    events.sort_by_key(|event| (event.ended_at.is_some(), std::cmp::Reverse(event.last_at)));
    events
}

async fn overview(State(state): State<AdminState>) -> Json<api::Overview> {
    let (traffic, sidecars, events) = tokio::join!(traffic(&state, true), proxies(&state), latest_events(&state));
    Json(dashboard::overview(&current_snapshot(&state), &dashboard::steadied(traffic), &sidecars.proxies, events))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServicesQuery {
    #[serde(default)]
    search: String,
    #[serde(default)]
    page: usize,
}

async fn services(
    State(state): State<AdminState>,
    query: Result<Query<ServicesQuery>, QueryRejection>,
) -> Result<Json<api::ServiceRows>, AdminError> {
    let Query(ServicesQuery { search, page }) = query.map_err(|rejection| bad_request(rejection.body_text()))?;
    let traffic = dashboard::steadied(traffic(&state, true).await);
    Ok(Json(dashboard::service_rows(&current_snapshot(&state), &traffic, &search, page)))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ServiceQuery {
    hours: Option<u32>,
}

async fn service(
    State(state): State<AdminState>,
    path: Result<Path<(Label, Label)>, PathRejection>,
    query: Result<Query<ServiceQuery>, QueryRejection>,
) -> Result<Json<api::ServicePage>, AdminError> {
    let Path((namespace, name)) = path.map_err(|rejection| bad_request(rejection.body_text()))?;
    let Query(ServiceQuery { hours }) = query.map_err(|rejection| bad_request(rejection.body_text()))?;
    let name = ServiceName { namespace, name };
    let traffic = dashboard::steadied(service_traffic(&state, &name).await);
    let now = current_snapshot(&state);
    let page = dashboard::service(&now, &traffic, latest_events(&state).await, &name);
    let unknown = || AdminError::new(StatusCode::NOT_FOUND, format!("service {name} is unknown to this gateway"));
    let mut page = page.ok_or_else(unknown)?;
    super::shares::add_reports(&state, &now, &mut page.endpoints, false).await;
    if let Some(hours) = hours {
        let server = state.config.prometheus.as_ref().filter(|_| page.ranges.contains(&hours));
        let server = &server.ok_or_else(|| bad_request(format!("`hours` must be one of {:?}", page.ranges)))?.url;
        let calls = calls_by_cluster(server, &name, hours).await;
        let failed = |error| AdminError::new(StatusCode::BAD_GATEWAY, format!("Prometheus at {server}: {error}"));
        page.clusters = calls.map_err(failed)?;
    }
    Ok(Json(page))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct GraphQuery {
    namespace: Option<String>,
    minutes: Option<u8>,
}

async fn graph(
    State(state): State<AdminState>,
    query: Result<Query<GraphQuery>, QueryRejection>,
) -> Result<Json<api::Graph>, AdminError> {
    let Query(GraphQuery { namespace, minutes }) = query.map_err(|rejection| bad_request(rejection.body_text()))?;
    let traffic = dashboard::over(traffic(&state, true).await, minutes.unwrap_or(1).into());
    Ok(Json(dashboard::graph(&traffic, namespace.as_deref())))
}

async fn certificates(State(state): State<AdminState>) -> Json<api::Certificates> {
    let proxies = proxies(&state).await.proxies;
    let now = current_snapshot(&state);
    let moment = now.now;
    let certificate = |what: &str, whose: String, (ends, days): (UnixMillis, u64), renewed: &str| api::Certificate {
        what: what.to_owned(),
        whose,
        ends,
        renewed: renewed.to_owned(),
        due: ends < moment.saturating_add(Duration::from_secs(days * 86_400)),
    };
    let roots = now.registry.trust().map(|trust| trust.roots()).unwrap_or_default();
    let roots = roots.iter().filter_map(|root| {
        let (subject, ends) = certificate_summary(&root.certificate.0).ok()?;
        Some(certificate("root", subject, (ends.into(), ROOT_DUE_DAYS), "by an administrator: isthmus ca rotate"))
    });
    let gateways = now.registry.members().filter_map(|(_, node)| {
        let ends = node.latest()?.certificates.not_after;
        let whose = format!("{}/{}", node.cluster, node.gateway);
        Some(certificate("gateway and intermediate", whose, (ends, GATEWAY_DUE_DAYS), "by itself"))
    });
    let workloads = proxies.iter().filter_map(|proxy| Some((proxy.certificate_ends?, proxy)));
    let first = workloads.min_by_key(|(ends, _)| *ends).map(|(ends, proxy)| {
        let whose = format!("{} at {}, the first of {}", proxy.workload, proxy.address, proxies.len());
        certificate("workload", whose, (ends, 0), "by its sidecar")
    });
    let mut certificates: Vec<api::Certificate> = roots.chain(gateways).chain(first).collect();
    certificates.sort_by_key(|certificate| certificate.ends);
    Json(api::Certificates { certificates })
}
