//! Serves HTTP/2 requests: those of one client, or those of many that a data plane forwards.

use std::future::{pending, poll_fn};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;

use bytes::Bytes;
use h2::server::{Builder, SendResponse};
use h2::{Reason, RecvStream};
use http::header::{CONTENT_LENGTH, DATE};
use http::{HeaderValue, Method, Request, Response};
use http_body::Body as _;
use tokio::time::{Instant, sleep, timeout_at};

use super::batch::BatchedStream;
use super::body::{Http2BodyReader, Http2BodyWriter};
use super::close::ClientClose;
use super::flow::SessionFlow;
use super::length::BodyLength;
use super::ping::Pinger;
use super::successor::SuccessorAcceptor;
use super::transport::Http2Transport;
use super::tunnel::Http2Tunnel;
use super::window::{Inflow, ReceiveWindows};
use super::writer::DataWriter;
use super::{authority, wear};
use crate::http::body::IncomingBody;
use crate::http::detached::{self, CLOSE_WITHIN, DELIVERY_WITHIN};
use crate::http::idle::watched;
use crate::http::interim::expects;
use crate::http::server::{
    Answering, FRAME_MAX, HEAD_WITHIN, HEADER_LIST_BYTES_MAX, Handler, IdleDeadline, PING_EVERY, PeerKind,
    RESETS_PENDING_MAX, RESETS_PROVOKED_MAX, RESETS_REMEMBERED_FOR, RESETS_REMEMBERED_MAX, SEND_BUFFER,
    SHARED_FRAME_MAX, SHARED_HEADER_LIST_BYTES_MAX, SHARED_RESETS_PENDING_MAX, SHARED_RESETS_PROVOKED_MAX,
    SHARED_SEND_BUFFER, SHARED_WINDOW, SINGLE_CLIENT_STREAMS_MAX, SMALL_FRAMES_BUDGET, STREAMS_MAX,
};
use crate::http::upgrade::UpgradeSender;
use crate::http::{Interims, RequestBody, date};
use crate::memory::OpenStream;
use crate::net::flow_control::CONNECTION_WINDOW;
use crate::net::socket::BoxedStream;
use crate::on_wake::OnWake;
use crate::workers;

/// The open streams of one client's connection.
struct ServerStreams {
    /// The time since the last stream ended.
    waiting: IdleDeadline,
    inflow: Arc<Inflow>,
    close: Arc<ClientClose>,
}

/// Counts a stream.
pub(super) struct OpenStreamGuard {
    streams: Arc<ServerStreams>,
    _memory: OpenStream,
}

impl Drop for OpenStreamGuard {
    fn drop(&mut self) {
        if self.streams.inflow.served_streams.fetch_sub(1, Ordering::AcqRel) == 1 {
            self.streams.waiting.begin();
        }
    }
}

impl ServerStreams {
    fn new(carries: PeerKind, successors: Option<&SuccessorAcceptor>) -> Arc<Self> {
        let flow = || Arc::new(SessionFlow::default().with_key(successors.map(|successors| successors.key)));
        let inflow = Inflow::new((carries == PeerKind::OtherCluster).then(flow));
        if let Some(successors) = successors {
            successors.register(&inflow);
        }
        Arc::new(Self { waiting: IdleDeadline::new(), inflow, close: Arc::default() })
    }

    fn add_stream(self: &Arc<Self>) -> OpenStreamGuard {
        self.inflow.served_streams.fetch_add(1, Ordering::AcqRel);
        OpenStreamGuard { streams: self.clone(), _memory: OpenStream::begin() }
    }

    /// Resolves when the client has had no stream for too long.
    async fn idle(self: Arc<Self>, carries: PeerKind) {
        if carries.is_session() {
            // Data planes end their sessions themselves.
            return pending().await;
        }
        loop {
            self.waiting.takes_too_long().await;
            if self.inflow.served_streams.load(Ordering::Acquire) == 0 {
                return;
            }
            sleep(HEAD_WITHIN).await;
        }
    }
}

fn error_resets_max(carries: PeerKind) -> usize {
    if carries.is_session() { SHARED_RESETS_PROVOKED_MAX } else { RESETS_PROVOKED_MAX }
}

