//! Load and latency of one upstream, and the choice between two upstreams.
//!
//! The latency is an average that rises at once and falls slowly (peak EWMA, as in Finagle and Linkerd).

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use isthmus_decision::plan::UpstreamKey;
use isthmus_decision::progress::ProgressRecord;
use isthmus_model::rules::traffic::Warmup;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::hangs::AbandonedCalls;
use super::outliers::OutlierRecord;

/// The time constant of the average: after it, an old sample has lost two thirds of its weight. An upstream without a
/// response for this long has an unknown latency again; otherwise one response that is a thousand times slower than
/// others would keep requests away for over a minute.
const MEMORY: Duration = Duration::from_secs(10);

/// Each response has a weight of 1/`USUAL_OF` in the long-term average.
const USUAL_OF: u64 = 16;

/// The latency of one upstream. One of two concurrent updates may be lost, which an average tolerates.
#[derive(Debug)]
pub(super) struct Latency {
    /// The origin of `at_micros`, the time of the last response.
    since: Instant,
    /// The peak EWMA; 0 before the first response.
    average_micros: AtomicU64,
    at_micros: AtomicU64,
    /// The long-term average, which does not expire; 0 before the first response.
    usual_micros: AtomicU64,
}

impl Latency {
    pub(super) fn unknown(now: Instant) -> Self {
        Self {
            since: now,
            average_micros: AtomicU64::new(0),
            at_micros: AtomicU64::new(0),
            usual_micros: AtomicU64::new(0),
        }
    }

    /// Adds one response's latency to the moving average.
    pub(super) fn record_latency(&self, took: Duration, now: Instant) {
        let took = micros(took).max(1);
        let average = self.average_micros.load(Ordering::Relaxed);
        let next = if took >= average {
            took
        } else {
            let kept = self.decay_weight(now);
            took + (kept * (average - took) as f64) as u64
        };
        self.average_micros.store(next, Ordering::Relaxed);

        let usual = self.usual_micros.load(Ordering::Relaxed);
        let usual = if usual == 0 { took } else { (usual - usual / USUAL_OF + took / USUAL_OF).max(1) };
        self.usual_micros.store(usual, Ordering::Relaxed);

        self.at_micros.store(micros(now.saturating_duration_since(self.since)), Ordering::Relaxed);
    }

    /// The expected latency in microseconds. A peak decays with time, or an upstream that was slow once would never be
    /// tried again. `None` if unknown.
    pub(super) fn expected_latency(&self, now: Instant) -> Option<u64> {
        let average = self.average_micros.load(Ordering::Relaxed);
        let is_known = average > 0 && self.age_micros(now) < micros(MEMORY);
        is_known.then(|| ((average as f64 * self.decay_weight(now)) as u64).max(1))
    }

    /// The weight that the old average still has, from 0 to 1.
    fn decay_weight(&self, now: Instant) -> f64 {
        (-(self.age_micros(now) as f64) / micros(MEMORY) as f64).exp()
    }

