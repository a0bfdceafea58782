//! Copies of requests (`RequestMirror`). Their responses are dropped.

use std::net::IpAddr;
use std::time::Duration;

use http::HeaderMap;
use http_body_util::BodyExt;
use isthmus_model::rules::http::{RouteRule, WEIGHT_MAX};
use tokio::time::{Instant as Deadline, timeout_at};

use super::UpstreamRequest;
use super::own_request::OwnRequest;
use crate::data_plane::DataPlane;
use crate::http::RequestBody;
use crate::http::replay::Replay;
use crate::pipeline::route::CalledPort;

/// Timeout of a copy if the rule has none: Envoy's default for requests.
const TAKES_MAX: Duration = Duration::from_secs(15);

/// The extension that marks a request as a copy.
#[derive(Clone, Copy)]
pub(super) struct IsMirror;

/// Properties of the original request that its copies need.
pub(super) struct MirrorContext {
    /// The client's address; `None` for the sidecar's own workload.
    pub(super) client: Option<IpAddr>,
    pub(super) speaks_http2: bool,
    /// The headers of copies, if they differ from the request's.
    pub(super) headers: Option<Box<HeaderMap>>,
    pub(super) called: CalledPort,
}

/// Sends copies to the mirrors of a rule. Only requests whose body is buffered for retries are copied.
pub(super) fn send(plane: &DataPlane, rule: &RouteRule, origin: &MirrorContext, outgoing: &UpstreamRequest<'_>) {
    for mirror in &rule.mirrors {
        let is_meant = plane.balancer().random() % u64::from(WEIGHT_MAX) < u64::from(mirror.weight);
        let Replay::Whole(bytes, trailers) = &outgoing.body else { return };
        if !is_meant || outgoing.asks_for_protocol() {
            continue;
        }
        let Some(place) = plane.try_start_mirror() else { return };
        let mut head = outgoing.build_request().map(|_| RequestBody::empty());
        head.extensions_mut().insert(IsMirror);
        if let Some(headers) = &origin.headers {
            head.headers_mut().clone_from(headers);
        }
        let deadline = Deadline::now() + rule.timeout.unwrap_or(TAKES_MAX);
        let copy = OwnRequest {
            head,
            body: Replay::Whole(bytes.clone(), trailers.clone()),
            is_http2: origin.speaks_http2,
            client: origin.client,
            ingress: outgoing.ingress.clone(),
            deadline,
        };
        let plane = plane.clone();
        let mirror = mirror.clone();
        let called = origin.called;
        tokio::spawn(async move {
            match copy.send(&plane, &mirror, called).await {
                Ok(mut response) => {
                    // The body is drained, so that the application sees no reset and the connection can be reused.
                    let rest = async { while let Some(Ok(_)) = response.body_mut().frame().await {} };
                    let _ = timeout_at(deadline, rest).await;
                }
                Err(error) => tracing::debug!(%error, "a copy of a request was not answered"),
            }
            drop(place);
        });
    }
}
