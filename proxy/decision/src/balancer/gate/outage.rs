//! Decides whether a cluster is unreachable for one port of a service.
//!
//! | state | event | next |
//! | --- | --- | --- |
//! | reachable | an attempt fails or is stalled | suspected, and probes begin |
//! | suspected | the delay is over, and each instance is silent or has refused a call since | unreachable |
//! | suspected, unreachable | a probe reaches an instance that has refused no call | reachable |
//! | unreachable, without refusals | another such cluster answers | suspected, with a new delay |
//! | suspected, unreachable | it restarts or refuses this caller, or the caller has no valid certificate | as above |
//!
//! A probe only opens a session, so it says nothing about an application that refuses connections. Only calls test
//! that, and an answered call removes the whole record.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use isthmus_model::service::ENDPOINTS_PER_SERVICE_MAX;

use crate::plan::UpstreamKey;
use crate::plan::standby::SkipReason;

/// How long probes continue after the last call, so that a rare caller need not wait for the delay each time.
const PROBING_AFTER_CALL: Duration = Duration::from_secs(600);
/// How long refusals count after the last call. No probe would notice that the application is back.
const REFUSALS_AFTER_CALL: Duration = Duration::from_secs(60);
/// How much of an attempt's wait counts for the delay: the hedge delay of a near path. A session may take 5 s to notice
/// a stall, and no probe has asked the cluster's other gateways meanwhile.
const UNPROBED_WAIT_MAX: Duration = Duration::from_millis(750);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum OutageState {
    #[default]
    Reachable,
    Suspected(Instant),
    Unreachable(Instant),
}

/// The failures at a cluster since its last answer.
#[derive(Debug, Default, PartialEq, Eq)]
pub(in crate::balancer) struct ClusterOutage {
    state: OutageState,
    /// When the delay began again.
    restarted_at: Option<Instant>,
    /// The time of each instance's last refusal, by [`UpstreamKey::instance`].
    refusals: BTreeMap<UpstreamKey, Instant>,
}

impl ClusterOutage {
    /// The start of the outage.
    pub(in crate::balancer) fn since(&self) -> Option<Instant> {
        match self.state {
            OutageState::Reachable => None,
            OutageState::Suspected(since) | OutageState::Unreachable(since) => Some(since),
        }
    }

    pub(in crate::balancer) fn is_unreachable(&self) -> bool {
        matches!(self.state, OutageState::Unreachable(_))
    }

    pub(in crate::balancer) fn skip_reason(&self) -> Option<SkipReason> {
        let reason = if self.refusals.is_empty() { SkipReason::Unreachable } else { SkipReason::Refusing };
        self.is_unreachable().then_some(reason)
    }

    /// Begins the delay again, because the silence may have been a failure of the caller's own network.
    pub(in crate::balancer) fn restart_delay(&mut self, now: Instant) {
        if let OutageState::Unreachable(since) = self.state
            && self.refusals.is_empty()
        {
            self.state = OutageState::Suspected(since);
            self.restarted_at = Some(now);
        }
    }

    /// Begins the delay again, because the failures so far do not show that the cluster is down.
    pub(in crate::balancer) fn postpone(&mut self, now: Instant) {
        let Some(since) = self.since() else { return };
        *self = Self { state: OutageState::Suspected(since), restarted_at: Some(now), refusals: BTreeMap::new() };
    }

    pub(in crate::balancer) fn has_refused(&self, key: &UpstreamKey) -> bool {
        self.refusals.contains_key(&key.instance())
    }

    /// Whether the record is outdated after a pause of the calls.
    pub(in crate::balancer) fn has_expired(&self, pause: Duration) -> bool {
        let lifetime = if self.refusals.is_empty() { PROBING_AFTER_CALL } else { REFUSALS_AFTER_CALL };
        pause > lifetime
    }

    /// Records an attempt that has had no answer since `since`. Returns the start of the outage if it is new, so that
    /// probes must begin.
    pub(in crate::balancer) fn record_unanswered(&mut self, since: Instant, now: Instant) -> Option<Instant> {
        if self.state != OutageState::Reachable {
            return None;
        }

        let began_at = now - (now - since).min(UNPROBED_WAIT_MAX);
        self.state = OutageState::Suspected(began_at);
        self.restarted_at = None;
        Some(began_at)
    }

