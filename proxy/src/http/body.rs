//! Message bodies: outgoing bodies, and incoming request bodies.

use std::error::Error;
use std::mem::take;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll, ready};

use bytes::{Bytes, BytesMut};
use futures_util::Stream;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use http_body_util::BodyExt;
use tokio::time::timeout;

use super::deadline::BodyDeadline;
use super::fields::strip;
use super::idle::{IdleTimer, Side};
use super::interim::Interims;
use super::replay::{AttemptBody, REPLAYED_WITHIN};
use super::{h1, h2};
use crate::observe::flow::{BROKEN, Length, RequestFlow, TIMED_OUT};

/// Why a body did not end properly.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// Its connection failed.
    #[error(transparent)]
    Broken(Box<dyn Error + Send + Sync>),
    /// The idle timeout or the route's timeout expired.
    #[error("the rest of the body did not arrive in time")]
    Idle,
}

/// A body that is read from a connection, or derived from such a body.
pub enum Incoming {
    /// An HTTP/1 body.
    Http1(h1::BodyReader),
    /// An HTTP/2 body.
    Http2(h2::BodyReader),
    /// A body that this proxy derives from another.
    Made(Made),
}

type Frames = Pin<Box<dyn Stream<Item = Result<Frame<Bytes>, BodyError>> + Send>>;

/// A body that this proxy generates while it is sent.
pub struct Made {
    /// Never locked: the mutex only makes the type `Sync`.
    frames: Mutex<Frames>,
    /// The remaining bytes, if known.
    left: Option<u64>,
}

impl Made {
    /// Creates a body from `frames`, with their total `length` if known.
    pub(crate) fn new(frames: Frames, length: Option<u64>) -> Self {
        Self { frames: Mutex::new(frames), left: length }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frames = self.frames.get_mut().unwrap_or_else(PoisonError::into_inner);
        let frame = ready!(frames.as_mut().poll_next(cx));
        if let (Some(left), Some(Ok(frame))) = (&mut self.left, &frame) {
            *left = left.saturating_sub(frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        Poll::Ready(frame)
    }
}

impl Incoming {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        match self {
            Self::Http1(reader) => reader.poll_frame(cx).map_err(|error| BodyError::Broken(error.into())),
            Self::Http2(reader) => reader.poll_frame(cx).map_err(|error| BodyError::Broken(error.into())),
            Self::Made(made) => made.poll_frame(cx),
        }
    }

    /// Buffers small frames that arrive while the body is not being read.
    fn gather(&mut self, cx: &mut Context<'_>) {
        if let Self::Http2(reader) = self {
            reader.gather(cx);
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Http1(reader) => reader.is_end_stream(),
            Self::Http2(reader) => reader.is_end_stream(),
            Self::Made(_) => false,
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Http1(reader) => reader.size_hint(),
            Self::Http2(reader) => reader.size_hint(),
            Self::Made(made) => made.left.map_or_else(SizeHint::default, SizeHint::with_exact),
        }
    }
}

/// A message body. Drops the values that it holds once it is sent or abandoned.
pub struct Body {
    content: Content,
    side: Option<Box<Side>>,
    held: Option<Box<dyn Send>>,
    deadline: Option<Box<BodyDeadline>>,
    flow: Option<Box<RequestFlow>>,
    interims: Option<Interims>,
}

enum Content {
    Empty,
    Whole(Bytes, Option<Box<HeaderMap>>),
    Streamed(Incoming),
    AttemptBody(AttemptBody),
}

impl Body {
    /// An empty body.
    #[must_use]
    pub fn empty() -> Self {
        Content::Empty.into()
    }

    /// A body of `bytes`.
    #[must_use]
    pub fn whole(bytes: Bytes) -> Self {
        if bytes.is_empty() { Self::empty() } else { Content::Whole(bytes, None).into() }
    }

    /// A body of `bytes`, with trailers.
    #[must_use]
    pub(crate) fn with_trailers(bytes: Bytes, trailers: Box<HeaderMap>) -> Self {
        Content::Whole(bytes, Some(trailers)).into()
    }

    /// A client's body, as it arrives.
    #[must_use]
    pub(super) fn lent(lent: AttemptBody) -> Self {
        Content::AttemptBody(lent).into()
    }

    /// A body that is forwarded as it arrives.
    #[must_use]
    pub fn streamed(incoming: Incoming) -> Self {
        if incoming.is_end_stream() { Self::empty() } else { Content::Streamed(incoming).into() }
    }

    /// Resets `timer` with each frame, and fails when it expires.
    #[must_use]
    pub fn watched(self, timer: &IdleTimer) -> Self {
        Self { side: Some(Side::of(timer)), ..self }
    }

