//! The shell of load balancing. [`isthmus_decision::balancer`] makes every decision; this module gives it a clock, random
//! numbers and a lock for each service (`port`), runs the [`attempts`] that it chooses, and the `probes` that it asks
//! for. Concurrent requests and connections are limited here ([`circuit_breaker`]).

pub mod attempts;
pub mod circuit_breaker;
pub(crate) mod outcome;
mod port;
mod probes;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use isthmus_decision::balancer::CallingProxy;
use isthmus_decision::endpoint::Roster;
use isthmus_decision::plan::UpstreamKey;
use isthmus_model::name::{Label, ServiceName};
use isthmus_model::service::Topology;
use isthmus_model::value::map::DiffItem;
use isthmus_model::view::{Service, View};
use parking_lot::RwLock;
pub use port::{Pick, PortBalancer};
use tokio::time::Instant;

use crate::comparisons::Comparisons;
use crate::metrics::Metrics;
use crate::net::tcp::simulated_network;
use crate::upstream::progress::ProgressTable;

/// The maximum number of services whose balancing state is kept. A sidecar uses dozens; a gateway's clients may use all
/// of the federation's. At the limit, the state of idle services is dropped.
pub const SERVICES_MAX: usize = 16_384;
/// How long a balancer is kept without calls if the view lacks its service, subset or port. An external host is in no
/// view, and its ejections should outlast the pauses between calls.
const UNLISTED_BALANCER_TTL: Duration = Duration::from_secs(3_600);

/// Load, failures and retry budgets of every service in use.
#[derive(Debug)]
pub struct Balancer {
    services: RwLock<BTreeMap<ServiceName, Arc<PortBalancer>>>,
    /// The balancers of subsets, and of ports with their own traffic policy.
    parts: RwLock<BTreeMap<BalancerKey, Arc<PortBalancer>>>,
    rng: Rng,
    proxy: CallingProxy,
    metrics: Arc<Metrics>,
    pub(crate) comparisons: Arc<Comparisons>,
    /// The progress of the instances that this data plane calls directly, for its own calls and those of its peers.
    pub(crate) instances: Arc<ProgressTable>,
}

/// A subset of a service, a port of it, or both.
type BalancerKey = (ServiceName, Option<Label>, Option<u16>);

impl Balancer {
    /// Creates a balancer without any history.
    #[must_use]
    pub fn new(
        metrics: Arc<Metrics>,
        place: Topology,
        own_address: Option<IpAddr>,
        comparisons: Arc<Comparisons>,
    ) -> Self {
        let rng = Rng::seeded();
        Self {
            services: RwLock::default(),
            parts: RwLock::default(),
            proxy: CallingProxy { place, seed: rng.next(), address: own_address },
            rng,
            metrics,
            comparisons,
            instances: Arc::default(),
        }
    }

    /// Returns the balancer of a service's port. Callers read the policy from the current `service`, so that a changed
    /// policy applies to the next request.
    pub fn port_balancer(&self, service: &Service, port: u16) -> Arc<PortBalancer> {
        let own_port = service.traffic.ports.contains_key(&port).then_some(port);
        if service.subset.is_none() && own_port.is_none() {
            return self.get_or_insert(&self.services, &service.name, service, port);
        }

        let part = (service.name.clone(), service.subset.clone(), own_port);
        self.get_or_insert(&self.parts, &part, service, port)
    }

    fn get_or_insert<K: Ord + Clone>(
        &self,
        all: &RwLock<BTreeMap<K, Arc<PortBalancer>>>,
        key: &K,
        service: &Service,
        port: u16,
    ) -> Arc<PortBalancer> {
        let known = all.read().get(key).cloned();
        if let Some(known) = known {
            known.idle.mark_used();
            return known;
        }

        let mut all = all.write();
        if all.len() >= SERVICES_MAX {
            all.retain(|_, traffic| traffic.is_busy());
        }
        all.entry(key.clone()).or_insert_with(|| Arc::new(PortBalancer::new(service, port, self))).clone()
    }

    /// Returns the balancers of a service, each with its subset.
    fn balancers_of(&self, name: &ServiceName) -> Vec<(Option<Label>, Arc<PortBalancer>)> {
        let whole = self.services.read().get(name).map(|whole| (None, whole.clone()));
        let parts = self.parts.read();
        let own_parts = parts.range((name.clone(), None, None)..).take_while(|((of, ..), _)| of == name);
        own_parts.map(|((_, subset, _), part)| (subset.clone(), part.clone())).chain(whole).collect()
    }

