//! External authorization (Envoy's `ext_authz`), by gRPC or HTTP.
//!
//! A check cannot change the caller's identity, the message framing or the path: policies have already been applied to
//! these.

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, COOKIE, HOST, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri, Version};
use http_body_util::{BodyExt, Limited};
use isthmus_model::rules::authorization::Permitted;
use isthmus_model::rules::http::RouteBackend;
use isthmus_model::rules::http::authorizer::{BodyCheck, CheckProtocol, ExternalAuthorizer, HttpCheck};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::view::Extent;
use isthmus_wire::ext_authz::{
    Address, AttributeContext, CheckRequest, CheckResponse, DeniedHttpResponse, HttpRequest, OkHttpResponse, Peer,
    SocketAddress,
};
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tower::BoxError;

use super::authorize::{ExtAuthzDecision, normalize_path};
use super::changes::{HeaderMutations, MutationKind, writable_name};
use super::context::{Connection, DownstreamPeer as PeerKind, Error, Exchange};
use super::forward::{CallAuthorizers, OwnRequest};
use super::route::CalledPort;
use crate::http::replay::Replay;
use crate::http::upgrade::original_method;
use crate::http::{Body, RequestBody, grpc};
use crate::observe::flow::DENIED;

/// The maximum size of a service's response body, in bytes.
const ANSWER_LEN_MAX: usize = 64 * 1024;
/// Envoy's header for whether the service gets only the beginning of a body.
const PARTIAL_BODY: HeaderName = HeaderName::from_static("x-envoy-auth-partial-body");

/// [`call_authorizers`], for the policies of an instance that only `forward` picks.
pub(super) const CALL_AUTHORIZERS: CallAuthorizers =
    |connection, authorizers, exchange| Box::pin(call_authorizers(connection, authorizers, exchange));

/// Calls the authorizers in order, until one refuses the request. Applies their header changes to the request.
pub(super) async fn call_authorizers(
    connection: &Connection,
    authorizers: &[Arc<ExternalAuthorizer>],
    exchange: &mut Exchange,
) -> Result<ExtAuthzDecision, Error> {
    let mut added = HeaderMap::new();
    for authorizer in authorizers {
        let body = match &authorizer.body {
            Some(check) => Some(read_checked_body(check, exchange.request.body_mut()).await?),
            None => None,
        };
        let deadline = Instant::now() + authorizer.timeout;
        let check = ExtAuthzCheck { connection, authorizer, exchange, body, deadline };
        let answer = match timeout_at(deadline, check.send()).await {
            Ok(Ok(answer)) => answer,
            failed => {
                let reason = match failed {
                    Ok(Err(error)) => error.to_string(),
                    _ => format!("no answer within {:?}", authorizer.timeout),
                };
                let service = &authorizer.service;
                tracing::debug!(%service, reason, passes = authorizer.fail_open, "a service did not decide about a request");
                if authorizer.fail_open {
                    continue;
                }
                let status = StatusCode::from_u16(authorizer.status_on_error).unwrap_or(StatusCode::FORBIDDEN);
                let reason = format!("{service}, which decides about this request, does not answer");
                return Err(Error { flag: DENIED, ..Error::new(status, reason) });
            }
        };
        match answer {
            ExtAuthzResponse::Refuses(response) => return Ok(ExtAuthzDecision::Refused(response)),
            ExtAuthzResponse::Admits { request, response } => {
                request.apply(exchange.request.headers_mut());
                response.apply(&mut added);
            }
        }
    }
    Ok(ExtAuthzDecision::Admitted(added))
}

/// The part of a request's body that is sent to a service.
struct CheckedBody {
    bytes: Bytes,
    is_whole: bool,
    /// Whether a gRPC service gets the body in `raw_body`, rather than as UTF-8 text.
    as_bytes: bool,
}

impl CheckedBody {
    /// The value of [`PARTIAL_BODY`].
    fn partial_body_value(&self) -> &'static str {
        if self.is_whole { "false" } else { "true" }
    }
}

async fn read_checked_body(check: &BodyCheck, body: &mut RequestBody) -> Result<CheckedBody, Error> {
    let &BodyCheck { max_len, allow_partial, as_bytes } = check;
    let (bytes, is_whole) = body.peek(max_len as usize, allow_partial).await?;
    if !is_whole && !allow_partial {
        let reason = format!("the service that decides about this request takes bodies of at most {max_len} bytes");
        return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason));
    }
    Ok(CheckedBody { bytes, is_whole, as_bytes })
}

