//! Serves a client's requests, one after the other, in one task.

use std::future::poll_fn;
use std::io::ErrorKind;
use std::mem::replace;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::header::{CONNECTION, CONTENT_LENGTH, DATE, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode, Version};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::body::{Coding, Http1BodyWriter, Http1SendError};
use super::channel::{BodyReadError, SharedChannel};
use super::departure::DepartureWatch;
use super::framing::{Framing, FramingError};
use super::head::{HeadError, HeadReader, RequestHead};
use super::write::{write_fields, write_status};
use crate::http::body::IncomingBody;
use crate::http::server::{Answering, IdleDeadline};
use crate::http::upgrade::UpgradeSender;
use crate::http::{Body, Interims, RequestBody, date, reply};
use crate::net::socket::{BoxedStream, Prefixed, deliver_on_close, reset_on_close};
use crate::net::tcp::TcpStream;
use crate::on_wake::OnWake;

/// How long a client may keep sending an unwanted body before its connection is closed: nginx's `lingering_time`.
const LINGER_WITHIN: Duration = Duration::from_secs(30);
/// How long it may pause meanwhile: nginx's `lingering_timeout`.
const LINGER_QUIET: Duration = Duration::from_secs(5);

/// Time limit for writing a refusal, and for shutting a connection down.
const CLOSE_WITHIN: Duration = Duration::from_secs(1);

/// How long an idle connection of a draining listener waits for one more request, whose response announces the close.
/// An unannounced close can cross a request, which few clients repeat. It is short because it delays the exit, and
/// because a stopping gateway's view no longer changes.
pub const LAST_REQUEST_WITHIN: Duration = Duration::from_secs(3);

const CLOSE: HeaderValue = HeaderValue::from_static("close");
const KEEP_ALIVE: HeaderValue = HeaderValue::from_static("keep-alive");

/// Closes the connection on drop, also for tasks that still read a body from it.
struct CloseOnDrop(SharedChannel);

impl Drop for CloseOnDrop {
    fn drop(&mut self) {
        self.0.lock().close();
    }
}

/// The outcome of waiting for a request.
enum NextRequest {
    Request(Box<RequestHead>),
    Refused(HeadError),
    /// The client has disconnected, or sent no request in time.
    End,
}

/// Serves until the client leaves. After `drain`, the next response is the last. An idle connection then waits for a
/// request only if `can_serve` says that it would succeed.
pub async fn serve(
    stream: Prefixed<BoxedStream>,
    drain: &CancellationToken,
    can_serve: impl FnOnce() -> bool,
    handle: impl Fn(Request<RequestBody>) -> Answering,
) {
    let channel = {
        let (read, stream) = stream.into_parts();
        SharedChannel::new(stream, &read)
    };
    let _closing = CloseOnDrop(channel.clone());
    let waiting = IdleDeadline::new();
    let mut late = OnWake::new(waiting.takes_too_long());
    // Polled only between requests, so the wait begins after a response that was under way.
    let mut closing = OnWake::new(async {
        drain.cancelled().await;
        if can_serve() {
            Box::pin(sleep(LAST_REQUEST_WITHIN)).await;
        }
    });
    let mut is_closing = false;
    let mut reader = HeadReader::default();
    let mut departure = DepartureWatch::default();
    loop {
        let next = poll_fn(|cx| {
            departure.rest();
            if Pin::new(&mut late).poll(cx).is_ready() {
                return Poll::Ready(NextRequest::End);
            }
            // The future must not be polled again once it is ready.
            is_closing = is_closing || Pin::new(&mut closing).poll(cx).is_ready();
            let next = poll_request(cx, &channel, &mut reader, is_closing);
            if next.is_pending() && reader.has_begun() {
                waiting.begin_head();
            }
            next
        });
        let head = match next.await {
            NextRequest::Request(head) => head,
            NextRequest::Refused(error) => return refuse(&channel, error).await,
            NextRequest::End => {
                return shut_down(&channel).await;
            }
        };
        waiting.end();
        if !answer(&channel, *head, &mut departure, drain, &handle).await {
            return;
        }
        waiting.begin();
    }
}

fn poll_request(
    cx: &mut Context<'_>,
    channel: &SharedChannel,
    reader: &mut HeadReader,
    is_closing: bool,
) -> Poll<NextRequest> {
    let mut channel = channel.lock();
    loop {
        match reader.request(&mut channel.input) {
            Ok(Some(head)) => return Poll::Ready(NextRequest::Request(Box::new(head))),
            Ok(None) => {}
            Err(error) => return Poll::Ready(NextRequest::Refused(error)),
        }
        if channel.input.is_empty() {
            channel.rest();
        }
        match channel.poll_fill(cx) {
            Poll::Ready(Ok(1..)) => {}
            Poll::Pending if !is_closing || !channel.input.is_empty() => return Poll::Pending,
            Poll::Ready(_) | Poll::Pending => return Poll::Ready(NextRequest::End),
        }
    }
}

