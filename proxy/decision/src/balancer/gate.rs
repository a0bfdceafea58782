//! Keeps standby clusters out of a balancer's sight until [`decide_standby`] opens them, and gathers the evidence for
//! that decision.

mod outage;
pub(super) mod probes;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::name::ClusterName;
use isthmus_model::view::{ClusterRule, Extent, Service};
use outage::ClusterOutage;
use probes::OutageProbe;

use super::{BalancerEffect, CallState, Choice, Environment, LoadBalancer};
use crate::comparison::Group;
use crate::endpoint::EndpointHandle;
use crate::failure::{AttemptFailure, Delivery, FailedStep};
use crate::outcome::FailureKind;
use crate::plan::standby::{
    SkipNotice, SkipReason, StandbyDecision, decide_standby, paths_to_instances, standby_delay,
};
use crate::plan::{UpstreamKey, plan};

/// The longest wait for a cluster's report. The gateway begins to ask within 1.5 s, and needs up to six round trips.
const REPORT_WAIT_MAX: Duration = Duration::from_secs(6);
/// The pause of the calls after which the gateway may have stopped watching their clusters, which it does for a minute.
const WATCHED_AFTER_CALL: Duration = Duration::from_secs(50);
/// The lifetime of a decision while instances are ejected for errors, because that evidence expires.
const FAILING_DECISION_TTL: Duration = Duration::from_millis(250);
/// The round trip that bounds a call's wait for a decision. None comes while the cluster answers other calls.
const WAIT_ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

/// A decision, and the service as the balancer may see it.
#[derive(Debug)]
pub(super) struct OpenClusters {
    decision: StandbyDecision,
    pub(super) service: Arc<Service>,
    /// The closed destinations. They count for `maxEjectionPercent` as long as they are referenced.
    _closed: Vec<EndpointHandle>,
}

impl OpenClusters {
    /// Returns how long a call without a way may wait for a standby. `None` if no standby could open.
    pub(super) fn standby_wait_max(&self) -> Option<Duration> {
        self.decision.has_closed_standby().then(|| standby_delay(&self.service, WAIT_ROUND_TRIP_MAX))
    }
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
    fn skip_reason(&self, cluster: Option<&ClusterName>) -> Option<SkipReason> {
        self.outages.get(&cluster.cloned())?.skip_reason()
    }
}

impl LoadBalancer {
    fn gate(&mut self, port: u16, now: Instant) -> &mut GateState {
        self.gates.entry(port).or_insert_with(|| GateState {
            calling_since: now,
            last_call_at: now,
            outages: BTreeMap::new(),
            decisions: BTreeMap::new(),
        })
    }

    /// Records the start of a call.
    pub(super) fn enter_gate(&mut self, service: &Service, port: u16, now: Instant) {
        self.gates.retain(|port, _| service.port(*port).is_some());
        let gate = self.gate(port, now);
        if now - gate.last_call_at > WATCHED_AFTER_CALL {
            gate.calling_since = now;
        }
        gate.last_call_at = now;
    }

    /// Returns the present service of a call, without its closed clusters. The result keeps its allocation while
    /// nothing changes.
    pub fn open_service(&mut self, call: &CallState<'_>, environment: &dyn Environment, now: Instant) -> Arc<Service> {
        match self.open_clusters_for(call, environment, now) {
            Some(open) => open.service.clone(),
            None => call.whole_service(environment),
        }
    }

    /// Returns the clusters that are open to a call; `None` if it has no gate.
    pub(super) fn open_clusters_for(
        &mut self,
        call: &CallState<'_>,
        environment: &dyn Environment,
        now: Instant,
    ) -> Option<Arc<OpenClusters>> {
        call.has_gate.then(|| self.open_clusters(&call.whole_service(environment), call.properties.port, now))
    }

    fn open_clusters(&mut self, service: &Arc<Service>, port: u16, now: Instant) -> Arc<OpenClusters> {
        let generation = self.generation;
        let cached = self.gate(port, now).decisions.get(&service.alias);
        let cached = cached.filter(|cached| Arc::ptr_eq(&cached.whole, service));
        if let Some(cached) = cached
            && cached.generation == generation
            && cached.expires.is_none_or(|expires| now < expires)
        {
            return cached.open.clone();
        }
        let before = cached.map(|cached| cached.open.clone());

        let failing = self.failing_instances(service, port, now);
        let gate = self.gate(port, now);
        let decision = decide_standby(service, port, |cluster| {
            gate.skip_reason(cluster)
                .or_else(|| has_only(&failing, service, port, cluster).then_some(SkipReason::Failing))
        });
        let open = match before {
            Some(before) if before.decision == decision => before,
            _ => Arc::new(self.apply(decision, service, port, now)),
        };

        let expires = (!failing.is_empty()).then(|| now + FAILING_DECISION_TTL);
        let decisions = &mut self.gate(port, now).decisions;
        decisions.retain(|_, other| Arc::strong_count(&other.whole) > 1);
        decisions
            .insert(service.alias, CachedDecision { whole: service.clone(), generation, expires, open: open.clone() });
        open
    }

