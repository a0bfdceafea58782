//! Pooled connections to applications.

use std::collections::BTreeMap;
use std::mem::take;
use std::net::SocketAddr;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::Version;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::task::AbortOnDropHandle;

use super::private::Occupied;
use super::streams::{StreamCount, StreamGuard};
use crate::http::h1::client::Http1ClientConnection;
use crate::http::h2::client::Sender;

/// The default idle timeout. It is below that of common servers (5 s), so that a request does not race with the
/// server's close.
pub const IDLE_MAX: Duration = Duration::from_secs(4);
/// The longest idle timeout that a rule can set: Istio's default.
const IDLE_SET_MAX: Duration = Duration::from_secs(3600);
/// The longest that a connection may have been idle for a request that cannot be repeated. No server closes one sooner.
pub(super) const FRESH_MAX: Duration = Duration::from_millis(900);
/// The maximum number of connections to one address. Istio has no limit, and long polls over HTTP/1 need one each.
/// All of them may be idle: responses to many clients come in bursts, and their next requests would open new ones.
pub const CONNECTIONS_PER_ADDRESS: usize = 16_384;
/// Streams that an HTTP/2 application is assumed to allow until it sends its limit: the recommended minimum (RFC 9113
/// §6.5.2), and the default of `h2`.
const STREAMS_ASSUMED: usize = 100;

/// Open and idle connections by address. Addresses without connections are removed, which bounds the table.
#[derive(Default)]
pub(super) struct ConnectionPool(Mutex<BTreeMap<SocketAddr, HostConnections>>);

struct HostConnections {
    open: usize,
    /// The idle HTTP/1 connections, most recently used last.
    idle: Vec<Idle>,
    /// The task that closes expired idle connections. It runs while there are idle connections.
    sweeper: Option<AbortOnDropHandle<()>>,
    /// The HTTP/2 connections. The first with capacity is used, so that the others become idle.
    http2: Vec<Http2Connection>,
    /// The application's stream limit per HTTP/2 connection, or the assumed limit.
    streams_max: usize,
    /// The version in which the application answered a request of the other one.
    only: Option<Version>,
}

struct Idle {
    since: Instant,
    until: Instant,
    used: Http1,
}

/// An HTTP/1 connection. It must not be dropped while the pool is locked, because dropping its [`PoolSlot`] takes the
/// lock.
pub(super) struct Http1 {
    pub(super) connection: Http1ClientConnection,
    /// The identity of the pool that opened the connection.
    pub(super) pool: usize,
    pub(super) _slot: PoolSlot,
}

impl Default for HostConnections {
    fn default() -> Self {
        Self { open: 0, idle: Vec::new(), sweeper: None, http2: Vec::new(), streams_max: STREAMS_ASSUMED, only: None }
    }
}

/// An HTTP/2 connection.
struct Http2Connection {
    sender: Sender,
    streams: Arc<StreamCount>,
}

impl Http2Connection {
    /// Counts one more stream on the connection, even above the limit.
    fn add_stream(&self) -> (Sender, StreamGuard) {
        (self.sender.clone(), self.streams.add_stream())
    }
}

impl ConnectionPool {
    /// Closes idle connections, and drops the pool's HTTP/2 senders, so that those connections close after their
    /// streams.
    pub(super) fn close(&self) {
        let given_up: Vec<_> =
            self.0.lock().values_mut().map(|host| (take(&mut host.idle), take(&mut host.http2))).collect();
        drop(given_up);
    }

    /// Takes an idle HTTP/1 connection that is still open, and has been idle for less than `idle_max`.
    pub(super) fn take_idle(&self, address: SocketAddr, idle_max: Duration) -> Option<Http1> {
        loop {
            let last = self.0.lock().get_mut(&address)?.idle.pop_if(|last| last.since.elapsed() < idle_max)?;
            if last.used.connection.is_ready() {
                return Some(last.used);
            }
        }
    }

    pub(super) fn speaks_only(&self, address: SocketAddr, version: Version) -> bool {
        self.0.lock().get(&address).is_some_and(|host| host.only == Some(version))
    }

    /// Records that the application speaks only `version`. This is forgotten with its last connection, so a new
    /// application at the address does not inherit it.
    pub(super) fn set_only_version(&self, address: SocketAddr, version: Version) {
        self.0.lock().entry(address).and_modify(|host| host.only = Some(version));
    }

