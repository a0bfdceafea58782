//! Tests of individual comparison rules, with calls that complete instantly. Scenarios with queues and many callers are
//! in `tests/calls/brownout`.

use super::*;

const GOOD: CallOutcome = CallOutcome::Answered(Some(0.02));
const SLOW: CallOutcome = CallOutcome::Answered(Some(1.0));

/// A caller that makes 40 calls a second to a service in three clusters, all healthy so far.
struct Caller {
    comparison: Comparison,
    groups: Vec<Group>,
    now: f64,
}

impl Caller {
    fn new() -> Self {
        let groups = vec![None, "second".parse().ok(), "third".parse().ok()];
        let mut caller = Self { comparison: Comparison::default(), groups: groups.clone(), now: 0.0 };
        caller.comparison.set_groups(groups, |_| true);
        assert_eq!(caller.run(10, [GOOD; 3]), [100, 0, 0]);
        assert!(!caller.comparison.should_report(caller.now));
        caller
    }

    /// Makes calls for `seconds`, and returns the percentage that each cluster received.
    fn run(&mut self, seconds: u32, outcomes: [CallOutcome; 3]) -> [u32; 3] {
        self.run_with(seconds, |index, _| outcomes[index])
    }

    /// The same, with outcomes that follow from a cluster's index and the time.
    fn run_with(&mut self, seconds: u32, mut outcome_of: impl FnMut(usize, f64) -> CallOutcome) -> [u32; 3] {
        let mut calls = [0; 3];
        for _ in 0..40 * seconds {
            self.now += 0.025;
            let group = self.comparison.redirect(None, 0.5, self.now).flatten();
            let index = self.groups.iter().position(|known| *known == group).expect("a group");
            calls[index] += 1;
            let outcome = outcome_of(index, self.now);
            self.comparison.record(&group, CallSample { kind: 0, began: self.now, outcome }, self.now);
        }
        calls.map(|calls| calls * 100 / (40 * seconds))
    }
}

#[test]
fn calls_move_to_third_group_if_second_is_no_better() {
    for second in [SLOW, CallOutcome::Failed, CallOutcome::Refused, CallOutcome::Closed, CallOutcome::Abandoned(3.0)] {
        let mut caller = Caller::new();
        caller.run(10, [SLOW, second, GOOD]);
        assert!(caller.run(600, [SLOW, second, GOOD])[2] >= 97, "{second:?}");
    }
}

#[test]
fn calls_leave_a_group_that_fails_after_they_moved_there() {
    let mut caller = Caller::new();
    caller.run(60, [SLOW, GOOD, GOOD]);
    caller.run(10, [SLOW, CallOutcome::Failed, GOOD]);
    assert!(caller.run(60, [SLOW, CallOutcome::Failed, GOOD])[2] >= 95);
}

#[test]
fn share_does_not_grow_while_its_target_sheds_calls() {
    const SPARE_RATE: f64 = 20.0;
    const BACKLOG_SECS_MAX: f64 = 0.1;
    let mut busy_until: f64 = 0.0;
    let mut shed_calls = 0;

    let [_, moved, _] = Caller::new().run_with(30, |index, now| match index {
        1 if busy_until > now + BACKLOG_SECS_MAX => {
            shed_calls += 1;
            CallOutcome::Failed
        }
        1 => {
            busy_until = busy_until.max(now) + 1.0 / SPARE_RATE;
            GOOD
        }
        _ => SLOW,
    });
    assert!(moved >= 45 && shed_calls <= 120, "{moved} % moved, {shed_calls} shed");
}

#[test]
fn share_grows_after_a_queue_although_its_target_always_fails_a_few_calls() {
    let mut caller = Caller::new();
    caller.run(10, [SLOW, GOOD, SLOW]);

    let queue_until = caller.now + 0.6;
    caller.run_with(1, |index, now| if index == 1 && now > queue_until { GOOD } else { SLOW });

    let mut target_calls = 0;
    let mut outcome_of = |index, _| {
        target_calls += u32::from(index == 1);
        match index {
            1 if target_calls % 25 == 0 => CallOutcome::Failed,
            1 => GOOD,
            _ => SLOW,
        }
    };
    let [_, after_cut, _] = caller.run_with(5, &mut outcome_of);
    caller.run_with(15, &mut outcome_of);
    let [_, later, _] = caller.run_with(5, &mut outcome_of);
    assert!(after_cut < 10 && later >= 3 * after_cut, "{after_cut} % moved, and later {later} %");
}

#[test]
fn share_grows_30_s_after_a_cut_although_its_target_goes_on_failing_a_few_calls() {
    let mut caller = Caller::new();
    caller.run(10, [SLOW, GOOD, SLOW]);

    let failing_until = caller.now + 0.8;
    let mut target_calls = 0;
    let mut outcome_of = |index, now| {
        target_calls += u32::from(index == 1);
        match index {
            1 if now < failing_until || target_calls % 25 == 0 => CallOutcome::Failed,
            1 => GOOD,
            _ => SLOW,
        }
    };
    let [_, during_hold, _] = caller.run_with(30, &mut outcome_of);
    caller.run_with(5, &mut outcome_of);
    let [_, later, _] = caller.run_with(5, &mut outcome_of);
    assert!(during_hold <= 50 && later >= 95, "{during_hold} % moved, and later {later} %");
}

