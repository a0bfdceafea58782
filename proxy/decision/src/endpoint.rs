//! All that one balancer knows about one endpoint: an instance, a sidecar or a gateway of another cluster.
//!
//! | part | answers |
//! | --- | --- |
//! | `load` | How many calls are open, and how long does one take? |
//! | `errors` | Which share of the calls fails, and do all? |
//! | `outliers`, `hangs` | Is it ejected, and why? |
//! | [`ProgressRecord`] | Does it complete any calls? Kept only beside a standby. |

mod errors;
mod hangs;
mod load;
mod outliers;
mod table;

use std::sync::Arc;
use std::time::{Duration, Instant};

use errors::ErrorHistory;
use isthmus_model::rules::traffic::Warmup;
use load::{Latency, LoadCost};
pub(crate) use outliers::OutlierRecord;
pub use table::Roster;
#[cfg(test)]
pub(crate) use table::UNKNOWN_ENDPOINT_TTL;
pub(crate) use table::{EndpointHandle, EndpointTable};

use crate::mechanisms::Mechanism;
use crate::progress::ProgressRecord;

/// The least share of its normal traffic that a new or failing endpoint gets, in per mille.
const SHARE_PERMILLE_MIN: u64 = 100;

/// Counts the tickets that are held. A ticket needs no access to the balancer when it ends, so none can leak.
#[derive(Debug, Default)]
pub(crate) struct TicketCounter(Arc<()>);

/// One unit of a [`TicketCounter`], until it is dropped.
#[derive(Debug)]
pub(crate) struct CountedTicket {
    _counter: Arc<()>,
}

impl TicketCounter {
    pub(crate) fn issue(&self) -> CountedTicket {
        CountedTicket { _counter: self.0.clone() }
    }

    pub(crate) fn count(&self) -> usize {
        Arc::strong_count(&self.0) - 1
    }
}

/// A caller's knowledge of whether an endpoint completes calls.
#[derive(Debug, Default)]
pub(crate) struct EndpointProgress {
    pub(crate) record: ProgressRecord,
    /// Whether the endpoint's proxy is being asked for reports.
    pub(crate) is_inquiring: bool,
}

#[derive(Debug)]
pub(crate) struct EndpointState {
    added_at: Instant,
    pub(crate) in_flight: TicketCounter,
    pub(crate) latency: Latency,
    pub(crate) errors: ErrorHistory,
    pub(crate) outlier: OutlierRecord,
    progress: Option<Box<EndpointProgress>>,
    /// The beginning of a slow start that may still be running.
    pub(crate) slow_start_since: Option<Instant>,
    /// Whether this is a gateway whose destinations are endpoints of their own.
    pub(crate) is_gateway: bool,
}

impl EndpointState {
    fn new(now: Instant) -> Self {
        Self {
            added_at: now,
            in_flight: TicketCounter::default(),
            latency: Latency::unknown(now),
            errors: ErrorHistory::new(now),
            outlier: OutlierRecord::default(),
            progress: None,
            slow_start_since: None,
            is_gateway: false,
        }
    }

    /// Returns the share of its normal traffic that the endpoint gets, in per mille. Errors reduce the share: an
    /// endpoint that fails or declines calls looks fast and idle, and would otherwise attract traffic.
    pub(crate) fn share_permille(&mut self, warmup: &Warmup, now: Instant) -> u64 {
        let error_permille = if Mechanism::ErrorWeighting.is_on() { self.errors.permille(now) } else { 0 };
        self.slow_start_share(warmup, now).min(1_000 - error_permille).max(SHARE_PERMILLE_MIN)
    }

    fn slow_start_share(&mut self, warmup: &Warmup, now: Instant) -> u64 {
        let Some(since) = self.slow_start_since.filter(|_| Mechanism::SlowStart.is_on()) else { return 1_000 };
        let age = now.saturating_duration_since(since);
        if age >= warmup.slow_start {
            self.slow_start_since = None;
            return 1_000;
        }

        let grown = age.as_millis() * 1_000 / warmup.slow_start.as_millis().max(1);
        u64::try_from(grown).unwrap_or(1_000)
    }

    /// The cost that endpoints are compared by.
    pub(crate) fn cost(&self, weight: u32, now: Instant) -> LoadCost {
        self.latency.cost(self.in_flight.count(), weight, now)
    }

    /// Returns the record of progress, and `now` as that record counts time.
    pub(crate) fn progress(&mut self, now: Instant) -> (&mut EndpointProgress, Duration) {
        (self.progress.get_or_insert_default(), now.saturating_duration_since(self.added_at))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slow_start_ramps_up_the_share_of_a_new_endpoint() {
        let start = Instant::now();
        let warmup = Warmup::default();
        let mut endpoint = EndpointState::new(start);
        assert_eq!(endpoint.share_permille(&warmup, start), 1_000);

        endpoint.slow_start_since = Some(start);
        let shares = [0, 5, 10].map(|tenth| endpoint.share_permille(&warmup, start + warmup.slow_start * tenth / 10));
        assert_eq!(shares, [SHARE_PERMILLE_MIN, 500, 1_000]);
        assert_eq!(endpoint.share_permille(&warmup, start), 1_000, "for good");
    }
}
