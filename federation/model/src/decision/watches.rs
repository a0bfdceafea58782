//! Chooses the gateways that one gateway watches. It learns about all others from its hubs.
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
//! All gateways take their hubs from one order, so any two share one, and hubs need no protocol among themselves. A
//! member that cannot use the first hubs makes its own a *rendezvous*, which all others then take as well.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::paths::ATTACHMENTS_MAX;
use super::plan::plan;
use crate::health::{PeerHealth, Reach, Watch};
use crate::name::ClusterName;
use crate::name::locality::Proximity;
use crate::registry::node::NodeId;
use crate::registry::token::ClusterRole;
use crate::service::Capacity;
use crate::view::{RemoteBackend, Service};

/// The working hubs that a gateway wants.
const HUBS: usize = 2;

/// The most first hubs of other members that a gateway takes. Any member can name one.
const RENDEZVOUS_MAX: usize = 5;

/// The most called gateways that are watched closely. The failure of a further one shows in its sessions.
const CLOSE_MAX: usize = 64;

/// The most gateways that are watched because no hub hears them: those that answer or may, those among them whose first answer
/// is awaited, and those that are down. The loss of all hubs must not start a full mesh.
const ASKED_MAX: usize = 16;
const ASKED_AT_ONCE: usize = 4;
const ASKED_DOWN_MAX: usize = 4;

/// The clusters that are watched for a service besides those that answer its calls.
const NEXT_CLUSTERS: usize = 3;

/// The knowledge that hubs give about a gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Hearsay {
    /// There is a valid summary and a path, or there may be soon.
    Sufficient,
    /// A hub hears it, but one of the two is missing.
    Insufficient,
    /// No hub hears it.
    Missing,
}

/// A gateway of the federation, as the one that chooses knows it.
#[derive(Clone, Debug)]
pub struct Member<'a> {
    /// Its id.
    pub id: NodeId,
    /// Its cluster.
    pub cluster: &'a ClusterName,
    /// That cluster's role.
    pub role: ClusterRole,
    /// The distance to it.
    pub proximity: Proximity,
    /// Whether it votes.
    pub votes: bool,
    /// Its last known state.
    pub health: &'a PeerHealth,
    /// The word of the hubs.
    pub hearsay: Hearsay,
    /// Whether any gateway could dial it when it was last heard.
    pub is_dialable: Option<bool>,
    /// Whether the own probes of it fail.
    pub is_undialed: bool,
    /// Its watch of the choosing gateway.
    pub watcher: Option<Watch>,
    /// Whether it has attached itself to that one.
    pub is_attached: bool,
    /// Whether the last choice included it.
    pub was_watched: bool,
}

impl Member<'_> {
    fn is_rendezvous(&self) -> bool {
        self.health.activity.is_some_and(|activity| activity.is_rendezvous)
    }

    /// Version 0.2.0 reports no links.
    fn may_relay(&self) -> bool {
        self.health.links.as_ref().map_or(!self.health.is_outdated(), |links| links.relays)
    }
}

/// The inputs of the choice.
pub struct Situation<'a> {
    /// The gateway that chooses.
    pub own: &'a Member<'a>,
    /// All others.
    pub others: &'a [Member<'a>],
    /// The registry's leader.
    pub leader: Option<NodeId>,
    /// The needs of its data planes.
    pub demand: &'a Demand,
    /// Whether a member cannot dial it.
    pub is_missed: bool,
    /// Whether a sibling has just failed, which may be a fault of its own network.
    pub has_lost_sibling: bool,
}

/// The needs of a gateway's data planes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Demand {
    /// The clusters that they call, or would next.
    pub clusters: BTreeSet<ClusterName>,
    /// Whether they count requests against a rate limit of the federation.
    pub uses_limits: bool,
}

