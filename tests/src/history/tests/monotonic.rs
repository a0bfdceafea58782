//! Tests of the check for monotonic reads.

use crate::history::{WentBack, monotonic_reads};

#[test]
fn reads_need_to_be_monotonic_only_per_client() {
    assert_eq!(monotonic_reads([("a", 3), ("b", 1), ("a", 3), ("b", 2), ("a", 4)]), Ok(()));
}

#[test]
fn first_non_monotonic_read_is_reported() {
    let observations = [("a", 3), ("b", 1), ("b", 5), ("a", 2), ("b", 4)];
    let went_back = WentBack { client: "a", position: 3, before: 3, after: 2 };
    assert_eq!(monotonic_reads(observations), Err(went_back));
    assert_eq!(went_back.to_string(), "client \"a\" saw 2 after 3 (observation 3)");
}
