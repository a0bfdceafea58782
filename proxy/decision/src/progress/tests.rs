use super::*;

const ORDER: CallProfile = CallProfile { kind: 1, is_write: true };
const PAYMENT: CallProfile = CallProfile { kind: 2, is_write: true };
const READ: CallProfile = CallProfile { kind: 3, is_write: false };
const SECOND: Duration = Duration::from_secs(1);

/// The records of a caller and of the instance's sidecar.
#[derive(Default)]
struct Records {
    caller: ProgressRecord,
    sidecar: ProgressRecord,
    now: Duration,
    has_no_reports: bool,
    standby_delay: Duration,
}

impl Records {
    fn after_successes(call: CallProfile) -> Self {
        let mut records = Self::default();
        (0..20).for_each(|_| records.succeed(call));
        records
    }

    fn succeed(&mut self, call: CallProfile) {
        self.caller.record_success(call, self.now);
        self.sidecar.record_success(call, self.now);
    }

    /// Abandons one call a second, and runs `meanwhile` after each. Returns the second of the verdict, if one comes.
    fn abandon(&mut self, call: CallProfile, mut meanwhile: impl FnMut(&mut Self, u32)) -> Option<u32> {
        (1..=300).find(|second| {
            self.now += SECOND;
            self.caller.record_abandoned(call, SECOND, self.now);
            self.sidecar.record_abandoned(call, SECOND, self.now);
            meanwhile(self, *second);
            let report = if self.has_no_reports { ProgressReport::EMPTY } else { self.sidecar.report(false, self.now) };
            self.caller.judge(report, self.standby_delay, self.now);
            self.caller.hangs()
        })
    }

    fn deadlock(&mut self, call: CallProfile) -> Option<u32> {
        self.abandon(call, |_, _| {})
    }
}

#[test]
fn witnesses_are_few_and_never_the_first_abandoned_requests() {
    assert_eq!((0..100).filter(|number| is_witness(*number)).collect::<Vec<_>>(), [3, 6, 12, 24, 48, 96]);
}

#[test]
fn deadlock_after_a_slow_phase_is_a_hang() {
    let mut records = Records::after_successes(ORDER);
    for _ in 0..40 {
        records.now += SECOND;
        records.caller.record_abandoned(ORDER, SECOND, records.now);
        records.sidecar.record_abandoned(ORDER, SECOND, records.now);
        records.succeed(ORDER);
    }
    assert_eq!(records.deadlock(ORDER), Some(73));
}

#[test]
fn writes_that_were_usually_answered_hang_after_the_longest_applicable_time() {
    let working = || Records::after_successes(ORDER);
    assert_eq!(working().deadlock(ORDER), Some(11));
    assert_eq!(Records { caller: ProgressRecord::default(), ..working() }.deadlock(ORDER), Some(11), "a new caller");
    assert_eq!(Records { sidecar: ProgressRecord::default(), ..working() }.deadlock(ORDER), Some(11), "a new sidecar");
    assert_eq!(Records { has_no_reports: true, ..working() }.deadlock(ORDER), Some(18));
    assert_eq!(Records { standby_delay: 30 * SECOND, ..working() }.deadlock(ORDER), Some(33));
    assert_eq!(Records::default().deadlock(ORDER), Some(73), "no history");
}

#[test]
fn only_a_write_vouches_for_writes() {
    let beside = |other| Records::after_successes(ORDER).abandon(ORDER, |records, _| records.succeed(other));
    assert_eq!(beside(READ), Some(11));
    assert_eq!(beside(PAYMENT), None);
}

#[test]
fn queue_whose_witnesses_take_ever_longer_is_no_hang() {
    let complete = |records: &mut Records, second: u32| {
        if second >= 8 && second.is_power_of_two() {
            records.sidecar.record_late_success(ORDER, second * SECOND, records.now);
        }
    };
    assert_eq!(Records::after_successes(ORDER).abandon(ORDER, complete), None);
}

#[test]
fn late_success_ends_a_hang_and_its_latency_is_forgotten_again() {
    let mut records = Records::after_successes(ORDER);
    records.deadlock(ORDER);
    records.sidecar.record_late_success(ORDER, 60 * SECOND, records.now);
    records.caller.judge(records.sidecar.report(false, records.now), Duration::ZERO, records.now);
    assert!(!records.caller.hangs() && !records.caller.needs_report(records.now));

    (0..30).for_each(|_| records.succeed(ORDER));
    assert_eq!(records.deadlock(ORDER), Some(11));
}

#[test]
fn writes_that_wait_by_design_are_no_hang() {
    assert_eq!(Records::default().abandon(ORDER, |records, _| records.succeed(READ)), None, "beside reads");

    let mut sometimes_answered = Records::default();
    let answer_at_first = |records: &mut Records, second: u32| {
        if second < 100 {
            records.succeed(ORDER);
        }
    };
    assert_eq!(sometimes_answered.abandon(ORDER, answer_at_first), None);

    assert_eq!(Records::default().abandon(ORDER, |records, _| records.caller.record_silent_end(ORDER)), None, "logs");
}

#[test]
fn reads_hang_only_if_a_probe_is_answered_sooner() {
    for (took, verdict) in [(SECOND / 2, Some(11)), (2 * SECOND, None)] {
        let mut probes = 0;
        let probe = |records: &mut Records, second: u32| {
            assert!(!records.caller.take_probe_turn(CallProfile { is_write: true, ..READ }, records.now));
            if records.caller.take_probe_turn(READ, records.now) {
                assert!(second > 11);
                probes += 1;
                records.caller.record_answer_elsewhere(READ, took);
            }
        };
        assert_eq!(Records::after_successes(READ).abandon(READ, probe), verdict.map(|overdue| overdue + 1));
        assert!((1..12).contains(&probes), "{probes}");
    }
}

#[test]
fn old_suspicion_does_not_add_to_a_new_one() {
    let mut caller = Records::after_successes(ORDER).caller;
    for now in [1, 2, 3, 100].map(Duration::from_secs) {
        caller.record_abandoned(ORDER, SECOND, now);
        caller.judge(ProgressReport::EMPTY, Duration::ZERO, now + 30 * SECOND);
    }
    assert!(!caller.hangs());
}
