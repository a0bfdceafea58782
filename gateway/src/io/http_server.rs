//! A small HTTP/1 server with limits, for the admin API, metrics and the webhook.

use std::net::Ipv4Addr;
use std::time::Duration;

use axum::Router;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::http::header::CONNECTION;
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use isthmus_proxy::http::head::check_framing;
use isthmus_proxy::net::accept::{ListenSocket, accept_each};
use isthmus_proxy::net::limits::{ConnectionLimit, ListenerLimits};
use prometheus_client::metrics::gauge::Gauge;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

/// Concurrent connections per listener. Operators and scrapers are few. Beyond the limit the oldest connection is
/// closed, so that idle clients cannot lock others out.
const CONNECTIONS_MAX: usize = 64;
/// The timeout for a request's head. Clients are on the same machine or nearby, like a scraper.
const HEAD_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest lifetime of a connection, so that idle ones do not use up the limit. No response takes this long.
const CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
/// The largest request head, in bytes.
const HEAD_BYTES_MAX: usize = 16 * 1024;

/// Serves a small HTTP API within limits until `shutdown`, then finishes open requests.
pub(crate) async fn serve_http<L>(listener: L, router: Router, shutdown: CancellationToken)
where
    L: ListenSocket<Stream: AsyncRead + AsyncWrite + Unpin + 'static>,
{
    serve_http_with(listener, router, |router, _| router, shutdown).await;
}

/// Like [`serve_http`], but `adapt` changes the router for each connection, for example to add its peer's identity.
pub(crate) async fn serve_http_with<L>(
    mut listener: L,
    router: Router,
    adapt: fn(Router, &L::Stream) -> Router,
    shutdown: CancellationToken,
) where
    L: ListenSocket<Stream: AsyncRead + AsyncWrite + Unpin + 'static>,
{
    let gate = ConnectionLimit::new(ListenerLimits::evicting_oldest(CONNECTIONS_MAX), Gauge::default());
    let router = router.layer(middleware::from_fn(refuse_other_codings));
    let connections = TaskTracker::new();
    accept_each(&mut listener, &shutdown, async |stream, _| {
        // The limit ignores source addresses, which a Unix socket does not have.
        let entry = gate.wait_for_permit(Ipv4Addr::UNSPECIFIED.into()).await;
        let pending = entry.mark_pending();
        let router = adapt(router.clone(), &stream);
        let shutdown = shutdown.clone();
        connections.spawn(async move {
            let _entry = entry;
            let served = tokio::select! {
                served = tokio::time::timeout(CONNECTION_AGE_MAX, serve_connection(stream, router, shutdown)) => served,
                () = pending.evicted() => return,
            };
            if let Ok(Err(error)) = served {
                tracing::debug!(%error, "a connection to the admin API or metrics broke");
            }
        });
    })
    .await;
    connections.close();
    connections.wait().await;
}

/// Refuses unsupported transfer codings, as the data plane does. hyper accepts any list of codings that ends in
/// `chunked`.
async fn refuse_other_codings(request: Request, next: Next) -> Response {
    match check_framing(request.headers()) {
        Ok(()) => next.run(request).await,
        Err(error) => (StatusCode::BAD_REQUEST, [(CONNECTION, "close")], format!("{error}\n")).into_response(),
    }
}

/// Serves the requests of one connection until `shutdown`.
pub(crate) async fn serve_connection(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    router: Router,
    shutdown: CancellationToken,
) -> hyper::Result<()> {
    let mut http = hyper::server::conn::http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(HEAD_TIMEOUT).max_buf_size(HEAD_BYTES_MAX);
    let serving = http.serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    let mut serving = std::pin::pin!(serving);
    tokio::select! {
        served = serving.as_mut() => return served,
        () = shutdown.cancelled() => serving.as_mut().graceful_shutdown(),
    }
    serving.await
}
