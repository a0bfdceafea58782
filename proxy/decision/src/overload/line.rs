//! Recognizes a queue by the order of its answers.
//!
//! A proxy in front of an instance without a sidecar sees too few of the requests in the instance's queue to count
//! them. But a queue grows, and answers in the order of admission. Requests that wait for a slow dependency overtake
//! each other, or all take the same time.

use super::AdmissionTicket;

/// An answer is slow from this multiple of the usual latency on.
const SLOW_RATIO_MIN: f64 = 1.5;
/// Several workers finish slightly out of order. An answer may be overtaken by this part of the usual latency.
const OVERTAKEN_RATIO_MAX: f64 = 0.5;
/// The fewest answers in a short line and in a growing one, and the ratio by which the latter's latency has grown.
const SHORT_LENGTH_MIN: u32 = 2;
const GROWING_LENGTH_MIN: u32 = 8;
const GROWTH_RATIO_MIN: f64 = 1.5;

/// A line behind which a request has waited.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LineShape {
    /// A slow dependency can form such a line too.
    Short,
    Growing,
}

/// The latest answers, as far as they were slow and in order.
#[derive(Debug, Default)]
pub(super) struct AnswerLine {
    length: u32,
    first_latency_secs: f64,
    /// The times of the answered request that was admitted last.
    newest_admitted_at: f64,
    newest_answered_at: f64,
}

impl AnswerLine {
    pub(super) fn record_answer(&mut self, admitted_at: f64, usual_secs: f64, now: f64) {
        if admitted_at > self.newest_admitted_at {
            self.newest_admitted_at = admitted_at;
            self.newest_answered_at = now;
        }

        let latency_secs = now - admitted_at;
        if self.length == 0 {
            self.first_latency_secs = latency_secs;
        }

        let is_in_order = now - self.newest_answered_at <= OVERTAKEN_RATIO_MAX * usual_secs;
        let is_slow = latency_secs >= SLOW_RATIO_MIN * usual_secs;
        self.length = if is_in_order && is_slow { self.length.saturating_add(1) } else { 0 };
    }

    /// Returns the line's shape if an abandoned request has waited at its end. The line's last request must have taken
    /// at least half as long.
    pub(super) fn shape_ahead_of(&self, ticket: &AdmissionTicket, now: f64) -> Option<LineShape> {
        let was_next = (self.newest_admitted_at..self.newest_answered_at).contains(&ticket.admitted_at);
        let last_latency_secs = self.newest_answered_at - self.newest_admitted_at;
        if !was_next || last_latency_secs < (now - ticket.arrived_at) / 2.0 {
            return None;
        }

        let has_grown = last_latency_secs >= GROWTH_RATIO_MIN * self.first_latency_secs;
        match self.length {
            GROWING_LENGTH_MIN.. if has_grown => Some(LineShape::Growing),
            SHORT_LENGTH_MIN.. => Some(LineShape::Short),
            _ => None,
        }
    }
}