impl Situation<'_> {
    /// Returns the gateways to watch.
    #[must_use]
    pub fn watches(&self) -> BTreeMap<NodeId, Watch> {
        let (hubs, first_hub) = self.hubs();
        let is_alert = self.is_alert(&hubs);
        let is_called = |other: &Member<'_>| self.demand.clusters.contains(other.cluster);
        let close: BTreeSet<NodeId> =
            self.others.iter().filter(|other| is_called(other)).map(|other| other.id).take(CLOSE_MAX).collect();
        let watch = |other: &Member<'_>| {
            let is_peer = self.is_sibling(other) || (self.own.votes && other.votes);
            let (is_hub, is_calling) = (is_peer || hubs.contains(&other.id), close.contains(&other.id));
            let is_close = is_peer || is_calling || (is_hub && is_alert) || self.shares_limits(other);
            let is_wanted = is_close
                || is_hub
                || is_called(other)
                || other.is_attached
                || other.watcher.is_some_and(|watch| watch.is_hub || other.health.reach == Reach::Down)
                || self.leader.is_some_and(|leader| leader == other.id || leader == self.own.id)
                || other.hearsay == Hearsay::Insufficient;
            // Shares of limits depend on the quorum, and the fate of a lost sibling on whether any other gateway answers.
            let is_close =
                is_close || self.has_lost_sibling || (self.demand.uses_limits && self.leader == Some(other.id));
            is_wanted.then_some((
                other.id,
                Watch { is_close, is_calling, is_hub, is_first_hub: first_hub == Some(other.id) },
            ))
        };
        let mut watches: BTreeMap<NodeId, Watch> = self.others.iter().filter_map(watch).collect();
        // Without a relay, a member that cannot dial this one depends on a dial-back, and says so only on a stream.
        let has_relay = self.others.iter().chain([self.own]).any(|one| hubs.contains(&one.id) && one.may_relay());
        let unheard = self
            .others
            .iter()
            .filter(|other| (other.hearsay == Hearsay::Missing || !has_relay) && !watches.contains_key(&other.id));
        let asked = to_ask(unheard.collect());
        watches.extend(asked.into_iter().map(|id| (id, Watch::default())));
        watches
    }

    /// Whether calls or votes reach this gateway through its relays.
    #[must_use]
    pub fn depends_on_relays(&self) -> bool {
        let calls = |other: &Member<'_>| !self.is_sibling(other) && other.watcher.is_some_and(|watch| watch.is_calling);
        self.is_missed && (self.own.votes || self.others.iter().any(calls))
    }

    fn is_sibling(&self, other: &Member<'_>) -> bool {
        other.cluster == self.own.cluster
    }

    fn shares_limits(&self, other: &Member<'_>) -> bool {
        let may_use = other.health.is_outdated() || other.health.activity.is_some_and(|activity| activity.uses_limits);
        self.demand.uses_limits && may_use && other.role != ClusterRole::Untrusted
    }

    /// Whether the loss or the return of a hub has to show at once.
    fn is_alert(&self, hubs: &BTreeSet<NodeId>) -> bool {
        self.depends_on_relays()
            || self.others.iter().any(|other| other.is_undialed && self.demand.clusters.contains(other.cluster))
            || !self.others.iter().any(|other| hubs.contains(&other.id) && other.health.is_heard())
    }

    /// The gateways that can be hubs, in the order that all members share.
    fn candidates(&self) -> Vec<&Member<'_>> {
        let is_able = |member: &&Member<'_>| {
            member.votes
                || (member.role != ClusterRole::Untrusted && member.is_dialable.unwrap_or(member.role.may_vote()))
        };
        let mut all: Vec<_> = self.others.iter().chain([self.own]).filter(is_able).collect();
        all.sort_by_key(|member| (!member.votes, !member.role.may_vote(), member.id));
        all.truncate(ATTACHMENTS_MAX);
        all
    }

    fn works_as_hub(&self, member: &Member<'_>) -> bool {
        let relays = member.may_relay();
        let is_enough = match self.is_missed {
            true => relays && !self.is_sibling(member),
            false => relays || !member.votes,
        };
        is_enough && member.health.reach != Reach::Down && !member.is_undialed
    }

    /// Returns the hubs, with those that fail and would be preferred, and the first that works.
    fn hubs(&self) -> (BTreeSet<NodeId>, Option<NodeId>) {
        let (candidates, mut hubs, mut working) = (self.candidates(), BTreeSet::new(), Vec::<&Member<'_>>::new());
        let misses_rendezvous = candidates
            .iter()
            .any(|one| one.role.may_vote() && one.is_undialed && one.health.is_heard() && one.is_rendezvous());
        for allows_siblings in [false, true] {
            for candidate in &candidates {
                // A guest may be on a line that is paid by the byte.
                let is_needed = working.len() < HUBS
                    && (candidate.role.may_vote() || (self.is_missed && (working.is_empty() || misses_rendezvous)));
                let is_apart = allows_siblings || working.iter().all(|hub| hub.cluster != candidate.cluster);
                if is_needed && is_apart && hubs.insert(candidate.id) && self.works_as_hub(candidate) {
                    working.push(candidate);
                }
            }
        }
        let voters = || candidates.iter().filter(|candidate| candidate.votes && !self.is_sibling(candidate));
        let nearest = voters().min_by_key(|voter| voter.proximity);
        hubs.extend(
            nearest.filter(|near| working.iter().all(|hub| near.proximity < hub.proximity)).map(|near| near.id),
        );
        // Earlier versions cannot name a rendezvous.
        if self.others.iter().any(|other| other.health.is_outdated() && other.health.reach == Reach::Up) {
            hubs.extend(voters().map(|voter| voter.id));
        }
        hubs.extend(candidates.iter().filter(|one| one.is_rendezvous()).map(|one| one.id).take(RENDEZVOUS_MAX));
        (hubs, working.first().map(|first| first.id))
    }
}