    /// Time since the last response.
    fn age_micros(&self, now: Instant) -> u64 {
        let now = micros(now.saturating_duration_since(self.since));
        now.saturating_sub(self.at_micros.load(Ordering::Relaxed))
    }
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
fn finish_time(in_flight: u32, latency: u64, other_weight: u128) -> u128 {
    (u128::from(in_flight) + 1).saturating_mul(u128::from(latency)).saturating_mul(other_weight)
}

/// Initial share of a new upstream, in per mille.
const SHARE_PERMILLE_MIN: u64 = 100;

/// Each call has a weight of 1/`ERROR_RATE_SMOOTHING` in an upstream's error rate, the moving average of failed or
/// declined calls.
const ERROR_RATE_SMOOTHING: u64 = 8;
/// The error rate is reset this long after the last failed or declined call, because some protocols never show a
/// success.
const ERROR_RATE_TTL: Duration = Duration::from_secs(60);
/// The time without a successful call after which an upstream may be considered dead.
const DEAD_AFTER: Duration = Duration::from_secs(2);

/// The evidence that an upstream fails new calls, since its last success. A crashed gateway or a restarted application
/// breaks all open calls at once, which says nothing about the next one.
#[derive(Clone, Copy, Debug)]
struct ErrorEvidence {
    first_error_at: Instant,
    /// Whether the application has answered with an error, or a call that began after the first error has broken too.
    fails_new_calls: bool,
}

/// A caller's knowledge of whether an upstream completes calls.
#[derive(Debug, Default)]
pub(super) struct UpstreamProgress {
    pub(super) record: ProgressRecord,
    /// Whether a task asks the upstream's proxy for reports.
    pub(super) is_inquiring: bool,
}

/// One upstream of one service, shared by all requests to it.
#[derive(Debug)]
pub(super) struct UpstreamState {
    pub(super) key: UpstreamKey,
    in_flight: AtomicU32,
    latency: Latency,
    /// The share of recent calls that the upstream failed or declined, in per mille, and the time of the last such
    /// call.
    error_permille: AtomicU64,
    last_error_micros: AtomicU64,
    /// The time of the upstream's last successful call, and the number of failed or declined calls since.
    last_success_micros: AtomicU64,
    consecutive_errors: AtomicU64,
    evidence: Mutex<Option<ErrorEvidence>>,
    /// Whether `record` has failures. If not, its lock is not taken.
    has_failures: AtomicBool,
    record: Mutex<OutlierRecord>,
    /// Set only beside a standby. Its lock is taken before that of `record`.
    progress: Mutex<Option<Box<UpstreamProgress>>>,
    /// Whether the slow start that began at `arrived` may still be running.
    is_new: AtomicBool,
    arrived: Mutex<Option<Instant>>,
    /// Whether this is a gateway whose destinations are tracked as separate targets.
    is_gateway: AtomicBool,
}

impl UpstreamState {
    /// An upstream without slow start.
    pub(super) fn new(key: UpstreamKey, now: Instant) -> Self {
        Self {
            key,
            in_flight: AtomicU32::new(0),
            latency: Latency::unknown(now),
            error_permille: AtomicU64::new(0),
            last_error_micros: AtomicU64::new(0),
            last_success_micros: AtomicU64::new(0),
            consecutive_errors: AtomicU64::new(0),
            evidence: Mutex::default(),
            has_failures: AtomicBool::new(false),
            record: Mutex::default(),
            progress: Mutex::default(),
            is_new: AtomicBool::new(false),
            arrived: Mutex::default(),
            is_gateway: AtomicBool::new(false),
        }
    }

