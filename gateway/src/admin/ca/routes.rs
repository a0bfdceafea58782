//! The routes for roots: read-only ones on both admin listeners, and mutating ones on the socket.

use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::extract::{DefaultBodyLimit, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use isthmus_api::ca as api;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::Outcome;

use crate::admin::actor::Attributed;
use crate::admin::failure::{AdminError, read_json};
use crate::observe::state::{AdminState, GatewaySnapshot};

/// The largest rotation request. It fits a certificate and a sealed key for more gateways than can be voters, in
/// hexadecimal.
const NEXT_ROOT_BYTES_MAX: usize = 64 * 1024;

/// The read-only routes.
pub(in crate::admin) fn reads() -> Router<AdminState> {
    Router::new()
        .route("/v1/ca", get(async |State(now): State<GatewaySnapshot>| Json(now.ca())))
        .route("/v1/ca/keepers", get(async |State(now): State<GatewaySnapshot>| now.keepers().map(Json)))
}

/// The mutating routes.
pub(in crate::admin) fn changes() -> Router<AdminState> {
    Router::new()
        .route("/v1/ca/rotation", post(start).delete(abort).layer(DefaultBodyLimit::max(NEXT_ROOT_BYTES_MAX)))
        .route("/v1/ca/rotation/advance", post(advance))
        .route("/v1/ca/keepers", post(set_keepers))
}

async fn start(
    Attributed(state): Attributed,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::RotationStarted>, AdminError> {
    let api::RotationRequest { next } = read_json("rotation", body)?;
    super::start(&state, next).await.map(Json)
}

async fn abort(Attributed(state): Attributed) -> Result<Json<api::RotationChanged>, AdminError> {
    super::abort(&state).await.map(Json)
}

async fn set_keepers(
    Attributed(state): Attributed,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::KeepersSet>, AdminError> {
    let api::KeepersRequest { clusters } = read_json("keepers", body)?;
    let outcome = state.proposals.propose(Command::SetKeepers { clusters }).await?;
    Ok(Json(api::KeepersSet { changed: outcome != Outcome::Unchanged }))
}

async fn advance(
    Attributed(state): Attributed,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::RotationChanged>, AdminError> {
    super::advance_rotation(&state, read_json("advance", body)?).await.map(Json)
}
