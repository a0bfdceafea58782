//! Decides when names are looked up, and which callers wait for that.
//!
//! A name has one lookup at a time. Its last addresses are used meanwhile, and for as long as DNS fails (RFC 8767).

use std::collections::{BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, unfold};
use futures_util::{FutureExt, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, sleep_until, timeout, timeout_at};

use crate::known::KnownHost;
use crate::lookup::{HostAnswer, HostQuery, LookupError, look_up};

/// The longest time for which a followed name's answer is used, whatever its TTL.
const FOLLOWED_TTL_MAX: Duration = Duration::from_secs(300);
/// The longest time for which a cached answer is used. It is short, so that the answer stays close to the one that the
/// application gets. Envoy resolves again every 5 s (`dns_refresh_rate`).
const CACHED_TTL_MAX: Duration = Duration::from_secs(5);
/// How long after its expiry an answer is used without waiting for the next. A busy name therefore delays no call.
const STALE_WITHOUT_WAIT: Duration = Duration::from_secs(2);
/// The time that a lookup gets before callers use an older answer, whose addresses may have gone to another host.
const REFRESH_PATIENCE: Duration = Duration::from_millis(500);
/// How long after a failed lookup callers do not wait for the next, if they have any address.
const FAILURE_MEMORY: Duration = Duration::from_secs(30);
/// The most concurrent lookups for the cache, each with up to five sockets.
const LOOKUPS_MAX: usize = 64;
/// The longest wait of a lookup for its turn.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// The most cached names. Envoy's DNS cache keeps 1,024 (`max_hosts`).
const NAMES_MAX: usize = 1_024;
/// How long an unused name stays in the cache.
const UNUSED_NAME_TTL: Duration = Duration::from_secs(900);
/// The most lookups of one search for an address. It covers a server that rotates through eight addresses.
const SEARCH_LOOKUPS_MAX: usize = 8;
/// The most unsuccessful searches of one name within [`MISS_TTL`]. Clients choose the addresses.
const MISSES_MAX: usize = 4;
const MISS_TTL: Duration = Duration::from_secs(1);

type LookupFunction = dyn Fn(HostQuery) -> BoxFuture<'static, Result<HostAnswer, LookupError>> + Send + Sync;

/// Resolves host names. Clones share the cache.
#[derive(Clone)]
pub struct Resolver {
    lookup: Arc<LookupFunction>,
    turns: Arc<Semaphore>,
    cache: Arc<Mutex<HashMap<HostQuery, CacheSlot>>>,
}

struct CacheSlot {
    host: Arc<CachedHost>,
    used_at: Instant,
}

struct CachedHost {
    query: HostQuery,
    state: watch::Sender<CachedHostState>,
    /// The recent unsuccessful searches. A search holds the lock, so that later ones use its results.
    misses: tokio::sync::Mutex<Vec<(IpAddr, Instant)>>,
}

#[derive(Default)]
struct CachedHostState {
    known: KnownHost,
    /// The start of the lookup in flight.
    lookup_began: Option<Instant>,
}

impl CachedHostState {
    /// Returns the time until which a caller that has other addresses waits for the lookup in flight.
    fn patience(&self, now: Instant) -> Option<Instant> {
        let is_recent = self.known.expires_at().is_some_and(|expiry| now < expiry + STALE_WITHOUT_WAIT);
        let is_failing = self.known.failed_at().is_some_and(|failed| now < failed + FAILURE_MEMORY);
        self.lookup_began.filter(|_| !is_recent && !is_failing).map(|began| began + REFRESH_PATIENCE)
    }
}

impl CachedHost {
    async fn lookup_ended(&self) {
        // The sender is a field of `self`, so the wait cannot fail.
        let _ = self.state.subscribe().wait_for(|state| state.lookup_began.is_none()).await;
    }

    fn has_addresses(&self) -> bool {
        !self.state.borrow().known.addresses().is_empty()
    }

