mod churn;

use std::cell::RefCell;
use std::collections::{BTreeSet, HashMap};

use http::StatusCode;
use isthmus_model::fixture::{PORT, remote, service};
use isthmus_model::service::EffectiveOptions;
use isthmus_model::service::selection::{Selection, SidecarGroup, SidecarId};
use isthmus_model::view::GatewayEndpoint;
use rand::rngs::StdRng;
use rand::{RngCore, SeedableRng};

use super::*;
use crate::outcome::AttemptOutcome;
use crate::retry::TriedDestinations;

const EJECTED_FIRST: Duration = Duration::from_secs(1);
const SUCCESS: AttemptOutcome = AttemptOutcome::Status(StatusCode::OK);
const UNREACHABLE: AttemptOutcome = AttemptOutcome::Unreachable;
pub(super) const SERVER_ERROR: AttemptOutcome = AttemptOutcome::Status(StatusCode::INTERNAL_SERVER_ERROR);

/// A balancer that draws the same numbers in every run.
struct Fixture {
    balancer: RefCell<LoadBalancer>,
    random: RefCell<StdRng>,
    service: Arc<Service>,
}

impl Fixture {
    fn of(endpoints: u8) -> Self {
        Self::with_seed(service(endpoints), 0)
    }

    fn with_seed(service: Arc<Service>, seed: u64) -> Self {
        let balancer =
            LoadBalancer::new(&service, PORT, CallingProxy { seed, ..CallingProxy::default() }, Instant::now());
        Self { balancer: RefCell::new(balancer), random: RefCell::new(StdRng::seed_from_u64(seed)), service }
    }

    fn pick(&self, now: Instant) -> Option<Choice> {
        self.pick_untried(&TriedDestinations::default(), now)
    }

    fn pick_untried(&self, tried: &TriedDestinations, now: Instant) -> Option<Choice> {
        self.balancer.borrow_mut().select_by_load(&self.service, PORT, tried, self.random.borrow_mut().next_u64(), now)
    }

    fn pick_for(&self, client: u8, now: Instant) -> Option<Choice> {
        self.balancer.borrow_mut().select_by_affinity(&self.service, PORT, client, now)
    }

    fn pick_portable(&self, key: u64, tried: &TriedDestinations, now: Instant) -> Option<Choice> {
        self.balancer.borrow_mut().select_by_portable_affinity(&self.service, PORT, key, tried, now)
    }

    fn end(&self, choice: &mut Choice, outcome: AttemptOutcome, now: Instant) {
        self.balancer.borrow_mut().record(choice, AttemptObservation::Ended(outcome), now);
    }
}

fn add_failed(tried: &mut TriedDestinations, choice: &Choice, failed_promptly: bool) {
    tried.record_failed(choice.key(), choice.proximity, failed_promptly);
}

#[test]
fn clients_stay_with_an_instance_until_it_fails() {
    let fixture = Fixture::of(5);
    let now = Instant::now();
    let instances = || -> Vec<UpstreamKey> {
        let pick = |client: u8| fixture.pick_for(client, now).expect("an instance");
        (0..100).map(|client| pick(client).key().clone()).collect()
    };
    let before = instances();
    assert_eq!(before, instances());
    assert_eq!(before.iter().collect::<BTreeSet<_>>().len(), 5, "all have clients");
    let mut failing = fixture.pick_for(0_u8, now).expect("an instance");
    fixture.end(&mut failing, UNREACHABLE, now);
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
    let mapping = |seed| -> Vec<UpstreamKey> {
        let fixture = Fixture::with_seed(service.clone(), seed);
        let pick = |key| fixture.pick_portable(key, &TriedDestinations::default(), Instant::now());
        (0..500).map(|key| pick(key).expect("an instance").key().clone()).collect()
    };
    assert_eq!(mapping(1), mapping(2));
    assert_eq!(BTreeSet::from_iter(mapping(1)).len(), 24);
}

