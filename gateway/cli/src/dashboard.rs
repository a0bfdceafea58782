//! `isthmus dashboard`: prints the dashboard's address, or serves that of a gateway in Kubernetes locally.

use axum::body::Body;
use axum::http::{StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use axum::{Router, middleware};
use isthmus_api::page::{self, refuse_foreign_host};
use tokio::net::TcpListener;

use super::client::AdminClient;
use super::{Asker, CliError, print};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus dashboard
  isthmus --context us-east dashboard --port 8080";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// With --context: the local port to serve it on; 0 picks a free one
    #[arg(long, value_name = "PORT", default_value_t = 0)]
    port: u16,
}

pub(super) async fn run(asker: &Asker, context: bool, args: &Args) -> Result<(), CliError> {
    if context {
        return serve(asker.client.clone(), args.port).await;
    }
    let config = asker.client.get("/v1/config").await?;
    if config["dashboard"] == false {
        return Err(CliError::Failed("this gateway shows none: `dashboard: false` is in its configuration".to_owned()));
    }
    print(&format!("http://{}/\n", config["listen"]["admin"].as_str().unwrap_or_default()))
}

/// Serves the dashboard of a gateway in a pod, whose admin port is on the pod's loopback. Forwards only GET requests.
async fn serve(client: AdminClient, port: u16) -> Result<(), CliError> {
    let listener = TcpListener::bind(("127.0.0.1", port)).await?;
    print(&format!("http://{}/ until Ctrl-C\n", listener.local_addr()?))?;
    let ask = async move |uri: Uri| answer(&client, &uri).await;
    let router = Router::new().route("/v1/{*path}", get(ask)).merge(page::router());
    Ok(axum::serve(listener, router.layer(middleware::from_fn(refuse_foreign_host))).await?)
}

async fn answer(client: &AdminClient, uri: &Uri) -> Response {
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    let (status, body) = match client.get(path).await {
        Ok(answer) => (StatusCode::OK, answer),
        Err(error) => (StatusCode::BAD_GATEWAY, serde_json::json!({ "error": error.to_string() })),
    };
    (status, [(header::CONTENT_TYPE, "application/json")], Body::from(body.to_string())).into_response()
}