    fn has_had(&self, address: IpAddr) -> bool {
        self.state.borrow().known.has_had(address, Instant::now())
    }

    fn addresses(&self) -> Result<BTreeSet<IpAddr>, LookupError> {
        if self.has_addresses() {
            return Ok(self.state.borrow().known.addresses().clone());
        }
        Err(self.state.borrow().known.problem().cloned().unwrap_or(LookupError::TimedOut))
    }
}

impl Default for Resolver {
    /// Returns a resolver that uses the machine's `/etc/hosts` and DNS servers.
    fn default() -> Self {
        Self::with_lookup(look_up)
    }
}

impl Resolver {
    /// Returns a resolver that gets its answers from `lookup`.
    pub fn with_lookup<F>(lookup: impl Fn(HostQuery) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<HostAnswer, LookupError>> + Send + 'static,
    {
        let lookup = Arc::new(move |query| lookup(query).boxed());
        Self { lookup, turns: Arc::new(Semaphore::new(LOOKUPS_MAX)), cache: Arc::default() }
    }

    /// Looks up `name` whenever its TTL has run out, and yields the state after each lookup. The caller bounds the
    /// number of such names; they wait for no turn, so that the names which clients choose cannot delay a failover.
    pub fn follow(&self, name: &str, saved: KnownHost) -> impl Stream<Item = KnownHost> + Send + use<> {
        let lookup = self.lookup.clone();
        let query = HostQuery { name: name.to_owned(), prefers_ipv6: false };
        unfold(saved, move |mut known| {
            let lookup = lookup.clone();
            let query = query.clone();
            async move {
                sleep_until(known.expires_at().unwrap_or_else(Instant::now)).await;
                let began = Instant::now();
                let result = lookup(query).await;
                known.record(result, began, Instant::now(), FOLLOWED_TTL_MAX);
                Some((known.clone(), known))
            }
        })
    }

    /// Returns the addresses of each of `hosts`, which are names or addresses. Waits for a slow lookup only while none
    /// of them has an address.
    pub async fn resolve(&self, hosts: &[&str], prefers_ipv6: bool) -> Vec<Result<BTreeSet<IpAddr>, LookupError>> {
        let literal_or_cached = |host: &&str| host.parse::<IpAddr>().map_err(|_| self.cached(host, prefers_ipv6));
        let hosts: Vec<_> = hosts.iter().map(literal_or_cached).collect();
        let names: Vec<&CachedHost> = hosts.iter().filter_map(|host| host.as_ref().err()).map(Arc::as_ref).collect();
        wait_for_refresh(&names).await;
        if names.len() == hosts.len() {
            wait_for_any_address(&names).await;
        }

        let addresses = |host: &Result<IpAddr, Arc<CachedHost>>| match host {
            Ok(literal) => Ok(BTreeSet::from([*literal])),
            Err(cached) => cached.addresses(),
        };
        hosts.iter().map(addresses).collect()
    }

    /// Whether a recent answer for `name` had `address`.
    ///
    /// # Errors
    /// If no address of the name is known.
    pub async fn has_address(&self, name: &str, address: IpAddr) -> Result<bool, LookupError> {
        let host = self.cached(name, address.is_ipv6());
        wait_for_refresh(&[&host]).await;
        wait_for_any_address(&[&host]).await;
        host.addresses().map(|_| host.has_had(address))
    }

    /// Whether DNS gives `address` for `name`, which an application may have learned later than the cache. Asks again
    /// for as long as the answers differ.
    pub async fn search_address(&self, name: &str, address: IpAddr) -> bool {
        let host = self.cached(name, address.is_ipv6());
        let mut misses = host.misses.lock().await;
        misses.retain(|(_, at)| at.elapsed() < MISS_TTL);
        if host.has_had(address) || misses.len() >= MISSES_MAX || misses.iter().any(|(missed, _)| *missed == address) {
            return host.has_had(address);
        }

        let mut last_addresses = None;
        for _ in 0..SEARCH_LOOKUPS_MAX {
            let began = self.begin_lookup(&host);
            let is_late = timeout_at(began + REFRESH_PATIENCE, host.lookup_ended()).await.is_err();
            if host.has_had(address) {
                return true;
            }
            let addresses = Some(host.addresses());
            if is_late || addresses == last_addresses {
                break;
            }
            last_addresses = addresses;
        }
        misses.push((address, Instant::now()));
        false
    }

    /// Removes the names that no call has used for a while.
    pub fn remove_unused(&self, now: Instant) {
        self.cache.lock().retain(|_, slot| now - slot.used_at < UNUSED_NAME_TTL);
    }

    /// Returns the cache's entry for a name, and begins a lookup if that is due.
    fn cached(&self, name: &str, prefers_ipv6: bool) -> Arc<CachedHost> {
        let now = Instant::now();
        let host = self.get_or_insert(HostQuery { name: name.to_owned(), prefers_ipv6 }, now);
        if host.state.borrow().known.expires_at().is_none_or(|expiry| expiry <= now) {
            self.begin_lookup(&host);
        }
        host
    }

    fn get_or_insert(&self, query: HostQuery, now: Instant) -> Arc<CachedHost> {
        let mut cache = self.cache.lock();
        if cache.len() >= NAMES_MAX && !cache.contains_key(&query) {
            // Names without addresses go first: clients can make up any number of them below a wildcard.
            let least_useful = cache.iter().min_by_key(|(_, slot)| (slot.host.has_addresses(), slot.used_at));
            if let Some(evicted) = least_useful.map(|(query, _)| query.clone()) {
                cache.remove(&evicted);
            }
        }

        let slot = cache.entry(query).or_insert_with_key(|query| {
            let host = CachedHost { query: query.clone(), state: watch::Sender::default(), misses: Default::default() };
            CacheSlot { host: Arc::new(host), used_at: now }
        });
        slot.used_at = now;
        slot.host.clone()
    }

    /// Begins a lookup, unless one is in flight. Returns the time at which it began.
    fn begin_lookup(&self, host: &Arc<CachedHost>) -> Instant {
        let now = Instant::now();
        let mut in_flight = None;
        host.state.send_if_modified(|state| {
            in_flight = state.lookup_began;
            state.lookup_began.get_or_insert(now);
            false
        });
        if in_flight.is_none() {
            // A task of its own finishes the lookup for later callers, even if this one leaves.
            tokio::spawn(self.clone().refresh(host.clone(), now));
        }
        in_flight.unwrap_or(now)
    }

    async fn refresh(self, host: Arc<CachedHost>, began: Instant) {
        let result = match timeout(QUEUE_TIMEOUT, self.turns.acquire()).await {
            Ok(_turn) => (self.lookup)(host.query.clone()).await,
            Err(_) => Err(LookupError::Failed(format!("{LOOKUPS_MAX} lookups of other names wait for DNS"))),
        };
        host.state.send_modify(|state| {
            state.known.record(result, began, Instant::now(), CACHED_TTL_MAX);
            state.lookup_began = None;
        });
    }
}

/// Gives the lookups in flight a moment, where their result is likely to matter.
async fn wait_for_refresh(hosts: &[&CachedHost]) {
    for host in hosts {
        let patience = host.state.borrow().patience(Instant::now());
        if let Some(deadline) = patience {
            // After the deadline, the caller uses the last answer.
            let _ = timeout_at(deadline, host.lookup_ended()).await;
        }
    }
}

/// Waits until one of `hosts` has an address, or all lookups have ended.
async fn wait_for_any_address(hosts: &[&CachedHost]) {
    let has_any = || hosts.iter().any(|host| host.has_addresses());
    if has_any() {
        return;
    }
    let mut lookups: FuturesUnordered<_> = hosts.iter().map(|host| host.lookup_ended()).collect();
    while lookups.next().await.is_some() && !has_any() {}
}

#[cfg(test)]
mod tests;
