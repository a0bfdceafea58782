//! Federation-wide rate limits, and their division among data planes.
//!
//! Each data plane counts its own requests. About once a second, it reports to its gateway how many arrived and how
//! many it admitted, and learns its share of the limit. Gateways exchange the sums. No request waits for another
//! cluster, and the registry is not involved, so the shares follow demand even without a quorum. The cost: after demand
//! changes, the shares can exceed the limit for about a second.

/// 100 % of a rate limit, in the unit of [`QuotaShare::share`].
const WHOLE: u64 = 1_000_000;
/// One request per second, in the unit of [`Usage::wanted`].
const ONE_A_SECOND: u64 = 1_000_000;

/// The shortest interval over which demand is measured, in milliseconds.
const MEASURED_FOR: u64 = 900;
/// The length from which a period is long, in milliseconds: much longer than usage takes to reach other data planes.
const LONG_PERIOD: u64 = 10_000;

/// A rate limit: a number of requests per period.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The requests allowed in each period.
    pub requests: u32,
    /// The period in milliseconds, at least 1. Periods begin at multiples of it since the Unix epoch.
    pub period: u64,
}

impl Quota {
    /// Returns the requests per second, in millionths.
    fn rate(self) -> u64 {
        u64::from(self.requests) * ONE_A_SECOND * 1_000 / self.period.max(1)
    }

    fn period_at(self, now: u64) -> u64 {
        now / self.period.max(1)
    }
}

/// The usage that one or several data planes counted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Usage {
    /// The limit.
    pub quota: Quota,
    /// The index of the period, counted from the Unix epoch.
    pub index: u64,
    /// The requests admitted in this period.
    pub used: u64,
    /// The demand: requests that arrive per second, admitted or not, in millionths.
    pub wanted: u64,
}

/// A data plane's allocation of a limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct QuotaShare {
    /// The data plane's share of the limit, in millionths.
    pub share: u64,
    /// The index of the period that `elsewhere` refers to.
    pub index: u64,
    /// The requests that other data planes admitted in this period.
    pub elsewhere: u64,
}

impl QuotaShare {
    /// A data plane's allocation until it learns of others.
    const ALL: Self = Self { share: WHOLE, index: 0, elsewhere: 0 };
}

/// A max-min fair division of a limit. If the limit suffices, each consumer gets its demand. Otherwise, each gets at
/// least the smaller of its demand and an equal share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FairShare {
    /// The cap on the demand that is granted to one consumer.
    level: u64,
    /// Each consumer's share of the unclaimed capacity, on top of its demand.
    extra: u64,
}

impl FairShare {
    /// Divides `all` among consumers with the demands `wanted`.
    #[must_use]
    pub fn of(all: u64, mut wanted: Vec<u64>) -> Self {
        wanted.sort_unstable();
        let mut left = all;
        let count = wanted.len() as u64;
        for (others, wants) in (1..=count).rev().zip(wanted) {
            if wants > left / others {
                return Self { level: left / others, extra: 0 };
            }
            left -= wants;
        }
        Self { level: u64::MAX, extra: left / count.max(1) }
    }

    /// Returns the allocation of a consumer with the demand `wanted`.
    #[must_use]
    pub fn share_for(&self, wanted: u64) -> u64 {
        wanted.min(self.level) + self.extra
    }
}

/// Returns a data plane's share of a limit in millionths, given the rate `own` that is allocated to it.
#[must_use]
pub fn data_plane_share(quota: Quota, own: u64) -> u64 {
    (own.saturating_mul(WHOLE)).checked_div(quota.rate()).unwrap_or(0).min(WHOLE)
}

/// Divides the limit among gateways with the given demands, the local gateway first. Returns the division of the local
/// gateway's allocation among its data planes.
#[must_use]
pub fn divide_limit(quota: Quota, gateway_demands: Vec<u64>, data_plane_demands: Vec<u64>) -> FairShare {
    let own = gateway_demands.first().copied().unwrap_or(0);
    FairShare::of(FairShare::of(quota.rate(), gateway_demands).share_for(own), data_plane_demands)
}

/// A data plane's counter for one limit. Times are in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug)]
pub struct Count {
    quota: Quota,
    granted: QuotaShare,
    /// A random offset for rounding fractional requests, so that data planes do not all round in the same way.
    phase: u64,
    index: u64,
    used: u64,
    allowed: u64,
    /// Requests since the last report.
    arrived: u64,
    /// The value of `used` at the last report.
    reported: u64,
    /// The usage reported before attaching to the current gateway. The gateways already count it.
    before: u64,
    /// The start of the interval in which the arrivals are counted.
    since: u64,
    wanted: u64,
}

impl Count {
    /// Creates an empty counter. `random` determines how fractional requests are rounded.
    #[must_use]
    pub fn new(quota: Quota, random: u64, now: u64) -> Self {
        let allowed = u64::from(quota.requests);
        let phase = random % WHOLE;
        let index = quota.period_at(now);
        Self {
            quota,
            granted: QuotaShare::ALL,
            phase,
            index,
            used: 0,
            allowed,
            arrived: 0,
            reported: 0,
            before: 0,
            since: now,
            wanted: 0,
        }
    }

