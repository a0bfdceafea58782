use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use isthmus_decision::plan::UpstreamKey;
use isthmus_model::health::Reach;
use isthmus_model::name::locality::Proximity;
use isthmus_model::service::selection::{Selection, SidecarGroup, SidecarGroups, SidecarId};
use isthmus_model::service::{AppProtocol, Capacity, EffectiveOptions, Endpoint, ServicePort, Topology};
use isthmus_model::view::{Coverage, GatewayEndpoint, RemoteBackend, RemoteCluster, Service, Site};
use prometheus_client::registry::Registry;

use super::outliers::FailureKind;
use super::*;

pub(crate) const PORT: u16 = 80;
const EJECTED_FIRST: Duration = Duration::from_secs(1);

pub(crate) fn service(endpoints: u8) -> Arc<Service> {
    let endpoint = |last: u8| Endpoint {
        address: [10, 0, 0, last].into(),
        ports: BTreeMap::from([(PORT, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/reviews".parse().expect("valid"),
        ready: true,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    };
    Arc::new(Service {
        ports: vec![ServicePort { name: None, port: PORT, protocol: AppProtocol::Http }],
        federated: true,
        exported_here: true,
        endpoints: (1..=endpoints).map(endpoint).collect(),
        ..Service::new("shop/reviews".parse().expect("valid"))
    })
}

/// Returns another cluster with `instances` instances behind its only gateway.
pub(crate) fn remote(number: u8, instances: u32) -> RemoteBackend {
    let east_west = ([10, 1, 0, number], 15443).into();
    let gateway = GatewayEndpoint {
        name: "gw-1".parse().expect("valid"),
        east_west,
        reach: Reach::Up,
        has_health_stream: true,
        fallbacks: Vec::new(),
        is_indirect: false,
        is_refusing: false,
    };
    let cluster = RemoteCluster {
        trust: Default::default(),
        name: format!("cluster-{number}").parse().expect("valid"),
        locality: "r2".parse().expect("valid"),
        proximity: Proximity::OtherRegion,
        gateways: BTreeMap::from([(1, gateway)]),
    };
    RemoteBackend {
        cluster: Arc::new(cluster),
        ports: vec![PORT],
        identities: BTreeSet::new(),
        gateway_terminates_tls: false,
        capacity: Capacity { ready: instances, total: instances },
        variant: None,
        sidecars: SidecarGroups::default(),
    }
}

pub(crate) fn view_of<const N: usize>(services: [Arc<Service>; N]) -> View {
    let site = Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us-east".parse().expect("valid"),
        locality: "r1".parse().expect("valid"),
    };
    let services = services.into_iter().map(|service| (service.name.clone(), service)).collect();
    View { services, ..View::empty(site, Coverage::Complete) }
}

/// Returns a balancer that draws the same numbers in every run.
pub(crate) fn balancer() -> Balancer {
    let metrics = Arc::new(Metrics::register(&mut Registry::default()));
    let rng = Rng(AtomicU64::new(0));
    Balancer { own_client: rng.next(), rng, ..Balancer::new(metrics, Topology::default(), None, Arc::default()) }
}

struct Fixture {
    balancer: Balancer,
    traffic: Arc<PortBalancer>,
    service: Arc<Service>,
}

impl Fixture {
    fn of(endpoints: u8) -> Self {
        let balancer = balancer();
        let service = service(endpoints);
        Self { traffic: balancer.port_balancer(&service, PORT), balancer, service }
    }

    fn pick(&self, tried: &TriedDestinations, now: Instant) -> Option<Pick> {
        self.traffic.pick(&self.service, PORT, tried, self.balancer.random(), now)
    }
}

#[test]
fn clients_stay_with_an_instance_until_it_fails() {
    let fixture = Fixture::of(5);
    let now = Instant::now();
    let instances = || -> Vec<UpstreamKey> {
        let pick = |client: u8| fixture.traffic.pick_for(&fixture.service, PORT, client, now).expect("an instance");
        (0..100).map(|client| pick(client).key().clone()).collect()
    };
    let before = instances();
    assert_eq!(before, instances());
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 5, "all have clients");
    let failing = fixture.traffic.pick_for(&fixture.service, PORT, 0_u8, now).expect("an instance");
    failing.record_failure(FailureKind::Connect, now);
    let after = instances();
    let moved = |(before, after): (&UpstreamKey, &UpstreamKey)| (before == failing.key()) == (before != after);
    assert!(before.iter().zip(&after).all(moved), "only its clients moved");
}

/// Returns an exported service with session affinity, and 12 sidecars behind two gateways in each of two clusters.
fn sticky_service() -> Arc<Service> {
    let export = |number| {
        let mut backend = remote(number, 12);
        backend.sidecars = Arc::new([SidecarGroup { variant: None, ids: (0..12).map(SidecarId).collect() }]);
        let gateways = &mut Arc::make_mut(&mut backend.cluster).gateways;
        gateways.insert(2, GatewayEndpoint { east_west: ([10, 2, 0, number], 15443).into(), ..gateways[&1].clone() });
        backend
    };
    Arc::new(Service {
        remotes: vec![export(1), export(2)],
        options: EffectiveOptions { has_session_affinity: true, ..EffectiveOptions::default() },
        portable_affinity: Some("own".parse().expect("valid")),
        ..Service::clone(&service(0))
    })
}

#[test]
fn proxies_agree_on_keys_among_more_sidecars_than_their_subsets_have() {
    let service = sticky_service();
    let mapping = || -> Vec<UpstreamKey> {
        let traffic = balancer().port_balancer(&service, PORT);
        let pick = |key| traffic.pick_portable(&service, PORT, key, &TriedDestinations::default(), Instant::now());
        (0..500).map(|key| pick(key).expect("an instance").key().clone()).collect()
    };
    assert_eq!(mapping(), mapping());
    assert_eq!(BTreeSet::from_iter(mapping()).len(), 24);
}

#[test]
fn hash_key_reaches_the_same_sidecar_through_another_gateway() {
    let service = sticky_service();
    let traffic = balancer().port_balancer(&service, PORT);
    let now = Instant::now();
    let mut tried = TriedDestinations::default();
    let first = traffic.pick_portable(&service, PORT, 7, &tried, now).expect("an instance");
    tried.record_failed(&first, true);
    assert!(traffic.pick_portable(&service, PORT, 7, &tried, now).is_none(), "a retry needs another destination");

    first.record_ending(outcome::AttemptOutcome::ConnectFailed, now);
    let second = traffic.pick_portable(&service, PORT, 7, &tried, now).expect("an instance");
    let UpstreamKey::Remote(cluster, _, sidecar) = first.key().clone() else { panic!("no instance is local") };
    assert_eq!(*second.key(), UpstreamKey::Remote(cluster, second.key().address(), sidecar));
}

#[test]
fn load_is_spread_evenly_across_equal_destinations() {
    let fixture = Fixture::of(5);
    let now = Instant::now();
    let held: Vec<Pick> = (0..500).filter_map(|_| fixture.pick(&TriedDestinations::default(), now)).collect();
    let mut counts: HashMap<&UpstreamKey, usize> = HashMap::new();
    for pick in &held {
        *counts.entry(pick.key()).or_default() += 1;
    }
    assert_eq!(counts.len(), 5);
    assert!(counts.values().all(|count| (85..=115).contains(count)), "{counts:?}");
}

#[test]
fn destination_with_outstanding_requests_gets_fewer_new_ones() {
    let fixture = Fixture::of(2);
    let now = Instant::now();
    let slow: Vec<Pick> = (0..20).filter_map(|_| fixture.pick(&TriedDestinations::default(), now)).collect();
    let key = slow[0].key().clone();
    let (stuck, done): (Vec<Pick>, Vec<Pick>) = slow.into_iter().partition(|pick| *pick.key() == key);
    drop(done);
    for _ in 0..stuck.len() - 1 {
        let pick = fixture.pick(&TriedDestinations::default(), now).expect("a destination");
        assert_ne!(*pick.key(), key, "the idle one is lighter");
    }
}

/// The destination of a finished request.
fn key_of(over: Pick) -> UpstreamKey {
    over.key().clone()
}

/// Checks how often each of two clusters is chosen when no request is in flight.
#[test]
fn idle_destinations_are_chosen_by_weight() {
    let mut fixture = Fixture::of(0);
    fixture.service = Arc::new(Service { remotes: vec![remote(1, 3), remote(2, 1)], ..Service::clone(&service(0)) });
    let now = Instant::now();
    let first = UpstreamKey::Remote("cluster-1".parse().expect("valid"), ([10, 1, 0, 1], 15443).into(), Selection::ALL);
    let picked = (0..4_000)
        .filter(|_| fixture.pick(&TriedDestinations::default(), now).is_some_and(|pick| *pick.key() == first));
    let picked = picked.count();
    assert!((2_850..3_150).contains(&picked), "three quarters: {picked}");
}

#[test]
fn a_slow_destination_gets_little_until_its_latency_expires() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let slow = fixture.pick(&TriedDestinations::default(), start).expect("a destination");
    slow.record_success(start + Duration::from_millis(500));
    let slow = key_of(slow);
    let mut tried = TriedDestinations::default();
    let quick =
        (0..100).filter_map(|_| fixture.pick(&tried, start)).find(|pick| *pick.key() != slow).expect("the other");
    quick.record_success(start + Duration::from_millis(5));
    drop(quick);
    let now = start + Duration::from_millis(600);
    let picks = |now| {
        (0..100)
            .filter(|_| fixture.pick(&TriedDestinations::default(), now).is_some_and(|pick| *pick.key() == slow))
            .count()
    };
    assert_eq!(picks(now), 0);
    assert!(picks(start + Duration::from_secs(11)) > 20, "it may be better by now");
    tried.record_failed(&fixture.pick(&TriedDestinations::default(), now).expect("the quick one"), false);
    assert_eq!(*fixture.pick(&tried, now).expect("the slow one").key(), slow, "better than nothing");
}

