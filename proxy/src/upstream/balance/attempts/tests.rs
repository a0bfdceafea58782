use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Uri};
use isthmus_decision::balancer::PROMPT_FAILURE_TIME_MAX;
use isthmus_decision::failure::Delivery;
use isthmus_decision::outcome::AttemptOutcome;
use isthmus_decision::retry::ATTEMPTS_MAX;
use isthmus_identity::LiveIdentity;
use isthmus_model::fixture::{PORT, service, view_of};
use isthmus_model::rules::traffic::{RetryBudget, TrafficPolicy};
use isthmus_model::view::Service;
use tokio::sync::watch;
use tokio::time::sleep;

use super::*;
use crate::upstream::balance::Balancer;
use crate::upstream::balance::tests::balancer;
use crate::upstream::session::SessionPool;

const REFUSED: (Delivery, Duration) = (Delivery::NotDelivered, Duration::ZERO);

fn service_with_affinity(endpoints: u8) -> Arc<Service> {
    let mut service = service(endpoints);
    Arc::make_mut(&mut service).options.has_session_affinity = true;
    service
}

/// The error of an attempt in these tests.
enum TestError {
    SessionOver,
    Other,
}

impl SessionFailure for TestError {
    fn is_session_over(&self) -> bool {
        matches!(self, Self::SessionOver)
    }
}

fn pick_of(start: AttemptStart<Pick>) -> Pick {
    let (AttemptStart::New(pick) | AttemptStart::Resend(pick)) = start;
    pick
}

/// Runs a GET whose attempts fail as `fails` says. Retries see `later` as the updated service. Returns the last octet
/// of each address tried, and the time taken.
async fn run_failing_get(
    service: &Arc<Service>,
    balancer: &Balancer,
    later: Option<Arc<Service>>,
    fails: impl Fn(u8) -> (Delivery, Duration),
) -> (Vec<u8>, Duration) {
    let view = Arc::new(view_of([]));
    let sessions = &SessionPool::new(watch::channel(view.clone()).1, LiveIdentity::new(), balancer.metrics.clone());
    let traffic = &balancer.port_balancer(service, PORT);
    let refresh = &|| later.clone();
    let destinations =
        Destinations { balancer, traffic, sessions, site: &view.site, service, refresh, port: PORT, body: None };
    let uri = Uri::default();
    let call = CallProperties::new(service.clone(), PORT, &view.site.cluster, Some((&Method::GET, &uri)));
    let mut attempts = Attempts::new(destinations, call);
    let stall_signals = Default::default();
    let began = Instant::now();
    let mut tried = Vec::new();
    let mut hedged = HedgeState::new(&stall_signals);
    let start = |start, _| std::future::ready((pick_of(start), Err::<(), _>(TestError::Other)));
    while let Some((mut pick, _)) = attempts.next_result(&mut hedged, start).await {
        let IpAddr::V4(ip) = pick.key().address().ip() else { panic!("an address of IPv4") };
        let (delivery, after) = fails(ip.octets()[3]);
        sleep(after).await;
        tried.push(ip.octets()[3]);
        attempts.record_failure(&mut pick, AttemptFailure { delivery, ..AttemptFailure::no_capacity("") });
    }
    (tried, Instant::now() - began)
}

#[tokio::test(start_paused = true)]
async fn client_affinity_always_picks_the_same_instance() {
    let service = service_with_affinity(5);
    let balancer = balancer();
    let first = async || run_failing_get(&service, &balancer, None, |_| REFUSED).await.0[0];
    for _ in 0..20 {
        assert_eq!(first().await, first().await);
    }
}

#[tokio::test(start_paused = true)]
async fn retry_uses_the_updated_endpoints_of_the_service() {
    let moved = Service { endpoints: service(2).endpoints[1..].into(), ..Service::clone(&service(2)) };
    let (who, _) = run_failing_get(&service(1), &balancer(), Some(Arc::new(moved)), |_| REFUSED).await;
    assert_eq!(who, [1, 2, 2]);
}