    /// Reserves a stream on an HTTP/2 connection with capacity.
    pub(super) fn reserve_stream(&self, address: SocketAddr) -> Option<(Sender, StreamGuard)> {
        let mut hosts = self.0.lock();
        let host = hosts.get_mut(&address)?;
        // One idle connection is kept for the next burst.
        let mut spare = false;
        host.http2.retain_mut(|one| {
            one.sender.is_open() && (one.streams.count() > 0 || !std::mem::replace(&mut spare, true))
        });
        host.streams_max = host.http2.first().map_or(host.streams_max, |one| one.sender.streams_max());
        host.http2.iter().find(|one| one.streams.count() < host.streams_max).map(Http2Connection::add_stream)
    }

    /// The application's stream limit per connection, as learned from an earlier connection.
    pub(super) fn streams_max(&self, address: SocketAddr) -> usize {
        self.0.lock().get(&address).map_or(STREAMS_ASSUMED, |host| host.streams_max)
    }

    /// Adds an HTTP/2 connection to the pool, and reserves its first stream.
    pub(super) fn add_http2(&self, address: SocketAddr, sender: Sender) -> (Sender, StreamGuard) {
        let shared = Http2Connection { sender, streams: Arc::default() };
        let place = shared.add_stream();
        self.0.lock().entry(address).or_default().http2.push(shared);
        place
    }

    /// Counts a new connection; `None` when there are too many.
    pub(super) fn try_reserve_slot(self: &Arc<Self>, address: SocketAddr) -> Option<PoolSlot> {
        let mut hosts = self.0.lock();
        let host = hosts.entry(address).or_default();
        if host.open >= CONNECTIONS_PER_ADDRESS {
            return None;
        }
        host.open += 1;
        Some(PoolSlot { kept: self.clone(), address })
    }

    /// Adds an idle connection to the pool.
    fn put_idle(self: &Arc<Self>, address: SocketAddr, used: Http1, idle_max: Duration) {
        let mut hosts = self.0.lock();
        let host = hosts.entry(address).or_default();
        let since = Instant::now();
        let until = since + idle_max.min(IDLE_SET_MAX);
        host.idle.push(Idle { since, until, used });
        if host.sweeper.is_none() {
            let kept = Arc::downgrade(self);
            host.sweeper = Some(AbortOnDropHandle::new(tokio::spawn(sweep_idle(kept, address, until))));
        }
    }

    /// Closes connections whose idle timeout has passed. Returns when the next one expires, or `None` if none is
    /// left, which ends the sweeper.
    fn close_expired(&self, address: SocketAddr) -> Option<Instant> {
        let mut hosts = self.0.lock();
        let host = hosts.get_mut(&address)?;
        let now = Instant::now();
        let expired: Vec<_> = host.idle.extract_if(.., |idle| idle.until <= now).collect();
        let next = host.idle.iter().map(|idle| idle.until).min();
        let sweeper = if next.is_none() { host.sweeper.take() } else { None };
        drop(hosts);
        drop(expired);
        drop(sweeper);
        next
    }
}

/// Closes idle connections to `address` as they expire; ends when there are none.
async fn sweep_idle(weak_pool: Weak<ConnectionPool>, address: SocketAddr, first: Instant) {
    let mut next = Some(first);
    while let Some(at) = next {
        sleep_until(at).await;
        next = weak_pool.upgrade().and_then(|kept| kept.close_expired(address));
    }
}

/// Counts an open connection until it is dropped.
pub(super) struct PoolSlot {
    kept: Arc<ConnectionPool>,
    address: SocketAddr,
}

impl Drop for PoolSlot {
    fn drop(&mut self) {
        let mut hosts = self.kept.0.lock();
        if let Some(host) = hosts.get_mut(&self.address) {
            host.open = host.open.saturating_sub(1);
            if host.open == 0 {
                hosts.remove(&self.address);
            }
        }
    }
}

/// The fate of an HTTP/1 connection after an exchange.
pub(super) enum ConnectionReuse {
    /// It returns to the pool, for any client, with this idle timeout.
    Shared(Arc<ConnectionPool>, Duration),
    /// It stays reserved for its client.
    Private(Occupied),
    /// It closes.
    Close,
}

/// A guard that disposes of a connection as its [`ConnectionReuse`] says, when dropped after the exchange.
pub(super) struct Returning {
    address: SocketAddr,
    used: Option<Http1>,
    next: ConnectionReuse,
}

