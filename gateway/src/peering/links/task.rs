//! The tasks of one kind that a plan lists, and their channels to the driver.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use super::machine::LinkEvent;

/// The queue from the tasks to the driver. A task waits while it is full.
#[derive(Clone)]
pub(super) struct EventSender(pub(super) mpsc::Sender<LinkEvent>);

impl EventSender {
    pub(super) async fn send(&self, event: LinkEvent) {
        // Sending fails only when the gateway stops.
        let _ = self.0.send(event).await;
    }
}

/// Running tasks by their keys `K`. Each follows its terms `T`, and ends when it is dropped.
pub(super) struct PlannedTasks<K, T>(BTreeMap<K, (watch::Sender<T>, AbortOnDropHandle<()>)>);

impl<K, T> Default for PlannedTasks<K, T> {
    fn default() -> Self {
        Self(BTreeMap::new())
    }
}

impl<K: Clone + Ord, T: PartialEq> PlannedTasks<K, T> {
    /// Ends the tasks that are not `planned`, and returns their keys.
    pub(super) fn stop_unplanned(&mut self, planned: &BTreeMap<K, T>) -> Vec<K> {
        self.0.extract_if(.., |key, _| !planned.contains_key(key)).map(|(key, _)| key).collect()
    }

    /// Makes the running tasks and their terms equal to `planned`.
    pub(super) fn reconcile<F>(&mut self, planned: BTreeMap<K, T>, start: impl Fn(K, watch::Receiver<T>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.stop_unplanned(&planned);
        for (key, terms) in planned {
            if let Some((sender, _)) = self.0.get(&key) {
                if *sender.borrow() != terms {
                    sender.send_replace(terms);
                }
            } else {
                let (sender, receiver) = watch::channel(terms);
                let task = tokio::spawn(start(key.clone(), receiver));
                self.0.insert(key, (sender, AbortOnDropHandle::new(task)));
            }
        }
    }
}

/// Waits for `interval`, which the plan may change meanwhile.
pub(super) async fn wait_for_interval(interval: &mut watch::Receiver<Duration>) {
    let began = Instant::now();
    loop {
        let length = *interval.borrow_and_update();
        if !matches!(timeout_at(began + length, interval.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}
