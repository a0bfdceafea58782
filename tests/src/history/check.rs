//! The checker's entry points.

use std::collections::BTreeMap;

use super::search::Search;
use super::shorten::shorten;
use super::timeline::Timeline;
use super::{History, Model, Operation, Verdict};

/// The number of configurations that one search visits before it gives up. A linearizable history of a few thousand
/// operations needs about one per operation, and a violation needs tens of thousands. This many take seconds and a few
/// hundred megabytes, which a test can still afford.
pub const CONFIGURATION_BUDGET: usize = 1_000_000;

/// Checks whether `history` is linearizable with regard to `model`. A violation describes the shortest prefix of the
/// history that is not linearizable.
pub fn check<M: Model>(model: &M, history: &History<M::Op, M::Ret>) -> Verdict<M::Op, M::Ret> {
    check_within(model, history, CONFIGURATION_BUDGET)
}

/// [`check`] with a budget of the caller's choice.
pub fn check_within<M: Model>(model: &M, history: &History<M::Op, M::Ret>, budget: usize) -> Verdict<M::Op, M::Ret> {
    let operations: Vec<_> = history.operations().iter().collect();
    judge(model, &operations, budget)
}

/// Runs [`check`] for each key separately, which is exponentially cheaper. A history is linearizable if its restriction
/// to every key is.
///
/// This requires independent keys: in the model, no operation's response depends on operations on another key. Each key
/// has its own budget and starts from [`Model::start`]. The violation of the smallest key is reported. The verdict is
/// undecided only if no key has a violation.
pub fn check_partitioned<M: Model, Key: Ord>(
    model: &M,
    history: &History<M::Op, M::Ret>,
    key_of: impl Fn(&M::Op) -> Key,
) -> Verdict<M::Op, M::Ret> {
    let mut partitions: BTreeMap<Key, Vec<_>> = BTreeMap::new();
    for operation in history.operations() {
        partitions.entry(key_of(&operation.operation)).or_default().push(operation);
    }
    let mut overall = Verdict::Linearizable;
    for operations in partitions.values() {
        match judge(model, operations, CONFIGURATION_BUDGET) {
            Verdict::Linearizable => {}
            undecided @ Verdict::Undecided { .. } => overall = undecided,
            violation @ Verdict::Violation(_) => return violation,
        }
    }
    overall
}

fn judge<M: Model>(model: &M, operations: &[&Operation<M::Op, M::Ret>], budget: usize) -> Verdict<M::Op, M::Ret> {
    match Search::new(model, Timeline::new(operations), budget).run() {
        Verdict::Violation(whole) => Verdict::Violation(shorten(model, operations, budget, whole)),
        other => other,
    }
}
