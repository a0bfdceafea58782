//! The end of the time that a route allows for a response's body.

use std::pin::Pin;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep_until};

use super::replay::Upload;

/// A body's deadline. It moves on while the client is still sending, as Envoy's route timeout begins only with the end
/// of the request: a call that streams in both directions is not cut.
pub(crate) struct BodyDeadline {
    timer: Pin<Box<Sleep>>,
    timeout: Duration,
    upload: Upload,
}

impl BodyDeadline {
    pub(crate) fn new(deadline: Instant, timeout: Duration, upload: Upload) -> Self {
        Self { timer: Box::pin(sleep_until(deadline)), timeout, upload }
    }

    /// Whether the time is over. If not, the task is woken when it is.
    pub(super) fn has_passed(&mut self, cx: &mut Context<'_>) -> bool {
        while self.timer.as_mut().poll(cx).is_ready() {
            if !self.upload.is_open() {
                return true;
            }
            self.timer.as_mut().reset(Instant::now() + self.timeout);
        }
        false
    }
}
