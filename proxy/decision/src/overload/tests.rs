//! Scenarios at one instance, in which a refused call has nowhere else to go. The simulation of calls has those with
//! whole clusters.

mod instance;

use std::iter::repeat_n;
use std::num::NonZeroU32;
use std::ops::Range;

use instance::{Load, Results, Scenario};

use super::adaptive::AdaptiveLimit;
use super::detector::{Collapse, Conclusion};
use super::incident::{Incident, QueueEvidence, Waste};
use super::{ActiveLimit, Admission, AdmissionTicket, Arrival, ClientKey, Criticality, Ending, Limiter};

const ALWAYS: Range<f64> = 0.0..f64::MAX;
const FAULT_AT: f64 = 30.0;
const AFTER_FAULT: Range<f64> = FAULT_AT..f64::MAX;
const MANY_WORKERS: usize = 10_000;
/// The calls a second that one worker answers, with the usual service time.
const WORKER_RATE: f64 = 4.78;

fn load(client: u64, rate: f64) -> Load {
    Load {
        rate,
        during: ALWAYS,
        patience_secs: 2.0,
        tries: 1,
        arrival: Arrival { client: ClientKey(client), body_len: Some(0), ..Arrival::default() },
        median_secs: |_| 0.2,
        sigma: 0.3,
        needs_worker: true,
        proxy: 0,
    }
}

fn with_arrival(mut load: Load, change: impl Fn(&mut Arrival)) -> Load {
    change(&mut load.arrival);
    load
}

fn scenario(workers: usize, loads: impl Into<Vec<Load>>) -> Scenario {
    Scenario { workers, loads: loads.into(), time_scale: 1.0, measured: FAULT_AT + 25.0..FAULT_AT + 85.0 }
}

fn by_failover(load: Load) -> Load {
    with_arrival(load, |arrival| arrival.criticality = Criticality::Failover)
}

/// The instance runs at two thirds of its capacity, and then gets as many calls again by failover.
fn survivor(workers: usize) -> Scenario {
    let rate = 2.0 / 3.0 * WORKER_RATE * workers as f64;
    scenario(workers, [load(1, rate), Load { during: AFTER_FAULT, ..by_failover(load(2, rate)) }])
}

fn for_all_loads(mut scenario: Scenario, change: impl Fn(&mut Load)) -> Scenario {
    scenario.loads.iter_mut().for_each(change);
    scenario
}

fn with_load(mut scenario: Scenario, load: Load) -> Scenario {
    scenario.loads.push(load);
    scenario
}

fn long_polls(rate: f64) -> Load {
    let polls = Load { median_secs: |_| 8.0, sigma: 1.0, needs_worker: false, ..load(1, rate) };
    with_arrival(polls, |arrival| arrival.kind = 1)
}

/// Checks each seed's results with a limiter, and without one.
fn check(scenario: &Scenario, holds: impl Fn(&Results, &Results) -> bool) {
    let seeds = std::env::var("SIM_SEEDS").map_or(2, |seeds| seeds.parse().expect("a number"));
    let mut failures = Vec::new();
    for seed in 0..seeds {
        let with = scenario.run(Some(Limiter::default), seed);
        let without = scenario.run(None, seed);
        println!("seed {seed}: {with:.1?}, without {:.1?}", without.good);
        if !holds(&with, &without) {
            failures.push(seed);
        }
    }
    assert!(failures.is_empty(), "{} of {seeds} seeds fail: {failures:?}", failures.len());
}

fn survives(with: &Results, without: &Results) -> bool {
    without.all_good < 30.0 && with.all_good >= 62.0 && with.good[0] >= 90.0
}

fn loses_nothing(with: &Results, without: &Results) -> bool {
    with.good.iter().zip(&without.good).all(|(with, without)| *with >= without - 1.0)
}

fn does_no_harm(with: &Results, without: &Results) -> bool {
    loses_nothing(with, without) && with.refused.iter().all(|refused| *refused == 0)
}

