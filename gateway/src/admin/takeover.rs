//! Admin endpoints to take over the registry, or to abandon it and follow another cluster's registry.

use std::time::SystemTime;

use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::routing::post;
use axum::{Json, Router};
use bytes::Bytes;
use http::StatusCode;
use isthmus_api as api;
use isthmus_federation::Handle;
use isthmus_federation::node::TakeoverPlan;
use isthmus_model::registry::node::NodeId;
use serde_json::json;

use super::actor::Actor;
use super::failure::{AdminError, read_json};
use crate::observe::audit;
use crate::observe::state::{AdminState, is_offline};

pub(super) fn routes() -> Router<AdminState> {
    Router::new()
        .route("/v1/registry/takeover", post(take_over))
        .route("/v1/registry/takeover/plan", post(preview_takeover))
        .route("/v1/registry/follow", post(follow_registry))
}

fn replica(state: &AdminState) -> Result<&Handle, AdminError> {
    state.replica.as_ref().ok_or_else(|| conflict_error("this gateway has no replica of the registry"))
}

fn conflict_error(why: impl ToString) -> AdminError {
    AdminError::new(StatusCode::CONFLICT, why.to_string())
}

async fn preview_takeover(
    State(state): State<AdminState>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::TakeoverPlan>, AdminError> {
    let api::TakeoverRequest { despite_quorum, .. } = read_json("takeover", body)?;
    let TakeoverPlan { takeover, unresponsive, ahead } =
        replica(&state)?.plan_takeover(despite_quorum).await.map_err(conflict_error)?;
    let now = state.read(SystemTime::now().into());
    let names = |nodes: Vec<NodeId>| {
        let nodes = nodes.iter().filter_map(|id| now.registry.nodes().get(id));
        nodes.map(|node| format!("{}/{}", node.cluster, node.gateway)).collect()
    };
    Ok(Json(api::TakeoverPlan {
        takeover,
        gateway: now.config.gateway.clone(),
        offline: now.registry.trust().is_some_and(is_offline),
        stale_since: now.status.stale_since,
        silent: names(unresponsive),
        ahead: names(ahead),
    }))
}

async fn take_over(
    State(state): State<AdminState>,
    Actor(by): Actor,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::RegistryChoice>, AdminError> {
    let api::TakeoverRequest { signed, despite_quorum } = read_json("takeover", body)?;
    audit::log_request("takeover", &json!({ "despite_quorum": despite_quorum }), &by);
    replica(&state)?.take_over(signed, despite_quorum, Some(by)).await.map_err(conflict_error)?;
    Ok(Json(api::RegistryChoice { cluster: state.config.cluster.clone() }))
}

async fn follow_registry(
    State(state): State<AdminState>,
    Actor(by): Actor,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::RegistryChoice>, AdminError> {
    let choice: api::RegistryChoice = read_json("choice", body)?;
    audit::log_request("follow_registry", &json!(choice), &by);
    replica(&state)?.follow_registry_of(choice.cluster.clone()).await.map_err(conflict_error)?;
    Ok(Json(choice))
}
