//! Fifteen minutes of calls, by caller and destination. Pure: the time is an argument.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::rules::telemetry::{CallCounts, DURATION_BUCKETS, Denial, Edge};

use super::denials::{DENIALS_COUNTED_FOR, EdgeAccess};

/// The most edges (pairs of caller and destination). Each takes about 5 kB, 40 MB in total. At this limit and
/// the next, the edges that have been idle longest are evicted.
const EDGES_MAX: usize = 8_000;
/// The most edges per reporter, so that no reporter can fill the table.
const EDGES_PER_REPORTER_MAX: usize = 1_000;
/// The time without calls after which an edge may be evicted: three report intervals.
const EVICTABLE_AFTER: Duration = Duration::from_secs(30);
/// An eviction frees a limit divided by this, so that not every new edge needs one.
const EVICTED_PART: usize = 8;
/// The length of a step (time bucket) in the short history, which also records call durations.
const FINE_STEP: Duration = Duration::from_secs(2);
const FINE_STEPS: usize = 12;
/// The number of short steps that are summed for the current traffic.
const PRESENT_STEPS: u64 = 5;
/// The window of the current traffic.
pub const PRESENT: Duration = Duration::from_secs(FINE_STEP.as_secs() * PRESENT_STEPS);
/// The number of latest short steps that are left out of the current traffic, because their reports are incomplete.
const LATE_STEPS: u64 = 2;
/// The length of a step in the 15-minute history.
pub const STEP: Duration = Duration::from_secs(10);
/// The number of steps in the 15-minute history.
pub const STEPS: usize = 90;

/// The length of the long history of an edge: [`STEPS`] and the current step.
pub(super) const EDGE_STEPS: usize = STEPS + 1;
/// The length of the long history of an operation, which only decides when it expires. It takes about 1.5 kB so.
pub(super) const OPERATION_STEPS: usize = 4;

/// The period of a query, and its detail.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookback {
    /// The [`PRESENT`].
    Present,
    /// The present, and the steps of the last 15 minutes.
    History {
        /// The service whose steps also have durations.
        durations_of: Option<String>,
    },
    /// The calls that were reported in this last time, of 24 s at most. Data planes keep their report interval, so this
    /// gives shares and no rates.
    Last(Duration),
}

/// The recorded calls of one caller and destination.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Observed {
    /// Caller and destination.
    pub edge: Edge,
    /// The current traffic: the calls in a ten-second window that ended a few seconds ago, or those of
    /// [`Lookback::Last`].
    pub present: CallCounts,
    /// The total and failed calls in each step of the last 15 minutes, oldest first, without the current step. Empty
    /// unless the history was requested.
    pub steps: Vec<(u32, u32)>,
    /// The histogram of durations in each of these steps. Empty unless it was requested.
    pub step_durations: Vec<[u32; DURATION_BUCKETS]>,
}

/// The history of all edges, each with `LENGTH` long steps.
#[derive(Debug, Default)]
pub(super) struct TrafficHistory<const LENGTH: usize> {
    edges: HashMap<Edge, Box<Rings<LENGTH>>>,
    /// The number of edges that each reporter created.
    reporters: HashMap<Arc<str>, usize>,
    /// The short step of the last eviction. There is at most one in a step, because each visits all edges.
    evicted_in: Option<u64>,
    /// The short step of the last denial, so that most searches for denials visit no edge.
    denied_in: Option<u64>,
}

#[derive(Debug, Default)]
struct Rings<const LENGTH: usize> {
    reporter: Arc<str>,
    fine: Ring<CallCounts, FINE_STEPS>,
    coarse: Ring<LongStep, LENGTH>,
    /// Whether a policy denied most calls, in the last report with a call that did not fail.
    is_denied: Option<bool>,
}

impl<const LENGTH: usize> Rings<LENGTH> {
    /// Sums the short steps that lie these numbers of steps before `now`.
    fn sum(&self, now: Duration, back: Range<u64>) -> CallCounts {
        let steps = back.filter_map(|back| number(now, FINE_STEP).checked_sub(back));
        let mut sum = CallCounts::default();
        steps.filter_map(|step| self.fine.at(step)).for_each(|step| sum.add(step));
        sum
    }

