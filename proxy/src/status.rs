//! The status port: `/metrics`, `/readyz` and the application health checks. Plain HTTP/1.1, one request per
//! connection.
//!
//! Ready means: there is a view and a valid certificate, and the sidecar is not draining. An attached gateway is not
//! required, because traffic continues without one; `isthmus_agent_*` shows whether there is one.

mod merged;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use std::{fmt, io};

use bytes::Bytes;
use futures_util::TryStreamExt;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body::Frame;
pub(crate) use merged::Scraper;
pub use merged::{ApplicationMetrics, MERGED_PATH};
use merged::{ScrapePermit, ScrapeResult};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::registry::Registry;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use crate::agent::AgentState;
use crate::app_health::AppHealthChecks;
use crate::http::body::{BodyError, IncomingBody, Made};
use crate::http::server::Answering;
use crate::http::{Body, RequestBody, h1};
use crate::istiod::Istiod;
use crate::metrics::Metrics;
use crate::metrics::exposition::expose;
use crate::metrics::scrape::ScrapeBody;
use crate::net::accept::accept_each;
use crate::net::limits::{ConnectionLimit, ListenerLimits};
use crate::net::socket::{BoxedStream, Prefixed};
use crate::net::tcp::TcpStream;

/// The most concurrent connections: many times what a scraper, a health checker and a person need. Above it, the oldest
/// is closed, so that silent clients cannot lock others out.
const CONNECTIONS_MAX: usize = 64;
/// The time limit from accept to the last byte of the response.
const CONNECTION_WITHIN: Duration = Duration::from_secs(10);
const TEXT: &str = "text/plain; charset=utf-8";

/// A bound status port.
pub(super) struct StatusListener {
    listener: TcpListener,
    local: SocketAddr,
    registry: Registry,
    metrics: Arc<Metrics>,
    state: watch::Receiver<AgentState>,
    istiod: Option<Istiod>,
    health_checks: AppHealthChecks,
    scraper: Option<Scraper>,
}

impl StatusListener {
    /// Binds, and adds the agent's state to `registry`.
    pub(super) fn bind(
        address: SocketAddr,
        metrics: Arc<Metrics>,
        mut registry: Registry,
        state: watch::Receiver<AgentState>,
        istiod: Option<Istiod>,
        health_checks: AppHealthChecks,
    ) -> io::Result<Self> {
        let listener = std::net::TcpListener::bind(address)?;
        listener.set_nonblocking(true)?;
        let listener = TcpListener::from_std(listener)?;
        let local = listener.local_addr()?;
        registry.register_collector(Box::new(AgentMetrics(state.clone())));
        Ok(Self { listener, local, registry, metrics, state, istiod, health_checks, scraper: None })
    }

    /// Serves the application's metrics too.
    pub(super) fn with_scraper(self, scraper: Option<Scraper>) -> Self {
        Self { scraper, ..self }
    }

    pub(super) fn local_addr(&self) -> SocketAddr {
        self.local
    }

    /// Serves until `shutdown`. Reports not ready once `draining` is cancelled.
    pub(super) async fn serve(self, draining: CancellationToken, shutdown: CancellationToken) {
        let Self { mut listener, registry, metrics, state, istiod, health_checks, scraper, .. } = self;
        let status = Arc::new(StatusContext { registry, metrics, state, istiod, draining, health_checks, scraper });
        let gate = ConnectionLimit::new(ListenerLimits::evicting_oldest(CONNECTIONS_MAX), Gauge::default());
        accept_each(&mut listener, &shutdown, async |stream, peer| {
            let entry = gate.wait_for_permit(peer.ip()).await;
            let connection = serve_connection(status.clone(), stream);
            let pending = entry.mark_pending();
            tokio::spawn(shutdown.clone().run_until_cancelled_owned(async move {
                tokio::select! {
                    () = connection => {}
                    () = pending.evicted() => {}
                }
                drop(entry);
            }));
        })
        .await;
    }
}

