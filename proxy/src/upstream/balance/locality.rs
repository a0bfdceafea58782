//! The balancer of one service: its cached locality plans, and the choice of a destination within them.

mod affinity;
mod ejection;
mod pick;
mod plan_cache;
pub(super) mod standby;

use std::collections::{BTreeMap, HashMap};
use std::hash::Hash;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ejection::EjectionLimit;
use http::uri::Authority;
use isthmus_model::decision::affinity::score;
use isthmus_model::decision::plan::{Upstream, UpstreamKey, plan};
use isthmus_model::name::ServiceName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::service::selection::Selection;
use isthmus_model::service::{ENDPOINTS_PER_SERVICE_MAX, Topology};
use isthmus_model::view::Service;
use parking_lot::{Mutex, MutexGuard};
pub use pick::Pick;
use plan_cache::{CachedPlan, PlanKey};
use standby::GateState;
use tokio::time::Instant;

use super::Balancer;
use super::attempts::TriedDestinations;
use super::candidates::{Candidate, Candidates};
use super::circuit_breaker::{Permits, RetryTokens};
use super::hangs::{AbandonedCalls, CallKind};
use super::load::UpstreamState;
use crate::comparisons::{Comparisons, SharedComparison};
use crate::metrics::Metrics;

/// The maximum number of remote sidecars per level that one data plane calls, each over its own session. If there are
/// more, each data plane uses a different subset.
pub(crate) const REMOTE_SIDECARS_MAX: usize = 16;
/// The number of destinations tracked per service at which those that are in no plan are dropped.
const TARGETS_MAX: usize = 2 * ENDPOINTS_PER_SERVICE_MAX;

/// The balancing state of one service, or of a subset or port that is balanced separately.
#[derive(Debug)]
pub struct PortBalancer {
    service: ServiceName,
    /// The zone and node of the clients.
    place: Topology,
    /// Makes data planes choose different subsets of many sidecars.
    seed: u64,
    permits: Permits,
    metrics: Arc<Metrics>,
    targets: Mutex<HashMap<UpstreamKey, Arc<UpstreamState>>>,
    plans: Mutex<BTreeMap<PlanKey, Arc<CachedPlan>>>,
    /// The comparison of clusters for each port, kept for as long as a plan uses it.
    comparisons: Mutex<BTreeMap<u16, Weak<SharedComparison>>>,
    reported: Arc<Comparisons>,
    /// The state of each port whose calls may skip a cluster only by a decision.
    gates: Mutex<BTreeMap<u16, Arc<Mutex<GateState>>>>,
    /// The latest version of the service, and when it was received.
    latest: Mutex<Option<(Weak<Service>, Instant)>>,
    /// Counts ejections and readmissions. A plan made at an older count is stale.
    generation: AtomicU64,
    /// One bit per [`CallKind`], set if the server has sent data first on a connection of that kind.
    server_first_kinds: AtomicU64,
    budget: Mutex<RetryTokens>,
    /// The authority of each port, as used between data planes.
    authorities: Mutex<BTreeMap<u16, Authority>>,
}

impl PortBalancer {
    pub(super) fn new(service: &Service, port: u16, balancer: &Balancer) -> Self {
        balancer.metrics.begin_service(service.name.to_string());
        Self {
            service: service.name.clone(),
            place: balancer.place.clone(),
            seed: balancer.own_client,
            metrics: balancer.metrics.clone(),
            reported: balancer.comparisons.clone(),
            comparisons: Mutex::default(),
            gates: Mutex::default(),
            permits: Permits::default(),
            targets: Mutex::default(),
            plans: Mutex::default(),
            latest: Mutex::default(),
            generation: AtomicU64::new(0),
            server_first_kinds: AtomicU64::new(0),
            budget: Mutex::new(RetryTokens::new(&service.traffic_policy(port).retries, Instant::now())),
            authorities: Mutex::default(),
        }
    }

    /// Returns the `:authority` that data planes use between them for `port`.
    #[must_use]
    pub fn authority(&self, port: u16) -> Authority {
        let mut authorities = self.authorities.lock();
        let new = || {
            let text = format!("{}:{port}", self.service.host());
            Authority::try_from(text).expect("labels and a number are an authority")
        };
        authorities.entry(port).or_insert_with(new).clone()
    }

    /// The permits of the traffic in flight.
    #[must_use]
    pub fn permits(&self) -> &Permits {
        &self.permits
    }

