//! Scenarios in which instances get more calls than they can answer, and in which they only seem to. A seed chooses the
//! calls and the distance between the clusters. `c0` and `c1` are near each other, and `c1` has two gateways.

mod run;

use std::ops::Range;
use std::time::Duration;

use isthmus_model::service::{ConcurrencyLimit, ExportedOptions, TrafficClaim};
use run::{DEADLOCK_SECS, Load, Results, Scenario, Sidecars, Work};

use super::network::Network;
use super::{check_seeds, seeds};

const ALWAYS: Range<f64> = f64::MIN..f64::MAX;
const AFTER_FAULT: Range<f64> = 0.0..f64::MAX;
const MANY_WORKERS: usize = 10_000;
/// Two thirds of the calls that a cluster answers in a second, with three instances of two workers.
const USUAL_RATE: f64 = 19.1;

fn load(cluster: u8, rate: f64) -> Load {
    Load {
        cluster,
        callers: 1,
        rate,
        during: ALWAYS,
        patience_secs: 2.0,
        tries: 1,
        work: Work::Compute,
        is_read: false,
        median_secs: |_| 0.2,
        sigma: 0.3,
    }
}

fn scenario(instances: [u8; 3], loads: impl Into<Vec<Load>>) -> Scenario {
    Scenario {
        instances,
        workers: 2,
        dying: None,
        loads: loads.into(),
        warm_up_secs: 10.0,
        measured: 15.0..45.0,
        time_scale: 1.0,
        sidecars: Sidecars::All,
        is_grpc: false,
        is_tcp: false,
        route_timeout: None,
        limit: ConcurrencyLimit::Adaptive,
        settings: Default::default(),
    }
}

/// Two clusters run at two thirds of their capacity, and the instances of `c0` die. The first load is the survivor's.
fn survivor() -> Scenario {
    Scenario { dying: Some(0), ..scenario([3, 3, 0], [load(1, USUAL_RATE), load(0, USUAL_RATE)]) }
}

/// Both get three times the load for 10 s, and callers try three times.
fn spike() -> Scenario {
    let usual = [0, 1].map(|cluster| Load { tries: 3, ..load(cluster, USUAL_RATE) });
    let more = usual.clone().map(|load| Load { rate: 2.0 * USUAL_RATE, during: 0.0..10.0, ..load });
    Scenario { measured: 30.0..45.0, ..scenario([3, 3, 0], [usual, more].concat()) }
}

fn for_all_loads(mut scenario: Scenario, change: impl Fn(&mut Load)) -> Scenario {
    scenario.loads.iter_mut().for_each(change);
    scenario
}

fn run_seed(scenario: &Scenario, seed: u64) -> Results {
    Network::run(seed, async |network| scenario.clone().run(network, seed).await)
}

fn expect(name: &str, scenario: &Scenario, holds: impl Fn(&Results, &dyn Fn() -> Results) -> bool + Sync) {
    check_seeds(&seeds(1), &format!("sim-overload {name}"), |seed| {
        let results = run_seed(scenario, seed);
        println!("{name} {seed}: {results:.1?}");
        let unprotected = || {
            let results = run_seed(&Scenario { limit: ConcurrencyLimit::Off, ..scenario.clone() }, seed);
            println!("{name} {seed}, unprotected: {results:.1?}");
            results
        };
        (results.duplicates == 0 && holds(&results, &unprotected)).then_some(()).ok_or(format!("{results:.1?}"))
    });
}

/// Each row has a scenario, and a condition on its results and on those of the same calls without protection.
macro_rules! scenarios {
    (#[$needs:meta] $($name:ident: $scenario:expr => $holds:expr;)*) => {$(
        #[test]
        #[$needs]
        fn $name() {
            expect(stringify!($name), &$scenario, $holds);
        }
    )*};
}

/// The survivor can answer 75 % of all calls.
fn survives(results: &Results, _: &dyn Fn() -> Results) -> bool {
    results.before >= 99.0 && results.all >= 62.0 && results.good[0] >= 90.0 && results.busy >= 85.0
}

fn recovers(results: &Results, _: &dyn Fn() -> Results) -> bool {
    results.good[0] >= 95.0 && results.good[1] >= 95.0
}

