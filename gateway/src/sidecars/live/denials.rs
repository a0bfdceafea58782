//! Finds the denials that depend on the cluster which gets a call. Pure.
//!
//! Policies never leave their cluster, so two clusters of a service can disagree about a caller, and a failover brings
//! that to light. A caller that all clusters deny is no problem: there the policy does its job.
//!
//! A denial by the mesh is no failure, and moves no call.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_model::name::ServiceName;
use isthmus_model::rules::telemetry::Edge;
use isthmus_model::service::{Endpoint, TrafficClaim};
use isthmus_model::view::Service;

/// The time for which a denial is shown. It covers two reports of a data plane.
pub(crate) const DENIALS_COUNTED_FOR: Duration = Duration::from_secs(20);
/// The fewest denials in that time that make a problem. Fewer may be a policy on its way to the clusters.
const DENIALS_MIN: u32 = 5;

/// The last treatment of an edge's calls.
pub(super) struct EdgeAccess<'a> {
    pub(super) edge: &'a Edge,
    /// Whether most of them were denied.
    pub(super) is_denied: bool,
    /// The denials within [`DENIALS_COUNTED_FOR`].
    pub(super) denied_lately: u32,
}

/// A cluster that denies the calls which another cluster would serve.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct UnevenDenial {
    pub(crate) service: ServiceName,
    /// The caller, as `namespace/app`.
    pub(crate) caller: String,
    pub(crate) denying: String,
    /// A cluster that has admitted the caller, or the caller's own, from which the calls have failed over.
    pub(crate) usual: String,
}

/// Whether calls leave this cluster because it is evacuated, or has lost its instances of `service`. Calls pass a
/// standby or a replica on an ordinary day too, so nothing shows that it would admit the caller.
pub(super) fn has_failed_over(service: &Service) -> bool {
    let is_standby = service.steering().is_some_and(|steering| {
        let rank = |cluster| TrafficClaim::rank(steering.for_cluster(cluster).claim);
        service.remotes.iter().any(|remote| rank(Some(&remote.cluster.name)) < rank(None))
    });
    let has_instance = service.endpoints.iter().any(Endpoint::has_healthy_port);
    let is_evacuated = service.steering().is_some_and(|steering| steering.for_cluster(None).evacuated_permille > 0);
    let is_replica = !has_instance && service.closes_connections();
    service.exported_here && (is_evacuated || !has_instance) && !is_standby && !is_replica
}

/// Lists the uneven denials. `has_failed_over` is about the callers' cluster.
pub(super) fn uneven_denials(
    access: &[EdgeAccess<'_>],
    has_failed_over: impl Fn(&ServiceName) -> bool,
) -> BTreeSet<UnevenDenial> {
    let mut by_caller: BTreeMap<_, Vec<&EdgeAccess<'_>>> = BTreeMap::new();
    for one in access.iter().filter(|one| !one.edge.source.is_empty() && !one.edge.cluster.is_empty()) {
        by_caller.entry((&one.edge.source, &one.edge.service, one.edge.is_tcp)).or_default().push(one);
    }

    let mut uneven = BTreeSet::new();
    for edges in by_caller.values() {
        let denies = |cluster: &str| edges.iter().any(|one| one.is_denied && *one.edge.cluster == *cluster);
        for EdgeAccess { edge, .. } in edges.iter().filter(|one| one.is_denied && one.denied_lately >= DENIALS_MIN) {
            let Ok(service) = edge.service.parse() else { continue };
            let own = has_failed_over(&service).then_some(&*edge.source_cluster);
            let candidates = edges.iter().map(|one| &*one.edge.cluster).chain(own);
            let Some(usual) = candidates.filter(|cluster| !denies(cluster)).min() else { continue };
            let caller = edge.source.to_string();
            uneven.insert(UnevenDenial { service, caller, denying: edge.cluster.to_string(), usual: usual.to_owned() });
        }
    }
    uneven
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use isthmus_model::view::{ClusterSteering, Steering};

    use super::*;
    use crate::observe::state::fixture::World;

    /// Returns the denying and the usual cluster, for a caller in `east` with these denials by cluster.
    fn found(denials: &[(&str, u32)], has_failed_over: bool) -> Vec<[String; 2]> {
        let edge = |cluster: &str| Edge {
            source: "shop/web".into(),
            source_cluster: "east".into(),
            service: "shop/reviews".into(),
            cluster: cluster.into(),
            ..Edge::default()
        };
        let edges: Vec<_> = denials.iter().map(|(cluster, denied)| (edge(cluster), *denied)).collect();
        let access =
            edges.iter().map(|(edge, denied)| EdgeAccess { edge, is_denied: *denied > 0, denied_lately: *denied });
        let uneven = uneven_denials(&access.collect::<Vec<_>>(), |_| has_failed_over);
        uneven.into_iter().map(|one| [one.denying, one.usual]).collect()
    }

    #[test]
    fn denial_after_a_failover_is_a_problem() {
        assert_eq!(found(&[("north", 0), ("west", 50)], false), [["west", "north"]]);
        assert_eq!(found(&[("west", 50)], true), [["west", "east"]]);
    }

    #[test]
    fn stray_caller_and_single_denials_are_no_problem() {
        assert!(found(&[("west", 50)], false).is_empty());
        assert!(found(&[("east", 50)], true).is_empty());
        assert!(found(&[("east", 1), ("west", 50)], true).is_empty());
        assert!(found(&[("east", 0), ("west", DENIALS_MIN - 1)], true).is_empty());
        assert!(found(&[("east", 0), ("", 50)], true).is_empty(), "the caller's own rate limit");
    }

    #[test]
    fn own_cluster_is_the_usual_one_only_after_an_evacuation_or_the_loss_of_its_instances() {
        let view = World::sample().state.snapshots.borrow().clone();
        let mut service = Service::clone(view.service("shop", "reviews").expect("known"));
        assert!(!has_failed_over(&service), "its instances would get calls");
        let own = Some(ClusterSteering { claim: None, evacuated_permille: 1_000 });
        service.steering = Some(Arc::new(Steering { own, ..Steering::default() }));
        assert!(has_failed_over(&service));

        service.steering = None;
        service.endpoints = Default::default();
        assert!(has_failed_over(&service));

        for (priority, expected) in [(1, true), (2, false)] {
            let own = Some(ClusterSteering { claim: Some(TrafficClaim::Priority(priority)), evacuated_permille: 0 });
            service.steering = Some(Arc::new(Steering { own, ..Steering::default() }));
            assert_eq!(has_failed_over(&service), expected, "priority {priority}");
        }
    }
}
