//! Exponential backoff for a gateway that rejoins repeatedly after a takeover.
//!
//! Each rejoin costs a write on behalf of the cluster that took over, a record in its audit trail, and a snapshot. A
//! gateway needs only one rejoin, unless the transfer fails.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use isthmus_model::value::backoff::Backoff;
use tokio::time::Instant;

/// The backoff between a gateway's rejoins. At its maximum, one gateway needs a week to fill the audit trail.
const BACKOFF: Backoff = Backoff::doubling(Duration::from_millis(500), Duration::from_secs(600));

/// The time of the last rejoin and the current backoff, for each gateway that rejoined recently.
#[derive(Default)]
pub(super) struct RejoinBackoff(BTreeMap<NodeId, (Instant, Duration)>);

impl RejoinBackoff {
    /// Returns how long `node` must wait before rejoining, or `None` if it may rejoin now.
    pub(super) fn remaining_delay(&self, node: NodeId, now: Instant) -> Option<Duration> {
        let (last, pause) = self.0.get(&node)?;
        (*last + *pause).checked_duration_since(now).filter(|wait| !wait.is_zero())
    }

    /// Records a rejoin of `node`, and drops the entries of gateways that have not rejoined for a long time.
    pub(super) fn record(&mut self, node: NodeId, now: Instant) {
        self.0.retain(|_, (last, pause)| now < *last + 4 * *pause + BACKOFF.max);
        let pause = self.0.get(&node).map_or(BACKOFF.min, |(_, pause)| BACKOFF.delay_after(*pause));
        self.0.insert(node, (now, pause));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejoin_backoff_grows_per_gateway_and_resets_when_idle() {
        let mut returns = RejoinBackoff::default();
        let began = Instant::now();
        let mut now = began;
        let mut count = 0;
        while now < began + Duration::from_secs(3_600) {
            assert_eq!(returns.remaining_delay(1, now), None);
            returns.record(1, now);
            assert_eq!(returns.remaining_delay(2, now), None);
            now = now + returns.remaining_delay(1, now).expect("a pause");
            count += 1;
        }
        assert_eq!(count, 16);

        let next_day = now + Duration::from_secs(86_400);
        returns.record(1, next_day);
        assert_eq!(returns.remaining_delay(1, next_day), Some(BACKOFF.min));
    }
}
