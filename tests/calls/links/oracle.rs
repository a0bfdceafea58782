//! The truth about the network, against which the gateways' tables are judged.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::registry::node::NodeId;
use tokio::time::Instant;

use super::topology::{ALL, VOTERS};

/// The time in which a gateway sees another one as up, once they have a path. It counts from the end of an outage plus
/// a quarter of its length, which is the backoff of an idle link.
pub(super) const FIND_WITHIN: Duration = Duration::from_secs(25);

/// The time after which a gateway that sends nothing is not up any more: between voters, and for any gateway that has
/// its hubs. The latter allows for a first call just before a hub has noticed.
const VOTER_LOST_WITHIN: Duration = Duration::from_millis(2_500);
const LOST_WITHIN: Duration = Duration::from_secs(35);

/// Two gateways, the lower id first.
type Link = (NodeId, NodeId);

fn link(one: NodeId, other: NodeId) -> Link {
    (one.min(other), one.max(other))
}

#[derive(Default)]
pub(super) struct Oracle {
    began: Option<Instant>,
    /// The directions in which no connection can ever be opened.
    undialable: BTreeSet<(NodeId, NodeId)>,
    /// The gateways whose NAT forgets a flow between two usual heartbeats.
    pub(super) behind_forgetful_nat: BTreeSet<NodeId>,
    /// The time from which each link counts as working.
    stable_from: BTreeMap<Link, Instant>,
    /// The time in which each gateway last sent nothing.
    silences: BTreeMap<NodeId, Range<Instant>>,
    /// For each observer and peer that it does not see as up: since when, and the last verdict.
    lost: BTreeMap<(NodeId, NodeId), (Instant, Reach)>,
    slowest_find: Duration,
    events: Vec<String>,
    violations: Vec<String>,
}

impl Oracle {
    pub(super) fn log(&mut self, event: &str) {
        let time = self.began.get_or_insert_with(Instant::now).elapsed();
        self.events.push(format!("{:9.3} {event}", time.as_secs_f64()));
    }

    pub(super) fn violate(&mut self, violation: String) {
        self.log(&format!("VIOLATION: {violation}"));
        self.violations.push(violation);
    }

    pub(super) fn forbid_dialing(&mut self, from: NodeId, to: NodeId) {
        self.undialable.insert((from, to));
    }

    pub(super) fn can_dial(&self, from: NodeId, to: NodeId) -> bool {
        !self.undialable.contains(&(from, to))
    }

    /// Records that a link is out from now on for `outage`.
    pub(super) fn disturb_link(&mut self, one: NodeId, other: NodeId, outage: Duration) {
        let from = Instant::now() + outage + outage / 4;
        let known = self.stable_from.entry(link(one, other)).or_insert(from);
        *known = from.max(*known);
    }

    pub(super) fn disturb_gateway(&mut self, node: NodeId, outage: Duration) {
        for other in ALL.into_iter().filter(|other| *other != node) {
            self.disturb_link(node, other, outage);
        }
    }

    /// Records that a gateway sends nothing from now on for `outage`.
    pub(super) fn silence_gateway(&mut self, node: NodeId, outage: Duration) {
        self.disturb_gateway(node, outage);
        self.silences.insert(node, Instant::now()..Instant::now() + outage);
    }

    /// Records whether a gateway knows that its NAT is forgetful. Until it does, the NAT keeps cutting its links.
    pub(super) fn record_adaptation(&mut self, node: NodeId, has_adapted: bool) {
        if self.behind_forgetful_nat.contains(&node) && !has_adapted {
            self.disturb_gateway(node, Duration::ZERO);
        }
    }

    /// The time from which every path has settled.
    pub(super) fn calm_from(&self) -> Instant {
        *self.stable_from.values().max().expect("every start disturbs links") + FIND_WITHIN
    }

    fn stable_for(&self, one: NodeId, other: NodeId) -> Duration {
        self.stable_from[&link(one, other)].elapsed()
    }

    /// The times for which each of the paths from one gateway to another has worked.
    fn paths(&self, from: NodeId, to: NodeId) -> impl Iterator<Item = Duration> {
        let is_direct = self.can_dial(from, to) || VOTERS.contains(&from);
        let direct = is_direct.then(|| self.stable_for(from, to));
        let relays = VOTERS.into_iter().filter(move |relay| *relay != from && *relay != to);
        direct.into_iter().chain(relays.map(move |relay| self.stable_for(from, relay).min(self.stable_for(relay, to))))
    }

    /// Whether every path that `from` may be using has worked for so long that it must have been found.
    pub(super) fn has_settled_path(&self, from: NodeId, to: NodeId) -> bool {
        let has_direct_path = self.can_dial(from, to) && self.stable_for(from, to) > FIND_WITHIN;
        has_direct_path || self.have_all_paths_settled(from, to)
    }

    fn have_all_paths_settled(&self, from: NodeId, to: NodeId) -> bool {
        self.paths(from, to).all(|worked_for| worked_for > FIND_WITHIN)
    }

    /// Whether `peer` has been silent for so long that `observer` must have noticed.
    fn must_have_noticed_silence(&self, observer: NodeId, peer: NodeId) -> bool {
        let Some(silence) = self.silences.get(&peer).filter(|silence| silence.contains(&Instant::now())) else {
            return false;
        };
        if VOTERS.contains(&observer) && VOTERS.contains(&peer) {
            return silence.start.elapsed() > VOTER_LOST_WITHIN;
        }
        let mut hubs = VOTERS.into_iter().filter(|hub| *hub != observer && *hub != peer);
        silence.start.elapsed() > LOST_WITHIN && hubs.all(|hub| self.stable_for(observer, hub) > LOST_WITHIN)
    }

    /// Judges the table of the gateway `observer`.
    pub(super) fn judge(&mut self, observer: NodeId, table: &PeerTable) {
        for peer in ALL.into_iter().filter(|peer| *peer != observer) {
            let reach = table.get(&peer).map_or(Reach::Unknown, |health| health.reach);
            let before = self.lost.remove(&(observer, peer));
            if before.map_or(Reach::Up, |(_, reach)| reach) != reach {
                self.log(&format!("{observer} sees {peer} as {reach:?}"));
                if reach == Reach::Down && self.has_settled_path(observer, peer) {
                    self.violate(format!("{observer} calls {peer} down, although its path works"));
                }
                if reach == Reach::Unknown && self.have_all_paths_settled(observer, peer) {
                    self.violate(format!("{observer} has lost track of {peer}, although all paths work"));
                }
            }
            if reach == Reach::Up && self.must_have_noticed_silence(observer, peer) {
                self.violate(format!("{observer} still sees the silent {peer} as up"));
            }

            let mut lost_at = before.map_or_else(Instant::now, |(since, _)| since);
            let searched_for = lost_at.elapsed().min(self.paths(observer, peer).max().unwrap_or_default());
            self.slowest_find = self.slowest_find.max(searched_for);
            if searched_for > FIND_WITHIN {
                self.violate(format!("{observer} has a path to {peer}, and does not find it"));
                lost_at = Instant::now();
            }
            if reach != Reach::Up {
                self.lost.insert((observer, peer), (lost_at, reach));
            }
        }
    }

    pub(super) fn events(&self) -> String {
        self.events.join("\n")
    }

    pub(super) fn summary(&self) -> String {
        format!("{} events, the slowest path was found in {:?}", self.events.len(), self.slowest_find)
    }

    pub(super) fn check(&self) -> Result<(), String> {
        self.violations.first().cloned().map_or(Ok(()), Err)
    }
}
