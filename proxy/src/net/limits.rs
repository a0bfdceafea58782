//! Connection limits of a listener, or of several listeners together: in total, per source, and for connections that
//! are not yet authenticated.
//!
//! A connection is *pending* until its TLS handshake is complete or its first data arrives. Above the limit, the oldest
//! pending connection of the source with the most of them is closed. So ten thousand silent connections evict each
//! other, and a prompt handshake still completes.

mod sizes;

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::hash::Hash;
use std::net::{IpAddr, Ipv6Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::tenancy::ElasticLimit;
use parking_lot::Mutex;
use prometheus_client::metrics::gauge::Gauge;
pub use sizes::ListenerLimits;
use sizes::{GATEWAY_LIMIT, NAMESPACE_LIMIT};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::memory::OpenStream;
use crate::metrics::{Direction, DirectionLabels, FailureReason, Metrics};

/// The minimum interval between two log lines about one limit.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The unit of per-source limits: an IPv4 address or an IPv6 /64, the smallest network that a customer gets (RFC 6177),
/// in which its owner can use any address.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct SourcePrefix(IpAddr);

impl SourcePrefix {
    /// `::ffff:a.b.c.d` and `a.b.c.d` are one source.
    fn from_address(address: IpAddr) -> Self {
        Self(match address.to_canonical() {
            IpAddr::V6(address) => Ipv6Addr::from_bits(address.to_bits() >> 64 << 64).into(),
            address @ IpAddr::V4(_) => address,
        })
    }
}

/// Counts the connections of one listener, or of several that share it.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    state: Arc<LimiterState>,
    /// Further limits, such as a Gateway's and its namespace's, for the connections admitted through this handle.
    shares: Option<Arc<[NamedLimit; 2]>>,
}

/// A name, such as a Gateway's or a namespace's, and the connection limit for that name.
pub type NamedLimit = (Arc<str>, ElasticLimit);

#[derive(Debug)]
struct LimiterState {
    limits: ListenerLimits,
    /// Open connections.
    open: Gauge,
    counts: Mutex<ConnectionCounts>,
    queues: Mutex<PendingQueues>,
    next: AtomicU64,
    /// Notified when a connection closes.
    left: Notify,
    /// When a refusal was last logged.
    logged: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct ConnectionCounts {
    total: usize,
    /// At most `total` entries: sources without connections are removed.
    by_source: HashMap<SourcePrefix, usize>,
    /// The number of connections per [`NamedLimit`] name. Names without connections are removed.
    by_share: HashMap<Arc<str>, usize>,
}

impl ConnectionLimit {
    /// A limit without connections; `open` is the gauge of admitted ones.
    #[must_use]
    pub fn new(limits: ListenerLimits, open: Gauge) -> Self {
        let next = AtomicU64::new(0);
        let state = LimiterState {
            limits,
            open,
            counts: Mutex::default(),
            queues: Mutex::default(),
            next,
            left: Notify::new(),
            logged: Mutex::default(),
        };
        Self { state: Arc::new(state), shares: None }
    }

    /// Returns a handle to this limit that also enforces the shares of `gateway` and its namespace. `None` selects the
    /// address that Gateways share.
    #[must_use]
    pub fn for_gateway(&self, gateway: Option<&NamespacedName>) -> Self {
        let (name, namespace) = gateway.map_or(("the shared address".into(), "".into()), |gateway| {
            (gateway.to_string().into(), gateway.namespace.as_str().into())
        });
        self.with_shares([(name, GATEWAY_LIMIT), (namespace, NAMESPACE_LIMIT)])
    }

    /// Returns a handle to this limit whose connections also count against `shares`.
    #[must_use]
    pub fn with_shares(&self, shares: [NamedLimit; 2]) -> Self {
        Self { state: self.state.clone(), shares: Some(Arc::new(shares)) }
    }

    /// As [`new`](Self::new), with the connection gauge of `direction`.
    #[must_use]
    pub fn with_gauge(limits: ListenerLimits, direction: Direction, metrics: &Metrics) -> Self {
        Self::new(limits, metrics.connections.get_or_create_owned(&DirectionLabels { direction }))
    }

