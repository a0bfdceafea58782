//! Overload protection: runs one of the model's [`Limiter`]s for each instance that this data plane calls directly.
//!
//! At rest, a request only takes the limiter's lock twice. While there is a limit, a task advances its time and
//! publishes its state.

mod rates;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use isthmus_decision::overload::{Admission, AdmissionTicket, Arrival, Ending, Limiter, WaiterId};
use isthmus_model::name::ServiceName;
use isthmus_model::service::ConcurrencyLimit;
use parking_lot::{Mutex, RwLock};
use rates::Rates;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep};

use crate::observe::overloads::Overloads;

/// The interval at which waits and slots expire while no request begins or ends.
const TICK: Duration = Duration::from_millis(25);
/// The interval at which an overload's state is published, in seconds.
const PUBLISH_INTERVAL_SECS: f64 = 1.0;
/// A limiter is dropped after this many seconds without a request, when another instance is added.
const IDLE_SECS_MAX: f64 = 600.0;
/// The shortest interval between two searches for such limiters, in seconds.
const SWEEP_INTERVAL_SECS: f64 = 60.0;

/// An instance's address, and its fixed limit if it has one. A changed limit begins with a new limiter.
type LimiterKey = (SocketAddr, Option<NonZeroU32>);

/// The limiters of a data plane.
pub(crate) struct Limiters {
    table: RwLock<LimiterTable>,
    began: Instant,
    overloads: Arc<Overloads>,
}

#[derive(Default)]
struct LimiterTable {
    limiters: BTreeMap<LimiterKey, Arc<InstanceLimiter>>,
    swept_at: f64,
}

impl Limiters {
    pub(crate) fn new(overloads: Arc<Overloads>) -> Self {
        Self { table: RwLock::default(), began: Instant::now(), overloads }
    }

    /// Returns the limiter of the instance at `address`; `None` if `limit` turns the protection off.
    pub(crate) fn for_instance(&self, address: SocketAddr, limit: ConcurrencyLimit) -> Option<Arc<InstanceLimiter>> {
        let key = match limit {
            ConcurrencyLimit::Off => return None,
            ConcurrencyLimit::Adaptive => (address, None),
            ConcurrencyLimit::Fixed(requests_max) => (address, Some(requests_max)),
        };
        let known = self.table.read().limiters.get(&key).cloned();
        Some(known.unwrap_or_else(|| self.add(key)))
    }

    fn add(&self, key: LimiterKey) -> Arc<InstanceLimiter> {
        let mut table = self.table.write();
        let now = self.began.elapsed().as_secs_f64();
        if now > table.swept_at + SWEEP_INTERVAL_SECS {
            table.swept_at = now;
            self.drop_idle(&mut table.limiters, now);
        }

        let (address, requests_max) = key;
        let state = InstanceState {
            limiter: requests_max.map_or_else(Limiter::default, Limiter::fixed),
            waiters: BTreeMap::new(),
            rates: BTreeMap::new(),
            used_at: now,
            is_ticking: false,
        };
        let limiter =
            InstanceLimiter { address, began: self.began, overloads: self.overloads.clone(), state: Mutex::new(state) };
        table.limiters.entry(key).or_insert_with(|| Arc::new(limiter)).clone()
    }

    /// Removes the rates and series of deleted services. An overloaded instance still publishes its rates, which
    /// therefore stay until its limiter is dropped.
    pub(crate) fn forget_services(&self, deleted: &BTreeSet<ServiceName>) {
        for limiter in self.table.read().limiters.values() {
            let mut state = limiter.state.lock();
            if !state.is_ticking {
                state.rates.retain(|service, _| !deleted.contains(service));
            }
        }
        for service in deleted {
            self.overloads.end_service(service);
        }
    }

    /// Drops the idle limiters, and the series of the services that have no other.
    fn drop_idle(&self, limiters: &mut BTreeMap<LimiterKey, Arc<InstanceLimiter>>, now: f64) {
        let mut kept = BTreeSet::new();
        let mut dropped = BTreeSet::new();
        limiters.retain(|_, limiter| {
            let state = limiter.state.lock();
            let is_used = Arc::strong_count(limiter) > 1 || now < state.used_at + IDLE_SECS_MAX;
            let services = if is_used { &mut kept } else { &mut dropped };
            services.extend(state.rates.keys().cloned());
            is_used
        });
        dropped.difference(&kept).for_each(|service| self.overloads.end_service(service));
    }
}

/// The limiter of one instance. Several services may share it.
pub(crate) struct InstanceLimiter {
    address: SocketAddr,
    began: Instant,
    overloads: Arc<Overloads>,
    state: Mutex<InstanceState>,
}

struct InstanceState {
    limiter: Limiter,
    /// The senders of the waiting requests' verdicts.
    waiters: BTreeMap<WaiterId, oneshot::Sender<Option<AdmissionTicket>>>,
    rates: BTreeMap<ServiceName, Rates>,
    used_at: f64,
    is_ticking: bool,
}

/// The first result of asking for admission.
pub(crate) enum Entry<'a> {
    Admitted(Permit),
    /// The request is not subject to the limit.
    Bypassed,
    Queued(Box<QueuedRequest<'a>>),
    Refused,
}

impl InstanceLimiter {
    fn now(&self) -> f64 {
        self.began.elapsed().as_secs_f64()
    }

    /// Asks for the admission of a request to `service`. `refine` is called only while there is a limit. It completes
    /// the request's properties, or returns `None` if the request bypasses the limit.
    pub(crate) fn enter(
        self: Arc<Self>,
        service: &ServiceName,
        arrival: Arrival,
        refine: impl FnOnce(Arrival) -> Option<Arrival>,
    ) -> Entry<'_> {
        let now = self.now();
        let mut state = self.state.lock();
        state.used_at = now;
        if !state.rates.contains_key(service) {
            state.rates.insert(service.clone(), Rates::default());
            self.overloads.begin_service(service);
        }

