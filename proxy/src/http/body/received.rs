//! The body of a client's request.

use std::mem::take;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::{BodyError, IncomingBody, Made};
use crate::http::body_guard::AbortSignal;
use crate::http::idle::{BodyIdleHandle, IdleTimer};
use crate::http::interim::Interims;
use crate::http::replay::REPLAYED_WITHIN;
use crate::observe::flow::Length;

/// A request's body.
pub struct RequestBody {
    /// The part that [`peek`](Self::peek) has read ahead.
    peeked: Option<Box<Peeked>>,
    /// The unread rest of the body; `None` once the body has ended.
    incoming: Option<IncomingBody>,
    side: Option<Box<BodyIdleHandle>>,
    abort: Option<Box<AbortSignal>>,
    /// A guard that is dropped when the body ends.
    held: Option<Box<dyn Send + Sync>>,
    /// The number of bytes received, if they are counted.
    byte_counter: Option<Arc<AtomicU64>>,
    /// The queue for interim responses to the request.
    interims: Option<Interims>,
    /// Whether the client waits for `100 Continue`.
    expects_continue: bool,
}

#[derive(Default)]
struct Peeked {
    data: BytesMut,
    trailers: Option<HeaderMap>,
}

impl RequestBody {
    /// An empty body that has ended.
    pub(crate) fn empty() -> Self {
        Self {
            peeked: Default::default(),
            incoming: Default::default(),
            side: Default::default(),
            abort: Default::default(),
            held: Default::default(),
            byte_counter: Default::default(),
            interims: Default::default(),
            expects_continue: false,
        }
    }

    /// A body that is read as it arrives.
    pub(in crate::http) fn new(incoming: IncomingBody) -> Self {
        Self { incoming: Some(incoming), ..Self::empty() }
    }

    /// A body that this proxy derives from a client's.
    pub(crate) fn derived(made: Made, interims: Option<Interims>) -> Self {
        Self { interims, ..Self::new(IncomingBody::Made(made)) }
    }

    /// A derived body that is complete already.
    pub(crate) fn whole(data: &[u8], trailers: Option<HeaderMap>, interims: Option<Interims>) -> Self {
        Self { peeked: Some(Box::new(Peeked { data: data.into(), trailers })), interims, ..Self::empty() }
    }

    /// Attaches the queue for interim responses. With `expects_continue`, the client sends the body only after `100
    /// Continue`.
    pub(in crate::http) fn with_interims(self, interims: Interims, expects_continue: bool) -> Self {
        Self { interims: Some(interims), expects_continue, ..self }
    }

    pub(crate) fn interims(&self) -> Option<Interims> {
        self.interims.clone()
    }

    /// Sends `100 Continue`, if the client waits for it.
    pub(crate) fn send_continue(&mut self) {
        if take(&mut self.expects_continue) {
            self.interims.iter().for_each(Interims::invite);
        }
    }

    /// Buffers small frames that arrive while the body is not being read.
    pub(in crate::http) fn buffer_small_frames(&mut self, cx: &mut Context<'_>) {
        if self.abort.as_mut().is_some_and(|abort| abort.poll_error(cx).is_some()) {
            return;
        }
        if let Some(incoming) = self.incoming.as_mut().filter(|_| !self.expects_continue) {
            incoming.gather(cx);
        }
    }

    /// Whether the client waits for `100 Continue`. Reading the body sends it.
    pub(crate) fn expects_continue(&self) -> bool {
        self.expects_continue
    }

    /// Makes each frame reset `timer`. Reading the body fails once the timer expires.
    pub(crate) fn set_idle_timer(&mut self, timer: &IdleTimer) {
        timer.received(self.is_end_stream());
        self.side = Some(BodyIdleHandle::of(timer));
    }

    /// Makes reading the body fail when `forbidden` completes.
    pub(crate) fn fail_when_forbidden(&mut self, forbidden: BoxFuture<'static, ()>) {
        AbortSignal::add(&mut self.abort, forbidden, || BodyError::Forbidden);
    }

    /// Makes reading the body fail as on a lost connection when `abort` completes.
    pub(crate) fn break_when(&mut self, abort: BoxFuture<'static, ()>) {
        AbortSignal::add(&mut self.abort, abort, BodyError::withdrawn);
    }

