//! Load and latency of one upstream, and the choice between two upstreams.
//!
//! The latency is an average that rises at once and falls slowly (peak EWMA, as in Finagle and Linkerd).

use std::time::{Duration, Instant};

use crate::switches::Heuristic;

/// The time constant of the average: after it, an old sample has lost two thirds of its weight. An upstream without a
/// response for this long has an unknown latency again; otherwise one response that is a thousand times slower than
/// others would keep requests away for over a minute.
const MEMORY: Duration = Duration::from_secs(10);

/// Each response has a weight of 1/`USUAL_OF` in the long-term average.
const USUAL_OF: u64 = 16;

/// The latency of one upstream.
#[derive(Debug)]
pub(crate) struct Latency {
    /// The time of the last response, or at which the upstream was added.
    responded_at: Instant,
    /// The peak EWMA; 0 before the first response.
    average_micros: u64,
    /// The long-term average, which does not expire; 0 before the first response.
    usual_micros: u64,
}

impl Latency {
    pub(super) fn unknown(now: Instant) -> Self {
        Self { responded_at: now, average_micros: 0, usual_micros: 0 }
    }

    /// Adds one response's latency to the moving average.
    pub(crate) fn record_latency(&mut self, took: Duration, now: Instant) {
        let took = micros(took).max(1);
        self.average_micros = if took >= self.average_micros {
            took
        } else {
            let kept = decay_weight(self.time_since_response(now));
            took + (kept * (self.average_micros - took) as f64) as u64
        };

        let usual = self.usual_micros;
        self.usual_micros = if usual == 0 { took } else { (usual - usual / USUAL_OF + took / USUAL_OF).max(1) };
        self.responded_at = now;
    }

    /// The expected latency in microseconds. A peak decays with time, or an upstream that was slow once would never be
    /// tried again. `None` if unknown.
    fn expected_latency(&self, now: Instant) -> Option<u64> {
        let age = self.time_since_response(now);
        let is_known = self.average_micros > 0 && age < MEMORY;
        is_known.then(|| ((self.average_micros as f64 * decay_weight(age)) as u64).max(1))
    }

    /// Returns the time since the last response, or since the upstream was added if it has never responded.
    pub(crate) fn time_since_response(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.responded_at)
    }

    /// Returns the cost of one more request beside `in_flight` others.
    pub(super) fn cost(&self, in_flight: usize, weight: u32, now: Instant) -> LoadCost {
        LoadCost { in_flight, weight: weight.max(1), latency: self.expected_latency(now), usual: self.usual_micros }
    }
}

/// The weight that an average of this `age` still has, from 0 to 1.
fn decay_weight(age: Duration) -> f64 {
    (-age.as_secs_f64() / MEMORY.as_secs_f64()).exp()
}

fn micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}

/// Whether two latencies differ by more than a quarter. Closer ones count as equal: with few samples they differ by
/// chance, and choosing by that would skew the load.
fn differ_significantly(a: u64, b: u64) -> bool {
    a.max(b).saturating_mul(4) > a.min(b).saturating_mul(5)
}

/// Returns the time in which an upstream would finish one more request. Multiplying by the weight of the upstream that
/// it is compared with takes the place of dividing by its own.
fn finish_time(in_flight: usize, latency: u64, other_weight: u128) -> u128 {
    (in_flight as u128 + 1).saturating_mul(u128::from(latency)).saturating_mul(other_weight)
}

/// The cost of sending a request to an upstream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LoadCost {
    in_flight: usize,
    weight: u32,
    /// The expected latency in microseconds, if known.
    latency: Option<u64>,
    /// The long-term average latency in microseconds; 0 before the first response.
    usual: u64,
}

impl LoadCost {
    /// Whether this upstream is the better choice. If the latencies differ, that is the one that would finish the
    /// request sooner; otherwise the one with fewer requests per instance.
    ///
    /// Requests per instance are rounded down: an upstream with more instances than requests has an idle one, and is as
    /// good as any other idle upstream. If each request made it worse, single instances beside it would get up to two
    /// and a half times their share.
    ///
    /// A cluster can report more instances than it has, but that makes no response faster. So the weight of the slower
    /// upstream is divided by the square of the ratio of their long-term latencies. A much larger cluster that is a
    /// third slower is still preferred: otherwise, many clients would overload a small cluster nearby.
    pub(crate) fn is_below(&self, other: &Self) -> bool {
        let own_weight = self.believed_weight(other);
        let other_weight = other.believed_weight(self);
        match (self.latency, other.latency) {
            (Some(ours), Some(theirs)) if differ_significantly(ours, theirs) && Heuristic::PeakLatency.is_on() => {
                finish_time(self.in_flight, ours, other_weight) < finish_time(other.in_flight, theirs, own_weight)
            }
            _ => self.in_flight as u128 / own_weight < other.in_flight as u128 / other_weight,
        }
    }