#[test]
fn session_setup_does_not_count_as_latency() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let mut new = fixture.pick(&TriedDestinations::default(), start).expect("a destination");
    let asked = start + Duration::from_millis(500);
    let answered = start + Duration::from_millis(505);
    new.restart_timer(asked);
    new.record_success(answered);
    let new = key_of(new);
    let known = (0..100)
        .filter_map(|_| fixture.pick(&TriedDestinations::default(), asked))
        .find(|pick| *pick.key() != new)
        .expect("the other");
    known.record_success(answered);
    drop(known);
    let picks = (0..100)
        .filter_map(|_| fixture.pick(&TriedDestinations::default(), answered))
        .filter(|pick| *pick.key() == new);
    assert!((30..70).contains(&picks.count()), "both answer within 5 ms");
}

#[test]
fn upload_time_does_not_count_as_latency() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let pick = |now| fixture.pick(&TriedDestinations::default(), now).expect("a destination");
    (0..100).for_each(|_| pick(start).record_success(start + Duration::from_millis(5)));
    let mut upload = pick(start);
    let end = start + Duration::from_secs(1);
    upload.ignore_latency();
    upload.record_success(end);
    let taker = key_of(upload);
    assert!((400..600).contains(&(0..1_000).filter(|_| *pick(end).key() == taker).count()));
}

