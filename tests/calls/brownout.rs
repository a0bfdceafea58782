//! Scenarios in which a cluster is up but degraded. The callers are in `c0`, the near cluster; all other clusters are
//! far. A seed chooses the distance, the clusters that have sidecars, and whether a single caller has a sidecar.

mod run;

use std::ops::RangeInclusive;

use isthmus_model::rules::traffic::{OutlierDetection, TrafficPolicy};
use isthmus_model::service::{ExportedOptions, TrafficClaim};
use run::{AtypicalCall, Fault, Results, Scenario, Side};

use super::network::Network;
use super::{check_seeds, seeds};

const HEALTHY: Side =
    Side { instances: 3, faulty: 9, percent: 0, fault: Fault::Status(503), latency_ms: 20, slots: 1_000 };
const NO_INSTANCES: Side = Side { instances: 0, ..HEALTHY };
const FAILS_ALL: Side = Side { percent: 100, ..HEALTHY };
const FAILS_SOME: Side = Side { percent: 30, ..HEALTHY };
const SLOW: Side = Side { latency_ms: 1_000, ..HEALTHY };
/// Clusters with a capacity of 20 and 60 calls per second, respectively.
const OVERLOADED: Side = Side { latency_ms: 150, slots: 1, ..HEALTHY };
const LOW_CAPACITY: Side = Side { latency_ms: 50, slots: 1, ..HEALTHY };

fn between(near: Side, far: Side) -> Scenario {
    Scenario::new([near, far, NO_INSTANCES])
}

fn near(side: Side) -> Scenario {
    between(side, HEALTHY)
}

fn with_atypical(kind: AtypicalCall, percent: usize) -> Scenario {
    Scenario { atypical: Some((kind, percent)), ..near(HEALTHY) }
}

fn with_claims(side: Side, claims: [TrafficClaim; 2]) -> Scenario {
    let mut scenario = near(side);
    scenario.settings[0].claim = Some(claims[0]);
    scenario.settings[1].claim = Some(claims[1]);
    scenario
}

fn with_standby(active: Side) -> Scenario {
    with_claims(active, [TrafficClaim::Priority(1), TrafficClaim::Priority(2)])
}

fn slow_with_settings(cluster: usize, settings: ExportedOptions) -> Scenario {
    let mut scenario = near(SLOW);
    scenario.settings[cluster] = settings;
    scenario.measured_from_start()
}

/// Asserts that at least `good` percent of the calls succeed in time, and `far` percent leave the near cluster. Unless
/// the near servers close at once or are dead, 99 percent must reach an application, so that lost calls are not
/// mistaken for local calls.
fn expect(name: &str, scenario: &Scenario, good: u8, far: &RangeInclusive<u8>, holds: fn(&Results) -> bool) {
    check_seeds(&seeds(1), &format!("sim-brownout {name}"), |seed| {
        // Mix the name into the seed, or all scenarios would have the same sidecar placement.
        let own = name.bytes().map(u64::from).sum::<u64>() << 32 | seed;
        let results = Network::run(own, async |network| scenario.clone().run(network).await);
        println!("{name} {seed}: {results:.1?}");
        let is_far = (f64::from(*far.start())..=f64::from(*far.end())).contains(&results.far);
        let arrive = results.arrived >= 99.0 || matches!(scenario.sides[0].fault, Fault::Close | Fault::Dead);
        (results.good >= good.into() && is_far && arrive && holds(&results))
            .then_some(())
            .ok_or(format!("{results:.1?}"))
    });
}

macro_rules! scenarios {
    ($($name:ident: $scenario:expr => good $good:literal, far $far:expr $(, $holds:expr)?;)*) => {$(
        #[test]
        #[ignore = "needs more time"]
        fn $name() {
            let holds: &[fn(&Results) -> bool] = &[$($holds,)? |_| true];
            expect(stringify!($name), &$scenario, $good, &($far), holds[0]);
        }
    )*};
}

// Calls fail over from a degraded cluster, and fail back after it recovers.
scenarios! {
    all_fail: near(FAILS_ALL) => good 98, far 0..=100;
    all_fail_beside_a_small_cluster: between(Side { instances: 6, ..FAILS_ALL }, Side { instances: 2, ..HEALTHY }) => good 98, far 0..=100;
    some_fail: near(FAILS_SOME) => good 97, far 0..=100;
    slow: near(SLOW) => good 95, far 0..=100;
    overloaded: near(OVERLOADED) => good 95, far 0..=75;
    connections_are_reset: Scenario { is_tcp: true, ..near(Side { fault: Fault::Reset, ..FAILS_SOME }) } => good 97, far 0..=100;
    connections_are_slow: Scenario { is_tcp: true, ..near(SLOW) } => good 95, far 0..=100;
    only_the_third_cluster_is_well: Scenario::new([NO_INSTANCES, FAILS_SOME, HEALTHY]) => good 97, far 100..=100;
    slow_beside_long_polls: Scenario { atypical: Some((AtypicalCall::LongPoll, 20)), ..near(SLOW) } => good 93, far 0..=100;
    rare_callers: Scenario { callers: 30, rate: 30, measured: 45..60, ..near(FAILS_SOME) } => good 97, far 0..=100;
    recovery: Scenario { fault_secs: 10, rate: 20, measured: 50..55, ..near(SLOW) } => good 100, far 0..=0;
}