/// A few seeds look like a queue, and lose the answers of some seconds to a trial.
fn loses_one_trial_at_most(with: &Results, without: &Results) -> bool {
    with.all_good >= without.all_good - 6.0
}

fn from_start(scenario: Scenario) -> Scenario {
    Scenario { measured: 0.0..FAULT_AT + 60.0, ..scenario }
}

macro_rules! scenarios {
    ($($name:ident: $scenario:expr => $holds:expr;)*) => {$(
        #[test]
        fn $name() {
            check(&$scenario, $holds);
        }
    )*};
}

/// Two clients flood an instance. Their timeouts differ, and the shorter one is too tight to show a queue.
fn flood_beside_a_patient_client() -> Scenario {
    let flood = |client, patience_secs| Load { during: AFTER_FAULT, patience_secs, ..load(client, 10.0) };
    scenario(2, [Load { patience_secs: 60.0, ..load(1, 3.3) }, flood(2, 0.5), flood(3, 2.0)])
}

// An overloaded instance goes on answering, and its regular callers come first.
scenarios! {
    two_workers: survivor(2) => survives;
    one_worker: survivor(1) => |with, _| with.all_good >= 60.0 && with.good[0] >= 80.0;
    fifty_workers: survivor(50) => survives;
    fast_service: Scenario { time_scale: 0.025, ..survivor(2) } => survives;
    slow_service: Scenario { time_scale: 25.0, ..survivor(2) } => survives;
    tight_timeouts: for_all_loads(survivor(16), |load| load.patience_secs = 0.6) => |with, _| with.all_good >= 58.0 && with.good[0] >= 90.0;
    very_tight_timeouts: for_all_loads(survivor(50), |load| load.patience_secs = 0.45) => |with, _| with.all_good >= 55.0;
    long_tail: for_all_loads(survivor(8), |load| { load.median_secs = |_| 0.127; load.sigma = 1.0 })
        => |with, _| with.all_good >= 62.0 && with.good[0] >= 85.0;
    constant_service_time: for_all_loads(survivor(2), |load| load.sigma = 0.0) => survives;
    beside_long_polls: with_load(survivor(2), long_polls(5.0))
        => |with, without| with.good[0] >= 90.0 && with.good[1] >= 35.0 && with.good[2] >= without.good[2];
    beside_a_hasty_client: with_load(survivor(4), Load { patience_secs: 0.05, ..load(3, 1.0) }) => |with, _| with.good[0] >= 90.0;
    beside_a_patient_client: with_load(survivor(4), Load { patience_secs: 60.0, ..load(3, 2.0) })
        => |with, _| with.good[0] >= 90.0 && with.good[2] >= 99.0;
    beside_patient_calls_of_the_same_client: with_load(survivor(4), Load { patience_secs: 60.0, ..load(1, 2.0) })
        => |with, _| with.good[0] >= 85.0 && with.good[2] >= 95.0;
    late_answers_hide_no_collapse: flood_beside_a_patient_client() => |with, without| without.good[0] < 50.0 && with.good[0] == 100.0;
    mirrors_are_refused_first: with_load(survivor(4), with_arrival(Load { during: AFTER_FAULT, ..load(3, 10.0) }, |arrival| arrival.criticality = Criticality::Mirror))
        => |with, _| with.good[0] >= 90.0 && with.good[1] >= 30.0 && with.good[2] < 15.0;
    one_client_alone: scenario(2, [load(1, 6.4), Load { during: AFTER_FAULT, ..load(1, 6.4) }]) => |with, _| with.all_good >= 64.0;
    tenfold_load: Scenario { measured: 75.0..100.0, ..scenario(4, [load(1, 12.0), Load { during: AFTER_FAULT, ..load(2, 180.0) }]) }
        => |with, _| with.all_good >= 8.5;
    slight_overload: Scenario { measured: 100.0..400.0, ..scenario(2, [load(1, 10.0)]) } => |with, _| with.all_good >= 80.0;
    new_instance: Scenario { measured: 20.0..80.0, ..scenario(2, [load(1, 6.4), load(2, 6.4)]) } => |with, _| with.all_good >= 64.0;
    workers_become_slower: scenario(8, [Load { median_secs: |at| if at < FAULT_AT { 0.05 } else { 0.4 }, ..load(1, 40.0) }])
        => |with, _| with.all_good >= 38.0;
}