fn builder(carries: PeerKind, windows: &ReceiveWindows) -> Builder {
    let is_shared = carries.is_session();
    let choose = |shared, own| if is_shared { shared } else { own };
    let choose_size = |shared: usize, own: usize| if is_shared { shared } else { own };
    let mut builder = Builder::new();
    builder
        .enable_connect_protocol()
        .max_concurrent_streams(if carries == PeerKind::SingleClient { SINGLE_CLIENT_STREAMS_MAX } else { STREAMS_MAX })
        .max_header_list_size(choose(SHARED_HEADER_LIST_BYTES_MAX, HEADER_LIST_BYTES_MAX))
        .max_concurrent_reset_streams(RESETS_REMEMBERED_MAX)
        .reset_stream_duration(RESETS_REMEMBERED_FOR)
        .max_pending_accept_reset_streams(choose_size(SHARED_RESETS_PENDING_MAX, RESETS_PENDING_MAX))
        .max_local_error_reset_streams(Some(error_resets_max(carries)))
        .initial_window_size(windows.stream_window())
        .initial_connection_window_size(windows.connection_window())
        .max_frame_size(choose(SHARED_FRAME_MAX, FRAME_MAX))
        .max_send_buffer_size(choose_size(SHARED_SEND_BUFFER, SEND_BUFFER));
    if !is_shared {
        // Otherwise half of the connection's window.
        builder.data_frame_budget(SMALL_FRAMES_BUDGET);
    }
    builder
}

/// Serves until the peer closes, a client has had no requests for [`HEAD_WITHIN`], or `drain` and all current requests
/// are answered. A [worn](wear) connection drains too. With `successors`, streams can move from and to the session.
pub(crate) async fn serve(
    io: BoxedStream,
    carries: PeerKind,
    successors: Option<Box<SuccessorAcceptor>>,
    drain: impl Future<Output = ()>,
    handle: Handler,
) {
    let streams = ServerStreams::new(carries, successors.as_deref());
    let mut idle = OnWake::new(streams.clone().idle(carries));
    let io = if carries.is_session() { io } else { streams.close.watch(io) };
    let io = if carries == PeerKind::SingleClient { authority::with_authority_repair(io) } else { io };
    let (io, worn) = wear::watch_server(io, error_resets_max(carries));
    let batched = BatchedStream::new(io);
    let (io, signs) = Http2Transport::new(Box::new(batched.clone()), carries.is_session(), streams.inflow.clone());
    let connection_window = if carries.is_session() { SHARED_WINDOW } else { CONNECTION_WINDOW };
    let mut windows = ReceiveWindows::new(streams.inflow.clone(), connection_window);
    let io = if carries == PeerKind::OtherCluster { io.with_lingering_close() } else { io };
    let opened = tokio::select! {
        opened = builder(carries, &windows).handshake::<_, Bytes>(io) => opened,
        () = &mut idle => return,
    };
    let mut connection = match opened {
        Ok(connection) => connection,
        Err(error) => return tracing::debug!(%error, "a client does not speak HTTP/2"),
    };
    streams.close.hold();
    let pinger = Pinger::new(connection.ping_pong(), signs, &streams.inflow);
    let mut silent = OnWake::new(pinger.ping_until_unresponsive(PING_EVERY, carries.liveness_timeout()));
    let mut drain = OnWake::new(async move {
        tokio::select! {
            biased;
            () = drain => {}
            () = worn.wait() => {}
        }
    });
    let mut is_draining = false;
    let mut was_idle = false;
    loop {
        let accepting = poll_fn(|cx| {
            let accepted = batched.in_one_batch(cx, |cx| connection.poll_accept(cx));
            if accepted.is_pending() {
                windows.adjust(cx, &mut connection);
                streams.close.release(cx);
            }
            accepted
        });
        let accepted = tokio::select! {
            biased;
            accepted = accepting => accepted,
            () = &mut drain, if !is_draining => {
                is_draining = true;
                connection.graceful_shutdown();
                continue;
            }
            () = &mut idle => {
                if was_idle {
                    // Only the ends of responses are left, which the client did not read.
                    return;
                }
                was_idle = true;
                connection.graceful_shutdown();
                // A stream that is opened meanwhile gets the full timeout.
                streams.waiting.begin();
                idle = OnWake::new(streams.clone().idle(carries));
                continue;
            }
            () = &mut silent => return tracing::debug!("an HTTP/2 client answers no pings"),
        };
        match accepted {
            Some(Ok((request, respond))) => {
                if let Some(successors) = successors.as_ref().filter(|_| SuccessorAcceptor::is_successor(&request)) {
                    successors.accept(request, respond, &streams.inflow, Arc::new(streams.add_stream()));
                    continue;
                }
                let (request, exchange) = ServerExchange::new(request, respond, &streams.inflow);
                let answering = handle(request);
                let answered = exchange.respond_when_ready(answering, streams.add_stream());
                match carries {
                    PeerKind::ExternalHosts(quiet) => workers::spawn(watched(quiet, answered)),
                    PeerKind::SingleClient | PeerKind::SameCluster | PeerKind::OtherCluster => workers::spawn(answered),
                }
            }
            Some(Err(error)) => return tracing::debug!(%error, "an HTTP/2 connection ended"),
            None => return,
        }
    }
}

