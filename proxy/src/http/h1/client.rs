//! Sends requests to an application, one after the other on each connection.

use std::future::poll_fn;
use std::io;
use std::task::{Context, Poll, ready};

use http::header::{CONTENT_LENGTH, UPGRADE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body::Body as _;

use super::body::{Coding, Http1BodyWriter, Http1SendError};
use super::channel::SharedChannel;
use super::framing::Framing;
use super::head::{HeadError, HeadReader, ResponseHead};
use super::write::{write_fields, write_request_line};
use crate::http::body::{BodyError, IncomingBody};
use crate::http::interim::Hold;
use crate::http::unsent::{Rest, SendProgress, send_on};
use crate::http::upgrade::UpgradeSender;
use crate::http::{Body, Interims};
use crate::net::socket::{BoxedStream, reset_on_close};

/// Why no response came. The application may have seen the request.
#[derive(Debug, thiserror::Error)]
pub enum Http1RequestError {
    /// The connection failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The application closed the connection before it responded.
    #[error("it closed the connection")]
    Closed,
    /// The response head is invalid.
    #[error(transparent)]
    Head(#[from] HeadError),
    /// The application answered with a frame of HTTP/2, so it has not processed the request.
    #[error("it speaks only HTTP/2: name its port grpc or http2")]
    Http2,
    /// The request's body failed.
    #[error("cannot read the request body: {0}")]
    Source(BodyError),
}

/// A connection to an application.
pub struct Http1ClientConnection {
    channel: SharedChannel,
    /// Whether another request may follow, once the present exchange is over.
    is_reusable: bool,
    /// Whether a request with an unsafe method waits for its response.
    has_pending_unsafe_request: bool,
}

impl Drop for Http1ClientConnection {
    /// Resets the connection if a request with an unsafe method is pending. After an orderly close, the kernel would
    /// keep sending a request that was already reported to its client as failed.
    fn drop(&mut self) {
        if self.has_pending_unsafe_request {
            reset_on_close(self.channel.lock().socket());
        }
    }
}

impl Http1ClientConnection {
    /// Creates a connection on a stream that carries nothing else.
    #[must_use]
    pub fn new(stream: BoxedStream) -> Self {
        Self { channel: SharedChannel::new(stream, b""), is_reusable: true, has_pending_unsafe_request: false }
    }

    /// Whether the last exchange is over and another may follow.
    pub fn is_done(&self) -> bool {
        self.is_reusable && self.channel.lock().is_done()
    }

    /// As [`is_done`](Self::is_done), and checks that the application has not closed the connection.
    pub fn is_ready(&self) -> bool {
        self.is_reusable && self.channel.lock().is_idle()
    }

    /// Closes the connection, even while it is in use.
    pub fn close(&self) {
        self.channel.lock().close();
    }

    /// Sends a request that is in HTTP/1.1 form, and returns the response once its head has arrived. After an early
    /// response, the rest of the request is sent in the background.
    pub async fn send(&mut self, request: Request<Body>) -> Result<Response<Body>, Http1RequestError> {
        let (mut parts, body) = request.into_parts();
        let method = parts.method.clone();
        let headers = &mut parts.headers;
        let coding = if body.is_end_stream() {
            // With any other length, the application would read the next request as the body. Methods that usually have
            // a body state that it is empty (RFC 9110 §8.6).
            if matches!(method, Method::POST | Method::PUT | Method::PATCH) || headers.contains_key(CONTENT_LENGTH) {
                headers.insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
            }
            Coding::Length(0)
        } else {
            Coding::choose(headers, &body, true)
        };
        let asks_to_switch = headers.contains_key(UPGRADE) || method == Method::CONNECT;
        let mut hold = Hold::new(headers, body.expects_continue());
        let interims = body.interims();
        {
            let mut channel = self.channel.lock();
            write_request_line(&parts, channel.output());
            write_fields(&parts.headers, &parts.extensions, channel.output());
        }
        let mut sending = Some(Http1BodyWriter::new(body, coding));
        self.has_pending_unsafe_request = !method.is_safe();
        let ResponseHead { response, mut framing, persists } =
            self.response(&method, &mut sending, &mut hold, interims).await?;
        self.has_pending_unsafe_request = false;
        // A body that is still held back is never sent, and the application would mistake the next request for it.
        self.is_reusable &= persists && !hold.is_on();
        let answering = sending.filter(|_| !hold.is_on()).map(|sending| {
            self.channel.lock().set_sending(true);
            send_on(Unsent { sending, channel: self.channel.clone(), is_awaited: true })
        });
        let (mut parts, ()) = response.into_parts();
        // A proxy's consent has no framing (RFC 9110 §9.3.6). A response with one is from a server that answers
        // anything, and would read the tunnel's bytes as requests that nobody has checked.
        if method == Method::CONNECT && parts.status.is_success() && framing == Framing::UntilClose {
            parts.status = StatusCode::SWITCHING_PROTOCOLS;
            framing = Framing::NONE;
        }
        if parts.status == StatusCode::SWITCHING_PROTOCOLS && asks_to_switch {
            self.is_reusable = false;
            if let Some(stream) = self.channel.lock().take_stream() {
                UpgradeSender::new(&mut parts.extensions).complete(stream);
            }
        }
        let body = Body::streamed(IncomingBody::Http1(self.channel.read_body(framing)));
        let body = if let Some(answering) = answering { body.hold_until_end(answering) } else { body };
        Ok(Response::from_parts(parts, body))
    }

    /// Waits for the response, and sends the request meanwhile. `sending` is taken once there is nothing more to send.
    async fn response(
        &mut self,
        method: &Method,
        sending: &mut Option<Http1BodyWriter>,
        hold: &mut Hold,
        interims: Option<Interims>,
    ) -> Result<ResponseHead, Http1RequestError> {
        let mut reader = HeadReader::default();
        poll_fn(|cx| {
            loop {
                self.poll_send(cx, sending, hold)?;
                let mut channel = self.channel.lock();
                // The length of a SETTINGS or GOAWAY frame.
                if channel.input.starts_with(&[0, 0]) {
                    return Poll::Ready(Err(Http1RequestError::Http2));
                }
                match reader.response(&mut channel.input, method)? {
                    Some(head) if is_interim(head.response.status()) => hold.hear(head.response, interims.as_ref()),
                    Some(head) => return Poll::Ready(Ok(head)),
                    None => {
                        if ready!(channel.poll_fill(cx))? == 0 {
                            return Poll::Ready(Err(Http1RequestError::Closed));
                        }
                    }
                }
            }
        })
        .await
    }

    /// Sends as much of the request as possible without blocking.
    fn poll_send(
        &mut self,
        cx: &mut Context<'_>,
        sending: &mut Option<Http1BodyWriter>,
        hold: &mut Hold,
    ) -> Result<(), Http1RequestError> {
        if !hold.is_over(cx) {
            // The head is sent without the body.
            let _ = self.channel.lock().poll_flush(cx)?;
        } else if let Some(Poll::Ready(sent)) = sending.as_mut().map(|sending| sending.poll(cx, &self.channel)) {
            *sending = None;
            match sent {
                Ok(()) => {}
                Err(Http1SendError::Source(error)) => return Err(Http1RequestError::Source(error)),
                Err(error) => {
                    // The application would mistake the next request for the rest of this one.
                    self.is_reusable = false;
                    if matches!(error, Http1SendError::TooLong(_) | Http1SendError::TooShort(_)) {
                        return Err(Http1RequestError::Source(BodyError::Broken(error.into())));
                    }
                    // The application has stopped reading, and may have responded.
                    tracing::debug!(%error, "a request was not sent whole");
                }
            }
        }
        Ok(())
    }
}

/// The rest of a request whose response has begun.
struct Unsent {
    sending: Http1BodyWriter,
    channel: SharedChannel,
    /// Whether the application still waits for the rest of the request body.
    is_awaited: bool,
}

impl Drop for Unsent {
    fn drop(&mut self) {
        if self.is_awaited {
            self.channel.lock().close();
        }
    }
}

impl Rest for Unsent {
    fn poll_sent(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.sending.poll(cx, &self.channel).map(|sent| {
            self.is_awaited = matches!(
                sent,
                Err(Http1SendError::Source(_) | Http1SendError::TooLong(_) | Http1SendError::TooShort(_))
            );
            match sent {
                // Cleared before the body is dropped, which is the event that other tasks wait for.
                Ok(()) => self.channel.lock().set_sending(false),
                Err(error) => tracing::debug!(%error, "the rest of a request was not sent"),
            }
        })
    }

    fn progress(&self) -> SendProgress {
        self.sending.progress()
    }
}

/// Whether another response follows.
fn is_interim(status: StatusCode) -> bool {
    status.is_informational() && status != StatusCode::SWITCHING_PROTOCOLS
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use bytes::Bytes;
    use futures_util::stream;
    use http_body::Frame;
    use tokio::io::{AsyncWriteExt, duplex};
    use tokio::time::sleep;

    use super::*;
    use crate::http::body::Made;

    #[tokio::test(start_paused = true)]
    async fn connection_is_not_reused_after_a_body_shorter_than_its_content_length() {
        // The application answers before the body's end, or after it.
        for (length, pause, persists) in [(5, 0, true), (5, 1, true), (10, 0, false), (10, 1, false)] {
            let (near, mut far) = duplex(1_024);
            far.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n").await.expect("open");
            let frames = stream::once(async move {
                if pause > 0 {
                    sleep(Duration::from_secs(pause)).await;
                }
                Ok(Frame::data(Bytes::from_static(b"hello")))
            });
            let body = Body::streamed(IncomingBody::Made(Made::new(Box::pin(frames), Some(length))));
            let mut connection = Http1ClientConnection::new(Box::new(near));
            drop(connection.send(Request::post("/").body(body).expect("valid")).await);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(connection.is_done(), persists, "{length} {pause}");
        }
    }
}