    /// Fails when `deadline` has passed.
    #[must_use]
    pub(crate) fn until(self, deadline: BodyDeadline) -> Self {
        Self { deadline: Some(Box::new(deadline)), ..self }
    }

    /// Records the response in `flow` when the body ends.
    #[must_use]
    pub(crate) fn counted(self, flow: RequestFlow) -> Self {
        Self { flow: Some(Box::new(flow)), ..self }
    }

    /// Forwards the server's interim (1xx) responses to this body's request to `interims`.
    #[must_use]
    pub(crate) fn reporting(self, interims: Option<Interims>) -> Self {
        Self { interims, ..self }
    }

    /// The queue for interim responses.
    pub(super) fn interims(&self) -> Option<Interims> {
        self.interims.clone()
    }

    /// Whether the client waits for `100 Continue`.
    pub(super) fn expects_continue(&self) -> bool {
        matches!(&self.content, Content::AttemptBody(lent) if lent.expects_continue())
    }

    /// Buffers small frames that arrive while the body is not being read.
    pub(super) fn gather(&mut self, cx: &mut Context<'_>) {
        match &mut self.content {
            Content::Streamed(incoming) => incoming.gather(cx),
            Content::AttemptBody(lent) => lent.gather(cx),
            Content::Empty | Content::Whole(..) => {}
        }
    }

    /// Keeps `held` until the body is dropped, besides values held already.
    #[must_use]
    pub fn holding(mut self, held: impl Send + 'static) -> Self {
        self.held = match self.held {
            Some(other) => Some(Box::new((other, held))),
            None => Some(Box::new(held)),
        };
        self
    }
}

impl Content {
    fn is_end_stream(&self) -> bool {
        match self {
            Self::Empty => true,
            Self::Whole(..) => false,
            Self::Streamed(incoming) => incoming.is_end_stream(),
            Self::AttemptBody(lent) => lent.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Empty => SizeHint::with_exact(0),
            Self::Whole(bytes, _) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streamed(incoming) => incoming.size_hint(),
            Self::AttemptBody(lent) => lent.size_hint(),
        }
    }

    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = match self {
            Self::Empty => None,
            Self::Whole(bytes, trailers) if bytes.is_empty() => {
                let trailers = trailers.take();
                *self = Self::Empty;
                trailers.map(|trailers| Ok(Frame::trailers(*trailers)))
            }
            Self::Whole(bytes, trailers) => {
                let frame = Frame::data(take(bytes));
                if trailers.is_none() {
                    *self = Self::Empty;
                }
                Some(Ok(frame))
            }
            Self::Streamed(incoming) => ready!(incoming.poll_frame(cx)),
            Self::AttemptBody(lent) => ready!(lent.poll_frame(cx)),
        };
        Poll::Ready(frame.map(|frame| frame.map(cleaned)))
    }
}