#[test]
fn new_instance_gets_little_traffic_during_slow_start() {
    let mut fixture = Fixture::of(1);
    let start = Instant::now();
    drop(fixture.pick(&TriedDestinations::default(), start));
    fixture.service = service(2);
    let newcomer = UpstreamKey::Local(([10, 0, 0, 2], 15006).into());
    let picks = |now| {
        (0..1_000)
            .filter(|_| fixture.pick(&TriedDestinations::default(), now).is_some_and(|pick| *pick.key() == newcomer))
            .count()
    };
    let at_first = picks(start);
    let later = picks(start + Duration::from_secs(20));
    assert!((20..100).contains(&at_first), "a tenth of a half: {at_first}");
    assert!((400..600).contains(&later), "{later}");
}

#[test]
fn at_most_half_are_ejected_for_error_responses() {
    let fixture = Fixture::of(4);
    let now = Instant::now();
    for _ in 0..200 {
        if let Some(pick) = fixture.pick(&TriedDestinations::default(), now) {
            pick.record_failure(FailureKind::ServerError, now);
        }
    }
    let mut left: Vec<UpstreamKey> = (0..200)
        .filter_map(|_| fixture.pick(&TriedDestinations::default(), now))
        .map(|pick| pick.key().clone())
        .collect();
    left.sort();
    left.dedup();
    assert_eq!(left.len(), 2);
}

