//! Divides the requests of a service whose exports state shares or priorities, or whose clusters are evacuated.
//!
//! The best-ranked clusters that have a healthy instance get all requests, and divide them by their shares. An
//! evacuation ranks a cluster last for a fraction of the requests, so the cluster still gets requests that no other
//! cluster can take.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::name::ClusterName;
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{ClusterSteering, Steering};

use super::{CandidatePool, PlanCandidate, Priority, WHOLE, scale_shares};

/// An exporting cluster; `None` is the local one.
type Exporter<'a> = Option<&'a ClusterName>;

struct SteeredSplit<'a> {
    pool: &'a CandidatePool<'a>,
    /// The clusters that can take requests.
    serving: BTreeMap<Exporter<'a>, ClusterSteering>,
    /// The shares of localities, which [`PlanCandidate::share`] refers to.
    localities: &'a [u32],
    prefers_local: bool,
}

/// Returns the priority levels that receive traffic, followed by the standby clusters' levels in rank order.
pub(super) fn priority_levels(
    pool: &CandidatePool<'_>,
    steering: &Steering,
    localities: &[u32],
    uses_export_steering: bool,
) -> Vec<Priority> {
    let is_listed = |candidate: &PlanCandidate| localities[candidate.share] > 0;
    let serving = pool.serving_candidates().filter(|candidate| is_listed(candidate)).map(|candidate| {
        let exporter = candidate.destination.cluster();
        let ClusterSteering { claim, evacuated_permille } = steering.for_cluster(exporter);
        (exporter, ClusterSteering { claim: claim.filter(|_| uses_export_steering), evacuated_permille })
    });
    let division = SteeredSplit {
        pool,
        serving: serving.collect(),
        localities,
        prefers_local: steering.prefers_local && uses_export_steering,
    };
    let bounds: BTreeSet<u32> =
        division.serving.values().map(|standing| standing.evacuated_permille).chain([WHOLE]).collect();
    let mut levels = Vec::new();
    let mut from = 0;
    for to in bounds.into_iter().filter(|to| *to > 0) {
        levels.extend(division.distribute_slice(to - from, to));
        from = to;
    }
    deduct_local_share(&mut levels, steering.bypass_permille);
    let is_served = |exporter: Exporter<'_>| {
        levels.iter().flat_map(|level| &level.destinations).any(|destination| destination.cluster() == exporter)
    };
    let mut standby: BTreeMap<_, BTreeSet<Exporter<'_>>> = BTreeMap::new();
    for (exporter, standing) in division.serving.iter().filter(|(exporter, _)| !is_served(**exporter)) {
        standby.entry(cluster_sort_key(standing, WHOLE)).or_default().insert(*exporter);
    }
    for exporters in standby.values() {
        pool.fill_levels(&mut levels, 0, |one| is_listed(one) && exporters.contains(&one.destination.cluster()));
    }
    levels
}

/// Returns a cluster's sort key, lowest first. Clusters that are evacuated by at least `bound` per mille rank last.
pub(super) fn cluster_sort_key(cluster_steering: &ClusterSteering, bound: u32) -> (bool, u16) {
    (cluster_steering.evacuated_permille >= bound, TrafficClaim::rank(cluster_steering.claim))
}

impl<'a> SteeredSplit<'a> {
    /// Distributes a slice of `whole` per mille of the requests, avoiding clusters that are evacuated by at least
    /// `bound` per mille.
    fn distribute_slice(&self, whole: u32, bound: u32) -> Vec<Priority> {
        let mut levels = Vec::new();
        let is_own_first =
            self.prefers_local && self.serving.get(&None).is_some_and(|own| own.evacuated_permille < bound);
        // The local cluster's overflow goes to no standby, because the cluster still has a healthy instance.
        let own_key = cluster_sort_key(&ClusterSteering::default(), bound);
        let is_eligible = |(exporter, standing): &(&Exporter<'_>, &ClusterSteering)| {
            !is_own_first || (exporter.is_some() && cluster_sort_key(standing, bound) <= own_key)
        };
        let eligible = || self.serving.iter().filter(is_eligible);
        let first = eligible().map(|(_, standing)| cluster_sort_key(standing, bound)).min();
        let members = eligible().filter(|(_, standing)| Some(cluster_sort_key(standing, bound)) == first);
        let mut others =
            self.distribute_by_shares(&members.map(|(exporter, standing)| (*exporter, standing.claim)).collect());
        let rest = self.pool.fill_levels(&mut levels, whole, |one| is_own_first && one.destination.cluster().is_none());
        scale_shares(&mut others, rest);
        levels.append(&mut others);
        scale_shares(&mut levels, whole);
        levels
    }

    /// Distributes all requests among the clusters of one rank. Clusters without a configured share get the unassigned
    /// requests and the overflow of unhealthy clusters, nearest first. Any remainder goes to the clusters that can
    /// serve their whole share.
    fn distribute_by_shares(&self, members: &BTreeMap<Exporter<'a>, Option<TrafficClaim>>) -> Vec<Priority> {
        let stated = members.iter().filter_map(|(exporter, claim)| match claim {
            Some(TrafficClaim::Share(permille @ 1..)) => Some((*exporter, u32::from(*permille))),
            _ => None,
        });
        let shares: BTreeMap<Exporter<'_>, u32> = stated.collect();
        let is_member = |candidate: &PlanCandidate| members.contains_key(&candidate.destination.cluster());
        if shares.is_empty() {
            return self.pool.divide_into_levels(self.localities, |one| is_member(one).then_some(one.share)).0;
        }
        let mut sound = Vec::new();
        let mut others = Vec::new();
        let mut rest = WHOLE.saturating_sub(shares.values().sum());
        // The first cluster gets the remainder of rounding.
        let mut in_order = Vec::from_iter(&shares);
        in_order.sort_by_key(|(exporter, _)| exporter.or(self.pool.local_name));
        for (exporter, share) in in_order {
            let mut levels = Vec::new();
            let unserved = self.pool.fill_levels(&mut levels, *share, |one| one.destination.cluster() == *exporter);
            rest += unserved;
            if unserved == 0 { &mut sound } else { &mut others }.append(&mut levels);
        }
        let states_none = |one: &PlanCandidate| is_member(one) && !shares.contains_key(&one.destination.cluster());
        let remainder = if rest > 0 { self.pool.fill_levels(&mut others, rest, states_none) } else { 0 };
        let served: u32 = sound.iter().map(|level| level.share).sum();
        scale_shares(&mut sound, served + remainder);
        sound.append(&mut others);
        scale_shares(&mut sound, WHOLE);
        sound
    }
}

/// Subtracts `bypassing`, the per mille of requests that reach local instances directly, from the local levels' share.
fn deduct_local_share(levels: &mut [Priority], mut bypassing: u32) {
    let is_local = |level: &&mut Priority| level.destinations.iter().all(|one| one.cluster().is_none());
    for level in levels.iter_mut().filter(is_local) {
        let deducted = level.share.min(bypassing);
        level.share -= deducted;
        bypassing -= deducted;
    }
    scale_shares(levels, WHOLE);
}

#[cfg(test)]
pub(super) mod tests;