    /// Updates the balancers of each service that is new or changed in `after`: they record the time of the change, and
    /// forget the destinations that have left.
    pub(crate) fn record_view_changes(&self, before: &View, after: &View, now: Instant) {
        for change in before.services.diff(&after.services) {
            let (DiffItem::Add(name, service) | DiffItem::Update { new: (name, service), .. }) = change else {
                continue;
            };
            let balancers = self.balancers_of(name);
            if balancers.is_empty() {
                continue;
            }

            let mut roster = Roster::of(service);
            if let Some(former) = before.services.get(name) {
                roster = roster.without_replaced(former);
            }
            for (subset, balancer) in balancers {
                let subset = subset.and_then(|subset| service.subsets.get(&subset));
                balancer.decide_at(now, |state, now| {
                    state.note_version(subset.unwrap_or(service), now);
                    state.remove_departed(Some(&roster), now);
                });
            }
        }
    }

    /// Drops the balancers of deleted services. Open calls keep theirs until they end.
    pub(crate) fn forget_services(&self, deleted: &BTreeSet<ServiceName>) {
        for name in deleted {
            self.services.write().remove(name);
        }
        self.parts.write().retain(|(name, ..), _| !deleted.contains(name));
    }

    /// Removes the expired destinations and balancers that no change of the view has removed.
    pub(crate) fn remove_unused(&self, view: &View, now: Instant) {
        let is_kept = |balancer: &Arc<PortBalancer>, is_listed: bool| {
            balancer.idle.measure(is_listed || balancer.is_busy(), now) < UNLISTED_BALANCER_TTL
        };
        self.services.write().retain(|name, whole| is_kept(whole, view.services.contains_key(name)));
        self.parts.write().retain(|key, part| is_kept(part, has_part(view, key)));
        self.instances.remove_unused(now);

        // Calls wait for the tables' locks, so those are not held while the destinations are visited.
        let mut names: BTreeSet<ServiceName> = self.services.read().keys().cloned().collect();
        names.extend(self.parts.read().keys().map(|(name, ..)| name.clone()));
        for name in &names {
            let roster = view.services.get(name).map(|service| Roster::of(service));
            for (_, balancer) in self.balancers_of(name) {
                balancer.decide_at(now, |state, now| state.remove_departed(roster.as_ref(), now));
            }
        }
    }

    /// Lists the ejected destinations, each with its remaining ejection time.
    pub fn ejections(&self) -> Vec<(ServiceName, UpstreamKey, Duration)> {
        let mut balancers: Vec<_> = self.services.read().values().cloned().collect();
        balancers.extend(self.parts.read().values().cloned());

        let mut ejections = Vec::new();
        for balancer in balancers {
            let named = |(key, left): (&UpstreamKey, Duration)| (balancer.service.clone(), key.clone(), left);
            balancer.decide(|state, now| ejections.extend(state.ejections(now).map(named)));
        }
        ejections
    }

    /// The affinity key of this sidecar's workload.
    pub fn own_client(&self) -> u64 {
        self.proxy.seed
    }

    /// Returns the portable hash of a client's address; `None` stands for this sidecar's workload.
    pub(crate) fn portable_client_key(&self, client: Option<IpAddr>) -> u64 {
        self.proxy.portable_client_key(client)
    }

    /// A random number; see [`Rng`].
    pub fn random(&self) -> u64 {
        self.rng.next()
    }
}

/// Whether the view has the service, the subset and the port of `key`.
fn has_part(view: &View, (name, subset, port): &BalancerKey) -> bool {
    view.services.get(name).is_some_and(|service| {
        subset.as_ref().is_none_or(|subset| service.subsets.contains_key(subset))
            && port.is_none_or(|port| service.port(port).is_some())
    })
}

/// Random numbers for spreading load (splitmix64 over a shared counter): cheap, lock-free, not secret.
#[derive(Debug)]
struct Rng(AtomicU64);

impl Rng {
    fn seeded() -> Self {
        let seed = simulated_network().map_or_else(|| RandomState::new().hash_one(0), |network| network.seed());
        Self(AtomicU64::new(seed))
    }

    fn next(&self) -> u64 {
        const GOLDEN: u64 = 0x9E37_79B9_7F4A_7C15;
        let mut z = self.0.fetch_add(GOLDEN, Ordering::Relaxed).wrapping_add(GOLDEN);
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        z ^ (z >> 31)
    }
}