// Destinations that fail fast attract no extra traffic.
scenarios! {
    one_instance_answers_429: near(Side { faulty: 1, fault: Fault::Status(429), ..FAILS_ALL }).measured_from_start()
        => good 67, far 0..=0, |results| results.ejections == 0;
    one_instance_closes: Scenario { is_tcp: true, ..between(Side { faulty: 1, fault: Fault::Close, ..FAILS_ALL }, NO_INSTANCES).measured_from_start() }
        => good 67, far 0..=0, |results| results.ejections == 0;
    the_far_cluster_denies: between(SLOW, Side { fault: Fault::Status(403), ..FAILS_ALL }) => good 0, far 0..=5;
}

// Calls do not fail over unless another cluster performs better.
scenarios! {
    healthy: near(HEALTHY).measured_from_start() => good 100, far 0..=0;
    some_fail_everywhere: between(FAILS_SOME, FAILS_SOME) => good 60, far 0..=10;
    slow_everywhere: between(SLOW, SLOW) => good 0, far 0..=10;
    always_slow: with_atypical(AtypicalCall::SlowPath, 100).measured_from_start() => good 0, far 0..=0;
    long_polls: with_atypical(AtypicalCall::LongPoll, 30).measured_from_start() => good 100, far 0..=0;
    one_slow_path: with_atypical(AtypicalCall::SlowPath, 20).measured_from_start() => good 100, far 0..=0;
    one_failing_path: with_atypical(AtypicalCall::FailingPath, 20) => good 100, far 0..=10;
    uploads: Scenario { rate: 10, ..with_atypical(AtypicalCall::Upload, 30).measured_from_start() } => good 100, far 0..=0;
    requests_that_are_refused: with_atypical(AtypicalCall::Invalid, 50).measured_from_start() => good 100, far 0..=0;
    requests_that_all_fail: with_atypical(AtypicalCall::FailingPath, 100) => good 0, far 0..=5;
}

fn is_no_worse_than_local(results: &Results) -> bool {
    results.good >= results.good_without_failover
}

// Failover does not cause a cascading overload.
scenarios! {
    the_far_cluster_queues: Scenario { far_rate: 40, ..between(SLOW, LOW_CAPACITY) } => good 50, far 1..=50, is_no_worse_than_local;
    the_far_cluster_sheds: Scenario { far_rate: 40, ..between(FAILS_SOME, Side { fault: Fault::Shed, ..LOW_CAPACITY }) } => good 84, far 1..=70, is_no_worse_than_local;
    // The far cluster can answer half of the calls, and sheds others.
    a_dead_cluster_is_left_anyway: between(Side { fault: Fault::Dead, ..HEALTHY }, OVERLOADED).measured_from_start() => good 0, far 50..=100;
    an_evacuated_cluster_is_left_anyway: Scenario { evacuated: Some("c0"), ..between(HEALTHY, SLOW).measured_from_start() } => good 0, far 100..=100;
    twenty_callers: Scenario { callers: 20, rate: 60, measured: 40..60, ..near(Side { latency_ms: 100, ..OVERLOADED }) }
        => good 95, far 0..=80, |results| results.swing <= 30.0;
}

// The operator's settings take precedence over brownout failover.
scenarios! {
    standby_of_a_slow_site: with_standby(SLOW).measured_from_start() => good 0, far 0..=0;
    standby_of_a_site_that_fails_some: with_standby(Side { instances: 1, percent: 60, ..HEALTHY }).measured_from_start() => good 0, far 0..=0;
    standby_of_a_site_that_fails_all: with_standby(FAILS_ALL) => good 98, far 0..=100;
    standby_of_a_site_that_resets_all: Scenario { is_tcp: true, ..with_standby(Side { fault: Fault::Reset, ..FAILS_ALL }) } => good 95, far 0..=100;
    shares: with_claims(SLOW, [TrafficClaim::Share(800), TrafficClaim::Share(200)]).measured_from_start() => good 0, far 12..=28;
    the_far_cluster_is_evacuated: Scenario { evacuated: Some("c1"), ..near(SLOW).measured_from_start() } => good 0, far 0..=0;
    session_affinity: slow_with_settings(0, ExportedOptions { affinity_secs: Some(600), ..Default::default() }) => good 0, far 0..=0;
    annotated_elsewhere: slow_with_settings(1, ExportedOptions {
        annotations: [(ExportedOptions::BROWNOUT_FAILOVER.into(), "false".into())].into(), ..Default::default()
    }) => good 0, far 0..=0;
    own_outlier_detection: Scenario {
        policy: TrafficPolicy { outliers: OutlierDetection { is_stated: true, ..Default::default() }, ..Default::default() },
        ..near(SLOW).measured_from_start()
    } => good 0, far 0..=0;
    local_name: Scenario { is_local: true, ..near(FAILS_SOME).measured_from_start() } => good 60, far 0..=0;
    local_name_that_fails_over: Scenario { is_local: true, fails_over: true, ..near(SLOW) } => good 95, far 0..=100;
}