fn spike() -> Scenario {
    let usual = Load { tries: 3, ..load(1, 6.4) };
    let more = Load { during: FAULT_AT..FAULT_AT + 10.0, rate: 12.8, ..usual.clone() };
    Scenario { measured: FAULT_AT + 30.0..FAULT_AT + 60.0, ..scenario(2, [usual, more]) }
}

// The limit ends with the overload.
scenarios! {
    spike_with_retries: spike() => |with, without| without.good[0] < 5.0 && with.good[0] >= 99.0 && with.limited_until < FAULT_AT + 35.0;
    pause_with_retries: Scenario {
        measured: FAULT_AT + 30.0..FAULT_AT + 60.0,
        ..scenario(2, [Load { tries: 3, ..load(1, 6.4) }, Load { during: FAULT_AT..FAULT_AT + 0.1, median_secs: |_| 0.3, sigma: 0.0, ..load(1, 400.0) }])
    } => |with, _| with.good[0] >= 95.0;
    overload_ends_and_a_dependency_slows: Scenario {
        measured: 85.0..110.0,
        ..scenario(40, [
            Load { median_secs: |at| if at < 60.0 { 0.2 } else { 1.0 }, ..load(1, 20.0) },
            Load { during: FAULT_AT..60.0, ..load(2, 230.0) },
        ])
    } => |with, _| with.good[0] >= 95.0;
    failover_ends: Scenario { loads: vec![load(1, 12.8), Load { during: FAULT_AT..60.0, ..load(2, 12.8) }], measured: 70.0..100.0, ..survivor(4) }
        => |with, _| (60.0..80.0).contains(&with.limited_until);
    callers_become_patient: Scenario {
        measured: 70.0..90.0,
        ..scenario(4, [Load { during: 0.0..60.0, ..load(1, 26.0) }, Load { during: 60.0..90.0, patience_secs: 60.0, ..load(1, 26.0) }])
    } => |with, _| with.good[1] == 100.0 && with.limited_until < 90.0;
}

fn slow_dependency(median_secs: fn(f64) -> f64) -> Scenario {
    from_start(scenario(MANY_WORKERS, [Load { median_secs, ..load(1, 20.0) }]))
}

/// A dependency becomes too slow for two clients, but not for the third.
fn slow_dependency_of_a_patient_client(sigma: f64) -> Scenario {
    let median_secs: fn(f64) -> f64 = |at| if at < FAULT_AT { 0.1 } else { 6.0 };
    let client = |(client, patience_secs)| Load { patience_secs, median_secs, sigma, ..load(client, 10.0) };
    from_start(scenario(MANY_WORKERS, [(1, 2.0), (2, 2.0), (3, 12.0)].map(client)))
}

/// A dependency fails after a timeout that is just above that of two clients. Another patient client begins later.
fn dependency_times_out_just_too_late() -> Scenario {
    let scenario = slow_dependency_of_a_patient_client(0.02);
    let newcomer = Load { during: FAULT_AT + 20.0..f64::MAX, patience_secs: 12.0, sigma: 0.02, ..load(4, 5.0) };
    for_all_loads(with_load(scenario, newcomer), |load| load.median_secs = |at| if at < FAULT_AT { 0.1 } else { 2.3 })
}

/// An instance hangs whose answers have always taken more than half of the timeout.
fn slow_instance_hangs(failover_at: f64) -> Scenario {
    let regular = Load { median_secs: |at| if at < FAULT_AT { 1.1 } else { 1_000.0 }, sigma: 0.1, ..load(1, 2.0) };
    let failover = Load { rate: 20.0, during: failover_at..f64::MAX, ..by_failover(regular.clone()) };
    from_start(scenario(MANY_WORKERS, [regular, failover]))
}