/// Responds to an invalid request and closes, because the start of the next request is unknown.
async fn refuse(channel: &SharedChannel, error: HeadError) {
    tracing::debug!(%error, "a request is refused");
    let (mut parts, body) = reply::text(error.status(), &error.to_string()).into_parts();
    let coding = Coding::choose(&mut parts.headers, &body, false);
    parts.headers.insert(CONNECTION, CLOSE);
    write_head(channel, parts);
    let mut sending = Http1BodyWriter::new(body, coding);
    if let Ok(Ok(())) = timeout(CLOSE_WITHIN, poll_fn(|cx| sending.poll(cx, channel))).await {
        drop(channel.read_body(Framing::UntilClose));
        shut_down(channel).await;
        discard_request_body(channel).await;
    }
}

/// A request that waits for its response.
struct UnansweredRequest {
    answering: Answering,
    interims: Interims,
    version: Version,
    /// Whether the client waits for `100 Continue`. Without it, it may send either the body or another request.
    is_uninvited: bool,
    has_begun: bool,
}

impl UnansweredRequest {
    /// Passes on interim responses until the final one comes. Ready with `None` if the request is cancelled.
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        channel: &SharedChannel,
        departure: &mut DepartureWatch,
    ) -> Poll<Option<Response<Body>>> {
        // Checked first, because a task that is woken late could still send the request.
        if (!replace(&mut self.has_begun, true) && departure.poll_cancelled(cx, &mut channel.lock()).is_ready())
            || departure.detached_until().is_some_and(|until| until <= Instant::now())
        {
            return Poll::Ready(None);
        }
        // The first attempt may fail within this poll.
        if let Some(until) = departure.detached_until() {
            self.interims.detach(until);
        }
        let answer = self.answering.as_mut().poll(cx);
        let mut channel = channel.lock();
        // While the client is not reading, drop interim responses other than `100 Continue`.
        let is_blocked = channel.has_output();
        let is_passed = |status| self.version == Version::HTTP_11 && (!is_blocked || status == StatusCode::CONTINUE);
        for interim in self.interims.take().into_iter().filter(|interim| is_passed(interim.status())) {
            self.is_uninvited &= interim.status() != StatusCode::CONTINUE;
            write_status(interim.status(), interim.extensions(), channel.output());
            write_fields(interim.headers(), interim.extensions(), channel.output());
        }
        if answer.is_ready() {
            return answer.map(Some);
        }

        let has_failed = channel.has_output() && matches!(channel.poll_flush(cx), Poll::Ready(Err(_)));
        if has_failed && departure.detached_until().is_none() {
            return Poll::Ready(None);
        }
        let cancelled = departure.poll_cancelled(cx, &mut channel);
        if let Some(until) = departure.detached_until() {
            self.interims.detach(until);
        }
        cancelled.map(|()| None)
    }
}

/// Answers a request. Returns whether another one may follow.
async fn answer(
    channel: &SharedChannel,
    RequestHead { request, framing, persists, expects }: RequestHead,
    departure: &mut DepartureWatch,
    drain: &CancellationToken,
    handle: impl Fn(Request<RequestBody>) -> Answering,
) -> bool {
    let (mut parts, ()) = request.into_parts();
    let version = parts.version;
    let is_connect = parts.method == Method::CONNECT;
    let is_head = parts.method == Method::HEAD;
    let switch = (is_connect || parts.headers.contains_key(UPGRADE)).then(|| UpgradeSender::new(&mut parts.extensions));
    let body = if framing == Framing::NONE {
        RequestBody::empty()
    } else {
        RequestBody::new(IncomingBody::Http1(channel.read_body(framing)))
    };
    let interims = Interims::default();
    let body = body.with_interims(interims.clone(), expects);
    let answering = handle(Request::from_parts(parts, body));
    let mut pending = UnansweredRequest { answering, interims, version, is_uninvited: expects, has_begun: false };
    let Some(response) = poll_fn(|cx| pending.poll(cx, channel, departure)).await else { return false };
    let is_uninvited = pending.is_uninvited;
    drop(pending);
    let (mut parts, body) = response.into_parts();
    let status = parts.status;
    let switches = status == StatusCode::SWITCHING_PROTOCOLS || (is_connect && status.is_success());
    let coding = if switches || is_head || status == StatusCode::NOT_MODIFIED {
        Coding::None
    } else if status == StatusCode::NO_CONTENT {
        parts.headers.remove(CONTENT_LENGTH);
        Coding::None
    } else {
        Coding::choose(&mut parts.headers, &body, version == Version::HTTP_11)
    };
    let closes = is_uninvited || parts.headers.get(CONNECTION).is_some_and(|option| option == CLOSE);
    let persists = persists && !closes && coding != Coding::UntilClose && !drain.is_cancelled();
    if !switches && !persists {
        parts.headers.insert(CONNECTION, CLOSE);
    } else if !switches && version == Version::HTTP_10 {
        parts.headers.insert(CONNECTION, KEEP_ALIVE);
    }
    write_head(channel, parts);
    if let Err(error) = send_body(channel, body, coding, departure).await {
        tracing::debug!(%error, "a response was not sent whole");
        return false;
    }
    if switches {
        if let Some((switch, stream)) = switch.zip(channel.lock().take_stream()) {
            switch.complete(stream);
        }
        return false;
    }
    if !persists {
        shut_down(channel).await;
    }
    let has_read_body = channel.lock().has_read_body();
    (has_read_body || discard_request_body(channel).await) && persists
}

