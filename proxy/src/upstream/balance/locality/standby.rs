//! Keeps standby clusters out of a balancer's sight until the model's [`decide_standby`] opens them, and gathers the
//! evidence for that decision.

mod outage;
mod probes;
mod returns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_decision::comparison::Group;
use isthmus_decision::plan::standby::{SkipNotice, SkipReason, StandbyDecision, decide_standby, paths_to_instances};
use isthmus_decision::plan::{UpstreamKey, plan};
use isthmus_model::name::ClusterName;
use isthmus_model::view::{Extent, Service, Site};
use outage::ClusterOutage;
use parking_lot::Mutex;
use probes::OutageProbes;
use tokio::time::Instant;

use super::PortBalancer;
use super::pick::DEAD_RESET_THRESHOLD;
use crate::upstream::balance::load::UpstreamState;
use crate::upstream::balance::outliers::OutlierRecord;
use crate::upstream::session::SessionPool;

/// The longest wait for a cluster's report. The gateway begins to ask within 1.5 s, and needs up to six round trips.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(6);
/// The pause of the calls after which the gateway may have stopped watching their clusters, which it does for a minute.
const WATCHED_AFTER_CALL: Duration = Duration::from_secs(50);
/// The lifetime of a decision while instances are ejected for errors, because that evidence expires.
const FAILING_DECISION_TTL: Duration = Duration::from_millis(250);

/// A decision, and the service as the balancer may see it.
#[derive(Debug)]
pub(in crate::upstream::balance) struct OpenClusters {
    pub(in crate::upstream::balance) decision: StandbyDecision,
    pub(in crate::upstream::balance) service: Arc<Service>,
    /// The closed destinations. They count for `maxEjectionPercent` as long as they are referenced.
    _closed: Vec<Arc<UpstreamState>>,
}

#[derive(Debug)]
struct CachedDecision {
    /// The unrestricted service, compared by pointer.
    whole: Arc<Service>,
    generation: u64,
    expires: Option<Instant>,
    open: Arc<OpenClusters>,
}

/// The evidence and the decisions for one port.
#[derive(Debug)]
pub(super) struct GateState {
    /// The first call after a pause of [`WATCHED_AFTER_CALL`].
    calling_since: Instant,
    last_call_at: Instant,
    outages: BTreeMap<Group, ClusterOutage>,
    decisions: BTreeMap<Option<Extent>, CachedDecision>,
}

impl GateState {
    fn new(now: Instant) -> Self {
        Self { calling_since: now, last_call_at: now, outages: BTreeMap::new(), decisions: BTreeMap::new() }
    }
}

/// The handle through which a call learns which clusters are open, and reports its attempts.
#[derive(Clone)]
pub(in crate::upstream::balance) struct StandbyGate {
    traffic: Arc<PortBalancer>,
    port: u16,
    state: Arc<Mutex<GateState>>,
}

/// An attempt that failed or is stalled.
pub(in crate::upstream::balance) struct UnansweredAttempt<'a> {
    pub(in crate::upstream::balance) key: &'a UpstreamKey,
    pub(in crate::upstream::balance) since: Instant,
    /// Whether the instance did not take the call, although a session to it may work.
    pub(in crate::upstream::balance) is_refusal: bool,
}

impl StandbyGate {
    /// Records the start of a call, and returns the gate of its port.
    pub(in crate::upstream::balance) fn enter(traffic: &Arc<PortBalancer>, service: &Service, port: u16) -> Self {
        let now = Instant::now();
        let mut gates = traffic.gates.lock();
        gates.retain(|port, _| service.port(*port).is_some());
        let shared = gates.entry(port).or_insert_with(|| Arc::new(Mutex::new(GateState::new(now))));

        let mut state = shared.lock();
        if now - state.last_call_at > WATCHED_AFTER_CALL {
            state.calling_since = now;
        }
        state.last_call_at = now;
        Self { traffic: traffic.clone(), port, state: shared.clone() }
    }