/// Appends `added` to a response's headers.
pub(super) fn append_headers(headers: &mut HeaderMap, added: &HeaderMap) {
    for (name, value) in added {
        headers.append(name, value.clone());
    }
}

/// One service's answer.
enum ExtAuthzResponse {
    Admits { request: HeaderMutations, response: HeaderMutations },
    Refuses(Box<Response<Body>>),
}

struct ExtAuthzCheck<'a> {
    connection: &'a Connection,
    authorizer: &'a ExternalAuthorizer,
    exchange: &'a Exchange,
    body: Option<CheckedBody>,
    deadline: Instant,
}

impl ExtAuthzCheck<'_> {
    async fn send(&self) -> Result<ExtAuthzResponse, BoxError> {
        match &self.authorizer.protocol {
            CheckProtocol::Grpc => self.check_over_grpc().await,
            CheckProtocol::Http(check) => self.check_over_http(check).await,
        }
    }

    async fn send_check(
        &self,
        head: Request<RequestBody>,
        body: Bytes,
        is_http2: bool,
    ) -> Result<Response<Body>, BoxError> {
        let ExternalAuthorizer { service, port, .. } = self.authorizer;
        let backend = RouteBackend::new(service.clone(), *port, 1);
        let body = Replay::Whole(body, None);
        let request = OwnRequest { head, body, is_http2, client: None, ingress: None, deadline: self.deadline };
        let sent =
            request.send(&self.connection.plane, &backend, CalledPort { extent: Extent::Clusterset, port: *port });
        Ok(Box::pin(sent).await?)
    }

    fn target(&self) -> &str {
        self.exchange.request.uri().path_and_query().map_or("/", PathAndQuery::as_str)
    }

    async fn check_over_http(&self, check: &HttpCheck) -> Result<ExtAuthzResponse, BoxError> {
        let asked = &self.exchange.request;
        let target = PathAndQuery::try_from(format!("{}{}", check.path_prefix, self.target()));
        let mut head = Request::new(RequestBody::empty());
        *head.method_mut() = original_method(asked).clone();
        *head.uri_mut() = target.map(Uri::from)?;
        for (name, value) in asked.headers() {
            let is_sent = [HOST, AUTHORIZATION].contains(name) || is_listed(&check.from_request, name);
            if is_sent && *name != CONTENT_LENGTH {
                head.headers_mut().append(name, value.clone());
            }
        }
        for field in &check.added {
            let value = HeaderValue::from_bytes(field.value.as_bytes());
            if let (Some(name), Ok(value)) = (writable_name(&field.name), value) {
                head.headers_mut().insert(name, value);
            }
        }
        if let Some(body) = &self.body {
            head.headers_mut().insert(PARTIAL_BODY, HeaderValue::from_static(body.partial_body_value()));
        }
        let body = self.body.as_ref().map(|body| body.bytes.clone()).unwrap_or_default();
        let response = self.send_check(head, body, false).await?;
        let (head, body) = response.into_parts();
        let listed = |patterns: &[Pattern]| -> Vec<(HeaderName, HeaderValue)> {
            let headers = head.headers.iter().filter(|(name, _)| is_listed(patterns, name));
            headers.filter_map(|(name, value)| Some((writable_name(name.as_str())?, value.clone()))).collect()
        };
        // The connection can be reused only after the whole body is read.
        let body = Limited::new(body, ANSWER_LEN_MAX).collect().await;
        if head.status.is_server_error() {
            return Err(format!("the authorizer answered {}", head.status).into());
        }
        if head.status == StatusCode::OK {
            let changes = |change, patterns| HeaderMutations::for_each_header(change, listed(patterns));
            let request = changes(MutationKind::Set, &check.to_application);
            return Ok(ExtAuthzResponse::Admits {
                request,
                response: changes(MutationKind::Append, &check.to_admitted),
            });
        }
        let body = body?;
        let all = [Pattern::Any];
        let to_client = if check.to_refused.is_empty() { &all[..] } else { &check.to_refused };
        let always = ["location", "www-authenticate"].map(|name| Pattern::Exact(name.to_owned()));
        let to_client = [to_client, &always].concat();
        Ok(ExtAuthzResponse::Refuses(denial_response(head.status, listed(&to_client), body.to_bytes()).into()))
    }

    async fn check_over_grpc(&self) -> Result<ExtAuthzResponse, BoxError> {
        let request = CheckRequest { attributes: Some(self.attributes()) };
        let mut head = Request::new(RequestBody::empty());
        *head.method_mut() = Method::POST;
        *head.version_mut() = Version::HTTP_2;
        *head.uri_mut() = Uri::from_static("/envoy.service.auth.v3.Authorization/Check");
        let ExternalAuthorizer { service, port, .. } = self.authorizer;
        let host = HeaderValue::try_from(format!("{}:{port}", service.host()))?;
        head.headers_mut().insert(HOST, host);
        head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        head.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        let response = self.send_check(head, grpc::framed(&request.encode_to_vec()), true).await?;
        let status = response.headers().get("grpc-status").cloned();
        let body = Limited::new(response.into_body(), ANSWER_LEN_MAX).collect().await?;
        let status = status.or_else(|| body.trailers()?.get("grpc-status").cloned());
        let message = grpc::message(&body.to_bytes()).filter(|_| status.as_ref().is_none_or(|status| status == "0"));
        let message = message.ok_or_else(|| format!("the authorizer answered with the gRPC status {status:?}"))?;
        Ok(from_grpc_response(CheckResponse::decode(message)?))
    }

    fn attributes(&self) -> AttributeContext {
        let Self { connection, exchange, .. } = self;
        let plane = &connection.plane;
        let request = &exchange.request;
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let host = request.headers().get(HOST).map(text).unwrap_or_default();
        let scheme = connection.listener.scheme().text();
        let mut headers: HashMap<String, String> = [
            (":method", original_method(request).as_str()),
            (":path", self.target()),
            (":authority", &host),
            (":scheme", scheme),
        ]
        .map(|(name, value)| (name.to_owned(), value.to_owned()))
        .into();
        for (name, value) in request.headers().iter().filter(|(name, _)| **name != HOST) {
            headers
                .entry(name.as_str().to_owned())
                .and_modify(|known| {
                    // HTTP/2 clients may split cookies (RFC 9113 §8.2.3).
                    known.push_str(if name == COOKIE { "; " } else { "," });
                    known.push_str(&text(value));
                })
                .or_insert_with(|| text(value));
        }
        let mut body = String::new();
        let mut raw_body = Vec::new();
        if let Some(checked) = &self.body {
            headers.insert(PARTIAL_BODY.to_string(), checked.partial_body_value().to_owned());
            if checked.as_bytes {
                raw_body = checked.bytes.to_vec();
            } else {
                body = String::from_utf8_lossy(&checked.bytes).into_owned();
            }
        }
        let own = || plane.identity().id().map(|id| id.to_string()).unwrap_or_default();
        let (caller, called) = match (connection.caller(), &connection.peer) {
            (Some(caller), _) => (caller.to_string(), own()),
            // On the caller's side, the check comes from a route.
            (_, PeerKind::OwnWorkload) => (own(), String::new()),
            _ => (String::new(), own()),
        };
        let address = |address: std::net::IpAddr, port: u32| Address {
            socket_address: Some(SocketAddress { address: address.to_string(), port_value: port }),
        };
        AttributeContext {
            source: Some(Peer {
                address: connection.peer.remote_address().map(|ip| address(ip, 0)),
                principal: caller,
            }),
            destination: Some(Peer { address: None, principal: called }),
            request: Some(isthmus_wire::ext_authz::Request {
                http: Some(HttpRequest {
                    method: original_method(request).to_string(),
                    path: self.target().to_owned(),
                    host,
                    scheme: scheme.to_owned(),
                    size: request.headers().get(CONTENT_LENGTH).and_then(|size| text(size).parse().ok()).unwrap_or(-1),
                    protocol: format!("{:?}", request.version()),
                    headers,
                    body,
                    raw_body,
                }),
            }),
        }
    }
}

