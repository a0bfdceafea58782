use isthmus_model::health::Reach;
use isthmus_model::rules::traffic::{OutlierDetection, TrafficPolicy};
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{ClusterSteering, GatewayEndpoint, RemoteBackend, Steering};
use tokio::time::advance;

use super::*;
use crate::upstream::balance::Pick;
use crate::upstream::balance::attempts::TriedDestinations;
use crate::upstream::balance::outliers::FailureKind;
use crate::upstream::balance::tests::{PORT, balancer, remote, service};

/// More than the calls that must fail in a row.
const CALLS: usize = 30;

/// A caller of a service with an active site and a standby, which have no sidecars.
struct Caller {
    service: Arc<Service>,
    traffic: Arc<PortBalancer>,
    gate: StandbyGate,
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
        let traffic = balancer().port_balancer(&service, PORT);
        Self { gate: StandbyGate::enter(&traffic, &service, PORT), service, traffic }
    }

    fn begin_call(&self) -> Pick {
        let open = self.gate.open_clusters(&self.service);
        self.traffic.pick(&open.service, PORT, &TriedDestinations::default(), 0, Instant::now()).expect("a destination")
    }

    /// Begins calls, and fails them together after `duration`.
    async fn fail_together(&self, failure: FailureKind, has_response: bool, duration: Duration) {
        advance(Duration::from_millis(1)).await;
        let mut calls: Vec<Pick> = (0..CALLS).map(|_| self.begin_call()).collect();
        if has_response {
            calls.iter_mut().for_each(|call| call.record_response_start(Instant::now()));
        }
        advance(duration).await;
        calls.iter().for_each(|call| call.record_failure(failure, Instant::now()));
    }

    fn is_standby_open(&self) -> bool {
        self.gate.open_clusters(&self.service).decision.is_open(Some(&self.service.remotes[1].cluster.name))
    }
}

/// The default rules, and those of a DestinationRule.
fn outlier_rules() -> [OutlierDetection; 2] {
    let first = Duration::from_secs(30);
    let stated = OutlierDetection { is_stated: true, first, share_max_permille: 1_000, ..OutlierDetection::default() };
    [OutlierDetection::default(), stated]
}

#[tokio::test(start_paused = true)]
async fn one_break_of_the_open_calls_opens_no_standby_but_that_of_later_calls_does() {
    for outliers in outlier_rules() {
        let caller = Caller::new(remote(1, 1), outliers);
        caller.fail_together(FailureKind::Reset, false, Duration::from_secs(3)).await;
        assert!(!caller.is_standby_open());

        caller.fail_together(FailureKind::Reset, false, Duration::from_millis(10)).await;
        assert!(caller.is_standby_open());
    }
}

#[tokio::test(start_paused = true)]
async fn breaks_of_long_streams_add_up_neither_with_each_other_nor_with_an_old_error() {
    for outliers in outlier_rules() {
        let caller = Caller::new(remote(1, 1), outliers);
        caller.begin_call().record_failure(FailureKind::GatewayError, Instant::now());
        for _ in 0..3 {
            caller.fail_together(FailureKind::Reset, true, Duration::from_secs(60)).await;
            assert!(!caller.is_standby_open());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn site_that_fails_every_call_is_left_also_while_one_of_its_gateways_is_down() {
    // With the first address, the gateways share a load balancer.
    for address in [[10, 1, 0, 1], [10, 2, 0, 1]] {
        let mut active = remote(1, 1);
        let gateways = &mut Arc::make_mut(&mut active.cluster).gateways;
        let off = GatewayEndpoint { east_west: (address, 15443).into(), reach: Reach::Down, ..gateways[&1].clone() };
        gateways.insert(0, off);
        let caller = Caller::new(active, OutlierDetection::default());
        assert!(!caller.is_standby_open());

        caller.fail_together(FailureKind::ServerError, false, Duration::from_secs(3)).await;
        assert!(caller.is_standby_open(), "{address:?}");
    }
}
