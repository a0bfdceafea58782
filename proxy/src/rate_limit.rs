//! The counters of rate limits. Each gateway and sidecar counts a local limit on its own; all of them share a
//! [`federated`] limit.

pub(crate) mod federated;

use std::collections::HashMap;
use std::hash::{BuildHasher, DefaultHasher, Hash, Hasher, RandomState};
use std::net::IpAddr;
use std::time::Duration;

use http::HeaderMap;
use isthmus_model::rules::http::RateLimit;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The maximum number of counters. When the table is full, the namespace with the most counters has them evicted for
/// other namespaces, and its own new keys share one counter per limit.
const COUNTS_MAX: usize = 16_384;
/// How often to look for expired counters while the table is full.
const SWEEP_EVERY: Duration = Duration::from_secs(1);

/// The identity of a limit. A changed limit starts from zero: the remainder of a daily limit says nothing about a
/// per-second one.
fn identity(limit: &RateLimit) -> (&str, u32, Duration) {
    (&limit.name, limit.requests, limit.period)
}

/// The counters of local rate limits.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    keys: RandomState,
    counts: Mutex<RateCounters>,
}

#[derive(Debug, Default)]
struct RateCounters {
    /// The counters, by the namespace of their limit and then by key.
    periods: HashMap<String, HashMap<u64, Period>>,
    swept: Option<Instant>,
}

/// A limit's current period.
#[derive(Clone, Copy, Debug)]
struct Period {
    ends: Instant,
    count: u32,
}

impl RateLimiter {
    /// Returns the key of a request's counter. `None` if the request lacks a header that is part of the key.
    pub(crate) fn key(&self, limit: &RateLimit, headers: &HeaderMap, client: Option<IpAddr>) -> Option<u64> {
        // A federated limit needs the same key in every data plane, so its hasher is not seeded.
        let mut hasher = if limit.federated { DefaultHasher::new() } else { self.keys.build_hasher() };
        identity(limit).hash(&mut hasher);
        for name in &limit.per_headers {
            headers.get(name)?.as_bytes().hash(&mut hasher);
        }
        limit.per_address.then_some(client).hash(&mut hasher);
        Some(hasher.finish())
    }

    /// Counts a request against each of the limits.
    ///
    /// # Errors
    /// The time until all limits admit a request again. A refused request counts against none.
    pub(crate) fn take(&self, keys: &[(u64, &RateLimit)], now: Instant) -> Result<(), Duration> {
        let shared = |limit: &RateLimit| self.keys.hash_one(identity(limit));
        self.counts.lock().take(keys, shared, now)
    }

    /// Removes the counters whose period is over.
    pub(crate) fn remove_expired(&self, now: Instant) {
        let mut counts = self.counts.lock();
        counts.remove_expired(now);
        counts.periods.values_mut().for_each(HashMap::shrink_to_fit);
        counts.periods.shrink_to_fit();
    }
}

impl RateCounters {
    /// Counts a request. `shared` returns a limit's fallback key, which is used when the table has no room for a new
    /// one.
    fn take(
        &mut self,
        keys: &[(u64, &RateLimit)],
        shared: impl Fn(&RateLimit) -> u64,
        now: Instant,
    ) -> Result<(), Duration> {
        let periods: Vec<(u64, Period, &RateLimit)> = keys
            .iter()
            .map(|(key, limit)| {
                let key = if self.has_place(limit.namespace(), *key, now) { *key } else { shared(limit) };
                let current = self.get(limit.namespace(), key).filter(|period| period.ends > now);
                (key, current.unwrap_or(Period { ends: now + limit.period, count: 0 }), *limit)
            })
            .collect();
        let reached = periods.iter().filter(|(_, period, limit)| period.count >= limit.requests);
        if let Some(ends) = reached.map(|(_, period, _)| period.ends).max() {
            return Err(ends - now);
        }
        for (key, period, limit) in periods {
            let period = Period { count: period.count + 1, ..period };
            match self.periods.get_mut(limit.namespace()) {
                Some(own) => drop(own.insert(key, period)),
                None => drop(self.periods.insert(limit.namespace().to_owned(), HashMap::from([(key, period)]))),
            }
        }
        Ok(())
    }

    fn get(&self, namespace: &str, key: u64) -> Option<Period> {
        self.periods.get(namespace)?.get(&key).copied()
    }

    fn len(&self) -> usize {
        self.periods.values().map(HashMap::len).sum()
    }