#[test]
fn hash_key_reaches_the_same_sidecar_through_another_gateway() {
    let fixture = Fixture::with_seed(sticky_service(), 0);
    let now = Instant::now();
    let mut tried = TriedDestinations::default();
    let mut first = fixture.pick_portable(7, &tried, now).expect("an instance");
    add_failed(&mut tried, &first, true);
    assert!(fixture.pick_portable(7, &tried, now).is_none(), "a retry needs another destination");

    fixture.end(&mut first, AttemptOutcome::ConnectFailed, now);
    let second = fixture.pick_portable(7, &tried, now).expect("an instance");
    let UpstreamKey::Remote(cluster, _, sidecar) = first.key().clone() else { panic!("no instance is local") };
    assert_eq!(*second.key(), UpstreamKey::Remote(cluster, second.key().address(), sidecar));
}

#[test]
fn load_is_spread_evenly_across_equal_destinations() {
    let fixture = Fixture::of(5);
    let now = Instant::now();
    let held: Vec<Choice> = (0..500).filter_map(|_| fixture.pick(now)).collect();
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
    let slow: Vec<Choice> = (0..20).filter_map(|_| fixture.pick(now)).collect();
    let key = slow[0].key().clone();
    let (stuck, done): (Vec<Choice>, Vec<Choice>) = slow.into_iter().partition(|pick| *pick.key() == key);
    drop(done);
    for _ in 0..stuck.len() - 1 {
        let pick = fixture.pick(now).expect("a destination");
        assert_ne!(*pick.key(), key, "the idle one is lighter");
    }
}

/// The destination of a finished request.
fn key_of(over: Choice) -> UpstreamKey {
    over.key().clone()
}

/// Checks how often each of two clusters is chosen when no request is in flight.
#[test]
fn idle_destinations_are_chosen_by_weight() {
    let mut fixture = Fixture::of(0);
    fixture.service = Arc::new(Service { remotes: vec![remote(1, 3), remote(2, 1)], ..Service::clone(&service(0)) });
    let now = Instant::now();
    let first = UpstreamKey::Remote("cluster-1".parse().expect("valid"), ([10, 1, 0, 1], 15443).into(), Selection::ALL);
    let picked = (0..4_000).filter(|_| fixture.pick(now).is_some_and(|pick| *pick.key() == first));
    let picked = picked.count();
    assert!((2_850..3_150).contains(&picked), "three quarters: {picked}");
}

#[test]
fn a_slow_destination_gets_little_until_its_latency_expires() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let mut slow = fixture.pick(start).expect("a destination");
    fixture.end(&mut slow, SUCCESS, start + Duration::from_millis(500));
    let slow = key_of(slow);
    let mut tried = TriedDestinations::default();
    let mut quick = (0..100)
        .filter_map(|_| fixture.pick_untried(&tried, start))
        .find(|pick| *pick.key() != slow)
        .expect("the other");
    fixture.end(&mut quick, SUCCESS, start + Duration::from_millis(5));
    drop(quick);
    let now = start + Duration::from_millis(600);
    let picks = |now| (0..100).filter(|_| fixture.pick(now).is_some_and(|pick| *pick.key() == slow)).count();
    assert_eq!(picks(now), 0);
    assert!(picks(start + Duration::from_secs(11)) > 20, "it may be better by now");
    add_failed(&mut tried, &fixture.pick(now).expect("the quick one"), false);
    assert_eq!(*fixture.pick_untried(&tried, now).expect("the slow one").key(), slow, "better than nothing");
}