fn never_acts(results: &Results, _: &dyn Fn() -> Results) -> bool {
    results.reported_until.is_none()
}

fn loses_nothing(results: &Results, unprotected: &dyn Fn() -> Results) -> bool {
    results.good.iter().zip(unprotected().good).all(|(good, unprotected)| *good >= unprotected - 1.0)
}

// A cluster that gets too many calls goes on answering, and serves its own callers first.
scenarios! {
    #[ignore = "needs more time"]
    region_dies: survivor() => |results, unprotected| survives(results, unprotected) && unprotected().all < 5.0;
}

scenarios! {
    #[ignore = "needs a full run"]
    region_dies_without_sidecars: Scenario { sidecars: Sidecars::None, ..survivor() } => survives;
    region_dies_with_grpc: Scenario { is_grpc: true, ..survivor() } => survives;
    region_dies_with_twenty_callers: for_all_loads(survivor(), |load| load.callers = 10) => survives;
    region_dies_with_grpc_without_sidecars: Scenario { is_grpc: true, sidecars: Sidecars::None, ..survivor() } => survives;
    region_dies_with_sidecars_only_at_callers: Scenario { sidecars: Sidecars::OnlyCallers, ..survivor() }
        => |results, _| results.all >= 55.0 && results.good[0] >= 60.0;
    region_dies_with_a_fixed_limit: Scenario { limit: ConcurrencyLimit::fixed(3).expect("valid"), ..survivor() } => survives;
    region_dies_with_many_workers: for_all_loads(Scenario { workers: 16, measured: 15.0..25.0, ..survivor() }, |load| load.rate *= 8.0) => survives;
    region_dies_with_a_long_tail: for_all_loads(Scenario { workers: 4, ..survivor() }, |load| *load = Load { rate: 2.0 * load.rate, median_secs: |_| 0.127, sigma: 1.0, ..load.clone() })
        => |results, _| results.all >= 62.0 && results.good[0] >= 90.0;
    region_dies_with_calls_of_5_ms: for_all_loads(Scenario { time_scale: 0.025, warm_up_secs: 80.0, measured: 200.0..300.0, ..survivor() }, |load| load.patience_secs = 20.0)
        => |results, _| results.all >= 62.0 && results.good[0] >= 90.0;
    region_dies_with_calls_of_5_s: Scenario { time_scale: 25.0, ..survivor() } => survives;
    load_spikes: spike() => recovers;
    load_spikes_without_sidecars: Scenario { sidecars: Sidecars::None, ..spike() } => recovers;
    load_spikes_with_grpc: Scenario { is_grpc: true, ..spike() } => recovers;
    load_spikes_with_twenty_callers: for_all_loads(spike(), |load| load.callers = 10) => recovers;
    limit_ends_after_a_spike: Scenario { measured: 30.0..60.0, ..spike() } => |results, _| results.reported_until.is_some_and(|until| until < 40.0);
}

/// The callers of `c0` overload its instances, and `c1` is idle.
fn overflow(settings: [ExportedOptions; 2]) -> Scenario {
    let [near, far] = settings;
    let loads = [load(0, USUAL_RATE), Load { during: AFTER_FAULT, ..load(0, USUAL_RATE) }];
    Scenario { settings: [near, far, ExportedOptions::default()], ..scenario([3, 3, 0], loads) }
}

fn priority(priority: u8) -> ExportedOptions {
    ExportedOptions { claim: Some(TrafficClaim::Priority(priority)), ..ExportedOptions::default() }
}

fn without_comparison() -> ExportedOptions {
    let annotations = [(ExportedOptions::BROWNOUT_FAILOVER.into(), "false".into())].into();
    ExportedOptions { annotations, ..ExportedOptions::default() }
}

fn with_affinity() -> ExportedOptions {
    ExportedOptions { affinity_secs: Some(600), ..ExportedOptions::default() }
}

// A refused call goes where there is room, but not to a standby, and not away from its instance if it is sticky.
scenarios! {
    #[ignore = "needs more time"]
    refused_calls_find_room: overflow([without_comparison(), without_comparison()]) => |results, _| results.all >= 95.0;
    refused_calls_open_no_standby: overflow([priority(1), priority(2)])
        => |results, _| results.all >= 62.0 && results.arrived[1] == 0 && results.ejections == 0;
}

