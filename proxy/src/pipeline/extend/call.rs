//! HTTP and gRPC calls that plug-ins make. They reach services as the workload's requests do, but skip plug-ins and
//! routes.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{CONTENT_TYPE, HOST, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};
use http_body_util::{BodyExt, Limited};
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http::RouteBackend;
use isthmus_model::rules::plugin::Plugin;
use isthmus_model::view::View;
use isthmus_wire::plugin::to_plugin::Message as ToPlugin;
use isthmus_wire::plugin::{Answer, Call};
use tokio::time::{Instant, timeout_at};
use tower::BoxError;

use super::head;
use crate::data_plane::DataPlane;
use crate::http::replay::Replay;
use crate::http::{RequestBody, grpc};
use crate::pipeline::forward::OwnRequest;
use crate::pipeline::resolve::destination_of_host;
use crate::pipeline::route::CalledPort;
use crate::plugins::link::PluginLink;
use crate::plugins::{Launcher, Modules};

/// The maximum size of a response body, in bytes.
const ANSWER_LEN_MAX: usize = 1024 * 1024;

impl DataPlane {
    /// Runs the plug-ins that `wanted` selects from the view, until the view's sender is dropped. Each plug-in's
    /// process may use `memory_max` bytes.
    pub async fn run_plugins(
        &self,
        modules: Arc<dyn Modules>,
        memory_max: u64,
        wanted: impl Fn(&View) -> Vec<(NamespacedName, Arc<Plugin>)>,
    ) {
        let plane = self.clone();
        let make_call = Arc::new(move |link, stream, request| {
            drop(tokio::spawn(call_for_plugin(plane.clone(), link, stream, request)))
        });
        let launcher = Launcher { plugins: self.plugins().clone(), modules, memory_max, make_call };
        launcher.run(self.watch_view(), wanted).await;
    }
}

/// Sends a plug-in's request, and passes the answer to the plug-in.
async fn call_for_plugin(plane: DataPlane, link: Arc<PluginLink>, stream: u32, call: Call) {
    let deadline = Instant::now() + Duration::from_millis(call.timeout.into());
    let number = call.call;
    let upstream = call.upstream.clone();
    let answered = timeout_at(deadline, Box::pin(send_plugin_call(&plane, call, deadline))).await;
    let answer =
        answered.unwrap_or_else(|_| Err("no answer within the timeout of the call".into())).unwrap_or_else(|reason| {
            tracing::debug!(upstream, %reason, "a plug-in's call failed");
            Answer::default()
        });
    link.send(stream, ToPlugin::Answer(Answer { call: number, ..answer }));
}

/// Parses a plug-in's upstream: an Istio cluster name such as `outbound|80||reviews.shop.svc.cluster.local`, or
/// `host:port`. The default port is 80.
fn parse_upstream(upstream: &str) -> Option<(&str, u16)> {
    let parts: Vec<&str> = upstream.split('|').collect();
    match parts.as_slice() {
        ["outbound", port, "", host] => Some((host, port.parse().ok()?)),
        [whole] => match whole.split_once(':') {
            Some((host, port)) => Some((host, port.parse().ok()?)),
            None => Some((whole, 80)),
        },
        _ => None,
    }
}

async fn send_plugin_call(plane: &DataPlane, call: Call, deadline: Instant) -> Result<Answer, BoxError> {
    let (host, port) = parse_upstream(&call.upstream)
        .ok_or("the upstream must be host:port or an Istio cluster name without a subset")?;
    let found = destination_of_host(plane, plane.find_host(host, port).await, host, port)?;
    let mut request = Request::new(RequestBody::empty());
    request.headers_mut().insert(HOST, HeaderValue::from_str(host)?);
    for (name, value) in head::decode_pairs(&call.headers) {
        let bad = |_| format!("the header {} has an invalid value", String::from_utf8_lossy(name));
        match name {
            b":path" => *request.uri_mut() = PathAndQuery::try_from(value).map(Uri::from)?,
            b":method" => *request.method_mut() = Method::from_bytes(value)?,
            b":authority" => drop(request.headers_mut().insert(HOST, HeaderValue::from_bytes(value).map_err(bad)?)),
            _ => {}
        }
    }
    head::add_headers(request.headers_mut(), &call.headers);
    let mut body = call.body;
    if call.is_grpc {
        *request.method_mut() = Method::POST;
        *request.version_mut() = Version::HTTP_2;
        request.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        request.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        body = grpc::framed(&body);
    }
    let mut trailers = HeaderMap::new();
    head::add_headers(&mut trailers, &call.trailers);
    let body = Replay::Whole(body, Some(Box::new(trailers)).filter(|trailers| !trailers.is_empty()));
    let backend = RouteBackend::new(found.service.name.clone(), port, 1);
    let called = CalledPort { extent: found.extent, port };
    let request = OwnRequest { head: request, body, is_http2: call.is_grpc, client: None, ingress: None, deadline };
    let response = request.send(plane, &backend, called).await?;
    let (parts, body) = response.into_parts();
    // The connection can be reused only after the whole body is read.
    let body = Limited::new(body, ANSWER_LEN_MAX).collect().await?;
    let trailers = body.trailers().map(head::of_trailers).unwrap_or_default();
    let mut body: Bytes = body.to_bytes();
    if call.is_grpc {
        body = grpc::message(&body).unwrap_or_default();
    }
    Ok(Answer { call: 0, headers: head::of_response(&parts), body, trailers })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn upstreams_are_named_as_in_istio_or_by_host_and_port() {
        for (upstream, expected) in [
            ("outbound|9080||authz.shop.svc.cluster.local", Some(("authz.shop.svc.cluster.local", 9080))),
            ("authz.shop.svc.clusterset.local:9080", Some(("authz.shop.svc.clusterset.local", 9080))),
            ("authz.shop", Some(("authz.shop", 80))),
            ("outbound|9080|v1|authz.shop.svc.cluster.local", None),
            ("authz:http", None),
        ] {
            assert_eq!(parse_upstream(upstream), expected, "{upstream}");
        }
    }
}
