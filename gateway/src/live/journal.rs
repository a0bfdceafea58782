//! The bounded history of the last week's events. It reads no clock: callers pass the time.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_api::time::span;
use isthmus_api::{Event, EventKey, EventKind, Severity};
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// How long an event is kept after its end.
const EVENT_RETENTION: Duration = Duration::from_secs(7 * 86_400);
/// An event that recurs within this time after its end increments the existing entry's count instead of adding an
/// entry.
const FLAP_WINDOW: Duration = Duration::from_secs(3_600);
/// The minimum gap between occurrences that resets an event's age. Shorter gaps do not, so that a crash-looping pod
/// raises the alert.
const AGE_RESET_GAP_MIN: Duration = Duration::from_secs(120);
/// The maximum number of stored events, about 2 MB. At the limit, the namespace or cluster with the most events loses
/// its oldest event.
const EVENTS_MAX: usize = 5_000;
/// The maximum numbers of ongoing states that are tracked, and of changes that one update records.
const STATES_MAX: usize = 2_000;
const CHANGES_MAX: usize = 200;

/// The description of an ongoing state or of a one-time change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Observation {
    pub(crate) severity: Severity,
    /// A sentence that describes the event, in the past tense.
    pub(crate) what: String,
    pub(crate) cause: Option<String>,
}

impl Observation {
    pub(crate) fn new(severity: Severity, what: String) -> Self {
        Self { severity, what, cause: None }
    }
}

/// The event history. Its serialized form is also the on-disk format.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Journal {
    /// The events, oldest first.
    entries: Vec<JournalEntry>,
    /// The time of the last update. It is used as the end time of states that ended while the gateway was down.
    updated_at: UnixMillis,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct JournalEntry {
    key: EventKey,
    /// The longest-lasting observation and its duration in milliseconds. It describes the event once the event has
    /// ended.
    typical: (Observation, u64),
    /// The observation since `changed_at`; `None` after the end.
    present: Option<Observation>,
    at: UnixMillis,
    last_at: UnixMillis,
    /// When the event last began, changed or ended.
    changed_at: UnixMillis,
    count: u32,
    /// The event's total duration up to `changed_at`, in milliseconds; `None` for a one-time change.
    lasted_ms: Option<u64>,
}

impl JournalEntry {
    fn to_event(&self, now: UnixMillis) -> Event {
        let Observation { severity, what, cause } = self.present.as_ref().unwrap_or(&self.typical.0).clone();
        let running = self.present.as_ref().map(|_| now.0.saturating_sub(self.changed_at.0));
        let duration_ms = self.lasted_ms.map(|lasted| lasted.saturating_add(running.unwrap_or(0)));
        let ending = if running.is_some() {
            " so far"
        } else if self.count > 1 {
            " in all"
        } else {
            ""
        };
        let parts = [
            Some(what),
            (self.count > 1).then(|| format!(" {} times", self.count)),
            duration_ms.filter(|millis| *millis > 0).map(|millis| format!(" for {}{ending}", span(millis))),
            cause.as_ref().map(|cause| format!(": {cause}")),
        ];
        let text = parts.into_iter().flatten().collect();
        let ended_at = running.is_none().then_some(self.changed_at);
        let Self { at, last_at, count, .. } = *self;
        Event { at, key: self.key.clone(), severity, text, cause, count, duration_ms, last_at, ended_at }
    }

    fn set_observation(&mut self, seen: Option<Observation>, now: UnixMillis) {
        if let Some(earlier) = std::mem::replace(&mut self.present, seen) {
            let held = now.0.saturating_sub(self.changed_at.0);
            self.lasted_ms = self.lasted_ms.map(|lasted| lasted.saturating_add(held));
            if held > self.typical.1 {
                self.typical = (earlier, held);
            }
        }
        self.changed_at = now;
    }
}

impl Journal {
    /// Returns the events that are ongoing, or that ended at or after `since`.
    pub(crate) fn list(&self, since: UnixMillis, now: UnixMillis) -> Vec<Event> {
        let meant = self.entries.iter().filter(|entry| entry.present.is_some() || entry.changed_at >= since);
        meant.map(|entry| entry.to_event(now)).collect()
    }

    /// Records all `states` that hold now, and the `changes` since the last call.
    /// Returns the events that have begun, changed or ended.
    pub(crate) fn update(
        &mut self,
        now: UnixMillis,
        states: BTreeMap<EventKey, Observation>,
        changes: BTreeMap<EventKey, Observation>,
    ) -> Vec<Event> {
        self.entries.retain(|entry| entry.present.is_some() || now.since(entry.changed_at) <= EVENT_RETENTION);
        let mut states = truncate_with_notice(states, STATES_MAX, "states");
        let mut news = Vec::new();
        for entry in self.entries.iter_mut().filter(|entry| entry.present.is_some()) {
            let seen = states.remove(&entry.key);
            if seen != entry.present {
                entry.set_observation(
                    seen,
                    if now.since(self.updated_at) > AGE_RESET_GAP_MIN { self.updated_at } else { now },
                );
                news.push(entry.to_event(now));
            }
        }
        self.updated_at = now;
        let changes = truncate_with_notice(changes, CHANGES_MAX, "changes").into_iter().map(|change| (change, None));
        for ((key, seen), lasted_ms) in states.into_iter().map(|state| (state, Some(0))).chain(changes) {
            let earlier =
                self.entries.iter().rposition(|entry| now.since(entry.changed_at) < FLAP_WINDOW && entry.key == key);
            let index = earlier.unwrap_or_else(|| {
                let typical = (seen.clone(), 0);
                self.entries.push(JournalEntry {
                    key,
                    typical,
                    present: None,
                    at: now,
                    last_at: now,
                    changed_at: now,
                    count: 0,
                    lasted_ms,
                });
                self.entries.len() - 1
            });
            let entry = &mut self.entries[index];
            entry.count = entry.count.saturating_add(1);
            if now.since(entry.changed_at) >= AGE_RESET_GAP_MIN {
                entry.last_at = now;
            }
            entry.set_observation(lasted_ms.map(|_| seen), now);
            news.push(entry.to_event(now));
        }
        self.evict();
        news
    }

