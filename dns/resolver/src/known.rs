//! The knowledge about one name, from all of its lookups. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::lookup::{HostAnswer, LookupError};

/// How long DNS must deny a name before its addresses go. Tools often replace a record by deleting it first.
pub const NXDOMAIN_GRACE: Duration = Duration::from_secs(30);
/// How long an address must be absent from the answers before it counts as gone. Many servers answer with a changing
/// subset of their addresses.
const DRAIN_PERIOD: Duration = Duration::from_secs(30);
/// How long a former address is remembered. An application may use it for as long as its own DNS cache says.
const FORMER_ADDRESS_TTL: Duration = Duration::from_secs(300);
/// The most former addresses of one name.
const FORMER_ADDRESSES_MAX: usize = 128;
/// The least time between two lookups, whatever the TTL.
const TTL_MIN: Duration = Duration::from_secs(1);
/// The pause between lookups once a failure has lasted for [`NXDOMAIN_GRACE`].
const SLOW_RETRY_DELAY: Duration = Duration::from_secs(5);
/// How long lookups must fail before that is a problem, if the last answer is still in use.
const FAILURE_REPORTED_AFTER: Duration = Duration::from_secs(2);

/// The addresses of a name, and the state of its lookups. Only the last answer is serialized.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownHost {
    canonical_name: Option<String>,
    addresses: BTreeSet<IpAddr>,
    #[serde(skip)]
    former: BTreeMap<IpAddr, FormerAddress>,
    #[serde(skip)]
    failure: Option<LookupFailure>,
    /// When the next lookup is due. `None` before the first.
    #[serde(skip)]
    expires_at: Option<Instant>,
}

/// An address of an earlier answer that the last one lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct FormerAddress {
    absent_since: Instant,
    /// Whether it may still belong to the host.
    is_draining: bool,
}

/// A run of failed lookups.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LookupFailure {
    last_error: LookupError,
    since: Instant,
    last_at: Instant,
    /// The time of the first NXDOMAIN.
    denied_since: Option<Instant>,
}

impl KnownHost {
    /// The addresses of the last answer. They stay while DNS fails.
    #[must_use]
    pub fn addresses(&self) -> &BTreeSet<IpAddr> {
        &self.addresses
    }

    /// The name at the end of the last CNAME chain.
    #[must_use]
    pub fn canonical_name(&self) -> Option<&str> {
        self.canonical_name.as_deref()
    }