    /// Returns the clusters for the one call that tests whether all open clusters hang.
    pub(super) fn open_for_hang_probe(&mut self, service: &Arc<Service>, port: u16, now: Instant) -> OpenClusters {
        let usual = &self.open_clusters(service, port, now).decision;
        let suspect = |cluster: Option<&ClusterName>| usual.is_open(cluster).then_some(SkipReason::HangProbe);
        self.apply(decide_standby(service, port, suspect), service, port, now)
    }

    fn apply(&mut self, decision: StandbyDecision, service: &Service, port: u16, now: Instant) -> OpenClusters {
        let all = plan(service, port, None, |_| true).levels.into_iter().flat_map(|level| level.destinations);
        let closed = all.filter(|destination| !decision.is_open(destination.cluster()));
        let closed = closed.map(|one| self.endpoints.get_or_insert(one.key(port), now, false)).collect();
        OpenClusters { service: Arc::new(decision.restrict(service)), decision, _closed: closed }
    }

    /// Returns the instances that are ejected because they hang or fail every call.
    fn failing_instances(&self, service: &Service, port: u16, now: Instant) -> BTreeSet<UpstreamKey> {
        // One error ejects an instance that is on trial after a lost connection, which is too little for a standby.
        let trusts_ejections = service.balancing(port).clusters == ClusterRule::EjectingPriorities;
        let mut failing = BTreeSet::new();
        for (key, state) in self.endpoints.iter() {
            let has_enough_errors = trusts_ejections || state.errors.is_failing_all_calls(FailureKind::Reset, now);
            if state.outlier.is_out_for_its_answers(has_enough_errors && state.errors.fails_new_calls(), now) {
                failing.insert(key.instance());
            }
        }
        failing
    }

    /// Asks the gateway for current reports of the clusters that are skipped on old ones. Returns whether calls should
    /// wait for them. They wait once: the gateway goes on watching these clusters while calls continue.
    pub(super) fn ask_skipped_clusters(&mut self, port: u16, open: &OpenClusters, now: Instant) -> bool {
        for cluster in open.decision.clusters_to_ask() {
            self.notify(Some(&cluster.name), None);
        }
        open.decision.awaits_report() && now - self.gate(port, now).calling_since < REPORT_WAIT_MAX
    }

    /// Tells the gateway if a call to `key` goes to a standby.
    pub(super) fn report_call(&mut self, open: &OpenClusters, key: &UpstreamKey) {
        if let Some((skipped, reason)) = open.decision.skipped_for(key.cluster()) {
            self.notify(skipped, Some((key.cluster().cloned(), reason)));
        }
    }

    fn notify(&mut self, skipped: Option<&ClusterName>, failover: Option<(Group, SkipReason)>) {
        let notice = SkipNotice { service: self.service.clone(), skipped: skipped.cloned(), failover };
        self.effects.push(BalancerEffect::Notice(notice));
    }

    /// Records that `key` has answered a call that [has a gate](CallState::has_gate). The errors of an instance that
    /// fails every call end no outage of the other instances.
    pub fn record_answer(&mut self, call: &CallState<'_>, key: &UpstreamKey, now: Instant) {
        let port = call.properties.port;
        let has_outage = self.gate(port, now).outages.keys().any(|cluster| cluster.as_ref() == key.cluster());
        if has_outage && !self.failing_instances(&call.properties.service, port, now).contains(&key.instance()) {
            self.end_outage(port, key.cluster(), now);
        }
    }

    /// Records that the session to `key` has been silent for a call since `since`.
    pub fn record_silence(&mut self, call: &CallState<'_>, key: &UpstreamKey, since: Instant, now: Instant) {
        if call.has_gate {
            self.record_unanswered(call, key, since, false, now);
        }
    }

