//! Sends concurrent requests on an HTTP/2 connection.

use std::future::poll_fn;
use std::mem::replace;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::Bytes;
use h2::client::{Builder, ResponseFuture, SendRequest};
use h2::{Reason, SendStream};
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Method, Request, Response};
use http_body::Body as _;

use super::batch::BatchedStream;
use super::body::{Http2BodyReader, Http2BodyWriter, Http2SendError};
use super::flow::SessionFlow;
use super::length::BodyLength;
use super::ping::Pinger;
use super::successor::MovableSession;
use super::transport::{Http2Transport, PeerLiveness};
use super::tunnel::Http2Tunnel;
use super::wear::{self, WornSignal};
use super::window::{Inflow, ReceiveWindows};
use super::writer::DataWriter;
use crate::http::body::{BodyError, IncomingBody};
use crate::http::interim::Hold;
use crate::http::server::{
    RESETS_REMEMBERED_FOR, RESETS_REMEMBERED_MAX, SHARED_HEADER_LIST_BYTES_MAX, SHARED_RESETS_PROVOKED_MAX,
    SHARED_SEND_BUFFER, SHARED_WINDOW,
};
use crate::http::unsent::{Rest, SendProgress, send_on};
use crate::http::upgrade::UpgradeSender;
use crate::http::{Body, Interims, detached};
use crate::net::socket::BoxedStream;

/// Why no response came.
#[derive(Debug)]
pub(crate) enum Http2RequestError {
    /// The peer has not processed the request.
    NotSent(h2::Error),
    /// The peer may have processed the request.
    Broken(h2::Error),
    /// The request broke off.
    Source(BodyError),
}

impl Http2RequestError {
    /// Whether the peer answered the preface with text, whose first letters read as the length of a huge frame.
    pub(crate) fn is_text(&self) -> bool {
        matches!(self, Self::NotSent(error) | Self::Broken(error) if error.is_library() && error.reason() == Some(Reason::FRAME_SIZE_ERROR))
    }

    fn new(error: h2::Error, was_sent: bool) -> Self {
        // RFC 9113 §8.7: a refused stream, and every stream above the last one of a GOAWAY, was not processed. A GOAWAY
        // that reports an error takes processed streams down with it.
        let was_refused = error.reason() == Some(Reason::REFUSED_STREAM);
        let was_late = error.is_go_away() && error.is_remote() && error.reason() == Some(Reason::NO_ERROR);
        if was_sent && !was_refused && !was_late { Self::Broken(error) } else { Self::NotSent(error) }
    }
}

/// A connection, which its task has to drive.
pub(crate) struct Http2ClientConnection {
    connection: h2::client::Connection<Http2Transport, Bytes>,
    batched: BatchedStream,
    windows: ReceiveWindows,
    liveness: Arc<PeerLiveness>,
    inflow: Arc<Inflow>,
}

impl Http2ClientConnection {
    /// Takes the connection's ping handle. The flow-control windows grow only while it sends pings.
    pub(crate) fn take_pinger(&mut self) -> Pinger {
        Pinger::new(self.connection.ping_pong(), self.liveness.clone(), &self.inflow)
    }

    /// Drives the connection until the last [`Sender`] is dropped and all streams have ended.
    pub(crate) async fn run(self) -> Result<(), h2::Error> {
        let Self { mut connection, batched, mut windows, .. } = self;
        let running = poll_fn(|cx| {
            let ended = batched.in_one_batch(cx, |cx| Pin::new(&mut connection).poll(cx));
            if ended.is_pending() {
                windows.adjust(cx, &mut connection);
            }
            ended
        });
        running.await
    }
}

/// The other end of a connection.
pub(crate) enum ServerKind {
    Application,
    /// A data plane of this cluster.
    SameCluster,
    /// A data plane of another cluster.
    OtherCluster(Arc<SessionFlow>),
}

/// Sends requests. Clones share the connection.
#[derive(Clone)]
pub(crate) struct Sender {
    requests: SendRequest<Bytes>,
    inflow: Arc<Inflow>,
    worn: WornSignal,
    is_session: bool,
}