fn failover_to(scenario: Scenario, began_at: f64) -> Scenario {
    for_all_loads(scenario, |load| *load = Load { during: began_at..f64::MAX, ..by_failover(load.clone()) })
}

fn patient_burst(client: u64) -> Load {
    Load { during: FAULT_AT..FAULT_AT + 5.0, patience_secs: 30.0, ..load(client, 40.0) }
}

// A limit does not act where it cannot help.
scenarios! {
    healthy_long_tail: from_start(scenario(MANY_WORKERS, [Load { sigma: 1.5, ..load(1, 20.0) }])) => |with, _| with.limited_until == 0.0;
    healthy_at_two_thirds: from_start(scenario(2, [load(1, 6.4)])) => |with, _| with.limited_until == 0.0;
    burst_of_patient_callers: from_start(scenario(2, [Load { patience_secs: 30.0, ..load(1, 3.0) }, patient_burst(1)])) => |with, _| with.limited_until == 0.0;
    only_long_polls: from_start(scenario(2, [long_polls(20.0)])) => |with, _| with.limited_until == 0.0;
    mostly_long_polls: from_start(scenario(2, [load(1, 2.0), long_polls(50.0)])) => |with, _| with.limited_until == 0.0;
    dependency_slows_a_little: slow_dependency(|at| if at < FAULT_AT { 0.1 } else { 1.6 }) => loses_nothing;
    dependency_slows_a_lot: slow_dependency(|at| if at < FAULT_AT { 0.1 } else { 2.4 }) => loses_nothing;
    dependency_slows_to_a_trickle: slow_dependency(|at| if at < FAULT_AT { 0.1 } else { 3.0 }) => loses_one_trial_at_most;
    dependency_stays_a_little_slow: Scenario { measured: 0.0..600.0, ..slow_dependency(|at| if at < FAULT_AT { 0.1 } else { 1.5 }) }
        => |with, _| with.limited_until == 0.0;
    dependency_slows_gradually: slow_dependency(|at| (0.1 + 0.2 * (at - FAULT_AT)).clamp(0.1, 2.3)) => loses_one_trial_at_most;
    dependency_hangs_and_recovers: slow_dependency(|at| if (FAULT_AT..60.0).contains(&at) { 100.0 } else { 0.1 }) => loses_nothing;
    slow_dependency_hangs_and_recovers: slow_dependency(|at| if (FAULT_AT..60.0).contains(&at) { 100.0 } else { 0.9 }) => loses_one_trial_at_most;
    dependency_slows_beside_a_patient_client: slow_dependency_of_a_patient_client(0.3) => does_no_harm;
    dependency_times_out_beside_a_patient_client: slow_dependency_of_a_patient_client(0.02) => does_no_harm;
    dependency_times_out_beside_a_new_patient_client: dependency_times_out_just_too_late() => does_no_harm;
    dependency_slows_long_after_a_failover: failover_to(slow_dependency(|at| if at < FAULT_AT { 0.1 } else { 2.4 }), 0.0) => does_no_harm;
    failover_to_a_slightly_slow_dependency: failover_to(slow_dependency(|at| if at < FAULT_AT { 0.1 } else { 1.6 }), FAULT_AT - 5.0) => does_no_harm;
    failover_to_an_instance_that_hangs: slow_instance_hangs(FAULT_AT + 1.0) => does_no_harm;
    instance_hangs_after_a_failover: slow_instance_hangs(FAULT_AT - 5.0) => does_no_harm;
    failover_to_a_long_tail: failover_to(from_start(scenario(MANY_WORKERS, [Load { sigma: 1.5, ..load(1, 20.0) }])), FAULT_AT) => |with, _| with.limited_until == 0.0;
    one_path_hangs: from_start(scenario(MANY_WORKERS, [
        load(1, 2.0),
        with_arrival(Load { median_secs: |at| if at < FAULT_AT { 0.2 } else { 100.0 }, ..load(1, 40.0) }, |arrival| arrival.kind = 1),
    ])) => loses_nothing;
    hasty_client: from_start(scenario(MANY_WORKERS, [load(1, 5.0), Load { during: AFTER_FAULT, patience_secs: 0.15, ..load(1, 50.0) }])) => loses_nothing;
    impatient_client_in_a_burst: from_start(scenario(2, [patient_burst(1), Load { patience_secs: 0.6, ..load(2, 4.0) }]))
        => |with, _| with.good[0] == 100.0 && with.refused[0] == 0;
    impatient_client_floods: from_start(scenario(4, [
        Load { patience_secs: 30.0, ..load(1, 4.0) },
        Load { during: FAULT_AT..FAULT_AT + 10.0, patience_secs: 0.6, ..load(2, 50.0) },
    ])) => |with, _| with.good[0] == 100.0 && with.refused[0] == 0;
    impatient_calls_of_the_same_client: from_start(scenario(4, [
        Load { patience_secs: 30.0, ..load(1, 4.0) },
        Load { during: FAULT_AT..FAULT_AT + 10.0, patience_secs: 0.6, ..load(1, 50.0) },
    ])) => |with, without| with.good[0] >= without.good[0] - 3.0;
}

