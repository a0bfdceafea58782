//! Chooses the peers that a gateway watches over a health stream. Its hubs report the health of all other peers.
//!
//! | the peer | heartbeats |
//! | --- | --- |
//! | is in the same cluster, or both are voters | fast |
//! | is in a cluster that is called, or is next for failover | fast |
//! | uses federation-wide rate limits, as this gateway does | fast |
//! | is a hub of this gateway | slow, but fast while a call may depend on it |
//! | uses this gateway as a hub or relay, or either is the Raft leader | slow |
//! | is connected to no hub, or no hub relays | slow, for a few peers at a time |
//!
//! All gateways pick their hubs from the same ordered list, so any two gateways share a hub, and hubs need no protocol
//! among themselves. If a member cannot use the first hubs of the list, its first working hub becomes a *rendezvous*
//! hub, which all other members then use as well.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::paths::ATTACHMENTS_MAX;
use crate::health::{PeerHealth, Reach, WatchTerms};
use crate::name::ClusterName;
use crate::name::locality::Proximity;
use crate::registry::node::NodeId;
use crate::registry::token::ClusterRole;

/// The target number of working hubs per gateway.
const HUBS_TARGET: usize = 2;

/// The most rendezvous hubs (first hubs of other members) that a gateway uses. The limit is needed because any member
/// can nominate such a hub.
const RENDEZVOUS_HUBS_MAX: usize = 5;

/// The most gateways of called clusters that are watched with fast heartbeats. Failures of further gateways are
/// detected through their sessions.
const FAST_WATCHES_MAX: usize = 64;

/// Limits on fallback watches of gateways that no hub reports, so that losing all hubs does not create a full mesh. In
/// order: gateways that are up or pending, gateways whose first response is pending, and gateways that are down.
const FALLBACK_WATCHES_MAX: usize = 16;
const FALLBACK_WATCHES_PENDING_MAX: usize = 4;
const FALLBACK_WATCHES_DOWN_MAX: usize = 4;

/// How completely the hubs' reports cover a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HubCoverage {
    /// The hubs provide a valid summary of the gateway and a path to it, or may do so soon.
    Sufficient,
    /// A hub is connected to the gateway, but a valid summary or a path is missing.
    Insufficient,
    /// No hub is connected to the gateway.
    Missing,
}

/// A gateway of the federation, as seen by the local gateway.
#[derive(Clone, Debug)]
pub struct WatchCandidate<'a> {
    /// The member's node id.
    pub id: NodeId,
    /// The member's cluster.
    pub cluster: &'a ClusterName,
    /// The role of the member's cluster.
    pub role: ClusterRole,
    /// The member's proximity to the local gateway.
    pub proximity: Proximity,
    /// Whether the member is a Raft voter.
    pub is_voter: bool,
    /// Whether it keeps refusing the local gateway's pre-votes. No election then depends on the link between them.
    pub refuses_votes: bool,
    /// The member's last known health.
    pub health: &'a PeerHealth,
    /// How completely the hubs' reports cover the member.
    pub hub_coverage: HubCoverage,
    /// Whether any gateway could dial the member when it was last connected.
    pub is_dialable: Option<bool>,
    /// Whether all of the local gateway's probes of the member fail.
    pub all_probes_failed: bool,
    /// The member's watch on the local gateway, if any.
    pub inbound_watch: Option<WatchTerms>,
    /// Whether the member has attached itself to the local gateway.
    pub is_attached: bool,
    /// Whether the member was in the previous set of watches.
    pub was_watched: bool,
}

impl WatchCandidate<'_> {
    fn is_rendezvous(&self) -> bool {
        self.health.activity.is_some_and(|activity| activity.is_rendezvous)
    }

    /// Whether the member may act as a relay. That is assumed until it has reported.
    fn may_relay(&self) -> bool {
        self.health.links.as_ref().is_none_or(|links| links.is_relay)
    }
}