impl Sender {
    /// Opens a connection. `configure` applies the settings that differ between callers.
    pub(crate) async fn open(
        io: BoxedStream,
        server: ServerKind,
        configure: impl FnOnce(&mut Builder),
    ) -> Result<(Self, Http2ClientConnection), h2::Error> {
        let (io, worn) = wear::watch_client(io);
        let is_session = !matches!(server, ServerKind::Application);
        let inflow = Inflow::new(if let ServerKind::OtherCluster(flow) = server { Some(flow) } else { None });
        let batched = BatchedStream::new(io);
        let (io, liveness) = Http2Transport::new(Box::new(batched.clone()), is_session, inflow.clone());
        let mut builder = Builder::new();
        let windows = ReceiveWindows::new(inflow.clone(), SHARED_WINDOW);
        builder
            .enable_push(false)
            .initial_window_size(windows.stream_window())
            .initial_connection_window_size(windows.connection_window())
            .max_header_list_size(SHARED_HEADER_LIST_BYTES_MAX)
            .max_concurrent_reset_streams(RESETS_REMEMBERED_MAX)
            .reset_stream_duration(RESETS_REMEMBERED_FOR)
            .max_local_error_reset_streams(Some(SHARED_RESETS_PROVOKED_MAX))
            .max_send_buffer_size(SHARED_SEND_BUFFER);
        configure(&mut builder);
        let (requests, connection) = builder.handshake(io).await?;
        Ok((
            Self { requests, inflow: inflow.clone(), worn, is_session },
            Http2ClientConnection { connection, batched, windows, liveness, inflow },
        ))
    }

    /// Whether the connection takes further requests. A [worn](wear) one only finishes its streams.
    pub(crate) fn is_open(&mut self) -> bool {
        !self.worn.initialized()
            && matches!(self.requests.poll_ready(&mut Context::from_waker(Waker::noop())), Poll::Ready(Ok(())))
    }

    /// The number of concurrent requests that the peer allows, as far as it has announced it.
    pub(crate) fn streams_max(&self) -> usize {
        self.requests.current_max_send_streams()
    }

    /// Returns the handle that moves the session's transfers, if its peer supports that.
    pub(crate) fn movable(&self) -> Option<MovableSession> {
        Some(MovableSession { inflow: self.inflow.clone(), transfers: self.inflow.transfers()?.clone() })
    }

    pub(super) fn into_parts(self) -> (SendRequest<Bytes>, Arc<Inflow>) {
        (self.requests, self.inflow)
    }

    /// Sends a request. Above the peer's stream limit, it is queued.
    pub(crate) fn send(mut self, request: Request<Body>) -> Result<ClientExchange, Http2RequestError> {
        let (mut parts, body) = request.into_parts();
        let is_over = body.is_end_stream();
        // Methods that usually have a body state that it is empty (RFC 9110 §8.6).
        let has_length = !is_over || matches!(parts.method, Method::POST | Method::PUT | Method::PATCH);
        if let Some(length) = body.size_hint().exact().filter(|_| has_length) {
            parts.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
        }
        let hold = Hold::new(&mut parts.headers, body.expects_continue());
        let is_connect = parts.method == Method::CONNECT;
        let interims = body.interims();
        let length = if is_over { BodyLength::Plain } else { BodyLength::send(&mut parts.headers, &self.inflow) };
        let sent = self.requests.send_request(Request::from_parts(parts, ()), is_over && !is_connect);
        let (response, stream) = sent.map_err(Http2RequestError::NotSent)?;
        let outgoing = match is_over {
            _ if is_connect => PendingBody::Tunnel(stream),
            true => PendingBody::Sent(stream),
            false => {
                let meter = self.inflow.meter(body.size_hint().exact());
                let stream = DataWriter::new(stream, &self.inflow, length, meter);
                PendingBody::Body(Box::new(Http2BodyWriter::new(body, stream)))
            }
        };
        let is_queued = self.requests.poll_ready(&mut Context::from_waker(Waker::noop())).is_pending();
        Ok(ClientExchange {
            response,
            outgoing,
            queued: is_queued.then_some(self.requests),
            hold,
            interims,
            inflow: self.inflow,
            is_session: self.is_session,
        })
    }
}