#[test]
fn failback_to_a_nearer_level_is_gradual() {
    let mut fixture = Fixture::of(1);
    fixture.service = Arc::new(Service { remotes: vec![remote(1, 10)], ..Service::clone(&service(1)) });
    let start = Instant::now();
    let near = UpstreamKey::Local(([10, 0, 0, 1], 15006).into());
    let picks = |now| {
        (0..1_000)
            .filter(|_| fixture.pick(&TriedDestinations::default(), now).is_some_and(|pick| *pick.key() == near))
            .count()
    };
    assert_eq!(picks(start), 1_000);
    fixture
        .pick(&TriedDestinations::default(), start)
        .expect("the near one")
        .record_failure(FailureKind::Connect, start);
    assert_eq!(picks(start), 0);
    let after = |millis| start + EJECTED_FIRST + Duration::from_millis(millis);
    assert_eq!(picks(after(1)), 0, "it is not asked yet");
    // Advance the time in small steps, with requests at each.
    let mut shares = Vec::new();
    for quarter in 1..=52 {
        // Send enough requests that the near instance is not missed by chance.
        for _ in 0..50 {
            if let Some(pick) = fixture.pick(&TriedDestinations::default(), after(quarter * 250)) {
                pick.record_success(after(quarter * 250));
            }
        }
        if quarter % 26 == 0 {
            shares.push(picks(after(quarter * 250)));
        }
    }
    assert!((250..650).contains(&shares[0]) && shares[1] == 1_000, "{shares:?}");
}

#[test]
fn failback_progresses_without_traffic() {
    let with = |endpoints| Arc::new(Service { remotes: vec![remote(1, 10)], ..Service::clone(&service(endpoints)) });
    let is_near = |fixture: &Fixture, now| {
        (0..100).all(|_| {
            fixture
                .pick(&TriedDestinations::default(), now)
                .is_some_and(|pick| matches!(pick.key(), UpstreamKey::Local(_)))
        })
    };
    let start = Instant::now();
    let later = start + Duration::from_secs(60);

    let ejected = Fixture { service: with(1), ..Fixture::of(1) };
    ejected
        .pick(&TriedDestinations::default(), start)
        .expect("the near one")
        .record_failure(FailureKind::Connect, start);
    assert!(!is_near(&ejected, start));
    let trial = ejected.pick(&TriedDestinations::default(), later).expect("a destination");
    trial.record_success(later);
    assert!(matches!(trial.key(), UpstreamKey::Local(_)) && is_near(&ejected, later));

    let mut scaled = Fixture { service: with(0), ..Fixture::of(1) };
    assert!(!is_near(&scaled, start));
    scaled.service = with(1);
    scaled.traffic.note_version(&scaled.service, start);
    assert!(is_near(&scaled, later));
}

#[test]
fn tried_destinations_are_not_tried_again() {
    let fixture = Fixture::of(3);
    let now = Instant::now();
    let mut tried = TriedDestinations::default();
    for _ in 0..3 {
        let pick = fixture.pick(&tried, now).expect("another destination");
        assert!(!tried.contains(pick.key()));
        tried.record_failed(&pick, false);
    }
    assert!(fixture.pick(&tried, now).is_none());
}

