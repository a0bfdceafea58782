//! The balancer of one service: its cached locality plans, and the choice of a destination within them.

mod affinity;
mod ejection;
pub(super) mod hang_watch;
mod pick;
mod plan_cache;
mod regular;
pub(super) mod standby;
pub(super) mod targets;

use std::collections::BTreeMap;
use std::hash::Hash;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use ejection::EjectionLimit;
use http::uri::Authority;
use isthmus_decision::overload::Criticality;
use isthmus_decision::plan::{Upstream, UpstreamKey, plan};
use isthmus_model::name::ServiceName;
use isthmus_model::service::Topology;
use isthmus_model::service::affinity::score;
use isthmus_model::service::selection::Selection;
use isthmus_model::view::Service;
use parking_lot::{Mutex, MutexGuard};
pub use pick::Pick;
use plan_cache::{CachedPlan, PlanKey};
use regular::RegularParts;
use standby::GateState;
use targets::{Roster, TargetTable};
use tokio::time::Instant;

use super::Balancer;
use super::attempts::TriedDestinations;
use super::candidates::{Candidate, Candidates};
use super::circuit_breaker::{Permits, RetryTokens};
use super::hangs::{AbandonedCalls, CallKind};
use super::load::UpstreamState;
use crate::comparisons::{Comparisons, SharedComparison};
use crate::idle_time::IdleTime;
use crate::metrics::{Metrics, ServiceSeries};

/// The maximum number of remote sidecars per level that one data plane calls, each over its own session. If there are
/// more, each data plane uses a different subset.
pub(crate) const REMOTE_SIDECARS_MAX: usize = 16;

/// The balancing state of one service, or of a subset or port that is balanced separately.
#[derive(Debug)]
pub struct PortBalancer {
    service: ServiceName,
    /// The zone and node of the clients.
    place: Topology,
    /// Makes data planes choose different subsets of many sidecars.
    seed: u64,
    permits: Permits,
    pub(super) idle: IdleTime,
    metrics: Arc<Metrics>,
    series: ServiceSeries,
    targets: Mutex<TargetTable>,
    plans: Mutex<BTreeMap<PlanKey, Arc<CachedPlan>>>,
    regular_parts: Mutex<BTreeMap<PlanKey, RegularParts>>,
    /// The comparison of clusters for each port, kept for as long as a plan uses it.
    comparisons: Mutex<BTreeMap<u16, Weak<SharedComparison>>>,
    reported: Arc<Comparisons>,
    /// The state of each port whose calls may skip a cluster only by a decision.
    gates: Mutex<BTreeMap<u16, Arc<Mutex<GateState>>>>,
    /// The latest version of the service, and when it was received.
    latest: Mutex<Option<(Weak<Service>, Instant)>>,
    /// Counts ejections, readmissions and removals. A plan made at an older count is stale.
    generation: AtomicU64,
    /// One bit per [`CallKind`], set if the server has sent data first on a connection of that kind.
    server_first_kinds: AtomicU64,
    budget: Mutex<RetryTokens>,
    /// The authority of each port, as used between data planes.
    authorities: Mutex<BTreeMap<u16, Authority>>,
}