scenarios! {
    #[ignore = "needs a full run"]
    sticky_calls_stay: for_all_loads(overflow([with_affinity(), with_affinity()]), |load| load.rate /= 3.0)
        => |results, _| results.all >= 62.0 && results.instances_per_caller == 1;
    third_region_takes_the_rest: Scenario { instances: [3, 3, 3], ..survivor() } => |results, _| results.all >= 95.0 && results.good[0] >= 97.0;
    three_busy_regions: Scenario { dying: Some(0), ..scenario([3, 3, 3], [1, 2, 0].map(|cluster| load(cluster, 24.0))) }
        => |results, _| results.all >= 70.0 && results.good[0] >= 90.0 && results.good[1] >= 90.0;
    regular_callers_of_another_cluster_come_first: Scenario { dying: Some(2), ..scenario([0, 3, 3], [load(0, USUAL_RATE), load(2, USUAL_RATE)]) } => survives;
    service_that_calls_itself: Scenario {
        loads: vec![Load { work: Work::Recurse, ..load(0, USUAL_RATE) }, Load { work: Work::Recurse, during: AFTER_FAULT, ..load(0, USUAL_RATE) }],
        ..scenario([3, 0, 0], [])
    } => |results, _| results.all >= 55.0;
    services_that_call_each_other_recover: for_all_loads(Scenario { measured: 45.0..60.0, ..spike() }, |load| *load = Load { work: Work::Cycle, tries: 1, ..load.clone() })
        => recovers;
}

fn from_start(workers: usize, loads: impl Into<Vec<Load>>) -> Scenario {
    Scenario { workers, measured: -10.0..30.0, ..scenario([3, 0, 0], loads) }
}

fn patient_burst() -> Load {
    Load { during: 0.0..3.0, patience_secs: 30.0, ..load(0, 120.0) }
}

// The protection does not act where it cannot help.
scenarios! {
    #[ignore = "needs more time"]
    burst_of_patient_callers: from_start(2, [Load { patience_secs: 30.0, ..load(0, 10.0) }, patient_burst()])
        => |results, unprotected| never_acts(results, unprotected) && results.all == 100.0;
    abandoned_long_polls_and_streams: from_start(2, [
        load(0, 5.0),
        Load { work: Work::Poll, median_secs: |_| 8.0, sigma: 1.0, ..load(0, 15.0) },
        Load { work: Work::Stream, ..load(0, 10.0) },
    ]) => |results, unprotected| never_acts(results, unprotected) && results.good[0] == 100.0 && results.good[2] == 100.0;
}

scenarios! {
    #[ignore = "needs a full run"]
    healthy_with_a_long_tail: from_start(MANY_WORKERS, [Load { sigma: 1.5, ..load(0, 20.0) }]) => never_acts;
    slow_dependency: from_start(MANY_WORKERS, [Load { median_secs: |at| if at < 0.0 { 0.1 } else { 2.2 }, ..load(0, 30.0) }]) => loses_nothing;
    dependency_hangs_and_recovers: from_start(MANY_WORKERS, [Load { median_secs: |at| if (0.0..15.0).contains(&at) { 60.0 } else { 0.1 }, ..load(0, 30.0) }])
        => loses_nothing;
    one_hanging_path: from_start(2, [load(0, 5.0), Load { work: Work::Poll, median_secs: |at| if at < 0.0 { 0.2 } else { 60.0 }, ..load(0, 30.0) }])
        => |results, _| results.good[0] == 100.0;
    healthy_service_that_calls_itself: from_start(MANY_WORKERS, [Load { work: Work::Recurse, sigma: 1.5, ..load(0, 20.0) }]) => never_acts;
    one_impatient_client: from_start(2, [Load { patience_secs: 30.0, ..load(0, 10.0) }, Load { during: 0.0..10.0, patience_secs: 0.7, ..load(1, 60.0) }])
        => |results, _| results.good[0] == 100.0;
    one_impatient_client_in_a_burst: from_start(2, [patient_burst(), Load { patience_secs: 0.7, ..load(0, 10.0) }]) => |results, _| results.good[0] == 100.0;
}

