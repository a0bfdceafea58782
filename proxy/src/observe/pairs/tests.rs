use std::collections::BTreeSet;

use http::HeaderValue;
use tokio::time::advance;

use super::table::{EVICTABLE_AFTER, EVICTION_INTERVAL, FOREIGN_PART, WORKLOADS_MAX};
use super::*;
use crate::observe::peer::SessionPair;

fn end(id: &str, names: &str) -> PairEnd {
    let id: SpiffeId = id.parse().expect("valid");
    PairEnd { cluster: Some(id.trust_domain.cluster.clone()), id: Some(id), names: names.parse().ok() }
}

fn call(source: PairEnd) -> PairKey {
    let destination = end("spiffe://us-east.acme.mesh/ns/shop/sa/reviews", "reviews-v1/reviews/v1");
    let service = CalledDestination::Service("shop/reviews".parse().expect("valid"));
    PairKey { reporter: ReporterSide::Destination, protocol: CallProtocol::Http, source, destination, service }
}

#[test]
fn cardinality_is_limited_per_service_account_and_per_remote_cluster() {
    let pairs = Pairs::new(200);
    let named = |number: usize| end("spiffe://us-west.acme.mesh/ns/shop/sa/a", &format!("a-{number}/a/v1"));
    for number in (0..1_000).chain(0..1_000) {
        let pair = pairs.get(call(named(number)));
        assert_eq!(pair.key.source.names.is_some(), number < WORKLOADS_MAX, "{number}");
    }
    assert_eq!(pairs.current().len(), WORKLOADS_MAX + 1);
    for number in 0..1_000 {
        pairs.get(call(end(&format!("spiffe://us-west.acme.mesh/ns/shop/sa/b-{number}"), "")));
    }
    assert_eq!(pairs.current().len(), 200 / FOREIGN_PART + 1, "and one for all others");
    assert_eq!(pairs.unlisted.get(), 1_000 - (50 - 17));
    let near = pairs.get(call(end("spiffe://us-east.acme.mesh/ns/shop/sa/b", "")));
    assert!(near.key.source.id.is_some(), "the own cluster has room");
}

#[test]
fn excess_codes_are_counted_by_status_class() {
    let pair = Pair::new(call(PairEnd::default()));
    let outcome = |code| PairOutcome { code, grpc_status: None, flag: super::super::flow::NONE };
    for code in (400..450).chain([404]) {
        pair.count_request(Instant::now(), Duration::ZERO, outcome(code), [0, 10_001]);
    }
    let counts = pair.lock_counts();
    assert_eq!(counts.outcomes.0.len(), OUTCOMES_MAX);
    let count = |code| counts.outcomes.0.iter().find(|(known, _)| known.code == code).map(|(_, count)| *count);
    assert_eq!((count(404), count(400), count(449)), (Some(2), Some(50 - 16 + 1), None));
    assert_eq!(
        (counts.lengths[0].within, counts.lengths[1].within),
        ([51, 0, 0, 0, 0, 0, 0, 0], [0, 0, 0, 0, 0, 51, 0, 0])
    );
}

const TABLE_MAX: usize = 64;

/// Returns the key with a number.
type NumberedKey = fn(usize) -> PairKey;

/// Each limit of a table of [`TABLE_MAX`], with keys that reach it first.
const LIMITS: [(usize, NumberedKey); 3] = [
    (TABLE_MAX, |number| call(end(&format!("spiffe://us-east.acme.mesh/ns/shop/sa/a-{number}"), "a/a/v1"))),
    (TABLE_MAX / FOREIGN_PART, |number| {
        call(end(&format!("spiffe://us-west.acme.mesh/ns/shop/sa/a-{number}"), "a/a/v1"))
    }),
    (WORKLOADS_MAX, |number| call(end("spiffe://us-east.acme.mesh/ns/shop/sa/a", &format!("a/a/v{number}")))),
];

/// Counts a call, and returns whether it is counted under its own key.
fn count(pairs: &Pairs, key: PairKey) -> bool {
    let pair = pairs.get(key.clone());
    pair.count_opened();
    pair.key == key
}

fn opened(pairs: &Pairs, key: &PairKey) -> Option<u64> {
    pairs.current().iter().find(|pair| pair.key == *key).map(|pair| pair.lock_counts().opened)
}

#[tokio::test(start_paused = true)]
async fn idle_pairs_give_way_at_each_limit_and_busy_ones_stay() {
    for (limit, key) in LIMITS {
        let pairs = Pairs::new(TABLE_MAX);
        let _open_call = pairs.get(key(0));
        for number in 2..10 * limit {
            assert!(count(&pairs, key(1)) && count(&pairs, key(number)), "{number} of {limit}");
            advance(EVICTABLE_AFTER / 2).await;
        }

        assert_eq!(opened(&pairs, &key(0)), Some(0), "its call is open");
        assert_eq!(opened(&pairs, &key(1)), Some(10 * limit as u64 - 2), "it is busy");
        assert!((limit * 3 / 4..=limit).contains(&pairs.current().len()), "most idle pairs stay");
    }
}

#[tokio::test(start_paused = true)]
async fn busy_pairs_are_not_evicted_for_a_new_one() {
    for (limit, key) in LIMITS {
        let pairs = Pairs::new(TABLE_MAX);
        for round in 1..=4 {
            assert!((0..limit).all(|number| count(&pairs, key(number))));
            advance(EVICTABLE_AFTER - EVICTION_INTERVAL).await;
            assert!(!count(&pairs, key(limit)));
            assert!((0..limit).all(|number| opened(&pairs, &key(number)) == Some(round)));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn pairs_of_a_deleted_service_give_way_at_once_unless_they_have_traffic() {
    for (limit, key) in LIMITS {
        let pairs = Pairs::new(TABLE_MAX);
        assert!((0..limit).all(|number| count(&pairs, key(number))));
        pairs.mark_deleted(&BTreeSet::from(["shop/reviews".parse().expect("valid")]));
        assert!((1..limit).all(|number| count(&pairs, key(number))));

        assert!(count(&pairs, key(limit)));
        assert_eq!(opened(&pairs, &key(0)), None);
        assert_eq!(pairs.current().len(), limit);
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_gets_its_own_pair_once_there_is_room_and_does_not_pin_it() {
    for (limit, key) in LIMITS {
        let pairs = Pairs::new(TABLE_MAX);
        assert!((0..limit).all(|number| count(&pairs, key(number))));
        let own = key(limit);
        let header: Option<HeaderValue> = own.source.names.as_ref().map(WorkloadNames::to_header);
        let session = SessionPair::default();
        let has_own_pair = || session.get(header.clone(), CallProtocol::Http, |_| pairs.get(own.clone())).key == own;

        assert!(!has_own_pair());
        advance(EVICTABLE_AFTER).await;
        assert!(has_own_pair());

        advance(SERIES_TTL).await;
        pairs.remove_expired(Instant::now());
        assert!(pairs.current().is_empty());
        assert!(has_own_pair() && opened(&pairs, &own).is_some());
    }
}
