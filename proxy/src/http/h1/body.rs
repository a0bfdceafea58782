//! Writes a message's body as it arrives.

use std::fmt::Write;
use std::task::{Context, Poll, ready};

use bytes::BytesMut;
use http::header::{CONTENT_LENGTH, TRANSFER_ENCODING};
use http::{Extensions, HeaderMap, HeaderValue};
use http_body::Body as _;

use super::channel::SharedChannel;
use super::write::write_fields;
use crate::http::Body;
use crate::http::body::BodyError;
use crate::http::unsent::{SendProgress, Supply};

/// Fields that are not allowed in trailers, because they control framing, routing, authentication or the reading of the
/// content (RFC 9110 §6.5.1).
const NO_TRAILERS: [&str; 12] = [
    "authorization",
    "cache-control",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "host",
    "max-forwards",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
];

/// The framing of an outgoing body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Coding {
    /// No body is written, as in responses to HEAD.
    None,
    /// The number of bytes that `Content-Length` announces.
    Length(u64),
    Chunked,
    /// The body ends when the connection closes.
    UntilClose,
}

impl Coding {
    /// Chooses the framing for `body`, and writes it into the head. `takes_chunks`: the peer speaks HTTP/1.1.
    pub(super) fn choose(headers: &mut HeaderMap, body: &Body, takes_chunks: bool) -> Self {
        let mut fields = headers.get_all(CONTENT_LENGTH).iter();
        let field = fields.next();
        let is_repeated = fields.next().is_some();
        // The sender of a streamed body may have declared its length.
        if let Some(length) = body.size_hint().exact().or_else(|| field?.to_str().ok()?.parse().ok()) {
            let mut digits = itoa::Buffer::new();
            if is_repeated || field.is_none_or(|field| field != digits.format(length)) {
                headers.insert(CONTENT_LENGTH, HeaderValue::from(length));
            }
            return Self::Length(length);
        }
        headers.remove(CONTENT_LENGTH);
        if !takes_chunks {
            return Self::UntilClose;
        }
        headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        Self::Chunked
    }
}

/// Why a body was not written to its end.
#[derive(Debug, thiserror::Error)]
pub(super) enum Http1SendError {
    /// The body's source failed.
    #[error("cannot read the body from its sender: {0}")]
    Source(BodyError),
    #[error("the body has at least {0} bytes more than its Content-Length announces")]
    TooLong(u64),
    #[error("the body ended {0} bytes before the length that its Content-Length announces")]
    TooShort(u64),
    #[error("the body cannot be written to the peer: {0}")]
    Write(std::io::Error),
}

/// A body that is being written.
pub(super) struct Http1BodyWriter {
    supply: Supply,
    coding: Coding,
    is_written: bool,
}

impl Http1BodyWriter {
    pub(super) fn new(body: Body, coding: Coding) -> Self {
        Self { supply: Supply::new(body), coding, is_written: matches!(coding, Coding::None | Coding::Length(0)) }
    }

    pub(super) fn progress(&self) -> SendProgress {
        self.supply.progress()
    }

    /// Writes the whole body, together with the head that is buffered in the channel.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>, channel: &SharedChannel) -> Poll<Result<(), Http1SendError>> {
        while !self.is_written {
            let has_room = channel.lock().has_room();
            // Not while the channel is locked: the body may come from the same connection.
            let frame = if has_room { self.supply.poll_frame(cx) } else { Poll::Pending };
            let Poll::Ready(frame) = frame else {
                let flushed = channel.lock().poll_flush(cx);
                if flushed.is_pending() && !has_room {
                    let queued = channel.lock().queued_len();
                    self.supply.wait(cx, queued);
                }
                ready!(flushed).map_err(Http1SendError::Write)?;
                if has_room {
                    return Poll::Pending;
                }
                continue;
            };
            let mut channel = channel.lock();
            match frame {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) if data.is_empty() => {}
                    Ok(data) => {
                        let end = self.write_data_prefix(data.len() as u64, channel.output())?;
                        channel.put(data, end);
                    }
                    Err(frame) => {
                        let trailers = frame.into_trailers().unwrap_or_default();
                        self.write_body_end(Some(trailers), channel.output())?;
                    }
                },
                Some(Err(error)) => {
                    // Flush the data received before the error: no more will follow.
                    let _ = channel.poll_flush(cx);
                    return Poll::Ready(Err(Http1SendError::Source(error)));
                }
                None => self.write_body_end(None, channel.output())?,
            }
            // The announced length is complete.
            self.is_written |= self.coding == Coding::Length(0);
        }
        channel.lock().poll_flush(cx).map_err(Http1SendError::Write)
    }

    /// Writes the prefix for `length` bytes of data, and returns their suffix.
    fn write_data_prefix(&mut self, length: u64, out: &mut BytesMut) -> Result<&'static [u8], Http1SendError> {
        match &mut self.coding {
            Coding::Length(left) => {
                *left = left.checked_sub(length).ok_or_else(|| Http1SendError::TooLong(length - *left))?
            }
            Coding::Chunked => {
                // Cannot fail: the buffer grows as needed.
                let _ = write!(out, "{length:X}\r\n");
                return Ok(b"\r\n");
            }
            Coding::None | Coding::UntilClose => {}
        }
        Ok(b"")
    }

    fn write_body_end(&mut self, trailers: Option<HeaderMap>, out: &mut BytesMut) -> Result<(), Http1SendError> {
        self.is_written = true;
        match self.coding {
            Coding::Length(left @ 1..) => Err(Http1SendError::TooShort(left)),
            Coding::Chunked => {
                let mut trailers = trailers.unwrap_or_default();
                NO_TRAILERS.into_iter().for_each(|name| drop(trailers.remove(name)));
                out.extend_from_slice(b"0\r\n");
                write_fields(&trailers, &Extensions::new(), out);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, duplex};
    use tokio::join;

    use super::*;
    use crate::http::body::IncomingBody;
    use crate::http::h1::framing::Framing;

    #[tokio::test]
    async fn chunks_stay_whole_however_little_is_written_at_a_time() {
        let chunk = [b"1388\r\n", &[b'x'; 5_000][..], b"\r\n"].concat();
        let chunked = [&chunk[..], &chunk, b"0\r\n\r\n"].concat();
        // Up to the end of the first chunk's size line, to the end of its data, and into its CRLF.
        for room in [6, 5_006, 5_007, 5_008] {
            let source = SharedChannel::new(Box::new(duplex(1).0), &chunked);
            let (near, mut far) = duplex(room);
            let body = Body::streamed(IncomingBody::Http1(source.read_body(Framing::Chunked)));
            let channel = SharedChannel::new(Box::new(near), b"");
            let mut sending = Http1BodyWriter::new(body, Coding::Chunked);
            let send = async {
                poll_fn(|cx| sending.poll(cx, &channel)).await.expect("sent");
                channel.lock().close();
            };
            let mut came = Vec::new();
            let ((), read) = join!(send, far.read_to_end(&mut came));
            read.expect("an end");
            assert!(came == chunked, "{room}: {}", came.escape_ascii());
        }
    }
}
