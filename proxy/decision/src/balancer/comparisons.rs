//! A balancer's [`Comparison`] of clusters for each port, and its exchange of results with other data planes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use isthmus_model::name::ClusterName;
use isthmus_model::view::Service;

use super::{BalancerEffect, Choice, LoadBalancer};
use crate::comparison::{CallOutcome, CallSample, Comparison, ComparisonKey, ComparisonReport, Group, scope};
use crate::endpoint::{CountedTicket, EndpointHandle, EndpointTable, TicketCounter};
use crate::plan::LocalityPlan;

/// The comparison of one port. It is kept for as long as a plan or a call uses it.
#[derive(Debug)]
pub(super) struct PortComparison {
    subject: ComparisonKey,
    began: Instant,
    comparison: Comparison,
    users: TicketCounter,
    /// Whether the shell knows that there are results to exchange.
    is_due: bool,
}

impl PortComparison {
    fn seconds_since_start(&self, at: Instant) -> f64 {
        at.saturating_duration_since(self.began).as_secs_f64()
    }
}

/// A plan's destinations in one cluster, whose results are compared with other clusters' results.
#[derive(Debug)]
pub(super) struct ComparedGroup {
    name: Group,
    members: Vec<EndpointHandle>,
    _user: CountedTicket,
}

impl ComparedGroup {
    /// Whether one more destination may be ejected for errors. At most half of the cluster's destinations are ejected,
    /// rounded up, and never the last one.
    pub(super) fn has_room_for_ejection(&self, endpoints: &EndpointTable) -> bool {
        let records = self.members.iter().map(|member| &endpoints[member].outlier);
        let ejected = records.filter(|record| record.ejected_until().is_some() || record.is_on_trial()).count();
        2 * ejected < self.members.len() && ejected + 1 < self.members.len()
    }
}

/// The part that a plan has in its port's comparison.
pub(super) struct PlanComparison {
    pub(super) groups: BTreeMap<Group, Arc<ComparedGroup>>,
    /// The clusters to which the comparison may move calls.
    pub(super) receivers: Vec<Group>,
    pub(super) user: CountedTicket,
}

impl LoadBalancer {
    /// Updates the port's comparison with the clusters of a new plan, and returns the plan's part in it.
    pub(super) fn update_comparison(
        &mut self,
        service: &Service,
        port: u16,
        plan: &LocalityPlan,
        now: Instant,
    ) -> PlanComparison {
        self.remove_unused_comparisons();
        let compared = self.comparisons.entry(port).or_insert_with(|| PortComparison {
            subject: (service.name.clone(), service.subset.clone(), port),
            began: now,
            comparison: Comparison::default(),
            users: TicketCounter::default(),
            is_due: false,
        });

        let receivers = scope::shift_targets(service, port, plan);
        compared.comparison.set_groups(receivers.clone(), |group: &Group| {
            group.as_ref().is_none_or(|name| service.remotes.iter().any(|remote| remote.cluster.name == *name))
        });

        let mut members: BTreeMap<Group, Vec<_>> = BTreeMap::new();
        for destination in plan.levels.iter().flat_map(|level| &level.destinations) {
            let endpoint = self.endpoints.get_or_insert(destination.key(port), now, false);
            members.entry(destination.cluster().cloned()).or_default().push(endpoint);
        }

        let mut groups = BTreeMap::new();
        for (name, members) in members {
            groups.insert(name.clone(), Arc::new(ComparedGroup { name, members, _user: compared.users.issue() }));
        }
        PlanComparison { groups, receivers, user: compared.users.issue() }
    }

    pub(super) fn remove_unused_comparisons(&mut self) {
        self.comparisons.retain(|_, compared| compared.users.count() > 0);
    }

    /// Returns the cluster to which a call is diverted from the `planned` one, or `None` if it is not diverted.
    pub(super) fn diversion_target(
        &mut self,
        port: u16,
        planned: Option<&ClusterName>,
        random: u64,
        now: Instant,
    ) -> Option<Group> {
        let compared = self.comparisons.get_mut(&port)?;
        let now = compared.seconds_since_start(now);
        compared.comparison.redirect(planned, (random & 0xFFFF) as f64 / 65_536.0, now)
    }

    /// Records the result of an attempt whose client began to wait at `since`, if its clusters are compared.
    pub(super) fn record_in_comparison(&mut self, choice: &Choice, since: Instant, outcome: CallOutcome, now: Instant) {
        let Some((group, kind)) = choice.candidate.group.as_ref().zip(choice.compared_kind) else { return };
        let Some(compared) = self.comparisons.get_mut(&choice.candidate.policy.port) else { return };

        let sample = CallSample { kind: kind.number(), began: compared.seconds_since_start(since), outcome };
        let now = compared.seconds_since_start(now);
        compared.comparison.record(&group.name, sample, now);

        if !compared.is_due && compared.comparison.should_report(now) {
            compared.is_due = true;
            self.effects.push(BalancerEffect::ReportDue(compared.subject.clone()));
        }
    }

    /// Returns the results of `port` since its last report, and whether another report is due after this one.
    pub fn take_report(&mut self, port: u16, now: Instant) -> Option<(ComparisonReport, bool)> {
        let compared = self.comparisons.get_mut(&port)?;
        let report = compared.comparison.take_report(compared.subject.clone());
        compared.is_due = compared.comparison.should_report(compared.seconds_since_start(now));
        Some((report, compared.is_due))
    }

    /// Adds the results of other data planes.
    pub fn add_pooled_results(&mut self, pooled: &ComparisonReport, now: Instant) {
        let (.., port) = pooled.subject;
        if let Some(compared) = self.comparisons.get_mut(&port) {
            let now = compared.seconds_since_start(now);
            compared.comparison.add_pooled_results(&pooled.results, now);
        }
    }
}
