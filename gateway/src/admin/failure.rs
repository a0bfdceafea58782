//! The HTTP error responses of the admin API.

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use isthmus_api as api;
use isthmus_federation::ProposeError;
use isthmus_model::registry::outcome::Refusal;
use serde::de::DeserializeOwned;

/// An HTTP error status, with a message for the operator.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub(super) struct AdminError {
    pub(super) status: StatusCode,
    pub(super) message: String,
}

impl AdminError {
    pub(super) fn new(status: StatusCode, message: impl Into<String>) -> Self {
        Self { status, message: message.into() }
    }
}

/// Parses a request's JSON body. `what` names the body in error messages.
pub(super) fn read_json<T: DeserializeOwned>(what: &str, body: Result<Bytes, BytesRejection>) -> Result<T, AdminError> {
    let body = body.map_err(|rejection| AdminError::new(rejection.status(), rejection.body_text()))?;
    serde_json::from_slice(&body).map_err(|error| AdminError::new(StatusCode::BAD_REQUEST, format!("{what}: {error}")))
}

impl From<ProposeError> for AdminError {
    fn from(error: ProposeError) -> Self {
        let status = match &error {
            ProposeError::Refused(Refusal::TokenUnknown | Refusal::ClusterUnknown { .. }) => StatusCode::NOT_FOUND,
            ProposeError::Refused(Refusal::NotAdministrator { .. }) => StatusCode::FORBIDDEN,
            ProposeError::Refused(_) => StatusCode::CONFLICT,
            ProposeError::NoQuorum { .. } => StatusCode::SERVICE_UNAVAILABLE,
        };
        Self::new(status, error.to_string())
    }
}

impl IntoResponse for AdminError {
    fn into_response(self) -> Response {
        (self.status, Json(api::Failure { error: self.message })).into_response()
    }
}
