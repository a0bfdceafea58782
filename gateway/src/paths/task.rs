//! A background task whose latest result the finder reads.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

/// The retry delay for a failed probe or DNS lookup while there is no working path to the peer gateway.
pub(super) const URGENT_RETRY_DELAY: Duration = Duration::from_secs(1);
/// The retry delay while some path to the peer gateway works. It bounds the time to discover a direct path for calls.
pub(super) const NORMAL_RETRY_DELAY: Duration = Duration::from_secs(10);

/// A task that ends when this is dropped.
pub(super) struct BackgroundTask<T> {
    outlet: TaskReporter<T>,
    _running: AbortOnDropHandle<()>,
}

/// The handle with which a running [`BackgroundTask`] reports results and reads its interval.
pub(super) struct TaskReporter<T>(Arc<TaskState<T>>);

struct TaskState<T> {
    latest: Mutex<T>,
    pause: watch::Sender<Duration>,
    wake_finder: Arc<Notify>,
}

impl<T: Clone + PartialEq> BackgroundTask<T> {
    /// Spawns a task whose initial result is `first`. Each changed result notifies `wake_finder`.
    pub(super) fn start<F>(first: T, wake_finder: &Arc<Notify>, run: impl FnOnce(TaskReporter<T>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let state = Arc::new(TaskState {
            latest: Mutex::new(first),
            pause: watch::Sender::new(URGENT_RETRY_DELAY),
            wake_finder: wake_finder.clone(),
        });
        Self {
            _running: AbortOnDropHandle::new(tokio::spawn(run(TaskReporter(state.clone())))),
            outlet: TaskReporter(state),
        }
    }

    pub(super) fn latest(&self) -> T {
        self.outlet.0.latest.lock().clone()
    }

    pub(super) fn set_interval(&self, pause: Duration) {
        self.outlet.0.pause.send_if_modified(|known| std::mem::replace(known, pause) != pause);
    }
}

impl<T: PartialEq> TaskReporter<T> {
    pub(super) fn report(&self, result: T) {
        let mut latest = self.0.latest.lock();
        if *latest != result {
            *latest = result;
            self.0.wake_finder.notify_one();
        }
    }

    /// Waits before the next attempt.
    pub(super) async fn wait_interval(&self) {
        let (began, mut pause) = (Instant::now(), self.watch_interval());
        loop {
            let length = *pause.borrow_and_update();
            if timeout_at(began + length, pause.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Subscribes to the interval between attempts, which the path finder sets.
    pub(super) fn watch_interval(&self) -> watch::Receiver<Duration> {
        self.0.pause.subscribe()
    }
}