    pub(in crate::balancer) fn record_refusal(&mut self, key: &UpstreamKey, now: Instant) {
        if self.refusals.len() < ENDPOINTS_PER_SERVICE_MAX || self.has_refused(key) {
            self.refusals.insert(key.instance(), now);
        }
    }

    /// Records a round of probes in which the sessions to `answered` worked.
    pub(in crate::balancer) fn record_probes(&mut self, answered: &[UpstreamKey], delay: Duration, now: Instant) {
        let refusals: Option<Vec<Instant>> =
            answered.iter().map(|key| self.refusals.get(&key.instance()).copied()).collect();
        match (self.state, refusals) {
            (OutageState::Reachable, _) | (_, None) => self.state = OutageState::Reachable,
            (OutageState::Suspected(since), Some(refusals)) => {
                let due_at = self.restarted_at.unwrap_or(since) + delay;
                if refusals.into_iter().chain([now]).all(|failed_at| failed_at >= due_at) {
                    self.state = OutageState::Unreachable(since);
                }
            }
            // The applications of a site that shuts down stop first. Their refusals must not hide its return.
            (OutageState::Unreachable(_), Some(refusals)) if refusals.is_empty() => self.refusals.clear(),
            (OutageState::Unreachable(_), Some(_)) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each event has its second, and its instances: `!` is an unanswered attempt, `~` one that has waited since second
    /// 0, `x` a refusal, `?` a round of probes with the instances that answered, and `>` a round that postpones the
    /// decision. The delay is 3 s.
    fn is_unreachable_after(events: &str) -> bool {
        let start = Instant::now();
        let mut outage = ClusterOutage::default();
        for event in events.split(' ').map(str::as_bytes) {
            let now = start + Duration::from_secs((event[0] - b'0').into());
            let keys: Vec<_> = event[2..].iter().map(|id| UpstreamKey::Local(([10, 0, 0, *id], 80).into())).collect();
            if event[1] == b'?' {
                outage.record_probes(&keys, Duration::from_secs(3), now);
            } else if event[1] == b'>' {
                outage.postpone(now);
            } else {
                keys.iter().for_each(|key| outage.record_refusal(key, now));
                outage.record_unanswered(if event[1] == b'~' { start } else { now }, now);
            }
        }
        outage.is_unreachable()
    }

    #[test]
    fn cluster_is_unreachable_only_after_all_instances_failed_for_the_delay() {
        for (events, expected, case) in [
            ("0! 2?", false, "a short silence"),
            ("0! 2! 3?", true, "counted across calls"),
            ("4~ 5? 6?", false, "a stall that is noticed late"),
            ("4~ 7?", true, "the same, after the probes"),
            ("0! 1?a 2! 4?", false, "two short losses"),
            ("0! 3? 4?a", false, "recovery"),
            ("0xa 9?a", false, "one refusal, and then a slow call"),
            ("0xa 3xa 3?a 5?a", true, "lasting refusals"),
            ("0xa 3xa 3?ab", false, "another instance was not called"),
            ("0xab 3xa 3?ab", false, "another instance may be back"),
            ("0xa 3?", true, "a refusal, and then silence"),
            ("0! 2> 4> 6?", false, "a gateway that finishes its requests, and restarts"),
            ("0! 2> 4> 7?", true, "the same, if it stays away"),
            ("0! 3? 4> 5?", false, "a lost site that returns, and refuses the caller"),
            ("0xa 3? 5? 7?a", false, "the return of a site that shut down"),
        ] {
            assert_eq!(is_unreachable_after(events), expected, "{case}");
        }
    }

    #[test]
    fn at_most_a_hedge_delay_of_an_attempts_wait_counts() {
        let since = Instant::now();
        for (waited_millis, counted_millis) in [(300, 300), (750, 750), (4_000, 750)] {
            let now = since + Duration::from_millis(waited_millis);
            let began_at = ClusterOutage::default().record_unanswered(since, now);
            assert_eq!(began_at, Some(now - Duration::from_millis(counted_millis)), "after {waited_millis} ms");
        }
    }
}