/// The unsent part of a request.
enum PendingBody {
    Nothing,
    /// Nothing is left to send, but the stream may have to be reset.
    Sent(SendStream<Bytes>),
    Body(Box<Http2BodyWriter>),
    Tunnel(SendStream<Bytes>),
}

/// A request that was sent. Dropping it cancels the stream.
pub(crate) struct ClientExchange {
    response: ResponseFuture,
    outgoing: PendingBody,
    /// Set until the peer's limit allows the request's stream.
    queued: Option<SendRequest<Bytes>>,
    hold: Hold,
    interims: Option<Interims>,
    inflow: Arc<Inflow>,
    is_session: bool,
}

impl Drop for ClientExchange {
    /// Tells the called data plane that the client of a [`detached`] request has not given up.
    fn drop(&mut self) {
        if let PendingBody::Sent(stream) = &mut self.outgoing
            && self.is_session
            && self.queued.is_none()
            && self.interims.as_ref().is_some_and(|interims| interims.detached_until().is_some())
        {
            stream.send_reset(detached::reset_code());
        }
    }
}

impl Future for ClientExchange {
    type Output = Result<Response<Body>, Http2RequestError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let Self { response, outgoing, queued, hold, interims, inflow, .. } = &mut *self;
        // If the connection takes no more requests, this one may be on it nevertheless.
        queued.take_if(|sender| sender.poll_ready(cx).is_ready());
        let has_come = loop {
            match response.poll_informational(cx) {
                Poll::Ready(Some(Ok(interim))) => hold.hear(interim, interims.as_ref()),
                Poll::Ready(None | Some(Err(_))) => break true,
                Poll::Pending => break false,
            }
        };
        // While the request is queued its body stays unread, so that another connection can still take it.
        if queued.is_none()
            && hold.is_over(cx)
            && let PendingBody::Body(sending) = outgoing
            && let Poll::Ready(sent) = sending.poll(cx)
        {
            if let PendingBody::Body(sending) = replace(outgoing, PendingBody::Nothing)
                && sent.is_ok()
            {
                *outgoing = PendingBody::Sent(sending.into_stream());
            }
            match sent {
                Ok(()) => {}
                Err(Http2SendError::Source(error)) => return Poll::Ready(Err(Http2RequestError::Source(error))),
                // The response, if there is one, gives the reason.
                Err(error) => tracing::debug!(%error, "a request was not sent whole"),
            }
        }
        if !has_come {
            return Poll::Pending;
        }
        let response =
            ready!(Pin::new(response).poll(cx)).map_err(|error| Http2RequestError::new(error, queued.is_none()))?;
        let (mut parts, incoming) = response.into_parts();
        let answering = match replace(outgoing, PendingBody::Nothing) {
            PendingBody::Tunnel(stream) if parts.status.is_success() => {
                UpgradeSender::new(&mut parts.extensions)
                    .complete(Box::new(Http2Tunnel::new(stream, incoming, inflow, None)));
                return Poll::Ready(Ok(Response::from_parts(parts, Body::empty())));
            }
            PendingBody::Body(sending) if !hold.is_on() => Some(send_on(sending)),
            PendingBody::Body(_) | PendingBody::Tunnel(_) | PendingBody::Sent(_) | PendingBody::Nothing => None,
        };
        let body = Body::streamed(IncomingBody::Http2(Http2BodyReader::new(incoming, &mut parts.headers, inflow)));
        let body = if let Some(answering) = answering { body.hold_until_end(answering) } else { body };
        Poll::Ready(Ok(Response::from_parts(parts, body)))
    }
}

impl Rest for Box<Http2BodyWriter> {
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.poll(cx).map(|sent| {
            if let Err(error) = sent {
                tracing::debug!(%error, "the rest of a request was not sent");
            }
        })
    }

    fn progress(&self) -> SendProgress {
        Http2BodyWriter::progress(self)
    }
}