    /// Records the failure of an attempt. An instance that is busy, or that has closed the connection itself, is
    /// reachable.
    pub(super) fn record_failure_at_gate(
        &mut self,
        call: &CallState<'_>,
        choice: &Choice,
        failure: &AttemptFailure,
        now: Instant,
    ) {
        match failure.delivery {
            _ if !call.has_gate => return,
            Delivery::Busy => return self.record_answer(call, choice.key(), now),
            Delivery::NoCapacity | Delivery::NoLocalPort | Delivery::Ended => return,
            Delivery::NotDelivered | Delivery::TimedOut | Delivery::Unknown => {}
        }

        let is_refusal = failure.delivery == Delivery::NotDelivered
            && (failure.step != FailedStep::Connection || !choice.destination().has_session());
        let since = if is_refusal { choice.waiting_since } else { now };
        self.record_unanswered(call, choice.key(), since, is_refusal, now);
    }

    /// Records an attempt that failed or is stalled, and has its cluster probed unless that is under way. `is_refusal`
    /// says that the instance did not take the call, although a session to it may work.
    fn record_unanswered(
        &mut self,
        call: &CallState<'_>,
        key: &UpstreamKey,
        since: Instant,
        is_refusal: bool,
        now: Instant,
    ) {
        let port = call.properties.port;
        self.gate(port, now).last_call_at = now;
        let new_outage = self.update_outage(port, key.cluster(), now, |outage| {
            if is_refusal {
                outage.record_refusal(key, now);
            }
            outage.record_unanswered(since, now)
        });

        if let Some(since) = new_outage {
            let probe = OutageProbe::new(call.properties.service.clone(), port, key.clone(), since);
            self.effects.push(BalancerEffect::ProbeOutage(Box::new(probe)));
        }
    }

    /// Records that an application in `cluster` has accepted a connection to `port`.
    pub fn end_outage(&mut self, port: u16, cluster: Option<&ClusterName>, now: Instant) {
        self.update_outage(port, cluster, now, |outage| *outage = ClusterOutage::default());
    }

    /// Changes the record of `cluster`, and acts if the cluster becomes unreachable or reachable.
    fn update_outage<T>(
        &mut self,
        port: u16,
        cluster: Option<&ClusterName>,
        now: Instant,
        change: impl FnOnce(&mut ClusterOutage) -> T,
    ) -> T {
        let gate = self.gate(port, now);
        let known = gate.outages.remove(&cluster.cloned());
        let reason_before = known.as_ref().and_then(ClusterOutage::skip_reason);
        let mut outage = known.filter(|outage| !outage.has_expired(now - gate.last_call_at)).unwrap_or_default();
        let result = change(&mut outage);

        let reason = outage.skip_reason();
        if (reason_before, reason) == (Some(SkipReason::Unreachable), None) {
            gate.outages.values_mut().for_each(|other| other.restart_delay(now));
        }
        if outage != ClusterOutage::default() {
            gate.outages.insert(cluster.cloned(), outage);
        }

        if reason != reason_before {
            if reason.is_none() {
                // The ejections that the outage has caused end, so that all instances share the returning calls.
                self.endpoints.update_cluster(cluster, |state| state.outlier.forget_connect_failures());
            }
            self.generation += 1;
            self.effects.push(BalancerEffect::ClusterSkipped(cluster.cloned(), reason));
        }
        result
    }

    /// Whether a new call to `port` of `service` may go to `cluster`. Asking is no call, and prolongs no outage.
    pub fn is_cluster_open(
        &mut self,
        service: &Arc<Service>,
        port: u16,
        cluster: Option<&ClusterName>,
        now: Instant,
    ) -> bool {
        self.open_clusters(service, port, now).decision.is_open(cluster)
    }

    /// Whether calls skip `cluster` because its applications have refused connections.
    #[must_use]
    pub fn is_cluster_refusing(&self, port: u16, cluster: Option<&ClusterName>) -> bool {
        self.gates.get(&port).and_then(|gate| gate.skip_reason(cluster)) == Some(SkipReason::Refusing)
    }

    /// Keeps the refusals at `port` from expiring, because a dry run has failed too.
    pub fn prolong_outages(&mut self, port: u16, now: Instant) {
        self.gate(port, now).last_call_at = now;
    }
}

/// Whether all instances of `cluster` are among `instances`, on the paths that get calls.
fn has_only(instances: &BTreeSet<UpstreamKey>, service: &Service, port: u16, cluster: Option<&ClusterName>) -> bool {
    instances.iter().any(|key| key.cluster() == cluster)
        && paths_to_instances(service, port, cluster)
            .iter()
            .filter(|path| !path.has_avoided_gateway())
            .all(|path| instances.contains(&path.key(port).instance()))
}