#[tokio::test(start_paused = true)]
async fn a_refusing_destination_is_retried_when_no_other_is_left() {
    let only = service(1);
    let both = service(2);
    let many = service(9);
    let mut pauses = Vec::new();
    for _ in 0..50 {
        let (who, took) = run_failing_get(&only, &balancer(), None, |_| REFUSED).await;
        assert_eq!(who, [1, 1, 1]);
        pauses.push(took);
    }
    let longest = pauses.iter().max().expect("some");
    assert!((Duration::from_millis(30)..Duration::from_millis(78)).contains(longest), "{pauses:?}");
    let (who, _) = run_failing_get(&both, &balancer(), None, |_| REFUSED).await;
    for round in who.chunks(2) {
        assert!(round == [1, 2] || round == [2, 1], "{who:?}");
    }
    assert_eq!(who.len(), 4);
    let (mut who, took) = run_failing_get(&many, &balancer(), None, |_| REFUSED).await;
    who.sort_unstable();
    who.dedup();
    assert_eq!((who.len(), took), (ATTEMPTS_MAX as usize, Duration::ZERO), "others are tried at once");
}

#[tokio::test(start_paused = true)]
async fn busy_or_slowly_failing_destinations_are_not_retried() {
    let late = PROMPT_FAILURE_TIME_MAX + Duration::from_millis(1);
    for fails in [(Delivery::NoCapacity, Duration::ZERO), (Delivery::Unknown, late), (Delivery::NotDelivered, late)] {
        let (who, _) = run_failing_get(&service(1), &balancer(), None, |_| fails).await;
        assert_eq!(who, [1], "{fails:?}");
        let mixed = |last| if last == 1 { fails } else { REFUSED };
        for _ in 0..20 {
            let (who, took) = run_failing_get(&service(2), &balancer(), None, mixed).await;
            assert_eq!(who.iter().filter(|last| **last == 1).count(), 1, "{fails:?}: {who:?}");
            assert_eq!(who.len(), 4, "the other one is: {fails:?}: {who:?}");
            assert!(took < fails.1 + Duration::from_millis(500), "{took:?}");
        }
    }
    for (delivery, attempts) in [(Delivery::Unknown, 2), (Delivery::NotDelivered, 3)] {
        let (who, _) = run_failing_get(&service(1), &balancer(), None, |_| (delivery, PROMPT_FAILURE_TIME_MAX)).await;
        assert_eq!(who, vec![1; attempts]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_prompt_failure_is_retried_even_if_another_destination_is_slow() {
    let late = (Delivery::NotDelivered, PROMPT_FAILURE_TIME_MAX + Duration::from_millis(1));
    for again in [late, (Delivery::NoCapacity, Duration::ZERO)] {
        let asked = Cell::new(0);
        let fails = |_| {
            asked.set(asked.get() + 1);
            if asked.get() == 3 { again } else { REFUSED }
        };
        let (who, _) = run_failing_get(&service(2), &balancer(), None, fails).await;
        let [_, _, first_over, second_over] = who[..] else { panic!("{who:?}") };
        assert_ne!(first_over, second_over, "{again:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn undelivered_retries_leave_half_of_the_budget_for_delivered_requests() {
    let mut both = Service::clone(&service(2));
    // The budget does not refill over time.
    let retries = RetryBudget { per_second: 0, ..both.traffic.retries.clone() };
    both.traffic = Arc::new(TrafficPolicy { retries: retries.clone(), ..TrafficPolicy::clone(&both.traffic) });
    let both = Arc::new(both);
    let balancer = balancer();
    let mut revisits = 0;
    for _ in 0..retries.saved_max {
        revisits += run_failing_get(&both, &balancer, None, |_| REFUSED).await.0.len() as u64 - 2;
    }
    let spare = retries.saved_max / 2;
    let earned = retries.saved_max * retries.per_request_permille / 1_000;
    assert!((spare..=spare + earned).contains(&revisits), "{revisits} of {spare} and {earned} earned");
    let (who, _) = run_failing_get(&both, &balancer, None, |_| (Delivery::Unknown, Duration::ZERO)).await;
    assert_eq!(who.len(), 2, "a request that was sent is still repeated");
}

#[tokio::test(start_paused = true)]
async fn successful_dry_runs_between_failures_do_not_prevent_ejection() {
    let service = &service_with_affinity(2);
    let balancer = &balancer();
    let view = Arc::new(view_of([]));
    let sessions = &SessionPool::new(watch::channel(view.clone()).1, LiveIdentity::new(), balancer.metrics.clone());
    let traffic = &balancer.port_balancer(service, PORT);
    let refresh = &|| None;
    for (is_dry_run, ending) in [(true, AttemptOutcome::Grpc(0)), (false, AttemptOutcome::Grpc(13))].repeat(5) {
        let destinations =
            Destinations { balancer, traffic, sessions, site: &view.site, service, refresh, port: PORT, body: None };
        let uri = Uri::default();
        let call = CallProperties::new(service.clone(), PORT, &view.site.cluster, Some((&Method::GET, &uri)));
        let mut attempts = Attempts::new(destinations, CallProperties { is_dry_run, ..call });
        let stall_signals = Default::default();
        let start = |start, _| std::future::ready((pick_of(start), Ok::<(), TestError>(())));
        let (mut pick, _) =
            attempts.next_result(&mut HedgeState::new(&stall_signals), start).await.expect("an attempt");
        pick.record_ending(ending);
    }
    assert_eq!(balancer.ejections().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn each_attempt_is_resent_twice_to_its_destination_while_sessions_close() {
    let service = &service(5);
    let balancer = &balancer();
    let view = Arc::new(view_of([]));
    let sessions = &SessionPool::new(watch::channel(view.clone()).1, LiveIdentity::new(), balancer.metrics.clone());
    let traffic = &balancer.port_balancer(service, PORT);
    let refresh = &|| None;
    let destinations =
        Destinations { balancer, traffic, sessions, site: &view.site, service, refresh, port: PORT, body: None };
    let uri = Uri::default();
    let call = CallProperties::new(service.clone(), PORT, &view.site.cluster, Some((&Method::POST, &uri)));
    let mut attempts = Attempts::new(destinations, call);
    let stall_signals = Default::default();

    for _ in 0..2 {
        let mut starts = Vec::new();
        let start = |start, _| {
            let is_resend = matches!(start, AttemptStart::Resend(_));
            let pick = pick_of(start);
            starts.push((is_resend, pick.key().clone()));
            std::future::ready((pick, Err::<(), _>(TestError::SessionOver)))
        };
        let (mut pick, _) =
            attempts.next_result(&mut HedgeState::new(&stall_signals), start).await.expect("an attempt");

        assert_eq!(starts, [false, true, true].map(|is_resend| (is_resend, pick.key().clone())));
        attempts.record_failure(&mut pick, AttemptFailure::no_capacity(""));
    }
}

#[tokio::test(start_paused = true)]
async fn view_in_which_another_workload_has_the_address_ends_its_ejection() {
    let first = service(1);
    let mut replaced = Service::clone(&first);
    Arc::make_mut(&mut replaced.endpoints)[0].workload = "shop/other".parse().expect("valid");
    for (next, ejections) in [(service(3), 1), (Arc::new(replaced), 0)] {
        let balancer = balancer();
        let view = Arc::new(view_of([first.clone()]));
        let sessions = &SessionPool::new(watch::channel(view.clone()).1, LiveIdentity::new(), balancer.metrics.clone());
        let traffic = &balancer.port_balancer(&first, PORT);
        let site = &view.site;
        let destinations = Destinations {
            balancer: &balancer,
            traffic,
            sessions,
            site,
            service: &first,
            refresh: &|| None,
            port: PORT,
            body: None,
        };
        let mut attempts = Attempts::new(destinations, CallProperties::new(first.clone(), PORT, &site.cluster, None));
        let stall_signals = Default::default();
        let start = |start, _| std::future::ready((pick_of(start), Ok::<(), TestError>(())));
        let (mut pick, _) =
            attempts.next_result(&mut HedgeState::new(&stall_signals), start).await.expect("an attempt");
        pick.record_ending(AttemptOutcome::Unreachable);

        balancer.record_view_changes(&view, &view_of([next]), Instant::now());
        assert_eq!(balancer.ejections().len(), ejections);
    }
}