async fn serve_connection(status: Arc<StatusContext>, stream: TcpStream) {
    let turn = Arc::new(ScrapePermit::new());
    let answer = |request: Request<RequestBody>| -> Answering {
        let status = status.clone();
        let turn = turn.clone();
        Box::pin(async move { status.handle_request(&request, &turn).await })
    };
    let drain = CancellationToken::new();
    let stream: BoxedStream = Box::new(stream);
    let serving = h1::server::serve(Prefixed::new(Bytes::new(), stream), &drain, || true, answer);
    if tokio::time::timeout(CONNECTION_WITHIN, serving).await.is_err() {
        debug!("status connection took too long");
    }
}

/// The state from which requests are answered.
struct StatusContext {
    registry: Registry,
    metrics: Arc<Metrics>,
    state: watch::Receiver<AgentState>,
    istiod: Option<Istiod>,
    draining: CancellationToken,
    health_checks: AppHealthChecks,
    scraper: Option<Scraper>,
}

impl StatusContext {
    async fn handle_request(&self, request: &Request<RequestBody>, scrape_permit: &ScrapePermit) -> Response<Body> {
        let path = request.uri().path();
        match (request.method(), path) {
            (&Method::GET | &Method::HEAD, "/metrics") => self.metrics_response(request.headers(), None).await,
            (&Method::GET, MERGED_PATH) if let Some(scraper) = &self.scraper => {
                let scraped = Box::pin(scraper.scrape(request.headers(), scrape_permit)).await;
                self.metrics_response(request.headers(), Some(scraped)).await
            }
            (&Method::GET | &Method::HEAD, "/readyz") => match self.unready() {
                None => response(StatusCode::OK, TEXT, "ready\n".to_owned()),
                Some(reason) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
            },
            (_, "/metrics" | "/readyz") => response(StatusCode::METHOD_NOT_ALLOWED, TEXT, "only GET\n".to_owned()),
            _ => match self.health_checks.run(path).await {
                Some(Ok(status)) => response(status, TEXT, String::new()),
                Some(Err(reason)) => response(StatusCode::SERVICE_UNAVAILABLE, TEXT, format!("{reason}\n")),
                None => response(StatusCode::NOT_FOUND, TEXT, "try /metrics or /readyz\n".to_owned()),
            },
        }
    }

    /// Responds with the sidecar's metrics, followed by the `application`'s.
    async fn metrics_response(&self, asked: &HeaderMap, application: Option<ScrapeResult>) -> Response<Body> {
        let text = || match application {
            Some(scraped) => Ok(scraped.append_to(expose(&self.registry, &self.metrics, &scraped.accept_headers())?)),
            None => expose(&self.registry, &self.metrics, asked),
        };
        match self.metrics.scrapes.respond(asked, text).await {
            Ok(answer) => answer.map(streamed_body),
            Err(error) => response(StatusCode::INTERNAL_SERVER_ERROR, TEXT, format!("{error}\n")),
        }
    }

    /// Why the sidecar is not ready; `None` if it is.
    fn unready(&self) -> Option<String> {
        let state = self.state.borrow().clone();
        if self.draining.is_cancelled() {
            return Some("draining".to_owned());
        }
        state.unready_reason(SystemTime::now()).or_else(|| self.istiod.as_ref()?.lacking())
    }
}

fn streamed_body(chunks: ScrapeBody) -> Body {
    let frames = chunks.map_ok(Frame::data).map_err(|error| BodyError::Broken(error.into()));
    Body::streamed(IncomingBody::Made(Made::new(Box::pin(frames), None)))
}

fn response(status: StatusCode, content_type: &'static str, text: String) -> Response<Body> {
    let mut response = Response::new(Body::whole(Bytes::from(text)));
    *response.status_mut() = status;
    response.headers_mut().insert(header::CONTENT_TYPE, header::HeaderValue::from_static(content_type));
    response.headers_mut().insert(header::CONNECTION, header::HeaderValue::from_static("close"));
    response
}

