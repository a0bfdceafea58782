//! Sends spans to the collector by the same path as requests: a collector in the mesh gets them over mutual TLS. These
//! requests are not traced, and this side does not log them.

use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, TE};
use http::{HeaderName, HeaderValue, Method, Request, StatusCode, Uri};
use http_body_util::{BodyExt, Limited};
use isthmus_model::rules::http::RouteBackend;
use isthmus_model::rules::telemetry::Collector;
use isthmus_model::value::backoff::Backoff;
use isthmus_model::view::Extent;
use isthmus_model::view::Lookup;
use isthmus_wire::otlp::{ExportTraceServiceRequest, InstrumentationScope, Resource, ResourceSpans, ScopeSpans};
use prost::Message;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::data_plane::DataPlane;
use crate::http::replay::Replay;
use crate::http::{RequestBody, grpc};
use crate::observe::HOSTNAME;
use crate::observe::flow::grpc_status;
use crate::observe::trace::text_of;
use crate::pipeline::forward::OwnRequest;
use crate::pipeline::route::CalledPort;
use crate::upstream::application::Reuse;

const B3: HeaderName = HeaderName::from_static("b3");
/// The timeout of one export request. OpenTelemetry's exporters wait 10 s.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);
/// The maximum size of the collector's response body, in bytes.
const ANSWER_LEN_MAX: usize = 64 * 1024;
/// The backoff after a failed export.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(30));
/// The timeout for flushing the remaining spans at shutdown.
const LAST_WITHIN: Duration = Duration::from_secs(2);

/// Why a collector did not take spans.
enum SpanExportError {
    /// A temporary failure: the spans can be retried.
    Later(String),
    /// A permanent failure: the collector rejects their content.
    Never(String),
}

impl<E: ToString> From<E> for SpanExportError {
    fn from(error: E) -> Self {
        Self::Later(error.to_string())
    }
}

impl DataPlane {
    /// Sends spans to the collector until `ended`, and then flushes the remaining ones.
    pub async fn export_spans(&self, ended: impl Future<Output = ()>) {
        let spans = self.telemetry().spans();
        let mut batch = Vec::new();
        let mut pause = RETRY_BACKOFF.min;
        let exporting = async {
            loop {
                if batch.is_empty() {
                    batch = spans.batch().await;
                }
                match export_batch(self, &batch).await {
                    Ok(()) => pause = RETRY_BACKOFF.min,
                    Err(SpanExportError::Never(error)) => {
                        tracing::debug!(error, spans = batch.len(), "the collector refuses spans");
                        spans.refused(batch.len());
                    }
                    Err(SpanExportError::Later(error)) => {
                        tracing::debug!(error, spans = batch.len(), "the collector does not take spans");
                        sleep(pause).await;
                        pause = RETRY_BACKOFF.delay_after(pause);
                        continue;
                    }
                }
                batch.clear();
            }
        };
        tokio::select! {
            () = exporting => {}
            () = ended => {}
        }
        let last = async {
            while !batch.is_empty() || !spans.is_empty() {
                if batch.is_empty() {
                    batch = spans.take();
                }
                if export_batch(self, &batch).await.is_err() {
                    return;
                }
                batch.clear();
            }
        };
        let _ = timeout(LAST_WITHIN, last).await;
    }
}

/// Sends a batch of spans to the collector. Drops them if no collector is configured.
async fn export_batch(plane: &DataPlane, spans: &[Bytes]) -> Result<(), SpanExportError> {
    let settings = plane.telemetry().settings();
    let Some(tracing) = &settings.tracing else { return Ok(()) };
    let collector = &tracing.collector;
    let deadline = Instant::now() + ANSWER_WITHIN;
    let message = encode_spans(plane, spans);
    let (path, kind, body) = if collector.is_grpc {
        let path = "/opentelemetry.proto.collector.trace.v1.TraceService/Export";
        (path, "application/grpc", grpc::framed(&message))
    } else {
        ("/v1/traces", "application/x-protobuf", message)
    };
    let mut head = Request::new(RequestBody::empty());
    *head.method_mut() = Method::POST;
    *head.uri_mut() = Uri::from_static(path);
    let host = format!("{}:{}", collector.host, collector.port);
    head.headers_mut().insert(HOST, HeaderValue::try_from(host)?);
    head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(kind));
    // `b3: 0` stops the collector's sidecar from tracing this request, which would cause another export.
    head.headers_mut().insert(B3, HeaderValue::from_static("0"));
    if collector.is_grpc {
        head.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
    }
    let answered = timeout_at(deadline, send_to_collector(plane, collector, head, body, deadline)).await;
    answered.map_err(|_| SpanExportError::Later(format!("no answer within {ANSWER_WITHIN:?}")))?
}