    fn sum_of_last(&self, now: Duration, time: Duration) -> CallCounts {
        self.sum(now, 0..number(time, FINE_STEP).min(FINE_STEPS as u64) + 1)
    }
}

/// The calls of one step of the long history.
#[derive(Clone, Copy, Debug, Default)]
struct LongStep {
    count: u32,
    failed: u32,
    /// The histogram of durations, without the [lowest bits](Self::dropped_bits), which nearly halves an edge's size.
    durations: [u16; DURATION_BUCKETS],
}

impl LongStep {
    /// Returns the number of bits by which the count of calls exceeds 16.
    fn dropped_bits(&self) -> u32 {
        u16::BITS.saturating_sub(self.count.leading_zeros())
    }

    fn add(&mut self, more: &CallCounts) {
        let bits_before = self.dropped_bits();
        self.count = self.count.saturating_add(more.count);
        self.failed = self.failed.saturating_add(more.failed);

        let bits = self.dropped_bits();
        for (sum, more) in self.durations.iter_mut().zip(more.durations) {
            let whole = (u32::from(*sum) << bits_before).saturating_add(more);
            *sum = u16::try_from(whole >> bits).unwrap_or(u16::MAX);
        }
    }

    fn histogram(&self) -> [u32; DURATION_BUCKETS] {
        self.durations.map(|count| u32::from(count) << self.dropped_bits())
    }
}

/// A ring buffer of the latest `LENGTH` steps, indexed by step number modulo `LENGTH`.
#[derive(Debug)]
struct Ring<T, const LENGTH: usize> {
    steps: [T; LENGTH],
    /// The number of the latest step.
    last: u64,
}

impl<T: Copy + Default, const LENGTH: usize> Default for Ring<T, LENGTH> {
    fn default() -> Self {
        Self { steps: [T::default(); LENGTH], last: 0 }
    }
}

impl<T: Copy + Default, const LENGTH: usize> Ring<T, LENGTH> {
    fn place(step: u64) -> usize {
        usize::try_from(step % LENGTH as u64).unwrap_or_default()
    }

    /// Advances to `step`, and clears the steps that fall out of the ring.
    fn advance(&mut self, step: u64) {
        for passed in (self.last + 1..=step).take(LENGTH) {
            self.steps[Self::place(passed)] = T::default();
        }
        self.last = self.last.max(step);
    }

    /// Returns a step, unless it has left the ring or is later than the latest one.
    fn at(&self, step: u64) -> Option<&T> {
        (step <= self.last && step + LENGTH as u64 > self.last).then(|| &self.steps[Self::place(step)])
    }

    /// Distributes a report about the period `covers` before `now` over steps of `length`. Calls `add` for each step,
    /// newest first, with the step's index in the period and the period's number of steps.
    fn spread(&mut self, now: Duration, covers: Duration, length: Duration, mut add: impl FnMut(&mut T, u32, u32)) {
        let last = number(now, length);
        self.advance(last);
        let parts = u32::try_from(number(covers.saturating_add(length / 2), length)).unwrap_or(u32::MAX).max(1);
        for part in (0..parts).take(LENGTH) {
            // Calls from before the gateway's start are dropped.
            let Some(step) = last.checked_sub(part.into()) else { return };
            add(&mut self.steps[Self::place(step)], part, parts);
        }
    }
}

/// Returns the number of the step that contains `now`, for steps of `length`.
fn number(now: Duration, length: Duration) -> u64 {
    u64::try_from(now.as_millis() / length.as_millis()).unwrap_or(u64::MAX)
}