    fn evict(&mut self) {
        if self.entries.len() > EVENTS_MAX {
            let mut entries: Vec<_> = self.entries.drain(..).rev().collect();
            sort_round_robin(&mut entries, |entry| &entry.key);
            entries.sort_by_key(|entry| entry.present.is_none());
            entries.truncate(EVENTS_MAX);
            entries.sort_by_key(|entry| entry.at);
            self.entries = entries;
        }
    }
}

/// Orders `all` round-robin by namespace and cluster, so that no namespace or cluster can crowd out the events of
/// another.
fn sort_round_robin<T>(all: &mut Vec<T>, key: impl Fn(&T) -> &EventKey) {
    let mut turns: BTreeMap<_, usize> = BTreeMap::new();
    let with_turn = |one: T| {
        let EventKey { service, cluster, .. } = key(&one);
        let turn = turns.entry((service.as_ref().map(|name| name.namespace.clone()), cluster.clone())).or_default();
        *turn += 1;
        (*turn, one)
    };
    let mut numbered: Vec<_> = all.drain(..).map(with_turn).collect();
    numbered.sort_by_key(|(turn, _)| *turn);
    all.extend(numbered.into_iter().map(|(_, one)| one));
}

/// Truncates `all` to `max` observations. If any are dropped, adds a notice about the overflow.
fn truncate_with_notice(
    all: BTreeMap<EventKey, Observation>,
    max: usize,
    what: &str,
) -> BTreeMap<EventKey, Observation> {
    if all.len() <= max {
        return all;
    }
    let mut all = Vec::from_iter(all);
    sort_round_robin(&mut all, |(key, _)| key);
    let key = EventKey { service: None, kind: EventKind::Other, cluster: None, detail: what.to_owned() };
    let overflow = Observation::new(Severity::Notice, format!("only {max} of the simultaneous {what} were recorded"));
    all.into_iter().take(max).chain([(key, overflow)]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn failover(service: &str, percent: u32) -> (EventKey, Observation) {
        let key =
            EventKey { service: service.parse().ok(), kind: EventKind::Failover, cluster: None, detail: String::new() };
        let what = format!("{percent} % left");
        (key, Observation { severity: Severity::Notice, what, cause: Some("a cause".to_owned()) })
    }

    fn texts(journal: &Journal, minute: u64) -> Vec<String> {
        journal.list(UnixMillis(0), UnixMillis(minute * MINUTE)).into_iter().map(|event| event.text).collect()
    }

    #[test]
    fn flapping_is_merged_into_one_event_and_retained_for_a_week() {
        let mut journal = Journal::default();
        let mut at = |minute, percent: Option<u32>| {
            let states = percent.map(|percent| failover("shop/reviews", percent)).into_iter().collect();
            (
                journal.update(UnixMillis(minute * MINUTE), states, BTreeMap::new()).len(),
                texts(&journal, minute).join("; "),
            )
        };
        assert_eq!(at(0, Some(100)), (1, "100 % left: a cause".to_owned()));
        assert_eq!(at(9, Some(100)), (0, "100 % left for 9 min so far: a cause".to_owned()));
        assert_eq!(at(10, Some(30)), (1, "30 % left for 10 min so far: a cause".to_owned()));
        assert_eq!(at(11, None), (1, "100 % left for 11 min: a cause".to_owned()));
        for minute in [20, 70] {
            at(minute, Some(100));
            at(minute + 1, None);
        }
        assert_eq!(at(200, Some(30)).1, "100 % left 3 times for 13 min in all: a cause; 30 % left: a cause");
        assert!(at(71 + 7 * 1_440, Some(30)).1.contains("3 times"));
        assert_eq!(at(200 + 8 * 1_440, Some(30)).1, "30 % left for 8 d so far: a cause");
        assert_eq!(at(12 * 1_440, None).1, "30 % left for 8 d: a cause", "the gateway was down");
    }

    #[test]
    fn a_busy_namespace_displaces_only_its_own_events() {
        let mut journal = Journal::default();
        journal.update(UnixMillis(0), [failover("shop/ended", 1)].into(), BTreeMap::new());
        for round in 1..5 {
            let busy = (0..STATES_MAX).map(|number| failover(&format!("busy/s{number}-{round}"), 100));
            journal.update(UnixMillis(round), busy.chain([failover("shop/ongoing", 2)]).collect(), BTreeMap::new());
        }
        let texts = texts(&journal, 1);
        assert_eq!(texts.len(), EVENTS_MAX);
        for kept in ["1 % left", "2 % left for 59 s so far", "only 2000 of the simultaneous states"] {
            assert!(texts.iter().any(|text| text.starts_with(kept)), "{kept}");
        }
    }

    #[test]
    fn event_age_resets_only_after_a_long_gap_between_occurrences() {
        let mut journal = Journal::default();
        for (minute, since) in [(0, 0), (2, 0), (4, 0), (10, 10)] {
            let news = journal.update(UnixMillis(minute * MINUTE), [failover("shop/a", 100)].into(), BTreeMap::new());
            assert_eq!(news[0].last_at, UnixMillis(since * MINUTE));
            journal.update(UnixMillis((minute + 1) * MINUTE), BTreeMap::new(), BTreeMap::new());
        }
    }
}
