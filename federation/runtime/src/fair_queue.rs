//! Work that all namespaces queue for, such as fetching and compiling plug-ins.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::tenancy::SharedLimit;
use parking_lot::Mutex;
use tokio::sync::watch;

/// Slots for work, divided by the fair shares of a [`SharedLimit`]. One namespace can use all of them, but loses some
/// as soon as another needs them, because its work may never end. Clones share the slots.
#[derive(Clone)]
pub struct FairQueue(Arc<QueueState>);

struct QueueState {
    places: SharedLimit,
    waiting: Mutex<QueueTickets>,
    granted: watch::Sender<BTreeSet<u64>>,
}

#[derive(Default)]
struct QueueTickets {
    /// Tickets by namespace, including those that have a slot. Older ones have lower numbers.
    tickets: BTreeMap<Label, BTreeSet<u64>>,
    last: u64,
}

/// A claim to a slot, until it is dropped.
pub struct Ticket {
    queue: FairQueue,
    namespace: Label,
    number: u64,
}

impl FairQueue {
    /// An empty queue.
    #[must_use]
    pub fn new(places: SharedLimit) -> Self {
        Self(Arc::new(QueueState { places, waiting: Mutex::default(), granted: watch::Sender::default() }))
    }

    /// Queues for a slot.
    #[must_use]
    pub fn join(&self, namespace: &Label) -> Ticket {
        let number = self.update_tickets(|waiting| {
            waiting.last += 1;
            waiting.tickets.entry(namespace.clone()).or_default().insert(waiting.last);
            waiting.last
        });
        Ticket { queue: self.clone(), namespace: namespace.clone(), number }
    }

    fn update_tickets<T>(&self, change: impl FnOnce(&mut QueueTickets) -> T) -> T {
        let QueueState { places, waiting, granted } = &*self.0;
        let mut waiting = waiting.lock();
        let changed = change(&mut waiting);
        let oldest = waiting.tickets.iter().flat_map(|(namespace, tickets)| {
            tickets.iter().take(places.limit).map(move |number| (namespace, *number, 1))
        });
        let admitted = places.admit(oldest);
        granted.send_if_modified(|granted| std::mem::replace(granted, admitted) != *granted);
        changed
    }
}

impl Ticket {
    /// Waits until the ticket has a slot.
    pub async fn granted(&self) {
        self.until(true).await;
    }

    /// Waits until the ticket has no slot.
    pub async fn revoked(&self) {
        self.until(false).await;
    }

    async fn until(&self, has_place: bool) {
        let mut granted = self.queue.0.granted.subscribe();
        // The ticket keeps the sender alive.
        let _ = granted.wait_for(|granted| granted.contains(&self.number) == has_place).await;
    }

    /// Runs `work` in a slot, and restarts it if the slot is revoked.
    pub async fn run<F: Future>(self, mut work: impl FnMut() -> F) -> F::Output {
        loop {
            self.granted().await;
            tokio::select! {
                done = work() => return done,
                () = self.revoked() => {}
            }
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        self.queue.update_tickets(|waiting| {
            let tickets = waiting.tickets.entry(self.namespace.clone()).or_default();
            tickets.remove(&self.number);
            if tickets.is_empty() {
                waiting.tickets.remove(&self.namespace);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::task::JoinSet;
    use tokio::time::{Instant, sleep};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_work_of_one_namespace_holds_up_no_other() {
        let queue = FairQueue::new(SharedLimit { limit: 2, unit: "places" });
        let work = |namespace: &str, seconds| {
            queue.join(&namespace.parse().expect("valid")).run(move || sleep(Duration::from_secs(seconds)))
        };
        let began = Instant::now();
        let mut slow: JoinSet<()> = (0..4).map(|_| work("other", 100)).collect();
        sleep(Duration::from_secs(10)).await;
        work("shop", 1).await;
        assert_eq!(began.elapsed().as_secs(), 11);
        let mut ends = Vec::new();
        while slow.join_next().await.is_some() {
            ends.push(began.elapsed().as_secs());
        }
        assert_eq!(ends, [100, 111, 200, 211], "two at a time, and one of them began anew");
    }
}
