//! The cached plans of a balancer, with their destinations as candidates.

use std::cell::RefCell;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::name::locality::Proximity;
use isthmus_model::view::{Extent, InstanceRule, Service};

use super::LoadBalancer;
use super::candidates::{Candidate, Candidates, PortPolicy};
use super::comparisons::PlanComparison;
use crate::comparison::Group;
use crate::endpoint::{CountedTicket, EndpointHandle, EndpointTable};
use crate::failback::{FailbackShares, limit_failback};
use crate::mechanisms::Mechanism;
use crate::plan::standby::decide_standby;
use crate::plan::{AffinityTable, LocalityPlan, Priority, Upstream, UpstreamKey, plan};
use crate::switches::Heuristic;

/// The maximum number of remote sidecars per level that one data plane calls, each over its own session. If there are
/// more, each data plane uses a different subset.
pub const REMOTE_SIDECARS_MAX: usize = 16;
/// The lifetime of a plan while traffic shifts back to a nearer level.
const FAILBACK_PLAN_TTL: Duration = Duration::from_millis(250);

/// The key of a cached plan: the port, whether calls may leave the cluster, and the cluster or instance that
/// the called name selects.
pub(super) type PlanKey = (u16, bool, Option<Extent>);

pub(super) fn plan_key(service: &Service, port: u16) -> PlanKey {
    (port, service.spans_clusters(), service.alias)
}

/// A plan with its candidates, level by level.
#[derive(Debug)]
pub(super) struct CachedPlan {
    /// The service that the plan was built from. It is compared by pointer; holding the `Arc` prevents reuse of that
    /// pointer.
    service: Arc<Service>,
    pub(super) policy: PortPolicy,
    generation: u64,
    built_at: Instant,
    /// When the plan goes stale: the first ejection ends, or failback takes its next step.
    expires: Option<Instant>,
    shares: FailbackShares,
    pub(super) plan: LocalityPlan,
    pub(super) levels: Vec<Candidates>,
    /// The destinations for portable affinity. Unlike `levels`, it has all remote sidecars, because data planes with
    /// different subsets would disagree.
    pub(super) affinity: Option<AffinityTable<(Proximity, Arc<Candidate>)>>,
    /// Set if the plan's clusters are compared.
    pub(super) comparison: Option<CountedTicket>,
    /// The clusters to which the comparison may move calls.
    pub(super) receivers: BTreeMap<Group, (Proximity, Candidates)>,
}

impl CachedPlan {
    fn is_current(&self, service: &Arc<Service>, generation: u64, now: Instant) -> bool {
        Arc::ptr_eq(&self.service, service)
            && self.generation == generation
            && self.expires.is_none_or(|expires| now < expires)
    }

    pub(super) fn candidates(&self, level: &Priority) -> Option<&Candidates> {
        // Compare by pointer: with locality weights, several levels may have the same proximity.
        let index = self.plan.levels.iter().position(|other| std::ptr::eq(other, level))?;
        self.levels.get(index)
    }
}

impl PortPolicy {
    pub(super) fn of(service: &Service, port: u16) -> Self {
        Self { port, balancing: service.balancing(port), traffic: service.traffic_policy(port).clone() }
    }
}

/// The inputs from which one plan is built.
struct PlanBuilder {
    policy: PortPolicy,
    now: Instant,
    /// Whether new destinations get a slow start. Destinations present at the first request get none.
    has_slow_start: bool,
    /// The earliest end of an ejection that the plan has met.
    first_ejection_end: Option<Instant>,
}

impl PlanBuilder {
    fn locality_plan(&mut self, balancer: &mut LoadBalancer, service: &Service) -> LocalityPlan {
        let port = self.policy.port;
        let here = balancer.proxy.place.by(service.options.preference);
        let parts = RefCell::new((self, &mut balancer.endpoints));
        plan(service, port, here, |key| {
            let (builder, endpoints) = &mut *parts.borrow_mut();
            builder.counts_as_healthy(endpoints, key.clone())
                && key.gateway_key().is_none_or(|gateway| builder.counts_as_healthy(endpoints, gateway))
        })
    }

