//! Slows down a gateway that returns again and again.
//!
//! A return is a write in the name of the cluster that took over, a record in its audit trail, and a snapshot. Each gateway
//! needs one, and more only if the transfer fails.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use tokio::time::Instant;

/// The pause after a gateway's first return. It doubles with each further one.
const PAUSE_FIRST: Duration = Duration::from_millis(500);
/// The longest pause, with which one gateway needs a week to fill the audit trail.
const PAUSE_MAX: Duration = Duration::from_secs(600);

/// The gateways that have returned lately: the time of the last return, and the pause after it.
#[derive(Default)]
pub(super) struct RepeatedReturns(BTreeMap<NodeId, (Instant, Duration)>);

impl RepeatedReturns {
    /// The time until `node` may return, if it has to wait.
    pub(super) fn wait_of(&self, node: NodeId, now: Instant) -> Option<Duration> {
        let (last, pause) = self.0.get(&node)?;
        (*last + *pause).checked_duration_since(now).filter(|wait| !wait.is_zero())
    }

    /// Counts a return of a member, and forgets gateways that have been quiet for long.
    pub(super) fn record(&mut self, node: NodeId, now: Instant) {
        self.0.retain(|_, (last, pause)| now < *last + 4 * *pause + PAUSE_MAX);
        let pause = self.0.get(&node).map_or(PAUSE_FIRST, |(_, pause)| (2 * *pause).min(PAUSE_MAX));
        self.0.insert(node, (now, pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_gateway_that_keeps_returning_waits_longer_each_time_and_alone() {
        let (mut returns, began) = (RepeatedReturns::default(), Instant::now());
        let (mut now, mut count) = (began, 0);
        while now < began + Duration::from_secs(3_600) {
            assert_eq!(returns.wait_of(1, now), None);
            returns.record(1, now);
            assert_eq!(returns.wait_of(2, now), None);
            (now, count) = (now + returns.wait_of(1, now).expect("a pause"), count + 1);
        }
        assert_eq!(count, 16);

        let next_day = now + Duration::from_secs(86_400);
        returns.record(1, next_day);
        assert_eq!(returns.wait_of(1, next_day), Some(PAUSE_FIRST));
    }
}
