//! Tests the events of failovers, outages and handovers.

use isthmus_model::health::{PeerHealth, PeerTable};
use isthmus_model::service::TunnelRules;
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::View;

use super::*;
use crate::observe::state::fixture::World;

/// Returns the event messages for `shop/reviews` when `east` of 2 instances are ready in us-east and `west` of 4 in
/// us-west.
fn messages(east: usize, west: u32, reach: Reach) -> Vec<String> {
    messages_with(east, west, reach, |_| {})
}

fn messages_with(east: usize, west: u32, reach: Reach, change: impl Fn(&mut Service)) -> Vec<String> {
    let now = World::sample().state.read(Default::default());
    let mut service = Service::clone(now.snapshot.service("shop", "reviews").expect("known"));
    let endpoints = service.endpoints.iter().enumerate();
    service.endpoints = endpoints.map(|(index, one)| Endpoint { ready: index < east, ..one.clone() }).collect();
    service.remotes[0].capacity.ready = west;
    Arc::make_mut(&mut service.remotes[0].cluster).gateways.values_mut().for_each(|gateway| gateway.reach = reach);
    change(&mut service);
    let states = observe_service(&now, &service, &capacities(&now, &service, false)).unwrap_or_default().into_values();
    states.map(|seen| format!("{}: {}", seen.what, seen.cause.unwrap_or_default())).collect()
}

#[test]
fn failover_is_reported_when_capacity_loss_moves_calls() {
    assert_eq!(messages(2, 0, Reach::Down), messages(2, 0, Reach::Up), "the failover has not ended");
    assert_eq!(messages(2, 3, Reach::Up), [""; 0], "three of four take all calls");
    assert_eq!(messages(2, 4, Reach::Down), [""; 0], "no call from here went there");
    assert_eq!(messages(0, 4, Reach::Up), ["calls from us-east went to us-west: 0 of 2 instances ready"]);
    assert_eq!(messages(1, 4, Reach::Up), ["30 % of the calls from us-east went to us-west: 1 of 2 instances ready"]);
    assert_eq!(messages(2, 0, Reach::Up), ["calls from us-west went to us-east: 0 of 4 instances ready"]);
    assert_eq!(
        messages(1, 4, Reach::Down),
        ["calls from us-east stayed there instead of going to us-west: no gateway answers"]
    );
    assert_eq!(
        messages(0, 4, Reach::Down),
        ["no cluster could take its calls: 0 of 2 instances ready in us-east, no gateway answers in us-west"]
    );
}

#[test]
fn failover_is_reported_for_dead_port_but_not_for_standby_or_evacuated_cluster() {
    let dead_port = messages_with(2, 4, Reach::Up, |service| {
        let deaf = |one: &Endpoint| Endpoint { ports: [(80, 80), (81, 81)].into(), silent: [80].into(), ..one.clone() };
        service.endpoints = service.endpoints.iter().map(deaf).collect();
    });
    assert_eq!(dead_port, ["calls from us-east went to us-west: 0 of 2 instances ready on port 80"]);
    let idle = |claim, evacuated_permille| {
        let steering =
            Arc::new(Steering { own: Some(ClusterSteering { claim, evacuated_permille }), ..Steering::default() });
        messages_with(0, 4, Reach::Up, |service| service.steering = Some(steering.clone()))
    };
    assert_eq!(idle(None, WHOLE), [""; 0]);
    assert_eq!(
        idle(Some(TrafficClaim::Priority(2)), 0),
        ["the standby us-east could not have taken over: 0 of 2 instances ready"]
    );
}

#[test]
fn down_or_partly_ready_active_site_records_no_failover_event() {
    let beside_standby = |west, reach| {
        let own = Some(ClusterSteering { claim: Some(TrafficClaim::Priority(2)), evacuated_permille: 0 });
        let steering = Arc::new(Steering { own, ..Steering::default() });
        messages_with(2, west, reach, |service| service.steering = Some(steering.clone()))
    };
    assert_eq!(beside_standby(4, Reach::Down), [""; 0]);
    assert_eq!(beside_standby(1, Reach::Up), [""; 0]);
    assert_eq!(beside_standby(0, Reach::Up), ["calls from us-west went to us-east: 0 of 4 instances ready"]);
}

