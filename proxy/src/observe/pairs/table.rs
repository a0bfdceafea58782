//! The table of workload pairs.
//!
//! The table is bounded: a peer can choose workload names only for its own service account, and no foreign cluster can
//! fill more than a quarter. At each of these limits, idle pairs are evicted for new ones.
//!
//! Only the table and open calls hold a pair strongly. A pair that a call holds is never removed.

use std::borrow::Borrow;
use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, ServiceName};
use parking_lot::{Mutex, RwLock};
use prometheus_client::metrics::counter::Counter;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{CalledDestination, Pair, PairKey, SERIES_TTL};
use crate::observe::peer::WorkloadNames;

/// One foreign cluster may take the table's size divided by this.
pub(super) const FOREIGN_PART: usize = 4;
/// The most workload names for one service account.
pub(super) const WORKLOADS_MAX: usize = 16;
/// The time without traffic after which a pair may be evicted. Prometheus' default interval is as long, so the pair's
/// last counts have been scraped.
pub(super) const EVICTABLE_AFTER: Duration = Duration::from_secs(60);
/// The shortest interval between evictions. Each visits all pairs, and finds nothing if they are busy.
pub(super) const EVICTION_INTERVAL: Duration = Duration::from_secs(1);
/// An eviction frees a limit divided by this, so that not every new pair needs one.
const EVICTED_PART: usize = 8;

/// A pair in the table, which is found by its key.
#[derive(Debug)]
struct KeyedPair(Arc<Pair>);

impl Borrow<PairKey> for KeyedPair {
    fn borrow(&self) -> &PairKey {
        &self.0.key
    }
}

impl Hash for KeyedPair {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.0.key.hash(state);
    }
}

impl PartialEq for KeyedPair {
    fn eq(&self, other: &Self) -> bool {
        self.0.key == other.0.key
    }
}

impl Eq for KeyedPair {}

/// All pairs of a data plane.
#[derive(Debug)]
pub(crate) struct Pairs {
    table: RwLock<PairTable>,
    /// The number of lookups of pairs that the table had no room for.
    pub(crate) unlisted: Counter,
    /// The time of the last report to the gateway.
    pub(crate) last_report: Mutex<Instant>,
    /// Notified when a session to another cluster is dialed. The next traffic report names that cluster, so that the
    /// gateway monitors its health.
    pub(crate) dialed_remote: Notify,
}

#[derive(Debug, Default)]
struct PairTable {
    max: usize,
    pairs: HashSet<KeyedPair>,
    /// The names that the workloads of each service account claim, each with its number of pairs.
    names: HashMap<SpiffeId, HashMap<WorkloadNames, usize>>,
    /// The number of pairs with an end in each foreign cluster.
    foreign: HashMap<ClusterName, usize>,
    evicted_at: Option<Instant>,
}

impl Pairs {
    pub(crate) fn new(max: usize) -> Self {
        Self {
            table: RwLock::new(PairTable { max, ..PairTable::default() }),
            unlisted: Counter::default(),
            dialed_remote: Notify::new(),
            last_report: Mutex::new(Instant::now()),
        }
    }

    /// Returns the pair for `key`, creating it if necessary, or the overflow pair if the table has no room.
    pub(crate) fn get(&self, key: PairKey) -> Arc<Pair> {
        let known = self.table.read().find(&key);
        let pair = known.unwrap_or_else(|| self.table.write().admit(key, Instant::now()));
        if pair.key.is_unlisted() {
            self.unlisted.inc();
        }
        pair
    }

    /// Returns all pairs.
    pub(crate) fn current(&self) -> Vec<Arc<Pair>> {
        self.table.read().all().cloned().collect()
    }

    /// Lets the pairs of deleted services be evicted without the wait of [`EVICTABLE_AFTER`].
    pub(crate) fn mark_deleted(&self, deleted: &BTreeSet<ServiceName>) {
        for pair in self.table.read().all() {
            if matches!(&pair.key.service, CalledDestination::Service(service) if deleted.contains(service)) {
                pair.lock_counts().is_service_deleted = true;
            }
        }
    }

    /// Removes the pairs that had no traffic for [`SERIES_TTL`].
    pub(crate) fn remove_expired(&self, now: Instant) {
        let mut table = self.table.write();
        let is_expired = |pair: &&Arc<Pair>| now >= pair.lock_counts().last + SERIES_TTL;
        let expired: Vec<Arc<Pair>> = table.all().filter(is_expired).cloned().collect();
        for pair in expired {
            table.remove_unless_held(pair);
        }

        table.pairs.shrink_to_fit();
        table.names.shrink_to_fit();
    }
}

impl PairTable {
    fn all(&self) -> impl Iterator<Item = &Arc<Pair>> {
        self.pairs.iter().map(|KeyedPair(pair)| pair)
    }

    fn find(&self, key: &PairKey) -> Option<Arc<Pair>> {
        self.pairs.get(key).map(|KeyedPair(pair)| pair.clone())
    }

