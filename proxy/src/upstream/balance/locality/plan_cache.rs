//! The cached plans of a balancer, with the state of their destinations.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use isthmus_decision::comparison::{Group, scope};
use isthmus_decision::failback::{FailbackShares, limit_failback};
use isthmus_decision::plan::standby::decide_standby;
use isthmus_decision::plan::{AffinityTable, LocalityPlan, Priority, Upstream, UpstreamKey, has_fixed_shares, plan};
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::view::{Extent, Service};
use tokio::time::Instant;

use super::ejection::EjectionLimit;
use super::{Pick, PortBalancer, REMOTE_SIDECARS_MAX};
use crate::comparisons::SharedComparison;
use crate::upstream::balance::candidates::{Candidate, Candidates, ComparedGroup};
use crate::upstream::balance::load::UpstreamState;

/// The lifetime of a plan while traffic shifts back to a nearer level.
const FAILBACK_PLAN_TTL: Duration = Duration::from_millis(250);

/// The key of a cached plan: the port, whether calls may leave the cluster, and the cluster or instance that
/// the called name selects.
pub(super) type PlanKey = (u16, bool, Option<Extent>);

/// A plan with the shared state of its destinations, level by level.
#[derive(Debug)]
pub(super) struct CachedPlan {
    /// The service that the plan was built from. It is compared by pointer; holding the `Arc` prevents reuse of that
    /// pointer.
    service: Arc<Service>,
    pub(super) policy: Arc<TrafficPolicy>,
    ejection_limit: EjectionLimit,
    generation: u64,
    built_at: Instant,
    /// When the plan goes stale: the first ejection ends, or failback takes its next step.
    expires: Option<Instant>,
    shares: FailbackShares,
    pub(super) plan: LocalityPlan,
    pub(super) levels: Vec<Candidates>,
    /// The destinations for portable affinity, built for the first call with a key. Unlike `levels`, it has all remote
    /// sidecars, because data planes with different subsets would disagree.
    pub(super) affinity: OnceLock<AffinityTable<(Proximity, Candidate)>>,
    comparison: Option<Arc<SharedComparison>>,
    /// The clusters to which the comparison may move calls.
    pub(super) receivers: BTreeMap<Group, (Proximity, Candidates)>,
}

impl CachedPlan {
    pub(super) fn new_pick(
        &self,
        traffic: &Arc<PortBalancer>,
        proximity: Proximity,
        candidate: &Candidate,
        now: Instant,
    ) -> Pick {
        Pick::new(traffic, &self.policy, self.ejection_limit, proximity, candidate, now)
    }

    /// Chooses one of `candidates` that `fits`.
    pub(super) fn pick_among(
        &self,
        traffic: &Arc<PortBalancer>,
        proximity: Proximity,
        candidates: &Candidates,
        random: u64,
        now: Instant,
        fits: impl Fn(&Candidate) -> bool,
    ) -> Option<Pick> {
        let chosen = candidates.pick_of_two(random, &self.policy.warmup, now, fits)?;
        Some(self.new_pick(traffic, proximity, &candidates.members[chosen], now))
    }

    fn is_current(&self, service: &Arc<Service>, generation: u64, now: Instant) -> bool {
        Arc::ptr_eq(&self.service, service)
            && self.generation == generation
            && self.expires.is_none_or(|expires| now < expires)
    }

    /// Returns the destinations to use if the comparison of clusters diverts this call away from `cluster`, and
    /// otherwise `None`.
    pub(super) fn diverted_candidates(
        &self,
        cluster: Option<&ClusterName>,
        random: u64,
        now: Instant,
    ) -> Option<&(Proximity, Candidates)> {
        let receiver = self.comparison.as_ref()?.diversion_target(cluster, random, now)?;
        self.receivers.get(&receiver)
    }

    pub(super) fn candidates(&self, level: &Priority) -> Option<&Candidates> {
        // Compare by pointer: with locality weights, several levels may have the same proximity.
        let index = self.plan.levels.iter().position(|other| std::ptr::eq(other, level))?;
        self.levels.get(index)
    }
}

/// A plan's brownout detection, which compares the error rates and latencies of its clusters.
struct PlanComparison {
    comparison: Arc<SharedComparison>,
    groups: BTreeMap<Group, Arc<ComparedGroup>>,
    receivers: Vec<Group>,
}

/// The inputs from which one plan is built.
struct PlanBuilder<'a> {
    traffic: &'a PortBalancer,
    port: u16,
    now: Instant,
    ejection_limit: EjectionLimit,
    /// Whether new destinations get a slow start. Destinations present at the first request get none.
    has_slow_start: bool,
    /// The earliest end of an ejection that the plan has met.
    first_ejection_end: Cell<Option<Instant>>,
}