    /// Admits a request if the allocation allows it.
    ///
    /// # Errors
    /// The milliseconds left in the period, if the allocation is used up.
    pub fn try_admit(&mut self, now: u64) -> Result<(), u64> {
        self.arrived += 1;
        self.advance_period(now);
        if self.used >= self.allowed {
            return Err((self.index + 1) * self.quota.period - now);
        }
        self.used += 1;
        Ok(())
    }

    /// Refunds the last admitted request, because another limit refused it.
    pub fn refund(&mut self) {
        self.used = self.used.saturating_sub(1);
    }

    /// Whether usage should be reported early: much of a long period's limit can be used within one second.
    #[must_use]
    pub fn has_news(&self) -> bool {
        self.quota.period >= LONG_PERIOD && self.used >= self.reported + (u64::from(self.quota.requests) / 8).max(1)
    }

    /// Moves to the period of `now`, if that is a new one. The usage of other data planes in it is not known yet.
    fn advance_period(&mut self, now: u64) {
        let index = self.quota.period_at(now);
        if index != self.index {
            self.index = index;
            self.used = 0;
            self.reported = 0;
            self.before = 0;
            self.allowed = self.whole_part();
        }
    }

    /// Returns this data plane's allowance for a whole period. A fractional request carries over to the next period.
    fn whole_part(&self) -> u64 {
        let before = |index: u64| {
            let all = u128::from(index) * u128::from(self.quota.requests) * u128::from(self.granted.share);
            (all + u128::from(self.phase)) / u128::from(WHOLE)
        };
        u64::try_from(before(self.index + 1) - before(self.index)).unwrap_or(u64::MAX)
    }

    /// Returns the usage to report; `None` if no requests arrived recently.
    pub fn usage_report(&mut self, now: u64) -> Option<Usage> {
        self.advance_period(now);
        let passed = now.saturating_sub(self.since);
        let rate = self.arrived.saturating_mul(ONE_A_SECOND * 1_000) / passed.max(1_000);
        if passed < MEASURED_FOR {
            // Do not extrapolate: one request after a millisecond is not a demand of a thousand per second.
            self.wanted = self.wanted.max(rate);
        } else {
            // Demand decays slowly, because requests come in bursts.
            self.wanted = rate.max(self.wanted / 4 * 3);
            self.since = now;
            self.arrived = 0;
        }
        self.reported = self.used;
        let Self { quota, index, used, before, wanted, .. } = *self;
        let used = used.saturating_sub(before);
        (wanted > ONE_A_SECOND / 1_000).then_some(Usage { quota, index, used, wanted })
    }

    /// Call this when the data plane attaches to a gateway, also to the same one again. The gateways still count the
    /// usage that was reported before, so that only later usage is reported.
    pub fn reattach(&mut self) {
        self.before = self.reported;
    }

    /// Applies a new allocation, capped at the whole limit.
    pub fn set_share(&mut self, granted: QuotaShare) {
        self.granted = QuotaShare { share: granted.share.min(WHOLE), ..granted };
        if self.quota.period < LONG_PERIOD {
            // In a short period, the usage of other data planes is known only after it ends.
            self.allowed = self.whole_part();
        } else if granted.index == self.index {
            // A gateway that has just started does not know the usage reported earlier.
            let elsewhere = granted.elsewhere.max(self.before).saturating_add(self.used.saturating_sub(self.before));
            let left = u64::from(self.quota.requests).saturating_sub(elsewhere);
            self.allowed = self.used + (left * self.granted.share + self.phase) / WHOLE;
        }
    }

