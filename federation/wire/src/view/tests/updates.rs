//! Updates carry only what has changed, and subscriptions are bounded.

use super::*;

#[test]
fn gateway_going_down_updates_clusters_without_resending_services() {
    let (from, _) = difference(&start(), &two_services(Reach::Up), &asking(&[1, 2]));
    let (to, update) = difference(&from, &two_services(Reach::Down), &asking(&[1, 2]));
    let update = update.expect("the reach changed");
    assert!(update.services.is_empty() && update.clusters.is_some());
    let applied = apply(&from, update).expect("own message");
    assert_eq!(applied, to);
    let remote = &applied.services[&service_name(1)].remotes[0];
    assert_eq!(remote.cluster.gateways[&1].reach, Reach::Down);
}

#[test]
fn a_traffic_policy_is_sent_only_when_it_is_not_the_default() {
    let full = two_services(Reach::Up);
    let (from, update) = difference(&start(), &full, &asking(&[1, 2]));
    assert!(update.expect("news").services.iter().all(|service| service.traffic.is_none()));
    let full = with_traffic(full, 1, |traffic| {
        traffic.limits.requests = 1;
        traffic.limits.is_requests_stated = true;
    });
    let (to, update) = difference(&from, &full, &asking(&[1, 2]));
    let update = update.expect("news");
    let sent: Vec<_> = update.services.iter().map(|service| (&*service.name, service.traffic.as_ref())).collect();
    let limits =
        control::Limits { requests: 1, connections: 16_384, pending: 4_096, retries: 512, is_requests_stated: true };
    let traffic = control::TrafficPolicy { limits: Some(limits), ..control::TrafficPolicy::default() };
    assert_eq!(sent, [("shop/s1", Some(&traffic))]);
    let applied = apply(&from, update).expect("own message");
    assert_eq!(applied, to);
    assert_eq!(applied.services[&service_name(1)].traffic.limits.requests, 1);
    // Returning to the default policy also takes an update, in which `traffic` is absent.
    let full = with_traffic(full, 1, |traffic| *traffic = TrafficPolicy::default());
    let (to, update) = difference(&to, &full, &asking(&[1, 2]));
    let update = update.expect("news");
    assert_eq!((update.services.len(), &update.services[0].traffic), (1, &None));
    assert_eq!(apply(&applied, update), Ok(to));
}

#[test]
fn kubernetes_api_and_cluster_dns_are_sent_without_a_subscription() {
    let local = |(name, host): (&str, u8)| Service {
        cluster_ips: Arc::<[IpAddr]>::from([IpAddr::from([10, 96, 0, host])]).into(),
        ..Service::new(name.parse().expect("valid"))
    };
    let full =
        start().with_services([("default/kubernetes", 1), ("kube-system/kube-dns", 10), ("shop/db", 7)].map(local));
    let (sent, _) = difference(&start(), &View { coverage: Coverage::Complete, ..full }, &Asked::default());
    let names: Vec<String> = sent.services.keys().map(ToString::to_string).collect();
    assert_eq!(names, ["default/kubernetes", "kube-system/kube-dns"]);
}

#[test]
fn a_new_generation_without_changes_is_not_sent() {
    let full = two_services(Reach::Up);
    let (from, _) = difference(&start(), &full, &asking(&[1]));
    let (to, update) = difference(&from, &View { generation: 8, ..full }, &asking(&[1]));
    assert_eq!((to.generation, update), (7, None));
}

#[test]
fn subscribed_service_is_marked_absent_before_creation_and_after_removal() {
    let asked = Asked { addresses: HashSet::from([vip(1, 0)]), ..asking(&[1]) };
    let mut without = two_services(Reach::Up);
    without.services.remove(&service_name(1));
    without.vips.remove(&vip(1, 0));
    let (absent, update) = difference(&start(), &without, &asked);
    let update = update.expect("an answer");
    assert_eq!(
        (update.absent, update.absent_addresses),
        (std::vec!["shop/s1".to_owned()], std::vec!["10.0.0.1".to_owned()])
    );
    let (there, _) = difference(&absent, &two_services(Reach::Up), &asked);
    let nothing_absent = Coverage::Partial { absent: HashSet::new(), absent_addresses: HashSet::new() };
    assert_eq!((there.services.len(), &there.coverage), (1, &nothing_absent));
    let (gone, _) = difference(&there, &without, &asked);
    assert_eq!((&gone.services, &gone.coverage), (&absent.services, &absent.coverage));
}

#[test]
fn subscriptions_beyond_the_stream_limit_are_refused() {
    let ask = |range: std::ops::Range<usize>| control::Ask {
        services: range.map(|number| format!("shop/s{number}")).collect(),
        addresses: Vec::new(),
    };
    let mut asked = Asked::default();
    assert_eq!(asked.add(&ask(0..QUESTIONS_PER_STREAM_MAX)), Ok(true));
    assert_eq!(asked.add(&ask(0..1)), Ok(false));
    assert!(matches!(asked.add(&ask(0..QUESTIONS_PER_STREAM_MAX + 1)), Err(WireError::TooMany { .. })));
    let one_more = control::Ask { services: Vec::new(), addresses: std::vec!["10.0.0.1".to_owned()] };
    assert!(matches!(asked.add(&one_more), Err(WireError::TooMany { .. })));
    assert_eq!(asked.services.len(), QUESTIONS_PER_STREAM_MAX);
}