#[test]
fn session_setup_does_not_count_as_latency() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let mut new = fixture.pick(start).expect("a destination");
    let asked = start + Duration::from_millis(500);
    let answered = start + Duration::from_millis(505);
    new.restart_timer(asked);
    fixture.end(&mut new, SUCCESS, answered);
    let new = key_of(new);
    let mut known = (0..100).filter_map(|_| fixture.pick(asked)).find(|pick| *pick.key() != new).expect("the other");
    fixture.end(&mut known, SUCCESS, answered);
    drop(known);
    let picks = (0..100).filter_map(|_| fixture.pick(answered)).filter(|pick| *pick.key() == new);
    assert!((30..70).contains(&picks.count()), "both answer within 5 ms");
}

#[test]
fn upload_time_does_not_count_as_latency() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let pick = |now| fixture.pick(now).expect("a destination");
    (0..100).for_each(|_| fixture.end(&mut pick(start), SUCCESS, start + Duration::from_millis(5)));
    let mut upload = pick(start);
    let end = start + Duration::from_secs(1);
    upload.ignore_latency();
    fixture.end(&mut upload, SUCCESS, end);
    let taker = key_of(upload);
    assert!((400..600).contains(&(0..1_000).filter(|_| *pick(end).key() == taker).count()));
}

#[test]
fn new_instance_gets_little_traffic_during_slow_start() {
    let mut fixture = Fixture::of(1);
    let start = Instant::now();
    drop(fixture.pick(start));
    fixture.service = service(2);
    let newcomer = UpstreamKey::Local(([10, 0, 0, 2], 15006).into());
    let picks = |now| (0..1_000).filter(|_| fixture.pick(now).is_some_and(|pick| *pick.key() == newcomer)).count();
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
        if let Some(mut pick) = fixture.pick(now) {
            fixture.end(&mut pick, SERVER_ERROR, now);
        }
    }
    let mut left: Vec<UpstreamKey> =
        (0..200).filter_map(|_| fixture.pick(now)).map(|pick| pick.key().clone()).collect();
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
    let picks = |now| (0..1_000).filter(|_| fixture.pick(now).is_some_and(|pick| *pick.key() == near)).count();
    assert_eq!(picks(start), 1_000);
    fixture.end(&mut fixture.pick(start).expect("the near one"), UNREACHABLE, start);
    assert_eq!(picks(start), 0);
    let after = |millis| start + EJECTED_FIRST + Duration::from_millis(millis);
    assert_eq!(picks(after(1)), 0, "it is not asked yet");
    // Advance the time in small steps, with requests at each.
    let mut shares = Vec::new();
    for quarter in 1..=52 {
        // Send enough requests that the near instance is not missed by chance.
        for _ in 0..50 {
            if let Some(mut pick) = fixture.pick(after(quarter * 250)) {
                fixture.end(&mut pick, SUCCESS, after(quarter * 250));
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
        (0..100).all(|_| fixture.pick(now).is_some_and(|pick| matches!(pick.key(), UpstreamKey::Local(_))))
    };
    let start = Instant::now();
    let later = start + Duration::from_secs(60);

    let ejected = Fixture { service: with(1), ..Fixture::of(1) };
    ejected.end(&mut ejected.pick(start).expect("the near one"), UNREACHABLE, start);
    assert!(!is_near(&ejected, start));
    let mut trial = ejected.pick(later).expect("a destination");
    ejected.end(&mut trial, SUCCESS, later);
    assert!(matches!(trial.key(), UpstreamKey::Local(_)) && is_near(&ejected, later));

    let mut scaled = Fixture { service: with(0), ..Fixture::of(1) };
    assert!(!is_near(&scaled, start));
    scaled.service = with(1);
    scaled.balancer.borrow_mut().note_version(&scaled.service, start);
    assert!(is_near(&scaled, later));
}

#[test]
fn tried_destinations_are_not_tried_again() {
    let fixture = Fixture::of(3);
    let now = Instant::now();
    let mut tried = TriedDestinations::default();
    for _ in 0..3 {
        let pick = fixture.pick_untried(&tried, now).expect("another destination");
        assert!(!tried.contains(pick.key()));
        add_failed(&mut tried, &pick, false);
    }
    assert!(fixture.pick_untried(&tried, now).is_none());
}

#[test]
fn an_ejected_destination_gets_nothing_then_one_trial_then_its_share() {
    let fixture = Fixture::of(2);
    let start = Instant::now();
    let mut pick = fixture.pick(start).expect("a destination");
    let bad = pick.key().clone();
    fixture.end(&mut pick, UNREACHABLE, start);
    drop(pick);
    let picks = |now| (0..50).filter(|_| fixture.pick(now).is_some_and(|pick| *pick.key() == bad)).count();
    assert_eq!(picks(start), 0);
    let expired = start + EJECTED_FIRST;
    let mut trial = None;
    for _ in 0..50 {
        let pick = fixture.pick(expired).expect("a destination");
        if *pick.key() == bad {
            assert!(trial.replace(pick).is_none(), "one trial at a time");
        }
    }
    fixture.end(&mut trial.expect("a trial"), SUCCESS, expired);
    assert!(picks(expired + Duration::from_secs(20)) > 0);
}

#[test]
fn when_all_are_ejected_all_are_tried() {
    let fixture = Fixture::of(2);
    let now = Instant::now();
    for _ in 0..10 {
        if let Some(mut pick) = fixture.pick(now) {
            fixture.end(&mut pick, UNREACHABLE, now);
        }
    }
    let mut tried = TriedDestinations::default();
    for _ in 0..2 {
        let choice = fixture.pick_untried(&tried, now + Duration::from_millis(1)).expect("another destination");
        add_failed(&mut tried, &choice, false);
    }
    assert!(fixture.pick_untried(&tried, now).is_none());
}

#[test]
fn a_new_view_applies_and_keeps_destination_state() {
    let mut fixture = Fixture::of(2);
    let now = Instant::now();
    let mut pick = fixture.pick(now).expect("a destination");
    let bad = pick.key().clone();
    fixture.end(&mut pick, UNREACHABLE, now);
    fixture.service = service(3);
    let mut seen: Vec<UpstreamKey> = (0..100).filter_map(|_| fixture.pick(now)).map(|p| p.key().clone()).collect();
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
        let mut pick = fixture.pick_untried(&tried, now).expect("a destination");
        fixture.end(&mut pick, UNREACHABLE, now);
        add_failed(&mut tried, &pick, false);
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
        assert_eq!(
            Fixture::of(0).balancer.borrow_mut().select_named(&service, PORT, &key, Instant::now()).map(key_of),
            Some(key)
        );
    }
}