impl<const LENGTH: usize> TrafficHistory<LENGTH> {
    /// Records `tally`, spread evenly over the period `covers` before `now`.
    pub(super) fn add(&mut self, reporter: &str, now: Duration, covers: Duration, edge: Edge, tally: &CallCounts) {
        if !self.edges.contains_key(&edge) && !self.has_room(reporter) {
            self.evict_idle(now);
            if !self.has_room(reporter) {
                return;
            }
        }
        let rings = self.edges.entry(edge).or_insert_with(|| {
            let reporter: Arc<str> = reporter.into();
            *self.reporters.entry(reporter.clone()).or_default() += 1;
            Box::new(Rings { reporter, ..Rings::default() })
        });
        rings.fine.spread(now, covers, FINE_STEP, |step, part, parts| step.add(&tally.part(part, parts)));
        rings.coarse.spread(now, covers, STEP, |step, part, parts| step.add(&tally.part(part, parts)));

        if let answered @ 1.. = tally.count.saturating_sub(tally.failed) {
            // A bad token or a rate limit is no reason to open a policy.
            let is_by_policy = tally.denials().any(|denial| denial == Denial::Policy);
            rings.is_denied = Some(is_by_policy && tally.all_denied() > answered / 2);
        }
        if tally.all_denied() > 0 {
            self.denied_in = Some(number(now, FINE_STEP));
        }
    }

    fn has_room(&self, reporter: &str) -> bool {
        self.edges.len() < EDGES_MAX && !self.is_reporter_full(reporter)
    }

    /// Whether `reporter` has reached its limit of edges. The gateway itself reports with an empty name, and is exempt.
    fn is_reporter_full(&self, reporter: &str) -> bool {
        !reporter.is_empty() && self.edges_of(reporter) >= EDGES_PER_REPORTER_MAX
    }

    fn edges_of(&self, reporter: &str) -> usize {
        self.reporters.get(reporter).copied().unwrap_or(0)
    }

    fn remove(&mut self, edge: &Edge) {
        let Some(rings) = self.edges.remove(edge) else { return };
        match self.reporters.get_mut(&rings.reporter) {
            Some(edges) if *edges > 1 => *edges -= 1,
            _ => drop(self.reporters.remove(&rings.reporter)),
        }
    }

    /// Evicts the edges that have been idle longest, under each limit that is reached.
    fn evict_idle(&mut self, now: Duration) {
        let step = number(now, FINE_STEP);
        if self.evicted_in.replace(step) == Some(step) {
            return;
        }

        let is_table_full = self.edges.len() >= EDGES_MAX;
        let mut idle = Vec::new();
        for (edge, rings) in &self.edges {
            let full_reporter = self.is_reporter_full(&rings.reporter).then(|| rings.reporter.clone());
            let is_idle = rings.fine.last + number(EVICTABLE_AFTER, FINE_STEP) < step;
            if is_idle && (is_table_full || full_reporter.is_some()) {
                idle.push((rings.fine.last, edge.clone(), full_reporter));
            }
        }
        idle.sort_unstable_by_key(|(last_step, ..)| *last_step);

        let is_near_limit = |count: usize, limit: usize| count + limit / EVICTED_PART > limit;
        for (_, edge, full_reporter) in idle {
            let is_in_the_way = (is_table_full && is_near_limit(self.edges.len(), EDGES_MAX))
                || full_reporter
                    .is_some_and(|reporter| is_near_limit(self.edges_of(&reporter), EDGES_PER_REPORTER_MAX));
            if is_in_the_way {
                self.remove(&edge);
            }
        }
    }

    /// Removes the edges without a call in their long history.
    pub(super) fn remove_expired(&mut self, now: Duration) {
        let step = number(now, STEP);
        let expired = self.edges.iter().filter(|(_, rings)| rings.coarse.last + LENGTH as u64 <= step);
        let expired: Vec<Edge> = expired.map(|(edge, _)| edge.clone()).collect();
        for edge in &expired {
            self.remove(edge);
        }

        self.edges.shrink_to(2 * self.edges.len());
        self.reporters.shrink_to(2 * self.reporters.len());
    }

    /// Returns the call count of each call graph edge over the last two complete `STEP` intervals. Skips edges without
    /// calls or with an unidentified caller.
    pub(super) fn latest_call_counts(&self, now: Duration) -> impl Iterator<Item = (&Edge, u64)> {
        let step = number(now, STEP);
        let count = move |rings: &Rings<LENGTH>| {
            (step.saturating_sub(2)..step).filter_map(|step| Some(u64::from(rings.coarse.at(step)?.count))).sum()
        };
        self.edges
            .iter()
            .map(move |(edge, rings)| (edge, count(rings)))
            .filter(|(edge, count)| *count > 0 && !edge.source.is_empty())
    }

