//! The choice among the destinations of one priority level.

use std::hash::Hash;
use std::sync::Arc;

use isthmus_decision::comparison::Group;
use isthmus_decision::plan::Upstream;
use isthmus_model::rules::traffic::Warmup;
use isthmus_model::service::affinity::weighted_score;
use tokio::time::Instant;

use super::load::UpstreamState;
use crate::comparisons::SharedComparison;

/// The destinations of a level.
#[derive(Debug)]
pub(super) struct Candidates {
    pub(super) members: Vec<Candidate>,
    /// The cumulative weights of the members.
    ends: Vec<u64>,
}

/// A destination that may be chosen.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) upstream: Arc<Upstream>,
    pub(super) weight: u32,
    pub(super) target: Arc<UpstreamState>,
    /// The state of the destination's gateway, if that serves other destinations too.
    pub(super) gateway: Option<Arc<UpstreamState>>,
    /// The destination's cluster, if its results are compared with other clusters' results.
    pub(super) group: Option<Arc<ComparedGroup>>,
}

/// A plan's destinations in one cluster, whose results are compared with other clusters' results.
#[derive(Debug)]
pub(super) struct ComparedGroup {
    pub(super) comparison: Arc<SharedComparison>,
    pub(super) name: Group,
    pub(super) targets: Vec<Arc<UpstreamState>>,
}

impl ComparedGroup {
    /// Whether one more destination may be ejected for errors. At most half of the cluster's destinations are ejected,
    /// rounded up, and never the last one.
    pub(super) fn has_room_for_ejection(&self) -> bool {
        let ejected =
            self.targets.iter().filter(|target| target.ejected_until().is_some() || target.is_on_trial()).count();
        2 * ejected < self.targets.len() && ejected + 1 < self.targets.len()
    }
}

impl Candidate {
    /// Whether outlier detection admits a request now. May start a trial.
    pub(super) fn admits(&self, now: Instant) -> bool {
        self.gateway.as_ref().is_none_or(|gateway| gateway.try_admit(now)) && self.target.try_admit(now)
    }

    /// Whether this is the better choice by load and latency.
    pub(super) fn is_cheaper_than(&self, other: &Self, now: Instant) -> bool {
        let own_cost = self.target.cost(self.weight, now);
        let other_cost = other.target.cost(other.weight, now);
        own_cost.is_below(&other_cost)
    }

    /// Whether this wins against `other`. The one with the smaller share of its normal traffic first forfeits at
    /// random, as often as the ratio of their shares says.
    fn wins_against(&self, other: &Self, random: u64, warmup: &Warmup, now: Instant) -> bool {
        let other_share = other.target.share_permille(warmup, now);
        let own_share = self.target.share_permille(warmup, now);

        let draw = random.wrapping_mul(0x9E37_79B9) >> 16 & 0xFFFF;
        let smaller_forfeits = draw * own_share.max(other_share) >= own_share.min(other_share) << 16;
        if smaller_forfeits { own_share > other_share } else { self.is_cheaper_than(other, now) }
    }

    /// Returns the score for `client` in weighted rendezvous hashing: each candidate gets clients in proportion to its
    /// weight.
    pub(super) fn affinity_score(&self, client: impl Hash) -> f64 {
        weighted_score(self.target.key.affinity_score(client), self.weight.max(1).into())
    }
}

impl Candidates {
    pub(super) fn new(members: Vec<Candidate>) -> Self {
        let mut ends = Vec::with_capacity(members.len());
        let mut total_weight = 0;
        for member in &members {
            total_weight += u64::from(member.weight.max(1));
            ends.push(total_weight);
        }
        Self { members, ends }
    }

    /// Returns the member whose range of the cumulative weights contains `point`.
    fn member_at(&self, point: u64) -> usize {
        self.ends.partition_point(|end| *end <= point)
    }

    /// Samples two members by weight, which are distinct if there are at least two.
    fn sample_two(&self, random: u64) -> (usize, usize) {
        let total_weight = self.ends.last().copied().unwrap_or(0);
        let first = self.member_at(point_below(total_weight, random));

        let first_start = first.checked_sub(1).map_or(0, |before| self.ends[before]);
        let first_weight = self.ends[first] - first_start;
        if first_weight == total_weight {
            return (first, first);
        }

        // The second point skips the range of the first member.
        let mut point = point_below(total_weight - first_weight, random >> 16);
        if point >= first_start {
            point += first_weight;
        }
        (first, self.member_at(point))
    }

    /// Chooses by the power of two choices: the cheaper of two samples that `fits`, else the first member that does. An
    /// upstream that is in slow start, or fails calls, is skipped at random, less often as its share grows.
    pub(super) fn pick_of_two(
        &self,
        random: u64,
        warmup: &Warmup,
        now: Instant,
        fits: impl Fn(&Candidate) -> bool,
    ) -> Option<usize> {
        let count = self.members.len();
        if count == 0 {
            return None;
        }

        let (first, second) = self.sample_two(random);
        let second_is_better = self.members[second].wins_against(&self.members[first], random, warmup, now);
        let pair = if second_is_better { [second, first] } else { [first, second] };
        let mut in_order = pair.into_iter().chain(0..count);
        in_order.find(|index| fits(&self.members[*index]))
    }
}

/// Scales the low 16 bits of `random` to a point in `0..limit`.
fn point_below(limit: u64, random: u64) -> u64 {
    let point = (u128::from(random & 0xFFFF) * u128::from(limit)) >> 16;
    u64::try_from(point).unwrap_or(0)
}
