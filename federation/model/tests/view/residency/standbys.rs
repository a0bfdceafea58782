//! Standbys of sites that `us-east` cannot call without any rule for data residency. `far` is the active site.

use std::time::Duration;

use isthmus_decision::plan::standby::SkipReason;
use isthmus_model::health::{PeerReachability, ReachabilityReport, ShutOut};
use isthmus_model::service::ExportTo;

use super::*;

/// Returns an export with `claim` that only `near` may call.
fn hidden(claim: TrafficClaim) -> Export {
    let export_to = Some(Arc::new(ExportTo(BTreeSet::from(["near".parse().expect("a pattern")]))));
    let settings = ExportedOptions { claim: Some(claim), export_to, ..ExportedOptions::default() };
    Export { settings: Some(Arc::new(settings)), ..http() }
}

fn without_rules() -> World {
    let mut world = World::confined();
    world.set_rules(Vec::new());
    world
}

fn with_local_standby(world: &mut World) {
    world.runs(API, true, &[endpoint(10)]);
    world.catalog.services[&service(API)].settings = claiming(Priority(3)).settings;
    world.export("us-east", API, claiming(Priority(3)));
}

#[test]
fn local_standby_has_its_priority_before_the_registry_has_its_export() {
    for (own, other, expected) in [(2, 1, Some(Priority(2))), (1, 2, None)] {
        let mut world = without_rules();
        world.export("far", API, claiming(Priority(other)));
        world.runs(API, true, &[endpoint(10)]);
        world.catalog.services[&service(API)].settings = claiming(Priority(own)).settings;

        let api = service_of(&world.sources().build(1), API);
        assert_eq!(api.steering().and_then(|steering| steering.for_cluster(None).claim), expected);
    }
}

#[test]
fn export_to_closes_only_the_clusters_behind_the_site_that_leaves_the_caller_out() {
    let mut world = without_rules();
    for (far, near, expected) in [
        (Priority(1), Priority(1), &["near"][..]),
        (Priority(1), Priority(2), &[]),
        (Share(1_000), Share(0), &[]),
        (Share(700), Share(300), &["near"]),
        (Priority(2), Priority(1), &["near"]),
    ] {
        world.export("far", API, hidden(far));
        world.export("near", API, claiming(near));
        let api = service_of(&world.build(), API);
        assert_eq!(reached(&api), expected, "{far:?} {near:?}");
        assert_eq!(api.confinement.is_some(), expected.is_empty(), "{far:?} {near:?}");
    }
}

#[test]
fn standby_of_a_site_that_leaves_the_caller_out_opens_when_that_site_is_down() {
    let mut world = without_rules();
    world.export("far", API, hidden(Priority(1)));
    world.export("near", API, claiming(Priority(2)));
    with_local_standby(&mut world);

    let view = world.build();
    let api = service_of(&view, API);
    assert!(why_no_instance(&api, &api).contains("the export-to of far leaves this cluster out"));
    assert!(api.vip.is_some() && failover_clusters(&api).contains("far"));
    assert_eq!(reached(&api.for_extent(Extent::Cluster)), ["own"]);
    // Its open connections end by the rule for `export-to`, not at once.
    assert!(view.exclusion_of(&api.name, &cluster("far")).is_none());

    let mut builder = Builder::new(world.sources());
    for (reach, ready, silent_secs, is_open) in [
        (Reach::Up, 1, 0, false),
        (Reach::Up, 0, 0, true),
        (Reach::Down, 0, 0, false),
        (Reach::Down, 0, 12, false),
        (Reach::Down, 0, 14, true),
        (Reach::Up, 1, 0, false),
    ] {
        world.hears(FAR, reach, API, ready, 1);
        let silences = Arc::new([(cluster("far"), Duration::from_secs(silent_secs))].into());
        builder.build_if_changed(ViewSources { silences, ..world.sources() });
        assert_eq!(!reached(&service_of(builder.view(), API)).is_empty(), is_open, "{reach:?} {ready} {silent_secs}");
    }
}

#[test]
fn cluster_is_not_silent_while_another_gateway_hears_from_it() {
    let mut world = without_rules();
    world.hears(NEAR, Reach::Up, API, 1, 1);
    assert!(world.sources().silent_clusters().is_empty());
    world.hears(FAR, Reach::Down, API, 1, 1);
    assert_eq!(world.sources().silent_clusters(), BTreeSet::from([cluster("far")]));

    let mut report = ReachabilityReport::default();
    report.connected.insert(FAR, PeerReachability::default());
    world.peers.entry(NEAR).or_default().links = Some(Arc::new(report));
    assert!(world.sources().silent_clusters().is_empty());
}

#[test]
fn cluster_that_is_shut_out_keeps_its_standbys_closed_whatever_it_has_heard() {
    let mut world = without_rules();
    world.export("far", API, claiming(Priority(1)));
    world.export("near", API, claiming(Priority(2)));
    with_local_standby(&mut world);
    world.hears(FAR, Reach::Down, API, 0, 1);
    let is_own_open = |view: &View| {
        let unreachable = |cluster: Option<&ClusterName>| cluster.map(|_| SkipReason::Unreachable);
        decide_standby(&service_of(view, API), 9080, unreachable).is_open(None)
    };
    let mut builder = Builder::new(world.sources());
    assert!(is_own_open(builder.view()), "in a partition");

    let shut_out = Some(ShutOut::Fenced);
    let view = builder.build_if_changed(ViewSources { shut_out, ..world.sources() }).expect("a change");
    let api = service_of(&view, API);
    assert!(!is_own_open(&view));
    assert!(why_no_instance(&api, &api).contains("this cluster is fenced, so it cannot tell whether far, near"));
    assert!(service_of(&view, OTHER).confinement.is_none(), "a service without priorities");

    let view = builder.build_if_changed(world.sources()).expect("a change");
    assert!(is_own_open(&view), "after the fence is lifted");

    world.catalog.services[&service(API)].settings = None;
    assert!(is_own_open(&ViewSources { shut_out, ..world.sources() }.build(1)), "without its own priority");
}
