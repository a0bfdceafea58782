//! A limit that an operator has set.

use std::num::NonZeroU32;

use super::{Ending, Shedding};

/// Callers are assumed to wait for this many times the latency, and at least this long. A regular request thus waits
/// for a slot for a second or more.
const PATIENCE_LATENCIES: f64 = 6.0;
const PATIENCE_SECS_MIN: f64 = 3.0;
/// The weight of one response in the average latency.
const LATENCY_WEIGHT: f64 = 1.0 / 8.0;
/// An instance may hang if callers give up and it has not answered for this long. Callers suspect a hang after 3 s.
const SILENT_SECS: f64 = 1.0;

#[derive(Debug)]
pub(super) struct FixedLimit {
    requests_max: NonZeroU32,
    latency_secs: Option<f64>,
    /// The first time that a caller gave up after the last answer.
    unanswered_at: Option<f64>,
    /// The last time that a request took a slot.
    admitted_at: f64,
}

impl FixedLimit {
    pub(super) fn new(requests_max: NonZeroU32) -> Self {
        Self { requests_max, latency_secs: None, unanswered_at: None, admitted_at: 0.0 }
    }

    pub(super) fn requests_max(&self) -> u32 {
        self.requests_max.get()
    }

    pub(super) fn latency_secs(&self) -> f64 {
        self.latency_secs.unwrap_or(0.0)
    }

    pub(super) fn patience_secs(&self) -> f64 {
        (PATIENCE_LATENCIES * self.latency_secs()).max(PATIENCE_SECS_MIN)
    }

    pub(super) fn shedding(&self, now: f64) -> Shedding {
        let is_silent = self.unanswered_at.is_some_and(|at| now > at + SILENT_SECS);
        // The requests that hold the slots may have no timeout.
        let is_stuck = now > self.admitted_at + self.patience_secs();
        if is_silent || is_stuck { Shedding::Never } else { Shedding::Always }
    }

    pub(super) fn record_admission(&mut self, now: f64) {
        self.admitted_at = now;
    }

    pub(super) fn record_ending(&mut self, ending: Ending, occupied_secs: f64, now: f64) {
        match ending {
            Ending::Answered => {
                let average = self.latency_secs.get_or_insert(occupied_secs);
                *average += LATENCY_WEIGHT * (occupied_secs - *average);
                self.unanswered_at = None;
            }
            Ending::Abandoned => self.unanswered_at = self.unanswered_at.or(Some(now)),
            Ending::Inconclusive => {}
        }
    }
}