    /// Returns how each edge's destination has last treated its calls. Empty if no call was denied lately.
    pub(super) fn access(&self, now: Duration) -> Vec<EdgeAccess<'_>> {
        if self.denied_in.is_none_or(|step| step + number(DENIALS_COUNTED_FOR, FINE_STEP) < number(now, FINE_STEP)) {
            return Vec::new();
        }
        let judged = self.edges.iter().filter_map(|(edge, rings)| {
            let denied_lately = rings.sum_of_last(now, DENIALS_COUNTED_FOR).all_denied();
            Some(EdgeAccess { edge, is_denied: rings.is_denied?, denied_lately })
        });
        judged.collect()
    }

    /// Returns the edges that `is_wanted` selects and that have a call in their long history. Removes older edges.
    pub(super) fn recent(
        &mut self,
        now: Duration,
        is_wanted: impl Fn(&Edge) -> bool,
        lookback: &Lookback,
    ) -> Vec<Observed> {
        self.remove_expired(now);
        let observed = |edge: &Edge, rings: &Rings<LENGTH>| {
            let present = match lookback {
                Lookback::Last(time) => rings.sum_of_last(now, *time),
                _ => rings.sum(now, LATE_STEPS..LATE_STEPS + PRESENT_STEPS),
            };
            let mut observed = Observed { edge: edge.clone(), present, ..Observed::default() };
            let Lookback::History { durations_of } = lookback else { return observed };

            let step = |back| number(now, STEP).checked_sub(back).and_then(|step| rings.coarse.at(step).copied());
            let steps = (1..=STEPS as u64).rev().map(|back| step(back).unwrap_or_default());
            observed.steps = steps.clone().map(|step| (step.count, step.failed)).collect();
            if durations_of.as_deref() == Some(&*edge.service) {
                observed.step_durations = steps.map(|step| step.histogram()).collect();
            }
            observed
        };
        self.edges.iter().filter(|(edge, _)| is_wanted(edge)).map(|(edge, rings)| observed(edge, rings)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);
    const HISTORY: Lookback = Lookback::History { durations_of: None };

    fn edge(source: usize) -> Edge {
        Edge { source: source.to_string().into(), ..Edge::default() }
    }

    fn calls(count: u32) -> CallCounts {
        CallCounts { count, failed: count / 10, ..CallCounts::default() }
    }

    #[test]
    fn steady_rate_is_independent_of_the_report_interval() {
        for interval in [2, 10] {
            let mut history = TrafficHistory::<EDGE_STEPS>::default();
            for report in 1..=200 / interval {
                history.add("a", SECOND * interval * report, SECOND * interval, edge(1), &calls(50 * interval));
            }
            let observed = history.recent(SECOND * 201, |_| true, &HISTORY);
            let [seen] = &observed[..] else { unreachable!("one edge") };
            assert!((400..=600).contains(&seen.present.count), "{interval}: {}", seen.present.count);
            assert_eq!(seen.steps.len(), STEPS);
            let last: u32 = seen.steps[STEPS - 10..].iter().map(|(calls, _)| calls).sum();
            assert!((4_500..=5_500).contains(&last), "{interval}: {last}");
            assert_eq!(seen.steps[0], (0, 0), "before it began");
        }
    }

    #[test]
    fn long_history_keeps_the_durations_of_few_calls_and_of_millions() {
        for (reports, calls) in [(1, 100), (100, 100_000)] {
            let mut history = TrafficHistory::<EDGE_STEPS>::default();
            let mut counts = CallCounts { count: calls, ..CallCounts::default() };
            counts.durations[3] = calls / 100 * 98;
            counts.durations[10] = calls / 100 * 2;
            for _ in 0..reports {
                history.add("a", SECOND, SECOND, Edge { service: "shop/a".into(), ..edge(1) }, &counts);
            }
            let mut durations = |service: &str| {
                let lookback = Lookback::History { durations_of: Some(service.to_owned()) };
                history.recent(STEP, |_| true, &lookback).remove(0).step_durations.pop()
            };
            assert_eq!(durations("shop/b"), None);
            let kept = CallCounts { durations: durations("shop/a").expect("asked for"), ..CallCounts::default() };
            let p99 = kept.quantile(0.99).expect("calls");
            assert!((700.0..=800.0).contains(&p99), "{calls}: {p99}");
        }
    }

    #[test]
    fn old_calls_are_forgotten() {
        let mut history = TrafficHistory::<EDGE_STEPS>::default();
        history.add("a", SECOND, SECOND, edge(1), &calls(10));
        let later = history.recent(SECOND * 60, |_| true, &HISTORY);
        assert_eq!((later[0].present, later[0].steps[STEPS - 6]), (CallCounts::default(), (10, 1)));
        assert!(history.recent(SECOND * 60 * 16, |_| true, &HISTORY).is_empty());
    }

    #[test]
    fn least_recently_active_edges_are_evicted() {
        let mut history = TrafficHistory::<EDGE_STEPS>::default();
        for source in 0..EDGES_MAX + 100 {
            let now = SECOND * u32::try_from(source / 100).expect("small");
            history.add(&format!("reporter {}", source % 100), now, SECOND, edge(source), &calls(1));
        }
        assert!(history.edges.len() <= EDGES_MAX);
        assert!(!history.edges.contains_key(&edge(0)) && history.edges.contains_key(&edge(EDGES_MAX)));
    }

    #[test]
    fn one_reporter_does_not_fill_the_table() {
        let mut history = TrafficHistory::<EDGE_STEPS>::default();
        (0..EDGES_MAX).for_each(|source| history.add("a", SECOND, SECOND, edge(source), &calls(1)));
        assert_eq!(history.edges.len(), EDGES_PER_REPORTER_MAX);
        assert!(
            history.recent(SECOND * 60 * 16, |_| true, &Lookback::Present).is_empty() && history.reporters.is_empty()
        );
    }

    #[test]
    fn report_covering_a_long_interval_is_spread_over_it() {
        let mut history = TrafficHistory::<EDGE_STEPS>::default();
        history.add("a", SECOND * 1_000, SECOND * 600, edge(1), &calls(6_000));
        let seen = history.recent(SECOND * 1_004, |_| true, &HISTORY);
        assert!((80..=120).contains(&seen[0].present.count), "{}", seen[0].present.count);
        assert!(seen[0].steps.iter().all(|(calls, _)| *calls <= 101));
    }

    #[test]
    fn a_reporters_idle_edges_give_way_to_its_new_ones() {
        let mut history = TrafficHistory::<EDGE_STEPS>::default();
        history.add("b", SECOND, SECOND, edge(0), &calls(1));
        for source in 1..3 * EDGES_PER_REPORTER_MAX {
            let now = SECOND * u32::try_from(source / 10).expect("small");
            history.add("a", now, SECOND, edge(1), &calls(1));
            history.add("a", now, SECOND, edge(source), &calls(1));
            assert!(history.edges.contains_key(&edge(1)) && history.edges.contains_key(&edge(source)), "{source}");
        }
        assert!(history.edges_of("a") <= EDGES_PER_REPORTER_MAX);
        assert!(history.edges.contains_key(&edge(0)), "another reporter is below its limit");
    }

    #[test]
    fn busy_edges_are_not_evicted_for_a_new_one() {
        for (reporter, limit) in [("", EDGES_MAX), ("a", EDGES_PER_REPORTER_MAX)] {
            let mut history = TrafficHistory::<EDGE_STEPS>::default();
            (0..limit).for_each(|source| history.add(reporter, SECOND, SECOND, edge(source), &calls(1)));
            history.add(reporter, EVICTABLE_AFTER, SECOND, edge(limit), &calls(1));
            assert!(history.edges.len() == limit && !history.edges.contains_key(&edge(limit)));
        }
    }

    #[test]
    fn only_a_policy_marks_an_edge_as_denied() {
        for (place, denial) in Denial::ALL.into_iter().enumerate() {
            let mut history = TrafficHistory::<EDGE_STEPS>::default();
            let mut counts = CallCounts { count: 9, ..CallCounts::default() };
            counts.denied[place] = 9;
            history.add("a", SECOND, SECOND, edge(1), &counts);
            assert_eq!(history.access(SECOND)[0].is_denied, denial == Denial::Policy, "{denial:?}");
        }
    }
}