/// `c1` is the active site and `c2` its standby, with one instance each. The callers are in `c0`.
fn active_site(loads: impl Into<Vec<Load>>) -> Scenario {
    let settings = [ExportedOptions::default(), priority(1), priority(2)];
    Scenario { workers: 3, settings, measured: 0.0..ACTIVE_SITE_SECS, ..scenario([0, 1, 1], loads) }
}

fn orders(work: Work) -> Load {
    Load { work, median_secs: |_| 0.4, ..load(0, 4.0) }
}

/// The active site gets so many further calls within two seconds, and needs 14 s for each hundred.
fn burst(calls: f64) -> Scenario {
    active_site([orders(Work::Compute), Load { rate: calls / 2.0, during: 0.0..2.0, ..orders(Work::Compute) }])
}

/// The first load deadlocks, while health checks and reads are answered.
fn deadlock(work: Work) -> Scenario {
    let read = Load { is_read: true, median_secs: |_| 0.01, ..orders(Work::Poll) };
    active_site([orders(work), orders(Work::Health), read])
}

fn long_polls(median_secs: fn(f64) -> f64) -> Load {
    Load { median_secs, sigma: 1.0, ..orders(Work::Poll) }
}

/// Returns the scenario with only its first load.
fn alone(scenario: Scenario) -> Scenario {
    Scenario { loads: scenario.loads[..1].into(), ..scenario }
}

fn in_active_site(scenario: Scenario) -> Scenario {
    for_all_loads(scenario, |load| load.cluster = 1)
}

fn standby_stays_closed(results: &Results, _: &dyn Fn() -> Results) -> bool {
    results.arrived[2] == 0
}

/// Returns the condition that the first load is at the standby from a time in `first` until the deadlock ends.
fn fails_over(first: Range<f64>) -> impl Fn(&Results, &dyn Fn() -> Results) -> bool + Sync {
    move |results, _| is_at_standby(results, &first, DEADLOCK_SECS + 5.0)
}

/// An error ends its witness, so the calls return only with the next trial, after an ejection of 20 s.
fn fails_over_until_a_trial(results: &Results, _: &dyn Fn() -> Results) -> bool {
    is_at_standby(results, &WITH_SIDECAR, DEADLOCK_SECS + 22.0)
}

fn is_at_standby(results: &Results, first: &Range<f64>, returned_by: f64) -> bool {
    let last = DEADLOCK_SECS - 2.0..returned_by;
    let served_percent = 100.0 * (1.0 - (first.end + 5.0) / ACTIVE_SITE_SECS);
    results.good[0] >= served_percent
        && results.at_standby[0].as_ref().is_some_and(|at| first.contains(&at.start) && last.contains(&at.end))
}

/// The measured time of a scenario with a standby, and the times at which a deadlock opens that.
const ACTIVE_SITE_SECS: f64 = 55.0;
const WITH_SIDECAR: Range<f64> = 10.0..16.0;
const WITHOUT_SIDECAR: Range<f64> = 17.0..24.0;

// An instance that completes calls, however late, keeps its standby closed. One that completes none does not.
scenarios! {
    #[ignore = "needs more time"]
    burst_opens_no_standby: burst(100.0) => standby_stays_closed;
    deadlock_opens_the_standby: deadlock(Work::Deadlock) => fails_over(WITH_SIDECAR);
}