    /// Admits a connection.
    ///
    /// # Errors
    /// The limit that was reached.
    pub fn try_admit(&self, source: IpAddr) -> Result<ConnectionPermit, FailureReason> {
        self.try_admit_within(source, &self.state.limits)
    }

    /// As [`try_admit`](Self::try_admit), with other limits. Existing connections count too.
    ///
    /// # Errors
    /// The limit that was reached.
    pub fn try_admit_within(&self, source: IpAddr, limits: &ListenerLimits) -> Result<ConnectionPermit, FailureReason> {
        self.admit(SourcePrefix::from_address(source), limits)
    }

    fn admit(&self, source: SourcePrefix, limits: &ListenerLimits) -> Result<ConnectionPermit, FailureReason> {
        let mut counts = self.state.counts.lock();
        let own = |name| counts.by_share.get(name).copied().unwrap_or(0);
        if let Some((name, limit)) = self.shares().find(|(name, limit)| !limit.has_room(own(name), counts.total)) {
            if self.state.is_log_due() {
                let ElasticLimit { per_user_max: each, total_max: all } = limit;
                tracing::warn!(
                    of = &**name,
                    limit = each,
                    limit_for_all = all,
                    "a share of the limit is used up: new connections or requests are refused"
                );
            }
            return Err(FailureReason::Total);
        }
        let counted = if counts.total < limits.total {
            counts.try_count(source, limits.per_source)
        } else {
            Err(FailureReason::Total)
        };
        counted.inspect_err(|reason| self.state.log_refusal(source, *reason, limits))?;
        counts.total += 1;
        self.shares().for_each(|(name, _)| *counts.by_share.entry(name.clone()).or_default() += 1);
        self.state.open.inc();
        Ok(ConnectionPermit { limit: self.clone(), source, _memory: OpenStream::begin() })
    }

    fn shares(&self) -> impl Iterator<Item = &NamedLimit> {
        self.shares.iter().flat_map(|shares| shares.iter())
    }

