//! Reads and sends the bodies of HTTP/2 streams.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use h2::{Reason, RecvStream, SendStream};
use http::HeaderMap;
use http::header::CONTENT_LENGTH;
use http_body::{Frame, SizeHint};
use tokio::time::{Sleep, sleep};

use super::data::DataReader;
use super::length::BodyLength;
use super::window::Inflow;
use super::writer::DataWriter;
use crate::http::Body;
use crate::http::body::{BodyError, FORBIDDEN_RESET};
use crate::http::unsent::{SendProgress, Supply};
use crate::memory::Charge;

/// A final piece up to this size is sent without waiting for flow-control capacity.
const SMALL_MAX: usize = 4 * 1024;
/// Delay between a body's last bytes and a reset for an error: `h2` drops unwritten data on a reset, and needs a moment
/// to write it.
const FLUSH_WITHIN: Duration = Duration::from_millis(20);

/// A body as it arrives.
pub struct Http2BodyReader {
    data: DataReader,
    /// The remaining bytes, if the message declares its length.
    remaining: Option<u64>,
    /// Whether the length has to be checked here. Otherwise `h2` does that.
    checks_length: bool,
}

impl Http2BodyReader {
    pub(super) fn new(stream: RecvStream, headers: &mut HeaderMap, inflow: &Arc<Inflow>) -> Self {
        let is_over = stream.is_end_stream();
        let length = if is_over { BodyLength::Plain } else { BodyLength::receive(headers, inflow) };
        let declared = || headers.get(CONTENT_LENGTH)?.to_str().ok()?.parse().ok();
        let remaining = if is_over { Some(0) } else { declared() };
        let checks_length = matches!(length, BodyLength::Renamed(_));
        Self { data: DataReader::new(stream, inflow, length, remaining), remaining, checks_length }
    }

    /// Buffers small frames that arrive while the body is not being read.
    pub(crate) fn gather(&mut self, cx: &mut Context<'_>) {
        self.data.join(cx);
    }

    pub(crate) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, h2::Error>>> {
        if let Some(data) = ready!(self.data.poll(cx)?) {
            // The reader limits how much it holds at once.
            self.data.release(data.len());
            if self.checks_length && self.remaining < Some(data.len() as u64) {
                return Poll::Ready(Some(Err(Reason::PROTOCOL_ERROR.into())));
            }
            self.remaining = self.remaining.map(|remaining| remaining.saturating_sub(data.len() as u64));
            return Poll::Ready(Some(Ok(Frame::data(data))));
        }
        if self.lacks_data() {
            return Poll::Ready(Some(Err(Reason::PROTOCOL_ERROR.into())));
        }
        self.data.poll_trailers(cx).map_ok(Frame::trailers)
    }

    fn lacks_data(&self) -> bool {
        self.checks_length && self.remaining > Some(0)
    }

    pub(crate) fn is_end_stream(&self) -> bool {
        self.data.is_end_stream() && !self.lacks_data()
    }

    pub(crate) fn size_hint(&self) -> SizeHint {
        self.remaining.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// Why a body was not sent to its end.
#[derive(Debug, thiserror::Error)]
pub(super) enum Http2SendError {
    /// The body's source failed.
    #[error("cannot read the body from its sender: {0}")]
    Source(BodyError),
    #[error(transparent)]
    Stream(#[from] h2::Error),
    #[error("the stream is closed")]
    Closed,
}

/// A body that is being sent.
pub(super) struct Http2BodyWriter {
    supply: Supply,
    stream: DataWriter,
    /// Data that waits for flow-control capacity, and whether it is the last.
    data: Option<(Bytes, bool)>,
    /// Counts `data` while it waits.
    waiting: Charge,
    broken: Option<Box<Broken>>,
}

struct Broken {
    flushed: Pin<Box<Sleep>>,
    error: BodyError,
}

impl Http2BodyWriter {
    pub(super) fn new(body: Body, stream: DataWriter) -> Self {
        Self { supply: Supply::new(body), stream, data: None, waiting: Charge::default(), broken: None }
    }

    pub(super) fn progress(&self) -> SendProgress {
        self.supply.progress()
    }

    pub(super) fn into_stream(self) -> SendStream<Bytes> {
        self.stream.into_stream()
    }

    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Http2SendError>> {
        loop {
            if let Some(broken) = &mut self.broken {
                ready!(broken.flushed.as_mut().poll(cx));
                self.stream.send_reset(reason(&broken.error));
                let error = self.broken.take().map(|broken| Http2SendError::Source(broken.error));
                return Poll::Ready(Err(error.unwrap_or(Http2SendError::Closed)));
            }
            let Poll::Ready(room) = self.poll_room(cx) else {
                self.waiting.set(self.data.as_ref().map_or(0, |(data, _)| data.len()));
                self.supply.wait(cx, 0);
                return Poll::Pending;
            };
            room?;
            if let Some((mut data, is_last)) = self.data.take() {
                self.waiting.set(0);
                let chunk = data.split_to(self.stream.chunk_len(data.len(), is_last));
                let ends = is_last && data.is_empty();
                self.stream.send_data(chunk, ends)?;
                if ends {
                    return Poll::Ready(Ok(()));
                }
                self.data = (!data.is_empty()).then_some((data, is_last));
                continue;
            }
            let Poll::Ready(frame) = self.supply.poll_frame(cx) else {
                // The peer may not want the rest.
                return self
                    .stream
                    .poll_reset(cx)
                    .map(|reset| Err(reset.map_or_else(Into::into, |_| Http2SendError::Closed)));
            };
            match frame {
                Some(Ok(frame)) => match frame.into_data() {
                    Ok(data) => {
                        let is_last = self.supply.is_end_stream();
                        if data.is_empty() || (is_last && data.len() <= SMALL_MAX) {
                            self.stream.send_data(data, is_last)?;
                            if is_last {
                                return Poll::Ready(Ok(()));
                            }
                        } else {
                            self.data = Some((data, is_last));
                        }
                    }
                    Err(frame) => {
                        self.stream.send_trailers(frame.into_trailers().unwrap_or_default())?;
                        return Poll::Ready(Ok(()));
                    }
                },
                Some(Err(error)) => {
                    self.broken = Some(Box::new(Broken { flushed: Box::pin(sleep(FLUSH_WITHIN)), error }));
                }
                None => return Poll::Ready(self.stream.send_data(Bytes::new(), true).map_err(Into::into)),
            }
        }
    }

    /// Ready when the queue has room, and the waiting data has flow-control capacity.
    fn poll_room(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Http2SendError>> {
        ready!(self.stream.poll_queue(cx));
        if self.data.is_some() {
            // Reserved only when there is data, because other streams cannot use reserved capacity. `h2` reserves the
            // rest by itself.
            ready!(self.stream.poll_capacity(cx, 1)).ok_or(Http2SendError::Closed)??;
        }
        Poll::Ready(Ok(()))
    }
}

/// Returns the reset code for a failed body: the code that its source sent. `NO_ERROR`, from a peer that needs no more
/// of a request, becomes `INTERNAL_ERROR`, because the body is incomplete.
fn reason(error: &BodyError) -> Reason {
    let cause = match error {
        BodyError::Broken(cause) => cause,
        BodyError::Idle => return Reason::INTERNAL_ERROR,
        BodyError::Forbidden => return FORBIDDEN_RESET,
    };
    let received = cause.downcast_ref::<h2::Error>().and_then(h2::Error::reason);
    received.filter(|reason| *reason != Reason::NO_ERROR).unwrap_or(Reason::INTERNAL_ERROR)
}
