//! Least-sessions load balancing: counts each instance's sessions, and orders the instances for the next one.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use isthmus_model::service::Endpoint;
use parking_lot::Mutex;

/// A destination of a session.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Landing {
    /// The address of the sidecar, or of an instance without one.
    pub(super) address: SocketAddr,
    /// Whether there is a sidecar. Otherwise the session ends at this gateway, which calls any instance without one.
    pub(super) has_sidecar: bool,
}

impl Landing {
    fn from_endpoint(endpoint: &Endpoint) -> Self {
        // Port 0 only identifies the instance; nothing connects to it.
        let address = SocketAddr::new(endpoint.address, endpoint.sidecar_port.unwrap_or(0));
        Self { address, has_sidecar: endpoint.sidecar_port.is_some() }
    }
}

/// Open sessions by destination. Addresses without sessions are removed, so the map is bounded by the number of
/// connections.
#[derive(Clone, Debug, Default)]
pub(super) struct SessionCounts {
    sessions: Arc<Mutex<HashMap<SocketAddr, usize>>>,
    /// The round-robin counter for equally loaded instances.
    turn: Arc<AtomicUsize>,
}

/// A guard that counts a session until dropped.
#[derive(Debug)]
pub(super) struct SessionGuard {
    load: SessionCounts,
    address: SocketAddr,
}

impl SessionCounts {
    /// Returns the instances among `endpoints` that accept sessions, the least loaded first.
    pub(super) fn least_loaded_first(&self, endpoints: &[Endpoint]) -> Vec<Landing> {
        // A failed probe is only a hint: if every instance fails its probes, all are tried.
        let some_answer = endpoints.iter().any(Endpoint::has_healthy_port);
        let ready = endpoints
            .iter()
            .filter(|endpoint| endpoint.accepts_traffic() && !(some_answer && endpoint.fails_all_probes()));
        let mut landings: Vec<Landing> = ready.map(Landing::from_endpoint).collect();
        if !landings.is_empty() {
            let turn = self.turn.fetch_add(1, Ordering::Relaxed) % landings.len();
            landings.rotate_left(turn);
        }
        let counts = self.sessions.lock();
        landings.sort_by_key(|landing| counts.get(&landing.address).copied().unwrap_or(0));
        landings
    }

    /// Counts a session to `address` until the returned guard is dropped.
    pub(super) fn count_session(&self, address: SocketAddr) -> SessionGuard {
        *self.sessions.lock().entry(address).or_default() += 1;
        SessionGuard { load: self.clone(), address }
    }

    /// The addresses that have sessions.
    pub(super) fn addresses(&self) -> Vec<SocketAddr> {
        self.sessions.lock().keys().copied().collect()
    }
}

impl Drop for SessionGuard {
    fn drop(&mut self) {
        let mut counts = self.load.sessions.lock();
        if let Some(count) = counts.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.address);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use super::*;

    fn endpoint(host: u8, sidecar_port: Option<u16>, ready: bool) -> Endpoint {
        Endpoint {
            address: [127, 0, 0, host].into(),
            ports: BTreeMap::from([(80, 8080)]),
            sidecar_port,
            workload: "shop/reviews".parse().expect("valid"),
            ready,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        }
    }

    #[test]
    fn each_ready_instance_gets_its_share_of_the_sessions() {
        let load = SessionCounts::default();
        let endpoints = [
            endpoint(1, Some(15006), true),
            endpoint(2, Some(15006), true),
            endpoint(3, None, true),
            endpoint(4, Some(15006), false),
        ];
        assert_eq!(load.least_loaded_first(&endpoints).len(), 3, "not the unready one");
        let mut counts: BTreeMap<SocketAddr, usize> = BTreeMap::new();
        let sessions: Vec<SessionGuard> = (0..30)
            .map(|_| {
                let first = load.least_loaded_first(&endpoints)[0];
                assert_eq!(first.has_sidecar, first.address.port() == 15006);
                *counts.entry(first.address).or_default() += 1;
                load.count_session(first.address)
            })
            .collect();
        assert_eq!(counts.into_values().collect::<Vec<_>>(), [10; 3]);
        drop(sessions);
        assert!(load.addresses().is_empty());
        let firsts: BTreeSet<SocketAddr> = (0..3).map(|_| load.least_loaded_first(&endpoints)[0].address).collect();
        assert_eq!(firsts.len(), 3, "idle ones take turns");
    }
}
