//! Message bodies as they are read and sent.

mod received;

use std::error::Error;
use std::mem::take;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use futures_util::Stream;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http_body::{Body as HttpBody, Frame, SizeHint};
use parking_lot::Mutex;
pub use received::RequestBody;

use super::body_guard::{AbortSignal, BodyEnd, BodyGuard, PassiveGuard};
use super::deadline::BodyDeadline;
use super::fields::strip;
use super::idle::{BodyIdleHandle, IdleTimer};
use super::interim::Interims;
use super::replay::AttemptBody;
use super::{grpc, h1, h2};
use crate::observe::flow::{BROKEN, DENIED, RequestFlow, TIMED_OUT};

/// Why a body did not end properly.
#[derive(Debug, thiserror::Error)]
pub enum BodyError {
    /// Its connection failed.
    #[error(transparent)]
    Broken(Box<dyn Error + Send + Sync>),
    /// The idle timeout or the route's timeout expired.
    #[error("the rest of the body did not arrive in time")]
    Idle,
    /// The rules no longer allow the call.
    #[error("the call is no longer allowed")]
    Forbidden,
}

/// The HTTP/2 error code for [`BodyError::Forbidden`]. gRPC clients report it as `PERMISSION_DENIED`.
pub(super) const FORBIDDEN_RESET: ::h2::Reason = ::h2::Reason::INADEQUATE_SECURITY;

impl BodyError {
    /// The error of a call that this proxy takes from its destination. It counts as a lost connection, so that a gRPC
    /// client tries again.
    fn withdrawn() -> Self {
        Self::Broken("the call's destination must not get it any more".into())
    }

    /// Whether the sender's connection failed. Otherwise the sender has reset one stream, or was too slow.
    pub(crate) fn is_connection_loss(&self) -> bool {
        matches!(self, Self::Broken(cause) if !cause.downcast_ref::<::h2::Error>().is_some_and(::h2::Error::is_reset))
    }

    /// Whether this proxy or the sender has ended the body because the call is no longer allowed.
    pub(crate) fn is_forbidden(&self) -> bool {
        match self {
            Self::Broken(cause) => cause.downcast_ref().and_then(::h2::Error::reason) == Some(FORBIDDEN_RESET),
            Self::Idle => false,
            Self::Forbidden => true,
        }
    }
}

/// A body that is read from a connection, or derived from such a body.
pub enum IncomingBody {
    /// An HTTP/1 body.
    Http1(h1::Http1BodyReader),
    /// An HTTP/2 body.
    Http2(h2::Http2BodyReader),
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
        let frames = self.frames.get_mut();
        let frame = ready!(frames.as_mut().poll_next(cx));
        if let (Some(left), Some(Ok(frame))) = (&mut self.left, &frame) {
            *left = left.saturating_sub(frame.data_ref().map_or(0, |data| data.len() as u64));
        }
        Poll::Ready(frame)
    }
}

impl IncomingBody {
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
    content: BodyContent,
    side: Option<Box<BodyIdleHandle>>,
    held: Option<Box<dyn BodyGuard>>,
    deadline: Option<Box<BodyDeadline>>,
    abort: Option<Box<AbortSignal>>,
    flow: Option<Box<RequestFlow>>,
    interims: Option<Interims>,
}

enum BodyContent {
    Empty,
    Whole(Bytes, Option<Box<HeaderMap>>),
    Streamed(IncomingBody),
    AttemptBody(AttemptBody),
}

impl Body {
    /// An empty body.
    #[must_use]
    pub fn empty() -> Self {
        BodyContent::Empty.into()
    }

    /// A body of `bytes`.
    #[must_use]
    pub fn whole(bytes: Bytes) -> Self {
        if bytes.is_empty() { Self::empty() } else { BodyContent::Whole(bytes, None).into() }
    }

    /// A body of `bytes`, with trailers.
    #[must_use]
    pub(crate) fn with_trailers(bytes: Bytes, trailers: Box<HeaderMap>) -> Self {
        BodyContent::Whole(bytes, Some(trailers)).into()
    }

    /// A client's body, as it arrives.
    #[must_use]
    pub(super) fn lent(lent: AttemptBody) -> Self {
        BodyContent::AttemptBody(lent).into()
    }

    /// A body that is forwarded as it arrives.
    #[must_use]
    pub fn streamed(incoming: IncomingBody) -> Self {
        if incoming.is_end_stream() { Self::empty() } else { BodyContent::Streamed(incoming).into() }
    }

