//! Updates that a sidecar refuses.

use super::*;

/// Corrupts a valid update of two services, applies it, and returns the error.
pub(super) fn spoilt(spoil: impl FnOnce(&mut control::Update)) -> Option<WireError> {
    let (_, update) = difference(&start(), &two_services(Reach::Up), &asking(&[1, 2]));
    let mut update = update.expect("news");
    spoil(&mut update);
    apply(&start(), update).err()
}

#[test]
fn a_bad_update_is_refused_with_the_field_that_is_bad() {
    type Spoil = fn(&mut control::Update);
    let cases: [(&str, Spoil); 18] = [
        ("services.traffic.limits.requests", |u| {
            let traffic = u.services[0].traffic.get_or_insert_default();
            traffic.limits = Some(control::Limits::default());
        }),
        ("services.traffic.outliers.longest", |u| {
            let traffic = u.services[0].traffic.get_or_insert_default();
            let defaults = control::OutlierDetection {
                connect_failures: 1,
                resets: 1,
                server_errors: 1,
                first: 1,
                ..Default::default()
            };
            traffic.outliers = Some(control::OutlierDetection { longest: u64::MAX, ..defaults });
        }),
        ("services.traffic.retries.saved_max", |u| {
            let traffic = u.services[0].traffic.get_or_insert_default();
            traffic.retries = Some(control::Retries { saved_max: u64::MAX, ..Default::default() });
        }),
        ("services.name", |u| u.services[0].name = "Shop/s1".to_owned()),
        ("services.vip", |u| u.services[0].vip = "10.0.0".to_owned()),
        ("services.vip", |u| u.services[0].vip = u.services[1].vip.clone()),
        ("services.ports.port", |u| u.services[0].ports[0].port = 70_000),
        ("services.ports.protocol", |u| u.services[0].ports[0].protocol = 9),
        ("services.ports", |u| u.services[0].ports = std::vec![control::Port::default(); 65]),
        ("services.endpoints", |u| u.services[0].endpoints = std::vec![control::Endpoint::default(); 10_001]),
        ("services.remotes", |u| u.services[0].remotes = std::vec![control::Remote::default(); 2]),
        ("cluster", |u| u.services[0].remotes[0].cluster = "c9".to_owned()),
        ("clusters.name", |u| {
            let clusters = u.clusters.get_or_insert_default();
            clusters.clusters.push(clusters.clusters[0].clone());
        }),
        ("clusters.gateways.reach", |u| {
            let clusters = u.clusters.get_or_insert_default();
            clusters.clusters[0].gateways[0].reach = -1;
        }),
        ("roots.der", |u| {
            u.roots = Some(control::Roots { der: std::vec![Vec::new(); ROOTS_MAX + 1], ..control::Roots::default() })
        }),
        ("roots.denied", |u| {
            u.roots = Some(control::Roots { denied: std::vec![std::vec![0; 31]], ..control::Roots::default() })
        }),
        ("roots.der", |u| {
            u.roots =
                Some(control::Roots { der: std::vec![std::vec![0; ROOT_BYTES_MAX + 1]], ..control::Roots::default() })
        }),
        ("absent", |u| u.absent = std::vec!["a/b".repeat(1000)]),
    ];
    assert_eq!(spoilt(|_| ()), None);
    for (number, (field, spoil)) in cases.into_iter().enumerate() {
        let error = spoilt(spoil).map(|error| error.to_string()).unwrap_or_default();
        assert!(error.contains(field), "case {number}: {error}");
    }
}

#[test]
fn update_that_removes_a_cluster_still_used_by_a_service_is_rejected() {
    let (from, _) = difference(&start(), &two_services(Reach::Up), &asking(&[1]));
    let update = control::Update { clusters: Some(control::Clusters::default()), ..control::Update::default() };
    assert!(matches!(apply(&from, update), Err(WireError::UnknownCluster { .. })));
}

#[test]
fn many_updates_cannot_grow_a_view_past_its_bound() {
    let names = |from: usize, count: usize| (from..from + count).map(|number| format!("shop/s{number}")).collect();
    let update = |absent| control::Update { absent, ..control::Update::default() };
    let view = apply(&start(), update(names(0, SERVICES_PER_VIEW_MAX))).expect("at the bound");
    assert!(apply(&view, update(names(0, 1))).is_ok(), "one that is known already");
    let refused = apply(&view, update(names(SERVICES_PER_VIEW_MAX, 1)));
    assert!(matches!(refused, Err(WireError::TooMany { field: "absent", .. })));
}
