//! The admin API for readers: users whom Kubernetes' RBAC lets look, and change nothing.
//!
//! [`grant`] decides about each request, before any handler runs. Behind it are only the routes of the loopback port,
//! and three that change nothing although they take a body. `namespace_rows` removes other namespaces from an answer.
//!
//! A reader's rights follow from a ticket that the gateway has read from the API server, never from a webhook's
//! request.

mod namespace_rows;

use axum::body::{Body, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::post;
use axum::{Extension, Router};
use isthmus_api::{ExplainRequest, TapRequest};
use isthmus_config::kube::query::ReadScope;
use isthmus_model::name::Label;
use namespace_rows::RowFilter;

use super::failure::{AdminError, read_json};
use super::routes::BODY_BYTES_MAX;
use super::{AuthenticatedUser, Surface, explain, known, orders, router};
use crate::kube::KubernetesReader;
use crate::observe::state::AdminState;

/// Builds the router for requests that have a [`KubernetesReader`] as an extension.
pub(crate) fn reader_router(state: AdminState) -> Router {
    Router::new()
        .route("/v1/explain", post(explain::explain_call))
        .route("/v1/tap", post(orders::tap))
        .route("/v1/view", post(known::answer))
        .with_state(state.clone())
        .fallback_service(router(state, Surface::Loopback))
        .layer(middleware::from_fn(enforce))
}

/// The part of an answer that a reader gets.
enum ReadGrant<'a> {
    Whole,
    RowsOf(&'a Label, RowFilter),
}

/// The reason why a reader gets no answer.
#[derive(Debug, thiserror::Error)]
enum ReadDenial {
    #[error(
        "this command is not for readers: it needs `pods/exec` in the namespace isthmus-system, which also allows all \
         changes"
    )]
    NeedsExec,
    #[error("readers get only dry runs: omit --send")]
    Sends,
    #[error("you may read the namespace {0}, but this command needs the ClusterRole isthmus-reader")]
    NeedsCluster(Label),
    #[error("you asked as a reader of the namespace {own}, but this is about the namespace {other}")]
    OtherNamespace { own: Label, other: Label },
    #[error("a tap shows paths, and needs the ClusterRole isthmus-tap in the service's namespace")]
    NeedsTap,
    #[error("the ClusterRole isthmus-tap allows only `isthmus tap`")]
    OnlyTap,
}

impl From<ReadDenial> for AdminError {
    fn from(denial: ReadDenial) -> Self {
        Self::new(StatusCode::FORBIDDEN, format!("{denial}; see docs/how-to/read-access.md"))
    }
}

async fn enforce(
    Extension(reader): Extension<KubernetesReader>,
    request: Request,
    next: Next,
) -> Result<Response, AdminError> {
    let (mut head, body) = request.into_parts();
    let too_long =
        |_| AdminError::new(StatusCode::PAYLOAD_TOO_LARGE, format!("a body has at most {BODY_BYTES_MAX} bytes"));
    let body = to_bytes(body, BODY_BYTES_MAX).await.map_err(too_long)?;
    let asked = match (&head.method, head.uri.path()) {
        (&Method::POST, "/v1/explain") => ReadRequest::Explain(Box::new(read_json("explain", Ok(body.clone()))?)),
        (&Method::POST, "/v1/tap") => ReadRequest::Tap(Box::new(read_json("tap", Ok(body.clone()))?)),
        // Tokens are not for readers, and the configuration can have credentials for proxies and collectors.
        (&Method::GET, "/v1/tokens" | "/v1/config" | "/v1/diagnosis") => return Err(ReadDenial::NeedsExec.into()),
        (&Method::GET, "/v1/traffic") if head.uri.query().is_some() => ReadRequest::TrafficHistory,
        (&Method::GET, path) | (&Method::POST, path @ "/v1/view") => ReadRequest::Read(path),
        _ => return Err(ReadDenial::NeedsExec.into()),
    };
    let granted = grant(reader.scope(), &asked)?;

    head.headers.insert(header::HOST, HeaderValue::from_static("localhost"));
    head.extensions.insert(AuthenticatedUser::Kubernetes(reader.user().to_owned()));
    let response = next.run(Request::from_parts(head, Body::from(body))).await;
    match granted {
        ReadGrant::RowsOf(namespace, filter) if response.status().is_success() => {
            let failed = |why: String| AdminError::new(StatusCode::INTERNAL_SERVER_ERROR, why);
            let whole = to_bytes(response.into_body(), usize::MAX).await.map_err(|error| failed(error.to_string()))?;
            Ok(filter(&whole, namespace).map_err(|error| failed(error.to_string()))?.into_response())
        }
        ReadGrant::RowsOf(..) | ReadGrant::Whole => Ok(response),
    }
}

/// A request that changes nothing.
enum ReadRequest<'a> {
    /// The state at this path.
    Read(&'a str),
    /// The calls of the last 15 minutes. The gateway collects those of all namespaces, which is too costly for a team.
    TrafficHistory,
    Explain(Box<ExplainRequest>),
    Tap(Box<TapRequest>),
}

fn grant<'a>(scope: &'a ReadScope, request: &ReadRequest<'_>) -> Result<ReadGrant<'a>, ReadDenial> {
    match (scope, request) {
        (ReadScope::Tap(own), ReadRequest::Tap(tap)) => grant_within(own, &tap.service.namespace),
        (ReadScope::Tap(_), _) => Err(ReadDenial::OnlyTap),
        (_, ReadRequest::Tap(_)) => Err(ReadDenial::NeedsTap),

        (_, ReadRequest::Explain(call)) if call.send => Err(ReadDenial::Sends),
        // With these fields, `from` is only a name, and the dry run may start anywhere.
        (_, ReadRequest::Explain(call)) if call.entry.is_some() || call.cluster.is_some() => Err(ReadDenial::NeedsExec),
        (ReadScope::Namespace(own), ReadRequest::Explain(call)) => grant_within(own, &call.from.namespace),

        (ReadScope::Cluster, _) => Ok(ReadGrant::Whole),
        // Any pod can find out whether the cluster's DNS resolves global names.
        (ReadScope::Namespace(_), ReadRequest::Read("/v1/names")) => Ok(ReadGrant::Whole),
        (ReadScope::Namespace(own), ReadRequest::TrafficHistory) => Err(ReadDenial::NeedsCluster(own.clone())),
        (ReadScope::Namespace(own), ReadRequest::Read(path)) => match namespace_of_endpoints(path) {
            Some(namespace) => grant_within(own, &namespace),
            None => {
                let filter = namespace_rows::filter_for(path).ok_or_else(|| ReadDenial::NeedsCluster(own.clone()))?;
                Ok(ReadGrant::RowsOf(own, filter))
            }
        },
    }
}

fn grant_within(own: &Label, asked: &Label) -> Result<ReadGrant<'static>, ReadDenial> {
    match own == asked {
        true => Ok(ReadGrant::Whole),
        false => Err(ReadDenial::OtherNamespace { own: own.clone(), other: asked.clone() }),
    }
}

/// Returns the namespace in the path of a service's endpoints.
fn namespace_of_endpoints(path: &str) -> Option<Label> {
    path.strip_prefix("/v1/endpoints/")?.split_once('/')?.0.parse().ok()
}

#[cfg(test)]
mod tests;
