//! A future that is polled only when it was woken.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use parking_lot::Mutex;

/// Polls a future only when it was woken, and not whenever its task is. Use it for a signal that may never come, beside
/// a connection that is polled for each message: polling this takes no lock, unlike polling a timer or a notification.
pub(crate) struct OnWake<F> {
    future: Pin<Box<F>>,
    /// A copy of the signal's waker, for comparison without the lock.
    task: Waker,
    signal: Arc<WakeSignal>,
}

struct WakeSignal {
    is_woken: AtomicBool,
    task: Mutex<Waker>,
}

impl Wake for WakeSignal {
    fn wake(self: Arc<Self>) {
        // Set before the waker is read, so that a task that replaces the waker meanwhile sees the flag.
        self.is_woken.store(true, Ordering::Release);
        let task = self.task.lock().clone();
        task.wake();
    }
}

impl<F: Future> OnWake<F> {
    pub(crate) fn new(future: F) -> Self {
        let task = Waker::noop().clone();
        let signal = WakeSignal { is_woken: AtomicBool::new(true), task: Mutex::new(task.clone()) };
        Self { future: Box::pin(future), task, signal: Arc::new(signal) }
    }
}

impl<F: Future> Future for OnWake<F> {
    type Output = F::Output;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Self { future, task, signal } = &mut *self;
        if !task.will_wake(cx.waker()) {
            task.clone_from(cx.waker());
            signal.task.lock().clone_from(task);
        }
        if !signal.is_woken.load(Ordering::Acquire) || !signal.is_woken.swap(false, Ordering::AcqRel) {
            return Poll::Pending;
        }
        future.as_mut().poll(&mut Context::from_waker(&Waker::from(signal.clone())))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::future::poll_fn;

    use futures_util::FutureExt;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn polls_once_at_first_and_then_only_when_woken() {
        let polls = Cell::new(0);
        let token = CancellationToken::new();
        let mut cancelled = Box::pin(token.cancelled());
        let mut signal = OnWake::new(poll_fn(|cx| {
            polls.set(polls.get() + 1);
            cancelled.as_mut().poll(cx)
        }));
        for _ in 0..3 {
            assert!((&mut signal).now_or_never().is_none());
        }
        assert_eq!(polls.get(), 1);
        signal.signal.clone().wake();
        assert!((&mut signal).now_or_never().is_none());
        tokio::join!(&mut signal, async { token.cancel() });
        assert_eq!(polls.get(), 3);
    }
}