fn encode_spans(plane: &DataPlane, spans: &[Bytes]) -> Bytes {
    let [app, namespace, version, cluster] = plane.observer().resource().unwrap_or_default();
    let region = plane.view().site.locality.region.clone();
    // Istio's default service name, which Kiali searches for.
    let name = format!("{app}.{namespace}");
    let attributes = [
        ("service.name", name.as_str()),
        ("service.version", &version),
        ("service.namespace", &namespace),
        ("k8s.cluster.name", &cluster),
        ("cloud.region", region.as_str()),
        // Kiali filters by these.
        ("hostname", &HOSTNAME),
        ("istio.cluster_id", &cluster),
        ("istio.namespace", &namespace),
        ("istio.canonical_service", &app),
        ("istio.canonical_revision", &version),
    ];
    let attributes = attributes.into_iter().filter(|(_, value)| !value.is_empty());
    let resource = Resource { attributes: attributes.map(|(key, value)| text_of(key, value)).collect() };
    let version = env!("CARGO_PKG_VERSION").to_owned();
    let scope = Some(InstrumentationScope { name: "isthmus".to_owned(), version });
    let scope_spans = vec![ScopeSpans { scope, spans: spans.iter().map(|span| span.to_vec()).collect() }];
    let resource_spans = vec![ResourceSpans { resource: Some(resource), scope_spans }];
    ExportTraceServiceRequest { resource_spans }.encode_to_vec().into()
}

async fn send_to_collector(
    plane: &DataPlane,
    collector: &Collector,
    head: Request<RequestBody>,
    body: Bytes,
    deadline: Instant,
) -> Result<(), SpanExportError> {
    let Collector { host, port, is_grpc } = collector;
    let body = Replay::Whole(body, None);
    let response = match plane.find_host(host, *port).await {
        Lookup::Service(service, port) => {
            let backend = RouteBackend::new(service.name.clone(), port.port, 1);
            let request = OwnRequest { head, body, is_http2: *is_grpc, client: None, ingress: None, deadline };
            let called = CalledPort { extent: Extent::Clusterset, port: port.port };
            Box::pin(request.send(plane, &backend, called)).await?
        }
        // The collector may be in the mesh, and must then not get spans in plaintext.
        Lookup::NotRequested(_) => return Err("the gateway does not say whether the collector is in the mesh".into()),
        _ => {
            let mut found = tokio::net::lookup_host((host.as_str(), *port)).await?;
            let address = found.next().ok_or("its name has no address")?;
            let request = || {
                let mut request = Request::new(body.lend());
                *request.method_mut() = head.method().clone();
                *request.uri_mut() = head.uri().clone();
                *request.headers_mut() = head.headers().clone();
                request
            };
            let sent = plane.application_pool().send(address, *is_grpc, Reuse::default(), &body, &request);
            Box::pin(sent).await?
        }
    };
    let (head, body) = response.into_parts();
    // The connection can be reused only after the whole body is read.
    let body = Limited::new(body, ANSWER_LEN_MAX).collect().await?;
    if head.status != StatusCode::OK {
        let reason = format!("it answered {}", head.status);
        // OTLP 1.x, "Retryable Response Codes".
        let is_later = matches!(head.status.as_u16(), 429 | 502 | 503 | 504);
        return Err(if is_later { SpanExportError::Later(reason) } else { SpanExportError::Never(reason) });
    }
    match grpc_status(&head.headers).or_else(|| body.trailers().and_then(grpc_status)) {
        None | Some(0) => Ok(()),
        Some(status) => {
            let reason = format!("it answered with gRPC status {status}");
            // CANCELLED, DEADLINE_EXCEEDED, RESOURCE_EXHAUSTED, ABORTED, OUT_OF_RANGE, UNAVAILABLE and DATA_LOSS.
            let is_later = matches!(status, 1 | 4 | 8 | 10 | 11 | 14 | 15);
            Err(if is_later { SpanExportError::Later(reason) } else { SpanExportError::Never(reason) })
        }
    }
}
