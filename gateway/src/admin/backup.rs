//! Backups: this gateway's copy of the registry, encrypted for a recipient that the operator names.
//!
//! A backup is encrypted before it leaves the process, and is not written to disk here.

use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use isthmus_api as api;
use isthmus_federation::backup::BackupError;
use isthmus_identity::Recipient;
use serde_json::json;

use super::actor::Actor;
use super::failure::{AdminError, read_json};
use crate::admin::backups::seal;
use crate::observe::audit;
use crate::observe::state::AdminState;

/// Handles `POST /v1/backup`.
pub(super) async fn create(
    State(state): State<AdminState>,
    Actor(by): Actor,
    body: Result<Bytes, BytesRejection>,
) -> Result<Response, AdminError> {
    let request: api::BackupRequest = read_json("backup request", body)?;
    let recipient = request.recipient.parse();
    let recipient: Recipient = recipient.map_err(|text: String| AdminError::new(StatusCode::BAD_REQUEST, text))?;
    audit::log_request("backup", &json!({ "recipient": recipient.to_string() }), &by);
    // Encrypting a large registry takes seconds.
    let sealed = tokio::task::spawn_blocking(move || seal(&state, recipient)).await;
    let sealed = sealed.map_err(|error| AdminError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))??;
    tracing::info!(%recipient, bytes = sealed.len(), "made a backup of the registry");
    let kind = (header::CONTENT_TYPE, HeaderValue::from_static("application/octet-stream"));
    Ok(([kind], sealed).into_response())
}

impl From<BackupError> for AdminError {
    fn from(error: BackupError) -> Self {
        let status = match &error {
            BackupError::NotFounded => StatusCode::SERVICE_UNAVAILABLE,
            BackupError::NotKeeper { .. } => StatusCode::CONFLICT,
            BackupError::TooLarge | BackupError::Identity(_) | BackupError::Write(_) => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };
        Self::new(status, error.to_string())
    }
}