    /// Whether a destination counts for the health of its cluster. Notes the end of its ejection, if it has one.
    fn counts_as_healthy(&mut self, endpoints: &mut EndpointTable, key: UpstreamKey) -> bool {
        let endpoint = endpoints.get_or_insert(key, self.now, self.has_slow_start);
        let record = &endpoints[&endpoint].outlier;
        if record.is_usable(self.now) {
            return true;
        }

        self.first_ejection_end = earliest(self.first_ejection_end, record.ejected_until());
        self.is_ejected_within_cluster(endpoints, &endpoint)
    }

    /// Whether an ejection only shifts the endpoint's calls to other instances of its cluster.
    fn is_ejected_within_cluster(&self, endpoints: &EndpointTable, endpoint: &EndpointHandle) -> bool {
        Mechanism::EjectionWithinCluster.acts(self.policy.balancing)
            && endpoints[endpoint].outlier.is_ejected_for_errors(self.now)
    }

    fn candidates<'u>(
        &self,
        balancer: &mut LoadBalancer,
        destinations: impl IntoIterator<Item = &'u Upstream>,
        compared: Option<&PlanComparison>,
    ) -> Candidates {
        let mut all = Vec::new();
        for destination in destinations {
            let group = compared.and_then(|compared| compared.groups.get(&destination.cluster().cloned()));
            let candidate = Candidate::new(destination, &self.policy, &mut balancer.endpoints, self.now);
            if !self.is_ejected_within_cluster(&balancer.endpoints, &candidate.endpoint) {
                all.push(Candidate { group: group.cloned(), ..candidate });
            }
        }
        select_subset(all, balancer.proxy.seed)
    }

    /// Returns the destinations of each cluster that may receive diverted calls, from its first level in `plan`.
    fn receivers(
        &self,
        balancer: &mut LoadBalancer,
        compared: &PlanComparison,
        plan: &LocalityPlan,
    ) -> BTreeMap<Group, (Proximity, Candidates)> {
        let mut receivers = BTreeMap::new();
        for group in &compared.receivers {
            let is_member = |destination: &Upstream| destination.cluster() == group.as_ref();
            let Some(level) = plan.levels.iter().find(|level| level.destinations.iter().any(is_member)) else {
                continue;
            };
            let members = level.destinations.iter().filter(|destination| is_member(destination));
            receivers.insert(group.clone(), (level.proximity, self.candidates(balancer, members, Some(compared))));
        }
        receivers
    }

    fn affinity_table(
        &self,
        endpoints: &mut EndpointTable,
        service: &Service,
        plan: &LocalityPlan,
    ) -> Option<AffinityTable<(Proximity, Arc<Candidate>)>> {
        let is_portable = self.policy.balancing.instances == InstanceRule::PortableAffinity;
        let own_cluster = service.portable_affinity.as_ref().filter(|_| is_portable)?;
        Some(AffinityTable::new(plan, own_cluster, self.policy.port, |level, destination| {
            (level.proximity, Arc::new(Candidate::new(destination, &self.policy, endpoints, self.now)))
        }))
    }
}

fn earliest(first: Option<Instant>, second: Option<Instant>) -> Option<Instant> {
    first.into_iter().chain(second).min()
}

/// Returns the destinations of a level that the data plane with this `seed` uses.
fn select_subset(all: Vec<Candidate>, seed: u64) -> Candidates {
    let (mut sidecars, mut members): (Vec<_>, Vec<_>) = all.into_iter().partition(|one| one.key().is_remote_sidecar());
    if sidecars.len() > REMOTE_SIDECARS_MAX && Heuristic::SidecarSubset.is_on() {
        let all_count = u32::try_from(sidecars.len()).unwrap_or(u32::MAX);
        let subset_count = u32::try_from(REMOTE_SIDECARS_MAX).unwrap_or(u32::MAX);
        sidecars.sort_by_cached_key(|sidecar| Reverse(sidecar.key().affinity_score(seed)));
        sidecars.truncate(REMOTE_SIDECARS_MAX);

        // Scale the weights so that the subset gets the share of all the sidecars.
        for sidecar in &mut sidecars {
            sidecar.weight = all_count;
        }
        for other in &mut members {
            other.weight = other.weight.saturating_mul(subset_count);
        }
    }

    Candidates::new(members.into_iter().chain(sidecars).map(Arc::new).collect())
}