    /// Returns the clusters of `service` that are open. The result keeps its allocation while nothing changes.
    pub(in crate::upstream::balance) fn open_clusters(&self, service: &Arc<Service>) -> Arc<OpenClusters> {
        let now = Instant::now();
        let mut state = self.state.lock();
        let generation = self.traffic.generation.load(Ordering::Acquire);
        let cached = state.decisions.get(&service.alias).filter(|cached| Arc::ptr_eq(&cached.whole, service));
        if let Some(cached) = cached
            && cached.generation == generation
            && cached.expires.is_none_or(|expires| now < expires)
        {
            return cached.open.clone();
        }

        let failing = self.failing_instances(service, now);
        let decision = decide_standby(service, self.port, |cluster| {
            let outage = state.outages.get(&cluster.cloned()).and_then(ClusterOutage::skip_reason);
            outage.or_else(|| self.has_only(&failing, service, cluster).then_some(SkipReason::Failing))
        });
        let open = match cached {
            Some(cached) if cached.open.decision == decision => cached.open.clone(),
            _ => Arc::new(self.apply(decision, service)),
        };

        let expires = (!failing.is_empty()).then(|| now + FAILING_DECISION_TTL);
        let cached = CachedDecision { whole: service.clone(), generation, expires, open: open.clone() };
        state.decisions.retain(|_, other| Arc::strong_count(&other.whole) > 1);
        state.decisions.insert(service.alias, cached);
        open
    }

    /// Returns the clusters for the one call that tests whether all open clusters hang.
    pub(in crate::upstream::balance) fn open_for_hang_probe(&self, service: &Arc<Service>) -> OpenClusters {
        let usual = &self.open_clusters(service).decision;
        let suspect = |cluster: Option<&ClusterName>| usual.is_open(cluster).then_some(SkipReason::HangProbe);
        self.apply(decide_standby(service, self.port, suspect), service)
    }

    fn apply(&self, decision: StandbyDecision, service: &Service) -> OpenClusters {
        let all = plan(service, self.port, None, |_| true).levels.into_iter().flat_map(|level| level.destinations);
        let closed = all.filter(|destination| !decision.is_open(destination.cluster()));
        let closed = closed.map(|one| self.traffic.target_state(one.key(self.port), Instant::now(), false)).collect();
        OpenClusters { service: Arc::new(decision.restrict(service)), decision, _closed: closed }
    }

    /// Whether all instances of `cluster` are among `instances`, on the paths that get calls.
    fn has_only(&self, instances: &BTreeSet<UpstreamKey>, service: &Service, cluster: Option<&ClusterName>) -> bool {
        instances.iter().any(|key| key.cluster() == cluster)
            && paths_to_instances(service, self.port, cluster)
                .iter()
                .filter(|path| !path.has_avoided_gateway())
                .all(|path| instances.contains(&path.key(self.port).instance()))
    }

    /// Returns the instances that are ejected because they hang or fail every call.
    fn failing_instances(&self, service: &Service, now: Instant) -> BTreeSet<UpstreamKey> {
        // One error ejects an instance that is on trial after a lost connection, which is too little for a standby.
        let is_stated = service.traffic_policy(self.port).outliers.is_stated;
        let mut failing = BTreeSet::new();
        for target in self.traffic.targets.lock().values() {
            let has_enough_errors = is_stated || target.is_failing_all_calls(DEAD_RESET_THRESHOLD, now);
            if target.is_out_for_its_answers(has_enough_errors && target.fails_new_calls(), now) {
                failing.insert(target.key.instance());
            }
        }
        failing
    }

    /// Asks the gateway for current reports of the clusters that are skipped on old ones. Returns whether calls should
    /// wait for them. They wait once: the gateway goes on watching these clusters while calls continue.
    pub(in crate::upstream::balance) fn ask_skipped_clusters(&self, open: &OpenClusters) -> bool {
        for cluster in open.decision.clusters_to_ask() {
            self.notify(Some(&cluster.name), None);
        }
        open.decision.awaits_report() && self.state.lock().calling_since.elapsed() < REPORT_WAIT_MAX
    }