    /// Marks this as a gateway whose destinations are tracked as separate targets.
    pub(super) fn mark_as_gateway(&self) {
        self.is_gateway.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_gateway(&self) -> bool {
        self.is_gateway.load(Ordering::Relaxed)
    }

    /// Begins the upstream's slow start.
    pub(super) fn begin_slow_start(&self, now: Instant) {
        *self.arrived.lock() = Some(now);
        self.is_new.store(true, Ordering::Release);
    }

    /// Returns the share of its normal traffic that the upstream gets, in per mille. Errors reduce the share: an
    /// upstream that fails or declines calls looks fast and idle, and would otherwise attract traffic.
    pub(super) fn share_permille(&self, warmup: &Warmup, now: Instant) -> u64 {
        self.slow_start_share(warmup, now).min(1_000 - self.error_permille(now)).max(SHARE_PERMILLE_MIN)
    }

    /// Returns the share of recent calls that the upstream failed or declined, in per mille.
    pub(super) fn error_permille(&self, now: Instant) -> u64 {
        let error_permille = self.error_permille.load(Ordering::Relaxed);
        if error_permille > 0 && now < self.time_of(&self.last_error_micros) + ERROR_RATE_TTL {
            error_permille
        } else {
            0
        }
    }

    /// Returns the time that a field holds as microseconds since the upstream was added.
    fn time_of(&self, micros: &AtomicU64) -> Instant {
        self.latency.since + Duration::from_micros(micros.load(Ordering::Relaxed))
    }

    /// Updates the error rate with one call. `is_served` is false if the upstream failed or declined it.
    pub(super) fn record_served(&self, is_served: bool, now: Instant) {
        self.update_error_rate(if is_served { 0 } else { 1_000 }, now);

        let errors_before = self.consecutive_errors.load(Ordering::Relaxed);
        let now_micros = micros(now.saturating_duration_since(self.latency.since));
        if is_served {
            self.consecutive_errors.store(0, Ordering::Relaxed);
            if errors_before > 0 {
                *self.evidence.lock() = None;
            }
            self.last_success_micros.store(now_micros, Ordering::Relaxed);
        } else {
            self.consecutive_errors.store(errors_before + 1, Ordering::Relaxed);
            self.last_error_micros.store(now_micros, Ordering::Relaxed);
        }
    }

    /// Records that the upstream is overloaded. That lowers its share, but is no evidence of its death.
    pub(super) fn record_overload(&self, now: Instant) {
        self.update_error_rate(1_000, now);
        self.last_error_micros.store(micros(now.saturating_duration_since(self.latency.since)), Ordering::Relaxed);
    }

    fn update_error_rate(&self, sample_permille: u64, now: Instant) {
        let weighted_sum = self.error_permille(now) * (ERROR_RATE_SMOOTHING - 1) + sample_permille;
        self.error_permille.store(weighted_sum / ERROR_RATE_SMOOTHING, Ordering::Relaxed);
    }

    /// Records an error response of the application, or else a reset or a timeout, of a call that began at `began`.
    pub(super) fn record_error(&self, is_response: bool, began: Instant, now: Instant) {
        let mut evidence = self.evidence.lock();
        let evidence = evidence.get_or_insert(ErrorEvidence { first_error_at: now, fails_new_calls: false });
        evidence.fails_new_calls |= is_response || began > evidence.first_error_at;
    }

    /// Records that a stream has worked since `began`, which outdates earlier errors.
    pub(super) fn record_long_stream(&self, began: Instant) {
        self.evidence.lock().take_if(|evidence| evidence.first_error_at < began);
    }

    /// Whether the errors since the last success are more than one break of the open calls.
    pub(super) fn fails_new_calls(&self) -> bool {
        self.evidence.lock().is_some_and(|evidence| evidence.fails_new_calls)
    }

    /// Whether the upstream failed or declined its last `calls` calls, and has had no success for [`DEAD_AFTER`].
    pub(super) fn is_failing_all_calls(&self, calls: u64, now: Instant) -> bool {
        let served_at = self.time_of(&self.last_success_micros);
        self.consecutive_errors.load(Ordering::Relaxed) >= calls && now >= served_at + DEAD_AFTER
    }

    /// Returns the share of its normal traffic that the upstream gets during slow start, in per mille; 1,000
    /// afterwards.
    fn slow_start_share(&self, warmup: &Warmup, now: Instant) -> u64 {
        if !self.is_new.load(Ordering::Acquire) {
            return 1_000;
        }

        let arrived = *self.arrived.lock();
        let age = arrived.map_or(Duration::MAX, |at| now.saturating_duration_since(at));
        if age >= warmup.slow_start {
            self.is_new.store(false, Ordering::Release);
            return 1_000;
        }

        let grown = age.as_millis() * 1_000 / warmup.slow_start.as_millis().max(1);
        u64::try_from(grown).unwrap_or(1_000).max(SHARE_PERMILLE_MIN)
    }

    /// The cost that upstreams are compared by.
    pub(super) fn cost(&self, weight: u32, now: Instant) -> LoadCost {
        LoadCost {
            in_flight: self.in_flight.load(Ordering::Relaxed),
            weight: weight.max(1),
            latency: self.latency.expected_latency(now),
            usual: self.latency.usual_micros.load(Ordering::Relaxed),
        }
    }

    /// Records the latency of one response.
    pub(super) fn record_latency(&self, took: Duration, now: Instant) {
        self.latency.record_latency(took, now);
    }

    /// Returns the time since the last response, or since the upstream was added if it has never responded.
    pub(super) fn time_since_response(&self, now: Instant) -> Duration {
        Duration::from_micros(self.latency.age_micros(now))
    }

    /// Whether calls were abandoned since the last response, and their record satisfies `predicate`.
    pub(super) fn has_abandoned_calls(&self, predicate: impl FnOnce(&AbandonedCalls) -> bool) -> bool {
        self.has_failures() && self.record.lock().abandoned_calls().is_some_and(|calls| predicate(calls))
    }

    /// Changes the outlier detection record, and updates `has_failures`.
    pub(super) fn update_record<T>(&self, change: impl FnOnce(&mut OutlierRecord) -> T) -> T {
        let mut record = self.record.lock();
        let result = change(&mut record);
        self.has_failures.store(!record.is_clean(), Ordering::Release);
        result
    }

    /// Changes the record of progress. `change` gets `now` as that record counts time.
    pub(super) fn update_progress<T>(
        &self,
        now: Instant,
        change: impl FnOnce(&mut UpstreamProgress, Duration) -> T,
    ) -> T {
        change(self.progress.lock().get_or_insert_default(), now.saturating_duration_since(self.latency.since))
    }

    /// Whether failures are on record.
    pub(super) fn has_failures(&self) -> bool {
        self.has_failures.load(Ordering::Acquire)
    }

    pub(super) fn is_usable(&self, now: Instant) -> bool {
        !self.has_failures() || self.record.lock().is_usable(now)
    }

    pub(super) fn ejected_until(&self) -> Option<Instant> {
        if self.has_failures() { self.record.lock().ejected_until() } else { None }
    }

    pub(super) fn is_ejected_for_errors(&self, now: Instant) -> bool {
        !self.is_usable(now) && self.record.lock().is_ejected_for_errors()
    }

    pub(super) fn is_out_for_its_answers(&self, errors_count: bool, now: Instant) -> bool {
        self.has_failures() && self.record.lock().is_out_for_its_answers(errors_count, now)
    }

    pub(super) fn is_on_trial(&self) -> bool {
        self.has_failures() && self.record.lock().is_on_trial()
    }

    pub(super) fn try_admit(&self, now: Instant) -> bool {
        !self.has_failures() || self.update_record(|record| record.try_admit(now))
    }
}

/// Counts one request in flight to an upstream until it is dropped.
#[derive(Debug)]
pub(super) struct InFlightGuard(pub(super) Arc<UpstreamState>);

impl InFlightGuard {
    pub(super) fn for_target(target: &Arc<UpstreamState>) -> Self {
        target.in_flight.fetch_add(1, Ordering::Relaxed);
        Self(target.clone())
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Ordering::Relaxed);
    }
}

/// The cost of sending a request to an upstream.
#[derive(Clone, Copy, Debug)]
pub(super) struct LoadCost {
    pub(super) in_flight: u32,
    pub(super) weight: u32,
    /// The expected latency in microseconds, if known.
    pub(super) latency: Option<u64>,
    /// The long-term average latency in microseconds; 0 before the first response.
    pub(super) usual: u64,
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
    pub(super) fn is_below(&self, other: &Self) -> bool {
        let own_weight = self.believed_weight(other);
        let other_weight = other.believed_weight(self);
        match (self.latency, other.latency) {
            (Some(ours), Some(theirs)) if differ_significantly(ours, theirs) => {
                finish_time(self.in_flight, ours, other_weight) < finish_time(other.in_flight, theirs, own_weight)
            }
            _ => u128::from(self.in_flight) / own_weight < u128::from(other.in_flight) / other_weight,
        }
    }

