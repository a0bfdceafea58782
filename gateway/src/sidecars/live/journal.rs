//! The bounded history of the last week's events. It reads no clock: callers pass the time.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_api::time::span;
use isthmus_api::{Event, EventKey, EventKind, EventState, Severity};
use isthmus_model::name::{ClusterName, ServiceName};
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
/// The maximum number of stored events: about 2 MB, or 6 MB if all have had many states. At the limit, the namespace or
/// cluster with the most events loses its oldest event.
const EVENTS_MAX: usize = 5_000;
/// The maximum number of past states of one event, whose text lists them all.
pub(crate) const STATES_PER_EVENT_MAX: usize = 6;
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
    /// The percentage of calls that are affected, which ranks the states of one event. A stored record may lack it.
    #[serde(default)]
    pub(crate) affected_percent: u32,
}

impl Observation {
    pub(crate) fn new(severity: Severity, what: String) -> Self {
        Self { severity, what, cause: None, affected_percent: 0 }
    }

    fn is_same_state(&self, other: &Self) -> bool {
        self.what == other.what && self.cause == other.cause
    }

    /// Whether the causes differ in their numbers at most, as "1 of 3 instances ready" and "2 of 3 instances ready" do.
    fn has_similar_cause(&self, other: &Self) -> bool {
        let words = |one: &Self| one.cause.as_ref().map(|cause| cause.replace(|c: char| c.is_ascii_digit(), ""));
        words(self) == words(other)
    }

    /// Describes the state, with `when` between the sentence and its cause.
    fn describe(&self, when: &str) -> String {
        let cause = self.cause.as_ref().map(|cause| format!(": {cause}")).unwrap_or_default();
        format!("{}{when}{cause}", self.what)
    }
}

/// A state of an event, and the total time in it, in milliseconds.
type TimedState = (Observation, u64);

fn describe_duration(millis: Option<u64>, ending: &str) -> String {
    millis.filter(|millis| *millis > 0).map(|millis| format!(" for {}{ending}", span(millis))).unwrap_or_default()
}

/// Adds time in a state to `states`, and sorts them, the worst first.
fn add_state(states: &mut Vec<TimedState>, seen: Observation, millis: u64) {
    let known = states.iter().position(|(known, _)| known.is_same_state(&seen));
    let earlier = known.map_or(0, |index| states.remove(index).1);
    states.push((seen, earlier.saturating_add(millis)));
    states.sort_by_key(|(seen, millis)| Reverse((seen.severity, seen.affected_percent, *millis)));
}

/// Drops the mildest state for which a worse one has a similar cause, or else the mildest of all.
fn drop_least_telling(states: &mut Vec<TimedState>) {
    let is_repetition =
        |index: &usize| states[..*index].iter().any(|(one, _)| one.has_similar_cause(&states[*index].0));
    let index = (0..states.len()).rfind(is_repetition).unwrap_or(states.len() - 1);
    states.remove(index);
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
    /// The worst state up to `changed_at`, which describes the event once it has ended. A stored record may have
    /// only the longest one, under this name.
    #[serde(rename = "typical")]
    worst: TimedState,
    /// The other states up to `changed_at`, the worst first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    milder: Vec<TimedState>,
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
    /// Returns the states up to `now`, the worst first. There is at least one.
    fn states(&self, now: UnixMillis) -> Vec<TimedState> {
        let mut states = vec![self.worst.clone()];
        states.extend_from_slice(&self.milder);
        // A stored record with one state may have only its longest stretch, so the event's duration counts.
        if let [(_, millis)] = states.as_mut_slice() {
            *millis = self.lasted_ms.unwrap_or(0);
        }
        if let Some(present) = &self.present {
            add_state(&mut states, present.clone(), now.0.saturating_sub(self.changed_at.0));
        }
        states
    }

    fn to_event(&self, now: UnixMillis) -> Event {
        let running = self.present.as_ref().map(|_| now.0.saturating_sub(self.changed_at.0));
        let duration_ms = self.lasted_ms.map(|lasted| lasted.saturating_add(running.unwrap_or(0)));
        let times = if self.count > 1 { format!(" {} times", self.count) } else { String::new() };
        let leading = self.present.as_ref().unwrap_or(&self.worst.0);

        let states = self.describe_states(now);
        let text = if states.is_empty() {
            let in_all = if self.count > 1 { " in all" } else { "" };
            let ending = if running.is_some() { " so far" } else { in_all };
            leading.describe(&(times + &describe_duration(duration_ms, ending)))
        } else {
            let texts: Vec<&str> = states.iter().map(|state| state.text.as_str()).collect();
            let each = texts.join(if running.is_some() { "; earlier, " } else { "; also " });
            if self.count > 1 { format!("{each};{times}{}", describe_duration(duration_ms, " in all")) } else { each }
        };

        let ended_at = running.is_none().then_some(self.changed_at);
        let Self { at, last_at, count, .. } = *self;
        let Observation { severity, cause, .. } = leading.clone();
        Event { at, key: self.key.clone(), severity, text, cause, states, count, duration_ms, last_at, ended_at }
    }

    /// Describes the present state, and then the others from the worst. Empty if the event has had only one.
    fn describe_states(&self, now: UnixMillis) -> Vec<EventState> {
        let mut states = self.states(now);
        if states.len() == 1 {
            return Vec::new();
        }
        let is_present = |seen: &Observation| self.present.as_ref().is_some_and(|present| present.is_same_state(seen));
        states.sort_by_key(|(seen, _)| !is_present(seen));

        let described = states.into_iter().map(|(seen, millis)| {
            let ending = if is_present(&seen) { " so far" } else { "" };
            let text = seen.describe(&describe_duration(Some(millis), ending));
            EventState { text, cause: seen.cause, duration_ms: Some(millis) }
        });
        described.collect()
    }

    fn set_observation(&mut self, seen: Option<Observation>, now: UnixMillis) {
        if self.present.is_some() {
            let mut states = self.states(now);
            if states.len() > STATES_PER_EVENT_MAX {
                drop_least_telling(&mut states);
            }
            self.worst = states.remove(0);
            self.milder = states;

            let held = now.0.saturating_sub(self.changed_at.0);
            self.lasted_ms = self.lasted_ms.map(|lasted| lasted.saturating_add(held));
        }
        self.present = seen;
        self.changed_at = now;
    }
}

