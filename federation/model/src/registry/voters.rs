//! Selects the gateways that vote in Raft, as a pure function of the members.
//!
//! There is an odd number of voters, spread over clusters, then regions, then zones, with nearer gateways preferred. A
//! cluster has several only where there would otherwise be fewer than three. Current voters stay as long as they are
//! members and respond, and only one voter is replaced at a time. A voter that stays unresponsive is replaced, so that
//! the registry survives the next loss too.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::name::locality::Locality;
use crate::name::{ClusterName, Label};
use crate::registry::node::{NodeId, NodeRecord};

/// The default maximum number of voters. Five tolerate two failures; more would make every commit wait for more WAN
/// links.
pub const VOTERS_DEFAULT: usize = 5;
/// The largest number of voters that an operator can configure.
pub const VOTERS_MAX: usize = 7;
/// The smallest voter set that survives the loss of a voter.
pub const VOTERS_MIN: usize = 3;

/// A member as the leader sees it.
#[derive(Clone, Debug)]
pub struct VoterCandidate {
    /// The gateway's cluster.
    pub cluster: ClusterName,
    /// The gateway's locality.
    pub locality: Locality,
    /// Whether its cluster is an administrator.
    pub is_administrator: bool,
    /// Whether it is currently a voter.
    pub is_voter: bool,
    /// Whether the gateway may become a voter: its log is nearly up to date, and it responds. An ineligible voter is
    /// kept until there is a replacement.
    pub eligible: bool,
    /// The round-trip time from the leader to the gateway; the maximum duration if unknown.
    pub round_trip: Duration,
}

impl VoterCandidate {
    /// Returns an eligible candidate with a round-trip time of zero.
    #[must_use]
    pub fn from_node(node: &NodeRecord, is_voter: bool) -> Self {
        let cluster = node.cluster.clone();
        let locality = node.locality.clone();
        Self { cluster, locality, is_administrator: false, is_voter, eligible: true, round_trip: Duration::ZERO }
    }
}

/// The voters that the registry should have next: one step towards the best set of at most `voters_max`.
///
/// The result is empty only when no candidate is eligible or already a voter.
#[must_use]
pub fn next_voters(candidates: &BTreeMap<NodeId, VoterCandidate>, voters_max: usize) -> BTreeSet<NodeId> {
    let wanted = best_voters(candidates, voters_max);
    let current: BTreeSet<NodeId> = candidates.iter().filter(|(_, one)| one.is_voter).map(|(id, _)| *id).collect();
    if wanted.len() != current.len() || current.is_empty() {
        return resized_voters(&wanted, &current, candidates);
    }
    // Replace one unwanted voter, preferably an unresponsive one, with the first wanted candidate.
    let mut leaving: Vec<&NodeId> = current.difference(&wanted).collect();
    leaving.sort_by_key(|id| candidates.get(id).is_some_and(|one| one.eligible));
    let moved = |comes: &NodeId, leaves: &NodeId| {
        let next: BTreeSet<NodeId> = current.iter().filter(|id| *id != leaves).chain([comes]).copied().collect();
        // An intermediate voter set must span at least as many clusters as either the current or the target set.
        let spread = |voters| clusters_of(voters, candidates).len();
        let is_spread = spread(&next) >= spread(&current).min(spread(&wanted));
        is_spread.then_some(next)
    };
    let coming = wanted.difference(&current);
    let next = coming.flat_map(|comes| leaving.iter().map(move |leaves| (comes, *leaves)));
    next.into_iter().find_map(|(comes, leaves)| moved(comes, leaves)).unwrap_or(current)
}

/// A voter set of the wanted size. When it grows, the current voters are kept if possible, and replaced in later steps.
fn resized_voters(
    wanted: &BTreeSet<NodeId>,
    current: &BTreeSet<NodeId>,
    candidates: &BTreeMap<NodeId, VoterCandidate>,
) -> BTreeSet<NodeId> {
    if wanted.len() > current.len() && !current.is_empty() {
        let mut next = current.clone();
        for id in wanted.difference(current) {
            let taken = clusters_of(&next, candidates);
            if next.len() < wanted.len() && candidates.get(id).is_some_and(|one| !taken.contains(&one.cluster)) {
                next.insert(*id);
            }
        }
        if next.len() == wanted.len() {
            return next;
        }
    }
    wanted.clone()
}

fn clusters_of<'a>(
    ids: &BTreeSet<NodeId>,
    candidates: &'a BTreeMap<NodeId, VoterCandidate>,
) -> BTreeSet<&'a ClusterName> {
    ids.iter().filter_map(|id| candidates.get(id)).map(|one| &one.cluster).collect()
}