    /// Whether the counter can be dropped: the current period has no usage, and there is no demand.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.wanted <= ONE_A_SECOND / 1_000 && self.arrived == 0 && self.used == 0
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_consumer_gets_its_demand_or_an_equal_share(
            all in 0..10_000_u64,
            wanted in prop::collection::vec(0..5_000_u64, 1..8),
        ) {
            let division = FairShare::of(all, wanted.clone());
            let equal = all / wanted.len() as u64;
            let shares: Vec<u64> = wanted.iter().map(|wants| division.share_for(*wants)).collect();
            prop_assert!(shares.iter().sum::<u64>() <= all);
            for (wants, granted) in wanted.iter().zip(&shares) {
                prop_assert!(*granted >= equal.min(*wants), "{granted} of {wants}");
            }
            if wanted.iter().sum::<u64>() >= all {
                prop_assert!(shares.iter().sum::<u64>() + 8 > all, "nothing is left over: {shares:?}");
            }
        }
    }

    /// Simulates data planes with the given demand that report every second. Returns the total admitted in each period.
    fn run(quota: Quota, seconds: u64, demand: impl Fn(usize, u64) -> u64, planes: usize) -> Vec<u64> {
        let mut counts: Vec<Count> = (0..planes).map(|at| Count::new(quota, at as u64 * 77_777, 0)).collect();
        let mut passed = vec![0; usize::try_from(seconds * 1_000 / quota.period).expect("few")];
        for second in 0..seconds {
            for tenth in 0..10 {
                let now = second * 1_000 + tenth * 100;
                for (at, count) in counts.iter_mut().enumerate() {
                    let through = (0..demand(at, second) / 10).filter(|_| count.try_admit(now).is_ok()).count() as u64;
                    passed[usize::try_from(now / quota.period).expect("few")] += through;
                }
            }
            let now = second * 1_000 + 999;
            let usages: Vec<Option<Usage>> = counts.iter_mut().map(|count| count.usage_report(now)).collect();
            let wanted: Vec<u64> = usages.iter().flatten().map(|usage| usage.wanted).collect();
            let used: u64 = usages.iter().flatten().map(|usage| usage.used).sum();
            let division = divide_limit(quota, vec![wanted.iter().sum()], wanted);
            for (count, usage) in counts.iter_mut().zip(usages).filter_map(|(count, usage)| Some((count, usage?))) {
                let share = data_plane_share(quota, division.share_for(usage.wanted));
                count.set_share(QuotaShare { share, index: usage.index, elsewhere: used - usage.used });
            }
        }
        passed
    }

    #[test]
    fn data_planes_together_admit_the_global_limit() {
        let quota = Quota { requests: 100, period: 1_000 };
        let passed = run(quota, 20, |_, _| 200, 3);
        assert!(passed[2..].iter().all(|passed| (99..=101).contains(passed)), "{passed:?}");
        // A data plane with low demand gets all of it, and the others share the rest.
        let passed = run(quota, 20, |at, _| if at == 0 { 10 } else { 200 }, 3);
        assert!(passed[2..].iter().all(|passed| (98..=101).contains(passed)), "{passed:?}");
        // The demand moves from one data plane to the other.
        let passed = run(quota, 30, |at, second| if (second / 10) % 2 == at as u64 { 200 } else { 0 }, 2);
        assert!(passed[5..10].iter().all(|passed| *passed >= 75), "{passed:?}");
    }

    #[test]
    fn long_period_quota_is_shared_across_data_planes() {
        let quota = Quota { requests: 1_000, period: 60_000 };
        let passed = run(quota, 60, |at, second| if (second / 10) % 2 == at as u64 { 100 } else { 0 }, 2);
        // The second one learns after its first second that nothing is left.
        assert!((1_000..=1_100).contains(&passed[0]), "{passed:?}");
    }

    #[test]
    fn oversized_quota_share_does_not_overflow() {
        for period in [1_000, 60_000] {
            let mut count = Count::new(Quota { requests: u32::MAX, period }, u64::MAX, 0);
            count.set_share(QuotaShare { share: u64::MAX, index: 0, elsewhere: u64::MAX });
            count.set_share(QuotaShare { share: u64::MAX, index: 0, elsewhere: 0 });
            assert_eq!(count.try_admit(1), Ok(()), "{period}");
        }
    }

    #[test]
    fn request_over_quota_returns_time_until_next_period() {
        let mut count = Count::new(Quota { requests: 1, period: 1_000 }, 0, 5_200);
        assert_eq!(
            (count.try_admit(5_200), count.try_admit(5_300), count.try_admit(6_000)),
            (Ok(()), Err(700), Ok(()))
        );
        count.refund();
        assert_eq!(count.try_admit(6_001), Ok(()));
        assert!(!count.is_over() && count.usage_report(7_000).is_some());
    }

    #[test]
    fn idle_rate_limit_counter_expires() {
        let mut count = Count::new(Quota { requests: 5, period: 1_000 }, 0, 0);
        assert_eq!(count.try_admit(1), Ok(()));
        let wanted = count.usage_report(2).map(|usage| usage.wanted);
        assert_eq!(wanted, Some(ONE_A_SECOND), "one request is no flood");
        let is_over = (1..60).find(|second| {
            count.usage_report(second * 1_000);
            count.is_over()
        });
        assert!(is_over.is_some_and(|second| second < 40), "{is_over:?}");
    }

    #[test]
    fn usage_is_not_double_counted_after_reattaching_to_a_gateway() {
        let mut count = Count::new(Quota { requests: 1_000, period: 86_400_000 }, 0, 0);
        (0..600).for_each(|_| assert_eq!(count.try_admit(1), Ok(())));
        assert_eq!(count.usage_report(1_000).map(|usage| usage.used), Some(600));
        count.reattach();
        assert_eq!(count.try_admit(2), Ok(()));
        assert_eq!(count.usage_report(2_000).map(|usage| usage.used), Some(1));
        // The previous gateway either reports the 600 or has forgotten them.
        for elsewhere in [600, 0] {
            count.set_share(QuotaShare { share: WHOLE, index: 0, elsewhere });
            assert_eq!(count.allowed, 1_000, "{elsewhere}");
        }
    }
}
