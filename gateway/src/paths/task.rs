//! A background task whose latest result the finder reads.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

/// The pause before a failed probe or lookup is repeated, while its gateway has no path.
pub(super) const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// The retry delay while the gateway has a path. A direct path that calls need is found within this time.
pub(super) const USUAL_PAUSE: Duration = Duration::from_secs(10);

/// A task that ends when this is dropped.
pub(super) struct Task<T> {
    outlet: Outlet<T>,
    _running: AbortOnDropHandle<()>,
}

/// The handle with which a running [`Task`] reports results and reads its interval.
pub(super) struct Outlet<T>(Arc<State<T>>);

struct State<T> {
    latest: Mutex<T>,
    pause: watch::Sender<Duration>,
    news: Arc<Notify>,
}

impl<T: Clone + PartialEq> Task<T> {
    /// Spawns a task whose initial result is `first`. Each changed result notifies `wake_finder`.
    pub(super) fn start<F>(first: T, news: &Arc<Notify>, run: impl FnOnce(Outlet<T>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let state =
            Arc::new(State { latest: Mutex::new(first), pause: watch::Sender::new(URGENT_PAUSE), news: news.clone() });
        Self { _running: AbortOnDropHandle::new(tokio::spawn(run(Outlet(state.clone())))), outlet: Outlet(state) }
    }

    pub(super) fn latest(&self) -> T {
        self.outlet.0.latest.lock().clone()
    }

    pub(super) fn set_pause(&self, pause: Duration) {
        self.outlet.0.pause.send_if_modified(|known| std::mem::replace(known, pause) != pause);
    }
}

impl<T: PartialEq> Outlet<T> {
    pub(super) fn report(&self, result: T) {
        let mut latest = self.0.latest.lock();
        if *latest != result {
            *latest = result;
            self.0.news.notify_one();
        }
    }

    /// Waits before the next attempt.
    pub(super) async fn pause(&self) {
        let (began, mut pause) = (Instant::now(), self.pauses());
        loop {
            let length = *pause.borrow_and_update();
            if timeout_at(began + length, pause.changed()).await.is_err() {
                return;
            }
        }
    }

    /// Subscribes to the interval between attempts, which the path finder sets.
    pub(super) fn pauses(&self) -> watch::Receiver<Duration> {
        self.0.pause.subscribe()
    }
}