/// The best set of voters.
fn best_voters(candidates: &BTreeMap<NodeId, VoterCandidate>, voters_max: usize) -> BTreeSet<NodeId> {
    // Ineligible learners are excluded. An unresponsive voter stays a candidate in case there is no replacement.
    let mut waiting: Vec<(&NodeId, &VoterCandidate)> =
        candidates.iter().filter(|(_, one)| one.eligible || one.is_voter).collect();
    let clusters: BTreeSet<&ClusterName> = waiting.iter().map(|(_, one)| &one.cluster).collect();
    let with_siblings = waiting.len().min(VOTERS_MIN);
    let voter_count = largest_odd(clusters.len().max(with_siblings).min(voters_max));
    let may_share = voter_count <= with_siblings;
    let mut chosen = VoterSet::default();
    while chosen.members.len() < voter_count {
        // Prefer responsive gateways of the cluster with the fewest voters; then current voters; then the region, and
        // the zone in it, with the fewest voters; then the nearest, and the oldest member.
        let best = waiting
            .iter()
            .enumerate()
            .filter(|(_, (_, one))| may_share || chosen.count_in_cluster(&one.cluster) == 0)
            .min_by_key(|(_, (id, one))| {
                let spread = (chosen.count_in_region(&one.locality), chosen.count_in_zone(&one.locality));
                // If one cluster must hold the majority, prefer an administrator: a single takeover then recovers from
                // losing both the quorum and the administrator.
                let siblings = chosen.count_in_cluster(&one.cluster);
                (
                    !one.eligible,
                    siblings,
                    siblings > 0 && !one.is_administrator,
                    !one.is_voter,
                    spread,
                    one.round_trip,
                    **id,
                )
            });
        let Some((index, _)) = best else { break };
        let (id, one) = waiting.swap_remove(index);
        chosen.add_voter(*id, one);
    }
    chosen.members
}

/// Whether more than half of `voters` satisfy `predicate`.
pub fn is_majority(voters: &BTreeSet<NodeId>, predicate: impl Fn(&NodeId) -> bool) -> bool {
    voters.iter().filter(|voter| predicate(voter)).count() > voters.len() / 2
}

fn largest_odd(count: usize) -> usize {
    if count == 0 { 0 } else { count - (count + 1) % 2 }
}

#[derive(Default)]
struct VoterSet<'a> {
    members: BTreeSet<NodeId>,
    clusters: BTreeMap<&'a ClusterName, usize>,
    regions: BTreeMap<&'a Label, usize>,
    zones: BTreeMap<&'a Locality, usize>,
}

impl<'a> VoterSet<'a> {
    fn count_in_cluster(&self, cluster: &ClusterName) -> usize {
        self.clusters.get(cluster).copied().unwrap_or(0)
    }

    fn count_in_region(&self, locality: &Locality) -> usize {
        self.regions.get(&locality.region).copied().unwrap_or(0)
    }

    fn count_in_zone(&self, locality: &Locality) -> usize {
        self.zones.get(locality).copied().unwrap_or(0)
    }