    /// Returns the weight, reduced if this upstream is usually slower than `other`; 1 before its first response.
    fn believed_weight(&self, other: &Self) -> u128 {
        let weight = u128::from(self.weight);
        if weight == 1 || self.usual == 0 {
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
        let latency = Latency::unknown(start);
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

    fn cost(in_flight: u32, weight: u32, latency: Option<u64>) -> LoadCost {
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
        let target = UpstreamState::new(UpstreamKey::Local(([10, 0, 0, 1], 1).into()), Instant::now());
        assert_eq!(target.cost(20, now).believed_weight(&small), 1, "it has not responded yet");
        target.record_latency(Duration::from_micros(100), now);
        target.record_latency(Duration::from_micros(400), now);
        assert!(target.cost(20, now).believed_weight(&small) > 10, "one slow response is none of its usual ones");
        assert!(target.cost(20, now + 2 * MEMORY).believed_weight(&small) > 10);
    }

    #[test]
    fn slow_start_ramps_up_the_share_of_a_new_upstream() {
        let start = Instant::now();
        let warmup = Warmup::default();
        let target = UpstreamState::new(UpstreamKey::Local(([10, 0, 0, 1], 1).into()), start);
        assert_eq!(target.slow_start_share(&warmup, start), 1_000);
        target.begin_slow_start(start);
        let shares = [0, 5, 10].map(|eighth| target.slow_start_share(&warmup, start + warmup.slow_start * eighth / 10));
        assert_eq!(shares, [SHARE_PERMILLE_MIN, 500, 1_000]);
        assert_eq!(target.slow_start_share(&warmup, start), 1_000, "for good");
    }
}
