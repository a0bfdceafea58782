//! Guards that live as long as a body, and are notified of how the body ends.

use http::HeaderMap;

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