/// The inputs for choosing the gateways to watch.
pub struct WatchInputs<'a> {
    /// The local gateway.
    pub own: &'a WatchCandidate<'a>,
    /// All other gateways.
    pub others: &'a [WatchCandidate<'a>],
    /// The registry's leader.
    pub leader: Option<NodeId>,
    /// The needs of the local gateway's data planes.
    pub demand: &'a WatchDemand,
    /// Whether some member cannot dial the local gateway.
    pub needs_dial_back: bool,
    /// Whether another gateway of the local cluster has just become unreachable. The cause may be the local gateway's
    /// own network.
    pub has_lost_sibling: bool,
}

/// The needs of a gateway's data planes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchDemand {
    /// The clusters that the data planes call, or would fail over to next.
    pub clusters: BTreeSet<ClusterName>,
    /// Whether the data planes use a federation-wide rate limit.
    pub uses_limits: bool,
}

impl WatchInputs<'_> {
    /// Returns the gateways to watch.
    #[must_use]
    pub fn choose_watches(&self) -> BTreeMap<NodeId, WatchTerms> {
        let (hubs, first_hub) = self.choose_hubs();
        let is_alert = self.needs_fast_hub_watch(&hubs);
        let is_called = |other: &WatchCandidate<'_>| self.demand.clusters.contains(other.cluster);
        let close: BTreeSet<NodeId> =
            self.others.iter().filter(|other| is_called(other)).map(|other| other.id).take(FAST_WATCHES_MAX).collect();
        let watch = |other: &WatchCandidate<'_>| {
            let is_peer = self.is_sibling(other) || (self.own.is_voter && other.is_voter && !other.refuses_votes);
            let is_hub = is_peer || hubs.contains(&other.id);
            let is_calling = close.contains(&other.id);
            let is_close = is_peer || is_calling || (is_hub && is_alert) || self.shares_rate_limits(other);
            let is_wanted = is_close
                || is_hub
                || is_called(other)
                || other.is_attached
                || other.inbound_watch.is_some_and(|watch| watch.is_hub || other.health.reach == Reach::Down)
                || self.leader.is_some_and(|leader| leader == other.id || leader == self.own.id)
                || other.hub_coverage == HubCoverage::Insufficient;
            // Also use fast heartbeats for the leader, because rate limit shares depend on the quorum, and after losing
            // a sibling, to learn whether any other gateway still responds.
            let is_urgent =
                is_close || self.has_lost_sibling || (self.demand.uses_limits && self.leader == Some(other.id));
            // A gateway of another founding sends no heartbeats, so urgency would only add probes and pings.
            let is_fast = is_urgent && !other.health.is_foreign;
            is_wanted.then_some((
                other.id,
                WatchTerms { is_fast, is_calling, is_hub, is_first_hub: first_hub == Some(other.id) },
            ))
        };
        let mut watches: BTreeMap<NodeId, WatchTerms> = self.others.iter().filter_map(watch).collect();
        // Without a relay, watch other members directly: a member that cannot dial this gateway needs a dial-back, and
        // can report that only on a health stream.
        let has_relay = self.others.iter().chain([self.own]).any(|one| hubs.contains(&one.id) && one.may_relay());
        let unheard = self.others.iter().filter(|other| {
            (other.hub_coverage == HubCoverage::Missing || !has_relay) && !watches.contains_key(&other.id)
        });
        let asked = fallback_watches(unheard.collect());
        watches.extend(asked.into_iter().map(|id| (id, WatchTerms::default())));
        watches
    }

    /// Whether calls or votes reach this gateway through its relays.
    #[must_use]
    pub fn depends_on_relays(&self) -> bool {
        let calls = |other: &WatchCandidate<'_>| {
            !self.is_sibling(other) && other.inbound_watch.is_some_and(|watch| watch.is_calling)
        };
        self.needs_dial_back && (self.takes_part_in_elections() || self.others.iter().any(calls))
    }

    /// Whether the local gateway is a voter, unless other voters refuse it and all the rest are down.
    fn takes_part_in_elections(&self) -> bool {
        let voters = || self.others.iter().filter(|other| other.is_voter);
        let is_shut_out = voters().any(|voter| voter.refuses_votes)
            && voters().all(|voter| voter.refuses_votes || voter.health.reach == Reach::Down);
        self.own.is_voter && !is_shut_out
    }

    fn is_sibling(&self, other: &WatchCandidate<'_>) -> bool {
        other.cluster == self.own.cluster
    }

    fn shares_rate_limits(&self, other: &WatchCandidate<'_>) -> bool {
        let may_use = other.health.activity.is_some_and(|activity| activity.uses_limits);
        self.demand.uses_limits && may_use && other.role != ClusterRole::Untrusted
    }

    /// Whether a hub's failure or recovery must be detected immediately.
    fn needs_fast_hub_watch(&self, hubs: &BTreeSet<NodeId>) -> bool {
        self.depends_on_relays()
            || self.others.iter().any(|other| other.all_probes_failed && self.demand.clusters.contains(other.cluster))
            || !self.others.iter().any(|other| hubs.contains(&other.id) && other.health.has_health_stream())
    }

    /// The gateways that can be hubs, in the order that all members share.
    fn hub_candidates(&self) -> Vec<&WatchCandidate<'_>> {
        let is_able = |member: &&WatchCandidate<'_>| {
            member.is_voter
                || (member.role != ClusterRole::Untrusted && member.is_dialable.unwrap_or(member.role.may_vote()))
        };
        let mut all: Vec<_> = self.others.iter().chain([self.own]).filter(is_able).collect();
        all.sort_by_key(|member| (!member.is_voter, !member.role.may_vote(), member.id));
        all.truncate(ATTACHMENTS_MAX);
        all
    }

    fn works_as_hub(&self, member: &WatchCandidate<'_>) -> bool {
        let relays = member.may_relay();
        let is_enough = match self.needs_dial_back {
            true => relays && !self.is_sibling(member),
            false => relays || !member.is_voter,
        };
        is_enough && member.health.reach != Reach::Down && !member.all_probes_failed
    }

    /// Returns the hubs to watch, including preferred hubs that currently fail, and the first working hub.
    fn choose_hubs(&self) -> (BTreeSet<NodeId>, Option<NodeId>) {
        let candidates = self.hub_candidates();
        let mut hubs = BTreeSet::new();
        let mut working = Vec::<&WatchCandidate<'_>>::new();
        let misses_rendezvous = candidates.iter().any(|one| {
            one.role.may_vote() && one.all_probes_failed && one.health.has_health_stream() && one.is_rendezvous()
        });
        for allows_siblings in [false, true] {
            for candidate in &candidates {
                // Use a guest as a hub only as a last resort: it may be on a metered link.
                let is_needed = working.len() < HUBS_TARGET
                    && (candidate.role.may_vote()
                        || (self.needs_dial_back && (working.is_empty() || misses_rendezvous)));
                let is_apart = allows_siblings || working.iter().all(|hub| hub.cluster != candidate.cluster);
                if is_needed && is_apart && hubs.insert(candidate.id) && self.works_as_hub(candidate) {
                    working.push(candidate);
                }
            }
        }
        let voters = || candidates.iter().filter(|candidate| candidate.is_voter && !self.is_sibling(candidate));
        let nearest = voters().min_by_key(|voter| voter.proximity);
        hubs.extend(
            nearest.filter(|near| working.iter().all(|hub| near.proximity < hub.proximity)).map(|near| near.id),
        );
        hubs.extend(candidates.iter().filter(|one| one.is_rendezvous()).map(|one| one.id).take(RENDEZVOUS_HUBS_MAX));
        (hubs, working.first().map(|first| first.id))
    }
}

/// Selects a bounded number of the gateways that no hub reports, to watch them directly.
fn fallback_watches(mut unreported: Vec<&WatchCandidate<'_>>) -> Vec<NodeId> {
    unreported.sort_by_key(|other| (!other.was_watched, Reverse(other.is_dialable), Reverse(other.health.heard_at)));
    let (down, others): (Vec<_>, Vec<_>) = unreported.into_iter().partition(|other| other.health.reach == Reach::Down);
    let (up, untried): (Vec<_>, Vec<_>) = others.into_iter().partition(|other| other.health.has_health_stream());
    let alive = up.into_iter().chain(untried.into_iter().take(FALLBACK_WATCHES_PENDING_MAX)).take(FALLBACK_WATCHES_MAX);
    alive.chain(down.into_iter().take(FALLBACK_WATCHES_DOWN_MAX)).map(|other| other.id).collect()
}

#[cfg(test)]
mod tests;
