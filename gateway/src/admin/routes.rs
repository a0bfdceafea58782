//! The routes of both admin listeners, and the checks that precede them.

use std::time::SystemTime;

use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, JsonRejection, PathRejection, QueryRejection};
use axum::extract::{DefaultBodyLimit, FromRef, Path, Query, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{self};
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use isthmus_api as api;
use isthmus_api::page::{self, refuse_foreign_host};
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::registry::token::TokenId;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::actor::Attributed;
use super::ca_requests::ANSWER_BYTES_MAX;
use super::failure::{AdminError, read_json};
use super::{
    address, backup, ca, ca_requests, dashboard, diagnosis, events, examples, explain, exporters, known, link,
    membership, orders, takeover, tokens, traffic,
};
use crate::kube::{NOT_JOINED, POD_BYTES_MAX, look_up};
use crate::observe::state::{AdminState, GatewaySnapshot};

/// The default limit on request bodies. A token request has under 300 bytes.
pub(super) const BODY_BYTES_MAX: usize = 4096;

/// The listener that a request arrives on, which determines its rights.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Surface {
    /// The loopback port, which any process of this machine can reach. Read-only.
    Loopback,
    /// The Unix socket, which only the owner of the data directory can reach. Allows changes.
    Socket,
}

/// Builds the router for `surface`.
pub fn router(state: AdminState, surface: Surface) -> Router {
    let routes = Router::new()
        .route("/v1/status", get(status))
        .route("/v1/events", get(list_events))
        .route("/v1/snapshot", get(async |State(now): State<GatewaySnapshot>| Json(now.snapshot_age())))
        .route("/v1/clusters", get(async |State(now): State<GatewaySnapshot>| Json(now.clusters())))
        .route("/v1/clusters/{name}/evacuation", get(evacuation_plan))
        .route("/v1/services", get(async |State(now): State<GatewaySnapshot>| Json(now.services())))
        .route("/v1/endpoints/{namespace}/{name}", get(endpoints))
        .route("/v1/problems", get(async |State(state): State<AdminState>| Json(state.problems())))
        .route("/v1/proxies", get(async |State(state): State<AdminState>| Json(traffic::proxies(&state).await)))
        .route("/v1/traffic", get(recent_calls))
        .route("/v1/plaintext", get(async |State(now): State<GatewaySnapshot>| Json(now.plaintext())))
        .route("/v1/names", get(check_dns_names))
        .route("/v1/exporters", get(async |State(now): State<GatewaySnapshot>| Json(now.export_rules())))
        .route("/v1/config", get(async |State(now): State<GatewaySnapshot>| Json(now.config.with_absolute_paths())))
        .route("/v1/registry", get(async |State(now): State<GatewaySnapshot>| Json(now.replicas())))
        .route("/v1/audit", get(async |State(now): State<GatewaySnapshot>| Json(now.audit())))
        .route("/v1/tokens", get(async |State(now): State<GatewaySnapshot>| Json(now.tokens())))
        .route("/v1/ca/requests", get(async |State(now): State<GatewaySnapshot>| now.ca_requests().map(Json)))
        .route("/v1/ca/issued", get(async |State(now): State<GatewaySnapshot>| Json(now.member_certificates())))
        .merge(ca::reads())
        .merge(dashboard::routes());
    let has_page = state.config.dashboard;
    let routes = match surface {
        Surface::Loopback if has_page => routes.merge(page::router()),
        Surface::Loopback => routes,
        Surface::Socket => routes
            .merge(ca::changes())
            .merge(takeover::routes())
            .route("/v1/tokens", post(create_token))
            .route("/v1/tokens/{id}", delete(revoke_token))
            .route("/v1/clusters/{name}", post(change_membership))
            .route("/v1/clusters/{name}/test", post(link::run_test))
            .route("/v1/clusters/{name}/address", post(address::try_addresses))
            .route("/v1/gateways/removal", post(membership::remove_gateways))
            .route("/v1/exporters", post(set_exporters))
            .route("/v1/backup", post(backup::create))
            .route("/v1/diagnosis", get(diagnosis::answer))
            .route("/v1/explain", post(explain::explain_call))
            .route(
                "/v1/calls",
                post(async |State(state): State<AdminState>| Json(examples::collect_examples(&state).await)),
            )
            .route("/v1/view", post(known::answer))
            .route("/v1/tap", post(orders::tap))
            .route("/v1/log", post(orders::log))
            .route("/v1/sidecar", post(sidecar).layer(DefaultBodyLimit::max(POD_BYTES_MAX)))
            .route("/v1/ca/certificates", post(take_certificates).layer(DefaultBodyLimit::max(ANSWER_BYTES_MAX))),
    };
    let read_only = surface == Surface::Loopback;
    let routes = routes
        .fallback(async move |method: Method, uri: Uri| {
            let changes = !matches!(method, Method::GET | Method::HEAD);
            let missing = || AdminError::new(StatusCode::NOT_FOUND, format!("there is no {}", uri.path()));
            if read_only && changes { not_allowed() } else { missing() }
        })
        .method_not_allowed_fallback(async || not_allowed())
        .layer(DefaultBodyLimit::max(BODY_BYTES_MAX))
        .with_state(state);
    match surface {
        Surface::Loopback => routes.layer(middleware::from_fn(refuse_foreign_host)),
        Surface::Socket => routes,
    }
}

fn not_allowed() -> AdminError {
    let message = "not allowed here: changes are taken only on admin.sock in the gateway's data directory";
    AdminError::new(StatusCode::METHOD_NOT_ALLOWED, message)
}

