//! Limits the retries of one service.
//!
//! The retry budget is a token bucket per service. Each request adds a fraction of a retry, by default a fifth, and a
//! few are added per second, which bounds the additional load on a failing service. An undelivered request goes to
//! another upstream for free. Repeating it at an upstream that refused it costs a retry, and must leave half of the
//! bucket for delivered requests.

use std::time::Instant;

use isthmus_model::rules::traffic::RetryBudget;

use crate::switches::Heuristic;

/// The retry budget of one service. Its policy is passed with each call, as it may change.
#[derive(Debug)]
pub(crate) struct RetryTokens {
    saved_milli: u64,
    refilled_at: Instant,
}

impl RetryTokens {
    /// A full budget.
    pub(crate) fn new(policy: &RetryBudget, now: Instant) -> Self {
        Self { saved_milli: policy.saved_max * 1_000, refilled_at: now }
    }

    /// Adds the fraction of a retry that each request earns to the budget.
    pub(crate) fn deposit(&mut self, policy: &RetryBudget, now: Instant) {
        self.refill(policy, now);
        self.saved_milli = (self.saved_milli + policy.per_request_permille).min(policy.saved_max * 1_000);
    }

    /// Takes one retry from the budget. Returns false if none is left.
    pub(crate) fn try_withdraw(&mut self, policy: &RetryBudget, now: Instant) -> bool {
        self.try_withdraw_above(0, policy, now)
    }

    /// Takes one retry, if at least half of the maximum remains afterwards.
    pub(crate) fn try_withdraw_spare(&mut self, policy: &RetryBudget, now: Instant) -> bool {
        let reserve_milli = if Heuristic::BudgetReserve.is_on() { policy.saved_max * 1_000 / 2 } else { 0 };
        self.try_withdraw_above(reserve_milli, policy, now)
    }

    fn try_withdraw_above(&mut self, reserve_milli: u64, policy: &RetryBudget, now: Instant) -> bool {
        self.refill(policy, now);
        let enough = self.saved_milli >= reserve_milli + 1_000;
        if enough {
            self.saved_milli -= 1_000;
        }
        enough
    }

    fn refill(&mut self, policy: &RetryBudget, now: Instant) {
        let millis = u64::try_from(now.saturating_duration_since(self.refilled_at).as_millis()).unwrap_or(u64::MAX);
        // Each millisecond adds `per_second` thousandths. An interval below a millisecond is left to the next call.
        if millis > 0 {
            self.saved_milli = millis.saturating_mul(policy.per_second).saturating_add(self.saved_milli);
            self.refilled_at = now;
        }
        self.saved_milli = self.saved_milli.min(policy.saved_max * 1_000);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn retry_budget_refills_per_request_and_per_second() {
        let start = Instant::now();
        let policy = RetryBudget::default();
        let mut budget = RetryTokens::new(&policy, start);
        let spent =
            |budget: &mut RetryTokens, now| (0..10_000).filter(|_| budget.try_withdraw(&policy, now)).count() as u64;
        assert_eq!(spent(&mut budget, start), policy.saved_max);
        (0..10).for_each(|_| budget.deposit(&policy, start));
        assert_eq!(spent(&mut budget, start), 2, "ten requests earn two");
        let later = start + Duration::from_secs(1);
        assert_eq!(spent(&mut budget, later), policy.per_second);
        let much_later = later + Duration::from_secs(86_400);
        assert_eq!(spent(&mut budget, much_later), policy.saved_max);
    }

    #[test]
    fn saved_retries_are_bounded_by_the_current_policy() {
        let start = Instant::now();
        let mut budget = RetryTokens::new(&RetryBudget::default(), start);
        let none = RetryBudget { saved_max: 0, ..RetryBudget::default() };
        assert!(!budget.try_withdraw(&none, start));
        assert!(!budget.try_withdraw(&RetryBudget::default(), start), "what was saved before is gone");
    }
}