impl LoadBalancer {
    pub(super) fn current_plan(&mut self, service: &Arc<Service>, port: u16, now: Instant) -> Arc<CachedPlan> {
        if service.instance.is_some() {
            // A call to one instance has one destination, so its plan is cheap and not cached.
            return Arc::new(self.build_plan(service, port, None, now));
        }

        match self.plans.get(&plan_key(service, port)) {
            Some(known) if known.is_current(service, self.generation, now) => known.clone(),
            _ => self.replace_plan(service, port, now),
        }
    }

    #[cold]
    fn replace_plan(&mut self, service: &Arc<Service>, port: u16, now: Instant) -> Arc<CachedPlan> {
        // Drop the plans for ports and aliases that the service no longer has, which would otherwise leak.
        self.plans.retain(|(port, _, alias), known| {
            service.port(*port).is_some() && (alias.is_none() || Arc::strong_count(&known.service) > 1)
        });

        let key = plan_key(service, port);
        let before = self.plans.remove(&key);
        let planned = Arc::new(self.build_plan(service, port, before.as_deref(), now));
        self.plans.insert(key, planned.clone());

        drop(before);
        self.endpoints.free_departed();
        planned
    }

    fn build_plan(
        &mut self,
        service: &Arc<Service>,
        port: u16,
        before: Option<&CachedPlan>,
        now: Instant,
    ) -> CachedPlan {
        let policy = PortPolicy::of(service, port);
        let balancing = policy.balancing;
        let mut builder = PlanBuilder { policy, now, has_slow_start: before.is_some(), first_ejection_end: None };
        let mut plan = builder.locality_plan(self, service);

        let mut compared = None;
        let mut receivers = BTreeMap::new();
        // The limit on ejections within a cluster counts the members of the compared groups.
        if Mechanism::Comparison.acts(balancing) || Mechanism::EjectionWithinCluster.acts(balancing) {
            // The comparison also covers the clusters that the service has only as alternatives.
            let whole = service.with_alternatives();
            let wider_plan = service.alternatives.is_some().then(|| {
                let open = decide_standby(whole, port, |_| None).restrict(whole);
                builder.locality_plan(self, &open)
            });
            let compared_plan = wider_plan.as_ref().unwrap_or(&plan);
            let comparison = self.update_comparison(whole, port, compared_plan, now);
            receivers = builder.receivers(self, &comparison, compared_plan);
            compared = Some(comparison);
        }

        let mut shares = FailbackShares::default();
        if Mechanism::GradualFailback.acts(balancing) {
            let known = before.map(|before| before.shares.clone()).unwrap_or_default();
            let since = before.map_or(now, |before| self.failback_since(before, service, now));
            let elapsed = now.saturating_duration_since(since);
            shares = limit_failback(&mut plan, &known, elapsed, &builder.policy.traffic.warmup);
        }
        let next_failback_step = shares.are_moving().then(|| now + FAILBACK_PLAN_TTL);

        let levels = plan.levels.iter().map(|level| builder.candidates(self, &level.destinations, compared.as_ref()));
        let levels = levels.collect();
        CachedPlan {
            service: service.clone(),
            generation: self.generation,
            built_at: now,
            expires: earliest(builder.first_ejection_end, next_failback_step),
            shares,
            levels,
            affinity: builder.affinity_table(&mut self.endpoints, service, &plan),
            plan,
            comparison: compared.map(|compared| compared.user),
            receivers,
            policy: builder.policy,
        }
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
        let (known, arrived_at) = self.latest.as_ref()?;
        (known.as_ptr() == Arc::as_ptr(service)).then_some(*arrived_at)
    }
}