    /// Tells the gateway if a call to `key` goes to a standby.
    pub(in crate::upstream::balance) fn report_call(&self, open: &OpenClusters, key: &UpstreamKey) {
        if let Some((skipped, reason)) = open.decision.skipped_for(key.cluster()) {
            self.notify(skipped, Some((key.cluster().cloned(), reason)));
        }
    }

    fn notify(&self, skipped: Option<&ClusterName>, failover: Option<(Group, SkipReason)>) {
        let notice = SkipNotice { service: self.traffic.service.clone(), skipped: skipped.cloned(), failover };
        self.traffic.metrics.skip_notices.add(notice);
    }

    /// Records that `key` has answered a call. The errors of an instance that fails every call end no outage of the
    /// other instances.
    pub(in crate::upstream::balance) fn record_answer(&self, service: &Service, key: &UpstreamKey) {
        let has_outage = self.state.lock().outages.keys().any(|cluster| cluster.as_ref() == key.cluster());
        if has_outage && !self.failing_instances(service, Instant::now()).contains(&key.instance()) {
            self.forget_outage(&key.cluster().cloned());
        }
    }

    /// Records an unanswered attempt, and starts probes of its cluster unless they run.
    pub(in crate::upstream::balance) fn record_unanswered(
        &self,
        attempt: &UnansweredAttempt<'_>,
        service: &Arc<Service>,
        sessions: &SessionPool,
        site: &Arc<Site>,
    ) {
        let now = Instant::now();
        let cluster = attempt.key.cluster().cloned();
        self.state.lock().last_call_at = now;
        let new_outage = self.update_outage(&cluster, |outage| {
            if attempt.is_refusal {
                outage.record_refusal(attempt.key, now);
            }
            outage.record_unanswered(attempt.since, now)
        });

        if let Some(since) = new_outage {
            let probes = OutageProbes {
                gate: self.clone(),
                sessions: sessions.clone(),
                site: site.clone(),
                service: service.clone(),
                cluster,
                since,
                noticed_at: now,
                round_trip: sessions.path_times(attempt.key).and_then(|times| times.ping),
            };
            tokio::spawn(probes.run());
        }
    }

    fn forget_outage(&self, cluster: &Group) {
        self.update_outage(cluster, |outage| *outage = ClusterOutage::default());
    }

    /// Changes the record of `cluster`, and acts if the cluster becomes unreachable or reachable.
    fn update_outage<T>(&self, cluster: &Group, change: impl FnOnce(&mut ClusterOutage) -> T) -> T {
        let mut state = self.state.lock();
        let known = state.outages.remove(cluster);
        let reason_before = known.as_ref().and_then(ClusterOutage::skip_reason);
        let mut outage = known.filter(|outage| !outage.has_expired(state.last_call_at.elapsed())).unwrap_or_default();
        let result = change(&mut outage);

        if outage.skip_reason() != reason_before {
            let service = &self.traffic.service;
            let name = cluster.as_ref().map_or("this cluster", ClusterName::as_str);
            if let Some(reason) = outage.skip_reason() {
                tracing::warn!(%service, cluster = name, ?reason, "all attempts at a cluster have failed");
            } else {
                tracing::info!(%service, cluster = name, "a failed cluster may get calls again");
                self.readmit(cluster.as_ref());
                if reason_before == Some(SkipReason::Unreachable) {
                    for other in state.outages.values_mut() {
                        other.restart_delay(Instant::now());
                    }
                }
            }
            self.traffic.generation.fetch_add(1, Ordering::AcqRel);
        }

        if outage != ClusterOutage::default() {
            state.outages.insert(cluster.clone(), outage);
        }
        result
    }

    /// Ends the ejections that an outage of `cluster` has caused, so that all of its instances share the returning
    /// calls.
    fn readmit(&self, cluster: Option<&ClusterName>) {
        for target in self.traffic.targets.lock().values().filter(|target| target.key.cluster() == cluster) {
            target.update_record(OutlierRecord::forget_connect_failures);
        }
    }
}

#[cfg(test)]
mod tests;