impl PlanBuilder<'_> {
    fn locality_plan(&self, service: &Service) -> LocalityPlan {
        plan(service, self.port, self.traffic.place.by(service.options.preference), |key| {
            self.counts_as_healthy(key.clone())
                && key.gateway_key().is_none_or(|gateway| self.counts_as_healthy(gateway))
        })
    }

    /// Whether a destination counts for the health of its cluster. Notes the end of its ejection, if it has one.
    fn counts_as_healthy(&self, key: UpstreamKey) -> bool {
        let target = self.traffic.target_state(key, self.now, self.has_slow_start);
        if target.is_usable(self.now) {
            return true;
        }

        self.first_ejection_end.set(earliest(self.first_ejection_end.get(), target.ejected_until()));
        self.is_ejected_within_cluster(&target)
    }

    /// Whether an ejection only shifts the target's calls to other instances of its cluster.
    fn is_ejected_within_cluster(&self, target: &UpstreamState) -> bool {
        self.ejection_limit == EjectionLimit::WithinCluster && target.is_ejected_for_errors(self.now)
    }

    fn candidates<'u>(
        &self,
        destinations: impl IntoIterator<Item = &'u Upstream>,
        compared: Option<&PlanComparison>,
    ) -> Candidates {
        let all = destinations.into_iter().map(|destination| {
            let group = compared.and_then(|compared| compared.groups.get(&destination.cluster().cloned()));
            Candidate { group: group.cloned(), ..self.traffic.new_candidate(destination, self.port, self.now) }
        });
        self.traffic.select_subset(all.filter(|candidate| !self.is_ejected_within_cluster(&candidate.target)))
    }

    /// Returns the destinations of each cluster that may receive diverted calls, from its first level in `plan`.
    fn receivers(&self, compared: &PlanComparison, plan: &LocalityPlan) -> BTreeMap<Group, (Proximity, Candidates)> {
        let mut receivers = BTreeMap::new();
        for group in &compared.receivers {
            let is_member = |destination: &Upstream| destination.cluster() == group.as_ref();
            let Some(level) = plan.levels.iter().find(|level| level.destinations.iter().any(is_member)) else {
                continue;
            };
            let members = level.destinations.iter().filter(|destination| is_member(destination));
            receivers.insert(group.clone(), (level.proximity, self.candidates(members, Some(compared))));
        }
        receivers
    }
}

fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    first.into_iter().chain(second).min()
}

impl PortBalancer {
    /// The destinations of a level that this data plane uses.
    fn select_subset(&self, all: impl Iterator<Item = Candidate>) -> Candidates {
        let (mut sidecars, mut members): (Vec<_>, Vec<_>) =
            all.partition(|member| member.target.key.is_remote_sidecar());
        if sidecars.len() > REMOTE_SIDECARS_MAX {
            let all_count = u32::try_from(sidecars.len()).unwrap_or(u32::MAX);
            let subset_count = u32::try_from(REMOTE_SIDECARS_MAX).unwrap_or(u32::MAX);
            sidecars.sort_by_cached_key(|sidecar| Reverse(sidecar.target.key.affinity_score(self.seed)));
            sidecars.truncate(REMOTE_SIDECARS_MAX);

            // Scale the weights so that the subset gets the share of all the sidecars.
            for sidecar in &mut sidecars {
                sidecar.weight = all_count;
            }
            for other in &mut members {
                other.weight = other.weight.saturating_mul(subset_count);
            }
        }

        members.append(&mut sidecars);
        Candidates::new(members)
    }

    pub(super) fn current_plan(&self, service: &Arc<Service>, port: u16, now: Instant) -> Arc<CachedPlan> {
        let generation = self.generation.load(Ordering::Acquire);
        if service.instance.is_some() {
            // A call to one instance has one destination, so its plan is cheap and not cached.
            return Arc::new(self.build_plan(service, port, generation, None, now));
        }

        let mut plans = self.plans.lock();
        let key = (port, service.spans_clusters(), service.alias);
        if let Some(known) = plans.get(&key)
            && known.is_current(service, generation, now)
        {
            return known.clone();
        }

        // Drop the plans for ports and aliases that the service no longer has, which would otherwise leak.
        plans.retain(|(port, _, alias), known| {
            service.port(*port).is_some() && (alias.is_none() || Arc::strong_count(&known.service) > 1)
        });

        let before = plans.get(&key).cloned();
        let planned = Arc::new(self.build_plan(service, port, generation, before.as_deref(), now));
        plans.insert(key, planned.clone());
        planned
    }

