//! What objects refer to by an address: it is fetched, and kept as long as an object names it.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_model::name::Label;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::FetchError;

/// Pauses after failures, the first and the longest.
const RETRY_FIRST: Duration = Duration::from_secs(1);
const RETRY_LAST: Duration = Duration::from_secs(60);
/// Addresses that are fetched from at once.
const FETCHES_MAX: usize = 8;
/// The same for those of one namespace: servers that do not answer must not hold up what others need.
const FETCHES_PER_NAMESPACE_MAX: usize = FETCHES_MAX / 2;

/// What is known of one address.
struct Entry<T> {
    value: Option<T>,
    /// When it is fetched next. `None`: it is being fetched, or never again.
    due: Option<Instant>,
    /// The last pause and error, if the last attempt failed.
    failed: Option<(Duration, String)>,
    /// A namespace that names it.
    namespace: Label,
    fetching: Option<AbortHandle>,
}

/// Values by their addresses.
pub(crate) struct Kept<T> {
    entries: BTreeMap<String, Entry<T>>,
    fetches: JoinSet<(String, Result<T, FetchError>)>,
    /// How often a value is fetched again. `None`: it stays as it is.
    renewed_every: Option<Duration>,
}

/// What comes next.
pub(crate) enum Event {
    /// Something has to be fetched.
    Due,
    /// Something was. With an error that begins an outage.
    Fetched(String, Option<FetchError>),
}

impl<T: Send + 'static> Kept<T> {
    pub(crate) fn new(renewed_every: Option<Duration>) -> Self {
        Self { entries: BTreeMap::new(), fetches: JoinSet::new(), renewed_every }
    }

    pub(crate) fn get(&self, address: &str) -> Option<&T> {
        self.entries.get(address)?.value.as_ref()
    }

    /// All that there are, by their addresses.
    pub(crate) fn values(&self) -> impl Iterator<Item = (&String, &T)> {
        self.entries.iter().filter_map(|(address, entry)| Some((address, entry.value.as_ref()?)))
    }

    /// Whether nothing has come of an address yet.
    pub(crate) fn is_pending(&self, address: &str) -> bool {
        self.entries.get(address).is_some_and(|entry| entry.value.is_none() && entry.failed.is_none())
    }

    /// Why there is no value, if it could not be fetched.
    pub(crate) fn problem(&self, address: &str) -> Option<&str> {
        let entry = self.entries.get(address).filter(|entry| entry.value.is_none())?;
        entry.failed.as_ref().map(|(_, error)| error.as_str())
    }

    /// Forgets what nobody names any more, and notes what is new. `named` has a namespace that names the address.
    pub(crate) fn follow(&mut self, named: &BTreeMap<String, Label>) {
        self.entries.retain(|address, entry| {
            let is_named = named.contains_key(address);
            if !is_named && let Some(fetching) = &entry.fetching {
                fetching.abort();
            }
            is_named
        });
        for (address, namespace) in named {
            let new = || Entry {
                value: None,
                due: Some(Instant::now()),
                failed: None,
                namespace: namespace.clone(),
                fetching: None,
            };
            self.entries.entry(address.clone()).or_insert_with(new).namespace = namespace.clone();
        }
    }

    /// The addresses that can be fetched from as soon as they are due, with the time. Those that failed come last.
    fn waiting(&self) -> Vec<(Option<Duration>, Instant, &String)> {
        if self.fetches.len() >= FETCHES_MAX {
            return Vec::new();
        }
        let mut running: BTreeMap<&Label, usize> = BTreeMap::new();
        for entry in self.entries.values().filter(|entry| entry.fetching.is_some()) {
            *running.entry(&entry.namespace).or_default() += 1;
        }
        let has_place = |entry: &Entry<T>| running.get(&entry.namespace).is_none_or(|n| *n < FETCHES_PER_NAMESPACE_MAX);
        let waiting = self.entries.iter().filter(|(_, entry)| has_place(entry));
        let waiting = waiting
            .filter_map(|(address, entry)| Some((entry.failed.as_ref().map(|(pause, _)| *pause), entry.due?, address)));
        waiting.collect()
    }

    /// Starts to fetch what is due, as far as there are places. Nothing else waits for that.
    pub(crate) fn fetch<F>(&mut self, fetch: impl Fn(String) -> F)
    where
        F: Future<Output = Result<T, FetchError>> + Send + 'static,
    {
        let now = Instant::now();
        while let Some((.., address)) = self.waiting().into_iter().filter(|(_, due, _)| *due <= now).min() {
            let (address, fetching) = (address.clone(), fetch(address.clone()));
            let started = self.fetches.spawn({
                let address = address.clone();
                async move { (address, fetching.await) }
            });
            if let Some(entry) = self.entries.get_mut(&address) {
                (entry.due, entry.fetching) = (None, Some(started));
            }
        }
    }

    pub(crate) async fn next(&mut self) -> Event {
        let due = self.waiting().into_iter().map(|(_, due, _)| due).min();
        tokio::select! {
            Some(fetched) = self.fetches.join_next() => match fetched {
                Ok((address, fetched)) => {
                    let error = self.take(&address, fetched);
                    Event::Fetched(address, error)
                }
                // It was given up, and leaves a place.
                Err(_) => Event::Due,
            },
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Event::Due,
            else => std::future::pending().await,
        }
    }

    fn take(&mut self, address: &str, fetched: Result<T, FetchError>) -> Option<FetchError> {
        let entry = self.entries.get_mut(address)?;
        entry.fetching = None;
        match fetched {
            Ok(value) => {
                entry.value = Some(value);
                (entry.due, entry.failed) = (self.renewed_every.map(|every| Instant::now() + every), None);
                None
            }
            Err(error) => {
                let last = entry.failed.as_ref().map(|(pause, _)| *pause);
                let pause = last.map_or(RETRY_FIRST, |pause| (2 * pause).min(RETRY_LAST));
                (entry.due, entry.failed) = (Some(Instant::now() + pause), Some((pause, error.to_string())));
                Some(error).filter(|_| last.is_none())
            }
        }
    }

    /// Has everything fetched again at once.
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
        let label = |text: &str| text.parse::<Label>().expect("valid");
        let named = |count: usize| {
            let slow = (0..count).map(|number| (format!("slow/{number:02}"), label("other")));
            slow.chain([("quick".to_owned(), label("shop"))]).collect::<BTreeMap<_, _>>()
        };
        let mut kept = Kept::new(None);
        kept.follow(&named(20));
        let begun = Instant::now();
        let fetch = |address: String| async move {
            tokio::time::sleep(Duration::from_secs(if address == "quick" { 1 } else { 3_600 })).await;
            Ok(address)
        };
        kept.fetch(fetch);
        assert_eq!(kept.fetches.len(), FETCHES_PER_NAMESPACE_MAX + 1);
        assert!(matches!(kept.next().await, Event::Fetched(address, None) if address == "quick"));
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
        // What is not named any more is given up, and leaves its place.
        kept.follow(&named(0));
        while !kept.fetches.is_empty() {
            assert!(matches!(kept.next().await, Event::Due));
        }
        assert_eq!(begun.elapsed(), Duration::from_secs(1));
    }
}
