//! A background task whose latest result the finder reads.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

/// The pause before a failed probe or lookup is repeated, while its gateway has no path.
const URGENT_PAUSE: Duration = Duration::from_secs(1);
/// The pause otherwise. A direct path that returns is found within this time.
const USUAL_PAUSE: Duration = Duration::from_secs(10);

/// A task that ends when this is dropped.
pub(super) struct Task<T> {
    outlet: Outlet<T>,
    _running: AbortOnDropHandle<()>,
}

/// The task's end of a [`Task`].
pub(super) struct Outlet<T>(Arc<State<T>>);

struct State<T> {
    latest: Mutex<T>,
    is_urgent: watch::Sender<bool>,
    news: Arc<Notify>,
}

impl<T: Clone + PartialEq> Task<T> {
    /// Starts a task, whose results wake `news`.
    pub(super) fn start<F>(first: T, news: &Arc<Notify>, run: impl FnOnce(Outlet<T>) -> F) -> Self
    where
        F: Future<Output = ()> + Send + 'static,
    {
        let state =
            Arc::new(State { latest: Mutex::new(first), is_urgent: watch::Sender::new(true), news: news.clone() });
        Self { _running: AbortOnDropHandle::new(tokio::spawn(run(Outlet(state.clone())))), outlet: Outlet(state) }
    }

    pub(super) fn latest(&self) -> T {
        self.outlet.0.latest.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(super) fn set_urgent(&self, is_urgent: bool) {
        self.outlet.0.is_urgent.send_if_modified(|known| std::mem::replace(known, is_urgent) != is_urgent);
    }
}

impl<T: PartialEq> Outlet<T> {
    pub(super) fn report(&self, result: T) {
        let mut latest = self.0.latest.lock().unwrap_or_else(PoisonError::into_inner);
        if *latest != result {
            *latest = result;
            self.0.news.notify_one();
        }
    }

    /// Waits before the next attempt.
    pub(super) async fn pause(&self) {
        sleep(URGENT_PAUSE).await;
        let _ =
            timeout(USUAL_PAUSE - URGENT_PAUSE, self.0.is_urgent.subscribe().wait_for(|is_urgent| *is_urgent)).await;
    }
}
