//! The idle timeout of streams from outside: a request that is not continued, a response that is not read, an
//! application that does not respond.
//!
//! An idle stream holds a slot at the listener and at the service, a stream of the session, and its buffered bytes. An
//! HTTP/2 client that answers pings counts as alive, so nothing else would end the stream. Any progress resets the
//! timer. When it expires, the request's stages are notified first, so that they can still respond, and then the task
//! is dropped. Dropping the task of an HTTP/2 stream resets the stream, even one that waits for its client to read.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout};
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use super::body::BodyError;

/// How long an expired stream may take to send its response: a line of text that fits the socket's buffer, unless the
/// client does not read at all.
const RESPOND_WITHIN: Duration = Duration::from_secs(1);

tokio::task_local! {
    /// The running task's timer.
    static WATCHED: IdleTimer;
}

/// The idle timer of a stream. Clones share it.
#[derive(Clone, Debug)]
pub struct IdleTimer(Arc<IdleState>);

#[derive(Debug)]
struct IdleState {
    began: Instant,
    /// When data moved last, in milliseconds after `began`.
    moved: AtomicU64,
    /// Whether the whole request was received.
    whole_request: AtomicBool,
    /// Open parts of a request and its response: none between two requests of a connection.
    parts: AtomicUsize,
    /// The number of waits that have their own timeout.
    pauses: AtomicUsize,
    over: CancellationToken,
}

impl IdleTimer {
    fn new() -> Self {
        Self(Arc::new(IdleState {
            began: Instant::now(),
            moved: AtomicU64::new(0),
            whole_request: AtomicBool::new(false),
            parts: AtomicUsize::new(0),
            pauses: AtomicUsize::new(0),
            over: CancellationToken::new(),
        }))
    }

    /// The running task's timer, if it has one.
    #[must_use]
    pub fn current() -> Option<Self> {
        WATCHED.try_with(Self::clone).ok()
    }

    /// Resets the timer.
    pub fn note(&self) {
        let after = u64::try_from(self.0.began.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.0.moved.store(after, Ordering::Relaxed);
    }

    /// Records that a request arrived, whole or only its head.
    pub fn received(&self, whole: bool) {
        self.0.whole_request.store(whole, Ordering::Relaxed);
        self.note();
    }

    /// Whether the whole request was received.
    #[must_use]
    pub fn has_whole_request(&self) -> bool {
        self.0.whole_request.load(Ordering::Relaxed)
    }

    /// Whether the timer has expired.
    #[must_use]
    pub fn is_expired(&self) -> bool {
        self.0.over.is_cancelled()
    }

    /// Resolves when the timer expires.
    pub async fn expired(&self) {
        self.0.over.cancelled().await;
    }

    /// While this is held, a transfer is open and idle time counts.
    #[must_use]
    pub fn begin_transfer(&self) -> IdleHandle {
        self.0.parts.fetch_add(1, Ordering::Relaxed);
        self.note();
        IdleHandle(self.clone())
    }

    /// While this is held, idle time does not count: the wait has a bound of its own.
    #[must_use]
    pub fn pause(&self) -> Pause {
        self.0.pauses.fetch_add(1, Ordering::Relaxed);
        Pause(self.clone())
    }

    /// Resolves when an open transfer was idle for `within`.
    async fn idle(&self, within: Duration) {
        loop {
            if self.0.parts.load(Ordering::Relaxed) == 0 || self.0.pauses.load(Ordering::Relaxed) > 0 {
                self.note();
            }
            let due = self.0.began + Duration::from_millis(self.0.moved.load(Ordering::Relaxed)) + within;
            if due <= Instant::now() {
                return;
            }
            sleep_until(due).await;
        }
    }
}

/// See [`IdleTimer::part`].
#[derive(Debug)]
pub struct IdleHandle(IdleTimer);

impl Drop for IdleHandle {
    fn drop(&mut self) {
        self.0.note();
        self.0.0.parts.fetch_sub(1, Ordering::Relaxed);
    }
}

/// See [`IdleTimer::pause`].
#[derive(Debug)]
pub struct Pause(IdleTimer);

impl Drop for Pause {
    fn drop(&mut self) {
        self.0.note();
        self.0.0.pauses.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Runs the task that serves a stream until it ends, or was idle for `within`.
pub(super) fn watched(within: Duration, serving: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let timer = IdleTimer::new();
    // Boxed before it is awaited, or the future would have room for it outside of the box too.
    let mut serving = Box::pin(WATCHED.scope(timer.clone(), serving));
    async move {
        tokio::select! {
            () = serving.as_mut() => return,
            () = timer.idle(within) => {}
        }
        tracing::debug!("a stream from outside is given up: nothing has moved on it");
        timer.0.over.cancel();
        let _ = timeout(RESPOND_WITHIN, serving).await;
    }
}

/// A body's handle on the idle timer.
pub(super) struct BodyIdleHandle {
    part: IdleHandle,
    over: Option<Pin<Box<WaitForCancellationFutureOwned>>>,
}

impl BodyIdleHandle {
    pub(super) fn of(timer: &IdleTimer) -> Box<Self> {
        Box::new(Self { part: timer.begin_transfer(), over: None })
    }

    pub(super) fn timer(&self) -> &IdleTimer {
        &self.part.0
    }

    /// Resets the timer when the body was ready; else ends the body with an error once the timer has expired.
    pub(super) fn looked<T>(
        &mut self,
        cx: &mut Context<'_>,
        frame: Poll<Option<Result<T, BodyError>>>,
    ) -> Poll<Option<Result<T, BodyError>>> {
        if frame.is_ready() {
            self.timer().note();
            return frame;
        }
        let token = &self.part.0.0.over;
        let over = self.over.get_or_insert_with(|| Box::pin(token.clone().cancelled_owned()));
        ready!(over.as_mut().poll(cx));
        Poll::Ready(Some(Err(BodyError::Idle)))
    }
}