/// Returns the mean percentage of one load's good calls, for scenarios in which single seeds vary widely.
fn mean_good(scenario: &Scenario, load: usize) -> f64 {
    const SEEDS: u64 = 16;
    let good = |seed| scenario.run(Some(Limiter::default), seed).good[load];
    (0..SEEDS).map(good).sum::<f64>() / SEEDS as f64
}

/// An instance without a sidecar gets its own cluster's calls from their sidecar, and failover calls from two gateways.
/// If only the sidecar limits, its callers make way for the failover.
#[test]
fn gateways_limit_a_failover_that_they_see_in_part() {
    let failover = |proxy| Load { proxy, during: AFTER_FAULT, ..by_failover(load(2, 3.2)) };
    let loads = [load(1, 6.4), failover(1), failover(2)];

    let good = mean_good(&Scenario { measured: FAULT_AT + 15.0..FAULT_AT + 45.0, ..scenario(2, loads) }, 0);
    assert!(good >= 80.0, "{good:.1}");
}

/// A call with its ending and its duration in seconds.
type ScriptedCall = (Arrival, Ending, f64);

const GROWING_LATENCIES: [f64; 9] = [0.4, 0.6, 0.8, 1.0, 1.2, 1.4, 1.6, 1.8, 1.9];

/// Returns usual answers, then slow ones with these latencies, and then callers that give up.
fn slowdown(criticality: Criticality, slow_latencies: &[f64], give_ups: usize) -> Vec<ScriptedCall> {
    let arrival = Arrival { criticality, ..Arrival::default() };
    let usual = repeat_n((Arrival::default(), Ending::Answered, 0.2), 20);
    let slow = slow_latencies.iter().map(|secs| (arrival, Ending::Answered, *secs));
    let abandoned = repeat_n((arrival, Ending::Abandoned, 2.0), give_ups);
    usual.chain(slow).chain(abandoned).collect()
}

/// Whether a limit begins after these calls, which are too rare to form a crowd.
fn limits_after(calls: Vec<ScriptedCall>) -> bool {
    const INTERVAL_SECS: f64 = 0.6;
    let mut limiter = Limiter::default();
    let mut open: Vec<(f64, AdmissionTicket, Ending)> = Vec::new();
    for (number, (arrival, ending, secs)) in calls.into_iter().enumerate() {
        let now = INTERVAL_SECS * number as f64;
        for (ended_at, ticket, ending) in open.extract_if(.., |(ended_at, ..)| *ended_at <= now) {
            limiter.finish(&ticket, ending, ended_at);
        }
        if let Admission::Admitted(ticket) = limiter.admit(arrival, now) {
            open.push((now + secs, ticket, ending));
            open.sort_by(|one, other| one.0.total_cmp(&other.0));
        }
    }

    for (ended_at, ticket, ending) in open {
        limiter.finish(&ticket, ending, ended_at);
    }
    limiter.requests_max().is_some()
}