#[test]
fn an_ejected_destination_gets_nothing_then_one_trial_then_its_share() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let pick = fixture.pick(&TriedDestinations::default(), start).expect("a destination");
    let bad = pick.key().clone();
    pick.record_failure(FailureKind::Connect, start);
    drop(pick);
    let picks = |now| {
        (0..50)
            .filter(|_| fixture.pick(&TriedDestinations::default(), now).is_some_and(|pick| *pick.key() == bad))
            .count()
    };
    assert_eq!(picks(start), 0);
    let expired = start + EJECTED_FIRST;
    let mut trial = None;
    for _ in 0..50 {
        let pick = fixture.pick(&TriedDestinations::default(), expired).expect("a destination");
        if *pick.key() == bad {
            assert!(trial.replace(pick).is_none(), "one trial at a time");
        }
    }
    trial.expect("a trial").record_success(expired);
    assert!(picks(expired + Duration::from_secs(20)) > 0);
}

#[test]
fn when_all_are_ejected_all_are_tried() {
    let fixture = Fixture::of(2);
    let now = Instant::now();
    for _ in 0..10 {
        if let Some(pick) = fixture.pick(&TriedDestinations::default(), now) {
            pick.record_failure(FailureKind::Connect, now);
        }
    }
    let mut tried = TriedDestinations::default();
    for _ in 0..2 {
        tried.record_failed(&fixture.pick(&tried, now + Duration::from_millis(1)).expect("another destination"), false);
    }
    assert!(fixture.pick(&tried, now).is_none());
}

#[test]
fn a_new_view_applies_and_keeps_destination_state() {
    let mut fixture = Fixture::of(2);
    let now = Instant::now();
    let pick = fixture.pick(&TriedDestinations::default(), now).expect("a destination");
    let bad = pick.key().clone();
    pick.record_failure(FailureKind::Connect, now);
    fixture.service = service(3);
    let mut seen: Vec<UpstreamKey> =
        (0..100).filter_map(|_| fixture.pick(&TriedDestinations::default(), now)).map(|p| p.key().clone()).collect();
    seen.sort();
    seen.dedup();
    assert_eq!(seen.len(), 2);
    assert!(!seen.contains(&bad));
}

#[test]
fn retry_tries_a_remote_cluster_before_exhausting_local_instances() {
    let mut near = Service::clone(&service(10));
    near.remotes.push(remote(1, 1));
    let mut fixture = Fixture::of(1);
    fixture.service = Arc::new(near);
    let now = Instant::now();
    let mut tried = TriedDestinations::default();
    let mut remote = Vec::new();
    for _ in 0..4 {
        let pick = fixture.pick(&tried, now).expect("a destination");
        pick.record_failure(FailureKind::Connect, now);
        tried.record_failed(&pick, false);
        remote.push(matches!(pick.key(), UpstreamKey::Remote(..)));
    }
    assert_eq!(remote, [false, false, true, false]);
}

#[test]
fn a_remote_sidecar_is_found_through_each_of_its_gateways() {
    let mut backend = remote(1, 1);
    let id = SidecarId::of(([10, 1, 1, 1], 15006).into());
    let gateways = &mut Arc::make_mut(&mut backend.cluster).gateways;
    let first = gateways[&1].clone();
    *gateways = BTreeMap::from([
        (2, GatewayEndpoint { east_west: ([10, 1, 0, 2], 15443).into(), ..first.clone() }),
        (1, first),
    ]);
    backend.sidecars = [SidecarGroup { variant: None, ids: [id].into_iter().collect() }].into_iter().collect();
    let service = Service { remotes: vec![backend.clone()], ..Service::clone(&service(0)) };
    for gateway in backend.cluster.gateways.values() {
        let key = UpstreamKey::Remote(
            backend.cluster.name.clone(),
            gateway.east_west,
            Selection::Sidecar { id, variant: None },
        );
        assert_eq!(Fixture::of(0).traffic.pick_by_key(&service, PORT, &key, Instant::now()).map(key_of), Some(key));
    }
}
