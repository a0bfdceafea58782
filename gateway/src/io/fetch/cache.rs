//! A cache of resources that objects refer to by URL. An entry is kept as long as an object names it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures_util::FutureExt;
use isthmus_model::name::Label;
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::value::backoff::Backoff;
use isthmus_runtime::fair_queue::FairQueue;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::FetchError;
use super::problems::FetchProblem;

/// The backoff after a failed fetch.
const RETRY_BACKOFF: Backoff = Backoff::doubling(Duration::from_secs(1), Duration::from_secs(60));
/// The limit on concurrent fetches, each of which can hold a whole plug-in program in memory.
const FETCHES: SharedLimit = SharedLimit { limit: 8, unit: "fetches at once" };

/// The state of one address.
struct CacheEntry<T> {
    value: Option<T>,
    /// The time of the next fetch. `None` during a fetch, or if there will be none.
    due: Option<Instant>,
    /// The time of the last fetch that was brought forward.
    early_at: Option<Instant>,
    /// The last backoff and error, if the last attempt failed.
    failed: Option<(Duration, FetchProblem)>,
    /// The namespace whose share of the queue the fetch uses.
    namespace: Label,
    fetching: Option<AbortHandle>,
}

/// The fetched values, by address.
pub(crate) struct FetchCache<T> {
    entries: BTreeMap<String, CacheEntry<T>>,
    queue: FairQueue,
    fetches: JoinSet<(String, Result<T, FetchError>)>,
    /// The refresh interval. With `None`, a value is fetched only once.
    renewed_every: Option<Duration>,
}

/// An event that the cache's owner has to handle.
pub(crate) enum CacheEvent {
    /// A fetch may be due.
    Due,
    /// A fetch has ended. Carries the error only for the first failure in a row.
    Fetched(String, Option<FetchError>),
}