    /// Returns the weight, reduced if this upstream is usually slower than `other`; 1 before its first response.
    fn believed_weight(&self, other: &Self) -> u128 {
        let weight = u128::from(self.weight);
        if !Heuristic::BelievedWeight.is_on() {
            weight
        } else if weight == 1 || self.usual == 0 {
            1
        } else if other.usual == 0 || self.usual <= other.usual || !differ_significantly(self.usual, other.usual) {
            weight
        } else {
            (weight * u128::from(other.usual).pow(2) / u128::from(self.usual).pow(2)).max(1)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_rises_at_once_and_falls_slowly() {
        let start = Instant::now();
        let mut latency = Latency::unknown(start);
        assert_eq!(latency.expected_latency(start), None);
        let millis = Duration::from_millis;
        latency.record_latency(millis(10), start);
        assert_eq!(latency.expected_latency(start), Some(10_000));
        latency.record_latency(millis(100), start);
        assert_eq!(latency.expected_latency(start), Some(100_000));
        latency.record_latency(millis(10), start + millis(1));
        assert!(latency.expected_latency(start + millis(1)).is_some_and(|micros| micros > 99_000));
        for second in 1..=60 {
            latency.record_latency(millis(10), start + Duration::from_secs(second));
        }
        let after = start + Duration::from_secs(60);
        assert!(latency.expected_latency(after).is_some_and(|micros| (10_000..10_500).contains(&micros)));
        let later = latency.expected_latency(after + MEMORY / 2);
        assert!(
            later.is_some_and(|micros| (6_000..6_500).contains(&micros)),
            "{later:?}: less counts until it is seen again"
        );
        assert_eq!(latency.expected_latency(after + MEMORY), None, "forgotten");
    }

    fn cost(in_flight: usize, weight: u32, latency: Option<u64>) -> LoadCost {
        LoadCost { in_flight, weight, latency, usual: latency.unwrap_or(100) }
    }

    #[test]
    fn lower_load_per_weight_wins_unless_much_slower() {
        let below = |a: LoadCost, b: LoadCost| (a.is_below(&b), b.is_below(&a));
        assert_eq!(below(cost(1, 2, None), cost(1, 1, None)), (true, false));
        assert_eq!(below(cost(2, 3, None), cost(0, 1, None)), (false, false), "one of the three is idle");
        assert_eq!(below(cost(2, 3, Some(110)), cost(0, 1, Some(100))), (false, false), "also if slower by chance");
        assert_eq!(below(cost(3, 3, None), cost(0, 1, None)), (false, true));
        assert_eq!(below(cost(0, 2, None), cost(0, 1, None)), (false, false), "both are idle");
        assert_eq!(below(cost(0, 1, Some(100)), cost(0, 1, Some(120))), (false, false), "the same, by chance");
        assert_eq!(below(cost(0, 1, Some(100)), cost(0, 1, Some(200))), (true, false));
        assert_eq!(below(cost(3, 1, Some(100)), cost(0, 1, Some(200))), (false, true), "fast, but busy");
        assert_eq!(below(cost(0, 1, Some(1)), cost(0, 1, None)), (false, false), "one has to be seen first");
    }

    #[test]
    fn high_weight_does_not_compensate_for_high_latency() {
        let large = |latency| cost(0, 20, Some(latency));
        let small = cost(0, 1, Some(100));
        assert!(large(133).is_below(&small) && !small.is_below(&large(133)), "a little further away");
        assert!(!large(500).is_below(&small) && small.is_below(&large(500)));
        assert!(!large(5_000).is_below(&cost(40, 1, Some(100))), "as one instance");
        let now = Instant::now();
        let mut target = Latency::unknown(now);
        assert_eq!(target.cost(0, 20, now).believed_weight(&small), 1, "it has not responded yet");
        target.record_latency(Duration::from_micros(100), now);
        target.record_latency(Duration::from_micros(400), now);
        assert!(target.cost(0, 20, now).believed_weight(&small) > 10, "one slow response is none of its usual ones");
        assert!(target.cost(0, 20, now + 2 * MEMORY).believed_weight(&small) > 10);
    }
}