/// Shuts down the write direction, which sends `close_notify` in TLS.
async fn shut_down(channel: &SharedChannel) {
    let _ = timeout(CLOSE_WITHIN, poll_fn(|cx| channel.lock().poll_shutdown(cx))).await;
}

fn write_head(channel: &SharedChannel, mut parts: http::response::Parts) {
    parts.headers.entry(DATE).or_insert_with(date::now);
    let mut channel = channel.lock();
    write_status(parts.status, &parts.extensions, channel.output());
    write_fields(&parts.headers, &parts.extensions, channel.output());
}

/// Sends a response's body, unless the client disconnects. Meanwhile discards an abandoned request body, because a
/// client may read only after it has sent everything.
async fn send_body(
    channel: &SharedChannel,
    body: Body,
    coding: Coding,
    departure: &mut DepartureWatch,
) -> Result<(), Http1SendError> {
    // A client that has closed both directions answers the head with a reset. Until then, it may be reading.
    let is_half_closed =
        departure.detached_until().is_some() && channel.lock().socket().and_then(TcpStream::kernel_socket).is_some();
    // Without framing, only a TCP reset shows the client that the body is incomplete.
    let is_unframed = coding == Coding::UntilClose;
    if is_unframed {
        reset_on_close(channel.lock().socket());
    }
    let mut sending = Http1BodyWriter::new(body, coding);
    poll_fn(|cx| {
        let sent = sending.poll(cx, channel);
        if sent.is_pending() {
            let mut channel = channel.lock();
            let has_left = || Poll::Ready(Err(Http1SendError::Write(ErrorKind::ConnectionReset.into())));
            while !channel.has_read_body() {
                match ready!(channel.poll_discard(cx)) {
                    Ok(_) => {}
                    Err(BodyReadError::Io(_) | BodyReadError::Framing(FramingError::Truncated)) => return has_left(),
                    // The client may still read the response.
                    Err(BodyReadError::Framing(_)) => return Poll::Pending,
                }
            }
            ready!(if is_half_closed { channel.poll_broken(cx) } else { departure.poll_cancelled(cx, &mut channel) });
            return has_left();
        }
        sent
    })
    .await?;
    if is_unframed {
        deliver_on_close(channel.lock().socket());
    }
    Ok(())
}

