//! Failback: traffic returns to a nearer priority level after a delay, and then gradually.
//!
//! A level loses its share at once but regains it slowly, as long as farther levels can still carry the traffic: a
//! level that has just recovered may fail again.

pub mod open_calls;

use std::time::Duration;

use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::Warmup;

use crate::plan::{LocalityPlan, WHOLE};

/// The shares of a plan, and the time for which the held-back levels have been healthy.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FailbackShares {
    levels: Vec<(Proximity, u32)>,
    /// `None` when nothing is held back.
    healthy_for: Option<Duration>,
}

impl FailbackShares {
    /// Returns the share of requests that go no farther than `proximity`.
    fn share_within(&self, proximity: Proximity) -> u32 {
        self.levels.iter().filter(|(level, _)| *level <= proximity).map(|(_, share)| *share).sum()
    }

    /// Whether a failback is in progress, so that the plan changes with time alone.
    #[must_use]
    pub fn are_moving(&self) -> bool {
        self.healthy_for.is_some()
    }
}

/// Limits how much traffic fails back to the nearer levels of `plan`, and returns the resulting shares. During a
/// failback, `elapsed` is the time since `before` was computed; otherwise it is the time since the recovery.
pub fn limit_failback(
    plan: &mut LocalityPlan,
    before: &FailbackShares,
    elapsed: Duration,
    warmup: &Warmup,
) -> FailbackShares {
    let healthy_for = before.healthy_for.unwrap_or_default() + elapsed;
    let gain = if before.levels.is_empty() { WHOLE } else { allowed_gain(healthy_for, elapsed, warmup) };
    let mut wanted = 0;
    let mut assigned = 0;
    let mut held = false;
    let mut lost = false;
    let mut further: u32 = plan.levels.iter().map(|level| level.able).sum();
    for level in &mut plan.levels {
        wanted += level.share;
        further -= level.able;
        let had = before.share_within(level.proximity);
        // Hold back only as much as farther levels can take, and nothing if there are none.
        let within = wanted.min(had.saturating_add(gain).max(WHOLE.saturating_sub(further)));
        held |= within < wanted;
        lost |= within < had;
        level.share = within - assigned;
        assigned = within;
    }
    let levels: Vec<_> = plan.levels.iter().map(|level| (level.proximity, level.share)).collect();
    FailbackShares { levels, healthy_for: held.then_some(if lost { Duration::ZERO } else { healthy_for }) }
}