impl Journal {
    /// Returns the events that are ongoing, or that ended at or after `since`.
    pub(crate) fn list(&self, since: UnixMillis, now: UnixMillis) -> Vec<Event> {
        let meant = self.entries.iter().filter(|entry| entry.present.is_some() || entry.changed_at >= since);
        meant.map(|entry| entry.to_event(now)).collect()
    }

    /// Returns the services with an ongoing failover of all calls, each with the cluster that the calls have left. It
    /// omits stored records without a percentage, which may take a database's replica for a failed cluster.
    pub(crate) fn failed_clusters(&self) -> Vec<(ServiceName, ClusterName)> {
        let is_whole = |seen: &Observation| seen.affected_percent == 100;
        let keys = self.entries.iter().filter(|entry| entry.present.as_ref().is_some_and(is_whole)).map(|one| &one.key);
        let failovers = keys.filter(|key| key.kind == EventKind::Failover);
        failovers.filter_map(|key| key.service.clone().zip(key.cluster.clone())).collect()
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
                self.entries.push(JournalEntry {
                    key,
                    worst: (seen.clone(), 0),
                    milder: Vec::new(),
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
        let cause = Some("a cause".to_owned());
        (key, Observation { severity: Severity::Notice, what, cause, affected_percent: percent })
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

    /// Records a failover with this percentage and cause, or its end, and returns the event's text.
    fn record(journal: &mut Journal, second: u64, state: Option<(u32, &str)>) -> String {
        let now = UnixMillis(second * 1_000);
        let states = state.map(|(percent, cause)| {
            let (key, seen) = failover("shop/reviews", percent);
            (key, Observation { cause: Some(cause.to_owned()), ..seen })
        });
        journal.update(now, states.into_iter().collect(), BTreeMap::new());
        journal.list(UnixMillis(0), now).remove(0).text
    }

    #[test]
    fn short_outage_stays_in_the_history_beside_a_longer_partial_loss() {
        let journal = &mut Journal::default();
        record(journal, 0, Some((30, "1 of 2")));
        record(journal, 25, None);
        record(journal, 60, Some((100, "0 of 2")));
        assert_eq!(
            record(journal, 72, None),
            "100 % left for 12 s: 0 of 2; also 30 % left for 25 s: 1 of 2; 2 times for 37 s in all"
        );
        assert_eq!(journal.list(UnixMillis(0), UnixMillis(72_000))[0].cause.as_deref(), Some("0 of 2"));

        record(journal, 80, Some((30, "1 of 2")));
        assert_eq!(
            record(journal, 85, Some((30, "1 of 2"))),
            "30 % left for 30 s so far: 1 of 2; earlier, 100 % left for 12 s: 0 of 2; 3 times for 42 s in all"
        );
    }

    #[test]
    fn many_states_displace_neither_the_worst_nor_another_cause() {
        let journal = &mut Journal::default();
        record(journal, 0, Some((1, "slow")));
        record(journal, 1, Some((100, "0 of 50")));
        for ready in 2..50 {
            record(journal, 2 * u64::from(ready), Some((100 - ready, &format!("{ready} of 50"))));
        }
        let text = record(journal, 100, None);
        assert!(text.starts_with("100 % left for 3 s: 0 of 50; ") && text.contains(" for 1 s: slow"), "{text}");
        assert_eq!(text.matches(" left ").count(), STATES_PER_EVENT_MAX);
    }

    #[test]
    fn history_of_version_0_4_0_opens_whole_and_keeps_its_fields() {
        let saved = r#"{"entries": [{
            "key": {"service": "shop/reviews", "kind": "failover", "cluster": null, "detail": ""},
            "typical": [{"severity": "notice", "what": "30 % left", "cause": "1 of 2"}, 20000], "present": null,
            "at": 0, "last_at": 0, "changed_at": 40000, "count": 2, "lasted_ms": 25000
        }], "updated_at": 40000}"#;
        let journal = &mut serde_json::from_str::<Journal>(saved).expect("it opens");
        assert_eq!(record(journal, 50, None), "30 % left 2 times for 25 s in all: 1 of 2");

        record(journal, 60, Some((100, "0 of 2")));
        assert!(record(journal, 72, None).starts_with("100 % left for 12 s: 0 of 2; also 30 % left for 25 s: 1 of 2"));
        assert_eq!(serde_json::to_value(&journal).expect("JSON")["entries"][0]["typical"][0]["cause"], "0 of 2");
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
