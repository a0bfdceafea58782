//! Divides the requests of a service whose exports state shares or priorities, or whose clusters are evacuated.
//!
//! The best-ranked clusters that have a healthy instance get all requests, and divide them by their shares. An
//! evacuation ranks a cluster last for a fraction of the requests, so the cluster still gets requests that no other
//! cluster can take.

use std::collections::{BTreeMap, BTreeSet};

use super::{Candidate, Pool, Priority, WHOLE, scale};
use crate::name::ClusterName;
use crate::service::Claim;
use crate::view::{Standing, Steering};

/// An exporting cluster; `None` is the local one.
type Exporter<'a> = Option<&'a ClusterName>;

struct Division<'a> {
    pool: &'a Pool<'a>,
    /// The clusters that can take requests.
    serving: BTreeMap<Exporter<'a>, Standing>,
    /// The shares of localities, which [`Candidate::share`] refers to.
    localities: &'a [u32],
    keeps_own: bool,
}

/// Returns the priority levels that receive traffic, followed by the standby clusters' levels in rank order.
pub(super) fn levels(pool: &Pool<'_>, steering: &Steering, localities: &[u32], follows_claims: bool) -> Vec<Priority> {
    let is_listed = |candidate: &Candidate| localities[candidate.share] > 0;
    let serving = pool.serving().filter(|candidate| is_listed(candidate)).map(|candidate| {
        let exporter = candidate.destination.cluster();
        let Standing { claim, evacuated } = steering.standing(exporter);
        (exporter, Standing { claim: claim.filter(|_| follows_claims), evacuated })
    });
    let division =
        Division { pool, serving: serving.collect(), localities, keeps_own: steering.keeps_own && follows_claims };
    let bounds: BTreeSet<u32> = division.serving.values().map(|standing| standing.evacuated).chain([WHOLE]).collect();
    let (mut levels, mut from) = (Vec::new(), 0);
    for to in bounds.into_iter().filter(|to| *to > 0) {
        levels.extend(division.part(to - from, to));
        from = to;
    }
    deduct_local(&mut levels, steering.bypassing);
    let is_served = |exporter: Exporter<'_>| {
        levels.iter().flat_map(|level| &level.destinations).any(|destination| destination.cluster() == exporter)
    };
    let mut standby: BTreeMap<_, BTreeSet<Exporter<'_>>> = BTreeMap::new();
    for (exporter, standing) in division.serving.iter().filter(|(exporter, _)| !is_served(**exporter)) {
        standby.entry(rank(standing, WHOLE)).or_default().insert(*exporter);
    }
    for exporters in standby.values() {
        pool.fill_levels(&mut levels, 0, |one| is_listed(one) && exporters.contains(&one.destination.cluster()));
    }
    levels
}

/// Returns a cluster's sort key, lowest first. Clusters that are evacuated by at least `bound` per mille rank last.
fn rank(standing: &Standing, bound: u32) -> (bool, u16) {
    (standing.evacuated >= bound, Claim::rank(standing.claim))
}

impl<'a> Division<'a> {
    /// Distributes a slice of `whole` per mille of the requests, avoiding clusters that are evacuated by at least
    /// `bound` per mille.
    fn part(&self, whole: u32, bound: u32) -> Vec<Priority> {
        let mut levels = Vec::new();
        let is_own_first = self.keeps_own && self.serving.get(&None).is_some_and(|own| own.evacuated < bound);
        let is_eligible = |(exporter, standing): &(&Exporter<'_>, &Standing)| {
            !is_own_first || (exporter.is_some() && standing.evacuated < bound)
        };
        let eligible = || self.serving.iter().filter(is_eligible);
        let first = eligible().map(|(_, standing)| rank(standing, bound)).min();
        let members = eligible().filter(|(_, standing)| Some(rank(standing, bound)) == first);
        let mut others = self.by_shares(&members.map(|(exporter, standing)| (*exporter, standing.claim)).collect());
        let rest = self.pool.fill_levels(&mut levels, whole, |one| is_own_first && one.destination.cluster().is_none());
        scale(&mut others, rest);
        levels.append(&mut others);
        scale(&mut levels, whole);
        levels
    }

    /// Distributes all requests among the clusters of one rank. Clusters without a configured share get the unassigned
    /// requests and the overflow of unhealthy clusters, nearest first. Any remainder goes to the clusters that can
    /// serve their whole share.
    fn by_shares(&self, members: &BTreeMap<Exporter<'a>, Option<Claim>>) -> Vec<Priority> {
        let stated = members.iter().filter_map(|(exporter, claim)| match claim {
            Some(Claim::Share(permille @ 1..)) => Some((*exporter, u32::from(*permille))),
            _ => None,
        });
        let shares: BTreeMap<Exporter<'_>, u32> = stated.collect();
        let is_member = |candidate: &Candidate| members.contains_key(&candidate.destination.cluster());
        if shares.is_empty() {
            return self.pool.divide(self.localities, |one| is_member(one).then_some(one.share)).0;
        }
        let (mut sound, mut others, mut rest) = (Vec::new(), Vec::new(), WHOLE.saturating_sub(shares.values().sum()));
        for (exporter, share) in &shares {
            let mut levels = Vec::new();
            let unserved = self.pool.fill_levels(&mut levels, *share, |one| one.destination.cluster() == *exporter);
            rest += unserved;
            if unserved == 0 { &mut sound } else { &mut others }.append(&mut levels);
        }
        let states_none = |one: &Candidate| is_member(one) && !shares.contains_key(&one.destination.cluster());
        let remainder = if rest > 0 { self.pool.fill_levels(&mut others, rest, states_none) } else { 0 };
        let served: u32 = sound.iter().map(|level| level.share).sum();
        scale(&mut sound, served + remainder);
        sound.append(&mut others);
        scale(&mut sound, WHOLE);
        sound
    }
}

/// Subtracts `bypassing`, the per mille of requests that reach local instances directly, from the local levels' share.
fn deduct_local(levels: &mut [Priority], mut bypassing: u32) {
    let is_local = |level: &&mut Priority| level.destinations.iter().all(|one| one.cluster().is_none());
    for level in levels.iter_mut().filter(is_local) {
        let deducted = level.share.min(bypassing);
        (level.share, bypassing) = (level.share - deducted, bypassing - deducted);
    }
    scale(levels, WHOLE);
}

#[cfg(test)]
mod tests;