    /// The body's length: as announced, or counted as it arrives.
    pub(crate) fn length(&mut self) -> Length {
        let known = self.size_hint().exact().map(Length::Known);
        known.unwrap_or_else(|| Length::Counted(self.byte_counter.get_or_insert_default().clone()))
    }

    /// Keeps `held` until the body has ended.
    pub(crate) fn hold_until_end(&mut self, held: impl Send + Sync + 'static) {
        self.held = Some(Box::new(held));
    }

    /// Returns up to `len` leading bytes without consuming them, and whether they are the whole body. Unless
    /// `part_is_enough`, reads one more byte to find out whether the body continues.
    ///
    /// # Errors
    /// When the client breaks off, or takes longer than [`REPLAYED_WITHIN`].
    pub(crate) async fn peek(&mut self, len: usize, part_is_enough: bool) -> Result<(Bytes, bool), BodyError> {
        let mut peeked = self.peeked.take().unwrap_or_default();
        let wanted = len + usize::from(!part_is_enough);
        let reading = async {
            while peeked.data.len() < wanted {
                match self.frame().await.transpose()?.map(Frame::into_data) {
                    Some(Ok(data)) => peeked.data.extend_from_slice(&data),
                    Some(Err(last)) => peeked.trailers = last.into_trailers().ok(),
                    None => break,
                }
            }
            Ok::<_, BodyError>(())
        };
        timeout(REPLAYED_WITHIN, reading).await.unwrap_or(Err(BodyError::Idle))?;
        let is_whole = self.is_end_stream() && peeked.data.len() <= len;
        let first = Bytes::copy_from_slice(&peeked.data[..peeked.data.len().min(len)]);
        self.peeked = Some(peeked);
        Ok((first, is_whole))
    }
}

impl Peeked {
    fn next_frame(&mut self) -> Option<Frame<Bytes>> {
        if self.data.is_empty() {
            self.trailers.take().map(Frame::trailers)
        } else {
            Some(Frame::data(self.data.split().freeze()))
        }
    }
}

impl HttpBody for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { peeked, incoming, side, abort, held, byte_counter, interims, expects_continue } = self.get_mut();
        if let Some(frame) = peeked.as_mut().and_then(|peeked| peeked.next_frame()) {
            return Poll::Ready(Some(Ok(frame)));
        }
        let Some(arriving) = incoming else { return Poll::Ready(None) };
        if let Some(error) = abort.as_mut().and_then(|abort| abort.poll_error(cx)) {
            return Poll::Ready(Some(Err(error)));
        }
        if take(expects_continue) {
            interims.iter().for_each(Interims::invite);
        }
        let mut frame = arriving.poll_frame(cx);
        // A chunked body shows its end only by `None`.
        let whole = arriving.is_end_stream() || matches!(frame, Poll::Ready(None));
        if let Some(side) = side {
            frame = side.looked(cx, frame);
            if whole {
                side.timer().received(true);
            }
        }
        let frame = ready!(frame);
        if let (Some(counted), Some(Ok(frame))) = (byte_counter, &frame) {
            let length = frame.data_ref().map_or(0, Bytes::len);
            counted.fetch_add(length as u64, Ordering::Relaxed);
        }
        // Keep the stream after an idle timeout, because the rest of the body may still arrive. It is discarded on
        // drop.
        if !matches!(frame, Some(Ok(_) | Err(BodyError::Idle))) {
            *incoming = None;
            *held = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let is_read = |peeked: &Peeked| peeked.data.is_empty() && peeked.trailers.is_none();
        self.peeked.as_deref().is_none_or(is_read) && self.incoming.as_ref().is_none_or(IncomingBody::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.incoming.as_ref().map_or_else(|| SizeHint::with_exact(0), IncomingBody::size_hint);
        match (&self.peeked, rest.exact()) {
            // Report no length, because an HTTP/1 message with Content-Length cannot carry trailers.
            (Some(peeked), _) if peeked.trailers.is_some() => SizeHint::default(),
            (Some(peeked), Some(rest)) => SizeHint::with_exact(rest + peeked.data.len() as u64),
            _ => rest,
        }
    }
}
