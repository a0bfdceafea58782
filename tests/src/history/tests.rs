//! Tests with histories whose verdict is known, and with random histories that are also checked by brute force.

mod brute_force;
mod models;
mod monotonic;
mod registers;
mod scale;
mod simulation;
mod tokens_and_counters;
mod unknown;

use super::{Verdict, Violation};

/// Returns the verdict's violation, and panics on any other verdict.
fn violation<Op, Ret>(verdict: Verdict<Op, Ret>) -> Violation<Op, Ret> {
    match verdict {
        Verdict::Violation(violation) => violation,
        Verdict::Linearizable => panic!("a violation was overlooked"),
        Verdict::Undecided { explored } => panic!("undecided after {explored} configurations"),
    }
}
