//! Values that live as long as a body, and learn how it ends.

use http::HeaderMap;

use super::body::BodyError;

/// The end of a body, unless it simply has no more data or is dropped.
#[derive(Clone, Copy)]
pub(crate) enum BodyEnd<'a> {
    Trailers(&'a HeaderMap),
    Failed(&'a BodyError),
}

/// A value that a body holds.
pub(crate) trait Held: Send + 'static {
    /// Learns how the body ends, before its reader does.
    fn on_end(&mut self, _end: BodyEnd<'_>) {}
}

/// A value that only has to stay alive.
pub(crate) struct Inert<T>(pub(crate) T);

impl<T: Send + 'static> Held for Inert<T> {}

impl Held for () {}

impl Held for Box<dyn Held> {
    fn on_end(&mut self, end: BodyEnd<'_>) {
        (**self).on_end(end);
    }
}

impl<A: Held, B: Held> Held for (A, B) {
    fn on_end(&mut self, end: BodyEnd<'_>) {
        self.0.on_end(end);
        self.1.on_end(end);
    }
}