    /// Like [`try_admit`](Self::try_admit), but at a limit waits until another connection closes, such as an evicted
    /// one.
    pub async fn wait_for_permit(&self, source: IpAddr) -> ConnectionPermit {
        loop {
            // Registered before the check, so that no close in between is missed.
            let left = self.state.left.notified();
            match self.try_admit(source) {
                Ok(entry) => return entry,
                Err(_) => left.await,
            }
        }
    }
}

impl ConnectionCounts {
    fn try_count(&mut self, source: SourcePrefix, per_source: usize) -> Result<(), FailureReason> {
        let of_source = self.by_source.get(&source).copied().unwrap_or(0);
        if of_source >= per_source {
            return Err(FailureReason::Source);
        }
        self.by_source.insert(source, of_source + 1);
        Ok(())
    }
}

/// Decrements the connection count of `key`, and removes the entry at zero.
fn release<K: Eq + Hash>(counts: &mut HashMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl LimiterState {
    /// Whether to log that a limit was reached. True at most once per [`LOG_INTERVAL`].
    fn is_log_due(&self) -> bool {
        let mut logged = self.logged.lock();
        let is_due = logged.is_none_or(|before| before.elapsed() >= LOG_INTERVAL);
        if is_due {
            *logged = Some(Instant::now());
        }
        is_due
    }

    fn log_refusal(&self, source: SourcePrefix, reason: FailureReason, limits: &ListenerLimits) {
        if !self.is_log_due() {
            return;
        }
        let ListenerLimits { total, per_source, .. } = *limits;
        match reason {
            FailureReason::Source => {
                tracing::warn!(client = %source.0, limit = per_source, "a client has reached its limit: more of it is refused")
            }
            _ => {
                tracing::warn!(client = %source.0, limit = total, "the limit for all clients is reached: more is refused")
            }
        }
    }
}

/// Counts an admitted connection until it is dropped.
#[derive(Debug)]
pub struct ConnectionPermit {
    limit: ConnectionLimit,
    source: SourcePrefix,
    _memory: OpenStream,
}

impl ConnectionPermit {
    /// Counts the connection against another source from now on: the client behind a load balancer.
    ///
    /// # Errors
    /// The limit that the other source has reached. The connection then keeps its former source.
    pub fn move_to(&mut self, source: IpAddr) -> Result<(), FailureReason> {
        let source = SourcePrefix::from_address(source);
        let mut counts = self.limit.state.counts.lock();
        if source != self.source {
            let entered = counts.try_count(source, self.limit.state.limits.per_source);
            entered.inspect_err(|reason| self.limit.state.log_refusal(source, *reason, &self.limit.state.limits))?;
            release(&mut counts.by_source, &self.source);
            self.source = source;
        }
        Ok(())
    }

    /// Admits another connection of the same source, opened within this one.
    ///
    /// # Errors
    /// The limit that was reached.
    pub fn admit_same_source(&self) -> Result<Self, FailureReason> {
        self.limit.admit(self.source, &self.limit.state.limits)
    }

    /// Marks the connection as pending. At a limit, evicts the oldest pending connection of this source if the source
    /// is at its own limit, and otherwise of the source with the most pending connections.
    #[must_use]
    pub fn mark_pending(&self) -> PendingConnection {
        self.mark_pending_within(self.limit.state.limits.pending_per_source)
    }

    /// Like [`mark_pending`](Self::mark_pending), for a load balancer's connection whose client address is not known
    /// yet. The load balancer may take all pending slots, but is evicted first. At most half of its connections may be
    /// pending, so that new ones are still admitted.
    #[must_use]
    pub fn mark_pending_proxied(&self) -> PendingConnection {
        let limits = &self.limit.state.limits;
        self.mark_pending_within(limits.pending.min(limits.per_source / 2))
    }

    fn mark_pending_within(&self, per_source: usize) -> PendingConnection {
        let id = self.limit.state.next.fetch_add(1, Ordering::Relaxed);
        let displaced = CancellationToken::new();
        let mut queues = self.limit.state.queues.lock();
        if queues.count_of(self.source) >= per_source {
            queues.evict_oldest(self.source);
        } else if queues.total >= self.limit.state.limits.pending
            && let Some(fullest) = queues.fullest_source()
        {
            queues.evict_oldest(fullest);
        }
        queues.update_queue(self.source, |queue| queue.push_back((id, displaced.clone())));
        PendingConnection { gate: self.limit.state.clone(), source: self.source, id, displaced }
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limit.state.counts.lock();
        counts.total = counts.total.saturating_sub(1);
        self.limit.state.open.dec();
        release(&mut counts.by_source, &self.source);
        for (name, _) in self.limit.shares() {
            release(&mut counts.by_share, name);
        }
        drop(counts);
        self.limit.state.left.notify_waiters();
    }
}

/// Pending connections of one source, the oldest first, by ascending id.
type Queue = VecDeque<(u64, CancellationToken)>;

/// Order in which sources are evicted: by the number of pending connections, then by the age of the oldest.
type EvictionRank = (usize, Reverse<u64>);

/// The pending connections of all sources.
#[derive(Debug, Default)]
struct PendingQueues {
    total: usize,
    /// Has no empty queues, and so at most `total` entries.
    by_source: HashMap<SourcePrefix, Queue>,
    /// Each source of `by_source`. Ids are unique, so no two ranks are equal.
    by_rank: BTreeMap<EvictionRank, SourcePrefix>,
}

impl PendingQueues {
    fn count_of(&self, source: SourcePrefix) -> usize {
        self.by_source.get(&source).map_or(0, Queue::len)
    }

    fn fullest_source(&self) -> Option<SourcePrefix> {
        self.by_rank.last_key_value().map(|(_, source)| *source)
    }

    /// Evicts the oldest connection of a source.
    fn evict_oldest(&mut self, source: SourcePrefix) {
        self.update_queue(source, |queue| {
            if let Some((_, oldest)) = queue.pop_front() {
                oldest.cancel();
            }
        });
    }

    fn update_queue(&mut self, source: SourcePrefix, change: impl FnOnce(&mut Queue)) {
        let rank = |queue: &Queue| queue.front().map(|(oldest, _)| (queue.len(), Reverse(*oldest)));
        let queue = self.by_source.entry(source).or_default();
        if let Some(rank) = rank(queue) {
            self.by_rank.remove(&rank);
        }
        self.total -= queue.len();
        change(queue);
        self.total += queue.len();
        match rank(queue) {
            Some(rank) => drop(self.by_rank.insert(rank, source)),
            None => drop(self.by_source.remove(&source)),
        }
    }
}

/// Counts a connection as pending until it is dropped.
#[derive(Debug)]
pub struct PendingConnection {
    gate: Arc<LimiterState>,
    source: SourcePrefix,
    id: u64,
    displaced: CancellationToken,
}

impl PendingConnection {
    /// Resolves when the connection is evicted.
    pub async fn evicted(&self) {
        self.displaced.cancelled().await;
    }

    /// Returns the result of `reading`, or `None` if the connection is evicted or its listener stops first. An eviction
    /// is counted as a failed handshake.
    pub async fn unless_evicted<T>(
        &self,
        reading: impl Future<Output = T>,
        stop: &CancellationToken,
        metrics: &Metrics,
    ) -> Option<T> {
        self.wait_or_evict(reading, stop, || metrics.count_failed_handshake(FailureReason::Displaced)).await
    }

    /// Returns the result of `waiting`, and ends the pending state. `None` if the connection is evicted or its listener
    /// drains first. An eviction is counted as a refused connection.
    pub(crate) async fn wait_pending<T>(
        self,
        waiting: impl Future<Output = T>,
        drain: &CancellationToken,
        metrics: &Metrics,
    ) -> Option<T> {
        let count = || metrics.count_refusal(FailureReason::Displaced);
        self.wait_or_evict(waiting, drain, count).await
    }

    async fn wait_or_evict<T>(
        &self,
        waiting: impl Future<Output = T>,
        stop: &CancellationToken,
        count: impl FnOnce(),
    ) -> Option<T> {
        tokio::select! {
            biased;
            came = waiting => Some(came),
            // Yield once, so that the runtime notices bytes that have already arrived. Otherwise the connections of a
            // burst would evict each other although they have sent data, and their clients would reconnect as the next
            // burst.
            () = self.evicted().then(|()| yield_now()) => {
                count();
                None
            }
            () = stop.cancelled() => None,
        }
    }
}

impl Drop for PendingConnection {
    fn drop(&mut self) {
        self.gate.queues.lock().update_queue(self.source, |queue| {
            if let Ok(index) = queue.binary_search_by_key(&self.id, |(id, _)| *id) {
                queue.remove(index);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SMALL: ListenerLimits = ListenerLimits { total: 5, per_source: 3, pending: 3, pending_per_source: 2 };

    fn gate() -> (ConnectionLimit, Gauge) {
        let open = Gauge::default();
        (ConnectionLimit::new(SMALL, open.clone()), open)
    }

    fn ip(host: u8) -> IpAddr {
        [10, 0, 0, host].into()
    }

    /// The number of connections of each source.
    fn counted(gate: &ConnectionLimit) -> BTreeMap<IpAddr, usize> {
        gate.state.counts.lock().by_source.iter().map(|(source, count)| (source.0, *count)).collect()
    }

    #[test]
    fn connections_are_limited_per_source_and_in_total() {
        let (gate, open) = gate();
        let mapped = "::ffff:10.0.0.1".parse().expect("valid");
        let first = gate.try_admit(ip(1)).expect("room");
        let _rest = [gate.try_admit(mapped).expect("room"), gate.try_admit(ip(1)).expect("room")];
        assert_eq!(gate.try_admit(ip(1)).err(), Some(FailureReason::Source));
        let _others = [gate.try_admit(ip(2)).expect("room"), gate.try_admit(ip(3)).expect("room")];
        assert_eq!(gate.try_admit(ip(4)).err(), Some(FailureReason::Total));
        drop(first);
        assert_eq!(open.get(), 4);
        assert!(gate.try_admit(ip(1)).is_ok());
        assert_eq!(counted(&gate).len(), 3, "sources without connections are forgotten");
    }

    #[test]
    fn idle_load_balancer_connections_are_evicted_to_admit_new_ones() {
        for direction in [Direction::Ingress, Direction::EastWest] {
            let limits = ListenerLimits::for_direction(direction);
            let gate = ConnectionLimit::new(limits, Gauge::default());
            let mut held: VecDeque<(ConnectionPermit, PendingConnection)> = VecDeque::new();
            for _ in 0..2 * limits.pending {
                // Evicted connections close.
                held.retain(|(_, pending)| !pending.displaced.is_cancelled());
                let entry = gate.try_admit(ip(9)).expect("room for the newest");
                let pending = entry.mark_pending_proxied();
                held.push_back((entry, pending));
            }
            assert!(held.len() > limits.pending_per_source, "it may have more than one client");
        }
    }

    #[test]
    fn nested_connections_count_for_the_same_source() {
        let (gate, open) = gate();
        let outer = gate.try_admit(ip(1)).expect("room");
        let within = [outer.admit_same_source().expect("room"), outer.admit_same_source().expect("room")];
        assert_eq!((outer.admit_same_source().err(), open.get()), (Some(FailureReason::Source), 3));
        drop(outer);
        assert_eq!(counted(&gate), BTreeMap::from([(ip(1), 2)]));
        drop(within);
        assert_eq!((open.get(), counted(&gate).len()), (0, 0));
    }

    #[test]
    fn addresses_of_one_ipv6_network_are_one_source() {
        let (gate, _) = gate();
        let enter = |address: &str| gate.try_admit(address.parse().expect("valid"));
        let _held = ["2001:db8::1", "2001:db8::2", "2001:db8::ffff:1:2:3"].map(|address| enter(address).expect("room"));
        assert_eq!(enter("2001:db8::4").err(), Some(FailureReason::Source));
        assert!(enter("2001:db8:0:1::1").is_ok());
    }

    #[test]
    fn permit_moves_from_the_load_balancer_to_the_real_client_address() {
        let (gate, open) = gate();
        let balancer = ip(9);
        let mut moved: Vec<ConnectionPermit> = Vec::new();
        for _ in 0..3 {
            let mut entry = gate.try_admit(balancer).expect("those before are counted elsewhere");
            entry.move_to(ip(1)).expect("room");
            moved.push(entry);
        }
        assert_eq!(counted(&gate), BTreeMap::from([(ip(1), 3)]));
        let mut refused = gate.try_admit(balancer).expect("room");
        assert_eq!(refused.move_to(ip(1)), Err(FailureReason::Source), "its own limit, not the load balancer's");
        assert_eq!(counted(&gate), BTreeMap::from([(ip(1), 3), (balancer, 1)]));
        moved[0].move_to(ip(1)).expect("it is there already");
        drop((moved, refused));
        assert_eq!((open.get(), counted(&gate).len()), (0, 0));
    }

    #[tokio::test]
    async fn pending_connection_with_received_data_is_not_evicted_by_a_burst() {
        let (gate, _) = gate();
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("bound");
        let entry = gate.try_admit(ip(1)).expect("room");
        let mut client = std::net::TcpStream::connect(listener.local_addr().expect("bound")).expect("connected");
        std::io::Write::write_all(&mut client, b"GET").expect("written");
        let (accepted, _) = listener.accept().expect("accepted");
        accepted.set_nonblocking(true).expect("set");
        let accepted = tokio::net::TcpStream::from_std(accepted).expect("registered");
        let [oldest, silent, ..] = [(); 4].map(|()| entry.mark_pending());
        let stop = CancellationToken::new();
        assert!(oldest.wait_or_evict(accepted.readable(), &stop, || ()).await.is_some());
        assert!(silent.wait_or_evict(std::future::pending::<()>(), &stop, || ()).await.is_none());
    }

    #[test]
    fn per_source_pending_limit_evicts_oldest_connection_of_that_source() {
        let (gate, _) = gate();
        let one = gate.try_admit(ip(1)).expect("room");
        let other = gate.try_admit(ip(2)).expect("room");
        let first = one.mark_pending();
        let second = one.mark_pending();
        let neighbour = other.mark_pending();
        let third = one.mark_pending();
        assert!(first.displaced.is_cancelled());
        assert!(!second.displaced.is_cancelled() && !neighbour.displaced.is_cancelled());
        drop(second);
        let fourth = one.mark_pending();
        assert!(!third.displaced.is_cancelled(), "the second had left");
        drop((first, third, fourth, neighbour));
        let queues = gate.state.queues.lock();
        assert!(queues.total == 0 && queues.by_source.is_empty() && queues.by_rank.is_empty(), "{queues:?}");
    }

    #[tokio::test]
    async fn a_burst_waits_for_displaced_connections_and_is_not_refused() {
        let gate = ConnectionLimit::new(ListenerLimits::evicting_oldest(1), Gauge::default());
        let mut served = Vec::new();
        for _ in 0..100 {
            let entry = gate.wait_for_permit(ip(1)).await;
            let pending = entry.mark_pending();
            served.push(tokio::spawn(async move {
                pending.evicted().await;
                drop(entry);
            }));
        }
        let newest = served.pop().expect("a hundred");
        for displaced in served {
            displaced.await.expect("made room");
        }
        assert!(!newest.is_finished());
        assert_eq!(counted(&gate), BTreeMap::from([(ip(1), 1)]));
    }

    #[test]
    fn total_pending_limit_evicts_from_source_with_most_connections() {
        let (gate, _) = gate();
        let [one, other, newcomer] = [1, 2, 3].map(|host| gate.try_admit(ip(host)).expect("room"));
        let single = other.mark_pending();
        let first = one.mark_pending();
        let second = one.mark_pending();
        let third = newcomer.mark_pending();
        assert!(first.displaced.is_cancelled(), "not the oldest of all, which is somebody else's only one");
        // Each source has one pending connection, so the oldest overall is evicted.
        let fourth = newcomer.mark_pending();
        assert!(single.displaced.is_cancelled());
        assert!(![&second, &third, &fourth].iter().any(|pending| pending.displaced.is_cancelled()));
    }

    #[test]
    fn pending_connections_that_leave_in_any_order_are_counted_right() {
        let (gate, _) = gate();
        let entries: Vec<ConnectionPermit> = (1..=5).map(|host| gate.try_admit(ip(host % 3)).expect("room")).collect();
        let mut held: VecDeque<PendingConnection> = VecDeque::new();
        for step in 0..1_000_usize {
            held.push_back(entries[step * 7 % 5].mark_pending());
            if step % 3 != 0 {
                drop(held.remove(step * 5 % held.len()));
            }
            let queues = gate.state.queues.lock();
            assert!(queues.total <= SMALL.pending);
            assert_eq!(queues.total, queues.by_source.values().map(Queue::len).sum::<usize>());
            assert_eq!(queues.by_rank.len(), queues.by_source.len());
            assert!(queues.by_source.values().all(|queue| queue.len() <= SMALL.pending_per_source));
        }
    }

    #[test]
    fn flooded_gateway_leaves_capacity_for_other_gateways_and_namespaces() {
        let limits = ListenerLimits { per_source: usize::MAX, ..ListenerLimits::PUBLIC }.for_all_gateways();
        let all = ConnectionLimit::new(limits, Gauge::default());
        let flood = |name: &str| -> Vec<_> {
            let own = all.for_gateway(Some(&name.to_owned().try_into().expect("valid")));
            std::iter::from_fn(|| own.try_admit([192, 0, 2, 1].into()).ok()).collect()
        };
        let held = ["a/1", "a/2", "a/3", "b/1"].map(flood);
        assert_eq!(held.each_ref().map(Vec::len), [16_384, 2_048, 0, 1_639]);
        drop(held);
        assert_eq!(flood("a/3").len(), 16_384);
    }
}