#[test]
fn calls_return_gradually_after_local_group_recovers() {
    let mut caller = Caller::new();
    caller.run(10, [SLOW, GOOD, GOOD]);
    let near: Vec<u32> = (0..40).map(|_| caller.run(1, [GOOD; 3])[0]).collect();
    assert!(near[0] < 10 && near.windows(2).all(|pair| pair[1] <= pair[0] + 20) && near[39] == 100, "{near:?}");
    assert!(!caller.comparison.should_report(caller.now));
}

/// Returns a caller whose local cluster has recovered, and gets half of the calls again.
fn caller_in_failback() -> Caller {
    let mut caller = Caller::new();
    caller.run(10, [SLOW, GOOD, GOOD]);
    assert!((0..40).any(|_| caller.run(1, [GOOD; 3])[0] >= 50));
    caller
}

#[test]
fn slightly_late_group_gets_time_to_drain_its_queue_during_failback() {
    let mut caller = caller_in_failback();
    let queued = CallOutcome::Answered(Some(0.5));
    let near: Vec<u32> = (0..15).map(|_| caller.run(1, [queued, GOOD, GOOD])[0]).collect();
    assert!(near[2..7].iter().all(|percent| (30..=40).contains(percent)) && near[14] <= 10, "{near:?}");
}

#[test]
fn calls_leave_at_once_if_group_fails_or_is_very_slow_during_failback() {
    for outcome in [CallOutcome::Failed, SLOW] {
        let mut caller = caller_in_failback();
        let near: Vec<u32> = (0..2).map(|_| caller.run(1, [outcome, GOOD, GOOD])[0]).collect();
        assert!(near[1] <= 10, "{outcome:?}: {near:?}");
    }
}

#[test]
fn single_burst_of_failures_starts_no_trial() {
    let mut caller = Caller::new();
    let broken = CallSample { kind: 0, began: caller.now - 0.1, outcome: CallOutcome::Failed };
    (0..50).for_each(|_| caller.comparison.record(&None, broken, caller.now));
    assert_eq!(caller.run(10, [GOOD; 3]), [100, 0, 0]);
}

#[test]
fn failures_of_other_callers_are_ignored_while_own_calls_succeed() {
    let mut caller = Caller::new();
    for _ in 0..10 {
        caller
            .comparison
            .add_pooled_results(&[(None, Tally::from_outcome(CallOutcome::Failed, None).scaled(1_000.0))], caller.now);
        assert_eq!(caller.run(1, [GOOD; 3]), [100, 0, 0]);
    }
}

#[test]
fn sustained_latency_in_all_groups_becomes_the_baseline() {
    let mut caller = Caller::new();
    caller.run(900, [SLOW; 3]);
    assert_eq!(caller.run(120, [SLOW; 3]), [100, 0, 0]);
}

#[test]
fn calls_do_not_stay_with_the_second_best_group() {
    let mut caller = Caller::new();
    caller.run(60, [CallOutcome::Failed, SLOW, GOOD]);
    assert!(caller.run(60, [CallOutcome::Failed, SLOW, GOOD])[2] >= 95);
}

#[test]
fn calls_move_to_next_group_if_receiver_is_removed_during_long_fault() {
    let mut caller = Caller::new();
    caller.run(1_800, [SLOW, GOOD, GOOD]);
    caller.comparison.set_groups(vec![None, caller.groups[2].clone()], |_| true);
    assert!(caller.run(60, [SLOW, GOOD, GOOD])[2] >= 90);
}

#[test]
fn cold_start_latency_does_not_become_the_baseline() {
    let mut caller = Caller::new();
    caller.comparison.latency_baselines = LatencyBaselines::default();
    caller.run(2, [SLOW; 3]);
    caller.run(10, [GOOD; 3]);
    assert!(caller.run(30, [SLOW, GOOD, GOOD])[1] >= 90);
}

#[test]
fn slowly_rising_latency_triggers_failover() {
    let mut caller = Caller::new();
    caller.run(60, [GOOD; 3]);
    let far: Vec<u32> = (4..120)
        .map(|step| caller.run(1, [CallOutcome::Answered(Some(0.005 * f64::from(step))), GOOD, GOOD])[1])
        .collect();
    assert!(far[100] >= 90, "{far:?}");
}

#[test]
fn brief_stall_of_receiving_group_causes_no_failback() {
    let mut caller = Caller::new();
    caller.run(20, [SLOW, GOOD, CallOutcome::Failed]);
    let delayed = CallSample { kind: 0, began: caller.now - 0.4, outcome: CallOutcome::Answered(Some(0.4)) };
    (0..8).for_each(|_| caller.comparison.record(&caller.groups[1], delayed, caller.now));
    assert!(caller.run(10, [SLOW, GOOD, CallOutcome::Failed])[1] >= 95);
}

proptest::proptest! {
    #[test]
    fn always_failing_group_gets_at_most_10_of_first_100_calls(draws in proptest::collection::vec(0.0..1.0_f64, 100)) {
        let mut comparison = Comparison::default();
        let mut now = 0.0;
        let mut failed = 0;
        comparison.set_groups(vec![None, "second".parse().ok()], |_| true);
        for random in draws {
            now += 0.01;
            let group = comparison.redirect(None, random, now).flatten();
            let outcome = if group.is_some() { GOOD } else { CallOutcome::Failed };
            failed += u32::from(group.is_none());
            comparison.record(&group, CallSample { kind: 0, began: now, outcome }, now);
        }
        assert!(failed <= 10, "{failed}");
    }
}