    /// Lists the ejected destinations, each with its remaining ejection time.
    pub(super) fn ejections(&self, now: Instant) -> Vec<(ServiceName, UpstreamKey, Duration)> {
        let targets = self.targets.lock();
        let left = |target: &Arc<UpstreamState>| target.ejected_until()?.checked_duration_since(now);
        let ejected = targets.values().filter_map(|target| Some((target.key.clone(), left(target)?)));
        ejected.map(|(key, left)| (self.service.clone(), key, left)).collect()
    }

    /// The retry budget.
    pub fn lock_budget(&self) -> MutexGuard<'_, RetryTokens> {
        self.budget.lock()
    }

    /// Chooses a destination for `port` that was not tried. `None` when there is no other.
    #[must_use]
    pub fn pick(
        self: &Arc<Self>,
        service: &Arc<Service>,
        port: u16,
        tried: &TriedDestinations,
        random: u64,
        now: Instant,
    ) -> Option<Pick> {
        let planned = self.current_plan(service, port, now);
        let low = u32::try_from(random & 0xFFFF_FFFF).unwrap_or(0);
        let fits = |c: &Candidate| !tried.contains(&c.target.key) && c.admits(now);
        let from = |proximity: Proximity, candidates: &Candidates| {
            let chosen = candidates.pick_of_two(random >> 32, &planned.policy.warmup, now, fits)?;
            Some(planned.new_pick(self, proximity, &candidates.members[chosen], now))
        };
        let fresh = planned.plan.failover_order(low).filter(|level| !tried.is_level_exhausted(level.proximity));
        let rest = planned.plan.failover_order(low).filter(|level| tried.is_level_exhausted(level.proximity));
        let Some(pick) = fresh.chain(rest).find_map(|level| from(level.proximity, planned.candidates(level)?)) else {
            return self.pick_last_resort(service, port, tried, now);
        };
        let receiver = planned
            .diverted_candidates(pick.key().cluster(), random >> 16, now)
            .filter(|(proximity, _)| !tried.is_level_exhausted(*proximity));
        let moved = receiver.and_then(|(proximity, candidates)| from(*proximity, candidates));
        Some(moved.inspect(|_| pick.release_trial(now)).unwrap_or(pick))
    }

    /// Chooses the destination that `client` has affinity to, unless outlier detection does not admit it. Requests to
    /// another cluster use a session per group of clients, by which that cluster selects the instance.
    #[must_use]
    pub fn pick_for(
        self: &Arc<Self>,
        service: &Arc<Service>,
        port: u16,
        client: impl Hash + Copy,
        now: Instant,
    ) -> Option<Pick> {
        let planned = self.current_plan(service, port, now);
        let share = u32::try_from(score(client, port) & 0xFFFF_FFFF).unwrap_or(0);
        let level = planned.plan.failover_order(share).next()?;
        let members = planned.candidates(level)?.members.iter();
        let own = members.max_by(|a, b| a.affinity_score(client).total_cmp(&b.affinity_score(client)))?;
        let group = Selection::group_of(score(client, ()));
        let grouped = own.upstream.for_clients(group).map(|upstream| self.new_candidate(&upstream, port, now));
        let own = grouped.as_ref().unwrap_or(own);
        let picked = || planned.new_pick(self, level.proximity, own, now);
        (own.target.is_usable(now) && own.admits(now)).then(picked)
    }

    /// Returns another destination than that of `pick`, which is suspected of hanging, to get this call as the probe.
    pub(super) fn pick_probe(
        self: &Arc<Self>,
        service: &Arc<Service>,
        port: u16,
        kind: CallKind,
        pick: &Pick,
        random: u64,
        now: Instant,
    ) -> Option<Pick> {
        let suspect = pick.target();
        let planned = self.current_plan(service, port, now);
        let is_silent = |one: &Candidate| one.target.has_abandoned_calls(|its: &AbandonedCalls| its.is_recent(now));
        let fits = |one: &Candidate| !Arc::ptr_eq(&one.target, suspect) && !is_silent(one) && one.admits(now);
        let mut probe = planned.plan.levels.iter().zip(&planned.levels).find_map(|(level, candidates)| {
            let chosen = candidates.pick_of_two(random, &planned.policy.warmup, now, fits)?;
            Some(planned.new_pick(self, level.proximity, &candidates.members[chosen], now))
        })?;
        suspect.update_record(|record| record.abandoned_calls().map(|silence| silence.begin_probe(kind, now)));
        probe.suspect = Some(suspect.clone());
        Some(probe)
    }

    /// Chooses a destination from `open` at the same priority level as `pick`. If failover by comparison applies, it
    /// must also be in the same cluster.
    #[must_use]
    pub(super) fn pick_open(
        self: &Arc<Self>,
        service: &Arc<Service>,
        port: u16,
        pick: &Pick,
        open: &[UpstreamKey],
        random: u64,
        now: Instant,
    ) -> Option<Pick> {
        let planned = self.current_plan(service, port, now);
        let has_pick = |level: &&Candidates| level.members.iter().any(|m| Arc::ptr_eq(&m.target, pick.target()));
        let level = planned.receivers.values().map(|(_, group)| group).chain(&planned.levels).find(has_pick)?;
        let is_open = |member: &&Candidate| open.contains(&member.target.key) && member.target.is_usable(now);
        let members: Vec<&Candidate> = level.members.iter().filter(is_open).collect();
        let at = |random: u64| members.get(usize::try_from(random % members.len().max(1) as u64).unwrap_or(0)).copied();
        let first = at(random & 0xFFFF_FFFF)?;
        let second = at(random >> 32)?;
        let is_better = second.target.cost(second.weight, now).is_below(&first.target.cost(first.weight, now));
        let chosen = if is_better { second } else { first };
        chosen.admits(now).then(|| planned.new_pick(self, pick.proximity, chosen, now))
    }

    /// Chooses the destination `key`, if the service has it.
    #[must_use]
    pub fn pick_by_key(
        self: &Arc<Self>,
        service: &Service,
        port: u16,
        key: &UpstreamKey,
        now: Instant,
    ) -> Option<Pick> {
        // A plan reaches a remote sidecar through only one gateway, so restrict the plan to the gateway of `key`.
        let gateway = key.gateway_key();
        self.pick_any(service.with_alternatives(), port, now, |other| other == key || Some(other) == gateway.as_ref())
            .filter(|pick| pick.key() == key)
    }

    /// Picks any untried destination, even an ejected one, then a remote gateway that was already tried: an attempt
    /// that may fail is better than certain failure.
    fn pick_last_resort(
        self: &Arc<Self>,
        service: &Service,
        port: u16,
        tried: &TriedDestinations,
        now: Instant,
    ) -> Option<Pick> {
        let untried = |key: &UpstreamKey| !tried.contains(key);
        let again = |key: &UpstreamKey| tried.may_repeat(key);
        self.pick_any(service, port, now, untried).or_else(|| self.pick_any(service, port, now, again))
    }

    fn pick_any(
        self: &Arc<Self>,
        service: &Service,
        port: u16,
        now: Instant,
        fits: impl Fn(&UpstreamKey) -> bool,
    ) -> Option<Pick> {
        plan(service, port, self.place.by(service.options.preference), &fits).levels.into_iter().find_map(|level| {
            let mut destinations = level.destinations.into_iter();
            let destination = destinations.find(|destination| fits(&destination.key(port)))?;
            let policy = service.traffic_policy(port);
            let candidate = self.new_candidate(&destination, port, now);
            Some(Pick::new(
                self,
                policy,
                EjectionLimit::for_service_port(service, port),
                level.proximity,
                &candidate,
                now,
            ))
        })
    }

    fn new_candidate(&self, upstream: &Upstream, port: u16, now: Instant) -> Candidate {
        let key = upstream.key(port);
        let gateway = key.gateway_key().map(|gateway| self.target_state(gateway, now, false));
        gateway.iter().for_each(|gateway| gateway.lead_to_others());
        let weight = upstream.weight();
        let target = self.target_state(key, now, false);
        Candidate { upstream: Arc::new(upstream.clone()), weight, target, gateway, group: None }
    }

    /// Returns the state of a destination, and creates it if needed. A new destination begins a slow start if
    /// `needs_slow_start`.
    fn target_state(&self, key: UpstreamKey, now: Instant, needs_slow_start: bool) -> Arc<UpstreamState> {
        let mut targets = self.targets.lock();
        if targets.len() >= TARGETS_MAX && !targets.contains_key(&key) {
            targets.retain(|_, target| Arc::strong_count(target) > 1 || target.is_marked());
        }
        let new = |key: &UpstreamKey| {
            let target = UpstreamState::new(key.clone(), now);
            if needs_slow_start {
                target.begin_slow_start(now);
            }
            Arc::new(target)
        };
        targets.entry(key).or_insert_with_key(new).clone()
    }
}
