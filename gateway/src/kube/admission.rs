//! The request and the response of an admission webhook.

use std::time::Duration;

use axum::Json;
use axum::body::to_bytes;
use axum::extract::{FromRequest, Request};
use axum::http::StatusCode;
use data_encoding::BASE64;
use serde_json::{Value, json};
use tokio::time::timeout;

/// The largest object that the API server accepts.
pub const POD_BYTES_MAX: usize = 3 << 20;
/// How long a request may take to arrive.
const READ_WITHIN: Duration = Duration::from_secs(5);

/// The `request` of an AdmissionReview. Its sender is not authenticated: any pod can reach the webhook's port.
pub(super) struct AdmissionRequest(pub(super) Value);

impl<S: Sync> FromRequest<S> for AdmissionRequest {
    type Rejection = StatusCode;

    async fn from_request(request: Request, _: &S) -> Result<Self, StatusCode> {
        let body = timeout(READ_WITHIN, to_bytes(request.into_body(), POD_BYTES_MAX)).await;
        let body = body.map_err(|_| StatusCode::REQUEST_TIMEOUT)?.map_err(|_| StatusCode::PAYLOAD_TOO_LARGE)?;
        let mut review: Value = serde_json::from_slice(&body).map_err(|_| StatusCode::BAD_REQUEST)?;
        review.get_mut("request").map(Value::take).map(Self).ok_or(StatusCode::BAD_REQUEST)
    }
}

/// A webhook's decision about an object.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum AdmissionResponse {
    Allow,
    /// Allows it, with a warning for the user.
    Warn(String),
    /// Allows it, with the changes of this JSON patch.
    Patch(Value),
    Refuse(StatusCode, String),
}

impl AdmissionResponse {
    /// Returns the AdmissionReview that answers `request`.
    pub(super) fn answer(self, request: &Value) -> Json<Value> {
        let mut response = json!({ "uid": request["uid"], "allowed": true });
        match self {
            Self::Allow => {}
            Self::Warn(warning) => response["warnings"] = json!([warning]),
            Self::Patch(patch) => {
                response["patchType"] = json!("JSONPatch");
                response["patch"] = json!(BASE64.encode(patch.to_string().as_bytes()));
            }
            Self::Refuse(code, reason) => {
                response["allowed"] = json!(false);
                response["status"] = json!({ "code": code.as_u16(), "message": format!("isthmus: {reason}") });
            }
        }
        Json(json!({ "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview", "response": response }))
    }
}