        let is_limited = state.limiter.requests_max().is_some();
        let Some(arrival) = (if is_limited { refine(arrival) } else { Some(arrival) }) else { return Entry::Bypassed };
        let admission = state.limiter.admit(arrival, now);
        if is_limited {
            state.rates_of(service).count_offered(&arrival);
        }

        let entry = match admission {
            Admission::Admitted(ticket) => {
                if is_limited {
                    state.rates_of(service).count_admitted();
                }
                Entry::Admitted(Permit { limiter: self.clone(), ticket, ending: Ending::Inconclusive })
            }
            Admission::Queued(id) => {
                let (sender, verdict) = oneshot::channel();
                state.waiters.insert(id, sender);
                Entry::Queued(Box::new(QueuedRequest { limiter: self.clone(), service, arrival, id, verdict }))
            }
            Admission::Refused => {
                self.count_shed(&mut state, service, &arrival, now);
                Entry::Refused
            }
        };
        self.deliver_verdicts(&mut state, now);
        entry
    }

    fn count_shed(self: &Arc<Self>, state: &mut InstanceState, service: &ServiceName, arrival: &Arrival, now: f64) {
        self.overloads.count_shed(service, arrival.criticality);
        state.rates_of(service).count_shed(now);
        self.start_ticking(state, now);
    }

    fn deliver_verdicts(self: &Arc<Self>, state: &mut InstanceState, now: f64) {
        while let Some((id, ticket)) = state.limiter.next_verdict(now) {
            // The receiver is alive: a request removes its sender under the same lock before it drops the receiver.
            let _ = state.waiters.remove(&id).map(|waiter| waiter.send(ticket));
        }
        if state.limiter.is_busy() {
            self.start_ticking(state, now);
        }
    }

    fn start_ticking(self: &Arc<Self>, state: &mut InstanceState, now: f64) {
        if !std::mem::replace(&mut state.is_ticking, true) {
            state.rates.values_mut().for_each(Rates::restart);
            tokio::spawn(self.clone().tick_while_busy(now));
        }
    }

    async fn tick_while_busy(self: Arc<Self>, mut published_at: f64) {
        loop {
            sleep(TICK).await;
            let now = self.now();
            let mut state = self.state.lock();
            self.deliver_verdicts(&mut state, now);
            if now < published_at + PUBLISH_INTERVAL_SECS {
                continue;
            }

            let is_overloaded = self.publish(&mut state, now - published_at, now);
            published_at = now;
            if !is_overloaded && !state.limiter.is_busy() {
                state.is_ticking = false;
                return;
            }
        }
    }

    /// Publishes each service's state, and returns whether any is overloaded.
    fn publish(&self, state: &mut InstanceState, elapsed_secs: f64, now: f64) -> bool {
        let limit = state.limiter.requests_max();
        let mut is_overloaded = false;
        for (service, rates) in &mut state.rates {
            rates.end_interval(elapsed_secs);
            let overload = limit.and_then(|limit| rates.overload(service, self.address, limit, now));
            is_overloaded |= overload.is_some();
            self.overloads.update(service, self.address, overload);
        }
        is_overloaded
    }
}

impl InstanceState {
    fn rates_of(&mut self, service: &ServiceName) -> &mut Rates {
        self.rates.entry(service.clone()).or_default()
    }
}

/// A request that waits for a slot. A drop before its verdict means that the caller has given up.
pub(crate) struct QueuedRequest<'a> {
    limiter: Arc<InstanceLimiter>,
    service: &'a ServiceName,
    arrival: Arrival,
    id: WaiterId,
    verdict: oneshot::Receiver<Option<AdmissionTicket>>,
}

impl QueuedRequest<'_> {
    /// Waits for a slot. `None` if the request is refused.
    pub(crate) async fn wait(&mut self) -> Option<Permit> {
        let ticket = (&mut self.verdict).await.ok().flatten();
        let limiter = &self.limiter;
        let mut state = limiter.state.lock();
        match ticket {
            Some(_) => state.rates_of(self.service).count_admitted(),
            None => limiter.count_shed(&mut state, self.service, &self.arrival, limiter.now()),
        }
        drop(state);
        Some(Permit { limiter: limiter.clone(), ticket: ticket?, ending: Ending::Inconclusive })
    }
}

impl Drop for QueuedRequest<'_> {
    fn drop(&mut self) {
        let limiter = &self.limiter;
        let now = limiter.now();
        let mut state = limiter.state.lock();
        if state.waiters.remove(&self.id).is_some() {
            state.limiter.leave(self.id, now);
            if state.limiter.is_shedding(now) {
                limiter.count_shed(&mut state, self.service, &self.arrival, now);
            }
        } else if let Ok(Some(ticket)) = self.verdict.try_recv() {
            state.limiter.finish(&ticket, Ending::Inconclusive, now);
        }
        limiter.deliver_verdicts(&mut state, now);
    }
}

/// An admitted request's place at its instance, released on drop.
pub(crate) struct Permit {
    limiter: Arc<InstanceLimiter>,
    ticket: AdmissionTicket,
    /// The ending that the limiter learns of on drop.
    pub(crate) ending: Ending,
}

impl Drop for Permit {
    fn drop(&mut self) {
        let now = self.limiter.now();
        let mut state = self.limiter.state.lock();
        state.limiter.finish(&self.ticket, self.ending, now);
        self.limiter.deliver_verdicts(&mut state, now);
    }
}
