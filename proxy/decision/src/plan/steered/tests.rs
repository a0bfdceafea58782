//! Tests shares, priorities and evacuations with the local cluster and three remote clusters. The first two remote
//! clusters are in the local zone.

use std::sync::Arc;

use isthmus_model::health::Reach;
use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::{LocalityShare, TrafficPolicy};
use isthmus_model::view::{Extent, Service};
use proptest::prelude::*;

use super::super::tests::{PORT, remote, service};
use super::super::{LocalityPlan, deciding_rule, plan};
use super::*;

pub(in crate::plan) const UNSTEERED: ClusterSteering = ClusterSteering { claim: None, evacuated_permille: 0 };
pub(in crate::plan) const ALL_READY: [u8; 4] = [4; 4];

pub(in crate::plan) fn share(percent: u16) -> ClusterSteering {
    ClusterSteering { claim: Some(TrafficClaim::Share(10 * percent)), ..UNSTEERED }
}

pub(in crate::plan) fn priority(priority: u8) -> ClusterSteering {
    ClusterSteering { claim: Some(TrafficClaim::Priority(priority)), ..UNSTEERED }
}

fn evacuated(percent: u32) -> ClusterSteering {
    ClusterSteering { evacuated_permille: 10 * percent, ..UNSTEERED }
}

/// Returns a service with four instances in each cluster, of which `ready` are ready.
pub(in crate::plan) fn steered_service(standings: [ClusterSteering; 4], ready: [u8; 4]) -> Service {
    let proximities = [Proximity::SameZone, Proximity::SameZone, Proximity::OtherRegion];
    let remotes =
        (1..).zip(proximities).map(|(n, near)| remote(n, near, &[Reach::Up], ready[usize::from(n)].into(), 4));
    let service = service(ready[0], 4, remotes.collect());
    let others =
        service.remotes.iter().map(|remote| remote.cluster.name.clone()).zip(standings.into_iter().skip(1)).collect();
    let steering = Steering {
        own: Some(standings[0]),
        others,
        prefers_local: standings[0].claim.is_none(),
        ..Steering::default()
    };
    Service { steering: Some(Arc::new(steering)), ..service }
}

/// Each cluster's share, in per mille.
fn by_cluster(plan: &LocalityPlan) -> [u32; 4] {
    [None, Some("c1"), Some("c2"), Some("c3")].map(|cluster| {
        let part = |level: &Priority| {
            let meant = level.destinations.iter().filter(|one| one.cluster().map(ClusterName::as_str) == cluster);
            level.share * meant.map(|one| one.weight()).sum::<u32>()
                / level.destinations.iter().map(|one| one.weight()).sum::<u32>()
        };
        plan.levels.iter().map(part).sum()
    })
}

pub(in crate::plan) fn shares(service: &Service) -> [u32; 4] {
    by_cluster(&plan(service, PORT, None, |_| true))
}