impl FromRef<AdminState> for GatewaySnapshot {
    fn from_ref(state: &AdminState) -> Self {
        state.read(SystemTime::now().into())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PortQuery {
    port: Option<u16>,
}

async fn endpoints(
    State(state): State<AdminState>,
    State(now): State<GatewaySnapshot>,
    path: Result<Path<(Label, Label)>, PathRejection>,
    query: Result<Query<PortQuery>, QueryRejection>,
) -> Result<Json<api::Endpoints>, AdminError> {
    let bad = |text: String| AdminError::new(StatusCode::BAD_REQUEST, text);
    let Path((namespace, name)) = path.map_err(|rejection| bad(rejection.body_text()))?;
    let Query(PortQuery { port }) = query.map_err(|rejection| bad(rejection.body_text()))?;
    let found = now.endpoints(&ServiceName { namespace, name }, port);
    let mut found = found.map_err(|error| AdminError::new(StatusCode::NOT_FOUND, error.to_string()))?;
    let service = found.service.clone();
    let (route_notes, ()) = tokio::join!(
        super::route_notes::route_notes(&state, &now, &service),
        super::shares::add_reports(&state, &now, &mut found, port.is_some()),
    );
    found.route_notes = route_notes;
    Ok(Json(found))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct TrafficQuery {
    #[serde(default)]
    history: bool,
}

async fn recent_calls(
    State(state): State<AdminState>,
    query: Result<Query<TrafficQuery>, QueryRejection>,
) -> Result<Json<api::TrafficReport>, AdminError> {
    let query = query.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    Ok(Json(traffic::traffic(&state, query.history).await))
}

#[derive(Deserialize)]
struct StatusQuery {
    #[serde(default)]
    services: bool,
}

async fn status(
    State(state): State<AdminState>,
    State(now): State<GatewaySnapshot>,
    query: Result<Query<StatusQuery>, QueryRejection>,
) -> Result<Json<api::Status>, AdminError> {
    let query = query.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    let mut status = now.status();
    if query.services {
        status.losses = Some(now.cluster_loss_impacts());
        let (events, denied) = tokio::join!(events::cluster_events(&state, 0), traffic::denied_calls(&state));
        status.ongoing = Some(events.into_iter().filter(api::Event::affects_calls).collect());
        status.denied = denied;
    }
    Ok(Json(status))
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct EventsQuery {
    within_ms: Option<u64>,
}

async fn list_events(
    State(state): State<AdminState>,
    query: Result<Query<EventsQuery>, QueryRejection>,
) -> Result<Json<api::Events>, AdminError> {
    let query = query.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    Ok(Json(api::Events { events: events::cluster_events(&state, query.within_ms.unwrap_or(u64::MAX)).await }))
}

async fn check_dns_names(State(state): State<AdminState>) -> Result<Json<api::NameLookup>, AdminError> {
    if state.pod.is_none() {
        return Err(AdminError::new(
            StatusCode::NOT_FOUND,
            "cannot query cluster DNS, because this gateway is not in a pod",
        ));
    }
    Ok(Json(api::NameLookup { failure: look_up().await.err() }))
}

/// Returns the pod or pod template with a sidecar added.
async fn sidecar(
    State(state): State<AdminState>,
    pod: Result<Json<Map<String, Value>>, JsonRejection>,
) -> Result<Json<api::WithSidecar>, AdminError> {
    let Json(pod) = pod.map_err(|rejection| AdminError::new(rejection.status(), rejection.body_text()))?;
    let added = state.injector().ok_or_else(|| NOT_JOINED.to_owned()).and_then(|injector| injector.add_sidecar(pod));
    added.map(Json).map_err(|reason| AdminError::new(StatusCode::CONFLICT, reason))
}

async fn create_token(
    Attributed(state): Attributed,
    body: Result<Bytes, BytesRejection>,
) -> Result<(StatusCode, Json<api::TokenCreated>), AdminError> {
    Ok((StatusCode::CREATED, Json(tokens::create(&state, read_json("token request", body)?).await?)))
}

async fn set_exporters(
    Attributed(state): Attributed,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::ExportRuleSet>, AdminError> {
    Ok(Json(exporters::set_export_rule(&state, read_json("exporters", body)?).await?))
}

async fn take_certificates(
    Attributed(state): Attributed,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::CaIssued>, AdminError> {
    Ok(Json(ca_requests::import_certificates(&state, &read_json("certificates", body)?).await?))
}

async fn revoke_token(
    Attributed(state): Attributed,
    path: Result<Path<TokenId>, PathRejection>,
) -> Result<Json<api::TokenRevoked>, AdminError> {
    let Path(id) = path.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    Ok(Json(tokens::revoke(&state, id).await?))
}

async fn evacuation_plan(
    State(state): State<AdminState>,
    State(now): State<GatewaySnapshot>,
    path: Result<Path<ClusterName>, PathRejection>,
) -> Result<Json<api::EvacuationPlan>, AdminError> {
    let Path(cluster) = path.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    let unknown =
        || AdminError::new(StatusCode::NOT_FOUND, format!("{cluster} is not a member: see `isthmus cluster list`"));
    let mut plan = now.evacuation_plan(&cluster).ok_or_else(unknown)?;
    let services: Vec<_> = plan.services.iter().map(|one| &one.service).collect();
    plan.overloads = super::overloads::overloads(&state, &now.registry, services).await;
    Ok(Json(plan))
}

async fn change_membership(
    Attributed(state): Attributed,
    path: Result<Path<ClusterName>, PathRejection>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::MembershipChanged>, AdminError> {
    let Path(cluster) = path.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    Ok(Json(membership::change(&state, cluster, read_json("membership", body)?).await?))
}