impl From<Content> for Body {
    fn from(content: Content) -> Self {
        Self { content, side: None, held: None, deadline: None, flow: None, interims: None }
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { content, side, deadline, flow, .. } = self.get_mut();
        let is_late = deadline.as_mut().is_some_and(|deadline| !content.is_end_stream() && deadline.has_passed(cx));
        let mut frame = if is_late { Poll::Ready(Some(Err(BodyError::Idle))) } else { content.poll_frame(cx) };
        if let Some(side) = side {
            frame = side.looked(cx, frame);
        }
        if let (Some(flow), Poll::Ready(frame)) = (flow, &frame) {
            // Servers stop reading after the announced length.
            let is_last = || content.is_end_stream() || content.size_hint().exact() == Some(0);
            match frame {
                Some(Ok(frame)) => flow.note(frame, frame.is_trailers() || is_last()),
                Some(Err(BodyError::Broken(_))) => flow.outcome.flag = BROKEN,
                Some(Err(BodyError::Idle)) => flow.outcome.flag = TIMED_OUT,
                None => flow.is_whole = true,
            }
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}

/// Trailers must not carry fields that are stripped from headers.
fn cleaned(mut frame: Frame<Bytes>) -> Frame<Bytes> {
    if let Some(trailers) = frame.trailers_mut() {
        strip(trailers);
    }
    frame
}

/// A request's body.
pub struct Received {
    /// The part that [`peek`](Self::peek) has read ahead.
    peeked: Option<Box<Peeked>>,
    /// `None` once it has ended.
    incoming: Option<Incoming>,
    side: Option<Box<Side>>,
    /// Dropped when the body has ended.
    held: Option<Box<dyn Send + Sync>>,
    /// The number of bytes received, if they are counted.
    counted: Option<Arc<AtomicU64>>,
    /// The queue for interim responses to the request.
    interims: Option<Interims>,
    /// Whether the client waits for `100 Continue`.
    awaits_invitation: bool,
}

#[derive(Default)]
struct Peeked {
    data: BytesMut,
    trailers: Option<HeaderMap>,
}

impl Received {
    /// An empty body that has ended.
    pub(crate) fn ended() -> Self {
        let (peeked, incoming, side, held, counted, interims) = Default::default();
        Self { peeked, incoming, side, held, counted, interims, awaits_invitation: false }
    }

    /// A body that is read as it arrives.
    pub(super) fn new(incoming: Incoming) -> Self {
        Self { incoming: Some(incoming), ..Self::ended() }
    }

    /// A body that this proxy derives from a client's.
    pub(crate) fn made(made: Made, interims: Option<Interims>) -> Self {
        Self { interims, ..Self::new(Incoming::Made(made)) }
    }

    /// A derived body that is complete already.
    pub(crate) fn whole(data: &[u8], trailers: Option<HeaderMap>, interims: Option<Interims>) -> Self {
        Self { peeked: Some(Box::new(Peeked { data: data.into(), trailers })), interims, ..Self::ended() }
    }

    /// Attaches the queue for interim responses. `awaits_invitation`: the client sends the body only after `100
    /// Continue`.
    pub(super) fn reporting(self, interims: Interims, awaits_invitation: bool) -> Self {
        Self { interims: Some(interims), awaits_invitation, ..self }
    }

    pub(crate) fn interims(&self) -> Option<Interims> {
        self.interims.clone()
    }

    /// Sends `100 Continue`, if the client waits for it.
    pub(crate) fn invite(&mut self) {
        if take(&mut self.awaits_invitation) {
            self.interims.iter().for_each(Interims::invite);
        }
    }

    /// Buffers small frames that arrive while the body is not being read.
    pub(super) fn gather(&mut self, cx: &mut Context<'_>) {
        if let Some(incoming) = self.incoming.as_mut().filter(|_| !self.awaits_invitation) {
            incoming.gather(cx);
        }
    }

    /// Whether the client waits for `100 Continue`. Reading the body sends it.
    pub(crate) fn expects_continue(&self) -> bool {
        self.awaits_invitation
    }
}

impl Received {
    /// Resets `timer` with each frame, and fails when it expires.
    pub(crate) fn watch(&mut self, timer: &IdleTimer) {
        timer.received(self.is_end_stream());
        self.side = Some(Side::of(timer));
    }

    /// The body's length: as announced, or counted as it arrives.
    pub(crate) fn length(&mut self) -> Length {
        let known = self.size_hint().exact().map(Length::Known);
        known.unwrap_or_else(|| Length::Counted(self.counted.get_or_insert_default().clone()))
    }

    /// Keeps `held` until the body has ended.
    pub(crate) fn hold(&mut self, held: impl Send + Sync + 'static) {
        self.held = Some(Box::new(held));
    }

    /// The first `len` bytes, or all if there are fewer, and whether these are all. They stay part of the body. Unless a part is
    /// enough, one more byte is read, to know whether there is one.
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
    fn next(&mut self) -> Option<Frame<Bytes>> {
        if self.data.is_empty() {
            self.trailers.take().map(Frame::trailers)
        } else {
            Some(Frame::data(self.data.split().freeze()))
        }
    }
}

impl HttpBody for Received {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { peeked, incoming, side, held, counted, interims, awaits_invitation } = self.get_mut();
        if let Some(frame) = peeked.as_mut().and_then(|peeked| peeked.next()) {
            return Poll::Ready(Some(Ok(frame)));
        }
        let Some(arriving) = incoming else { return Poll::Ready(None) };
        if take(awaits_invitation) {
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
        if let (Some(counted), Some(Ok(frame))) = (counted, &frame) {
            let length = frame.data_ref().map_or(0, Bytes::len);
            counted.fetch_add(length as u64, Ordering::Relaxed);
        }
        // After an idle timeout, the rest may still arrive: it is discarded on drop.
        if !matches!(frame, Some(Ok(_) | Err(BodyError::Idle))) {
            (*incoming, *held) = (None, None);
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        let is_read = |peeked: &Peeked| peeked.data.is_empty() && peeked.trailers.is_none();
        self.peeked.as_deref().is_none_or(is_read) && self.incoming.as_ref().is_none_or(Incoming::is_end_stream)
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.incoming.as_ref().map_or_else(|| SizeHint::with_exact(0), Incoming::size_hint);
        match (&self.peeked, rest.exact()) {
            // With a length, HTTP/1 has no trailers.
            (Some(peeked), _) if peeked.trailers.is_some() => SizeHint::default(),
            (Some(peeked), Some(rest)) => SizeHint::with_exact(rest + peeked.data.len() as u64),
            _ => rest,
        }
    }
}
