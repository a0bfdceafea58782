//! Operations without an answer, and ghosts.

use super::models::CounterOp::{Add, Get};
use super::models::CounterRet::{Added, Sum};
use super::models::RegisterOp::{CompareAndSet, Read, Write};
use super::models::RegisterRet::{Swapped, Value};
use super::models::{Counter, CounterOp, CounterRet, Register, RegisterOp, RegisterRet};
use super::violation;
use crate::history::{Caller, History, Outcome, Verdict, check, check_within};

fn read(history: &mut History<RegisterOp, RegisterRet>, client: usize, seen: u32) {
    let invocation = history.invoke(client, Read);
    history.returned(invocation, Value(seen));
}

fn get(history: &mut History<CounterOp, CounterRet>, seen: u32) {
    let invocation = history.invoke(9, Get);
    history.returned(invocation, Sum(seen));
}

#[test]
fn unacknowledged_write_takes_effect_at_most_once_at_any_later_time() {
    let mut history = History::new();
    history.invoke(1, Write(1));
    read(&mut history, 2, 0);
    assert_eq!(check(&Register, &history), Verdict::Linearizable, "never, so far");
    read(&mut history, 3, 1);
    assert_eq!(check(&Register, &history), Verdict::Linearizable, "late");
    read(&mut history, 2, 0);
    let violation = violation(check(&Register, &history));
    assert_eq!(violation.prefix[1].outcome, Outcome::Unknown, "it was placed between the reads: {violation}");
}

#[test]
fn unacknowledged_write_cannot_take_effect_before_its_invocation() {
    let mut history = History::new();
    read(&mut history, 2, 1);
    history.invoke(1, Write(1));
    let violation = violation(check(&Register, &history));
    assert_eq!(violation.unknown_left, 0, "{violation}");
}

#[test]
fn unacknowledged_writes_may_take_effect_in_any_order() {
    let mut history = History::new();
    for value in [1, 2, 3] {
        history.invoke(1, Write(value));
    }
    for seen in [3, 1, 2] {
        read(&mut history, 2, seen);
    }
    assert_eq!(check(&Register, &history), Verdict::Linearizable);
}

#[test]
fn ghost_operation_explains_a_retry_that_sees_its_own_first_attempt() {
    // The first attempt swaps, its response is lost, and the retry finds the value changed.
    let mut history = History::new();
    let swap = history.invoke(1, CompareAndSet(0, 1));
    let invoked_at = swap.at();
    history.returned(swap, Swapped(false));
    read(&mut history, 2, 1);
    violation(check(&Register, &history));

    history.ghost(CompareAndSet(0, 1), invoked_at);
    assert_eq!(history.operations().last().map(|ghost| ghost.caller), Some(Caller::Ghost));
    assert_eq!(check(&Register, &history), Verdict::Linearizable);
}

#[test]
fn ghost_operation_takes_effect_at_most_once_at_any_later_time() {
    let mut history = History::new();
    let add = history.invoke(1, Add(5));
    history.ghost(Add(5), add.at());
    history.returned(add, Added);
    get(&mut history, 5);
    get(&mut history, 10);
    assert_eq!(check(&Counter, &history), Verdict::Linearizable);
    get(&mut history, 15);
    violation(check(&Counter, &history));
}

#[test]
fn identical_unknown_operations_do_not_grow_the_search() {
    let mut history = History::new();
    for client in 0..200 {
        history.invoke(client, Add(1));
    }
    for seen in [10, 10, 150, 200] {
        get(&mut history, seen);
    }
    assert_eq!(check_within(&Counter, &history, 1_000), Verdict::Linearizable);
    get(&mut history, 201);
    violation(check_within(&Counter, &history, 1_000));
}

#[test]
fn unneeded_unknown_operations_do_not_grow_the_search() {
    // The unknown operations could be placed anywhere, yet one configuration per answered operation suffices.
    let mut history = History::new();
    for number in 0..50 {
        history.invoke(1, Add(number));
    }
    for _ in 0..200 {
        let add = history.invoke(9, Add(10));
        history.returned(add, Added);
    }
    get(&mut history, 2_000);
    assert_eq!(check_within(&Counter, &history, 202), Verdict::Linearizable);
}

#[test]
fn search_distinguishes_equal_states_reached_by_different_unknown_operations() {
    // Five is 1 + 4 or 2 + 3, and each choice leaves different operations for the next step.
    for next in [6, 7, 8, 9] {
        let mut history = History::new();
        for amount in 1..=4 {
            history.invoke(1, Add(amount));
        }
        get(&mut history, 5);
        get(&mut history, next);
        assert_eq!(check(&Counter, &history), Verdict::Linearizable, "from 5 to {next}");
    }
}

#[test]
fn many_distinct_unacknowledged_writes_stay_within_the_search_budget() {
    let mut history = History::new();
    for value in 1..=80 {
        history.invoke(1, Write(value));
    }
    for seen in (41..=80).rev() {
        read(&mut history, 2, seen);
    }
    read(&mut history, 2, 1_000);
    violation(check_within(&Register, &history, 20_000));
}

#[test]
fn exponential_search_ends_undecided_at_its_budget() {
    // A subset-sum problem: no subset of the distinct amounts adds up to the observed sum.
    let mut history = History::new();
    for power in 0..20 {
        history.invoke(1, Add(1 << power));
    }
    get(&mut history, 1 << 20);
    let verdict = check_within(&Counter, &history, 5_000);
    assert!(matches!(verdict, Verdict::Undecided { explored } if explored > 5_000), "{verdict}");
}
