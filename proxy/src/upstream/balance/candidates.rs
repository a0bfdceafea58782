//! The choice among the destinations of one priority level.

use std::hash::Hash;
use std::sync::Arc;

use isthmus_model::decision::affinity::weighted_score;
use isthmus_model::decision::comparison::Group;
use isthmus_model::decision::plan::Upstream;
use isthmus_model::rules::traffic::Warmup;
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
        let out = self.targets.iter().filter(|target| target.ejected_until().is_some() || target.is_on_trial()).count();
        2 * out < self.targets.len() && out + 1 < self.targets.len()
    }
}

impl Candidate {
    /// Whether outlier detection admits a request now. May start a trial.
    pub(super) fn admits(&self, now: Instant) -> bool {
        self.gateway.as_ref().is_none_or(|gateway| gateway.try_admit(now)) && self.target.try_admit(now)
    }

    /// Returns the score for `client` in weighted rendezvous hashing: each candidate gets clients in proportion to its
    /// weight.
    pub(super) fn affinity_score(&self, client: impl Hash) -> f64 {
        weighted_score(self.target.key.affinity_score(client), self.weight.max(1).into())
    }
}

impl Candidates {
    pub(super) fn new(members: Vec<Candidate>) -> Self {
        let ends = members.iter().scan(0, |end, member: &Candidate| {
            *end += u64::from(member.weight.max(1));
            Some(*end)
        });
        Self { ends: ends.collect(), members }
    }

    /// Samples two members by weight, which are distinct if there are at least two.
    fn sample_two(&self, random: u64) -> (usize, usize) {
        // The low 16 bits select the point.
        let point =
            |random: u64, of: u64| u64::try_from((u128::from(random & 0xFFFF) * u128::from(of)) >> 16).unwrap_or(0);
        let member = |point: u64| self.ends.partition_point(|end| *end <= point);
        let whole = self.ends.last().copied().unwrap_or(0);
        let first = member(point(random, whole));
        let start = first.checked_sub(1).map_or(0, |before| self.ends[before]);
        let end = self.ends[first];
        let others = whole - (end - start);
        if others == 0 {
            return (first, first);
        }
        let second = point(random >> 16, others);
        (first, member(if second < start { second } else { second + end - start }))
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
        let a = &self.members[first];
        let b = &self.members[second];
        let share_a = a.target.share_permille(warmup, now);
        let share_b = b.target.share_permille(warmup, now);
        let second_is_better = if share_a == share_b {
            b.target.cost(b.weight, now).is_below(&a.target.cost(a.weight, now))
        } else {
            let chance = random.wrapping_mul(0x9E37_79B9) >> 16 & 0xFFFF;
            let (newer, share, other) =
                if share_a < share_b { (true, share_a, share_b) } else { (false, share_b, share_a) };
            let stands_back = chance * other >= share << 16;
            if stands_back { newer } else { b.target.cost(b.weight, now).is_below(&a.target.cost(a.weight, now)) }
        };
        let pair = if second_is_better { [second, first] } else { [first, second] };
        let mut in_order = pair.into_iter().chain(0..count);
        in_order.find(|index| fits(&self.members[*index]))
    }
}
