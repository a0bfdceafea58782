//! Resolves the names of external hosts with the system's resolver, and keeps the answers for a moment.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout};

/// The timeout of a lookup, with the wait for its turn. glibc asks its second server only after 5 s.
const RESOLVE_WITHIN: Duration = Duration::from_secs(15);
/// The maximum of concurrent lookups. Each takes a thread from the blocking pool, which also writes the registry's
/// file.
pub(crate) const RESOLVING_MAX: usize = 64;
/// How long an answer is cached. Short, because the resolver does not report the TTL.
/// Envoy resolves again every 5 s (`dns_refresh_rate`).
const KEPT_FOR: Duration = Duration::from_secs(5);
/// The maximum number of cached names. Envoy's DNS cache keeps 1,024 (`max_hosts`).
const KEPT_MAX: usize = 1_024;

/// The resolver of one data plane.
pub(crate) struct CachingResolver {
    resolving: Arc<Semaphore>,
    kept: Mutex<HashMap<String, CachedLookup>>,
}

/// A cached lookup: its expiry time and its addresses.
type CachedLookup = (Instant, Arc<[IpAddr]>);

impl Default for CachingResolver {
    fn default() -> Self {
        Self { resolving: Arc::new(Semaphore::new(RESOLVING_MAX)), kept: Mutex::default() }
    }
}

impl CachingResolver {
    /// Returns the addresses of `host`, which may be an address itself.
    pub(crate) async fn look_up(&self, host: &str) -> io::Result<Arc<[IpAddr]>> {
        if let Ok(address) = host.parse() {
            return Ok(Arc::new([address]));
        }
        let kept = || self.kept.lock();
        if let Some((until, addresses)) = kept().get(host)
            && *until > Instant::now()
        {
            return Ok(addresses.clone());
        }
        // The trailing dot keeps the resolver from trying its search domains first. `/etc/hosts` has names without one.
        let rooted = format!("{host}.");
        let written = host.to_owned();
        let looking = async {
            let turn = self.resolving.clone().acquire_owned().await;
            let looking = spawn_blocking(move || {
                let found = (rooted.as_str(), 0).to_socket_addrs().or_else(|error| match is_in_hosts_file(&written) {
                    true => (written.as_str(), 0).to_socket_addrs(),
                    false => Err(error),
                });
                // The permit is held until the thread finishes, even if the caller has stopped waiting.
                drop(turn);
                found
            });
            looking.await
        };
        let found = timeout(RESOLVE_WITHIN, looking).await;
        let late = |_| format!("the resolver did not answer within {} s", RESOLVE_WITHIN.as_secs());
        let found = found.map_err(|elapsed| io::Error::new(io::ErrorKind::TimedOut, late(elapsed)))???;
        let addresses: Arc<[IpAddr]> = found.map(|address| address.ip()).collect();
        let mut kept = kept();
        if kept.len() >= KEPT_MAX {
            kept.retain(|_, (until, _)| *until > Instant::now());
        }
        if kept.len() < KEPT_MAX {
            kept.insert(host.to_owned(), (Instant::now() + KEPT_FOR, addresses.clone()));
        }
        Ok(addresses)
    }

    pub(crate) fn remove_expired(&self, now: Instant) {
        self.kept.lock().retain(|_, (until, _)| *until > now);
    }
}

/// Whether `/etc/hosts` has the name, as a pod's `hostAliases` put it there.
fn is_in_hosts_file(host: &str) -> bool {
    std::fs::read_to_string("/etc/hosts").is_ok_and(|hosts| hosts.split_whitespace().any(|name| name == host))
}
