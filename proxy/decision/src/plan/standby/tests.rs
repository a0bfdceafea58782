use isthmus_model::name::locality::Proximity;
use proptest::prelude::*;

use super::super::plan;
use super::super::steered::tests::{ALL_READY, UNSTEERED, any_standing, priority, share, shares, steered_service};
use super::super::tests::{PORT, remote, service, with_sidecars};
use super::*;

fn label(cluster: Option<&ClusterName>) -> &str {
    cluster.map_or("own", ClusterName::as_str)
}

fn decide(service: &Service, unreachable: &str) -> StandbyDecision {
    decide_standby(service, PORT, |cluster| unreachable.contains(label(cluster)).then_some(SkipReason::Unreachable))
}

/// The clusters that a call can reach when every destination is ejected.
fn reachable(service: &Service, unreachable: &str) -> String {
    let levels = plan(&decide(service, unreachable).restrict(service), PORT, None, |_| false).levels;
    let clusters = levels.iter().flat_map(|level| &level.destinations).map(|one| label(one.cluster()));
    Vec::from_iter(BTreeSet::from_iter(clusters)).join(" ")
}

#[test]
fn standby_opens_only_when_every_better_cluster_is_skipped() {
    let ladder = [4, 1, 2, 3].map(priority);
    let pair = [2, 1, 1, 3].map(priority);
    let canary = [0, 90, 10, 0].map(share);
    let evacuated = |evacuated_permille| {
        [priority(4), ClusterSteering { evacuated_permille, ..priority(1) }, priority(2), priority(3)]
    };
    for (steering, ready, unreachable, expected) in [
        (ladder, ALL_READY, "", "c1"),
        (ladder, [4, 1, 4, 4], "", "c1"),
        (ladder, ALL_READY, "c2", "c1"),
        (ladder, [4, 0, 4, 4], "", "c2"),
        (ladder, ALL_READY, "c1", "c1 c2"),
        (ladder, [4, 4, 0, 4], "c1", "c1 c3"),
        (ladder, ALL_READY, "c1 c2 c3 own", "c1"),
        (pair, ALL_READY, "c1", "c1 c2"),
        (pair, ALL_READY, "c1 c2", "c1 c2 own"),
        (canary, ALL_READY, "c1", "c1 c2"),
        (canary, [4, 0, 4, 4], "c2", "c2 c3 own"),
        (evacuated(500), ALL_READY, "", "c1 c2"),
        (evacuated(WHOLE), ALL_READY, "", "c2"),
        (evacuated(WHOLE), [0, 4, 0, 0], "", "c1"),
        ([UNSTEERED, priority(2), share(0), UNSTEERED], [1, 4, 4, 4], "", "c3 own"),
        ([UNSTEERED, priority(1), priority(2), share(0)], ALL_READY, "", "c1 own"),
    ] {
        let service = steered_service(steering, ready);
        assert!(service.balancing(PORT).has_standby);
        assert_eq!(reachable(&service, unreachable), expected, "{steering:?} {ready:?} without {unreachable}");
    }
}

#[test]
fn equal_clusters_have_no_standby() {
    for steering in [[UNSTEERED; 4], [priority(2); 4], [share(90), share(10), UNSTEERED, UNSTEERED]] {
        assert!(!steered_service(steering, ALL_READY).balancing(PORT).has_standby, "{steering:?}");
    }
}

#[test]
fn former_primary_that_fails_its_check_is_no_last_resort() {
    let mut service = steered_service([1, 2, 3, 3].map(priority), ALL_READY);
    service.endpoints = service.endpoints.iter().map(|one| Endpoint { silent: [PORT].into(), ..one.clone() }).collect();
    assert_eq!(reachable(&service, ""), "c1");
}

#[test]
fn unhealthy_instance_of_the_active_site_is_no_last_resort() {
    let mut service = steered_service([1, 2, 3, 3].map(priority), ALL_READY);
    Arc::make_mut(&mut service.endpoints)[0].silent.insert(PORT);
    let levels = plan(&decide(&service, "").restrict(&service), PORT, None, |_| false).levels;
    assert_eq!(levels[0].destinations.len(), 3);
}

#[test]
fn caller_without_instances_of_a_subset_is_not_its_active_site() {
    let whole = steered_service([UNSTEERED, priority(10), priority(20), priority(30)], ALL_READY);
    let subset = Service { federated: false, exported_here: false, endpoints: Arc::default(), ..whole };
    assert_eq!(decide(&subset, "").skipped_for(Some(&subset.remotes[0].cluster.name)), None);
}

#[test]
fn calls_do_not_wait_for_the_report_of_a_site_that_is_down() {
    for (reach, waits) in [(Reach::Up, true), (Reach::Unknown, true), (Reach::Down, false)] {
        let mut empty = remote(1, Proximity::OtherRegion, &[reach], 0, 1);
        Arc::make_mut(&mut empty.cluster).gateways.values_mut().for_each(|gateway| gateway.has_health_stream = false);
        assert_eq!(decide(&service(0, 0, vec![empty]), "").awaits_report(), waits, "{reach:?}");
    }
}

#[test]
fn only_a_cluster_that_is_skipped_on_an_old_report_is_asked() {
    let asked = |steering, ready, has_health_stream| {
        let mut service = steered_service(steering, ready);
        for remote in &mut service.remotes {
            for gateway in Arc::make_mut(&mut remote.cluster).gateways.values_mut() {
                gateway.has_health_stream = has_health_stream;
            }
        }
        Vec::from_iter(decide(&service, "").clusters_to_ask().map(|cluster| cluster.name.as_str())).join(" ")
    };
    let ladder = [4, 1, 2, 3].map(priority);
    assert_eq!(asked(ladder, [4, 0, 4, 0], false), "c1");
    assert_eq!(asked(ladder, [4, 0, 4, 0], true), "");
    assert_eq!(asked(ladder, [0, 4, 0, 0], false), "");
    assert_eq!(asked([UNSTEERED; 4], [0, 0, 0, 4], false), "");
    assert_eq!(asked([UNSTEERED; 4], [0; 4], false), "c1 c2 c3");
    assert_eq!(asked([UNSTEERED, priority(1), priority(2), priority(2)], [4, 0, 4, 4], false), "");
}

#[test]
fn paths_lead_to_each_instance_through_each_gateway() {
    let backend = with_sidecars(remote(1, Proximity::OtherRegion, &[Reach::Up, Reach::Down], 3, 3), 3, 0);
    let cluster = backend.cluster.name.clone();
    let paths = paths_to_instances(&service(0, 0, vec![backend]), PORT, Some(&cluster));
    assert_eq!(paths.len(), 6);
    assert_ne!(paths[0].key(PORT).address(), paths[1].key(PORT).address());
}

proptest! {
    #[test]
    fn closing_standbys_changes_no_share(
        steering in prop::array::uniform4(any_standing()),
        ready in prop::array::uniform4(0..=4_u8),
    ) {
        let service = steered_service(steering, ready);
        let restricted = decide(&service, "").restrict(&service);
        for (whole, open) in shares(&service).into_iter().zip(shares(&restricted)) {
            // A closed cluster's evacuation divides the calls into further slices, each of which is rounded.
            prop_assert!(whole.abs_diff(open) <= 20, "{whole} and {open}");
        }
    }
}