#[test]
fn slow_answers_show_a_queue_only_if_they_come_in_order() {
    let in_order = GROWING_LATENCIES;
    let overtaking = [1.9, 1.0, 1.9, 1.0, 1.9, 1.0, 1.9, 1.0, 1.9];
    for (criticality, latencies, give_ups, expected) in [
        (Criticality::Failover, &in_order[..], 1, false),
        (Criticality::Failover, &in_order, 2, true),
        (Criticality::Failover, &in_order[5..], 2, false),
        (Criticality::Failover, &in_order[5..], 5, true),
        (Criticality::Failover, &overtaking, 5, false),
        (Criticality::Failover, &[1.8; 9], 2, false),
        (Criticality::Regular, &in_order, 2, false),
        (Criticality::Regular, &in_order, 5, true),
        (Criticality::Regular, &in_order[5..], 5, false),
        (Criticality::Regular, &overtaking, 5, false),
        (Criticality::Regular, &[1.8; 9], 5, false),
    ] {
        let is_limited = limits_after(slowdown(criticality, latencies, give_ups));
        assert_eq!(is_limited, expected, "{criticality:?}, {latencies:?}, {give_ups}");
    }
}

#[test]
fn quick_answer_hides_a_queue_unless_it_is_to_a_long_poll() {
    let other_kind = Arrival { kind: 1, ..Arrival::default() };
    for (earlier_ending, expected) in [(Ending::Abandoned, true), (Ending::Answered, false)] {
        let mut calls = vec![(other_kind, earlier_ending, 0.5); 4];
        calls.extend(slowdown(Criticality::Failover, &GROWING_LATENCIES, 2));
        calls.insert(calls.len() - 6, (other_kind, Ending::Answered, 0.1));

        assert_eq!(limits_after(calls), expected, "{earlier_ending:?}");
    }
}

#[test]
fn strong_evidence_counts_only_during_the_first_four_timeouts() {
    let waste = Waste { kind: 0, waited_secs: 2.0, answered: 4.0, answerable: 4.0 };
    let evidence = [[QueueEvidence::Strong; 2], [QueueEvidence::Absent; 2], [QueueEvidence::Absent; 2]];

    let mut incident = Incident::new(true, 0.0);
    for (pair, expected) in evidence.into_iter().zip([true, true, false]) {
        // A timely answer ends the streak.
        incident.record_answer(0, 0.2);
        for evidence in pair {
            incident.record_waste(&waste, evidence, 0.0);
        }
        assert_eq!([incident.is_explained_by_queue(1.0), incident.is_collapse(1.0)], [expected; 2], "{pair:?}");
    }
}

#[test]
fn patient_client_may_cancel_some_calls() {
    let cancelled = Load { patience_secs: 1.0, ..load(1, 0.3) };

    let good = mean_good(&with_load(flood_beside_a_patient_client(), cancelled), 0);
    assert!(good >= 97.0, "{good:.1}");
}

#[test]
fn patient_calls_of_a_flooding_client_end_no_trial() {
    let mut scenario = Scenario { measured: 60.0..200.0, ..flood_beside_a_patient_client() };
    scenario.loads[0] = Load { patience_secs: 60.0, ..load(3, 0.2) };

    let good = mean_good(&scenario, 2);
    assert!(good >= 60.0, "{good:.1}");
}

#[test]
fn dependency_slows_for_patient_calls_of_an_impatient_client() {
    let mut scenario = slow_dependency_of_a_patient_client(0.3);
    scenario.loads[2].arrival.client = scenario.loads[1].arrival.client;

    let good = mean_good(&scenario, 2);
    assert!(good >= 97.0, "{good:.1}");
}

