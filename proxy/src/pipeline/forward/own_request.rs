//! Requests that a data plane originates: mirrored requests, calls to external services, and span exports.

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use http::{HeaderValue, Request, Response};
use isthmus_model::rules::http::{Retry, RouteBackend};
use parking_lot::Mutex;
use tokio::time::Instant as Deadline;

use super::outgoing::speaks_http2;
use super::{UpstreamRequest, send_with_retries};
use crate::data_plane::DataPlane;
use crate::http::replay::Replay;
use crate::http::{Body, RequestBody};
use crate::pipeline::context::{Error, RequestPeer, ServiceDestination, is_dry_run};
use crate::pipeline::route;
use crate::pipeline::route::CalledPort;

/// The retry policy of these requests: one that was delivered is not retried.
const ONCE: Retry = Retry { attempts: 0, codes: Vec::new(), grpc_codes: Vec::new(), pause: Duration::ZERO };

/// A request that this data plane originates. Its head must have `Host`.
pub(crate) struct OwnRequest {
    pub(crate) head: Request<RequestBody>,
    pub(crate) body: Replay,
    /// Whether the application gets HTTP/2 if its port declares no protocol.
    pub(crate) is_http2: bool,
    /// The client on whose behalf the request is sent; `None` for the sidecar's own workload.
    pub(crate) client: Option<IpAddr>,
    /// Set when mirroring a request that came through the ingress.
    pub(crate) ingress: Option<HeaderValue>,
    /// The deadline for the response to begin.
    pub(crate) deadline: Deadline,
}

impl OwnRequest {
    /// Resolves `backend`, and sends the request there.
    pub(crate) async fn send(
        self,
        plane: &DataPlane,
        backend: &RouteBackend,
        called: CalledPort,
    ) -> Result<Response<Body>, Error> {
        let destination = route::for_requests(plane, backend, called).await?;
        self.send_to(plane, &destination, &mut RequestPeer::default()).await
    }

    /// Sends the request to a resolved destination, and records the responder in `other`.
    pub(crate) async fn send_to(
        self,
        plane: &DataPlane,
        destination: &ServiceDestination,
        other: &mut RequestPeer,
    ) -> Result<Response<Body>, Error> {
        let Self { head, body, is_http2, client, ingress, deadline } = self;
        let outgoing = UpstreamRequest {
            head: &head,
            body,
            watched_upload: None,
            interims: None,
            is_http2: speaks_http2(destination.port.protocol, is_http2, head.headers()),
            prefers_http2: is_http2,
            private: None,
            deadline: Some(deadline),
            attempt_timeout: None,
            retry: Some(&ONCE),
            is_counted: false,
            client: None,
            client_address: client.filter(|_| is_dry_run(&head)),
            ingress,
            certificate: None,
            authorizers: None,
            is_sent: AtomicBool::new(false),
            trace: None,
            span: AtomicU64::new(0),
            failure: Mutex::default(),
        };
        // As in Envoy, such requests are not in the caller's metrics.
        send_with_retries(plane, client, destination, &outgoing, None, other).await
    }
}
