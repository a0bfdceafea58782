//! Rates over longer periods than the ten seconds of a report. Pure.

use std::collections::BTreeMap;

use isthmus_api::{Calls, TrafficReport};

use crate::sidecars::live::{PRESENT, STEP};

/// A share of failures rests on this many calls, so that a single failure moves it by one point.
const CALLS_ENOUGH: f64 = 100.0;
/// The most steps of the history that count for it. A failure is forgotten after these two minutes.
const STEPS_MAX: usize = 12;

/// Returns the calls and the failed calls of each step, the latest first.
fn steps(calls: &Calls) -> impl Iterator<Item = [f64; 2]> {
    calls.history.iter().zip(&calls.failed_history).rev().map(|(all, failed)| [*all, *failed].map(f64::from))
}

/// Keeps the present rate of each caller to each service, and takes the shares of failures from longer periods where
/// calls are few. Its rows share one period, because calls that nobody answered have a row of their own.
pub(crate) fn steadied(mut traffic: TrafficReport) -> TrafficReport {
    let mut pairs: BTreeMap<_, Vec<&mut Calls>> = BTreeMap::new();
    for calls in &mut traffic.calls {
        pairs.entry([&calls.source_cluster, &calls.source, &calls.service].map(Clone::clone)).or_default().push(calls);
    }
    for rows in pairs.into_values() {
        let total = |count| rows.iter().map(|calls| latest(calls, count)[0]).sum::<f64>();
        let count = (0..STEPS_MAX).find(|count| total(*count) >= CALLS_ENOUGH).unwrap_or(STEPS_MAX);
        let scale = rows.iter().map(|calls| calls.per_second).sum::<f64>() / total(count);
        for calls in rows.into_iter().filter(|_| scale > 0.0) {
            let denied_share = calls.denied_per_second / calls.per_second.max(f64::MIN_POSITIVE);
            [calls.per_second, calls.failed_per_second] = latest(calls, count).map(|sum| sum * scale);
            calls.denied_per_second = denied_share * calls.per_second;
        }
    }
    traffic
}

/// Returns the calls and the failed calls of the present and of `count` steps.
fn latest(calls: &Calls, count: usize) -> [f64; 2] {
    let present = [calls.per_second, calls.failed_per_second].map(|rate| rate * PRESENT.as_secs_f64());
    steps(calls).take(count).fold(present, add)
}

fn add(sum: [f64; 2], step: [f64; 2]) -> [f64; 2] {
    [sum[0] + step[0], sum[1] + step[1]]
}

/// Replaces the rates with those of the last `minutes`, or of the time since the first call if that is shorter.
pub(crate) fn over(mut traffic: TrafficReport, minutes: u32) -> TrafficReport {
    let age = |calls: &Calls| calls.history.iter().skip_while(|count| **count == 0).count();
    let known = traffic.calls.iter().map(age).max().unwrap_or(0);
    let count = (minutes * 60 / STEP.as_secs() as u32).min(known as u32);
    for calls in &mut traffic.calls {
        let [all, failed] = steps(calls).take(count as usize).fold([0.0; 2], add);
        // Calls that have just begun are in no step yet.
        if all > 0.0 {
            [calls.per_second, calls.failed_per_second] = [all, failed].map(|sum| sum / (STEP * count).as_secs_f64());
        }
    }
    traffic
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(per_second: f64, failed_per_second: f64, history: &[u32], failed: &[u32]) -> TrafficReport {
        let history = history.to_vec();
        let failed_history = failed.to_vec();
        let calls = vec![Calls { per_second, failed_per_second, history, failed_history, ..Calls::default() }];
        TrafficReport { calls, ..TrafficReport::default() }
    }

    fn rates(traffic: &TrafficReport) -> [String; 2] {
        [traffic.calls[0].per_second, traffic.calls[0].failed_per_second].map(|rate| format!("{rate:.2}"))
    }

    #[test]
    fn error_rate_is_smoothed_at_low_traffic_and_current_at_high_traffic() {
        assert_eq!(rates(&steadied(report(1.0, 0.0, &[10; 20], &[1; 20]))), ["1.00", "0.09"]);
        assert_eq!(rates(&steadied(report(1.0, 0.3, &[10; 20], &[1; 20]))), ["1.00", "0.12"]);
        assert_eq!(rates(&steadied(report(50.0, 0.0, &[500; 20], &[500; 20]))), ["50.00", "0.00"]);
    }

    #[test]
    fn occasional_unanswered_calls_keep_their_smoothed_rate() {
        let mut traffic = report(0.0, 0.0, &[1; 20], &[1; 20]);
        traffic.calls.extend(report(1.0, 0.0, &[9; 20], &[0; 20]).calls);
        assert_eq!(rates(&steadied(traffic)), ["0.09", "0.09"]);
    }

    #[test]
    fn averaging_period_starts_at_the_first_call() {
        assert_eq!(rates(&over(report(0.0, 0.0, &[0, 0, 60, 20], &[0, 0, 8, 0]), 15)), ["4.00", "0.40"]);
        assert_eq!(rates(&over(report(0.0, 0.0, &[900, 60, 0, 0, 0, 0, 0], &[0; 7]), 1)), ["1.00", "0.00"]);
        assert_eq!(rates(&over(report(3.0, 1.0, &[0; 7], &[0; 7]), 1)), ["3.00", "1.00"]);
    }
}