/// A request that waits for its response.
struct ServerExchange {
    respond: SendResponse<Bytes>,
    /// For a CONNECT: the recipient of the tunnel, and the incoming stream.
    tunnel: Option<(UpgradeSender, RecvStream)>,
    is_head: bool,
    interims: Interims,
    accepted_at: Instant,
}

impl ServerExchange {
    fn new(
        request: Request<RecvStream>,
        respond: SendResponse<Bytes>,
        inflow: &Arc<Inflow>,
    ) -> (Request<RequestBody>, Self) {
        let (mut parts, incoming) = request.into_parts();
        let is_head = parts.method == Method::HEAD;
        let expects = expects(&parts.headers);
        let interims = Interims::default();
        let (body, tunnel) = if parts.method == Method::CONNECT {
            (RequestBody::empty(), Some((UpgradeSender::new(&mut parts.extensions), incoming)))
        } else if incoming.is_end_stream() {
            (RequestBody::empty(), None)
        } else {
            (RequestBody::new(IncomingBody::Http2(Http2BodyReader::new(incoming, &mut parts.headers, inflow))), None)
        };
        let body = body.with_interims(interims.clone(), expects);
        (Request::from_parts(parts, body), Self { respond, tunnel, is_head, interims, accepted_at: Instant::now() })
    }

    /// Marks a request as [`detached`] if the end of its stream says so. Returns the time until which it goes on.
    fn detach(&self, reset: Option<Reason>, close: &ClientClose) -> Option<Instant> {
        if reset == Some(detached::reset_code()) {
            self.interims.detach(Instant::now());
        }
        let is_prompt = close.at().is_some_and(|closed_at| closed_at <= self.accepted_at + CLOSE_WITHIN);
        let until = self.accepted_at + DELIVERY_WITHIN;
        (reset.is_none() && self.tunnel.is_none() && is_prompt).then(|| {
            self.interims.detach(until);
            until
        })
    }

    /// Sends the response when it is ready, unless the client resets the stream.
    async fn respond_when_ready(mut self, mut answering: Answering, open: OpenStreamGuard) {
        let answered = poll_fn(|cx| {
            // Check for a reset before handling the request: a delayed request may arrive together with its RST_STREAM,
            // after its client has already seen it fail.
            if let Poll::Ready(reset) = self.respond.poll_reset(cx) {
                return Poll::Ready(Err(reset.ok()));
            }
            let answer = answering.as_mut().poll(cx);
            for interim in self.interims.take() {
                if let Err(error) = self.respond.send_informational(interim) {
                    tracing::debug!(%error, "an interim response was not sent");
                }
            }
            answer.map(Ok)
        });
        let response = match answered.await {
            Ok(response) => response,
            Err(reset) => {
                if let Some(until) = self.detach(reset, &open.streams.close) {
                    let _ = Box::pin(timeout_at(until, answering)).await;
                }
                return;
            }
        };
        drop(answering);
        let (mut parts, body) = response.into_parts();
        parts.headers.entry(DATE).or_insert_with(date::now);
        let opens = parts.status.is_success();
        if let Some((switch, incoming)) = self.tunnel.take_if(|_| opens) {
            match self.respond.send_response(Response::from_parts(parts, ()), false) {
                Ok(stream) => {
                    let inflow = open.streams.inflow.clone();
                    switch.complete(Box::new(Http2Tunnel::new(stream, incoming, &inflow, Some(open))));
                }
                Err(error) => tracing::debug!(%error, "a CONNECT was not answered"),
            }
            return;
        }
        let is_over = self.is_head || body.is_end_stream();
        if let Some(length) = body.size_hint().exact().filter(|_| !body.is_end_stream()) {
            parts.headers.entry(CONTENT_LENGTH).or_insert_with(|| HeaderValue::from(length));
        }
        let inflow = &open.streams.inflow;
        let length = if is_over { BodyLength::Plain } else { BodyLength::send(&mut parts.headers, inflow) };
        let sent = match self.respond.send_response(Response::from_parts(parts, ()), is_over) {
            Ok(stream) if !is_over => {
                let mut sending = Http2BodyWriter::new(body, DataWriter::new(stream, inflow, length, None));
                poll_fn(|cx| sending.poll(cx)).await.map_err(|error| error.to_string())
            }
            Ok(_) => Ok(()),
            Err(error) => Err(error.to_string()),
        };
        if let Err(error) = sent {
            tracing::debug!(%error, "a response was not sent whole");
        }
        drop(open);
    }
}
