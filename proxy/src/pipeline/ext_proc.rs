//! External processing (Envoy's `ext_proc`): sends requests and responses to services that may change them. Each
//! request has one gRPC stream per service, on which every message is answered.
//!
//! As with external authorization, a service cannot change the headers that data planes vouch for, or the path:
//! policies and routes have already been applied to these.

use std::pin::Pin;

use bytes::{Bytes, BytesMut};
use futures_util::stream;
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, TE};
use http::uri::PathAndQuery;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, response};
use http_body::Frame;
use http_body_util::{BodyExt, Limited};
use isthmus_model::rules::http::{Processed, Processor, RouteBackend};
use isthmus_model::view::Extent;
use isthmus_wire::ext_authz::HeaderValue as Header;
use isthmus_wire::ext_proc::body_mutation::Mutation;
use isthmus_wire::ext_proc::processing_request::Request as Sent;
use isthmus_wire::ext_proc::processing_response::Response as ResponseKind;
use isthmus_wire::ext_proc::{
    CommonResponse, HttpBody, HttpHeaders, ImmediateResponse, PartResponse, ProcessingRequest, ProcessingResponse,
    ResponseStatus,
};
use prost::Message;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::changes::{HeaderMutations, final_status};
use super::context::{Connection, Error, Exchange};
use super::forward::OwnRequest;
use super::respond::by_grpc;
use super::route::CalledPort;
use crate::http::body::Made;
use crate::http::replay::Replay;
use crate::http::upgrade::original_method;
use crate::http::{Body, RequestBody, grpc};

const GRPC_STATUS: &str = "grpc-status";
/// The maximum size of a body that is sent to a service, in bytes.
/// Envoy buffers 1 MiB (`per_connection_buffer_limit_bytes`).
const BODY_MAX: usize = 1024 * 1024;
/// The maximum size of a service's answer: a body of [`BODY_MAX`], plus room for growth and headers.
const ANSWER_MAX: usize = BODY_MAX + 128 * 1024;

type PendingResponse = Pin<Box<dyn Future<Output = Result<Response<Body>, Error>> + Send>>;

/// The services that have seen a request, and will see its response.
pub(super) struct Processing(Vec<ExtProcStream>);

/// One request's gRPC stream to one service.
struct ExtProcStream {
    processor: Processor,
    outbox: mpsc::Sender<Bytes>,
    /// The pending call, until the first answer.
    opening: Option<PendingResponse>,
    body: Body,
    input: BytesMut,
    /// Whether the service has ended the stream with status OK, so that later messages pass unchanged.
    is_over: bool,
}

/// A service's answer to a message.
enum ExtProcResponse {
    Change(CommonResponse),
    Reply(ImmediateResponse),
}

/// Sends a request to the processors. Returns a response if one of them answers the request itself.
pub(super) async fn process_request(
    connection: &Connection,
    processors: &[Processor],
    exchange: &mut Exchange,
) -> Result<(Processing, Option<Response<Body>>), Error> {
    let mut processing = Processing(Vec::new());
    for processor in processors {
        let mut stream = ExtProcStream::open(connection, processor)?;
        match stream.process_request(connection, exchange).await {
            Ok(None) => processing.0.push(stream),
            Ok(Some(reply)) => return Ok((processing, Some(reply))),
            Err(ExtProcError::Failed(reason)) => stream.handle_failure(&reason)?,
            Err(ExtProcError::Refused(error)) => return Err(error),
        }
    }
    Ok((processing, None))
}

impl Processing {
    /// Sends the response to the processors, in reverse order.
    pub(super) async fn process_response(mut self, mut response: Response<Body>) -> Result<Response<Body>, Error> {
        while let Some(mut stream) = self.0.pop() {
            let (mut parts, body) = response.into_parts();
            response = match stream.process_response(&mut parts, body).await {
                Ok(Ok(body)) => Response::from_parts(parts, body),
                Ok(Err(reply)) => reply,
                Err((ExtProcError::Failed(reason), body)) => {
                    stream.handle_failure(&reason)?;
                    Response::from_parts(parts, body)
                }
                Err((ExtProcError::Refused(error), _)) => return Err(error),
            };
        }
        Ok(response)
    }
}