#[test]
fn traffic_split_follows_export_shares_priorities_and_evacuations() {
    for (what, standings, ready, expected) in [
        ("a canary", [share(90), UNSTEERED, UNSTEERED, share(10)], ALL_READY, [900, 0, 0, 100]),
        ("the rest goes to the nearest", [share(20), UNSTEERED, UNSTEERED, share(10)], ALL_READY, [200, 350, 350, 100]),
        ("one zone", [share(0), share(80), share(20), UNSTEERED], ALL_READY, [0, 800, 200, 0]),
        ("above 100 %", [share(100), share(100), share(50), UNSTEERED], ALL_READY, [400, 400, 200, 0]),
        ("below 100 %", [share(30), share(10), share(0), share(0)], ALL_READY, [750, 250, 0, 0]),
        ("an unserved share", [share(90), UNSTEERED, UNSTEERED, share(10)], [0, 4, 0, 4], [0, 900, 0, 100]),
        ("a share that is served in part", [share(80), share(20), share(0), share(0)], [1, 4, 4, 4], [280, 720, 0, 0]),
        ("its rest goes to the nearest", [share(100), UNSTEERED, share(0), UNSTEERED], [1, 4, 4, 4], [350, 650, 0, 0]),
        ("no share but 0 is left", [share(90), share(10), share(0), share(0)], [0, 0, 4, 4], [0, 0, 1_000, 0]),
        (
            "a standby calls the active site",
            [priority(2), UNSTEERED, UNSTEERED, priority(1)],
            [4, 4, 4, 1],
            [0, 0, 0, 1_000],
        ),
        (
            "no priority stands between",
            [priority(2), UNSTEERED, priority(3), priority(1)],
            [4, 4, 4, 0],
            [0, 1_000, 0, 0],
        ),
        (
            "the standby takes over",
            [priority(2), priority(3), priority(3), priority(1)],
            [4, 4, 4, 0],
            [1_000, 0, 0, 0],
        ),
        ("equal priorities", [priority(2), priority(1), UNSTEERED, priority(1)], ALL_READY, [0, 1_000, 0, 0]),
        ("no overflow to a standby", [UNSTEERED, priority(2), share(0), share(0)], [1, 4, 4, 4], [1_000, 0, 0, 0]),
        ("no grabbing", [UNSTEERED, share(100), UNSTEERED, priority(0)], ALL_READY, [1_000, 0, 0, 0]),
        (
            "the overflow follows the claims",
            [UNSTEERED, UNSTEERED, UNSTEERED, priority(1)],
            [2, 4, 4, 4],
            [700, 0, 0, 300],
        ),
        (
            "the own cluster is evacuated",
            [evacuated(25), UNSTEERED, UNSTEERED, UNSTEERED],
            ALL_READY,
            [750, 125, 125, 0],
        ),
        ("two are evacuated", [evacuated(100), evacuated(50), UNSTEERED, UNSTEERED], ALL_READY, [0, 250, 750, 0]),
        ("nowhere else", [evacuated(100), UNSTEERED, UNSTEERED, UNSTEERED], [4, 0, 0, 0], [1_000, 0, 0, 0]),
        (
            "a share is evacuated",
            [share(90), UNSTEERED, UNSTEERED, ClusterSteering { evacuated_permille: 500, ..share(10) }],
            [4, 0, 0, 4],
            [950, 0, 0, 50],
        ),
    ] {
        assert_eq!(shares(&steered_service(standings, ready)), expected, "{what}");
    }
}

#[test]
fn destination_rule_overrides_export_priorities_but_not_evacuation() {
    let everywhere = LocalityShare { region: None, zone: None, own: true, permille: WHOLE };
    let traffic = Arc::new(TrafficPolicy { shares: vec![everywhere], ..TrafficPolicy::default() });
    let service = Service {
        traffic,
        ..steered_service(
            [ClusterSteering { evacuated_permille: 200, ..priority(2) }, UNSTEERED, UNSTEERED, priority(1)],
            ALL_READY,
        )
    };
    assert_eq!(shares(&service), [800, 100, 100, 0]);
    assert_eq!(
        deciding_rule(&service, PORT, &"own".parse().expect("valid")),
        "the shares of localities in a DestinationRule; it overrules the exports (own priority 2, c3 priority 1); own is evacuated by 20 %"
    );
}

#[test]
fn remote_share_grows_to_offset_calls_that_bypass_the_gateway() {
    let mut service = steered_service([share(90), UNSTEERED, UNSTEERED, share(10)], ALL_READY);
    service.options.local.fails_over = true;
    Arc::make_mut(service.steering.as_mut().expect("steered")).gateway_count = 4;
    assert_eq!(shares(&Arc::new(service).for_extent(Extent::Diverted)), [800, 0, 0, 200], "it gets half of the calls");
}

pub(in crate::plan) fn any_standing() -> impl Strategy<Value = ClusterSteering> {
    let claim = prop_oneof![(0..=1_000_u16).prop_map(TrafficClaim::Share), (0..4_u8).prop_map(TrafficClaim::Priority)];
    (prop::option::of(claim), prop_oneof![Just(0), 0..=WHOLE])
        .prop_map(|(claim, evacuated_permille)| ClusterSteering { claim, evacuated_permille })
}

proptest! {
    #[test]
    fn all_calls_are_assigned_and_every_healthy_cluster_is_a_fallback(
        standings in prop::array::uniform4(any_standing()),
        ready in prop::array::uniform4(0..=4_u8),
    ) {
        let plan = plan(&steered_service(standings, ready), PORT, None, |_| true);
        let listed: BTreeSet<_> = plan.levels.iter().flat_map(|level| &level.destinations).map(|one| one.cluster()).collect();
        prop_assert_eq!(listed.len(), ready.iter().filter(|ready| **ready > 0).count());
        prop_assert_eq!(plan.levels.iter().map(|level| level.share).sum::<u32>(), if listed.is_empty() { 0 } else { WHOLE });
    }
}
