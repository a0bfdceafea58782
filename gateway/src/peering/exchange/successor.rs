//! The wait of a stopping gateway for another one of its cluster.
//!
//! Each gateway reads the manifests and probes the instances by itself, so one may know a new instance before the
//! others. In a rolling restart, a gateway is also ready before other clusters have found it again. If the next one
//! stopped then, they would lose the instance, or the whole cluster.

use std::time::{Duration, SystemTime};

use isthmus_model::health::{PeerHealth, Reach, ReachabilityReport};
use isthmus_model::registry::node::NodeId;
use tokio::time::{Instant, sleep};

use super::offer::OfferBuilder;
use crate::discovery::catch_up::{CatchUp, KnownState};
use crate::peering::paths::PathTable;
use crate::peering::timers::FAST_HEARTBEAT;

/// The longest wait for instances: a directory without notifications is read once a second, and a round of probes takes
/// up to a second.
const INSTANCES_WITHIN: Duration = Duration::from_secs(2);
/// The longest wait for paths: the delay before a gateway attaches to relays, and a dozen long round trips.
const PATHS_WITHIN: Duration = Duration::from_secs(5);

/// Waits until the cluster's other gateways can take this one's calls, if any of them runs.
pub(crate) async fn wait_for_successor(catch_up: &CatchUp, paths: &PathTable) {
    let began = Instant::now();
    if !wait_while(began + INSTANCES_WITHIN, || knows_more_instances(&catch_up.read())).await {
        tracing::warn!(
            "the cluster's other gateways know fewer ready instances; check that they have the same manifests"
        );
    }
    if !wait_while(began + PATHS_WITHIN, || has_more_paths(&catch_up.read(), paths)).await {
        tracing::warn!(
            "some clusters are untrusted, or report no path to this cluster's other gateways; see `isthmus cluster list`"
        );
    }
}

/// Returns false if the condition still holds at `deadline`.
async fn wait_while(deadline: Instant, holds: impl Fn() -> bool) -> bool {
    while holds() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(FAST_HEARTBEAT).await;
    }
    true
}

fn knows_more_instances(known: &KnownState) -> bool {
    let own = OfferBuilder::default().build(&known.view, SystemTime::now().into()).services;
    let knows_fewer = |sibling: &PeerHealth| {
        own.iter().any(|(name, own)| own.ready > sibling.services.get(name).map_or(0, |its| its.ready))
    };
    let mut siblings = known.siblings(Reach::Up).filter_map(|id| known.peers.get(&id)).peekable();
    siblings.peek().is_some() && siblings.all(knows_fewer)
}

fn has_more_paths(known: &KnownState, paths: &PathTable) -> bool {
    let mut reports = PathReports::default();
    for (id, node) in known.registry.members() {
        let inbound_watch = paths.watchers().terms_of(&(node.cluster.clone(), node.gateway.clone()));
        let report = known.peers.get(id).filter(|peer| peer.has_health_stream()).and_then(|peer| peer.links.as_deref());
        if node.cluster != known.view.site.cluster {
            reports.remote.extend(report);
            reports.callers.extend(report.filter(|_| inbound_watch.is_some_and(|watch| watch.is_calling)));
        } else if report.is_some() || inbound_watch.is_some() {
            reports.siblings.push((*id, report));
        }
    }
    let own = paths.watch_reachability().borrow().clone();
    reports.depend_on(&own)
}

/// The reachability reports that a gateway receives.
#[derive(Default)]
struct PathReports<'a> {
    /// The running siblings. One that has just started has no report yet.
    siblings: Vec<(NodeId, Option<&'a ReachabilityReport>)>,
    remote: Vec<&'a ReachabilityReport>,
    /// The remote gateways that call this cluster, and so watch all of its gateways. The report of an untrusted one
    /// lists no paths, so it gets the whole wait.
    callers: Vec<&'a ReachabilityReport>,
}

impl PathReports<'_> {
    /// Whether the gateway with the report `own` has a path that a sibling has yet to take over.
    fn depend_on(&self, own: &ReachabilityReport) -> bool {
        if self.siblings.is_empty() || self.remote.is_empty() {
            return false;
        }
        let has_sibling =
            |report: &&ReachabilityReport| self.siblings.iter().any(|(id, _)| report.connected.contains_key(id));
        let is_reachable = self.remote.iter().any(has_sibling) && self.callers.iter().all(has_sibling);

        let others = || self.siblings.iter().filter_map(|(_, report)| *report).chain(self.remote.iter().copied());
        let has_other_relay = |id| others().any(|report| report.relay_round_trip(id).is_some());
        let mut attached = own.connected.iter().filter(|(_, peer)| peer.relay_round_trip.is_some() && !peer.is_dialed);
        !is_reachable || !attached.all(|(id, _)| has_other_relay(*id))
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::health::PeerReachability;
    use isthmus_model::value::map::OrdMap;

    use super::*;

    const SIBLING: NodeId = 2;
    const GUEST: NodeId = 3;

    fn attached(id: NodeId) -> ReachabilityReport {
        let peer = PeerReachability { relay_round_trip: Some(Duration::ZERO), ..PeerReachability::default() };
        ReachabilityReport { connected: OrdMap::unit(id, peer), ..ReachabilityReport::default() }
    }

    #[test]
    fn stopping_gateway_waits_only_for_paths_that_a_sibling_can_take_over() {
        let empty = &ReachabilityReport::default();
        let hub = &attached(SIBLING);
        let relay = &attached(GUEST);
        for (case, own, sibling, remote, callers, waits) in [
            ("no sibling", relay, None, vec![empty], vec![empty], false),
            ("no other cluster", empty, Some(empty), vec![], vec![], false),
            ("nobody reaches the sibling", empty, Some(empty), vec![empty], vec![], true),
            ("an idle cluster does not watch it", empty, Some(empty), vec![hub, empty], vec![hub], false),
            ("a caller does not reach it", empty, Some(empty), vec![hub, empty], vec![empty], true),
            ("a guest has no other relay", relay, Some(empty), vec![hub], vec![], true),
            ("the sibling relays too", relay, Some(relay), vec![hub], vec![], false),
            ("another cluster relays too", relay, Some(empty), vec![hub, relay], vec![], false),
        ] {
            let siblings = sibling.map(|report| (SIBLING, Some(report))).into_iter().collect();
            assert_eq!(PathReports { siblings, remote, callers }.depend_on(own), waits, "{case}");
        }
    }
}
