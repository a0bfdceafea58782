//! The source addresses of attached sidecars. A control port forwards sessions to other clusters only from these
//! addresses.

use std::collections::{BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use isthmus_wire::links::SIDECAR_SOURCES_MAX;
use parking_lot::{Mutex, MutexGuard};

/// How long an address stays allowed after its sidecar detaches, because the sidecar may be reconnecting to another
/// gateway.
const ADDRESS_RETENTION: Duration = Duration::from_secs(60);

/// The source addresses of attached sidecars. Clones share the state.
#[derive(Clone, Default)]
pub struct SidecarSources(Arc<Mutex<SourceCounts>>);

#[derive(Default)]
struct SourceCounts {
    sidecars: HashMap<IpAddr, usize>,
    /// The cached keys of `sidecars`; `None` after they change.
    cached_addresses: Option<Arc<BTreeSet<IpAddr>>>,
    /// This machine's source address for reaching the first sidecar that connected from another machine.
    local_address: Option<IpAddr>,
}

/// Keeps a sidecar's address registered until [`ADDRESS_RETENTION`] after this guard is dropped.
pub(crate) struct SourceGuard(SidecarSources, IpAddr);

impl SidecarSources {
    fn lock(&self) -> MutexGuard<'_, SourceCounts> {
        self.0.lock()
    }

    /// Registers a sidecar that has authenticated from `address`.
    pub(crate) fn register(&self, address: IpAddr) -> SourceGuard {
        let mut sources = self.lock();
        let address = address.to_canonical();
        if !sources.sidecars.contains_key(&address) {
            sources.cached_addresses = None;
            sources.local_address = sources.local_address.or_else(|| local_address_towards(address));
        }
        *sources.sidecars.entry(address).or_default() += 1;
        SourceGuard(self.clone(), address)
    }

    /// Returns the IP address at which sidecars reach this gateway's wildcard listeners.
    pub(crate) fn own_address(&self) -> IpAddr {
        self.lock().local_address.unwrap_or(Ipv4Addr::LOCALHOST.into())
    }

    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.lock().sidecars.contains_key(&address)
    }

    /// Returns all addresses. The same `Arc` is returned until they change.
    pub(crate) fn all(&self) -> Arc<BTreeSet<IpAddr>> {
        let SourceCounts { sidecars, cached_addresses, .. } = &mut *self.lock();
        cached_addresses
            .get_or_insert_with(|| Arc::new(sidecars.keys().copied().take(SIDECAR_SOURCES_MAX).collect()))
            .clone()
    }
}

/// This machine's address on the route to `other`, if that is another machine. No packet is sent.
fn local_address_towards(other: IpAddr) -> Option<IpAddr> {
    let any: IpAddr = if other.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).ok()?;
    socket.connect((other, 9)).ok()?;
    Some(socket.local_addr().ok()?.ip()).filter(|own| !own.is_loopback() && *own != other)
}

impl Drop for SourceGuard {
    fn drop(&mut self) {
        let sources = self.0.clone();
        let address = self.1;
        let release = async move {
            tokio::time::sleep(ADDRESS_RETENTION).await;
            let mut sources = sources.lock();
            if sources.sidecars.entry(address).and_modify(|count| *count -= 1).or_default() == &0 {
                sources.sidecars.remove(&address);
                sources.cached_addresses = None;
            }
        };
        if let Ok(runtime) = tokio::runtime::Handle::try_current() {
            runtime.spawn(release);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn source_address_expires_a_minute_after_its_last_sidecar_detaches() {
        let sources = SidecarSources::default();
        let address = IpAddr::from([127, 0, 0, 5]);
        let first = sources.register(address);
        let second = sources.register("::ffff:127.0.0.5".parse().expect("valid"));
        let listed = sources.all();
        drop(first);
        tokio::time::sleep(2 * ADDRESS_RETENTION).await;
        drop(second);
        tokio::time::sleep(ADDRESS_RETENTION / 2).await;
        assert!(sources.contains(address) && Arc::ptr_eq(&listed, &sources.all()) && listed.len() == 1);
        tokio::time::sleep(ADDRESS_RETENTION).await;
        assert!(!sources.contains(address) && sources.all().is_empty());
    }
}
