//! Guards that live as long as a body: they are notified of how the body ends, or end it.

use std::pin::Pin;
use std::task::Context;

use futures_util::future::{BoxFuture, MaybeDone, maybe_done};
use http::HeaderMap;
use parking_lot::Mutex;

use super::body::BodyError;

/// How a body ended. A plain end of data and a drop are not reported.
#[derive(Clone, Copy)]
pub(crate) enum BodyEnd<'a> {
    Trailers(&'a HeaderMap),
    Failed(&'a BodyError),
}

/// A guard that a body keeps alive until the body is dropped.
pub(crate) trait BodyGuard: Send + 'static {
    /// Called when the body ends with trailers or an error, before the reader sees them.
    fn on_end(&mut self, _end: BodyEnd<'_>) {}
}

/// Signals that a body's call has to end.
pub(super) struct AbortSignal {
    /// Never locked: the mutex only makes the type `Sync`.
    abort: Mutex<MaybeDone<BoxFuture<'static, ()>>>,
    error: fn() -> BodyError,
    /// The body's other signal. At an ingress, both its policies and its choice of a destination can end a call.
    other: Option<Box<Self>>,
}

impl AbortSignal {
    /// Adds to `signal` that the body fails with `error` when `abort` completes.
    pub(super) fn add(signal: &mut Option<Box<Self>>, abort: BoxFuture<'static, ()>, error: fn() -> BodyError) {
        *signal = Some(Box::new(Self { abort: Mutex::new(maybe_done(abort)), error, other: signal.take() }));
    }

    /// Returns the error with which the body has to fail. A body that is not read must poll too, or the grace period
    /// would not begin.
    pub(super) fn poll_error(&mut self, cx: &mut Context<'_>) -> Option<BodyError> {
        if Pin::new(self.abort.get_mut()).poll(cx).is_ready() {
            return Some((self.error)());
        }
        self.other.as_mut()?.poll_error(cx)
    }
}

/// A guard that only has to stay alive, and ignores how the body ends.
pub(crate) struct PassiveGuard<T>(pub(crate) T);

impl<T: Send + 'static> BodyGuard for PassiveGuard<T> {}

impl BodyGuard for () {}

impl BodyGuard for Box<dyn BodyGuard> {
    fn on_end(&mut self, end: BodyEnd<'_>) {
        (**self).on_end(end);
    }
}

impl<A: BodyGuard, B: BodyGuard> BodyGuard for (A, B) {
    fn on_end(&mut self, end: BodyEnd<'_>) {
        self.0.on_end(end);
        self.1.on_end(end);
    }
}