impl PortBalancer {
    pub(super) fn new(service: &Service, port: u16, balancer: &Balancer) -> Self {
        Self {
            service: service.name.clone(),
            place: balancer.place.clone(),
            seed: balancer.own_client,
            metrics: balancer.metrics.clone(),
            series: balancer.metrics.begin_service(service.name.to_string()),
            reported: balancer.comparisons.clone(),
            comparisons: Mutex::default(),
            gates: Mutex::default(),
            permits: Permits::default(),
            idle: IdleTime::default(),
            targets: Mutex::default(),
            plans: Mutex::default(),
            regular_parts: Mutex::default(),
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
        let authority = authorities.entry(port).or_insert_with(|| {
            let text = format!("{}:{port}", self.service.host());
            Authority::try_from(text).expect("labels and a number are an authority")
        });
        authority.clone()
    }

    /// The permits of the traffic in flight.
    #[must_use]
    pub fn permits(&self) -> &Permits {
        &self.permits
    }

    /// Lists the ejected destinations, each with its remaining ejection time.
    pub(super) fn ejections(&self, now: Instant) -> Vec<(ServiceName, UpstreamKey, Duration)> {
        let mut ejections = Vec::new();
        for target in self.targets.lock().values() {
            if let Some(remaining) = target.ejected_until().and_then(|until| until.checked_duration_since(now)) {
                ejections.push((self.service.clone(), target.key.clone(), remaining));
            }
        }
        ejections
    }

    /// Whether outlier detection has ejected the destination `key`.
    pub(crate) fn is_ejected(&self, key: &UpstreamKey, now: Instant) -> bool {
        self.targets.lock().get(key).is_some_and(|target| !target.is_usable(now))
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
        let level_draw = u32::try_from(random & 0xFFFF_FFFF).unwrap_or(0);
        let fits = |candidate: &Candidate| !tried.contains(&candidate.target.key) && candidate.admits(now);

        let levels = || planned.plan.failover_order(level_draw);
        let fresh = levels().filter(|level| !tried.is_level_exhausted(level.proximity));
        let exhausted = levels().filter(|level| tried.is_level_exhausted(level.proximity));
        let pick = fresh.chain(exhausted).find_map(|level| {
            planned.pick_among(self, level.proximity, planned.candidates(level)?, random >> 32, now, fits)
        });
        let Some(pick) = pick else { return self.pick_last_resort(service, port, tried, now) };

        if let Some((proximity, receivers)) = planned.diverted_candidates(pick.key().cluster(), random >> 16, now)
            && !tried.is_level_exhausted(*proximity)
            && let Some(mut diverted) = planned.pick_among(self, *proximity, receivers, random >> 32, now, fits)
        {
            pick.release_trial(now);
            diverted.rank.criticality = Criticality::Failover;
            return Some(diverted);
        }
        Some(pick)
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

        let is_admitted = own.target.is_usable(now) && own.admits(now);
        is_admitted.then(|| planned.new_pick(self, level.proximity, own, now))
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
        let is_silent = |one: &Candidate| one.target.has_abandoned_calls(|calls: &AbandonedCalls| calls.is_recent(now));
        let fits = |one: &Candidate| !Arc::ptr_eq(&one.target, suspect) && !is_silent(one) && one.admits(now);

        let mut probe =
            planned.plan.levels.iter().zip(&planned.levels).find_map(|(level, candidates)| {
                planned.pick_among(self, level.proximity, candidates, random, now, fits)
            })?;

        suspect.update_record(|record| {
            if let Some(calls) = record.abandoned_calls() {
                calls.begin_probe(kind, now);
            }
        });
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
        if members.is_empty() {
            return None;
        }

        let sample = |random: u64| members[usize::try_from(random % members.len() as u64).unwrap_or(0)];
        let first = sample(random & 0xFFFF_FFFF);
        let second = sample(random >> 32);
        let chosen = if second.is_cheaper_than(first, now) { second } else { first };
        let mut instead = chosen.admits(now).then(|| planned.new_pick(self, pick.proximity, chosen, now))?;
        instead.rank = pick.rank;
        Some(instead)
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
        let fits = |other: &UpstreamKey| other == key || Some(other) == gateway.as_ref();
        let pick = self.pick_any(service.with_alternatives(), port, now, fits)?;
        (pick.key() == key).then_some(pick)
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
        let plan = plan(service, port, self.place.by(service.options.preference), &fits);
        let (proximity, destination) = plan.levels.iter().find_map(|level| {
            let destination = level.destinations.iter().find(|destination| fits(&destination.key(port)))?;
            Some((level.proximity, destination))
        })?;

        let candidate = self.new_candidate(destination, port, now);
        let ejection_limit = EjectionLimit::for_service_port(service, port);
        Some(Pick::new(self, service.traffic_policy(port), ejection_limit, proximity, &candidate, now))
    }

    fn new_candidate(&self, upstream: &Upstream, port: u16, now: Instant) -> Candidate {
        let key = upstream.key(port);
        let gateway = key.gateway_key().map(|gateway| self.target_state(gateway, now, false));
        if let Some(gateway) = &gateway {
            gateway.mark_as_gateway();
        }

        let target = self.target_state(key, now, false);
        Candidate { upstream: Arc::new(upstream.clone()), weight: upstream.weight(), target, gateway, group: None }
    }

    /// Returns the state of a destination, and creates it if needed. A new destination begins a slow start if
    /// `needs_slow_start`.
    fn target_state(&self, key: UpstreamKey, now: Instant, needs_slow_start: bool) -> Arc<UpstreamState> {
        self.targets.lock().get_or_insert(key, now, needs_slow_start)
    }

    /// Forgets the destinations that have left the service. `roster` is `None` if the view lacks the service.
    pub(super) fn remove_departed(&self, roster: Option<&Roster<'_>>, now: Instant) {
        let has_removed = self.targets.lock().remove_departed(roster, now);
        if has_removed {
            // A cached plan must not go on with a state that the table lacks.
            self.generation.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Whether a call has the balancer or one of its permits.
    pub(super) fn is_busy(self: &Arc<Self>) -> bool {
        Arc::strong_count(self) > 1 || self.permits.are_taken()
    }
}
