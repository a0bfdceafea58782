//! Tells a client that gives up from one that [detaches](crate::http::detached) its request.

use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::time::{Instant, Sleep, sleep_until};

use super::channel::{Channel, ClientPresence};
use crate::http::detached::{self, CLOSE_WITHIN};

/// Watches a client while its requests are answered.
///
/// A client has waited only if its connection was seen open after [`CLOSE_WITHIN`]. The time at which the close is read
/// would not do, because a busy proxy reads it late.
#[derive(Default)]
pub(super) struct DepartureWatch {
    /// Shared by consecutive requests, because postponing a timer costs less than starting one.
    timer: Option<Pin<Box<Sleep>>>,
    /// The time of the last bytes after which the client is known to have waited.
    waited_after: Option<Instant>,
    /// The deadline of the current request, once it is detached.
    detached_until: Option<Instant>,
}

impl DepartureWatch {
    /// Forgets the last request, and frees a timer that has expired.
    pub(super) fn rest(&mut self) {
        self.detached_until = None;
        self.timer.take_if(|timer| timer.is_elapsed());
    }

    pub(super) fn detached_until(&self) -> Option<Instant> {
        self.detached_until
    }

    /// Ready when the request is to be cancelled.
    pub(super) fn poll_cancelled(&mut self, cx: &mut Context<'_>, channel: &mut Channel) -> Poll<()> {
        let state = channel.watch_peer(cx);
        let last_bytes = channel.received_at();
        let has_waited = self.waited_after == Some(last_bytes);
        let known_deadline = self.detached_until.take();
        match state {
            ClientPresence::Open if !has_waited && self.poll_timer(cx, last_bytes + CLOSE_WITHIN).is_ready() => {
                self.waited_after = Some(last_bytes);
                Poll::Pending
            }
            ClientPresence::Open | ClientPresence::Unknown => Poll::Pending,
            ClientPresence::Closed if !has_waited => {
                self.detached_until = known_deadline.or_else(|| detached::deadline(channel.socket(), last_bytes));
                self.detached_until.map_or(Poll::Ready(()), |until| self.poll_timer(cx, until))
            }
            ClientPresence::Closed | ClientPresence::Gone => Poll::Ready(()),
        }
    }

    fn poll_timer(&mut self, cx: &mut Context<'_>, due: Instant) -> Poll<()> {
        let timer = self.timer.get_or_insert_with(|| Box::pin(sleep_until(due)));
        if timer.deadline() != due {
            timer.as_mut().reset(due);
        }
        timer.as_mut().poll(cx)
    }
}