/// Returns a limiter at rest whose default client has taken a late answer.
fn with_patient_client() -> Limiter {
    let mut limiter = Limiter::default();
    limiter.clients.record_late_answer(ClientKey::default());
    limiter
}

#[test]
fn patient_client_passes_a_trial_unless_its_request_was_refused_elsewhere() {
    let silence = Collapse {
        patience_secs: 2.0,
        answers_per_patience: 4.0,
        kinds: u64::MAX,
        usual_secs: 0.2,
        backlog: None,
        is_explained: false,
    };
    let mut limiter = with_patient_client();
    limiter.limit = Some(ActiveLimit::Adaptive(Box::new(AdaptiveLimit::new(&silence, 0.0))));

    for _ in 0..3 {
        assert!(matches!(limiter.admit(Arrival::default(), 0.0), Admission::Admitted(_)));
    }
    assert!(matches!(limiter.admit(Arrival { was_refused: true, ..Arrival::default() }, 0.0), Admission::Queued(_)));
}

#[test]
fn patient_client_is_remembered_while_a_relapse_is_likely() {
    let mut limiter = with_patient_client();
    limiter.detector.resume(Conclusion::Relieved, 0.0);

    for (now, expected) in [(100.0, true), (130.0, false)] {
        let Admission::Admitted(ticket) = limiter.admit(Arrival::default(), now) else { panic!("no limit") };
        limiter.finish(&ticket, Ending::Answered, now + 0.2);
        assert_eq!(limiter.clients.takes_late_answers(ClientKey::default()), expected, "at {now} s");
    }
}

fn fixed(requests_max: u32) -> Limiter {
    Limiter::fixed(NonZeroU32::new(requests_max).expect("not 0"))
}

#[test]
fn fixed_limit_protects_from_the_first_call() {
    let results = Scenario { measured: FAULT_AT..FAULT_AT + 60.0, ..survivor(2) }.run(Some(|| fixed(3)), 0);
    assert!(results.all_good >= 68.0 && results.good[0] >= 95.0, "{results:.1?}");
}

#[test]
fn abandoned_request_keeps_its_slot_for_the_usual_latency() {
    let mut limiter = fixed(1);
    for (began_at, ending, ended_at) in [(0.0, Ending::Answered, 0.5), (1.0, Ending::Abandoned, 1.1)] {
        let Admission::Admitted(ticket) = limiter.admit(Arrival::default(), began_at) else { panic!("a free slot") };
        limiter.finish(&ticket, ending, ended_at);
    }

    assert!(matches!(limiter.admit(Arrival::default(), 1.2), Admission::Queued(_)));
    assert!(limiter.next_verdict(1.4).is_none());
    assert!(matches!(limiter.next_verdict(1.5), Some((_, Some(_)))));
}

#[test]
fn fixed_limit_refuses_nothing_while_no_request_ends() {
    let mut limiter = fixed(1);
    let upload = Arrival { body_len: Some(1 << 20), ..Arrival::default() };
    assert!(matches!(limiter.admit(upload, 0.0), Admission::Admitted(_)));

    for _ in 0..2 {
        assert!(matches!(limiter.admit(upload, 3.5), Admission::Queued(_)));
    }
    assert!(limiter.next_verdict(60.0).is_none());
    assert!(matches!(limiter.admit(upload, 60.0), Admission::Admitted(_)), "the queue is full");
}

#[test]
fn queue_is_bounded_by_requests_and_by_their_bytes() {
    for (body_len, expected) in [(0, 4_096), (64 << 10, 32), (1 << 30, 2)] {
        let mut limiter = fixed(1);
        let arrival = Arrival { body_len: Some(body_len), ..Arrival::default() };
        let queued = (0..5_000).filter(|_| matches!(limiter.admit(arrival, 0.0), Admission::Queued(_)));
        assert_eq!(queued.count(), expected);
    }
}
