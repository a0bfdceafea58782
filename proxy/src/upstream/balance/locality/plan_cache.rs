//! The cached plans of a balancer, with the state of their destinations.

use std::cell::Cell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use isthmus_model::decision::comparison::{Group, scope};
use isthmus_model::decision::failback::{FailbackShares, limit_failback};
use isthmus_model::decision::plan::standby::decide_standby;
use isthmus_model::decision::plan::{
    AffinityTable, LocalityPlan, Priority, Upstream, UpstreamKey, has_fixed_shares, plan,
};
use isthmus_model::name::ClusterName;
use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::view::{Extent, Service};
use tokio::time::Instant;

use super::ejection::EjectionLimit;
use super::{Pick, PortBalancer, REMOTE_SIDECARS_MAX};
use crate::comparisons::SharedComparison;
use crate::upstream::balance::candidates::{Candidate, Candidates, ComparedGroup};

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

    /// Returns the destinations to use if the comparison of clusters diverts this call away from `cluster`, and
    /// otherwise `None`.
    pub(super) fn diverted_candidates(
        &self,
        cluster: Option<&ClusterName>,
        random: u64,
        now: Instant,
    ) -> Option<&(Proximity, Candidates)> {
        self.receivers.get(&self.comparison.as_ref()?.diversion_target(cluster, random, now)?)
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

impl PortBalancer {
    /// The destinations of a level that this data plane uses.
    fn select_subset(&self, all: impl Iterator<Item = Candidate>) -> Candidates {
        let (mut sidecars, mut members): (Vec<_>, Vec<_>) =
            all.partition(|member| member.target.key.is_remote_sidecar());
        if sidecars.len() > REMOTE_SIDECARS_MAX {
            // Scale the weights so that the subset gets the share of all the sidecars.
            let part = |of: usize| u32::try_from(of).unwrap_or(u32::MAX);
            let count = part(sidecars.len());
            sidecars.sort_by_cached_key(|sidecar| Reverse(sidecar.target.key.affinity_score(self.seed)));
            sidecars.truncate(REMOTE_SIDECARS_MAX);
            sidecars.iter_mut().for_each(|sidecar| sidecar.weight = count);
            members.iter_mut().for_each(|other| other.weight = other.weight.saturating_mul(part(REMOTE_SIDECARS_MAX)));
        }
        members.append(&mut sidecars);
        Candidates::new(members)
    }

    pub(super) fn current_plan(&self, service: &Arc<Service>, port: u16, now: Instant) -> Arc<CachedPlan> {
        let turn = self.generation.load(Ordering::Acquire);
        if service.instance.is_some() {
            // A call to one instance has one destination, so its plan is cheap and not cached.
            return Arc::new(self.build_plan(service, port, turn, None, now));
        }
        let mut plans = self.plans.lock();
        let key = (port, service.spans_clusters(), service.alias);
        if let Some(known) = plans.get(&key) {
            let fresh = Arc::ptr_eq(&known.service, service)
                && known.generation == turn
                && known.expires.is_none_or(|expires| now < expires);
            if fresh {
                return known.clone();
            }
        }
        // Drop the plans for ports and aliases that the service no longer has, which would otherwise leak.
        plans.retain(|(port, _, alias), known| {
            service.port(*port).is_some() && (alias.is_none() || Arc::strong_count(&known.service) > 1)
        });
        let before = plans.get(&key).cloned();
        let planned = Arc::new(self.build_plan(service, port, turn, before.as_deref(), now));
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
        let expires: Cell<Option<Instant>> = Cell::new(None);
        // Destinations present at the first request get no slow start.
        let is_first = before.is_none();
        let policy = service.traffic_policy(port).clone();
        let ejection_limit = EjectionLimit::for_service_port(service, port);
        let is_within_cluster = ejection_limit == EjectionLimit::WithinCluster;
        let is_usable = |key: UpstreamKey| {
            let target = self.target_state(key, now, !is_first);
            let usable = target.is_usable(now);
            if !usable && let Some(until) = target.ejected_until() {
                expires.set(Some(expires.get().map_or(until, |earliest| earliest.min(until))));
            }
            usable || (is_within_cluster && target.is_ejected_for_errors(now))
        };
        let plan_for = |service: &Service| {
            plan(service, port, self.place.by(service.options.preference), |key| {
                is_usable(key.clone()) && key.gateway_key().is_none_or(is_usable)
            })
        };
        let mut plan = plan_for(service);
        let whole = scope::service_to_compare(service, port);
        let wider = whole.filter(|_| service.alternatives.is_some());
        let wider = wider.map(|whole| plan_for(&decide_standby(whole, port, |_| None).restrict(whole)));
        let compared = whole.map(|whole| self.update_comparison(whole, port, wider.as_ref().unwrap_or(&plan), now));
        let candidates = |destinations: &mut dyn Iterator<Item = &Upstream>| {
            let all = destinations.map(|destination| Candidate {
                group: compared
                    .as_ref()
                    .and_then(|compared| compared.groups.get(&destination.cluster().cloned()).cloned()),
                ..self.new_candidate(destination, port, now)
            });
            self.select_subset(all.filter(|one| !(is_within_cluster && one.target.is_ejected_for_errors(now))))
        };
        let receivers = compared.iter().flat_map(|compared| &compared.receivers).filter_map(|group| {
            let is_member = |destination: &&Upstream| destination.cluster() == group.as_ref();
            let level = wider
                .as_ref()
                .unwrap_or(&plan)
                .levels
                .iter()
                .find(|level| level.destinations.iter().any(|one| is_member(&one)))?;
            Some((group.clone(), (level.proximity, candidates(&mut level.destinations.iter().filter(is_member)))))
        });
        let receivers = receivers.collect();
        let shares = if has_fixed_shares(service, port) {
            FailbackShares::default()
        } else {
            let known = before.map(|before| before.shares.clone()).unwrap_or_default();
            let since = before.map_or(now, |before| self.failback_since(before, service, now));
            limit_failback(&mut plan, &known, now.saturating_duration_since(since), &policy.warmup)
        };
        let moves = shares.are_moving().then(|| now + FAILBACK_PLAN_TTL);
        let expires = expires.get().into_iter().chain(moves).min();
        let levels = plan.levels.iter().map(|level| candidates(&mut level.destinations.iter())).collect();
        let comparison = compared.map(|compared| compared.comparison);
        let service = service.clone();
        CachedPlan {
            service,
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
            Arc::new(SharedComparison::new(
                (service.name.clone(), service.subset.clone(), port),
                self.reported.clone(),
                now,
            ))
        });
        known.insert(port, Arc::downgrade(&comparison));
        let mut targets: BTreeMap<Group, Vec<_>> = BTreeMap::new();
        for destination in plan.levels.iter().flat_map(|level| &level.destinations) {
            targets.entry(destination.cluster().cloned()).or_default().push(self.target_state(
                destination.key(port),
                now,
                false,
            ));
        }
        let receivers = scope::shift_targets(service, port, plan);
        let exists = |group: &Group| {
            group.as_ref().is_none_or(|name| service.remotes.iter().any(|remote| remote.cluster.name == *name))
        };
        comparison.lock().set_groups(receivers.clone(), exists);
        let group = |(name, targets): (Group, _)| {
            (name.clone(), Arc::new(ComparedGroup { comparison: comparison.clone(), name, targets }))
        };
        PlanComparison { groups: targets.into_iter().map(group).collect(), comparison, receivers }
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
        let changed = (!Arc::ptr_eq(&before.service, service)).then(|| {
            let latest = self.latest.lock();
            latest.as_ref().filter(|(known, _)| known.as_ptr() == Arc::as_ptr(service)).map_or(now, |(_, at)| *at)
        });
        before.expires.filter(|expires| *expires <= now).max(changed).unwrap_or(now)
    }
}