/// Discards the rest of a request body: unread bytes would turn the close into a reset, and the client would lose the
/// response. Returns whether the body ended before the timeout.
async fn discard_request_body(channel: &SharedChannel) -> bool {
    // Another task may still be forwarding the body.
    poll_fn(|cx| channel.lock().poll_unread(cx)).await;
    let mut is_body = true;
    let discarding = async {
        loop {
            match timeout(LINGER_QUIET, poll_fn(|cx| channel.lock().poll_discard(cx))).await {
                Ok(Ok(true)) => {}
                Ok(Ok(false)) => return is_body,
                Ok(Err(BodyReadError::Framing(error))) if is_body && error != FramingError::Truncated => {
                    is_body = false;
                    drop(channel.read_body(Framing::UntilClose));
                }
                Ok(Err(_)) | Err(_) => return false,
            }
        }
    };
    timeout(LINGER_WITHIN, discarding).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex, split};

    use super::*;
    use crate::http::Body;

    /// A client whose every request is refused unread.
    fn refused() -> DuplexStream {
        let (client, server) = duplex(1024);
        tokio::spawn(async move {
            let refuse = |_: Request<RequestBody>| -> Answering { Box::pin(std::future::ready(refusal())) };
            let server: BoxedStream = Box::new(server);
            serve(Prefixed::new(Bytes::new(), server), &CancellationToken::new(), || true, refuse).await;
        });
        client
    }

    fn refusal() -> Response<Body> {
        reply::text(StatusCode::NOT_FOUND, "not here")
    }

    #[tokio::test(start_paused = true)]
    async fn a_draining_connection_waits_for_a_last_request_only_if_it_can_serve_it() {
        for (can_serve, expected) in [(true, LAST_REQUEST_WITHIN), (false, Duration::ZERO)] {
            let (_client, server) = duplex(1024);
            let server: BoxedStream = Box::new(server);
            let refuse = |_: Request<RequestBody>| -> Answering { Box::pin(std::future::ready(refusal())) };
            let drain = CancellationToken::new();
            drain.cancel();

            let start = Instant::now();
            serve(Prefixed::new(Bytes::new(), server), &drain, || can_serve, refuse).await;
            assert_eq!(start.elapsed(), expected);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unread_upload_ends_when_its_client_resets_and_not_before() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let mut client =
            tokio::net::TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        let server: BoxedStream =
            Box::new(crate::net::tcp::TcpStream::from(listener.accept().await.expect("accepted").0));
        let head = Bytes::from_static(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 65536\r\n\r\n");
        let hang = |request: Request<RequestBody>| -> Answering {
            Box::pin(async move {
                let _unread = request;
                std::future::pending().await
            })
        };
        let drain = CancellationToken::new();
        let mut serving = Box::pin(serve(Prefixed::new(head, server), &drain, || true, hang));
        client.write_all(&[0; 512]).await.expect("written");
        let minute = Duration::from_secs(60);
        assert!(tokio::time::timeout(minute, &mut serving).await.is_err());

        client.set_zero_linger().expect("set");
        drop(client);
        tokio::time::timeout(minute, serving).await.expect("the request is cancelled");
    }

    #[tokio::test(start_paused = true)]
    async fn early_response_drains_the_request_body_and_keeps_the_connection() {
        let mut client = refused();
        for _ in 0..2 {
            client.write_all(b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 65536\r\n\r\n").await.expect("written");
            // More than fits the buffers between the two: it is discarded.
            client.write_all(&[b'x'; 65_536]).await.expect("written");
            let mut answer = vec![0; 12];
            client.read_exact(&mut answer).await.expect("an answer");
            assert_eq!(answer, b"HTTP/1.1 404");
            while !answer.ends_with(b"not here\n") {
                answer.push(client.read_u8().await.expect("the rest"));
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn lingering_close_times_out_on_idle_or_endless_uploads() {
        for (pause, expected) in [(LINGER_QUIET * 2, LINGER_QUIET), (Duration::from_secs(1), LINGER_WITHIN)] {
            let (mut read, mut write) = split(refused());
            let sending = async {
                let head = b"POST / HTTP/1.1\r\nHost: a\r\nContent-Length: 1000000000\r\n\r\n";
                write.write_all(head).await.expect("written");
                while write.write_all(b"x").await.is_ok() {
                    tokio::time::sleep(pause).await;
                }
            };
            let mut answer = String::new();
            let start = Instant::now();
            tokio::select! {
                read = read.read_to_string(&mut answer) => { read.expect("an end"); }
                () = sending => {}
            }
            assert!(answer.starts_with("HTTP/1.1 404") && answer.ends_with("not here\n"), "{answer}");
            assert_eq!(start.elapsed().as_secs(), expected.as_secs(), "{pause:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refused_client_that_expects_100_continue_is_closed_at_once() {
        let mut client = refused();
        let head = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n";
        client.write_all(head).await.expect("written");
        let start = Instant::now();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("an end");
        assert!(answer.starts_with("HTTP/1.1 404"), "{answer}");
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test]
    async fn no_100_continue_is_sent_within_a_response() {
        let (mut client, server) = duplex(1024);
        let long = "x".repeat(16 * 1024);
        let answer = long.clone();
        tokio::spawn(async move {
            let refuse = |_: Request<RequestBody>| -> Answering {
                Box::pin(std::future::ready(reply::text(StatusCode::FORBIDDEN, &answer)))
            };
            let server: BoxedStream = Box::new(server);
            serve(Prefixed::new(Bytes::new(), server), &CancellationToken::new(), || true, refuse).await;
        });
        let head = b"POST / HTTP/1.1\r\nHost: a\r\nExpect: 100-continue\r\nContent-Length: 9\r\n\r\n";
        client.write_all(head).await.expect("written");
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.expect("an end");
        let (head, body) = answer.split_once("\r\n\r\n").expect("a head");
        assert!(head.contains("connection: close") && body.trim_end() == long, "{head}");
    }
}