fn is_listed(patterns: &[Pattern], name: &HeaderName) -> bool {
    patterns.iter().any(|pattern| pattern.matches(name.as_str()))
}

fn from_grpc_response(response: CheckResponse) -> ExtAuthzResponse {
    let CheckResponse { status, denied_response, ok_response } = response;
    // Treat a missing status as OK, as Envoy does: protobuf may omit a status whose code is 0.
    if status.is_none_or(|status| status.code == 0) {
        let OkHttpResponse { headers, headers_to_remove, response_headers_to_add } = ok_response.unwrap_or_default();
        let request = HeaderMutations::from_options(headers).with_removed(&headers_to_remove);
        return ExtAuthzResponse::Admits {
            request,
            response: HeaderMutations::from_options(response_headers_to_add).for_later(),
        };
    }
    let DeniedHttpResponse { status, headers, body } = denied_response.unwrap_or_default();
    let status = status.and_then(|status| u16::try_from(status.code).ok()).filter(|code| (300..600).contains(code));
    let status = status.and_then(|code| StatusCode::from_u16(code).ok()).unwrap_or(StatusCode::FORBIDDEN);
    ExtAuthzResponse::Refuses(
        denial_response(status, HeaderMutations::from_options(headers).into_headers(), body.into()).into(),
    )
}