impl<T: Send + 'static> FetchCache<T> {
    pub(crate) fn new(renewed_every: Option<Duration>) -> Self {
        Self { entries: BTreeMap::new(), queue: FairQueue::new(FETCHES), fetches: JoinSet::new(), renewed_every }
    }

    pub(crate) fn get(&self, address: &str) -> Option<&T> {
        self.entries.get(address)?.value.as_ref()
    }

    /// Returns the value of an address, unless its last fetch failed.
    pub(crate) fn get_fresh(&self, address: &str) -> Option<&T> {
        self.entries.get(address).filter(|entry| entry.failed.is_none())?.value.as_ref()
    }

    /// Returns all fetched values, with their addresses.
    pub(crate) fn values(&self) -> impl Iterator<Item = (&String, &T)> {
        self.entries.iter().filter_map(|(address, entry)| Some((address, entry.value.as_ref()?)))
    }

    /// Whether the cache has an entry for an address.
    pub(crate) fn has(&self, address: &str) -> bool {
        self.entries.contains_key(address)
    }

    /// Whether the first fetch of an address has yet to end.
    pub(crate) fn is_pending(&self, address: &str) -> bool {
        self.entries.get(address).is_some_and(|entry| entry.value.is_none() && entry.failed.is_none())
    }

    /// Returns the fetch error of an address that has no value.
    pub(crate) fn problem(&self, address: &str) -> Option<&FetchProblem> {
        let entry = self.entries.get(address).filter(|entry| entry.value.is_none())?;
        entry.failed.as_ref().map(|(_, problem)| problem)
    }

    /// Adds the new addresses in `named`, and removes the entries that it lacks. Each address comes with a namespace
    /// that refers to it.
    pub(crate) fn follow(&mut self, named: &BTreeSet<(&Label, String)>) {
        let mut counts: BTreeMap<&Label, usize> = BTreeMap::new();
        named.iter().for_each(|(namespace, _)| *counts.entry(namespace).or_default() += 1);
        // A shared address is queued under the namespace with the fewest addresses, so that another namespace cannot
        // delay it.
        let mut by_count: Vec<_> = named.iter().collect();
        by_count.sort_by_key(|(namespace, _)| Reverse(counts.get(namespace)));
        let owners: BTreeMap<&String, &Label> = by_count.iter().map(|(owner, address)| (address, *owner)).collect();
        let unnamed = self.entries.extract_if(.., |address, _| !owners.contains_key(address));
        unnamed.filter_map(|(_, entry)| entry.fetching).for_each(|fetching| fetching.abort());
        for (address, namespace) in owners {
            let due = Some(Instant::now());
            let namespace = namespace.clone();
            let new = CacheEntry {
                value: None,
                due,
                early_at: None,
                failed: None,
                namespace: namespace.clone(),
                fetching: None,
            };
            self.entries.entry(address.clone()).or_insert(new).namespace = namespace;
        }
    }

    /// Brings the next fetch of an address forward, to `interval` after the last such fetch at the earliest. A call that
    /// comes too soon is deferred and not dropped, so frequent calls cannot suppress the one that matters. A failing
    /// server keeps its backoff.
    pub(crate) fn refresh_early(&mut self, address: &str, interval: Duration) {
        let Some(entry) = self.entries.get_mut(address).filter(|entry| entry.failed.is_none()) else { return };
        let now = Instant::now();
        let earliest = entry.early_at.map_or(now, |last| now.max(last + interval));
        if entry.due.is_some_and(|due| earliest < due) {
            entry.due = Some(earliest);
            entry.early_at = Some(earliest);
        }
    }

    /// Starts the fetches that are due, in the background.
    pub(crate) fn fetch<F>(&mut self, fetch: impl Fn(String) -> F + Clone + Send + 'static)
    where
        F: Future<Output = Result<T, FetchError>> + Send + 'static,
    {
        let now = Instant::now();
        for (address, entry) in &mut self.entries {
            if entry.due.take_if(|due| *due <= now).is_some() {
                let fetch = fetch.clone();
                let asked = address.clone();
                let address = address.clone();
                let fetching = self.queue.join(&entry.namespace).run(move || fetch(asked.clone()));
                entry.fetching = Some(self.fetches.spawn(async move {
                    (address, AssertUnwindSafe(fetching).catch_unwind().await.unwrap_or(Err(FetchError::Panic)))
                }));
            }
        }
    }

    pub(crate) async fn next_event(&mut self) -> CacheEvent {
        let due = self.entries.values().filter_map(|entry| entry.due).min();
        tokio::select! {
            Some(fetched) = self.fetches.join_next() => match fetched {
                Ok((address, fetched)) => {
                    let error = self.take(&address, fetched);
                    CacheEvent::Fetched(address, error)
                }
                // The fetch was aborted.
                Err(_) => CacheEvent::Due,
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => CacheEvent::Due,
            else => std::future::pending().await,
        }
    }

    fn take(&mut self, address: &str, fetched: Result<T, FetchError>) -> Option<FetchError> {
        let entry = self.entries.get_mut(address)?;
        entry.fetching = None;
        match fetched {
            Ok(value) => {
                entry.value = Some(value);
                entry.due = self.renewed_every.map(|every| Instant::now() + every);
                entry.failed = None;
                None
            }
            Err(error) => {
                let last = entry.failed.as_ref().map(|(pause, _)| *pause);
                let pause = last.map_or(RETRY_BACKOFF.min, |pause| RETRY_BACKOFF.delay_after(pause));
                entry.due = Some(Instant::now() + pause);
                entry.failed = Some((pause, FetchProblem::from(&error)));
                last.is_none().then_some(error)
            }
        }
    }

    /// Makes every entry due at once.
    #[cfg(test)]
    pub(crate) fn expire(&mut self) {
        self.entries.values_mut().for_each(|entry| entry.due = Some(Instant::now()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_servers_of_one_namespace_hold_up_no_others() {
        let [other, shop] = ["other", "shop"].map(|name| name.parse::<Label>().expect("valid"));
        let named = |count: usize| {
            let slow = (0..count).map(|number| (&other, format!("slow/{number:02}")));
            slow.chain([&other, &shop].map(|namespace| (namespace, "swift".to_owned()))).collect()
        };
        let mut kept = FetchCache::new(None);
        kept.follow(&named(20));
        let begun = Instant::now();
        let fetch = |address: String| async move {
            tokio::time::sleep(Duration::from_secs(if address == "swift" { 1 } else { 3_600 })).await;
            Ok(address)
        };
        kept.fetch(fetch);
        assert!(matches!(kept.next_event().await, CacheEvent::Fetched(address, None) if address == "swift"));
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
        // Fetches of addresses that are not named any more are aborted.
        kept.follow(&named(0));
        while !kept.fetches.is_empty() {
            assert!(matches!(kept.next_event().await, CacheEvent::Due));
        }
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
    }

    #[tokio::test(start_paused = true)]
    async fn early_fetches_keep_their_distance_and_the_backoff() {
        let interval = Duration::from_secs(30);
        let mut cache = FetchCache::<()>::new(Some(Duration::from_secs(1_200)));
        let namespace = "shop".parse().expect("valid");
        cache.follow(&[(&namespace, "a".to_owned())].into());
        cache.fetch(async |_| Ok(()));
        cache.next_event().await;

        // Each round asks a hundred times. The third fetch fails, and its retry follows the backoff.
        for (pause, succeeds) in
            [(Duration::ZERO, true), (interval, true), (interval, false), (RETRY_BACKOFF.min, true)]
        {
            let begun = Instant::now();
            (0..100).for_each(|_| cache.refresh_early("a", interval));
            assert!(matches!(cache.next_event().await, CacheEvent::Due));
            assert_eq!(begun.elapsed(), pause);
            cache.fetch(move |_| async move { if succeeds { Ok(()) } else { Err(FetchError::Panic) } });
            cache.next_event().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn url_is_fetched_again_after_a_panic() {
        let mut cache = FetchCache::<()>::new(None);
        let namespace = "shop".parse().expect("valid");
        cache.follow(&[(&namespace, "a".to_owned())].into());
        cache.fetch(async |_| panic!("a flaw"));
        assert!(matches!(cache.next_event().await, CacheEvent::Fetched(_, Some(FetchError::Panic))));
        assert!(matches!(cache.next_event().await, CacheEvent::Due));
        cache.fetch(async |_| Ok(()));
        cache.next_event().await;
        assert!(cache.get("a").is_some());
    }
}