/// Why there is no answer.
enum ExtProcError {
    /// The service failed to answer.
    Failed(String),
    /// The body cannot be sent to the service. `fail_open` does not apply.
    Refused(Error),
}

impl<E: ToString> From<E> for ExtProcError {
    fn from(error: E) -> Self {
        Self::Failed(error.to_string())
    }
}

impl ExtProcStream {
    fn open(connection: &Connection, processor: &Processor) -> Result<Self, Error> {
        let (outbox, messages) = mpsc::channel(1);
        let frames = stream::unfold(messages, |mut messages: mpsc::Receiver<Bytes>| async move {
            Some((Ok(Frame::data(messages.recv().await?)), messages))
        });
        let mut head = Request::new(RequestBody::empty());
        *head.method_mut() = Method::POST;
        *head.version_mut() = Version::HTTP_2;
        *head.uri_mut() = Uri::from_static("/envoy.service.ext_proc.v3.ExternalProcessor/Process");
        let host = HeaderValue::try_from(format!("{}:{}", processor.service.host(), processor.port));
        head.headers_mut().insert(HOST, host.map_err(Error::bad_request)?);
        head.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        head.headers_mut().insert(TE, HeaderValue::from_static("trailers"));
        let body = Replay::unbuffered(RequestBody::derived(Made::new(Box::pin(frames), None), None));
        let within = processor.timeout;
        let plane = connection.plane.clone();
        let port = processor.port;
        let backend = RouteBackend::new(processor.service.clone(), port, 1);
        let opening: PendingResponse = Box::pin(async move {
            // The deadline starts at the first poll, because a service may process only the response.
            let deadline = Instant::now() + within;
            let request = OwnRequest { head, body, is_http2: true, client: None, ingress: None, deadline };
            request.send(&plane, &backend, CalledPort { extent: Extent::Clusterset, port }).await
        });
        let processor = processor.clone();
        let body = Body::empty();
        let input = BytesMut::new();
        Ok(Self { processor, outbox, opening: Some(opening), body, input, is_over: false })
    }

    /// Handles a service's failure: returns an error unless the processor is `fail_open`.
    fn handle_failure(&self, reason: &str) -> Result<(), Error> {
        let Processor { service, fail_open, .. } = &self.processor;
        tracing::debug!(%service, reason, passes = fail_open, "the external processor failed on a request");
        if *fail_open {
            return Ok(());
        }
        // The status is 500, as in Envoy.
        Err(Error::new(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("{service}, which processes this request, failed: {reason}"),
        ))
    }

    async fn send_and_receive(&mut self, sent: Sent) -> Result<ExtProcResponse, ExtProcError> {
        if self.is_over {
            return Ok(ExtProcResponse::Change(CommonResponse::default()));
        }
        let message = ProcessingRequest { request: Some(sent) }.encode_to_vec();
        let within = self.processor.timeout;
        let asking = async {
            // Ignore a send error: if the processor has closed the stream, `receive_answer` reports it.
            let _ = self.outbox.send(grpc::framed(&message)).await;
            self.receive_answer().await
        };
        timeout(within, asking)
            .await
            .unwrap_or_else(|_| Err(ExtProcError::Failed(format!("no answer within {within:?}"))))
    }

    async fn receive_answer(&mut self) -> Result<ExtProcResponse, ExtProcError> {
        if let Some(opening) = self.opening.take() {
            let response = opening.await?;
            if response.headers().contains_key(GRPC_STATUS) {
                return self.handle_trailers(response.headers());
            }
            self.body = response.into_body();
        }
        let message = loop {
            if let Some(message) = grpc::next_message(&mut self.input, ANSWER_MAX)? {
                break message;
            }
            let frame = self.body.frame().await.ok_or("the processor ended the stream")??;
            match frame.into_data() {
                Ok(data) => self.input.extend_from_slice(&data),
                Err(last) => return self.handle_trailers(&last.into_trailers().unwrap_or_default()),
            }
        };
        let decoded = ProcessingResponse::decode(message)?.response.ok_or("its answer is empty")?;
        Ok(match decoded {
            ResponseKind::RequestHeaders(PartResponse { response })
            | ResponseKind::ResponseHeaders(PartResponse { response })
            | ResponseKind::RequestBody(PartResponse { response })
            | ResponseKind::ResponseBody(PartResponse { response }) => {
                ExtProcResponse::Change(response.unwrap_or_default())
            }
            ResponseKind::ImmediateResponse(reply) => ExtProcResponse::Reply(reply),
        })
    }