    fn build_plan(
        &self,
        service: &Arc<Service>,
        port: u16,
        generation: u64,
        before: Option<&CachedPlan>,
        now: Instant,
    ) -> CachedPlan {
        let policy = service.traffic_policy(port).clone();
        let ejection_limit = EjectionLimit::for_service_port(service, port);
        let builder = PlanBuilder {
            traffic: self,
            port,
            now,
            ejection_limit,
            has_slow_start: before.is_some(),
            first_ejection_end: Cell::new(None),
        };
        let mut plan = builder.locality_plan(service);

        // The comparison also covers the clusters that the service has only as alternatives.
        let mut compared = None;
        let mut receivers = BTreeMap::new();
        if let Some(whole) = scope::service_to_compare(service, port) {
            let wider_plan = service.alternatives.is_some().then(|| {
                let open = decide_standby(whole, port, |_| None).restrict(whole);
                builder.locality_plan(&open)
            });
            let compared_plan = wider_plan.as_ref().unwrap_or(&plan);
            let comparison = self.update_comparison(whole, port, compared_plan, now);
            receivers = builder.receivers(&comparison, compared_plan);
            compared = Some(comparison);
        }

        let shares = if has_fixed_shares(service, port) {
            FailbackShares::default()
        } else {
            let known = before.map(|before| before.shares.clone()).unwrap_or_default();
            let since = before.map_or(now, |before| self.failback_since(before, service, now));
            limit_failback(&mut plan, &known, now.saturating_duration_since(since), &policy.warmup)
        };
        let next_failback_step = shares.are_moving().then(|| now + FAILBACK_PLAN_TTL);
        let expires = earliest(builder.first_ejection_end.get(), next_failback_step);

        let levels =
            plan.levels.iter().map(|level| builder.candidates(&level.destinations, compared.as_ref())).collect();
        let comparison = compared.map(|compared| compared.comparison);
        CachedPlan {
            service: service.clone(),
            policy,
            ejection_limit,
            generation,
            built_at: now,
            expires,
            shares,
            plan,
            levels,
            affinity: OnceLock::new(),
            comparison,
            receivers,
        }
    }

    /// Updates the port's comparison with the clusters of a new plan, and returns the plan's state for it.
    fn update_comparison(&self, service: &Service, port: u16, plan: &LocalityPlan, now: Instant) -> PlanComparison {
        let mut known = self.comparisons.lock();
        known.retain(|_, comparison| comparison.strong_count() > 0);
        let comparison = known.get(&port).and_then(Weak::upgrade).unwrap_or_else(|| {
            let key = (service.name.clone(), service.subset.clone(), port);
            Arc::new(SharedComparison::new(key, self.reported.clone(), now))
        });
        known.insert(port, Arc::downgrade(&comparison));

        let mut targets: BTreeMap<Group, Vec<_>> = BTreeMap::new();
        for destination in plan.levels.iter().flat_map(|level| &level.destinations) {
            let target = self.target_state(destination.key(port), now, false);
            targets.entry(destination.cluster().cloned()).or_default().push(target);
        }

        let receivers = scope::shift_targets(service, port, plan);
        comparison.lock().set_groups(receivers.clone(), |group: &Group| {
            group.as_ref().is_none_or(|name| service.remotes.iter().any(|remote| remote.cluster.name == *name))
        });

        let mut groups = BTreeMap::new();
        for (name, targets) in targets {
            let group = ComparedGroup { comparison: comparison.clone(), name: name.clone(), targets };
            groups.insert(name, Arc::new(group));
        }
        PlanComparison { comparison, groups, receivers }
    }

    /// Notes that `service` has arrived in a new view.
    pub(in crate::upstream::balance) fn note_version(&self, service: &Arc<Service>, now: Instant) {
        *self.latest.lock() = Some((Arc::downgrade(service), now));
    }

    /// Returns the service of the current view, if it has changed since the first call.
    pub(super) fn latest_version(&self) -> Option<Arc<Service>> {
        self.latest.lock().as_ref()?.0.upgrade()
    }

    /// Returns the time from which failback progress is measured. Plans are built only on demand, so a level may have
    /// recovered long before the current request: when its ejection ended, or when the view changed.
    fn failback_since(&self, before: &CachedPlan, service: &Arc<Service>, now: Instant) -> Instant {
        if before.shares.are_moving() {
            return before.built_at;
        }

        let expired_at = before.expires.filter(|expires| *expires <= now);
        let has_changed = !Arc::ptr_eq(&before.service, service);
        let changed_at = has_changed.then(|| self.arrival_of(service).unwrap_or(now));
        expired_at.max(changed_at).unwrap_or(now)
    }

    /// Returns when `service` arrived in a view, if it is the latest version.
    fn arrival_of(&self, service: &Arc<Service>) -> Option<Instant> {
        let latest = self.latest.lock();
        let (known, arrived_at) = latest.as_ref()?;
        (known.as_ptr() == Arc::as_ptr(service)).then_some(*arrived_at)
    }
}