#[test]
fn replica_is_no_failover_but_the_loss_of_the_primary_is() {
    let world = World::sample();
    let at = |closes_connections, has_primary: bool, west| {
        let mut now = world.state.read(UnixMillis(0));
        let mut service = Service::clone(now.snapshot.service("shop", "reviews").expect("known"));
        service.options.local.tunnels = Some(Arc::new(TunnelRules { closes_connections, ..TunnelRules::default() }));
        service.endpoints = service.endpoints.iter().take(has_primary.into()).cloned().collect();
        service.remotes[0].capacity = Capacity { ready: west, total: 2 };
        Arc::make_mut(&mut now.snapshot).services.insert(service.name.clone(), Arc::new(service));
        now
    };
    let ongoing = |services: &ServiceEvents| Vec::from_iter(services.current_observations().map(|(_, one)| one.what));

    let ordinary = ServiceEvents::from_snapshot(&at(false, true, 0), Vec::new());
    assert_eq!(ongoing(&ordinary), ["calls from us-west went to us-east"]);

    let mut services = ServiceEvents::from_snapshot(&at(true, true, 0), Vec::new());
    assert_eq!(ongoing(&services), [""; 0]);
    assert_eq!(services.update(&at(true, true, 0), &at(true, false, 0)), Observations::new());
    assert_eq!(ongoing(&services), ["no cluster could take its calls"]);
    let changes = services.update(&at(true, false, 0), &at(true, false, 1));
    assert_eq!(Vec::from_iter(changes.into_values().map(|one| one.what)), ["calls went to us-west instead of us-east"]);
    assert_eq!(ongoing(&services), [""; 0]);
}

#[test]
fn imported_service_can_be_a_database_only_with_a_declared_tcp_port() {
    let now = World::sample().state.read(UnixMillis(0));
    let mut service = Service::clone(now.snapshot.service("shop", "reviews").expect("known"));
    service.name = "shop/imported".parse().expect("valid");
    service.remotes = vec![service.remotes[0].clone(); 2];
    for (protocol, is_possible) in [(AppProtocol::Tcp, true), (AppProtocol::Detect, false)] {
        service.ports.iter_mut().for_each(|port| port.protocol = protocol);
        assert_eq!(RoleSelection::of(&now, &service).is_some(), is_possible, "{protocol:?}");
    }
}

#[test]
fn unready_new_export_causes_no_event_for_two_minutes() {
    let world = World::sample();
    let at = |seconds: u64| world.state.read(UnixMillis(1_000 * seconds));
    let mut services = ServiceEvents::from_snapshot(&at(0), Vec::new());
    let mut unexported = at(0);
    unexported.registry = Arc::default();
    for (before, seconds, count) in [(unexported, 0, 0), (at(0), 119, 0), (at(119), 120, 1)] {
        assert_eq!(services.update(&before, &at(seconds)), Observations::new());
        assert_eq!(services.current_observations().count(), count, "one of the two instances in us-east is not ready");
    }
}

#[test]
fn restart_does_not_end_the_grace_period_of_a_new_export() {
    let world = World::sample();
    let created = UnixMillis::from(std::time::SystemTime::now());
    for (age, count) in [(Duration::ZERO, 0), (NEW_EXPORT_GRACE, 1)] {
        let services = ServiceEvents::from_snapshot(&world.state.read(created.saturating_add(age)), Vec::new());
        assert_eq!(services.current_observations().count(), count, "after {age:?}");
    }
}

#[test]
fn restart_gives_a_new_export_no_second_grace_period_during_its_failover() {
    let now = World::sample().state.read(std::time::SystemTime::now().into());
    let failed = vec![("shop/reviews".parse().expect("valid"), now.config.cluster.clone())];
    assert_eq!(ServiceEvents::from_snapshot(&now, failed).current_observations().count(), 1);
}

#[test]
fn export_that_the_health_report_lacks_is_an_outage_only_after_a_grace_period() {
    let world = World::sample();
    let mut view = View::clone(&world.state.read(UnixMillis(0)).snapshot);
    let mut service = Service::clone(view.service("shop", "reviews").expect("known"));
    let name = service.name.clone();
    service.exported_here = false;
    service.remotes[0].capacity = Capacity::default();
    view.services.insert(name.clone(), Arc::new(service));
    let with_report = |services| {
        let mut now = world.state.read(UnixMillis(0));
        now.snapshot = Arc::new(view.clone());
        now.peers = Arc::new(PeerTable::unit(2, PeerHealth { services, ..now.peers[&2].clone() }));
        now
    };

    let unreported = with_report(OrdMap::new());
    let mut services = ServiceEvents::from_snapshot(&unreported, Vec::new());
    assert_eq!(services.current_observations().count(), 0);

    services.update(&unreported, &with_report(OrdMap::unit(name, Capacity::default())));
    assert_eq!(services.current_observations().count(), 1, "an export without instances");

    for (millis, count) in [(60_000, 0), (89_000, 0), (90_000, 1)] {
        let mut now = with_report(OrdMap::new());
        now.now = UnixMillis(millis);
        services.update(&world.state.read(UnixMillis(0)), &now);
        assert_eq!(services.current_observations().count(), count, "at {millis} ms");
    }
}