    fn remove_expired(&mut self, now: Instant) {
        self.swept = Some(now);
        self.periods.values_mut().for_each(|periods| periods.retain(|_, period| period.ends > now));
        self.periods.retain(|_, periods| !periods.is_empty());
    }

    /// Whether the table has room for `key`, if need be after an eviction from the largest namespace. This gives the
    /// fair shares of a `SharedLimit` one request at a time; that type divides a whole list at once.
    fn has_place(&mut self, namespace: &str, key: u64, now: Instant) -> bool {
        if self.get(namespace, key).is_some() || self.len() < COUNTS_MAX {
            return true;
        }
        if self.swept.is_none_or(|swept| now >= swept + SWEEP_EVERY) {
            self.remove_expired(now);
        }
        if self.len() < COUNTS_MAX {
            return true;
        }
        let own = self.periods.get(namespace).map_or(0, HashMap::len);
        let most = self.periods.values_mut().max_by_key(|periods| periods.len()).filter(|most| most.len() > own + 1);
        most.is_some_and(|most| most.extract_if(|_, _| true).next().is_some())
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::http::Match;

    use super::*;

    fn limit(requests: u32, period: Duration) -> RateLimit {
        RateLimit {
            name: "shop/limit".to_owned(),
            of: Match::default(),
            networks: Vec::new(),
            per_headers: Vec::new(),
            per_address: false,
            requests,
            period,
            federated: false,
        }
    }

    #[test]
    fn limiter_admits_the_configured_number_of_requests_per_period() {
        let limiter = RateLimiter::default();
        let limit = limit(3, Duration::from_secs(1));
        let start = Instant::now();
        let passed = |millis: u64| {
            let now = start + Duration::from_millis(millis);
            (0..5).filter(|_| limiter.take(&[(7, &limit)], now).is_ok()).count()
        };
        assert_eq!([passed(0), passed(999), passed(1_000), passed(2_500)], [3, 0, 3, 3]);
        let waits = limiter.take(&[(7, &limit)], start + Duration::from_millis(2_600));
        assert_eq!(waits, Err(Duration::from_millis(900)));
    }

    #[test]
    fn a_request_refused_by_one_limit_counts_for_no_other() {
        let limiter = RateLimiter::default();
        let now = Instant::now();
        let narrow = limit(1, Duration::from_secs(1));
        let wide = limit(2, Duration::from_secs(1));
        assert_eq!(limiter.take(&[(1, &narrow), (2, &wide)], now), Ok(()));
        assert!(limiter.take(&[(1, &narrow), (2, &wide)], now).is_err());
        assert_eq!(limiter.take(&[(2, &wide)], now), Ok(()));
    }

    #[test]
    fn clients_beyond_the_table_limit_share_one_counter() {
        let limiter = RateLimiter::default();
        let limit = limit(1, Duration::from_secs(1));
        let now = Instant::now();
        let passed =
            |now| (1..=2 * COUNTS_MAX as u64).filter(|key| limiter.take(&[(*key, &limit)], now).is_ok()).count();
        assert_eq!(passed(now), COUNTS_MAX + 1);
        assert!(limiter.counts.lock().len() <= COUNTS_MAX + 1);
        assert_eq!(passed(now + Duration::from_secs(2)), COUNTS_MAX + 1, "what is over makes room");
    }

    #[test]
    fn one_namespace_cannot_exhaust_the_counter_table() {
        let limiter = RateLimiter::default();
        let own = limit(1, Duration::from_secs(60));
        let now = Instant::now();
        let other = RateLimit { name: "other/limit".to_owned(), ..own.clone() };
        let passed = |limit, keys: u64| (0..keys).filter(|key| limiter.take(&[(*key, limit)], now).is_ok()).count();
        passed(&other, 2 * COUNTS_MAX as u64);
        assert_eq!([passed(&own, 1_000), passed(&own, 1_000)], [1_000, 0]);
        assert!(limiter.counts.lock().len() <= COUNTS_MAX + 1);
    }

    #[test]
    fn a_sweep_frees_only_the_counters_whose_period_is_over() {
        let limiter = RateLimiter::default();
        let short = limit(1, Duration::from_secs(1));
        let daily = limit(1, Duration::from_secs(86_400));
        let start = Instant::now();
        assert!((1..1_000).all(|key| limiter.take(&[(key, &short)], start).is_ok()));
        assert_eq!(limiter.take(&[(0, &daily)], start), Ok(()));

        let later = start + Duration::from_secs(300);
        limiter.remove_expired(later);
        assert!(limiter.counts.lock().periods["shop"].capacity() < 10);
        assert!(limiter.take(&[(0, &daily)], later).is_err());
    }
}
