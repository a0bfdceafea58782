//! The choice of an instance by load. Every such choice is made by [`Candidates::least_loaded`].

use std::hash::Hash;
use std::sync::Arc;
use std::time::Instant;

use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::service::affinity::weighted_score;
use isthmus_model::view::Balancing;

use super::comparisons::ComparedGroup;
use crate::endpoint::{EndpointHandle, EndpointTable};
use crate::mechanisms::Mechanism;
use crate::plan::{Upstream, UpstreamKey};

/// The port of a service that a destination serves, with the rules that apply to it.
#[derive(Clone, Debug)]
pub(super) struct PortPolicy {
    pub(super) port: u16,
    pub(super) balancing: Balancing,
    pub(super) traffic: Arc<TrafficPolicy>,
}

/// A destination that may be chosen.
#[derive(Debug)]
pub(super) struct Candidate {
    pub(super) upstream: Upstream,
    pub(super) policy: PortPolicy,
    pub(super) weight: u32,
    pub(super) endpoint: EndpointHandle,
    /// The destination's gateway, if that serves other destinations too.
    pub(super) gateway: Option<EndpointHandle>,
    /// The destination's cluster, if its results are compared with other clusters' results.
    pub(super) group: Option<Arc<ComparedGroup>>,
}

impl Candidate {
    pub(super) fn new(upstream: &Upstream, policy: &PortPolicy, endpoints: &mut EndpointTable, now: Instant) -> Self {
        let key = upstream.key(policy.port);
        let gateway = key.gateway_key().map(|gateway| endpoints.get_or_insert(gateway, now, false));
        if let Some(gateway) = &gateway {
            endpoints[gateway].is_gateway = true;
        }

        let endpoint = endpoints.get_or_insert(key, now, false);
        Self {
            upstream: upstream.clone(),
            policy: policy.clone(),
            weight: upstream.weight(),
            endpoint,
            gateway,
            group: None,
        }
    }

    pub(super) fn key(&self) -> &UpstreamKey {
        self.endpoint.key()
    }

    /// Whether outlier detection admits a request now. May start a trial.
    pub(super) fn admits(&self, endpoints: &mut EndpointTable, now: Instant) -> bool {
        self.gateway.as_ref().is_none_or(|gateway| endpoints[gateway].outlier.try_admit(now))
            && endpoints[&self.endpoint].outlier.try_admit(now)
    }

    /// Lets the next call test the ejected destination's recovery, because this one goes elsewhere.
    pub(super) fn release_trial(&self, endpoints: &mut EndpointTable, now: Instant) {
        for endpoint in self.gateway.iter().chain([&self.endpoint]) {
            endpoints[endpoint].outlier.pass_trial_on(now);
        }
    }

    /// Whether this wins against `other`. The one with the smaller share of its normal traffic first forfeits at
    /// random, as often as the ratio of their shares says. Otherwise load and latency decide.
    fn wins_against(&self, other: &Self, endpoints: &mut EndpointTable, random: u64, now: Instant) -> bool {
        let warmup = &self.policy.traffic.warmup;
        let other_share = endpoints[&other.endpoint].share_permille(warmup, now);
        let own_share = endpoints[&self.endpoint].share_permille(warmup, now);

        let draw = random.wrapping_mul(0x9E37_79B9) >> 16 & 0xFFFF;
        let smaller_forfeits = draw * own_share.max(other_share) >= own_share.min(other_share) << 16;
        if smaller_forfeits {
            return own_share > other_share;
        }

        let own_cost = endpoints[&self.endpoint].cost(self.weight, now);
        let other_cost = endpoints[&other.endpoint].cost(other.weight, now);
        own_cost.is_below(&other_cost) && Mechanism::LeastLoad.is_on()
    }

    /// Returns the score for `client` in weighted rendezvous hashing: each candidate gets clients in proportion to its
    /// weight.
    pub(super) fn affinity_score(&self, client: impl Hash) -> f64 {
        weighted_score(self.key().affinity_score(client), self.weight.max(1).into())
    }
}

/// The destinations of a level, or a part of them.
#[derive(Debug)]
pub(super) struct Candidates {
    pub(super) members: Vec<Arc<Candidate>>,
    /// The cumulative weights of the members.
    ends: Vec<u64>,
}

impl Candidates {
    pub(super) fn new(members: Vec<Arc<Candidate>>) -> Self {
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
    fn sample_two(&self, random: u64) -> Option<(usize, usize)> {
        let total_weight = *self.ends.last()?;
        let first = self.member_at(point_below(total_weight, random));

        let first_start = first.checked_sub(1).map_or(0, |before| self.ends[before]);
        let first_weight = self.ends[first] - first_start;
        if first_weight == total_weight {
            return Some((first, first));
        }

        // The second point skips the range of the first member.
        let mut point = point_below(total_weight - first_weight, random >> 16);
        if point >= first_start {
            point += first_weight;
        }
        Some((first, self.member_at(point)))
    }

    /// Chooses by the power of two choices: the better of two samples, else the first other member. It must fit, and
    /// outlier detection must admit the call.
    pub(super) fn least_loaded(
        &self,
        endpoints: &mut EndpointTable,
        random: u64,
        now: Instant,
        fits: impl Fn(&Candidate, &EndpointTable) -> bool,
    ) -> Option<&Arc<Candidate>> {
        let (first, second) = self.sample_two(random)?;
        let second_is_better =
            first != second && self.members[second].wins_against(&self.members[first], endpoints, random, now);
        let pair = if second_is_better { [second, first] } else { [first, second] };

        let mut in_order = pair.into_iter().chain(0..self.members.len()).map(|index| &self.members[index]);
        in_order.find(|member| fits(member, endpoints) && member.admits(endpoints, now))
    }
}

/// Scales the low 16 bits of `random` to a point in `0..limit`.
fn point_below(limit: u64, random: u64) -> u64 {
    let point = (u128::from(random & 0xFFFF) * u128::from(limit)) >> 16;
    u64::try_from(point).unwrap_or(0)
}
