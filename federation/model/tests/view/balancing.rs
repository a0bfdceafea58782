//! The rules that a port's settings resolve to.

use isthmus_model::fixture::{PORT, remote};
use isthmus_model::rules::traffic::{Affinity, LocalityShare, TrafficPolicy};
use isthmus_model::service::TrafficClaim;

use super::*;

/// Returns a service here and in one other cluster, with the settings that `words` name.
fn service_with(words: &str) -> Service {
    let has = |word| words.split(' ').any(|one| one == word);
    let mut service = Service { remotes: vec![remote(1, 1)], ..Service::clone(&fixture::service(1)) };
    service.options.has_brownout_failover = !has("uncompared");
    service.options.has_session_affinity = has("sticky");
    service.portable_affinity = has("portable").then(|| cluster("us-east"));
    service.remotes.truncate(usize::from(!has("alone")));

    let mut policy = TrafficPolicy::default();
    policy.outliers.is_stated = has("outliers");
    policy.next_region = has("next-region").then(|| "r2".parse().expect("a label"));
    let half = |own| LocalityShare { region: None, zone: None, own, permille: 500 };
    policy.shares.extend(has("distribute").then(|| [half(true), half(false)]).into_iter().flatten());
    service.traffic = Arc::new(policy);

    let claims = [
        ("priorities", [TrafficClaim::Priority(1), TrafficClaim::Priority(2)]),
        ("equal-priorities", [TrafficClaim::Priority(1); 2]),
        ("shares", [TrafficClaim::Share(500); 2]),
        ("zero-share", [TrafficClaim::Share(1_000), TrafficClaim::Share(0)]),
    ];
    let [own, other] = claims.iter().find(|(word, _)| has(word)).map_or([None; 2], |(_, claims)| claims.map(Some));
    if own.is_some() || has("evacuated") {
        let other = ClusterSteering { claim: other, evacuated_permille: if has("evacuated") { 500 } else { 0 } };
        let others = BTreeMap::from([(cluster("cluster-1"), other)]);
        let own = Some(ClusterSteering { claim: own, evacuated_permille: 0 });
        service.steering = Some(Arc::new(Steering { own, others, ..Steering::default() }));
    }
    service
}

#[test]
fn settings_resolve_to_one_rule_for_clusters_and_one_for_instances() {
    use ClusterRule::*;
    use InstanceRule::*;

    for (words, clusters, instances, has_standby) in [
        ("", ComparedNearest, LeastLoad, false),
        ("next-region", ComparedNearest, LeastLoad, false),
        ("portable", ComparedNearest, LeastLoad, false),
        ("alone", Nearest, LeastLoad, false),
        ("uncompared", Nearest, LeastLoad, false),
        ("outliers", Nearest, LeastLoad, false),
        ("sticky", Nearest, Affinity, false),
        ("shares", Shares, LeastLoad, false),
        ("distribute", Shares, LeastLoad, false),
        ("evacuated", Evacuation, LeastLoad, false),
        ("evacuated outliers", Shares, LeastLoad, false),
        ("priorities", ComparedPriorities, LeastLoad, true),
        ("priorities evacuated", ComparedPriorities, LeastLoad, true),
        ("equal-priorities", ComparedPriorities, LeastLoad, false),
        ("zero-share", Priorities, LeastLoad, true),
        ("priorities sticky portable", Priorities, PortableAffinity, true),
        ("priorities outliers", EjectingPriorities, LeastLoad, true),
        ("priorities distribute", Shares, LeastLoad, false),
        ("priorities next-region", Evacuation, LeastLoad, false),
    ] {
        assert_eq!(service_with(words).balancing(PORT), Balancing { clusters, instances, has_standby }, "{words}");
    }
}

#[test]
fn port_with_its_own_policy_has_its_own_rules() {
    let mut service = service_with("");
    service.ports.extend([81, 82].map(|number| port(number, AppProtocol::Http, "other")));
    let sticky = TrafficPolicy { affinity: Some(Affinity::Address), ..TrafficPolicy::default() };
    Arc::make_mut(&mut service.traffic).ports.insert(81, Arc::new(sticky));

    let rules = [PORT, 81, 82].map(|port| service.balancing(port).instances);
    assert_eq!(rules, [InstanceRule::LeastLoad, InstanceRule::Affinity, InstanceRule::LeastLoad]);
}

#[test]
fn restricted_copy_of_a_service_does_not_inherit_its_rules() {
    let whole = service_with("priorities");
    assert!(whole.balancing(PORT).has_standby);

    let named = whole.only_in_cluster(&cluster("cluster-1"), &cluster("us-east"));
    assert_eq!((named.balancing(PORT).clusters, named.balancing(PORT).has_standby), (ClusterRule::Nearest, false));
}