    /// Returns the addresses that have left the answers a moment ago, without a change of the CNAME.
    pub fn draining_addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.former.iter().filter(|(_, former)| former.is_draining).map(|(address, _)| *address)
    }

    /// Returns the reason for which lookups fail, unless that has only just begun and the last answer bridges it.
    #[must_use]
    pub fn problem(&self) -> Option<&LookupError> {
        let failure = self.failure.as_ref()?;
        let is_lasting = failure.last_at - failure.since >= FAILURE_REPORTED_AFTER;
        (is_lasting || self.addresses.is_empty()).then_some(&failure.last_error)
    }

    /// Returns a copy with only the last answer.
    #[must_use]
    pub fn last_answer(&self) -> Self {
        Self { canonical_name: self.canonical_name.clone(), addresses: self.addresses.clone(), ..Self::default() }
    }

    /// Whether a lookup has ended in this process.
    #[must_use]
    pub fn was_looked_up(&self) -> bool {
        self.expires_at.is_some()
    }

    pub(crate) fn expires_at(&self) -> Option<Instant> {
        self.expires_at
    }

    /// Returns the time of the last lookup, if that has failed.
    pub(crate) fn failed_at(&self) -> Option<Instant> {
        self.failure.as_ref().map(|failure| failure.last_at)
    }

    /// Whether a recent answer had `address`.
    pub(crate) fn has_had(&self, address: IpAddr, now: Instant) -> bool {
        self.addresses.contains(&address)
            || self.former.get(&address).is_some_and(|former| now - former.absent_since < FORMER_ADDRESS_TTL)
    }

    /// Records the result of a lookup from `began` to `now`. An answer counts for `ttl_max` at most.
    pub(crate) fn record(
        &mut self,
        result: Result<HostAnswer, LookupError>,
        began: Instant,
        now: Instant,
        ttl_max: Duration,
    ) {
        let valid_for = match result {
            Ok(answer) => {
                let ttl = answer.ttl.clamp(TTL_MIN, ttl_max);
                self.record_answer(answer, now);
                ttl
            }
            Err(error) => self.record_failure(error, began, now),
        };
        self.expires_at = Some(now + valid_for);
    }

    fn record_answer(&mut self, HostAnswer { canonical_name, addresses, .. }: HostAnswer, now: Instant) {
        let has_moved =
            self.canonical_name.is_some() && canonical_name.is_some() && self.canonical_name != canonical_name;
        for absent in self.addresses.difference(&addresses) {
            self.former.insert(*absent, FormerAddress { absent_since: now, is_draining: true });
        }
        self.former.retain(|address, former| {
            let absent_for = now - former.absent_since;
            former.is_draining &= !has_moved && absent_for < DRAIN_PERIOD;
            !addresses.contains(address) && absent_for < FORMER_ADDRESS_TTL
        });
        if self.former.len() > FORMER_ADDRESSES_MAX {
            let mut all: Vec<_> = std::mem::take(&mut self.former).into_iter().collect();
            all.sort_by_key(|(_, former)| Reverse(former.absent_since));
            self.former = all.into_iter().take(FORMER_ADDRESSES_MAX).collect();
        }

        self.canonical_name = canonical_name;
        self.addresses = addresses;
        self.failure = None;
    }

    /// Returns the pause before the next lookup.
    fn record_failure(&mut self, error: LookupError, began: Instant, now: Instant) -> Duration {
        let since = self.failure.as_ref().map_or(began, |failure| failure.since);
        let mut denied_since = self.failure.as_ref().and_then(|failure| failure.denied_since);
        if error == LookupError::NoSuchName && now - *denied_since.get_or_insert(now) >= NXDOMAIN_GRACE {
            self.addresses.clear();
            self.former.clear();
        }

        self.failure = Some(LookupFailure { last_error: error, since, last_at: now, denied_since });
        if now - since < NXDOMAIN_GRACE { TTL_MIN } else { SLOW_RETRY_DELAY }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    const TTL_MAX: Duration = Duration::from_secs(300);

    pub(crate) fn address(host: u8) -> IpAddr {
        [192, 0, 2, host].into()
    }

    pub(crate) fn answer(canonical_name: &str, hosts: &[u8], ttl_secs: u64) -> HostAnswer {
        HostAnswer {
            canonical_name: Some(canonical_name.to_owned()),
            addresses: hosts.iter().copied().map(address).collect(),
            ttl: Duration::from_secs(ttl_secs),
        }
    }

    /// A name with a clock in seconds.
    struct Timeline(KnownHost, Instant);

    impl Timeline {
        fn begin() -> Self {
            let mut timeline = Self(KnownHost::default(), Instant::now());
            timeline.at(0, Ok(answer("a", &[1], 5)));
            timeline
        }

        fn time(&self, secs: u64) -> Instant {
            self.1 + Duration::from_secs(secs)
        }

        /// Records a result, and returns the current and the draining addresses.
        fn at(&mut self, secs: u64, result: Result<HostAnswer, LookupError>) -> (Vec<IpAddr>, Vec<IpAddr>) {
            self.0.record(result, self.time(secs), self.time(secs), TTL_MAX);
            (self.0.addresses().iter().copied().collect(), self.0.draining_addresses().collect())
        }
    }

    #[test]
    fn absent_address_drains_and_a_new_cname_ends_that_at_once() {
        let mut name = Timeline::begin();
        assert_eq!(name.at(5, Ok(answer("a", &[2], 5))), (vec![address(2)], vec![address(1)]));
        assert_eq!(name.at(34, Ok(answer("a", &[2], 5))).1, [address(1)]);
        assert!(name.at(35, Ok(answer("a", &[2], 5))).1.is_empty());

        name.at(40, Ok(answer("a", &[3], 5)));
        assert_eq!(name.at(45, Ok(answer("b", &[4], 5))), (vec![address(4)], vec![]));
        assert!(name.0.has_had(address(3), name.time(344)) && !name.0.has_had(address(3), name.time(345)));
    }

    #[test]
    fn rotating_addresses_never_count_as_gone() {
        let mut name = Timeline::begin();
        name.at(5, Ok(answer("a", &[2], 5)));
        for turn in 2..100 {
            let (current, draining) = name.at(5 * u64::from(turn), Ok(answer("a", &[turn % 3 + 1], 5)));
            assert_eq!((current.len(), draining.len()), (1, 2));
        }
    }

    #[test]
    fn former_addresses_are_bounded_and_the_newest_stay() {
        let mut name = Timeline::begin();
        for turn in 2..=u8::MAX {
            name.at(turn.into(), Ok(answer("a", &[turn], 1)));
        }
        assert_eq!(name.0.former.len(), FORMER_ADDRESSES_MAX);
        assert!(name.0.former.contains_key(&address(254)) && !name.0.former.contains_key(&address(1)));
    }

    #[test]
    fn last_answer_stays_while_dns_fails() {
        let mut name = Timeline::begin();
        name.at(5, Err(LookupError::TimedOut));
        assert_eq!(name.0.problem(), None, "one failure is no problem");
        assert_eq!(name.at(86_400, Err(LookupError::TimedOut)).0, [address(1)]);
        assert_eq!(name.0.problem(), Some(&LookupError::TimedOut));
        assert_eq!(name.at(86_401, Err(LookupError::NoSuchName)).0, [address(1)], "the first denial after an outage");
        name.at(86_402, Ok(answer("a", &[1], 5)));
        assert_eq!(name.0.problem(), None);
    }

    #[test]
    fn only_a_lasting_nxdomain_removes_the_addresses() {
        let mut name = Timeline::begin();
        name.at(5, Err(LookupError::NoSuchName));
        name.at(20, Ok(answer("a", &[1], 5)));
        name.at(25, Err(LookupError::NoSuchName));
        assert_eq!(name.at(54, Err(LookupError::NoSuchName)).0, [address(1)]);
        assert_eq!(name.at(55, Err(LookupError::NoSuchName)), (vec![], vec![]));
    }

    #[test]
    fn ttl_is_kept_within_bounds() {
        for (ttl, valid_for) in [(0, 1), (60, 60), (86_400, 300)] {
            let mut name = Timeline::begin();
            name.at(0, Ok(answer("a", &[1], ttl)));
            assert_eq!(name.0.expires_at(), Some(name.time(valid_for)));
        }
    }
}
