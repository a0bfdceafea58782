use http::StatusCode;
use isthmus_model::fixture::{PORT, remote, service};
use isthmus_model::health::Reach;
use isthmus_model::rules::traffic::{OutlierDetection, TrafficPolicy};
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{ClusterSteering, GatewayEndpoint, RemoteBackend, Steering};

use super::*;
use crate::balancer::tests::SERVER_ERROR;
use crate::balancer::{AttemptObservation, CallingProxy};
use crate::outcome::AttemptOutcome;
use crate::retry::TriedDestinations;

/// More than the calls that must fail in a row.
const CALLS: usize = 30;

/// A caller of a service with an active site and a standby, which have no sidecars.
struct Caller {
    service: Arc<Service>,
    balancer: LoadBalancer,
    now: Instant,
}

impl Caller {
    fn new(active: RemoteBackend, outliers: OutlierDetection) -> Self {
        let remotes = vec![active, remote(2, 1)];
        let claim = |priority| ClusterSteering { claim: Some(TrafficClaim::Priority(priority)), evacuated_permille: 0 };
        let others = remotes.iter().zip(1..).map(|(one, priority)| (one.cluster.name.clone(), claim(priority)));
        let service = Arc::new(Service {
            steering: Some(Arc::new(Steering { others: others.collect(), ..Steering::default() })),
            traffic: Arc::new(TrafficPolicy { outliers, ..TrafficPolicy::default() }),
            remotes,
            exported_here: false,
            ..Service::clone(&service(0))
        });
        let now = Instant::now();
        Self { balancer: LoadBalancer::new(&service, PORT, CallingProxy::default(), now), service, now }
    }

    fn begin_call(&mut self) -> Choice {
        let open = self.balancer.open_clusters(&self.service, PORT, self.now);
        self.balancer
            .select_by_load(&open.service, PORT, &TriedDestinations::default(), 0, self.now)
            .expect("a destination")
    }

    /// Begins calls, and fails them together after `duration`.
    fn fail_together(&mut self, outcome: AttemptOutcome, has_response: bool, duration: Duration) {
        self.now += Duration::from_millis(1);
        let mut calls: Vec<Choice> = (0..CALLS).map(|_| self.begin_call()).collect();
        if has_response {
            calls.iter_mut().for_each(|call| self.balancer.record(call, AttemptObservation::ResponseStarted, self.now));
        }
        self.now += duration;
        calls.iter_mut().for_each(|call| self.balancer.record(call, AttemptObservation::Ended(outcome), self.now));
    }

    fn is_standby_open(&mut self) -> bool {
        self.balancer.is_cluster_open(&self.service, PORT, Some(&self.service.remotes[1].cluster.name), self.now)
    }
}

/// The default rules, and those of a DestinationRule.
fn outlier_rules() -> [OutlierDetection; 2] {
    let first = Duration::from_secs(30);
    let stated = OutlierDetection { is_stated: true, first, share_max_permille: 1_000, ..OutlierDetection::default() };
    [OutlierDetection::default(), stated]
}

#[test]
fn one_break_of_the_open_calls_opens_no_standby_but_that_of_later_calls_does() {
    for outliers in outlier_rules() {
        let mut caller = Caller::new(remote(1, 1), outliers);
        caller.fail_together(AttemptOutcome::ConnectionBroken, false, Duration::from_secs(3));
        assert!(!caller.is_standby_open());

        caller.fail_together(AttemptOutcome::ConnectionBroken, false, Duration::from_millis(10));
        assert!(caller.is_standby_open());
    }
}

#[test]
fn breaks_of_long_streams_add_up_neither_with_each_other_nor_with_an_old_error() {
    for outliers in outlier_rules() {
        let mut caller = Caller::new(remote(1, 1), outliers);
        let mut first = caller.begin_call();
        let error = AttemptOutcome::Status(StatusCode::BAD_GATEWAY);
        caller.balancer.record(&mut first, AttemptObservation::Ended(error), caller.now);
        for _ in 0..3 {
            caller.fail_together(AttemptOutcome::ConnectionBroken, true, Duration::from_secs(60));
            assert!(!caller.is_standby_open());
        }
    }
}

#[test]
fn site_that_fails_every_call_is_left_also_while_one_of_its_gateways_is_down() {
    // With the first address, the gateways share a load balancer.
    for address in [[10, 1, 0, 1], [10, 2, 0, 1]] {
        let mut active = remote(1, 1);
        let gateways = &mut Arc::make_mut(&mut active.cluster).gateways;
        let off = GatewayEndpoint { east_west: (address, 15443).into(), reach: Reach::Down, ..gateways[&1].clone() };
        gateways.insert(0, off);
        let mut caller = Caller::new(active, OutlierDetection::default());
        assert!(!caller.is_standby_open());

        caller.fail_together(SERVER_ERROR, false, Duration::from_secs(3));
        assert!(caller.is_standby_open(), "{address:?}");
    }
}