#[test]
fn choice_among_open_sessions_spares_a_sidecar_that_declines_calls() {
    let mut backend = remote(1, 3);
    backend.sidecars = Arc::new([SidecarGroup { variant: None, ids: (0..3).map(SidecarId).collect() }]);
    let fixture = Fixture::with_seed(Arc::new(Service { remotes: vec![backend], ..Service::clone(&service(0)) }), 0);
    let now = Instant::now();
    let mut tried = TriedDestinations::default();
    let [unopened, mut declining, other] = [(); 3].map(|()| {
        let choice = fixture.pick_untried(&tried, now).expect("a sidecar");
        add_failed(&mut tried, &choice, false);
        choice
    });
    (0..30).for_each(|_| fixture.end(&mut declining, AttemptOutcome::Refused, now));
    let open = [key_of(declining), key_of(other)];

    let instead = |_| {
        let random = fixture.random.borrow_mut().next_u64();
        fixture.balancer.borrow_mut().select_among_open(&fixture.service, &unopened, &open, random, now).map(key_of)
    };
    let chosen: Vec<UpstreamKey> = (0..1_000).filter_map(instead).collect();
    let count = |key: &UpstreamKey| chosen.iter().filter(|one| *one == key).count();
    assert_eq!(count(&open[0]) + count(&open[1]), 1_000);
    assert!((20..100).contains(&count(&open[0])), "a tenth of a half: {}", count(&open[0]));
}
