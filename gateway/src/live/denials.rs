//! Finds the denials that depend on the cluster which gets a call. Pure.
//!
//! Policies never leave their cluster, so two clusters of a service can disagree about a caller, and a failover brings
//! that to light. A caller that all clusters deny is no problem: there the policy does its job.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_model::name::ServiceName;
use isthmus_model::rules::telemetry::Edge;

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

/// Lists the uneven denials. `is_exported_here` says whether the callers' cluster has a service itself.
pub(super) fn uneven_denials(
    access: &[EdgeAccess<'_>],
    is_exported_here: impl Fn(&ServiceName) -> bool,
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
            let own = is_exported_here(&service).then_some(&*edge.source_cluster);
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
    use super::*;

    /// Returns the denying and the usual cluster, for a caller in `east` with these denials by cluster.
    fn found(denials: &[(&str, u32)], is_exported_here: bool) -> Vec<[String; 2]> {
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
        let uneven = uneven_denials(&access.collect::<Vec<_>>(), |_| is_exported_here);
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
}
