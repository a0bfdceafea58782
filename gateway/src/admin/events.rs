//! Merges the events of all gateways of this cluster. A single gateway sees only its own sidecars, and misses events
//! while it is down.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use isthmus_api::{Event, EventKey, EventState};
use isthmus_model::value::time::UnixMillis;

use super::remote::PeerQuery;
use crate::observe::state::AdminState;
use crate::sidecars::live::STATES_PER_EVENT_MAX;

/// The maximum difference between two gateways' timestamps for the same event.
const TIMESTAMP_TOLERANCE: Duration = Duration::from_secs(30);

/// Returns this gateway's events that are ongoing or ended within the last `within_ms` milliseconds.
pub(super) fn of_gateway(state: &AdminState, within_ms: u64) -> Vec<Event> {
    let now = UnixMillis::from(SystemTime::now());
    state.live.journal().list(UnixMillis(now.0.saturating_sub(within_ms)), now)
}

/// Returns the cluster's events that are ongoing or ended within the last `within_ms` milliseconds, oldest first.
pub(super) async fn cluster_events(state: &AdminState, within_ms: u64) -> Vec<Event> {
    let others = PeerQuery::Events { within_ms }
        .query_gateways::<Vec<Event>>(state, |_, cluster| *cluster == state.config.cluster)
        .await;
    deduplicate(
        of_gateway(state, within_ms)
            .into_iter()
            .chain(others.entries.into_iter().flat_map(|(_, events)| events))
            .collect(),
        SystemTime::now().into(),
    )
}

/// Merges each record into another record of the same event that covers its time span. Every gateway gets the same
/// result.
fn deduplicate(mut all: Vec<Event>, now: UnixMillis) -> Vec<Event> {
    all.sort_by_key(|event| event.at);
    let end = |event: &Event| event.ended_at.unwrap_or(now);
    let mut kept: BTreeMap<EventKey, Vec<Event>> = BTreeMap::new();
    for mut event in all {
        let same = kept.entry(event.key.clone()).or_default();
        if let Some(covering) = same.iter_mut().find(|known| end(&event).since(end(known)) <= TIMESTAMP_TOLERANCE) {
            add_missed_causes(covering, &event);
            continue;
        }
        // Replace a record with the same start and an earlier end: its gateway stopped during the event.
        let began = event.at;
        for replaced in same.extract_if(.., |known| began.since(known.at) <= TIMESTAMP_TOLERANCE) {
            add_missed_causes(&mut event, &replaced);
        }
        same.push(event);
    }
    let mut events: Vec<Event> = kept.into_values().flatten().collect();
    events.sort_by_key(|event| event.at);
    events
}

/// Adds the states of `other` whose causes `event` lacks. Its gateway was down then, or other sidecars saw them.
fn add_missed_causes(event: &mut Event, other: &Event) {
    for missed in states_of(other) {
        let mut states = states_of(event);
        if states.len() < 2 * STATES_PER_EVENT_MAX && states.iter().all(|state| state.cause != missed.cause) {
            event.text = format!("{}; also {}", event.text, missed.text);
            states.push(missed);
            event.states = states;
        }
    }
}

fn states_of(Event { states, text, cause, duration_ms, .. }: &Event) -> Vec<EventState> {
    if states.is_empty() {
        return vec![EventState { text: text.clone(), cause: cause.clone(), duration_ms: *duration_ms }];
    }
    states.clone()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn cause_that_only_one_gateway_saw_is_kept() {
        let record = |(from, to, cause): (u64, u64, &str)| {
            let fields = json!({
                "at": from, "last_at": from, "ended_at": to, "kind": "failover", "detail": "", "severity": "notice",
                "text": cause, "cause": cause, "count": 1
            });
            serde_json::from_value(fields).expect("valid")
        };
        for (given, expected) in [
            ([(0, 90_000, "1 of 2"), (40_000, 50_000, "0 of 2")], "1 of 2; also 0 of 2"),
            ([(0, 10_000, "0 of 2"), (20_000, 90_000, "1 of 2")], "1 of 2; also 0 of 2"),
            ([(0, 90_000, "1 of 2"), (1_000, 90_000, "1 of 2")], "1 of 2"),
        ] {
            let merged = deduplicate(given.map(record).into(), UnixMillis(900_000));
            assert_eq!(Vec::from_iter(merged.into_iter().map(|event| event.text)), [expected]);
        }
    }

    #[test]
    fn deduplicated_records_cover_the_full_duration_of_the_event() {
        let record = |&(from, to): &(u64, Option<u64>)| {
            let at = 1_000 * from;
            let end = to.map(|to| 1_000 * to);
            let fields = json!({
                "at": at, "last_at": at, "ended_at": end, "kind": "failover", "detail": "", "severity": "notice", "text": "", "count": 1
            });
            serde_json::from_value(fields).expect("valid")
        };
        let records = |spans: &[_]| spans.iter().map(record).collect::<Vec<Event>>();
        for (given, kept) in [
            ([(1, Some(101)), (0, Some(100))], &[(0, Some(100))][..]),
            ([(800, None), (0, None)], &[(0, None)]),
            ([(0, Some(100)), (1, None)], &[(1, None)]),
            ([(0, Some(300)), (200, None)], &[(0, Some(300)), (200, None)]),
        ] {
            assert_eq!(deduplicate(records(&given), UnixMillis(900_000)), records(kept));
        }
    }
}