/// Returns the share that a nearer level may gain during the last `elapsed`.
fn allowed_gain(healthy_for: Duration, elapsed: Duration, warmup: &Warmup) -> u32 {
    // Subtract two cumulative values, so that frequent calls lose nothing to rounding.
    let within = warmup.failback_within.as_micros().max(1);
    let by_then = |healthy_for: Duration| {
        let ramped = healthy_for.saturating_sub(warmup.failback_after).as_micros();
        u32::try_from(u128::from(WHOLE) * ramped / within).unwrap_or(WHOLE)
    };
    by_then(healthy_for).saturating_sub(by_then(healthy_for.saturating_sub(elapsed))).min(WHOLE)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::Priority;

    const NEAR: Proximity = Proximity::SameCluster;
    const FAR: Proximity = Proximity::OtherRegion;

    fn plan(shares: &[(Proximity, u32)]) -> LocalityPlan {
        let level = |(proximity, share): &(Proximity, u32)| Priority {
            proximity: *proximity,
            share: *share,
            able: WHOLE,
            destinations: vec![],
        };
        LocalityPlan { levels: shares.iter().map(level).collect() }
    }

    /// Returns the share of the nearest level after each step.
    fn walk(steps: &[(&[(Proximity, u32)], u64)]) -> Vec<u32> {
        let mut shares = FailbackShares::default();
        let mut seen = Vec::new();
        for (wanted, millis) in steps {
            let mut plan = plan(wanted);
            shares = limit_failback(&mut plan, &shares, Duration::from_millis(*millis), &Warmup::default());
            assert_eq!(plan.levels.iter().map(|level| level.share).sum::<u32>(), WHOLE, "{plan:?}");
            seen.push(plan.levels.iter().find(|level| level.proximity == NEAR).map_or(0, |level| level.share));
        }
        assert!(seen.is_empty() || !shares.levels.is_empty());
        seen
    }

    const WELL: &[(Proximity, u32)] = &[(NEAR, WHOLE), (FAR, 0)];
    const GONE: &[(Proximity, u32)] = &[(FAR, WHOLE)];

    #[test]
    fn the_first_plan_and_a_loss_of_capacity_apply_at_once() {
        assert_eq!(walk(&[(WELL, 0), (GONE, 1), (GONE, 1)]), [WHOLE, 0, 0]);
        assert_eq!(walk(&[(WELL, 0), (&[(NEAR, 400), (FAR, 600)], 1)]), [WHOLE, 400]);
    }

    #[test]
    fn a_recovered_level_gets_traffic_after_a_delay_and_gradually() {
        let steps = [(WELL, 0), (GONE, 60_000), (WELL, 0), (WELL, 1_999), (WELL, 501), (WELL, 4_500), (WELL, 5_000)];
        assert_eq!(walk(&steps), [WHOLE, 0, 0, 0, 50, 500, WHOLE]);
    }

    #[test]
    fn failback_progresses_while_there_are_no_requests() {
        assert_eq!(walk(&[(WELL, 0), (GONE, 1), (WELL, 7_000)]), [WHOLE, 0, 500]);
        assert_eq!(walk(&[(WELL, 0), (GONE, 1), (WELL, 12_000)]), [WHOLE, 0, WHOLE]);
    }

    #[test]
    fn new_failure_restarts_failback_delay_and_ramp() {
        let steps = [(WELL, 0), (GONE, 1), (WELL, 0), (WELL, 5_000), (GONE, 1), (WELL, 0), (WELL, 1_900), (WELL, 600)];
        assert_eq!(walk(&steps), [WHOLE, 0, 0, 300, 0, 0, 0, 50]);
        let spilling: &[(Proximity, u32)] = &[(NEAR, 400), (FAR, 600)];
        assert_eq!(walk(&[(WELL, 0), (spilling, 1), (WELL, 0), (WELL, 3_000)]), [WHOLE, 400, 400, 500]);
    }

    #[test]
    fn failback_is_immediate_when_the_farther_level_fails() {
        let only: &[(Proximity, u32)] = &[(NEAR, WHOLE)];
        assert_eq!(walk(&[(WELL, 0), (GONE, 1), (only, 1)]), [WHOLE, 0, WHOLE]);
    }

    #[test]
    fn failback_is_delayed_only_for_traffic_that_the_farther_level_can_carry() {
        let mut gone = plan(GONE);
        let shares = limit_failback(&mut gone, &FailbackShares::default(), Duration::ZERO, &Warmup::default());
        let mut weak = plan(WELL);
        weak.levels[1].able = 28;
        limit_failback(&mut weak, &shares, Duration::from_millis(1), &Warmup::default());
        assert_eq!(weak.levels.iter().map(|level| level.share).collect::<Vec<_>>(), [972, 28]);
    }

    #[test]
    fn shares_ramp_only_after_a_level_recovers() {
        let mut settled = plan(WELL);
        let shares = limit_failback(&mut settled, &FailbackShares::default(), Duration::ZERO, &Warmup::default());
        assert!(!shares.are_moving());
        let mut lost = plan(GONE);
        let shares = limit_failback(&mut lost, &shares, Duration::from_secs(9), &Warmup::default());
        assert!(!shares.are_moving(), "nothing is held back");
        let mut back = plan(WELL);
        let shares = limit_failback(&mut back, &shares, Duration::from_secs(9), &Warmup::default());
        assert!(shares.are_moving());
    }
}