impl Returning {
    pub(super) fn new(address: SocketAddr, used: Http1, next: ConnectionReuse) -> Self {
        Self { address, used: Some(used), next }
    }
}

impl Drop for Returning {
    fn drop(&mut self) {
        let Some(used) = self.used.take() else { return };
        match &mut self.next {
            ConnectionReuse::Private(occupied) => **occupied = Some((self.address, used)),
            ConnectionReuse::Shared(kept, idle_max) if used.connection.is_done() => {
                kept.put_idle(self.address, used, *idle_max)
            }
            ConnectionReuse::Shared(..) | ConnectionReuse::Close => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, DuplexStream, duplex};
    use tokio::runtime::Handle;
    use tokio::time::sleep;

    use super::*;

    fn address() -> SocketAddr {
        ([127, 0, 0, 1], 9080).into()
    }

    fn connection(kept: &Arc<ConnectionPool>) -> (Http1, DuplexStream) {
        let (near, far) = duplex(1 << 10);
        let slot = kept.try_reserve_slot(address()).expect("room");
        (Http1 { connection: Http1ClientConnection::new(Box::new(near)), pool: 0, _slot: slot }, far)
    }

    #[tokio::test(start_paused = true)]
    async fn one_task_closes_idle_connections_however_often_they_are_reused() {
        let kept = Arc::new(ConnectionPool::default());
        let tasks = || Handle::current().metrics().num_alive_tasks();
        let (first, mut far) = connection(&kept);
        kept.put_idle(address(), first, IDLE_MAX);
        for _ in 0..100 {
            let again = kept.take_idle(address(), IDLE_MAX).expect("idle");
            sleep(IDLE_MAX / 10).await;
            kept.put_idle(address(), again, IDLE_MAX);
        }
        assert_eq!(tasks(), 1, "for all that are idle");

        assert_eq!(far.read(&mut [0]).await.expect("in order"), 0, "closed, since nobody used it");
        assert!(kept.take_idle(address(), IDLE_MAX).is_none());
        sleep(IDLE_MAX).await;
        assert_eq!(tasks(), 0, "nothing is left to close");
        assert!(kept.0.lock().is_empty(), "and nothing of the address");
        let (second, mut far) = connection(&kept);
        kept.put_idle(address(), second, IDLE_MAX);
        let since = Instant::now();
        assert_eq!(far.read(&mut [0]).await.expect("in order"), 0, "closed as the first was");
        assert!(since.elapsed() <= IDLE_MAX + Duration::from_millis(1), "in time: {:?}", since.elapsed());
    }

    #[tokio::test]
    async fn pool_keeps_all_connections_of_a_burst() {
        let kept = Arc::new(ConnectionPool::default());
        let (burst, _far): (Vec<_>, Vec<_>) = (0..1_000).map(|_| connection(&kept)).unzip();
        burst.into_iter().for_each(|used| kept.put_idle(address(), used, IDLE_MAX));
        assert_eq!(std::iter::from_fn(|| kept.take_idle(address(), IDLE_SET_MAX)).count(), 1_000);
    }

    #[tokio::test]
    async fn pool_skips_and_drops_connections_closed_by_the_peer() {
        let kept = Arc::new(ConnectionPool::default());
        let (open, _far) = connection(&kept);
        let (closed, far) = connection(&kept);
        kept.put_idle(address(), open, IDLE_MAX);
        kept.put_idle(address(), closed, IDLE_MAX);
        drop(far);
        assert!(kept.take_idle(address(), IDLE_MAX).expect("one is open").connection.is_ready());
        assert!(kept.take_idle(address(), IDLE_MAX).is_none(), "and the other is not kept");
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_is_kept_for_its_idle_timeout_but_goes_stale_sooner() {
        let kept = Arc::new(ConnectionPool::default());
        let idle_max = 10 * IDLE_MAX;
        let (open, mut far) = connection(&kept);
        kept.put_idle(address(), open, idle_max);
        sleep(idle_max / 2).await;
        assert!(kept.take_idle(address(), FRESH_MAX).is_none());
        kept.put_idle(address(), kept.take_idle(address(), idle_max).expect("it stayed"), idle_max);
        let since = Instant::now();
        assert_eq!(far.read(&mut [0]).await.expect("in order"), 0);
        assert_eq!(since.elapsed().as_secs(), idle_max.as_secs());
    }
}