    fn add_voter(&mut self, id: NodeId, candidate: &'a VoterCandidate) {
        self.members.insert(id);
        *self.clusters.entry(&candidate.cluster).or_default() += 1;
        *self.regions.entry(&candidate.locality.region).or_default() += 1;
        *self.zones.entry(&candidate.locality).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn candidate(cluster: u8, locality: &str, is_voter: bool, eligible: bool) -> VoterCandidate {
        VoterCandidate {
            cluster: format!("c{cluster}").parse().expect("a cluster name"),
            locality: locality.parse().expect("a locality"),
            is_administrator: false,
            is_voter,
            eligible,
            round_trip: Duration::ZERO,
        }
    }

    fn plan_of(candidates: &[(NodeId, VoterCandidate)]) -> Vec<NodeId> {
        next_voters(&candidates.iter().cloned().collect(), VOTERS_DEFAULT).into_iter().collect()
    }

    #[test]
    fn two_clusters_have_one_voter_and_three_have_three() {
        let mut candidates = vec![(1, candidate(1, "r1", true, true)), (2, candidate(2, "r2", false, true))];
        assert_eq!(plan_of(&candidates), [1]);
        candidates.push((3, candidate(3, "r3", false, true)));
        assert_eq!(plan_of(&candidates), [1, 2, 3]);
    }

    #[test]
    fn a_new_voter_is_chosen_by_region_then_zone_then_distance() {
        let sits = (1, candidate(1, "r1/a", true, true));
        let same = |id: NodeId, cluster| (id, candidate(cluster, "r1/a", false, true));
        let zone = (3, candidate(3, "r1/b", false, true));
        let region = (4, candidate(4, "r2/a", false, true));
        assert_eq!(plan_of(&[sits.clone(), same(2, 2), zone.clone(), region]), [1, 3, 4]);
        assert_eq!(plan_of(&[sits.clone(), same(2, 2), same(5, 5), zone.clone()]), [1, 2, 3]);
        let mut far = same(2, 2);
        let near = same(5, 5);
        far.1.round_trip = Duration::from_millis(90);
        assert_eq!(plan_of(&[sits, far, near, zone]), [1, 3, 5]);
    }

    #[test]
    fn unresponsive_voter_is_replaced_if_a_candidate_is_eligible() {
        let voters = |eligible| {
            vec![
                (1, candidate(1, "r1", true, true)),
                (2, candidate(2, "r2", true, eligible)),
                (3, candidate(3, "r3", true, true)),
            ]
        };
        assert_eq!(plan_of(&voters(false)), [1, 2, 3], "there is no replacement");
        let with = |eligible, other: VoterCandidate| [voters(eligible), vec![(4, other)]].concat();
        assert_eq!(plan_of(&with(true, candidate(4, "r4", false, true))), [1, 2, 3]);
        assert_eq!(plan_of(&with(false, candidate(4, "r4", false, true))), [1, 3, 4]);
        assert_eq!(
            plan_of(&with(false, candidate(4, "r4", false, false))),
            [1, 2, 3],
            "the replacement is not eligible"
        );
        assert_eq!(plan_of(&with(false, candidate(2, "r2", false, true))), [1, 3, 4], "its cluster's other gateway");
        assert_eq!(
            plan_of(&with(false, candidate(1, "r1", false, true))),
            [1, 3, 4],
            "a sibling, if there is no other"
        );
    }

    #[test]
    fn the_configured_maximum_limits_the_voters() {
        let candidates: BTreeMap<NodeId, VoterCandidate> =
            (1..9_u8).map(|id| (u64::from(id), candidate(id, "r1", id == 1, true))).collect();
        for (voters_max, voters) in [(1, 1), (2, 1), (3, 3), (5, 5), (7, 7), (8, 7)] {
            assert_eq!(next_voters(&candidates, voters_max).len(), voters, "{voters_max}");
        }
    }

    fn any_candidates() -> impl Strategy<Value = BTreeMap<NodeId, VoterCandidate>> {
        let one = (0..12_u8, 0..4_u8, 0..3_u8, prop::bool::weighted(0.2), prop::bool::weighted(0.8), 0..4_u64);
        prop::collection::btree_map(1..40_u64, one, 1..30).prop_map(|members| {
            let mut taken = BTreeSet::new();
            let candidate = |(id, (cluster, region, zone, is_voter, eligible, far)): (NodeId, _)| {
                let one =
                    candidate(cluster, &format!("r{region}/z{zone}"), is_voter && taken.insert(cluster), eligible);
                (id, VoterCandidate { round_trip: Duration::from_millis(far), ..one })
            };
            members.into_iter().map(candidate).collect()
        })
    }

    fn voters_of(candidates: &BTreeMap<NodeId, VoterCandidate>) -> BTreeSet<NodeId> {
        candidates.iter().filter(|(_, one)| one.is_voter).map(|(id, _)| *id).collect()
    }

    fn with_voters(
        candidates: &BTreeMap<NodeId, VoterCandidate>,
        voters: &BTreeSet<NodeId>,
    ) -> BTreeMap<NodeId, VoterCandidate> {
        let mark = |(id, one): (&NodeId, &VoterCandidate)| {
            (*id, VoterCandidate { is_voter: voters.contains(id), ..one.clone() })
        };
        candidates.iter().map(mark).collect()
    }

    proptest! {
        #[test]
        fn next_voter_set_has_odd_size_and_siblings_only_up_to_three(candidates in any_candidates(), voters_max in 1..9_usize) {
            let eligible = candidates.values().any(|one| one.eligible || one.is_voter);
            let voters = next_voters(&candidates, voters_max);
            prop_assert_eq!(voters.is_empty(), !eligible);
            prop_assert!(voters.is_empty() || voters.len() % 2 == 1);
            prop_assert!(voters.len() <= voters_max);
            prop_assert!(voters.len() <= VOTERS_MIN || clusters_of(&voters, &candidates).len() == voters.len());
            for id in voters.difference(&voters_of(&candidates)) {
                prop_assert!(candidates[id].eligible, "a new voter must be eligible");
            }
        }

        #[test]
        fn steps_replace_one_voter_at_a_time_and_converge(candidates in any_candidates(), voters_max in 1..8_usize) {
            let mut current = candidates;
            let mut steps = 0;
            loop {
                let before = voters_of(&current);
                let after = next_voters(&current, voters_max);
                if after == before || after.is_empty() {
                    break;
                }
                if after.len() == before.len() {
                    prop_assert_eq!(after.difference(&before).count(), 1);
                }
                current = with_voters(&current, &after);
                steps += 1;
                prop_assert!(steps <= 16, "the voter set does not converge");
            }
            // Once the plan has converged, no unresponsive voter remains that could be replaced.
            let voters = voters_of(&current);
            let clusters = clusters_of(&voters, &current);
            let spare = current.values().any(|one| one.eligible && !one.is_voter && !clusters.contains(&one.cluster));
            let silent = voters.iter().any(|id| !current[id].eligible);
            prop_assert!(!(spare && silent));
        }
    }
}