    fn handle_trailers(&mut self, trailers: &HeaderMap) -> Result<ExtProcResponse, ExtProcError> {
        let status = trailers.get(GRPC_STATUS);
        self.is_over = status.is_some_and(|status| status == "0");
        if self.is_over {
            return Ok(ExtProcResponse::Change(CommonResponse::default()));
        }
        Err(ExtProcError::Failed(format!("the processor ended the stream with gRPC status {status:?}")))
    }

    async fn process_request(
        &mut self,
        connection: &Connection,
        exchange: &mut Exchange,
    ) -> Result<Option<Response<Body>>, ExtProcError> {
        if self.processor.request == Processed::Nothing {
            return Ok(None);
        }
        let request = &mut exchange.request;
        let path = request.uri().path_and_query().map_or("/", PathAndQuery::as_str);
        let target = [
            (":method", original_method(request).as_str()),
            (":path", path),
            (":authority", request.headers().get(HOST).and_then(|host| host.to_str().ok()).unwrap_or_default()),
            (":scheme", connection.listener.scheme().text()),
        ];
        let sent = Sent::RequestHeaders(headers_message(&target, request.headers(), is_ended(request.body())));
        match self.send_and_receive(sent).await? {
            ExtProcResponse::Change(change) => {
                let replacement = replacement_body(&change).filter(|_| exchange.upgrade.is_none());
                change_headers(change, request.headers_mut());
                if let Some(body) = replacement {
                    replace_body(request, &body);
                    return Ok(None);
                }
            }
            ExtProcResponse::Reply(reply) => return Ok(Some(reply_of(reply))),
        }
        // The bytes after an upgrade request are not a body.
        if self.processor.request == Processed::Headers || is_ended(request.body()) || exchange.upgrade.is_some() {
            return Ok(None);
        }
        let (bytes, is_whole) =
            request.body_mut().peek(BODY_MAX, false).await.map_err(|error| ExtProcError::Refused(error.into()))?;
        if !is_whole {
            let reason = format!("a service processes this request, and takes bodies of at most {BODY_MAX} bytes");
            return Err(ExtProcError::Refused(Error::new(StatusCode::PAYLOAD_TOO_LARGE, reason)));
        }
        match self.send_and_receive(Sent::RequestBody(HttpBody { body: bytes.into(), end_of_stream: true })).await? {
            ExtProcResponse::Change(change) => {
                if let Some(body) = changed_body(&change) {
                    replace_body(request, &body);
                }
                change_headers(change, request.headers_mut());
                Ok(None)
            }
            ExtProcResponse::Reply(reply) => Ok(Some(reply_of(reply))),
        }
    }