    /// Resets `timer` with each frame, and fails when it expires.
    #[must_use]
    pub fn watched(self, timer: &IdleTimer) -> Self {
        Self { side: Some(BodyIdleHandle::of(timer)), ..self }
    }

    /// Fails when `deadline` has passed.
    #[must_use]
    pub(crate) fn until(self, deadline: BodyDeadline) -> Self {
        Self { deadline: Some(Box::new(deadline)), ..self }
    }

    /// Fails when `forbidden` completes.
    #[must_use]
    pub(crate) fn until_forbidden(mut self, forbidden: BoxFuture<'static, ()>) -> Self {
        AbortSignal::add(&mut self.abort, forbidden, || BodyError::Forbidden);
        self
    }

    /// Fails as a lost connection does when `abort` completes.
    #[must_use]
    pub(crate) fn until_broken(mut self, abort: BoxFuture<'static, ()>) -> Self {
        AbortSignal::add(&mut self.abort, abort, BodyError::withdrawn);
        self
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
        matches!(&self.content, BodyContent::AttemptBody(lent) if lent.expects_continue())
    }

    /// Buffers small frames that arrive while the body is not being read.
    pub(super) fn gather(&mut self, cx: &mut Context<'_>) {
        if self.abort.as_mut().is_some_and(|abort| abort.poll_error(cx).is_some()) {
            return;
        }
        match &mut self.content {
            BodyContent::Streamed(incoming) => incoming.gather(cx),
            BodyContent::AttemptBody(lent) => lent.gather(cx),
            BodyContent::Empty | BodyContent::Whole(..) => {}
        }
    }

    /// Keeps `held` until the body is dropped, besides values held already.
    #[must_use]
    pub fn hold_until_end(self, held: impl Send + 'static) -> Self {
        self.with_end_observer(PassiveGuard(held))
    }

    /// Like [`hold_until_end`](Self::hold_until_end), but also notifies `held` when the body ends with trailers or an
    /// error.
    #[must_use]
    pub(crate) fn with_end_observer(mut self, held: impl BodyGuard) -> Self {
        self.held = match self.held {
            Some(other) => Some(Box::new((other, held))),
            None => Some(Box::new(held)),
        };
        self
    }
}

impl BodyContent {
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

impl From<BodyContent> for Body {
    fn from(content: BodyContent) -> Self {
        Self { content, side: None, held: None, deadline: None, abort: None, flow: None, interims: None }
    }
}

impl HttpBody for Body {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Self { content, side, held, deadline, abort, flow, .. } = self.get_mut();
        let is_late = deadline.as_mut().is_some_and(|deadline| !content.is_end_stream() && deadline.has_passed(cx));
        let mut frame = if is_late {
            Poll::Ready(Some(Err(BodyError::Idle)))
        } else if let Some(error) = abort.as_mut().and_then(|abort| abort.poll_error(cx)) {
            Poll::Ready(Some(Err(error)))
        } else {
            content.poll_frame(cx)
        };
        if let Some(side) = side {
            frame = side.looked(cx, frame);
        }
        let mut frame = ready!(frame);
        let end = frame.as_ref().and_then(|frame| match frame {
            Ok(frame) => frame.trailers_ref().map(BodyEnd::Trailers),
            Err(error) => Some(BodyEnd::Failed(error)),
        });
        if let (Some(held), Some(end)) = (held, end) {
            held.on_end(end);
        }
        let Some(flow) = flow else { return Poll::Ready(frame) };
        if let Some(Err(error)) = &frame {
            flow.outcome.flag = match error {
                BodyError::Idle => TIMED_OUT,
                _ if error.is_forbidden() => DENIED,
                _ => BROKEN,
            };
            // End with UNAVAILABLE trailers, because the gRPC client would report a reset as INTERNAL. A body with a
            // declared length cannot end early this way.
            if flow.is_grpc && error.is_connection_loss() && content.size_hint().exact().is_none() {
                *content = BodyContent::Empty;
                *abort = None;
                frame = Some(Ok(Frame::trailers(grpc::connection_lost_trailers())));
            }
        }
        // Servers stop reading after the announced length.
        let is_last = || content.is_end_stream() || content.size_hint().exact() == Some(0);
        match &frame {
            Some(Ok(frame)) => flow.note(frame, frame.is_trailers() || is_last()),
            Some(Err(_)) => {}
            None => flow.is_whole = true,
        }
        Poll::Ready(frame)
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