/// Chooses among the gateways that no hub hears.
fn to_ask(mut unheard: Vec<&Member<'_>>) -> Vec<NodeId> {
    unheard.sort_by_key(|other| (!other.was_watched, Reverse(other.is_dialable), Reverse(other.health.heard_at)));
    let (down, others): (Vec<_>, Vec<_>) = unheard.into_iter().partition(|other| other.health.reach == Reach::Down);
    let (up, untried): (Vec<_>, Vec<_>) = others.into_iter().partition(|other| other.health.is_heard());
    let alive = up.into_iter().chain(untried.into_iter().take(ASKED_AT_ONCE)).take(ASKED_MAX);
    alive.chain(down.into_iter().take(ASKED_DOWN_MAX)).map(|other| other.id).collect()
}

/// The clusters to watch for a service that is called: the next that would get its calls, and a few whose state is in doubt.
#[must_use]
pub fn clusters_in_line(service: &Service) -> BTreeSet<ClusterName> {
    if service.remotes.len() <= NEXT_CLUSTERS {
        return service.remotes.iter().map(|remote| remote.cluster.name.clone()).collect();
    }
    let is_doubtful =
        |remote: &&RemoteBackend| !remote.cluster.gateways.values().any(|gateway| gateway.reach == Reach::Up);
    let recovered = |remote: &RemoteBackend| {
        let mut remote = RemoteBackend { capacity: Capacity { ready: 1, total: 1 }, ..remote.clone() };
        Arc::make_mut(&mut remote.cluster).gateways.values_mut().for_each(|gateway| gateway.reach = Reach::Up);
        remote
    };
    let doubtful =
        Service { remotes: service.remotes.iter().filter(is_doubtful).map(recovered).collect(), ..service.clone() };
    [service, &doubtful].into_iter().flat_map(first_clusters).collect()
}

fn first_clusters(service: &Service) -> BTreeSet<ClusterName> {
    let mut clusters = BTreeSet::new();
    let levels = service.ports.iter().flat_map(|port| plan(service, port.port, None, |_| true).levels);
    for destination in levels.flat_map(|level| level.destinations) {
        clusters.extend(destination.cluster().cloned());
        if clusters.len() == NEXT_CLUSTERS {
            break;
        }
    }
    clusters
}

#[cfg(test)]
mod tests;
