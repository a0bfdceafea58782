//! An installation in Kubernetes: the names of its objects, the pods that can have a sidecar, and its entries in the
//! cluster's DNS. Gateways write these, and `isthmus install`, `check` and `uninstall` read and remove them.

mod corefile;
mod dns;
pub mod query;
mod sidecar;
mod stub_domains;

pub use corefile::ZONE;
pub use dns::{ClusterDns, ZoneWriteResult};
use http::Request;
use http::header::DATE;
use k8s_openapi::jiff::Timestamp;
use k8s_openapi::jiff::fmt::rfc2822::DateTimeParser;
use kube::Client;
use kube::api::{ApiResource, GroupVersionKind};
use kube::client::Body;
pub use sidecar::{
    INCLUDED_NETWORKS, ISTIO_INJECT, LINKERD_INJECT, NODE_AGENT, OTHER_MESHES, REDIRECTED_BY_NODE, SIDECAR_CONTAINER,
    SKIPPED, container_index, declines_sidecar, other_mesh, unsuitable,
};

/// The namespace of everything that the chart creates.
pub const NAMESPACE: &str = isthmus_sources::GATEWAY_NAMESPACE;
/// Selects the objects that gateways write.
pub const OWNED: &str = "app.kubernetes.io/managed-by=isthmus.dev";
/// Selects the gateways' pods.
pub const GATEWAY_PODS: &str = "app.kubernetes.io/name=isthmus";
/// The Secret with the join token that an operator provides for the cluster's first gateway.
pub const JOIN_SECRET: &str = "isthmus-join";
/// The Secret with the cluster's join credential. Gateways do not delete it after joining.
pub const CREDENTIAL_SECRET: &str = "isthmus-credential";
/// The Secret with the root CA that the first gateway uses to create the federation.
pub const ROOT_SECRET: &str = "isthmus-root";
/// The token's key in a Secret.
pub const TOKEN_KEY: &str = "token";
/// The ConfigMap with the key that founded the federation here. A gateway that lost its disk must not found a second
/// federation.
pub const FOUNDER_MAP: &str = "isthmus-federation";
/// The Lease that elects the one gateway which writes the cluster's objects.
pub const LEASE: &str = "isthmus-leader";
/// The `controllerName` in the GatewayClass and in the status of routes and policies.
pub const CONTROLLER: &str = isthmus_sources::CONTROLLER;
/// The gateways' field manager, as the API server records it.
pub const MANAGER: &str = "isthmus.dev";
/// The label by which the API server selects pods for the webhook.
pub const INJECT_LABEL: &str = "isthmus.dev/inject";
/// The name of the MutatingWebhookConfiguration.
pub const WEBHOOK: &str = "isthmus";
/// The webhook's default port.
pub const WEBHOOK_PORT: u16 = 10_250;

/// The kind `GatewayClass` of the Gateway API.
#[must_use]
pub fn gateway_class() -> ApiResource {
    let kind = GroupVersionKind::gvk("gateway.networking.k8s.io", "v1", "GatewayClass");
    ApiResource::from_gvk_with_plural(&kind, "gatewayclasses")
}

/// Returns the time of the API server, by which it dates objects. `None` if its answer has no `Date`.
///
/// # Errors
/// When it does not answer.
pub async fn server_time(client: &Client) -> Result<Option<Timestamp>, kube::Error> {
    let request = Request::get("/version").body(Body::empty()).map_err(kube::Error::HttpError)?;
    let answer = client.send(request).await?;
    let date = answer.headers().get(DATE).and_then(|date| date.to_str().ok());
    Ok(date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok()))
}

/// Formats an API error with its causes, which the client's own text omits.
#[must_use]
pub fn cause(error: kube::Error) -> String {
    match error {
        kube::Error::Api(status) => status.message,
        other => format!("{:#}", anyhow::Error::from(other)),
    }
}