/// The agent's state, read at each scrape.
#[derive(Debug)]
struct AgentMetrics(watch::Receiver<AgentState>);

impl Collector for AgentMetrics {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), fmt::Error> {
        let state = self.0.borrow().clone();
        let mut gauge = |name: &str, help: &str, value: i64| {
            let gauge = ConstGauge::new(value);
            gauge.encode(encoder.encode_descriptor(name, help, None, gauge.metric_type())?)
        };
        let attached = i64::from(state.gateway.is_some());
        gauge("isthmus_agent_attached", "Whether a gateway is attached", attached)?;
        let heard = state.heard_at.map_or(0, unix_seconds);
        gauge("isthmus_agent_heard_timestamp_seconds", "When a gateway last told something; 0 before", heard)?;
        let until = state.certified_until.map_or(0, unix_seconds);
        gauge("isthmus_agent_certified_until_timestamp_seconds", "When the certificate ends; 0 without one", until)?;
        let generation = i64::try_from(state.generation).unwrap_or(i64::MAX);
        gauge("isthmus_agent_view_generation", "Views published so far", generation)
    }
}

fn unix_seconds(time: SystemTime) -> i64 {
    let since_epoch = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    i64::try_from(since_epoch.as_secs()).unwrap_or(i64::MAX)
}

#[cfg(test)]
mod tests {
    use http_body_util::{BodyExt, Full};
    use hyper_util::rt::TokioIo;

    use super::*;

    fn state(generation: u64) -> AgentState {
        let now = SystemTime::now();
        AgentState {
            gateway: None,
            since: now,
            heard_at: Some(now),
            certified_until: Some(now + Duration::from_secs(60)),
            generation,
            problem: Some("127.0.0.1:15012: cannot connect".to_owned()),
        }
    }

    async fn get(address: SocketAddr, path: &str) -> (StatusCode, String) {
        let stream = TcpStream::connect(address).await.expect("listening");
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await.expect("HTTP/1.1");
        tokio::spawn(connection);
        let request = Request::get(path).header(header::HOST, "status").body(Full::<Bytes>::default()).expect("valid");
        let response = sender.send_request(request).await.expect("answered");
        let status = response.status();
        let body = response.into_body().collect().await.expect("whole").to_bytes();
        (status, String::from_utf8(body.to_vec()).expect("text"))
    }

    #[tokio::test]
    async fn readiness_follows_view_certificate_and_drain() {
        let (agent, watched) = watch::channel(state(0));
        let draining = CancellationToken::new();
        let shutdown = CancellationToken::new();
        let mut registry = Registry::default();
        let metrics = Arc::new(Metrics::register(&mut registry));
        let bound = StatusListener::bind(
            ([127, 0, 0, 1], 0).into(),
            metrics,
            registry,
            watched,
            None,
            AppHealthChecks::default(),
        )
        .expect("a port");
        let address = bound.local_addr();
        let serving = tokio::spawn(bound.serve(draining.clone(), shutdown.clone()));

        let (status, text) = get(address, "/readyz").await;
        assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(text, "no view of the federation: 127.0.0.1:15012: cannot connect\n");
        agent.send_replace(state(3));
        assert_eq!(get(address, "/readyz").await, (StatusCode::OK, "ready\n".to_owned()), "without a gateway too");
        agent.send_modify(|state| state.certified_until = Some(SystemTime::now()));
        assert!(get(address, "/readyz").await.1.starts_with("no identity"));
        agent.send_replace(state(3));
        let (status, text) = get(address, "/metrics").await;
        assert_eq!(status, StatusCode::OK);
        assert!(text.contains("isthmus_agent_view_generation 3\n") && text.ends_with("# EOF\n"), "{text}");
        assert_eq!(get(address, "/").await.0, StatusCode::NOT_FOUND);
        draining.cancel();
        assert_eq!(get(address, "/readyz").await.1, "draining\n");
        shutdown.cancel();
        serving.await.expect("ends");
    }
}
