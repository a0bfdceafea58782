//! Serves a client's connection as HTTP. Its requests enter the pipeline at the first stage, even inside a CONNECT
//! tunnel. This is the only call from a lower layer of the pipeline to a higher one.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, StatusCode};
use isthmus_model::service::Endpoint;
use tokio::time::timeout;

use super::classify::{DETECT_WITHIN, Detected, Detector};
use super::context::{ApplicationPort, Connection, ConnectionScope};
use super::run;
use crate::http::server::{Answering, DownstreamProtocol, HEAD_WITHIN, PING_ACK_TIMEOUT, PING_EVERY, serve_client};
use crate::http::{RequestBody, reply};
use crate::net::socket::{BoxedStream, ByteStream, Prefixed, set_user_timeout};

/// How long an HTTP/2 client may leave its connection unread: the same time that it has to answer a ping. A healthy
/// client keeps reading its connection even while its streams are blocked.
const HTTP2_UNREAD_TIMEOUT: Duration = Duration::from_secs(PING_EVERY.as_secs() + PING_ACK_TIMEOUT.as_secs());

/// The future that serves a connection. It is boxed because the pipeline calls itself to serve the traffic inside a
/// tunnel.
pub(crate) type ServeFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Connection {
    /// Awaits protocol detection, which lasts until either side sends data. The connection is marked as pending only
    /// for [`DETECT_WITHIN`], because a client may open connections long before it uses them.
    pub(crate) async fn while_detecting<T>(&self, detecting: impl Future<Output = T>) -> Option<T> {
        let mut detecting = pin!(detecting);
        match self.while_pending(timeout(DETECT_WITHIN, detecting.as_mut())).await? {
            Ok(detected) => Some(detected),
            Err(_) => Some(detecting.await),
        }
    }

    /// Serves a client that speaks HTTP, in whichever version.
    pub(crate) fn serve_http(self, stream: BoxedStream) -> ServeFuture {
        self.serve_negotiated(None, stream)
    }

    /// Serves an HTTP client. If ALPN `negotiated` a version, the client must speak it (RFC 7301 §3.2).
    pub(crate) fn serve_negotiated(
        self,
        negotiated: Option<DownstreamProtocol>,
        mut stream: BoxedStream,
    ) -> ServeFuture {
        Box::pin(async move {
            let Some(Detected { protocol, read, .. }) = self.detect_http_version(&mut stream).await else { return };
            if negotiated.is_none_or(|negotiated| negotiated == protocol) {
                self.serve(protocol, Prefixed::new(read, stream)).await;
            } else {
                tracing::debug!(?negotiated, ?protocol, "a client does not speak the protocol that it negotiated");
            }
        })
    }

    /// Reads from a client that is expected to speak HTTP, until its version is known. `None` if it sends nothing in
    /// time.
    pub(super) async fn detect_http_version(&self, stream: &mut BoxedStream) -> Option<Detected> {
        let mut detector = Detector::default();
        let read = self.while_pending(detector.read_http_version(stream, HEAD_WITHIN)).await?;
        read.inspect_err(|error| tracing::debug!(%error, "a connection closed before its first request")).ok()?;
        Some(detector.into_detected())
    }

    /// Serves the requests of a client that speaks `protocol`.
    pub(crate) fn serve(self, protocol: DownstreamProtocol, stream: Prefixed<BoxedStream>) -> ServeFuture {
        Box::pin(async move {
            if let Some(socket) = stream.socket().filter(|_| protocol == DownstreamProtocol::Http2) {
                set_user_timeout(socket, HTTP2_UNREAD_TIMEOUT);
            }
            let drain = self.life.drain.clone();
            let idle = self.listener.idle_timeout();
            let connection = Arc::new(self);
            let served = connection.clone();
            let can_serve = move || served.can_serve_while_draining();
            let handle = move |request| {
                if protocol == DownstreamProtocol::Http1 && connection.is_about_to_close() {
                    run_and_close(connection.clone(), request)
                } else {
                    run(connection.clone(), request)
                }
            };
            serve_client(stream, protocol, idle, &drain, can_serve, Arc::new(handle)).await;
        })
    }

    /// Whether the client should connect anew, to reach another gateway or instance. A pod's sidecar gets its signal
    /// only after the application has exited, so it goes by the workload's readiness.
    fn is_about_to_close(&self) -> bool {
        match &self.scope {
            ConnectionScope::Application(target) => !target.services.is_empty() && !self.is_in_service(target),
            _ => self.plane.is_shutdown_announced(),
        }
    }

    /// Whether a further request is likely to succeed. An application that is out of service may have exited.
    fn can_serve_while_draining(&self) -> bool {
        match &self.scope {
            ConnectionScope::Application(target) => self.is_in_service(target),
            _ => true,
        }
    }

    /// Whether the workload is healthy in any service of the `target` port.
    fn is_in_service(&self, target: &ApplicationPort) -> bool {
        let view = self.plane.view();
        let addresses = || std::iter::once(target.address).chain(target.other_address);
        let services = target.services.iter().filter_map(|name| view.services.get(name));
        let mut own = services.flat_map(|service| addresses().flat_map(|address| service.endpoints_at(address)));
        own.any(Endpoint::has_healthy_port)
    }
}

/// Answers an HTTP/1 request with `Connection: close`, unless the exchange needs the connection: for a tunnel, or for
/// the next step of a login such as NTLM.
fn run_and_close(connection: Arc<Connection>, request: Request<RequestBody>) -> Answering {
    let is_connect = request.method() == Method::CONNECT;
    let version = request.version();
    let answering = run(connection, request);
    Box::pin(async move {
        let mut response = answering.await;
        let continues = matches!(
            response.status(),
            StatusCode::SWITCHING_PROTOCOLS | StatusCode::UNAUTHORIZED | StatusCode::PROXY_AUTHENTICATION_REQUIRED
        );
        if !is_connect && !continues {
            reply::close_after(&mut response, version);
        }
        response
    })
}