    /// Returns the pair that counts the calls of a new `key`. If an eviction makes no room, the other end loses its
    /// names, or the overflow key stands in.
    fn admit(&mut self, mut key: PairKey, now: Instant) -> Arc<Pair> {
        let is_at_limit = !self.has_room_for_names(&key) || !self.has_room_for_pair(&key);
        if is_at_limit && self.evicted_at.is_none_or(|at| now >= at + EVICTION_INTERVAL) {
            self.evicted_at = Some(now);
            self.evict_idle(now);
        }

        if !self.has_room_for_names(&key) {
            key.remove_other_names();
        }
        if !self.has_room_for_pair(&key) && !self.pairs.contains(&key) {
            key = key.unlisted();
        }
        self.find(&key).unwrap_or_else(|| self.insert(key))
    }

    fn has_room_for_names(&self, key: &PairKey) -> bool {
        let Some((id, names)) = key.other_workload() else { return true };
        self.names.get(id).is_none_or(|known| known.len() < WORKLOADS_MAX || known.contains_key(names))
    }

    fn has_room_for_pair(&self, key: &PairKey) -> bool {
        let of_cluster = key.foreign_cluster().and_then(|cluster| self.foreign.get(cluster));
        self.pairs.len() < self.max && of_cluster.is_none_or(|pairs| *pairs < self.foreign_max())
    }

    fn foreign_max(&self) -> usize {
        self.max / FOREIGN_PART
    }

    /// Evicts idle pairs under each limit that is reached: first those of deleted services, then the least recently
    /// used.
    fn evict_idle(&mut self, now: Instant) {
        let is_table_full = self.pairs.len() >= self.max;
        let full_clusters = keys_where(&self.foreign, |pairs| *pairs >= self.foreign_max());
        let full_accounts = keys_where(&self.names, |names| names.len() >= WORKLOADS_MAX);

        for pair in self.idle_pairs(now) {
            let cluster = pair.key.foreign_cluster().filter(|cluster| full_clusters.contains(*cluster));
            let account = pair.key.other_workload().map(|(id, _)| id).filter(|id| full_accounts.contains(*id));
            let of_cluster = cluster.and_then(|cluster| self.foreign.get(cluster));
            let of_account = account.and_then(|id| self.names.get(id));

            let is_in_the_way = (is_table_full && is_near_limit(self.pairs.len(), self.max))
                || of_cluster.is_some_and(|pairs| is_near_limit(*pairs, self.foreign_max()))
                || of_account.is_some_and(|names| is_near_limit(names.len(), WORKLOADS_MAX));
            if is_in_the_way {
                self.remove_unless_held(pair);
            }
        }
    }

    /// Returns the pairs that may be evicted, in the order of eviction.
    fn idle_pairs(&self, now: Instant) -> Vec<Arc<Pair>> {
        let mut idle = Vec::new();
        for pair in self.all() {
            let counts = pair.lock_counts();
            if counts.is_service_deleted || now >= counts.last + EVICTABLE_AFTER {
                idle.push(((!counts.is_service_deleted, counts.last), pair.clone()));
            }
        }
        idle.sort_unstable_by_key(|(rank, _)| *rank);
        idle.into_iter().map(|(_, pair)| pair).collect()
    }

    fn insert(&mut self, key: PairKey) -> Arc<Pair> {
        if let Some(cluster) = key.foreign_cluster() {
            *self.foreign.entry(cluster.clone()).or_default() += 1;
        }
        if let Some((id, names)) = key.other_workload() {
            *self.names.entry(id.clone()).or_default().entry(names.clone()).or_default() += 1;
        }

        let pair = Arc::new(Pair::new(key));
        self.pairs.insert(KeyedPair(pair.clone()));
        pair
    }

    fn remove_unless_held(&mut self, pair: Arc<Pair>) {
        self.pairs.remove(&pair.key);
        // A cache may upgrade its weak reference at any time, so a look at the reference count would not do.
        let key = match Arc::try_unwrap(pair) {
            Ok(removed) => removed.key,
            Err(held) => {
                self.pairs.insert(KeyedPair(held));
                return;
            }
        };

        if let Some(cluster) = key.foreign_cluster() {
            count_down(&mut self.foreign, cluster);
        }
        if let Some((id, names)) = key.other_workload()
            && let Some(known) = self.names.get_mut(id)
        {
            count_down(known, names);
            if known.is_empty() {
                self.names.remove(id);
            }
        }
    }
}

/// Whether an eviction has yet to free its part of `limit`.
fn is_near_limit(count: usize, limit: usize) -> bool {
    count + limit.div_ceil(EVICTED_PART) > limit
}

fn keys_where<K: Clone + Eq + Hash, V>(map: &HashMap<K, V>, is_wanted: impl Fn(&V) -> bool) -> HashSet<K> {
    map.iter().filter(|(_, value)| is_wanted(value)).map(|(key, _)| key.clone()).collect()
}

/// Decrements the count of `key`, and removes the entry at zero.
fn count_down<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K) {
    match counts.get_mut(key) {
        Some(count) if *count > 1 => *count -= 1,
        _ => drop(counts.remove(key)),
    }
}