scenarios! {
    #[ignore = "needs a full run"]
    long_burst_opens_no_standby: Scenario { measured: 0.0..150.0, ..burst(1_000.0) } => standby_stays_closed;
    local_burst_opens_no_standby: in_active_site(burst(300.0)) => standby_stays_closed;
    burst_of_reads_opens_no_standby: for_all_loads(burst(300.0), |load| load.is_read = true) => standby_stays_closed;
    burst_of_grpc_opens_no_standby: Scenario { is_grpc: true, ..burst(300.0) } => standby_stays_closed;
    burst_of_connections_opens_no_standby: Scenario { is_tcp: true, ..burst(300.0) } => standby_stays_closed;
    burst_of_ten_callers_opens_no_standby: for_all_loads(burst(300.0), |load| load.callers = 10) => standby_stays_closed;
    burst_of_ten_callers_connections_opens_no_standby: for_all_loads(Scenario { is_tcp: true, ..burst(300.0) }, |load| load.callers = 10)
        => standby_stays_closed;
    burst_at_three_instances_opens_no_standby: Scenario { instances: [0, 3, 1], ..burst(900.0) } => standby_stays_closed;
    burst_without_sidecars_opens_no_standby: Scenario { sidecars: Sidecars::None, ..burst(300.0) } => standby_stays_closed;
    burst_of_direct_calls_opens_no_standby: in_active_site(Scenario { sidecars: Sidecars::OnlyCallers, ..burst(300.0) })
        => standby_stays_closed;
    burst_without_a_limit_opens_no_standby: Scenario { limit: ConcurrencyLimit::Off, ..burst(300.0) } => standby_stays_closed;
    burst_with_route_timeouts_opens_no_standby: Scenario { route_timeout: Some(Duration::from_millis(1_500)), ..burst(300.0) }
        => standby_stays_closed;
    slow_dependency_opens_no_standby: Scenario { workers: MANY_WORKERS, ..active_site([Load { median_secs: |at| if at < 0.0 { 0.1 } else { 7.0 }, ..orders(Work::Compute) }]) }
        => standby_stays_closed;
    long_polls_open_no_standby: Scenario { measured: 0.0..120.0, ..active_site([long_polls(|_| 20.0)]) } => standby_stays_closed;
    endless_polls_beside_reads_open_no_standby: Scenario { measured: 0.0..120.0, ..active_site([long_polls(|_| 1e5), Load { is_read: true, ..orders(Work::Compute) }]) }
        => standby_stays_closed;
    polls_that_fall_silent_beside_writes_open_no_standby: active_site([long_polls(|at| if at < 0.0 { 0.01 } else { 1e5 }), orders(Work::Compute)])
        => standby_stays_closed;
    deadlock_with_only_writes: alone(deadlock(Work::Deadlock)) => fails_over(WITH_SIDECAR);
    deadlock_with_only_reads: for_all_loads(alone(deadlock(Work::Deadlock)), |load| load.is_read = true) => fails_over(WITH_SIDECAR);
    deadlock_with_local_callers: in_active_site(deadlock(Work::Deadlock)) => fails_over(WITH_SIDECAR);
    deadlock_with_late_errors: deadlock(Work::FailLate) => fails_over_until_a_trial;
    deadlock_with_late_errors_of_grpc: Scenario { is_grpc: true, ..alone(deadlock(Work::FailLate)) } => fails_over_until_a_trial;
    deadlock_with_grpc: Scenario { is_grpc: true, ..active_site([orders(Work::Deadlock), orders(Work::Health)]) } => fails_over(WITH_SIDECAR);
    deadlock_with_connections: Scenario { is_tcp: true, ..alone(deadlock(Work::Deadlock)) } => fails_over(WITH_SIDECAR);
    deadlock_with_route_timeouts: Scenario { route_timeout: Some(Duration::from_millis(1_500)), ..deadlock(Work::Deadlock) }
        => fails_over(9.0..16.0);
    deadlock_with_a_fixed_limit: Scenario { limit: ConcurrencyLimit::fixed(4).expect("valid"), ..alone(deadlock(Work::Deadlock)) }
        => fails_over(10.0..20.0);
    deadlock_of_three_busy_instances: for_all_loads(Scenario { instances: [0, 3, 1], workers: 30, ..alone(deadlock(Work::Deadlock)) }, |load| load.rate = 40.0)
        => fails_over(10.0..20.0);
    deadlock_without_sidecars: Scenario { sidecars: Sidecars::None, ..deadlock(Work::Deadlock) } => fails_over(WITHOUT_SIDECAR);
    deadlock_with_direct_calls: in_active_site(Scenario { sidecars: Sidecars::OnlyCallers, ..deadlock(Work::Deadlock) })
        => fails_over(WITHOUT_SIDECAR);
}