fn denial_response(status: StatusCode, headers: Vec<(HeaderName, HeaderValue)>, body: Bytes) -> Response<Body> {
    let mut response = Response::new(Body::whole(body));
    *response.status_mut() = status;
    for (name, value) in headers {
        response.headers_mut().append(name, value);
    }
    response
}

/// Sets the path to the form that was authorized, and runs the external authorization checks.
pub(super) async fn finish_authorization(
    connection: &Connection,
    permitted: Permitted,
    exchange: &mut Exchange,
) -> Result<ExtAuthzDecision, Error> {
    let checks = permitted.checks().to_vec();
    connection.plane.metrics().count_dry_run(&permitted);
    exchange.audited = permitted.audit_match().cloned();
    normalize_path(permitted, &mut exchange.request)?;
    match checks.as_slice() {
        [] => Ok(ExtAuthzDecision::Admitted(HeaderMap::new())),
        checks => Box::pin(call_authorizers(connection, checks, exchange)).await,
    }
}

#[cfg(test)]
mod tests {
    use isthmus_wire::ext_authz::{BoolValue, HeaderValue as Value, HeaderValueOption, HttpStatus, Status};

    use super::*;

    fn header(key: &str, value: &str, append: bool) -> HeaderValueOption {
        let header = Value { key: key.to_owned(), value: value.to_owned(), raw_value: Vec::new() };
        HeaderValueOption {
            header: Some(header),
            append: append.then_some(BoolValue { value: true }),
            append_action: 0,
        }
    }

    #[test]
    fn ext_authz_response_cannot_change_protected_headers() {
        let headers =
            ["x-user", "Host", ":path", "X-Forwarded-Client-Cert", "x-isthmus-authority", "Transfer-Encoding"];
        let ok = OkHttpResponse {
            headers: headers.iter().map(|name| header(name, "a", false)).chain([header("x-user", "b", true)]).collect(),
            headers_to_remove: vec!["host".to_owned(), "cookie".to_owned()],
            response_headers_to_add: vec![header("set-cookie", "a=1", false)],
        };
        let admitted = CheckResponse { status: Some(Status { code: 0 }), denied_response: None, ok_response: Some(ok) };
        let ExtAuthzResponse::Admits { request, response } = from_grpc_response(admitted) else {
            unreachable!("it admits")
        };
        let mut headers: HeaderMap = [(HOST, "shop"), (http::header::COOKIE, "b=2")]
            .map(|(name, value)| (name, HeaderValue::from_static(value)))
            .into_iter()
            .collect();
        request.apply(&mut headers);
        assert_eq!(headers.get_all("x-user").iter().collect::<Vec<_>>(), ["a", "b"]);
        assert_eq!((headers.len(), &headers[HOST]), (3, &HeaderValue::from_static("shop")));
        let mut applied = HeaderMap::new();
        response.apply(&mut applied);
        assert_eq!(applied.len(), 1);
    }

    #[test]
    fn only_a_non_zero_grpc_status_denies_the_request() {
        assert!(matches!(from_grpc_response(CheckResponse::default()), ExtAuthzResponse::Admits { .. }));
        for (response, expected) in [
            (CheckResponse { status: Some(Status { code: 7 }), ..CheckResponse::default() }, 403),
            (
                CheckResponse {
                    denied_response: Some(DeniedHttpResponse {
                        status: Some(HttpStatus { code: 302 }),
                        headers: vec![header("location", "https://idp.example", false)],
                        body: String::new(),
                    }),
                    status: Some(Status { code: 16 }),
                    ..CheckResponse::default()
                },
                302,
            ),
        ] {
            let ExtAuthzResponse::Refuses(response) = from_grpc_response(response) else { unreachable!("it refuses") };
            assert_eq!(response.status(), expected);
            assert_eq!(response.headers().contains_key("location"), expected == 302);
        }
    }
}