    /// Returns the response's body, or a replacement response. An error carries the original body.
    async fn process_response(
        &mut self,
        parts: &mut response::Parts,
        body: Body,
    ) -> Result<Result<Body, Response<Body>>, (ExtProcError, Body)> {
        if self.processor.response == Processed::Nothing {
            return Ok(Ok(body));
        }
        let is_bare = is_ended(&body);
        let sent =
            Sent::ResponseHeaders(headers_message(&[(":status", parts.status.as_str())], &parts.headers, is_bare));
        match self.send_and_receive(sent).await {
            Ok(ExtProcResponse::Change(change)) => {
                let replacement = replacement_body(&change).filter(|_| parts.status != StatusCode::SWITCHING_PROTOCOLS);
                change_headers(change, &mut parts.headers);
                if let Some(body) = replacement {
                    parts.headers.remove(CONTENT_LENGTH);
                    return Ok(Ok(Body::whole(body.into())));
                }
            }
            Ok(ExtProcResponse::Reply(reply)) => return Ok(Err(reply_of(reply))),
            Err(fault) => return Err((fault, body)),
        }
        if self.processor.response == Processed::Headers || is_bare {
            return Ok(Ok(body));
        }
        let Ok(collected) = Limited::new(body, BODY_MAX).collect().await else {
            let reason =
                format!("the response broke off, or has more than the {BODY_MAX} bytes that a service processes");
            return Err((ExtProcError::Refused(Error::no_response(reason)), Body::empty()));
        };
        let trailers = collected.trailers().cloned().map(Box::new);
        let bytes = collected.to_bytes();
        let whole = |bytes| match trailers {
            Some(trailers) => Body::with_trailers(bytes, trailers),
            None => Body::whole(bytes),
        };
        match self.send_and_receive(Sent::ResponseBody(HttpBody { body: bytes.to_vec(), end_of_stream: true })).await {
            Ok(ExtProcResponse::Change(change)) => {
                let changed = changed_body(&change);
                if changed.is_some() {
                    parts.headers.remove(CONTENT_LENGTH);
                }
                let bytes = changed.map_or(bytes, Bytes::from);
                change_headers(change, &mut parts.headers);
                Ok(Ok(whole(bytes)))
            }
            Ok(ExtProcResponse::Reply(reply)) => Ok(Err(reply_of(reply))),
            Err(fault) => Err((fault, whole(bytes))),
        }
    }
}

fn is_ended(body: &impl http_body::Body) -> bool {
    body.is_end_stream()
}

fn headers_message(target: &[(&str, &str)], headers: &HeaderMap, end_of_stream: bool) -> HttpHeaders {
    let header =
        |name: &str, value: &[u8]| Header { key: name.to_owned(), value: String::new(), raw_value: value.to_vec() };
    let target = target.iter().map(|(name, value)| header(name, value.as_bytes()));
    let fields = headers.iter().filter(|(name, _)| **name != HOST);
    let fields = fields.map(|(name, value)| header(name.as_str(), value.as_bytes()));
    let headers = Some(isthmus_wire::ext_proc::HeaderMap { headers: target.chain(fields).collect() });
    HttpHeaders { headers, end_of_stream }
}

fn change_headers(change: CommonResponse, headers: &mut HeaderMap) {
    let mutation = change.header_mutation.unwrap_or_default();
    HeaderMutations::from_options(mutation.set_headers).with_removed(&mutation.remove_headers).apply(headers);
}

fn changed_body(change: &CommonResponse) -> Option<Vec<u8>> {
    match change.body_mutation.as_ref()?.mutation.as_ref()? {
        Mutation::Body(body) => Some(body.clone()),
        Mutation::ClearBody(is_cleared) => is_cleared.then(Vec::new),
    }
}

/// Returns the replacement body, if the answer to a headers message is `CONTINUE_AND_REPLACE`.
fn replacement_body(change: &CommonResponse) -> Option<Vec<u8>> {
    (change.status() == ResponseStatus::ContinueAndReplace).then(|| changed_body(change).unwrap_or_default())
}

fn replace_body(request: &mut Request<RequestBody>, body: &[u8]) {
    request.headers_mut().remove(CONTENT_LENGTH);
    let interims = request.body().interims();
    *request.body_mut() = RequestBody::whole(body, None, interims);
}

fn reply_of(reply: ImmediateResponse) -> Response<Body> {
    let status = reply.status.and_then(|status| final_status(u16::try_from(status.code).ok()?));
    let mut response = match reply.grpc_status {
        Some(status) => by_grpc(u8::try_from(status.status).unwrap_or(u8::MAX), &String::from_utf8_lossy(&reply.body)),
        None => {
            let mut response = Response::new(Body::whole(reply.body.into()));
            *response.status_mut() = status.unwrap_or_default();
            response
        }
    };
    for (name, value) in HeaderMutations::from_options(reply.headers.unwrap_or_default().set_headers).into_headers() {
        response.headers_mut().append(name, value);
    }
    response
}
